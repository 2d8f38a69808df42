//! The most requests that a source may have in flight on all nodes. Times are in seconds.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::requests::late_after;
use super::saturation::CapSaturation;
use super::sources::{PAGE_TIME_MAX, RECENT, SourceTraffic, is_far_above, with_margin};

/// The smallest cap outside a drain. One below one leaves pauses between the requests.
const CAP_MIN: f32 = 0.1;

/// A source counts as held back for this long after one of its requests has waited.
const HELD_FOR: f32 = 5.0;

/// A cap ends after this long without a wait. That of a suspect stays in case it returns, and for
/// this many times its response time on top, because a flood of slow requests seldom waits.
const IDLE_MAX: f32 = 10.0;
const SUSPECT_IDLE_MAX: f32 = 45.0;
const SUSPECT_ROUNDS: f32 = 10.0;

/// A few requests that take longer than this can fill a small backend for many seconds.
pub(super) const SLOW: f32 = 1.5;

/// A single request is a good part of a cap below this size.
pub(super) const SMALL_CAP: f32 = 4.0;

/// Requests that take longer than this are too rare to show their harm at once.
pub(super) const VERY_SLOW: f32 = 4.0;

/// A flood shrinks by this factor in each second in which the pages lose their users.
const LOSS_FACTOR: f32 = 0.85;

/// A pause makes up for at most this much time of a request.
const DEBT_MAX: f32 = 12.0;

/// With affinity, the pause of a client lasts at most this long. A flood of requests that take ten
/// seconds can therefore use a third of one worker.
const CLIENT_PAUSE_MAX: f32 = 20.0;

/// Regular requests are taken for work unless they take this long, and for a page in this range.
const WORK_TIME_MAX: f32 = 6.0;
const PAGE_TIMES: Range<f32> = 0.01..3.0;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct SourceCap {
    size: f32,
    /// It is not cut below this, once its requests are known to be as quick as usual.
    floor: f32,
    /// Its requests in flight when it last did harm.
    harmful: Option<f32>,
    /// True if it needs far more of the backends than usual.
    is_flood: bool,
    /// Its requests a second before it was held back.
    #[serde(default)]
    rate: f32,
    /// The time since one of its requests has waited on any node, and on this one.
    idle: f32,
    idle_here: f32,
    /// The time since its size last changed.
    age: f32,
    /// Negative while it has had more in flight than its size.
    credit: f32,
    #[serde(default)]
    saturation: CapSaturation,
}

impl SourceCap {
    pub(super) fn new(size: f32, is_flood: bool) -> SourceCap {
        SourceCap {
            size,
            is_flood,
            idle: HELD_FOR,
            idle_here: HELD_FOR,
            ..SourceCap::default()
        }
    }

    pub(super) fn size(&self) -> f32 {
        self.size
    }

    pub(super) fn is_flood(&self) -> bool {
        self.is_flood
    }

    pub(super) fn mark_flood(&mut self) {
        self.is_flood = true;
    }

    pub(super) fn clear_flood(&mut self) {
        self.is_flood = false;
    }

    /// Returns its requests in flight when it last did harm.
    pub(super) fn harmful(&self) -> Option<f32> {
        self.harmful
    }

    /// Reports whether it is a flood, or has done harm.
    pub(super) fn is_suspect(&self) -> bool {
        self.is_flood || self.harmful.is_some()
    }

    /// Records that it may have done harm with this `load`.
    pub(super) fn blame(&mut self, load: f32) {
        let load = load.min(self.size).max(CAP_MIN);
        self.harmful = Some(self.harmful.map_or(load, |earlier| earlier.min(load)));
    }

    /// Forgets its harm, unless its requests are slow work. Those would overshoot by far.
    pub(super) fn clear_blame(&mut self) {
        let time = self.saturation.regular_time(2.0);
        if !time.is_some_and(|time| (SLOW..WORK_TIME_MAX).contains(&time)) {
            self.harmful = None;
        }
    }

    pub(super) fn has_floor(&self) -> bool {
        self.floor > 0.0
    }

    /// Reports whether its source is known to be a page, or to do harm.
    pub(super) fn is_judged(&self) -> bool {
        self.has_floor() || self.is_suspect()
    }

    pub(super) fn is_above_floor(&self) -> bool {
        self.size > self.floor
    }

    pub(super) fn is_below_floor(&self) -> bool {
        self.size < self.floor
    }

    pub(super) fn set_floor(&mut self, floor: f32) {
        self.floor = floor;
    }

