//! Whether this node hears enough of the cluster to choose another writer.
//!
//! A shared store says which nodes exist, and which have died. Without one, a node counts those
//! that it has heard, and only the larger side of a split forgets the silent ones. Half of the
//! nodes are then enough, or the survivor of a pair could never act.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::{ActiveNode, SILENT_AFTER, TAKE_WITHIN};
use crate::Moment;

/// Longest wait for the registered nodes after a start.
const REGISTERED_WITHIN: Duration = Duration::from_secs(5);

/// A silent node counts for this long, like a registration in the store.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct Majority {
    /// When each other node was last heard.
    known: BTreeMap<Arc<str>, Moment>,
    /// The least size of the cluster, until this node has first heard enough of it.
    nodes_min: usize,
    /// The time until which this node waits for the registered nodes; `None` once it has read them,
    /// or without a store.
    uncounted_until: Option<Moment>,
    /// The time until which verdicts may be those of a minority.
    minority_until: Moment,
}

impl Majority {
    /// Notes that the cluster has at least as many nodes as this node has seeds.
    pub fn expect_seeds(&mut self, count: usize) {
        self.nodes_min = count;
    }

    /// Notes that a store will soon say which other nodes exist.
    pub fn await_registrations(&mut self, now: Moment) {
        self.uncounted_until = Some(now + REGISTERED_WITHIN);
    }

    /// Compares the nodes that are heard with the other nodes that are `registered` in the store.
    pub fn count_registered(
        &mut self,
        there: &[ActiveNode<'_>],
        registered: &[Arc<str>],
        now: Moment,
    ) {
        let heard = heard_names(there, now);
        let silent = registered.iter().filter(|name| !heard.contains(*name));
        self.conclude(silent.count() <= heard.len(), now);
        self.uncounted_until = None;
    }

    /// Compares the nodes that are heard with those that were heard earlier and have not `left`.
    pub fn count_known(&mut self, there: &[ActiveNode<'_>], left: &[Arc<str>], now: Moment) {
        let heard = heard_names(there, now);
        let present = 1 + heard.len();
        self.known.retain(|name, _| !left.contains(name));
        self.known.extend(heard.into_iter().map(|name| (name, now)));
        let all = self.nodes_min.max(1 + self.known.len());
        let is_enough = match self.uncounted_until {
            // A node that has started without its store and hears no other is probably cut off.
            Some(_) => 2 * present > all.max(2),
            None => 2 * present >= all,
        };
        if is_enough {
            self.known
                .retain(|_, heard_at| now < *heard_at + FORGOTTEN_AFTER);
        }
        self.conclude(is_enough, now);
    }

    /// Reports whether the verdicts of this node rest on enough nodes.
    #[must_use]
    pub fn is_heard(&self, now: Moment) -> bool {
        self.nodes_min == 0
            && now >= self.minority_until
            && self.uncounted_until.is_none_or(|until| now >= until)
    }

    fn conclude(&mut self, is_enough: bool, now: Moment) {
        if is_enough {
            self.nodes_min = 0;
        } else {
            // Nodes that return need a moment to send their findings.
            self.minority_until = now + TAKE_WITHIN;
        }
    }
}

fn heard_names(there: &[ActiveNode<'_>], now: Moment) -> BTreeSet<Arc<str>> {
    there
        .iter()
        .filter(|node| node.heard.is_some_and(|at| now <= at + SILENT_AFTER))
        .map(|node| Arc::clone(&node.member.name))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeIdentity;

    /// A node among four others, of which it hears the first few.
    struct CountingNode {
        majority: Majority,
        others: Vec<NodeIdentity>,
        left: Vec<Arc<str>>,
        registered: Option<Vec<Arc<str>>>,
        now: Moment,
    }

    impl CountingNode {
        fn new(seeds: usize) -> CountingNode {
            let mut majority = Majority::default();
            majority.expect_seeds(seeds);
            let others = (0..4).map(|number| NodeIdentity {
                name: format!("n{number}").into(),
                generation: 1,
                address: ([127, 0, 0, 1], 1).into(),
            });
            CountingNode {
                majority,
                others: others.collect(),
                left: Vec::new(),
                registered: None,
                now: Moment::from_secs(10),
            }
        }

        fn names(&self, count: usize) -> Vec<Arc<str>> {
            self.others[..count]
                .iter()
                .map(|node| Arc::clone(&node.name))
                .collect()
        }

        /// Returns whether it has a majority after hearing `count` others for some `seconds`.
        fn hear(&mut self, count: usize, seconds: u32) -> bool {
            for _ in 0..seconds {
                self.now += Duration::from_secs(1);
                let there =
                    Vec::from_iter(
                        self.others
                            .iter()
                            .enumerate()
                            .map(|(at, member)| ActiveNode {
                                member,
                                heard: Some(if at < count { self.now } else { Moment::ZERO }),
                                serves: true,
                                version: 0,
                            }),
                    );
                match &self.registered {
                    Some(names) => self.majority.count_registered(&there, names, self.now),
                    None => self.majority.count_known(&there, &self.left, self.now),
                }
            }
            self.majority.is_heard(self.now)
        }
    }

    #[test]
    fn half_of_the_registered_nodes_are_not_enough() {
        for (heard, registered, is_enough) in [
            (0, 0, true),
            (0, 1, false),
            (1, 2, true),
            (1, 3, false),
            (2, 4, true),
        ] {
            let mut node = CountingNode::new(5);
            node.registered = Some(node.names(registered));
            assert_eq!(node.hear(heard, 1), is_enough, "{heard} of {registered}");
        }
    }

    #[test]
    fn nodes_that_start_without_their_store_count_their_seeds() {
        for (seeds, heard, is_enough) in [(0, 0, false), (0, 1, true), (4, 1, false), (5, 2, true)]
        {
            let mut node = CountingNode::new(seeds);
            node.majority.await_registrations(Moment::ZERO);
            assert_eq!(
                node.hear(heard, 60),
                is_enough,
                "{heard} with {seeds} seeds"
            );
        }
    }

    #[test]
    fn smaller_side_of_a_split_stays_a_minority_without_a_store() {
        let mut node = CountingNode::new(0);
        assert!(node.hear(4, 1));
        assert!(!node.hear(1, 7200));
        assert!(!node.hear(2, 1), "findings have yet to arrive");
        assert!(node.hear(2, 3));
    }

    #[test]
    fn nodes_that_die_one_by_one_leave_a_majority() {
        let mut node = CountingNode::new(5);
        assert!(!node.hear(1, 60));
        for count in (0..=4).rev() {
            assert!(node.hear(count, 40), "{count}");
        }
    }

    #[test]
    fn nodes_that_have_left_do_not_count() {
        let mut node = CountingNode::new(0);
        assert!(node.hear(4, 1));
        node.left = node.names(4);
        assert!(node.hear(0, 1));
    }
}
