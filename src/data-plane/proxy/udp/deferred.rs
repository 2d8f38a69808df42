//! The datagrams that have found a limit full just after an upgrade.
//!
//! The flows of the previous process have the slots until that has stopped reading and has reported
//! so. A connection would wait for them in the queue of its group.

use std::collections::VecDeque;

use super::flow::FlowClient;

/// Microseconds after the start of a process in which datagrams may wait.
const DEFER_MICROS: u64 = 2_000_000;

/// Maximum memory for the datagrams of one worker.
const BYTES_MAX: usize = 1024 * 1024;

type DeferredDatagram = (FlowClient, Box<[u8]>);

#[derive(Default)]
pub(super) struct DeferredDatagrams {
    waiting: VecDeque<DeferredDatagram>,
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
            self.waiting.push_back((client, bytes.into()));
        }
        has_room
    }

    /// Removes all datagrams for another attempt, oldest first.
    pub(super) fn take(&mut self) -> VecDeque<DeferredDatagram> {
        self.bytes = 0;
        std::mem::take(&mut self.waiting)
    }
}
