//! The requests of all nodes, by the client or URL class that they count for. Times are in seconds.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::counts::RequestCounts;
use super::harm::Tolerance;
use super::requests::{FlowId, FlowSample, UrlId, late_after};

/// A recent request counts less by a factor of e after this time.
pub(super) const RECENT: f32 = 4.0;

/// Requests that usually take longer may be long polls, and show a queue too late.
pub(super) const PAGE_TIME_MAX: f32 = 4.5;

/// A page overtakes a backlog whose requests take this many times as long.
pub(super) const OVERTAKING: f32 = 8.0;

/// A source is rare if it usually sends fewer requests than this in a second.
const RARE: f32 = 0.25;

/// What can get a cap. Each request counts for one: a heavy client, or else its URL class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum LoadSource {
    Url(UrlId),
    Client(u16),
}

#[derive(Default)]
pub(super) struct Sources(BTreeMap<LoadSource, SourceTraffic>);

/// The requests of a source.
#[derive(Clone, Copy, Default)]
pub(super) struct SourceTraffic {
    pub(super) client: Option<u16>,
    /// Its URL class, or the one that a client uses most.
    pub(super) url: UrlId,
    pub(super) all: FlowSample,
    pub(super) local: FlowSample,
    pub(super) recent: RequestCounts,
    /// Its usual requests in a second.
    pub(super) usual: RequestCounts,
    /// The time that they take without a queue.
    pub(super) base: Option<f32>,
    pub(super) tolerance: Tolerance,
}

impl LoadSource {
    pub(super) fn client(self) -> Option<u16> {
        match self {
            LoadSource::Client(client) => Some(client),
            LoadSource::Url(_) => None,
        }
    }
}

impl From<FlowId> for LoadSource {
    fn from(flow: FlowId) -> LoadSource {
        flow.client
            .map_or(LoadSource::Url(flow.url), LoadSource::Client)
    }
}

impl Sources {
    pub(super) fn get(&self, source: LoadSource) -> SourceTraffic {
        self.0.get(&source).copied().unwrap_or_default()
    }

