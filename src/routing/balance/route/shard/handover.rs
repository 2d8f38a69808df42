//! Handover: a shard rule whose keys changed owners recently.
//!
//! During the handover window, which ends at the same time on every node, a request whose key has a
//! new owner goes to that owner, or to the previous one if the new one cannot take it.
//! [`super::chain`] finds the previous owner. Rules with an open window place each key twice; other
//! rules cost nothing extra.

use std::time::Duration;

use weir_base::id::WorkerId;
use weir_telemetry::stats::{HandoverStats, PerWorker};

use super::ShardRule;

/// The handover window of a rule.
pub struct Handover {
    /// The start of the window, since 1970.
    pub began: Duration,
    /// The end of the window, since 1970.
    pub until: Duration,
    /// The rule before the change.
    pub before: Box<ShardRule>,
    /// Counters by worker.
    pub stats: PerWorker<HandoverStats>,
}

impl std::fmt::Debug for Handover {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut shown = f.debug_struct("Handover");
        shown.field("began", &self.began);
        shown.field("until", &self.until);
        shown.field("before", &self.before).finish_non_exhaustive()
    }
}

impl ShardRule {
    /// Counts a request whose key has a new owner.
    pub fn count_moved(&self, worker: WorkerId) {
        if let Some(handover) = &self.handover {
            handover.stats.for_worker(worker).moved.inc();
        }
    }

    /// Counts a request that went to the previous owner of its key, because the new one could not
    /// take it.
    pub fn count_previous(&self, worker: WorkerId) {
        if let Some(handover) = &self.handover {
            handover.stats.for_worker(worker).previous.inc();
        }
    }
}
