//! One QUIC connection with HTTP/3: its streams, its GOAWAY, and the address of its client.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn_proto::{
    Connection, ConnectionError, ConnectionEvent, ConnectionHandle, Dir, Event, ReadError,
    RecvStream, Side, StreamEvent, StreamId, Transmit,
};
use weir_balance::admission::client_limits::ClientPermit;
use weir_balance::admission::shared_capacity::{QueueTicket, SharedCapacity};
use weir_base::slab::Key;
use weir_config::ListenerConfig;
use weir_http::h2::{AbuseCounts, Room, WindowPool};
use weir_http::h3::{Http3Code, Http3Error, Http3Session, RequestContext, UnidirectionalReader};
use weir_telemetry::stats::WorkerStats;

use crate::event::{QuicClient, QuicEvent, ReadProgress, WriteProgress};
use crate::receive_window::{QuicReceiveWindow, ReadSummary};
use crate::request_stream::{RequestStream, varint};
use crate::send_window::QuicSendWindow;

/// Time after a first GOAWAY in which requests are still accepted, because they may have been on
/// their way.
const GO_AWAY_GRACE: Duration = Duration::from_secs(2);

/// Time between two PING frames while requests are open. Otherwise the idle timeout of QUIC, of
/// which the client may choose a shorter one, would end a request that waits for its backend.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum time for which a closed connection repeats its CONNECTION_CLOSE. It no longer counts for
/// any limit, and QUIC's own time depends on what the client claims. After it, a stateless reset
/// does the same.
const CLOSING_MAX: Duration = Duration::from_millis(250);

/// Number of datagrams after which a client may retire an id free of charge. quic-go does so after
/// 5,000 at the earliest.
const DATAGRAMS_PER_FREE_ID: u64 = 1000;

/// Number of short datagrams from new addresses that a connection accepts at once, and the time
/// after which it accepts another. A client behind NAT needs one for each change of its address.
const NEW_ADDRESS_BURST: u32 = 8;
const NEW_ADDRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The state that the connections of an endpoint share.
pub(crate) struct EndpointContext {
    pub(crate) now: Instant,
    /// The same time, in microseconds since the endpoint was made.
    pub(crate) micros: u64,
    pub(crate) events: VecDeque<QuicEvent>,
    pub(crate) room: Room,
    pub(crate) windows: WindowPool,
    pub(crate) stats: Arc<WorkerStats>,
    pub(crate) unfinished: SharedCapacity<UnfinishedHandshake>,
}

/// An estimate of the memory of a connection without requests, in bytes.
const CONNECTION_BYTES: usize = 32 * 1024;

/// A connection whose handshake is in progress.
pub(crate) struct UnfinishedHandshake {
    pub(crate) key: Key,
    pub(crate) client: SocketAddr,
    /// Counts the handshake for `connections_max_per_client`.
    pub(crate) _permit: Option<ClientPermit>,
}

/// The phase of a connection. At the time that it names, the connection is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionPhase {
    Handshake(Instant),
    Open,
    Closed(Instant),
}

/// The GOAWAY that a client was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GoAwayState {
    NotSent,
    /// Requests are accepted until this time.
    Announced(Instant),
    /// Further requests are rejected.
    Final,
}

/// The reasons for which a connection is in the queues of its endpoint.
#[derive(Default)]
pub(crate) struct QueueMarks {
    pub(crate) may_have_events: bool,
    pub(crate) may_send: bool,
    /// The time of its entry among the timers.
    pub(crate) timer: Option<Instant>,
}

