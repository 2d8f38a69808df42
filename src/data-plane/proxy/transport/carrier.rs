//! HTTP/2 connections, whose streams are connections of their own.
//!
//! The connection to a client or to a backend, the *carrier*, carries frames; `http::h2` translates
//! between them and the HTTP/1.1 of its streams (`streams.rs`). A carrier sends the frames of all
//! its streams together, taking one frame from each stream in turn.
//!
//! Requests wait until the backend has sent its settings. These show that it speaks HTTP/2, and how
//! many streams it permits. A backend that sends none has received no request.

use std::collections::VecDeque;
use std::time::Duration;

use rustix::io::Errno;
use weir_base::cold::unlikely;
use weir_base::id::{BackendSlot, ListenerSlot};
use weir_base::slab::Key;
use weir_base::time::ticks::{Timeout, ticks};
use weir_http::h2::{
    AbuseCounts, Connection, ErrorCode, Http2Settings, StreamEvent, StreamId, head_end,
};
use weir_runtime::driver::Driver;
use weir_telemetry::stats::{BackendStats, Http2Stats, PerWorker};

use super::conn::Transport;
use super::pooling::{HeldPermits, PoolGeneration};
use super::quic::{self, QuicRole};
use super::role::Role;
use super::streams::{self, NOT_HTTP2};
use super::{Connections, HELD_MAX, LINGER};

/// Number of bytes that may wait for all streams of a carrier together before reading from their
/// sources pauses.
const SHARED_MAX: usize = 512 * 1024;

/// Silence after which a backend may be gone. The next request is then sent with a frame that the
/// backend must acknowledge. If nothing arrives within the same time again, or if a request is
/// given up, no further request uses the connection until something arrives.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// The tick that never comes.
const NEVER: u64 = u64::MAX;

pub(crate) struct Http2Session {
    pub(super) http2: Connection,
    pub(crate) options: Http2Options,
    pub(super) streams: Vec<(StreamId, Key)>,
    /// Streams to a backend whose request heads were not sent yet.
    pub(super) unopened: Vec<Key>,
    /// Streams with something to send, the next one first.
    pub(super) ready: VecDeque<Key>,
    /// Streams whose window is closed.
    blocked: Vec<Key>,
    /// Frames that are not in the send queue of the connection yet.
    pub(super) out: Vec<u8>,
    /// Number of requests so far.
    pub(super) requests: u32,
    /// The tick at which something last arrived, or at which the first stream was added.
    heard: u64,
    /// True if it is in `Streams::carriers`.
    is_queued: bool,
    /// True if the worker knows that the backend has sent its settings.
    is_connected: bool,
    /// The tick from which its backend gets no more requests, unless it sends something before.
    suspect_from: u64,
    /// True if its client was asked to send no more requests, or its backend gets no more.
    is_leaving: bool,
    waits_for: Awaited,
}

/// The settings that a carrier takes from its listener or group.
pub(crate) struct Http2Options {
    pub(crate) peer: Http2Peer,
    /// Timeout for a client's request head, or until a backend has sent its settings.
    pub(crate) head: Timeout,
    pub(crate) idle: Timeout,
}

pub(crate) enum Http2Peer {
    Backend(Box<Http2Backend>),
    Client(Http2Client),
}

#[derive(Clone, Copy)]
pub(crate) struct Http2Client {
    pub(crate) listener: ListenerSlot,
    /// True if its requests are answered with 503, because the node is overloaded.
    pub(crate) refused: bool,
    /// Number of requests after which the client is asked to use another connection.
    pub(crate) requests_max: u32,
}

pub(crate) struct Http2Backend {
    pub(crate) slot: BackendSlot,
    /// Its counters. When the connection ends, another backend may have the slot.
    pub(crate) stats: PerWorker<BackendStats>,
    /// The generation of the pool that it belongs to, if any.
    pub(crate) generation: Option<PoolGeneration>,
    /// Maximum number of requests at the same time.
    pub(crate) streams_max: usize,
    /// Maximum number of unused connections to the backend.
    pub(crate) idle_max: u32,
    pub(crate) permits: HeldPermits,
}

