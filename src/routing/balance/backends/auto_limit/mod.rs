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
mod class_times;
mod classes;
mod detector;
mod peers;
mod proof;
mod starvation;
mod state;
#[cfg(test)]
mod tests;
mod traffic;
mod window;
mod windows;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use weir_base::cold::unlikely;
use weir_base::id::{BackendIndex, BackendSlot};
use weir_base::key_load::DemandReport;
use weir_config::RequestsMax;
use weir_state::LimitPhase;

use self::active::{ActiveLimit, DRAIN_MAX, IDLE_MAX};
use self::detector::Evidence;
pub(super) use self::detector::PAGE_MAX;
pub use self::peers::{LimitNeed, LimitReport};
use self::state::{Conclusion, LimitState, SlotEnd};
use self::traffic::TrafficSample;
use self::window::SentRequest;
pub(super) use self::windows::SMALL_SIZE;
use super::attempt::AbandonedWork;
use super::availability::ClientMark;
use super::judgement::{ClassSet, GroupHistory, LATE_MIN, RequestProfile, UrlClass, late_after};
use super::policy::NoPick;
use super::queue::caps::BackendPressure;
use super::queue::claim::Claim;
use super::queue::{FreedCapacity, WaitQueue};
use crate::table::Group;

/// After a prompt response, late ones are ignored for this long, so that the slow tail of a busy
/// group takes the lock only a few times a second.
const CALM_MICROS: u64 = 100_000;

/// A request may be a long poll if it takes this long, and the times of its class vary widely.
const POLL_MIN: Duration = Duration::from_secs(1);

/// The same for a class with steady times.
const STEADY_POLL_MIN: Duration = AbandonedWork::HELD_MAX;

/// The most abandoned requests whose responses are awaited only to measure them.
const MEASURED_MAX: u32 = 128;

/// The adaptive limit of one group; outlives every table.
pub struct AutoLimit {
    queue: WaitQueue,
    /// Copies of what `state` implies: the classes that wait for the limit, and those whose prompt
    /// responses are evidence.
    limited: AtomicU64,
    watched: AtomicU64,
    /// Another copy: true while other nodes leave only small windows to this one.
    is_crowded: AtomicBool,
    /// The second of the last change, if it has left a late page or an active limit; otherwise 0.
    behind_second: AtomicU64,
    /// The abandoned requests that count against [`MEASURED_MAX`].
    measured: AtomicU32,
    /// When prompt responses last ended all evidence.
    calm_micros: AtomicU64,
    state: Mutex<LimitState>,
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
    end: WaitOutcome,
    usual: Option<Duration>,
    /// True if working backends respond promptly to nearly all requests of its class.
    is_reliable: bool,
    /// True if most clients of its class have been served over the last minutes.
    is_mostly_served: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WaitOutcome {
    Served,
    /// The client or a timeout has ended the wait.
    Left,
    /// The response has come after that.
    Wasted,
}

/// The slot of one request in the window of its backend; returned on drop.
pub(super) struct LimitSlot {
    limit: Arc<AutoLimit>,
    /// `None` once it was returned.
    request: Option<SentRequest>,
    claim: Claim,
    /// When the backend got the whole request, if its client has left since.
    uploaded_micros: Option<u64>,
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
            is_crowded: AtomicBool::new(false),
            behind_second: AtomicU64::new(0),
            measured: AtomicU32::new(0),
            calm_micros: AtomicU64::new(0),
            state: Mutex::default(),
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
            is_starved: false,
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

    /// Returns the report of this second for the other nodes of a cluster, if there is one.
    #[must_use]
    pub fn report(&self, now_micros: u64) -> Option<LimitReport> {
        if !self.is_active() && self.watched.load(Relaxed) == 0 {
            return None;
        }
        self.change(now_micros, LimitState::report)
    }

    /// Records the report of another node. While that needs the limit, two late requests start it
    /// here, and a proved one stays in force.
    pub fn receive(&self, report: LimitReport, now_micros: u64) {
        if self.change(now_micros, |state| state.receive(report)) {
            self.queue.open();
        }
    }

    /// Reports whether it applies to any request.
    #[must_use]
    pub fn is_active(&self) -> bool {
        !self.limited_classes().is_empty()
    }

