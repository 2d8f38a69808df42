//! Simulates nodes on a network that loses, delays and repeats datagrams, and splits. A seed
//! determines what happens, and is printed if a test fails.

use std::net::SocketAddr;
use std::time::Duration;

use weir_base::epoch::Epoch;
use weir_fixtures::simulated::{NetworkFaults, SeededRng, SimulatedNetwork, for_seeds};

use crate::crypto::DecryptedDatagram;
use crate::facts::FactTable;
use crate::wire::put_member;
use crate::{
    ClusterKeys, DatagramRejection, Measurement, Membership, Moment, NodeIdentity, NodePhase,
    NodeSettings, NodeState, Peer, PeerStatus,
};

const SEEDS: u64 = 6;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

struct World {
    chance: SeededRng,
    now: Moment,
    nodes: Vec<Option<Membership>>,
    network: SimulatedNetwork<Vec<u8>>,
    replayed: u64,
    /// Every datagram that was sent, if recording is on.
    recorded: Option<Vec<Vec<u8>>>,
    /// A node that handles each datagram this much later than it arrives.
    slow: Option<(usize, Duration)>,
}

fn address(node: usize) -> SocketAddr {
    ([10, 0, 0, 1], u16::try_from(1000 + node).unwrap()).into()
}

fn name(node: usize) -> String {
    format!("n{node}")
}

impl World {
    /// Creates `nodes` nodes, each of which knows the addresses of the first two.
    fn new(nodes: usize, weather: NetworkFaults, seed: u64) -> World {
        let mut world = World {
            chance: SeededRng::new(seed),
            now: Duration::ZERO,
            nodes: (0..nodes).map(|_| None).collect(),
            network: SimulatedNetwork::new(nodes, weather),
            replayed: 0,
            recorded: None,
            slow: None,
        };
        for node in 0..nodes {
            world.start(node, 1000);
        }
        world
    }

    fn start(&mut self, node: usize, generation: u64) {
        let setting = NodeSettings {
            me: NodeIdentity {
                name: name(node).into(),
                generation,
                address: address(node),
            },
            keys: ClusterKeys::parse(&"0f".repeat(32), "test").unwrap(),
            nonce: self.chance.bytes(),
            seed: self.chance.bytes(),
        };
        let mut circle = Membership::new(setting, self.now);
        circle.change_seeds(vec![address(0), address(1)], self.now);
        self.nodes[node] = Some(circle);
    }

    fn send_all(&mut self, node: usize) {
        let Some(circle) = &mut self.nodes[node] else {
            return;
        };
        let output: Vec<_> = std::iter::from_fn(|| circle.poll_output()).collect();
        for (to, datagram) in output {
            let to = usize::from(to.port() - 1000);
            let ends = (node, to);
            if let Some(recorded) = &mut self.recorded {
                recorded.push(datagram.clone());
            }
            let sent_at = match self.slow {
                Some((slow, delay)) if slow == to => self.now + delay,
                _ => self.now,
            };
            self.network.send(&mut self.chance, ends, datagram, sent_at);
        }
    }

