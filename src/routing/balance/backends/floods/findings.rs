//! What an isolation has seen of its sources, and which of them are victims. Times are in seconds.

use std::collections::BTreeMap;

use super::counts::{CHANCE, Demand, LONG_POLL_TIME, POLL_TIME, RECENT, RequestCounts};
use super::flows::FloodSource;
use super::suspects::{FLOOD_FACTOR, is_slower};
use super::url_times::STEADY;

/// A difference in time below this shows nothing.
const NOISE: f32 = 0.05;

/// The requests of a source that has a cap from an isolation.
pub(super) struct IsolatedSource {
    pub(super) source: FloodSource,
    pub(super) recent: Demand,
    pub(super) current: Demand,
}

/// What an isolation has found about a source that takes its usual time again.
#[derive(Clone, Copy)]
pub(super) enum Clearance {
    Victim,
    /// It is slow and large enough to fill the backends if its requests have turned into work.
    Doubtful,
}

/// The findings of one isolation.
#[derive(Default)]
pub(super) struct Findings {
    sources: BTreeMap<FloodSource, SourceFinding>,
    /// The response time of all sources when it last fell, and the time since.
    least_time: Option<f32>,
    steady_for: f32,
    /// The time since any source was first quick again.
    quick_for: Option<f32>,
}

#[derive(Clone, Copy, Default)]
struct SourceFinding {
    /// The longest time of its requests since they have been late. Long polls may never be.
    late_time: Option<f32>,
    /// True if its latest responses took their usual time, however long ago they came.
    was_quick: bool,
    /// Whether it has lost half of its delay, once it has been late and had a response.
    has_improved: Option<bool>,
}

impl IsolatedSource {
    /// Returns the time of its current requests, including those that have yet to end.
    fn time(&self) -> f32 {
        let current = self.current.actual;
        (current.busy / current.ended).max(response_time(current))
    }

    fn usual_time(&self) -> f32 {
        self.recent.usual.mean_time()
    }

    /// Returns the requests that it would have in flight without a cap.
    fn demand(&self) -> f32 {
        let time = self.time().min(self.recent.actual.mean_time());
        self.recent.actual.arrived / RECENT * time.max(self.usual_time())
    }

    pub(super) fn is_work(&self) -> bool {
        self.usual_time() < LONG_POLL_TIME
    }

    fn has_response(&self) -> bool {
        self.current.actual.responses > 0.8
    }

    fn is_costly(&self) -> bool {
        self.time() > FLOOD_FACTOR * self.usual_time() + NOISE
    }

    /// Reports whether its current requests take their usual time.
    fn is_quick(&self) -> bool {
        let (current, usual) = (self.current.actual, self.recent.usual);
        let has_changed = self.usual_time() >= POLL_TIME
            && (usual.left_share() > 0.5 || FLOOD_FACTOR * self.time() < self.usual_time());
        // After an upgrade, its usual responses may count as cache hits.
        let is_instant =
            current.ended > 2.0 * CHANCE && current.left < current.ended && self.time() < NOISE;
        !has_changed && (is_instant || self.has_response() && !self.is_costly())
    }

    /// A client's usual time is bounded by that of its URL class, which hides its polls.
    fn may_have_polled(&self) -> bool {
        self.source.client().is_some() && self.time() > 1.5 * self.usual_time() + NOISE
    }
}

impl Findings {
    pub(super) fn advance(&mut self, seconds: f32) {
        self.steady_for += seconds;
        self.quick_for = self.quick_for.map(|time| time + seconds);
    }

    /// Allows more time, because the backends may only now begin to drain.
    pub(super) fn postpone(&mut self) {
        self.steady_for = -RECENT;
    }

    pub(super) fn record(&mut self, isolated: &[IsolatedSource]) {
        self.sources
            .retain(|source, _| isolated.iter().any(|own| own.source == *source));
        for own in isolated {
            let finding = self.sources.entry(own.source).or_default();
            let recent = own.recent.actual;
            if recent.late_share() > 0.5 && is_slower(own.recent) {
                let late = finding.late_time.get_or_insert(recent.mean_time());
                *late = late.max(recent.mean_response_time().unwrap_or(0.0));
            }
            if own.is_quick() || own.has_response() {
                finding.was_quick = own.is_quick();
                finding.has_improved = finding.late_time.map(|late| {
                    finding.has_improved == Some(true)
                        || own.is_quick()
                        || response_time(own.current.actual) < late.midpoint(own.usual_time())
                });
            }
        }
        if isolated.iter().any(IsolatedSource::is_quick) {
            self.quick_for.get_or_insert(0.0);
        }
        // Only a new low counts, or the spread of the times could prolong an isolation for good.
        let time = response_time(
            isolated
                .iter()
                .map(|own| own.current)
                .sum::<Demand>()
                .actual,
        );
        let recent = response_time(isolated.iter().map(|own| own.recent).sum::<Demand>().actual);
        if time < STEADY.start * recent.min(self.least_time.unwrap_or(recent)) {
            self.least_time = Some(time);
            self.steady_for = 0.0;
        }
    }

