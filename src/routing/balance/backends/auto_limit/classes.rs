//! The URL classes that an active limit applies to, and how their times compare.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};
use std::time::Duration;

use super::active::DRAIN_MAX;
use super::class_times::ClassTimes;
use super::detector::{BLOCK_LENGTH, Detector, Evidence};
use super::window::SentRequest;
use crate::backends::judgement::{
    CLASSES, ClassSet, POLL_MILLIS_MIN, UrlClass, WORK_MILLIS_MIN, late_after,
};

/// By this factor, the time of a class is beyond what a changing queue explains.
const CLEARLY_SLOWER: u32 = 2;

/// For how long a class counts as having a way past the queue. If that is wrong, long polls can
/// fill the windows meanwhile.
const BYPASS_MEMORY: Duration = Duration::from_secs(30);

pub(super) struct LimitedClasses {
    /// The classes that wait for the limit.
    all: ClassSet,
    /// Those of them that have been late, and have had no prompt response since.
    late: ClassSet,
    /// Those that can show a queue. Even working backends are often late with the others, such as
    /// long polls.
    reliable: ClassSet,
    /// Those that seem to have a way past the queue, such as a cache, and until when that counts.
    /// Their responses acknowledge no earlier request.
    bypassing: ClassSet,
    bypassing_end: Duration,
    /// Those that have overtaken a quicker class in the queue, such as short polls. Their
    /// responses acknowledge and prove nothing. They stay limited, because a flood may use them.
    unqueued: ClassSet,
    /// Those that have been too late for that.
    queued: ClassSet,
    /// Those of the latest flood, which can choose their response times.
    flooded: ClassSet,
    times: [ClassTimes; CLASSES],
    /// The longest time that a late request of each has taken.
    longest: BTreeMap<UrlClass, Duration>,
    /// The evidence with which the limit has begun.
    evidence: Evidence,
}

impl LimitedClasses {
    pub(super) fn new(all: ClassSet, times: [ClassTimes; CLASSES], evidence: Evidence) -> Self {
        LimitedClasses {
            all,
            late: ClassSet::default(),
            reliable: ClassSet::ALL,
            bypassing: ClassSet::default(),
            bypassing_end: Duration::ZERO,
            unqueued: ClassSet::default(),
            queued: ClassSet::default(),
            flooded: ClassSet::default(),
            times,
            longest: BTreeMap::new(),
            evidence,
        }
    }

    /// Returns the classes that are limited even before they are late. The delay would have made
    /// the others late, so until it does, they bypass the queue.
    pub(super) fn at_start(
        evidence: Evidence,
        usual_time: impl Fn(UrlClass) -> Option<Duration>,
        now: Duration,
    ) -> Self {
        let usual: [_; CLASSES] = std::array::from_fn(|index| usual_time((index as u64).into()));
        let may_hide_delay = |class: &UrlClass| {
            usual[class.index()].is_none_or(|usual| {
                let is_hidden =
                    late_after(usual) > evidence.delay || evidence.bypassing.contains(*class);
                // Starvation makes a drain free only for the classes that serve nobody.
                is_hidden && !evidence.is_starved
            })
        };
        let all = ClassSet::ALL.iter().filter(may_hide_delay).collect();
        let times = usual.map(|usual| ClassTimes::new(usual, now));
        let mut classes = LimitedClasses::new(all, times, evidence);
        classes.set_bypassing(evidence.bypassing, now);
        classes
    }

    pub(super) fn all(&self) -> ClassSet {
        self.all
    }

    pub(super) fn late(&self) -> ClassSet {
        self.late
    }

    pub(super) fn add(&mut self, classes: ClassSet) {
        self.all = self.all.union(classes);
    }

    pub(super) fn add_late(&mut self, classes: ClassSet) {
        self.late = self.late.union(classes);
        self.add(classes);
    }

    /// Records which classes were nearly always prompt before the limit, and their longest times.
    pub(super) fn set_history(
        &mut self,
        reliable: ClassSet,
        longest: impl Iterator<Item = (UrlClass, Duration)>,
    ) {
        self.longest = longest.collect();
        let pages = reliable.iter().filter(|one| !self.may_be_poll(*one));
        self.reliable = pages.chain([self.evidence.class]).collect();
    }

    pub(super) fn set_flooded(&mut self, flooded: ClassSet) {
        self.flooded = flooded;
    }

