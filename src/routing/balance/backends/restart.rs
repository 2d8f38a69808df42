//! Groups whose backends all refuse connections, as they do while an application restarts.
//!
//! A backend is marked when it refuses a connection of a request or of a health check, and the mark
//! is removed when it accepts one. The state of the group follows from these marks, so there is
//! nothing else to keep consistent. For `queue.restart_timeout` after the last backend has begun to
//! refuse, requests wait in the queue of the group; after that it is an outage.
//!
//! A forwarder in front of the application, such as the published port of a container, refuses by
//! accepting and closing. Once a request has been sent, that looks like a crash which the request
//! has caused. So where there is doubt, a new connection stays unused for a moment.

use std::time::Duration;

use weir_base::id::BackendIndex;

use crate::table::{Backend, BackendState, Group};

/// Time between two waiting requests that try whether a backend is back, over all workers.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// Time for which a new connection stays unused if its backend might close it at once.
const SHORT_HOLD: Duration = Duration::from_millis(10);

/// The same if the backend has just closed another one.
const LONG_HOLD: Duration = Duration::from_millis(100);

/// Whether the backends of a group accept connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartPhase {
    /// A backend may accept them, or none is unusable because it refuses them.
    Normal,
    /// All usable backends refuse them, since less than `queue.restart_timeout`.
    Restarting,
    /// They have refused them for longer.
    Outage,
}

impl RestartPhase {
    /// Returns the state of a group. Takes constant time while its first backend is healthy.
    #[must_use]
    pub fn for_group(group: &Group, unix_micros: u64) -> RestartPhase {
        let mut latest = None;
        for backend in group.backends() {
            if group.tiers().is_inactive(backend) {
                continue;
            }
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
            Some(lasted) if lasted < group.queue().limits.restart_timeout => {
                RestartPhase::Restarting
            }
            Some(_) => RestartPhase::Outage,
        }
    }
}

/// Returns whether a backend is in rotation and not known to refuse connections.
pub(crate) fn may_accept(backend: &Backend) -> bool {
    backend.is_in_rotation() && backend.standing.refusing_since().is_none()
}

/// Returns for how long a new connection to `backend` must stay open before it is sent a request.
/// `reset_by` is the backend that has last reset that request.
#[inline]
#[must_use]
pub fn hold_time(
    group: &Group,
    backend: BackendIndex,
    reset_by: Option<BackendIndex>,
    unix_micros: u64,
) -> Option<Duration> {
    let standing = &group.backends()[backend.index()].standing;
    if reset_by.is_none() && standing.refusing_since().is_none() {
        None
    } else if reset_by == Some(backend) || standing.is_closing(unix_micros) {
        Some(LONG_HOLD)
    } else {
        Some(SHORT_HOLD)
    }
}

/// Records that a backend has accepted a connection. If it refused them before, the waiting
/// requests are called.
#[inline]
pub fn accepted(group: &Group, backend: BackendIndex) {
    if group.backends()[backend.index()].standing.end_refusing() {
        group.queue().waiting.open();
    }
}
