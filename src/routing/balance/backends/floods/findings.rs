//! What an isolation has seen of its sources, and which of them are victims. Times are in seconds.

use std::collections::BTreeMap;

use super::counts::{CHANCE, CURRENT, Demand, LONG_POLL_TIME, POLL_TIME, RECENT, RequestCounts};
use super::flows::FloodSource;
use super::suspects::{FAR_MORE, FLOOD_FACTOR, is_slower};
use super::url_times::{SAME_SLOWDOWN, STEADY};

/// A difference in time below this shows nothing.
const NOISE: f32 = 0.05;

/// A source that may be polls is not cleared for this long after a quicker one has been late.
const DOUBT: f32 = 3.0;

/// A page that was never late counts as a victim once it loses this share of its clients.
const STARVED_SHARE: f32 = 0.3;

/// A backlog is draining while the requests in flight keep falling to this share.
const DRAINED_SHARE: f32 = 0.7;

/// A longer delay counts as this, or a few requests that hang could prolong an isolation at will.
pub(super) const DELAY_MAX: f32 = 75.0;

/// The requests of a source that has a cap from an isolation.
pub(super) struct IsolatedSource {
    pub(super) source: FloodSource,
    pub(super) recent: Demand,
    pub(super) current: Demand,
    /// True if it has shown under its cap that it is a flood.
    pub(super) is_culprit: bool,
}

/// The findings of one isolation.
#[derive(Default)]
pub(super) struct Findings {
    sources: BTreeMap<FloodSource, SourceFinding>,
    /// The response time of all sources and their requests in flight, when each last fell, and the
    /// time since either did.
    least_time: Option<f32>,
    least_load: Option<f32>,
    steady_for: f32,
    /// The time since any late source was first quick again.
    quick_for: Option<f32>,
    /// True once a source has been cleared.
    has_victim: bool,
}

#[derive(Clone, Copy, Default)]
struct SourceFinding {
    /// The longest time of its requests since they have been late. Long polls may never be.
    late_time: Option<f32>,
    /// True if its latest responses took their usual time, however long ago they came.
    was_quick: bool,
    /// Whether it has lost half of its delay, once it has been late and had a response. The
    /// adaptive limit may have removed the delay before, so a starved page counts as improved.
    has_improved: Option<bool>,
    /// For how much longer its time may hide a short queue, which a quicker source has shown.
    doubt: f32,
}

impl IsolatedSource {
    /// Returns the time of its current requests, including those that have yet to end.
    fn time(&self) -> f32 {
        let current = self.current.actual;
        (current.busy / current.ended).max(response_time(current))
    }

    /// Returns how much of the backends it would need if its requests took this `time`. A queue
    /// adds the same time to all requests, which favours a source with few. So the time is squared.
    fn demand(&self, time: f32) -> f32 {
        self.recent.actual.arrived * time.powi(2)
    }

    fn usual_time(&self) -> f32 {
        self.recent.usual.mean_time()
    }

    fn is_work(&self) -> bool {
        self.usual_time() < LONG_POLL_TIME
    }

    fn has_response(&self) -> bool {
        self.current.actual.has_response()
    }

    fn is_costly(&self) -> bool {
        self.time() > FLOOD_FACTOR * self.usual_time() + NOISE
    }

    /// Reports whether it loses clients only because its requests wait in weir.
    fn is_starved(&self) -> bool {
        self.is_quick()
            && self.is_work()
            && self.time() < STEADY.end * self.usual_time()
            && self.recent.actual.lost_share() > STARVED_SHARE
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
}

impl Findings {
    pub(super) fn advance(&mut self, seconds: f32) {
        self.steady_for += seconds;
        self.quick_for = self.quick_for.map(|time| time + seconds);
        self.sources
            .values_mut()
            .for_each(|own| own.doubt -= seconds);
    }

    /// Allows more time, because the backends may only now begin to drain.
    pub(super) fn postpone(&mut self) {
        self.steady_for = -RECENT;
    }

