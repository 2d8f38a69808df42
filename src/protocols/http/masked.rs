//! The head of a rejected message as an operator may see it: up to the faulty byte, and without
//! anything that could be a secret.
//!
//! Behind the faulty byte it is unknown where a field begins, so nothing is shown. Before it, only
//! the values of fields that are known to be harmless are.

use super::head::{FieldStorage, HeadLimits, NoHead};
use super::{parse_request, parse_response};

/// The fields whose values are shown: those that decide how a message is read.
const HARMLESS: [&str; 18] = [
    "accept",
    "accept-encoding",
    "cache-control",
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "date",
    "expect",
    "host",
    "keep-alive",
    "max-forwards",
    "server",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "user-agent",
];

/// Maximum number of lines before the last one that are shown.
const LINES_MAX: usize = 30;

/// Maximum number of bytes that are shown of a name, a value or a path.
const SHOWN_BYTES_MAX: usize = 100;

/// The lines of a rejected head, in printable ASCII.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MaskedHead {
    pub lines: Vec<String>,
    /// The position of the faulty byte, with which the last line ends; `None` if the head is
    /// rejected as a whole.
    pub faulty_byte: Option<usize>,
}

impl MaskedHead {
    /// Masks a request that [`parse_request`] rejects.
    #[must_use]
    pub fn for_request(bytes: &[u8], limits: &HeadLimits) -> MaskedHead {
        MaskedHead::from_bytes(bytes, |part| {
            let mut storage = FieldStorage::new();
            let parsed = parse_request(part, limits, &mut storage);
            matches!(parsed, Err(NoHead::Partial))
        })
    }

    /// Masks a response that was rejected.
    #[must_use]
    pub fn for_response(bytes: &[u8], limits: &HeadLimits) -> MaskedHead {
        MaskedHead::from_bytes(bytes, |part| {
            let mut storage = FieldStorage::new();
            let parsed = parse_response(part, limits, &mut storage);
            matches!(parsed, Err(NoHead::Partial))
        })
    }

    /// The parser does not report positions, which would cost every valid message something. So the
    /// faulty byte is found by bisection: it is the first with which the head is no longer partial.
    fn from_bytes(bytes: &[u8], is_partial: impl Fn(&[u8]) -> bool) -> MaskedHead {
        let mut partial = 0;
        let mut rejected = bytes.len();
        while partial + 1 < rejected {
            let middle = partial.midpoint(rejected);
            if is_partial(&bytes[..middle]) {
                partial = middle;
            } else {
                rejected = middle;
            }
        }
        let head = &bytes[..rejected];
        // The parser looks for a bare LF only in a complete head.
        let bare_lf = memchr::memchr_iter(b'\n', head).find(|at| !head[..*at].ends_with(b"\r"));
        let faulty_byte = bare_lf.or_else(|| {
            if head.ends_with(b"\r\n\r\n") {
                None
            } else {
                rejected.checked_sub(1)
            }
        });
        let valid = faulty_byte.map_or(head.trim_ascii_end(), |at| &head[..at]);
        let mut lines = masked_lines(valid);
        if let (Some(at), Some(last)) = (faulty_byte, lines.last_mut()) {
            last.extend(head[at].escape_ascii().map(char::from));
        }
        MaskedHead { lines, faulty_byte }
    }
}

fn masked_lines(head: &[u8]) -> Vec<String> {
    let count = memchr::memchr_iter(b'\n', head).count() + 1;
    let mut lines = Vec::new();
    let mut is_first = true;
    for (number, line) in head.split(|byte| *byte == b'\n').enumerate() {
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if number < LINES_MAX || number + 1 == count {
            lines.push(if is_first {
                first_line(line)
            } else {
                field(line)
            });
        } else if number == LINES_MAX {
            lines.push(format!("<{} more lines>", count - 1 - LINES_MAX));
        }
        is_first &= line.is_empty();
    }
    lines
}

fn first_line(line: &[u8]) -> String {
    let words = line.splitn(3, |byte| *byte == b' ').map(masked_target);
    words.collect::<Vec<_>>().join(" ")
}

/// Returns a target in printable ASCII, without the parts that often carry secrets: the query,
/// parameters such as `;jsessionid=`, a fragment, and the user and password of a URL.
#[must_use]
pub fn masked_target(target: &[u8]) -> String {
    let end = memchr::memchr3(b'?', b';', b'#', target).map_or(target.len(), |at| at + 1);
    let (path, parameters) = target.split_at(end);
    let user = if path.starts_with(b"/") {
        None
    } else {
        memchr::memrchr(b'@', path)
    };
    let (user, path) = path.split_at(user.unwrap_or(0));
    masked(user) + &shown(path) + &masked(parameters)
}

