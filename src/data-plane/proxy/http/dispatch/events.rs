//! Events of the connections of an exchange, and what follows from them.
//!
//! [`Exchange::on_event`](crate::exchange::Exchange::on_event) decides, and this module carries out
//! the action that it returns.

use std::time::Duration;

use rustix::io::Errno;
use weir_balance::backends::restart::accepted;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_http::RefusalReason;
use weir_runtime::driver::Driver;

use super::{Dispatcher, restart};
use crate::exchange::{
    Action, ClientBytes, Event, Exchange, Phase, RefusalCause, ResponseEnd, Silence, failure_of,
};
use crate::http::Http;
use crate::http::client::{request_progress, resume_client};
use crate::http::grpc::end_call;
use crate::http::reply::Reply;
use crate::http::route::{authentication, reroute};
use crate::parts::Parts;
use crate::transport::{ExchangeId, Next, Roles, SendQueue, is_refusal, tls};

/// Passes an event to an exchange, and carries out the action that it returns.
pub(crate) fn on_event<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    id: ExchangeId,
    event: Event,
) {
    if let Some(exchange) = http.exchanges.at(id) {
        let action = exchange.on_event(event);
        carry_out(http, parts, id, event, action, SendQueue::default());
    }
}

/// Carries out the action that followed an event. `unsent` is the part of the request that was
/// not sent. Returns false if the action was to replace the backend, and there is no other one.
#[cold]
pub(crate) fn carry_out<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    id: ExchangeId,
    event: Event,
    action: Action,
    unsent: SendQueue,
) -> bool {
    let now = parts.conns.clock.now;
    let Some(exchange) = http.exchanges.at(id) else {
        parts.conns.give_back_all(unsent);
        return true;
    };
    if event.counts_for_backend(action)
        && let Some(group) = exchange.placement().group()
        && let Some(attempt) = &exchange.placement().attempt
    {
        event.count(group, attempt, parts.worker, now.micros);
    }
    if let Some(result) = action.result() {
        parts.record_result(exchange, result);
    }
    if let Some((fault, reason)) = failure_of(exchange, event, action) {
        let failures = &mut parts.upstreams.failures;
        failures.add_attempt(exchange.placement(), fault, reason);
    }
    match action {
        Action::Retry(next, _) => {
            let retried = http
                .dispatcher
                .retry(parts, exchange, next, event.fault(), unsent);
            match retried {
                Ok(()) => reroute::follow_table(http, parts, id),
                Err(fault) => http.respond(parts, id, Reply::from(fault)),
            }
            return true;
        }
        Action::Replace(result) => {
            return http.dispatcher.replace(parts, exchange, event, result);
        }
        Action::Continue => {}
        Action::Hedge => Dispatcher::hedge(parts, exchange),
        Action::DropAttempt(_) => {
            let ended = exchange.attempts_mut().drop_selected(parts.worker);
            let left = exchange.attempts().time_left(now.micros);
            parts.conns.set_deadline(exchange.client(), left);
            if let Some(ended) = ended {
                parts.upstreams.close(&mut parts.conns, ended);
            }
        }
        Action::FailConnection => {
            if let Some(upstream) = exchange.upstream() {
                upstream_failed(http, parts, upstream, Errno::TIMEDOUT);
            }
        }
        Action::Respond(fault, _) => http.respond(parts, id, Reply::from(fault)),
        Action::Abort(fault, _) if end_call(parts, exchange, fault) => {}
        Action::Abort(fault, _) => http.abort(parts, id, fault),
    }
    parts.conns.give_back_all(unsent);
    true
}

/// Handles the deadline of a client that has an exchange.
pub(crate) fn exchange_due<D: Driver>(http: &mut Http, parts: &mut Parts<D>, id: ExchangeId) {
    let Some(exchange) = http.exchanges.at(id) else {
        return;
    };
    if exchange.is_queued() {
        return wait_due(http, parts, id);
    }
    let (client, upstream) = (exchange.client(), exchange.upstream());
    let conns = &mut parts.conns;
    let client_takes = conns.has_taken_bytes(client);
    if upstream.is_some_and(|upstream| conns.has_taken_bytes(upstream)) || client_takes {
        return conns.extend_deadline(client, exchange.client_timeout());
    }
    let mut silence = Silence {
        client_busy: conns.is_sending(client),
        ..Silence::default()
    };
    if let Some(upstream) = upstream {
        silence.upstream_busy = !conns.is_flushed(upstream);
        silence.connecting = !conns.is_connected(upstream);
        silence.answering = conns
            .upstream(upstream)
            .is_some_and(|it| !it.stash.is_empty());
    }
    let event = Event::TimedOut(silence);
    let action = exchange.on_event(event);
    if !carry_out(http, parts, id, event, action, SendQueue::default())
        && let Some(exchange) = http.exchanges.at(id)
    {
        let action = exchange.give_up_late_backend();
        carry_out(http, parts, id, event, action, SendQueue::default());
    }
}

