//! Whether the causes of an overload are still there.
//!
//! Once a flood has stopped, the slowest of the ordinary URLs become the causes, and their caps
//! would keep the adaptive limit in force for minutes. So it lasts only while the causes that still
//! send requests account for a good part of the overload at its worst.
//!
//! Without this, 14 instead of 3 of 36 simulated limits in a cluster outlast their flood by a
//! minute. Among ten nodes, one always has a slow response by chance, which extends it for all.
//!
//! Rejected: comparing the present load with the worst. A batch sends only what its cap admits.

use std::collections::BTreeMap;
use std::time::Duration;

use super::claim::{Claim, KeyIndex};

/// A cause has gone if it has had no request for this long.
pub(super) const ABSENCE: Duration = Duration::from_secs(5);

/// The causes have gone once the remaining ones account for at most this share of the worst load.
const GONE_SHARE: f64 = 1.0 / 3.0;

/// The number of workers that each cause would need.
pub(super) type CauseLoads = BTreeMap<KeyIndex, f64>;

#[derive(Default)]
pub(super) struct CausePresence {
    /// When each cause last had a request.
    seen_micros: BTreeMap<KeyIndex, u64>,
    /// The loads when their sum was highest.
    worst: CauseLoads,
    /// The causes that still send requests; `None` before the first review.
    present: Option<CauseLoads>,
}

impl CausePresence {
    /// Records a request that has to wait. It may leave before the next review.
    pub(super) fn note_request(&mut self, claim: &Claim, now_micros: u64) {
        for key in [claim.key(), claim.url()] {
            if let Some(seen) = self.seen_micros.get_mut(&key) {
                *seen = now_micros;
            }
        }
    }

    pub(super) fn note_loads(&mut self, loads: &CauseLoads) {
        if loads.values().sum::<f64>() > self.worst.values().sum() {
            self.worst.clone_from(loads);
        }
    }

    /// Takes the current causes. One `is_present` if it has requests waiting or in flight.
    pub(super) fn review(
        &mut self,
        loads: &CauseLoads,
        is_present: impl Fn(KeyIndex) -> bool,
        now_micros: u64,
    ) {
        let before = std::mem::take(&mut self.seen_micros);
        let present = self.present.insert(CauseLoads::new());
        for (&key, &load) in loads {
            let seen = if is_present(key) {
                now_micros
            } else {
                before.get(&key).copied().unwrap_or(0)
            };
            self.seen_micros.insert(key, seen);
            if Duration::from_micros(now_micros.abs_diff(seen)) < ABSENCE {
                let worst = self.worst.get(&key).copied().unwrap_or(0.0);
                present.insert(key, load.max(worst));
            }
        }
    }

    pub(super) fn is_present(&self, cause: KeyIndex) -> bool {
        self.present
            .as_ref()
            .is_some_and(|present| present.contains_key(&cause))
    }

    /// A cause that `is_unusual` counts however small it is, because it may be a second flood.
    pub(super) fn have_causes_gone(&self, is_unusual: impl Fn(KeyIndex) -> bool) -> bool {
        self.present.as_ref().is_some_and(|present| {
            present.values().sum::<f64>() <= GONE_SHARE * self.worst.values().sum::<f64>()
                && !present.keys().any(|key| is_unusual(*key))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backends::judgement::UrlClass;

    #[test]
    fn causes_have_gone_once_the_main_one_sends_nothing() {
        let [flood, polls] = [1, 2].map(|class| KeyIndex::from(UrlClass::from(class)));
        let mut presence = CausePresence::default();
        presence.note_loads(&[(flood, 9.0), (polls, 1.0)].into());
        let capped = [(flood, 0.5), (polls, 1.0)].into();
        presence.review(&capped, |_| true, 10_000_000);
        for (second, have_gone) in [(14, false), (15, true)] {
            presence.review(&capped, |key| key == polls, second * 1_000_000);
            assert_eq!(presence.have_causes_gone(|_| false), have_gone);
            assert!(!presence.have_causes_gone(|key| key == polls));
        }
    }
}
