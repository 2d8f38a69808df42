//! For how long the clients of a group have been late or lost. Times are in seconds.
//!
//! Nothing becomes usual while they are late. Slow pages count too: without that, a surge on a
//! quiet site could become usual before any client was lost, and then go on for minutes.

use super::counts::{CHANCE, Demand, RECENT, merge_quiet};
use super::flows::{CountedFlowId, CountedFlows, by_url};
use super::others::HarmLevel;
use super::suspects::FAR_MORE;
use super::url_times::SAME_SLOWDOWN;

/// A page is slow if it takes 1.5 times its usual time, plus this margin. Without the margin, a
/// deploy that slows quick pages a little would keep its new URLs from becoming usual.
const DELAY_MIN: f32 = 0.5;

/// Slow pages count as trouble once their recent time beyond that bound adds up to this.
const SLOW_TIME_MIN: f32 = 1.0;

#[derive(Default)]
pub(super) struct Trouble {
    is_present: bool,
    late_for: f32,
    steady_for: f32,
    /// The recent backend time when `steady_for` was last zero.
    steady_busy: f32,
    harmed_for: f32,
    losing_for: f32,
}

impl Trouble {
    /// Reports whether there is any sign of late or lost requests.
    pub(super) fn is_present(&self) -> bool {
        self.is_present
    }

    /// Returns for how long any requests have been late, including those of floods.
    pub(super) fn late_for(&self) -> f32 {
        self.late_for
    }

    /// Returns for how long they have been late without piling up any further.
    pub(super) fn steady_for(&self) -> f32 {
        self.steady_for
    }

    /// Returns for how long clients without a cap have been late or lost.
    pub(super) fn harmed_for(&self) -> f32 {
        self.harmed_for
    }

    /// Returns for how long they have been lost, since the last measure against that.
    pub(super) fn losing_for(&self) -> f32 {
        self.losing_for
    }

    /// Allows a new measure some time, by counting at most these `seconds` of losses so far.
    pub(super) fn shorten_losses(&mut self, seconds: f32) {
        self.losing_for = self.losing_for.min(seconds);
    }

    /// The flows for which `shows_harm` holds are also judged without the rest of their URL class.
    /// Losses do not count while a cap `is_lifting`, because that cap may cause them.
    pub(super) fn review(
        &mut self,
        seconds: f32,
        flows: &CountedFlows,
        shows_harm: impl Fn(CountedFlowId, Demand) -> bool,
        harm: HarmLevel,
        is_lifting: bool,
    ) {
        let knows_usual = flows.knows_usual();
        let flows = flows.iter().map(|(id, flow)| (id, flow.recent));
        let has_slow_pages = knows_usual && are_pages_slow(by_url(flows.clone()).into_values());
        let mut urls = merge_quiet(by_url(flows.clone()).into_values());
        let steady = flows.filter(|(id, recent)| shows_harm(*id, *recent));
        urls.extend(merge_quiet(by_url(steady).into_values()));
        self.is_present = has_slow_pages || urls.iter().any(|url| url.is_troubled(CHANCE / 2.0));
        let mut settled = urls.iter().filter(|url| url.has_settled());
        let is_late = has_slow_pages || settled.any(|url| url.is_troubled(CHANCE));
        self.late_for = if is_late {
            self.late_for + seconds
        } else {
            0.0
        };
        let busy = urls.iter().map(|url| url.actual.busy).sum();
        self.steady_for += seconds;
        if !is_late || busy > SAME_SLOWDOWN.end * self.steady_busy {
            (self.steady_for, self.steady_busy) = (0.0, busy);
        }
        // A quiet site shows no harm for a moment now and then.
        let count = |time: f32, holds: bool, decline: f32| {
            if holds {
                time + seconds
            } else {
                (time - decline * seconds).clamp(0.0, RECENT)
            }
        };
        let is_losing = self.is_present && harm == HarmLevel::Losses && !is_lifting;
        self.harmed_for = count(self.harmed_for, harm > HarmLevel::None, 1.0);
        self.losing_for = count(self.losing_for, is_losing, 4.0);
    }
}

/// Reports whether the pages among these URL classes take clearly longer than usual. A quiet site
/// or node has too few late requests to count before a flood has become usual.
fn are_pages_slow(urls: impl Iterator<Item = Demand>) -> bool {
    let pages = urls.filter(|url| {
        // A surge would speak for all pages.
        let is_steady = url.actual.arrived < FAR_MORE * url.usual.arrived + CHANCE;
        url.has_settled() && url.usual.take_time_of_pages() && is_steady
    });
    let excess = pages.map(|Demand { actual, usual }| {
        let bound = SAME_SLOWDOWN.end * usual.mean_time() + DELAY_MIN;
        actual.arrived.max(actual.ended) * (actual.mean_time() - bound)
    });
    excess.sum::<f32>() > SLOW_TIME_MIN
}
