//! Rewrites malformed response heads of old servers so that the parser accepts them: bare LF,
//! folded fields, control characters, Content-Length beside `chunked`, `chunked` in HTTP/1.0, more
//! fields than a head may have.
//!
//! The result has the meaning that HAProxy and nginx see in the original. The parser rejects the
//! original because other programs interpret it differently. That does no harm if the connection is
//! not used again, so the new head contains `Connection: close`.

use crate::connection::NOMINATIONS_MAX;
use crate::fields::{FieldKind, classify, is_token_byte, is_value_byte, list, trim};
use crate::head::FIELDS_MAX;

/// A rewritten head.
#[derive(Debug, PartialEq, Eq)]
pub struct LegacyHead {
    /// The head for the parser.
    pub head: Vec<u8>,
    /// The field lines above the maximum number, all without a meaning for weir.
    pub more: Vec<u8>,
    /// The length of the head as it was received.
    pub length: usize,
}

/// A field line without its end, and its kind.
struct Line {
    kind: FieldKind,
    text: Vec<u8>,
    name_len: usize,
}

/// Rewrites the head at the start of `bytes`; returns `None` if it is incomplete, or if its
/// Connection field names more fields than the parser allows. Lines that cannot be repaired stay
/// unchanged, and the parser rejects them.
#[must_use]
pub fn rewrite_response(bytes: &[u8]) -> Option<LegacyHead> {
    let mut start_line = None;
    let mut lines = Vec::<Line>::new();
    let mut length = 0;
    loop {
        let end = memchr::memchr(b'\n', &bytes[length..])?;
        let line = &bytes[length..length + end];
        length += end + 1;
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        match (line, &mut start_line, lines.last_mut()) {
            ([], ..) => break,
            (_, None, _) => start_line = Some(printable(line)),
            ([b' ' | b'\t', ..], _, Some(folded)) => {
                folded.text.push(b' ');
                folded.text.extend(printable(trim(line)));
            }
            _ => lines.push(Line::classify(line)),
        }
    }
    let mut start_line = start_line.unwrap_or_default();
    if lines
        .iter()
        .any(|line| line.kind == FieldKind::TransferEncoding)
    {
        lines.retain(|line| line.kind != FieldKind::ContentLength);
        if start_line.starts_with(b"HTTP/1.0") {
            start_line[7] = b'1';
        }
    }
    let nominated: Vec<u8> = lines
        .iter()
        .filter(|line| line.kind == FieldKind::Connection)
        .flat_map(|line| [line.value(), b","].concat())
        .collect();
    if list(&nominated).count() > NOMINATIONS_MAX {
        return None;
    }
    let is_plain = |line: &Line| {
        line.kind == FieldKind::Plain
            && line.is_sound()
            && !list(&nominated).any(|name| name.eq_ignore_ascii_case(line.name()))
    };
    let mut head = start_line;
    let mut more = Vec::new();
    head.extend_from_slice(b"\r\nConnection: close\r\n");
    let special = lines.iter().filter(|line| !is_plain(line)).count();
    let mut room = (FIELDS_MAX - 1).saturating_sub(special);
    for line in &lines {
        let is_plain = is_plain(line);
        let out = if is_plain && room == 0 {
            &mut more
        } else {
            &mut head
        };
        out.extend_from_slice(&line.text);
        out.extend_from_slice(b"\r\n");
        room -= usize::from(is_plain && room > 0);
    }
    head.extend_from_slice(b"\r\n");
    Some(LegacyHead { head, more, length })
}

impl Line {
    fn classify(line: &[u8]) -> Line {
        let Some(colon) = memchr::memchr(b':', line) else {
            return Line {
                kind: FieldKind::Plain,
                text: line.to_vec(),
                name_len: line.len(),
            };
        };
        let name = trim(&line[..colon]);
        let value = trim(&line[colon + 1..]);
        Line {
            kind: classify(name),
            text: [name, b": ", &printable(value)].concat(),
            name_len: name.len(),
        }
    }

    fn name(&self) -> &[u8] {
        &self.text[..self.name_len]
    }

    fn value(&self) -> &[u8] {
        self.text.get(self.name_len + 2..).unwrap_or_default()
    }

    /// Reports whether the line is a valid field. False for `X-Weir-*`, which must stay in the
    /// head, so that it is dropped like any such field of a backend.
    fn is_sound(&self) -> bool {
        let name = self.name();
        let is_own = name.len() > 7 && name[..7].eq_ignore_ascii_case(b"x-weir-");
        let is_field = self.text.len() > name.len();
        is_field && !is_own && !name.is_empty() && name.iter().all(|byte| is_token_byte(*byte))
    }
}

