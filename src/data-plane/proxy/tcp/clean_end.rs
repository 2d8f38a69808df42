//! Ends a relay so that both peers see an orderly end and no damaged message.
//!
//! A WebSocket client receives a close frame after the message that is in flight. Anything it sends
//! before it replies still reaches the backend, which then receives a close frame in place of that
//! reply. Other relays skip these stages. Finally both peers get an end of file, and are read until
//! they have closed: a socket with unread bytes would be reset, and lose what it has not delivered.
//!
//! An end of file would make an unfinished transfer look complete. So a relay without frames that
//! has carried bulk is watched first, and reset if the bulk goes on. So is one of which a peer has
//! ended, because the other is usually about to.
//!
//! Each stage lasts [`END_WAIT`] at most, by the deadline of the connection to the backend.

use weir_base::fault::Fault;
use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_base::time::ticks::ticks;
use weir_http::websocket::{CloseCode, Frames, close_of_client, close_of_server};
use weir_runtime::buffers::Segment;
use weir_runtime::driver::Driver;

use crate::exchange::END_WAIT;
use crate::transport::link::{LinkState, ReadMode};
use crate::transport::{Connections, Roles};

/// The positions in both directions of a WebSocket.
pub(super) struct WebSocket {
    client: Frames,
    backend: Frames,
}

impl WebSocket {
    pub(super) fn new() -> WebSocket {
        WebSocket {
            client: Frames::for_client(),
            backend: Frames::for_server(),
        }
    }

    /// Returns the position in what the client sends, or the backend if `is_client` is false.
    pub(super) fn sent_by(&mut self, is_client: bool) -> &mut Frames {
        if is_client {
            &mut self.client
        } else {
            &mut self.backend
        }
    }

    /// Whether both peers have sent nothing but frames.
    pub(super) fn has_frames(&self) -> bool {
        self.client.are_valid() && self.backend.are_valid()
    }

    /// Whether one of the peers has begun the closing handshake itself.
    fn is_closing(&self) -> bool {
        self.client.has_close() || self.backend.has_close()
    }
}

/// The progress of a relay that weir is ending.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CleanEnd {
    fault: Fault,
    stage: EndStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndStage {
    /// The backend is in the middle of a message, or a transfer may be in progress.
    Message,
    /// The client has been sent a close frame. Further bytes of the backend are dropped.
    Reply,
    /// Both peers have been sent an end of file. All further bytes are dropped.
    Linger,
}

impl CleanEnd {
    pub(super) fn new(fault: Fault) -> CleanEnd {
        CleanEnd {
            fault,
            stage: EndStage::Message,
        }
    }

    /// Returns the reason for the end.
    pub(super) fn fault(self) -> Fault {
        self.fault
    }
}

/// Handles one event of a relay that is ending.
pub(super) struct Closer<'r, D> {
    pub(super) conns: &'r mut Connections<D>,
    pub(super) end: &'r mut CleanEnd,
    pub(super) websocket: Option<&'r mut WebSocket>,
    pub(super) client: Key,
    pub(super) upstream: Key,
}

/// The action to take on a relay after a step of its [`Closer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(super) enum CloserStep {
    Continue,
    /// The kernel has all bytes, and the peers get no more time.
    End,
    /// The relay cannot be ended cleanly, and is reset.
    Abort,
}

