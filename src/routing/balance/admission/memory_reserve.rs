//! The last part of the memory limit, and which clients lose what they hold once it is in use.
//!
//! Rejecting new connections does not stop the accepted ones from growing. So within the reserve,
//! workers abort connections. At first this affects only a client that holds more than is left of
//! the first half of the reserve, as with the dynamic thresholds of a switch's shared buffer
//! (Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches",
//! 1998). A crowd of modest clients thus reaches `reject_at` before any of them is aborted. In the
//! second half any client can be affected, the largest first.

use weir_config::Overload;

use super::holders::{HeldResource, Holders};
use super::overload::ResourceReading;

/// The smallest reserve. Workers and the kernel take a few MiB between two measurements.
const RESERVE_MIN: u64 = 12 << 20;

/// The smallest allowance, which bounds the cost of measuring.
const ALLOWANCE_MIN: u64 = 128 << 10;

/// Returns the size of the reserve at the end of a memory limit.
#[must_use]
pub fn reserve_bytes(limit: u64) -> u64 {
    (limit / 16).max(RESERVE_MIN).min(limit / 4)
}

/// The use of memory under the limit that has the least room, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLevel {
    used: u64,
    limit: u64,
    workers: u64,
    is_cgroup: bool,
}

impl MemoryLevel {
    /// Returns the level of a node with this many workers; `None` if its memory has no limit.
    #[must_use]
    pub fn new(reading: &ResourceReading, limits: &Overload, workers: usize) -> Option<Self> {
        let process = MemoryLevel {
            used: reading.memory,
            limit: limits.memory_max.map_or(0, |bytes| bytes.0),
            workers: workers.max(1) as u64,
            is_cgroup: false,
        };
        let cgroup = MemoryLevel {
            used: reading.cgroup.0,
            limit: reading.cgroup.1,
            is_cgroup: true,
            ..process
        };
        let limited = [cgroup, process]
            .into_iter()
            .filter(|level| level.limit > 0);
        limited.min_by_key(|level| level.free())
    }

    /// Reports whether the limit is that of a cgroup, and not `memory_max`.
    #[must_use]
    pub fn is_cgroup(self) -> bool {
        self.is_cgroup
    }

    /// Reports whether so little is free that idle connections are at stake, too. They can grow
    /// after they were accepted, by a TLS session or a table of compressed headers.
    #[must_use]
    pub fn is_critical(self) -> bool {
        self.free() <= self.reserve() / 3
    }

    /// Returns a worker's share of the free bytes.
    #[must_use]
    pub fn free_per_worker(self) -> u64 {
        self.free() / self.workers
    }

    /// Returns how many bytes a worker may take before it measures again. All workers together get
    /// a quarter of what is free, because the bytes of a request may be kept in several forms.
    #[must_use]
    pub fn allowance(self) -> u64 {
        (self.free_per_worker() / 4).max(ALLOWANCE_MIN)
    }

    /// Returns those of a worker's `holdings` that it must abort, in order.
    #[must_use]
    pub fn select<T>(self, holdings: Vec<HeldResource<T>>) -> Vec<T> {
        let mut excess = self.excess(holdings.iter().map(|holding| holding.amount).sum());
        let share = self.free().saturating_sub(self.reserve() / 2) / self.workers;
        let mut holders = Holders::new(share);
        holders.extend(holdings);
        let mut selected = Vec::new();
        while excess > 0
            && let Some(holding) = holders.next()
        {
            excess = excess.saturating_sub(holding.amount);
            selected.push(holding.id);
        }
        selected
    }

    /// Returns how many bytes a worker frees whose clients hold `held` bytes.
    fn excess(self, held: u64) -> u64 {
        let reserve = self.reserve();
        let missing = (self.used + reserve + reserve / 4).saturating_sub(self.limit);
        let urgent = (self.used + reserve / 2).saturating_sub(self.limit);
        // Clients that hold this little are not the cause, and aborting them would not help.
        let spared = reserve / 4 / self.workers;
        // The other workers have their part to free, too.
        let part = (urgent + held / 4).min(held.saturating_sub(spared));
        missing.min(part)
    }

    fn reserve(self) -> u64 {
        reserve_bytes(self.limit)
    }

    fn free(self) -> u64 {
        self.limit.saturating_sub(self.used)
    }
}

/// Decides when a worker reclaims memory. That takes long, so it is repeated only after the usage
/// has grown by an eighth of the reserve, or by less just below the limit of a cgroup.
#[derive(Debug, Default)]
pub struct ReclaimTrigger {
    /// The lowest usage since the worker last reclaimed memory.
    lowest: u64,
}

impl ReclaimTrigger {
    /// Records a measurement, and reports whether to reclaim memory now.
    pub fn is_due(&mut self, level: MemoryLevel) -> bool {
        self.lowest = self.lowest.min(level.used);
        let mut growth = level.reserve() / 8;
        if level.is_cgroup {
            // The usage cannot grow beyond this limit: the kernel kills the process instead.
            growth = growth.min(level.free() / 2);
        }
        level.free() <= level.reserve() && level.used >= self.lowest + growth
    }

    /// Records the level after memory was reclaimed.
    pub fn reclaimed(&mut self, level: MemoryLevel) {
        self.lowest = level.used;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a level under a limit of 1,600 MiB, whose reserve begins at 1,500.
    fn level(mebibytes: u64) -> MemoryLevel {
        let reading = ResourceReading {
            cgroup: (mebibytes << 20, 1600 << 20),
            ..ResourceReading::default()
        };
        MemoryLevel::new(&reading, &Overload::default(), 1).unwrap()
    }

    fn holder(client: u64, mebibytes: u64) -> HeldResource<u64> {
        HeldResource {
            id: client,
            client,
            amount: mebibytes << 20,
            is_stalled: false,
        }
    }

    #[test]
    fn client_with_many_small_connections_loses_before_one_with_a_large_one() {
        let mut holders = vec![holder(7, 1); 1000];
        holders.push(holder(8, 60));
        assert_eq!(level(1500).select(holders.clone()), [7; 25]);
        assert_eq!(level(1590).select(holders), [7; 115]);
    }

    #[test]
    fn crowd_of_modest_clients_is_aborted_only_in_the_second_half_of_the_reserve() {
        let mut crowd: Vec<_> = (0..1000).map(|client| holder(client, 1)).collect();
        crowd[500] = holder(500, 2);
        assert!(level(1540).select(crowd.clone()).is_empty());
        let selected = level(1550).select(crowd);
        assert_eq!((selected[0], selected.len()), (500, 74));
    }

    #[test]
    fn clients_are_spared_if_something_else_has_taken_the_memory() {
        assert!(level(1700).select(vec![holder(7, 1); 25]).is_empty());
    }

    #[test]
    fn memory_is_reclaimed_again_only_after_it_has_grown() {
        let mut trigger = ReclaimTrigger::default();
        assert!(!trigger.is_due(level(1499)));
        assert!(trigger.is_due(level(1530)));
        trigger.reclaimed(level(1530));
        assert!(!trigger.is_due(level(1540)));
        assert!(!trigger.is_due(level(1510)));
        assert!(trigger.is_due(level(1525)));
        trigger.reclaimed(level(1591));
        assert!(trigger.is_due(level(1594)));
    }
}