pub(crate) struct Http3Connection {
    key: Key,
    pub(crate) handle: ConnectionHandle,
    pub(crate) quic: Connection,
    pub(crate) marks: QueueMarks,
    phase: ConnectionPhase,
    /// Its entry among the unfinished handshakes.
    ticket: QueueTicket,
    session: Http3Session,
    receive_window: QuicReceiveWindow,
    send_window: QuicSendWindow,
    /// The last address at which the client has proved to receive packets.
    address: SocketAddr,
    /// The time at which it has all of [`NEW_ADDRESS_BURST`] again, if it has used any.
    burst_restored_at: Option<Instant>,
    /// Our control stream, and the bytes that it has not taken.
    control: Option<StreamId>,
    control_bytes: Vec<u8>,
    unidirectional: Vec<(StreamId, UnidirectionalReader)>,
    /// The requests that the worker has not closed, by the index of their stream.
    requests: BTreeMap<u64, Box<RequestStream>>,
    /// Requests that wait for a window, the longest waiting first.
    blocked: VecDeque<u64>,
    /// The index of the next request stream.
    next_request: u64,
    go_away: GoAwayState,
    ping_at: Instant,
    /// Numbers of lost packets and of PATH_RESPONSE frames that were seen.
    lost: u64,
    path_responses: u64,
    /// Number of datagrams that had arrived when the client last retired an id.
    datagrams_at_retirement: u64,
}

fn request_id(index: u64) -> StreamId {
    StreamId::new(Side::Client, Dir::Bi, index)
}

impl Http3Connection {
    /// Creates a connection whose handshake must be complete at `deadline`.
    pub(crate) fn new(
        key: Key,
        handle: ConnectionHandle,
        quic: Connection,
        listener: &ListenerConfig,
        deadline: Instant,
        ticket: QueueTicket,
        context: &EndpointContext,
    ) -> Http3Connection {
        let head_bytes = listener.limits.head_bytes.size();
        let limits = listener.http3.unwrap_or_default();
        let mut control_bytes = Vec::new();
        Http3Connection {
            key,
            handle,
            address: quic.remote_address(),
            burst_restored_at: None,
            quic,
            marks: QueueMarks::default(),
            phase: ConnectionPhase::Handshake(deadline),
            ticket,
            session: Http3Session::new(head_bytes, &mut control_bytes),
            receive_window: QuicReceiveWindow::new(
                &limits,
                context.windows.clone(),
                context.micros,
            ),
            send_window: QuicSendWindow::new(context.windows.clone()),
            control: None,
            control_bytes,
            unidirectional: Vec::new(),
            requests: BTreeMap::new(),
            blocked: VecDeque::new(),
            next_request: 0,
            go_away: GoAwayState::NotSent,
            ping_at: deadline,
            lost: 0,
            path_responses: 0,
            datagrams_at_retirement: 0,
        }
    }

    /// Decides whether a short datagram is processed. quinn-proto sends 1,200 bytes to each new
    /// address, so a client that forges addresses could have its 30 bytes amplified 40 times.
    pub(crate) fn admits_short_datagram(&mut self, source: SocketAddr, now: Instant) -> bool {
        if source == self.address || source == self.quic.remote_address() {
            return true;
        }
        let restored_at = self.burst_restored_at.unwrap_or(now).max(now) + NEW_ADDRESS_INTERVAL;
        let is_admitted = restored_at <= now + NEW_ADDRESS_INTERVAL * NEW_ADDRESS_BURST;
        if is_admitted {
            self.burst_restored_at = Some(restored_at);
        }
        is_admitted
    }

    /// Passes a datagram of `bytes` bytes to quinn-proto.
    pub(crate) fn receive(&mut self, datagram: ConnectionEvent, bytes: usize, now: Instant) {
        self.quic.handle_event(datagram);
        self.receive_window.received(bytes, now);
    }

    /// Handles the events of quinn-proto.
    pub(crate) fn poll(&mut self, context: &mut EndpointContext) {
        let mut has_room = false;
        while let Some(event) = self.quic.poll() {
            let result = if let Event::ConnectionLost { reason } = event {
                tracing::debug!(%reason, "QUIC connection ended");
                let is_violation = matches!(reason, ConnectionError::TransportError(_));
                if is_violation && self.phase == ConnectionPhase::Open {
                    context.stats.http3.protocol_errors.inc();
                }
                self.end(context);
                Ok(())
            } else if self.quic.is_closed() {
                Ok(())
            } else {
                match event {
                    Event::Connected => self.begin(context),
                    Event::Stream(StreamEvent::Writable { .. }) => {
                        has_room = true;
                        Ok(())
                    }
                    Event::Stream(event) => self.stream_event(event, context),
                    _ => Ok(()),
                }
            };
            self.settle(result, context);
        }
        if has_room {
            // quinn-proto wakes the stream first that was blocked last, which can starve others.
            self.write_control();
            let blocked = self.blocked.iter();
            let events = blocked.map(|index| QuicEvent::Writable(self.key, *index));
            context.events.extend(events);
        }
    }

