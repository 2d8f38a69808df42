//! Passes a request on when a backend of a stateful rule responds with 421 and `Weir-Group`.
//!
//! The backend promises that it has done nothing, so any method is sent again, and this is neither
//! a failure nor a retry. The request is routed again as a whole: the other group has its own rules
//! for the head, and the key may be held by now.
//!
//! Bodies are buffered for this. Keeping the blocks that were sent was rejected, because a backend
//! usually responds to the head alone, while the kernel still has some of them.

use weir_balance::backends::availability::ExchangeResult;
use weir_balance::route::shard::stateful::parse_redirect;
use weir_base::fault::Fault;
use weir_base::time::micros;
use weir_http::{Framing, ResponseHead};
use weir_runtime::driver::Driver;

use super::head::settle;
use crate::context::WorkerContext;
use crate::exchange::{Event, Exchange, RejectionCause};
use crate::http::reply::Reply;
use crate::http::route::reroute;
use crate::http::step::Step;
use crate::transport::{Roles, SendQueue};

const MISDIRECTED: u16 = 421;

/// Returns `None` if the response is no redirect. `received` is the number of its bytes at hand.
#[cold]
pub(super) fn follow<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
    head: &ResponseHead<'_, '_>,
    received: usize,
) -> Option<Step> {
    if head.status() != MISDIRECTED {
        return None;
    }
    let Some(value) = head.field("weir-group") else {
        // The backend disowns the key without knowing where it is.
        cx.stateful
            .redirect(exchange.stateful_key_mut()?, None, None);
        return None;
    };
    let (name, max_age) = parse_redirect(value).unwrap_or_default();
    let now = cx.conns.clock.now.micros;
    let placement = exchange.placement();
    let owner = placement.stateful()?.listed_group(placement.table(), name);
    let until = (!max_age.is_zero()).then(|| now + micros(max_age));
    let is_permitted = cx
        .stateful
        .redirect(exchange.stateful_key_mut()?, owner, until);
    let is_kept = exchange
        .request()
        .can_rewind(cx.conns.is_flushed(exchange.upstream()?));
    end_attempt(cx, exchange, head, received);
    if !is_permitted {
        let reason = match owner {
            Some(_) => "the groups pass the request on too often",
            None => "Weir-Group is not listed in redirect_to",
        };
        return Some(Step::respond(Reply {
            detail: reason.into(),
            rejection: Some(RejectionCause::Other(reason)),
            ..Reply::from(Fault::UpstreamBadResponse)
        }));
    }
    if !is_kept {
        return Some(Step::respond(Fault::KeyMoving));
    }
    cx.conns.stats.stateful.redirects.inc();
    reroute::suspend(exchange, now);
    exchange.replay_request(&mut cx.conns, SendQueue::default());
    Some(Step::Reroute)
}

/// Ends the attempt as a success, and keeps its connection if nothing is left on it.
fn end_attempt<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
    head: &ResponseHead<'_, '_>,
    received: usize,
) {
    let now = cx.conns.clock.now;
    settle(cx, exchange);
    exchange.attempts_mut().forget_planned_hedge();
    exchange.backend_responded(200, now);
    cx.record_result(exchange, ExchangeResult::Responded);
    if let Some((group, attempt)) = exchange.placement().attempt_in_group() {
        Event::Responded {
            status: MISDIRECTED,
        }
        .count(group, attempt, cx.worker, now.micros);
        let took = now.micros.saturating_sub(attempt.sent_micros);
        attempt.guard.completed(group, took, now.unix_micros());
    }
    let body_bytes = (received - head.head_len()) as u64;
    let is_reusable = head.framing(exchange.info().method) == Framing::Length(body_bytes)
        && exchange.has_request()
        // The backend has no reason to read a body, and could take it for the next request.
        && !exchange.request().is_buffered()
        && exchange.request().body().bytes() == 0
        && !exchange.info().authenticates
        && !cx.listeners.is_draining();
    if let Some(upstream) = exchange.upstream().and_then(|key| cx.conns.upstream(key)) {
        upstream.keeps_alive = head.keeps_alive();
    }
    let attempts = exchange.attempts_mut();
    attempts.finish(&mut cx.upstreams, &mut cx.conns, is_reusable);
    attempts.leave_group();
}
