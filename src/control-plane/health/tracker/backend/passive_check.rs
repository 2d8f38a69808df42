//! The judgement of one backend by its responses to real traffic.
//!
//! An ejection opens the backend's [`Circuit`]. A worker ejects it after consecutive failures;
//! `crate::tracker::ejections` does so for its error rate, as an outlier of its group, or because
//! another node has. It returns by time, by half-open probes, or by health checks.
//!
//! While its group is strained, it gets *early probes* before its time is over. Their failures do
//! not prolong the ejection.

use std::time::Duration;

use crate::Moment;
use crate::circuit::{Circuit, CircuitEvent, CircuitState};
use crate::outlier::BackendSample;
use crate::status::{HealthReason, HealthSource, Opinion};

use super::{SharedEjection, StepContext, TableBackend};
use crate::tracker::group::TrackedGroup;
use crate::tracker::outlier_inputs::{BackendTotals, EjectionReason, ejection_times};
use crate::tracker::shared_checks::CheckExchange;

/// Time between two early probes, unless the first has passed.
const EARLY_PROBE_EVERY: Duration = Duration::from_secs(1);

/// Number of early probes that must pass in a row, unless `half_open_requests` is larger.
const EARLY_PASSES_MIN: u32 = 3;

pub struct PassiveCheck {
    pub circuit: Circuit,
    /// The kind of the last ejection.
    pub(crate) kind: EjectionReason,
    pub shared: SharedEjection,
    /// The backend's counters when they were last added to the circuit.
    counted: BackendTotals,
    /// The backend's counters when it was last compared with its group.
    compared: BackendTotals,
    next_early_probe: Moment,
    /// The number of early probes that have passed in a row; `None` unless one was permitted since
    /// the last failure.
    early_passes: Option<u32>,
    opinion: Opinion,
}

impl PassiveCheck {
    pub(super) fn new(entry: &TableBackend) -> PassiveCheck {
        let totals = BackendTotals::from_stats(&entry.stats);
        PassiveCheck {
            circuit: Circuit::default(),
            kind: EjectionReason::Traffic,
            shared: SharedEjection::default(),
            counted: totals,
            compared: totals,
            next_early_probe: Moment::ZERO,
            early_passes: None,
            opinion: Opinion::Unknown,
        }
    }

    pub(super) fn opinion(&self) -> &Opinion {
        &self.opinion
    }

    /// Reports whether the backend is ejected because connections to it have failed.
    pub(super) fn is_unreachable(&self) -> bool {
        !self.circuit.is_closed() && self.kind == EjectionReason::Connects
    }

    /// Applies a new table. Traffic from before a rule was enabled may be too old for it.
    pub(super) fn carry_over(
        &mut self,
        entry: &TableBackend,
        before: &TrackedGroup,
        group: &TrackedGroup,
    ) {
        if !before.counts_attempts() {
            self.counted = BackendTotals::from_stats(&entry.stats);
            self.circuit.forget_attempts();
        }
        if group.compares && !before.compares {
            self.compared = BackendTotals::from_stats(&entry.stats);
        }
    }

    pub(super) fn forget_traffic(&mut self, entry: &TableBackend) {
        self.counted = BackendTotals::from_stats(&entry.stats);
        self.compared = self.counted;
        self.circuit.forget_attempts();
    }

    /// Adds the attempts since the last call to the circuit.
    pub(crate) fn count_attempts(&mut self, entry: &TableBackend, now: Moment) {
        let sample = self.counted.advance(&entry.stats);
        self.circuit.count(sample.requests, sample.failures, now);
    }

    /// Returns the backend's traffic since the last call, to compare it with its group.
    pub(crate) fn sample(&mut self, entry: &TableBackend) -> BackendSample {
        self.compared.advance(&entry.stats)
    }

