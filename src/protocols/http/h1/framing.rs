//! Determines where a message body ends (RFC 9112 6), from Content-Length and Transfer-Encoding.
//!
//! This is where request smuggling is prevented. Messages with both fields are rejected on either
//! side, as are Transfer-Encoding in HTTP/1.0 and every coding but exactly `chunked`. A request may
//! carry one Content-Length with one number; a response may repeat the same number, as RFC 9110 8.6
//! allows, because old backends do.

use httparse::Header;

use crate::fields::{Census, FieldKind, is_token_byte, list, number};
use crate::head::Version;
use crate::rejection::{Rejection, RejectionReason};

/// The way in which the end of a body is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// Chunked transfer coding (RFC 9112 7.1).
    Chunked,
    /// No body.
    Empty,
    /// Exactly this many bytes.
    Length(u64),
    /// Everything until the connection closes; responses only (RFC 9112 6.3, case 8).
    UntilClose,
}

/// The framing that the fields declare, before method and status are considered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Declared {
    Chunked,
    Length(u64),
    Nothing,
}

/// Maximum number of digits in Content-Length, including leading zeros. This allows 2^63 - 1;
/// larger numbers would overflow in parsers that use signed integers.
const LENGTH_DIGITS_MAX: usize = 19;

/// Returns the framing that a request declares.
#[inline]
pub(crate) fn for_request(
    fields: &[Header<'_>],
    census: &Census,
    version: Version,
) -> Result<Declared, Rejection> {
    if let Some(declared) = for_transfer_encoding(fields, census, version)? {
        return Ok(declared);
    }
    let lengths = census.by_kind(FieldKind::ContentLength);
    if lengths.is_several() {
        return Err(Rejection::bad(RejectionReason::ContentLengthRepeated));
    }
    match lengths.first() {
        None => Ok(Declared::Nothing),
        Some(index) => content_length(fields[index].value).map(Declared::Length),
    }
}

/// Returns the framing that a response declares.
#[inline]
pub(crate) fn for_response(
    fields: &[Header<'_>],
    census: &Census,
    version: Version,
) -> Result<Declared, Rejection> {
    if let Some(declared) = for_transfer_encoding(fields, census, version)? {
        return Ok(declared);
    }
    let lengths = census.by_kind(FieldKind::ContentLength);
    if let Some(index) = lengths.first()
        && !lengths.is_several()
        && let Ok(length) = content_length(fields[index].value)
    {
        return Ok(Declared::Length(length));
    }
    let mut declared = Declared::Nothing;
    for index in lengths.iter() {
        for element in list(fields[index].value) {
            let length = Declared::Length(content_length(element)?);
            if declared != Declared::Nothing && declared != length {
                return Err(Rejection::bad(RejectionReason::ContentLengthDiffers));
            }
            declared = length;
        }
    }
    Ok(declared)
}

#[inline(always)]
fn for_transfer_encoding(
    fields: &[Header<'_>],
    census: &Census,
    version: Version,
) -> Result<Option<Declared>, Rejection> {
    let codings = census.by_kind(FieldKind::TransferEncoding);
    let Some(index) = codings.first() else {
        return Ok(None);
    };
    if version == Version::Http10 {
        return Err(Rejection::bad(RejectionReason::TransferEncodingInHttp10));
    }
    if !census.by_kind(FieldKind::ContentLength).is_empty() {
        return Err(Rejection::bad(RejectionReason::LengthAndChunked));
    }
    if codings.is_several() {
        return Err(Rejection::bad(RejectionReason::TransferEncodingRepeated));
    }
    if fields[index].value.eq_ignore_ascii_case(b"chunked") {
        return Ok(Some(Declared::Chunked));
    }
    Err(coding_rejection(fields[index].value))
}

/// Chooses the status for an unsupported coding: 501 if `chunked` is the last coding but follows an
/// unknown one (RFC 9112 6.1), 400 for any other list, which has no reliable end (RFC 9112 6.3,
/// case 4).
#[cold]
fn coding_rejection(value: &[u8]) -> Rejection {
    let mut chunked = list(value).map(|coding| coding.eq_ignore_ascii_case(b"chunked"));
    let is_only_the_last = chunked.position(|is| is) == list(value).count().checked_sub(1);
    let are_tokens = list(value)
        .all(|coding| !coding.is_empty() && coding.iter().all(|byte| is_token_byte(*byte)));
    if is_only_the_last && are_tokens {
        return Rejection::new(501, RejectionReason::TransferCoding);
    }
    Rejection::bad(RejectionReason::TransferEncoding)
}

/// Parses 1*DIGIT up to 2^63 - 1 (RFC 9110 8.6).
#[inline]
pub(crate) fn content_length(text: &[u8]) -> Result<u64, Rejection> {
    number(text, LENGTH_DIGITS_MAX)
        .filter(|length| i64::try_from(*length).is_ok())
        .ok_or_else(|| Rejection::bad(RejectionReason::ContentLength))
}
