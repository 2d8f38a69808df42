//! TLS handshakes that wait to be processed, or for the other end.

use std::collections::VecDeque;
use std::time::Duration;

use weir_base::slab::Key;

/// Maximum number of handshakes that wait for the other end; each takes 4 KB. If there are more,
/// the oldest is aborted, because its client has most likely given up.
const UNFINISHED_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct Handshakes {
    /// Handshakes with bytes to process, in order of arrival.
    ready: VecDeque<Key>,
    /// Handshakes in the order in which they began. Some of them have ended since.
    begun: VecDeque<Key>,
    /// Number of handshakes in `begun` that have not ended.
    unfinished: usize,
    /// The average time for processing one handshake.
    pace: Duration,
}

/// The proof that a handshake counts as unfinished.
pub(super) struct HandshakeTicket(());

impl Handshakes {
    /// Adds a handshake that has bytes to process.
    pub(super) fn push(&mut self, key: Key) {
        self.ready.push_back(key);
    }

    pub(super) fn pop(&mut self) -> Option<Key> {
        self.ready.pop_front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    /// Records how long it took to process a handshake.
    pub(super) fn processed(&mut self, time: Duration) {
        self.pace = (self.pace * 15 + time) / 16;
    }

    /// Whether a new client would wait for longer than `limit`.
    pub(super) fn is_behind(&self, limit: Duration) -> bool {
        let count = u32::try_from(self.ready.len()).unwrap_or(u32::MAX);
        self.pace.saturating_mul(count) > limit
    }

    /// Counts a handshake as unfinished until its ticket is passed to [`Handshakes::end`].
    pub(super) fn begin(&mut self, key: Key) -> HandshakeTicket {
        self.begun.push_back(key);
        self.unfinished += 1;
        HandshakeTicket(())
    }

    /// Returns the oldest unfinished handshake if there are too many; it must be aborted.
    /// `is_unfinished` reports whether a handshake is still in progress.
    pub(super) fn evict(&mut self, is_unfinished: impl Fn(Key) -> bool) -> Option<Key> {
        if self.begun.len() >= 2 * UNFINISHED_MAX {
            self.begun.retain(|key| is_unfinished(*key));
        }
        if self.unfinished <= UNFINISHED_MAX {
            return None;
        }
        std::iter::from_fn(|| self.begun.pop_front()).find(|key| is_unfinished(*key))
    }

    /// Records that a handshake has ended, if it was counted.
    pub(super) fn end(&mut self, ticket: Option<HandshakeTicket>) {
        if let Some(HandshakeTicket(())) = ticket {
            self.unfinished -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    use super::*;
    use weir_base::slab::Slab;

    #[test]
    fn oldest_unfinished_handshake_is_given_up_for_a_new_one() {
        let mut slab = Slab::default();
        let keys: Vec<Key> = (0..4 * UNFINISHED_MAX)
            .map(|_| slab.insert_with(|_| ()))
            .collect();
        let open = RefCell::new(BTreeSet::new());
        let mut handshakes = Handshakes::default();
        let begin = |handshakes: &mut Handshakes, key: Key| {
            open.borrow_mut().insert(key);
            handshakes.begin(key);
            handshakes.evict(|key| open.borrow().contains(&key))
        };
        // Handshakes that have ended do not count towards the limit.
        for key in &keys[..3 * UNFINISHED_MAX] {
            assert_eq!(begin(&mut handshakes, *key), None);
            open.borrow_mut().remove(key);
            handshakes.end(Some(HandshakeTicket(())));
        }
        assert!(handshakes.begun.len() < 2 * UNFINISHED_MAX);
        let last = &keys[3 * UNFINISHED_MAX..];
        for key in last {
            assert_eq!(begin(&mut handshakes, *key), None);
        }
        assert_eq!(begin(&mut handshakes, keys[0]), Some(last[0]));
    }

    #[test]
    fn clients_are_turned_away_when_the_queue_takes_too_long() {
        let mut slab = Slab::default();
        let mut handshakes = Handshakes::default();
        (0..200).for_each(|_| handshakes.processed(Duration::from_millis(1)));
        for _ in 0..1_000 {
            assert!(!handshakes.is_behind(Duration::from_secs(1)));
            handshakes.push(slab.insert_with(|_| ()));
        }
        handshakes.push(slab.insert_with(|_| ()));
        assert!(handshakes.is_behind(Duration::from_millis(990)));
        handshakes.pop();
    }
}
