//! Measures the traffic among fifty nodes with a thousand backends. The nodes run the real
//! [`Membership`] and [`SharedChecks`] and encrypt every datagram, on a simulated network with a
//! delay of 1 to 3 ms.
//!
//! `cargo test --lib fifty_nodes_with -- --nocapture` prints the figures of README.md.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use weir_base::epoch::Epoch;

use crate::facts::Topic;
use crate::shared_checks::{Finding, SharedChecks, Subject};
use crate::{
    ClusterKeys, Membership, Moment, NodeIdentity, NodePhase, NodeSettings, NodeState, PeerMessage,
    PeerStatus,
};

const NODES: usize = 50;
const BACKENDS: u64 = 1000;

/// Number of nodes that check each backend.
const SEATS: usize = 3;

/// One in this many backends flaps.
const FLAPS_ONE_OF: u64 = 10;

/// Time that a flapping backend stays up, and then down.
const FLAPS_EVERY: Duration = Duration::from_secs(2);

/// Interval at which a node processes the results of its health checks.
const TICK: Duration = Duration::from_millis(50);

/// Bytes that the IPv4 and UDP headers add to each datagram on the wire.
const HEADERS: u64 = 28;

struct Node {
    circle: Membership,
    observers: SharedChecks,
    /// Backends that this node checks.
    mine: BTreeSet<u64>,
}

struct Fleet {
    nodes: Vec<Node>,
    now: Moment,
    flying: BTreeMap<(Moment, u64), (usize, Vec<u8>)>,
    datagrams: u64,
    bytes: u64,
    flaps: bool,
}

fn address(node: usize) -> SocketAddr {
    ([10, 0, 0, 1], 1000 + node as u16).into()
}

impl Fleet {
    fn new() -> Fleet {
        let keys: BTreeMap<u64, Option<Subject>> = (0..BACKENDS)
            .map(|key| (key, Some(Subject::Backend(Duration::from_secs(2)))))
            .collect();
        let node = |node: usize| {
            let name: Arc<str> = format!("n{node}").into();
            let setting = NodeSettings {
                me: NodeIdentity {
                    name: Arc::clone(&name),
                    generation: 1,
                    address: address(node),
                },
                keys: ClusterKeys::parse(&"0f".repeat(32), "test").unwrap(),
                nonce: [node as u8; 16],
                seed: [node as u8; 32],
            };
            let mut circle = Membership::new(setting, Duration::ZERO);
            circle.change_seeds(vec![address(0), address(1)], Duration::ZERO);
            let mut observers = SharedChecks::new(name, SEATS);
            observers.adopt(&keys, Duration::ZERO);
            Node {
                circle,
                observers,
                mine: BTreeSet::new(),
            }
        };
        Fleet {
            nodes: (0..NODES).map(node).collect(),
            now: Duration::ZERO,
            flying: BTreeMap::new(),
            datagrams: 0,
            bytes: 0,
            flaps: false,
        }
    }

    fn is_up(&self, backend: u64) -> bool {
        let turns = self.now.as_millis() as u64 / FLAPS_EVERY.as_millis() as u64;
        !self.flaps || !backend.is_multiple_of(FLAPS_ONE_OF) || (turns + backend).is_multiple_of(2)
    }

    fn send_all(&mut self, node: usize) {
        while let Some((to, datagram)) = self.nodes[node].circle.poll_output() {
            self.datagrams += 1;
            self.bytes += datagram.len() as u64 + HEADERS;
            let to = usize::from(to.port() - 1000);
            let delay = Duration::from_millis(1 + self.datagrams % 3);
            self.flying
                .insert((self.now + delay, self.datagrams), (to, datagram));
        }
    }

    /// Processes all events until `end`.
    fn run_until(&mut self, end: Moment) {
        loop {
            let deadlines = self.nodes.iter().map(|node| node.circle.next_deadline());
            let due = deadlines.enumerate().map(|(node, at)| (at, node)).min();
            let (due, node) = due.expect("there are nodes");
            let flying = self
                .flying
                .keys()
                .next()
                .map_or(Duration::MAX, |(at, _)| *at);
            self.now = self.now.max(due.min(flying));
            if self.now > end {
                self.now = end;
                return;
            }
            let node = if flying <= due {
                let (_, (to, datagram)) = self.flying.pop_first().unwrap();
                self.deliver(to, &datagram);
                to
            } else {
                self.nodes[node].circle.handle_deadline(self.now);
                node
            };
            self.send_all(node);
        }
    }

    fn deliver(&mut self, to: usize, datagram: &[u8]) {
        let (now, node) = (self.now, &mut self.nodes[to]);
        let _ = node.circle.handle(datagram, now);
        while let Some((from, PeerMessage::Findings(words))) = node.circle.poll_message() {
            node.observers.handle(&from, words, now);
        }
    }

