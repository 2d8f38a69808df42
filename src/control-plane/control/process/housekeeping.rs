//! Periodic work of the control thread for the whole process: measures how many file descriptors
//! and how much memory are left, so that no worker has to, and returns free memory to the system.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weir_runtime::process::memory;
use weir_runtime::process::resource_usage::ResourceSampler;
use weir_runtime::task::spawn_blocking;
use weir_telemetry::stats::WorkerStats;

use crate::handle::Handle;
use crate::tables::planning::TablePlanner;

/// Interval between two measurements.
const READ_EVERY: Duration = Duration::from_secs(1);

/// Time from a change until the memory that it freed is returned to the system. Further changes in
/// this time do not extend it.
const TRIM_AFTER: Duration = Duration::from_secs(5);

/// Interval at which the addresses of the machine are read.
const ADDRESSES_EVERY: Duration = Duration::from_secs(10);

/// Periodic tasks and when they are due.
pub(crate) struct Housekeeping {
    workers: Vec<Arc<WorkerStats>>,
    gauges: Arc<ResourceSampler>,
    read_at: Instant,
    trim_at: Option<Instant>,
    /// Number of times that workers have freed the memory of many connections or buffers, as of the
    /// last reading.
    released: u64,
    addresses_at: Instant,
}

impl Housekeeping {
    pub(crate) fn new(
        workers: Vec<Arc<WorkerStats>>,
        gauges: Arc<ResourceSampler>,
    ) -> Housekeeping {
        Housekeeping {
            workers,
            gauges,
            read_at: Instant::now(),
            trim_at: None,
            released: 0,
            addresses_at: Instant::now() + ADDRESSES_EVERY,
        }
    }

    /// Reads the addresses of the machine and of its neighbours if that is due. Returns whether the
    /// current table lacks one of them.
    pub(crate) fn notice_new_address(&mut self, plans: &mut TablePlanner, now: Instant) -> bool {
        if now < self.addresses_at {
            return false;
        }
        self.addresses_at = now + ADDRESSES_EVERY;
        plans.has_new_address()
    }

    /// Returns the number of loop iterations of each worker so far.
    pub(crate) fn turns(&self) -> impl Iterator<Item = u64> {
        self.workers.iter().map(|worker| worker.turns.read())
    }

    /// Schedules a trim, because a large amount of memory may have been freed.
    pub(crate) fn trim_soon(&mut self, now: Instant) {
        self.trim_at.get_or_insert(now + TRIM_AFTER);
    }

    /// Tells the workers what to respond at `monitor_path`.
    pub(crate) fn publish_readiness(&self, handle: &Handle) {
        let not_ready = handle.not_ready().is_some();
        for worker in &self.workers {
            worker.not_ready.set(not_ready.into());
        }
    }

    pub(crate) fn run_due(&mut self, handle: &Handle, now: Instant) {
        if now >= self.read_at {
            self.read_at = now + READ_EVERY;
            self.gauges.read();
            self.publish_readiness(handle);
        }
        let released = self
            .workers
            .iter()
            .map(|worker| worker.released.read())
            .sum();
        let is_left = std::mem::replace(&mut self.released, released) != released;
        if is_left
            || self
                .workers
                .iter()
                .any(|worker| worker.overload.is_short_of_memory())
        {
            self.trim_soon(now);
        }
        if self.trim_at.is_some_and(|at| now >= at) {
            self.trim_at = None;
            spawn_blocking(memory::trim);
        }
    }
}
