//! The adaptive concurrency limit of a group with `requests_max = "auto"`.
//!
//! A limit helps only if requests wait inside a backend. So the [`detector`] looks for that queue,
//! the [`active`] limit keeps testing that it exists, and a [`window`] for each backend bounds it.
//! Other groups have only the detector, for their status. In a cluster, reports from the [`peers`]
//! make the nodes act together. README.md has the decisions.
//!
//! At rest, a response only reads a word and the usual time of its class. All else is behind one
//! lock, which the workers of a node share. Workers that start a request at the same instant may
//! exceed a window by one each.

mod active;
mod detector;
mod peers;
mod state;
#[cfg(test)]
mod tests;
mod window;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use weir_base::cold::unlikely;
use weir_base::id::{BackendIndex, BackendSlot};
use weir_config::RequestsMax;
use weir_state::LimitPhase;

use self::active::{ActiveLimit, Conclusion, DRAIN_MAX, IDLE_MAX, SentRequest};
use self::detector::Evidence;
pub use self::peers::LimitReport;
use self::state::LimitState;
use super::availability::ClientMark;
use super::floods::FloodControl;
use super::judgement::{ClassSet, LATE_MIN, RequestProfile, UrlClass, late_after};
use super::policy::NoPick;
use super::queue::{FreedCapacity, WaitQueue};
use crate::table::Group;

/// After a prompt response, late ones are ignored for this long, so that the slow tail of a busy
/// group takes the lock only a few times a second.
const CALM_MICROS: u64 = 100_000;

/// The most abandoned requests whose responses are awaited only to measure them.
const MEASURED_MAX: u32 = 128;

/// The adaptive limit of one group; outlives every table.
pub struct AutoLimit {
    queue: WaitQueue,
    /// Copies of what `state` implies: the classes that wait for the limit, and those whose prompt
    /// responses are evidence.
    limited: AtomicU64,
    watched: AtomicU64,
    /// The abandoned requests that count against [`MEASURED_MAX`].
    measured: AtomicU32,
    /// When prompt responses last ended all evidence.
    calm_micros: AtomicU64,
    state: Mutex<LimitState>,
    /// Allocated at its first use, because most groups do not have the key.
    floods: OnceLock<Arc<FloodControl>>,
}

/// The state of a group whose backends do not keep up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitStatus {
    pub phase: LimitPhase,
    /// The sum of the windows of the backends; 0 without a limit.
    pub size: u32,
    /// The usual response time of the URL class that has shown the queue.
    pub usual: Duration,
    /// How much longer its responses took; zero if a previous process has found the limit.
    pub delay: Duration,
    /// How long the clients waited before they gave up.
    pub patience: Duration,
    /// A bit for each URL class that the limit applies to.
    pub classes: u64,
}

/// A wait for the head of a response that has ended.
#[derive(Clone, Copy, Debug)]
struct ResponseWait {
    backend: BackendSlot,
    /// True if sessions or keys choose the backend, so that one can fall behind alone.
    has_affinity: bool,
    class: UrlClass,
    client: ClientMark,
    took: Duration,
    /// False if the client or a timeout has ended it.
    has_response: bool,
    usual: Option<Duration>,
    /// True if working backends respond promptly to nearly all requests of its class.
    is_reliable: bool,
}

/// The slot of one request in the window of its backend; returned on drop.
pub(super) struct LimitSlot {
    limit: Arc<AutoLimit>,
    /// `None` once it was returned.
    request: Option<SentRequest>,
    is_behind_backlog: bool,
}

/// An abandoned request whose response will show how long the queue of its backend is.
pub(super) struct AbandonedWait {
    limit: Arc<AutoLimit>,
    sample: ResponseWait,
    is_patient: bool,
}

impl AutoLimit {
    /// Creates a limit that is not in force. Requests will wait for it in `queue`.
    #[must_use]
    pub fn new(queue: &WaitQueue) -> AutoLimit {
        AutoLimit {
            queue: queue.clone(),
            limited: AtomicU64::new(0),
            watched: AtomicU64::new(0),
            measured: AtomicU32::new(0),
            calm_micros: AtomicU64::new(0),
            state: Mutex::default(),
            floods: OnceLock::new(),
        }
    }

