//! What operators see of the adaptive policy: its estimates, and why it avoids a backend.

use std::fmt::{self, Display, Formatter};

use weir_base::id::{BackendIndex, BackendSlot};
use weir_config::PolicyKind;

use crate::table::{Backend, Group};

/// A backend counts as avoided below the first trust, and then until it is above the second.
const AVOIDED_BELOW: f32 = 0.1;
const TRUSTED_ABOVE: f32 = 0.5;

/// The adaptive policy's estimate for one backend.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Estimate {
    /// The typical time to the head of a response, in microseconds.
    pub latency_micros: f32,
    /// The ratio of the backend's times to its group's: 2 is twice as slow.
    pub pace: f32,
    /// The share of picks in which the backend has no handicap.
    pub trust: f32,
}

/// Returns the estimate of the adaptive policy of `group` for a backend;
/// `None` before the first good response of the group.
#[must_use]
pub fn estimate(group: &Group, index: BackendIndex) -> Option<Estimate> {
    if !group.is_adaptive() {
        return None;
    }
    let backend = group.backends.get(index.index())?;
    let reputation = backend.load.reputation();
    let pace = reputation.pace();
    Some(Estimate {
        latency_micros: group.norm.busiest().micros_at(pace)?,
        pace,
        trust: reputation.trust(),
    })
}

/// Why the adaptive policy gives a backend much less than its share.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Avoidance {
    /// Its share of failures and of statuses from 400 exceeds that of its group by this.
    Errors(f32),
    /// It takes this many times as long as its group.
    Slow(f32),
    /// It is stalled, with this many requests that await a response.
    Stalled(u32),
}

impl Display for Avoidance {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match *self {
            Avoidance::Errors(share) => {
                let points = share * 100.0;
                write!(
                    f,
                    "its rate of errors (4xx, 5xx, failures) is {points:.0} points above that of \
                     its group"
                )
            }
            Avoidance::Slow(pace) => {
                let digits = usize::from(pace < 10.0);
                write!(f, "it takes {pace:.digits$} times as long as its group")
            }
            Avoidance::Stalled(requests) => {
                write!(f, "it has not responded to {requests} requests")
            }
        }
    }
}

impl Group {
    /// Returns the backends that the serving policy avoids in favour of others. `was_avoided` gives
    /// the previous result, so that a backend near the threshold does not change back and forth.
    #[must_use]
    pub fn avoided(
        &self,
        was_avoided: impl Fn(BackendSlot) -> bool,
        now_micros: u64,
    ) -> Vec<(BackendSlot, Avoidance)> {
        let mut avoided = Vec::new();
        if self.policy.kind() != PolicyKind::Adaptive {
            return avoided;
        }
        let norm = self.norm.busiest();
        let mut has_alternative = false;
        let is_used = |backend: &&Backend| !backend.backup && backend.is_in_rotation();
        for backend in self.backends.iter().filter(is_used) {
            let reputation = backend.load.reputation();
            let trust = reputation.trust();
            let is_distrusted =
                trust < AVOIDED_BELOW || trust < TRUSTED_ABOVE && was_avoided(backend.slot);
            // One request that takes long is common on a quiet site.
            let stalled = reputation
                .is_stalled(norm, now_micros)
                .then(|| backend.load.awaiting())
                .filter(|requests| *requests > 1);
            let why = if let Some(requests) = stalled {
                Avoidance::Stalled(requests)
            } else if !is_distrusted {
                has_alternative = true;
                continue;
            } else if reputation.is_mainly_failing() {
                Avoidance::Errors(reputation.excess_errors().unwrap_or_default())
            } else if reputation.is_evidently_slow() || was_avoided(backend.slot) {
                Avoidance::Slow(reputation.pace())
            } else {
                continue;
            };
            avoided.push((backend.slot, why));
        }
        if !has_alternative {
            avoided.clear();
        }
        avoided
    }
}
