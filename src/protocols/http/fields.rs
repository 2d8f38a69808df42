//! Classifies field names, once per field, and stores the result as bit sets.
//!
//! The parser calls `classify` for every field; all later steps (framing, dropping, forwarding)
//! work on the sets of a `Census` and never compare a name again. A name like `Content_Length`,
//! which equals a name we act on except for its punctuation, has the kind `Twin`. It is never
//! forwarded, because many backends treat `-`, `_` and `.` as the same (CGI, WSGI, PHP).

use std::mem::MaybeUninit;

use httparse::Header;
use weir_base::cold::unlikely;

use super::head::{FIELDS_MAX, offset};
use super::rejection::{Rejection, RejectionReason};

/// The kinds of fields we act on. `Hop` and `Twin` are never forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum FieldKind {
    CdnLoop,
    Connection,
    ContentLength,
    Date,
    Expect,
    Forwarded,
    ForwardedFor,
    /// Any other X-Forwarded-*, and X-Real-IP.
    ForwardedOther,
    ForwardedProto,
    /// Hop-by-hop by definition, or meant for a forward proxy, or httpoxy's `Proxy`; and
    /// Client-Cert, which only the proxy that verified the certificate may write (RFC 9440 4).
    /// Also Weir-Epoch and Weir-Group, which pass only between weir and its backends.
    Hop,
    Host,
    MaxForwards,
    RequestId,
    Trailer,
    TransferEncoding,
    /// A name that equals one of the known names if all punctuation is read as `-`.
    Twin,
    Upgrade,
    // Any other field. Last, because the census does not include it.
    Plain,
}

const KINDS: usize = FieldKind::Plain as usize;

/// A set of field positions in one head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FieldSet(u128);

const _: () = assert!(FIELDS_MAX <= 128, "a FieldSet has one bit per field");

impl FieldSet {
    pub(super) const EMPTY: Self = Self(0);

    #[inline]
    pub(super) fn insert(&mut self, index: usize) {
        self.0 |= 1 << index;
    }

    #[inline]
    pub(super) fn contains(self, index: usize) -> bool {
        self.0 >> index & 1 == 1
    }

    #[inline]
    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Reports whether there is more than one position.
    #[inline]
    pub(super) fn is_several(self) -> bool {
        self.0 & self.0.wrapping_sub(1) != 0
    }

    #[inline]
    pub(super) fn without(self, index: usize) -> Self {
        Self(self.0 & !(1 << index))
    }

    #[inline]
    pub(super) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    #[inline]
    pub(super) fn difference(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns the lowest position.
    #[inline]
    pub(super) fn first(self) -> Option<usize> {
        match self.0 as u64 {
            // Hardly any head has more than 64 fields.
            0 => unlikely((self.0 != 0).then(|| self.0.trailing_zeros() as usize)),
            low => Some(low.trailing_zeros() as usize),
        }
    }

    /// Returns the positions in rising order.
    #[inline]
    pub(super) fn iter(self) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(self), |rest| {
            Some(Self(rest.0 & rest.0.wrapping_sub(1)))
        })
        .map_while(Self::first)
    }
}

/// The kinds and positions of all fields of a head, collected before any value is parsed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Census {
    /// The positions of each kind.
    places: [FieldSet; KINDS],
    /// One bit for each kind that occurs.
    kinds: u32,
    /// True if every line is `name: value`, without other whitespace: the form in which we write
    /// it.
    pub(super) is_tidy: bool,
}

