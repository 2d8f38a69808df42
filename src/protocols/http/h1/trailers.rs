//! Trailer fields of a chunked body (RFC 9112 7.1.2): collected, validated, filtered.
//!
//! Trailers are rare, so this may allocate. Names that affect framing, routing, authentication or
//! the connection are dropped (RFC 9110 6.5.1), as are all fields that would be dropped from a
//! head. A line that is not a field causes the whole body to be rejected.

use super::encode::write_field;
use crate::fields::{FieldKind, classify, folds_to_any};
use crate::head::{FIELDS_MAX, offset};
use crate::rejection::{Rejection, RejectionReason};

/// Ordinary field names that a trailer must not contain.
const RESERVED: &[&[u8]] = &[
    b"age",
    b"authorization",
    b"cache-control",
    b"content-disposition",
    b"content-encoding",
    b"content-language",
    b"content-location",
    b"content-range",
    b"content-type",
    b"cookie",
    b"expires",
    b"if-match",
    b"if-modified-since",
    b"if-none-match",
    b"if-range",
    b"if-unmodified-since",
    b"location",
    b"origin",
    b"pragma",
    b"range",
    b"retry-after",
    b"set-cookie",
    b"strict-transport-security",
    b"vary",
    b"via",
    b"warning",
    b"www-authenticate",
];

/// Appends the allowed fields of a trailer section. `section` has all its lines except the empty
/// line at its end.
pub(crate) fn write_allowed(out: &mut Vec<u8>, section: &[u8]) -> Result<(), Rejection> {
    let terminated = [section, b"\r\n"].concat();
    let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
    let fields = match httparse::parse_headers(&terminated, &mut fields) {
        Ok(httparse::Status::Complete((len, fields))) if len == terminated.len() => fields,
        Err(httparse::Error::TooManyHeaders) => {
            return Err(Rejection::new(431, RejectionReason::TooManyTrailers));
        }
        _ => return Err(Rejection::bad(RejectionReason::Trailer)),
    };
    for field in fields {
        let name = field.name.as_bytes();
        let at = offset(&terminated, name);
        if at > 0 && terminated.get(at.wrapping_sub(2)..at) != Some(b"\r\n") {
            return Err(Rejection::bad(RejectionReason::Trailer));
        }
        if classify(name) == FieldKind::Plain && !folds_to_any(name, RESERVED) {
            write_field(out, name, field.value);
        }
    }
    Ok(())
}
