//! What happens to peers without an event: the worker has to ask the kernel.
//!
//! - A machine that is gone leaves data unacknowledged, which suspends keepalive probes.
//! - A peer that has finished sending is no longer read, so nothing reports that it has closed its
//!   socket altogether. With TCP, the kernel learns that from a keepalive probe.
//! - The kernel does not record when the peer of a unix socket last read, so the unread bytes are
//!   compared from one look to the next.
//!
//! A walk over the connections begins at most once a second. An idle one costs no system call.

use std::collections::HashMap;

use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_base::time::ticks::TICK_MILLIS;
use weir_runtime::driver::Driver;

use super::conn::{ConnState, SendingHalf, ShortTick};
use super::{ConnectionWalk, Connections};

/// Time between two steps of a walk.
const STEP_TICKS: u64 = 100 / TICK_MILLIS;

/// Shortest time between the starts of two walks.
const WALK_TICKS: u64 = 1000 / TICK_MILLIS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LostPeer {
    /// It had finished sending, and can no longer receive either.
    Disconnected,
    /// It has acknowledged nothing for the whole keepalive timeout.
    Unresponsive,
}

#[derive(Default)]
pub(super) struct PeerWatch {
    walk: ConnectionWalk,
    /// The tick of the next step.
    due: u64,
    /// The ticks at which the current walk and the previous one began.
    began: u64,
    previous_began: u64,
    /// The sockets that had undelivered bytes at the last look.
    pending: HashMap<Key, Undelivered>,
}

/// The undelivered bytes of a socket, with the time of its last progress when they were counted.
#[derive(Clone, Copy)]
struct Undelivered {
    bytes: u32,
    sent_at: ShortTick,
}

impl PeerWatch {
    /// Moves `sent_at` to `now` if the peer of a unix socket may have read since then.
    fn observe(&mut self, key: Key, bytes: u32, sent_at: &mut ShortTick, now: u64) {
        let has_read = match self.pending.get(&key) {
            Some(previous) if previous.sent_at == *sent_at => bytes < previous.bytes,
            // There is nothing to compare with, but a live peer reads a short message at once.
            _ => bytes as usize > BUFFER_BYTES,
        };
        if has_read {
            sent_at.set(now);
        }
        self.record(key, bytes, *sent_at);
    }

    fn record(&mut self, key: Key, bytes: u32, sent_at: ShortTick) {
        if bytes == 0 {
            self.pending.remove(&key);
        } else {
            self.pending.insert(key, Undelivered { bytes, sent_at });
        }
    }
}

impl<D: Driver> Connections<D> {
    #[inline]
    pub(crate) fn has_peers_to_check(&self) -> bool {
        self.clock.now.tick >= self.peer_watch.due
    }

    /// Returns the next connections for [`Connections::check_peer`].
    pub(crate) fn next_peers_to_check(&mut self) -> Vec<Key> {
        let now = self.clock.now.tick;
        let mut watch = std::mem::take(&mut self.peer_watch);
        if watch.walk.is_over() {
            watch.walk = ConnectionWalk::start();
            watch.previous_began = std::mem::replace(&mut watch.began, now);
            watch
                .pending
                .retain(|key, _| self.conns.find(*key).is_some());
            watch.pending.shrink_to_fit();
        }
        let keys = watch.walk.step(self);
        watch.due = now + STEP_TICKS;
        if watch.walk.is_over() {
            watch.due = watch.due.max(watch.began + WALK_TICKS);
        }
        self.peer_watch = watch;
        keys
    }

    /// Returns how the other end of a connection was lost, if it was.
    pub(crate) fn check_peer(&mut self, key: Key) -> Option<LostPeer> {
        let conn = self.conns.find(key)?;
        if !conn.established || conn.state != ConnState::Open {
            return None;
        }
        let socket = conn.transport.socket()?;
        let is_half_closed = conn.ended && conn.sending_half == SendingHalf::Open;
        if is_half_closed && self.driver.is_disconnected(socket) {
            return Some(LostPeer::Disconnected);
        }
        let now = self.clock.now.tick;
        let watch = &mut self.peer_watch;
        // A FIN needs an acknowledgement, too.
        let has_sent = conn.sent_at.elapsed(now) <= now - watch.previous_began
            || conn.sending_half == SendingHalf::Ended;
        let was_pending = watch.pending.contains_key(&key);
        if !has_sent && !was_pending {
            return None;
        }
        let bytes = conn.unacknowledged_bytes(&self.driver);
        if bytes == 0 && !was_pending {
            return None;
        }
        if self.driver.time_since_delivery(socket).is_none() {
            self.observe_unix_reader(key);
            return None;
        }
        watch.record(key, bytes, conn.sent_at);
        self.driver
            .is_unresponsive(socket)
            .then_some(LostPeer::Unresponsive)
    }

    /// Records the progress of a connection, if it is a unix socket.
    #[cold]
    pub(crate) fn observe_unix_reader(&mut self, key: Key) {
        if let Some(conn) = self.conns.find_mut(key)
            && let Some(socket) = conn.transport.socket()
            && self.driver.time_since_delivery(socket).is_none()
        {
            let unread = conn.unacknowledged_bytes(&self.driver);
            let now = self.clock.now.tick;
            self.peer_watch.observe(key, unread, &mut conn.sent_at, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use weir_base::slab::Slab;

    use super::*;

    #[test]
    fn reader_makes_progress_while_a_long_queue_shrinks() {
        let key = Slab::default().insert_with(|_| ());
        let mut readers = PeerWatch::default();
        let mut sent_at = ShortTick::default();
        for (now, unread, silence) in [
            (20, 90_000, 0),
            (25, 90_000, 5),
            (30, 900, 0),
            (40, 900, 10),
        ] {
            readers.observe(key, unread, &mut sent_at, now);
            assert_eq!(sent_at.elapsed(now), silence);
        }
        // A send has filled the socket again.
        sent_at.set(45);
        readers.observe(key, 90_000, &mut sent_at, 55);
        assert_eq!(sent_at.elapsed(55), 0);
        sent_at.set(60);
        readers.observe(key, 900, &mut sent_at, 70);
        assert_eq!(sent_at.elapsed(70), 10, "a short message was not read");
    }
}
