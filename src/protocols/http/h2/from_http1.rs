//! Encodes HTTP/1.1 heads as header blocks (RFC 7541).
//!
//! The heads are those that weir wrote itself, so they need no checks. Fields are encoded as
//! literals that are never indexed; their names may come from the static table. So there is no
//! dynamic table that could differ from the peer's, or that an attacker could probe for the secrets
//! of other messages.

use super::static_table::{FIELDS, find_name_index};
use crate::fields::{FieldKind, classify, number, trim};
use crate::h1::framing::Framing;

/// Indexes of pseudo fields in the static table.
const AUTHORITY: u8 = 1;
const METHOD: u8 = 2;
const PATH: u8 = 4;
const STATUS: u8 = 8;

/// Begins a literal field that is never indexed (RFC 7541 section 6.2.3). The low four bits are the
/// index of its name, or 0 if the name follows.
const NEVER_INDEXED: u8 = 0x10;

/// Properties of a message that its head determines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Encoded {
    /// The framing of the body that follows in HTTP/1.1.
    pub(crate) framing: Framing,
    /// True for a 1xx response, after which the final one follows.
    pub(crate) is_interim: bool,
    /// True for a HEAD request.
    pub(crate) is_head: bool,
}

/// Appends the header block of a response; `to_head` if the request was HEAD.
pub(crate) fn encode_response(head: &[u8], to_head: bool, out: &mut Vec<u8>) -> Encoded {
    let (line, fields) = split_line(head);
    let status = line.get(9..12).unwrap_or(b"500");
    write_pseudo(out, STATUS, status);
    let (length, is_chunked) = encode_fields(fields, out);
    describe_response(status, to_head, length, is_chunked)
}

/// Returns the properties of a response with this status and these fields for its framing.
#[inline]
pub(crate) fn describe_response(
    status: &[u8],
    to_head: bool,
    length: Option<u64>,
    is_chunked: bool,
) -> Encoded {
    let has_no_body = to_head || matches!(status, [b'1', ..] | b"204" | b"304");
    let framing = if has_no_body {
        Framing::Empty
    } else if is_chunked {
        Framing::Chunked
    } else {
        length.map_or(Framing::UntilClose, Framing::Length)
    };
    Encoded {
        framing,
        is_interim: status[0] == b'1',
        is_head: false,
    }
}

/// Appends the header block of a request.
pub(crate) fn encode_request(head: &[u8], scheme: &str, out: &mut Vec<u8>) -> Encoded {
    let (line, fields) = split_line(head);
    let mut parts = line.split(|byte| *byte == b' ');
    let method = parts.next().unwrap_or_default();
    write_pseudo(out, METHOD, method);
    write_pseudo(out, PATH + 2, scheme.as_bytes());
    write_pseudo(out, PATH, parts.next().unwrap_or_default());
    let host = field_lines(fields).find(|(name, _)| classify(name) == FieldKind::Host);
    if let Some((_, host)) = host {
        write_pseudo(out, AUTHORITY, host);
    }
    let (length, is_chunked) = encode_fields(fields, out);
    write_field(out, b"te", b"trailers");
    let framing = if is_chunked {
        Framing::Chunked
    } else {
        length.map_or(Framing::Empty, Framing::Length)
    };
    Encoded {
        framing,
        is_interim: false,
        is_head: method == b"HEAD",
    }
}

/// Appends all fields that HTTP/2 permits. Returns the Content-Length, and whether the body is
/// chunked.
pub(crate) fn encode_fields(fields: &[u8], out: &mut Vec<u8>) -> (Option<u64>, bool) {
    permitted_fields(fields, |name, value| write_field(out, name, value))
}

/// Passes the fields that HTTP/2 and HTTP/3 permit to `field`. Returns the Content-Length, and
/// whether the body is chunked.
#[inline]
pub(crate) fn permitted_fields(
    fields: &[u8],
    mut field: impl FnMut(&[u8], &[u8]),
) -> (Option<u64>, bool) {
    let mut length = None;
    let mut is_chunked = false;
    for (name, value) in field_lines(fields) {
        match classify(name) {
            // weir has written these itself, and has removed the copies of its peer.
            FieldKind::Hop if matches!(name, b"Client-Cert" | b"Weir-Epoch") => {}
            FieldKind::Connection | FieldKind::Hop | FieldKind::Host | FieldKind::Upgrade => {
                continue;
            }
            FieldKind::TransferEncoding => {
                is_chunked = true;
                continue;
            }
            FieldKind::ContentLength => length = number(value, 19),
            _ => {}
        }
        field(name, value);
    }
    (length, is_chunked)
}

/// Returns the fields of a head up to its empty line.
fn field_lines(mut fields: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (line, rest) = split_line(fields);
        let colon = memchr::memchr(b':', line)?;
        fields = rest;
        Some((&line[..colon], trim(&line[colon + 1..])))
    })
}

pub(crate) fn split_line(text: &[u8]) -> (&[u8], &[u8]) {
    match memchr::memchr(b'\r', text) {
        Some(end) => (&text[..end], text.get(end + 2..).unwrap_or_default()),
        None => (text, b""),
    }
}

/// Appends the pseudo field whose name has this index in the static table. A value that is also in
/// the table takes only one byte.
fn write_pseudo(out: &mut Vec<u8>, index: u8, value: &[u8]) {
    let from = usize::from(index) - 1;
    let (name, _) = FIELDS[from];
    let same_name = FIELDS[from..].iter().take_while(|entry| entry.0 == name);
    let known = same_name
        .zip(index..)
        .find(|(entry, _)| entry.1.as_bytes() == value);
    match known {
        Some((_, index)) if !value.is_empty() => out.push(0x80 | index),
        _ => {
            write_integer(out, NEVER_INDEXED, 4, usize::from(index));
            write_string(out, value);
        }
    }
}

#[inline]
fn write_field(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    match find_name_index(name) {
        Some(index) => write_integer(out, NEVER_INDEXED, 4, usize::from(index)),
        None => {
            out.push(NEVER_INDEXED);
            write_string(out, name);
            let start = out.len() - name.len();
            out[start..].make_ascii_lowercase();
        }
    }
    write_string(out, value);
}

#[inline]
pub(crate) fn write_string(out: &mut Vec<u8>, text: &[u8]) {
    write_integer(out, 0, 7, text.len());
    out.extend_from_slice(text);
}

/// Appends an integer with a prefix of `bits` bits in the byte `first` (RFC 7541 section 5.1).
#[inline]
pub(crate) fn write_integer(out: &mut Vec<u8>, first: u8, bits: u32, number: usize) {
    let all = (1 << bits) - 1;
    if number < all {
        return out.push(first | number as u8);
    }
    out.push(first | all as u8);
    let mut rest = number - all;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}
