//! The adaptive concurrency limit of a group with `requests_max = "auto"`.
//!
//! When the pages of a group are late and lose clients, a [`drain`] holds requests back until the
//! backends have caught up. Each client and URL class then gets a cap, and these [`caps`] grow for
//! as long as the [`witnesses`] stay prompt. The queue enforces them. README.md has the decisions.
//!
//! Without the key, a group only [`watch`]es its responses for the status.

mod cap;
mod caps;
mod controller;
mod counts;
mod demand;
mod detector;
mod drain;
mod growth;
mod harm;
mod peers;
mod requests;
mod rise;
mod saturation;
mod slowdowns;
mod sources;
mod startup;
mod state;
#[cfg(test)]
mod tests;
mod traffic;
mod usual;
mod watch;
mod witnesses;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use weir_config::RequestsMax;
use weir_state::LimitPhase;

pub use self::controller::LimitController;
pub(super) use self::controller::LimitSample;
pub use self::state::HandedLimit;
pub(super) use self::watch::{AbandonedWait, ResponseWatch};
use super::judgement::{LATE_MIN, RequestProfile, UrlClass};
use super::queue::WaitQueue;
use crate::table::Group;

/// The adaptive limit of one group; outlives every table.
pub struct AutoLimit {
    queue: WaitQueue,
    watch: Arc<ResponseWatch>,
    /// Allocated at its first use, because most groups do not have the key.
    controller: OnceLock<Arc<LimitController>>,
}

/// The state of a group whose backends do not keep up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitStatus {
    pub phase: LimitPhase,
    /// The sum of the caps for which requests wait, on all nodes; 0 without a limit.
    pub size: u32,
    /// The usual response time of the URLs that are late.
    pub usual: Duration,
    /// How much longer their responses took; zero if another process has found the limit.
    pub delay: Duration,
    /// How long the clients waited before they gave up, if they still do.
    pub patience: Option<Duration>,
}

impl AutoLimit {
    /// Creates a limit that is not in force. Requests will wait for it in `queue`.
    #[must_use]
    pub fn new(queue: &WaitQueue) -> AutoLimit {
        AutoLimit {
            queue: queue.clone(),
            watch: Arc::default(),
            controller: OnceLock::new(),
        }
    }

    /// Returns the state of the group at this time; `None` while its backends keep up.
    #[must_use]
    pub fn status(&self, now_micros: u64) -> Option<LimitStatus> {
        let evidence = self.watch.growing_queue(now_micros);
        let patience = evidence.map(|evidence| evidence.patience);
        let controller = self.controller.get();
        if let Some(status) = controller.and_then(|controller| controller.status(now_micros)) {
            return Some(LimitStatus { patience, ..status });
        }
        evidence.map(|evidence| LimitStatus {
            phase: LimitPhase::Behind,
            size: 0,
            usual: evidence.usual,
            delay: evidence.delay,
            patience,
        })
    }

    #[must_use]
    pub fn controller(&self) -> &Arc<LimitController> {
        self.controller
            .get_or_init(|| Arc::new(LimitController::new(&self.queue)))
    }

    /// Ends all caps, because the newest table has the group without the key.
    pub fn turn_off(&self) {
        if let Some(controller) = self.controller.get() {
            controller.turn_off();
        }
    }

    #[inline]
    pub(super) fn watch(&self) -> &Arc<ResponseWatch> {
        &self.watch
    }

    /// Lets time pass while requests wait.
    pub(super) fn run_timers(&self, now_micros: u64) {
        if let Some(controller) = self.controller.get() {
            controller.run_timers(now_micros);
        }
    }
}

impl LimitStatus {
    /// Returns the size of the limit, if requests may have to wait for it.
    #[must_use]
    pub fn enforced_size(self) -> Option<u32> {
        (self.phase != LimitPhase::Behind).then_some(self.size)
    }
}

/// Reports whether a response has passed through the queue of its backend. Even one that is
/// overloaded can serve a cache hit or fail a request at once.
pub(super) fn needed_worker(group: &Group, class: UrlClass, is_served: bool, micros: u64) -> bool {
    (is_served || micros > LATE_MIN.as_micros() as u64)
        && !group.history().is_cache_hit(class, micros)
}

/// Reports whether one backend of a group can have a long queue while another is idle.
fn has_affinity(group: &Group) -> bool {
    group.backends().len() > 1
        && (group.sessions().are_kept() || group.needs_key() || group.is_failover())
}

impl Group {
    /// Reports whether it has `requests_max = "auto"`.
    #[inline]
    #[must_use]
    pub fn has_auto_limit(&self) -> bool {
        self.config().requests_max == Some(RequestsMax::Auto)
    }

    /// Reports whether a request may have to wait for the adaptive limit. A relayed connection has
    /// a profile only if it begins with a login.
    #[inline]
    #[must_use]
    pub fn throttles(&self, profile: Option<RequestProfile>) -> bool {
        profile.is_some() && self.queue().waiting.has_adaptive_caps()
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
        self.throttles(profile)
            && !self.queue().fairness.is_limited()
            && self.queue().limits.has_default_bounds()
    }
}
