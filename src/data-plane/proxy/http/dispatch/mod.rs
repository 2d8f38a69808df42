//! Selects a backend for a request, and selects again after a failure.
//!
//! [`Dispatcher::dispatch`] starts an attempt: the policy of the group chooses a backend, which
//! gets the request over an idle connection or a new one. If no backend can take it, the request
//! waits in a queue, or goes to the previous owner of its shard key.
//!
//! [`Exchange::on_event`] decides whether a request is sent again, and one of these does it:
//!
//! | function | when |
//! |---|---|
//! | `retry` | the attempt has failed |
//! | `replace` | the backend has failed or is late, and is kept if there is no other |
//! | `hedge` | the backend is slow, so another one gets a copy; the first response counts |
//!
//! **Requests wait in a bounded queue while every backend available to them is at a hard limit.**
//! All workers share the queue (`balance/backends/queue`). When capacity becomes free, the
//! worker of the next waiting request looks for a backend again. If no backend has capacity after
//! all, the request keeps waiting.
//!
//! The request is kept in the form in which it will be sent. Reading from a client whose request is
//! incomplete pauses meanwhile, so a waiting request needs at most the memory of one receive.

pub(crate) mod events;
pub(crate) mod held;
pub(crate) mod mirror;
pub(crate) mod restart;

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use weir_balance::backends::attempt::Attempt;
use weir_balance::backends::availability::{ClientMark, ExchangeResult};
use weir_balance::backends::limit::LimitReached;
use weir_balance::backends::queue::Wakeup;
use weir_balance::table::Reuse;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_runtime::driver::Driver;

use super::route::reroute;
use crate::context::WorkerContext;
use crate::exchange::detached::is_mirrored;
use crate::exchange::{DispatchReason, Event, Exchange, Fallback, NextAttempt};
use crate::transport::link::{LinkState, ReadMode};
use crate::transport::{ExchangeId, Roles, SendQueue};

/// Maximum number of hedges that one worker has planned at one time; further requests are not
/// hedged.
const PLANNED_MAX: usize = 64 * 1024;

/// Chooses backends for exchanges, and holds the planned hedges.
#[derive(Default)]
pub(crate) struct Dispatcher {
    /// The planned hedges by the time they are due, in microseconds. Exchanges that have been
    /// served meanwhile may still be included.
    hedges: BinaryHeap<Reverse<(u64, ExchangeId)>>,
}

