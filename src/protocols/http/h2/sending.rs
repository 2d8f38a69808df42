//! The sending half of a connection: HTTP/1.1 bytes of a stream in, frames out.

use super::abuse_budget::{AbuseCounts, Cost};
use super::connection::{Connection, LEAVING, Leaving, NOT_LEAVING, Side};
use super::event::{Step, Stepped, StreamEvent};
use super::flow_control::{ForwardingRate, ReceiveWindow, SendWindow, WindowGrowth, WindowPool};
use super::frame::{
    END_HEADERS, END_STREAM, ErrorCode, FrameKind, HEADER_BYTES, PAYLOAD_MAX, begin_frame,
    end_frame, set_length, write_frame, write_go_away, write_reset, write_window_update,
};
use super::from_http1::{Encoded, encode_fields, encode_request, encode_response};
use super::settings::NUMBER_MAX;
use super::stream::{Closed, Outgoing, Stream, StreamId};
use super::to_http1::{Incoming, TranslatedHead};
use crate::h1::body::{Body, BodyFraming, BodyLimits};
use crate::h1::framing::Framing;

/// Sets the size of the dynamic table to 0 (RFC 7541 section 6.3): we do not use it, even if the
/// peer allows it.
const NO_TABLE: u8 = 0x20;

impl Connection {
    /// Returns how many more streams can be opened now.
    #[must_use]
    pub fn streams_left(&self) -> usize {
        let is_leaving = self.peer_last != NOT_LEAVING || self.leaving != Leaving::No;
        if is_leaving || self.failed.is_some() || self.last > NUMBER_MAX - 2 {
            0
        } else {
            (self.peer.streams as usize).saturating_sub(self.streams.len())
        }
    }

    /// Opens a stream for a request; returns `None` if the server accepts no more now. The head
    /// must be sent before another stream is opened, because servers expect rising numbers.
    pub fn open(&mut self) -> Option<StreamId> {
        if self.streams_left() == 0 {
            return None;
        }
        let id = if self.last == 0 { 1 } else { self.last + 2 };
        self.open_stream(id, &TranslatedHead::new(0, Incoming::Head, false), 0);
        Some(StreamId(id))
    }

    /// Sends the next part of a stream's HTTP/1.1 message: at most one DATA frame, so that streams
    /// can take turns. Returns how many bytes it used, 0 if a window is closed. Bytes after the end
    /// of the message are ignored.
    pub fn send(&mut self, id: StreamId, bytes: &[u8], out: &mut Vec<u8>) -> usize {
        let mut used = 0;
        while used < bytes.len() {
            let Some(stream) = self.streams.find(id.0).filter(|stream| !stream.is_reset) else {
                return bytes.len();
            };
            match &stream.outgoing {
                Outgoing::Head(_) => used += self.send_head(id.0, &bytes[used..], out),
                Outgoing::Body(_) => return used + self.send_data(id.0, &bytes[used..], out),
                Outgoing::Ended => return bytes.len(),
            }
        }
        used
    }

    /// Appends only the header of a DATA frame for the next `length` bytes of a message, which the
    /// caller must send right behind it. Returns false, and does nothing, unless all these bytes
    /// are content and fit into one frame and the windows.
    pub fn send_data_header(&mut self, id: StreamId, length: usize, out: &mut Vec<u8>) -> bool {
        let Some(stream) = self.streams.find(id.0).filter(|stream| !stream.is_reset) else {
            return false;
        };
        let Outgoing::Body(body) = &mut stream.outgoing else {
            return false;
        };
        let room = stream.send_window.room().min(self.send_window.room());
        if length > room.min(PAYLOAD_MAX)
            || body.remaining().is_none_or(|left| left < length as u64)
        {
            return false;
        }
        body.take_verbatim(length);
        let mut flags = 0;
        if body.is_done() {
            flags = END_STREAM;
            stream.outgoing = Outgoing::Ended;
        }
        let at = begin_frame(out, FrameKind::Data, flags, id.0);
        set_length(&mut out[at..], length);
        stream.send_window.take(length);
        self.send_window.take(length);
        self.budget.allow_reactions(length);
        true
    }

    /// Lets the windows for received data grow out of this pool. `now_micros` is the time at which
    /// our first frames are sent.
    #[must_use]
    pub fn growing(mut self, pool: WindowPool, now_micros: u64) -> Self {
        self.growth = WindowGrowth::new(pool);
        self.greeted_micros = now_micros;
        self
    }

