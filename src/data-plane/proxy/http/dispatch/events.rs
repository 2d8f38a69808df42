//! Carries out what [`Exchange::on_event`] decides, and turns the failures and timeouts of
//! connections into its events.

use rustix::io::Errno;
use weir_balance::backends::restart::accepted;
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;

use super::{Dispatcher, restart};
use crate::context::WorkerContext;
use crate::exchange::detached::is_given_up;
use crate::exchange::flow::{Progress, time_for_slow_peer};
use crate::exchange::{Action, Event, Exchange, Silence, describe_failure};
use crate::http::grpc::end_call;
use crate::http::route::reroute;
use crate::http::step::Step;
use crate::transport::clock::LoopTime;
use crate::transport::{Next, Roles, SendQueue, is_refusal};

impl Dispatcher {
    /// Passes an event to an exchange, and carries out the action that it returns.
    pub(crate) fn on_event<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        event: Event,
    ) -> Step {
        self.on_event_with(cx, exchange, event, SendQueue::default())
    }

    /// Does the same as [`Dispatcher::on_event`] if a part of the request is `unsent`.
    fn on_event_with<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        event: Event,
        unsent: SendQueue,
    ) -> Step {
        let action = exchange.on_event(event);
        if let Some(step) = self.carry_out(cx, exchange, event, action, unsent) {
            return step;
        }
        let action = exchange.give_up_late_backend();
        self.carry_out(cx, exchange, event, action, SendQueue::default())
            .unwrap_or(Step::Continue(Progress::Nothing))
    }

    /// Carries out the action that followed an event. `unsent` is the part of the request that was
    /// not sent. Returns `None` if the action was to replace the backend, and there is no other.
    #[cold]
    pub(crate) fn carry_out<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        event: Event,
        action: Action,
        mut unsent: SendQueue,
    ) -> Option<Step> {
        record_event(cx, exchange, event, action);
        let step = match action {
            Action::Continue => Some(Step::Continue(Progress::Nothing)),
            Action::Retry(next, _) => {
                let unsent = std::mem::take(&mut unsent);
                Some(
                    match self.retry(cx, exchange, next, event.fault(), unsent) {
                        Ok(()) if reroute::is_due(cx, exchange) => Step::Reroute,
                        result => Step::dispatched(result),
                    },
                )
            }
            Action::Replace(result) => self
                .replace(cx, exchange, event, result)
                .then_some(Step::Continue(Progress::Dispatched)),
            Action::Hedge => {
                Dispatcher::hedge(cx, exchange);
                Some(Step::Continue(Progress::Nothing))
            }
            Action::DropAttempt(_) => {
                if let Some(ended) = exchange.attempts_mut().drop_selected(cx.worker) {
                    cx.upstreams.close(&mut cx.conns, ended);
                }
                Some(Step::Continue(Progress::AttemptDropped))
            }
            Action::FailConnection => exchange
                .upstream()
                .map(|upstream| self.connection_failed(cx, exchange, upstream, Errno::TIMEDOUT)),
            Action::Respond(fault, _) => Some(Step::respond(fault)),
            Action::Abort(fault, _) if end_call(cx, exchange, fault) => {
                Some(Step::Continue(Progress::Response))
            }
            Action::Abort(fault, _) => Some(Step::Abort(fault)),
        };
        cx.conns.give_back_all(unsent);
        step
    }

    /// Handles the deadline of an exchange that is not in a queue.
    pub(crate) fn timed_out<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
    ) -> Step {
        let client = exchange.client();
        let upstream = exchange.upstream();
        let conns = &mut cx.conns;
        for key in std::iter::once(client).chain(upstream) {
            conns.observe_unix_reader(key);
        }
        if time_for_slow_peer(conns, exchange).is_some() {
            return Step::Continue(Progress::Acknowledged);
        }
        let mut silence = Silence {
            client_busy: conns.is_sending(client),
            ..Silence::default()
        };
        if let Some(key) = upstream {
            silence.upstream_busy = conns.has_undelivered_bytes(key);
            silence.connecting = !conns.is_connected(key);
            silence.responding = conns
                .upstream(key)
                .is_some_and(|upstream| !upstream.stash.is_empty());
        }
        self.on_event(cx, exchange, Event::TimedOut(silence))
    }

    /// Handles the deadline of a request in a queue: it waits on, or has waited long enough.
    pub(crate) fn wait_due<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
    ) -> Step {
        if cx.conns.is_paused(exchange.client()) && is_given_up(&cx.conns, exchange) {
            return Step::Abort(Fault::ClientAborted);
        }
        if exchange.attempts().pause().is_some() {
            return restart::due(cx, self, exchange);
        }
        let now = cx.conns.clock.now.micros;
        match exchange
            .waiting()
            .and_then(|waiting| waiting.end.next_check(now))
        {
            Some(_) => Step::Continue(Progress::Dispatched),
            None => self.on_event(cx, exchange, Event::TimedOut(Silence::default())),
        }
    }

    /// Handles the time for which a hedge was planned.
    pub(crate) fn hedge_due<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
    ) -> Step {
        let Some(key) = exchange.upstream() else {
            return Step::Continue(Progress::Nothing);
        };
        exchange.attempts_mut().forget_planned_hedge();
        let conns = &mut cx.conns;
        let responding = conns.has_failed(key)
            || conns
                .upstream(key)
                .is_none_or(|upstream| !upstream.stash.is_empty());
        self.on_event(cx, exchange, Event::HedgeDue { responding })
    }

    /// Handles a failed send to a backend. If the backend had taken part of the request, a response
    /// may still arrive (413, say), so only sending ends; otherwise the connection has failed.
    pub(crate) fn send_failed<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        key: Key,
        error: Errno,
    ) -> Step {
        let conns = &mut cx.conns;
        if conns.has_ended(key)
            || conns
                .upstream(key)
                .is_none_or(|upstream| upstream.untouched)
        {
            return self.connection_failed(cx, exchange, key, error);
        }
        let unsent = conns.stop_sending(key);
        conns.give_back_all(unsent);
        exchange.request_mut().discard();
        Step::Continue(Progress::Nothing)
    }

    /// Handles a failed connection to a backend, which may have further completions.
    pub(crate) fn connection_failed<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        key: Key,
        error: Errno,
    ) -> Step {
        match cx.conns.fail(key, error) {
            Next::Failed(error) => self.connection_lost(cx, exchange, key, error),
            _ => Step::Continue(Progress::Nothing),
        }
    }

    /// Handles the last completion of a failed connection to a backend: only now is it known how
    /// much of the request the kernel has taken.
    #[cold]
    pub(crate) fn connection_lost<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
        key: Key,
        error: Errno,
    ) -> Step {
        let now = cx.conns.clock.now;
        let is_established = cx.conns.is_established(key);
        let Some(upstream) = cx.conns.upstream(key) else {
            return Step::Continue(Progress::Nothing);
        };
        let mut event = Event::AttemptFailed(upstream.failure(error, is_established));
        exchange.attempts_mut().select(key);
        let is_closed = matches!(error, Errno::CONNRESET | Errno::PIPE);
        // Some servers reset a handshake for a name or a protocol that they do not have.
        let is_rejected = is_closed && exchange.placement().needs().is_some();
        if let Some(backend) = exchange.placement().backend()
            && !is_established
            && !is_rejected
        {
            if is_closed {
                backend.standing.begin_closing(now.unix_micros());
            } else if is_refusal(error) || error == Errno::HOSTUNREACH {
                // While a container is being replaced, no host has its address.
                backend.standing.begin_refusing(now.unix_micros());
            }
        }
        let call = exchange.info().grpc;
        if is_established && call.is_some_and(|call| call.has_expired(now.micros)) {
            // Backends know the deadline, too, and may reset the stream when it has passed.
            event = Event::Expired;
        }
        let unsent = cx.conns.stop_sending(key);
        self.on_event_with(cx, exchange, event, unsent)
    }
}

