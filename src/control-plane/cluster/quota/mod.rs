//! Limits that all nodes of a cluster share: on requests in flight and on connections, for one
//! backend or a group.
//!
//! A limit is divided into slots, each of which is held by one node at a time. A node uses only the
//! slots that it holds, so a request that finds one waits for no other node. All nodes report what
//! they need to the one that has run longest, the *assigning* node. If a node lacks slots, the
//! assigning node first takes them back from others.
//!
//! Slots are conserved, whatever the network loses, delays or repeats, and whichever node assigns
//! them. New slots are created only when every node that may hold slots has reported how many it
//! holds (`assigner`). These are the nodes that are present and those that are registered in the
//! shared store. So the slots of a dead node are used again when its registration has ended.
//!
//! A node that is short of slots also learns whether the other nodes are using all of theirs. Only
//! then is the limit really reached, and only then may the node reject requests because of it.
//!
//! Requests never wait for a node that is missing. After a second, the remaining nodes may use at
//! least their part of each limit, such as two thirds for two nodes of three. If the missing node
//! still runs, the limit can be exceeded. This is accepted, because the others cannot know whether
//! it runs, and their clients need the backends.
//!
//! A node that was suspended must assume that the others have done so. It keeps only what they have
//! left to it ([`part_after_pause`]), and asks for more like a node that has just joined.
//!
//! A node that gets no response from the assigning node, because the network is cut or their
//! versions or settings differ, assigns slots to itself by the same rule until it gets a response.

mod assigner;
mod division;
mod held;
mod messages;
mod processes;
mod recent_need;
mod scarce;
mod shared_limit;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::Moment;
use super::member::NodeIdentity;
use super::suspension::{SUSPENDED_AFTER, SuspensionDetector};
use assigner::SlotAssigner;
pub use division::divide;
use held::{HeldSlots, LimitScope};
pub use messages::QuotaMessage;
pub use processes::{ProcessSlots, SlotGrant, SlotUse};
pub use scarce::{SlotSearch, is_scarce};

/// Time after which a message that was not confirmed is repeated.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// Maximum number of shared limits. Further ones apply to each node separately.
pub const LIMITS_SHARED_MAX: usize = 8192;

/// Interval at which a node that assigns slots to itself asks the silent oldest node again.
const ASK_OLDEST_EVERY: Duration = Duration::from_secs(1);

/// Time after its start until a node knows all others: longer than it takes to read the registered
/// nodes from the store, and to hear from them.
const KNOWS_OTHERS_AFTER: Duration = Duration::from_secs(5);

/// Time after which the registration of a suspended node may have ended.
const UNREGISTERED_AFTER: Duration = Duration::from_secs(25);

/// Maximum number of times that the assigning node responds to its own reports in one step.
const OWN_EXCHANGES_MAX: usize = 8;

/// The name and the generation of a node.
type NodeKey = (Arc<str>, u64);

/// A limit, as this node knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    pub max: u32,
    /// True if whatever exceeds the limit waits. Then a node begins with an equal part of a new
    /// limit. Otherwise it may use the whole limit until it gets slots, a moment later.
    pub waits: bool,
}

/// The use of each limit on this node.
pub trait LimitedSlots {
    /// Returns the number of slots in use.
    fn taken(&self, key: u64) -> u32;

    /// Returns the number of slots in use, plus those that requests or connections wait for.
    fn needed(&mut self, key: u64) -> u32;

    /// Sets the number of slots that may be used; `u32::MAX` if the limit is not shared. If more
    /// are in use, they stay in use until they are returned.
    fn set(&mut self, key: u64, slots: u32);

    /// Records whether all the other slots of the limit are in use, so that waiting for them is of
    /// no use.
    fn set_rest_used(&mut self, key: u64, is_rest_used: bool);
}

/// The other nodes that may hold slots.
#[derive(Clone, Copy, Debug)]
pub struct OtherNodes<'a> {
    /// Those that are present.
    pub active: &'a [&'a NodeIdentity],
    /// The names of those that are registered in the shared store.
    pub registered: &'a [Arc<str>],
    /// The time at which the registered nodes were last read, if ever.
    pub read_at: Option<Moment>,
}

/// Slots, summed over all limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuotaTotals {
    /// Slots that this node holds.
    pub held: u64,
    /// Slots of all nodes: the sum of the limits.
    pub all: u64,
}

