//! Tests of checks that several nodes share: which node checks which backend, the verdicts, and how
//! soon they are right. The nodes stop and restart, and the network loses and delays messages and
//! splits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

use super::super::wire::WireReader;
use super::*;

mod agents;

const TICK: Duration = Duration::from_millis(50);
const REPORT: u64 = 20;
const PATIENCE: Duration = Duration::from_secs(2);
const SEEDS: u64 = 8;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn down() -> Finding {
    Finding::Down("refused".into())
}

struct Node {
    observers: SharedChecks,
    member: NodeIdentity,
    /// By node: when it was last heard, and the version it has reported.
    heard: BTreeMap<usize, (Moment, u64, NodeIdentity)>,
    /// True if the checks of this node report the opposite of the truth.
    lies: bool,
    checks: u64,
    /// Replies of agents that have not arrived yet.
    replies: Vec<agents::ReplyInFlight>,
    /// True if this node cannot reach any agent.
    is_cut: bool,
    questions: u64,
}

enum Packet {
    Report(u64),
    Words(Vec<u8>),
}

struct World {
    chance: Xoshiro256PlusPlus,
    seats: usize,
    nodes: Vec<Option<Node>>,
    /// The true state of each backend.
    up: Vec<bool>,
    /// The reply of each agent.
    says: Vec<&'static str>,
    now: Moment,
    ticks: u64,
    lost_percent: u64,
    delay_ms_max: u64,
    sides: Vec<u8>,
    flying: BTreeMap<(Moment, u64), (usize, usize, NodeIdentity, Packet)>,
    sent: u64,
    bytes: u64,
}

impl World {
    fn new(nodes: usize, backends: usize, seats: usize, seed: u64) -> World {
        World::with_agents(nodes, backends, Vec::new(), seats, seed)
    }

    fn with_agents(
        nodes: usize,
        backends: usize,
        says: Vec<&'static str>,
        seats: usize,
        seed: u64,
    ) -> World {
        let mut world = World {
            chance: Xoshiro256PlusPlus::seed_from_u64(seed),
            seats,
            nodes: (0..nodes).map(|_| None).collect(),
            up: vec![true; backends],
            says,
            now: seconds(100),
            ticks: 0,
            lost_percent: 0,
            delay_ms_max: 2,
            sides: vec![0; nodes],
            flying: BTreeMap::new(),
            sent: 0,
            bytes: 0,
        };
        (0..nodes).for_each(|node| world.start(node, 1));
        world
    }

    fn start(&mut self, node: usize, generation: u64) {
        let name: Arc<str> = format!("n{node}").into();
        let mut observers = SharedChecks::new(Arc::clone(&name), self.seats);
        let backends = (0..self.up.len()).map(key);
        let backends = backends.map(|key| (key, Some(Subject::Backend(PATIENCE))));
        let agents = (0..self.says.len()).map(|agent| (agents::key(agent), Some(Subject::Agent)));
        observers.adopt(&backends.chain(agents).collect(), self.now);
        self.nodes[node] = Some(Node {
            observers,
            member: NodeIdentity {
                name,
                generation,
                address: ([10, 0, 0, 1], 1000 + node as u16).into(),
            },
            heard: BTreeMap::new(),
            lies: false,
            checks: 0,
            replies: Vec::new(),
            is_cut: false,
            questions: 0,
        });
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.chance.next_u64() % below
    }

    fn send(&mut self, from: usize, to: usize, packet: Packet) {
        let Some(node) = &self.nodes[from] else {
            return;
        };
        let member = node.member.clone();
        if self.sides[from] != self.sides[to] || self.draw(100) < self.lost_percent {
            return;
        }
        let delay = Duration::from_millis(1 + self.draw(self.delay_ms_max));
        self.sent += 1;
        if let Packet::Words(bytes) = &packet {
            self.bytes += bytes.len() as u64;
        }
        let at = (self.now + delay, self.sent);
        self.flying.insert(at, (from, to, member, packet));
    }

    fn tick(&mut self) {
        self.now += TICK;
        self.ticks += 1;
        while let Some(entry) = self.flying.first_entry()
            && entry.key().0 <= self.now
        {
            let (from, to, member, packet) = entry.remove();
            self.deliver(from, to, member, packet);
        }
        for node in 0..self.nodes.len() {
            self.live(node);
        }
    }