    /// Charges for an id that replaces a retired one. quinn-proto queues these without a limit,
    /// even for a client that acknowledges nothing.
    pub(crate) fn charge_new_id(&mut self, context: &mut EndpointContext) {
        // The first ids are issued during the handshake.
        if self.phase != ConnectionPhase::Open {
            return;
        }
        let datagrams = self.quic.stats().udp_rx.datagrams;
        let before = std::mem::replace(&mut self.datagrams_at_retirement, datagrams);
        if datagrams < before + DATAGRAMS_PER_FREE_ID {
            let charged = self.session.ignored(context.micros);
            self.settle(charged, context);
        }
    }

    /// Appends the next bytes of a request to `out`.
    pub(crate) fn read(
        &mut self,
        index: u64,
        out: &mut Vec<u8>,
        context: &mut EndpointContext,
    ) -> ReadProgress {
        let request = self.requests.get_mut(&index);
        let Some(request) =
            request.filter(|request| request.error.is_none() && !self.quic.is_closed())
        else {
            return ReadProgress::Failed;
        };
        let mut input = RequestContext {
            session: &mut self.session,
            room: &mut context.room,
            now_micros: context.micros,
            out,
        };
        let mut summary = ReadSummary::default();
        let stream = self.quic.recv_stream(request_id(index));
        let read = request.read(stream, &mut input, &mut summary);
        self.receive_window.after_read(
            &mut request.upload,
            &summary,
            &mut self.quic,
            context.now,
            context.micros,
        );
        let result = match read {
            Ok(ReadProgress::Failed) => self.cancel(index, context),
            Ok(_) => Ok(()),
            Err(Http3Error::Stream(code)) => {
                request.error = Some(code);
                self.session.stream_error(context.micros)
            }
            Err(Http3Error::Connection(code)) => Err(code),
        };
        self.settle(result, context);
        read.unwrap_or(ReadProgress::Failed)
    }

    pub(crate) fn write(&mut self, index: u64, bytes: &[u8], now: Instant) -> WriteProgress {
        let request = self.requests.get_mut(&index);
        let Some(request) = request.filter(|request| request.error.is_none()) else {
            return WriteProgress::default();
        };
        let progress = request.write(self.quic.send_stream(request_id(index)), bytes);
        if progress.has_moved {
            self.send_window.wrote(progress.used);
            self.blocked.retain(|blocked| *blocked != index);
        }
        if progress.used < bytes.len() {
            self.send_window.blocked(&mut self.quic, now);
            if !self.blocked.contains(&index) {
                self.blocked.push_back(index);
            }
        }
        progress
    }

    /// Ends a request; its stream is reset unless it has the whole response. Only then does the
    /// client get the place of the stream back, so resets make no room for more work.
    pub(crate) fn close_request(&mut self, index: u64, context: &mut EndpointContext) {
        let Some(mut request) = self.requests.remove(&index) else {
            return;
        };
        self.receive_window
            .remove(&mut request.upload, &mut self.quic);
        self.blocked.retain(|blocked| *blocked != index);
        let id = request_id(index);
        let code = request.closing_code();
        stop_reading(self.quic.recv_stream(id), code);
        let mut stream = self.quic.send_stream(id);
        if !request.has_response() || stream.stopped().is_ok_and(|code| code.is_some()) {
            let _ = stream.reset(varint(code));
        }
        if request.is_malformed() {
            let charged = self.session.stream_error(context.micros);
            self.settle(charged, context);
        } else if request.has_response() {
            self.session.responded();
        }
    }

    /// Asks the client to send no more requests.
    pub(crate) fn leave(&mut self, now: Instant) {
        if self.go_away == GoAwayState::NotSent {
            self.go_away = GoAwayState::Announced(now + GO_AWAY_GRACE);
            Http3Session::write_go_away(Http3Session::LAST_STREAM, &mut self.control_bytes);
            self.write_control();
        }
    }

    /// Whether the client has acknowledged all responses.
    pub(crate) fn is_flushed(&mut self) -> bool {
        self.quic.streams().send_streams() <= usize::from(self.control.is_some())
    }

