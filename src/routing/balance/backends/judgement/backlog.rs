//! Decides whether a silent backend is only behind, which is no reason to take its traffic.
//!
//! Once its clients leave, a backend that works off a backlog looks like one that hangs. So it
//! takes a reason to expect a backlog: a [flood](super::flood) at that backend, or an overload of
//! the whole group.
//!
//! A group is overloaded if clients give up at all of its backends, or if the others fall behind
//! just after one has failed. Then those that respond may be unable to take more, and would
//! eject each other in turn. So silence counts only while they have room. Late responses alone do
//! not show that a backend has none, because a slow database causes them too. It must also have
//! more requests waiting than it would respond to, at its current rate, well before their clients
//! give up (Little's law). That shows as soon as it is sent too many, long before its responses do.
//!
//! Rejected: keeping a few abandoned requests open, to eject a backend that responds to none of
//! them. That does find the one that hangs, but late peers cannot take its requests. After a pause
//! at 85 % load, 2 to 45 % were served instead of 53 to 75, and a flood moved on and took the other
//! backends down. Those requests also outlived a drain.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use super::atomics::{AtomicF32, AtomicStamp, MilliStamp};
use super::ejection::EjectionCause;
use super::history::{BackendHistory, GroupHistory, Milestone, SETTLE_MILLIS};
use super::review::{EVIDENCE_MILLIS, EXPIRY_MILLIS, RECENT_MILLIS};
use super::url_class::{CLASSES, UrlClass, late_after};
use crate::table::{Backend, Group};

/// For how long the backends may have a backlog after a sign of an overload.
const BACKLOG_MILLIS: u32 = 60_000;

/// The latest overload of a group, if it has had one.
#[derive(Default)]
pub(super) struct OverloadHistory(OnceLock<Box<OverloadTimes>>);

struct OverloadTimes {
    /// When clients were last giving up at all backends, and the longest wait of any since then.
    deserted: OverloadSign,
    /// When the others fell behind without a backend, and the shortest wait of a lost client.
    fallen_behind: OverloadSign,
    /// When a backend last had room after that, and when one last had none.
    had_room: AtomicStamp,
    lacked_room: AtomicStamp,
    /// When a request of each class was last late for lack of room.
    late: [AtomicStamp; CLASSES],
}

#[derive(Default)]
struct OverloadSign {
    seen: AtomicStamp,
    patience_millis: AtomicU32,
}

/// How quickly a backend works off its requests after an overload. It leaves out long polls and
/// other slow classes.
#[derive(Default)]
pub(super) struct BackendPace {
    waiting: AtomicU32,
    /// The responses of about the last [`SETTLE_MILLIS`], as they were at `counted`.
    responses: AtomicF32,
    counted: AtomicStamp,
}

/// A wait for a backend that has ended.
pub(super) struct EndedWait<'p> {
    pub(super) class: UrlClass,
    pub(super) sent: MilliStamp,
    /// The pace of the backend if it has responded, and `None` if the client has given up.
    pub(super) responder: Option<&'p BackendPace>,
}

/// Reports whether a backlog of its own explains why a backend does not respond.
pub(super) fn is_only_behind(backend: &Backend) -> bool {
    let history = backend.load.reputation().history();
    history.is_some_and(|history| history.flood.is_flooded())
}

/// Looks for both signs of an overload.
pub(super) fn find_overload(group: &Group, now: MilliStamp) {
    let is_deserted = |history: &BackendHistory| history.deserted.age(now) < RECENT_MILLIS;
    let is_silent = |history: &BackendHistory| is_deserted(history) || is_ejected_silent(history);
    let overload = group.history().overload();
    let mut in_rotation = group
        .backends()
        .iter()
        .filter(|backend| backend.is_in_rotation())
        .map(|backend| backend.load.reputation().history());
    if in_rotation.clone().flatten().any(is_deserted)
        && in_rotation.all(|history| history.is_some_and(is_silent))
    {
        let sign = &overload.times().deserted;
        if sign.seen.age(now) >= BACKLOG_MILLIS {
            sign.patience_millis.store(0, Relaxed);
        }
        sign.seen.set(now);
    }
    if group
        .backends()
        .iter()
        .any(|backend| has_failed(backend, now))
        && !overload.0.get().is_some_and(|times| times.is_decided(now))
        && let Some(patience) = group.auto_limit().watch().patience_in_rising_queue()
    {
        let sign = &overload.times().fallen_behind;
        let millis = u32::try_from(patience.as_millis()).unwrap_or(u32::MAX);
        sign.patience_millis.store(millis, Relaxed);
        sign.seen.set(now);
    }
}

/// A backend that has been down for long does not explain why the others fall behind now.
fn has_failed(backend: &Backend, now: MilliStamp) -> bool {
    let reputation = backend.load.reputation();
    let is_down = !backend.standing.latest_word().is_up();
    is_down && reputation.good_response_age(now) < EXPIRY_MILLIS
        || reputation.history().is_some_and(is_ejected_silent)
}

fn is_ejected_silent(history: &BackendHistory) -> bool {
    let state = history.ejection.state();
    state.is_some_and(|(_, cause)| cause == EjectionCause::NoResponses)
}

impl OverloadHistory {
    /// Reports whether the backends may still have a backlog from an overload.
    #[inline]
    pub(super) fn is_recent(&self, now: MilliStamp) -> bool {
        self.recent(now).is_some()
    }