impl Dispatcher {
    /// Starts an attempt at a backend, or queues the request if every backend is full.
    ///
    /// # Errors
    /// The fault to report if the request can neither be sent nor wait.
    #[inline(always)]
    pub(crate) fn dispatch<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        reason: DispatchReason,
    ) -> Result<(), Fault> {
        if reason == DispatchReason::NewRequest && cx.stateful.blocks(exchange.placement()) {
            return held::begin(cx, exchange);
        }
        let must_wait = reason == DispatchReason::NewRequest
            && exchange.placement().must_wait(true, cx.worker)
            && !restart::is_outage(exchange.placement(), cx.conns.clock.now);
        let started = if unlikely(must_wait) {
            Err(Fault::GroupFull)
        } else {
            self.start_attempt(cx, exchange, None)
        };
        match started {
            Ok(()) => Ok(()),
            Err(rejection) => self.fall_back(cx, exchange, reason, rejection),
        }
    }

    /// Queues a request for which no attempt could be started because of `rejection`, or sends it
    /// to the previous owner of its shard key.
    #[cold]
    fn fall_back<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        reason: DispatchReason,
        rejection: Fault,
    ) -> Result<(), Fault> {
        let mut queue_full = false;
        loop {
            match exchange.choose_fallback(reason, rejection, queue_full, cx.worker) {
                Fallback::Wait => match enqueue(cx, exchange) {
                    Ok(()) => return Ok(()),
                    Err(LimitReached) => queue_full = true,
                },
                Fallback::PreviousOwner => {
                    if self.start_attempt(cx, exchange, None).is_ok() {
                        return Ok(());
                    }
                }
                Fallback::None(fault) => {
                    return restart::begin(cx, exchange, reason, rejection, fault);
                }
            }
        }
    }

    /// Starts the next attempt of an exchange: `admitted` if there is one, else an attempt at the
    /// backend that the policy chooses.
    #[inline(always)]
    fn start_attempt<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        admitted: Option<Attempt>,
    ) -> Result<(), Fault> {
        let pooled = may_reuse(cx, exchange);
        let id = exchange.id();
        let client = exchange.client();
        let is_first = admitted.is_none() && !exchange.placement().attempts().has_failed();
        exchange.attempts_mut().start(
            &mut cx.upstreams,
            &mut cx.conns,
            id,
            client,
            pooled,
            admitted,
        )?;
        if let (Some(call), Some(upstream)) = (unlikely(exchange.info().grpc), exchange.upstream())
        {
            call.limit(&mut cx.conns, upstream);
        }
        if is_first
            && let Some(delay) = exchange.hedge_delay()
            && self.hedges.len() < PLANNED_MAX
        {
            let delay = u64::try_from(delay.as_micros()).unwrap_or(u64::MAX);
            let due = cx.conns.clock.now.micros.saturating_add(delay);
            exchange.attempts_mut().plan_hedge(due);
            self.hedges.push(Reverse((due, id)));
        }
        Ok(())
    }

    /// Handles a notification of free capacity for a waiting request: sends the request if a
    /// backend can take it now; otherwise the request keeps waiting. A probe has no `wakeup`.
    ///
    /// # Errors
    /// The fault to report if waiting does not help any more.
    pub(crate) fn capacity_freed<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        wakeup: Option<&Wakeup>,
    ) -> Result<(), Fault> {
        let started = if restart::may_try(cx, exchange) {
            self.start_attempt(cx, exchange, None)
        } else {
            Err(Fault::GroupFull)
        };
        match started {
            Err(fault) if restart::keeps_waiting(cx, exchange, fault) => {
                exchange.wait_again(wakeup)
            }
            Err(fault) => return Err(fault),
            Ok(()) => {
                let waited = exchange.end_wait(cx.conns.clock.now.micros);
                if let (Some(waited), Some(upstream)) = (waited, exchange.upstream()) {
                    if let Some(ticket) = waited.ticket {
                        ticket.served(cx.conns.clock.now.unix_micros());
                    }
                    cx.conns.send_bytes(upstream, &waited.bytes);
                }
            }
        }
        Ok(())
    }

    /// Finds a backend for a request that was routed again, and has no place in a queue.
    ///
    /// # Errors
    /// The fault to report if the request can neither be sent nor wait.
    pub(super) fn resume<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
    ) -> Result<(), Fault> {
        if cx.stateful.blocks(exchange.placement()) {
            return held::begin(cx, exchange);
        }
        let Some(waited) = exchange.end_wait(cx.conns.clock.now.micros) else {
            return Ok(());
        };
        match exchange.placement().attempts().failure() {
            Some((_, fault)) => {
                let reason = DispatchReason::AttemptFailed(fault);
                self.start_retry(cx, exchange, fault)
                    .or_else(|rejection| self.fall_back(cx, exchange, reason, rejection))?;
            }
            None => self.dispatch(cx, exchange, DispatchReason::NewRequest)?,
        }
        if let Some(waiting) = exchange.waiting_mut() {
            waiting.bytes = waited.bytes;
            // A move to another queue does not prolong the wait.
            waiting.end = waiting.end.min(waited.end);
        } else if let Some(upstream) = exchange.upstream() {
            cx.conns.send_bytes(upstream, &waited.bytes);
        }
        Ok(())
    }

    /// Returns the next planned hedge and the time it is due.
    #[inline]
    pub(super) fn next_hedge(&self) -> Option<(u64, ExchangeId)> {
        self.hedges.peek().map(|Reverse(next)| *next)
    }

    pub(super) fn remove_hedge(&mut self) {
        self.hedges.pop();
    }

    /// Sends a second copy of the request, if another healthy backend is available and the retry
    /// budget permits it.
    pub(crate) fn hedge<D: Driver>(cx: &mut WorkerContext<D>, exchange: &mut Exchange) {
        if !exchange.request().permits_hedge() {
            return;
        }
        let pooled = may_reuse(cx, exchange);
        let id = exchange.id();
        let attempts = exchange.attempts_mut();
        if let Some(upstream) = attempts.hedge(&mut cx.upstreams, &mut cx.conns, id, pooled) {
            exchange.request_mut().send_hedge(&mut cx.conns, upstream);
        }
    }

    /// Sends the request of a failed attempt again. `unsent` is the part of the request that was
    /// not sent.
    ///
    /// # Errors
    /// The fault to report if no backend takes the request.
    pub(crate) fn retry<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        next: NextAttempt,
        fault: Fault,
        unsent: SendQueue,
    ) -> Result<(), Fault> {
        let kept = exchange
            .attempts_mut()
            .close_failed(&mut cx.upstreams, &mut cx.conns);
        let started = match (next, exchange.placement().group(), kept) {
            // A new connection to the same backend keeps the permits for the request.
            (NextAttempt::Reconnect(backend), Some(group), Some((reason, permits))) => {
                let is_open = cx.upstreams.has_slot(group, backend);
                Attempt::reconnect(group, backend, reason, permits, is_open)
                    .and_then(|attempt| self.start_attempt(cx, exchange, Some(attempt)))
            }
            (NextAttempt::OtherBackend(backend) | NextAttempt::Reconnect(backend), ..) => {
                exchange.attempts_mut().failed(backend, fault);
                let is_unsent = matches!(fault, Fault::ConnectFailed | Fault::ConnectTimeout);
                if is_unsent
                    && !exchange.attempts().is_hedged()
                    && reroute::is_outdated(cx, exchange)
                {
                    reroute::suspend(exchange, cx.conns.clock.now.micros);
                    Ok(())
                } else {
                    self.start_retry(cx, exchange, fault)
                }
            }
        };
        let reason = DispatchReason::AttemptFailed(fault);
        match started.or_else(|rejection| self.fall_back(cx, exchange, reason, rejection)) {
            Ok(()) => {
                let upstream = exchange.upstream();
                if let Some(upstream) = upstream.and_then(|key| cx.conns.upstream(key)) {
                    // If this attempt fails too, that counts against the backend, even if the
                    // connection has served other requests.
                    upstream.reused = false;
                }
                exchange.replay_request(&mut cx.conns, unsent);
                Ok(())
            }
            Err(fault) => {
                cx.conns.give_back_all(unsent);
                Err(fault)
            }
        }
    }

    /// Starts the attempt after one that has failed with `fault`. A paused request whose probe was
    /// refused waits again instead.
    fn start_retry<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        fault: Fault,
    ) -> Result<(), Fault> {
        if exchange.attempts().pause().is_some() && exchange.placement().was_refused() {
            return Err(fault);
        }
        self.start_attempt(cx, exchange, None)
    }

    /// Sends the request to another backend instead of the current one, for which it records
    /// `result`. If there is no other backend and no queue, returns false and keeps the current
    /// one.
    pub(crate) fn replace<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        event: Event,
        result: ExchangeResult,
    ) -> bool {
        let worker = cx.worker;
        let now = cx.conns.clock.now;
        let Some(mut replaced) = exchange.attempts_mut().set_aside(event.fault()) else {
            return false;
        };
        if self
            .dispatch(cx, exchange, DispatchReason::BetterBackend)
            .is_err()
        {
            exchange.attempts_mut().restore(replaced);
            return false;
        }
        if let Some(group) = exchange.placement().group() {
            event.count(group, &replaced, worker, now.micros);
            if let Event::TimedOut(_) = event {
                let micros = now.micros.saturating_sub(replaced.sent_micros);
                replaced.guard.given_up(group, micros, now.unix_micros());
            }
            replaced.end(group, worker, None);
            let backend = replaced.backend();
            // A status below 500 that is retried is no matter of health, but it costs trust.
            replaced
                .guard
                .failed(group, event.outcome(), now.unix_micros());
            let named = exchange.info().named_client;
            let key = exchange.client();
            let conns = &cx.conns;
            cx.upstreams.record_at(
                group,
                backend,
                result,
                || ClientMark::from(named.or_else(|| conns.address(key))),
                now,
            );
            if let Event::TimedOut(_) = event {
                cx.upstreams.failures.add_silent(group, backend);
            }
        }
        if let Some(upstream) = exchange.attempts_mut().discard(&replaced) {
            cx.upstreams.close(&mut cx.conns, upstream);
        }
        exchange.replay_request(&mut cx.conns, SendQueue::default());
        true
    }
}

