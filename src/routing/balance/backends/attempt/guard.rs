//! What an attempt counts for while it is in flight: the adaptive limit, the fair queue, the
//! judgement and the permits of its backend. Workers and the simulator both count here.
//!
//! The order in which counts end matters. Each place that becomes free goes to a waiting request at
//! once, by the requests in flight of each key. So the count of the key ends first.

use std::time::Duration;

use weir_base::cold::unlikely;
use weir_base::decision::SelectionReason;
use weir_base::id::{BackendIndex, WorkerId};
use weir_telemetry::outcome::Outcome;

use super::{Attempt, Attempts, BackendPermits};
use crate::backends::auto_limit::{AbandonedWait, LimitSample, needed_worker};
use crate::backends::judgement::{AttemptProgress, RequestProfile};
use crate::backends::limit::Permit;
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
    has_head: bool,
    permits: BackendPermits,
    /// `None` for a relayed connection.
    progress: Option<AttemptProgress>,
}

/// The claim of a request in the fair queue, and its count among the requests in flight of its key.
/// It belongs to the request, which counts once even if it has a hedge.
pub struct HeldClaim {
    claim: Claim,
    in_flight: Option<InFlightGuard>,
    sample: Option<LimitSample>,
    /// True once the client of the sample has left.
    is_abandoned: bool,
}

