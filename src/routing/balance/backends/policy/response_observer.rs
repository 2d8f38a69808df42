//! Feeds the results of exchanges to the policies of their group: the serving one and its shadow.
//!
//! Each policy gets only the data it uses, so response times cost nothing in a group whose policies
//! ignore them.

use weir_base::cold::unlikely;
use weir_base::id::{BackendIndex, WorkerId};
use weir_config::{Adaptive, PolicyKind};

use super::adaptive::concurrency_bucket;
use super::{Policy, estimate};
use crate::backends::availability::{AvailabilityBits, ExchangeResult};
use crate::backends::latency::bucket_of;
use crate::table::Group;

/// The measurements of one response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseSample {
    /// Time from sending the request to the head of the response.
    pub micros: u64,
    /// The concurrency bucket of the request: see [`Group::concurrency_bucket`].
    pub bucket: u8,
    pub status: u16,
}

/// The load that a backend reports when it is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbedLoad {
    /// The backend's requests in flight.
    pub in_flight: u32,
    /// The expected response time of one more request, if the backend knows it.
    pub latency_micros: Option<u64>,
}

impl ExchangeResult {
    /// Returns the result for the status of a response.
    #[must_use]
    pub fn of_status(status: u16) -> ExchangeResult {
        match status {
            502..=504 => ExchangeResult::GatewayFailed,
            500.. => ExchangeResult::ServerFailed,
            _ => ExchangeResult::Answered,
        }
    }
}

/// Too Many Requests (RFC 6585): a fast response of an overloaded backend.
const TOO_MANY_REQUESTS: u16 = 429;

impl Group {
    /// Returns whether a backend with this availability may be used, possibly only by panic mode.
    #[inline]
    #[must_use]
    pub fn is_usable(&self, word: AvailabilityBits) -> bool {
        word.is_up() || self.standing.is_panicking() && word.is_usable_in_panic()
    }

    /// Returns the serving policy and its shadow.
    pub(super) fn policies(&self) -> impl Iterator<Item = &Policy> {
        let shadow = self.shadow.as_ref().map(|shadow| &shadow.policy);
        [Some(&self.policy), shadow].into_iter().flatten()
    }

    /// Returns whether the serving policy or its shadow places by a key.
    #[inline]
    #[must_use]
    pub fn needs_key(&self) -> bool {
        self.policies().any(|policy| policy.kind().needs_key())
    }

    /// Returns the parameters of the adaptive policy, if the serving policy or its shadow is
    /// adaptive.
    #[must_use]
    pub fn adaptive(&self) -> Option<Adaptive> {
        let mut policies = self.policies();
        let adaptive = policies.find(|policy| policy.kind() == PolicyKind::Adaptive);
        adaptive.map(|policy| policy.settings().adaptive)
    }

    /// Returns the concurrency bucket of a request that was just sent to `backend`; 0 if no policy
    /// needs it.
    #[inline]
    #[must_use]
    pub fn concurrency_bucket(&self, backend: BackendIndex, now_micros: u64) -> u8 {
        concurrency_bucket(self, backend, now_micros)
    }

    /// Records a response for the policies that use it. A 429 means that the backend is
    /// overloaded and counts as a failure; other failures are recorded by [`Group::failed`]. Only
    /// `worker` itself may call it.
    #[inline(always)]
    pub fn answered(
        &self,
        index: BackendIndex,
        worker: WorkerId,
        answer: ResponseSample,
        now_micros: u64,
    ) {
        let Some(backend) = self.backends.get(index.index()) else {
            return;
        };
        if self
            .policies()
            .any(|policy| policy.kind() == PolicyKind::PeakEwma)
        {
            backend.load.observe(worker, answer.micros, now_micros);
        }
        if unlikely(answer.status == TOO_MANY_REQUESTS) {
            self.failed(index, now_micros);
        } else if answer.status < 500
            && let Some(adaptive) = self.policies().find_map(Policy::adaptive_rule)
        {
            let took = answer.micros.max(1) as f32;
            let bucket = usize::from(answer.bucket);
            if self.norm.observe(worker, bucket, took) {
                let count = self.backends.len();
                let under_way = self.load.in_flight();
                self.norm.look(worker, count, under_way, now_micros);
            }
            if let Some(usual) = self.norm.usual(worker) {
                let fading = adaptive.fading(now_micros, self.norm.traffic(worker));
                backend.load.latency().observe(bucket, took, &usual, fading);
            }
        }
    }

    /// Records a failed exchange at `backend`, for the policies that use it.
    pub fn failed(&self, backend: BackendIndex, now_micros: u64) {
        let adaptive = self.policies().find_map(Policy::adaptive_rule);
        if let (Some(backend), Some(adaptive)) = (self.backends.get(backend.index()), adaptive) {
            // The values of any worker are good enough.
            let usual = self.norm.usual(WorkerId(0));
            let fading = adaptive.fading(now_micros, self.norm.traffic(WorkerId(0)));
            let latency = backend.load.latency();
            latency.observe_failure(adaptive.failure_penalty, usual.as_ref(), fading);
        }
    }

    /// Records the load a probed backend reports. Workers must not call it.
    pub fn record_probe(&self, index: BackendIndex, load: ProbedLoad, now_micros: u64) {
        let Some(backend) = self.backends.get(index.index()) else {
            return;
        };
        let others = load.in_flight.saturating_sub(backend.load.in_flight());
        self.record_others(index, others, true, now_micros);
        let worker = WorkerId(0);
        let adaptive = self.policies().find_map(Policy::adaptive_rule);
        let (Some(adaptive), Some(micros)) = (adaptive, load.latency_micros) else {
            return;
        };
        // The reported time is used only if this node sees few responses. If it sees many, its own
        // observations are better than the report, which the backend derives from few requests.
        let traffic = self.norm.traffic(worker);
        if let (true, Some(usual)) = (adaptive.is_seldom(traffic), self.norm.usual(worker)) {
            let bucket = bucket_of(load.in_flight.saturating_add(1));
            let fading = adaptive.fading(now_micros, traffic);
            let took = micros.max(1) as f32;
            backend.load.latency().observe(bucket, took, &usual, fading);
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
            for policy in self.policies() {
                policy.record_load(index, own, others, probed, now_micros);
            }
        }
    }

    /// Counts a pick that the shadow policy has repeated, and whether it chose another backend.
    pub fn compare(
        &self,
        worker: WorkerId,
        served: BackendIndex,
        chosen: Option<BackendIndex>,
        now_micros: u64,
    ) {
        let stats = self.backends[served.index()].stats.of(worker);
        stats.shadow_compared.inc();
        if chosen != Some(served) {
            stats.shadow_differed.inc();
        }
        if let Some(chosen) = chosen {
            let stats = self.backends[chosen.index()].stats.of(worker);
            stats.shadow_chosen.inc();
            let expected = estimate(self, chosen, worker, now_micros);
            let micros = expected.map_or(0, |estimate| estimate.latency_micros as u64);
            stats.shadow_busy_micros.add(micros);
        }
    }
}
