//! What is counted about requests, and what is usual. Times are in seconds.

use std::iter::Sum;
use std::ops::{AddAssign, Mul};

use weir_base::key_load::DEMAND_COUNTS;

use crate::backends::judgement::{LATE_MIN, WORK_MILLIS_MIN};

/// A request counts less by a factor of e after these times: for finding floods, and for adjusting
/// their caps.
pub(super) const RECENT: f32 = 8.0;
pub(super) const CURRENT: f32 = 1.5;

/// Requests that usually take this long may be long polls, which need no worker. From the second
/// time on, they probably are.
pub(super) const POLL_TIME: f32 = 0.5;
pub(super) const LONG_POLL_TIME: f32 = 3.0;

/// The longest usual time of a page. It is generous, because the start of an incident may have
/// added to that time.
pub(super) const PAGE_TIME_MAX: f32 = 1.5 * LONG_POLL_TIME;

/// This many late or lost requests may be chance.
pub(super) const CHANCE: f32 = 2.0;

/// The shares of lost and of late requests that are tolerated beyond the usual ones.
const LOSS_MARGIN: f32 = 0.03;
const DELAY_MARGIN: f32 = 0.2;

/// Requests are held back if less than this share of them reaches a backend.
const SENT_SHARE_MIN: f32 = 0.7;

/// The requests of some period. Counts of several clients, URL classes or nodes can be added up.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestCounts {
    pub(super) arrived: f32,
    /// Those that were sent, and have left their backend.
    pub(super) ended: f32,
    /// The time that they have spent in the backends so far, even after their clients had left.
    pub(super) busy: f32,
    /// Those that are known to be prompt or late, the late ones, and those without a response.
    pub(super) judged: f32,
    pub(super) late: f32,
    pub(super) lost: f32,
    /// All whose clients got no response, even if they left early.
    pub(super) left: f32,
    /// The responses that are no cache hits, and the sum of their times.
    pub(super) responses: f32,
    pub(super) response_time: f32,
}

/// The requests of some period, and those that are usual in as much time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    pub(super) actual: RequestCounts,
    pub(super) usual: RequestCounts,
}

impl RequestCounts {
    /// Returns the mean time in a backend. Little's law shows it before any request has ended, and
    /// the responses show it while most requests wait in weir.
    pub(super) fn mean_time(self) -> f32 {
        (self.busy / self.arrived.max(self.ended).max(0.01))
            .max(self.mean_response_time().unwrap_or(0.0))
            .max(0.001)
    }

    pub(super) fn mean_response_time(self) -> Option<f32> {
        (self.responses > (self.ended / 8.0).min(1.0)).then(|| self.response_time / self.responses)
    }

    /// Returns the mean time of those that were sent, however few that are.
    pub(super) fn sent_time(self) -> f32 {
        self.busy / self.ended.max(0.5)
    }

    /// Reports whether a response has come in about the period of these counts. Without one, their
    /// time shows nothing.
    pub(super) fn has_response(self) -> bool {
        self.responses > 0.8
    }

    /// Reports whether these usual requests are quick enough to be pages.
    pub(super) fn may_be_page(self) -> bool {
        self.arrived > 1.0 && self.mean_time() < PAGE_TIME_MAX
    }

    /// Reports whether these usual requests are neither long polls, nor files or cache hits.
    pub(super) fn are_pages(self) -> bool {
        self.may_be_page() && self.need_worker()
    }

    /// Like [`are_pages`](Self::are_pages), but for any number of requests.
    pub(super) fn take_time_of_pages(self) -> bool {
        self.need_worker() && self.mean_time() < PAGE_TIME_MAX
    }

    fn need_worker(self) -> bool {
        self.mean_time() * 1e3 > WORK_MILLIS_MIN as f32
    }

    /// Reports whether many of these requests never reach a backend.
    pub(super) fn are_held(self) -> bool {
        self.ended < SENT_SHARE_MIN * self.arrived
    }

    /// Returns the recent requests, including the older ones that were still in flight.
    pub(super) fn present(self) -> f32 {
        self.arrived.max(self.busy / RECENT)
    }

    /// Returns the mean time, or infinity if so few have had a response that it could be anything.
    pub(super) fn time_bound(self) -> f32 {
        if self.responses > CHANCE.max(self.lost.min(self.ended) / 2.0) {
            self.mean_time()
        } else {
            f32::INFINITY
        }
    }

    /// Reports whether nearly all have had prompt responses. They may still take long, as uploads
    /// do.
    pub(super) fn are_prompt(self) -> bool {
        self.judged - self.late
            > (1.0 - DELAY_MARGIN) * self.ended.max(self.judged).max(self.arrived / 2.0)
    }

    /// Returns the counts that these requests would have had if few had exceeded this `time`.
    pub(super) fn within(self, time: f32) -> RequestCounts {
        RequestCounts {
            ended: self.ended.max(self.arrived),
            busy: self.busy.min(self.arrived * time),
            late: self.late.min(DELAY_MARGIN * self.judged),
            lost: self.lost.min(DELAY_MARGIN * self.judged),
            left: self.left.min(DELAY_MARGIN * self.arrived),
            response_time: self.response_time.min(self.responses * time),
            ..self
        }
    }

    pub(super) fn late_share(self) -> f32 {
        self.late / self.judged.max(0.1)
    }

    pub(super) fn left_share(self) -> f32 {
        self.left / self.arrived.max(0.1)
    }

    pub(super) fn lost_share(self) -> f32 {
        self.lost / self.judged.max(0.1)
    }

