//! Waits until every node serves an epoch.
//!
//! A node is waited for while it is heard from or registered in the store. A node that seems dead
//! may just be cut off from the others and still serve clients with an old table. So it is waited
//! for until its lease in the store ends (`store::etcd::registration`). A node that has left is not
//! waited for until it is registered again. A node with different content, or with another store,
//! never serves the awaited revision.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use weir_base::epoch::Epoch;
use weir_cluster::{NodeState, Peer, PeerStatus};
use weir_store::Registered;

use super::{ClusterHandle, ClusterView};

/// A node that did not serve the awaited revision when it last reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaggingNode {
    pub node: Arc<str>,
    /// Its status; none if it is registered and was never heard from.
    pub standing: Option<PeerStatus>,
    /// The epoch that it has published, if it has reported one.
    pub epoch: Option<Epoch>,
    /// Its workers that serve an older epoch.
    pub workers: Vec<usize>,
    /// True if the node has other content at the awaited revision, or another store.
    pub differs: bool,
}

impl ClusterView {
    /// Returns the nodes that are waited for and serve neither `revision` with this hash nor a
    /// newer one.
    pub(crate) fn missing(&self, revision: u64, hash: u64) -> Vec<LaggingNode> {
        let wanted = NodeState {
            epoch: Epoch::from_revision(revision),
            hash,
            store: self.state.store,
            ..NodeState::default()
        };
        let unheard = self.unheard().map(|other| LaggingNode {
            node: Arc::clone(&other.node),
            ..LaggingNode::default()
        });
        let missing = self.waited_for().filter_map(|peer| {
            let state = if self.is_new_run(peer) {
                None
            } else {
                peer.state.as_ref()
            };
            let is_behind = state.is_none_or(|state| state.adopted().revision() < revision);
            let differs = state.is_some_and(|state| {
                // A node that does not follow the store cannot have a newer revision of it.
                let is_apart =
                    state.is_cut_off && state.epoch.revision() > self.state.epoch.revision();
                state.contradicts(&wanted) || is_apart
            });
            let workers = state
                .map(|state| state.workers.iter().enumerate())
                .into_iter()
                .flatten();
            (is_behind || differs).then(|| LaggingNode {
                node: Arc::clone(&peer.member.name),
                standing: Some(peer.standing),
                epoch: state.map(|state| state.epoch),
                workers: workers
                    .filter(|(_, epoch)| epoch.revision() < revision)
                    .map(|(worker, _)| worker)
                    .collect(),
                differs,
            })
        });
        missing.chain(unheard).collect()
    }

    /// Returns the names of the other nodes that may serve clients.
    pub fn awaited_names(&self) -> Vec<Arc<str>> {
        let heard = self.waited_for().map(|peer| &peer.member.name);
        heard
            .chain(self.unheard().map(|other| &other.node))
            .cloned()
            .collect()
    }

    /// Returns the nodes that were heard from and may serve.
    fn waited_for(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| self.may_serve(peer))
    }

    /// Returns the nodes that are not waited for, because they have stopped or are dead, and are no
    /// longer registered. Such a node may serve an older revision: while it is cut off, or when it
    /// starts with its copy and cannot reach the store.
    pub fn given_up(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| !self.may_serve(peer))
    }

    fn may_serve(&self, peer: &Peer) -> bool {
        let is_dead = peer.standing == PeerStatus::Dead;
        peer.standing.is_there()
            || self.is_new_run(peer)
            || is_dead && self.find_registration(peer).is_some()
    }

    /// Whether a node is gone, and a new run of it is registered that was not heard from yet.
    fn is_new_run(&self, peer: &Peer) -> bool {
        let registration = self.find_registration(peer);
        let is_new = registration
            .is_some_and(|registration| registration.generation != peer.member.generation);
        is_new && !peer.standing.is_there()
    }

    fn find_registration(&self, peer: &Peer) -> Option<&Registered> {
        let mut registered = self.registered().iter();
        registered.find(|other| other.node == peer.member.name)
    }
}

