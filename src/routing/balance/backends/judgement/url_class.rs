//! URL classes: which requests are similar, and what is normal for them.
//!
//! Ten seconds without a response are an outage for a page, and routine for a long poll. So a group
//! learns two things about each class: how long its responses usually take, and how often a working
//! backend *misses*, which means that it fails a request or does not respond in time.
//!
//! A *late* response has probably waited in a queue. An *overdue* one, which takes far longer, may
//! never come.
//!
//! Misses are sampled, one request of a class at a time. An overdue sample is a miss even if it
//! never ends, so long polls are recognized before the first of them returns, and without timers.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering::Relaxed};
use std::time::Duration;

use super::atomics::{AtomicF32, AtomicStamp, MilliStamp};
use super::history::Milestone;
use super::trust::STEP;
use super::usual_rate::UsualRate;
use super::waits::UsualWaits;
use crate::backends::availability::ClientMark;

/// Number of classes in a group. URLs that have to share one are judged as their mixture.
pub(crate) const CLASSES: usize = u64::BITS as usize;

/// A response that takes no longer than this is never late.
pub(crate) const LATE_MIN: Duration = Duration::from_millis(100);

/// A response is overdue after this many usual times, but not before [`OVERDUE_MILLIS_MIN`].
const OVERDUE_FACTOR: f32 = 4.0;
pub(super) const OVERDUE_MILLIS_MIN: u32 = 500;

/// The time after which a response is overdue while its class has no usual time.
const OVERDUE_MILLIS_UNKNOWN: u32 = 1000;

/// Minimum time between two samples of a class, which bounds the writes that workers share.
pub(super) const SAMPLE_INTERVAL_MILLIS: u32 = 10;

/// A class with enough samples, of which at most this share is overdue, is expected to be prompt.
const PROMPT_SAMPLES_MIN: f32 = 5.0;
const PROMPT_OVERDUE_MAX: f32 = 0.25;

/// The usual time is the mean of this many first responses. Later it follows within about
/// [`MEMORY_MILLIS`], and no response weighs more than one of the first.
const FIRST_RESPONSES: u16 = 8;
const MEMORY_MILLIS: f32 = 30_000.0;

/// The usual time does not rise for this long after a client has given up. Otherwise an incident
/// that lasts would become the norm.
const FROZEN_MILLIS: u32 = 5000;

/// A response that is quicker than this may come from a cache or a file, and need no worker.
pub(super) const WORK_MILLIS_MIN: u32 = 20;

/// A class that usually takes this long may consist of long polls.
pub(crate) const POLL_MILLIS_MIN: u32 = 2000;

/// A class is mixed if at least this share of its responses need a worker, and as many do not.
const MIXED_SHARE_MIN: f32 = 1.0 / 16.0;

/// Returns the time after which a response is late.
pub(crate) fn late_after(usual: Duration) -> Duration {
    2 * usual + LATE_MIN
}

/// A set of similar requests to one group; see [`super::classifier`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UrlClass(u8);

impl UrlClass {
    #[inline]
    pub(crate) fn index(self) -> usize {
        usize::from(self.0) % CLASSES
    }
}

/// A set of URL classes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClassSet(u64);

impl ClassSet {
    pub(crate) const ALL: ClassSet = ClassSet(u64::MAX);

    #[inline]
    pub(crate) fn from_bits(bits: u64) -> ClassSet {
        ClassSet(bits)
    }

    pub(crate) fn to_bits(self) -> u64 {
        self.0
    }

    #[inline]
    pub(crate) fn contains(self, class: UrlClass) -> bool {
        self.0 >> class.index() & 1 == 1
    }

    pub(crate) fn with(self, class: UrlClass) -> ClassSet {
        ClassSet(self.0 | 1 << class.index())
    }