/// The part that this node has in all shared limits.
#[derive(Default)]
pub struct Quotas {
    held: HeldSlots,
    /// Present if this node assigns the slots.
    assigner: Option<SlotAssigner>,
    /// The node that has run longest. It assigns the slots if it responds.
    oldest: Option<NodeKey>,
    /// When the oldest node is asked again, if it does not respond.
    ask_oldest_at: Moment,
    /// The time at which this node first looked for other nodes.
    begun: Option<Moment>,
    suspensions: SuspensionDetector,
    /// The time at which each node was last seen. Departed nodes stay until the store is read
    /// again.
    seen: BTreeMap<Arc<str>, Moment>,
    /// The number of nodes that may hold slots.
    nodes: usize,
    /// False while this node may not know all of them.
    knows_others: bool,
    store_read_at: Option<Moment>,
    output: VecDeque<(Arc<str>, Vec<u8>)>,
}

impl Quotas {
    /// Sets the limits. Limits that are known already keep their slots.
    pub fn adopt(&mut self, limits: &BTreeMap<u64, Limit>, slots: &mut dyn LimitedSlots) {
        let nodes = if self.knows_others { self.nodes } else { 0 };
        self.held.adopt(limits, nodes as u32, slots);
    }

    /// Gives a limit the key that it has in the next call of [`Quotas::adopt`]. It keeps its slots.
    pub fn rename(&mut self, from: u64, to: u64) {
        self.held.rename(from, to);
    }

    /// Sets the nodes of the cluster, and determines which one assigns the slots.
    pub fn look_around(&mut self, me: &NodeIdentity, others: OtherNodes<'_>, now: Moment) {
        self.follow_suspension(now);
        self.store_read_at = others.read_at;
        let active = others.active.iter().copied().chain([me]);
        let oldest = NodeIdentity::oldest(me, others.active.iter().copied());
        self.held.begin_sessions(me.generation);
        let me = node_key(me);
        let oldest = node_key(oldest);
        if self.oldest.as_ref() != Some(&oldest) {
            // If this node has become the oldest and already assigns slots to itself, it continues.
            if self.held.assigner() != Some(&oldest) {
                self.held.follow(&oldest, now);
                let session = self.held.session();
                self.assigner = (oldest == me).then(|| SlotAssigner::new(session, now));
            }
            self.oldest = Some(oldest);
        } else if self.assigner.is_none()
            && let Some(since) = self.held.silent_since(now)
        {
            self.held.follow(&me, now);
            self.assigner = Some(SlotAssigner::new(self.held.session(), since));
        }
        // A node that is gone may have registered since the registered nodes were read.
        self.seen
            .retain(|_, seen_at| others.read_at.is_some_and(|read| read <= *seen_at));
        self.seen
            .extend(active.map(|node| (Arc::clone(&node.name), now)));
        let expected: BTreeSet<_> = self.seen.keys().chain(others.registered).cloned().collect();
        let begun = *self.begun.get_or_insert(now);
        self.knows_others = now >= begun + KNOWS_OTHERS_AFTER;
        self.nodes = expected.len();
        if let Some(assigner) = &mut self.assigner {
            assigner.expect(expected, now);
        }
    }

    /// Keeps a node that was suspended from using or creating slots that the others hold.
    fn follow_suspension(&mut self, now: Moment) {
        if let Some(pause) = self.suspensions.resumes(now) {
            self.held.resume(pause, self.nodes, now);
            if let Some(assigner) = &mut self.assigner {
                assigner.resume(pause, now);
            }
        }
    }

    /// Returns the oldest node if it is silent and this node therefore assigns slots to itself.
    fn silent_oldest(&self) -> Option<&NodeKey> {
        let is_silent = self.assigner.is_some() && self.held.assigner() != self.oldest.as_ref();
        if is_silent {
            self.oldest.as_ref()
        } else {
            None
        }
    }

    /// Processes a message of another node; [`Quotas::respond`] responds to it.
    pub fn handle(
        &mut self,
        from: &NodeIdentity,
        message: QuotaMessage,
        now: Moment,
        slots: &mut dyn LimitedSlots,
    ) {
        let from = node_key(from);
        let is_assignment = matches!(message, QuotaMessage::Assign { .. });
        if is_assignment && self.silent_oldest() == Some(&from) {
            self.held.follow(&from, now);
            self.assigner = None;
        }
        self.receive(&from, message, now, slots);
    }

    fn receive(
        &mut self,
        from: &NodeKey,
        message: QuotaMessage,
        now: Moment,
        slots: &mut dyn LimitedSlots,
    ) {
        match message {
            QuotaMessage::Report {
                session,
                sequence,
                round,
                limits,
            } => {
                if let Some(assigner) = &mut self.assigner {
                    assigner.reported(from, session, sequence, round, limits, now);
                }
            }
            QuotaMessage::Assign {
                session,
                round,
                limits,
            } => self.held.assigned(from, session, round, limits, now, slots),
        }
    }

