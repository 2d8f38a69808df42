//! Shares the [state](super::state) of an adaptive limit between the workers of a node, and passes
//! its caps to the queue. Only a sample of the requests takes the lock.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use weir_base::key_load::LimitReport;
use weir_state::LimitPhase;

use super::drain::DRAIN_MAX;
use super::requests::FlowId;
use super::state::{GroupTraits, HandedLimit, KnownClass, LimitState};
use super::{LimitStatus, has_affinity};
use crate::backends::judgement::{CLASSES, ClassSet, GroupHistory, UrlClass};
use crate::backends::queue::WaitQueue;
use crate::backends::queue::claim::{Claim, KeyIndex};
use crate::table::Group;

/// About this many requests of each URL class are counted in a second.
const SAMPLE_RATE: f32 = 200.0;

/// The weights of the samples are worked out again at least this often.
const WEIGHT_MICROS_MAX: u64 = 1_000_000;

/// While there is trouble, the response to an abandoned request is awaited for this long, because
/// it shows when the backlog has gone. That is a little longer than the longest drain.
const ABANDONED_WAIT: Duration = Duration::from_secs(DRAIN_MAX as u64 + 30);

/// The adaptive limit of a group that has the key.
pub struct LimitController {
    queue: WaitQueue,
    /// How many requests of each class one sample stands for, and when that was worked out.
    weights: [AtomicU32; CLASSES],
    weighed_micros: AtomicU64,
    state: Mutex<LimitState>,
    logged: Mutex<LoggedLimit>,
    /// The name of the group at its first request, for the log, and its URL classes.
    group: OnceLock<(Arc<str>, GroupHistory)>,
}

/// What the log says so far.
#[derive(Default)]
struct LoggedLimit {
    is_active: bool,
    floods: BTreeMap<KeyIndex, String>,
}

/// A request that counts for its client and its URL class until this is dropped.
pub(in crate::backends) struct LimitSample {
    controller: Arc<LimitController>,
    number: u64,
    /// True while the backend waits for the client.
    is_paused: bool,
    /// True if the client has left, and the response is still worth waiting for.
    is_awaited: bool,
}

impl LimitController {
    pub(super) fn new(queue: &WaitQueue) -> LimitController {
        LimitController {
            queue: queue.clone(),
            weights: [const { AtomicU32::new(1) }; _],
            weighed_micros: AtomicU64::new(0),
            state: Mutex::default(),
            logged: Mutex::default(),
            group: OnceLock::new(),
        }
    }

    /// Returns the clients and URL classes that need far more than usual, and whose requests have
    /// lately waited. Each has a name that is safe to show, once it has waited on this node.
    #[must_use]
    pub fn floods(&self) -> Vec<Option<String>> {
        let state = self.state.lock();
        state
            .floods()
            .map(|key| self.queue.capped_name(key))
            .collect()
    }

    /// Returns the mean number of requests in flight that a cap permits to the client of a `claim`
    /// or to a `class`, if either has one.
    #[must_use]
    pub fn cap(&self, claim: &Claim, class: UrlClass) -> Option<f32> {
        let state = self.state.lock();
        let own = state
            .caps()
            .filter(|(key, _)| [claim.key(), class.into()].contains(key));
        own.map(|(_, cap)| cap.size()).reduce(f32::min)
    }

    /// Reports whether any node sees trouble, so that all must exchange reports.
    #[must_use]
    pub fn must_report(&self, now_micros: u64) -> bool {
        self.change(now_micros, |state| state.must_report())
    }

    /// Returns what this `node` must tell the others once a second.
    #[must_use]
    pub fn take_report(&self, node: u64) -> LimitReport {
        self.state.lock().take_report(node)
    }

    /// Adds the requests of another node to those of this one.
    pub fn receive(&self, report: LimitReport, now_micros: u64) {
        self.change(now_micros, |state| state.receive(report));
    }

    #[must_use]
    pub fn hand_over(&self, now_micros: u64) -> HandedLimit {
        self.change(now_micros, |state| state.hand_over())
    }

    /// Continues with the usual traffic and the caps of a previous process.
    pub fn take_over(&self, handed: &HandedLimit, now_micros: u64) {
        self.change(now_micros, |state| {
            state.take_over(handed);
            self.publish_caps(state);
        });
    }

    pub(super) fn status(&self, now_micros: u64) -> Option<LimitStatus> {
        self.change(now_micros, |state| state.status())
    }

    pub(super) fn run_timers(&self, now_micros: u64) {
        if self.queue.has_adaptive_caps() {
            self.change(now_micros, |_| ());
        }
    }

