//! The adaptive limit on the requests in flight of a group with `requests_max = "auto"`.
//!
//! It starts when clients give up on late responses ([`detector`]), and applies only to the URL
//! classes that are late. Their requests then wait in the fair queue instead of in the backends,
//! and the [`controller`] finds how many to let through. README.md has the decisions.
//!
//! At rest, a request only reads two words. All else is behind one lock, which the workers of a
//! node share. Workers that start a request at the same instant may exceed the limit by one each.

mod backend_limits;
mod classes;
mod controller;
mod detector;
mod proof;
mod slowdown;

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use weir_base::cold::unlikely;
use weir_base::id::BackendSlot;

pub(crate) use self::classes::ClassVerdicts;
use self::controller::{LimitController, PlaceId};
use self::detector::{LATE_MIN, ResponseWait, Survey, WaitResult};
use super::judgement::{ClassSet, RequestProfile, UrlClass};
use super::queue::{FreedCapacity, WaitQueue};
use crate::table::{Backend, Group};

/// A client that has waited this long, and longer than usual, has given up. Before that it may just
/// have cancelled, as type-ahead does.
const PATIENCE_MIN: Duration = Duration::from_millis(500);

/// A shorter time without a response may be chance, however soon clients give up.
const SILENCE_MICROS_MIN: u64 = 2_000_000;

/// How long after their last slow response backends still count as slow but not full.
const SLOW_MEMORY: Duration = Duration::from_secs(60);

/// The adaptive limit of one group; outlives every table.
pub struct AutoLimit {
    queue: WaitQueue,
    /// Copies of what `state` implies: the classes that need a place, those that a survey counts,
    /// and whether all places are taken.
    limited: AtomicU64,
    watched: AtomicU64,
    is_full: AtomicBool,
    /// `None` at rest.
    state: Mutex<Option<Box<LimitState>>>,
}

#[derive(Default)]
struct LimitState {
    /// The time of the latest event.
    now: Duration,
    survey: Option<Survey>,
    controller: Option<LimitController>,
    limited: ClassSet,
    slowness: Option<Slowness>,
    /// The name of the group, once the limit has been logged.
    logged_as: Option<Arc<str>>,
}

/// The finding that the backends are slow even without a queue.
#[derive(Clone, Copy)]
struct Slowness {
    /// A response that takes no longer is not late.
    time_max: Duration,
    found_at: Duration,
    /// When a response last took about that long.
    seen_at: Duration,
}

/// A limit that is in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActiveLimit {
    pub size: u32,
    /// The typical response time of backends that have no queue.
    pub base: Duration,
    /// How long the requests that started it had waited.
    pub patience: Option<Duration>,
    /// A bit for each URL class that it applies to.
    pub classes: u64,
}

/// The place of one request within the limit; returned on drop.
pub(super) struct LimitPlace {
    limit: Arc<AutoLimit>,
    id: PlaceId,
}

impl AutoLimit {
    /// Creates a limit that is not in force. Requests will wait for it in `queue`.
    #[must_use]
    pub fn new(queue: &WaitQueue) -> AutoLimit {
        AutoLimit {
            queue: queue.clone(),
            limited: AtomicU64::new(0),
            watched: AtomicU64::new(0),
            is_full: AtomicBool::new(false),
            state: Mutex::new(None),
        }
    }

    /// Returns the limit, if it is in force. One that only holds back suspect classes has no size.
    #[must_use]
    pub fn active(&self) -> Option<ActiveLimit> {
        let state = self.state.lock();
        let controller = state.as_ref()?.controller.as_ref()?;
        (!controller.is_open()).then(|| ActiveLimit {
            size: controller.size(),
            base: controller.base(),
            patience: controller.patience(),
            classes: self.limited_classes().to_bits(),
        })
    }

    /// Continues the limit of a previous process. Most URLs get the same classes again, and the
    /// others join when they are late.
    pub fn resume(&self, size: u32, base: Duration, classes: u64, now_micros: u64) {
        self.change(|state| {
            state.advance(now_micros);
            state.limited = ClassSet::from_bits(classes);
            state.controller = Some(LimitController::resume(size, base, state.now));
        });
    }

    /// Lets time pass: places expire, and a limit that is rarely reached ends.
    pub fn advance(&self, now_micros: u64) {
        if self
            .state
            .lock()
            .as_ref()
            .is_none_or(|state| state.controller.is_none())
        {
            return;
        }
        let limits_backends = self.change(|state| {
            state.advance(now_micros);
            state.controller.as_mut().is_some_and(|controller| {
                controller.sample_demand(self.queue.has_caps(), !self.queue.is_empty(), state.now);
                controller.limits_backends()
            })
        });
        if limits_backends {
            // A backend can gain room while the group gains none.
            self.queue.release(FreedCapacity::GroupRequest);
        }
    }