    /// Returns the state of `group` at this time; `None` while its backends keep up.
    #[must_use]
    pub fn status(&self, group: &Group, now_micros: u64) -> Option<LimitStatus> {
        self.change(now_micros, |state| {
            // After the key is removed, a limit has no effect until its deadline ends it.
            let active = if group.has_auto_limit() {
                state.active()
            } else {
                None
            };
            let evidence = active
                .map(ActiveLimit::evidence)
                .or_else(|| state.growing_queue())?;
            let in_use = group.tiers().backends_in_use().map(|backend| backend.slot);
            Some(LimitStatus {
                phase: active.map_or(LimitPhase::Behind, ActiveLimit::phase),
                size: active.map_or(0, |active| active.size(in_use)) as u32,
                usual: evidence.usual,
                delay: evidence.delay,
                patience: evidence.patience,
                classes: active
                    .map(ActiveLimit::classes)
                    .unwrap_or_default()
                    .to_bits(),
            })
        })
    }

    /// Continues the limit of a previous process, which had this `size` for all backends.
    /// Most URLs get the same classes again, and the others join when they are late.
    pub fn resume(&self, group: &Group, size: u32, usual: Duration, classes: u64, now_micros: u64) {
        if !group.has_auto_limit() {
            return;
        }
        // With this patience, requests may wait inside a backend for about their usual time.
        let evidence = Evidence {
            class: UrlClass::from(0),
            usual,
            delay: Duration::ZERO,
            patience: 8 * usual,
            work: usual,
            bypassing: ClassSet::default(),
            has_grown: true,
            is_from_peer: false,
        };
        let size = size as f32 / group.backends().len().max(1) as f32;
        self.change(now_micros, |state| {
            let active =
                ActiveLimit::resume(evidence, ClassSet::from_bits(classes), size, state.now());
            state.activate(active);
            state.log_start(group);
        });
    }

    /// Returns what the other nodes of a cluster must be told once a second, if anything.
    #[must_use]
    pub fn report(&self, now_micros: u64) -> Option<LimitReport> {
        if !self.is_active() {
            return None;
        }
        self.change(now_micros, |state| state.active()?.report(state.now()))
    }

    /// Records the report of another node. While it counts, two late requests start the limit here,
    /// and a proved limit stays in force.
    pub fn receive(&self, report: LimitReport, now_micros: u64) {
        self.change(now_micros, |state| state.receive(report));
    }

    #[must_use]
    pub fn floods(&self) -> &Arc<FloodControl> {
        self.floods
            .get_or_init(|| Arc::new(FloodControl::new(&self.queue)))
    }

    /// Reports whether it applies to any request.
    pub(super) fn is_active(&self) -> bool {
        !self.limited_classes().is_empty()
    }

    /// Ends flood control, because the newest table has the group without the key.
    pub fn release_floods(&self) {
        if let Some(floods) = self.floods.get() {
            floods.turn_off();
        }
    }

    /// Ends the limit if `group` no longer has the key, so that its caps hold no request back.
    pub(super) fn end_if_turned_off(&self, group: &Group) {
        if self.is_active() && !group.has_auto_limit() {
            let now = self.state.lock().now();
            self.change(now.as_micros() as u64, |state| {
                state.deactivate(Conclusion::TurnedOff);
            });
            self.queue.open();
        }
    }

    /// Lets time pass while requests wait: probes become due, and deadlines pass.
    pub(super) fn run_timers(&self, now_micros: u64) {
        // Requests that wait for a cap show nothing about the windows.
        let waits_for_cap = self
            .floods
            .get()
            .is_some_and(|floods| floods.held_back(now_micros) > 0);
        if !self.is_active() {
            return;
        }
        let is_awaited = self
            .queue
            .has_any_subqueue(|subqueue| subqueue.is_throttled);
        let congestion = self.queue.congestion(now_micros);
        let is_congested =
            congestion.is_some_and(|queue| queue.lasted >= IDLE_MAX || queue.is_newest_first);
        self.change(now_micros, |state| {
            let now = state.now();
            if is_awaited && let Some(active) = state.active_mut() {
                if !waits_for_cap {
                    active.note_waiting(is_congested, now);
                }
                // A quick request may be admitted to a window that has no room for others.
                let room = active.total_room(now).max(1);
                self.queue.release_many(FreedCapacity::Request, room as u32);
            }
        });
    }

