//! Reads and edits heads that weir has written. They need no checks: each field is one line of the
//! form `name: value`.

use std::borrow::Cow;

use super::split_line;

/// A head in canonical form. A body may follow it.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeadText<'h>(pub &'h [u8]);

/// The change that [`HeadText::edit`] makes to a field.
pub(crate) enum FieldEdit {
    Keep,
    Remove,
    /// Gives it this value.
    Replace(Vec<u8>),
}

impl<'h> HeadText<'h> {
    /// Returns the method of a request.
    pub(super) fn method(self) -> &'h [u8] {
        let mut words = self.0.split(|byte| *byte == b' ');
        words.next().unwrap_or_default()
    }

    /// Returns the target of a request.
    pub(super) fn target(self) -> &'h [u8] {
        let mut words = split_line(self.0).0.split(|byte| *byte == b' ');
        words.nth(1).unwrap_or_default()
    }

    /// Returns the values of all fields with this name, ignoring case.
    pub fn values(self, name: &str) -> impl Iterator<Item = &'h [u8]> {
        let fields = self.lines().map(split_field);
        let named = fields.filter(move |(known, _)| known.eq_ignore_ascii_case(name.as_bytes()));
        named.map(|(_, value)| value)
    }

    /// Returns the value of the first field with this name.
    pub(super) fn value(self, name: &str) -> Option<&'h [u8]> {
        self.values(name).next()
    }

    /// Returns the elements of the comma-separated lists in the fields with this name.
    pub(super) fn elements(self, name: &str) -> impl Iterator<Item = &'h [u8]> {
        let lists = self.values(name);
        lists.flat_map(|list| list.split(|byte| *byte == b',').map(<[u8]>::trim_ascii))
    }

    /// Reports whether a list has this element, ignoring case.
    pub(super) fn lists(self, name: &str, element: &str) -> bool {
        let mut elements = self.elements(name);
        elements.any(|known| known.eq_ignore_ascii_case(element.as_bytes()))
    }

    /// Returns the Content-Type in lower case and without parameters.
    pub(super) fn media_type(self) -> Option<String> {
        let mut parts = self.value("content-type")?.split(|byte| *byte == b';');
        Some(String::from_utf8_lossy(parts.next()?.trim_ascii()).to_ascii_lowercase())
    }

    /// Returns a copy with edited fields. `edit` gets the name of each in lower case, and its
    /// value.
    pub(crate) fn edit(self, mut edit: impl FnMut(&[u8], &[u8]) -> FieldEdit) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.0.len() + super::ADDED_BYTES);
        out.extend_from_slice(split_line(self.0).0);
        let mut done = out.len();
        let mut lower = Vec::new();
        for line in self.lines() {
            done += line.len();
            let (name, value) = split_field(line);
            lower.clear();
            lower.extend(name.iter().map(u8::to_ascii_lowercase));
            match edit(&lower, value) {
                FieldEdit::Keep => out.extend_from_slice(line),
                FieldEdit::Remove => {}
                FieldEdit::Replace(value) => write_field(&mut out, name, &value),
            }
        }
        out.extend_from_slice(&self.0[done..]);
        out
    }

    /// Returns the lines of the fields, with their ends.
    fn lines(self) -> impl Iterator<Item = &'h [u8]> {
        let mut rest = split_line(self.0).1;
        std::iter::from_fn(move || {
            let (line, after) = split_line(rest);
            rest = after;
            (!matches!(line, [] | [b'\r', ..])).then_some(line)
        })
    }
}

/// Returns a target as a backend gets it. That of `http://host?query` lacks its slash until then.
pub(crate) fn origin_form(target: &[u8]) -> Cow<'_, [u8]> {
    match target {
        [b'?', ..] => [b"/", target].concat().into(),
        _ => target.into(),
    }
}

/// Returns a copy of the head of a request, for rules that need it when the response arrives.
#[must_use]
pub fn copy_request<'f>(
    method: &[u8],
    target: &[u8],
    authority: &[u8],
    fields: impl Iterator<Item = (&'f str, &'f [u8])>,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(1024);
    for part in [method, b" ", &origin_form(target), b" HTTP/1.1\r\n"] {
        out.extend_from_slice(part);
    }
    write_field(&mut out, b"Host", authority);
    for (name, value) in fields.filter(|(name, _)| !name.eq_ignore_ascii_case("host")) {
        write_field(&mut out, name.as_bytes(), value);
    }
    out
}

/// Adds a field at the end of a head. The value must have no line end.
pub fn add_field(head: &mut Vec<u8>, name: &str, value: &[u8]) {
    let end = memchr::memmem::find(head, b"\r\n\r\n").map_or(head.len(), |at| at + 2);
    let line = [name.as_bytes(), b": ", value, b"\r\n"].concat();
    head.splice(end..end, line);
}

/// Adds a name to the Vary of a response. It joins the last such field, because some caches read
/// only one.
pub(super) fn add_vary(head: &mut Vec<u8>, name: &str) {
    let text = HeadText(head);
    let mut left = text.values("vary").count();
    if left == 0 {
        add_field(head, "Vary", name.as_bytes());
    } else if !text.lists("vary", name) && !text.lists("vary", "*") {
        *head = text.edit(|field, value| {
            left -= usize::from(field == b"vary");
            match (field, left) {
                (b"vary", 0) if value.is_empty() => FieldEdit::Replace(name.into()),
                (b"vary", 0) => FieldEdit::Replace([value, b", ", name.as_bytes()].concat()),
                _ => FieldEdit::Keep,
            }
        });
    }
}

pub(super) fn write_field(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    for part in [name, b": ", value, b"\r\n"] {
        out.extend_from_slice(part);
    }
}

pub(super) fn split_field(line: &[u8]) -> (&[u8], &[u8]) {
    match memchr::memchr(b':', line) {
        Some(colon) => (&line[..colon], line[colon + 1..].trim_ascii()),
        None => (line, b""),
    }
}
