//! Finds the parts of a head that are already in canonical form, so that they can be copied instead
//! of serialized again.
//!
//! A tidy head (`Census::is_tidy`) has only lines of the form `name: value`, so copying any run of
//! its lines yields the same bytes as serializing each line again.

use httparse::Header;

use super::encode::write_field;
use super::request::RequestHead;
use super::response::ResponseHead;
use crate::fields::{Census, FieldKind, FieldSet, start_line_len, trim};
use crate::head::{Version, offset};

/// Reports whether the head begins with request line and Host in canonical form.
#[inline]
pub(crate) fn begins_as_written(head: &RequestHead<'_, '_>) -> bool {
    let Some(first) = head.fields.first() else {
        return false;
    };
    let method = head.method_text();
    let target = head.target();
    let target_at = offset(head.bytes, target);
    head.census.is_tidy
        && head.version() != Version::Http10
        && target_at == method.len() + 1
        && offset(head.bytes, first.name.as_bytes())
            == target_at + target.len() + b" HTTP/1.1\r\n".len()
        && first.name == "Host"
        && std::ptr::eq(first.value, head.authority())
}

/// Reports whether the head begins with the status line in canonical form.
#[inline]
pub(crate) fn has_status_line_as_written(head: &ResponseHead<'_, '_>) -> bool {
    const REASON_AT: usize = b"HTTP/1.1 200 ".len();
    let reason = head.reason.as_bytes();
    head.census.is_tidy
        && head.version() == Version::Http11
        && !reason.is_empty()
        && trim(reason).len() == reason.len()
        && offset(head.bytes, reason) == REASON_AT
        && start_line_len(head.bytes, head.fields) == REASON_AT + reason.len() + 2
}

/// Returns the position of Content-Length if its line can be copied: the head is tidy and has only
/// one such field, whose value is in canonical form. A list of equal numbers, or leading zeros, are
/// valid but must be rewritten.
#[inline(always)]
pub(crate) fn length_as_written(fields: &[Header<'_>], census: &Census) -> Option<usize> {
    let lengths = census.by_kind(FieldKind::ContentLength);
    let index = lengths.first()?;
    let Header { name, value } = fields[index];
    let is_plain = match value {
        [b'1'..=b'9', rest @ ..] => rest.iter().all(u8::is_ascii_digit),
        _ => value == b"0",
    };
    let stays = census.is_tidy && is_plain && name == "Content-Length" && !lengths.is_several();
    stays.then_some(index)
}

/// Writes the fields that are not in `dropped`, in order.
#[inline]
pub(crate) fn write_kept(
    out: &mut Vec<u8>,
    head: &[u8],
    fields: &[Header<'_>],
    census: &Census,
    dropped: FieldSet,
) {
    if census.is_tidy {
        return write_lines(out, head, fields, start_line_len(head, fields), dropped);
    }
    for (index, field) in fields.iter().enumerate() {
        if !dropped.contains(index) {
            write_field(out, field.name.as_bytes(), field.value);
        }
    }
}

/// Writes the lines of a tidy head from the one that begins at `from`, without `dropped` fields.
#[inline(always)]
pub(crate) fn write_lines(
    out: &mut Vec<u8>,
    head: &[u8],
    fields: &[Header<'_>],
    mut from: usize,
    dropped: FieldSet,
) {
    for index in dropped.iter() {
        let name = fields[index].name.as_bytes();
        let value = fields[index].value;
        let line = offset(head, name);
        if from < line {
            out.extend_from_slice(&head[from..line]);
        }
        from = offset(head, value) + value.len() + 2;
    }
    out.extend_from_slice(&head[from..head.len() - 2]);
}
