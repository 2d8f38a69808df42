//! What the active limit knows about the response times of one URL class.

use std::time::Duration;

use crate::backends::attempt::AbandonedWork;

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

/// For how long a class stays costly after a far quicker one was late. Its cap cures that class,
/// and must not end at once for that reason.
const COSTLY_MEMORY: Duration = Duration::from_secs(15);

/// A class that takes longer stays costly. If its cap ended, enough of the waiting requests would
/// be sent to block all workers several times over. In a cluster, each node would send them.
const ALWAYS_COSTLY: Duration = Duration::from_secs(5);
const ALWAYS_COSTLY_IN_CLUSTER: Duration = Duration::from_secs(3);

/// When classes are compared, the time of a response counts double once it is this old.
const DOUBLING_AGE: Duration = Duration::from_secs(16);

/// A class suffers if this share of its latest responses came after clients give up.
const TOO_LATE_SHARE: f32 = 0.1;

/// A class is costly if its requests take this many times as long as those of one that suffers.
const COSTLY_RATIO: u32 = 2;

/// A class has become slow if even its best time is this many usual ones.
const SLOWED_FACTOR: u32 = 4;

#[derive(Clone, Copy)]
pub(super) struct ClassTimes {
    /// The time without a queue before the limit, and lately.
    usual: Option<Duration>,
    base: Option<Duration>,
    /// The share of its latest responses that came after clients give up.
    too_late_share: f32,
    /// True if a response was prompt under the limit, since the class was last all late.
    has_recovered: bool,
    /// Until when it may have a cap for the sake of a quicker class.
    costly_end: Option<Duration>,
    /// When it last had a response, or the limit began.
    responded: Duration,
    /// When a response last took about the usual time.
    undelayed: Duration,
    /// The responses since one took about the usual time, and about the base time.
    delay: OngoingDelay,
    above_base: OngoingDelay,
    /// The time of the response that counts as the quickest, and when it arrived.
    best: Option<(Duration, Duration)>,
}

/// A run of slow responses.
#[derive(Clone, Copy)]
struct OngoingDelay {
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
            too_late_share: 0.0,
            has_recovered: false,
            costly_end: None,
            responded: now,
            undelayed: Duration::ZERO,
            delay: OngoingDelay::new(now),
            above_base: OngoingDelay::new(now),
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
        // Quicker responses acknowledge most slow requests, so `update_base` may not see one.
        let base = *self.base.get_or_insert(took);
        self.has_recovered |= is_prompt;
        self.responded = now;
        let is_about = |time: Duration| took <= time * 3 / 2;
        if is_about(base) {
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

    /// Moves the base time towards that of a request that has met no queue of this node. It exceeds
    /// the usual time only if it `may_rise`.
    pub(super) fn update_base(&mut self, took: Duration, may_rise: bool) {
        let mean = self.base.map(|base| (base + took) / 2);
        self.base = if may_rise {
            mean
        } else {
            mean.min(self.expected())
        };
    }

    /// Lowers a base time that is as long as a poll. It may have been learned behind a backlog, and
    /// in a cluster, a slow request hardly ever meets no queue.
    pub(super) fn correct_long_base(&mut self, took: Duration) {
        if let Some(base) = self.base.filter(|base| *base >= AbandonedWork::HELD_MAX) {
            self.base = Some(took.clamp(base / 2, base));
        }
    }

    /// Compares a response with the `patience` of clients. If they wait only a little longer than
    /// usual, a queue loses them without making the whole class late.
    pub(super) fn compare_with_patience(&mut self, took: Duration, patience: Duration) {
        let could_be_in_time = self.base.is_some_and(|base| base < patience / 2);
        let is_too_late = could_be_in_time && took > patience;
        self.too_late_share += (f32::from(is_too_late) - self.too_late_share) / 32.0;
    }

    pub(super) fn is_losing_clients(self) -> bool {
        self.too_late_share > TOO_LATE_SHARE
    }

    pub(super) fn silence(self, now: Duration) -> Duration {
        now.saturating_sub(self.responded)
    }

    pub(super) fn has_responded(self) -> bool {
        self.best.is_some()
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

    /// Counts the length of a delay from now on.
    pub(super) fn restart_delay(&mut self, now: Duration) {
        self.delay = OngoingDelay::new(now);
    }

    /// Records that another node has had an undelayed response, so the backends are not slower.
    pub(super) fn note_undelayed_peer(&mut self, now: Duration) {
        self.restart_delay(now);
        self.base = self.base.min(self.usual.or(self.base));
    }

    /// Returns the time since a response last took about the usual time.
    pub(super) fn queued_for(self, now: Duration) -> Duration {
        now.saturating_sub(self.undelayed)
    }

    /// Reports whether the delay is still recent enough to be the queue of other nodes.
    pub(super) fn may_have_foreign_queue(self, now: Duration) -> bool {
        let time = if self.delay.responses < LASTING_RESPONSES {
            FOREIGN_QUEUE_MAX.max(FOREIGN_QUEUE_ROUNDS * self.delay.longest)
        } else {
            FOREIGN_QUEUE_MAX.min(FOREIGN_QUEUE_MIN + 3 * self.delay.longest)
        };
        now < self.delay.began + time
    }

    /// Records that a class with this base time is late, perhaps because of this one.
    pub(super) fn note_late_class(&mut self, base: Duration, now: Duration) {
        if self.base.is_some_and(|own| own > COSTLY_RATIO * base) {
            self.costly_end = Some(now + COSTLY_MEMORY);
        }
    }

    pub(super) fn is_costly(self, is_shared: bool, now: Duration) -> bool {
        let long = if is_shared {
            ALWAYS_COSTLY_IN_CLUSTER
        } else {
            ALWAYS_COSTLY
        };
        self.costly_end
            .is_some_and(|end| now < end || self.base > Some(long))
    }
}

impl OngoingDelay {
    fn new(began: Duration) -> OngoingDelay {
        OngoingDelay {
            began,
            responses: 0,
            longest: Duration::ZERO,
        }
    }

    fn add(&mut self, took: Duration) {
        self.responses = self.responses.saturating_add(1);
        self.longest = self.longest.max(took);
    }
}
