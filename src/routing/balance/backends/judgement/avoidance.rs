//! What operators see of the judgement: why a backend is avoided, and the estimates of `adaptive`.

use std::fmt::{self, Display, Formatter};

use weir_base::id::{BackendIndex, BackendSlot};

use super::suspension::Suspension;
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

/// Why a backend gets much less than its share.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Avoidance {
    /// Its share of failures and of statuses from 400 exceeds that of its group by this.
    Errors(f32),
    /// It takes this many times as long as its group.
    Slow(f32),
    /// It is suspended, because its requests get no response.
    Unresponsive,
    /// It is suspended, because its requests fail.
    Failing,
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
            Avoidance::Unresponsive => {
                f.write_str("it does not respond to requests that other backends serve")
            }
            Avoidance::Failing => f.write_str("it fails requests that other backends serve"),
        }
    }
}

impl Group {
    /// Returns the backends that are avoided in favour of others. `was_avoided` gives
    /// the previous result, so that a backend near the threshold does not change back and forth.
    #[must_use]
    pub fn avoided(
        &self,
        was_avoided: impl Fn(BackendSlot) -> bool,
    ) -> Vec<(BackendSlot, Avoidance)> {
        let mut avoided = Vec::new();
        let is_trusted = |backend: &Backend| {
            let trust = backend.load.reputation().trust();
            trust >= TRUSTED_ABOVE || trust >= AVOIDED_BELOW && !was_avoided(backend.slot)
        };
        let in_rotation = self
            .backends
            .iter()
            .filter(|backend| backend.is_in_rotation());
        let uses_trust = self.policy.ranks_by_load()
            && in_rotation
                .clone()
                .any(|backend| !backend.tier.is_backup() && is_trusted(backend));
        for backend in in_rotation {
            let reputation = backend.load.reputation();
            let why = if self.history.is_filtering()
                && let Some(why) = backend.suspension().and_then(Suspension::reason)
            {
                why
            } else if !uses_trust || backend.tier.is_backup() || is_trusted(backend) {
                continue;
            } else if reputation.is_mainly_failing()
                && (reputation.is_evidently_failing() || was_avoided(backend.slot))
            {
                Avoidance::Errors(reputation.excess_errors().unwrap_or_default())
            } else if self.is_adaptive()
                && (reputation.is_evidently_slow() || was_avoided(backend.slot))
            {
                Avoidance::Slow(reputation.pace())
            } else {
                continue;
            };
            avoided.push((backend.slot, why));
        }
        avoided
    }
}
