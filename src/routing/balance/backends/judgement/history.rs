//! When each backend last responded, and which requests it has not served since.
//!
//! An ordinary request only updates a few times, each at most once in a millisecond. Once a backend
//! has left a class without a response for a moment, some of its further requests are noted as
//! *strikes*. They stay when their clients leave, and become void with the next response of that
//! class. The health tracker weighs them in [`super::suspension`].
//!
//! The tables are allocated with the first request, so idle groups and backends have none.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::atomics::{AtomicStamp, MilliStamp};
use super::classifier::ClassTable;
use super::suspension::Suspension;
use super::url_class::{
    CLASSES, ClassHistory, ClassSet, POLL_MILLIS_MIN, RequestProfile, UrlClass, WORK_MILLIS_MIN,
};

/// Requests become strikes once an earlier one has been without a response for this long.
const GRACE_MILLIS: u32 = 250;

/// Minimum time between two strikes of a class. A burst of requests is a single piece of evidence.
const STRIKE_INTERVAL_MILLIS: u32 = 100;

/// A backend with this many strikes takes further ones only for classes that have fewer than
/// [`CLASS_STRIKES_MIN`], so that long polls or a broken URL cannot crowd out the others.
pub(super) const STRIKES_MAX: usize = 128;
const CLASS_STRIKES_MIN: usize = 16;