/// The event that a carrier waits for until its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Awaited {
    /// The next request.
    Request,
    /// The rest of a head, or the settings of a backend.
    Head,
    /// Nothing: its streams have deadlines.
    Streams,
    /// The confirmation that the client will send no more requests.
    Farewell,
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Http2Step {
    Continue,
    /// Its backend has sent its settings.
    Connected,
    /// Its backend, which seemed to be gone, has sent something.
    Available,
    /// Its client has exceeded a limit, so the connection ends.
    Exceeded,
    Close,
}

impl Http2Options {
    /// Returns the ticks until the connection is closed. In this time the other end can receive
    /// what is still queued, and close the connection itself.
    fn farewell(&self, flushed: bool) -> u64 {
        if flushed {
            ticks(LINGER)
        } else {
            self.idle.ticks()
        }
    }
}

impl Http2Session {
    fn new(http2: Connection, options: Http2Options, out: Vec<u8>) -> Http2Session {
        Http2Session {
            http2,
            options,
            streams: Vec::new(),
            unopened: Vec::new(),
            ready: VecDeque::new(),
            blocked: Vec::new(),
            out,
            requests: 0,
            heard: 0,
            is_queued: false,
            is_connected: false,
            suspect_from: NEVER,
            is_leaving: false,
            waits_for: Awaited::Streams,
        }
    }

    /// Creates the carrier of a connection to a backend with this scheme.
    pub(crate) fn to_backend<D>(
        conns: &Connections<D>,
        settings: Http2Settings,
        scheme: &'static str,
        options: Http2Options,
    ) -> Box<Http2Session> {
        let mut out = Vec::new();
        let http2 = Connection::client(settings, scheme, &mut out)
            .growing(conns.streams.windows.clone(), conns.clock.now.micros);
        Box::new(Http2Session::new(http2, options, out))
    }

    pub(crate) fn stream_count(&self) -> usize {
        self.streams.len() + self.unopened.len()
    }

    /// Whether its client was asked to send no more requests.
    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Returns the listener, if it is a connection from a client.
    pub(crate) fn listener(&self) -> Option<ListenerSlot> {
        match &self.options.peer {
            Http2Peer::Backend(_) => None,
            Http2Peer::Client(client) => Some(client.listener),
        }
    }

    /// Returns the backend, if it is a connection to one.
    pub(crate) fn backend(&self) -> Option<&Http2Backend> {
        match &self.options.peer {
            Http2Peer::Backend(backend) => Some(backend),
            Http2Peer::Client(_) => None,
        }
    }

    /// Returns how many more requests its backend takes.
    pub(crate) fn room(&self, tick: u64) -> usize {
        let Http2Peer::Backend(backend) = &self.options.peer else {
            return 0;
        };
        if self.is_leaving || tick >= self.suspect_from {
            return 0;
        }
        let own = backend.streams_max.saturating_sub(self.stream_count());
        own.min(
            self.http2
                .streams_left()
                .saturating_sub(self.unopened.len()),
        )
    }

    /// Returns the number of requests that its backend permits at the same time.
    pub(crate) fn streams_permitted(&self) -> usize {
        self.http2.streams_left() + self.streams.len()
    }

    pub(super) fn find(&self, id: StreamId) -> Option<Key> {
        let at = self.streams.binary_search_by_key(&id, |stream| stream.0);
        at.ok().map(|at| self.streams[at].1)
    }

    /// Returns how many bytes may wait for one of its streams.
    pub(super) fn held_max(&self) -> usize {
        HELD_MAX.min(SHARED_MAX / self.stream_count().max(1))
    }

    /// Whether the backend has sent its settings; true for a client with streams.
    pub(super) fn is_ready(&self) -> bool {
        self.http2.is_greeted()
    }

    /// Sends bytes of a request whose stream is not open yet. `head` collects them until the head
    /// is complete; then the stream is opened. Returns the stream, if it was opened, and how many
    /// bytes were used; `None` if the backend accepts no more requests.
    fn begin(
        &mut self,
        key: Key,
        head: &mut Vec<u8>,
        bytes: &[u8],
    ) -> Option<(Option<StreamId>, usize)> {
        if self.http2.streams_left() == 0 {
            return None;
        }
        let before = head.len();
        head.extend_from_slice(bytes);
        let Some(end) = head_end(head) else {
            return Some((None, bytes.len()));
        };
        let id = self.http2.open()?;
        self.http2.send(id, &head[..end], &mut self.out);
        *head = Vec::new();
        self.unopened.retain(|unopened| *unopened != key);
        self.streams.push((id, key));
        self.requests += 1;
        Some((Some(id), end - before))
    }

