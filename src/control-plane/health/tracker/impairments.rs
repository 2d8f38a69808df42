//! Backends that are up, but get little traffic because of how their requests end.
//!
//! `balance/backends/judgement` decides that. The tracker has it review ejections at every tick,
//! and looks at the rest once a second: the reason is shown with the state of the backend, and
//! logged once.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Moment;
use crate::status::HealthStatus;
use weir_balance::backends::judgement::{Impairment, review_ejections};
use weir_base::id::BackendSlot;

use crate::tracker::backend::TrackedBackend;
use crate::tracker::table::TrackedTable;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A backend is reported once it has been impaired for this long.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// Minimum time between two warnings about one backend.
const WARN_EVERY: Duration = Duration::from_secs(300);

/// The backends that were impaired at the last look.
#[derive(Default)]
pub struct ImpairedBackends {
    backends: BTreeMap<BackendSlot, ImpairedBackend>,
    /// When each backend was last warned of, within [`WARN_EVERY`].
    warned: BTreeMap<BackendSlot, Moment>,
    next_look: Moment,
}

struct ImpairedBackend {
    why: Impairment,
    first_seen: Moment,
    is_reported: bool,
    is_logged: bool,
}

impl ImpairedBackends {
    /// Returns why a backend is impaired, if it is.
    #[must_use]
    pub fn reason(&self, slot: BackendSlot) -> Option<Impairment> {
        let backend = self.backends.get(&slot)?;
        backend.is_reported.then_some(backend.why)
    }

    /// Returns all impaired backends with their reasons.
    pub fn iter(&self) -> impl Iterator<Item = (BackendSlot, Impairment)> {
        let reported = self
            .backends
            .iter()
            .filter(|(_, backend)| backend.is_reported);
        reported.map(|(slot, backend)| (*slot, backend.why))
    }

    pub(crate) fn forget(&mut self, slot: BackendSlot) {
        self.backends.remove(&slot);
        self.warned.remove(&slot);
    }

    /// Replaces the impaired backends, and returns what to log: a reason, or its end.
    fn update(
        &mut self,
        impaired: Vec<(BackendSlot, Impairment)>,
        now: Moment,
    ) -> Vec<(BackendSlot, Option<Impairment>)> {
        self.warned.retain(|_, at| now < *at + WARN_EVERY);
        let mut before = std::mem::take(&mut self.backends);
        let mut lines = Vec::new();
        for (slot, why) in impaired {
            let known = before.remove(&slot);
            let (first_seen, was_logged) =
                known.map_or((now, false), |known| (known.first_seen, known.is_logged));
            let is_reported = now >= first_seen + REPORT_AFTER;
            let is_due = is_reported && !was_logged && !self.warned.contains_key(&slot);
            if is_due {
                self.warned.insert(slot, now);
                lines.push((slot, Some(why)));
            }
            let backend = ImpairedBackend {
                why,
                first_seen,
                is_reported,
                is_logged: was_logged || is_due,
            };
            self.backends.insert(slot, backend);
        }
        let ended = before.iter().filter(|(_, backend)| backend.is_logged);
        lines.extend(ended.map(|(slot, _)| (*slot, None)));
        lines
    }
}

/// Reviews ejections, updates the impaired backends if that is due, and logs changes.
pub(crate) fn look(table: &mut TrackedTable, now: Moment) {
    let mut changed = Vec::new();
    for (slot, group) in &table.groups {
        changed.extend(review_ejections(&group.compiled));
        if group.is_panicking != group.compiled.standing().is_panicking() {
            table.agenda.unjudged.insert(*slot);
        }
    }
    for slot in changed {
        table.update(slot, now, TrackedBackend::follow_ejection);
    }
    if now < table.impaired.next_look {
        return;
    }
    table.impaired.next_look = now + LOOK_EVERY;
    let was_impaired = |slot| table.impaired.backends.contains_key(&slot);
    let groups = table.groups.values();
    let impaired = groups.flat_map(|group| group.compiled.verdicts().impaired(was_impaired));
    let impaired = impaired.collect();
    for (slot, why) in table.impaired.update(impaired, now) {
        log(table, slot, why, now);
    }
}

fn log(table: &TrackedTable, slot: BackendSlot, why: Option<Impairment>, now: Moment) {
    // A backend that has left the rotation has its own line.
    let backend = table.backends.get(&slot);
    let Some(backend) = backend.filter(|backend| backend.status() == HealthStatus::Up) else {
        return;
    };
    let entry = &backend.entry;
    let group = table.groups.get(&entry.group);
    if !group.is_some_and(|group| group.transitions.admits(now)) {
        return;
    }
    let name = format_args!("backend {}/{}", entry.group_name, entry.id);
    match why {
        Some(why) => tracing::warn!(address = %entry.address, "{name} is {why}"),
        None => tracing::info!(address = %entry.address, "{name} gets its share of requests again"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_that_stalls_again_and_again_is_logged_once_in_a_while() {
        let mut backends = ImpairedBackends::default();
        let mut lines = Vec::new();
        for second in 0..1000 {
            let is_impaired = second % 10 < 5 || second > 100;
            let impaired = is_impaired.then_some((BackendSlot(1), Impairment::Slow(9.0)));
            let logged = backends.update(Vec::from_iter(impaired), Duration::from_secs(second));
            lines.extend(logged.iter().map(|(_, why)| (second, why.is_some())));
        }
        assert_eq!(lines, [(2, true), (5, false), (302, true)]);
    }
}
