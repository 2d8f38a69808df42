//! Which side of an exchange may be read, and which timeout runs.
//!
//! [`flow`] derives both from the state of the exchange and of its two connections, and changes
//! nothing. A feature that has to hold up one side adds a condition here.
//!
//! **A side is read unless its bytes would have nowhere to go.** Only a connection that is read
//! shows that its other end has left.
//!
//! **One timeout runs at a time**, as the deadline of the client's connection. It starts again only
//! with the [`Progress`] that it waits for. So neither pipelined requests nor a head that arrives
//! byte by byte can keep an exchange alive. Only the connect timeout of an attempt and the deadline
//! of a gRPC call run beside it.

use weir_balance::backends::restart::PROBE_INTERVAL;
use weir_base::cold::unlikely;
use weir_base::slab::Key;
use weir_base::time::ticks::{TICK_MILLIS, Timeout, ticks};
use weir_runtime::driver::Driver;

use super::limits::{AUTHENTICATION_WAIT, PIPELINED_BYTES_MAX};
use super::{Exchange, Phase};
use crate::transport::Connections;
use crate::transport::link::{LinkState, ReadMode};

/// The required behavior of an exchange's connections until its next event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Flow {
    pub(crate) client: ReadMode,
    /// Applies to the selected attempt, if there is one.
    pub(crate) upstream: ReadMode,
    pub(crate) deadline: Deadline,
}

/// The connections of an exchange.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Links {
    pub(crate) client: LinkState,
    /// The connection of the selected attempt.
    pub(crate) upstream: Option<LinkState>,
    /// True if the backlog of the client may grow (`response_buffering`).
    pub(crate) backlog_has_room: bool,
}

impl Links {
    /// Looks up the connections of an exchange, without asking a backlog for room.
    #[inline(always)]
    pub(crate) fn look_up<D: Driver>(conns: &Connections<D>, exchange: &Exchange) -> Option<Links> {
        Some(Links {
            client: LinkState::look_up(conns, exchange.client)?,
            upstream: exchange
                .upstream()
                .and_then(|upstream| LinkState::look_up(conns, upstream)),
            backlog_has_room: false,
        })
    }

    /// Whether the client has to wait until the backend takes more of the request.
    fn is_upload_blocked(&self) -> bool {
        self.upstream
            .is_some_and(|upstream| upstream.is_congested || self.client.is_in_pipe)
    }
}

/// The progress made by an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// Nothing that a timeout waits for.
    Nothing,
    /// Bytes of the request have arrived, or a buffered request was sent on.
    Request,
    /// The backend has taken what was queued for it while the client was paused.
    Drained,
    /// The request was given to a backend, has begun to wait for one, or is to wait on.
    Dispatched,
    /// One of two attempts has ended.
    AttemptDropped,
    /// Bytes of a response have arrived or left its backlog, or weir has written it.
    Response,
    /// Content of the response has had its turn at the compressor.
    Compressed,
    /// The deadline has passed, but the kernel shows that a peer still takes bytes.
    Acknowledged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deadline {
    Keep,
    Restart(TimeoutKind),
    /// A slow peer gets the rest of its time to take further bytes ([`time_for_slow_peer`]).
    Extend,
}

/// The kind of timeout that applies to a waiting exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeoutKind {
    /// More of the request (`timeouts.body`).
    Body,
    /// More of the request, or a backend that has to take it, whichever has less time. Which side
    /// holds up the upload is decided when this has passed.
    Upload,
    /// The result of an authentication, which a new table has demanded of a waiting request.
    Authentication,
    /// The end of `queue.timeout` or `hold_timeout`, or the next look for a new table.
    Queue,
    /// The end of `queue.restart_timeout`, or the next try whether a backend is back.
    Probe,
    /// The head of the response (`per_try_timeout`, or else `timeouts.response`).
    ResponseHead,
    /// The same, counted from when the remaining attempt was sent.
    RestOfResponseHead,
    /// More of the response (`timeouts.response`).
    Response,
    /// The client, which has to read the rest of the response (`timeouts.body`).
    ClientRead,
}

/// Decides how the connections of an exchange are read, and what happens to its deadline.
#[inline(always)]
pub(crate) fn flow(exchange: &Exchange, links: &Links, progress: Progress) -> Flow {
    Flow {
        client: client_mode(exchange, links),
        upstream: upstream_mode(exchange, links, progress),
        deadline: deadline(exchange, links, progress),
    }
}