impl ClusterHandle {
    /// Waits until every other node that may serve has adopted this revision. Returns the names of
    /// those that were given up.
    ///
    /// A node that starts is registered before it reads the store for the last time. So if it has
    /// not read this revision, it is among the nodes that are registered now.
    ///
    /// # Errors
    /// The nodes that have not adopted it in time.
    pub async fn adopted(
        &self,
        revision: u64,
        hash: u64,
        within: Duration,
    ) -> Result<Vec<String>, Vec<LaggingNode>> {
        let mut roll = self.roll.clone();
        let begun = Instant::now();
        self.wanted.notify_one();
        let all = roll.wait_for(|roll| {
            let registered = roll.registered.as_ref();
            let is_current = registered
                .is_none_or(|registered| registered.read_at.is_some_and(|at| at >= begun));
            is_current && roll.missing(revision, hash).is_empty()
        });
        let in_time = matches!(timeout(within, all).await, Ok(Ok(_)));
        if in_time {
            let roll = self.roll.borrow();
            let names = roll.given_up().map(|peer| peer.member.name.to_string());
            Ok(names.collect())
        } else {
            Err(self.roll.borrow().missing(revision, hash))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use weir_cluster::{ClusterKeys, Membership, NodeIdentity, NodeSettings};
    use weir_store::RegisteredNodes;

    /// Returns nodes a and b, which have not exchanged any messages yet.
    fn pair() -> [Membership; 2] {
        let circle = |name: &str, port: u16| {
            let setting = NodeSettings {
                me: NodeIdentity {
                    name: name.into(),
                    generation: 1,
                    address: ([127, 0, 0, 1], port).into(),
                },
                keys: ClusterKeys::parse(&"00".repeat(32), "weir").unwrap(),
                nonce: [0; 16],
                seed: [1; 32],
            };
            Membership::new(setting, Duration::ZERO)
        };
        let mut pair = [circle("a", 1), circle("b", 2)];
        pair[0].change_seeds(vec![([127, 0, 0, 1], 2).into()], Duration::ZERO);
        pair
    }

    /// Delivers all datagrams until no more are sent.
    fn settle(pair: &mut [Membership; 2], now: Duration) {
        for _ in 0..20 {
            for from in [0, 1] {
                pair[from].handle_deadline(now);
                while let Some((_, datagram)) = pair[from].poll_output() {
                    pair[1 - from].handle(&datagram, now).unwrap();
                }
            }
        }
    }

    fn roll(circle: &Membership) -> ClusterView {
        ClusterView {
            me: circle.me().clone(),
            state: circle.state().clone(),
            peers: circle.peers().cloned().collect(),
            registered: Some(RegisteredNodes::default()),
        }
    }

    #[test]
    fn node_that_is_behind_or_differs_is_missing_until_it_leaves() {
        let mut pair = pair();
        let state = |revision, worker, hash| NodeState {
            epoch: Epoch::from_revision(revision),
            hash,
            workers: vec![Epoch::from_revision(revision), Epoch::from_revision(worker)],
            ..NodeState::default()
        };
        let mut now = Duration::from_millis(10);
        let mut say = |pair: &mut [Membership; 2], state| {
            now += Duration::from_millis(10);
            pair[1].set_state(state, now);
            settle(pair, now);
        };
        say(&mut pair, state(6, 5, 9));
        let missing = roll(&pair[0]).missing(6, 9);
        assert_eq!(missing.len(), 1, "{missing:?}");
        assert_eq!(
            (&*missing[0].node, &missing[0].workers[..]),
            ("b", &[1][..])
        );
        assert_eq!(missing[0].epoch, Some(Epoch::from_revision(6)));
        say(&mut pair, state(6, 6, 9));
        assert_eq!(roll(&pair[0]).missing(6, 9), []);
        assert!(roll(&pair[0]).missing(6, 8)[0].differs);
        assert_eq!(
            roll(&pair[0]).missing(5, 8),
            [],
            "a newer revision has a hash of its own"
        );
        assert_eq!(roll(&pair[0]).missing(7, 1)[0].workers, [0, 1]);
        pair[1].leave(Duration::from_secs(1));
        settle(&mut pair, Duration::from_secs(1));
        assert_eq!(roll(&pair[0]).missing(7, 1), []);
        assert_eq!(&*roll(&pair[0]).given_up().next().unwrap().member.name, "b");
        let still_registered = registered(roll(&pair[0]), "b", 1);
        assert_eq!(still_registered.missing(7, 1), [], "it has left");
        // A new run is waited for, whatever the previous one has served.
        let again = registered(roll(&pair[0]), "b", 2);
        assert_eq!(again.missing(1, 1).len(), 1);
        assert!(again.given_up().next().is_none());
    }

    fn registered(mut roll: ClusterView, node: &str, generation: u64) -> ClusterView {
        let registered = roll.registered.as_mut().unwrap();
        registered.nodes.push(Registered {
            node: node.into(),
            address: ([127, 0, 0, 1], 9).into(),
            generation,
        });
        roll
    }

    #[test]
    fn registered_node_without_contact_is_waited_for() {
        let mut pair = pair();
        settle(&mut pair, Duration::from_millis(10));
        let mut now = Duration::from_millis(10);
        while roll(&pair[0]).there().next().is_some() {
            now += Duration::from_millis(100);
            assert!(now < Duration::from_secs(60), "b is declared dead");
            pair[0].handle_deadline(now);
            while pair[0].poll_output().is_some() {}
        }
        let unregistered = roll(&pair[0]);
        assert_eq!(unregistered.missing(1, 1), [], "its lease has ended");
        assert_eq!(&*unregistered.given_up().next().unwrap().member.name, "b");
        let missing = registered(roll(&pair[0]), "b", 1).missing(1, 1);
        assert_eq!(missing.len(), 1);
        assert_eq!(missing[0].standing, Some(PeerStatus::Dead));
        let missing = registered(roll(&pair[0]), "c", 1).missing(1, 1);
        assert_eq!((&*missing[0].node, missing[0].standing), ("c", None));
    }

    #[test]
    fn node_with_a_newer_revision_of_another_store_is_missing() {
        let mut pair = pair();
        let state = |store| NodeState {
            epoch: Epoch::from_revision(556),
            workers: vec![Epoch::from_revision(556)],
            store,
            ..NodeState::default()
        };
        for (store, is_missing) in [(1, false), (2, true), (0, false)] {
            let now = Duration::from_millis(100 + store);
            pair[1].set_state(state(store), now);
            settle(&mut pair, now);
            let mut roll = roll(&pair[0]);
            roll.state.store = 1;
            let missing = roll.missing(2, 7);
            assert_eq!(missing.first().is_some_and(|one| one.differs), is_missing);
            assert_eq!(roll.differs(&roll.peers[0]), is_missing);
        }
    }
}