/// Records what an event shows about the backend of the selected attempt.
fn record_event<D: Driver>(
    cx: &mut WorkerContext<D>,
    exchange: &mut Exchange,
    event: Event,
    action: Action,
) {
    if event.counts_for_backend(action)
        && let Some((group, attempt)) = exchange.placement().attempt_in_group()
    {
        event.count(group, attempt, cx.worker, cx.conns.clock.now.micros);
    }
    if let Some(result) = action.result() {
        exchange
            .attempts_mut()
            .judge(event.outcome(), cx.conns.clock.now);
        cx.record_result(exchange, result);
    }
    if let Some((fault, reason)) = describe_failure(exchange, event, action) {
        let failures = &mut cx.upstreams.failures;
        failures.add_attempt(exchange.placement(), fault, reason);
    }
}

/// Records that the connection `key` of an attempt is established.
pub(crate) fn connected(exchange: &mut Exchange, key: Key, now: LoopTime) {
    exchange.attempts_mut().select(key);
    exchange.attempts_mut().connected(now.micros);
    if let Some((group, attempt)) = exchange.placement().attempt_in_group() {
        // A forwarder may only be late in closing. The other requests wait for the response.
        let standing = &group.backends()[attempt.backend().index()].standing;
        if exchange.attempts().pause().is_none() || !standing.is_closing(now.unix_micros()) {
            accepted(group, attempt.backend());
        }
    }
}
