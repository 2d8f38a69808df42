//! The results of reading a connection.

use super::frame::ErrorCode;
use super::stream::StreamId;

/// An event on a connection, as returned by [`super::Connection::receive`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamEvent<'e> {
    /// Bytes of the HTTP/1.1 message on a stream. The first bytes from a client open the stream;
    /// the caller must close it with [`super::Connection::close`].
    Message {
        stream: StreamId,
        bytes: &'e [u8],
        /// True if nothing follows.
        is_end: bool,
    },
    /// A stream was reset by either side. The caller must still close it.
    Reset { stream: StreamId, code: ErrorCode },
    /// More data can be sent on this stream, or on every stream if it is `None`.
    WindowOpened { stream: Option<StreamId> },
    /// The peer opens and accepts no more streams. It has not processed any of our streams above
    /// `last`.
    GoAway { last: StreamId },
}

/// The result of a step.
pub(super) enum Step<'i> {
    Continue,
    NeedsInput,
    /// Data as it was received.
    Data {
        stream: u32,
        bytes: &'i [u8],
        is_end: bool,
    },
    /// Text in `Room::text` after this position.
    Text {
        stream: u32,
        start: usize,
        is_end: bool,
    },
    Event(StreamEvent<'static>),
}

pub(super) type Stepped<'i> = Result<Step<'i>, ErrorCode>;
