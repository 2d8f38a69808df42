//! Finds the groups and sites in which a table differs from the one before it.
//!
//! Unchanged objects are the same pointers in both tables. A part of weir that follows the tables
//! keeps the last one, compares pointers, and looks only into the objects that differ.

use std::sync::Arc;

use crate::site::Site;
use crate::table::{Group, Table};

/// A position at which two tables have different groups.
#[derive(Clone, Copy)]
pub struct ChangedGroup<'t> {
    /// Index in the lists of groups.
    pub index: usize,
    /// The former group at this position; `None` if there was none.
    pub before: Option<&'t Arc<Group>>,
    /// The present group at this position; `None` if there is none.
    pub after: Option<&'t Arc<Group>>,
}

impl<'t> ChangedGroup<'t> {
    fn is_change(&self) -> bool {
        match (self.before, self.after) {
            (Some(before), Some(after)) => !Arc::ptr_eq(before, after),
            _ => true,
        }
    }

    /// Leaves out subsets; returns `None` if nothing remains.
    fn of_whole_groups(self) -> Option<ChangedGroup<'t>> {
        let whole = ChangedGroup {
            before: self.before.filter(|group| group.required.is_empty()),
            after: self.after.filter(|group| group.required.is_empty()),
            ..self
        };
        (whole.before.is_some() || whole.after.is_some()).then_some(whole)
    }
}

impl Table {
    /// Returns the positions at which the configured groups differ from those of the table
    /// `before`. Subsets of groups are left out: they only have backends of the whole group.
    pub fn changed_groups<'t>(
        &'t self,
        before: Option<&'t Table>,
    ) -> impl Iterator<Item = ChangedGroup<'t>> + Clone {
        self.changed_groups_and_subsets(before)
            .filter_map(ChangedGroup::of_whole_groups)
    }

    /// Does the same as [`Table::changed_groups`], but includes subsets of groups.
    pub fn changed_groups_and_subsets<'t>(
        &'t self,
        before: Option<&'t Table>,
    ) -> impl Iterator<Item = ChangedGroup<'t>> + Clone {
        let former: &[Arc<Group>] = before.map_or(&[], |table| &table.groups);
        (0..self.groups.len().max(former.len()))
            .map(|index| ChangedGroup {
                index,
                before: former.get(index),
                after: self.groups.get(index),
            })
            .filter(ChangedGroup::is_change)
    }

    /// Returns the sites that only this table or only the table `before` has.
    pub fn changed_sites<'t>(&'t self, before: &'t Table) -> impl Iterator<Item = &'t Arc<Site>> {
        (0..self.listeners.len().max(before.listeners.len())).flat_map(|at| {
            let (former, present) = changed_part(before.sites_at(at), self.sites_at(at));
            former.iter().chain(present)
        })
    }

    fn sites_at(&self, listener: usize) -> &[Arc<Site>] {
        match self.listeners.get(listener) {
            Some(Some(listener)) => &listener.sites,
            _ => &[],
        }
    }
}

/// Returns the parts of two successive lists without the objects that both have at their beginning
/// or end. If one was added or removed in the middle, only that one is left.
pub fn changed_part<'t, T>(
    before: &'t [Arc<T>],
    after: &'t [Arc<T>],
) -> (&'t [Arc<T>], &'t [Arc<T>]) {
    let (start, end) = weir_config::shared_ends(before, after);
    (
        &before[start..before.len() - end],
        &after[start..after.len() - end],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_part_has_only_what_differs() {
        let [a, b, c, new] = ["a", "b", "c", "new"].map(Arc::new);
        let list =
            |all: &[&Arc<&'static str>]| -> Vec<_> { all.iter().copied().cloned().collect() };
        let before = list(&[&a, &b, &c]);
        for (after, removed, added) in [
            (list(&[&a, &b, &c]), vec![], vec![]),
            (list(&[&a, &new, &b, &c]), vec![], vec!["new"]),
            (list(&[&a, &c]), vec!["b"], vec![]),
            (list(&[&new, &b, &c]), vec!["a"], vec!["new"]),
            (list(&[]), vec!["a", "b", "c"], vec![]),
        ] {
            let (former, present) = changed_part(&before, &after);
            let names = |part: &[Arc<&'static str>]| part.iter().map(|it| **it).collect::<Vec<_>>();
            assert_eq!((names(former), names(present)), (removed, added));
        }
    }
}
