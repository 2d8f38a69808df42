//! A replicated table of facts of which only the newest counts: `(node, key) -> fact`.
//!
//! Each node writes only its own rows, and every change has a version. Changes are sent to all
//! nodes at once, but at most every `PUSH_EVERY`. Every report of a node names its newest version,
//! so a node that lacks changes requests them. The rows of a node end with its generation.
//!
//! Each [`Topic`] has a table of its own, so that a flood of measurements cannot delay a finding.
//! Measurements are not kept or repeated: the next one comes sooner than a repetition would.

mod message;
mod own;
mod peer;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

pub use message::FactMessage;
use own::OwnFacts;
use peer::PeerFacts;
use strum::VariantArray;

use super::Moment;
use super::member::NodeIdentity;
use super::wire::{MalformedValue, WireReader};

/// Maximum size of a fact in bytes, without the few that frame it.
pub const FACT_BYTES_MAX: usize = 1200;

/// Maximum number of another node's facts that are kept on backends that this node does not know.
pub(crate) const UNKNOWN_MAX: usize = 1024;

/// Shortest interval between two messages with news.
const PUSH_EVERY: Duration = Duration::from_millis(50);

/// Longest wait for the rest of another node's facts before it is requested again.
const PULL_AGAIN: Duration = Duration::from_millis(250);

/// Minimum interval between two responses to one node's requests. A response may have thousands of
/// times as many bytes as the request, so frequent requests would cause much traffic.
const REPLY_EVERY: Duration = PULL_AGAIN.checked_div(2).expect("not by zero");

/// Interval between two removals of old entries.
const FORGET_EVERY: Duration = Duration::from_secs(1);

/// The tables that nodes replicate, those whose facts last first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
pub enum Topic {
    Findings,
    ExternalResults,
    Measurements,
}

/// A value in a [`FactTable`].
pub trait Fact: Clone + PartialEq {
    const TOPIC: Topic;
    /// Whether facts are kept, and repeated for nodes that have missed them.
    const LASTS: bool = true;

    /// Reports whether the previous release does not know its kind. That rejects the whole page, so
    /// such facts get pages of their own.
    fn is_new_kind(&self) -> bool {
        false
    }

    /// Writes the fact. Its first byte is its kind, which must not be 0.
    fn put(&self, to: &mut Vec<u8>);

    /// Reads the rest of a fact. Versions and counts in it may be at most `number_max`.
    ///
    /// # Errors
    /// If the bytes are no such fact.
    fn read(
        key: u64,
        kind: u8,
        from: &mut WireReader<'_>,
        number_max: u64,
    ) -> Result<Self, MalformedValue>;
}

/// A key with its new fact; `None` if the fact is withdrawn.
pub type FactChange<F> = (u64, Option<F>);

/// Another node that is present.
#[derive(Clone, Copy, Debug)]
pub struct ActiveNode<'a> {
    pub member: &'a NodeIdentity,
    /// Time of the last datagram received from it.
    pub heard: Option<Moment>,
    /// True if it serves clients.
    pub serves: bool,
    /// The newest version of its facts on a topic, as it has reported.
    pub version: u64,
}

pub struct FactTable<F> {
    own: OwnFacts<F>,
    peers: BTreeMap<Arc<str>, PeerFacts<F>>,
    output: VecDeque<(Option<Arc<str>>, Vec<u8>)>,
    push_at: Moment,
    /// The time at which old entries were last removed.
    tidied: Moment,
}

impl<F> Default for FactTable<F> {
    fn default() -> FactTable<F> {
        FactTable {
            own: OwnFacts::new(),
            peers: BTreeMap::new(),
            output: VecDeque::new(),
            push_at: Moment::ZERO,
            tidied: Moment::ZERO,
        }
    }
}

impl<F: Fact> FactTable<F> {
    /// Sets or withdraws a fact of this node.
    pub fn set(&mut self, key: u64, fact: Option<F>) {
        self.own.note(key, fact, self.tidied);
    }

    /// Returns a fact of this node.
    pub(crate) fn own(&self, key: u64) -> Option<&F> {
        self.own.fact(key)
    }

    /// Returns a fact of another node.
    pub(crate) fn peer_fact(&self, node: &str, key: u64) -> Option<&F> {
        self.peers.get(node)?.facts.get(&key)
    }

    /// Returns the keys under which another node has facts.
    pub(crate) fn peer_keys(&self, node: &str) -> impl Iterator<Item = u64> {
        let peer = self.peers.get(node).into_iter();
        peer.flat_map(|peer| peer.facts.keys().copied())
    }

