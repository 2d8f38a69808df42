//! What the active limit knows about the response times of one URL class.

use std::time::Duration;

use super::proof::VERDICT_LENGTH;

/// This many slow responses in a row are no chance.
const LASTING_RESPONSES: u32 = 30;

/// If no response has taken about the base time for this long, that time is measured again.
const STANDING_DELAY: Duration = Duration::from_secs(10);

/// A delay may be the queue of other nodes for this long plus three response times. After that, the
/// backends have become slower.
const FOREIGN_QUEUE_MIN: Duration = Duration::from_secs(20);

/// Without enough responses, that is concluded after this time, or after this many response times.
/// Each node needs several to find the cause, and its pauses then need several to have an effect.
const FOREIGN_QUEUE_MAX: Duration = Duration::from_mins(1);
const FOREIGN_QUEUE_ROUNDS: u32 = 10;

/// Late responses lower the caps for this long, which is until their next review.
const LATE_MEMORY: Duration = Duration::from_millis(500);

/// A late class may keep a window at one for this many response times, to meet an empty backend.
const STALE_ROUNDS: u32 = 3;

/// When classes are compared, the time of a response counts double once it is this old.
const DOUBLING_AGE: Duration = Duration::from_secs(16);

/// The usual times of two nodes may differ by this much, and by a factor of two.
const USUAL_MARGIN: Duration = Duration::from_millis(20);

/// A class has become slow if even its best time is this many usual ones.
const SLOWED_FACTOR: u32 = 4;

#[derive(Clone, Copy)]
pub(super) struct ClassTimes {
    /// The time without a queue before the limit, and lately.
    usual: Option<Duration>,
    base: Option<Duration>,
    /// True if a response was prompt under the limit, since the class was last all late.
    has_recovered: bool,
    /// Until when its responses count as later than clients tolerate.
    late_end: Duration,
    /// Until when that may be because its base time is too low.
    stale_end: Duration,
    /// When it last had a response, or the limit began.
    responded: Duration,
    /// When a response last took about the usual time.
    undelayed: Duration,
    /// The responses since one took about the usual time, about the base time, and no longer than
    /// clients tolerate.
    delay: OngoingDelay,
    above_base: OngoingDelay,
    intolerable: OngoingDelay,
    /// The time of the response that counts as the quickest, and when it arrived.
    best: Option<(Duration, Duration)>,
}

/// A run of slow responses.
#[derive(Clone, Copy)]
pub(super) struct OngoingDelay {
    began: Duration,
    responses: u32,
    /// The time that the slowest took.
    longest: Duration,
}

impl ClassTimes {
    pub(super) fn new(usual: Option<Duration>, now: Duration) -> ClassTimes {
        ClassTimes {
            usual,
            base: usual,
            has_recovered: false,
            late_end: Duration::ZERO,
            stale_end: Duration::ZERO,
            responded: now,
            undelayed: Duration::ZERO,
            delay: OngoingDelay::new(now),
            above_base: OngoingDelay::new(now),
            intolerable: OngoingDelay::new(now),
            best: None,
        }
    }

    pub(super) fn usual(self) -> Option<Duration> {
        self.usual
    }

    pub(super) fn base(self) -> Option<Duration> {
        self.base
    }

    pub(super) fn expected(self) -> Option<Duration> {
        self.usual.max(self.base)
    }

    /// Returns about the least that a response has lately taken under the limit, in seconds. Unlike
    /// the usual time, it shows that a URL has become slow.
    pub(super) fn best_seconds(self, now: Duration) -> Option<f64> {
        let (took, arrived) = self.best?;
        let doublings = now.saturating_sub(arrived).div_duration_f64(DOUBLING_AGE);
        Some(took.as_secs_f64() * doublings.exp2())
    }

    pub(super) fn record_response(&mut self, took: Duration, is_prompt: bool, now: Duration) {
        if self
            .best_seconds(now)
            .is_none_or(|best| took.as_secs_f64() < best)
        {
            // A time of zero would never age.
            self.best = Some((took.max(Duration::from_micros(1)), now));
        }
        self.has_recovered |= is_prompt;
        self.responded = now;
        let is_about = |time: Duration| took <= time * 3 / 2;
        if self.base.is_none_or(is_about) {
            self.above_base = OngoingDelay::new(now);
        } else {
            self.above_base.add(took);
        }
        if self.usual.is_some_and(is_about) {
            self.undelayed = now;
            self.restart_delay(now);
        } else {
            self.delay.add(took);
        }
    }

    /// Records whether clients tolerate the time that a response has taken.
    pub(super) fn record_tolerance(&mut self, took: Duration, is_tolerable: bool, now: Duration) {
        if is_tolerable {
            self.intolerable = OngoingDelay::new(now);
        } else {
            self.intolerable.add(took);
        }
    }

    pub(super) fn set_first_base(&mut self, took: Duration) {
        self.base.get_or_insert(took);
    }