fn field(line: &[u8]) -> String {
    let Some(colon) = memchr::memchr(b':', line) else {
        // A line that ends in its name may be the rest of a value with a line break.
        return if is_harmless(line) {
            shown(line)
        } else {
            masked(line)
        };
    };
    let name = &line[..colon];
    let raw = line[colon + 1..].trim_ascii_start();
    let value = if is_harmless(name) {
        shown(raw)
    } else {
        masked(raw)
    };
    format!("{}: {value}", shown(name))
}

fn is_harmless(name: &[u8]) -> bool {
    HARMLESS
        .iter()
        .any(|harmless| name.eq_ignore_ascii_case(harmless.as_bytes()))
}

fn shown(text: &[u8]) -> String {
    let (start, rest) = text.split_at(text.len().min(SHOWN_BYTES_MAX));
    start.escape_ascii().to_string() + &masked(rest)
}

fn masked(text: &[u8]) -> String {
    match text.len() {
        0 => String::new(),
        1 => "<1 byte>".to_owned(),
        count => format!("<{count} bytes>"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(bytes: &str) -> (String, Option<usize>) {
        let head = MaskedHead::for_request(bytes.as_bytes(), &HeadLimits::default());
        (head.lines.join("|"), head.faulty_byte)
    }

    #[test]
    fn head_is_shown_up_to_the_faulty_byte_without_secrets() {
        for (bytes, shown, faulty_byte) in [
            (
                "GET /a?k=secret HTTP/1.1\r\nHost: h\r\nCookie: secret\0secret\r\n\
                 Te: secret\r\n\r\n",
                "GET /a?<8 bytes> HTTP/1.1|Host: h|Cookie: <6 bytes>\\x00",
                Some(49),
            ),
            (
                "GET / HTTP/1.1\r\nHost : secret\r\n\r\n",
                "GET / HTTP/1.1|Host ",
                Some(20),
            ),
            (
                "GET / HTTP/1.1\r\nX: secret\nHost: secret\r\n\r\n",
                "GET / HTTP/1.1|X: <6 bytes>\\n",
                Some(25),
            ),
            (
                "GET / HTTP/1.1\r\nX: a\r\nsecret secret\r\n\r\n",
                "GET / HTTP/1.1|X: <1 byte>|<6 bytes> ",
                Some(28),
            ),
            (
                "PUT http://u:secret@h/ HTTP/1.1\r\nContent-Length: x\r\n\r\nsecret",
                "PUT <15 bytes>@h/ HTTP/1.1|Content-Length: x",
                None,
            ),
            ("\x16\x03\x01secret", "\\x16", Some(0)),
            ("", "", None),
        ] {
            assert_eq!(request(bytes), (shown.to_owned(), faulty_byte), "{bytes:?}");
        }
    }

    #[test]
    fn target_is_masked_behind_its_path() {
        for (target, expected) in [
            ("/a/b", "/a/b"),
            ("/a?token=secret", "/a?<12 bytes>"),
            ("/a;jsessionid=secret?b", "/a;<19 bytes>"),
            ("/a#token=secret", "/a#<12 bytes>"),
            ("/\u{202e}", "/\\xe2\\x80\\xae"),
        ] {
            assert_eq!(masked_target(target.as_bytes()), expected);
        }
    }

    #[test]
    fn long_head_is_shortened() {
        let fields = format!("Accept: {}\r\n", "a".repeat(200)).repeat(70);
        let (shown, _) = request(&format!("GET / HTTP/1.1\r\n{fields}X: \x01"));
        assert!(shown.ends_with("|<41 more lines>|X: \\x01"), "{shown}");
        assert!(shown.len() < 4000);
    }

    #[test]
    fn response_is_masked_like_a_request() {
        let bytes = b"HTTP/1.1 200 OK\r\nSet-Cookie: secret\r\nServer: a\x7fb\r\n\r\n";
        let head = MaskedHead::for_response(bytes, &HeadLimits::default());
        let expected = ["HTTP/1.1 200 OK", "Set-Cookie: <6 bytes>", "Server: a\\x7f"];
        assert_eq!(head.lines, expected);
    }
}
