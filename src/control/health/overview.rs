//! The health of all backends in short, and its latest changes.

use std::collections::BTreeMap;

use weir_base::id::BackendSlot;
use weir_health::Moment;
use weir_health::status::{HealthReason, HealthSource, HealthStatus, OperatorState, Transition};
use weir_state::HealthEvent;
use weir_tracker::member::TrackedBackend;

use crate::health::HealthHandle;

/// The health of a backend, in short.
#[derive(Clone, Debug, Default)]
pub struct HealthBrief {
    /// The configured state.
    pub operator: OperatorState,
    pub status: &'static str,
    /// Source that decided the status.
    pub source: Option<&'static str>,
    pub reason: HealthReason,
    /// Time of the last change, in milliseconds since 1970.
    pub since_ms: u64,
    pub ejected_until_ms: Option<u64>,
    /// True if the backend is ejected but used, because its group is in panic mode.
    pub used_in_panic: bool,
}

impl HealthHandle {
    /// Returns the health of every backend.
    #[must_use]
    pub fn briefs(&self) -> BTreeMap<BackendSlot, HealthBrief> {
        let tracker = self.tracker();
        let members = tracker.members.iter();
        members
            .map(|(slot, member)| {
                let (status, reason) = member.shown_status();
                let rules = tracker.groups.get(&member.group);
                let panics = rules.is_some_and(|rules| rules.panicking);
                let until = member.rotation.ejection().until();
                let brief = HealthBrief {
                    operator: member.opinions.operator,
                    status,
                    source: member.record.judgement().source.map(HealthSource::name),
                    reason,
                    since_ms: self.unix_ms(member.record.since()),
                    ejected_until_ms: until.map(|until| self.unix_ms(until)),
                    used_in_panic: panics && member.seen().0.ejected > 0,
                };
                (*slot, brief)
            })
            .collect()
    }

    /// Returns the status of every backend.
    #[must_use]
    pub fn statuses(&self) -> BTreeMap<BackendSlot, HealthStatus> {
        let tracker = self.tracker();
        let members = tracker.members.iter();
        let each = members.map(|(slot, member)| (*slot, member.record.judgement().status));
        each.collect()
    }

    /// Returns the last `most` transitions of all backends, the latest first.
    #[must_use]
    pub fn events(&self, most: usize) -> Vec<HealthEvent> {
        let tracker = self.tracker();
        let changed = tracker.members.values();
        let mut changed: Vec<(Moment, &TrackedBackend)> = changed
            .filter_map(|member| Some((member.record.history().next_back()?.at, member)))
            .collect();
        // The last `most` transitions belong to the `most` backends that changed last.
        changed.sort_by_key(|(last, _)| std::cmp::Reverse(*last));
        changed.truncate(most);
        let mut events: Vec<_> = changed
            .into_iter()
            .flat_map(|(_, member)| {
                let history = member.record.history();
                history.map(move |was| (member, was))
            })
            .collect();
        events.sort_by_key(|(_, was)| std::cmp::Reverse(was.at));
        events.truncate(most);
        let events = events.into_iter().map(|(member, was)| HealthEvent {
            group: member.group_name.to_string(),
            id: member.id.to_string(),
            change: self.transition(was),
        });
        events.collect()
    }

    pub(super) fn transition(&self, was: &Transition) -> weir_state::Transition {
        weir_state::Transition {
            at_ms: self.unix_ms(was.at),
            from: was.from.name().into(),
            to: was.to.name().into(),
            source: was.source.name().into(),
            reason: was.reason.to_string(),
        }
    }

    pub(super) fn unix_ms(&self, moment: Moment) -> u64 {
        u64::try_from((self.0.unix + moment).as_millis()).unwrap_or(u64::MAX)
    }
}