    /// Sends GOAWAY if the connection is to end: to a client at once, to a backend after the last
    /// request.
    pub(super) fn announce_end(&mut self) {
        if self.is_leaving && (self.listener().is_some() || self.stream_count() == 0) {
            self.http2.leave(&mut self.out);
        }
    }

    /// Records that a stream to its backend was added.
    pub(super) fn added(&mut self, tick: u64) {
        if self.is_ready() && self.suspect_from == NEVER && self.is_silent(tick) {
            self.suspect(tick + ticks(SILENCE_MAX));
        }
        if self.stream_count() == 1 {
            self.heard = tick;
        }
    }

    /// Asks the backend for a sign of life. From the tick `from` on it gets no more requests until
    /// it has sent something.
    pub(super) fn suspect(&mut self, from: u64) {
        self.suspect_from = self.suspect_from.min(from);
        self.http2.probe(&mut self.out);
    }

    /// Lowers the number of concurrent requests, because the backend has refused one. Returns false
    /// if it seems to accept none at all.
    fn refused(&mut self) -> bool {
        let open = self.streams.len();
        let Http2Peer::Backend(backend) = &mut self.options.peer else {
            return false;
        };
        let taken = backend.streams_max.min(open).saturating_sub(1);
        backend.streams_max = taken.max(1);
        taken > 0
    }

    /// Whether it has been silent for so long that its backend may be gone.
    pub(super) fn is_silent(&self, tick: u64) -> bool {
        let is_backend = matches!(self.options.peer, Http2Peer::Backend(_));
        is_backend && tick.saturating_sub(self.heard) >= ticks(SILENCE_MAX)
    }
}

/// Returns a carrier that has not been closed.
pub(crate) fn find_carrier<D>(conns: &mut Connections<D>, key: Key) -> Option<&mut Http2Session> {
    let conn = conns
        .conns
        .find_mut(key)
        .filter(|conn| !conn.state.is_closed())?;
    match &mut conn.role {
        Role::Http2(carrier) => Some(carrier),
        _ => None,
    }
}

/// Makes the connection of a client carry streams.
pub(crate) fn carry<D: Driver>(
    conns: &mut Connections<D>,
    key: Key,
    settings: Http2Settings,
    options: Http2Options,
) {
    let mut out = Vec::new();
    let http2 = Connection::server(settings, &mut out)
        .growing(conns.streams.windows.clone(), conns.clock.now.micros);
    if let Some(role) = conns.role_mut(key) {
        *role = Role::Http2(Box::new(Http2Session::new(http2, options, out)));
        start(conns, key);
    }
}

/// Sends the first frames of a carrier, and sets its deadline.
pub(crate) fn start<D: Driver>(conns: &mut Connections<D>, key: Key) {
    queue(conns, key);
    watch(conns, key);
}

