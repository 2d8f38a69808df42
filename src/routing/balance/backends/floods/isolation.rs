//! Finds a flood that a long queue hides. Times are in seconds.
//!
//! A URL or client that turns costly at its usual rate soon takes no longer than its victims. So
//! while most clients are lost and nothing stands out, every delayed source gets a cap of at most
//! its usual requests in flight. Once the backends have drained, the victims take their usual time
//! again and are cleared. If none is, the backends have become slower, and all these caps end.

use std::collections::BTreeMap;

use super::counts::{CHANCE, Demand, POLL_TIME, RECENT, RequestCounts};
use super::flows::{CountedFlowId, FloodSource, USUAL_MEMORY, by_url};
use super::suspects::{FLOOD_FACTOR, SHARE_MIN, is_slower};
use super::url_times::{SAME_SLOWDOWN, STEADY};

/// It begins once this share of the clients is lost, so that it costs little in a slowdown.
const LOST_SHARE_MIN: f32 = 0.6;

/// A queue delays nearly all requests, unlike customers that hang and retry.
const LATE_SHARE_MIN: f32 = 0.85;

/// With this many times the usual requests, a crowd explains the delay.
const CROWD_GROWTH: f32 = 1.3;

/// A difference in time below this shows nothing.
const NOISE: f32 = 0.05;

#[derive(Default)]
pub(super) struct Isolation {
    phase: IsolationPhase,
    /// The time since the phase has begun.
    lasted: f32,
    /// How often it has begun in this incident.
    count: i32,
}

#[derive(Clone, Copy, Default)]
enum IsolationPhase {
    #[default]
    Off,
    /// Requests took this long when it began.
    Active(f32),
    /// Requests have taken this long without a queue.
    Failed(f32),
}

impl Isolation {
    pub(super) fn is_active(&self) -> bool {
        matches!(self.phase, IsolationPhase::Active(_))
    }

    pub(super) fn advance(&mut self, seconds: f32, is_alert: bool) {
        self.lasted += seconds;
        if !is_alert && self.lasted > 4.0 * RECENT {
            *self = Isolation::default();
        }
    }

    /// Begins or widens it, and returns the sources that need a cap. `flows` are the recent
    /// requests of those that have none.
    pub(super) fn select(&mut self, flows: &[(CountedFlowId, Demand)]) -> Vec<FloodSource> {
        let sources = delayed_sources(flows);
        if !self.is_active() {
            let delayed: Demand = sources.values().copied().sum();
            if !self.is_due(delayed) || !crowds_out(&sources, flows) {
                return Vec::new();
            }
            self.count += 1;
            self.enter(IsolationPhase::Active(delayed.actual.mean_time()));
        }
        sources.into_keys().collect()
    }

    /// Reports whether the `current` requests of a source show that it is a victim.
    pub(super) fn clears(
        &self,
        current: RequestCounts,
        usual: RequestCounts,
        is_last: bool,
    ) -> bool {
        // The first term includes requests that have yet to end.
        let time = (current.busy / current.ended).max(current.response_time / current.responses);
        let usual_time = usual.mean_time();
        // Long polls that have turned into work need not take any longer.
        let may_be_work = usual_time >= POLL_TIME
            && (usual.left_share() > 0.5
                || is_last && self.count > 1
                || FLOOD_FACTOR * time < usual_time);
        // After an upgrade, its usual responses may count as cache hits.
        let is_instant = current.ended > 2.0 * CHANCE && time < NOISE;
        !may_be_work
            && (is_instant || current.responses > 0.8 && time < FLOOD_FACTOR * usual_time + NOISE)
    }

    /// Continues the isolation of a previous process.
    pub(super) fn resume(&mut self) {
        self.enter(IsolationPhase::Active(0.0));
    }

    /// Records that a source was cleared, which proves the queue.
    pub(super) fn succeed(&mut self) {
        self.enter(IsolationPhase::Off);
    }

    /// Ends it, and returns true, if the requests of its sources stay slow without a backlog. One
    /// that weir no longer sees counts until the delay has shrunk.
    pub(super) fn fail_if_drained(
        &mut self,
        recent: Demand,
        current: Demand,
        may_have_backlog: bool,
    ) -> bool {
        let time = recent.actual.mean_time();
        let IsolationPhase::Active(first) = self.phase else {
            return false;
        };
        let has_shrunk = time < SAME_SLOWDOWN.start * first;
        let response_time = |counts: RequestCounts| counts.response_time / counts.responses;
        let is_shrinking =
            response_time(current.actual) < STEADY.start * response_time(recent.actual);
        // Requests that wait behind a backlog take longer than the isolation has lasted.
        let is_over =
            self.lasted > SAME_SLOWDOWN.end * time + RECENT + 2.0 * recent.usual.mean_time();
        if is_over && !is_shrinking && (has_shrunk || !may_have_backlog) {
            self.enter(IsolationPhase::Failed(time));
        }
        !self.is_active()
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
fn crowds_out(sources: &BTreeMap<FloodSource, Demand>, flows: &[(CountedFlowId, Demand)]) -> bool {
    let urls = by_url(flows.iter().copied()).into_values();
    let healthy: Demand = urls.filter(|url| url.is_healthy_page()).sum();
    sources.keys().any(|suspect| {
        let others = sources
            .iter()
            .filter(|(source, _)| *source != suspect && matches!(source, FloodSource::Url(_)));
        let others: Demand = others.map(|(_, own)| *own).chain([healthy]).sum();
        others.loses_clients()
            && others.actual.lost_share() > LOST_SHARE_MIN
            && others.actual.late_share() > LATE_SHARE_MIN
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
        own.usual.arrived > CHANCE.max(SHARE_MIN * all.usual.arrived)
            && own.actual.busy > SHARE_MIN * all.actual.busy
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
        || usual >= POLL_TIME && !SAME_SLOWDOWN.contains(&(url.actual.mean_time() / usual))
}
