//! What the log shows of a request whose head is invalid or incomplete.

use super::fields::trim;
use crate::h1::request::METHOD_BYTES_MAX;

/// The parts of a head, as far as they can be recognised; empty where they cannot. Nothing but the
/// log may rely on them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnreadableRequest<'b> {
    /// The first word, cut at the longest method.
    pub method: &'b [u8],
    pub target: &'b [u8],
    pub host: &'b [u8],
}

impl<'b> UnreadableRequest<'b> {
    /// Looks at the head of a request as far as it has arrived.
    #[must_use]
    pub fn new(head: &'b [u8]) -> UnreadableRequest<'b> {
        let mut lines = head
            .trim_ascii_start()
            .split(|byte| *byte == b'\n')
            .map(<[u8]>::trim_ascii_end);
        let line = lines.next().unwrap_or_default();
        let mut words = line.splitn(2, |byte| *byte == b' ');
        let method = words.next().unwrap_or_default();
        let rest = words.next().unwrap_or_default();
        let end = memchr::memmem::rfind(rest, b" HTTP/").unwrap_or(rest.len());
        let host = lines.take_while(|line| !line.is_empty()).find(|line| {
            let name = line.split(|byte| *byte == b':').next();
            name.is_some_and(|name| trim(name).eq_ignore_ascii_case(b"host"))
        });
        let value = host.and_then(|line| line.splitn(2, |byte| *byte == b':').nth(1));
        UnreadableRequest {
            method: &method[..method.len().min(METHOD_BYTES_MAX)],
            target: &rest[..end],
            host: trim(value.unwrap_or_default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_an_invalid_head_are_found_as_far_as_they_exist() {
        let long = "x".repeat(100);
        for (head, expected) in [
            (
                "GET /a b HTTP/1.1\r\nX: 1\r\nHOST : h:80 \r\n\r\n",
                ["GET", "/a b", "h:80"],
            ),
            ("\r\nPOST /a\nHost: one\nHost: two\n", ["POST", "/a", "one"]),
            ("GET / HTTP/1.1\r\n\r\nHost: in the body", ["GET", "/", ""]),
            ("SSH-2.0-client\r\n", ["SSH-2.0-client", "", ""]),
            ("GE", ["GE", "", ""]),
            ("", ["", "", ""]),
            (&*long, [&long[..METHOD_BYTES_MAX], "", ""]),
        ] {
            let found = UnreadableRequest::new(head.as_bytes());
            let found = [found.method, found.target, found.host];
            assert_eq!(found, expected.map(str::as_bytes), "{head:?}");
        }
    }
}
