//! When each backend last responded, and which requests it has not served since.
//!
//! An ordinary request only updates a few times, each at most once in a millisecond. Once a backend
//! has left a class without a response for a moment, some of its further requests are noted as
//! *misses*. They stay when their clients leave, and become void with the next response of that
//! class. The health tracker weighs them in [`super::review`].
//!
//! The tables are allocated with the first request, so idle groups and backends have none.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::atomics::{AtomicStamp, MilliStamp};
use super::backlog::{BackendPace, OverloadHistory};
use super::classifier::ClassTable;
use super::ejection::{Ejection, Measure};
use super::flood::FloodDetector;
use super::url_class::{
    CLASSES, ClassHistory, RequestProfile, SampleResult, UrlClass, WORK_MILLIS_MIN,
};
use super::usual_rate::CountedTime;

/// Requests become misses once an earlier one has been without a response for this long. It is also
/// the least time between two comparisons.
const GRACE_MILLIS: u32 = 250;

/// Minimum time between two misses of a class. A burst of requests is a single piece of evidence.
const MISS_INTERVAL_MILLIS: u32 = 100;

/// A backend with this many misses takes further ones only for classes that have fewer than
/// [`CLASS_MISSES_MIN`], so that long polls or a broken URL cannot crowd out the others.
pub(super) const MISSES_MAX: usize = 128;
const CLASS_MISSES_MIN: usize = 16;

/// Fewer clients that leave show nothing about a class.
const DESERTED_MIN: u32 = 3;

/// The time within which backends are expected to recover from an outage of all of them.
pub(super) const SETTLE_MILLIS: u32 = 2000;

/// The points at which a response shows that its backend works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Milestone {
    /// The head has arrived, and is no server error.
    Head,
    /// The response is complete.
    End,
}

/// A request that a backend has not served so far.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissedRequest {
    pub(super) profile: RequestProfile,
    pub(super) kind: MissKind,
    /// When the request was sent, or when its response failed after the head.
    pub(super) time: MilliStamp,
    /// When another backend was first seen to have served a later request of the class.
    pub(super) confirmed: Option<MilliStamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MissKind {
    /// There is no response yet. It counts once that is overdue.
    Outstanding,
    /// The client or a timeout has ended the wait.
    GivenUp,
    /// The attempt has failed before this milestone.
    Failed(Milestone),
    /// The response has stopped after its head, and the client has given up.
    Stalled,
}

impl MissKind {
    /// Reports whether the backend has only been silent, which a backlog could explain.
    pub(super) fn is_silence(self) -> bool {
        !matches!(self, MissKind::Failed(_))
    }

    /// Returns the milestone that the backend must reach to refute it.
    pub(super) fn milestone(self) -> Milestone {
        match self {
            MissKind::Outstanding | MissKind::GivenUp => Milestone::Head,
            MissKind::Failed(milestone) => milestone,
            MissKind::Stalled => Milestone::End,
        }
    }
}

/// The history of a group, which its subsets share. A clone refers to the same group.
#[derive(Clone, Default)]
pub struct GroupHistory(Arc<SharedGroupHistory>);

#[derive(Default)]
struct SharedGroupHistory {
    classes: OnceLock<Box<ClassTable>>,
    /// When a backend last responded.
    responded: AtomicStamp,
    /// When clients were last giving up on a class that has never had a response.
    unanswered: AtomicStamp,
    /// The time of the latest event. Reviews use it as their clock, so they agree with the workers
    /// even after the system's time was set.
    clock: AtomicStamp,
    reviewed: AtomicStamp,
    /// When the requests of the backends were last counted.
    counted: AtomicStamp,
    needs_review: AtomicBool,
    is_filtering: AtomicBool,
    overload: OverloadHistory,
    rate_time: CountedTime,
}

impl GroupHistory {
    #[inline]
    pub(super) fn class(&self, class: UrlClass) -> &ClassHistory {
        self.0.classes.get_or_init(Box::default).get(class)
    }

    /// Returns the class of a request in this group.
    #[inline]
    #[must_use]
    pub fn classify(&self, host: &[u8], path: &[u8], now_micros: u64) -> UrlClass {
        let classes = self.0.classes.get_or_init(Box::default);
        classes.classify(host, path, now_micros)
    }

    /// Returns the usual requests a second of a class; `None` in the first ten seconds or so.
    pub(crate) fn usual_rate(&self, class: UrlClass, now_micros: u64) -> Option<f32> {
        self.class(class)
            .rate
            .per_second(&self.0.rate_time, MilliStamp::from_micros(now_micros))
    }

    #[inline]
    pub(super) fn count_request(&self, class: UrlClass, now_micros: u64) {
        self.class(class).rate.count(&self.0.rate_time, now_micros);
    }