/// Handles frames from the other end.
///
/// One block of compressed heads can expand to many MiB. So once the worker has used its allowance
/// of memory, the rest is postponed until it has measured again ([`take_postponed`]).
pub(crate) fn received<D: Driver>(
    conns: &mut Connections<D>,
    key: Key,
    mut input: &[u8],
) -> Http2Step {
    if find_carrier(conns, key).is_none_or(|carrier| carrier.waits_for == Awaited::End) {
        // weir has finished and only waits for the other end to close the connection. What still
        // arrives is dropped, and does not put off the deadline.
        return Http2Step::Continue;
    }
    let now = conns.clock.now;
    // The buffer is moved out of `conns`, because delivering the events borrows all of `conns`.
    let mut room = std::mem::take(&mut conns.streams.room);
    let mut has_opened = false;
    loop {
        if unlikely(conns.driver.buffers().is_allowance_used()) {
            conns.streams.postponed.push((key, input.to_vec()));
            break;
        }
        let Some(carrier) = find_carrier(conns, key) else {
            break;
        };
        carrier.heard = now.tick;
        let http2 = &mut carrier.http2;
        let out = &mut carrier.out;
        match http2.receive(&mut input, now.micros, &mut room, out) {
            Ok(None) => break,
            Ok(Some(StreamEvent::Message {
                stream,
                bytes,
                is_end,
            })) => streams::deliver(conns, key, stream, bytes, is_end),
            Ok(Some(StreamEvent::Reset { stream, code })) => match carrier.find(stream) {
                None => {}
                Some(stream) if code == ErrorCode::RefusedStream => {
                    let is_serving = carrier.refused();
                    streams::refuse(conns, stream, is_serving);
                }
                Some(stream) => streams::reset(conns, stream),
            },
            Ok(Some(StreamEvent::WindowOpened { .. })) => has_opened = true,
            Ok(Some(StreamEvent::GoAway { last })) => refuse_above(conns, key, last),
            Err(code) => {
                tracing::debug!(?code, "HTTP/2 connection failed");
                let error = if carrier.is_ready() {
                    Errno::CONNRESET
                } else {
                    NOT_HTTP2
                };
                if code != ErrorCode::EnhanceYourCalm {
                    conns.stats.http2.protocol_errors.inc();
                }
                fail_streams(conns, key, error);
                break;
            }
        }
    }
    conns.streams.room = room;
    let mut step = Http2Step::Continue;
    if let Some(carrier) = find_carrier(conns, key) {
        if has_opened {
            carrier.ready.extend(carrier.blocked.drain(..));
        }
        if std::mem::replace(&mut carrier.suspect_from, NEVER) != NEVER {
            step = Http2Step::Available;
        }
        if carrier.is_ready() && !std::mem::replace(&mut carrier.is_connected, true) {
            step = Http2Step::Connected;
        }
        let abuse = carrier.http2.take_abuse();
        let is_client = carrier.listener().is_some();
        if abuse != AbuseCounts::default() {
            count_abuse(&conns.stats.http2, abuse);
            if abuse.exceeded > 0 && is_client {
                step = Http2Step::Exceeded;
            }
        }
    }
    start(conns, key);
    step
}

/// Takes the input that [`received`] has postponed, in the order of its arrival.
pub(crate) fn take_postponed<D>(conns: &mut Connections<D>) -> Vec<(Key, Vec<u8>)> {
    std::mem::take(&mut conns.streams.postponed)
}

#[cold]
fn count_abuse(stats: &Http2Stats, abuse: AbuseCounts) {
    for (counter, count) in [
        (&stats.useless_frames, abuse.useless_frames),
        (&stats.cancelled_streams, abuse.cancelled_streams),
        (&stats.refused_streams, abuse.refused_streams),
        (&stats.stream_errors, abuse.stream_errors),
        (&stats.exceeded_limits, abuse.exceeded),
    ] {
        counter.add(count.into());
    }
}

/// Handles GOAWAY from a backend: it has not processed the streams above `last`, and accepts no
/// more.
fn refuse_above<D: Driver>(conns: &mut Connections<D>, key: Key, last: StreamId) {
    let Some(carrier) = find_carrier(conns, key).filter(|carrier| carrier.listener().is_none())
    else {
        return;
    };
    let above: Vec<Key> = carrier
        .streams
        .iter()
        .filter(|(id, _)| *id > last)
        .map(|(_, stream)| stream)
        .chain(&carrier.unopened)
        .copied()
        .collect();
    let is_serving = last.is_stream() && carrier.requests > 0;
    for stream in above {
        streams::refuse(conns, stream, is_serving);
    }
    leave(conns, key);
}

/// Sends the frames of the next carrier that has any. Returns the carrier and its next step.
pub(crate) fn next_carrier<D: Driver>(conns: &mut Connections<D>) -> Option<(Key, Http2Step)> {
    let key = conns.streams.carriers.pop_front()?;
    let Some(carrier) = find_carrier(conns, key) else {
        return Some((key, Http2Step::Continue));
    };
    carrier.is_queued = false;
    while let Some(stream) = next_turn(conns, key) {
        take_turn(conns, key, stream);
    }
    let has_ended = conns.has_ended(key);
    let carrier = find_carrier(conns, key)?;
    let mut out = std::mem::take(&mut carrier.out);
    let is_done = carrier.http2.is_over() || has_ended && carrier.streams.is_empty();
    conns.send_bytes(key, &out);
    if let Some(carrier) = find_carrier(conns, key).filter(|carrier| !carrier.streams.is_empty()) {
        // An idle connection holds no buffer.
        out.clear();
        carrier.out = out;
    }
    if is_done {
        Some((key, end(conns, key)))
    } else {
        Some((key, Http2Step::Continue))
    }
}