    fn deliver(&mut self, from: usize, to: usize, member: NodeIdentity, packet: Packet) {
        let now = self.now;
        let Some(node) = &mut self.nodes[to] else {
            return;
        };
        let known = node.heard.entry(from).or_insert((now, 0, member.clone()));
        if known.2.generation > member.generation {
            return;
        }
        if known.2.generation < member.generation {
            known.1 = 0;
        }
        (known.0, known.2) = (now, member.clone());
        match packet {
            Packet::Report(version) => known.1 = known.1.max(version),
            Packet::Words(bytes) => {
                let count_max = now.as_micros() as u64;
                if let Ok(words) = FindingsMessage::read(&mut WireReader(&bytes), count_max) {
                    node.observers.handle(&member, words, now);
                }
            }
        }
    }

    fn live(&mut self, index: usize) {
        let (now, ticks) = (self.now, self.ticks);
        let (up, says) = (self.up.clone(), self.says.clone());
        let all = self.nodes.len();
        let chance = self.draw(u64::MAX);
        let Some(node) = &mut self.nodes[index] else {
            return;
        };
        let there = node.heard.values().map(|(at, version, member)| ActiveNode {
            member,
            heard: Some(*at),
            serves: true,
            version: *version,
        });
        node.observers
            .look_around(&there.collect::<Vec<_>>(), true, now);
        while node.observers.poll_change().is_some() {}
        for (backend, up) in up.iter().enumerate() {
            // Each check runs about once in half a second.
            let due = (chance.rotate_left(backend as u32) ^ backend as u64).is_multiple_of(10);
            let case = node.observers.case(key(backend)).unwrap();
            if due && case.mine {
                node.checks += 1;
                let finding = if *up != node.lies {
                    Finding::Up
                } else {
                    down()
                };
                node.observers.found(key(backend), finding, now);
            }
        }
        node.ask(&says, ticks + 7 * index as u64, now);
        node.observers.step(now);
        node.observers.check();
        let version = node.observers.findings.version();
        let messages: Vec<_> =
            std::iter::from_fn(|| node.observers.findings.poll_output()).collect();
        let reports = (ticks + index as u64).is_multiple_of(REPORT);
        for other in (0..all).filter(|other| *other != index) {
            if reports {
                self.send(index, other, Packet::Report(version));
            }
            for (to, bytes) in &messages {
                if to.as_ref().is_none_or(|to| **to == *format!("n{other}")) {
                    self.send(index, other, Packet::Words(bytes.clone()));
                }
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.tick();
        }
    }

    fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    fn verdicts(&self, backend: usize) -> Vec<Finding> {
        let cases = self.running().map(|node| node.observers.case(key(backend)));
        cases.map(|case| case.unwrap().verdict).collect()
    }

    /// True if all nodes have the right verdict on every backend.
    fn know(&self) -> bool {
        self.up.iter().enumerate().all(|(backend, up)| {
            let verdicts = self.verdicts(backend);
            let mut verdicts = verdicts.iter();
            verdicts.all(|verdict| *verdict != Finding::Unknown && verdict.is_down() != *up)
        })
    }

    /// Returns how many nodes check a backend.
    fn holders(&self, backend: usize) -> usize {
        let mine = |node: &&Node| node.observers.case(key(backend)).unwrap().mine;
        self.running().filter(mine).count()
    }

    #[track_caller]
    fn until(&mut self, what: &str, within: Duration, holds: impl Fn(&World) -> bool) -> Duration {
        let begun = self.now;
        while !holds(self) {
            assert!(self.now < begun + within, "not {what} within {within:?}");
            self.tick();
        }
        self.now - begun
    }
}

fn key(backend: usize) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&backend.to_le_bytes())
}

fn for_seeds(run: impl Fn(u64)) {
    weir_fixtures::simulated::for_seeds("shared_checks", SEEDS, run);
}

#[test]
fn single_node_checks_every_backend_and_decides_alone() {
    let mut world = World::new(1, 5, 3, 1);
    assert!((0..5).all(|backend| world.holders(backend) == 1));
    world.until("known", seconds(10), World::know);
    world.up[2] = false;
    world.until("found", seconds(10), World::know);
    assert_eq!(world.verdicts(2), [down()]);
}