/// Fewer clients that leave show nothing about a class.
const DESERTED_MIN: u32 = 3;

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
pub(super) struct Strike {
    pub(super) profile: RequestProfile,
    pub(super) kind: StrikeKind,
    /// When the request was sent, or when its response failed after the head.
    pub(super) time: MilliStamp,
    /// When another backend was first seen to have served a later request of the class.
    pub(super) confirmed: Option<MilliStamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StrikeKind {
    /// There is no response yet. It counts once that is late.
    Outstanding,
    /// The client or a timeout has ended the wait.
    GivenUp,
    /// The attempt has failed before this milestone.
    Failed(Milestone),
    /// The response has stopped after its head, and the client has given up.
    Stalled,
}

impl StrikeKind {
    /// Returns the milestone that the backend must reach to refute it.
    pub(super) fn milestone(self) -> Milestone {
        match self {
            StrikeKind::Outstanding | StrikeKind::GivenUp => Milestone::Head,
            StrikeKind::Failed(milestone) => milestone,
            StrikeKind::Stalled => Milestone::End,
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
    /// The time of the latest event. Reviews use it as their clock, so they agree with the workers
    /// even after the system's time was set.
    clock: AtomicStamp,
    reviewed: AtomicStamp,
    needs_review: AtomicBool,
    is_filtering: AtomicBool,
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

    pub(crate) fn is_silent_for(&self, micros: u64, now_micros: u64) -> bool {
        u64::from(self.silence_millis(MilliStamp::from_micros(now_micros))) >= micros / 1000
    }

    /// Reports whether a class is known to get nearly all its responses in time.
    pub(crate) fn is_prompt(&self, class: UrlClass) -> bool {
        self.class(class).is_prompt()
    }

    /// Reports whether a later request was served while one of `class` waited for `micros`, which
    /// shows that the backends have a free worker. Other classes count unless they need much less
    /// time, or may be long polls. If this one may consist of long polls, they all do.
    pub(crate) fn was_overtaken(&self, class: UrlClass, micros: u64, now_micros: u64) -> bool {
        let sent = MilliStamp::from_micros(now_micros.saturating_sub(micros));
        let now = MilliStamp::from_micros(now_micros);
        let comparable = match self.class(class).work_millis() {
            0 | POLL_MILLIS_MIN.. => 0..=u32::MAX,
            usual => (usual / 4).max(WORK_MILLIS_MIN)..=(usual * 4).max(POLL_MILLIS_MIN),
        };
        ClassSet::ALL.iter().any(|other| {
            let history = self.class(other);
            (other == class || comparable.contains(&history.work_millis()))
                && history.has_worked_since(sent, now)
        })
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

    pub(super) fn request_review(&self) {
        self.0.needs_review.store(true, Relaxed);
    }

    /// Returns the time for a review, if one was requested and the clock has moved since the last.
    pub(super) fn begin_review(&self) -> Option<MilliStamp> {
        let now = self.now();
        if !self.0.needs_review.load(Relaxed) || self.0.reviewed.get() == now {
            return None;
        }
        self.0.needs_review.store(false, Relaxed);
        self.0.reviewed.set(now);
        Some(now)
    }

    /// Reports whether picks have to look at suspensions.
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
    /// Workers never wait for this lock. If it is taken, they leave their strike out.
    strikes: Mutex<Vec<Strike>>,
    pub(super) suspension: Suspension,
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
    last_strike: AtomicStamp,
    /// Number of strikes since `waiting`, including those for which there was no room.
    strikes: AtomicU32,
    /// Number of those whose clients have left after the response was late.
    deserted: AtomicU32,
}

impl Default for BackendHistory {
    fn default() -> BackendHistory {
        BackendHistory {
            classes: std::array::from_fn(|_| ClassProgress::default()),
            broke_off: AtomicStamp::default(),
            strikes: Mutex::default(),
            suspension: Suspension::default(),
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

    /// Notes a strike, unless its class has had one a moment ago. Returns whether it was noted.
    #[cold]
    pub(super) fn add_strike(
        &self,
        profile: RequestProfile,
        kind: StrikeKind,
        time: MilliStamp,
        now: MilliStamp,
    ) -> bool {
        let progress = self.class(profile.class);
        if !progress.last_strike.renew(now, STRIKE_INTERVAL_MILLIS) {
            return false;
        }
        progress.strikes.fetch_add(1, Relaxed);
        let Some(mut strikes) = self.strikes.try_lock() else {
            return false;
        };
        let similar = strikes
            .iter()
            .filter(|strike| strike.profile.class == profile.class);
        let has_room = strikes.len() < STRIKES_MAX || similar.count() < CLASS_STRIKES_MIN;
        if has_room {
            strikes.push(Strike {
                profile,
                kind,
                time,
                confirmed: None,
            });
        }
        has_room
    }

    /// Changes the kind of the strike of a request, or removes the strike if `kind` is `None`.
    pub(super) fn settle_strike(
        &self,
        class: UrlClass,
        sent: MilliStamp,
        kind: Option<StrikeKind>,
    ) {
        let Some(mut strikes) = self.strikes.try_lock() else {
            return;
        };
        let position = strikes
            .iter()
            .rposition(|strike| strike.time == sent && strike.profile.class == class);
        match (position, kind) {
            (Some(position), Some(kind)) => strikes[position].kind = kind,
            (Some(position), None) => _ = strikes.remove(position),
            (None, _) => {}
        }
    }

    /// Removes the strike of a request as if it had never been noted.
    pub(super) fn withdraw_strike(&self, class: UrlClass, sent: MilliStamp) {
        self.settle_strike(class, sent, None);
        let progress = self.class(class);
        progress.last_strike.withdraw(sent);
        let count = progress.strike_count();
        progress.strikes.store(count.saturating_sub(1), Relaxed);
    }

    /// Locks the strikes. Workers must not call it.
    pub(super) fn strikes(&self) -> MutexGuard<'_, Vec<Strike>> {
        self.strikes.lock()
    }

    /// Drops all evidence against the backend, and ends its suspension. Workers must not call it.
    pub(super) fn forget(&self) {
        *self.strikes() = Vec::new();
        self.suspension.lift();
        for progress in &self.classes {
            progress.waiting.set(MilliStamp::NEVER);
        }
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
            self.strikes.store(0, Relaxed);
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

    /// Reports whether a request that is sent now is a strike.
    #[inline]
    pub(super) fn is_behind(&self, now: MilliStamp) -> bool {
        self.silence_millis(now) >= GRACE_MILLIS
    }

    /// Records that the client of a strike has left after the response was late.
    pub(super) fn note_departure(&self, sent: MilliStamp, now: MilliStamp) {
        if sent.age(now) <= self.silence_millis(now) {
            self.deserted.fetch_add(1, Relaxed);
        }
    }

    /// Reports whether most clients give up. Those of long polls mostly wait for their responses.
    pub(super) fn is_deserted(&self, now: MilliStamp) -> bool {
        let deserted = self.deserted.load(Relaxed);
        self.is_behind(now) && deserted >= DESERTED_MIN && 2 * deserted > self.strike_count()
    }

    pub(super) fn strike_age(&self, now: MilliStamp) -> u32 {
        self.last_strike.age(now)
    }

    pub(super) fn strike_count(&self) -> u32 {
        self.strikes.load(Relaxed)
    }

    pub(super) fn prompt_response_age(&self, now: MilliStamp) -> u32 {
        self.prompt.age(now)
    }
}