/// Queues an exchange until a backend has capacity. A copy for a mirror never waits, because it
/// would take the place of a client's request.
pub(crate) fn enqueue<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
) -> Result<(), LimitReached> {
    if is_mirrored(exchange) {
        return Err(LimitReached);
    }
    exchange.enter_queue(&mut cx.upstreams, cx.conns.clock.now)?;
    restart::watch(cx, exchange);
    Ok(())
}

/// Returns whether a request may use a connection on which another client was served.
#[inline(always)]
fn may_reuse<D: Driver>(cx: &mut WorkerContext<D>, exchange: &Exchange) -> bool {
    if unlikely(
        exchange
            .attempts()
            .pause()
            .is_some_and(|pause| pause.is_probe),
    ) && !restart::has_closing_backend(exchange.placement(), cx.conns.clock.now)
    {
        return false;
    }
    let group = exchange.placement().group();
    // Requests always share HTTP/2 connections.
    if !unlikely(group.is_some_and(|group| {
        group.transport().reuse == Reuse::Safe && group.transport().http2.is_none()
    })) {
        return true;
    }
    let client = cx.conns.client(exchange.client());
    client.is_some_and(|client| client.requests > 0)
}

/// Reports whether an exchange has a backend, and takes what that sends.
fn is_backend_read<D: Driver>(cx: &WorkerContext<D>, exchange: &Exchange) -> bool {
    let link = exchange
        .upstream()
        .and_then(|upstream| LinkState::look_up(&cx.conns, upstream));
    link.is_some_and(|link| link.reading != ReadMode::Pause && !link.is_in_pipe)
}

