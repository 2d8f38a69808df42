//! Feeds the results of exchanges to the policy of their group.
//!
//! Each policy gets only the data it uses, so response times cost nothing in a group whose policy
//! ignores them.

use weir_base::cold::unlikely;
use weir_base::decision::SelectionReason;
use weir_base::id::{BackendIndex, WorkerId};
use weir_config::{Adaptive, PolicyKind};

use crate::backends::availability::AvailabilityBits;
use crate::backends::load::Period;
use crate::backends::trust::Norm;
use crate::table::{Backend, Group};

/// The time that a probed backend reports is used only if this node has not observed the backend
/// for this long. Its own observations are better, because a report derives from few requests.
const SELDOM_MICROS: u64 = 100_000;

/// The measurements of one response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseSample {
    /// Time from sending the request to the head of the response.
    pub micros: u64,
    pub status: u16,
    /// Why the request was sent to its backend.
    pub reason: SelectionReason,
}

/// The adaptive policy's accounting for an attempt, from [`Group::sent`] to [`Group::ended`]. By
/// default, the attempt is not counted.
#[derive(Debug, Default)]
pub struct AttemptProgress {
    stage: ResponseStage,
    period: Period,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ResponseStage {
    #[default]
    Uncounted,
    AwaitingResponse,
    GoodResponse,
    BadResponse,
}

/// The load that a backend reports when it is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbedLoad {
    /// The backend's requests in flight.
    pub in_flight: u32,
    /// The expected response time of one more request, if the backend knows it.
    pub latency_micros: Option<u64>,
}

impl Group {
    /// Returns whether a backend with this availability may be used, possibly only by panic mode.
    #[inline]
    #[must_use]
    pub fn is_usable(&self, word: AvailabilityBits) -> bool {
        word.is_up() || self.standing.is_panicking() && word.is_usable_in_panic()
    }

    /// Returns whether the policy places by a key.
    #[inline]
    #[must_use]
    pub fn needs_key(&self) -> bool {
        self.policy.kind().needs_key()
    }

    /// Returns the parameters of the adaptive policy, if the group has it.
    #[must_use]
    pub fn adaptive(&self) -> Option<Adaptive> {
        self.is_adaptive().then(|| self.policy.settings().adaptive)
    }

    /// Returns whether the policy is adaptive.
    #[inline]
    pub(super) fn is_adaptive(&self) -> bool {
        self.policy.kind() == PolicyKind::Adaptive
    }

    /// Records that `worker` sends an HTTP request to a backend. Only `worker` itself may call this
    /// and the following methods.
    #[inline(always)]
    #[must_use]
    pub fn sent(&self, index: BackendIndex, worker: WorkerId, now_micros: u64) -> AttemptProgress {
        if !self.is_adaptive() {
            return AttemptProgress::default();
        }
        let load = &self.backends[index.index()].load;
        load.reputation().note_request(now_micros);
        let patience = self.norm.for_worker(worker).patience_micros();
        AttemptProgress {
            stage: ResponseStage::AwaitingResponse,
            period: load.add_recent(worker, now_micros, patience),
        }
    }

    /// Records the head of a response. A status from 500 on must also be passed to
    /// [`Group::failed`], like other failures.
    #[inline(always)]
    pub fn responded(
        &self,
        index: BackendIndex,
        worker: WorkerId,
        progress: &mut AttemptProgress,
        response: ResponseSample,
        now_micros: u64,
    ) {
        let backend = &self.backends[index.index()];
        self.observe_peak(backend, worker, response.micros, now_micros);
        if progress.stage != ResponseStage::AwaitingResponse {
            return;
        }
        backend.load.remove_awaiting(worker);
        let reputation = backend.load.reputation();
        let norm = self.norm.for_worker(worker);
        norm.count_response();
        let is_prompt = response.micros <= norm.patience_micros();
        if is_prompt {
            reputation.note_prompt_response(now_micros);
        }
        if unlikely(response.status >= 400) {
            progress.stage = ResponseStage::BadResponse;
            if response.status < 500 {
                self.observe(backend, norm, response.reason, None, now_micros);
            }
            return;
        }
        progress.stage = ResponseStage::GoodResponse;
        reputation.note_good_response(now_micros);
        // A late response among prompt ones was a long poll or a slow URL.
        if is_prompt || reputation.is_stalled(norm, now_micros) {
            self.observe(
                backend,
                norm,
                response.reason,
                Some(response.micros),
                now_micros,
            );
        }
    }