    /// Lets `time` pass.
    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let deadlines = self.nodes.iter().enumerate();
            let deadlines = deadlines
                .filter_map(|(node, circle)| Some((circle.as_ref()?.next_deadline(), node)));
            let due = deadlines.min();
            let flying = self.network.next();
            let at = due.map(|(at, _)| at).into_iter().chain(flying).min();
            let Some(at) = at.filter(|at| *at <= end) else {
                break;
            };
            self.now = self.now.max(at);
            let node = if let Some((to, datagram)) = self.network.arrived(self.now) {
                self.deliver(to, &datagram);
                to
            } else {
                let node = due.unwrap().1;
                self.nodes[node].as_mut().unwrap().handle_deadline(self.now);
                node
            };
            self.send_all(node);
        }
        self.now = end;
    }

    fn deliver(&mut self, to: usize, datagram: &[u8]) {
        let now = self.now;
        let Some(circle) = &mut self.nodes[to] else {
            return;
        };
        match circle.handle(datagram, now) {
            Ok(()) | Err(DatagramRejection::Stale) => {}
            Err(DatagramRejection::Replayed) => self.replayed += 1,
            Err(other) => panic!("{other:?}"),
        }
        circle.check();
    }

    /// Delivers a datagram that another node wrote in the name of `sender`.
    fn forge(&mut self, sender: (usize, u64), to: usize, (kind, body): (u8, &[u8])) {
        let sender = NodeIdentity {
            name: name(sender.0).into(),
            generation: sender.1,
            address: address(sender.0),
        };
        let mut plain = Vec::new();
        put_member(&sender, &mut plain);
        plain.extend_from_slice(&1_u64.to_be_bytes());
        plain.push(kind);
        plain.extend_from_slice(body);
        let opened = DecryptedDatagram {
            generation: Some(1000),
            plain,
        };
        let _ = (self.nodes[to].as_mut().unwrap()).handle_opened(&opened, self.now);
        self.send_all(to);
    }

    fn say(&mut self, node: usize, epoch: u64) {
        let state = NodeState {
            phase: NodePhase::Serving,
            epoch: Epoch::from_revision(epoch),
            workers: vec![Epoch::from_revision(epoch); 2],
            ..NodeState::default()
        };
        let now = self.now;
        self.nodes[node].as_mut().unwrap().set_state(state, now);
        self.send_all(node);
    }

    /// Returns `other` as `node` sees it.
    fn sees(&self, node: usize, other: usize) -> Option<Peer> {
        let circle = self.nodes[node].as_ref().unwrap();
        circle
            .peers()
            .find(|peer| *peer.member.name == name(other))
            .cloned()
    }

    /// Lets time pass until `holds` is true; fails after `within`.
    #[track_caller]
    fn until(&mut self, what: &str, within: Duration, holds: impl Fn(&World) -> bool) -> Duration {
        let begun = self.now;
        while !holds(self) {
            assert!(self.now < begun + within, "not {what} within {within:?}");
            self.run(Duration::from_millis(10));
        }
        self.now - begun
    }

    fn running(&self) -> Vec<usize> {
        let running = |node: &usize| self.nodes[*node].is_some();
        (0..self.nodes.len()).filter(running).collect()
    }

    /// True if all running nodes that can reach each other see each other alive.
    fn is_whole(&self) -> bool {
        let running = self.running();
        running.iter().all(|node| {
            running.iter().all(|other| {
                node == other
                    || !self.network.are_together(*node, *other)
                    || self.sees(*node, *other).is_some_and(|peer| {
                        let current = self.nodes[*other].as_ref().unwrap().me();
                        peer.standing == PeerStatus::Alive && peer.member == *current
                    })
            })
        })
    }

    fn generations(&self) -> Vec<u64> {
        let running = self.nodes.iter().flatten();
        running.map(|node| node.me().generation).collect()
    }

    fn all_see(&self, other: usize, standing: PeerStatus) -> bool {
        let seen = |node: usize| self.sees(node, other).map(|peer| peer.standing);
        let mut others = self.running().into_iter().filter(|node| *node != other);
        others.all(|node| seen(node) == Some(standing))
    }
}

#[test]
fn nodes_find_each_other_and_receive_their_states() {
    for_seeds("cluster::simulated", SEEDS, |seed| {
        let mut world = World::new(5, NetworkFaults::FOUL, seed);
        world.until("found", seconds(20), World::is_whole);
        world.say(3, 7);
        let knows = |world: &World| {
            (0..5).filter(|node| *node != 3).all(|node| {
                let state = world.sees(node, 3).and_then(|peer| peer.state);
                state.is_some_and(|state| state.adopted() == Epoch::from_revision(7))
            })
        };
        world.until("informed", seconds(5), knows);
        assert!(world.replayed > 0, "repeated datagrams are noticed");
    });
}

#[test]
fn new_epoch_is_reported_to_all_nodes_at_once() {
    let mut world = World::new(5, NetworkFaults::FAIR, 1);
    world.until("found", seconds(10), World::is_whole);
    world.run(seconds(10));
    world.say(0, 3);
    world.run(Duration::from_millis(5));
    for node in 1..5 {
        let state = world.sees(node, 0).unwrap().state.unwrap();
        assert_eq!(state.epoch, Epoch::from_revision(3));
    }
}

#[test]
fn dead_node_is_detected_and_returns_with_a_later_generation() {
    for_seeds("cluster::simulated", SEEDS, |seed| {
        let mut world = World::new(5, NetworkFaults::FOUL, seed);
        world.until("found", seconds(20), World::is_whole);
        world.nodes[2] = None;
        world.until("missed", seconds(40), |world| {
            world.all_see(2, PeerStatus::Dead)
        });
        world.start(2, 2000);
        world.until("back", seconds(40), World::is_whole);
        assert!(world.sees(0, 2).unwrap().member.generation >= 2000);
        // A node whose clock went back starts with a lower generation than the others know, but
        // still rejoins.
        world.nodes[4] = None;
        world.start(4, 3);
        world.until("back despite its clock", seconds(60), World::is_whole);
        assert!(world.sees(0, 4).unwrap().member.generation > 1000);
    });
}