    pub(crate) fn union(self, other: ClassSet) -> ClassSet {
        ClassSet(self.0 | other.0)
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = UrlClass> {
        (0..CLASSES as u8)
            .map(UrlClass)
            .filter(move |class| self.contains(*class))
    }
}

impl FromIterator<UrlClass> for ClassSet {
    fn from_iter<I: IntoIterator<Item = UrlClass>>(classes: I) -> ClassSet {
        classes
            .into_iter()
            .fold(ClassSet::default(), ClassSet::with)
    }
}

impl From<u64> for UrlClass {
    #[inline]
    fn from(number: u64) -> UrlClass {
        UrlClass((number % CLASSES as u64) as u8)
    }
}

/// The properties of a request by which its outcome is weighed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestProfile {
    pub class: UrlClass,
    pub client: ClientMark,
    /// True for a plain GET or HEAD, which another backend can take over if this one fails.
    pub is_repeatable: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SampleResult {
    Hit,
    Failed,
    Overdue,
}

/// What a group has learned about one class.
#[derive(Default)]
pub(super) struct ClassHistory {
    /// The geometric mean of the time to the head, in milliseconds; 0 before the first response.
    usual: AtomicF32,
    usual_updated: AtomicStamp,
    work: WorkAverages,
    /// Number of responses in `usual`, up to [`FIRST_RESPONSES`].
    responses: AtomicU16,
    /// Decaying counts of the samples, of their misses, and of the overdue ones among those.
    samples: AtomicF32,
    misses: AtomicF32,
    overdue: AtomicF32,
    /// When the latest sample was sent.
    sampled: AtomicStamp,
    is_sample_open: AtomicBool,
    /// Whether overdue samples were rare at the last hit. An outage leaves it unchanged.
    is_prompt: AtomicBool,
    /// When the newest request was sent that was served up to each milestone.
    served: [AtomicStamp; 2],
    /// The client of that request.
    served_client: AtomicU16,
    abandoned: AtomicStamp,
    pub(super) waits: UsualWaits,
    pub(super) rate: UsualRate,
}

/// The responses of a class that have needed a worker.
#[derive(Default)]
struct WorkAverages {
    share: AtomicF32,
    /// The mean of the logarithms of their times, multiplied by their share.
    log: AtomicF32,
}

impl ClassHistory {
    /// Forgets what is normal, because other URLs have the class from now on.
    pub(super) fn start_over(&self, now: MilliStamp) {
        self.waits.start_over(now);
        self.rate.start_over();
        for average in [
            &self.usual,
            &self.work.share,
            &self.work.log,
            &self.samples,
            &self.misses,
            &self.overdue,
        ] {
            average.set(0.0);
        }
        self.responses.store(0, Relaxed);
        self.is_sample_open.store(false, Relaxed);
        self.is_prompt.store(false, Relaxed);
    }

    /// Returns for how long nothing has been learned about the class.
    pub(super) fn idle_millis(&self, now: MilliStamp) -> u32 {
        [
            &self.waits.started,
            &self.sampled,
            &self.usual_updated,
            &self.abandoned,
        ]
        .iter()
        .fold(u32::MAX, |least, stamp| least.min(stamp.age(now)))
    }

    /// Returns the milliseconds since the last good response.
    pub(super) fn response_age(&self, now: MilliStamp) -> u32 {
        self.usual_updated.age(now)
    }

    /// Reports whether working backends serve most requests in time, unlike long polls.
    pub(super) fn is_usually_served(&self) -> bool {
        self.surprise() > 0.5
    }

    /// Reports whether the usual time is known, and shorter than that of a long poll.
    pub(super) fn is_usually_quick(&self) -> bool {
        (1..POLL_MILLIS_MIN).contains(&self.usual_millis())
    }

    /// Returns the usual time to the head in milliseconds; 0 if it is unknown.
    pub(super) fn usual_millis(&self) -> u32 {
        self.usual.get().ceil() as u32
    }

    /// Returns the usual time of the requests that need a worker, if the class also has cache hits.
    /// Those would make it look quick, and go on while the backends are full.
    pub(super) fn mixed_work_millis(&self) -> Option<u32> {
        let share = self.work.share.get();
        if !(MIXED_SHARE_MIN..=1.0 - MIXED_SHARE_MIN).contains(&share) {
            return None;
        }
        let millis = (self.work.log.get() / share).exp().ceil() as u32;
        (millis < POLL_MILLIS_MIN).then_some(millis)
    }

    /// Returns the usual time in milliseconds, leaving out cache hits; 0 if it is unknown.
    pub(super) fn work_millis(&self) -> u32 {
        self.mixed_work_millis()
            .unwrap_or_else(|| self.usual_millis())
    }

    /// Returns the time after which a response is overdue.
    #[inline]
    pub(super) fn overdue_millis(&self) -> u32 {
        match self.usual.get() {
            0.0 => OVERDUE_MILLIS_UNKNOWN,
            usual => ((usual * OVERDUE_FACTOR) as u32).max(OVERDUE_MILLIS_MIN),
        }
    }

    /// Reports whether working backends nearly always respond in time.
    pub(super) fn is_prompt(&self) -> bool {
        self.is_prompt.load(Relaxed)
    }

    /// Returns the ratio of a time to the usual one; 1 if the times vary too much to tell.
    pub(super) fn pace(&self, micros: u64) -> f32 {
        if self.is_prompt() {
            micros as f32 / 1000.0 / self.usual.get().max(1.0)
        } else {
            1.0
        }
    }

    /// Returns how surprising a miss is: the negative logarithm of its probability. One more miss
    /// is assumed, so the result is 0 without samples.
    pub(super) fn surprise(&self) -> f32 {
        let odds = (self.samples.get() + 1.0) / (self.misses.get() + 1.0);
        odds.ln().max(0.0)
    }

