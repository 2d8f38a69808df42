//! The streams of a connection: open ones with their state, closed ones by their number (RFC 9113
//! section 5.1).

use super::flow_control::{ForwardingRate, ReceiveWindow, SendWindow};
use super::to_http1::Incoming;
use crate::h1::body::Body;

/// The number of a stream on its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub(super) u32);

impl StreamId {
    /// Returns false for 0, which stands for no stream.
    #[must_use]
    pub fn is_stream(self) -> bool {
        self.0 > 0
    }
}

/// An open stream. It stays open until `Connection::close` is called, even if the peer has reset
/// it. So a peer that resets its streams cannot exceed the limit for concurrent streams.
#[derive(Debug)]
pub(super) struct Stream {
    pub(super) id: u32,
    pub(super) incoming: Incoming,
    pub(super) outgoing: Outgoing,
    pub(super) send_window: SendWindow,
    pub(super) receive_window: ReceiveWindow,
    /// Bytes by which the window has grown.
    pub(super) grown: u32,
    pub(super) pace: ForwardingRate,
    /// The time at which the client opened the stream.
    pub(super) opened_micros: u64,
    /// Received bytes that have not been forwarded yet.
    pub(super) unread: u32,
    /// True if the request is HEAD.
    pub(super) is_head: bool,
    /// True if the request is malformed. The stream then ends with a reset, after the response.
    pub(super) is_malformed: bool,
    /// True if either side has reset the stream.
    pub(super) is_reset: bool,
    /// True if the peer has reset the stream, and so must send nothing more.
    pub(super) is_reset_by_peer: bool,
    /// Bytes of the interim responses that have not been forwarded yet.
    pub(super) interim_bytes: usize,
}

/// Maximum number of bytes of the interim responses on one stream that wait to be forwarded. Flow
/// control does not limit them, and with HPACK a few bytes can become a long head.
const INTERIM_BYTES_MAX: usize = 64 * 1024;

impl Stream {
    /// Records a received head of `length` bytes, which `incoming` follows. Returns false if there
    /// were too many interim responses.
    pub(super) fn take_head(&mut self, incoming: Incoming, length: usize, now_micros: u64) -> bool {
        self.incoming = incoming;
        self.pace = ForwardingRate::new(now_micros);
        if incoming == Incoming::Head {
            self.interim_bytes += length;
        }
        self.interim_bytes <= INTERIM_BYTES_MAX
    }

    /// Reports whether the peer may need a larger window than it has for what is still to come.
    pub(super) fn needs_window(&self) -> bool {
        match self.incoming {
            Incoming::Length(left) => !self.receive_window.is_open_for(left),
            incoming => incoming != Incoming::Ended,
        }
    }
}

/// The message that we send.
#[derive(Debug)]
pub(super) enum Outgoing {
    /// The head, with the bytes of it that were passed to `send` so far.
    Head(Vec<u8>),
    Body(Body),
    Ended,
}

/// Number of streams for which an idle connection keeps memory.
const KEPT: usize = 4;

/// The open streams, in the order of their numbers.
#[derive(Debug, Default)]
pub(super) struct Streams(Vec<Stream>);

impl Streams {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Reports whether a client may open a stream, if it may have this many. Streams that it has
    /// reset count until their owner closes them, which is soon, because it may already use their
    /// places. But there are never more than twice as many.
    pub(super) fn has_room(&self, streams_max: usize) -> bool {
        self.len() < streams_max
            || self.len() < 2 * streams_max
                && self
                    .0
                    .iter()
                    .filter(|stream| !stream.is_reset_by_peer)
                    .count()
                    < streams_max
    }

    /// Adds a stream with the highest number.
    pub(super) fn push(&mut self, stream: Stream) {
        debug_assert!(self.0.last().is_none_or(|last| last.id < stream.id));
        self.0.push(stream);
    }

    #[inline]
    pub(super) fn find(&mut self, id: u32) -> Option<&mut Stream> {
        let at = self.position(id)?;
        self.0.get_mut(at)
    }

    pub(super) fn remove(&mut self, id: u32) -> Option<Stream> {
        let stream = self.0.remove(self.position(id)?);
        if self.0.is_empty() && self.0.capacity() > KEPT {
            // An idle connection holds little memory.
            self.0 = Vec::new();
        }
        Some(stream)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Stream> {
        self.0.iter_mut()
    }

    fn position(&self, id: u32) -> Option<usize> {
        self.0.binary_search_by_key(&id, |stream| stream.id).ok()
    }
}

/// The way in which a stream was closed, as far as it affects frames that still arrive for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Closed {
    /// We have reset it, which the peer may not know yet.
    ByUs,
    /// The peer has ended it; more frames are an error of the connection.
    ByPeer,
    /// The peer has reset it; more frames are an error of the stream.
    ByReset,
    /// It was never opened, or closed long ago.
    Unknown,
}

/// Number of closed streams that are remembered.
const REMEMBERED: usize = 32;

/// The most recently closed streams.
#[derive(Debug)]
pub(super) struct ClosedStreams {
    ids: [u32; REMEMBERED],
    how: [Closed; REMEMBERED],
    next: u8,
}

impl ClosedStreams {
    pub(super) fn new() -> Self {
        Self {
            ids: [0; REMEMBERED],
            how: [Closed::Unknown; REMEMBERED],
            next: 0,
        }
    }

    pub(super) fn remember(&mut self, id: u32, how: Closed) {
        let at = usize::from(self.next);
        self.ids[at] = id;
        self.how[at] = how;
        self.next = (self.next + 1) % REMEMBERED as u8;
    }

    pub(super) fn find(&self, id: u32) -> Closed {
        let found = self.ids.iter().position(|closed| *closed == id);
        found.map_or(Closed::Unknown, |at| self.how[at])
    }
}
