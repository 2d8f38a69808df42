//! Finds a flood that a long queue hides. Times are in seconds.
//!
//! A URL or client that turns costly at its usual rate soon takes no longer than its victims. So
//! while most clients are lost and nothing stands out, every delayed source gets a cap of at most
//! its usual requests in flight. Once the backends have drained, the victims take their usual time
//! again and are cleared. If none is, the backends have become slower, and all these caps end.
//!
//! The backends drain only if all nodes take part, so the node that begins invites the others.

use std::collections::BTreeMap;

use super::counts::{CHANCE, Demand, LONG_POLL_TIME, POLL_TIME, RECENT, RequestCounts};
use super::flows::{CountedFlowId, FloodSource, USUAL_MEMORY, by_url};
use super::suspects::{FLOOD_FACTOR, SHARE_MIN, is_slower};
use super::url_times::{SAME_SLOWDOWN, STEADY};

/// It begins once this share of the clients is lost, so that it costs little in a slowdown. It
/// needs fewer in a proved queue, and more while a known flood may have left a backlog.
const LOST_SHARE_MIN: f32 = 0.6;
const LOST_SHARE_IN_QUEUE: f32 = 0.15;
const LOST_SHARE_IN_BACKLOG: f32 = 0.9;

/// While the adaptive limit works, requests take at most this many times their usual time.
const LIMITED_SLOWNESS_MAX: f32 = 6.0;

/// A queue delays nearly all requests, unlike customers that hang and retry.
const LATE_SHARE_MIN: f32 = 0.85;

/// With this many times the usual requests, a crowd explains the delay.
const CROWD_GROWTH: f32 = 1.3;

/// A difference in time below this shows nothing.
const NOISE: f32 = 0.05;

/// The proof of a queue by the adaptive limit counts for this long.
const PROOF_MEMORY: f32 = 20.0;

/// The other nodes are asked to join for this long.
const INVITATION: f32 = 3.0;

/// The requests of a source that has a cap from an isolation.
pub(super) struct IsolatedSource {
    pub(super) source: FloodSource,
    pub(super) recent: Demand,
    pub(super) current: Demand,
}

/// What an isolation has found about a source that takes its usual time again.
#[derive(Clone, Copy)]
pub(super) enum Verdict {
    Victim,
    /// It is slow and large enough to fill the backends if its requests have turned into work.
    Doubtful,
}

#[derive(Default)]
pub(super) struct Isolation {
    phase: IsolationPhase,
    /// The time since the phase has begun.
    lasted: f32,
    /// How often it has begun in this incident.
    count: i32,
    /// The time since the responses of the isolated sources were last becoming quicker.
    steady_for: f32,
    /// The time since any of them was first quick again.
    quick_for: Option<f32>,
    /// True if this node has begun it by itself.
    is_own: bool,
    /// For how much longer the invitation of another node counts, and the proof of a queue.
    invited_for: f32,
    proved_for: f32,
    /// For how long that proof has counted without a break.
    limited_for: f32,
}

#[derive(Clone, Copy, Default)]
enum IsolationPhase {
    #[default]
    Off,
    Active,
    /// Requests have taken this long without a queue.
    Failed(f32),
}

impl IsolatedSource {
    /// Returns the time of its current requests, including those that have yet to end.
    fn time(&self) -> f32 {
        let current = self.current.actual;
        (current.busy / current.ended).max(current.response_time / current.responses)
    }

    /// Returns the requests that it would have in flight without a cap.
    fn demand(&self) -> f32 {
        let time = self.time().min(self.recent.actual.mean_time());
        self.recent.actual.arrived / RECENT * time.max(self.recent.usual.mean_time())
    }

    fn is_work(&self) -> bool {
        self.recent.usual.mean_time() < LONG_POLL_TIME
    }

    fn is_culprit(&self) -> bool {
        self.is_costly() && is_slower(self.recent) && !self.was_quick()
    }

    fn is_costly(&self) -> bool {
        self.time() > FLOOD_FACTOR * self.recent.usual.mean_time() + NOISE
    }

    /// Like [`is_quick`](Self::is_quick), for a source with too few current requests.
    fn was_quick(&self) -> bool {
        let Demand { actual, usual } = self.recent;
        let slowness = actual.response_time / actual.responses / usual.mean_time();
        actual.responses > 0.5 * actual.ended.max(1.0)
            && (FLOOD_FACTOR.recip()..FLOOD_FACTOR).contains(&slowness)
    }

    /// Reports whether its current requests take their usual time.
    fn is_quick(&self) -> bool {
        let (current, usual) = (self.current.actual, self.recent.usual);
        let has_changed = usual.mean_time() >= POLL_TIME
            && (usual.left_share() > 0.5 || FLOOD_FACTOR * self.time() < usual.mean_time());
        // After an upgrade, its usual responses may count as cache hits.
        let is_instant =
            current.ended > 2.0 * CHANCE && current.left < current.ended && self.time() < NOISE;
        !has_changed && (is_instant || current.responses > 0.8 && !self.is_costly())
    }
}