    pub(super) fn first_delay(&self) -> Duration {
        self.evidence.delay
    }

    pub(super) fn is_flooded(&self, class: UrlClass) -> bool {
        self.flooded.contains(class)
    }

    pub(super) fn longest(&self, class: UrlClass) -> Duration {
        self.longest.get(&class).copied().unwrap_or_default()
    }

    pub(super) fn set_bypassing(&mut self, classes: ClassSet, now: Duration) {
        self.bypassing = classes;
        self.bypassing_end = now + BYPASS_MEMORY;
    }

    pub(super) fn bypassing(&self, now: Duration) -> ClassSet {
        if now < self.bypassing_end {
            self.bypassing
        } else {
            ClassSet::default()
        }
    }

    /// Records that the `others` have had prompt responses while `class` had none. If the limit had
    /// cured that class, they have acknowledged requests that were still in the queue.
    pub(super) fn note_bypassing(&mut self, class: UrlClass, others: ClassSet, now: Duration) {
        let known = self.bypassing(now);
        // A flood may be slow by itself.
        let is_telling = !known.contains(class) && !self.flooded.contains(class);
        // Once for each recovery, because a class that hangs stays late.
        if is_telling && self[class].take_recovery() {
            self.set_bypassing(known.union(others), now);
        }
    }

    /// Takes note of the classes that have overtaken others. A queue delays slow requests as much
    /// as quick ones, so a slower class needs no worker. That holds until it stays late itself.
    pub(super) fn note_overtaking(&mut self, detector: &Detector) {
        for (class, others) in detector.overtaken_classes() {
            let usual = self.usual_or_max(class);
            let slower = others
                .iter()
                .filter(|one| self[*one].usual() >= Some(usual));
            // A flood may be slow by itself.
            if !self.flooded.contains(class) {
                self.unqueued = self.unqueued.union(slower.collect());
            }
        }
        self.queued = self
            .queued
            .union(self.flooded)
            .union(detector.late_classes(BLOCK_LENGTH));
        self.unqueued = self.queued.iter().fold(self.unqueued, ClassSet::without);
    }

    /// Records a response. One that `took` longer than any poll of its class has met the queue.
    pub(super) fn note_time(&mut self, class: UrlClass, took: Duration) {
        if took / (2 * CLEARLY_SLOWER) > self.usual_or_max(class) {
            self.queued = self.queued.with(class);
        }
    }

    pub(super) fn is_unqueued(&self, class: UrlClass) -> bool {
        self.unqueued.contains(class)
    }

    /// Reports whether a response may have come from a cache, or has ended a poll.
    pub(super) fn may_bypass_queue(&self, class: UrlClass, took: Duration, now: Duration) -> bool {
        let is_too_quick =
            took.as_millis() < WORK_MILLIS_MIN.into() && 4 * took < self.evidence.work;
        // A poll may need no worker, so the requests that it has overtaken can still be queued.
        let is_poll = self.may_be_poll(class)
            && (!self.reliable.contains(class) || 2 * took < self.usual_or_max(class));
        is_too_quick || is_poll || self.bypassing(now).contains(class)
    }

    /// Reports whether a class takes as long as a poll. If the queue has shown in one that is about
    /// as slow, such requests are the work itself.
    pub(super) fn may_be_poll(&self, class: UrlClass) -> bool {
        let work = self.evidence.usual.max(self.evidence.work);
        self[class].expected().is_some_and(|time| {
            time.as_millis() >= POLL_MILLIS_MIN.into() && time > CLEARLY_SLOWER * work
        })
    }

    /// Returns the usual time of a class. One that has none counts as the slowest.
    pub(super) fn usual_or_max(&self, class: UrlClass) -> Duration {
        self[class].usual().unwrap_or(Duration::MAX)
    }

    pub(super) fn record_response(
        &mut self,
        request: SentRequest,
        took: Duration,
        is_prompt: bool,
        now: Duration,
    ) {
        let times = &mut self[request.class];
        // Quicker responses acknowledge most slow requests, so `update_base` may not see one.
        if !request.is_behind_backlog {
            times.set_first_base(took);
        }
        times.record_response(took, is_prompt, now);
        if is_prompt {
            self.late = self.late.without(request.class);
            return;
        }
        let longest = self.longest.entry(request.class).or_default();
        *longest = took.max(*longest);
        // A site with many similar pages must not need longer to see that all have become slower.
        let usual = self.usual_or_max(request.class);
        for class in self.late.without(request.class).iter() {
            if usual / CLEARLY_SLOWER < self.usual_or_max(class) {
                self[class].confirm_delay();
            }
        }
    }

