//! The choice of nodes that check a backend: every node bids for every backend, the best bids win.
//!
//! A bid depends only on the node's name and the backend (rendezvous hashing, Thaler and
//! Ravishankar 1998). So all nodes compute the same order without messages, each node has about an
//! equal part, and a node that joins or leaves moves only its own part.

use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use weir_base::splitmix::{STEP, mix};

use xxhash_rust::xxh3::xxh3_64;

/// The nodes that bid: their names, and the numbers from which their bids are computed.
pub(super) type Bidders = BTreeMap<Arc<str>, u64>;

/// Returns the number from which a node's bids are computed.
pub(super) fn bidder(name: &str) -> u64 {
    xxh3_64(name.as_bytes())
}

/// Returns all nodes, the one with the best bid for `key` first.
pub(super) fn ranked(key: u64, bidders: &Bidders) -> impl Iterator<Item = &Arc<str>> {
    let mut bids: BinaryHeap<(u64, &Arc<str>)> = bidders
        .iter()
        .map(|(name, number)| (bid(*number, key), name))
        .collect();
    std::iter::from_fn(move || bids.pop().map(|(_, name)| name))
}

/// Hashes both numbers with the finalizer of SplitMix64.
pub(super) fn bid(number: u64, key: u64) -> u64 {
    mix(number ^ key.wrapping_mul(STEP))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bidders(names: impl IntoIterator<Item = u32>) -> Bidders {
        let names = names.into_iter().map(|number| format!("n{number}"));
        names
            .map(|name| (Arc::from(&*name), bidder(&name)))
            .collect()
    }

    proptest! {
        #[test]
        fn node_that_leaves_keeps_the_order_of_the_others(
            key: u64, count in 2_u32..20, gone in 0_u32..20,
        ) {
            let all = bidders(0..count);
            let fewer = bidders((0..count).filter(|number| *number != gone));
            let gone = format!("n{gone}");
            let order = ranked(key, &all).filter(|name| ***name != gone);
            prop_assert!(order.eq(ranked(key, &fewer)));
        }
    }

    #[test]
    fn seats_are_spread_evenly_over_nodes() {
        let bidders = bidders(0..50);
        let mut parts: BTreeMap<&Arc<str>, u32> = BTreeMap::new();
        for key in 0..10_000_u64 {
            for name in ranked(xxh3_64(&key.to_le_bytes()), &bidders).take(3) {
                *parts.entry(name).or_default() += 1;
            }
        }
        assert_eq!(parts.len(), 50);
        // Each node should have 600 backends; five standard deviations are 121.
        assert!(
            parts.values().all(|part| (479..=721).contains(part)),
            "{parts:?}"
        );
    }
}