    /// Returns the requests that the other nodes do not know yet. They need those to find the
    /// causes of the overload. `history` is that of the group.
    #[must_use]
    pub fn report_demand(&self, history: &GroupHistory) -> Vec<DemandReport> {
        if !self.is_active() {
            return Vec::new();
        }
        self.queue.with_demand(|table| table.take_reports(history))
    }

    /// Adds the requests of another node to those of this one, while the limit is active.
    pub fn receive_demand(
        &self,
        reports: &[DemandReport],
        history: &GroupHistory,
        now_micros: u64,
    ) {
        if self.is_active() {
            self.change(now_micros, LimitState::note_follower);
            self.queue
                .with_demand(|table| table.add_reports(reports, history, now_micros));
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

    /// Lets time pass while requests wait: probes become due, and deadlines pass. Returns the
    /// state of the backends, if the limit uses caps now.
    pub(super) fn run_timers(&self, now_micros: u64) -> Option<BackendPressure> {
        if !self.is_active() {
            return None;
        }
        let is_awaited = self
            .queue
            .has_any_subqueue(|subqueue| subqueue.is_throttled);
        let restraint = self.queue.restraint();
        let congestion = self.queue.congestion(now_micros);
        // Requests that wait for a cap show nothing about the windows. A flood that leaves at once
        // lets the queue run empty now and then.
        let has_caps = self.queue.has_caps();
        let is_congested = !has_caps
            && congestion.is_some_and(|queue| queue.lasted >= IDLE_MAX || queue.is_newest_first);
        let traffic = TrafficSample {
            level: self.queue.traffic(),
            has_causes: self.queue.has_causes(),
            has_queue: congestion.is_some() || is_awaited && has_caps,
            abandoned: self.measured.load(Relaxed),
        };
        self.change(now_micros, |state| {
            let (now, loss) = (state.now(), state.loss());
            let active = state.active_mut()?;
            active.note_traffic(traffic, now);
            if let Some(restraint) = restraint {
                active.note_restraint(restraint, now);
            }
            if is_awaited {
                active.note_waiting(is_congested, now);
                // A quick request may be admitted to a window that has no room for others.
                let room = active.total_room(now).max(1);
                self.queue.release_many(FreedCapacity::Request, room as u32);
            }
            active.pressure(loss, now)
        })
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

    /// Reports whether a page is late or the limit is active. Evidence expires only at the next
    /// change, which may never come, so this has its own expiry.
    pub(super) fn may_be_behind(&self, now_micros: u64) -> bool {
        let second = self.behind_second.load(Relaxed);
        second > 0 && second.abs_diff(now_micros / 1_000_000) < DRAIN_MAX.as_secs()
    }

    #[inline]
    pub(super) fn is_crowded(&self) -> bool {
        self.is_crowded.load(Relaxed)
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
        claim: Claim,
    ) -> Option<LimitSlot> {
        if !self.limited_classes().contains(class) {
            return None;
        }
        let mut state = self.state.lock();
        let now = state.now();
        let active = state.active_mut()?;
        Some(LimitSlot {
            request: Some(active.send(backend, class, now)?),
            limit: Arc::clone(self),
            claim,
            uploaded_micros: None,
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
        self.note_poll(&sample, group, now_micros);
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
        let mut sample = ResponseWait {
            end: WaitOutcome::Left,
            ..ResponseWait::new(group, backend, profile, micros)
        };
        // The usual time follows a delay that grows slowly, until no client would leave late.
        if ClassSet::from_bits(self.watched.load(Relaxed)).contains(sample.class) {
            sample.usual = self.state.lock().usual_time(&sample);
        }
        self.note_poll(&sample, group, now_micros);
        if sample.is_late() {
            self.record(&sample, group, now_micros);
        } else if self.is_crowded() {
            self.change(now_micros, |state| {
                if let Some(active) = state.active_mut() {
                    active.note_early_departure(sample.class);
                }
            });
        }
    }

    /// Learns how many long polls are usual, as long as no quick class is late.
    fn note_poll(&self, sample: &ResponseWait, group: &Group, now_micros: u64) {
        let least = if sample.is_reliable {
            STEADY_POLL_MIN
        } else {
            POLL_MIN
        };
        if sample.took < least || !group.has_auto_limit() || self.is_active() {
            return;
        }
        let is_quick = |class| {
            let usual = group.history().usual_time(class);
            group.history().is_prompt(class) && usual.is_some_and(|usual| usual < STEADY_POLL_MIN)
        };
        let watched = ClassSet::from_bits(self.watched.load(Relaxed));
        if !watched.with(sample.class).iter().any(is_quick) {
            self.queue
                .record_poll(sample.class, sample.took, now_micros);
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
        if self.measured.load(Relaxed) >= MEASURED_MAX
            || !state.awaits_response(&sample, group.has_auto_limit())
        {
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
        let is_crowded = state.active().is_some_and(ActiveLimit::is_crowded);
        if self.is_crowded() != is_crowded {
            self.is_crowded.store(is_crowded, Relaxed);
        }
        let second = if state.may_be_behind() {
            state.now().as_secs()
        } else {
            0
        };
        if self.behind_second.load(Relaxed) != second {
            self.behind_second.store(second, Relaxed);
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
            end: WaitOutcome::Served,
            is_reliable: group.history().is_prompt(profile.class),
            is_mostly_served: group.history().is_mostly_served(profile.class),
            usual: group.history().usual_time(profile.class),
        }
    }

    fn has_response(&self) -> bool {
        self.end != WaitOutcome::Left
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
        self.request?.is_behind_backlog.then_some(DRAIN_MAX)
    }

    pub(super) fn is_at(&self, backend: BackendSlot) -> bool {
        self.request
            .is_some_and(|request| request.backend == backend)
    }

    /// Records that the client has left, and that the backend got its request at this time.
    pub(super) fn abandoned(mut self, uploaded_micros: u64) -> LimitSlot {
        self.uploaded_micros = Some(uploaded_micros);
        self
    }

    /// Records the head of a response that has needed a worker, and returns the slot.
    pub(super) fn responded(mut self, micros: u64, now_micros: u64) {
        self.end(Some(Duration::from_micros(micros)), now_micros);
    }

    fn end(&mut self, took: Option<Duration>, now_micros: u64) {
        let Some(request) = self.request.take() else {
            return;
        };
        let has_client = self.uploaded_micros.is_none();
        let ended = self.limit.change(now_micros, |state| {
            state.end_request(request, took, has_client)
        });
        let Some(SlotEnd { room, mut work }) = ended else {
            return;
        };
        // Time that a slow upload or a failed connection has taken is no work.
        let since_upload = |time| Duration::from_micros(now_micros.saturating_sub(time));
        let awaited = took.or(self.uploaded_micros.map(since_upload));
        work.overtaken = work.overtaken.min(awaited.unwrap_or_default());
        let queue = &self.limit.queue;
        // A cache hit has needed no worker.
        if work.has_response || work.took > LATE_MIN {
            queue.with_demand(|table| table.record(&self.claim, work, now_micros));
        }
        match room {
            Some(0) => {}
            Some(room) => {
                queue.release_many_at(FreedCapacity::Request, room as u32, request.backend)
            }
            None => queue.open(),
        }
    }
}

impl Drop for LimitSlot {
    fn drop(&mut self) {
        // The time of the latest event will do.
        let now = self.limit.state.lock().now();
        self.end(None, now.as_micros() as u64);
    }
}

impl AbandonedWait {
    /// Returns how long the response is worth waiting for: as long as a limit would drain.
    pub(super) fn wait_max(&self) -> Option<Duration> {
        self.is_patient.then_some(DRAIN_MAX)
    }

    pub(super) fn responded(mut self, micros: u64, now_micros: u64) {
        self.sample.took = Duration::from_micros(micros);
        self.sample.end = WaitOutcome::Wasted;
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

    /// Reports whether a request may wait in the queue as it could in a backend: beside any number
    /// of others, and until its response timeout. So the adaptive limit alone rejects no request.
    #[must_use]
    pub fn waits_patiently(&self, profile: Option<RequestProfile>) -> bool {
        self.throttles(profile)
            && !self.queue().fairness.is_limited()
            && self.queue().limits.has_default_bounds()
    }
}