    /// Reports whether any class but this one must meet an empty backend to learn its base time.
    /// Until it has, its late responses keep the windows small, which can last for minutes.
    pub(super) fn has_stale_base(&self, except: UrlClass, now: Duration) -> bool {
        let mut others = self.reliable_among(self.all.without(except));
        others.any(|class| self[class].has_stale_base(now))
    }

    /// Counts the length of all delays from now on.
    pub(super) fn restart_delays(&mut self, now: Duration) {
        for times in &mut self.times {
            times.restart_delay(now);
        }
    }

    /// Returns the class by whose responses the queue of other nodes is judged. That is the
    /// quickest, because any other may have become slow by itself.
    pub(super) fn reference(&self, now: Duration) -> Option<UrlClass> {
        let late = self.reliable_among(self.late);
        let usually_quickest = || late.min_by_key(|class| self.usual_or_max(*class));
        let unflooded = self.flooded.iter().fold(self.all, ClassSet::without);
        self.quickest(unflooded, now)
            .or_else(|| self.quickest(self.all, now))
            .or_else(usually_quickest)
    }

    pub(super) fn is_any_too_late(&self, now: Duration) -> bool {
        self.reliable_among(self.all)
            .any(|class| self[class].is_too_late(now))
    }

    pub(super) fn reference_times(&self, now: Duration) -> Option<ClassTimes> {
        self.reference(now).map(|class| self[class])
    }

    /// Reports whether a class has become slow by itself: another is about as quick, and not late.
    pub(super) fn has_slowed_alone(&self, class: UrlClass, now: Duration) -> bool {
        let Some(own) = self[class].best_seconds(now) else {
            return false;
        };
        let is_as_quick = |other: UrlClass| {
            let usual = self.usual_or_max(other);
            let bound = f64::from(CLEARLY_SLOWER) * own.min(usual.as_secs_f64());
            let best = self[other].best_seconds(now);
            usual < self.evidence.patience / 2 && best.is_some_and(|best| best <= bound)
        };
        self[class].has_slowed() && self.reliable_among(self.all).any(is_as_quick)
    }

    /// Returns the class whose responses have lately been the quickest, if that is certain. A queue
    /// blurs the difference. So if this class is late, or a late one is usually quicker, the
    /// difference must be clear, and the queue short enough for clients.
    fn quickest(&self, among: ClassSet, now: Duration) -> Option<UrlClass> {
        let best = |class: UrlClass| self[class].best_seconds(now);
        let reliable = self.reliable_among(among);
        let all = reliable.filter_map(|class| Some((class, best(class)?)));
        let (quickest, least) = all.min_by(|one, other| one.1.total_cmp(&other.1))?;
        let usual = self.usual_or_max(quickest);
        let is_late = least > late_after(usual.min(DRAIN_MAX)).as_secs_f64();
        let others = among
            .without(quickest)
            .iter()
            .filter(|other| self.late.contains(*other));
        let mut rivals = others.filter(|other| is_late || self.usual_or_max(*other) < usual);
        let bound = f64::from(CLEARLY_SLOWER) * least;
        let is_slower = |rival| best(rival).is_some_and(|own| own > bound);
        let is_useful = least < self.evidence.patience.as_secs_f64();
        rivals
            .all(|rival| is_useful && is_slower(rival))
            .then_some(quickest)
    }

    fn reliable_among(&self, classes: ClassSet) -> impl Iterator<Item = UrlClass> {
        classes
            .iter()
            .filter(|one| self.reliable.contains(*one) && !self.is_unqueued(*one))
    }
}

impl Index<UrlClass> for LimitedClasses {
    type Output = ClassTimes;

    fn index(&self, class: UrlClass) -> &ClassTimes {
        &self.times[class.index()]
    }
}

impl IndexMut<UrlClass> for LimitedClasses {
    fn index_mut(&mut self, class: UrlClass) -> &mut ClassTimes {
        &mut self.times[class.index()]
    }
}