    /// Reports whether the responses have stopped becoming quicker.
    pub(super) fn is_steady(&self) -> bool {
        self.steady_for > RECENT
    }

    /// Reports whether the recovery of a `source` would show that the caps have helped.
    pub(super) fn is_witness(&self, source: FloodSource) -> bool {
        self.has_helped() && self.sources[&source].late_time.is_some()
    }

    /// Long polls that have turned into work need not take any longer. So a slow source is cleared
    /// only if other `isolated` sources explain the queue, by their size or by their cost.
    pub(super) fn judge(
        &self,
        own: &IsolatedSource,
        isolated: &[IsolatedSource],
        is_drained: bool,
        is_first: bool,
    ) -> Option<Clearance> {
        let was_quick = |own: &IsolatedSource| self.sources[&own.source].was_quick;
        if !(own.is_quick() || is_drained && was_quick(own)) {
            return None;
        }
        // A page whose latest response came from behind the backlog only looks large and costly.
        let is_measured = |other: &IsolatedSource| {
            self.sources[&other.source]
                .has_improved
                .unwrap_or(!other.is_work())
        };
        let mut others = isolated
            .iter()
            .filter(|other| other.source != own.source && is_measured(other));
        let is_larger = |other: &IsolatedSource| other.demand() > own.demand();
        if own.usual_time() < POLL_TIME {
            let is_victim = !own.may_have_polled()
                || others.any(|other| other.recent.actual.outweighs(own.recent.actual));
            return Some(if is_victim {
                Clearance::Victim
            } else {
                Clearance::Doubtful
            });
        }
        let mut work = others.clone().filter(|other| other.is_work());
        // Victims look large until they have had a response without the backlog. That may have
        // misled a previous isolation.
        let is_minor = is_first
            && self.quick_for.is_some_and(|time| time > RECENT / 2.0)
            && work.clone().map(IsolatedSource::demand).sum::<f32>() > 1.5 * own.demand()
            || is_drained && work.any(is_larger);
        if own.is_work() && is_minor {
            return Some(Clearance::Victim);
        }
        // A slowdown delays all alike, but is harder to see in slow requests.
        let is_culprit = |other: &IsolatedSource| {
            other.is_costly()
                && is_slower(other.recent)
                && !was_quick(other)
                && other.recent.delay() > FLOOD_FACTOR * own.recent.delay()
        };
        let is_explained = others.any(|other| is_larger(other) || is_culprit(other));
        (is_drained && is_explained).then_some(Clearance::Doubtful)
    }

    /// Clears all but the largest source, for an isolation that has found no victim. Returns `None`
    /// if there was no queue, or only one source.
    pub(super) fn conclude(
        &self,
        isolated: &[IsolatedSource],
    ) -> Option<Vec<(FloodSource, Clearance)>> {
        // The adaptive limit may have removed the delay before the isolation began.
        let is_cured = self.sources.values().any(|finding| finding.was_quick)
            && !isolated.iter().any(|own| is_slower(own.recent));
        let largest = isolated
            .iter()
            .map(IsolatedSource::demand)
            .fold(0.0, f32::max);
        let smaller = isolated.iter().filter(|own| own.demand() < largest);
        let victims: Vec<_> = smaller
            .map(|own| (own.source, Clearance::Doubtful))
            .collect();
        let busy = isolated
            .iter()
            .filter(|own| own.recent.actual.arrived > CHANCE);
        ((self.has_helped() || is_cured) && busy.count() > 1).then_some(victims)
    }

    /// A queue delays all sources, so half of them must improve. One may just have been repaired.
    fn has_helped(&self) -> bool {
        let count = |improved| {
            let findings = self.sources.values();
            findings
                .filter(|own| own.has_improved == Some(improved))
                .count()
        };
        count(true) >= count(false).max(1)
    }
}

/// Returns NaN without a response, which fails every comparison.
fn response_time(counts: RequestCounts) -> f32 {
    counts.response_time / counts.responses
}
