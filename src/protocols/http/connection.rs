//! The Connection field: its options and the fields it removes (RFC 9110 7.6.1), and whether an
//! Upgrade is allowed (RFC 9110 7.8).
//!
//! A Connection field cannot remove a field that is meant for every recipient (Host, Cookie,
//! X-Forwarded-For): senders must not nominate such a field, and attackers do so to make a proxy
//! remove what the backend relies on (CVE-2022-31813). An upgrade to h2c (HTTP/2 without TLS) is
//! never allowed, because the connection would become a tunnel in which no rule applies to the
//! requests.

use httparse::Header;

use super::fields::{
    Census, FieldKind, FieldSet, classify, folds_to_any, is_same, is_token_byte, list,
};
use super::rejection::{Rejection, RejectionReason};

/// Maximum number of fields that a head may nominate for removal. Each costs a comparison with
/// every field.
pub(super) const NOMINATIONS_MAX: usize = 32;

/// Ordinary fields that a Connection field cannot remove. It cannot remove fields with a
/// `FieldKind` of their own either, because weir decides about those.
const END_TO_END: &[&[u8]] = &[
    b"accept",
    b"age",
    b"authorization",
    b"cache-control",
    b"content-encoding",
    b"content-language",
    b"content-location",
    b"content-range",
    b"content-type",
    b"cookie",
    b"etag",
    b"expires",
    b"if-match",
    b"if-modified-since",
    b"if-none-match",
    b"if-range",
    b"if-unmodified-since",
    b"last-modified",
    b"location",
    b"origin",
    b"range",
    b"referer",
    b"retry-after",
    b"server",
    b"set-cookie",
    b"strict-transport-security",
    b"user-agent",
    b"vary",
    b"via",
    b"www-authenticate",
];

/// The combined options of all Connection fields of a head.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionOptions {
    pub(super) close: bool,
    pub(super) keep_alive: bool,
    pub(super) upgrade: bool,
    pub(super) nominated: FieldSet,
    nominations: usize,
}

impl ConnectionOptions {
    #[inline(always)]
    pub(super) fn read(fields: &[Header<'_>], census: &Census) -> Result<Self, Rejection> {
        let mut options = Self {
            close: false,
            keep_alive: false,
            upgrade: false,
            nominated: FieldSet::EMPTY,
            nominations: 0,
        };
        for index in census.by_kind(FieldKind::Connection).iter() {
            let value = fields[index].value;
            if !options.note(value) {
                options.note_each(fields, value)?;
            }
        }
        Ok(options)
    }

    /// Records an option that is known to us; returns false for any other.
    #[inline]
    fn note(&mut self, option: &[u8]) -> bool {
        let place = match option.len() {
            5 if is_same(option, b"close") => &mut self.close,
            7 if is_same(option, b"upgrade") => &mut self.upgrade,
            10 if is_same(option, b"keep-alive") => &mut self.keep_alive,
            _ => return false,
        };
        *place = true;
        true
    }

    /// Records each option of a Connection field. An unknown option nominates the field of that
    /// name for removal.
    fn note_each(&mut self, fields: &[Header<'_>], value: &[u8]) -> Result<(), Rejection> {
        for option in list(value) {
            if !option.is_empty() && !self.note(option) {
                self.nominations += 1;
                if self.nominations > NOMINATIONS_MAX {
                    return Err(Rejection::bad(RejectionReason::ConnectionOptions));
                }
                self.nominate(fields, option);
            }
        }
        Ok(())
    }

    #[cold]
    fn nominate(&mut self, fields: &[Header<'_>], option: &[u8]) {
        for (index, field) in fields.iter().enumerate() {
            let name = field.name.as_bytes();
            if name.eq_ignore_ascii_case(option)
                && classify(name) == FieldKind::Plain
                && !folds_to_any(name, END_TO_END)
            {
                self.nominated.insert(index);
            }
        }
    }
}

/// Returns the protocols of the only Upgrade field, if it is well formed and does not ask for
/// HTTP/2.
pub(super) fn upgrade_value<'b>(fields: &[Header<'b>], census: &Census) -> Option<&'b [u8]> {
    let set = census.by_kind(FieldKind::Upgrade);
    if set.is_several() {
        return None;
    }
    let value = fields[set.first()?].value;
    list(value).all(is_allowed_protocol).then_some(value)
}

fn is_allowed_protocol(protocol: &[u8]) -> bool {
    let is_http2 = protocol.len() >= 2
        && (protocol[..2].eq_ignore_ascii_case(b"h2")
            || protocol
                .windows(3)
                .any(|part| part.eq_ignore_ascii_case(b"h2c")));
    let mut parts = protocol.splitn(2, |byte| *byte == b'/');
    !is_http2 && parts.all(|part| !part.is_empty() && part.iter().all(|b| is_token_byte(*b)))
}