    /// Returns how soon clients give up, if they do so while the delay keeps rising. This does not
    /// need `requests_max = "auto"`.
    pub(super) fn patience_in_rising_queue(&self) -> Option<Duration> {
        Some(self.state.lock().rising_queue()?.patience)
    }

    /// Reports whether a backend may be silent only because it has yet to work off its backlog.
    pub(super) fn has_backlog(&self, backend: BackendSlot) -> bool {
        if !self.is_active() {
            return false;
        }
        let state = self.state.lock();
        let active = state.active();
        active.is_some_and(|active| active.has_backlog(backend, state.now()))
    }

    #[inline]
    pub(super) fn limited_classes(&self) -> ClassSet {
        ClassSet::from_bits(self.limited.load(Relaxed))
    }

    /// Calls `choose` with a function that reports whether a backend has room for a request. No
    /// request waits for a test, which ends instead.
    pub(super) fn with_windows<R>(
        &self,
        group: &Group,
        class: UrlClass,
        now_micros: u64,
        mut choose: impl FnMut(&dyn Fn(BackendSlot) -> bool) -> Result<R, NoPick>,
    ) -> Result<R, NoPick> {
        self.change(now_micros, |state| {
            let now = state.now();
            let Some(active) = state.active_mut() else {
                return choose(&|_| true);
            };
            let chosen = choose(&|backend| active.has_room(backend, class, now));
            if chosen.is_err() && active.phase() == LimitPhase::Testing {
                active.cancel();
                return choose(&|_| true);
            }
            if chosen.is_err() {
                // A very short queue empties all the time, even while it rejects requests.
                active.note_waiting(self.queue.len() >= group.queue().limits.length_max, now);
            }
            chosen
        })
    }

    /// Takes a slot for a request that is being sent, if it needs one.
    pub(super) fn take_slot(
        self: &Arc<Self>,
        backend: BackendSlot,
        class: UrlClass,
    ) -> Option<LimitSlot> {
        if !self.limited_classes().contains(class) {
            return None;
        }
        let mut state = self.state.lock();
        let now = state.now();
        let active = state.active_mut()?;
        Some(LimitSlot {
            request: Some(active.send(backend, class, now)?),
            is_behind_backlog: active.is_draining(backend),
            limit: Arc::clone(self),
        })
    }

    /// Records the head of a response that took `micros`.
    #[inline]
    pub(super) fn record_response(
        &self,
        group: &Group,
        backend: BackendIndex,
        profile: RequestProfile,
        is_served: bool,
        micros: u64,
        now_micros: u64,
    ) {
        let is_watched = ClassSet::from_bits(self.watched.load(Relaxed)).contains(profile.class);
        if !unlikely(is_watched || micros > LATE_MIN.as_micros() as u64) {
            return;
        }
        let sample = ResponseWait::new(group, backend, profile, micros);
        let counts = if is_watched {
            needed_worker(group, profile.class, is_served, micros)
        } else {
            sample.is_late() && self.calm_micros.load(Relaxed).abs_diff(now_micros) >= CALM_MICROS
        };
        if counts {
            self.record(&sample, group, now_micros);
        }
    }

    /// Records that the client or a timeout has ended the wait for a response after `micros`.
    pub(super) fn record_departure(
        &self,
        group: &Group,
        backend: BackendIndex,
        profile: RequestProfile,
        micros: u64,
        now_micros: u64,
    ) {
        let sample = ResponseWait {
            has_response: false,
            ..ResponseWait::new(group, backend, profile, micros)
        };
        if sample.is_late() {
            self.record(&sample, group, now_micros);
        }
    }