    pub(super) fn to_array(self) -> [f32; DEMAND_COUNTS] {
        [
            self.arrived,
            self.ended,
            self.busy,
            self.judged,
            self.late,
            self.lost,
            self.left,
            self.responses,
            self.response_time,
        ]
    }

    pub(super) fn from_array(counts: [f32; DEMAND_COUNTS]) -> RequestCounts {
        let [
            arrived,
            ended,
            busy,
            judged,
            late,
            lost,
            left,
            responses,
            response_time,
        ] = counts;
        RequestCounts {
            arrived,
            ended,
            busy,
            judged,
            late,
            lost,
            left,
            responses,
            response_time,
        }
    }
}

impl Demand {
    /// Returns how many times the usual number of requests have arrived.
    pub(super) fn growth(self) -> f32 {
        self.actual.arrived / self.usual.arrived.max(f32::EPSILON)
    }

    /// The same, beyond what chance and two retries of each lost request explain.
    pub(super) fn certain_growth(self) -> f32 {
        let usual = self.usual.arrived * (1.0 + 2.0 * self.actual.lost_share());
        let arrived = if usual < 0.5 {
            self.actual.present()
        } else {
            self.actual.arrived
        };
        arrived / (usual + usual.sqrt() + 1.5)
    }

    /// Reports whether the usual counts are a fair measure for these requests.
    pub(super) fn is_established(self) -> bool {
        self.has_settled() && self.usual.arrived > 0.5
    }

    /// Reports whether these requests need a worker, unlike files and polls, and take their usual
    /// time.
    pub(super) fn is_healthy_page(self) -> bool {
        self.usual.need_worker()
            && self.usual.responses - self.usual.late > (1.0 - DELAY_MARGIN) * self.usual.arrived
            && self.actual.mean_time() < 1.3 * self.usual.mean_time()
            && !self.is_troubled(0.0)
    }

    /// Returns how much longer than usual the requests take.
    pub(super) fn delay(self) -> f32 {
        self.actual.mean_time() - self.usual.mean_time()
    }

    /// Reports whether a URL class usually has too few requests to show anything by itself.
    pub(super) fn is_quiet(self) -> bool {
        self.has_settled() && self.usual.arrived.max(self.actual.arrived / 3.0) < RECENT
    }

    pub(super) fn loses_clients(self) -> bool {
        self.is_established() && self.excess_losses() > CHANCE
    }

    /// Reports whether these recent requests pile up, or more than `margin` too many are late or
    /// lost.
    pub(super) fn is_troubled(self, margin: f32) -> bool {
        self.excess_delays().max(self.excess_losses()) > margin || self.is_piling_up(RECENT)
    }

    /// Returns how many more clients were lost than is tolerable.
    pub(super) fn excess_losses(self) -> f32 {
        self.actual.lost - tolerated(self.usual.lost_share(), LOSS_MARGIN, self.actual.judged)
    }

    /// Reports whether the usual counts cover whole requests. Just after a start, slow ones have
    /// yet to end.
    pub(super) fn has_settled(self) -> bool {
        self.usual.ended > 0.8 * self.usual.arrived
    }

    /// Reports whether far more requests than usual have been in the backends over these `seconds`.
    /// That shows a delay before they have ended, and even if most requests are cache hits.
    pub(super) fn is_piling_up(self, seconds: f32) -> bool {
        let expected = self.usual.busy * self.growth().max(1.0);
        self.has_settled()
            && self.actual.busy
                > 2.0 * expected + LATE_MIN.as_secs_f32() * self.usual.responses + CHANCE * seconds
    }

    /// Returns how many more requests were late than is tolerable.
    pub(super) fn excess_delays(self) -> f32 {
        self.actual.late - tolerated(self.usual.late_share(), DELAY_MARGIN, self.actual.judged)
    }
}

/// Returns the recent requests of these URL classes, with the quiet ones as one.
pub(super) fn merge_quiet(urls: impl Iterator<Item = Demand>) -> Vec<Demand> {
    let (quiet, mut merged): (Vec<_>, Vec<_>) = urls.partition(|url| url.is_quiet());
    merged.push(quiet.into_iter().sum());
    merged
}

/// Returns how many of these `requests` may be late or lost, if this `share` is to be expected.
/// Clients of long polls and type-ahead leave even while all is well.
pub(super) fn tolerated(share: f32, margin: f32, requests: f32) -> f32 {
    let variance = share * (1.0 - share).max(0.0);
    (share + variance / 2.0 + margin) * requests + 1.5 * (variance * requests).sqrt()
}

impl AddAssign for RequestCounts {
    fn add_assign(&mut self, other: RequestCounts) {
        let mut sums = self.to_array();
        for (sum, count) in sums.iter_mut().zip(other.to_array()) {
            *sum += count;
        }
        *self = RequestCounts::from_array(sums);
    }
}

impl Mul<f32> for RequestCounts {
    type Output = RequestCounts;

    fn mul(self, factor: f32) -> RequestCounts {
        RequestCounts::from_array(self.to_array().map(|count| count * factor))
    }
}

impl AddAssign for Demand {
    fn add_assign(&mut self, other: Demand) {
        self.actual += other.actual;
        self.usual += other.usual;
    }
}

impl Mul<f32> for Demand {
    type Output = Demand;

    fn mul(self, factor: f32) -> Demand {
        Demand {
            actual: self.actual * factor,
            usual: self.usual * factor,
        }
    }
}

impl Sum for Demand {
    fn sum<I: Iterator<Item = Demand>>(parts: I) -> Demand {
        let mut sum = Demand::default();
        for part in parts {
            sum += part;
        }
        sum
    }
}