    /// Returns the number by which other nodes know the URLs of a class.
    pub(crate) fn url_id(&self, class: UrlClass) -> u32 {
        self.0.classes.get_or_init(Box::default).id(class)
    }

    /// Returns the usual time to the head of a response in a class, once it is known. Cache hits
    /// among slower responses are left out.
    pub(crate) fn usual_time(&self, class: UrlClass) -> Option<Duration> {
        let millis = self.class(class).work_millis();
        (millis > 0).then(|| Duration::from_millis(millis.into()))
    }

    /// Reports whether a response after `micros` has needed no worker, unlike others of its class.
    pub(crate) fn is_cache_hit(&self, class: UrlClass, micros: u64) -> bool {
        let millis = micros / 1000;
        millis < WORK_MILLIS_MIN.into()
            && self
                .class(class)
                .mixed_work_millis()
                .is_some_and(|usual| 4 * millis < usual.into())
    }

    /// Reports whether a class is known to get nearly all its responses in time.
    pub(crate) fn is_prompt(&self, class: UrlClass) -> bool {
        self.class(class).is_prompt()
    }

    /// Learns what is normal for a class of logins from one that has taken `micros`.
    pub(crate) fn note_login(&self, class: UrlClass, micros: u64, now_micros: u64) {
        let now = MilliStamp::from_micros(now_micros);
        let class = self.class(class);
        if class.begin_sample(now) {
            let result = if micros / 1000 < class.overdue_millis().into() {
                SampleResult::Hit
            } else {
                SampleResult::Overdue
            };
            class.end_sample(now, result);
        }
        class.observe_time(micros, now);
    }

    pub(crate) fn note_abandoned_login(&self, class: UrlClass, now_micros: u64) {
        let now = MilliStamp::from_micros(now_micros);
        self.class(class).note_abandoned(now);
    }

    pub(super) fn overload(&self) -> &OverloadHistory {
        &self.0.overload
    }

    /// Records the time of an event, and returns it.
    #[inline]
    pub(super) fn advance(&self, now_micros: u64) -> MilliStamp {
        let now = MilliStamp::from_micros(now_micros);
        self.0.clock.renew(now, 1);
        now
    }

    /// Returns the time of the latest event.
    pub(super) fn now(&self) -> MilliStamp {
        self.0.clock.get()
    }

    #[inline]
    pub(super) fn note_response(&self, now: MilliStamp) {
        self.0.responded.set(now);
    }

    /// Returns the milliseconds since any backend has responded.
    pub(super) fn silence_millis(&self, now: MilliStamp) -> u32 {
        self.0.responded.age(now)
    }

    pub(super) fn note_unanswered(&self, now: MilliStamp) {
        self.0.unanswered.set(now);
    }

    /// Reports whether clients have given up, within this time, on a URL class that has never had a
    /// response, and were not counted as unserved. Long polls and a hung URL both look like that.
    #[must_use]
    pub fn has_unanswered_url(&self, within: Duration, now_micros: u64) -> bool {
        let millis = self.0.unanswered.age(MilliStamp::from_micros(now_micros));
        Duration::from_millis(millis.into()) < within
    }

    pub(super) fn request_review(&self) {
        self.0.needs_review.store(true, Relaxed);
    }

    /// Returns the time for a review, if one was requested. Without ejections, the clock must have
    /// moved since the last. With them, a check or a change may have an effect too.
    pub(super) fn begin_review(&self, is_panicking: bool) -> Option<MilliStamp> {
        let now = self.now();
        let is_idle = self.0.reviewed.get() == now && !self.is_filtering() && !is_panicking;
        if !self.0.needs_review.load(Relaxed) || is_idle {
            return None;
        }
        self.0.needs_review.store(false, Relaxed);
        self.0.reviewed.set(now);
        Some(now)
    }

    /// Returns the time of the latest event once in each second that has any, and the milliseconds
    /// since the previous result.
    pub(super) fn begin_count(&self) -> Option<(MilliStamp, u32)> {
        let now = self.now();
        let millis = self.0.counted.age(now);
        (now != MilliStamp::NEVER && self.0.counted.renew(now, 1000)).then_some((now, millis))
    }

    /// Reports whether picks have to look at ejections.
    #[inline]
    pub(super) fn is_filtering(&self) -> bool {
        self.0.is_filtering.load(Relaxed)
    }

    pub(super) fn set_filtering(&self, is_filtering: bool) {
        self.0.is_filtering.store(is_filtering, Relaxed);
    }
}