#[test]
fn checks_of_a_backend_do_not_grow_with_the_cluster() {
    for (nodes, seats) in [(2, 3), (5, 2), (5, 5), (20, 3)] {
        let mut world = World::new(nodes, 40, seats, 2);
        let held = seats.min(nodes);
        let settled = |world: &World| (0..40).all(|backend| world.holders(backend) == held);
        world.until("settled", seconds(5), settled);
        world.until("known", seconds(20), World::know);
        let before: u64 = world.running().map(|node| node.checks).sum();
        world.run(seconds(10));
        let after: u64 = world.running().map(|node| node.checks).sum();
        // Each observer checks its backends twice a second.
        let expected = (40 * held * 20) as f64;
        let ratio = (after - before) as f64 / expected;
        assert!((0.8..1.2).contains(&ratio), "{nodes} nodes: {ratio}");
    }
}

#[test]
fn all_nodes_reach_the_right_verdicts_after_network_faults() {
    for_seeds(|seed| {
        let mut world = World::new(5, 30, 3, seed);
        (world.lost_percent, world.delay_ms_max) = (20, 400);
        world.until("known", seconds(60), World::know);
        for round in 0..6 {
            for backend in 0..30 {
                world.up[backend] = world.draw(2) == 0;
            }
            let node = world.draw(5) as usize;
            match round % 3 {
                0 => world.nodes[node] = None,
                1 => world.sides = (0..5).map(|node| u8::from(node < 2)).collect(),
                _ => {}
            }
            world.run(seconds(8));
            (world.lost_percent, world.sides) = (0, vec![0; 5]);
            for node in 0..5 {
                if world.nodes[node].is_none() {
                    world.start(node, 10 + round);
                }
            }
            let same =
                |world: &World| world.know() && (0..30).all(|backend| world.holders(backend) == 3);
            world.until("known again", seconds(15), same);
            world.lost_percent = 20;
        }
    });
}

/// Tests the bound that README.md states, counted from when the node was last heard.
#[test]
fn checks_of_a_dead_node_are_taken_over_without_a_wrong_verdict() {
    for_seeds(|seed| {
        for seats in [1, 2, 3] {
            let mut world = World::new(4, 40, seats, seed);
            world.until("known", seconds(30), World::know);
            world.up[7] = false;
            world.until("known", seconds(30), World::know);
            world.run(seconds(2));
            world.nodes[0] = None;
            let died = world.now;
            let taken =
                |world: &World| (0..40).all(|backend| world.holders(backend) == seats.min(3));
            while !taken(&world) {
                world.tick();
                assert!(world.know(), "verdicts stay");
                let bound = SILENT_AFTER + 3 * TICK;
                assert!(world.now <= died + bound, "not taken over within {bound:?}");
            }
        }
    });
}

#[test]
fn contradicting_observer_changes_no_verdict_and_is_flagged() {
    for_seeds(|seed| {
        let mut world = World::new(5, 30, 3, seed);
        world.until("known", seconds(20), World::know);
        world.nodes[2].as_mut().unwrap().lies = true;
        world.run(PATIENCE + seconds(5));
        assert!(world.know(), "the others are the majority");
        let now = world.now;
        let node = world.nodes[0].as_ref().unwrap();
        let sums = node.observers.sums(now);
        let flagged: Vec<&str> = sums.contradicting.keys().map(|name| &**name).collect();
        assert_eq!(flagged, ["n2"]);
        let observers = (0..30).flat_map(|backend| node.observers.observers(key(backend), now));
        let of_liar: Vec<Observer> = observers
            .filter(|observer| &*observer.node == "n2")
            .collect();
        assert_eq!(of_liar.len() as u64, sums.contradicting["n2"]);
        assert!(
            of_liar
                .iter()
                .all(|observer| observer.contradicts && observer.finding.is_down())
        );
        world.nodes[2].as_mut().unwrap().lies = false;
        world.run(seconds(5));
        let sums = world.nodes[0].as_ref().unwrap().observers.sums(world.now);
        assert!(sums.contradicting.is_empty(), "{sums:?}");
    });
}

#[test]
fn node_that_does_not_know_a_backend_is_skipped() {
    let mut world = World::new(4, 30, 2, 3);
    world.nodes[3]
        .as_mut()
        .unwrap()
        .observers
        .adopt(&(0..30).map(|it| (key(it), None)).collect(), seconds(100));
    world.up.truncate(30);
    let holders = |world: &World, backend: usize| {
        let knowing = world.nodes[..3].iter().flatten();
        let mine = |node: &&Node| node.observers.case(key(backend)).unwrap().mine;
        knowing.filter(mine).count()
    };
    for _ in 0..200 {
        world.now += TICK;
        world.ticks += 1;
        while let Some(entry) = world.flying.first_entry()
            && entry.key().0 <= world.now
        {
            let (from, to, member, packet) = entry.remove();
            world.deliver(from, to, member, packet);
        }
        (0..3).for_each(|node| world.live(node));
        (0..3).for_each(|to| world.send(3, to, Packet::Report(0)));
    }
    assert!((0..30).all(|backend| holders(&world, backend) == 2));
}

