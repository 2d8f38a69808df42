//! The attempts of an exchange at its backends.
//!
//! **Hedging: the first response counts.** A request without a response for a long time is also
//! sent to a second backend, if it is safe to send twice, is no half-open probe and does not stick
//! to its backend. One attempt is *selected*. Before an event of the other attempt is handled, that
//! attempt is selected instead. So the attempt whose response begins is always the selected one,
//! and nothing of the other can reach the client. An attempt that fails while there is another is
//! only dropped; a 5xx counts as a failure then.

use std::time::Duration;

use weir_balance::backends::availability::ExchangeResult;
use weir_base::cold::unlikely;
use weir_base::id::{BackendIndex, WorkerId};
use weir_base::slab::Key;
use weir_base::time::ticks::{Timeout, ticks};

use crate::transport::clock::LoopTime;
use crate::upstreams::FailedAttempt;
use crate::upstreams::placement::{PinnedTable, Placement};
use crate::upstreams::sent_attempt::SentAttempt;

/// The attempts of a request: those in flight, and what is known from earlier ones.
pub(crate) struct ExchangeAttempts {
    /// Its group, and the selected attempt there.
    pub(super) placement: Placement,
    /// The other attempt, while two are in flight.
    pub(super) other: Option<Box<SentAttempt>>,
    /// When to send a hedge, in microseconds; 0 for never.
    pub(super) hedge_due: u64,
    /// Number of times that it was sent again to the same backend, which is no retry.
    pub(super) reconnects: u8,
    /// The backend that has closed a pooled connection after the request was sent.
    suspect: Option<BackendIndex>,
    /// Set once the request has waited for a backend to accept connections.
    pause: Option<Pause>,
}

/// The state of a request that has waited for a backend to accept connections.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pause {
    pub(crate) refusals: u8,
    /// True while an attempt is started that must open a connection: an idle one would not show
    /// that the backend accepts new ones.
    pub(crate) is_probe: bool,
}

impl ExchangeAttempts {
    #[inline(always)]
    pub(super) fn new(table: PinnedTable) -> ExchangeAttempts {
        ExchangeAttempts {
            placement: Placement::new(table),
            other: None,
            hedge_due: 0,
            reconnects: 0,
            suspect: None,
            pause: None,
        }
    }

    #[inline]
    pub(crate) fn pause(&self) -> Option<Pause> {
        self.pause
    }

    pub(crate) fn set_pause(&mut self, pause: Option<Pause>) {
        self.pause = pause;
    }

    /// Whether two attempts are in flight.
    #[inline]
    pub(crate) fn is_hedged(&self) -> bool {
        self.other.is_some()
    }

    pub(crate) fn plan_hedge(&mut self, due_micros: u64) {
        self.hedge_due = due_micros;
    }

    pub(crate) fn forget_planned_hedge(&mut self) {
        self.hedge_due = 0;
    }

    /// Adds an attempt beside the selected one.
    pub(crate) fn add_hedge(&mut self, hedge: SentAttempt) {
        self.other = Some(Box::new(hedge));
    }

    /// Selects the attempt that uses the connection `upstream`, which had an event.
    #[inline]
    pub(crate) fn select(&mut self, upstream: Key) {
        if let Some(other) = unlikely(self.other.as_deref_mut())
            && other.upstream == Some(upstream)
        {
            self.placement.swap_attempt(other);
        }
    }

    /// Records that the connection of the selected attempt is established. This does not end a
    /// half-open probe: only a response does.
    pub(crate) fn connected(&mut self, now_micros: u64) {
        self.placement.connected(now_micros);
        if let (Some(group), Some(attempt)) = (self.placement.group(), self.placement.attempt()) {
            group.succeeded(attempt.backend(), ExchangeResult::Connected);
        }
    }

    /// Records the failure of the selected attempt, and returns whether the request may be sent
    /// again although it may have caused that.
    ///
    /// A closed pooled connection was usually just stale. So if the request `reconnects`, the reset
    /// counts only when the new connection to that backend fails as well. That endangers no further
    /// backend, and is permitted even if a hedge has found its connection closed too.
    pub(super) fn record_failure(&mut self, failed: FailedAttempt, reconnects: bool) -> bool {
        let Some(backend) = self.placement.attempt().map(SentAttempt::backend) else {
            return false;
        };
        self.reconnects += u8::from(reconnects);
        let was_suspect = self
            .suspect
            .take_if(|suspect| *suspect == backend)
            .is_some();
        if was_suspect || failed.may_have_arrived() {
            if reconnects {
                self.suspect = Some(backend);
            } else {
                self.placement.count_reset(backend);
            }
        }
        let group = self.placement.group();
        reconnects
            || group.is_some_and(|group| !self.placement.attempts().has_too_many_resets(group))
    }

    /// Commits to the selected attempt, because its response has begun; returns the connection of
    /// the other attempt.
    ///
    /// This does not count as a failure of the slower backend. But the policies of the group learn
    /// how long it had taken by then, as a lower bound of its latency. Otherwise they would send to
    /// the slow backend as often as before, and pay for a hedge each time.
    #[inline]
    pub(crate) fn settle(&mut self, worker: WorkerId, now: LoopTime) -> Option<Key> {
        if unlikely(self.placement.count_won_hedge(worker))
            && let (Some(group), Some(other)) = (self.placement.group(), &self.other)
        {
            let lasted = now.micros.saturating_sub(other.sent_micros);
            other.guard.overtaken(group, lasted, now.unix_micros());
        }
        self.end_other(worker)
    }

    /// Ends the attempt that is not selected, if there is one; returns its connection.
    pub(crate) fn end_other(&mut self, worker: WorkerId) -> Option<Key> {
        let mut other = unlikely(self.other.take())?;
        other.end(self.placement.group()?, worker, None);
        other
            .upstream
            .inspect(|upstream| self.placement.withdraw_text(*upstream))
    }

    /// Ends the selected attempt and continues with the other one; returns the connection of the
    /// ended attempt.
    pub(crate) fn drop_selected(&mut self, worker: WorkerId) -> Option<Key> {
        let other = self.other.take()?;
        let ended = self.placement.end_attempt(worker);
        self.placement.begin_attempt(*other, worker);
        ended
    }

    /// Returns how many ticks the selected attempt may still take to respond.
    pub(super) fn time_left(&self, now_micros: u64) -> u64 {
        let timeout = self
            .placement
            .attempt_timeout()
            .map_or(Duration::ZERO, Timeout::duration);
        let sent = self
            .placement
            .attempt()
            .map_or(0, |attempt| attempt.sent_micros);
        ticks(timeout.saturating_sub(Duration::from_micros(now_micros.saturating_sub(sent))))
    }
}