    /// Returns the number of nodes that may hold slots.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.nodes
    }

    /// Has [`Quotas::respond`] examine a limit, because its need has changed.
    pub fn watch(&mut self, key: u64) {
        self.held.watch(key);
    }

    /// Returns the number of limits whose slots are moving. While there are any,
    /// [`Quotas::respond`] should be called every few milliseconds.
    #[must_use]
    pub fn watched(&self) -> usize {
        self.held.watched()
    }

    /// Examines all limits, and queues the reports and assignments that are due.
    pub fn step(&mut self, now: Moment, slots: &mut dyn LimitedSlots) {
        self.exchange(LimitScope::All, now, slots);
    }

    /// Does the same for the limits that are watched, or about which a message has arrived.
    pub fn respond(&mut self, now: Moment, slots: &mut dyn LimitedSlots) {
        self.exchange(LimitScope::Watched, now, slots);
    }

    fn exchange(&mut self, mut scope: LimitScope, now: Moment, slots: &mut dyn LimitedSlots) {
        self.follow_suspension(now);
        let Some(to) = self.held.assigner().cloned() else {
            return;
        };
        if now >= self.ask_oldest_at
            && let Some((name, _)) = self.silent_oldest()
        {
            let probe = (Arc::clone(name), self.held.probe().bytes());
            self.output.push_back(probe);
            self.ask_oldest_at = now + ASK_OLDEST_EVERY;
        }
        for _ in 0..OWN_EXCHANGES_MAX {
            let reports = self.held.reports(scope, self.nodes, now, slots);
            scope = LimitScope::Watched;
            if self.assigner.is_none() {
                let messages = reports
                    .iter()
                    .map(|report| (Arc::clone(&to.0), report.bytes()));
                self.output.extend(messages);
                return;
            }
            let is_quiet = reports.is_empty();
            for report in reports {
                self.receive(&to, report, now, slots);
            }
            let Some(assigner) = &mut self.assigner else {
                return;
            };
            assigner.step(self.store_read_at, now);
            let assignments = assigner.assignments(now);
            let (own, others): (Vec<_>, Vec<_>) =
                assignments.into_iter().partition(|(name, _)| *name == to.0);
            let others = others.iter();
            self.output
                .extend(others.map(|(name, it)| (Arc::clone(name), it.bytes())));
            if is_quiet && own.is_empty() {
                return;
            }
            for (_, assignment) in own {
                self.receive(&to, assignment, now, slots);
            }
        }
    }

    /// Returns the next message for another node, as the body of one datagram.
    pub fn poll_output(&mut self) -> Option<(Arc<str>, Vec<u8>)> {
        self.output.pop_front()
    }

    /// Returns the slots that this node holds of each limit, for a process that takes over.
    #[must_use]
    pub fn slots(&self) -> BTreeMap<u64, u32> {
        self.held.slots()
    }

    /// Continues with the slots that the previous process of this node held.
    pub fn take_over(&mut self, held: &BTreeMap<u64, u32>, slots: &mut dyn LimitedSlots) {
        self.held.take_over(held, slots);
    }

    /// Returns whether this node has its part of every limit. That takes a moment after its start.
    #[must_use]
    pub fn are_assigned(&self) -> bool {
        self.held.are_assigned()
    }

    /// Returns the totals of all limits.
    #[must_use]
    pub fn totals(&self) -> QuotaTotals {
        self.held.totals()
    }

    /// Returns whether limits may be exceeded, because nodes that hold slots are missing.
    #[must_use]
    pub fn is_missing_nodes(&self) -> bool {
        let assigner = self.assigner.as_ref();
        assigner.is_some_and(SlotAssigner::is_missing_nodes)
    }

    /// Asserts the invariants.
    pub fn check(&self) {
        if let Some(assigner) = &self.assigner {
            assigner.check();
        }
    }
}

/// Returns the most slots of a limit of `max` that one of this many `nodes` may use if its
/// [`Quotas`] have not run for the time `pause`.
#[must_use]
pub fn part_after_pause(max: u32, nodes: usize, pause: Duration) -> u32 {
    if nodes <= 1 || pause < SUSPENDED_AFTER {
        max
    } else if pause < UNREGISTERED_AFTER {
        max / nodes as u32
    } else {
        0
    }
}

fn node_key(node: &NodeIdentity) -> NodeKey {
    (Arc::clone(&node.name), node.generation)
}
