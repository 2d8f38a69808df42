//! The datagrams that have found a limit full just after an upgrade.
//!
//! The flows of the previous process have the slots until that has stopped reading and has reported
//! so. A connection would wait for them in the queue of its group.

use std::collections::{HashSet, VecDeque};

use super::flow::FlowClient;

/// Microseconds after the start of a process in which datagrams may wait.
const DEFER_MICROS: u64 = 2_000_000;

/// Maximum memory for the datagrams of one worker.
const BYTES_MAX: usize = 1024 * 1024;

type DeferredDatagram = (FlowClient, Box<[u8]>);

#[derive(Default)]
pub(super) struct DeferredDatagrams {
    waiting: VecDeque<DeferredDatagram>,
    clients: HashSet<FlowClient>,
    bytes: usize,
    until_micros: u64,
}

impl DeferredDatagrams {
    /// Lets datagrams wait for a while, because this process has just inherited its sockets.
    pub(super) fn begin(&mut self, now_micros: u64) {
        self.until_micros = now_micros + DEFER_MICROS;
    }

    /// Keeps a datagram, and returns false if it must be dropped instead.
    pub(super) fn push(&mut self, client: FlowClient, bytes: &[u8], now_micros: u64) -> bool {
        let total = self.bytes + size_of::<DeferredDatagram>() + bytes.len();
        let has_room = now_micros < self.until_micros && total <= BYTES_MAX;
        if has_room {
            self.bytes = total;
            self.clients.insert(client);
            self.waiting.push_back((client, bytes.into()));
        }
        has_room
    }

    /// Keeps a datagram if an earlier one of its client waits, which it must not overtake.
    #[inline]
    pub(super) fn push_behind(
        &mut self,
        client: FlowClient,
        bytes: &[u8],
        now_micros: u64,
    ) -> bool {
        !self.is_empty() && self.clients.contains(&client) && self.push(client, bytes, now_micros)
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Removes all datagrams for another attempt, oldest first.
    pub(super) fn take(&mut self) -> VecDeque<DeferredDatagram> {
        self.bytes = 0;
        self.clients = HashSet::new();
        std::mem::take(&mut self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use weir_base::id::ListenerSlot;

    use super::*;
    use crate::udp::entrance::EntranceId;

    #[test]
    fn datagrams_wait_in_order_and_only_within_the_bounds() {
        let [one, other] = [1, 2].map(|port| FlowClient {
            entrance: EntranceId(1),
            listener: ListenerSlot(0),
            address: ([192, 0, 2, 1], port).into(),
            local: None,
        });
        let mut deferred = DeferredDatagrams::default();
        assert!(!deferred.push(one, b"without an upgrade", 0));
        deferred.begin(0);
        assert!(deferred.push(one, b"a", 1) && deferred.push_behind(one, b"b", 1));
        assert!(!deferred.push_behind(other, b"c", 1));
        assert!(!deferred.push(one, &vec![0; BYTES_MAX], 1));
        assert!(!deferred.push(one, b"too late", DEFER_MICROS));
        let taken = deferred.take().into_iter().flat_map(|(_, bytes)| bytes);
        assert_eq!(Vec::from_iter(taken), b"ab");
        assert!(deferred.is_empty() && !deferred.push_behind(one, b"d", 1));
    }
}
