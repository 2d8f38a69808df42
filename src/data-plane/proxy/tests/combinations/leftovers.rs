//! The fifth property: nothing is left of a client that has gone. Only this check looks into the
//! worker.

use std::collections::BTreeMap;

use weir_balance::backends::limit::Limited;

use super::backend::Arrival;
use super::client::Record;

use super::messages::{message_id, request_kind};
use super::properties::{Property, Violation};
use super::table::Event;
use crate::tests::checker::check_nothing_is_left;
use crate::tests::world::World;

/// Checks that nothing is left a second after all exchanges have ended, while `connected` clients
/// keep an idle connection.
pub(super) fn check_released(
    world: &mut World,
    records: &[&Record],
    arrivals: &[Arrival],
    connected: usize,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for arrival in arrivals.iter().filter(|arrival| arrival.is_in_progress) {
        let id = message_id(&arrival.request);
        let record = records
            .iter()
            .find(|record| message_id(&record.request) == id)
            .unwrap();
        let kind = request_kind(&record.request);
        let summary = format!("a backend is still busy ({kind:?}, {:?})", record.departure);
        violations.push(Violation::from_exchange(
            Property::NothingLeft,
            &summary,
            record,
            "",
        ));
    }
    if world.has_stopped || !violations.is_empty() {
        return violations;
    }
    let mut left = BTreeMap::from([("buffers", world.buffers() as u64)]);
    let space = &world.stats.buffering;
    left.insert(
        "buffered bytes",
        space.memory_bytes.read() + space.file_bytes.read(),
    );
    for group in world.tables.iter().flat_map(|(_, table)| &table.groups) {
        *left.entry("requests in flight").or_default() += group.load().in_flight() as u64;
        *left.entry("places in a queue").or_default() += group.queue().waiting() as u64;
        let gates = group.backends().iter().map(|backend| &backend.limits.gate);
        for gate in gates.chain([&group.breaker().gate]) {
            let taken = gate.taken(Limited::Requests) + gate.taken(Limited::Retries);
            *left.entry("permits").or_default() += taken as u64;
        }
    }
    let (_, table) = world.tables.last().unwrap();
    let workers = table
        .listeners
        .iter()
        .flatten()
        .flat_map(|listener| listener.stats.iter());
    let open: u64 = workers
        .map(|worker| worker.connections_open.read() as u64)
        .sum();
    left.insert(
        "connections of clients",
        open.saturating_sub(connected as u64),
    );
    for (what, count) in left.into_iter().filter(|(_, count)| *count > 0) {
        let summary = format!("{what} are left");
        violations.push(Violation::new(
            Property::NothingLeft,
            &summary,
            count.to_string(),
        ));
    }
    violations
}

/// Checks the worker after even its idle connections have expired.
pub(super) fn check_end(world: &mut World, event: Event) -> Option<Violation> {
    if event == Event::Stop && !world.has_stopped {
        return Some(Violation::new(
            Property::NothingLeft,
            "the worker did not stop",
            String::new(),
        ));
    }
    let check = std::panic::AssertUnwindSafe(|| check_nothing_is_left(world));
    let panic = std::panic::catch_unwind(check).err()?;
    Some(Violation {
        property: Property::NothingLeft,
        ..Violation::of_panic(&*panic)
    })
}
