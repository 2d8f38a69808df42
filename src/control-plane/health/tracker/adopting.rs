//! Applies a new routing table: backends stay, are added or are removed.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::Moment;
use weir_balance::backends::availability::LeavingMark;
use weir_balance::table::{Backend, BackendState, Group, Table};
use weir_balance::table_changes::ChangedGroup;
use weir_base::id::BackendSlot;

use crate::tracker::backend::{DeclaredState, StepContext, TrackedBackend};
use crate::tracker::group::TrackedGroup;
use crate::tracker::table::TrackedTable;

/// Number of backends processed between two pauses.
const PAUSE_EVERY: u32 = 64;

/// The interval of default checks follows the number of backends in steps of this size, because a
/// new interval concerns every group.
const BACKENDS_STEP: usize = 250;

impl TrackedTable {
    /// Notes which groups of the next table HTTP requests can reach.
    pub(crate) fn follow_uses(&mut self, before: Option<&Table>, table: &Table) {
        self.restated.extend(self.http_uses.follow(before, table));
    }

    /// Returns the groups to examine. A table does not contain the reason for maintenance, so these
    /// include groups with backends in maintenance. They also include groups with states that were
    /// set outside the last table, because the new table may restore the previous states.
    pub(crate) fn changes<'t>(
        &mut self,
        before: Option<&'t Table>,
        table: &'t Table,
    ) -> Vec<ChangedGroup<'t>> {
        let mut changes: Vec<_> = table.changed_groups(before).collect();
        let mut indexes = std::mem::take(&mut self.in_maintenance);
        if !self.restated.is_empty() {
            let groups = table.groups.positioned();
            let restated = groups.filter(|(_, group)| self.restated.contains(&group.slot()));
            indexes.extend(restated.map(|(index, _)| index));
        }
        for index in indexes {
            let previous = before.and_then(|table| table.groups.get(index));
            let group = table.groups.get(index);
            if let (Some(one), Some(other)) = (previous, group)
                && Arc::ptr_eq(one, other)
            {
                changes.push(ChangedGroup {
                    index,
                    before: previous,
                    after: group,
                });
            }
        }
        changes
    }

    /// Follows the changed groups. Returns whether the interval of default checks has changed in
    /// other groups, too: it depends on the number of all backends.
    pub(crate) fn adopt(
        &mut self,
        changes: &[ChangedGroup<'_>],
        configured: &dyn Fn(&Group, &Backend) -> DeclaredState,
        salt: u64,
        now: Moment,
        pause: &mut dyn FnMut(),
    ) -> bool {
        let mut previous = BTreeMap::new();
        let mut count = self.backends.len();
        for change in changes {
            previous.extend(
                change
                    .before
                    .and_then(|before| self.groups.remove_entry(&before.slot())),
            );
            count += change.after.map_or(0, |group| group.backends().len());
        }
        count -= previous
            .values()
            .map(|group| group.compiled.backends().len())
            .sum::<usize>();
        let mut has_new_intervals = false;
        let count = count.next_multiple_of(BACKENDS_STEP);
        if count != self.backends.len().next_multiple_of(BACKENDS_STEP) {
            for group in self.groups.values_mut() {
                has_new_intervals |= group.spread_default_checks(count);
            }
        }
        // The backends of the previous groups that have not yet appeared in the new ones, by slot.
        let mut left = Vec::new();
        for backend in previous
            .values()
            .flat_map(|group| group.compiled.backends())
        {
            left.resize(left.len().max(backend.slot.index() + 1), None);
            left[backend.slot.index()] = Some(backend);
        }
        for change in changes {
            let Some(compiled) = change.after else {
                continue;
            };
            let old = previous.get(&compiled.slot()).map(Box::as_ref);
            let protocol = self.http_uses.protocol(compiled.slot());
            let group = TrackedGroup::new(compiled, old, protocol, salt, count, now);
            let has_same_rules = old.is_some_and(|old| group.has_same_rules(old));
            self.groups.insert(compiled.slot(), Box::new(group));
            self.agenda.changing_groups.insert(compiled.slot());
            if old.is_some_and(|old| old.compiled.name() != compiled.name()) {
                self.rename_group(compiled);
            }
            self.agenda
                .unjudged
                .extend((!has_same_rules).then_some(compiled.slot()));
            let may_skip = has_same_rules && !self.restated.contains(&compiled.slot());
            for backend in compiled.backends() {
                let before = left.get_mut(backend.slot.index()).and_then(Option::take);
                if !may_skip || !before.is_some_and(|before| is_unchanged(backend, before)) {
                    self.track(backend, compiled, configured(compiled, backend), old, now);
                }
                if backend.withdrawal.state == BackendState::Maint {
                    self.in_maintenance.insert(change.index);
                }
                if backend.slot.0.is_multiple_of(PAUSE_EVERY) {
                    pause();
                }
            }
        }
        for backend in left.into_iter().flatten() {
            self.remove(backend.slot);
        }
        self.restated.clear();
        has_new_intervals
    }

    /// Returns the state that a known backend has for now, if `next` is declared for it. `mark`
    /// is that of the table that declares it, or an empty one.
    pub(crate) fn defer_withdrawal(
        &mut self,
        slot: BackendSlot,
        next: DeclaredState,
        mark: &LeavingMark,
    ) -> DeclaredState {
        let backend = &self.backends[&slot];
        if next.withdraws(&backend.configured) {
            mark.set(true);
            self.withdrawals.insert(slot, (next, mark.clone()));
            self.agenda.unjudged.insert(backend.entry.group);
            return backend.configured.clone();
        }
        next
    }

    /// Reports whether a backend is in use only until the workers have the newest table.
    pub(crate) fn is_leaving(&self, slot: BackendSlot) -> bool {
        self.withdrawals.contains_key(&slot)
    }

    /// Keeps the state of a backend in the new table, or starts tracking it.
    fn track(
        &mut self,
        backend: &Backend,
        group: &Group,
        configured: DeclaredState,
        old: Option<&TrackedGroup>,
        now: Moment,
    ) {
        let is_known = self.backends.get(&backend.slot).is_some_and(|known| {
            let entry = &known.entry;
            entry.group == group.slot()
                && entry.id == backend.id
                && entry.address == backend.address
        });
        if let Some(old) = old
            && is_known
        {
            let configured =
                self.defer_withdrawal(backend.slot, configured, &backend.withdrawal.leaving);
            self.update(backend.slot, now, |known, context| {
                known.carry_over(backend, configured, old, context);
            });
            return;
        }
        let local = old
            .map(|_| self.local_state(group.name(), &backend.id))
            .unwrap_or_default();
        let context = StepContext {
            now,
            unix: self.origin + now,
            ignores_silence: false,
            stats: &self.stats.health,
            group: &self.groups[&group.slot()],
        };
        self.insert(TrackedBackend::new(
            backend,
            configured,
            local,
            old.is_some(),
            context,
        ));
    }
}

/// Reports whether a backend is configured as in the previous table. A table does not contain the
/// reason for maintenance, so a backend in maintenance never counts as unchanged.
fn is_unchanged(now: &Backend, before: &Backend) -> bool {
    now.withdrawal.state != BackendState::Maint
        && (now.identity, now.weight, now.withdrawal.state)
            == (before.identity, before.weight, before.withdrawal.state)
        && now.withdrawal.drain == before.withdrawal.drain
        && now.checks.agent_port == before.checks.agent_port
        && (&now.id, &now.address) == (&before.id, &before.address)
}