    /// Returns the facts of all nodes under a key, first that of this node.
    pub(crate) fn all_nodes(&self, key: u64) -> impl Iterator<Item = &F> {
        let peers = self
            .peers
            .values()
            .filter_map(move |peer| peer.facts.get(&key));
        self.own(key).into_iter().chain(peers)
    }

    /// Returns the lowest key from `start` on that any node has.
    pub(crate) fn next_key(&self, start: Bound<u64>) -> Option<u64> {
        let range = (start, Bound::Unbounded);
        let peers = self
            .peers
            .values()
            .filter_map(|peer| peer.facts.range(range).next());
        let own = self.own.entries.range(range).next().map(|(key, _)| key);
        peers.map(|(key, _)| key).chain(own).min().copied()
    }

    /// Returns the newest version of this node's facts.
    pub(crate) fn version(&self) -> u64 {
        self.own.version
    }

    /// Sets which other nodes are present. Returns the facts that have ended with a generation.
    pub fn look_around(&mut self, there: &[ActiveNode<'_>]) -> Vec<FactChange<F>> {
        let mut ended = Vec::new();
        for active in there {
            let peer = peer_entry(&mut self.peers, active.member, &mut ended);
            peer.newest = peer.newest.max(active.version);
        }
        if self.peers.len() > there.len() {
            self.peers
                .retain(|name, _| there.iter().any(|active| active.member.name == *name));
        }
        ended
    }

    /// Processes a message of another node, and returns what has changed. `wants` gets each new
    /// fact with its key and the number of facts that are kept of that node. Those that it rejects
    /// are skipped.
    pub fn handle(
        &mut self,
        from: &NodeIdentity,
        message: FactMessage<F>,
        wants: impl Fn(u64, &F, usize) -> bool,
        now: Moment,
    ) -> Vec<FactChange<F>> {
        let mut changes = Vec::new();
        let peer = peer_entry(&mut self.peers, from, &mut changes);
        if peer.generation != from.generation {
            return changes;
        }
        match message {
            FactMessage::Pull { .. } if peer.responded.is_some_and(|at| now < at + REPLY_EVERY) => {
            }
            FactMessage::Pull { version } => {
                peer.responded = Some(now);
                for page in self.own.pages_after(version) {
                    self.output
                        .push_back((Some(Arc::clone(&from.name)), page.bytes()));
                }
            }
            FactMessage::Page { from, to, entries } => {
                changes.extend(peer.take(from, to, entries, wants))
            }
        }
        changes
    }

    /// Requests the facts again that were skipped.
    pub(crate) fn request_skipped(&mut self) {
        for peer in self.peers.values_mut() {
            peer.have = peer.skipped_after.take().unwrap_or(peer.have);
        }
    }

    /// Sends this node's news, and requests what it lacks.
    pub fn step(&mut self, now: Moment) {
        if now >= self.push_at {
            for page in self.own.news() {
                self.push_at = now + PUSH_EVERY;
                self.output.push_back((None, page.bytes()));
            }
        }
        for (name, peer) in &mut self.peers {
            let waits = peer.requested.is_some_and(|at| now < at + PULL_AGAIN);
            if F::LASTS && peer.have < peer.newest && !waits {
                peer.requested = Some(now);
                let pull = FactMessage::<F>::Pull { version: peer.have };
                self.output
                    .push_back((Some(Arc::clone(name)), pull.bytes()));
            }
        }
        if now >= self.tidied + FORGET_EVERY {
            self.tidied = now;
            self.own.forget(now);
        }
    }

    /// Returns the next message and the node it is for; without a name it is for all present nodes.
    pub(crate) fn poll_output(&mut self) -> Option<(Option<Arc<str>>, Vec<u8>)> {
        self.output.pop_front()
    }

    /// Asserts the invariants.
    pub(crate) fn check(&self) {
        self.own.check();
    }
}

/// Returns the facts of a node. If this is a new generation of it, the previous ones are added to
/// `ended`.
fn peer_entry<'p, F>(
    peers: &'p mut BTreeMap<Arc<str>, PeerFacts<F>>,
    member: &NodeIdentity,
    ended: &mut Vec<FactChange<F>>,
) -> &'p mut PeerFacts<F> {
    let peer = peers
        .entry(Arc::clone(&member.name))
        .or_insert_with(|| PeerFacts::new(0));
    if peer.generation < member.generation {
        let before = std::mem::replace(peer, PeerFacts::new(member.generation));
        ended.extend(before.facts.into_keys().map(|key| (key, None)));
    }
    peer
}

#[cfg(test)]
mod tests;