    /// Records that all bytes received on a stream have been forwarded, so that the peer may send
    /// more.
    pub fn pass_on(&mut self, id: StreamId, now_micros: u64, out: &mut Vec<u8>) {
        let Some(stream) = self.streams.find(id.0) else {
            return;
        };
        stream.interim_bytes = 0;
        let bytes = std::mem::take(&mut stream.unread);
        if stream.needs_window() {
            let window = &mut stream.receive_window;
            let pace = &mut stream.pace;
            if pace.outgrows(window.size(), bytes, now_micros, self.round_trip_micros) {
                let room = NUMBER_MAX.saturating_sub(self.receive_window.size());
                let more = self.growth.take(window.size().min(room));
                stream.grown += more;
                window.grow(more);
                self.receive_window.grow(more);
            }
            if let Some(increment) = window.pass_on(bytes) {
                write_window_update(out, id.0, increment);
            }
        } else {
            self.growth.release(std::mem::take(&mut stream.grown));
        }
        self.pass_on_bytes(bytes, out);
    }

    /// Closes a stream. A message without a known length ends here, unless `is_aborted` is true. If
    /// the message is incomplete, the stream is reset.
    pub fn close(&mut self, id: StreamId, is_aborted: bool, out: &mut Vec<u8>) {
        let Some(mut stream) = self.streams.remove(id.0) else {
            return;
        };
        if self.failed.is_some() {
            return;
        }
        self.growth.release(stream.grown);
        self.pass_on_bytes(stream.unread, out);
        if stream.is_reset {
            let how = if stream.is_reset_by_peer {
                Closed::ByReset
            } else {
                Closed::ByUs
            };
            return self.closed.remember(id.0, how);
        }
        let is_complete = match &mut stream.outgoing {
            Outgoing::Ended => true,
            Outgoing::Body(body) => {
                let ends_here = !is_aborted && body.finish_at_eof(&mut Vec::new()).is_ok();
                if ends_here {
                    write_frame(out, FrameKind::Data, END_STREAM, id.0, b"");
                }
                ends_here
            }
            Outgoing::Head(_) => false,
        };
        let code = match (self.side, stream.incoming) {
            (Side::Client(_), _) if id.0 > self.peer_last => None,
            (Side::Server, _) if stream.is_malformed => Some(ErrorCode::Protocol),
            (_, Incoming::Ended) if is_complete => None,
            // Only the end of the stream is missing, which many servers send in a frame of its own.
            (Side::Client(_), Incoming::Length(0)) if is_complete => None,
            // The response is complete, and the rest of the request is not needed.
            (Side::Server, _) if is_complete => Some(ErrorCode::NoError),
            (Side::Server, _) => Some(ErrorCode::Internal),
            (Side::Client(_), _) => Some(ErrorCode::Cancel),
        };
        if let Some(code) = code {
            write_reset(out, id.0, code);
        }
        if is_complete {
            self.budget.responded();
        }
        let is_ended = code.is_none() && stream.incoming == Incoming::Ended;
        let how = if is_ended {
            Closed::ByPeer
        } else {
            Closed::ByUs
        };
        self.closed.remember(id.0, how);
    }

    /// Begins a graceful shutdown: asks the peer to open no more streams. Streams that it opens
    /// before it receives the GOAWAY are still served, later ones are ignored. A client opens no
    /// more streams itself.
    pub fn leave(&mut self, out: &mut Vec<u8>) {
        if self.leaving != Leaving::No || self.failed.is_some() {
            return;
        }
        if self.side != Side::Server {
            return self.end_after_last(out);
        }
        self.leaving = Leaving::Announced;
        write_go_away(out, NUMBER_MAX, ErrorCode::NoError);
        write_frame(out, FrameKind::Ping, 0, 0, LEAVING);
    }

    /// Ends the connection after the streams that are open now. The peer learns which streams were
    /// not processed, so that it can send these requests over another connection.
    pub(super) fn end_after_last(&mut self, out: &mut Vec<u8>) {
        self.leaving = Leaving::Final(self.last);
        let last = match self.side {
            Side::Server => self.last,
            // A server opens no streams.
            Side::Client(_) => 0,
        };
        write_go_away(out, last, ErrorCode::NoError);
    }