    /// Leaves a floor that protects nothing, so that it does not get a new one.
    pub(super) fn lose_floor(&mut self) {
        self.floor = f32::MIN_POSITIVE;
    }

    pub(super) fn has_lost_floor(&self) -> bool {
        self.has_floor() && self.floor < CAP_MIN
    }

    /// Raises it to this `size`, and keeps cuts from taking that away.
    pub(super) fn reserve(&mut self, size: f32) {
        self.raise_to(size);
        self.floor = self.floor.max(size);
    }

    pub(super) fn is_smallest(&self) -> bool {
        self.size <= CAP_MIN
    }

    pub(super) fn age(&self) -> f32 {
        self.age
    }

    pub(super) fn is_held(&self) -> bool {
        self.idle < HELD_FOR
    }

    pub(super) fn is_held_here(&self) -> bool {
        self.idle_here < HELD_FOR / 2.0
    }

    /// Reports whether a request has waited for it at its present size.
    pub(super) fn is_reached(&self) -> bool {
        self.idle < self.age.min(HELD_FOR)
    }

    /// A client that `is_heavy` is a suspect, because it may need just as much as there is.
    pub(super) fn is_over(&self, is_heavy: bool) -> bool {
        let time = self.saturation.time().min(DEBT_MAX);
        let is_slow = time > VERY_SLOW && !self.is_irregular();
        let idle_max = if is_heavy || is_slow || self.is_suspect() {
            SUSPECT_IDLE_MAX + SUSPECT_ROUNDS * time
        } else {
            IDLE_MAX
        };
        self.idle.min(self.age) > idle_max
    }

    /// Returns how long the requests of its source take. The recent counts of that fade during a
    /// pause, and remember a backlog for long.
    pub(super) fn request_time(&self, own: &SourceTraffic) -> f32 {
        match self.saturation.time() {
            0.0 => own.time(),
            time => own.time().max(time).min(4.0 * time),
        }
    }

    /// Reports whether they take clearly longer than usual, beyond this `delay`.
    pub(super) fn is_costlier(&self, own: &SourceTraffic, delay: f32) -> bool {
        self.saturation.time() > 1.5 * own.usual.mean_time().max(own.base.unwrap_or(0.0)) + delay
    }

    /// Reports whether they have had a response since their backlog has gone.
    pub(super) fn has_responses(&self) -> bool {
        self.saturation.is_current()
    }

    /// Returns their time without a queue, if they have since responded like work.
    pub(super) fn work_time(&self) -> Option<f32> {
        let time = self.saturation.regular_time(1.0);
        time.filter(|time| *time < WORK_TIME_MAX)
    }

    /// Reports whether they take seconds of work, and are not known to be a page.
    pub(super) fn is_slow_work(&self) -> bool {
        !self.has_floor() && self.work_time().is_some_and(|time| time >= 2.0)
    }

    /// Returns their time without a queue, if they have since responded like a page.
    pub(super) fn page_time(&self) -> Option<f32> {
        let time = self.saturation.regular_time(3.0);
        time.filter(|time| PAGE_TIMES.contains(time))
    }

    /// Returns that time with a margin for chance. If it were too short, the page would stay late.
    pub(super) fn safe_page_time(&self) -> Option<f32> {
        Some(with_margin(self.page_time()?, self.saturation.responses()))
    }

    /// Reports whether they take their usual time again, whatever slowdown has been accepted.
    pub(super) fn has_usual_time(&self, own: &SourceTraffic) -> bool {
        self.saturation.time() < 1.5 * own.usual.mean_time() + 0.05
    }

    /// Reports whether a few very slow requests have yet to show what its last raise does.
    pub(super) fn has_untried_slot(&self, own: &SourceTraffic) -> bool {
        self.size > 1.0
            && self.size < SMALL_CAP
            && self.request_time(own) > VERY_SLOW
            && own.all.in_flight < (self.size - 0.5).min(self.slots() as f32 - 0.1)
    }

    /// Reports whether it is beyond the size that did harm, and its clients give up on slow work.
    pub(super) fn is_wasted(&self, own: &SourceTraffic) -> bool {
        self.harmful.is_some_and(|load| self.size > load.max(4.0))
            && self.request_time(own) > VERY_SLOW
            && (self.saturation.unloaded_time() < WORK_TIME_MAX || own.is_newly_abandoned())
            && own.recent.lost > 0.7 * own.recent.sent
    }