#[inline(always)]
fn client_mode(exchange: &Exchange, links: &Links) -> ReadMode {
    let request = &exchange.request;
    let client = links.client;
    let upstream = if request.is_discarded() {
        None
    } else {
        links.upstream
    };
    if unlikely(client.is_in_pipe) && upstream.is_some() {
        // Even the last bytes of a complete request would be lost with the pipe.
        return ReadMode::Splice;
    }
    if exchange.has_request() {
        return pause_if(client.pipelined_bytes > PIPELINED_BYTES_MAX);
    }
    match (&exchange.phase, request.buffered(), upstream) {
        (Phase::Buffering, Some(buffered), _) => pause_if(buffered.waits_for_file()),
        // So a waiting request needs at most the memory of one receive.
        (Phase::Queued(_), ..) => ReadMode::Pause,
        // The rest of the body follows when the backend has got the part that was buffered.
        (_, Some(_), _) => ReadMode::Pause,
        // The rest is dropped. A client may not read its response before it has sent everything.
        (_, None, None) => ReadMode::Receive,
        (_, None, Some(upstream)) if splices(client, upstream, request.permits_splice()) => {
            ReadMode::Splice
        }
        (_, None, Some(upstream)) => pause_if(is_behind(upstream, client)),
    }
}

#[inline(always)]
fn upstream_mode(exchange: &Exchange, links: &Links, progress: Progress) -> ReadMode {
    let response = &exchange.response;
    let client = links.client;
    // Data for a client that has disconnected is dropped immediately.
    if exchange.is_detached() {
        return ReadMode::Receive;
    }
    let Some(upstream) = links.upstream else {
        return ReadMode::Receive;
    };
    if exchange.is_awaiting() {
        // Interim responses can fill the queue of a client that does not read.
        pause_if(is_behind(client, upstream))
    } else if response.is_full() {
        ReadMode::Pause
    } else if client.has_backlog && links.backlog_has_room {
        ReadMode::Receive
    } else if !client.has_backlog && splices(upstream, client, response.permits_splice()) {
        ReadMode::Splice
    } else if progress == Progress::Compressed {
        // The backend may have waited for the compressor only, which has just queued its output.
        pause_if(client.is_congested)
    } else {
        pause_if(is_behind(client, upstream))
    }
}

/// Whether a body moves by splice. Once it does, it stays so to its end. A splice does not end a
/// pause: if it had to be given up, one more block would be received each time.
#[inline]
fn splices(source: LinkState, target: LinkState, is_permitted: bool) -> bool {
    let is_possible = is_permitted && source.can_splice && target.can_splice;
    match source.reading {
        ReadMode::Pause => is_possible && target.is_flushed,
        ReadMode::Receive => is_possible,
        ReadMode::Splice => true,
    }
}

/// Whether `source` has to wait for `target`. Once it is paused, it waits until all that is queued
/// has been sent. So it is not resumed for every block, and a request that is rejected by one
/// backend after the other does not grow with each attempt.
#[inline]
fn is_behind(target: LinkState, source: LinkState) -> bool {
    target.is_congested || source.reading == ReadMode::Pause && !target.is_flushed
}

#[inline]
fn pause_if(must_wait: bool) -> ReadMode {
    if unlikely(must_wait) {
        ReadMode::Pause
    } else {
        ReadMode::Receive
    }
}

#[inline(always)]
fn deadline(exchange: &Exchange, links: &Links, progress: Progress) -> Deadline {
    let is_uploading = !exchange.has_request() || links.client.is_in_pipe;
    let kind = match (&exchange.phase, progress) {
        (_, Progress::Nothing | Progress::Compressed) => return Deadline::Keep,
        (_, Progress::Acknowledged) => return Deadline::Extend,
        (Phase::Relaying, Progress::Drained) if is_uploading => TimeoutKind::Body,
        (_, Progress::Drained) => return Deadline::Keep,
        (Phase::Buffering, Progress::Request) => TimeoutKind::Body,
        (Phase::Buffering, _) => return Deadline::Keep,
        (Phase::Queued(_) | Phase::Done, Progress::Request) => return Deadline::Keep,
        (Phase::Queued(_), _) if exchange.placement().waits_for_key() => TimeoutKind::Queue,
        (Phase::Queued(waiting), _) if waiting.ticket.is_none() => TimeoutKind::Authentication,
        (Phase::Queued(_), _) if exchange.attempts.pause().is_some() => TimeoutKind::Probe,
        (Phase::Queued(_), _) => TimeoutKind::Queue,
        (Phase::Awaiting, _) if is_uploading => TimeoutKind::Upload,
        (Phase::Awaiting, Progress::AttemptDropped) => TimeoutKind::RestOfResponseHead,
        (Phase::Awaiting, _) => TimeoutKind::ResponseHead,
        // While both bodies are in flight, the side that was active last is expected to continue.
        (Phase::Relaying, Progress::Request) if is_uploading && !links.is_upload_blocked() => {
            TimeoutKind::Body
        }
        (Phase::Relaying, _) if exchange.upstream().is_some() => TimeoutKind::Response,
        (Phase::Relaying | Phase::Done, _) => TimeoutKind::ClientRead,
    };
    Deadline::Restart(kind)
}