    /// Logs the limit once, when the queue shows who waits for it.
    pub(super) fn log_start(&self, name: &Arc<str>, now_micros: u64) {
        let mut state = self.state.lock();
        if let Some(state) = state.as_mut()
            && state.logged_as.is_none()
            && let Some(controller) = &state.controller
            && let Some(congestion) = self.queue.congestion(now_micros)
        {
            let cause = match controller.patience() {
                Some(waited) => format!("requests had to wait for {} ms", waited.as_millis()),
                None => "it was before the upgrade".to_owned(),
            };
            tracing::warn!(
                url = congestion.url.shown(),
                client = congestion.longest.shown_key(),
                "group {name} is overloaded ({cause}): requests for late URLs now wait in weir; \
                 to turn this off, remove requests_max = \"auto\""
            );
            state.logged_as = Some(Arc::clone(name));
        }
    }

    pub(super) fn verdicts(&self, avoids_backlogs: bool) -> Option<ClassVerdicts> {
        let state = self.state.lock();
        let state = state.as_ref()?;
        let controller = state.controller.as_ref()?;
        let mut verdicts = controller.verdicts(state.now);
        // One request that is tied to a hung backend would block its class at all the others. But
        // an open limit has no other means to hold a class back.
        if !avoids_backlogs && !controller.is_open() {
            verdicts.unproven = ClassSet::default();
        }
        Some(verdicts)
    }

    #[inline]
    pub(super) fn limited_classes(&self) -> ClassSet {
        ClassSet::from_bits(self.limited.load(Relaxed))
    }

    #[inline]
    fn watches(&self, class: UrlClass) -> bool {
        ClassSet::from_bits(self.watched.load(Relaxed)).contains(class)
    }

    /// Reports whether a request of this class has to wait for a place.
    #[inline]
    pub(super) fn is_reached(&self, class: UrlClass) -> bool {
        unlikely(self.limited_classes().contains(class)) && self.is_full.load(SeqCst)
    }

    pub(super) fn is_backlogged(&self, backend: BackendSlot) -> bool {
        self.state.lock().as_ref().is_some_and(|state| {
            state
                .controller
                .as_ref()
                .is_some_and(|controller| controller.is_backlogged(backend, state.now))
        })
    }

    /// Reports whether a request that a session or a key ties to a backend has to wait for it.
    pub(super) fn holds_back_at(&self, backend: BackendSlot, has_waited: bool) -> bool {
        self.state.lock().as_mut().is_some_and(|state| {
            let controller = state.controller.as_mut();
            controller
                .is_some_and(|controller| controller.holds_back_at(backend, has_waited, state.now))
        })
    }

    /// Takes a place for a request that is being sent, if its class needs one.
    pub(super) fn take_place(
        self: &Arc<Self>,
        class: UrlClass,
        group: &Group,
        backend: &Backend,
    ) -> Option<LimitPlace> {
        if !self.limited_classes().contains(class) {
            return None;
        }
        let usual = group.history.usual_time(class);
        let weight = backend.weight.into();
        let id = self.change(|state| {
            let controller = state.controller.as_mut()?;
            Some(controller.take_place(class, usual, backend.slot, weight, state.now))
        })?;
        Some(LimitPlace {
            limit: Arc::clone(self),
            id,
        })
    }

    #[inline]
    pub(super) fn record_sent(&self, profile: RequestProfile, now_micros: u64) {
        if unlikely(self.watches(profile.class)) {
            self.change(|state| {
                state.advance(now_micros);
                if let Some(survey) = &mut state.survey {
                    survey.count_sent(profile);
                }
            });
        }
    }

