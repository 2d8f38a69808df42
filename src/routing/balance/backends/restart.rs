//! Groups whose backends all refuse connections, as they do while an application restarts.
//!
//! A backend is marked when it refuses a connection of a request or of a health check, and the mark
//! is removed when it accepts one. The state of the group follows from these marks, so there is
//! nothing else to keep consistent. For `queue.timeout` after the last backend has begun to refuse,
//! requests wait in the queue of the group; after that it is an outage.

use std::time::Duration;

use weir_base::id::BackendIndex;

use crate::table::{Backend, BackendState, Group};

/// Time between two waiting requests that try whether a backend is back, over all workers.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// Whether the backends of a group accept connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartPhase {
    /// A backend may accept them, or none is unusable because it refuses them.
    Normal,
    /// All usable backends refuse them, since less than the timeout of the queue.
    Restarting,
    /// They have refused them for longer.
    Outage,
}

impl RestartPhase {
    /// Returns the state of a group. Takes constant time while its first backend is healthy.
    #[must_use]
    pub fn for_group(group: &Group, unix_micros: u64) -> RestartPhase {
        let mut latest = None;
        for backend in &group.backends {
            if may_accept(backend) {
                return RestartPhase::Normal;
            }
            if backend.weight > 0 && backend.standing.word().state() == BackendState::Ready {
                latest = latest.max(backend.standing.refusing_since());
            }
        }
        let lasted = latest.map(|since| Duration::from_micros(unix_micros.saturating_sub(since)));
        match lasted {
            None => RestartPhase::Normal,
            Some(lasted) if lasted < group.queue.limits.timeout => RestartPhase::Restarting,
            Some(_) => RestartPhase::Outage,
        }
    }
}

/// Returns whether a backend is in rotation and not known to refuse connections.
pub(crate) fn may_accept(backend: &Backend) -> bool {
    backend.is_in_rotation() && backend.standing.refusing_since().is_none()
}

/// Records that a backend has accepted a connection. If it refused them before, the waiting
/// requests are called.
#[inline]
pub fn accepted(group: &Group, backend: BackendIndex) {
    if group.backends[backend.index()].standing.end_refusing() {
        group.queue.waiting.open();
    }
}
