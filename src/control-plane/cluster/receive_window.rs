//! Replay protection: each datagram number of a sender is accepted once.
//!
//! A sender numbers all its datagrams, whichever node they go to, so numbers arrive with gaps and
//! out of order. The last [`WIDTH`] are remembered exactly; older ones count as received.

/// Size of the window, in datagram numbers: enough for two datagrams to every node.
const WIDTH: u64 = u128::BITS as u64;

/// The numbers received from one sender.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SequenceWindow {
    newest: u64,
    /// Bit n is set if the number `newest - n` was received.
    taken: u128,
}

impl SequenceWindow {
    /// Records a number; returns false if it was received before, or may have been.
    pub(super) fn take(&mut self, number: u64) -> bool {
        if number > self.newest {
            let ahead = number - self.newest;
            self.taken = if ahead < WIDTH {
                self.taken << ahead | 1
            } else {
                1
            };
            self.newest = number;
            return true;
        }
        let behind = self.newest - number;
        if behind >= WIDTH || self.taken & (1 << behind) != 0 {
            return false;
        }
        self.taken |= 1 << behind;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_accepted_once_in_any_order() {
        let mut window = SequenceWindow::default();
        for number in [5, 3, 9, 4, 200, 150] {
            assert!(window.take(number), "{number}");
            assert!(!window.take(number), "{number} again");
        }
        assert!(!window.take(9), "older than what is remembered");
        assert!(window.take(200 - WIDTH + 1));
        assert!(!window.take(200 - WIDTH));
        assert!(window.take(u64::MAX));
        assert!(!window.take(0));
    }
}
