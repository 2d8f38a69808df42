//! The health tracker behind its lock, together with its clock.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;
use weir_health::Moment;
use weir_health::tracker::HealthTracker;
use weir_health::tracker::shared_checks::CheckExchange;
use weir_runtime::clock::unix_time;
use weir_telemetry::stats::ControlStats;

use crate::cluster::CheckSharing;

/// The tracker that the health thread and the control thread share. Its lock is never held across
/// an await.
pub(super) struct SharedTracker {
    tracker: Mutex<HealthTracker>,
    /// The instant from which [`Moment`]s are counted.
    started: Instant,
    stats: Arc<ControlStats>,
}

impl SharedTracker {
    /// Creates a tracker without backends. Its clock continues the one with this
    /// [`origin`](Self::origin), so that times received in an upgrade keep their meaning. Zero
    /// starts a new clock.
    pub(super) fn new(
        stats: &Arc<ControlStats>,
        origin: Duration,
        sharing: Option<CheckSharing>,
    ) -> SharedTracker {
        let now = Instant::now();
        let age = if origin.is_zero() {
            Duration::ZERO
        } else {
            monotonic().saturating_sub(origin)
        };
        let started = now.checked_sub(age).unwrap_or(now);
        let started_unix = unix_time().saturating_sub(now - started);
        let exchange = sharing.map(|sharing| Arc::new(sharing) as Arc<dyn CheckExchange>);
        SharedTracker {
            tracker: Mutex::new(HealthTracker::new(
                Arc::clone(stats),
                started_unix,
                exchange,
            )),
            started,
            stats: Arc::clone(stats),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, HealthTracker> {
        self.tracker.lock()
    }

    pub(super) fn now(&self) -> Moment {
        self.started.elapsed()
    }

    pub(super) fn instant(&self, moment: Moment) -> Instant {
        self.started + moment
    }

    /// Returns the time on the machine's monotonic clock at which the tracker's clock started.
    pub(super) fn origin(&self) -> Duration {
        monotonic().saturating_sub(self.now())
    }

    pub(super) fn stats(&self) -> &ControlStats {
        &self.stats
    }
}

/// Returns the time on the machine's monotonic clock, which all its processes share.
fn monotonic() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}