    /// Records the head of a response that took `micros`.
    #[inline]
    pub(super) fn record_response(
        &self,
        group: &Group,
        profile: RequestProfile,
        is_served: bool,
        micros: u64,
        now_micros: u64,
    ) {
        if !unlikely(self.watches(profile.class)) {
            return;
        }
        let took = Duration::from_micros(micros);
        let usual = group.history.usual_time(profile.class);
        let exceeds =
            |factor: u32| took > usual.map_or(PATIENCE_MIN, |usual| LATE_MIN.max(usual * factor));
        let result = if exceeds(4) {
            WaitResult::Late
        } else if exceeds(2) {
            WaitResult::Slow
        } else if group.history.is_cache_hit(profile.class, micros) {
            WaitResult::CacheHit
        } else if is_served {
            WaitResult::Prompt
        } else {
            // Even an overloaded backend can fail a request at once.
            return;
        };
        let mut wait = ResponseWait {
            profile,
            took,
            usual,
            result,
        };
        self.change(|state| {
            state.advance(now_micros);
            state.excuse_slowness(&mut wait);
            state.count(&wait);
        });
    }

    /// Records that the client or a timeout has ended the wait for a response after `micros`.
    pub(super) fn record_departure(
        &self,
        group: &Group,
        profile: RequestProfile,
        micros: u64,
        now_micros: u64,
    ) {
        let took = Duration::from_micros(micros);
        let usual = group.history.usual_time(profile.class);
        let given_up_after = usual.map_or(PATIENCE_MIN, |usual| {
            (4 * usual).clamp(LATE_MIN, PATIENCE_MIN).max(usual)
        });
        // Type-ahead looks like short deadlines, except that other requests get responses.
        let may_be_typing =
            took < PATIENCE_MIN && !group.history.is_silent_for(SILENCE_MICROS_MIN, now_micros);
        // A client may leave before even free backends could have served a later request.
        let late_micros = usual.map_or(0, |usual| 4 * usual.as_micros() as u64);
        let period = micros.max(late_micros).max(SILENCE_MICROS_MIN);
        let result = if took < given_up_after || may_be_typing {
            WaitResult::Cancelled
        } else if group
            .history
            .was_overtaken(profile.class, period, now_micros)
        {
            WaitResult::Overtaken
        } else if took >= PATIENCE_MIN && group.history.is_prompt(profile.class) {
            WaitResult::Lost
        } else {
            WaitResult::Unanswered
        };
        let wait = ResponseWait {
            profile,
            took,
            usual,
            result,
        };
        if wait.is_loss() || self.watches(profile.class) {
            self.change(|state| {
                state.advance(now_micros);
                state.count(&wait);
            });
        }
    }

    /// Changes the state, publishes the result, and offers new places to the queue.
    #[cold]
    fn change<R>(&self, change: impl FnOnce(&mut LimitState) -> R) -> R {
        let mut guard = self.state.lock();
        let state = guard.get_or_insert_default();
        let free_before = state.free_places();
        let result = change(state);
        state.settle();
        let free = state.free_places();
        let watched = state
            .survey
            .as_ref()
            .map(Survey::watched)
            .unwrap_or_default();
        self.watched
            .store(watched.union(state.limited).to_bits(), Relaxed);
        self.limited.store(state.limited.to_bits(), Relaxed);
        self.is_full.store(free == Some(0), SeqCst);
        if state.survey.is_none() && state.slowness.is_none() {
            *guard = None;
        }
        drop(guard);
        match (free_before, free) {
            (Some(_), None) => self.queue.open(),
            (Some(before), Some(free)) if free > before => {
                self.queue
                    .release_many(FreedCapacity::GroupRequest, free - before);
            }
            _ => {}
        }
        result
    }
}

impl LimitState {
    fn free_places(&self) -> Option<u32> {
        self.controller.as_ref().map(LimitController::free_places)
    }

    fn advance(&mut self, now_micros: u64) {
        let now = Duration::from_micros(now_micros);
        // The clocks of workers differ a little. A larger step means that the time was set back.
        if now + Duration::from_secs(2) < self.now {
            *self = LimitState::default();
        }
        self.now = self.now.max(now);
        self.survey.take_if(|survey| survey.is_over(self.now));
        self.slowness
            .take_if(|slowness| self.now >= slowness.seen_at + SLOW_MEMORY);
        if let Some(controller) = &mut self.controller {
            controller.expire_places(self.now);
        }
    }

    /// Counts a late response as prompt if a limit has shown that the backends can do no better.
    fn excuse_slowness(&mut self, wait: &mut ResponseWait) {
        if let Some(slowness) = &mut self.slowness
            && !matches!(wait.result, WaitResult::CacheHit | WaitResult::Prompt)
            && wait.took <= slowness.time_max
        {
            wait.result = WaitResult::Prompt;
            if 6 * wait.took >= slowness.time_max {
                slowness.seen_at = self.now;
            }
        }
    }

