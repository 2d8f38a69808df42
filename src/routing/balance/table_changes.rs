//! Finds the groups and sites in which a table differs from the one before it.
//!
//! Unchanged objects are the same pointers in both tables. A part of weir that follows the tables
//! keeps the last one, compares pointers, and looks only into the objects that differ.

use std::sync::Arc;

use weir_config::ObjectList;

use crate::route::site::Site;
use crate::table::{Group, Table};

static NO_GROUPS: ObjectList<Group> = ObjectList::new();
static NO_SITES: ObjectList<Site> = ObjectList::new();

/// A position at which two tables have different groups.
#[derive(Clone, Copy)]
pub struct ChangedGroup<'t> {
    /// Index in the lists of groups.
    pub index: usize,
    /// The previous group at this position; `None` if there was none.
    pub before: Option<&'t Arc<Group>>,
    /// The current group at this position; `None` if there is none.
    pub after: Option<&'t Arc<Group>>,
}

impl<'t> ChangedGroup<'t> {
    /// Leaves out subsets; returns `None` if nothing remains.
    fn without_subsets(self) -> Option<ChangedGroup<'t>> {
        let whole = ChangedGroup {
            before: self.before.filter(|group| group.required().is_empty()),
            after: self.after.filter(|group| group.required().is_empty()),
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
            .filter_map(ChangedGroup::without_subsets)
    }

    /// Does the same as [`Table::changed_groups`], but includes subsets of groups.
    pub fn changed_groups_and_subsets<'t>(
        &'t self,
        before: Option<&'t Table>,
    ) -> impl Iterator<Item = ChangedGroup<'t>> + Clone {
        let previous = before.map_or(&NO_GROUPS, |table| &table.groups);
        self.groups.differences(previous).map(|index| ChangedGroup {
            index,
            before: previous.get(index),
            after: self.groups.get(index),
        })
    }

    /// Returns at least the sites that only this table or only the table `before` has.
    pub fn changed_sites<'t>(&'t self, before: &'t Table) -> impl Iterator<Item = &'t Arc<Site>> {
        (0..self.listeners.len().max(before.listeners.len())).flat_map(|at| {
            let previous = before.sites_at(at);
            let current = self.sites_at(at);
            let removed = previous.objects_not_in(current);
            removed.chain(current.objects_not_in(previous))
        })
    }

    fn sites_at(&self, listener: usize) -> &ObjectList<Site> {
        match self.listeners.get(listener) {
            Some(Some(listener)) => &listener.sites,
            _ => &NO_SITES,
        }
    }
}