/// Ends the attempts of an exchange, and closes their connections, which cannot be reused.
pub(super) fn end_attempts<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
    fault: Fault,
) {
    exchange.request_mut().release(&mut cx.conns);
    if let Some(backend) = exchange.placement().backend()
        && exchange.blames_backend()
    {
        backend.stats.for_worker(cx.worker).count_fault(fault);
    }
    let has_left = matches!(fault, Fault::ClientAborted | Fault::DeadlineExceeded);
    let has_timed_out = fault == Fault::UpstreamTimeout;
    let times = exchange.summary().times;
    let now = cx.conns.clock.now;
    if has_timed_out || has_left && exchange.waits_for_backend() {
        exchange.note_wait(fault, now);
    }
    if times.responded == 0 {
        if has_timed_out || has_left && exchange.has_request() {
            exchange.placement_mut().give_up(times.uploaded, now);
        }
    } else if has_left && is_backend_read(cx, exchange) {
        exchange.note_unfinished_response(now);
    }
    // A backend may work on a request even if its body is incomplete, or its response has begun.
    let may_work_on = has_left
        && exchange
            .upstream()
            .is_some_and(|upstream| cx.conns.is_connected(upstream) && !cx.conns.is_held(upstream));
    let uploaded = may_work_on.then_some(times.uploaded);
    exchange
        .attempts_mut()
        .close_all(&mut cx.upstreams, &mut cx.conns, uploaded);
}