#[test]
fn node_returns_after_others_have_heard_a_forged_generation_of_it() {
    const STALE: u8 = 3;
    const WELCOME: u8 = 5;
    let mut world = World::new(3, NetworkFaults::FAIR, 1);
    world.until("found", seconds(10), World::is_whole);
    let highest = |world: &World| world.nodes[0].as_ref().unwrap().highest_number(world.now);
    for generation in [u64::MAX, highest(&world)] {
        world.forge((2, generation), 0, (WELCOME, &[]));
        world.forge((2, generation), 1, (WELCOME, &[]));
        world.until("back", seconds(60), World::is_whole);
    }
    // The node receives a claim that it has had a later generation itself.
    for generation in [u64::MAX - 1, highest(&world)] {
        world.forge((9, generation), 2, (STALE, &generation.to_be_bytes()));
        world.until("still there", seconds(60), World::is_whole);
    }
}

/// Sends one datagram of each kind that a node does not send by itself.
fn speak(circle: &mut Membership) {
    let mut table = FactTable::default();
    table.set(1, Some(Measurement::Traffic(Box::default())));
    table.step(Moment::ZERO);
    circle.say_facts(&mut table);
    circle.say_counted_requests(&[]);
    circle.say_slots("n1", &[0; 33]);
}

#[test]
fn replayed_datagrams_change_nothing_at_any_node() {
    let mut world = World::new(3, NetworkFaults::FAIR, 3);
    world.recorded = Some(Vec::new());
    world.until("found", seconds(10), World::is_whole);
    for node in 0..3 {
        speak(world.nodes[node].as_mut().unwrap());
        world.send_all(node);
    }
    // One node restarts. Another restarts with a clock that went back, so the others inform it of
    // its later generation.
    world.start(2, 2000);
    world.start(1, 3);
    world.until("whole again", seconds(60), World::is_whole);
    world.run(seconds(5));
    let recorded = world.recorded.take().unwrap();
    assert!(recorded.len() > 100);
    let seen = |world: &World| {
        let mut seen = Vec::new();
        for node in &world.nodes {
            let circle = node.as_ref().unwrap();
            seen.push((circle.me().clone(), PeerStatus::Alive));
            seen.extend(
                circle
                    .peers()
                    .map(|peer| (peer.member.clone(), peer.standing)),
            );
        }
        seen
    };
    let before = seen(&world);
    for node in world.nodes.iter_mut().flatten() {
        while node.poll_message().is_some() {}
    }
    for _ in 0..3 {
        for datagram in &recorded {
            for node in 0..3 {
                let now = world.now;
                let circle = world.nodes[node].as_mut().unwrap();
                let _ = circle.handle(datagram, now);
                assert!(circle.poll_message().is_none());
                world.send_all(node);
            }
        }
        world.run(seconds(1));
        assert_eq!(seen(&world), before);
    }
}

#[test]
fn nodes_find_each_other_again_after_a_partition() {
    for_seeds("cluster::simulated", SEEDS, |seed| {
        let mut world = World::new(5, NetworkFaults::FOUL, seed);
        world.until("found", seconds(20), World::is_whole);
        world.network.part(vec![0, 0, 1, 1, 1]);
        let split = |world: &World| {
            let seen = |node, other| world.sees(node, other).map(|peer| peer.standing);
            (2..5).all(|other| seen(0, other) == Some(PeerStatus::Dead))
                && (0..2).all(|other| seen(4, other) == Some(PeerStatus::Dead))
        };
        world.until("split", seconds(60), split);
        world.network.heal();
        world.until("whole", seconds(60), World::is_whole);
    });
}

#[test]
fn node_that_leaves_is_not_reported_dead() {
    for_seeds("cluster::simulated", SEEDS, |seed| {
        let mut world = World::new(4, NetworkFaults::FAIR, seed);
        world.until("found", seconds(20), World::is_whole);
        let now = world.now;
        world.nodes[1].as_mut().unwrap().leave(now);
        world.send_all(1);
        world.nodes[1] = None;
        world.until("left", seconds(1), |world| {
            world.all_see(1, PeerStatus::Left)
        });
        world.run(seconds(30));
        assert!(world.all_see(1, PeerStatus::Left));
        world.start(1, 5000);
        world.until("back", seconds(40), World::is_whole);
    });
}

