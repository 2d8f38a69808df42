//! Limits while a node has several processes: after an upgrade the old one finishes its requests,
//! and the new one serves. `weir_cluster::quota::ProcessSlots` divides the slots between them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weir_balance::backends::auto_limit::HandedLimit;
use weir_balance::table::Table;
use weir_cluster::quota::{LimitedSlots as _, ProcessSlots, SlotGrant, SlotUse};

use super::{LimitSharing, Shared};

/// The slots of the processes of this node.
pub(super) struct Processes {
    pub(super) slots: ProcessSlots,
    pub(super) role: ProcessRole,
    begun: Instant,
}

/// The place of a process among those of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessRole {
    /// It serves new connections.
    Main,
    /// Another process has taken over, and determines the slots of this one.
    Replaced,
    /// It takes over, and does not know yet what the old process uses.
    Taking,
}

/// A node's share of each limit at the time of a takeover.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HandedLimits {
    /// The slots of a node that shares its limits with others.
    slots: BTreeMap<u64, u32>,
    /// The remaining usage of the old process.
    uses: BTreeMap<u64, SlotUse>,
    /// The state of the adaptive limits.
    #[serde(default)]
    adaptive: BTreeMap<u64, HandedLimit>,
}

impl Processes {
    fn new(role: ProcessRole) -> Processes {
        Processes {
            slots: ProcessSlots::default(),
            role,
            begun: Instant::now(),
        }
    }
}

impl LimitSharing {
    /// Begins without slots, until the old process reports what it uses.
    pub(crate) fn begin_takeover(&self) {
        self.lock().processes = Some(Processes::new(ProcessRole::Taking));
    }

    /// Continues with the slots of the node, except those that the old process still uses.
    pub(crate) fn take_over(&self, handed: &HandedLimits) {
        self.automatic.take_over(&handed.adaptive);
        let mut shared = self.lock();
        if let Some(processes) = &mut shared.processes {
            processes.role = ProcessRole::Main;
            processes.slots.take_over(&handed.uses);
        }
        shared.with_quotas(|quotas, slots| quotas.take_over(&handed.slots, slots));
        shared.divide();
    }

    /// Releases the slots that this process does not need, because a new process is taking over.
    /// `table` is the current table.
    pub(crate) fn hand_over(&self, table: &Arc<Table>) -> HandedLimits {
        let is_first = self.lock().processes.is_none();
        if is_first {
            self.lock().processes = Some(Processes::new(ProcessRole::Main));
            self.adopt(table);
            self.lock().divide();
        }
        let mut shared = self.lock();
        let slots = shared.quotas.as_ref().map(|quotas| quotas.slots());
        if let Some(processes) = &mut shared.processes {
            processes.role = ProcessRole::Replaced;
        }
        // From now on the new process asks the other nodes.
        let Shared {
            scarce,
            limits,
            maxima,
            ..
        } = &mut *shared;
        scarce.select(limits, maxima, 1);
        HandedLimits {
            slots: slots.unwrap_or_default(),
            uses: shared.uses(),
            adaptive: self.automatic.hand_over(),
        }
    }

    /// Uses the slots of the node again, because the other process has not taken over.
    pub(crate) fn keep(&self) {
        let mut shared = self.lock();
        if let Some(processes) = &mut shared.processes {
            processes.role = ProcessRole::Main;
        }
        shared.divide();
    }

    /// Returns what this process and those before it use, for the one that has replaced them.
    pub(crate) fn uses(&self) -> BTreeMap<u64, SlotUse> {
        self.lock().uses()
    }

    /// Applies the reply of the process that has replaced this one.
    pub(crate) fn granted(&self, granted: &BTreeMap<u64, SlotGrant>) {
        let mut shared = self.lock();
        let Shared {
            processes, limits, ..
        } = &mut *shared;
        if let Some(processes) = processes {
            processes.slots.granted(granted, limits);
        }
    }

    /// Returns the slots that the previous process may use from now on. After its end it uses none.
    pub(crate) fn lend(&self, uses: &BTreeMap<u64, SlotUse>) -> BTreeMap<u64, SlotGrant> {
        let mut shared = self.lock();
        let Shared {
            processes, limits, ..
        } = &mut *shared;
        let processes = processes.as_mut();
        processes.map_or_else(BTreeMap::new, |processes| {
            processes.slots.lend(uses, limits)
        })
    }
}

impl Shared {
    fn uses(&mut self) -> BTreeMap<u64, SlotUse> {
        let Some(processes) = &mut self.processes else {
            return BTreeMap::new();
        };
        let now = processes.begun.elapsed();
        processes.slots.report(&mut self.limits, now)
    }

    /// Divides the limits between the processes of this node.
    pub(super) fn divide(&mut self) {
        let Some(Processes { slots, role, .. }) = &mut self.processes else {
            return;
        };
        slots.keep(|key| self.maxima.contains_key(&key));
        let from_node = self.quotas.as_ref().map(|quotas| quotas.slots());
        for (key, limit) in &self.maxima {
            let most = match (*role, &from_node) {
                (ProcessRole::Main, Some(from_node)) => from_node.get(key).copied(),
                (ProcessRole::Main, None) => Some(limit.max),
                (ProcessRole::Replaced, _) if slots.knows(*key) => None,
                // The other process has not said yet what this one may use.
                (ProcessRole::Replaced | ProcessRole::Taking, _) => {
                    Some(if limit.waits { 0 } else { limit.max })
                }
            };
            if let Some(most) = most {
                slots.with(&mut self.limits).set(*key, most);
            }
            if *role == ProcessRole::Main && from_node.is_none() {
                // No other node has slots that could be waited for.
                slots.with(&mut self.limits).set_rest_used(*key, true);
            }
        }
    }
}