    /// Reports whether the connection is finished: after an error, or when all streams are closed
    /// after [`Connection::leave`].
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.failed.is_some()
            || matches!(self.leaving, Leaving::Final(_)) && self.streams.len() == 0
    }

    /// Checks whether the peer responds: it must acknowledge an empty SETTINGS frame at once. PING
    /// is not used, because gRPC servers close a connection after a few PING frames without data
    /// between them.
    pub fn probe(&self, out: &mut Vec<u8>) {
        write_frame(out, FrameKind::Settings, 0, 0, b"");
    }

    /// Returns how many events were charged to the abuse budget since the last call.
    pub fn take_abuse(&mut self) -> AbuseCounts {
        std::mem::take(&mut self.budget.counts)
    }

    /// Adds a stream on which this head, or one that is still to come, was received.
    pub(super) fn open_stream(&mut self, id: u32, head: &TranslatedHead, now_micros: u64) {
        self.last = id;
        // Some clients open the window of each stream, and frames may arrive after its end.
        self.budget.allow_reactions(0);
        self.streams.push(Stream {
            id,
            incoming: head.body,
            outgoing: Outgoing::Head(Vec::new()),
            send_window: SendWindow::new(self.peer.window),
            receive_window: ReceiveWindow::new(self.settings.stream_window),
            grown: 0,
            pace: ForwardingRate::new(now_micros),
            opened_micros: now_micros,
            unread: 0,
            is_head: head.is_head,
            is_malformed: head.is_malformed,
            is_reset: false,
            is_reset_by_peer: false,
            interim_bytes: 0,
        });
    }

    /// Lets the peer send more on the connection, because this many of its bytes were forwarded or
    /// discarded.
    pub(super) fn pass_on_bytes(&mut self, bytes: u32, out: &mut Vec<u8>) {
        let reclaimed = self.growth.reclaim(bytes);
        self.receive_window.shrink(reclaimed);
        if let Some(increment) = self.receive_window.pass_on(bytes - reclaimed) {
            write_window_update(out, 0, increment);
        }
    }

    #[inline]
    pub(super) fn pass_on_padding(&mut self, id: u32, bytes: u32, out: &mut Vec<u8>) {
        if bytes > 0 {
            self.pass_on_bytes(bytes, out);
            let stream = self.streams.find(id);
            if let Some(increment) = stream.and_then(|stream| stream.receive_window.pass_on(bytes))
            {
                write_window_update(out, id, increment);
            }
        }
    }

    /// Resets a stream because of an error of the peer.
    #[cold]
    pub(super) fn stream_error(
        &mut self,
        id: u32,
        code: ErrorCode,
        now_micros: u64,
        out: &mut Vec<u8>,
    ) -> Stepped<'static> {
        // The first error on a stream to a server is free: it ends only the request on that stream,
        // and a faulty response must not end the requests of other clients.
        let is_first = self.streams.find(id).is_some_and(|stream| !stream.is_reset);
        if self.side == Side::Server || !is_first {
            self.budget.charge(Cost::StreamError, now_micros)?;
        }
        write_reset(out, id, code);
        let Some(stream) = self.streams.find(id) else {
            self.closed.remember(id, Closed::ByUs);
            return Ok(Step::Continue);
        };
        let was_reset = std::mem::replace(&mut stream.is_reset, true);
        stream.incoming = Incoming::Ended;
        if was_reset {
            Ok(Step::Continue)
        } else {
            Ok(Step::Event(StreamEvent::Reset {
                stream: StreamId(id),
                code,
            }))
        }
    }

    /// Handles a frame for a stream that is closed or was reset. The peer may send such frames
    /// before it learns of that, so some of them are free.
    pub(super) fn late_frame(&mut self, id: u32, now_micros: u64) -> Stepped<'static> {
        self.check_opened(id)?;
        self.budget.charge_reaction(now_micros)?;
        Ok(Step::Continue)
    }

    /// Returns an error for a frame on a stream that was never opened (RFC 9113 section 5.1).
    pub(super) fn check_opened(&self, id: u32) -> Result<(), ErrorCode> {
        if id % 2 == 1 && (id <= self.last || matches!(self.leaving, Leaving::Final(_))) {
            Ok(())
        } else {
            Err(ErrorCode::Protocol)
        }
    }

    /// Sends a head, or keeps `bytes` if the head is still incomplete. Returns how many bytes it
    /// used.
    fn send_head(&mut self, id: u32, bytes: &[u8], out: &mut Vec<u8>) -> usize {
        let Some(stream) = self.streams.find(id) else {
            return bytes.len();
        };
        let Outgoing::Head(gathered) = &mut stream.outgoing else {
            return 0;
        };
        let before = gathered.len();
        let end = match before {
            0 => head_end(bytes),
            _ => {
                gathered.extend_from_slice(bytes);
                head_end(gathered)
            }
        };
        let Some(end) = end else {
            if before == 0 {
                gathered.extend_from_slice(bytes);
            }
            return bytes.len();
        };
        let gathered = std::mem::take(gathered);
        let head = if before == 0 {
            &bytes[..end]
        } else {
            &gathered[..end]
        };
        let is_head = stream.is_head;
        let at = self.begin_headers(id, out);
        let encoded = match self.side {
            Side::Server => encode_response(head, is_head, out),
            Side::Client(scheme) => encode_request(head, scheme, out),
        };
        self.head_sent(id, encoded, at, out);
        end - before
    }

    fn head_sent(&mut self, id: u32, encoded: Encoded, at: usize, out: &mut Vec<u8>) {
        let Some(stream) = self.streams.find(id) else {
            return;
        };
        stream.is_head |= encoded.is_head;
        let is_end = matches!(encoded.framing, Framing::Empty | Framing::Length(0));
        if !encoded.is_interim {
            stream.outgoing = if is_end {
                Outgoing::Ended
            } else {
                Outgoing::Body(Body::new(
                    encoded.framing,
                    BodyFraming::Raw,
                    BodyLimits::NONE,
                ))
            };
        }
        end_headers(out, at, is_end && !encoded.is_interim);
    }

    /// Begins a HEADERS frame; [`end_headers`] ends it.
    fn begin_headers(&mut self, id: u32, out: &mut Vec<u8>) -> usize {
        let at = begin_frame(out, FrameKind::Headers, END_HEADERS, id);
        if !std::mem::replace(&mut self.has_encoded, true) {
            out.push(NO_TABLE);
        }
        at
    }

    /// Sends a DATA frame with as much as windows and frame size allow (RFC 9113 section 6.9.1).
    fn send_data(&mut self, id: u32, bytes: &[u8], out: &mut Vec<u8>) -> usize {
        let Some(stream) = self.streams.find(id) else {
            return bytes.len();
        };
        let Outgoing::Body(body) = &mut stream.outgoing else {
            return bytes.len();
        };
        let room = stream.send_window.room().min(self.send_window.room());
        let at = begin_frame(out, FrameKind::Data, 0, id);
        let result = match room.min(PAYLOAD_MAX) {
            0 => transcode_framing(body, bytes, out),
            room => body.transcode(&bytes[..bytes.len().min(room)], out),
        };
        let is_done = body.is_done();
        let trailers = body.take_trailers();
        let Ok(used) = result else {
            debug_assert!(false, "we wrote an invalid body");
            out.truncate(at);
            stream.is_reset = true;
            write_reset(out, id, ErrorCode::Internal);
            return bytes.len();
        };
        let length = end_frame(out, at);
        let ends_here = is_done && trailers.is_none();
        if ends_here {
            out[at + 4] |= END_STREAM;
        }
        if length > 0 {
            stream.send_window.take(length);
            self.send_window.take(length);
            self.budget.allow_reactions(length);
        } else if !ends_here {
            out.truncate(at);
        }
        if is_done {
            stream.outgoing = Outgoing::Ended;
        }
        if let Some(trailers) = trailers {
            let at = self.begin_headers(id, out);
            encode_fields(&trailers, out);
            end_headers(out, at, true);
        }
        if is_done { bytes.len() } else { used }
    }
}