impl Isolation {
    /// Reports whether the other nodes must be asked to join.
    pub(super) fn has_just_begun(&self) -> bool {
        self.is_active() && self.is_own && self.lasted < INVITATION
    }

    pub(super) fn invite(&mut self) {
        if !self.is_active() && (self.count == 0 || self.lasted > INVITATION) {
            self.invited_for = INVITATION;
        }
    }

    pub(super) fn is_invited(&self) -> bool {
        self.invited_for > 0.0
    }

    pub(super) fn note_proved_queue(&mut self) {
        self.proved_for = PROOF_MEMORY;
    }

    pub(super) fn has_proved_queue(&self) -> bool {
        self.proved_for > 0.0
    }

    pub(super) fn is_active(&self) -> bool {
        matches!(self.phase, IsolationPhase::Active)
    }

    pub(super) fn advance(&mut self, seconds: f32, is_alert: bool) {
        self.lasted += seconds;
        self.steady_for += seconds;
        self.quick_for = self.quick_for.map(|time| time + seconds);
        self.invited_for -= seconds;
        self.proved_for -= seconds;
        self.limited_for = if self.has_proved_queue() {
            self.limited_for + seconds
        } else {
            0.0
        };
        if !is_alert && self.lasted > 4.0 * RECENT {
            self.count = 0;
            self.enter(IsolationPhase::Off);
        }
    }

    /// Begins or widens it, and returns the sources that need a cap. `flows` are the recent
    /// requests of those that have none.
    pub(super) fn select(
        &mut self,
        flows: &[(CountedFlowId, Demand)],
        has_backlog: bool,
    ) -> Vec<FloodSource> {
        let sources = delayed_sources(flows);
        let delayed: Demand = sources.values().copied().sum();
        if self.is_active() {
            // The backends may only now begin to drain.
            if !sources.is_empty() && self.lasted < 4.0 * RECENT {
                self.steady_for = -RECENT;
            }
        } else {
            let is_severe = |Demand { actual, usual }| {
                // Requests that wait for the limit in vain only show that it works.
                let unsent = (actual.arrived - actual.ended).max(0.0);
                let has_limit_failed = self.limited_for > 2.0 * RECENT
                    && actual.mean_time() > LIMITED_SLOWNESS_MAX * usual.mean_time()
                    && actual.lost - unsent > LOST_SHARE_IN_QUEUE * actual.judged;
                if has_backlog {
                    actual.lost_share() > LOST_SHARE_IN_BACKLOG
                } else {
                    actual.lost_share() > LOST_SHARE_MIN || has_limit_failed
                }
            };
            self.is_own = self.is_due(delayed) && crowds_out(&sources, flows, is_severe);
            if !self.is_own && !self.is_invited() {
                return Vec::new();
            }
            self.invited_for = 0.0;
            self.count += 1;
            self.quick_for = None;
            self.enter(IsolationPhase::Active);
        }
        sources.into_keys().collect()
    }

    /// Continues the isolation of a previous process.
    pub(super) fn resume(&mut self) {
        self.enter(IsolationPhase::Active);
    }

    /// Returns the `isolated` sources that take their usual time again, or `None` if the backends
    /// have become slower for all of them.
    pub(super) fn review(
        &mut self,
        isolated: &[IsolatedSource],
        may_have_backlog: bool,
    ) -> Option<Vec<(FloodSource, Verdict)>> {
        let recent: Demand = isolated.iter().map(|own| own.recent).sum();
        let delays = isolated.iter().map(|own| own.recent.delay());
        let time = delays.fold(recent.actual.mean_time(), f32::max);
        // Requests that wait behind a backlog take longer than the isolation has lasted.
        let has_lasted =
            self.lasted > SAME_SLOWDOWN.end * time + RECENT + 2.0 * recent.usual.mean_time();
        let current: Demand = isolated.iter().map(|own| own.current).sum();
        let response_time = |counts: RequestCounts| counts.response_time / counts.responses;
        if response_time(current.actual) < STEADY.start * response_time(recent.actual) {
            self.steady_for = 0.0;
        }
        if isolated.iter().any(IsolatedSource::is_quick) {
            self.quick_for.get_or_insert(0.0);
        }
        let is_over = has_lasted && self.steady_for > RECENT && !may_have_backlog;
        let verdicts = isolated.iter().filter_map(|own| {
            // A backlog alone can make long polls that have turned into work take their usual time.
            let is_drained = match self.phase {
                IsolationPhase::Active if own.is_work() => has_lasted,
                IsolationPhase::Active => is_over,
                _ => (RECENT..3.0 * RECENT).contains(&self.lasted),
            };
            Some((own.source, self.judge(own, isolated, is_drained)?))
        });
        let cleared: Vec<_> = verdicts.collect();
        if self.is_active() && (!cleared.is_empty() || isolated.is_empty()) {
            self.enter(IsolationPhase::Off);
        } else if self.is_active() && is_over {
            self.enter(IsolationPhase::Failed(recent.actual.mean_time()));
            return None;
        }
        Some(cleared)
    }

