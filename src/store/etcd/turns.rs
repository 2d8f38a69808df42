//! Lets the nodes take turns when all of them have changes. Time is an argument.
//!
//! A node that loses a commit must read and validate that of the winner before it tries again, so a
//! busy winner would win every time. Therefore the loser leaves a `waiting` key, and a node that
//! finds new ones lets as many revisions pass before its next commit. The keys are only advice: no
//! commit depends on them.

use std::time::{Duration, Instant};

use super::rate_limit::RateLimit;
use crate::Revision;

/// Maximum time for which a node lets others go first. They may have died, or have nothing left to
/// commit.
const YIELD_MAX: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct CommitTurns {
    /// Limits the commits of this node, also when no other one waits.
    pub(super) pace: RateLimit,
    /// etcd's revision of the newest `waiting` key for which this node has yielded.
    honoured: i64,
    /// The revision and the time until which it yields, whichever comes first.
    yields_until: Option<(Revision, Instant)>,
}

impl CommitTurns {
    pub(super) fn new(now: Instant) -> CommitTurns {
        CommitTurns {
            pace: RateLimit::new(now),
            honoured: 0,
            yields_until: None,
        }
    }

    /// Records a commit of this node, with etcd's revisions of the `waiting` keys of the others.
    pub(super) fn committed(&mut self, revision: Revision, waiting: &[i64], now: Instant) {
        let new = waiting.iter().filter(|at| **at > self.honoured).count();
        self.honoured = waiting.iter().copied().max().unwrap_or(0);
        self.yields_until = Some((Revision(revision.0 + new as u64), now + YIELD_MAX));
    }

    /// Returns how long this node yields at most before it commits the revision after `known`.
    pub(super) fn wait(&self, known: Revision, now: Instant) -> Duration {
        let yields = self.yields_until.filter(|(until, _)| known < *until);
        yields.map_or(Duration::ZERO, |(_, end)| {
            end.saturating_duration_since(now)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_yields_one_revision_for_each_waiting_node_but_only_once_and_briefly() {
        let now = Instant::now();
        let mut turns = CommitTurns::new(now);
        turns.committed(Revision(5), &[70, 71], now);
        let waits = [5, 6, 7].map(|known| turns.wait(Revision(known), now));
        assert_eq!(waits, [YIELD_MAX, YIELD_MAX, Duration::ZERO]);
        assert_eq!(turns.wait(Revision(5), now + YIELD_MAX), Duration::ZERO);
        turns.committed(Revision(8), &[70, 71], now);
        assert_eq!(turns.wait(Revision(8), now), Duration::ZERO);
    }
}
