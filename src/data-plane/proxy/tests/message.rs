//! HTTP/1.1 messages as the simulated clients and backends read them. This reader shares no code
//! with weir's, so that the two cannot share a bug.

use std::collections::VecDeque;

use crate::tests::network::front;

/// A request or a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Message {
    /// The request line or the status line.
    pub(super) start: String,
    /// Names are in lower case.
    pub(super) fields: Vec<(String, String)>,
    pub(super) body: Vec<u8>,
    pub(super) trailers: Vec<(String, String)>,
    /// True once its last byte has arrived.
    pub(super) is_whole: bool,
    /// When its last byte arrived, in microseconds.
    pub(super) at: u64,
}

impl Message {
    pub(super) fn field(&self, name: &str) -> Option<&str> {
        let found = self.fields.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| &**value)
    }

    pub(super) fn status(&self) -> u16 {
        let status = self.start.split(' ').nth(1);
        status.and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    pub(super) fn method(&self) -> &str {
        self.start.split(' ').next().unwrap_or("")
    }

    pub(super) fn target(&self) -> &str {
        self.start.split(' ').nth(1).unwrap_or("")
    }

    fn parse(head: &[u8]) -> Message {
        let text = std::str::from_utf8(head).expect("a head of text");
        let mut lines = text.trim_end().split("\r\n");
        let start = lines.next().unwrap_or("").to_owned();
        let fields = lines.map(|line| {
            let (name, value) = line.split_once(':').expect("a field has a colon");
            (name.to_ascii_lowercase(), value.trim().to_owned())
        });
        Message {
            start,
            fields: fields.collect(),
            ..Message::default()
        }
    }
}

/// The way in which the end of the current body is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    /// Bytes remaining in the current chunk.
    Chunked(usize),
    /// Bytes left.
    Sized(usize),
    /// After a protocol switch everything belongs to the last message.
    Tunnel,
    UntilClose,
}

/// The part of a message that was just completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Head,
    Whole,
}

/// Splits a stream into messages.
#[derive(Default)]
pub(super) struct Reader {
    pub(super) messages: Vec<Message>,
    /// The statuses of the interim responses.
    pub(super) interims: Vec<u16>,
    /// For responses: the methods of the requests that are not served yet.
    pub(super) asked: VecDeque<String>,
    rest: Vec<u8>,
    framing: Option<Framing>,
}

impl Reader {
    pub(super) fn feed(&mut self, bytes: &[u8]) {
        self.rest.extend_from_slice(bytes);
    }

    /// Reads until a part is complete; returns `None` if that needs more bytes.
    pub(super) fn next(&mut self, now: u64) -> Option<Part> {
        let Some(framing) = self.framing else {
            return self.read_head();
        };
        let body = &mut self.messages.last_mut()?.body;
        let left = match framing {
            Framing::Tunnel | Framing::UntilClose => {
                body.append(&mut self.rest);
                return None;
            }
            Framing::Sized(left) => {
                let piece = front(&mut self.rest, left);
                body.extend_from_slice(&piece);
                Framing::Sized(left - piece.len())
            }
            Framing::Chunked(0) => match self.read_chunk_size()? {
                0 => Framing::Sized(0),
                size => Framing::Chunked(size + 2),
            },
            Framing::Chunked(left) => {
                let piece = front(&mut self.rest, left);
                // The last two bytes of a chunk are its line end.
                let data = piece.len().min(left.saturating_sub(2));
                body.extend_from_slice(&piece[..data]);
                Framing::Chunked(left - piece.len())
            }
        };
        self.framing = Some(left);
        match left {
            Framing::Sized(0) => {
                self.complete(now);
                Some(Part::Whole)
            }
            _ if self.rest.is_empty() => None,
            _ => self.next(now),
        }
    }

    /// Treats all further bytes as one message.
    pub(super) fn tunnel(&mut self) {
        self.messages.push(Message::default());
        self.framing = Some(Framing::Tunnel);
    }

    /// Handles the end of the stream.
    pub(super) fn end(&mut self, now: u64) {
        if matches!(self.framing, Some(Framing::Tunnel | Framing::UntilClose)) {
            self.complete(now);
        }
    }

    fn complete(&mut self, now: u64) {
        self.framing = None;
        if let Some(message) = self.messages.last_mut() {
            (message.is_whole, message.at) = (true, now);
        }
    }

    fn read_chunk_size(&mut self) -> Option<usize> {
        let line = find(&self.rest, b"\r\n")?;
        let text = std::str::from_utf8(&self.rest[..line]).expect("a chunk size");
        let size = usize::from_str_radix(text, 16).expect("a hexadecimal chunk size");
        if size == 0 {
            let end = find(&self.rest, b"\r\n\r\n")?;
            // The last chunk has the form of a head, with its size as the first line.
            let last = Message::parse(&front(&mut self.rest, end + 4));
            self.messages.last_mut()?.trailers = last.fields;
        } else {
            front(&mut self.rest, line + 2);
        }
        Some(size)
    }

    fn read_head(&mut self) -> Option<Part> {
        let length = find(&self.rest, b"\r\n\r\n")? + 4;
        let message = Message::parse(&front(&mut self.rest, length));
        let status = message.status();
        if (102..200).contains(&status) || status == 100 {
            self.interims.push(status);
            return self.read_head();
        }
        let has_body = status == 0 || status == 101 || {
            let method = self.asked.pop_front();
            method.as_deref() != Some("HEAD") && status != 204 && status != 304
        };
        let sized = message
            .field("content-length")
            .map(|it| it.parse().unwrap());
        self.framing = Some(match (message.field("transfer-encoding"), sized) {
            _ if !has_body => Framing::Sized(0),
            _ if status == 101 => Framing::Tunnel,
            (Some(_), _) => Framing::Chunked(0),
            (None, Some(length)) => Framing::Sized(length),
            (None, None) if status == 0 => Framing::Sized(0),
            (None, None) => Framing::UntilClose,
        });
        self.messages.push(message);
        Some(Part::Head)
    }
}

fn find(bytes: &[u8], what: &[u8]) -> Option<usize> {
    memchr::memmem::find(bytes, what)
}