    /// Lets time pass while every node runs its checks, each backend once a second.
    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.run_until(self.now + TICK);
            for number in 0..NODES {
                self.look(number);
                self.send_all(number);
            }
        }
    }

    fn look(&mut self, number: usize) {
        let now = self.now;
        let ticks = (now.as_millis() / TICK.as_millis()) as u64;
        let due: Vec<(u64, bool)> = self.nodes[number]
            .mine
            .iter()
            .copied()
            .filter(|backend| (backend + ticks + number as u64).is_multiple_of(20))
            .map(|backend| (backend, self.is_up(backend)))
            .collect();
        let Node {
            circle,
            observers,
            mine,
        } = &mut self.nodes[number];
        let mut there = circle.active(Topic::Findings);
        there.iter_mut().for_each(|node| node.serves = true);
        observers.look_around(&there, true, now);
        while let Some((backend, case)) = observers.poll_change() {
            if case.mine {
                mine.insert(backend);
            } else {
                mine.remove(&backend);
            };
        }
        for (backend, up) in due {
            let finding = if up {
                Finding::Up
            } else {
                Finding::Down("refused".into())
            };
            observers.found(backend, finding, now);
        }
        observers.step(now);
        circle.say_facts(&mut observers.findings);
    }

    /// Returns how many datagrams and bytes each node sends per second, measured over `seconds`.
    fn rates(&mut self, seconds: u64) -> (u64, u64) {
        let before = (self.datagrams, self.bytes);
        self.run(Duration::from_secs(seconds));
        let per = |count: u64| count / seconds / NODES as u64;
        (per(self.datagrams - before.0), per(self.bytes - before.1))
    }

    #[track_caller]
    fn until(&mut self, what: &str, within: u64, holds: impl Fn(&Fleet) -> bool) -> Duration {
        let begun = self.now;
        while !holds(self) {
            assert!(self.now < begun + Duration::from_secs(within), "not {what}");
            self.run(TICK);
        }
        self.now - begun
    }

    fn is_whole(&self) -> bool {
        self.nodes.iter().all(|node| {
            let peers = node.circle.peers();
            peers
                .filter(|peer| peer.standing == PeerStatus::Alive)
                .count()
                == NODES - 1
        })
    }

    /// True if every node has the right verdict on every backend.
    fn all_know(&self) -> bool {
        self.nodes.iter().all(|node| {
            (0..BACKENDS).all(|backend| {
                let verdict = node.observers.case(backend).unwrap().verdict;
                verdict != Finding::Unknown && verdict.is_down() != self.is_up(backend)
            })
        })
    }

    fn say(&mut self, node: usize, revision: u64) {
        let state = NodeState {
            phase: NodePhase::Serving,
            epoch: Epoch::from_revision(revision),
            workers: vec![Epoch::from_revision(revision); 2],
            ..NodeState::default()
        };
        self.nodes[node].circle.set_state(state, self.now);
        self.send_all(node);
    }

    /// True if all other nodes have received this revision.
    fn heard(&self, node: usize, revision: u64) -> bool {
        let name = format!("n{node}");
        self.nodes
            .iter()
            .filter(|other| *other.circle.me().name != *name)
            .all(|other| {
                let mut peers = other.circle.peers();
                let peer = peers.find(|peer| *peer.member.name == *name);
                let state = peer.and_then(|peer| peer.state.as_ref());
                state.is_some_and(|state| state.epoch == Epoch::from_revision(revision))
            })
    }
}

#[test]
#[ignore = "takes a while"]
fn fifty_nodes_with_a_thousand_backends_send_little_traffic() {
    let mut fleet = Fleet::new();
    let found = fleet.until("found", 30, Fleet::is_whole);
    let known = fleet.until("known", 60, Fleet::all_know);
    fleet.run(Duration::from_secs(3));
    let (datagrams, bytes) = fleet.rates(3);
    eprintln!(
        "50 nodes, 1,000 backends: found each other in {found:?}, knew all backends {known:?} \
         later; each sends {datagrams} datagrams and {bytes} bytes a second"
    );
    assert!(
        bytes < 12_000,
        "{bytes} bytes a second of each node at rest"
    );
    fleet.say(7, 2);
    let begun = fleet.now;
    while !fleet.heard(7, 2) {
        fleet.run_until(fleet.now + Duration::from_millis(1));
        assert!(
            fleet.now < begun + Duration::from_secs(1),
            "all nodes receive the new epoch"
        );
    }
    let heard = fleet.now - begun;
    fleet.flaps = true;
    fleet.run(Duration::from_secs(2));
    let (datagrams, bytes) = fleet.rates(3);
    eprintln!(
        "a new epoch reaches all nodes in {heard:?}; while 100 backends change every 2 s, each \
         node sends {datagrams} datagrams and {bytes} bytes a second"
    );
    assert!(bytes < 1_000_000, "{bytes} bytes a second of each node");
    fleet.flaps = false;
    let again = fleet.until("known again", 10, Fleet::all_know);
    eprintln!("all nodes know the state of all backends {again:?} after the last change");
}