    /// Returns how many workers all of its requests would keep busy.
    pub(super) fn demand(&self) -> Option<f32> {
        Some(self.rate * self.work_time()?)
    }

    /// Reports whether they are usually long polls, and nothing suggests that this has changed.
    pub(super) fn looks_like_polls(&self, own: &SourceTraffic) -> bool {
        // Just after a start, most polls have yet to end, so their usual time is too short.
        let are_new = !own.has_settled() && own.client.is_none();
        let are_unchanged = own.may_be_polls() && !self.is_costlier(own, 0.0);
        (are_new || are_unchanged) && own.usual_load(0.0) > 1.0 && self.work_time().is_none()
    }

    /// Returns the part of their usual load that may return at once. The slots of long polls on
    /// the URL of a page would serve costly requests as well, so they return only if a surge
    /// explains the queue, and this source has done no harm.
    pub(super) fn safe_load(&self, own: &SourceTraffic, has_surge: bool) -> f32 {
        if own.is_page_with_polls() && (!has_surge || self.is_suspect()) {
            own.usual.sent * own.usual.typical_time().unwrap_or(0.0)
        } else {
            own.usual_load(0.0)
        }
    }

    /// Reports whether they are late even now. Other nodes may have accepted that as a slowdown.
    pub(super) fn is_late(&self, own: &SourceTraffic) -> bool {
        let limit = own.base.map(late_after);
        self.has_responses() && limit.is_some_and(|limit| self.saturation.time() > limit)
    }

    /// Reports whether they may share a slowdown by this `delay`.
    pub(super) fn may_have_slowed(&self, own: &SourceTraffic, delay: f32) -> bool {
        // The earlier ones may have waited behind the backlog of others.
        let times = self.saturation.last_time().zip(own.base);
        let is_prompt =
            times.is_some_and(|(last, base)| last < late_after(base).min(base + 0.4 * delay));
        !(own.is_as_quick_as_usual() || is_prompt)
    }

    /// Reports whether they are slow, have done harm, and are not known to be a page.
    pub(super) fn is_slow_suspect(&self) -> bool {
        self.harmful.is_some() && !self.has_floor() && self.saturation.time() > SLOW
    }

    /// Reports whether their times under this cap vary as those of long polls do.
    pub(super) fn is_irregular(&self) -> bool {
        self.saturation.is_irregular()
    }

    /// Reports whether they take too long for a page even under this cap, at least at times.
    pub(super) fn responds_slowly(&self) -> bool {
        self.has_responses() && (self.is_irregular() || self.saturation.time() > PAGE_TIME_MAX)
    }

    /// Reports whether there were far more of them than usual when it was set.
    pub(super) fn has_surged(&self, own: &SourceTraffic) -> bool {
        is_far_above(self.rate * RECENT, own.usual.sent * RECENT)
    }

    /// Reports whether more slots have made them slower.
    pub(super) fn is_saturated(&self) -> bool {
        self.useful_share().is_some()
    }

    /// Lets these `seconds` pass. `page_time` is how long the witnesses take, if that is known.
    pub(super) fn advance(&mut self, own: &SourceTraffic, page_time: Option<f32>, seconds: f32) {
        // The policy may steer the pages around the queue of a suspect, so they cannot clear it.
        let page_time = page_time.filter(|_| !self.is_suspect());
        if self.rate == 0.0 {
            self.rate = (own.recent.sent / RECENT).max(own.usual.sent);
        }
        self.saturation
            .record(own.all, self.size, page_time, seconds);
        self.idle += seconds;
        self.idle_here += seconds;
        self.age += seconds;
        // The other nodes report a whole second at once.
        let used = own.all.new.busy.min(self.size.ceil() * seconds.max(1.0));
        self.credit = (self.credit + self.size * seconds - used).clamp(-DEBT_MAX, 1.0);
    }

    pub(super) fn shorten_pause(&mut self) {
        self.credit = self.credit.max(-CLIENT_PAUSE_MAX * self.size);
    }

    pub(super) fn note_wait(&mut self) {
        self.idle = 0.0;
        self.idle_here = 0.0;
    }

    pub(super) fn note_wait_elsewhere(&mut self) {
        self.idle = self.idle.min(0.5);
    }

    /// Returns the whole requests that it may have in flight now.
    pub(super) fn slots(&self) -> u32 {
        // For as long as such a request takes, a fraction of a slot does the harm of a whole one.
        let rounds_down = self.is_suspect()
            && self.size > 1.0
            && self.size < SMALL_CAP
            && self.saturation.time() > WORK_TIME_MAX
            && !self.is_irregular();
        (if self.credit >= 0.0 && !rounds_down {
            self.size.ceil()
        } else {
            self.size
        }) as u32
    }