    /// Long polls that have turned into work need not take any longer. So a slow source is cleared
    /// only if other `isolated` sources explain the queue, by their size or by their cost.
    fn judge(
        &self,
        own: &IsolatedSource,
        isolated: &[IsolatedSource],
        is_drained: bool,
    ) -> Option<Verdict> {
        if !(own.is_quick() || is_drained && own.was_quick()) {
            return None;
        }
        let others = isolated.iter().filter(|other| other.source != own.source);
        let is_larger = |other: &IsolatedSource| other.demand() > own.demand();
        let mut work = others.clone().filter(|other| other.is_work());
        // Victims look large until they have had a response without the backlog. That may have
        // misled a previous isolation.
        let is_minor = self.count <= 1
            && self.quick_for.is_some_and(|time| time > RECENT / 2.0)
            && work.clone().map(IsolatedSource::demand).sum::<f32>() > 1.5 * own.demand()
            || is_drained && work.any(is_larger);
        if own.recent.usual.mean_time() < POLL_TIME || own.is_work() && is_minor {
            return Some(Verdict::Victim);
        }
        // A slowdown delays all alike, but is harder to see in slow requests.
        let is_culprit = |other: &IsolatedSource| {
            other.is_culprit() && other.recent.delay() > FLOOD_FACTOR * own.recent.delay()
        };
        let is_explained = others
            .clone()
            .any(|other| is_larger(other) || is_culprit(other));
        (is_drained && is_explained).then_some(Verdict::Doubtful)
    }

    fn is_due(&self, delayed: Demand) -> bool {
        let mut pause = RECENT * (2.0f32.powi(self.count) - 1.0);
        // A new queue would have added to the delay.
        if let IsolationPhase::Failed(time) = self.phase
            && delayed.actual.mean_time() < SAME_SLOWDOWN.end * time
        {
            pause += 2.0 * USUAL_MEMORY;
        }
        self.lasted >= pause && delayed.certain_growth() < CROWD_GROWTH
    }

    fn enter(&mut self, phase: IsolationPhase) {
        self.phase = phase;
        self.lasted = 0.0;
    }
}

/// Reports whether most clients are lost, apart from those of any one of the delayed `sources`. A
/// single client is no victim, or it could get others capped by leaving.
fn crowds_out(
    sources: &BTreeMap<FloodSource, Demand>,
    flows: &[(CountedFlowId, Demand)],
    is_severe: impl Fn(Demand) -> bool,
) -> bool {
    let urls = by_url(flows.iter().copied()).into_values();
    let healthy: Demand = urls.filter(|url| url.is_healthy_page()).sum();
    sources.keys().any(|suspect| {
        let others = sources
            .iter()
            .filter(|(source, _)| *source != suspect && matches!(source, FloodSource::Url(_)));
        let others: Demand = others.map(|(_, own)| *own).chain([healthy]).sum();
        others.loses_clients() && is_severe(others) && others.actual.late_share() > LATE_SHARE_MIN
    })
}

/// Returns the busy clients of the delayed URL classes, and the rest of those classes. A client of
/// several classes may be a proxy, so it counts for each of them.
fn delayed_sources(flows: &[(CountedFlowId, Demand)]) -> BTreeMap<FloodSource, Demand> {
    let mut urls = by_url(flows.iter().copied());
    urls.retain(|_, url| url.has_settled() && is_delayed(*url));
    let all: Demand = urls.values().copied().sum();
    let flows = flows.iter().filter(|(id, _)| urls.contains_key(&id.url));
    let mut clients = BTreeMap::<u16, Demand>::new();
    for (id, demand) in flows.clone() {
        if let Some(client) = id.client {
            *clients.entry(client).or_default() += *demand;
        }
    }
    let is_busy = |own: &Demand| {
        let has_many = own.usual.arrived > SHARE_MIN * all.usual.arrived
            && own.actual.busy > SHARE_MIN * all.actual.busy;
        // A few costly requests may hide among the pages of their class.
        let is_heavy = own.usual.busy > 3.0 * SHARE_MIN * all.usual.busy;
        own.usual.arrived > CHANCE && (has_many || is_heavy)
    };
    let mut sources = BTreeMap::<FloodSource, Demand>::new();
    for (id, demand) in flows {
        let is_own = |client: &u16| {
            is_busy(demand) && demand.usual.arrived > 0.8 * clients[client].usual.arrived
        };
        let client = id.client.filter(is_own);
        let source = client.map_or(FloodSource::Url(id.url), FloodSource::Client);
        *sources.entry(source).or_default() += *demand;
    }
    sources
}

/// Long polls hide a delay, so any change of their time counts.
fn is_delayed(url: Demand) -> bool {
    let usual = url.usual.mean_time();
    is_slower(url)
        || url.is_troubled(CHANCE)
        || usual >= POLL_TIME && !SAME_SLOWDOWN.contains(&(url.actual.mean_time() / usual))
}
