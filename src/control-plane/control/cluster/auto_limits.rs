//! Passes the adaptive limits that are in force, and the state of flood control, to the next
//! process. Otherwise an upgrade during a flood would fill the backends again.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use weir_balance::backends::floods::HandedFloods;
use weir_balance::table::{Group, Table};
use weir_runtime::clock::unix_micros;

/// The adaptive limits of the current table; clones share it.
#[derive(Clone, Default)]
pub(super) struct AutoLimits(Arc<Mutex<Weak<Table>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HandedAutoLimit {
    limit: u32,
    base: Duration,
    classes: u64,
}

impl AutoLimits {
    pub(super) fn adopt(&self, table: &Arc<Table>) {
        *self.0.lock() = Arc::downgrade(table);
    }

    pub(super) fn hand_over(&self) -> BTreeMap<u64, HandedAutoLimit> {
        let table = self.0.lock().upgrade();
        table
            .iter()
            .flat_map(|table| table.groups.iter())
            .filter_map(|group| {
                let status = group.auto_limit().status(group, unix_micros())?;
                let handed = HandedAutoLimit {
                    limit: status.enforced_size()?,
                    base: status.usual,
                    classes: status.classes,
                };
                Some((limit_key(group), handed))
            })
            .collect()
    }

    pub(super) fn hand_over_floods(&self) -> BTreeMap<u64, HandedFloods> {
        let table = self.0.lock().upgrade();
        table
            .iter()
            .flat_map(|table| table.groups.iter())
            .filter(|group| group.has_auto_limit())
            .map(|group| {
                (
                    limit_key(group),
                    group.auto_limit().floods().hand_over(unix_micros()),
                )
            })
            .collect()
    }

    pub(super) fn take_over(
        &self,
        limits: &BTreeMap<u64, HandedAutoLimit>,
        floods: &BTreeMap<u64, HandedFloods>,
    ) {
        let table = self.0.lock().upgrade();
        for group in table.iter().flat_map(|table| table.groups.iter()) {
            if group.has_auto_limit()
                && let Some(handed) = floods.get(&limit_key(group))
            {
                group.auto_limit().floods().take_over(handed, unix_micros());
            }
            if let Some(handed) = limits.get(&limit_key(group)) {
                let limit = group.auto_limit();
                limit.resume(
                    group,
                    handed.limit,
                    handed.base,
                    handed.classes,
                    unix_micros(),
                );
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