/// Takes the next stream that has something to send. Returns `None` if there is none, if enough
/// bytes already wait to be sent, or if the backend has not sent its settings.
fn next_turn<D: Driver>(conns: &mut Connections<D>, key: Key) -> Option<Key> {
    let waiting = conns.queued_bytes(key);
    let carrier = find_carrier(conns, key)?;
    if waiting + carrier.out.len() > HELD_MAX || !carrier.is_ready() {
        return None;
    }
    carrier.ready.pop_front()
}

/// Sends a frame of a stream.
fn take_turn<D: Driver>(conns: &mut Connections<D>, key: Key, stream_key: Key) {
    let Some((conn, stream_conn)) = conns.conns.pair_mut(key, stream_key) else {
        return;
    };
    let (Role::Http2(carrier), Transport::Stream(stream)) =
        (&mut conn.role, &mut stream_conn.transport)
    else {
        return;
    };
    let stream = &mut **stream;
    let Some(sending) = &mut stream.sending else {
        return;
    };
    let bytes = sending.unsent();
    let used = match stream.id {
        Some(id) => carrier.http2.send(id, bytes, &mut carrier.out),
        None => match carrier.begin(stream_key, &mut stream.head, bytes) {
            Some((id, used)) => {
                stream.id = id;
                used
            }
            None => {
                let has_others = !carrier.streams.is_empty();
                return streams::refuse(conns, stream_key, has_others);
            }
        },
    };
    let is_done = used == bytes.len();
    sending.advance(used);
    if used > 0 {
        stream_conn.sent_at.set(conns.clock.now.tick);
    }
    match (used, is_done) {
        (_, true) => streams::sent(conns, stream_key),
        (0, false) => {
            // The request to a backend is kept, because it may be sent again.
            if matches!(stream_conn.role, Role::Client(_)) {
                sending.shrink(conns.driver.buffers());
            }
            if carrier.blocked.len() > 2 * carrier.streams.len() {
                // Most of these streams are closed. They are removed now, because the window may
                // never open.
                let streams = &carrier.streams;
                carrier
                    .blocked
                    .retain(|key| streams.iter().any(|stream| stream.1 == *key));
            }
            carrier.blocked.push(stream_key);
        }
        (_, false) => carrier.ready.push_back(stream_key),
    }
}

/// Queues a carrier to send its frames.
pub(crate) fn queue<D: Driver>(conns: &mut Connections<D>, key: Key) {
    if let Some(carrier) = find_carrier(conns, key)
        && !std::mem::replace(&mut carrier.is_queued, true)
    {
        conns.streams.carriers.push_back(key);
    }
}

/// Sets the deadline of a carrier when what it waits for changes.
pub(super) fn watch<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let flushed = conns.is_flushed(key);
    let Some(carrier) = find_carrier(conns, key) else {
        return;
    };
    let is_in_head = match carrier.options.peer {
        // The heads of responses arrive within the timeouts of their streams.
        Http2Peer::Backend(_) => !carrier.is_ready(),
        Http2Peer::Client(_) => carrier.http2.needs_deadline(),
    };
    if carrier.waits_for == Awaited::End {
        return;
    }
    let awaited = if is_in_head {
        Awaited::Head
    } else if carrier.stream_count() > 0 {
        Awaited::Streams
    } else if carrier.is_leaving {
        Awaited::Farewell
    } else {
        Awaited::Request
    };
    if std::mem::replace(&mut carrier.waits_for, awaited) == awaited {
        return;
    }
    let farewell = carrier.options.farewell(flushed);
    let head = carrier.options.head;
    let idle = carrier.options.idle;
    match awaited {
        Awaited::Head => conns.set_deadline(key, head.ticks()),
        Awaited::Request => conns.set_deadline(key, idle.ticks()),
        Awaited::Farewell => conns.set_deadline(key, farewell),
        Awaited::Streams | Awaited::End => conns.clear_deadline(key),
    }
}