    fn count(&mut self, wait: &ResponseWait) {
        if wait.is_loss() && self.survey.is_none() {
            self.survey = Some(Survey::new(self.now));
        }
        let Some(survey) = &mut self.survey else {
            return;
        };
        survey.count(wait);
        if self.controller.is_some() {
            let class = wait.profile.class;
            if survey.is_late(class, self.now) || survey.is_deserted(class, self.now) {
                self.limited = self.limited.with(class);
            }
        }
        if self
            .controller
            .as_ref()
            .is_none_or(LimitController::is_open)
            && wait.is_loss()
            && self
                .slowness
                .is_none_or(|slowness| slowness.is_refuted(survey, self.now))
            && survey.is_late(wait.profile.class, self.now)
            && let Some(mut evidence) = survey.find_overload(self.now)
        {
            if let Some(open) = &self.controller {
                // By now, the times of the overload may have become the usual ones.
                evidence.usual = evidence.usual.min(open.base());
            }
            self.limited = self.limited.union(survey.late_classes(self.now));
            let is_repeated = self.slowness.take().is_some();
            self.controller = Some(LimitController::new(evidence, is_repeated, self.now));
        }
    }

    /// Ends a limit that is not needed or does not help. One that goes on always has a survey.
    fn settle(&mut self) {
        let Some(controller) = &self.controller else {
            return;
        };
        match (controller.slow_time(), self.slowness) {
            (Some(time), None) => {
                self.slowness = Some(Slowness {
                    time_max: 4 * time,
                    found_at: self.now,
                    seen_at: self.now,
                });
                self.survey = Some(Survey::new(self.now));
            }
            (Some(_), Some(_)) => {}
            (None, _) => self.slowness = None,
        }
        let reason = if controller.is_open() && controller.suspects(self.now).is_empty() {
            "is slow even with few requests"
        } else if controller.is_idle(self.now) {
            self.survey = None;
            "keeps up again"
        } else {
            self.survey.get_or_insert_with(|| Survey::new(self.now));
            return;
        };
        if let Some(name) = self.logged_as.take() {
            tracing::info!("group {name} {reason}: the adaptive limit has ended");
        }
        self.controller = None;
        self.limited = ClassSet::default();
    }
}

impl Slowness {
    /// Reports whether the responses that slow backends would give have stopped. Full backends that
    /// share their CPU still give a few.
    fn is_refuted(self, survey: &Survey, now: Duration) -> bool {
        let since = if survey.has_few_responses() {
            self.found_at
        } else {
            self.seen_at
        };
        now > since + self.time_max / 2
    }
}

impl LimitPlace {
    /// Records the head of a response, and returns the place. Unless the request `is_served`, a
    /// quick response shows nothing, because the backend may not have worked on it.
    pub(super) fn responded(self, is_served: bool, micros: u64, now_micros: u64) {
        let took = Duration::from_micros(micros);
        self.limit.change(|state| {
            state.advance(now_micros);
            if let Some(controller) = &mut state.controller
                && (is_served || controller.is_late(took))
            {
                controller.record_response(self.id, took, state.now);
            }
        });
    }
}

impl Drop for LimitPlace {
    fn drop(&mut self) {
        self.limit.change(|state| {
            if let Some(controller) = &mut state.controller {
                controller.return_place(self.id);
            }
        });
    }
}

impl Group {
    /// Reports whether requests may pass over a backend with a long queue, because no session, key
    /// or order of preference ties them to it.
    pub(super) fn avoids_backlogs(&self) -> bool {
        self.sticky.is_none()
            && !self.needs_key()
            && !self.is_failover()
            && !self.policy.has_backups()
    }

    /// Returns the classes to which the adaptive limit applies now.
    #[inline]
    pub(super) fn throttled_classes(&self) -> ClassSet {
        self.auto_limit
            .as_deref()
            .map(AutoLimit::limited_classes)
            .unwrap_or_default()
    }

    /// Reports whether the adaptive limit applies to a request. A relayed connection has no
    /// profile.
    #[inline]
    #[must_use]
    pub fn throttles(&self, profile: Option<RequestProfile>) -> bool {
        profile.is_some_and(|profile| self.throttled_classes().contains(profile.class))
    }

    /// Reports whether a request may wait in the queue as it could in a backend: beside any number
    /// of others, and until its response timeout. So the adaptive limit alone rejects no request.
    #[must_use]
    pub fn waits_patiently(&self, profile: Option<RequestProfile>) -> bool {
        self.throttles(profile)
            && !self.queue.fairness.is_limited()
            && self.queue.limits.has_default_bounds()
    }
}