impl Census {
    /// Classifies all fields of a head. `head` ends with its empty line; every line must end with
    /// CRLF (httparse accepts a bare LF; RFC 9112 2.2 allows us to reject it).
    #[inline(always)]
    pub(super) fn take<'s>(
        room: &'s mut MaybeUninit<Self>,
        head: &[u8],
        fields: &[Header<'_>],
    ) -> Result<&'s Self, Rejection> {
        let census = room.write(Self {
            places: [FieldSet::EMPTY; KINDS],
            kinds: 0,
            is_tidy: true,
        });
        if !head.ends_with(b"\r\n\r\n") {
            return Err(Rejection::bad(RejectionReason::BareLf));
        }
        let mut end = start_line_len(head, fields);
        for (index, field) in fields.iter().enumerate() {
            let name = field.name.as_bytes();
            let at = offset(head, name);
            let value_at = offset(head, field.value);
            if head.get(at.wrapping_sub(2)..at) != Some(b"\r\n") {
                return Err(Rejection::bad(RejectionReason::BareLf));
            }
            let is_spaced = head.get(value_at.wrapping_sub(1)) == Some(&b' ');
            census.is_tidy &= (at == end) & (value_at == at + name.len() + 2) & is_spaced;
            end = value_at + field.value.len() + 2;
            let kind = classify(name);
            if kind != FieldKind::Plain {
                census.places[kind as usize].insert(index);
                census.kinds |= 1 << kind as u32;
            }
        }
        census.is_tidy &= end + 2 == head.len();
        Ok(census)
    }

    #[inline]
    pub(super) fn by_kind(&self, kind: FieldKind) -> FieldSet {
        self.places[kind as usize]
    }

    /// Reports whether a field of one of these kinds occurs.
    #[inline(always)]
    pub(super) fn has(&self, kinds: &[FieldKind]) -> bool {
        self.kinds & kind_mask(kinds) != 0
    }

    /// Returns the positions of all these kinds. A head hardly ever has more than two of them.
    #[inline(always)]
    pub(super) fn any(&self, kinds: &[FieldKind]) -> FieldSet {
        let mut left = self.kinds & kind_mask(kinds);
        let mut all = FieldSet::EMPTY;
        while left != 0 {
            all = all.union(self.places[left.trailing_zeros() as usize % KINDS]);
            left &= left - 1;
        }
        all
    }
}

#[inline(always)]
fn kind_mask(kinds: &[FieldKind]) -> u32 {
    kinds.iter().fold(0, |all, kind| all | 1 << *kind as u32)
}

