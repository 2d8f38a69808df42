//! How a source with a cap compares with the others. Times are in seconds.
//!
//! Several sources can have caps although only one is the flood. The harm to the other clients does
//! not show which, so their size and their conduct decide.

use super::cap::FloodCap;
use super::caps::FloodCaps;
use super::counts::{Demand, LONG_POLL_TIME, POLL_TIME};
use super::flows::{CountedFlows, FloodSource, by_url};
use super::suspects::{FLOOD_FACTOR, SLOWER_FACTOR, has_slowed_more};
use super::url_times::SAME_SLOWDOWN;

/// The sources whose requests have lately waited for a cap.
pub(super) struct Rivals {
    capped: Vec<CappedSource>,
    /// The one of them that needs the least of the backends, among those that may be pages.
    least: Option<FloodSource>,
    /// The page that usually has the fewest requests in flight, whether or not it has a cap.
    smallest_page: Option<FloodSource>,
}

struct CappedSource {
    source: FloodSource,
    cap: FloodCap,
    recent: Demand,
}

#[derive(Clone, Copy)]
pub(super) struct Standing {
    /// True if a rival is a culprit, or usually has more requests in flight.
    pub(super) has_rival: bool,
    /// True if it consists of long polls, and a rival is more likely to do any harm.
    pub(super) is_spared: bool,
    /// True if it needs less of the backends than all its rivals.
    pub(super) is_least: bool,
    /// True if one of its rivals does instead.
    pub(super) has_lesser_rival: bool,
    /// True if it could be polls that have turned into work, and no rival outweighs it. The
    /// smallest page is exempt unless it is costlier, because only a page without a cap can show
    /// harm.
    pub(super) needs_probation: bool,
}

impl CappedSource {
    /// Reports whether it would need far more of the backends than these `recent` requests, or is
    /// costlier. A queue delays both, so its own must also take about as long.
    fn outweighs(&self, recent: Demand) -> bool {
        let Demand { actual, usual } = self.recent;
        let ratio = actual.mean_time() / recent.actual.mean_time();
        let is_larger = ratio > SAME_SLOWDOWN.start
            && ratio * actual.arrived > FLOOD_FACTOR * recent.actual.arrived;
        usual.may_be_page() && (is_larger || is_costlier(self.recent, recent))
    }
}

impl Rivals {
    pub(super) fn new(caps: &FloodCaps, flows: &CountedFlows) -> Rivals {
        let capped = caps.iter().map(|(source, cap)| CappedSource {
            source,
            cap,
            recent: caps.demand(flows, source, |flow| flow.recent),
        });
        // The adaptive limit may admit fewer requests than the cap.
        let is_held = |one: &CappedSource| {
            one.cap.is_in_use() || one.cap.is_enforced() && one.recent.actual.are_held()
        };
        let capped: Vec<_> = capped.filter(is_held).collect();
        let flows = flows
            .iter()
            .filter(|(id, _)| caps.counts_for(*id, FloodSource::Url(id.url)));
        let urls = by_url(flows.map(|(id, flow)| (id, flow.recent))).into_iter();
        let pages = urls.filter(|(_, url)| url.usual.may_be_page());
        let smallest =
            pages.min_by(|(_, one), (_, other)| one.usual.busy.total_cmp(&other.usual.busy));
        Rivals {
            least: find_least(&capped),
            smallest_page: smallest.map(|(url, _)| FloodSource::Url(url)),
            capped,
        }
    }

    /// Compares a `source` that has this `cap` and these `recent` requests.
    pub(super) fn standing(&self, source: FloodSource, cap: &FloodCap, recent: Demand) -> Standing {
        let rivals = self.capped.iter().filter(|rival| rival.source != source);
        let usual = recent.usual;
        let is_to_blame = |rival: &CappedSource| {
            let is_quicker = SLOWER_FACTOR * rival.recent.usual.mean_time() < usual.mean_time();
            rival.cap.is_culprit() || is_quicker && rival.cap.has_done_harm()
        };
        // The usual time of a client is bounded by that of its URL class, which hides its polls.
        let may_poll = usual.mean_time() >= POLL_TIME || source.client().is_some();
        let is_suspect = cap.is_culprit()
            || rivals
                .clone()
                .any(|rival| is_costlier(recent, rival.recent));
        Standing {
            is_spared: usual.mean_time() >= LONG_POLL_TIME
                && recent.actual.mean_time() < SAME_SLOWDOWN.end * usual.mean_time()
                && !cap.is_culprit()
                && rivals.clone().any(is_to_blame),
            has_rival: rivals
                .clone()
                .any(|rival| rival.cap.is_culprit() || rival.recent.usual.busy > usual.busy),
            is_least: self.least == Some(source),
            has_lesser_rival: self.least.is_some_and(|least| least != source),
            needs_probation: may_poll
                && (self.smallest_page != Some(source) || is_suspect)
                && !rivals.clone().any(|rival| rival.outweighs(recent)),
        }
    }
}

/// Reports whether the requests of `one` source take longer than those of the `other`, have slowed
/// down far more, and would need more of the backends.
fn is_costlier(one: Demand, other: Demand) -> bool {
    let ratio = one.actual.sent_time() / other.actual.sent_time();
    has_slowed_more(one, other, ratio) && ratio * one.actual.arrived > other.actual.arrived
}

/// A queue adds the same time to all requests, which favours a source with few of them. So their
/// time counts twice.
fn find_least(capped: &[CappedSource]) -> Option<FloodSource> {
    let weight = |rival: &&CappedSource| {
        let actual = rival.recent.actual;
        actual.arrived * actual.mean_time().powi(2)
    };
    let pages = capped
        .iter()
        .filter(|rival| rival.recent.actual.has_response() && rival.recent.usual.may_be_page());
    let has_choice = pages.clone().count() > 1;
    let least = pages.min_by(|one, other| weight(one).total_cmp(&weight(other)))?;
    (has_choice || capped.len() > 1 && !least.cap.is_culprit()).then_some(least.source)
}
