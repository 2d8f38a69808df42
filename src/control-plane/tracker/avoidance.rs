//! Backends that are up, but that the adaptive policy avoids.
//!
//! Workers decide that in every pick. The tracker only looks once a second, so that operators learn
//! of it: the reason is shown with the state of the backend, and logged once.

use std::collections::BTreeMap;
use std::time::Duration;

use weir_balance::backends::policy::Avoidance;
use weir_base::id::BackendSlot;
use weir_health::Moment;
use weir_health::status::HealthStatus;

use crate::table::TrackedTable;
use crate::unix_micros;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A backend is reported once it has been avoided for this long.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// The backends that were avoided at the last look.
#[derive(Default)]
pub struct AvoidedBackends {
    backends: BTreeMap<BackendSlot, AvoidedBackend>,
    next_look: Moment,
}

struct AvoidedBackend {
    why: Avoidance,
    since: Moment,
    is_reported: bool,
}

impl AvoidedBackends {
    /// Returns why a backend is avoided, if it is.
    #[must_use]
    pub fn reason(&self, slot: BackendSlot) -> Option<Avoidance> {
        let backend = self.backends.get(&slot)?;
        backend.is_reported.then_some(backend.why)
    }

    /// Returns all avoided backends with their reasons.
    pub fn iter(&self) -> impl Iterator<Item = (BackendSlot, Avoidance)> {
        let reported = self
            .backends
            .iter()
            .filter(|(_, backend)| backend.is_reported);
        reported.map(|(slot, backend)| (*slot, backend.why))
    }

    pub(crate) fn forget(&mut self, slot: BackendSlot) {
        self.backends.remove(&slot);
    }
}

/// Updates the avoided backends if that is due, and logs changes.
pub(crate) fn look(table: &mut TrackedTable, now: Moment) {
    if now < table.avoided.next_look {
        return;
    }
    table.avoided.next_look = now + LOOK_EVERY;
    let micros = unix_micros(table.origin + now);
    let mut before = std::mem::take(&mut table.avoided.backends);
    for group in table.groups.values() {
        let was_avoided = |slot| before.contains_key(&slot);
        for (slot, why) in group.compiled.avoided(was_avoided, micros) {
            let known = before.remove(&slot);
            let since = known.as_ref().map_or(now, |known| known.since);
            let is_reported = now >= since + REPORT_AFTER;
            if is_reported && !known.is_some_and(|known| known.is_reported) {
                log(table, slot, Some(why), now);
            }
            let backend = AvoidedBackend {
                why,
                since,
                is_reported,
            };
            table.avoided.backends.insert(slot, backend);
        }
    }
    for (slot, _) in before.iter().filter(|(_, backend)| backend.is_reported) {
        log(table, *slot, None, now);
    }
}

fn log(table: &TrackedTable, slot: BackendSlot, why: Option<Avoidance>, now: Moment) {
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
        Some(why) => tracing::warn!(address = %entry.address, "{name} is avoided: {why}"),
        None => tracing::info!(address = %entry.address, "{name} is no longer avoided"),
    }
}