/// Returns the number of bytes before the first field.
#[inline]
pub(super) fn start_line_len(head: &[u8], fields: &[Header<'_>]) -> usize {
    let first = fields.first();
    first.map_or(head.len() - 2, |field| offset(head, field.name.as_bytes()))
}

/// Returns the kind of a field name, ignoring case. `name` must be a token.
#[inline(always)]
pub(super) fn classify(name: &[u8]) -> FieldKind {
    let first = name.first().map_or(0, |byte| byte | 0x20);
    // Hardly two of these names have both the length and the first letter in common.
    let (known, kind): (&[u8], FieldKind) = match (name.len(), first) {
        (2, b't') => (b"te", FieldKind::Hop),
        (4, b'd') => (b"date", FieldKind::Date),
        (4, b'h') => (b"host", FieldKind::Host),
        (5, b'p') => (b"proxy", FieldKind::Hop),
        (6, b'e') => (b"expect", FieldKind::Expect),
        (7, b't') => (b"trailer", FieldKind::Trailer),
        (7, b'u') => (b"upgrade", FieldKind::Upgrade),
        (8, b'c') => (b"cdn-loop", FieldKind::CdnLoop),
        (9, b'f') => (b"forwarded", FieldKind::Forwarded),
        (9, b'x') => (b"x-real-ip", FieldKind::ForwardedOther),
        (10, b'c') => (b"connection", FieldKind::Connection),
        (10, b'k') => (b"keep-alive", FieldKind::Hop),
        (10, b'w') if name[5] | 0x20 == b'e' => (b"weir-epoch", FieldKind::Hop),
        (10, b'w') => (b"weir-group", FieldKind::Hop),
        (11, b'c') => (b"client-cert", FieldKind::Hop),
        (12, b'm') => (b"max-forwards", FieldKind::MaxForwards),
        (12, b'x') => (b"x-request-id", FieldKind::RequestId),
        (14, b'c') => (b"content-length", FieldKind::ContentLength),
        (14, b'h') => (b"http2-settings", FieldKind::Hop),
        (15, b'x') => (b"x-forwarded-for", FieldKind::ForwardedFor),
        (16, b'p') => (b"proxy-connection", FieldKind::Hop),
        (17, b'c') => (b"client-cert-chain", FieldKind::Hop),
        (17, b't') => (b"transfer-encoding", FieldKind::TransferEncoding),
        (17, b'x') => (b"x-forwarded-proto", FieldKind::ForwardedProto),
        (18, b'p') => (b"proxy-authenticate", FieldKind::Hop),
        (19, b'p') => (b"proxy-authorization", FieldKind::Hop),
        (25, b'p') => (b"proxy-authentication-info", FieldKind::Hop),
        (_, b'x') => return classify_forwarded(name),
        _ => return FieldKind::Plain,
    };
    if is_same(name, known) {
        return kind;
    }
    if is_folded(name, known) {
        FieldKind::Twin
    } else if first == b'x' {
        classify_forwarded(name)
    } else {
        FieldKind::Plain
    }
}

/// Classifies unknown names with the X-Forwarded- prefix: a backend may trust any of them.
fn classify_forwarded(name: &[u8]) -> FieldKind {
    const PREFIX: &[u8] = b"x-forwarded-";
    let is_forwarded = name.len() > PREFIX.len() && is_folded(&name[..PREFIX.len()], PREFIX);
    match is_forwarded {
        true if name.iter().any(is_other_punctuation) => FieldKind::Twin,
        true => FieldKind::ForwardedOther,
        false => FieldKind::Plain,
    }
}

/// Reports whether `text` equals this lower-case name, ignoring case.
#[inline]
pub(super) fn is_same(text: &[u8], name: &[u8]) -> bool {
    text.len() == name.len()
        && match (ends(text), ends(name)) {
            (Some(text), Some(name)) => text == name,
            _ => text.eq_ignore_ascii_case(name),
        }
}

/// Returns the first and the last four or eight bytes of a string, in lower case. They may overlap,
/// and cover the whole text; returns `None` if it is too short or too long for that. Setting bit 5
/// lower-cases letters. It also alters other bytes, but no other byte that a field may contain
/// becomes a letter, a digit or `-`.
#[inline]
fn ends(text: &[u8]) -> Option<[u64; 2]> {
    const LOWER: u64 = 0x2020_2020_2020_2020;
    let ends = match text.len() {
        4..8 => {
            [text.first_chunk()?, text.last_chunk()?].map(|end| u64::from(u32::from_ne_bytes(*end)))
        }
        8..=16 => [text.first_chunk()?, text.last_chunk()?].map(|end| u64::from_ne_bytes(*end)),
        _ => return None,
    };
    Some(ends.map(|end| end | LOWER))
}

fn is_other_punctuation(byte: &u8) -> bool {
    byte.is_ascii_punctuation() && *byte != b'-'
}

/// Reports whether `name` equals `known`, ignoring case and with all punctuation as `-`.
pub(super) fn is_folded(name: &[u8], known: &[u8]) -> bool {
    name.len() == known.len()
        && name.iter().zip(known).all(|(byte, expected)| {
            byte | 0x20 == *expected || (*expected == b'-' && is_other_punctuation(byte))
        })
}

/// Reports whether `name` equals one of the lower-case `names`, compared as by [`is_folded`].
pub(super) fn folds_to_any(name: &[u8], names: &[&[u8]]) -> bool {
    names.iter().any(|known| is_folded(name, known))
}

/// Returns the elements of a comma-separated list, without surrounding whitespace; includes empty
/// ones (RFC 9110 5.6.1).
pub(super) fn list(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(trim)
}

/// Removes leading and trailing SP and HTAB (OWS, RFC 9110 5.6.3).
pub(super) fn trim(mut text: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] = text {
        text = rest;
    }
    while let [rest @ .., b' ' | b'\t'] = text {
        text = rest;
    }
    text
}

/// Parses a number of 1 to `digits_max` digits. `digits_max` must be at most 19, so that the number
/// fits.
#[inline]
pub(super) fn number(text: &[u8], digits_max: usize) -> Option<u64> {
    if text.is_empty() || text.len() > digits_max {
        return None;
    }
    let mut number = 0_u64;
    for byte in text {
        let digit = byte.wrapping_sub(b'0');
        if digit > 9 {
            return None;
        }
        number = number * 10 + u64::from(digit);
    }
    Some(number)
}

/// Reports whether a byte is a tchar (RFC 9110 5.6.2).
pub(super) fn is_token_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

/// Reports whether a byte may occur in a field value (RFC 9110 5.5).
pub(super) fn is_value_byte(byte: u8) -> bool {
    byte == b'\t' || (byte >= b' ' && byte != 0x7f)
}

/// Returns the value of the first field of that name, ignoring case.
pub(super) fn find<'b>(fields: &[Header<'b>], name: &str) -> Option<&'b [u8]> {
    fields
        .iter()
        .find(|field| field.name.eq_ignore_ascii_case(name))
        .map(|field| field.value)
}