    pub(super) fn eject(
        &mut self,
        reason: HealthReason,
        kind: EjectionReason,
        entry: &TableBackend,
        context: StepContext<'_>,
    ) {
        self.early_passes = None;
        self.next_early_probe = context.now + EARLY_PROBE_EVERY;
        let times = ejection_times(&context.group.compiled.outlier);
        self.circuit.open(&times, context.now);
        self.circuit.forget_attempts();
        self.shared.begin();
        // A worker that has reported the ejection has published it already. But if the backend was
        // not tracked yet, `TrackedBackend::new` has undone that since.
        self.set_ejected(reason, kind, entry);
        entry.standing.grant_half_open_permits(0);
    }

    pub(super) fn set_ejected(
        &mut self,
        reason: HealthReason,
        kind: EjectionReason,
        entry: &TableBackend,
    ) {
        (self.opinion, self.kind) = (Opinion::Down(reason), kind);
        entry.standing.eject();
        if kind == EjectionReason::Connects {
            entry.standing.set_unreachable();
        }
    }

    pub(super) fn readmit(&mut self, source: HealthSource, entry: &TableBackend, now: Moment) {
        self.circuit.close(now);
        entry.standing.readmit();
        self.shared.end(entry, source == HealthSource::Check, now);
        self.opinion = Opinion::Unknown;
    }

    pub(crate) fn publish_ejection(&mut self, exchange: &dyn CheckExchange) {
        self.shared.publish(&self.opinion, exchange);
    }

    /// Records a health check; returns whether it ends the ejection.
    pub(super) fn is_ended_by_check(&mut self, passed: bool, group: &TrackedGroup) -> bool {
        self.circuit.checked(passed, group.check().rise)
            && self
                .kind
                .is_lifted_by(group.check(), self.circuit.has_failed_checks())
    }

    /// Permits the next early probe if it is due and the group `is_strained`. Otherwise a permit
    /// that no request has taken expires.
    pub(crate) fn probe_early(
        &mut self,
        is_strained: bool,
        entry: &TableBackend,
        context: StepContext<'_>,
    ) {
        if self.circuit.state() != CircuitState::Open || context.now < self.next_early_probe {
            return;
        }
        if is_strained {
            self.permit_early_probe(entry, context);
        } else {
            entry.standing.permit_early_probe(false);
        }
    }

    fn permit_early_probe(&mut self, entry: &TableBackend, context: StepContext<'_>) {
        self.next_early_probe = context.now + EARLY_PROBE_EVERY;
        self.early_passes.get_or_insert(0);
        // A policy that still distrusts the backend would not choose it.
        entry.load.reputation().give_another_chance();
        entry.standing.permit_early_probe(true);
        context.group.compiled.queue.waiting.open();
    }

    /// Records the result of a half-open or an early probe.
    pub(super) fn probed(
        &mut self,
        passed: bool,
        entry: &TableBackend,
        context: StepContext<'_>,
    ) -> CircuitEvent {
        let outlier = &context.group.compiled.outlier;
        if !passed {
            self.early_passes = None;
        } else if let Some(passes) = &mut self.early_passes
            && self.circuit.state() == CircuitState::Open
        {
            *passes += 1;
            if *passes >= outlier.half_open_requests.max(EARLY_PASSES_MIN) {
                return CircuitEvent::Close;
            }
            self.permit_early_probe(entry, context);
        }
        let times = ejection_times(outlier);
        let event = self.circuit.probed(passed, &times, context.now);
        if let CircuitEvent::Open(_) = event {
            entry.standing.grant_half_open_permits(0);
            let ejections = context.group.compiled.standing.ejections();
            ejections.by_cause.inc("half_open_probe");
        }
        event
    }

    /// Grants half-open probes when the ejection is over.
    pub(super) fn tick(&mut self, entry: &TableBackend, context: StepContext<'_>) -> CircuitEvent {
        let probes = context.group.compiled.outlier.half_open_requests;
        let patience = context.group.compiled.outlier.interval;
        let has_permits = entry.standing.has_half_open_permits();
        let event = self
            .circuit
            .tick(probes, patience, has_permits, context.now);
        if let CircuitEvent::Try(count) = event {
            entry.standing.grant_half_open_permits(count);
        }
        event
    }
}