    pub(crate) fn close(&mut self, code: Http3Code, context: &mut EndpointContext) {
        self.quic.close(context.now, varint(code), Bytes::new());
        self.end(context);
    }

    /// Returns when [`Http3Connection::handle_timeout`] must be called.
    pub(crate) fn next_timeout(&mut self) -> Option<Instant> {
        let own = match (self.phase, self.go_away) {
            (ConnectionPhase::Handshake(at) | ConnectionPhase::Closed(at), _) => Some(at),
            (_, GoAwayState::Announced(at)) => Some(at),
            _ => (!self.requests.is_empty()).then_some(self.ping_at),
        };
        let reviews = [
            self.receive_window.review_at(),
            self.send_window.review_at(),
        ];
        let others = [own, self.quic.poll_timeout()];
        reviews.into_iter().chain(others).flatten().min()
    }

    /// Does what is due; returns false if the connection must be dropped.
    pub(crate) fn handle_timeout(&mut self, context: &mut EndpointContext) -> bool {
        let now = context.now;
        self.quic.handle_timeout(now);
        self.count_lost(context);
        self.review_windows(context);
        if matches!(self.go_away, GoAwayState::Announced(at) if at <= now) {
            self.reject_further_requests();
        }
        if self.ping_at <= now && !self.requests.is_empty() {
            self.ping_at = now + PING_INTERVAL;
            self.quic.ping();
        }
        match self.phase {
            ConnectionPhase::Handshake(at) | ConnectionPhase::Closed(at) => now < at,
            ConnectionPhase::Open => true,
        }
    }

    /// Appends the next datagrams to `out`, at most `segments_max`.
    pub(crate) fn transmit(
        &mut self,
        segments_max: usize,
        out: &mut Vec<u8>,
        context: &mut EndpointContext,
    ) -> Option<Transmit> {
        let remote = self.quic.remote_address();
        if remote == self.address || self.phase != ConnectionPhase::Open {
            return self.quic.poll_transmit(context.now, segments_max, out);
        }
        // The client seems to have moved, but the address may be forged. quinn-proto does not
        // report when it has validated the address. Until then it puts a PATH_CHALLENGE into every
        // packet but the probes for the MTU. So any other PING without one is the proof.
        let before = self.quic.stats();
        let responses = before.frame_rx.path_response;
        if std::mem::replace(&mut self.path_responses, responses) != responses {
            self.quic.ping();
        }
        let transmit = self.quic.poll_transmit(context.now, segments_max, out)?;
        let after = self.quic.stats();
        if transmit.destination == remote
            && after.frame_tx.ping > before.frame_tx.ping
            && after.frame_tx.path_challenge == before.frame_tx.path_challenge
            && after.path.sent_plpmtud_probes == before.path.sent_plpmtud_probes
        {
            self.address = remote;
            context.stats.http3.address_changes.inc();
            context.events.push_back(QuicEvent::Moved(self.key, remote));
        }
        Some(transmit)
    }

    /// Records the end of the connection, unless that was done.
    pub(crate) fn end(&mut self, context: &mut EndpointContext) {
        match self.phase {
            ConnectionPhase::Handshake(_) => {
                context.unfinished.remove(self.ticket);
                context.stats.http3.handshakes_failed.inc();
            }
            ConnectionPhase::Open => context.events.push_back(QuicEvent::Closed(self.key)),
            ConnectionPhase::Closed(_) => return,
        }
        self.phase = ConnectionPhase::Closed(context.now + CLOSING_MAX);
        self.requests.clear();
        self.blocked.clear();
        self.count_lost(context);
    }

    /// Begins HTTP/3 after the handshake.
    fn begin(&mut self, context: &mut EndpointContext) -> Result<(), Http3Code> {
        let handshake = self
            .quic
            .crypto_session()
            .handshake_data()
            .and_then(|data| data.downcast().ok());
        let client = Box::new(QuicClient {
            address: self.address,
            local: self.quic.local_ip(),
            handshake: *handshake.ok_or(Http3Code::InternalError)?,
        });
        let control = self
            .quic
            .streams()
            .open(Dir::Uni)
            .ok_or(Http3Code::GeneralProtocolError)?;
        let _ = self.quic.send_stream(control).set_priority(1);
        self.control = Some(control);
        self.write_control();
        self.phase = ConnectionPhase::Open;
        context.unfinished.remove(self.ticket);
        let event = QuicEvent::Connected(self.key, client);
        context.events.push_back(event);
        Ok(())
    }