    /// Counts a request that is being sent, if it is part of the sample.
    pub(in crate::backends) fn observe(
        self: &Arc<Self>,
        group: &Group,
        claim: &Claim,
        now_micros: u64,
    ) -> Option<LimitSample> {
        let class = claim.url().class()?;
        self.group
            .get_or_init(|| (Arc::clone(group.shared_name()), group.history().clone()));
        // After a burst, the next sample could otherwise take minutes.
        if self.weighed_micros.load(Relaxed).abs_diff(now_micros) > WEIGHT_MICROS_MAX {
            self.change(now_micros, |_| ());
        }
        let weight = self.weights[class.index()].load(Relaxed) as f32;
        let client = claim.key().to_bits();
        if random_share(now_micros ^ u64::from(client)) * weight > 1.0 {
            return None;
        }
        let history = group.history();
        let flow = FlowId {
            url: history.url_id(class),
            client: Some(client),
        };
        let known = KnownClass {
            class,
            time: history.usual_time(class).map(|time| time.as_secs_f32()),
            rate: history.usual_rate(class, now_micros),
            is_prompt: history.is_prompt(class),
            group: GroupTraits {
                has_affinity: has_affinity(group),
                has_fixed_limit: group.queue().fairness.is_limited(),
            },
        };
        Some(LimitSample {
            number: self.change(now_micros, |state| state.send(flow, known, weight)),
            controller: Arc::clone(self),
            is_paused: false,
            is_awaited: false,
        })
    }

    pub(super) fn turn_off(&self) {
        let mut state = self.state.lock();
        state.turn_off();
        self.publish_caps(&state);
    }

    /// Lets time pass, publishes what follows from that, and changes the state.
    fn change<R>(&self, now_micros: u64, change: impl FnOnce(&mut LimitState) -> R) -> R {
        let mut state = self.state.lock();
        if state.advance(now_micros as f64 / 1e6) {
            let waiting = self.queue.take_adaptive_waits();
            if let Some((_, history)) = self.group.get() {
                state.identify(&waiting, |class| history.url_id(class));
            }
            state.cap_clients(&self.queue.dominant_clients());
            state.review(&waiting);
            self.publish_caps(&state);
            self.weighed_micros.store(now_micros, Relaxed);
            let rates = state.rates();
            for class in ClassSet::ALL.iter() {
                let weight = rates.get(&class).map_or(0.0, |rate| rate / SAMPLE_RATE);
                self.weights[class.index()].store((weight as u32).max(1), Relaxed);
            }
        }
        change(&mut state)
    }

    fn publish_caps(&self, state: &LimitState) {
        let slots = state.slots(|key| self.queue.in_flight(key));
        self.queue.set_adaptive_caps(slots);
        if let Some((group, _)) = self.group.get() {
            self.log_changes(group, state);
        }
    }

    fn log_changes(&self, group: &str, state: &LimitState) {
        let mut logged = self.logged.lock();
        if let Some(status) = state.status()
            && !logged.is_active
        {
            logged.is_active = true;
            let cause = match (status.phase, status.delay.as_millis()) {
                (LimitPhase::Limiting, 0) => "was falling behind".to_owned(),
                (_, delay) => format!("is falling behind by {delay} ms"),
            };
            tracing::warn!(
                "group {group} {cause}: the adaptive limit has started; to turn it off, remove \
                 requests_max = \"auto\""
            );
        }
        for key in state.floods() {
            if !logged.floods.contains_key(&key)
                && let Some(source) = self.queue.capped_name(key)
            {
                tracing::warn!("group {group} holds back {source}, which may be a flood");
                logged.floods.insert(key, source);
            }
        }
        let has_ended = |key: &KeyIndex, _: &mut String| state.caps().all(|(own, _)| own != *key);
        for (_, source) in logged.floods.extract_if(.., has_ended) {
            tracing::info!("group {group} no longer holds back {source}");
        }
        if logged.is_active && !self.queue.has_adaptive_caps() {
            logged.is_active = false;
            tracing::info!(
                "group {group} no longer holds requests back: the adaptive limit has ended"
            );
        }
    }
}

impl LimitSample {
    /// Records that the backend waits for the client, so the request cannot become late.
    pub(in crate::backends) fn pause(&mut self) {
        if !std::mem::replace(&mut self.is_paused, true) {
            self.controller.state.lock().set_awaited(self.number, false);
        }
    }

    /// Records that the client waits for the backend again, if it has paused.
    pub(in crate::backends) fn resume(&mut self, now_micros: u64) {
        if std::mem::take(&mut self.is_paused) {
            self.controller
                .change(now_micros, |state| state.set_awaited(self.number, true));
        }
    }

    /// Records that the client has left, while the backend may work on.
    pub(in crate::backends) fn abandon(&mut self, now_micros: u64) {
        self.is_awaited = self
            .controller
            .change(now_micros, |state| state.abandon(self.number));
    }

    /// Returns how long the response is worth waiting for after the client has left.
    pub(in crate::backends) fn wait_max(&self) -> Option<Duration> {
        self.is_awaited.then_some(ABANDONED_WAIT)
    }

    /// Records the head of a response that took `micros`, and has needed a worker.
    pub(in crate::backends) fn responded(self, micros: u64, now_micros: u64) {
        self.controller.change(now_micros, |state| {
            state.end(self.number, Some(micros as f32 / 1e6));
        });
    }
}

impl Drop for LimitSample {
    fn drop(&mut self) {
        // The time of the latest event will do.
        self.controller.state.lock().end(self.number, None);
    }
}

/// Returns a number from 0 to 1. Fibonacci hashing makes a time random enough.
fn random_share(micros: u64) -> f32 {
    (micros.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as f32 / (1 << 24) as f32
}
