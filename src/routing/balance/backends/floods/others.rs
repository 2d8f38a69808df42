//! What the clients without a cap experience. Times are in seconds.

use std::collections::BTreeMap;
use std::ops::Range;

use super::cap::ROUND_MAX;
use super::counts::{CURRENT, Demand, LONG_POLL_TIME, RECENT};
use super::flows::{CountedFlow, CountedFlowId, FloodSource, UrlId, by_url};
use super::suspects::FLOOD_FACTOR;
use super::url_times::{STEADY, UrlTimes};

/// The pages show no queue below the first multiple of their usual time, and a clear one above the
/// second.
const CALM_SLOWNESS: f32 = 1.2;
const QUEUE_SLOWNESS: f32 = 1.4;

/// The requests of each URL class, without those of floods.
pub(super) struct OtherClients {
    pub(super) recent: BTreeMap<UrlId, Demand>,
    pub(super) current: BTreeMap<UrlId, Demand>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HarmLevel {
    None,
    Delays,
    Losses,
}

/// The response times of the other clients, which show a queue long before they are late.
#[derive(Clone, Copy)]
pub(super) struct PageTimes {
    /// How many times as long as usual they take, and how much longer.
    slowness: f32,
    delay: f32,
    /// The time after which they show a change.
    pub(super) lag: f32,
    /// Their usual requests in flight.
    pub(super) usual_load: f32,
    /// False if all victims have caps too.
    pub(super) are_seen: bool,
}

impl OtherClients {
    pub(super) fn new<'f>(
        flows: impl Iterator<Item = (CountedFlowId, &'f CountedFlow)> + Clone,
    ) -> OtherClients {
        OtherClients {
            recent: by_url(flows.clone().map(|(id, flow)| (id, flow.recent))),
            current: by_url(flows.map(|(id, flow)| (id, flow.current))),
        }
    }

    /// Returns the worst harm to any URL class that floods may be to blame for.
    pub(super) fn harm(&self, urls: &BTreeMap<UrlId, UrlTimes>) -> HarmLevel {
        let mut worst = HarmLevel::None;
        let mut quiet = (Demand::default(), Demand::default());
        for (url, &current) in &self.current {
            let recent = self.recent[url];
            let is_excused = urls
                .get(url)
                .is_some_and(|times| times.has_slowdown() || times.has_recovered(current.actual));
            if is_excused {
                continue;
            }
            if recent.is_quiet() {
                quiet.0 += recent;
                quiet.1 += current;
            } else if !self.is_late_alone(recent, urls) {
                worst = worst.max(HarmLevel::new(recent, current));
            }
        }
        worst.max(HarmLevel::new(quiet.0, quiet.1))
    }

    pub(super) fn page_times(&self, urls: &BTreeMap<UrlId, UrlTimes>) -> PageTimes {
        PageTimes::new(self.recent.iter().filter_map(|(url, recent)| {
            Some((*recent, self.current[url], urls.get(url)?.base_time()?))
        }))
    }

    /// Returns the recent requests of the URL class that is usually quickest, apart from `source`.
    pub(super) fn quickest(&self, source: FloodSource) -> Option<Demand> {
        self.recent
            .iter()
            .filter(|(url, demand)| FloodSource::Url(**url) != source && demand.is_established())
            .map(|(_, demand)| *demand)
            .min_by(|one, other| one.usual.mean_time().total_cmp(&other.usual.mean_time()))
    }

    /// Reports whether an earlier victim shows that the queue has gone.
    fn is_late_alone(&self, late: Demand, urls: &BTreeMap<UrlId, UrlTimes>) -> bool {
        self.recent.iter().any(|(url, other)| {
            let margin = (STEADY.end - 1.0) * other.usual.mean_time();
            urls.get(url).and_then(UrlTimes::base_time).is_some()
                && !other.is_quiet()
                && other.delay() < margin
                && 4.0 * margin < late.delay()
        })
    }
}

impl HarmLevel {
    /// Judges a URL class by its `recent` and its `current` requests.
    fn new(recent: Demand, current: Demand) -> HarmLevel {
        let losses = current.excess_losses();
        if !recent.is_established() {
            HarmLevel::None
        } else if recent.loses_clients() && losses > 0.1 * current.actual.judged.min(3.0) {
            HarmLevel::Losses
        } else if losses > 0.5 || current.excess_delays() > 1.0 || current.is_piling_up(CURRENT) {
            HarmLevel::Delays
        } else {
            HarmLevel::None
        }
    }
}

impl PageTimes {
    /// Takes the recent and the current requests of each URL class, and its time without a queue.
    fn new(urls: impl Iterator<Item = (Demand, Demand, f32)> + Clone) -> PageTimes {
        let pages =
            urls.filter(|(url, ..)| url.is_established() && url.usual.mean_time() < LONG_POLL_TIME);
        let rate: f32 = pages
            .clone()
            .map(|(url, ..)| url.actual.arrived / RECENT)
            .sum();
        // The fewer the current requests are, the more the earlier ones count.
        let weight = (3.0 / rate).powi(2).min(1.0);
        let (mut time, mut usual_time, mut longest) = (0.01, 0.01, 0.0f32);
        let (mut requests, mut usual_load) = (0.01, 0.0);
        for (recent, mut latest, base_time) in pages {
            latest += recent * weight;
            requests += latest.actual.arrived;
            time += latest.actual.arrived * latest.actual.mean_time();
            usual_time += latest.actual.arrived * base_time;
            usual_load += recent.usual.busy / RECENT;
            longest = longest.max(recent.usual.mean_time());
        }
        PageTimes {
            slowness: time / usual_time,
            delay: (time - usual_time) / requests,
            // It takes about eight requests, and they must first become slower and then end.
            lag: 2.0 + 2.0 * longest + 8.0 / rate.max(0.1),
            usual_load,
            are_seen: rate > 0.1,
        }
    }

    pub(super) fn show_no_queue(self) -> bool {
        self.are_calm() && self.lag < ROUND_MAX
    }

    pub(super) fn show_queue(self) -> bool {
        self.slowness > QUEUE_SLOWNESS
    }

    pub(super) fn show_long_queue(self) -> bool {
        self.slowness > FLOOD_FACTOR
    }

    /// Returns how long requests with this `usual` time would take beside them. A shared CPU
    /// multiplies all times alike, and a queue adds the same time to them.
    pub(super) fn explained_times(self, usual: f32) -> Range<f32> {
        let scaled = usual * self.slowness.max(1.0);
        scaled..scaled.max(usual + self.delay)
    }

    /// Reports whether they are prompt enough for later harm to show that a cap was too large.
    pub(super) fn are_well(self) -> bool {
        self.are_seen && !self.show_long_queue()
    }

    pub(super) fn are_calm(self) -> bool {
        self.slowness < CALM_SLOWNESS
    }
}