    pub(super) fn entry(&mut self, flow: FlowId) -> &mut SourceTraffic {
        let own = self.0.entry(flow.into()).or_default();
        own.url = flow.url;
        own.client = flow.client;
        own
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (LoadSource, &SourceTraffic)> + Clone {
        self.0.iter().map(|(source, own)| (*source, own))
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &SourceTraffic> + Clone {
        self.0.values()
    }

    /// Sets what is usual as the measure for each source. A new client gets that of its URL class.
    pub(super) fn set_bases(&mut self) {
        for own in self.0.values_mut() {
            own.base = own.usual.typical_time();
            if own.is_page() {
                own.tolerance = own.usual.tolerance();
                // A few late requests of a quiet page would excuse all further ones.
                own.tolerance.late *= own.usual.sent / (own.usual.sent + RARE);
            }
        }
    }

    /// Returns the time that a flow takes without a queue.
    pub(super) fn base(&self, flow: FlowId) -> Option<f32> {
        self.get(flow.into())
            .base
            .or(self.get(flow.shared().into()).base)
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = &SourceTraffic> {
        self.0.range(LoadSource::Client(0)..).map(|(_, own)| own)
    }

    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = &mut SourceTraffic> {
        self.0.values_mut()
    }

    /// Returns the requests in flight, apart from those that usually take as long as polls.
    pub(super) fn work_in_flight(&self) -> f32 {
        let work = self.0.values().filter(|own| !own.may_be_polls());
        work.map(|own| own.all.in_flight).sum()
    }

    /// Returns the share of the requests in flight that were sent before the last drain.
    pub(super) fn backlog_share(&self) -> f32 {
        let backlog: f32 = self.all().map(|own| own.all.backlog).sum();
        let total: f32 = self.all().map(|own| own.all.in_flight).sum();
        backlog / total.max(1.0)
    }

    /// Reports whether a source sends far more requests than usual, or is a client that holds a
    /// good part of its URL class with slow ones.
    pub(super) fn stands_out(&self, source: LoadSource) -> bool {
        let own = self.get(source);
        let is_surging = own.is_surging();
        if source.client().is_none() {
            return is_surging;
        }
        let others = self.get(LoadSource::Url(own.url));
        let usual = if own.usual.sent > 0.0 {
            own.usual
        } else {
            others.usual
        };
        // Just after a start, its slow requests are not yet usual.
        let factor = if own.has_settled() { 2.0 } else { 3.0 };
        let is_slower = own.time() > factor * others.time().max(usual.mean_time());
        // In a queue, all take equally long, and any client may have two requests.
        let may_be_slower = own.load() > 2.5
            && own.usual.sent == 0.0
            && own.recent.late_share() > 0.5
            && !others.may_be_polls();
        is_surging && own.recent.sent > others.recent.sent / 4.0
            || (is_slower || may_be_slower) && own.load() > (others.load() / 5.0).max(1.2)
    }
}

impl SourceTraffic {
    pub(super) fn source(&self) -> LoadSource {
        FlowId {
            url: self.url,
            client: self.client,
        }
        .into()
    }

    /// Reports whether it sends far more requests than usual. Clients may repeat those that they
    /// have given up.
    pub(super) fn is_surging(&self) -> bool {
        let retries = (self.recent.lost / self.recent.sent.max(1.0)).min(1.0);
        let rate = self.usual.sent * (1.0 + retries);
        // Rare requests that take long stand out only among those in flight.
        let time = self.time().max(self.usual.mean_time()).max(10.0);
        is_far_above(self.recent.sent, rate * RECENT)
            || rate < RARE && is_far_above(self.all.in_flight, rate * time)
    }

    /// Returns its requests in flight, now or lately.
    pub(super) fn load(&self) -> f32 {
        self.all.in_flight.max(self.recent.busy / RECENT)
    }

    /// Returns how long its requests take now, including those that have yet to end.
    pub(super) fn time(&self) -> f32 {
        (self.recent.busy / self.recent.sent.max(self.recent.ended).max(1.0))
            .max(self.recent_time().unwrap_or(0.0))
            .min(60.0)
    }

    /// Returns how long its requests take if they are all late.
    pub(super) fn slower_time(&self) -> f32 {
        let typical = self.recent.typical_time().unwrap_or(0.0);
        if self.recent.responses > 0.1 {
            (1.3 * typical).max(self.recent.mean_time().min(2.0 * typical))
        } else {
            self.time()
        }
    }

    /// Returns how much longer they take than without a queue. Their number shows that soonest.
    pub(super) fn delay(&self) -> f32 {
        let rate = (self.recent.sent / RECENT).max(self.usual.sent).max(0.2);
        let base = self.base.unwrap_or(0.0);
        let usual = if self.is_page() {
            self.usual.mean_time()
        } else {
            0.0
        };
        self.time().max(self.all.in_flight / rate) - base.max(usual)
    }

    /// Reports whether it has requests in flight, and they take far too long to be prompt.
    pub(super) fn is_far_behind(&self) -> bool {
        self.all.in_flight > 0.5
            && self
                .base
                .is_some_and(|base| self.time() > 1.5 * late_after(base))
    }

    /// Reports whether several requests from before the drain are left, and take far longer than
    /// usual and than this `delay` of the pages.
    pub(super) fn has_old_backlog(&self, delay: f32) -> bool {
        self.all.backlog > 3.0
            && self.time() > (OVERTAKING * delay).max(2.0 * self.usual.mean_time())
    }

    /// Returns the typical time of its recent responses, if there were a few.
    pub(super) fn recent_time(&self) -> Option<f32> {
        if self.recent.responses > 2.0 {
            self.recent.typical_time()
        } else {
            None
        }
    }

    /// Returns that time if it is so short that the usual one must have included a queue.
    pub(super) fn time_far_below_usual(&self) -> Option<f32> {
        let (time, usual) = self.recent.typical_time().zip(self.usual.typical_time())?;
        let share = if self.recent.responses > 6.0 {
            0.5
        } else {
            0.33
        };
        let needed = if self.is_page() && usual < 3.0 {
            2.0
        } else {
            0.8
        };
        let is_far_below = time < share * usual && self.recent.responses > needed;
        is_far_below.then(|| match self.base {
            Some(base) if base > 1.0 => with_margin(time, self.recent.responses / 2.0),
            _ => time,
        })
    }

    pub(super) fn is_as_quick_as_usual(&self) -> bool {
        let times = self.recent_time().zip(self.usual.typical_time());
        times.is_some_and(|(time, usual)| time < 1.3 * usual)
    }

    /// Returns the requests that it would have in flight at its usual rate, if each took longer by
    /// this `delay`.
    pub(super) fn usual_load(&self, delay: f32) -> f32 {
        self.usual.sent * (self.usual.mean_time() + delay)
    }

    /// Reports whether it is usually `quick`, and a slowdown to many times that has been accepted.
    pub(super) fn has_become_slow(&self, quick: f32) -> bool {
        let times = self.base.zip(self.usual.typical_time());
        self.usual.mean_time() < quick
            && times.is_some_and(|(base, usual)| base > 4.0 * usual + 1.0)
    }

    /// Reports whether it has lately had prompt responses that are too slow for static files.
    pub(super) fn does_prompt_work(&self) -> bool {
        self.recent.responses > 1.0
            && self.recent.prompt > 1.0
            && self.base.is_some_and(|base| base > 0.02)
    }

    pub(super) fn may_be_polls(&self) -> bool {
        self.usual.mean_time() > PAGE_TIME_MAX
    }

    /// Reports whether its usual times vary as widely as those of long polls.
    pub(super) fn is_irregular(&self) -> bool {
        self.usual.spread() > 0.6
    }

    /// Reports whether it is a URL class whose first responses were as quick as those of a page.
    pub(super) fn may_be_page(&self) -> bool {
        self.client.is_none() && self.base.is_some_and(|base| base < PAGE_TIME_MAX)
    }

    /// Reports whether it is a page or may be one, and has few long polls.
    pub(super) fn may_be_short(&self) -> bool {
        (self.is_page() || self.may_be_page()) && !self.may_be_polls()
    }

    /// Reports whether most of its usual requests are too quick for long polls.
    pub(super) fn is_quick_page(&self) -> bool {
        self.is_page() && self.usual.typical_time().is_some_and(|time| time < 0.25)
    }

    /// Reports whether a few long polls make up most of the usual load of a quick page.
    pub(super) fn is_page_with_polls(&self) -> bool {
        let typical = self.usual.typical_time().unwrap_or(0.0);
        self.is_quick_page() && self.usual.mean_time() > 4.0 * typical
    }

    pub(super) fn is_often_late(&self) -> bool {
        self.tolerance.late > 0.2
    }

    /// Reports whether it has been accepted that nearly all of its requests are late.
    pub(super) fn hangs(&self) -> bool {
        self.tolerance.late > 0.9
    }

    pub(super) fn has_lost_clients(&self) -> bool {
        self.recent.lost > 0.1
    }

    /// Reports whether most of its clients leave, beyond those that usually do.
    pub(super) fn is_newly_abandoned(&self) -> bool {
        self.recent.lost > (0.5 + self.usual.tolerance().lost) * self.recent.sent + 1.0
    }

    /// Reports whether it has clearly more requests in flight than usual.
    pub(super) fn is_piling_up(&self) -> bool {
        let usual = self.usual_load(0.0);
        self.all.in_flight > 1.5 * usual + 2.0 * usual.sqrt() + 2.0
    }

    /// Reports whether its usual requests include the slow ones. Just after a start, those have yet
    /// to end.
    pub(super) fn has_settled(&self) -> bool {
        self.usual.ended >= 0.7 * self.usual.sent
    }

    /// Reports whether its usual requests are quick and regular enough to show a queue. Just after
    /// a start, only the quickest of its long polls would have ended.
    pub(super) fn is_page(&self) -> bool {
        self.usual
            .typical_time()
            .is_some_and(|time| time < PAGE_TIME_MAX)
            && self.usual.late_share() < 0.6
            && self.usual.judged() > 0.1 * self.usual.sent
            && self.has_settled()
    }
}

/// Reports whether a `count` is more than twice the `expected` one, and not by chance.
pub(super) fn is_far_above(count: f32, expected: f32) -> bool {
    count > 2.0 * (expected + expected.sqrt()) + 1.5
}

/// Raises the typical `time` of a few `responses` by about its standard error.
pub(super) fn with_margin(time: f32, responses: f32) -> f32 {
    time * (1.0 + 0.6 / responses.max(1.0).sqrt())
}