/// Replaces control characters by blanks (RFC 9110 5.5).
fn printable(text: &[u8]) -> Vec<u8> {
    let bytes = text.iter().copied();
    let printable = bytes.map(|byte| if is_value_byte(byte) { byte } else { b' ' });
    printable.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        FieldStorage, Framing, HeadLimits, Method, NoHead, RejectionReason, parse_response,
    };

    const LIMITS: HeadLimits = HeadLimits {
        head_bytes: 16 * 1024,
        fields: FIELDS_MAX,
        target_bytes: 0,
    };

    /// Returns why the parser rejects a head.
    fn rejection(head: &[u8]) -> Option<RejectionReason> {
        let mut storage = FieldStorage::new();
        match parse_response(head, &LIMITS, &mut storage) {
            Err(NoHead::Rejected(rejection)) => Some(rejection.reason),
            _ => None,
        }
    }

    /// Returns framing and fields of a response that the parser rejects before it is rewritten.
    #[track_caller]
    fn rewritten(response: &str) -> (Framing, Vec<(String, String)>) {
        let reason = rejection(response.as_bytes()).expect("the parser rejects it");
        assert!(reason.is_accepted_as_legacy(), "{reason:?}");
        let legacy = rewrite_response(response.as_bytes()).unwrap();
        assert_eq!(&response[legacy.length..], "ok");
        let mut storage = FieldStorage::new();
        let head = parse_response(&legacy.head, &LIMITS, &mut storage).unwrap();
        assert!(!head.keeps_alive());
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let fields = head.fields().filter(|(name, _)| *name != "Connection");
        let fields = fields.map(|(name, value)| (name.to_owned(), text(value)));
        (head.framing(Method::Get), fields.collect())
    }

    fn field(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn forms_of_old_servers_are_read_as_haproxy_and_nginx_read_them() {
        let length = field("Content-Length", "2");
        let chunked = field("Transfer-Encoding", "chunked");
        for (response, framing, fields) in [
            (
                "HTTP/1.1 200 OK\nContent-Length: 2\n\nok",
                Framing::Length(2),
                vec![length.clone()],
            ),
            (
                "HTTP/1.1 200 OK\r\nX: one\r\n\t two\r\nContent-Length: 2\r\n\r\nok",
                Framing::Length(2),
                vec![field("X", "one two"), length.clone()],
            ),
            (
                "HTTP/1.1 200 OK\r\nX: a\x1bb\r\nContent-Length: 2\r\n\r\nok",
                Framing::Length(2),
                vec![field("X", "a b"), length],
            ),
            (
                "HTTP/1.1 200 OK\r\nContent-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\nok",
                Framing::Chunked,
                vec![chunked.clone()],
            ),
            (
                "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nok",
                Framing::Chunked,
                vec![chunked],
            ),
        ] {
            assert_eq!(rewritten(response), (framing, fields), "{response:?}");
        }
    }

    #[test]
    fn surplus_fields_pass_beside_the_head() {
        let fields: String = (0..130)
            .map(|number| format!("X-{number}: v\r\n"))
            .collect();
        let response =
            format!("HTTP/1.1 200 OK\r\nConnection: X-129\r\n{fields}Content-Length: 2\r\n\r\nok");
        let (framing, fields) = rewritten(&response);
        assert_eq!(
            (framing, fields.len()),
            (Framing::Length(2), FIELDS_MAX - 2)
        );
        let legacy = rewrite_response(response.as_bytes()).unwrap();
        let more = String::from_utf8(legacy.more).unwrap();
        assert!(more.ends_with("X-127: v\r\nX-128: v\r\n"), "{more}");
    }

    #[test]
    fn what_is_no_response_is_still_rejected() {
        for response in [
            "\r\n\r\n",
            "200 OK\n\n",
            "HTTP/1.1 200 OK\nno field\n\n",
            "HTTP/1.1 200 OK\nTransfer-Encoding: chunked\nTransfer-Encoding: chunked\n\n",
            "HTTP/1.1 200 OK\nContent-Length: 1\nContent-Length: 2\n\n",
        ] {
            let legacy = rewrite_response(response.as_bytes()).unwrap();
            assert!(rejection(&legacy.head).is_some(), "{response:?}");
            let reason = rejection(response.replace('\n', "\r\n").as_bytes());
            assert!(!reason.unwrap().is_accepted_as_legacy(), "{reason:?}");
        }
        assert_eq!(rewrite_response(b"HTTP/1.1 200 OK\nX: 1\n"), None);
        let many = "a,".repeat(NOMINATIONS_MAX + 1);
        let response = format!("HTTP/1.1 200 OK\nConnection: {many}\n\n");
        assert_eq!(rewrite_response(response.as_bytes()), None);
    }
}
