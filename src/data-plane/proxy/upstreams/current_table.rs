//! Finds the routes, groups and backends of long connections in the current table.

use std::collections::HashMap;

use weir_balance::route::site::RoutePosition;
use weir_balance::route::successors::SiteSuccessors;
use weir_balance::table::Listener;
use weir_base::id::{BackendIndex, BackendSlot, GroupIndex, GroupSlot};

use super::placement::PinnedTable;

/// The current table, with the positions of its groups and of the backends looked up so far.
pub(crate) struct CurrentTable<'t> {
    table: &'t PinnedTable,
    /// Filled once a group has moved to another position.
    groups: HashMap<GroupSlot, GroupIndex>,
    backends: HashMap<GroupIndex, HashMap<BackendSlot, BackendIndex>>,
}

impl<'t> CurrentTable<'t> {
    pub(crate) fn new(table: &'t PinnedTable) -> CurrentTable<'t> {
        CurrentTable {
            table,
            groups: HashMap::new(),
            backends: HashMap::new(),
        }
    }

    pub(crate) fn table(&self) -> &'t PinnedTable {
        self.table
    }

    /// Returns the current position of a group that was at `previous`.
    pub(super) fn find_group(
        &mut self,
        slot: GroupSlot,
        previous: GroupIndex,
    ) -> Option<GroupIndex> {
        let groups = &self.table.groups;
        if groups
            .get(previous.index())
            .is_some_and(|group| group.slot() == slot)
        {
            return Some(previous);
        }
        if self.groups.is_empty() {
            self.groups = groups
                .positioned()
                .map(|(position, group)| (group.slot(), GroupIndex(position as u32)))
                .collect();
        }
        self.groups.get(&slot).copied()
    }

    pub(super) fn find_backend(
        &mut self,
        group: GroupIndex,
        backend: BackendSlot,
    ) -> Option<BackendIndex> {
        let positions = self.backends.entry(group).or_insert_with(|| {
            let backends = (0..)
                .map(BackendIndex)
                .zip(self.table.group(group).backends());
            backends
                .map(|(index, backend)| (backend.slot, index))
                .collect()
        });
        positions.get(&backend).copied()
    }
}

/// Returns the position that a route of the listener `before` has `now`.
pub(crate) fn same_route(
    before: &Listener,
    at: RoutePosition,
    now: &Listener,
) -> Option<RoutePosition> {
    SiteSuccessors::on(now, before.site(at)).route(now, before.route(at))
}
