//! The facts that another node has reported in its current generation.
//!
//! A node may report facts on any number of backends that this node does not know, so some are
//! skipped. Perhaps the other node only got a new configuration earlier, so they can be requested
//! again.

use std::collections::{BTreeMap, BTreeSet};

use super::{Fact, FactChange, Moment};

pub(super) struct PeerFacts<F> {
    pub(super) generation: u64,
    /// All facts up to this version were received.
    pub(super) have: u64,
    /// The newest version that the other node has announced.
    pub(super) newest: u64,
    /// Time at which the missing facts were requested from the other node.
    pub(super) requested: Option<Moment>,
    /// Time at which the other node's last request got a reply.
    pub(super) responded: Option<Moment>,
    /// The version after which facts were skipped.
    pub(super) skipped_after: Option<u64>,
    pub(super) facts: BTreeMap<u64, F>,
}

impl<F> PeerFacts<F> {
    pub(super) fn new(generation: u64) -> PeerFacts<F> {
        PeerFacts {
            generation,
            have: 0,
            newest: 0,
            requested: None,
            responded: None,
            skipped_after: None,
            facts: BTreeMap::new(),
        }
    }
}

impl<F: Fact> PeerFacts<F> {
    /// Applies the changes between two versions; returns those that are new here.
    pub(super) fn take(
        &mut self,
        from: u64,
        to: u64,
        entries: Vec<FactChange<F>>,
        wants: impl Fn(u64, &F, usize) -> bool,
    ) -> Vec<FactChange<F>> {
        let is_newest = to > self.newest;
        self.newest = self.newest.max(to);
        if !F::LASTS {
            return if is_newest { entries } else { Vec::new() };
        }
        // A page from version 0 replaces everything, even if this node had a newer version.
        if from > 0 && (from > self.have || to <= self.have) {
            return Vec::new();
        }
        (self.have, self.requested) = (to, None);
        let mut changes = Vec::new();
        if from == 0 {
            self.skipped_after = None;
            // Facts that this page does not repeat are withdrawn.
            let repeated: BTreeSet<u64> = entries.iter().map(|(key, _)| *key).collect();
            let withdrawn = self.facts.extract_if(.., |key, _| !repeated.contains(key));
            changes.extend(withdrawn.map(|(key, _)| (key, None)));
        }
        for (key, fact) in entries {
            match (self.facts.get(&key), &fact) {
                (known, fact) if known == fact.as_ref() => continue,
                (None, Some(fact)) if !wants(key, fact, self.facts.len()) => {
                    self.skipped_after.get_or_insert(from);
                    continue;
                }
                (_, Some(fact)) => self.facts.insert(key, fact.clone()),
                (_, None) => self.facts.remove(&key),
            };
            changes.push((key, fact));
        }
        changes
    }
}