/// The history of one backend.
pub(super) struct BackendHistory {
    classes: [ClassProgress; CLASSES],
    /// When a response last failed after its head.
    broke_off: AtomicStamp,
    /// Workers never wait for this lock. If it is taken, they leave their miss out.
    misses: Mutex<Vec<MissedRequest>>,
    is_in_trouble: AtomicBool,
    /// When a request was last diverted for a comparison.
    compared: AtomicStamp,
    /// Since when hanging requests have filled the backend's limit while others respond.
    pub(super) clogged_alone: AtomicStamp,
    /// When a client last gave up on it while no backend served the class of that request.
    pub(super) deserted: AtomicStamp,
    pub(super) pace: BackendPace,
    pub(super) flood: FloodDetector,
    pub(super) ejection: Ejection,
}

/// The responses of one backend to one class.
#[derive(Default)]
pub(super) struct ClassProgress {
    /// When each milestone was last reached.
    reached: [AtomicStamp; 2],
    /// When a head last arrived in time.
    prompt: AtomicStamp,
    /// When the first request after the last head was sent.
    waiting: AtomicStamp,
    last_miss: AtomicStamp,
    /// Number of misses since `waiting`, including those for which there was no room.
    misses: AtomicU32,
    /// Number of those whose clients have left after the response was overdue.
    deserted: AtomicU32,
}

impl Default for BackendHistory {
    fn default() -> BackendHistory {
        BackendHistory {
            classes: std::array::from_fn(|_| ClassProgress::default()),
            broke_off: AtomicStamp::default(),
            misses: Mutex::default(),
            is_in_trouble: AtomicBool::default(),
            compared: AtomicStamp::default(),
            clogged_alone: AtomicStamp::default(),
            deserted: AtomicStamp::default(),
            pace: BackendPace::default(),
            flood: FloodDetector::default(),
            ejection: Ejection::default(),
        }
    }
}

impl BackendHistory {
    #[inline]
    pub(super) fn class(&self, class: UrlClass) -> &ClassProgress {
        &self.classes[class.index()]
    }

    /// Returns the milliseconds since a milestone was reached in `class`, or in any class.
    pub(super) fn age(
        &self,
        milestone: Milestone,
        class: Option<UrlClass>,
        now: MilliStamp,
    ) -> u32 {
        let age = |progress: &ClassProgress| progress.reached[milestone as usize].age(now);
        match class {
            Some(class) => age(self.class(class)),
            None => self.classes.iter().map(age).fold(u32::MAX, u32::min),
        }
    }

    pub(super) fn note_broken_response(&self, now: MilliStamp) {
        self.broke_off.set(now);
    }

    pub(super) fn broken_response_age(&self, now: MilliStamp) -> u32 {
        self.broke_off.age(now)
    }

    /// Notes a miss, unless its class has had one a moment ago. Returns whether it was noted.
    #[cold]
    pub(super) fn add_miss(
        &self,
        profile: RequestProfile,
        kind: MissKind,
        time: MilliStamp,
        now: MilliStamp,
    ) -> bool {
        let progress = self.class(profile.class);
        if !progress.last_miss.renew(now, MISS_INTERVAL_MILLIS) {
            return false;
        }
        progress.misses.fetch_add(1, Relaxed);
        let Some(mut misses) = self.misses.try_lock() else {
            return false;
        };
        let similar = misses
            .iter()
            .filter(|miss| miss.profile.class == profile.class);
        let has_room = misses.len() < MISSES_MAX || similar.count() < CLASS_MISSES_MIN;
        if has_room {
            misses.push(MissedRequest {
                profile,
                kind,
                time,
                confirmed: None,
            });
        }
        has_room
    }

    /// Changes the kind of the miss of a request, or removes the miss if `kind` is `None`.
    pub(super) fn settle_miss(&self, class: UrlClass, sent: MilliStamp, kind: Option<MissKind>) {
        let Some(mut misses) = self.misses.try_lock() else {
            return;
        };
        let position = misses
            .iter()
            .rposition(|miss| miss.time == sent && miss.profile.class == class);
        match (position, kind) {
            (Some(position), Some(kind)) => misses[position].kind = kind,
            (Some(position), None) => _ = misses.remove(position),
            (None, _) => {}
        }
    }

    /// Removes the miss of a request as if it had never been noted.
    pub(super) fn withdraw_miss(&self, class: UrlClass, sent: MilliStamp) {
        self.settle_miss(class, sent, None);
        let progress = self.class(class);
        progress.last_miss.withdraw(sent);
        let count = progress.miss_count();
        progress.misses.store(count.saturating_sub(1), Relaxed);
    }

