//! A bounded collection that all clients share, and that no client can keep the others out of.
//!
//! A fixed share for each client would also hold back a busy honest one, such as a NAT router,
//! while there is room. So any client may use all of the room, and when that runs out, the client
//! with the most entries loses its oldest.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::admission::client_limits::hash_of_customer;

/// Entries in the order of their arrival, each counted for a client.
///
/// An IPv6 /48 is one client, and so are all clients whose address is not known.
pub struct SharedCapacity<T> {
    capacity: usize,
    next: QueueTicket,
    entries: BTreeMap<QueueTicket, (QueueClient, T)>,
    clients: BTreeMap<QueueClient, BTreeSet<QueueTicket>>,
    /// The number of entries and the oldest entry of each client. The last is displaced next.
    ranks: BTreeSet<(usize, Reverse<QueueTicket>)>,
}

/// The id of an entry. It is never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueTicket(u64);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueueClient(Option<u64>);

impl<T> SharedCapacity<T> {
    #[must_use]
    pub fn new(capacity: usize) -> SharedCapacity<T> {
        SharedCapacity {
            capacity,
            next: QueueTicket(0),
            entries: BTreeMap::new(),
            clients: BTreeMap::new(),
            ranks: BTreeSet::new(),
        }
    }

    /// Reports whether there is room, or another client has more than twice as many entries as this
    /// one would have. Callers that ask first keep clients with similar shares from displacing each
    /// other's entries in turn.
    #[must_use]
    pub fn admits(&self, client: Option<IpAddr>) -> bool {
        if self.len() < self.capacity {
            return true;
        }
        let tickets = self.clients.get(&QueueClient::new(client));
        let own = tickets.map_or(0, BTreeSet::len) + 1;
        self.ranks.last().is_some_and(|(most, _)| *most > 2 * own)
    }

    /// Adds an entry. If the queue is full, also returns the entry that this one displaces.
    pub fn push(&mut self, client: Option<IpAddr>, value: T) -> (QueueTicket, Option<T>) {
        let displaced = match self.ranks.last() {
            Some(&(_, Reverse(oldest))) if self.len() >= self.capacity => self.remove(oldest),
            _ => None,
        };
        let client = QueueClient::new(client);
        let ticket = self.next;
        self.next.0 += 1;
        self.entries.insert(ticket, (client, value));
        self.update(client, |tickets| tickets.insert(ticket));
        (ticket, displaced)
    }

    /// Removes the oldest entry.
    pub fn pop(&mut self) -> Option<T> {
        let oldest = *self.entries.keys().next()?;
        self.remove(oldest)
    }

    /// Removes an entry; returns `None` if it was already removed or displaced.
    pub fn remove(&mut self, ticket: QueueTicket) -> Option<T> {
        let (client, value) = self.entries.remove(&ticket)?;
        self.update(client, |tickets| tickets.remove(&ticket));
        Some(value)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Changes the tickets of a client, and its rank with them.
    fn update(
        &mut self,
        client: QueueClient,
        change: impl FnOnce(&mut BTreeSet<QueueTicket>) -> bool,
    ) {
        let tickets = self.clients.entry(client).or_default();
        if let Some(&oldest) = tickets.first() {
            self.ranks.remove(&(tickets.len(), Reverse(oldest)));
        }
        change(tickets);
        if let Some(&oldest) = tickets.first() {
            self.ranks.insert((tickets.len(), Reverse(oldest)));
        } else {
            self.clients.remove(&client);
        }
    }
}

impl QueueClient {
    fn new(address: Option<IpAddr>) -> QueueClient {
        QueueClient(address.map(|address| hash_of_customer(0, address)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(address: &str) -> Option<IpAddr> {
        address.parse().ok()
    }

    #[test]
    fn client_with_the_most_entries_loses_its_oldest() {
        let mut queue = SharedCapacity::new(4);
        queue.push(client("192.0.2.1"), 0);
        // All of these networks are in one /48.
        let displaced = [1, 2, 3, 4, 5].map(|number| {
            let address = format!("2001:db8:0:{number}::1");
            queue.push(client(&address), number).1
        });
        assert_eq!(displaced, [None, None, None, Some(1), Some(2)]);
        assert_eq!(queue.push(client("192.0.2.2"), 6).1, Some(3));
        assert_eq!(queue.push(client("192.0.2.3"), 7).1, Some(4));
        // Now every client has one entry.
        assert_eq!(queue.push(None, 8).1, Some(0));
        assert!(std::iter::from_fn(|| queue.pop()).eq([5, 6, 7, 8]));
        assert!(queue.clients.is_empty() && queue.ranks.is_empty());
    }

    #[test]
    fn full_queue_admits_only_clients_with_a_much_smaller_share() {
        let mut queue = SharedCapacity::new(10);
        let [busy, other] = ["192.0.2.1", "192.0.2.2"].map(client);
        for (client, share) in [(busy, 10), (other, 3)] {
            for _ in 0..share {
                assert!(queue.admits(client));
                queue.push(client, ());
            }
            assert!(!queue.admits(client));
        }
        assert!(!queue.admits(busy));
    }

    #[test]
    fn ticket_of_a_displaced_entry_removes_nothing() {
        let mut queue = SharedCapacity::new(1);
        let (first, _) = queue.push(None, 1);
        let (second, _) = queue.push(None, 2);
        assert_eq!(queue.remove(first), None);
        assert_eq!(queue.remove(second), Some(2));
    }
}
