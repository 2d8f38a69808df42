//! Lets the nodes take turns when all of them have changes. Time is an argument.
//!
//! A node that loses a commit must read and validate that of the winner before it tries again, so a
//! busy winner would win every time. Therefore the loser leaves a `waiting` key, and a node that
//! finds new ones lets as many revisions pass before its next commit. Two busy nodes can satisfy
//! each other that way and keep out a third, so the number doubles each time that the same node
//! still waits. The keys are only advice: no commit depends on them.

use std::time::{Duration, Instant};

use super::rate_limit::TokenBucket;
use crate::Revision;

/// Maximum time for which a node lets others go first. They may have died, or have nothing left to
/// commit.
const YIELD_MAX: Duration = Duration::from_millis(250);

/// Maximum number of times that the number of revisions doubles: to more than a cluster has nodes.
const DOUBLINGS_MAX: u32 = 10;

/// The `waiting` key of another node, by revisions of etcd.
#[derive(Clone, Copy, Debug)]
pub(super) struct WaitingKey {
    /// The first loss of the node since its last commit.
    pub(super) first_loss: i64,
    /// Its latest loss.
    pub(super) renewed: i64,
}

#[derive(Debug)]
pub(super) struct CommitTurns {
    /// Limits the commits of this node, also when no other one waits.
    pub(super) pace: TokenBucket,
    /// etcd's revision of the newest `waiting` key for which this node has yielded.
    honoured: i64,
    /// The oldest `since` for which this node has last yielded, and how often it did so in vain.
    longest: (i64, u32),
    /// The revision and the time until which it yields, whichever comes first.
    yields_until: Option<(Revision, Instant)>,
}

impl CommitTurns {
    pub(super) fn new(now: Instant) -> CommitTurns {
        CommitTurns {
            pace: TokenBucket::new(now),
            honoured: 0,
            longest: (0, 0),
            yields_until: None,
        }
    }

    /// Records a commit of this node, with the keys of the nodes that wait.
    pub(super) fn committed(&mut self, revision: Revision, waiting: &[WaitingKey], now: Instant) {
        let new = waiting.iter().filter(|key| key.renewed > self.honoured);
        if let Some(first_loss) = new.clone().map(|key| key.first_loss).min() {
            self.longest = match self.longest {
                (known, in_vain) if known == first_loss => {
                    (first_loss, DOUBLINGS_MAX.min(in_vain + 1))
                }
                _ => (first_loss, 0),
            };
        }
        let passing = (new.count() as u64) << self.longest.1;
        self.honoured = waiting.iter().map(|key| key.renewed).max().unwrap_or(0);
        self.yields_until = Some((Revision(revision.0 + passing), now + YIELD_MAX));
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
        let waiting = [70, 71].map(|at| WaitingKey {
            first_loss: at,
            renewed: at,
        });
        turns.committed(Revision(5), &waiting, now);
        let waits = [5, 6, 7].map(|known| turns.wait(Revision(known), now));
        assert_eq!(waits, [YIELD_MAX, YIELD_MAX, Duration::ZERO]);
        assert_eq!(turns.wait(Revision(5), now + YIELD_MAX), Duration::ZERO);
        turns.committed(Revision(8), &waiting, now);
        assert_eq!(turns.wait(Revision(8), now), Duration::ZERO);
    }

    #[test]
    fn slow_node_gets_its_turn_although_fast_ones_alternate() {
        let now = Instant::now();
        for (fast_nodes, revisions_max) in [(1, 1), (2, 4), (4, 12)] {
            let mut nodes: Vec<_> = (0..fast_nodes).map(|_| CommitTurns::new(now)).collect();
            let mut revision = 0;
            // The slow node loses whenever one of the others commits.
            while let Some(turns) = nodes
                .iter_mut()
                .find(|turns| turns.wait(Revision(revision), now).is_zero())
            {
                revision += 1;
                assert!(revision <= revisions_max, "{fast_nodes} fast nodes");
                let slow = WaitingKey {
                    first_loss: 1,
                    renewed: revision as i64,
                };
                turns.committed(Revision(revision), &[slow], now);
            }
        }
    }
}
