//! Decides when a node relies on the state of etcd after a start or an outage. Time is an argument.
//!
//! etcd may be back with an old state, and the nodes that know a newer one need time to mark it
//! (`restoring`). Until then a node does not commit, and without a local copy it adopts no state.

use std::time::{Duration, Instant};

/// Time for which a node must have been able to read etcd, without finding it emptied, before it
/// relies on its state. Meanwhile every node that follows the store marks its revision, if etcd
/// lacks it. On a busy machine with two cores, the mark was in etcd 17 ms (at most 59 ms) after the
/// node had noticed the loss, and 60 ms (252 ms) with 330 other writes a second. When etcd had
/// restarted without its data, it was there 627 ms after the first response at most.
pub(super) const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// The result of a read of etcd.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    Failed,
    Empty,
    /// The store has content, but none that this node adopts.
    Unchanged,
    /// The store has a revision that this node did not know.
    Advanced,
}

#[derive(Default)]
pub(super) struct Settling {
    /// `None` if the last read has failed.
    settled_at: Option<Instant>,
    is_empty: bool,
}

impl Settling {
    pub(super) fn record(&mut self, outcome: ReadOutcome, now: Instant) {
        self.settled_at = match (outcome, self.settled_at) {
            (ReadOutcome::Failed, _) => None,
            (ReadOutcome::Empty, _) if !self.is_empty => Some(now + SETTLED_AFTER),
            (_, None) => Some(now + SETTLED_AFTER),
            // A node has committed between two reads of this one, so it has waited long enough.
            (ReadOutcome::Advanced, Some(_)) => Some(now),
            (_, Some(at)) => Some(at),
        };
        self.is_empty = outcome == ReadOutcome::Empty;
    }

    /// Returns how long this node must wait before it relies on the state of etcd.
    pub(super) fn wait(&self, now: Instant) -> Duration {
        self.settled_at
            .map_or(SETTLED_AFTER, |at| at.saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::ReadOutcome::{Advanced, Empty, Failed, Unchanged};
    use super::*;

    #[test]
    fn wait_begins_again_after_a_failure_or_a_loss_and_ends_with_a_commit_of_another_node() {
        let step = SETTLED_AFTER / 4;
        let (mut settling, mut now) = (Settling::default(), Instant::now());
        for (outcome, steps_left) in [
            (Advanced, 4),
            (Unchanged, 3),
            (Empty, 4),
            (Empty, 3),
            (Failed, 4),
            (Advanced, 4),
            (Advanced, 0),
            (Unchanged, 0),
        ] {
            now += step;
            settling.record(outcome, now);
            assert_eq!(settling.wait(now), steps_left * step);
        }
    }
}
