//! What an attempt counts for while it is in flight: the automatic limit, the fair queue, the
//! judgement and the permits of its backend. Workers and the simulator both count here.
//!
//! The order in which counts end matters. Each place that becomes free goes to a waiting request at
//! once, by the requests in flight of each key. So the count of the key ends first.

use weir_base::cold::unlikely;
use weir_base::decision::SelectionReason;
use weir_base::id::{BackendIndex, WorkerId};
use weir_telemetry::outcome::Outcome;

use super::{Attempt, BackendPermits};
use crate::backends::auto_limit::AttemptEnd;
use crate::backends::availability::HalfOpenProbe;
use crate::backends::judgement::{AttemptProgress, RequestProfile};
use crate::backends::queue::claim::Claim;
use crate::backends::queue::{FreedCapacity, InFlightGuard};
use crate::table::Group;

/// The counts and permits of an attempt that was sent.
///
/// Its owner must call [`end`](Self::end). Dropping it returns only the permits: the other counts
/// are found through the group, and a reference to that would cost each request an atomic write.
pub struct AttemptGuard {
    backend: BackendIndex,
    reason: SelectionReason,
    permits: BackendPermits,
    /// `None` for a relayed connection.
    progress: Option<AttemptProgress>,
    /// True while it counts against the automatic limit of its group.
    uses_auto_limit: bool,
}

/// The claim of a request in the fair queue, and its count among the requests in flight of its key.
/// It belongs to the request, which counts once even if it has a hedge.
pub struct HeldClaim {
    claim: Claim,
    in_flight: Option<InFlightGuard>,
}

impl AttemptGuard {
    /// Begins to count an attempt of an HTTP request.
    #[inline(always)]
    #[must_use]
    pub fn for_request(
        attempt: Attempt,
        group: &Group,
        worker: WorkerId,
        profile: RequestProfile,
        now_micros: u64,
    ) -> Self {
        if let Some(limit) = unlikely(group.auto_limit.as_ref()) {
            limit.enter(worker);
        }
        let progress = AttemptProgress::begin(
            group,
            attempt.backend,
            worker,
            profile,
            attempt.reason,
            now_micros,
        );
        AttemptGuard {
            backend: attempt.backend,
            reason: attempt.reason,
            permits: attempt.permits,
            progress: Some(progress),
            uses_auto_limit: group.auto_limit.is_some(),
        }
    }

    /// Holds the permits of an attempt that awaits no response, and so counts neither for the
    /// automatic limit nor for the adaptive policy.
    #[must_use]
    pub fn for_connection(attempt: Attempt) -> Self {
        AttemptGuard {
            backend: attempt.backend,
            reason: attempt.reason,
            permits: attempt.permits,
            progress: None,
            uses_auto_limit: false,
        }
    }

    #[inline]
    #[must_use]
    pub fn backend(&self) -> BackendIndex {
        self.backend
    }

    /// Returns why the backend was chosen.
    #[inline]
    #[must_use]
    pub fn reason(&self) -> SelectionReason {
        self.reason
    }

    /// Reports whether the attempt tests an ejected backend.
    #[inline]
    #[must_use]
    pub fn is_probe(&self) -> bool {
        self.permits.probe.is_some()
    }

    /// Returns the half-open probe, which [`Group::record_result`] ends.
    #[inline]
    pub fn probe_mut(&mut self) -> &mut HalfOpenProbe {
        &mut self.permits.probe
    }

    /// Removes and returns the permits.
    #[inline]
    pub fn take_permits(&mut self) -> BackendPermits {
        std::mem::take(&mut self.permits)
    }

    /// Sets the index that its backend has in a newer table.
    pub fn move_to(&mut self, backend: BackendIndex) {
        self.backend = backend;
    }

    /// Records that the whole request has arrived from the client. Further calls have no effect.
    #[inline(always)]
    pub fn await_response(&mut self, group: &Group, now_micros: u64) {
        if let Some(progress) = &mut self.progress {
            progress.await_response(group, self.backend, now_micros);
        }
    }

