//! Makes this node's slots valid only while the cluster task runs. If that stands still, the other
//! nodes soon use their part of each limit, and the workers must leave it to them.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use tokio::time::Instant;
use weir_balance::backends::limit::PartCeiling;
use weir_cluster::Moment;
use weir_cluster::quota::part_after_pause;

#[derive(Debug)]
pub(super) struct SlotLease {
    /// The start of the cluster's clock.
    origin: Instant,
    renewed_millis: AtomicU64,
    /// The number of nodes that may hold slots; 0 while this process takes no part.
    nodes: AtomicUsize,
}

impl SlotLease {
    pub(super) fn new(origin: Instant) -> SlotLease {
        SlotLease {
            origin,
            renewed_millis: AtomicU64::new(0),
            nodes: AtomicUsize::new(0),
        }
    }

    /// Records that the slots were right at the time `now`.
    pub(super) fn renew(&self, nodes: usize, now: Moment) {
        let millis = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        self.renewed_millis.store(millis, Ordering::Release);
        self.nodes.store(nodes, Ordering::Release);
    }

    /// Lets the slots stay valid without renewals.
    pub(super) fn waive(&self) {
        self.nodes.store(0, Ordering::Release);
    }
}

impl PartCeiling for SlotLease {
    fn ceiling(&self, max: u32) -> u32 {
        let nodes = self.nodes.load(Ordering::Acquire);
        let renewed = Moment::from_millis(self.renewed_millis.load(Ordering::Acquire));
        part_after_pause(max, nodes, self.origin.elapsed().saturating_sub(renewed))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn slots_shrink_without_renewals() {
        let age = Duration::from_secs(30);
        let lease = SlotLease::new(Instant::now() - age);
        for (seconds, ceiling) in [(2, 4), (30, 0), (0, 12)] {
            let renewed = lease.origin.elapsed() - Duration::from_secs(seconds);
            lease.renew(3, renewed);
            assert_eq!(lease.ceiling(12), ceiling);
        }
        lease.renew(3, Moment::ZERO);
        lease.waive();
        assert_eq!(lease.ceiling(12), 12);
    }
}
