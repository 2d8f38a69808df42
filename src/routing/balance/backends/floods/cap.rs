//! The cap on the requests that one flood has in flight through this node. Times are in seconds.
//!
//! It works like a congestion window, but its signal is the harm to other clients. It may be a
//! fraction, because one slow request from each of many nodes can fill a backend. There are then
//! pauses between the requests (Kumar et al., "Swift", 2020).

use std::ops::Range;

use super::counts::{CURRENT, Demand, LONG_POLL_TIME, POLL_TIME, RECENT};
use super::findings::Clearance;
use super::suspects::{FLOOD_FACTOR, FloodKind, is_slower};
use crate::backends::attempt::AbandonedWork;

/// A cap is in use for this long after a request has waited for it.
const IN_USE: f32 = 10.0;

/// It is remembered for this long, so that a flood gains little from pauses.
const MEMORY: f32 = 180.0;

/// Each round with harm leaves this share of a cap, and each other round adds the second.
const DECREASE: f32 = 0.7;
const INCREASE: f32 = 0.8;

/// Between these multiples of the size that has done harm, it grows this many times as slowly.
const NEAR: Range<f32> = 0.4..1.3;
const CAUTION: f32 = 12.0;

/// The longest round of a cap that is shrinking or has not helped, and of any other.
const SHORT_ROUND: f32 = 5.0;
const ROUND_MAX: f32 = 30.0;

/// The pages of the others show no queue below the first multiple of their usual time, and a clear
/// one above the second.
const CALM_SLOWNESS: f32 = 1.2;
const QUEUE_SLOWNESS: f32 = 1.4;

/// An isolated source keeps its usual slots. If its requests usually take longer than this, they
/// may be long polls, and it keeps fewer in proportion.
const WORK_TIME_MAX: f32 = 0.4;

/// However long such a source is stopped, it keeps this share of those slots.
const TRUST_MIN: f32 = 0.4;

/// The cap of a cleared source grows by this share in a second. On probation it begins far lower.
const LIFT_RATE: f32 = 0.1;
const PROBATION_RATE: f32 = 0.25;

/// Longer requests count with this time, because they may be long polls.
const REQUEST_TIME_MAX: f32 = AbandonedWork::HELD_MAX.as_secs_f32();

/// What the other clients of the group experience.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HarmLevel {
    None,
    Delays,
    Losses,
}

/// The response times of the other clients, which show a queue long before they are late.
#[derive(Clone, Copy)]
pub(super) struct PageTimes {
    /// How many times as long as usual they take.
    slowness: f32,
    /// The time after which they show a change.
    lag: f32,
    /// False if all victims have caps too.
    are_seen: bool,
}