    /// Records the head of a response that took `micros`. An upgraded connection is no load for the
    /// policies from here on.
    #[inline(always)]
    pub fn responded(
        &mut self,
        group: &Group,
        worker: WorkerId,
        claim: Option<&mut HeldClaim>,
        status: u16,
        micros: u64,
        now_micros: u64,
    ) {
        if let Some(progress) = &mut self.progress {
            let outcome = Outcome::from_status(status);
            progress.responded(group, self.backend, outcome, micros, now_micros);
            if unlikely(status == 101) {
                progress.upgraded(group, self.backend, now_micros);
            }
        }
        if unlikely(self.uses_auto_limit) {
            // It holds no place any more, so it must not put the other requests of its key behind.
            if let Some(claim) = claim
                && !group.queue.fairness.is_limited()
            {
                claim.stop_counting();
            }
            self.leave_auto_limit(group, worker, AttemptEnd::Responded { micros, status });
        }
    }

    /// Records that the response is complete, `micros` after the attempt was sent.
    #[inline(always)]
    pub fn completed(&self, group: &Group, micros: u64, now_micros: u64) {
        if let Some(progress) = &self.progress {
            progress.completed(group, self.backend, micros, now_micros);
        }
    }

    /// Records an outcome other than a good response, unless the attempt already has one.
    pub fn failed(&mut self, group: &Group, outcome: Outcome, now_micros: u64) {
        if let Some(progress) = &mut self.progress {
            progress.failed(group, self.backend, outcome, now_micros);
        }
    }

    /// Records that a hedge has won against this attempt, which had taken `micros` by then.
    pub fn overtaken(&self, group: &Group, micros: u64, now_micros: u64) {
        if let Some(progress) = &self.progress {
            progress.overtaken(group, self.backend, micros, now_micros);
        }
    }

    /// Stops counting against the automatic limit, unless it has already. Call it before
    /// [`end`](Self::end) if the time of an attempt without a usable response is known.
    #[inline(always)]
    pub fn leave_auto_limit(&mut self, group: &Group, worker: WorkerId, end: AttemptEnd) {
        if unlikely(self.uses_auto_limit)
            && let Some(limit) = &group.auto_limit
        {
            self.uses_auto_limit = false;
            limit.leave(worker, end);
        }
    }

    /// Ends all counts, and offers the free capacity to waiting requests. `claim` is `None` if the
    /// request has none, or goes on with another attempt. A half-open probe is kept for its result.
    #[inline(always)]
    pub fn end(&mut self, group: &Group, worker: WorkerId, claim: Option<&mut HeldClaim>) {
        if let Some(claim) = claim {
            claim.stop_counting();
        }
        self.leave_auto_limit(group, worker, AttemptEnd::Dropped);
        if let Some(progress) = &mut self.progress {
            progress.end(group, self.backend);
        }
        // A permit notifies the queue when it is returned. There is no permit if the backend
        // reports its own capacity, or if the request began before there was a limit.
        let queue = &group.queue.waiting;
        if self.permits.request.take().is_none() && unlikely(!queue.is_empty()) {
            match group.breaker.requests_max() {
                Some(_) => queue.release(FreedCapacity::Request),
                None => queue.release_at(
                    FreedCapacity::Request,
                    group.backends[self.backend.index()].slot,
                ),
            }
        }
    }
}

impl HeldClaim {
    #[must_use]
    pub fn new(claim: Claim) -> HeldClaim {
        let in_flight = None;
        HeldClaim { claim, in_flight }
    }

    #[must_use]
    pub fn claim(&self) -> Claim {
        self.claim
    }

    /// Counts the request as in flight for its key, unless it already is.
    pub fn count_in_flight(&mut self, group: &Group) {
        self.in_flight
            .get_or_insert_with(|| group.queue.waiting.count_in_flight(&self.claim));
    }

    pub fn stop_counting(&mut self) {
        self.in_flight = None;
    }
}
