//! Finds the messages in a response that can last for days, so that a proxy can end it between two
//! of them: the events of `text/event-stream`, and the messages of gRPC.

use crate::h1::response::ResponseHead;

/// The position in the content of a response that consists of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageStream(StreamPosition);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamPosition {
    Events {
        is_in_event: bool,
        is_in_line: bool,
    },
    /// Events that the backend has compressed, whose ends are not visible.
    EncodedEvents,
    /// `read` bytes of the five before a gRPC message have passed.
    GrpcPrefix {
        read: u8,
        length: u32,
    },
    GrpcMessage {
        left: u32,
    },
}

impl MessageStream {
    /// The beginning of the response to a gRPC call.
    pub const GRPC: MessageStream = MessageStream(BEFORE_GRPC_MESSAGE);

    /// Returns the beginning of a response if that is a stream of server-sent events.
    #[must_use]
    pub fn for_events(head: &ResponseHead<'_, '_>) -> Option<MessageStream> {
        let media_type = head
            .field("content-type")?
            .split(|byte| *byte == b';')
            .next()?;
        if !media_type
            .trim_ascii()
            .eq_ignore_ascii_case(b"text/event-stream")
        {
            return None;
        }
        let coding = head.field("content-encoding");
        if coding.is_some_and(|coding| !coding.eq_ignore_ascii_case(b"identity")) {
            return Some(MessageStream(StreamPosition::EncodedEvents));
        }
        Some(MessageStream(BEFORE_EVENT))
    }

    #[must_use]
    pub fn is_between_messages(self) -> bool {
        self.0 == BEFORE_EVENT || self.0 == BEFORE_GRPC_MESSAGE
    }

    /// Advances over all of `content`.
    pub fn pass(&mut self, mut content: &[u8]) {
        while !content.is_empty() {
            content = &content[self.step(content)..];
        }
    }

    /// Advances over `content` until a message is complete, and returns how many bytes that took.
    /// Returns `None` if the message goes on.
    pub fn pass_rest_of_message(&mut self, content: &[u8]) -> Option<usize> {
        let mut at = 0;
        while at < content.len() && !self.is_between_messages() {
            at += self.step(&content[at..]);
        }
        self.is_between_messages().then_some(at)
    }

    /// Advances over at least one byte of `content`, and never beyond the end of a message. Returns
    /// how many bytes that took.
    fn step(&mut self, content: &[u8]) -> usize {
        let byte = content[0];
        let mut taken = 1;
        self.0 = match self.0 {
            StreamPosition::Events {
                is_in_event,
                is_in_line: true,
            } => {
                let end = memchr::memchr(b'\n', content);
                taken = end.map_or(content.len(), |end| end + 1);
                StreamPosition::Events {
                    is_in_event,
                    is_in_line: end.is_none(),
                }
            }
            StreamPosition::Events { is_in_event, .. } => match byte {
                b'\n' => BEFORE_EVENT,
                b'\r' => self.0,
                // A comment, which servers send to keep the connection alive, begins no event.
                _ => StreamPosition::Events {
                    is_in_event: is_in_event || byte != b':',
                    is_in_line: true,
                },
            },
            StreamPosition::EncodedEvents => return content.len(),
            // The shifts push out the first byte, which is a flag.
            StreamPosition::GrpcPrefix { read, length } => {
                match (read + 1, length << 8 | u32::from(byte)) {
                    (GRPC_PREFIX_BYTES, left) => in_grpc_message(left),
                    (read, length) => StreamPosition::GrpcPrefix { read, length },
                }
            }
            StreamPosition::GrpcMessage { left } => {
                taken = content.len().min(left as usize);
                in_grpc_message(left - taken as u32)
            }
        };
        taken
    }
}

fn in_grpc_message(left: u32) -> StreamPosition {
    match left {
        0 => BEFORE_GRPC_MESSAGE,
        _ => StreamPosition::GrpcMessage { left },
    }
}

const BEFORE_EVENT: StreamPosition = StreamPosition::Events {
    is_in_event: false,
    is_in_line: false,
};
const BEFORE_GRPC_MESSAGE: StreamPosition = StreamPosition::GrpcPrefix { read: 0, length: 0 };
const GRPC_PREFIX_BYTES: u8 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_ends_with_an_empty_line() {
        for event in [
            "data: a\n\n",
            "id: 1\r\ndata: a\r\n\r\n",
            "data: a\n: comment\ndata: b\n\n",
            ": comment\n",
        ] {
            check_end(MessageStream(BEFORE_EVENT), event.as_bytes());
        }
    }

    #[test]
    fn grpc_message_ends_after_its_length() {
        let long = [&[1, 0, 0, 1, 2][..], &[0; 258]].concat();
        for message in [&[0; 5][..], b"\0\0\0\0\x02ab", &long] {
            check_end(MessageStream::GRPC, message);
        }
    }

    /// Checks that the end of `message` is found, wherever the search begins.
    fn check_end(start: MessageStream, message: &[u8]) {
        let twice = message.repeat(2);
        for passed in 1..message.len() {
            let mut stream = start;
            stream.pass(message);
            stream.pass(&message[..passed]);
            let mut cut = stream;
            let short = &message[passed..message.len() - 1];
            assert_eq!(cut.pass_rest_of_message(short), None);
            let taken = stream.pass_rest_of_message(&twice[passed..]);
            assert_eq!(taken, Some(message.len() - passed), "{message:?}");
        }
    }
}