    fn record(&self, sample: &ResponseWait, group: &Group, now_micros: u64) {
        self.change(now_micros, |state| {
            if !state.record(sample) {
                self.calm_micros.store(now_micros, Relaxed);
            }
            if group.has_auto_limit() {
                state.act(sample, group);
            }
        });
    }

    /// Returns a measurement for a request that was abandoned after `micros`, if one is needed.
    /// Otherwise no response would be seen once the delay exceeds the patience of the clients.
    pub(super) fn measure(
        self: &Arc<Self>,
        group: &Group,
        backend: BackendIndex,
        profile: RequestProfile,
        micros: u64,
    ) -> Option<AbandonedWait> {
        // A class whose clients leave early is never late, but may be what fills the backends.
        let watched = ClassSet::from_bits(self.watched.load(Relaxed));
        let is_suspect = !watched.is_empty() && group.has_auto_limit();
        if !is_suspect && !watched.contains(profile.class) {
            return None;
        }
        let sample = ResponseWait::new(group, backend, profile, micros);
        let state = self.state.lock();
        if self.measured.load(Relaxed) >= MEASURED_MAX || !state.awaits_response(&sample) {
            return None;
        }
        self.measured.fetch_add(1, Relaxed);
        Some(AbandonedWait {
            limit: Arc::clone(self),
            sample,
            // Under a fixed limit, others may need its connection.
            is_patient: group.has_auto_limit() && !group.queue().fairness.is_limited(),
        })
    }

    /// Lets time pass, changes the state, and publishes the result.
    #[cold]
    fn change<R>(&self, now_micros: u64, change: impl FnOnce(&mut LimitState) -> R) -> R {
        let mut state = self.state.lock();
        let has_ended = state.advance(Duration::from_micros(now_micros));
        // Once a flood has a cap, its victims become quick. That does not mean they have a cache.
        if self.queue.has_flood_caps()
            && let Some(active) = state.active_mut()
        {
            active.forget_bypassing();
        }
        let result = change(&mut state);
        let limited = state
            .active()
            .map(ActiveLimit::routed_classes)
            .unwrap_or_default();
        for (copy, classes) in [(&self.limited, limited), (&self.watched, state.watched())] {
            // Reading first keeps the cache line with the workers while nothing changes.
            if copy.load(Relaxed) != classes.to_bits() {
                copy.store(classes.to_bits(), Relaxed);
            }
        }
        if let Some((active, floods)) = state.active().zip(self.floods.get()) {
            floods.note_limit(active.phase());
        }
        if has_ended {
            self.queue.open();
        }
        result
    }
}

impl LimitStatus {
    #[must_use]
    pub fn applies_to(self, class: UrlClass) -> bool {
        ClassSet::from_bits(self.classes).contains(class)
    }

    /// Returns the size of the limit, if requests may have to wait for it.
    #[must_use]
    pub fn enforced_size(self) -> Option<u32> {
        matches!(self.phase, LimitPhase::Draining | LimitPhase::Limiting).then_some(self.size)
    }
}

impl ResponseWait {
    fn new(
        group: &Group,
        backend: BackendIndex,
        profile: RequestProfile,
        micros: u64,
    ) -> ResponseWait {
        ResponseWait {
            backend: group.backends()[backend.index()].slot,
            has_affinity: has_affinity(group),
            class: profile.class,
            client: profile.client,
            took: Duration::from_micros(micros),
            has_response: true,
            is_reliable: group.history().is_prompt(profile.class),
            usual: group.history().usual_time(profile.class),
        }
    }

    fn is_late(&self) -> bool {
        self.usual
            .is_some_and(|usual| self.took > late_after(usual))
    }

    /// Returns the backend whose evidence it is, or `None` for the whole group.
    fn scope(&self) -> Option<BackendSlot> {
        self.has_affinity.then_some(self.backend)
    }
}

impl LimitSlot {
    /// Returns how long the response is worth waiting for after the client has left.
    pub(super) fn wait_max(&self) -> Option<Duration> {
        self.is_behind_backlog.then_some(DRAIN_MAX)
    }

