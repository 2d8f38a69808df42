//! Decides when a cap may be raised, and by how much. Times are in seconds.

use super::cap::{SMALL_CAP, SourceCap};
use super::peers::PeerReports;
use super::requests::late_after;
use super::sources::{SourceTraffic, Sources};
use super::witnesses::{WitnessPace, Witnesses};

/// The longest wait for a cut to take effect, or for a witness to confirm a size.
pub(super) const WAIT_MAX: f32 = 15.0;

/// A cap waits for its own responses before the next raise: for up to this long, or for the second
/// if the witnesses would show its harm too late.
const ROUND_MAX: f32 = 3.0;
const SLOW_ROUND_MAX: f32 = 12.0;

/// Witnesses do so if it takes longer than this to hear from one.
const SLOW_PACE: f32 = 1.5;

/// The largest raise, as a share of the size, for a slow flood beyond the size that has done harm.
const HARMFUL_STEP: f32 = 0.4;

/// The long polls of a heavy client get at most this many slots in a raise, or a quarter more.
const CLIENT_SLOTS: f32 = 12.0;

/// The largest raises once its own requests or the pages are slower.
const SATURATED_STEP: f32 = 0.05;
const SHORT_QUEUE_STEP: f32 = 0.1;

/// What the witnesses permit in one review.
pub(super) struct CapGrowth<'a> {
    witnesses: &'a Witnesses,
    /// `None` if no witness can confirm a size.
    pace: Option<WitnessPace>,
    lag: f32,
    has_short_queue: bool,
    is_young: bool,
    /// True if a surge that is held back explains the queue. Otherwise long polls are suspects.
    has_surge: bool,
}

impl<'a> CapGrowth<'a> {
    pub(super) fn new(
        sources: &Sources,
        witnesses: &'a Witnesses,
        peers: &PeerReports,
        is_young: bool,
        has_surge: bool,
    ) -> CapGrowth<'a> {
        let can_respond = !witnesses.traffic(sources).all(SourceTraffic::hangs);
        let pace = witnesses.pace(sources).filter(|_| can_respond);
        CapGrowth {
            witnesses,
            pace,
            lag: peers.lag(),
            has_short_queue: pace.is_some() && witnesses.traffic(sources).all(is_in_short_queue),
            is_young,
            has_surge,
        }
    }

    /// Reports whether a witness has been prompt beside the present size of a cap.
    pub(super) fn is_confirmed(&self, cap: &SourceCap, own: &SourceTraffic) -> bool {
        let pace = self.pace.unwrap_or(WitnessPace::UNKNOWN);
        let round = (pace.round() + self.lag).max(self.own_round(cap, own));
        // The late witnesses need time to outweigh those that another backend has served.
        let needed = if is_page(cap) {
            pace.time
        } else {
            late_after(pace.time)
        };
        let age = cap.age() - self.lag;
        let has_witness =
            age > self.witnesses.since_prompt() + needed && age > self.witnesses.since_sent();
        cap.age() >= round && (has_witness || self.pace.is_none() || cap.age() > WAIT_MAX)
    }

    /// Returns the largest raise as a share of the size, or `None` if a raise would gain nothing.
    pub(super) fn step_max(&self, cap: &SourceCap, own: &SourceTraffic) -> Option<f32> {
        let (time, size) = (cap.request_time(own), cap.size());
        if cap.is_wasted(own) {
            None
        } else if cap.is_saturated() {
            (!cap.is_flood() && own.client.is_none()).then_some(SATURATED_STEP)
        } else if self.has_short_queue {
            Some(SHORT_QUEUE_STEP)
        } else if self.is_usual(cap, own) || !is_work(cap, own) || size >= 8.0 && time >= 10.0 {
            // A client decides what waits behind its long polls, and that may be work.
            let is_doubtful = own.client.is_some() && own.may_be_polls();
            Some(if is_doubtful {
                (CLIENT_SLOTS / size).clamp(0.25, 1.0)
            } else {
                1.0
            })
        } else {
            // The requests that are too many delay the pages by the step times their own time.
            let delay_max: f32 = if cap.is_flood() && size > 8.0 {
                1.0
            } else {
                2.0
            };
            // Slow pages bear more, but a flood must not set that measure itself.
            let is_own_witness = cap.is_flood() && self.witnesses.contains(own.source());
            let pace = self.pace.filter(|_| !is_own_witness);
            let delay_max = delay_max.max(pace.map_or(0.0, |pace| pace.time));
            let to_one_slot = (1.0 / size - 1.0).min(1.0);
            let is_risky =
                cap.is_flood() && time > 0.5 && cap.harmful().is_some_and(|load| size > load);
            let largest = if is_risky { HARMFUL_STEP } else { 1.0 };
            Some((delay_max / time).clamp(0.25, largest).max(to_one_slot))
        }
    }

    /// Returns how long its requests need to fill the slots of a raise, and show what they do.
    fn own_round(&self, cap: &SourceCap, own: &SourceTraffic) -> f32 {
        if self.is_usual(cap, own) {
            return 0.0;
        }
        let is_rare = cap.size() < SMALL_CAP && cap.harmful().is_some();
        let is_pace_slow = self.pace.unwrap_or(WitnessPace::UNKNOWN).round() > SLOW_PACE;
        let longest = if is_work(cap, own) && (is_rare || is_pace_slow) {
            SLOW_ROUND_MAX
        } else {
            ROUND_MAX
        };
        cap.request_time(own).min(longest)
    }

    /// Reports whether a cap is only returning to a load that has done no harm before.
    fn is_usual(&self, cap: &SourceCap, own: &SourceTraffic) -> bool {
        let is_unchanged = !is_work(cap, own) || !self.is_young && !cap.is_costlier(own, 0.0);
        is_page(cap) && cap.is_below_floor()
            || is_unchanged
                && (self.has_surge || !own.may_be_polls())
                && !cap.is_suspect()
                && cap.size() < 2.0 * own.usual_load(0.0)
    }
}

/// Reports whether a source is known to be as quick as usual.
fn is_page(cap: &SourceCap) -> bool {
    cap.has_floor() && !cap.is_flood()
}

/// Reports whether nothing suggests that the requests of a source are long polls.
fn is_work(cap: &SourceCap, own: &SourceTraffic) -> bool {
    cap.is_flood() || !cap.looks_like_polls(own)
}

/// Reports whether a witness has become slower, although it is not late yet.
fn is_in_short_queue(own: &SourceTraffic) -> bool {
    let times = own.recent.typical_time().zip(own.base);
    times.is_some_and(|(time, base)| {
        let is_from_backlog = time > late_after(base) && own.recent.late_share() < 0.3;
        time > 1.5 * base + 0.05 && !is_from_backlog
    })
}
