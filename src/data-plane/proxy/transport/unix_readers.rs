//! The progress of peers that read slowly from a unix socket.
//!
//! A send completes only when the socket is almost empty, and the kernel does not tell when the
//! peer last read. So the unread bytes are compared from one passed deadline to the next.

use std::collections::HashMap;

use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::{Key, Slab};
use weir_runtime::driver::Driver;

use super::Connections;
use super::conn::{Conn, ShortTick};

/// The unread bytes of sockets, each with the time of the progress at which they were counted.
#[derive(Default)]
pub(super) struct UnixReaders(HashMap<Key, (ShortTick, u32)>);

impl UnixReaders {
    /// Moves `sent_at` to `now` if the peer may have read since then.
    fn observe(&mut self, key: Key, unread: u32, sent_at: &mut ShortTick, now: u64) {
        let has_read = match self.0.get(&key) {
            Some((counted_at, previous)) if counted_at == sent_at => unread < *previous,
            // There is nothing to compare with, but a live peer reads a short message at once.
            _ => unread as usize > BUFFER_BYTES,
        };
        if has_read {
            sent_at.set(now);
            self.0.insert(key, (*sent_at, unread));
        }
    }

    pub(super) fn forget_closed(&mut self, conns: &Slab<Conn>) {
        self.0.retain(|key, _| conns.find(*key).is_some());
    }
}

impl<D: Driver> Connections<D> {
    /// Records the progress of a connection after a deadline has passed, if it is a unix socket.
    #[cold]
    pub(crate) fn observe_unix_reader(&mut self, key: Key) {
        if let Some(conn) = self.conns.find_mut(key)
            && let Some(socket) = conn.transport.socket()
            && self.driver.time_since_delivery(socket).is_none()
        {
            let unread = conn.unacknowledged_bytes(&self.driver);
            let now = self.clock.now.tick;
            self.unix_readers
                .observe(key, unread, &mut conn.sent_at, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_makes_progress_while_a_long_queue_shrinks() {
        let key = Slab::default().insert_with(|_| ());
        let mut readers = UnixReaders::default();
        let mut sent_at = ShortTick::default();
        for (now, unread, silence) in [(10, 900, 10), (20, 90_000, 0), (30, 900, 0), (40, 900, 10)]
        {
            readers.observe(key, unread, &mut sent_at, now);
            assert_eq!(sent_at.elapsed(now), silence);
        }
        // A send has filled the socket again.
        sent_at.set(45);
        readers.observe(key, 90_000, &mut sent_at, 55);
        assert_eq!(sent_at.elapsed(55), 0);
    }
}
