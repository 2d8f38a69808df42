//! The order in which clients lose a scarce resource.
//!
//! The client that holds the most loses first, beginning with what has stalled. A client within its
//! share loses nothing else. Memory, connections, the space for bodies and the slots of a group are
//! all taken back in this order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::client_limits::hash_of_customer;

/// A request or connection, with the amount that ending it would free.
#[derive(Clone, Copy, Debug)]
pub struct HeldResource<T> {
    pub id: T,
    /// A number that is the same for all holdings of a client.
    pub client: u64,
    pub amount: u64,
    /// True if its client has stopped sending or reading.
    pub is_stalled: bool,
}

/// The holdings of clients, as an iterator in the order in which they are lost. Adding or removing
/// one takes logarithmic time, so a worker can collect them over many iterations of its loop.
pub struct Holders<T> {
    share: u64,
    added: u64,
    holdings: BTreeMap<HoldingRank, T>,
    totals: BTreeMap<u64, u64>,
    /// The clients that have something to lose, each behind its total.
    losers: BTreeSet<(u64, u64)>,
}

/// Of the holdings of a client, the greatest is lost first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HoldingRank {
    client: u64,
    is_stalled: bool,
    amount: u64,
    number: u64,
}

/// The client that loses next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LargestHolder {
    pub client: u64,
    pub total: u64,
    /// True if the holding that it loses next has stalled.
    pub is_stalled: bool,
}

/// Returns the number of the client at an address. An IPv6 /48 is one client.
#[must_use]
pub fn holder_number(address: Option<SocketAddr>) -> u64 {
    address.map_or(0, |address| hash_of_customer(0, address.ip()))
}

impl<T> Holders<T> {
    #[must_use]
    pub fn new(share: u64) -> Holders<T> {
        Holders {
            share,
            added: 0,
            holdings: BTreeMap::new(),
            totals: BTreeMap::new(),
            losers: BTreeSet::new(),
        }
    }

    /// Returns the amount that a client holds.
    #[must_use]
    pub fn total(&self, client: u64) -> u64 {
        self.totals.get(&client).copied().unwrap_or(0)
    }

    /// Returns the client that loses next; `None` if none has anything to lose.
    #[must_use]
    pub fn largest(&self) -> Option<LargestHolder> {
        let &(total, client) = self.losers.last()?;
        Some(LargestHolder {
            client,
            total,
            is_stalled: self.first_lost(client)?.is_stalled,
        })
    }

    /// Returns the totals of the `count` largest clients that have something to lose.
    pub(super) fn largest_totals(&self, count: usize) -> BTreeMap<u64, u64> {
        let largest = self.losers.iter().rev().take(count);
        largest.map(|&(total, client)| (client, total)).collect()
    }

    fn first_lost(&self, client: u64) -> Option<HoldingRank> {
        let greatest = HoldingRank {
            client,
            is_stalled: true,
            amount: u64::MAX,
            number: u64::MAX,
        };
        let (&rank, _) = self.holdings.range(..=greatest).next_back()?;
        (rank.client == client).then_some(rank)
    }

    fn set_total(&mut self, client: u64, total: u64) {
        if let Some(previous) = self.totals.insert(client, total) {
            self.losers.remove(&(previous, client));
        }
        if total > self.share || self.first_lost(client).is_some_and(|rank| rank.is_stalled) {
            self.losers.insert((total, client));
        }
    }
}

impl<T> Extend<HeldResource<T>> for Holders<T> {
    fn extend<I: IntoIterator<Item = HeldResource<T>>>(&mut self, holdings: I) {
        for holding in holdings {
            self.added += 1;
            let rank = HoldingRank {
                client: holding.client,
                is_stalled: holding.is_stalled,
                amount: holding.amount,
                number: self.added,
            };
            self.holdings.insert(rank, holding.id);
            self.set_total(rank.client, self.total(rank.client) + rank.amount);
        }
    }
}

impl<T> Iterator for Holders<T> {
    type Item = HeldResource<T>;

    fn next(&mut self) -> Option<HeldResource<T>> {
        let &(total, client) = self.losers.last()?;
        let rank = self.first_lost(client)?;
        let id = self.holdings.remove(&rank)?;
        self.set_total(client, total - rank.amount);
        Some(HeldResource {
            id,
            client,
            amount: rank.amount,
            is_stalled: rank.is_stalled,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_client_loses_first_and_keeps_its_share_unless_that_stalls() {
        let mut holders = Holders::new(10);
        for (id, client, amount, is_stalled) in [
            ('a', 1, 8, false),
            ('b', 1, 9, false),
            ('c', 1, 2, true),
            ('d', 2, 18, false),
            ('e', 3, 1, true),
            ('f', 3, 5, false),
            ('g', 4, 10, false),
        ] {
            holders.extend([HeldResource {
                id,
                client,
                amount,
                is_stalled,
            }]);
        }
        let lost: String = holders.map(|holding| holding.id).collect();
        assert_eq!(lost, "cdbe");
    }
}