    fn stream_event(
        &mut self,
        event: StreamEvent,
        context: &mut EndpointContext,
    ) -> Result<(), Http3Code> {
        match event {
            StreamEvent::Opened { dir: Dir::Bi } => {
                while let Some(id) = self.quic.streams().accept(Dir::Bi) {
                    self.open_request(id, context)?;
                }
            }
            StreamEvent::Opened { dir: Dir::Uni } => {
                while let Some(id) = self.quic.streams().accept(Dir::Uni) {
                    self.unidirectional
                        .push((id, UnidirectionalReader::default()));
                    self.read_unidirectional(id, context.micros)?;
                }
            }
            StreamEvent::Readable { id } if id.dir() == Dir::Uni => {
                self.read_unidirectional(id, context.micros)?;
            }
            StreamEvent::Readable { id } => match self.quic.recv_stream(id).received_reset() {
                Ok(Some(_)) => self.cancel(id.index(), context)?,
                _ => self.readable(id.index(), context),
            },
            StreamEvent::Finished { .. } if self.is_flushed() => {
                self.send_window.flushed(&mut self.quic);
            }
            StreamEvent::Stopped { id, .. } if id.dir() == Dir::Uni => {
                return Err(Http3Code::ClosedCriticalStream);
            }
            StreamEvent::Stopped { id, .. } if self.requests.contains_key(&id.index()) => {
                self.cancel(id.index(), context)?;
            }
            // The response was complete, but is not needed any more.
            StreamEvent::Stopped { id, error_code } => {
                let _ = self.quic.send_stream(id).reset(error_code);
            }
            _ => {}
        }
        Ok(())
    }

    fn open_request(
        &mut self,
        id: StreamId,
        context: &mut EndpointContext,
    ) -> Result<(), Http3Code> {
        if self.go_away == GoAwayState::Final {
            let code = Http3Code::RequestRejected;
            stop_reading(self.quic.recv_stream(id), code);
            let _ = self.quic.send_stream(id).reset(varint(code));
            return self.session.rejected(context.micros);
        }
        if self.requests.is_empty() {
            self.ping_at = context.now + PING_INTERVAL;
        }
        self.session.opened();
        self.next_request = id.index() + 1;
        let request = Box::new(RequestStream::new(context.micros));
        self.requests.insert(id.index(), request);
        let event = QuicEvent::Opened(self.key, id.index());
        context.events.push_back(event);
        Ok(())
    }

    fn readable(&mut self, index: u64, context: &mut EndpointContext) {
        if let Some(request) = self.requests.get_mut(&index) {
            request.upload.readable(context.now);
        }
        let event = QuicEvent::Readable(self.key, index);
        context.events.push_back(event);
    }

    fn review_windows(&mut self, context: &mut EndpointContext) {
        let now = context.now;
        if self.receive_window.review_at().is_some_and(|at| at <= now) {
            let requests = self.requests.values();
            let stalled = requests.map(|request| request.upload.stalled_claim(now));
            let is_usable = self
                .receive_window
                .review(stalled.sum(), &mut self.quic, now);
            if !is_usable && self.go_away == GoAwayState::NotSent {
                let event = QuicEvent::WindowExhausted(self.key);
                context.events.push_back(event);
            }
        }
        if self.send_window.review_at().is_some_and(|at| at <= now)
            && self.send_window.review(&mut self.quic, now)
            && self.control_bytes.is_empty()
        {
            // quinn-proto does not report how much it holds, and the responses may be paused.
            Http3Session::write_padding(&mut self.control_bytes);
            self.write_control();
        }
    }

    /// Handles a request that its client has cancelled (RFC 9114 section 4.1.1).
    fn cancel(&mut self, index: u64, context: &mut EndpointContext) -> Result<(), Http3Code> {
        let request = self.requests.get_mut(&index);
        let Some(request) = request.filter(|request| request.error.is_none()) else {
            return Ok(());
        };
        request.error = Some(Http3Code::RequestCancelled);
        let event = QuicEvent::Cancelled(self.key, index);
        context.events.push_back(event);
        self.session
            .cancelled(request.opened_micros, context.micros)
    }