/// What a review has found about a flood.
#[derive(Clone, Copy)]
pub(super) struct CapReview {
    pub(super) seconds: f32,
    pub(super) harm: HarmLevel,
    /// True if no requests arrive that could show harm, as in a process that is being replaced.
    pub(super) is_idle: bool,
    /// How many times the expected number of requests it sends, and the same for their time.
    pub(super) growth: f32,
    pub(super) cost: f32,
    /// Its recent requests through all nodes.
    pub(super) recent: Demand,
    /// True if it has hardly any requests. It then keeps its cap against a burst, but one may pass.
    pub(super) has_left: bool,
    pub(super) pages: PageTimes,
    /// Its usual requests in flight through this node, and its current ones through all nodes.
    pub(super) usual_load: f32,
    pub(super) load: f32,
    pub(super) request_time: f32,
    /// From 0 to 1, and different on each node.
    pub(super) random: f32,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct FloodCap {
    kind: FloodKind,
    state: CapState,
    /// The part of the cap that is left while the flood is stopped, and the rest.
    floor: f32,
    extra: f32,
    extra_min: f32,
    /// The share of its usual load that counts, because that may include the flood.
    trust: f32,
    history: CapHistory,
    /// True if `extra` has grown since its last decrease.
    has_grown: bool,
    /// The backend time by which the flood has exceeded a fractional cap.
    debt: f32,
    since_wait: f32,
    since_decrease: f32,
    /// The time on probation, and the least time that its requests have taken meanwhile.
    on_probation: f32,
    probation_time: f32,
    /// True if an isolation has succeeded without clearing its source.
    is_confirmed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CapState {
    /// Other clients are giving up.
    Stopped,
    Open,
    /// Its source was a victim. The cap only keeps its waiting requests from being sent at once.
    Lifting,
    /// The same, but it may consist of long polls that have turned into work.
    Probation,
    /// Its source behaves as usual again, so the cap has no effect.
    Dormant,
}

/// What has been learned about the right size.
#[derive(Clone, Copy, Debug, PartialEq)]
enum CapHistory {
    Untried,
    HarmfulAt(f32),
    /// The others were harmed even at the smallest size.
    InVain,
}

impl HarmLevel {
    /// Judges a URL class by its `recent` and its `current` requests.
    pub(super) fn new(recent: Demand, current: Demand) -> HarmLevel {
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

impl CapReview {
    fn usual_time(self) -> f32 {
        self.recent.usual.mean_time()
    }

    /// Reports whether many of its requests never reach a backend. That shows even on a node that
    /// gets too few of them for any to wait.
    fn is_held(self) -> bool {
        self.recent.actual.ended < DECREASE * self.recent.actual.arrived
    }

    /// Returns the time between two of its requests that end.
    fn gap(self) -> f32 {
        RECENT / (self.recent.actual.ended + 0.5)
    }
}

impl PageTimes {
    /// Takes the recent and the current requests of each URL class, and its time without a queue.
    pub(super) fn new(urls: impl Iterator<Item = (Demand, Demand, f32)> + Clone) -> PageTimes {
        let pages =
            urls.filter(|(url, ..)| url.is_established() && url.usual.mean_time() < LONG_POLL_TIME);
        let rate: f32 = pages
            .clone()
            .map(|(url, ..)| url.actual.arrived / RECENT)
            .sum();
        // The fewer the current requests are, the more the earlier ones count.
        let weight = (3.0 / rate).powi(2).min(1.0);
        let (mut time, mut usual_time, mut longest) = (0.01, 0.01, 0.0f32);
        for (recent, mut latest, base_time) in pages {
            latest += recent * weight;
            time += latest.actual.arrived * latest.actual.mean_time();
            usual_time += latest.actual.arrived * base_time;
            longest = longest.max(recent.usual.mean_time());
        }
        PageTimes {
            slowness: time / usual_time,
            // It takes about eight requests, and they must first become slower and then end.
            lag: 2.0 + 2.0 * longest + 8.0 / rate.max(0.1),
            are_seen: rate > 0.1,
        }
    }

    pub(super) fn show_no_queue(self) -> bool {
        self.are_calm() && self.lag < ROUND_MAX
    }

    /// Reports whether they are prompt enough for later harm to show that a cap was too large.
    fn are_well(self) -> bool {
        self.are_seen && self.slowness < FLOOD_FACTOR
    }

    fn are_calm(self) -> bool {
        self.slowness < CALM_SLOWNESS
    }
}

impl FloodCap {
    /// Stops a flood. It resumes with `extra` requests in flight, and never gets less than
    /// `extra_min`.
    pub(super) fn new(kind: FloodKind, extra_min: f32, extra: f32) -> FloodCap {
        FloodCap {
            kind,
            state: CapState::Stopped,
            floor: 0.0,
            trust: if kind == FloodKind::Dominant {
                0.5
            } else {
                1.0
            },
            extra: extra.max(extra_min),
            extra_min,
            history: CapHistory::Untried,
            has_grown: false,
            debt: 0.0,
            since_wait: 0.0,
            since_decrease: 0.0,
            on_probation: 0.0,
            probation_time: f32::INFINITY,
            is_confirmed: false,
        }
    }

    /// Returns the arguments of [`new`](Self::new) that continue it.
    pub(super) fn to_parts(self) -> (FloodKind, f32, f32) {
        (self.kind, self.extra_min, self.extra)
    }

    /// Returns one of this many equal shares.
    pub(super) fn share(self, count: usize) -> FloodCap {
        FloodCap::new(
            self.kind,
            self.extra_min / count as f32,
            self.extra / count as f32,
        )
    }

    pub(super) fn is_isolated(&self) -> bool {
        self.kind == FloodKind::Isolated
    }

    pub(super) fn is_enforced(&self) -> bool {
        matches!(self.state, CapState::Stopped | CapState::Open)
    }

    pub(super) fn is_lifting(&self) -> bool {
        matches!(self.state, CapState::Lifting | CapState::Probation)
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.is_enforced() && self.since_wait < IN_USE
    }

    pub(super) fn is_forgotten(&self) -> bool {
        self.since_wait > MEMORY
            || self.is_isolated() && self.state == CapState::Dormant && !self.has_done_harm()
    }

    pub(super) fn is_at_minimum(&self) -> bool {
        self.state == CapState::Stopped || self.is_small()
    }

    pub(super) fn size(&self) -> f32 {
        match self.state {
            CapState::Stopped if self.is_isolated() => self.floor + self.extra_min,
            CapState::Stopped => self.floor.floor(),
            _ => self.floor + self.extra,
        }
    }

    /// Returns how many requests may be in flight at this moment.
    pub(super) fn slots(&self) -> u32 {
        if self.debt > 0.0 {
            self.size() as u32
        } else {
            self.size().ceil() as u32
        }
    }

    /// Lets these `seconds` pass, in which the flood had these requests.
    pub(super) fn advance(&mut self, seconds: f32, in_flight: u32, has_waiting: bool) {
        self.since_wait += seconds;
        if self.state != CapState::Dormant && has_waiting && in_flight >= self.slots() {
            self.since_wait = 0.0;
        }
        let used = (in_flight as f32).min(self.size().ceil());
        // An isolated source needs requests to be cleared, and mostly waits behind others.
        let is_probing = self.is_unconfirmed() && self.state == CapState::Stopped;
        let debt_max = if is_probing { 1.0 } else { REQUEST_TIME_MAX };
        self.debt = (self.debt + (used - self.size()) * seconds).clamp(0.0, debt_max);
    }

    /// Lets it grow quickly from this size, because holding the flood back has not helped.
    pub(super) fn relax(&mut self, extra: f32) {
        self.extra = self.extra.max(extra);
        self.history = CapHistory::InVain;
        if self.kind == FloodKind::Changed {
            self.trust = 1.0;
        }
    }

    /// Begins to lift it, because its source was a victim.
    pub(super) fn clear(&mut self, clearance: Clearance) {
        self.history = CapHistory::Untried;
        self.state = match clearance {
            Clearance::Victim => CapState::Lifting,
            Clearance::Doubtful => CapState::Probation,
        };
    }

    /// Records that an isolation has found victims.
    pub(super) fn confirm(&mut self) {
        self.is_confirmed = true;
    }

    pub(super) fn is_unconfirmed(&self) -> bool {
        self.is_isolated() && !self.is_confirmed
    }

    pub(super) fn review(&mut self, review: CapReview) {
        if self.state == CapState::Probation {
            return self.try_out(review);
        }
        if self.is_lifting() {
            return self.lift(review);
        }
        let was_stopped = self.state == CapState::Stopped;
        self.state = self.next_state(review);
        self.since_decrease += review.seconds;
        // The backends had coped with its usual load, unless that consisted of long polls.
        if review.harm == HarmLevel::None
            && self.history == CapHistory::Untried
            && !self.has_grown
            && review.usual_time() < POLL_TIME
        {
            self.trust = 1.0;
        }
        self.floor = review.usual_load * self.usual_share(review);
        let request_time = review.request_time.min(REQUEST_TIME_MAX);
        if review.has_left {
            self.debt = 0.0;
        } else if was_stopped && !self.is_isolated() {
            // Otherwise all nodes would resume at the same moment.
            self.debt = review.random * request_time;
        }
        // The effect of a change shows after about this time.
        let round = 1.5 * request_time.max(review.gap() / 2.0) + 1.0;
        let has_just_stopped = self.state == CapState::Stopped && !was_stopped;
        if review.harm == HarmLevel::None {
            self.increase(review, round);
        } else if self.is_enforced()
            && (has_just_stopped || self.since_decrease > round.min(SHORT_ROUND))
        {
            self.decrease(review.load);
        }
    }

    /// Returns the share of its usual load that a source keeps while it is stopped.
    fn usual_share(&self, review: CapReview) -> f32 {
        if !self.is_isolated() {
            // The usual users of a source get little of its slots in a large flood.
            return self.trust * (1.5 * FLOOD_FACTOR / review.growth).min(1.0);
        }
        let work = (WORK_TIME_MAX / review.usual_time()).min(1.0);
        if review.usual_time() < POLL_TIME {
            work
        } else {
            work * self.trust.max(TRUST_MIN)
        }
    }

    /// Lets it grow until it is not needed, or until the source fills the backends again.
    fn try_out(&mut self, review: CapReview) {
        self.debt = 0.0;
        self.on_probation += review.seconds;
        self.has_grown |= review.harm == HarmLevel::None && review.pages.are_well();
        if self.since_wait < CURRENT {
            self.extra += (self.size() + 0.5) * PROBATION_RATE * review.seconds;
        }
        self.probation_time = self.probation_time.min(review.request_time);
        // The other pages need a while to recover from the isolation.
        let is_queued = review.request_time > 1.6 * self.probation_time.max(review.usual_time())
            || self.on_probation > RECENT && review.pages.slowness > 2.0 * QUEUE_SLOWNESS;
        if self.since_wait > CURRENT && !review.is_held() && !is_queued {
            self.state = CapState::Dormant;
        } else if is_queued && self.on_probation > SHORT_ROUND || self.on_probation > ROUND_MAX {
            self.kind = FloodKind::Dominant;
            self.state = CapState::Open;
            self.decrease(review.load);
            self.trust = 0.0;
        }
    }

    fn lift(&mut self, review: CapReview) {
        self.debt = 0.0;
        self.floor = review.usual_load;
        self.extra =
            self.extra.max(review.usual_load / 2.0).max(1.0) * (1.0 + LIFT_RATE * review.seconds);
        self.state = if self.since_wait > CURRENT {
            CapState::Dormant
        } else {
            CapState::Lifting
        };
    }

    fn next_state(&self, review: CapReview) -> CapState {
        // These would look harmless: a flood that has just been stopped, one that has not changed,
        // and long polls that have turned into work.
        let is_opaque = self.since_decrease < 2.0 * IN_USE
            || self.kind == FloodKind::Dominant
            || review.usual_time() >= POLL_TIME;
        let is_unclear = self.is_isolated()
            && (review.harm > HarmLevel::None || self.is_in_use() || review.is_held());
        let is_unusual = review.growth.max(1.0) * review.cost >= FLOOD_FACTOR * DECREASE
            || is_slower(review.recent)
            || is_unclear
            || self.is_in_use() && (is_opaque || review.is_idle);
        // Only harm shows the return of a flood that looks as usual.
        let has_returned = self.kind != FloodKind::Changed
            && self.has_done_harm()
            && review.harm == HarmLevel::Losses;
        let is_flood = review.growth * review.cost > FLOOD_FACTOR
            || self.is_enforced() && is_unusual
            || has_returned;
        if !is_flood {
            CapState::Dormant
        } else if review.harm == HarmLevel::Losses && (self.is_isolated() || !review.has_left) {
            CapState::Stopped
        } else {
            CapState::Open
        }
    }

    fn increase(&mut self, review: CapReview, round: f32) {
        // Such requests only pile up, perhaps at a backend that the others avoid for now.
        let is_wasted = review.recent.actual.left_share() > 0.9
            && review.request_time > REQUEST_TIME_MAX.max(FLOOD_FACTOR * review.usual_time());
        if self.since_wait >= round || review.is_idle || is_wasted {
            return;
        }
        let is_delayed = review.pages.slowness > QUEUE_SLOWNESS;
        let quick = review.pages.lag.max(round.min(SHORT_ROUND));
        let cautious = round * CAUTION;
        // If it behaves as usual, the harm may have had another cause. Polls do not show that.
        let is_suspect = self.kind == FloodKind::Changed
            || is_slower(review.recent)
            || review.usual_time() >= POLL_TIME;
        let time = match self.history {
            CapHistory::InVain if review.cost < FLOOD_FACTOR && !is_delayed => {
                round.min(SHORT_ROUND)
            }
            CapHistory::HarmfulAt(size) if is_delayed && self.extra > DECREASE * size => return,
            // As in CUBIC (RFC 9438), it grows quickly again once it is above that size.
            CapHistory::HarmfulAt(size) if is_suspect && NEAR.contains(&(self.extra / size)) => {
                cautious
            }
            _ if is_delayed => cautious,
            _ if review.pages.are_calm() => quick,
            _ => cautious.min(3.0 * quick),
        };
        self.extra += (self.extra + self.trust * review.usual_load / 4.0)
            * (INCREASE * review.seconds / time.min(ROUND_MAX)).min(1.0);
        self.has_grown |= review.pages.are_well();
    }

    fn decrease(&mut self, load: f32) {
        self.extra = self.extra.min(2.0 * load + 1.0);
        if std::mem::take(&mut self.has_grown) && !self.is_small() {
            self.history = CapHistory::HarmfulAt(self.extra);
        }
        if self.is_small() && self.state == CapState::Stopped {
            self.trust *= if self.kind == FloodKind::Dominant {
                DECREASE / 3.0
            } else {
                DECREASE
            };
        }
        self.extra = (self.extra * DECREASE).max(self.extra_min);
        self.since_decrease = 0.0;
    }

    fn has_done_harm(&self) -> bool {
        matches!(self.history, CapHistory::HarmfulAt(_))
    }

    fn is_small(&self) -> bool {
        self.extra <= 2.0 * self.extra_min
    }
}