/// Returns for how many more ticks an exchange whose deadline has passed waits for a peer that has
/// taken bytes in the meantime. Each side has its own timeout, counted from its last progress.
#[cold]
pub(crate) fn time_for_slow_peer<D: Driver>(
    conns: &Connections<D>,
    exchange: &Exchange,
) -> Option<u64> {
    let now = conns.clock.now.micros;
    let client = exchange.client;
    // An earlier response that the client has yet to read does not delay this one.
    let waits_for_client = if exchange.is_awaiting() {
        conns.is_sending(client)
    } else {
        conns.has_undelivered_bytes(client)
    };
    let mut for_client = if waits_for_client {
        conns.time_to_take_bytes(client, TimeoutKind::ClientRead.ticks(exchange, now))
    } else {
        None
    };
    // A backend that is silent of its own accord times out soon after the client has caught up.
    let link = exchange
        .upstream()
        .and_then(|key| LinkState::look_up(conns, key));
    if link.is_some_and(|link| link.reading != ReadMode::Pause && !link.is_in_pipe) {
        for_client = for_client.map(|left| left.min(TimeoutKind::Response.ticks(exchange, now)));
    }
    let for_backend = exchange.upstream().and_then(|upstream| {
        let kind = match exchange.phase {
            // A hedge began later than the attempt whose time is up.
            Phase::Awaiting if exchange.attempts.is_hedged() => return None,
            Phase::Awaiting if exchange.has_request() => TimeoutKind::ResponseHead,
            Phase::Awaiting => {
                // The other side may be the one that holds it up by then.
                let longest = TimeoutKind::Upload.ticks(exchange, now);
                return time_for_upload(conns, exchange, upstream).map(|left| left.min(longest));
            }
            _ => TimeoutKind::Response,
        };
        let waits_for_body = !exchange.has_request() && !conns.has_undelivered_bytes(upstream);
        if waits_for_body {
            return None;
        }
        conns.time_to_take_bytes(upstream, kind.ticks(exchange, now))
    });
    for_client.max(for_backend)
}

/// Returns how many ticks remain for the side that holds up an incomplete request.
fn time_for_upload<D: Driver>(
    conns: &Connections<D>,
    exchange: &Exchange,
    upstream: Key,
) -> Option<u64> {
    let now = conns.clock.now.micros;
    if conns.is_established(upstream) && conns.has_undelivered_bytes(upstream) {
        return conns.time_to_take_bytes(upstream, TimeoutKind::Response.ticks(exchange, now));
    }
    let timeout = TimeoutKind::Body.ticks(exchange, now);
    let sent = exchange.placement().attempt()?.sent_micros;
    let silence = now.saturating_sub(exchange.summary.times.uploaded.max(sent));
    let left = timeout
        .checked_sub(silence / (TICK_MILLIS * 1000))
        .filter(|left| *left > 1);
    // The client may have been paused until the backend took its last bytes.
    left.max(conns.time_to_take_bytes(upstream, timeout))
}

impl TimeoutKind {
    /// Returns how many ticks from now an exchange may wait.
    #[inline(always)]
    pub(crate) fn ticks(self, exchange: &Exchange, now_micros: u64) -> u64 {
        let placement = exchange.placement();
        match self {
            TimeoutKind::Body | TimeoutKind::ClientRead => body_ticks(exchange),
            TimeoutKind::Upload => {
                let response = placement.response_timeout().map_or(0, Timeout::ticks);
                body_ticks(exchange).min(response)
            }
            TimeoutKind::Authentication => ticks(AUTHENTICATION_WAIT),
            TimeoutKind::Queue => exchange
                .waiting()
                .map_or(0, |waiting| waiting.end.first_check(now_micros)),
            TimeoutKind::Probe => ticks(exchange.pause_left(now_micros).min(PROBE_INTERVAL)),
            TimeoutKind::ResponseHead => placement.attempt_timeout().map_or(0, Timeout::ticks),
            TimeoutKind::RestOfResponseHead => exchange.attempts.time_left(now_micros),
            TimeoutKind::Response => placement.response_timeout().map_or(0, Timeout::ticks),
        }
    }
}

#[inline(always)]
fn body_ticks(exchange: &Exchange) -> u64 {
    exchange.listener().map_or(0, |listener| {
        listener.body_timeout(exchange.info.route).ticks()
    })
}

#[cfg(test)]
mod tests;