/// Handles the deadline of a waiting request: it waits on, by the latest table, or has waited long
/// enough.
fn wait_due<D: Driver>(http: &mut Http, parts: &mut Parts<D>, id: ExchangeId) {
    if let Some(exchange) = http.exchanges.at(id)
        && exchange.ticket().is_none()
    {
        let client = exchange.client();
        return authentication::give_up(http, parts, client);
    }
    reroute::follow_table(http, parts, id);
    let exchange = http.exchanges.find(id);
    let Some(exchange) = exchange.filter(|exchange| exchange.ticket().is_some()) else {
        return;
    };
    if exchange.attempts().pause().is_some() {
        return restart::due(http, parts, id);
    }
    let Phase::Queued(waiting) = exchange.phase() else {
        return;
    };
    match waiting.end.next_check(parts.conns.clock.now.micros) {
        Some(wait) => parts.conns.set_deadline(exchange.client(), wait),
        None => on_event(http, parts, id, Event::TimedOut(Silence::default())),
    }
}

/// Returns the time until the next hedge is due, at most `most`.
pub(crate) fn time_to_next_hedge(http: &mut Http, now_micros: u64, most: Duration) -> Duration {
    while let Some((due, id)) = http.dispatcher.next_hedge() {
        if http
            .exchanges
            .find(id)
            .is_some_and(|it| it.awaits_hedge(due))
        {
            return most.min(Duration::from_micros(due.saturating_sub(now_micros)));
        }
        http.dispatcher.remove_hedge();
    }
    most
}

/// Sends the hedges that are due.
pub(crate) fn send_hedges<D: Driver>(http: &mut Http, parts: &mut Parts<D>) {
    while let Some((due, id)) = http.dispatcher.next_hedge()
        && due <= parts.conns.clock.now.micros
    {
        http.dispatcher.remove_hedge();
        if let Some(exchange) = http
            .exchanges
            .find(id)
            .filter(|exchange| exchange.awaits_hedge(due))
            && let Some(upstream) = exchange.upstream()
        {
            exchange.attempts_mut().forget_planned_hedge();
            let answering = parts.conns.has_failed(upstream)
                || parts
                    .conns
                    .upstream(upstream)
                    .is_none_or(|it| !it.stash.is_empty());
            on_event(http, parts, id, Event::HedgeDue { answering });
        }
    }
}

/// Records that the connection of an attempt is established.
#[cold]
pub(crate) fn upstream_connected<D: Driver>(http: &mut Http, parts: &mut Parts<D>, key: Key) {
    let Some(upstream) = parts.conns.upstream(key) else {
        return;
    };
    if let Some(stats) = parts.upstreams.stats(upstream.slot)
        && !upstream.is_stream
    {
        stats.connects.inc();
    }
    let Some(exchange) = upstream.exchange.and_then(|id| http.exchanges.at(id)) else {
        return;
    };
    exchange.attempts_mut().select(key);
    exchange
        .attempts_mut()
        .connected(parts.conns.clock.now.micros);
    if let (Some(group), Some(attempt)) =
        (exchange.placement().group(), &exchange.placement().attempt)
    {
        accepted(group, attempt.backend);
    }
}

/// Continues with a request after everything queued for its backend has been sent.
#[inline]
pub(crate) fn upstream_flushed<D: Driver>(http: &mut Http, parts: &mut Parts<D>, key: Key) {
    let id = parts.conns.upstream(key).and_then(|it| it.exchange);
    let Some(exchange) = id.and_then(|id| http.exchanges.at(id)) else {
        return;
    };
    if unlikely(exchange.request().is_buffered()) {
        continue_buffered(parts, exchange);
    } else if unlikely(parts.conns.is_paused(exchange.client())) {
        resume_client(parts, exchange.client());
    }
}

#[cold]
fn continue_buffered<D: Driver>(parts: &mut Parts<D>, exchange: &mut Exchange) {
    request_progress(parts, exchange);
}