/// The places of a request whose client has left. They stay taken until this is dropped, because
/// many backends finish what they have received. Otherwise a client could evade every limit by
/// leaving early.
pub struct AbandonedWork {
    in_flight: Option<InFlightGuard>,
    sample: Option<LimitSample>,
    measurement: Option<AbandonedWait>,
    /// Those of the backend and of the group.
    permits: [Option<Permit>; 2],
    sent_micros: u64,
    expected_end_micros: u64,
    /// Number of further pieces of its response for which it keeps its permits.
    pieces_left: u8,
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
            has_head: false,
            progress: Some(progress),
        }
    }

    /// Holds the permits of an attempt that awaits no response, and so does not count for the
    /// adaptive policy.
    #[must_use]
    pub fn for_connection(attempt: Attempt) -> Self {
        AttemptGuard {
            backend: attempt.backend,
            reason: attempt.reason,
            permits: attempt.permits,
            has_head: false,
            progress: None,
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

    /// Removes and returns the permits.
    #[inline]
    pub fn take_permits(&mut self) -> BackendPermits {
        std::mem::take(&mut self.permits)
    }

    /// Sets the index that its backend has in a newer table.
    pub fn move_to(&mut self, backend: BackendIndex) {
        self.backend = backend;
    }

    /// Records that the client waits for the backend. Further calls have no effect.
    #[inline(always)]
    pub fn await_response(&mut self, group: &Group, now_micros: u64) {
        if let Some(progress) = &mut self.progress {
            progress.await_response(group, self.backend, now_micros);
        }
    }

    /// Records that an incomplete request, which has waited for the backend, has moved on.
    pub fn resume_sending(&mut self, group: &Group, now_micros: u64) {
        if let Some(progress) = &mut self.progress {
            progress.resume_sending(group, self.backend, now_micros);
        }
    }

    /// Records the head of a response that took `micros`. An upgraded connection is no load for the
    /// policies from here on.
    #[inline(always)]
    pub fn responded(
        &mut self,
        group: &Group,
        claim: Option<&mut HeldClaim>,
        status: u16,
        micros: u64,
        now_micros: u64,
    ) {
        let Some(progress) = &mut self.progress else {
            return;
        };
        self.has_head = true;
        let outcome = Outcome::from_status(status);
        let is_served = outcome == Outcome::Served;
        let profile = progress.profile();
        let watch = group.auto_limit().watch();
        watch.record_response(group, self.backend, profile, is_served, micros, now_micros);
        progress.responded(group, self.backend, outcome, micros, now_micros);
        if unlikely(status == 101) {
            progress.upgraded(group, self.backend, now_micros);
        }
        if let Some(sample) = claim.and_then(|claim| claim.take_sample(group))
            && needed_worker(group, profile.class, is_served, micros)
        {
            sample.responded(micros, now_micros);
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

    /// Records that the client has left a response of which nothing had arrived for `micros`.
    pub fn left_unfinished(&self, group: &Group, micros: u64, now_micros: u64) {
        if let Some(progress) = &self.progress {
            progress.left_unfinished(group, self.backend, micros, now_micros);
        }
    }

    /// Records that a hedge has won against this attempt, which had taken `micros` by then.
    pub fn overtaken(&self, group: &Group, micros: u64, now_micros: u64) {
        if let Some(progress) = &self.progress {
            progress.overtaken(group, self.backend, micros, now_micros);
        }
    }

    /// Records for the status that the response is no longer awaited after `micros`.
    #[cold]
    pub fn given_up(&self, group: &Group, micros: u64, now_micros: u64) {
        if let Some(progress) = &self.progress {
            let watch = group.auto_limit().watch();
            watch.record_departure(group, self.backend, progress.profile(), micros, now_micros);
        }
    }

    /// Takes what the attempt holds of any limit, because its client has left `micros` after it was
    /// sent and the backend may work on. Returns `None` if no limit applies, and its response
    /// would show nothing.
    #[cold]
    pub fn take_work(
        &mut self,
        group: &Group,
        attempts: &mut Attempts,
        claim: Option<&mut HeldClaim>,
        micros: u64,
        now_micros: u64,
    ) -> Option<AbandonedWork> {
        let profile = self.progress.as_ref()?.profile();
        let measurement = if self.has_head {
            None
        } else {
            group
                .auto_limit()
                .watch()
                .measure(group, self.backend, profile, micros)
        };
        let usual = group.history().usual_time(profile.class);
        let expected = usual
            .unwrap_or(AbandonedWork::UNKNOWN)
            .min(AbandonedWork::HELD_MAX);
        let sent_micros = now_micros.saturating_sub(micros);
        let (in_flight, sample) = claim.map_or((None, None), |claim| {
            claim.abandon(now_micros);
            (claim.in_flight.take(), claim.sample.take())
        });
        let work = AbandonedWork {
            in_flight,
            sample,
            measurement,
            permits: [self.permits.request.take(), attempts.permit.take()],
            sent_micros,
            expected_end_micros: sent_micros + expected.as_micros() as u64,
            pieces_left: if group.queue().fairness.is_limited() {
                AbandonedWork::PIECES_MAX
            } else {
                0
            },
        };
        let holds_any = work.in_flight.is_some() || work.permits.iter().any(Option::is_some);
        (holds_any || work.measurement.is_some() || work.sample.is_some()).then_some(work)
    }

    /// Ends all counts, and offers the free capacity to waiting requests. `claim` is `None` if the
    /// request has none, or goes on with another attempt.
    #[inline(always)]
    pub fn end(&mut self, group: &Group, claim: Option<&mut HeldClaim>) {
        if let Some(claim) = claim {
            claim.stop_counting();
        }
        if let Some(progress) = &mut self.progress {
            progress.end(group, self.backend);
        }
        // A permit notifies the queue when it is returned. There is no permit if the backend
        // reports its own capacity, or if the request began before there was a limit.
        let queue = &group.queue().waiting;
        if self.permits.request.take().is_none() && unlikely(!queue.is_empty()) {
            match group.breaker().requests_max() {
                Some(_) => queue.release(FreedCapacity::Request),
                None => queue.release_at(
                    FreedCapacity::Request,
                    group.backends()[self.backend.index()].slot,
                ),
            }
        }
    }
}

impl HeldClaim {
    #[must_use]
    pub fn new(claim: Claim) -> HeldClaim {
        HeldClaim {
            claim,
            in_flight: None,
            sample: None,
            is_abandoned: false,
        }
    }

    #[must_use]
    pub fn claim(&self) -> Claim {
        self.claim
    }

    /// Records for the adaptive limit that the request is being sent.
    pub fn note_sent(&mut self, group: &Group, now_micros: u64) {
        if group.has_auto_limit() {
            let controller = group.auto_limit().controller();
            self.sample = controller.observe(group, &self.claim, now_micros);
            self.is_abandoned = false;
        }
    }

    /// Records that the backend waits for more of the request.
    pub fn note_uploading(&mut self) {
        if let Some(sample) = &mut self.sample {
            sample.pause();
        }
    }

    /// Records that the client waits for the backend.
    pub fn await_response(&mut self, now_micros: u64) {
        if let Some(sample) = &mut self.sample {
            sample.resume(now_micros);
        }
    }

    /// Counts the request as in flight for its key, unless it already is.
    pub fn count_in_flight(&mut self, group: &Group, profile: Option<RequestProfile>) {
        let queue = group.queue();
        // With `"auto"`, each request has a claim, but the shared counters are rarely needed.
        let is_needed = !group.has_auto_limit()
            || queue.fairness.is_limited()
            || if queue.waiting.has_adaptive_caps() {
                profile.is_some()
            } else {
                queue.waiting.is_contended()
            };
        if self.in_flight.is_none() && is_needed {
            self.in_flight = Some(queue.waiting.count_in_flight(&self.claim));
        }
    }

    /// Records for the adaptive limit that the client no longer waits for the response.
    pub fn abandon(&mut self, now_micros: u64) {
        if let Some(sample) = &mut self.sample
            && !std::mem::replace(&mut self.is_abandoned, true)
        {
            sample.abandon(now_micros);
        }
    }

    /// Reports whether it counts for the adaptive limit.
    pub(super) fn has_slot(&self, group: &Group) -> bool {
        self.sample.is_some()
            || self.in_flight.is_some()
                && group.has_auto_limit()
                && !group.queue().fairness.is_limited()
    }

    /// Ends its count for the adaptive limit. Without a fixed limit it then holds nothing, so it no
    /// longer puts the other requests of its key behind.
    #[inline]
    pub(super) fn take_sample(&mut self, group: &Group) -> Option<LimitSample> {
        if group.has_auto_limit() && !group.queue().fairness.is_limited() {
            self.in_flight = None;
        }
        self.sample.take()
    }

    /// Takes the count of its key, so that it can outlast the request.
    pub fn take_in_flight(&mut self) -> Option<InFlightGuard> {
        self.in_flight.take()
    }

    pub fn stop_counting(&mut self) {
        self.in_flight = None;
        self.sample = None;
    }
}

impl AbandonedWork {
    /// The longest wait for the backend, so that a URL that hangs cannot keep the places.
    pub const HELD_MAX: Duration = Duration::from_secs(10);

    /// A fixed limit counts a request until its end, and an application may send the head and the
    /// top of a page before it does the work. But one that keeps writing stops when that fails.
    const PIECES_MAX: u8 = 3;

    /// The duration that is assumed for a URL class that has never had a response.
    const UNKNOWN: Duration = Duration::from_secs(1);

    /// A client with at most this many requests in flight or abandoned is trusted to have cancelled
    /// honestly. Its permits are free after the usual time, or else this long after it was sent.
    const TRUSTED_MAX: u32 = 3;
    const TRUSTED_MICROS_MAX: u64 = 2_000_000;

    /// Splits off the permits of a trusted client, which need not wait for the backend. Otherwise
    /// cancelled long polls would fill a fixed limit. The work still counts for its client.
    pub fn take_trusted_permits(&mut self) -> Option<AbandonedWork> {
        let load = self.in_flight.as_ref().map_or(0, InFlightGuard::key_load);
        (load <= Self::TRUSTED_MAX).then(|| AbandonedWork {
            in_flight: None,
            sample: None,
            measurement: None,
            permits: std::mem::take(&mut self.permits),
            sent_micros: self.sent_micros,
            expected_end_micros: self
                .expected_end_micros
                .min(self.sent_micros + Self::TRUSTED_MICROS_MAX),
            pieces_left: 0,
        })
    }

    /// Returns how long the response of the backend is awaited.
    #[must_use]
    pub fn wait_max(&self) -> Duration {
        self.sample
            .as_ref()
            .and_then(LimitSample::wait_max)
            .filter(|_| self.permits.iter().all(Option::is_none))
            .unwrap_or(Self::HELD_MAX)
    }

    /// Returns when the work is probably done, if the backend does not tell.
    pub(crate) fn expected_end_micros(&self) -> u64 {
        self.expected_end_micros
    }

    /// Records that a piece of the response has arrived. Returns false if the work counts as done.
    pub fn continues_after_piece(&mut self, now_micros: u64) -> bool {
        if self.pieces_left == 0 {
            return false;
        }
        self.pieces_left -= 1;
        // From here on, the backend is done when it closes the connection.
        self.expected_end_micros = now_micros;
        self.record_response(now_micros);
        true
    }

    /// Returns the places, because the backend has responded.
    pub fn responded(mut self, now_micros: u64) {
        self.in_flight = None;
        self.record_response(now_micros);
    }

    fn record_response(&mut self, now_micros: u64) {
        let micros = now_micros.saturating_sub(self.sent_micros);
        if let Some(sample) = self.sample.take() {
            sample.responded(micros, now_micros);
        }
        if let Some(measurement) = self.measurement.take() {
            measurement.responded(micros, now_micros);
        }
    }
}
