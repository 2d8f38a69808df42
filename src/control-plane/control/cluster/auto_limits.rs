//! Passes the state of the adaptive limits to the next process. Otherwise an upgrade during a flood
//! would fill the backends again.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use weir_balance::backends::auto_limit::HandedLimit;
use weir_balance::table::{Group, Table};
use weir_runtime::clock::unix_micros;

/// The adaptive limits of the current table; clones share it.
#[derive(Clone, Default)]
pub(super) struct AutoLimits(Arc<Mutex<Weak<Table>>>);

impl AutoLimits {
    pub(super) fn adopt(&self, table: &Arc<Table>) {
        *self.0.lock() = Arc::downgrade(table);
    }

    pub(super) fn hand_over(&self) -> BTreeMap<u64, HandedLimit> {
        let table = self.0.lock().upgrade();
        let groups = table.iter().flat_map(|table| table.groups.iter());
        groups
            .filter(|group| group.has_auto_limit())
            .map(|group| {
                let controller = group.auto_limit().controller();
                (limit_key(group), controller.hand_over(unix_micros()))
            })
            .collect()
    }

    pub(super) fn take_over(&self, limits: &BTreeMap<u64, HandedLimit>) {
        let table = self.0.lock().upgrade();
        for group in table.iter().flat_map(|table| table.groups.iter()) {
            if group.has_auto_limit()
                && let Some(handed) = limits.get(&limit_key(group))
            {
                let controller = group.auto_limit().controller();
                controller.take_over(handed, unix_micros());
            }
        }
    }
}

/// Identifies the limit of a group or subset in all processes and on all nodes.
pub(crate) fn limit_key(group: &Group) -> u64 {
    let mut names = vec![group.name()];
    names.extend(group.required().iter().map(|label| &**label));
    weir_cluster::hash_strings(&names)
}