    pub(super) fn is_at(&self, backend: BackendSlot) -> bool {
        self.request
            .is_some_and(|request| request.backend == backend)
    }

    /// Records the head of a response that has needed a worker, and returns the slot.
    pub(super) fn responded(mut self, micros: u64, now_micros: u64) {
        self.end(now_micros, |active, request, now| {
            active.record_response(request, Duration::from_micros(micros), now);
        });
    }

    fn end(&mut self, now_micros: u64, end: impl FnOnce(&mut ActiveLimit, SentRequest, Duration)) {
        let Some(request) = self.request.take() else {
            return;
        };
        let room = self.limit.change(now_micros, |state| {
            let now = state.now();
            let active = state.active_mut()?;
            end(active, request, now);
            Some(active.room(request.backend, now))
        });
        if let Some(room @ 1..) = room {
            self.limit
                .queue
                .release_many_at(FreedCapacity::Request, room as u32, request.backend);
        }
    }
}

impl Drop for LimitSlot {
    fn drop(&mut self) {
        // The time of the latest event will do.
        let now = self.limit.state.lock().now();
        self.end(now.as_micros() as u64, ActiveLimit::withdraw);
    }
}

impl AbandonedWait {
    /// Returns how long the response is worth waiting for: as long as a limit would drain.
    pub(super) fn wait_max(&self) -> Option<Duration> {
        self.is_patient.then_some(DRAIN_MAX)
    }

    pub(super) fn responded(mut self, micros: u64, now_micros: u64) {
        self.sample.took = Duration::from_micros(micros);
        self.limit
            .change(now_micros, |state| state.record(&self.sample));
    }
}

impl Drop for AbandonedWait {
    fn drop(&mut self) {
        self.limit.measured.fetch_sub(1, Relaxed);
    }
}

/// Reports whether a response has passed through the queue of its backend. Even one that is
/// overloaded can serve a cache hit or fail a request at once.
pub(super) fn needed_worker(group: &Group, class: UrlClass, is_served: bool, micros: u64) -> bool {
    (is_served || micros > LATE_MIN.as_micros() as u64)
        && !group.history().is_cache_hit(class, micros)
}

fn has_affinity(group: &Group) -> bool {
    group.sessions().are_kept() || group.needs_key() || group.is_failover()
}

impl Group {
    /// Reports whether it has `requests_max = "auto"`.
    #[inline]
    #[must_use]
    pub fn has_auto_limit(&self) -> bool {
        self.config().requests_max == Some(RequestsMax::Auto)
    }

    /// Returns the classes to which the adaptive limit applies now.
    #[inline]
    pub(crate) fn throttled_classes(&self) -> ClassSet {
        let classes = self.auto_limit().limited_classes();
        if unlikely(!classes.is_empty()) && self.has_auto_limit() {
            classes
        } else {
            ClassSet::default()
        }
    }

    /// Reports whether the adaptive limit applies to a request. A relayed connection has a
    /// profile only if it begins with a login.
    #[inline]
    #[must_use]
    pub fn throttles(&self, profile: Option<RequestProfile>) -> bool {
        profile.is_some_and(|profile| self.throttled_classes().contains(profile.class))
    }

    /// Returns how many requests may wait beside one with this `profile`.
    #[must_use]
    pub fn queue_length_max(&self, profile: Option<RequestProfile>) -> u32 {
        if self.waits_patiently(profile) {
            u32::MAX
        } else {
            self.queue().limits.length_max
        }
    }

    /// Reports whether a request may wait in the queue as it could in a backend: beside any number
    /// of others, and until its response timeout. So the adaptive limit alone rejects no request.
    #[must_use]
    pub fn waits_patiently(&self, profile: Option<RequestProfile>) -> bool {
        (self.throttles(profile) || profile.is_some() && self.queue().waiting.has_flood_caps())
            && !self.queue().fairness.is_limited()
            && self.queue().limits.has_default_bounds()
    }
}