#[test]
fn findings_on_unknown_backends_are_limited_and_requested_again_after_a_change() {
    let now = seconds(100);
    let subjects = |backends: &[usize]| {
        let keys = backends.iter().map(|backend| key(*backend));
        keys.map(|key| (key, Some(Subject::Backend(PATIENCE))))
            .collect()
    };
    let mut observers = SharedChecks::new("n0".into(), 3);
    observers.adopt(&subjects(&[4000]), now);
    let other = NodeIdentity {
        name: "n1".into(),
        generation: 1,
        address: ([10, 0, 0, 1], 1001).into(),
    };
    let page = FindingsMessage::Page {
        from: 0,
        to: 5000,
        entries: (0..5000).map(|it| (key(it), Some(down()))).collect(),
    };
    observers.handle(&other, page.clone(), now);
    let kept = observers.findings.count_of("n1");
    assert_eq!(kept, UNKNOWN_MAX + 2);
    assert_eq!(observers.finding(&other.name, key(4000)), Some(&down()));
    observers.adopt(&subjects(&[4000, 4999]), now);
    observers.step(now);
    let request = FindingsMessage::Pull { version: 0 }.bytes();
    let mut sent = std::iter::from_fn(|| observers.findings.poll_output());
    assert!(sent.any(|(to, bytes)| to == Some("n1".into()) && bytes == request));
    observers.handle(&other, page, now);
    assert_eq!(observers.finding(&other.name, key(4999)), Some(&down()));
}

#[test]
fn node_that_was_stopped_does_not_take_all_seats_at_once() {
    let mut world = World::new(3, 30, 1, 4);
    world.until("known", seconds(20), World::know);
    let before: Vec<usize> = (0..30).map(|backend| world.holders(backend)).collect();
    assert!(before.iter().all(|holders| *holders == 1));
    let mut stopped = world.nodes[1].take().unwrap();
    world.run(seconds(20));
    let there = stopped
        .heard
        .values()
        .map(|(at, version, member)| ActiveNode {
            member,
            heard: Some(*at),
            serves: true,
            version: *version,
        });
    let there: Vec<ActiveNode<'_>> = there.collect();
    let held = stopped.observers.sums(world.now).held;
    stopped.observers.look_around(&there, true, world.now);
    assert_eq!(stopped.observers.sums(world.now).held, held);
    // After three more seconds of silence, the node considers itself alone and checks all backends.
    for tenth in 0..=31 {
        let now = world.now + Duration::from_millis(100 * tenth);
        stopped.observers.look_around(&there, true, now);
    }
    assert_eq!(stopped.observers.sums(world.now).held, 30);
}

#[test]
#[ignore = "takes a while"]
fn node_that_falls_silent_or_returns_affects_only_its_own_backends() {
    let mut world = World::new(50, 200, 3, 1);
    world.until("known", seconds(20), World::know);
    world.run(seconds(4));
    let now = world.now;
    let members = Vec::from_iter(world.running().map(|node| node.member.clone()));
    let version = world.running().last().unwrap().observers.findings.version();
    let checks = &mut world.nodes[0].as_mut().unwrap().observers;
    let ejection = u64::MAX;
    checks.adopt(&[(ejection, Some(Subject::Ejection))].into(), now);
    let page = FindingsMessage::Page {
        from: version,
        to: version + 1,
        entries: vec![(ejection, Some(down()))],
    };
    checks.handle(&members[49], page, now);
    for serving in [49, 50, 49, 48, 49, 50] {
        let bidders = members[..serving]
            .iter()
            .map(|member| (Arc::clone(&member.name), bidder(&member.name)))
            .collect();
        let affected = checks.affected_keys(&bidders).len();
        assert!(affected < 30, "{affected} of 200; a node checks about 12");
        let there = (1..50).map(|node| ActiveNode {
            member: &members[node],
            heard: Some(now),
            serves: node < serving,
            version: 0,
        });
        checks.look_around(&Vec::from_iter(there), true, now);
        for key in (0..200).map(key) {
            let best = ranked(key, &bidders).take(3);
            assert!(checks.backends[&key].observers.iter().eq(best));
        }
        assert_eq!(
            checks.case(ejection).unwrap().verdict.is_down(),
            serving == 50
        );
    }
}