    fn read_unidirectional(&mut self, id: StreamId, now_micros: u64) -> Result<(), Http3Code> {
        let Some(at) = self
            .unidirectional
            .iter()
            .position(|(stream, _)| *stream == id)
        else {
            return Ok(());
        };
        let reader = &mut self.unidirectional[at].1;
        let mut stream = self.quic.recv_stream(id);
        if let Ok(mut chunks) = stream.read(true) {
            loop {
                let read = match chunks.next(usize::MAX) {
                    Ok(Some(chunk)) => reader.read(&chunk.bytes, &mut self.session, now_micros),
                    Err(ReadError::Blocked) => return Ok(()),
                    Ok(None) | Err(ReadError::Reset(_)) if reader.is_critical() => {
                        return Err(Http3Code::ClosedCriticalStream);
                    }
                    Ok(None) | Err(ReadError::Reset(_)) => break,
                };
                match read {
                    Ok(()) => {}
                    Err(Http3Error::Connection(code)) => return Err(code),
                    Err(Http3Error::Stream(_)) => break,
                }
            }
        }
        stop_reading(stream, Http3Code::StreamCreationError);
        self.unidirectional.swap_remove(at);
        self.session.ignored(now_micros)
    }

    /// Counts what was charged to the abuse budget, and ends the connection if it must end.
    fn settle(&mut self, result: Result<(), Http3Code>, context: &mut EndpointContext) {
        let stats = &context.stats.http3;
        let abuse = self.session.take_abuse();
        if abuse != AbuseCounts::default() {
            stats.useless_frames.add(abuse.useless_frames.into());
            stats.cancelled_streams.add(abuse.cancelled_streams.into());
            stats.refused_streams.add(abuse.refused_streams.into());
            stats.stream_errors.add(abuse.stream_errors.into());
        }
        if abuse.exceeded > 0 {
            stats.exceeded_limits.inc();
            self.reject_further_requests();
            context.events.push_back(QuicEvent::Exceeded(self.key));
        }
        if let Err(code) = result {
            tracing::debug!(?code, "HTTP/3 connection failed");
            if code != Http3Code::ExcessiveLoad {
                stats.protocol_errors.inc();
            }
            self.close(code, context);
        }
    }

    /// Tells the client which of its requests are not processed, so that it can repeat them (RFC
    /// 9114 section 5.2).
    fn reject_further_requests(&mut self) {
        if std::mem::replace(&mut self.go_away, GoAwayState::Final) != GoAwayState::Final {
            Http3Session::write_go_away(4 * self.next_request, &mut self.control_bytes);
            self.write_control();
        }
    }

    fn write_control(&mut self) {
        while let Some(control) = self.control
            && !self.control_bytes.is_empty()
            && let Ok(count) = self.quic.send_stream(control).write(&self.control_bytes)
        {
            self.control_bytes.drain(..count);
            self.send_window.wrote(count);
        }
    }

    fn count_lost(&mut self, context: &EndpointContext) {
        let lost = self.quic.stats().path.lost_packets;
        let before = std::mem::replace(&mut self.lost, lost);
        context.stats.http3.lost.add(lost.saturating_sub(before));
    }

    /// Returns the address of the client, and an estimate of the bytes of memory that it holds.
    pub(crate) fn held_bytes(&self) -> (SocketAddr, usize) {
        let requests: usize = self
            .requests
            .values()
            .map(|request| request.held_bytes())
            .sum();
        let windows = self.receive_window.held_bytes() + self.send_window.held_bytes();
        (self.address, CONNECTION_BYTES + requests + windows)
    }
}

/// Discards the rest of a stream. If the client has reset it, quinn-proto has already returned its
/// bytes to the window of the connection, and `stop` would return them a second time.
fn stop_reading(mut stream: RecvStream<'_>, code: Http3Code) {
    if matches!(stream.received_reset(), Ok(None)) {
        let _ = stream.stop(varint(code));
    }
}