/// Returns the length of a head, if its end has arrived.
#[must_use]
pub fn head_end(bytes: &[u8]) -> Option<usize> {
    memchr::memmem::find(bytes, b"\r\n\r\n").map(|at| at + 4)
}

/// Reads the chunk framing before the next data. Framing counts against no window, and may contain
/// the end of the body.
#[cold]
fn transcode_framing(
    body: &mut Body,
    bytes: &[u8],
    out: &mut Vec<u8>,
) -> Result<usize, crate::Rejection> {
    let mut used = 0;
    while used < bytes.len() && !body.is_in_data() && !body.is_done() {
        used += body.transcode(&bytes[used..=used], out)?;
    }
    Ok(used)
}

/// Ends the HEADERS frame that begins at `at`, and moves what exceeds its maximum length into
/// CONTINUATION frames.
fn end_headers(out: &mut Vec<u8>, at: usize, is_end: bool) {
    if is_end {
        out[at + 4] |= END_STREAM;
    }
    if end_frame(out, at) <= PAYLOAD_MAX {
        return;
    }
    let id = u32::from_be_bytes([out[at + 5], out[at + 6], out[at + 7], out[at + 8]]);
    let rest = out.split_off(at + HEADER_BYTES + PAYLOAD_MAX);
    end_frame(out, at);
    out[at + 4] &= !END_HEADERS;
    let mut pieces = rest.chunks(PAYLOAD_MAX).peekable();
    while let Some(piece) = pieces.next() {
        let flags = if pieces.peek().is_none() {
            END_HEADERS
        } else {
            0
        };
        write_frame(out, FrameKind::Continuation, flags, id, piece);
    }
}