/// Asks a client to send no more requests on this connection, or sends no more to a backend. The
/// connection closes after the requests in flight. `key` is the carrier or one of its streams.
pub(crate) fn leave<D: Driver>(conns: &mut Connections<D>, key: Key) {
    let key = match conns.conns.find(key).map(|conn| &conn.transport) {
        Some(Transport::Stream(stream)) => stream.carrier,
        _ => key,
    };
    if let Some(carrier) = find_carrier(conns, key) {
        carrier.is_leaving = true;
        carrier.announce_end();
        start(conns, key);
    } else {
        quic::leave(conns, key);
    }
}

/// Handles the expired deadline of a carrier. An idle one sends GOAWAY before it is closed.
pub(crate) fn due<D: Driver>(conns: &mut Connections<D>, key: Key) -> Http2Step {
    match find_carrier(conns, key) {
        Some(carrier) if carrier.waits_for == Awaited::Request => {
            leave(conns, key);
            Http2Step::Continue
        }
        _ => {
            fail_streams(conns, key, Errno::TIMEDOUT);
            Http2Step::Close
        }
    }
}

/// Handles the end of the input, which also ends the input of all streams. Responses to a client
/// that have arrived completely are still sent.
pub(crate) fn ended<D: Driver>(conns: &mut Connections<D>, key: Key) -> Http2Step {
    match find_carrier(conns, key) {
        Some(carrier) if carrier.listener().is_none() => {
            fail_streams(conns, key, Errno::PIPE);
            Http2Step::Close
        }
        Some(carrier) if !carrier.streams.is_empty() => {
            let streams: Vec<Key> = carrier.streams.iter().map(|stream| stream.1).collect();
            streams::input_ended(conns, &streams);
            Http2Step::Continue
        }
        _ => end(conns, key),
    }
}

/// Sends what is queued, and then gives the other end a moment to close the connection, so that it
/// receives everything.
fn end<D: Driver>(conns: &mut Connections<D>, key: Key) -> Http2Step {
    if find_carrier(conns, key)
        .is_some_and(|carrier| carrier.listener().is_none() && !carrier.is_ready())
    {
        return Http2Step::Close;
    }
    let flushed = conns.is_flushed(key);
    if flushed && conns.has_ended(key) {
        return Http2Step::Close;
    }
    if let Some(carrier) = find_carrier(conns, key) {
        carrier.waits_for = Awaited::End;
        let wait = carrier.options.farewell(flushed);
        conns.finish(key);
        conns.set_deadline(key, wait);
    }
    Http2Step::Continue
}

/// Reports to all streams of a carrier that the other end is gone.
pub(crate) fn fail_streams<D: Driver>(conns: &mut Connections<D>, key: Key, error: Errno) {
    if let Some(carrier) = find_carrier(conns, key) {
        let open = std::mem::take(&mut carrier.streams);
        let unopened = std::mem::take(&mut carrier.unopened);
        let mut streams: Vec<Key> = open.into_iter().map(|stream| stream.1).collect();
        // The failure of a connection counts only once, for the last request that was sent: that
        // may have caused it.
        let counted = streams.last().or(unopened.last()).copied();
        streams.extend(unopened);
        for stream in streams {
            if counted != Some(stream) {
                streams::ignore_failure(conns, stream);
            }
            streams::fail(conns, stream, error);
        }
    }
}

/// Returns how many bytes may wait for a stream of this carrier.
pub(super) fn held_max<D>(conns: &Connections<D>, carrier: Key) -> usize {
    match conns.conns.find(carrier).map(|conn| &conn.role) {
        Some(Role::Http2(carrier)) => carrier.held_max(),
        Some(Role::Quic(QuicRole::Session(carrier))) => {
            HELD_MAX.min(SHARED_MAX / carrier.stream_count().max(1))
        }
        _ => HELD_MAX,
    }
}

/// Whether requests can be sent over this carrier.
pub(crate) fn is_connected<D>(conns: &Connections<D>, carrier: Key) -> bool {
    match conns.conns.find(carrier).map(|conn| &conn.role) {
        Some(Role::Http2(carrier)) => carrier.is_ready(),
        _ => false,
    }
}