    pub(super) fn record(&mut self, isolated: &[IsolatedSource]) {
        let known = self.sources.len();
        self.sources
            .retain(|source, _| isolated.iter().any(|own| own.source == *source));
        self.has_victim |= self.sources.len() < known;
        for own in isolated {
            let finding = self.sources.entry(own.source).or_default();
            let recent = own.recent.actual;
            if recent.late_share() > 0.5 && is_slower(own.recent) {
                let late = finding.late_time.get_or_insert(recent.mean_time());
                *late = late.max(recent.mean_response_time().unwrap_or(0.0));
            }
            if own.is_quick() || own.has_response() {
                finding.was_quick = own.is_quick();
                if own.is_quick() && own.is_work() && finding.late_time.is_some() {
                    self.quick_for.get_or_insert(own.time());
                }
                if let Some(late) = finding.late_time {
                    let has_halved =
                        response_time(own.current.actual) < late.midpoint(own.usual_time());
                    finding.has_improved =
                        Some(finding.has_improved == Some(true) || own.is_quick() || has_halved);
                } else if own.is_starved() {
                    finding.has_improved = Some(true);
                    self.quick_for.get_or_insert(own.time());
                }
            }
        }
        self.look_for_queue(isolated);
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
        // The responses from a backlog do not become quicker until it has gone.
        let work = isolated.iter().filter(|own| own.is_work());
        let load = work.map(|own| own.current.actual.busy).sum::<f32>() / CURRENT;
        if load + CHANCE < DRAINED_SHARE * *self.least_load.get_or_insert(load) {
            self.least_load = Some(load);
            self.steady_for = self.steady_for.min(0.0);
        }
    }

    /// Reports whether the responses have stopped becoming quicker. Only a request that was sent
    /// after the last fall can show that.
    pub(super) fn is_steady(&self) -> bool {
        self.steady_for > RECENT.max(self.least_time.unwrap_or(0.0).min(DELAY_MAX))
    }

    /// Reports whether the recovery of a `source` would show that the caps have helped.
    pub(super) fn is_witness(&self, source: FloodSource) -> bool {
        self.has_helped() && self.sources[&source].has_improved.is_some()
    }

    /// Polls that have turned into work need not take any longer. So a slow source is a victim only
    /// if another of the `isolated` ones is larger or has stayed slow, or if the group already
    /// `has_flood`.
    pub(super) fn is_victim(
        &self,
        own: &IsolatedSource,
        isolated: &[IsolatedSource],
        has_flood: bool,
    ) -> bool {
        let mut others = isolated.iter().filter(|other| other.source != own.source);
        // A slow page counts as such if nothing else can have been the victim.
        let is_quickest = !self.has_victim
            && others
                .clone()
                .all(|other| other.usual_time() > FLOOD_FACTOR * own.usual_time());
        let explains_queue = |other: &IsolatedSource| {
            let has_stayed_slow = other.is_work()
                && !self.sources[&other.source].was_quick
                && self.quick_for.is_some_and(|time| time > RECENT / 4.0);
            has_stayed_slow || other.recent.usual.busy > own.recent.usual.busy
        };
        let is_explained =
            self.sources[&own.source].doubt <= 0.0 && (has_flood || others.any(explains_queue));
        own.is_quick()
            && (own.is_work() || is_quickest)
            && (own.usual_time() < POLL_TIME || is_explained)
    }

    /// Returns the likeliest victim, for an isolation that has found none. Returns `None` if there
    /// was no queue, or only one source.
    pub(super) fn conclude(&self, isolated: &[IsolatedSource]) -> Option<FloodSource> {
        // The adaptive limit may have removed the delay before the isolation began.
        let is_cured = self.sources.values().any(|finding| finding.was_quick)
            && !isolated.iter().any(|own| is_slower(own.recent));
        let busy = isolated.iter().filter(|own| own.recent.usual.arrived > 1.0);
        // Among the quick ones that is the smallest, and otherwise the one that has slowed least.
        let likeliest = busy.clone().min_by_key(|own| {
            let was_quick = self.sources[&own.source].was_quick;
            let Demand { actual, usual } = own.recent;
            let rank = if was_quick {
                usual.busy
            } else {
                actual.mean_time() / usual.mean_time()
            };
            (!usual.may_be_page(), !was_quick, (10.0 * rank) as u32)
        })?;
        // If all keep the same short delay, only a backlog beside a slowdown has gone.
        let mut delays = busy
            .clone()
            .filter(|own| own.is_work())
            .map(|own| own.recent.delay());
        let is_slowdown = is_slower(likeliest.recent)
            && likeliest.recent.delay() < RECENT
            && delays.all(|delay| SAME_SLOWDOWN.contains(&(delay / likeliest.recent.delay())))
            && self.quick_for.is_none();
        ((self.has_helped() && !is_slowdown || is_cured) && busy.count() > 1)
            .then_some(likeliest.source)
    }

    /// A short queue shows in the times of quick pages, but not in those of slow sources.
    fn look_for_queue(&mut self, isolated: &[IsolatedSource]) {
        for own in isolated {
            // Not `own.time()`, which spikes between responses if only one request is in flight.
            let time = response_time(own.current.actual);
            let is_queued = |other: &IsolatedSource| {
                !self.sources[&other.source].was_quick
                    && other.time() < time
                    && other.demand(other.time()) < FAR_MORE * own.demand(time)
            };
            if isolated.iter().any(is_queued) {
                self.sources.entry(own.source).or_default().doubt = DOUBT;
            }
        }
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
