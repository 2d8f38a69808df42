//! The order of one sender's messages: incarnation first, then sequence.
//!
//! Messages may overtake each other on the way, and an attacker may replay old ones. The window
//! remembers which of the last 64 sequence numbers were received (as in IPsec's anti-replay
//! window), so it can tell a replay from a message that was overtaken. Both are rejected, because a
//! newer message was already applied.

/// Why a message is rejected as old or repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplayError {
    /// A newer message arrived before this one.
    Overtaken,
    /// The message was received before.
    Replayed,
    /// The message is from an earlier incarnation, or too old for the window.
    Stale,
}

/// Number of sequence numbers that are remembered.
const WINDOW: u64 = u64::BITS as u64;

/// The messages received from one sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplayWindow {
    incarnation: u64,
    newest: u64,
    /// Bit n is set if the sequence number `newest - n` was received.
    received: u64,
}

impl ReplayWindow {
    /// Creates the window after a first message.
    #[must_use]
    pub(crate) fn new(incarnation: u64, sequence: u64) -> ReplayWindow {
        ReplayWindow {
            incarnation,
            newest: sequence,
            received: 1,
        }
    }

    #[must_use]
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Checks whether a message is newer than all before it, without recording it.
    ///
    /// # Errors
    /// Returns why the message is rejected.
    pub(crate) fn check(&self, incarnation: u64, sequence: u64) -> Result<(), ReplayError> {
        if incarnation != self.incarnation {
            return if incarnation > self.incarnation {
                Ok(())
            } else {
                Err(ReplayError::Stale)
            };
        }
        match self.newest.checked_sub(sequence) {
            None => Ok(()),
            Some(behind) if behind >= WINDOW => Err(ReplayError::Stale),
            Some(behind) if self.received & (1 << behind) != 0 => Err(ReplayError::Replayed),
            Some(_) => Err(ReplayError::Overtaken),
        }
    }

    /// Records a message, even one that was overtaken, so that its replay is recognized.
    ///
    /// # Errors
    /// Returns why the message is rejected.
    pub(crate) fn take(&mut self, incarnation: u64, sequence: u64) -> Result<(), ReplayError> {
        match self.check(incarnation, sequence) {
            Ok(()) if incarnation != self.incarnation => {
                *self = ReplayWindow::new(incarnation, sequence);
                Ok(())
            }
            Ok(()) => {
                let ahead = sequence - self.newest;
                self.received = if ahead < WINDOW {
                    (self.received << ahead) | 1
                } else {
                    1
                };
                self.newest = sequence;
                Ok(())
            }
            Err(ReplayError::Overtaken) => {
                self.received |= 1 << (self.newest - sequence);
                Err(ReplayError::Overtaken)
            }
            Err(other) => Err(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn incarnation_comes_before_sequence() {
        let mut window = ReplayWindow::new(5, 100);
        assert_eq!(window.take(5, 100), Err(ReplayError::Replayed));
        assert_eq!(window.take(5, 103), Ok(()));
        assert_eq!(window.take(5, 102), Err(ReplayError::Overtaken));
        assert_eq!(window.take(5, 102), Err(ReplayError::Replayed));
        assert_eq!(window.take(5, 39), Err(ReplayError::Stale));
        assert_eq!(window.take(4, 1000), Err(ReplayError::Stale));
        assert_eq!(window.take(6, 0), Ok(()));
        assert_eq!(window.take(5, 104), Err(ReplayError::Stale));
        assert_eq!(window.take(6, u64::MAX), Ok(()));
        assert_eq!(window.take(6, 0), Err(ReplayError::Stale));
    }

    proptest! {
        #[test]
        fn only_messages_newer_than_all_before_are_accepted(
            messages in prop::collection::vec((0_u64..3, 0_u64..200), 1..300),
        ) {
            let mut window = ReplayWindow::new(0, 0);
            let mut seen = BTreeSet::from([(0, 0)]);
            let mut newest = (0, 0);
            for message in messages {
                let outcome = window.take(message.0, message.1);
                prop_assert_eq!(outcome.is_ok(), message > newest);
                if outcome == Err(ReplayError::Replayed) {
                    prop_assert!(seen.contains(&message));
                }
                if outcome == Err(ReplayError::Overtaken) {
                    prop_assert!(!seen.contains(&message));
                }
                seen.insert(message);
                newest = newest.max(message);
            }
        }
    }
}