    /// Reports whether a backend has served a request that was sent at `earliest` or later.
    pub(super) fn was_served_since(
        &self,
        milestone: Milestone,
        earliest: MilliStamp,
        now: MilliStamp,
    ) -> bool {
        self.served[milestone as usize].age(now) <= earliest.age(now)
    }

    pub(super) fn was_last_served_to(&self, client: ClientMark) -> bool {
        self.served_client.load(Relaxed) == client.bits()
    }

    /// Offers a request to a working backend as a sample, and returns whether it is taken.
    #[inline]
    pub(super) fn begin_sample(&self, now: MilliStamp) -> bool {
        let is_open = self.is_sample_open.load(Relaxed);
        let interval = if is_open {
            self.overdue_millis()
        } else {
            SAMPLE_INTERVAL_MILLIS
        };
        if !self.sampled.renew(now, interval) {
            return false;
        }
        if is_open {
            self.count_sample(SampleResult::Overdue);
        }
        self.is_sample_open.store(true, Relaxed);
        true
    }

    /// Ends the sample that was `sent` at this time, unless it was already counted as overdue.
    #[cold]
    pub(super) fn end_sample(&self, sent: MilliStamp, result: SampleResult) {
        if self.sampled.get() == sent && self.is_sample_open.swap(false, Relaxed) {
            self.count_sample(result);
        }
    }

    /// Ends a sample whose wait was not that for the response. It counts only if it was overdue.
    pub(super) fn withdraw_sample(&self, sent: MilliStamp, now: MilliStamp) {
        if sent.age(now) >= self.overdue_millis() {
            self.end_sample(sent, SampleResult::Overdue);
        } else if self.sampled.get() == sent {
            self.is_sample_open.store(false, Relaxed);
            self.sampled.set(MilliStamp::NEVER);
        }
    }

    /// Turns a hit into a miss, because its response has failed after the head.
    pub(super) fn retract_hit(&self) {
        self.misses
            .set((self.misses.get() + 1.0).min(self.samples.get()));
    }

    #[cold]
    fn count_sample(&self, result: SampleResult) {
        const KEPT: f32 = 1.0 - STEP;
        let samples = self.samples.get() * KEPT + 1.0;
        let misses = self.misses.get() * KEPT + f32::from(result != SampleResult::Hit);
        let overdue = self.overdue.get() * KEPT + f32::from(result == SampleResult::Overdue);
        self.overdue.set(overdue);
        self.samples.set(samples);
        self.misses.set(misses);
        if result == SampleResult::Hit {
            self.is_prompt.store(
                samples >= PROMPT_SAMPLES_MIN && overdue <= samples * PROMPT_OVERDUE_MAX,
                Relaxed,
            );
        }
    }

    /// Records that a request was served up to a milestone.
    #[inline]
    pub(super) fn served(
        &self,
        milestone: Milestone,
        client: ClientMark,
        sent: MilliStamp,
        now: MilliStamp,
    ) {
        let newest = &self.served[milestone as usize];
        if sent.age(now) < newest.age(now) {
            newest.set(sent);
            self.served_client.store(client.bits(), Relaxed);
        }
    }

    /// Records the time to the head of a good response.
    #[inline]
    pub(super) fn observe_time(&self, micros: u64, now: MilliStamp) {
        if self.usual_updated.age(now) >= SAMPLE_INTERVAL_MILLIS {
            self.update_usual((micros as f32 / 1000.0).max(1.0), now);
        }
    }

    /// Only longer times are capped. So if a class has both quick requests and long polls, the
    /// usual time stays near that of the quick ones, and a hung backend is still noticed soon.
    #[cold]
    fn update_usual(&self, millis: f32, now: MilliStamp) {
        self.waits
            .note_response(millis >= self.overdue_millis() as f32, now);
        let is_work = millis >= WORK_MILLIS_MIN as f32;
        let elapsed = self.usual_updated.age(now) as f32;
        self.usual_updated.set(now);
        let usual = match self.usual.get() {
            0.0 => millis,
            usual => usual,
        };
        if millis > usual && self.is_prompt() && self.abandoned.age(now) < FROZEN_MILLIS {
            return;
        }
        let responses = self.responses.load(Relaxed);
        let step = if responses < FIRST_RESPONSES {
            self.responses.store(responses + 1, Relaxed);
            1.0 / f32::from(responses + 1)
        } else {
            (elapsed / MEMORY_MILLIS).min(1.0 / f32::from(FIRST_RESPONSES))
        };
        self.usual
            .set(usual * (millis / usual).min(OVERDUE_FACTOR).powf(step));
        let work = f32::from(is_work);
        for (average, value) in [
            (&self.work.share, work),
            (&self.work.log, work * millis.ln()),
        ] {
            average.set(average.get() + (value - average.get()) * step);
        }
    }

    pub(super) fn note_abandoned(&self, now: MilliStamp) {
        self.abandoned.set(now);
    }
}