    /// Reports whether the backends have had no room for a class since an overload.
    pub(super) fn lasts_for(&self, class: UrlClass, now: MilliStamp) -> bool {
        self.recent(now)
            .is_some_and(|times| times.late[class.index()].age(now) < SETTLE_MILLIS)
    }

    /// Returns the longest wait that a backend with room may cause, if the loss of a backend has
    /// proved that the others fall behind when they get more.
    pub(super) fn proven_wait_max_millis(&self, now: MilliStamp) -> Option<u32> {
        let times = self.0.get()?;
        times
            .falls_behind(now)
            .then(|| times.fallen_behind.patience_millis.load(Relaxed) / 2)
    }

    /// Returns the longest wait that a backend with room may cause. Without a proof, the most
    /// patient clients count, or an impatient one could keep a hung backend in use. If the group is
    /// full after all, the proof follows.
    fn wait_max_millis(&self, now: MilliStamp) -> u32 {
        self.proven_wait_max_millis(now)
            .unwrap_or_else(|| self.times().deserted.patience_millis.load(Relaxed) / 3 * 2)
    }

    /// Records that a client has left a backend. It counts as the fraction of a response that makes
    /// up for its wait, so impatient clients make the backend look neither fuller nor quicker.
    #[cold]
    pub(super) fn note_departure(&self, pace: &BackendPace, sent: MilliStamp, now: MilliStamp) {
        let wait_max = self.wait_max_millis(now);
        if sent.age(now) < wait_max {
            pace.add_responses(sent.age(now) as f32 / wait_max as f32, now);
        }
    }

    /// Records the end of a wait. A queue delays every request, so one that was overtaken shows
    /// none.
    #[cold]
    pub(super) fn note_wait(&self, group: &GroupHistory, wait: &EndedWait<'_>, now: MilliStamp) {
        let Some(times) = self.recent(now) else {
            return;
        };
        let waited = wait.sent.age(now);
        if wait.responder.is_none() {
            times.deserted.patience_millis.fetch_max(waited, Relaxed);
        }
        let wait_max = self.wait_max_millis(now);
        let has_room = match wait.responder {
            Some(pace) => {
                // The number of waiting requests is too noisy to decide alone.
                let is_quick =
                    self.proven_wait_max_millis(now).is_none() && waited < wait_max / 6 * 5;
                is_quick || pace.responds_within(wait_max, now)
            }
            None => waited < wait_max,
        };
        if has_room && wait.responder.is_some() && waited < wait_max && times.falls_behind(now) {
            times.had_room.set(now);
        }
        if !has_room
            && !group
                .class(wait.class)
                .was_served_since(Milestone::Head, wait.sent, now)
            && group
                .usual_time(wait.class)
                .is_some_and(|usual| Duration::from_millis(waited.into()) > late_after(usual))
        {
            times.late[wait.class.index()].set(now);
            if times.falls_behind(now) {
                times.lacked_room.set(now);
            }
        }
    }

    fn times(&self) -> &OverloadTimes {
        self.0.get_or_init(|| {
            Box::new(OverloadTimes {
                deserted: OverloadSign::default(),
                fallen_behind: OverloadSign::default(),
                had_room: AtomicStamp::default(),
                lacked_room: AtomicStamp::default(),
                late: std::array::from_fn(|_| AtomicStamp::default()),
            })
        })
    }

    #[inline]
    fn recent(&self, now: MilliStamp) -> Option<&OverloadTimes> {
        let times = self.0.get()?;
        let is_recent = times.deserted.seen.age(now) < BACKLOG_MILLIS || times.falls_behind(now);
        is_recent.then_some(times)
    }
}

impl OverloadTimes {
    /// Reports whether the backends are expected to fall behind if they get more. If they have not
    /// caught up in time, something else than an ejection has delayed them, such as their database.
    fn falls_behind(&self, now: MilliStamp) -> bool {
        let age = self.fallen_behind.seen.age(now);
        age < BACKLOG_MILLIS
            || age < EVIDENCE_MILLIS
                && self.had_room.age(now) < EXPIRY_MILLIS
                && self.lacked_room.age(now) < EXPIRY_MILLIS
    }

    fn has_caught_up(&self, now: MilliStamp) -> bool {
        self.had_room.age(now) < self.fallen_behind.seen.age(now)
    }

    /// Reports whether the last sign still applies, or was refuted. Neither is tested again.
    fn is_decided(&self, now: MilliStamp) -> bool {
        self.falls_behind(now)
            || self.fallen_behind.seen.age(now) < EVIDENCE_MILLIS && !self.has_caught_up(now)
    }
}

impl BackendPace {
    pub(super) fn begin_wait(&self) {
        self.waiting.fetch_add(1, Relaxed);
    }

    pub(super) fn end_wait(&self) {
        // The history may have been replaced since the wait began.
        let _ = self
            .waiting
            .fetch_update(Relaxed, Relaxed, |waiting| waiting.checked_sub(1));
    }

    pub(super) fn add_responses(&self, count: f32, now: MilliStamp) {
        self.responses.set(self.recent_responses(now) + count);
        self.counted.set(now);
    }

    fn responds_within(&self, millis: u32, now: MilliStamp) -> bool {
        let per_milli = self.recent_responses(now) / SETTLE_MILLIS as f32;
        (self.waiting.load(Relaxed) as f32) < per_milli * millis as f32
    }

    fn recent_responses(&self, now: MilliStamp) -> f32 {
        let periods = self.counted.age(now) as f32 / SETTLE_MILLIS as f32;
        self.responses.get() * (-periods).exp()
    }
}
