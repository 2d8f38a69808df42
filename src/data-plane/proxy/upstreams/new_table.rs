//! Updates the pools of connections for a new table, by looking into the groups that it changes.

use std::collections::BTreeSet;

use weir_balance::backends::attempt::LocalGroup;
use weir_balance::table::Table;
use weir_base::id::{BackendIndex, BackendSlot, GroupIndex, GroupSlot};
use weir_runtime::driver::Driver;

use super::pool::Pool;
use super::{Upstreams, private};
use crate::transport::Connections;

/// Prepares for the groups and backends of `table`, and closes idle connections to backends
/// that are gone, in maintenance, or need connections with other settings.
pub(crate) fn apply_table<D: Driver>(
    upstreams: &mut Upstreams,
    before: Option<&Table>,
    table: &Table,
    conns: &mut Connections<D>,
) {
    for slot in upstreams.groups.len()..table.group_slots as usize {
        let slot = GroupSlot(slot as u32);
        let group = LocalGroup::new(upstreams.seed, upstreams.worker, slot);
        upstreams.groups.push(group);
    }
    let backends = upstreams.pools.len().max(table.backend_slots as usize);
    upstreams.pools.resize_with(backends, Pool::default);
    let mut closes = vec![false; backends];
    let changes = table.changed_groups(before);
    for group in changes.clone().filter_map(|change| change.before) {
        for backend in group.backends() {
            let pool = &mut upstreams.pools[backend.slot.index()];
            (pool.is_used, pool.standing) = (false, None);
            closes[backend.slot.index()] = true;
        }
    }
    for group in changes.clone().filter_map(|change| change.after) {
        for backend in group.backends() {
            let pool = &mut upstreams.pools[backend.slot.index()];
            pool.stats = Some(backend.stats.clone());
            pool.standing = Some(backend.standing.clone());
            pool.is_used = true;
            pool.limit_age(group, pool_clock(conns, upstreams.seed, backend.slot));
            let is_same = pool.adopt_settings(group, backend);
            let is_limited = group.limits_connections(backend);
            pool.queue = is_limited.then(|| group.queue().waiting.clone());
            closes[backend.slot.index()] = pool.is_in_maintenance() || !is_same;
        }
    }
    find_limited(upstreams, before, table);
    close_idle(upstreams, &closes, conns);
    #[cfg(test)]
    check(upstreams, table);
}

/// Closes the idle connections that are too old, and those to backends in maintenance, which may
/// begin without a new table.
pub(crate) fn close_outdated<D: Driver>(upstreams: &mut Upstreams, conns: &mut Connections<D>) {
    let has_private = !upstreams.private.is_empty();
    let count = upstreams.pools.len();
    let mut closes = Vec::new();
    for (slot, pool) in (0..).map(BackendSlot).zip(&mut upstreams.pools) {
        let is_renewed = pool.renew(pool_clock(conns, upstreams.seed, slot));
        while is_renewed && let Some(shared) = upstreams.shared.take(slot) {
            conns.driver.close_now(shared.socket);
        }
        if (has_private || !pool.idle.is_empty()) && (is_renewed || pool.is_in_maintenance()) {
            closes.resize(count, false);
            closes[slot.index()] = true;
        }
    }
    close_idle(upstreams, &closes, conns);
}

/// Returns the time in seconds with an offset, so that pools and nodes do not reconnect together.
fn pool_clock<D>(conns: &Connections<D>, seed: u64, slot: BackendSlot) -> u64 {
    const STRIDE: u64 = 7919;
    conns.clock.now.unix_micros() / 1_000_000 + (seed >> 32) + STRIDE * u64::from(slot.0)
}

/// Closes the idle connections to the backends in the slots for which `closes` is true.
fn close_idle<D: Driver>(upstreams: &mut Upstreams, closes: &[bool], conns: &mut Connections<D>) {
    if !closes.contains(&true) {
        return;
    }
    private::close_unused(upstreams, conns, closes);
    for (slot, closes) in (0..).map(BackendSlot).zip(closes) {
        if *closes {
            upstreams.close_pool(slot, conns);
        }
    }
}

/// Finds the backends of changed groups to which connections are limited.
fn find_limited(upstreams: &mut Upstreams, before: Option<&Table>, table: &Table) {
    let changes = table.changed_groups_and_subsets(before);
    let changed: BTreeSet<usize> = changes.clone().map(|change| change.index).collect();
    upstreams
        .limited
        .retain(|(group, _)| !changed.contains(&group.index()));
    for change in changes {
        let Some(group) = change.after else {
            continue;
        };
        let backends = (0..).map(BackendIndex).zip(group.backends());
        let limited = backends.filter(|(_, backend)| group.limits_connections(backend));
        let index = GroupIndex(change.index as u32);
        upstreams.limited.extend(limited.map(|(at, _)| (index, at)));
    }
}

/// Compares the pools with the table as a whole.
#[cfg(test)]
fn check(upstreams: &Upstreams, table: &Table) {
    let (mut limited, mut used) = (Vec::new(), vec![false; upstreams.pools.len()]);
    for (position, group) in table.groups.positioned() {
        let index = GroupIndex(position as u32);
        for (at, backend) in (0..).map(BackendIndex).zip(group.backends()) {
            let pool = &upstreams.pools[backend.slot.index()];
            let is_limited = group.limits_connections(backend);
            assert_eq!(pool.queue.is_some(), is_limited);
            assert!(pool.generation_for(group, backend).is_some());
            limited.extend(is_limited.then_some((index, at)));
            used[backend.slot.index()] = true;
        }
    }
    assert!(upstreams.pools.iter().map(|pool| pool.is_used).eq(used));
    let mut found = upstreams.limited.clone();
    found.sort_unstable();
    assert_eq!(found, limited);
}