/// Handles the end of a backend's input.
pub(crate) fn upstream_ended<D: Driver>(http: &mut Http, parts: &mut Parts<D>, key: Key) {
    let Some(exchange) = parts
        .conns
        .upstream(key)
        .and_then(|upstream| upstream.exchange)
        .and_then(|id| http.exchanges.at(id))
    else {
        return parts.upstreams.close(&mut parts.conns, key);
    };
    let id = exchange.id();
    if !matches!(exchange.phase(), Phase::Relaying) {
        return upstream_failed(http, parts, key, Errno::PIPE);
    }
    if exchange.response().body().is_until_close()
        && tls::lacks_close(&parts.conns, key)
        && !exchange
            .placement()
            .group()
            .is_some_and(|group| group.legacy_responses)
    {
        exchange.set_refusal(RefusalCause::Response(RefusalReason::NoCloseNotify));
        return on_event(http, parts, id, Event::BrokeOff(Fault::UpstreamBadResponse));
    }
    let mut last = Vec::new();
    let is_complete = exchange.response_mut().end(&mut last).is_ok();
    exchange.send_to_client(&mut parts.conns, parts.worker, ClientBytes::Bytes(&last));
    if is_complete {
        http.response_progress(parts, id, key, ResponseEnd::Unclean)
    } else {
        on_event(http, parts, id, Event::BrokeOff(Fault::UpstreamAborted))
    }
}

/// Handles a failed send to a backend. If the backend had taken part of the request, a response
/// may still arrive (413, say), so only sending ends; otherwise the connection failed.
pub(crate) fn upstream_send_failed<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    key: Key,
    error: Errno,
) {
    let has_ended = parts.conns.has_ended(key);
    let Some(upstream) = parts.conns.upstream(key) else {
        return;
    };
    let (Some(id), false, false) = (upstream.exchange, upstream.untouched, has_ended) else {
        return upstream_failed(http, parts, key, error);
    };
    let unsent = parts.conns.stop_sending(key);
    parts.conns.give_back_all(unsent);
    if let Some(exchange) = http.exchanges.at(id) {
        exchange.request_mut().discard();
        parts.conns.cancel_transfer(exchange.client());
        resume_client(parts, exchange.client());
    }
}

/// Handles a failed connection to a backend.
pub(crate) fn upstream_failed<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    key: Key,
    error: Errno,
) {
    let Some(upstream) = parts.conns.upstream(key) else {
        return;
    };
    if upstream.exchange.is_none() {
        parts.upstreams.close(&mut parts.conns, key);
    } else if let Next::Failed(error) = parts.conns.fail(key, error) {
        upstream_lost(http, parts, key, error);
    }
}

/// Handles the last completion of a failed connection to a backend: only now is it known how
/// much of the request the kernel has taken.
#[cold]
pub(crate) fn upstream_lost<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    key: Key,
    error: Errno,
) {
    let is_established = parts.conns.is_established(key);
    let unsent = parts.conns.stop_sending(key);
    let Some(upstream) = parts.conns.upstream(key) else {
        return parts.conns.give_back_all(unsent);
    };
    let mut event = Event::AttemptFailed(upstream.failure(error, is_established));
    let Some(exchange) = upstream.exchange.and_then(|id| http.exchanges.at(id)) else {
        parts.conns.give_back_all(unsent);
        return parts.upstreams.close(&mut parts.conns, key);
    };
    exchange.attempts_mut().select(key);
    if let Some(backend) = exchange.placement().backend()
        && !is_established
        && is_refusal(error)
    {
        let now = parts.conns.clock.now.unix_micros();
        backend.standing.begin_refusing(now);
    }
    let now = parts.conns.clock.now.micros;
    if is_established
        && exchange
            .info()
            .grpc
            .is_some_and(|call| call.has_expired(now))
    {
        // Backends know the deadline, too, and may reset the stream when it has passed.
        event = Event::Expired;
    }
    let (id, action) = (exchange.id(), exchange.on_event(event));
    carry_out(http, parts, id, event, action, unsent);
}

/// Handles the expired deadline of a connection to a backend: it took too long to be
/// established, or was idle for too long. An HTTP/2 stream has a deadline only if its gRPC call
/// has one.
pub(crate) fn upstream_due<D: Driver>(http: &mut Http, parts: &mut Parts<D>, key: Key) {
    let upstream = parts.conns.upstream(key);
    match upstream.map(|it| (it.exchange, it.is_stream)) {
        Some((Some(id), true)) => on_event(http, parts, id, Event::Expired),
        Some((Some(_), false)) if parts.conns.is_connected(key) => {}
        _ => upstream_failed(http, parts, key, Errno::TIMEDOUT),
    }
}
