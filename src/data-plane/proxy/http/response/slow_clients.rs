//! Responses that are taken from their backend faster than their client reads them
//! (`response_buffering`).
//!
//! Every response begins as if there were no buffering: it is spliced if it can be, and its backend
//! is paused when the client falls behind. If it waits for its client [`PATIENCE_MICROS`] later,
//! the client's queue gets a backlog (`transport/backlog.rs`), and the backend is read again. So
//! fast clients cost no copy, and nothing is ever delayed.
//!
//! A response of known length is buffered only from the point where the rest fits. Its backend
//! would be free no earlier otherwise, and a large download stays spliced.

use std::collections::VecDeque;
use std::time::Duration;

use weir_balance::backends::availability::ClientMark;
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;

use crate::exchange::{Exchange, Exchanges, Phase};
use crate::http::Http;
use crate::parts::Parts;
use crate::transport::spool::BodyBuffer;
use crate::transport::{Connections, ExchangeId, HELD_MAX, Roles, backlog};

/// Time for which a backend may have to wait for a client. A client in the same data centre reads
/// several megabytes in it.
const PATIENCE_MICROS: u64 = 10_000;

/// The responses whose clients may turn out to be slow, with the times at which that is checked, in
/// microseconds. An exchange has one entry at most.
#[derive(Default)]
pub(crate) struct SlowClientChecks(VecDeque<(u64, ExchangeId)>);

impl SlowClientChecks {
    /// Plans a check for a response that may have to wait for its client.
    #[cold]
    pub(crate) fn plan<D: Driver>(&mut self, conns: &Connections<D>, exchange: &mut Exchange) {
        if !exchange.response().has_client_check() && limit_of(conns, exchange).is_some() {
            exchange.response_mut().set_client_check(true);
            let due = conns.clock.now.micros + PATIENCE_MICROS;
            self.0.push_back((due, exchange.id()));
        }
    }

    /// Reports whether the backend of a response must pause, because many bytes are queued for its
    /// client and no more can be buffered.
    #[inline]
    pub(crate) fn must_pause<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        exchange: &mut Exchange,
    ) -> bool {
        if !conns.is_congested(exchange.client()) {
            false
        } else if backlog::exists(conns, exchange.client()) {
            !may_grow(conns, exchange)
        } else {
            self.plan(conns, exchange);
            true
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the time until the next check is due, at most `most`.
    #[inline]
    pub(crate) fn time_to_next(
        &mut self,
        exchanges: &mut Exchanges,
        now_micros: u64,
        most: Duration,
    ) -> Duration {
        while let Some(&(due, id)) = self.0.front() {
            if exchanges.find(id).is_some() {
                return most.min(Duration::from_micros(due.saturating_sub(now_micros)));
            }
            self.0.pop_front();
        }
        most
    }
}

/// Returns how many bytes of a response may wait for its client; `None` if it is not buffered, or
/// not yet.
fn limit_of<D: Driver>(conns: &Connections<D>, exchange: &Exchange) -> Option<u64> {
    // The streams of an HTTP/2 connection share the limit.
    let limit = configured_limit(exchange)? / backlog::sharers(conns, exchange.client());
    let fits = exchange
        .response()
        .bytes_left()
        .is_none_or(|rest| rest <= limit);
    (fits && limit > HELD_MAX as u64 && exchange.info().grpc.is_none()).then_some(limit)
}

fn configured_limit(exchange: &Exchange) -> Option<u64> {
    let route = exchange.matched_route();
    let of_group = exchange.placement().group()?.config.response_buffering;
    let limit = route.and_then(|route| route.response_buffering);
    Some(limit.unwrap_or(of_group).0?.0)
}

/// Begins to buffer the responses that still wait for their clients when their check is due.
#[cold]
pub(crate) fn check_clients<D: Driver>(http: &mut Http, parts: &mut Parts<D>) {
    while let Some(&(due, id)) = http.slow_clients.0.front()
        && due <= parts.conns.clock.now.micros
    {
        http.slow_clients.0.pop_front();
        let Some(exchange) = http.exchanges.find(id) else {
            continue;
        };
        exchange.response_mut().set_client_check(false);
        let (client, conns) = (exchange.client(), &mut parts.conns);
        let (Some(upstream), Some(limit)) = (exchange.upstream(), configured_limit(exchange))
        else {
            continue;
        };
        if backlog::exists(conns, client) || !backlog::holds_up(conns, client, upstream) {
            continue;
        }
        if conns.interrupt_transfer(upstream, client).is_err() {
            http.abort(parts, id, Fault::Overload);
            continue;
        }
        let address = exchange
            .info()
            .named_client
            .or_else(|| conns.address(client));
        let body = BodyBuffer::new(client, ClientMark::from(address), limit);
        backlog::attach(conns, client, body);
        conns.resume_reading(upstream);
        let end = exchange.response().end_if_done(true);
        http.response_progress(parts, id, upstream, end);
    }
}

/// Continues after a client has taken a part of its backlog, or a job of its file has finished.
#[cold]
pub(crate) fn backlog_moved<D: Driver>(http: &mut Http, parts: &mut Parts<D>, client: Key) {
    let id = parts.conns.client(client).and_then(|it| it.exchange);
    let Some(exchange) = id.and_then(|id| http.exchanges.at(id)) else {
        return;
    };
    let conns = &mut parts.conns;
    match (exchange.phase(), exchange.upstream()) {
        (Phase::Relaying, Some(upstream)) => {
            conns.set_deadline(client, exchange.response_timeout());
            let is_held_up = exchange.response().is_full();
            if conns.is_paused(upstream) && !is_held_up && may_grow(conns, exchange) {
                conns.resume_reading(upstream);
            }
        }
        _ => conns.set_deadline(client, exchange.client_timeout()),
    }
}

#[cold]
fn may_grow<D: Driver>(conns: &mut Connections<D>, exchange: &Exchange) -> bool {
    let limit = limit_of(conns, exchange).unwrap_or(0);
    backlog::make_room(conns, exchange.client(), limit)
}
