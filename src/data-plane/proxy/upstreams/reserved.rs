//! Connections to a login service that carry the questions about one client only.
//!
//! HTTP/1.1 matches responses to requests by their order. If a service responds twice, each further
//! question on that connection gets the decision about the one before it. So such a connection
//! comes from no pool and returns to none. Unlike those in `private`, it does not tie its client to
//! a backend, and a client with streams may have several.

use std::collections::BTreeMap;

use weir_base::id::BackendSlot;
use weir_base::slab::Key;

/// The requests that a connection may serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reservation {
    /// The questions about this connection of a client.
    Client(Key),
    /// A single request.
    Request,
}

/// The idle connections.
#[derive(Default)]
pub(super) struct ReservedConnections {
    by_client: BTreeMap<Key, Vec<(BackendSlot, Key)>>,
    /// Their number, indexed by backend slot.
    counts: Vec<u32>,
}

impl ReservedConnections {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_client.is_empty()
    }

    pub(super) fn count(&self, slot: BackendSlot) -> u32 {
        self.counts.get(slot.index()).copied().unwrap_or(0)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Key> {
        self.by_client.values().flatten().map(|(_, key)| *key)
    }

    pub(super) fn insert(&mut self, client: Key, slot: BackendSlot, key: Key) {
        self.by_client.entry(client).or_default().push((slot, key));
        self.counts
            .resize(self.counts.len().max(slot.index() + 1), 0);
        self.counts[slot.index()] += 1;
    }

    /// Removes and returns the most recently used connection of a client that `is_wanted`.
    #[inline(never)]
    pub(super) fn take(
        &mut self,
        client: Key,
        is_wanted: impl Fn(BackendSlot, Key) -> bool,
    ) -> Option<Key> {
        let idle = self.by_client.get_mut(&client)?;
        let position = idle
            .iter()
            .rposition(|(slot, key)| is_wanted(*slot, *key))?;
        let (slot, key) = idle.remove(position);
        if idle.is_empty() {
            self.by_client.remove(&client);
        }
        self.counts[slot.index()] -= 1;
        Some(key)
    }
}