#[test]
#[ignore = "takes a while"]
fn fifty_nodes_find_each_other_with_few_datagrams() {
    let mut world = World::new(50, NetworkFaults::FAIR, 5);
    let took = world.until("found", seconds(30), World::is_whole);
    world.run(seconds(3));
    let before = world.network.sent;
    world.run(seconds(3));
    let each = (world.network.sent - before) / 3 / 50;
    eprintln!("50 nodes found each other in {took:?}; {each} datagrams a second each");
    assert!(each < 150, "{each} datagrams a second from each node");
    world.say(7, 2);
    world.run(Duration::from_millis(5));
    for node in (0..50).filter(|node| *node != 7) {
        assert_eq!(
            world.sees(node, 7).unwrap().state.unwrap().epoch,
            Epoch::from_revision(2)
        );
    }
}

/// Each death, and each new generation, makes work for all nodes and so delays more of them.
#[test]
#[ignore = "takes a while"]
fn slow_node_is_not_declared_dead_and_declares_no_other_dead() {
    for delay in [2, 8] {
        let mut world = World::new(10, NetworkFaults::FAIR, delay);
        world.until("found", seconds(20), World::is_whole);
        for second in 0..40 {
            world.slow = Some((3, seconds(delay).min(seconds(second) / 2)));
            world.run(seconds(1));
        }
        world.slow = None;
        world.until("whole", seconds(30), World::is_whole);
        assert_eq!(world.generations(), [1000; 10], "{delay} s late");
    }
}

#[test]
#[ignore = "takes a while"]
fn node_that_receives_nothing_is_declared_dead_and_its_verdicts_are_soon_ignored() {
    let mut world = World::new(30, NetworkFaults::FAIR, 1);
    world.until("found", seconds(20), World::is_whole);
    world.slow = Some((3, seconds(3600)));
    world.until("dead", seconds(17), |world| {
        world.all_see(3, PeerStatus::Dead)
    });
    let mut renewed = world.generations();
    renewed.retain(|generation| *generation > 1000);
    assert!(renewed.len() <= 2, "{renewed:?}");
}

#[test]
fn node_that_resumes_does_not_act_on_an_old_suspicion() {
    let mut world = World::new(2, NetworkFaults::FAIR, 1);
    world.until("found", seconds(20), World::is_whole);
    let other = world.nodes[1].take();
    world.until("suspected", seconds(5), |world| {
        world.all_see(1, PeerStatus::Suspect)
    });
    world.nodes[1] = other;
    world.now += seconds(10);
    world.run(seconds(10));
    assert!(world.is_whole());
    assert_eq!(world.generations(), [1000; 2]);
}

#[test]
#[ignore = "takes a while"]
fn join_and_change_cost_each_of_fifty_nodes_few_datagrams() {
    let mut world = World::new(50, NetworkFaults::FAIR, 5);
    world.until("found", seconds(30), World::is_whole);
    world.run(seconds(10));
    let mut sent_after = |event: fn(&mut World)| {
        let before = world.network.sent;
        event(&mut world);
        world.run(seconds(5));
        (world.network.sent - before) / 50
    };
    let idle = sent_after(|_| {});
    let join = sent_after(|world| world.start(7, 2000));
    let change = sent_after(|world| {
        for node in 0..50 {
            let circle = world.nodes[node].as_mut().unwrap();
            for adopted in 0..=8 {
                let workers = (0..8).map(|worker| Epoch::from_revision((worker < adopted).into()));
                let state = NodeState {
                    epoch: Epoch::from_revision(1),
                    workers: workers.collect(),
                    ..NodeState::default()
                };
                circle.set_state(state, world.now);
            }
            world.send_all(node);
        }
    });
    eprintln!(
        "in 5 s, each node sends {idle} datagrams; {join} with a join, {change} with a change"
    );
    assert!(join < idle + 49 && change < idle + 2 * 49);
}

/// A partition of a few seconds ends while some nodes are suspected and others dead.
#[test]
fn nodes_count_as_present_soon_after_a_short_partition() {
    for_seeds("cluster::simulated", 60, |seed| {
        let mut world = World::new(3, NetworkFaults::FAIR, seed);
        world.until("found", seconds(20), World::is_whole);
        world.run(Duration::from_millis(3000 + seed * 737 % 5000));
        world.network.part(vec![0, 1, 1 + (seed % 2) as u8]);
        world.run(Duration::from_millis(4000 + seed * 25 % 3000));
        world.network.heal();
        for _ in 0..50 {
            world.until("present", seconds(2), |world| {
                let mut nodes = world.nodes.iter().flatten();
                nodes.all(|node| node.peers().filter(|peer| peer.standing.is_there()).count() == 2)
            });
            world.run(Duration::from_millis(100));
        }
    });
}