    /// Records that a hedge has won against an attempt that had taken `micros` by then.
    #[cold]
    pub fn overtaken(
        &self,
        index: BackendIndex,
        worker: WorkerId,
        reason: SelectionReason,
        micros: u64,
        now_micros: u64,
    ) {
        let backend = &self.backends[index.index()];
        self.observe_peak(backend, worker, micros, now_micros);
        if self.is_adaptive() {
            self.observe(
                backend,
                self.norm.for_worker(worker),
                reason,
                Some(micros),
                now_micros,
            );
        }
    }

    /// Records a failed attempt.
    #[cold]
    pub fn failed(
        &self,
        index: BackendIndex,
        worker: WorkerId,
        reason: SelectionReason,
        now_micros: u64,
    ) {
        if self.is_adaptive() {
            let backend = &self.backends[index.index()];
            self.observe(
                backend,
                self.norm.for_worker(worker),
                reason,
                None,
                now_micros,
            );
        }
    }

    /// Records that a response is complete, `micros` after its request was sent.
    #[inline(always)]
    pub fn completed(
        &self,
        worker: WorkerId,
        progress: &AttemptProgress,
        micros: u64,
        now_micros: u64,
    ) {
        if progress.stage == ResponseStage::GoodResponse {
            self.norm
                .for_worker(worker)
                .observe_duration(micros, now_micros);
        }
    }

    /// Stops counting an attempt, because it has ended or its connection was upgraded.
    #[inline(always)]
    pub fn ended(&self, index: BackendIndex, worker: WorkerId, progress: &mut AttemptProgress) {
        let AttemptProgress { stage, period } = std::mem::take(progress);
        if stage == ResponseStage::Uncounted {
            return;
        }
        let load = &self.backends[index.index()].load;
        load.remove_recent(worker, period);
        if unlikely(stage == ResponseStage::AwaitingResponse) {
            load.remove_awaiting(worker);
        }
    }

    #[inline(always)]
    fn observe_peak(&self, backend: &Backend, worker: WorkerId, micros: u64, now_micros: u64) {
        if self.policy.kind() == PolicyKind::PeakEwma {
            backend.load.observe(worker, micros, now_micros);
        }
    }

    /// Compares a result with those of the group, unless the backend was observed in this
    /// millisecond. `good_micros` is the time of a good response. Requests whose backend the client
    /// has chosen are left out, or it could discredit any backend.
    #[inline]
    fn observe(
        &self,
        backend: &Backend,
        norm: &Norm,
        reason: SelectionReason,
        good_micros: Option<u64>,
        now_micros: u64,
    ) {
        let reputation = backend.load.reputation();
        if reputation.unobserved_micros(now_micros) > 0
            && reason != SelectionReason::Sticky
            && !self.policy.kind().needs_key()
        {
            reputation.observe(norm.compare(backend.slot, good_micros), now_micros);
        }
    }

    /// Records the load a probed backend reports. Workers must not call it.
    pub fn record_probe(&self, index: BackendIndex, load: ProbedLoad, now_micros: u64) {
        let Some(backend) = self.backends.get(index.index()) else {
            return;
        };
        let others = load.in_flight.saturating_sub(backend.load.in_flight());
        self.record_others(index, others, true, now_micros);
        let reputation = backend.load.reputation();
        if let Some(micros) = load.latency_micros
            && reputation.unobserved_micros(now_micros) >= SELDOM_MICROS
            && let Some(pace) = self.norm.busiest().relative_pace(micros)
        {
            reputation.observe_pace(pace, now_micros);
        }
    }

    /// Records the requests in flight at a backend from other nodes, as those nodes report them.
    /// Workers must not call it.
    pub fn record_remote_load(&self, index: BackendIndex, others: u32, now_micros: u64) {
        self.record_others(index, others, false, now_micros);
    }

    fn record_others(&self, index: BackendIndex, others: u32, probed: bool, now_micros: u64) {
        if let Some(backend) = self.backends.get(index.index()) {
            backend.load.others().set(others, now_micros);
            let own = backend.load.in_flight();
            self.policy
                .record_load(index, own, others, probed, now_micros);
        }
    }
}
