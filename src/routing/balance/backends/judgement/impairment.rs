//! What operators see of the judgement: why a backend gets little traffic, and the estimates of
//! `adaptive`.

use std::fmt::{self, Display, Formatter};

use weir_base::id::{BackendIndex, BackendSlot};

use super::GroupVerdicts;
use super::ejection::{Ejection, EjectionCause, EjectionScope};
use crate::table::{Backend, Group};

/// A backend is reported below the first trust, and then until it is above the second.
const DISTRUSTED_BELOW: f32 = 0.1;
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
    let backend = group.backends().get(index.index())?;
    let reputation = backend.load.reputation();
    let pace = reputation.pace();
    Some(Estimate {
        latency_micros: group.norm().busiest().micros_at(pace)?,
        pace,
        trust: reputation.trust(),
    })
}

/// Why a backend that is up gets much less than its share.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Impairment {
    /// It is ejected, but not totally.
    Ejected(EjectionScope, EjectionCause),
    /// Its share of failures and of statuses from 400 exceeds that of its group by this.
    Errors(f32),
    /// It takes this many times as long as its group.
    Slow(f32),
}

impl Impairment {
    /// Returns the word for the state of the backend.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Impairment::Ejected(..) => "ejected",
            Impairment::Errors(_) => "unreliable",
            Impairment::Slow(_) => "slow",
        }
    }
}

impl Display for Impairment {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())?;
        match *self {
            Impairment::Ejected(EjectionScope::Clients, cause) => {
                write!(f, " for some clients: {cause}")
            }
            Impairment::Ejected(EjectionScope::Urls, cause) => write!(f, " for some URLs: {cause}"),
            Impairment::Ejected(_, cause) => write!(f, ": {cause}"),
            Impairment::Errors(share) => {
                let points = share * 100.0;
                write!(
                    f,
                    ": its rate of errors (4xx, 5xx, failures) is {points:.0} points above that of \
                     its group"
                )
            }
            Impairment::Slow(pace) => {
                let digits = usize::from(pace < 10.0);
                write!(f, ": it takes {pace:.digits$} times as long as its group")
            }
        }
    }
}

impl GroupVerdicts<'_> {
    /// Returns the backends in rotation that lose traffic to others. `was_impaired` gives the
    /// previous result, so that a backend near the threshold does not change back and forth.
    #[must_use]
    pub fn impaired(
        self,
        was_impaired: impl Fn(BackendSlot) -> bool,
    ) -> Vec<(BackendSlot, Impairment)> {
        let mut impaired = Vec::new();
        let is_trusted = |backend: &Backend| {
            let trust = backend.load.reputation().trust();
            trust >= TRUSTED_ABOVE || trust >= DISTRUSTED_BELOW && !was_impaired(backend.slot)
        };
        let in_rotation = self
            .group
            .backends()
            .iter()
            .filter(|backend| backend.is_in_rotation() && !backend.is_ejected_totally());
        let uses_trust = self.group.policy().ranks_by_load()
            && in_rotation
                .clone()
                .any(|backend| !backend.tier.is_backup() && is_trusted(backend));
        for backend in in_rotation {
            let reputation = backend.load.reputation();
            let why = if self.group.history().is_filtering()
                && let Some((scope, cause)) = reputation.ejection().and_then(Ejection::state)
            {
                Impairment::Ejected(scope, cause)
            } else if !uses_trust || backend.tier.is_backup() || is_trusted(backend) {
                continue;
            } else if reputation.is_mainly_failing()
                && (reputation.is_evidently_failing() || was_impaired(backend.slot))
            {
                Impairment::Errors(reputation.excess_errors().unwrap_or_default())
            } else if self.group.is_adaptive()
                && (reputation.is_evidently_slow() || was_impaired(backend.slot))
            {
                Impairment::Slow(reputation.pace())
            } else {
                continue;
            };
            impaired.push((backend.slot, why));
        }
        impaired
    }
}