    pub(super) fn resize(&mut self, size: f32) {
        self.size = size;
        self.age = 0.0;
    }

    /// Raises it to this `size`, without a wait for a witness to confirm that.
    pub(super) fn raise_to(&mut self, size: f32) {
        self.size = self.size.max(size);
    }

    /// Raises it to one slot, because the pages are late anyway. A flood gets only a quarter, since
    /// one of its requests can take half of a small backend.
    pub(super) fn reopen(&mut self) {
        self.resize(self.size.max(if self.is_flood { 0.25 } else { 1.0 }));
    }

    /// Sets its first size after a drain, which is at most half of what has done harm.
    pub(super) fn open(&mut self, size: f32, least: f32) {
        let half = self.harmful.map_or(f32::MAX, |harmful| harmful / 2.0);
        self.resize(size.min(half.max(least)).max(CAP_MIN));
        if self.is_flood {
            // No cut has ended its harm, so that began far below the load that was blamed.
            self.harmful = self.harmful.map(|load| (load / 2.0).max(load.min(2.0)));
        } else if !(self.is_slow_suspect() && self.saturation.time() > VERY_SLOW) {
            // A very slow suspect keeps its pause, or its next request would start another drain.
            self.credit = 0.0;
        }
    }

    /// Leaves this `share` of its `load`. The first cut of a series marks that load as harmful.
    pub(super) fn cut(&mut self, load: f32, share: f32, is_first: bool) {
        let load = load.min(self.size).max(CAP_MIN);
        if is_first || self.harmful.is_none() {
            self.harmful = Some(load);
        }
        // With one slot, only long pauses make a difference. Slow requests make room only slowly.
        let share = if load <= 1.0 {
            share.min(0.35)
        } else if self.is_flood && self.saturation.time() > 2.0 * SLOW {
            share.min(0.5)
        } else {
            share
        };
        let share = share.min(self.useful_share().unwrap_or(1.0));
        self.resize((load * share).max(CAP_MIN).max(self.floor.min(self.size)));
    }

    /// Cuts a flood whose requests wait in a long queue, while the policy steers the pages past it.
    pub(super) fn shrink_if_saturated(&mut self) {
        let is_queued = self.saturation.time() > VERY_SLOW
            && !self.is_irregular()
            && self.useful_share().is_some_and(|share| share < 0.6);
        if self.is_flood && is_queued && self.size > 4.0 && self.age > 10.0 {
            self.harmful = Some(self.size);
            self.resize(0.7 * self.size);
        }
    }

    /// Remembers the size at which slow requests began to wait, so that it grows with care there.
    pub(super) fn note_saturation(&mut self) {
        let is_slow_work = self.saturation.time() > VERY_SLOW && !self.is_irregular();
        if self.is_saturated() && is_slow_work && !self.has_floor() {
            self.harmful.get_or_insert(self.size);
        }
    }

    /// Shrinks a flood with this `load`, if it is clearly slower than pages that take `page_time`.
    pub(super) fn shrink_if_slow(&mut self, load: f32, page_time: f32) {
        let is_slow = (self.has_responses() || self.harmful.is_some())
            && self.saturation.time() > (2.0 * SLOW).max(1.3 * page_time);
        if !self.is_flood || self.has_floor() || !is_slow || self.age <= 1.0 {
            return;
        }
        let load = load.min(self.size);
        if self.age > RECENT && load > 0.6 {
            self.harmful = self.harmful.map(|harmful| harmful.min(load.max(1.0)));
        }
        let least = self.size.min(0.25);
        self.resize((LOSS_FACTOR * self.size).min(load).max(least));
    }

    /// Doubles, but grows slowly near the size that last did harm, as in CUBIC (RFC 9438).
    pub(super) fn grow(&mut self, step_max: f32) {
        let distance = self
            .harmful
            .map_or(f32::MAX, |harmful| (self.size / harmful - 1.0).abs());
        let step_min = if self.is_flood || self.is_slow_work() {
            0.05
        } else {
            0.15
        };
        self.resize(self.size.max(CAP_MIN) * (1.0 + distance.max(step_min).min(step_max)));
    }

    fn useful_share(&self) -> Option<f32> {
        let is_telling = self.size > 1.0 && (self.is_flood || !self.is_irregular());
        self.saturation.useful_share().filter(|_| is_telling)
    }
}