    /// Locks the misses. Workers must not call it.
    pub(super) fn misses(&self) -> MutexGuard<'_, Vec<MissedRequest>> {
        self.misses.lock()
    }

    /// Drops the misses of the backend, and what follows from them. Workers must not call it.
    pub(super) fn forget_misses(&self) {
        *self.misses() = Vec::new();
        self.ejection.clear_findings();
        self.set_in_trouble(false);
        for progress in &self.classes {
            progress.waiting.set(MilliStamp::NEVER);
        }
    }

    pub(super) fn needs_review(&self) -> bool {
        self.ejection.is_total()
            || self.ejection.has_findings()
            || self.is_in_trouble()
            || !self.misses().is_empty()
    }

    /// Reports whether the backend has lately served nothing, whatever the others do.
    pub(super) fn is_in_trouble(&self) -> bool {
        self.is_in_trouble.load(Relaxed)
    }

    pub(super) fn set_in_trouble(&self, is_in_trouble: bool) {
        self.is_in_trouble.store(is_in_trouble, Relaxed);
    }

    /// Reports whether a finding with this measure applies to a request.
    pub(super) fn is_subject_to(
        &self,
        measure: Measure,
        profile: RequestProfile,
        now: MilliStamp,
    ) -> bool {
        self.ejection
            .find(|finding| finding.measure == measure && finding.applies_to(profile, self, now))
            .is_some()
    }

    /// Returns whether this request is to be diverted for a comparison, and records that it is.
    /// Between two comparisons, the backend itself must have had a request.
    pub(super) fn take_comparison(&self, profile: RequestProfile, now: MilliStamp) -> bool {
        self.is_subject_to(Measure::Compare, profile, now)
            && self.class(profile.class).miss_age(now) < self.compared.age(now)
            && self.compared.renew(now, GRACE_MILLIS)
    }

    /// Reports whether the backend is worth a comparison. If it has only just recovered, the others
    /// may be about to recover as well.
    pub(super) fn may_serve(&self, class: UrlClass, now: MilliStamp) -> bool {
        !self.is_in_trouble() && self.class(class).miss_age(now) >= SETTLE_MILLIS
    }
}

impl ClassProgress {
    /// Records that a request is sent. Returns true if it is the first after a prompt response, or
    /// the very first, so that nothing suggests that the backend is in trouble.
    #[inline]
    pub(super) fn sent(&self, now: MilliStamp) -> bool {
        let head = self.reached[Milestone::Head as usize].get();
        if self.waiting.get() != MilliStamp::NEVER {
            return false;
        }
        // On a busy backend, this would otherwise be written for every request.
        if head != now {
            self.waiting.set(now);
            self.misses.store(0, Relaxed);
            self.deserted.store(0, Relaxed);
        }
        head == self.prompt.get()
    }

    /// Takes back [`sent`](Self::sent), unless the backend has owed a response for longer.
    pub(super) fn withdraw(&self, sent: MilliStamp) {
        self.waiting.withdraw(sent);
    }

    #[inline]
    pub(super) fn responded(&self, is_prompt: bool, now: MilliStamp) {
        self.waiting.set(MilliStamp::NEVER);
        self.reached[Milestone::Head as usize].set(now);
        if is_prompt {
            self.prompt.set(now);
        }
    }

    #[inline]
    pub(super) fn completed(&self, now: MilliStamp) {
        self.reached[Milestone::End as usize].set(now);
    }

    /// Returns for how long the backend has owed a response.
    #[inline]
    pub(super) fn silence_millis(&self, now: MilliStamp) -> u32 {
        match self.waiting.get() {
            MilliStamp::NEVER => 0,
            waiting => waiting.age(now),
        }
    }

    /// Reports whether a request that is sent now is a miss.
    #[inline]
    pub(super) fn is_behind(&self, now: MilliStamp) -> bool {
        self.silence_millis(now) >= GRACE_MILLIS
    }

    /// Records that the client of a miss has left after the response was overdue.
    pub(super) fn note_departure(&self, sent: MilliStamp, now: MilliStamp) {
        if sent.age(now) <= self.silence_millis(now) {
            self.deserted.fetch_add(1, Relaxed);
        }
    }

    /// Reports whether most clients give up. Those of long polls mostly wait for their responses.
    pub(super) fn is_deserted(&self, now: MilliStamp) -> bool {
        let deserted = self.deserted.load(Relaxed);
        self.is_behind(now) && deserted >= DESERTED_MIN && 2 * deserted > self.miss_count()
    }

    pub(super) fn miss_age(&self, now: MilliStamp) -> u32 {
        self.last_miss.age(now)
    }

    pub(super) fn miss_count(&self) -> u32 {
        self.misses.load(Relaxed)
    }

    pub(super) fn prompt_response_age(&self, now: MilliStamp) -> u32 {
        self.prompt.age(now)
    }
}