    /// Moves the base time towards that of a request that has met no queue of this node. It exceeds
    /// the usual time only if it `may_rise`.
    pub(super) fn update_base(&mut self, took: Duration, may_rise: bool) {
        let mean = self.base.map(|base| (base + took) / 2);
        self.stale_end = Duration::ZERO;
        self.base = if may_rise {
            mean
        } else {
            mean.min(self.expected())
        };
    }

    /// Records that a response has taken longer than clients tolerate.
    pub(super) fn note_too_late(&mut self, took: Duration, patience: Duration, now: Duration) {
        // The first may be chance.
        if self.above_base.responses > 1 {
            self.late_end = now + LATE_MEMORY;
            // A response for which few clients would wait is probably that of a long poll.
            if took < patience {
                self.stale_end = now + STALE_ROUNDS * took;
            }
        }
    }

    /// Reports whether it has been too late ever since a request last met an empty backend.
    pub(super) fn has_stale_base(self, now: Duration) -> bool {
        self.above_base.responses > 1 && now < self.stale_end
    }

    /// Returns by how much its best response has exceeded the usual time.
    pub(super) fn least_delay(self) -> Option<Duration> {
        let (best, _) = self.best?;
        best.checked_sub(self.usual?)
    }

    pub(super) fn is_too_late(self, now: Duration) -> bool {
        now < self.late_end
    }

    pub(super) fn silence(self, now: Duration) -> Duration {
        now.saturating_sub(self.responded)
    }

    /// Reports whether even its best response was far slower than usual, or nothing is usual.
    pub(super) fn has_slowed(self) -> bool {
        let both = self.best.zip(self.usual);
        both.is_none_or(|((best, _), usual)| best >= SLOWED_FACTOR * usual)
    }

    /// Reports whether responses have long exceeded the base time. Only a smaller window can show
    /// whether that is a queue, or the backends have become slower (BBR: Cardwell et al., 2016).
    pub(super) fn has_standing_delay(self, now: Duration) -> bool {
        self.above_base.responses >= LASTING_RESPONSES
            && now > self.above_base.began + STANDING_DELAY
    }

    /// Returns true once after each recovery.
    pub(super) fn take_recovery(&mut self) -> bool {
        std::mem::take(&mut self.has_recovered)
    }

    /// Counts the late response of a similar class for its own delay, if it has one.
    pub(super) fn confirm_delay(&mut self) {
        for delay in [&mut self.delay, &mut self.intolerable] {
            if delay.responses > 0 {
                delay.add(Duration::ZERO);
            }
        }
    }

    /// Counts the length of a delay from now on.
    pub(super) fn restart_delay(&mut self, now: Duration) {
        self.delay = OngoingDelay::new(now);
        self.intolerable = self.delay;
    }

    /// Records that another node has had a response in about its `usual` time, so the backends are
    /// not slower. That does not follow if the node has got used to slower backends.
    pub(super) fn note_undelayed_peer(&mut self, usual: Duration, now: Duration) {
        if self.usual.is_some_and(|own| usual > 2 * own + USUAL_MARGIN) {
            return;
        }
        self.restart_delay(now);
        self.base = self.base.min(self.usual.or(self.base));
    }

    /// Returns the time since a response last took about the usual time.
    pub(super) fn queued_for(self, now: Duration) -> Duration {
        now.saturating_sub(self.undelayed)
    }

    /// Reports whether the limit has not brought back the usual time on any node for half a minute.
    pub(super) fn is_in_vain(self, now: Duration) -> bool {
        self.delay.responses as usize >= VERDICT_LENGTH
            && now > self.delay.began + 3 * STANDING_DELAY
    }

    /// Reports whether no node has had a response in about the usual time for long.
    pub(super) fn has_long_delay(self, now: Duration) -> bool {
        now >= self.delay.began + STANDING_DELAY
    }

    /// Reports whether a delay is still recent enough to be the queue of other nodes. One that is
    /// not tolerable counts from its own start, even if a smaller one has lasted for long.
    pub(super) fn may_have_foreign_queue(self, is_tolerable: bool, now: Duration) -> bool {
        let delay = if is_tolerable {
            self.delay
        } else {
            self.intolerable
        };
        !delay.has_outlasted_queue(now)
    }
}

impl OngoingDelay {
    /// Reports whether a queue would have gone by now, even that of other nodes.
    pub(super) fn has_outlasted_queue(self, now: Duration) -> bool {
        let time = if self.responses < LASTING_RESPONSES {
            FOREIGN_QUEUE_MAX.max(FOREIGN_QUEUE_ROUNDS * self.longest)
        } else {
            FOREIGN_QUEUE_MAX.min(FOREIGN_QUEUE_MIN + 3 * self.longest)
        };
        now >= self.began + time
    }

    pub(super) fn new(began: Duration) -> OngoingDelay {
        OngoingDelay {
            began,
            responses: 0,
            longest: Duration::ZERO,
        }
    }

    pub(super) fn add(&mut self, took: Duration) {
        self.responses = self.responses.saturating_add(1);
        self.longest = self.longest.max(took);
    }
}