impl<D: Driver> Closer<'_, D> {
    pub(super) fn begin(&mut self) -> CloserStep {
        if self.websocket.is_some() {
            self.enter(EndStage::Message);
            self.bytes_passed();
            return CloserStep::Continue;
        }
        if self.has_slow_peer() {
            return CloserStep::Abort;
        }
        let sides = [self.client, self.upstream];
        if !self.is_half_closed() && !sides.into_iter().any(|key| self.was_bulk(key)) {
            return self.linger();
        }
        for key in sides {
            self.conns.set_reading(key, ReadMode::Receive);
        }
        self.enter(EndStage::Message);
        CloserStep::Continue
    }

    /// Forwards the part of `segment` that precedes the end. Returns the length of that part.
    pub(super) fn forward(&mut self, from_client: bool, mut segment: Segment) -> (u64, CloserStep) {
        let bytes = segment.bytes();
        let length = match (&mut self.websocket, self.end.stage, from_client) {
            (Some(websocket), EndStage::Message, false) if !websocket.is_closing() => {
                websocket.backend.pass_rest_of_message(bytes)
            }
            (Some(websocket), EndStage::Message, _) => {
                websocket.sent_by(from_client).pass(bytes);
                bytes.len()
            }
            (Some(websocket), EndStage::Reply, true) => websocket.client.pass_until_close(bytes),
            (None, EndStage::Message, _) if bytes.len() == BUFFER_BYTES => {
                self.conns.give_back(segment);
                return (0, CloserStep::Abort);
            }
            (None, EndStage::Message, _) => bytes.len(),
            (_, EndStage::Reply | EndStage::Linger, _) => 0,
        };
        let is_reply = from_client && self.end.stage == EndStage::Reply && length < bytes.len();
        let (source, target) = if from_client {
            (self.client, self.upstream)
        } else {
            (self.upstream, self.client)
        };
        segment.truncate(length);
        self.conns.send(target, segment);
        if length > 0 && self.conns.is_congested(target) {
            self.conns.pause_reading(source);
        }
        self.bytes_passed();
        let step = if is_reply {
            self.linger()
        } else {
            CloserStep::Continue
        };
        (length as u64, step)
    }

    /// Sends the client its close frame if the backend's message is complete now.
    pub(super) fn bytes_passed(&mut self) {
        if self.may_close(Frames::is_between_messages) {
            self.close_client();
        }
    }

    /// Handles the end of the client's input, which may come in place of its reply.
    pub(super) fn client_ended(&mut self) -> CloserStep {
        match self.end.stage {
            EndStage::Reply => self.linger(),
            EndStage::Message | EndStage::Linger => CloserStep::Continue,
        }
    }

    /// Handles the end of the time for a stage.
    pub(super) fn due(&mut self) -> CloserStep {
        // A close frame may stand between the fragments of a message, which is then discarded.
        if self.may_close(Frames::is_between_frames) {
            self.close_client();
            return CloserStep::Continue;
        }
        let is_busy = self.has_slow_peer() || self.is_half_closed();
        if self.end.stage == EndStage::Message && self.websocket.is_none() && is_busy {
            return CloserStep::Abort;
        }
        if self.end.stage != EndStage::Linger {
            return self.linger();
        }
        if self.conns.is_flushed(self.client) && self.conns.is_flushed(self.upstream) {
            CloserStep::End
        } else {
            CloserStep::Abort
        }
    }

    /// Whether the client needs a close frame, and what it has been sent ends `at_boundary`.
    fn may_close(&self, at_boundary: fn(&Frames) -> bool) -> bool {
        let websocket = self.websocket.as_deref();
        self.end.stage == EndStage::Message
            && websocket.is_some_and(|socket| !socket.is_closing() && at_boundary(&socket.backend))
            && !self.is_in_pipe(self.upstream)
    }

    fn close_client(&mut self) {
        let code = match self.end.fault {
            Fault::Shutdown => CloseCode::GoingAway,
            _ => CloseCode::ServiceRestart,
        };
        self.conns.send_bytes(self.client, &close_of_server(code));
        self.conns.set_reading(self.upstream, ReadMode::Receive);
        self.enter(EndStage::Reply);
    }

    fn linger(&mut self) -> CloserStep {
        if self.is_in_pipe(self.client) || self.is_in_pipe(self.upstream) {
            return CloserStep::Abort;
        }
        if let Some(websocket) = &self.websocket
            && websocket.client.is_between_frames()
            && !websocket.client.has_close()
        {
            // A mask hides a payload that an attacker has chosen. This one is fixed.
            let mask = (self.conns.clock.now.micros as u32).to_le_bytes();
            let frame = close_of_client(CloseCode::GoingAway, mask);
            self.conns.send_bytes(self.upstream, &frame);
        }
        for key in [self.client, self.upstream] {
            self.conns.set_reading(key, ReadMode::Receive);
            self.conns.finish(key);
        }
        self.enter(EndStage::Linger);
        CloserStep::Continue
    }

    fn enter(&mut self, stage: EndStage) {
        self.end.stage = stage;
        self.conns.set_deadline(self.upstream, ticks(END_WAIT));
    }

    /// Whether bytes wait for a peer to take them.
    fn has_slow_peer(&self) -> bool {
        [self.client, self.upstream].into_iter().any(|key| {
            let link = LinkState::look_up(self.conns, key);
            link.is_some_and(|link| link.is_in_pipe || link.reading == ReadMode::Pause)
        })
    }

    fn is_half_closed(&self) -> bool {
        self.conns.has_ended(self.client) || self.conns.has_ended(self.upstream)
    }

    /// Whether `source` has sent bulk. A splice outlasts that, so it may have been long ago.
    fn was_bulk(&mut self, source: Key) -> bool {
        let link = LinkState::look_up(self.conns, source);
        let side = self.conns.relay_side(source);
        link.is_some_and(|link| link.reading == ReadMode::Splice)
            || side.is_some_and(|side| side.run_bytes > 0)
    }

    fn is_in_pipe(&self, source: Key) -> bool {
        LinkState::look_up(self.conns, source).is_some_and(|link| link.is_in_pipe)
    }
}
