//! Tests of a limit that several nodes share. Nodes stop and restart, and the network splits, or
//! loses and delays messages. At every moment the requests in flight on all nodes are counted:
//! together they never exceed the limit while the nodes can hear each other.

use std::sync::Arc;
use std::time::Duration;

use super::super::wire::WireReader;
use super::messages::Round;
use super::*;
use weir_fixtures::simulated::{NetworkFaults, SeededRng, SimulatedNetwork, for_seeds};

mod budgets;
mod counted;
mod exhaustion;
mod generations;

use counted::SimulatedSlots;

const KEY: u64 = 7;
const TICK: Duration = Duration::from_millis(50);

/// A network with hardly any faults.
const CALM: NetworkFaults = NetworkFaults {
    lost_percent: 0,
    repeated_percent: 0,
    delay_ms_max: 5,
};

/// Duration of the longest request.
const LONGEST: Duration = Duration::from_secs(5);

/// The time a node stays registered after it stops, and the interval for reading registrations.
const LEASE: Duration = Duration::from_secs(30);
const READ_EVERY: Duration = Duration::from_secs(3);

/// Time until slots have moved to where they are needed.
const SOON: Duration = Duration::from_secs(2);

struct Node {
    quotas: Quotas,
    processes: ProcessSlots,
    backend: SimulatedSlots,
    /// The process before the last upgrade.
    old: Option<Box<OldProcess>>,
    member: NodeIdentity,
    started: Moment,
    /// When it plans its first table, reads the store and hears from the other nodes.
    steps: [Moment; 3],
    /// Requests that arrive in a tick.
    demand: u64,
    registered: Vec<Arc<str>>,
    read_at: Moment,
}

impl Node {
    fn adopt(&mut self, max: u32) {
        let limit = Limit { max, waits: true };
        let mut slots = self.processes.with(&mut self.backend);
        let limits = [(KEY, limit)].into_iter().collect();
        self.quotas.adopt(&limits, &mut slots);
    }

    /// Ends the processes from before the last upgrade.
    fn end_old(&mut self) {
        self.old = None;
        self.processes.lend(&BTreeMap::new(), &mut self.backend);
    }

    /// Returns the backend as each process of the node sees it.
    fn backends(&self) -> Vec<&SimulatedSlots> {
        let before = self.old.iter().flat_map(|old| old.backends());
        before.chain([&self.backend]).collect()
    }
}

/// A process that has been replaced. Its clients may still send requests.
struct OldProcess {
    processes: ProcessSlots,
    backend: SimulatedSlots,
    /// A reply that has not arrived yet.
    reply: Option<BTreeMap<u64, SlotGrant>>,
    old: Option<Box<OldProcess>>,
}

impl OldProcess {
    /// Sends a report to the process that has replaced this one, or receives the reply.
    fn exchange(&mut self, next: &mut ProcessSlots, own: &mut SimulatedSlots, now: Moment) {
        match self.reply.take() {
            Some(granted) => self.processes.granted(&granted, &mut self.backend),
            None => {
                let uses = self.processes.report(&mut self.backend, now);
                self.reply = Some(next.lend(&uses, own));
            }
        }
        if let Some(old) = &mut self.old {
            old.exchange(&mut self.processes, &mut self.backend, now);
        }
    }

    /// Returns the backends of this process and of those before it.
    fn backends(&self) -> Vec<&SimulatedSlots> {
        let before = self.old.iter().flat_map(|old| old.backends());
        before.chain([&self.backend]).collect()
    }

    /// Ends requests, and begins one if `sends`.
    fn live(&mut self, now: Moment, sends: bool) {
        self.backend.under_way.retain(|end| *end > now);
        self.backend.waiting = 0;
        if sends {
            self.backend.begin(now + LONGEST / 5);
        }
        if let Some(old) = &mut self.old {
            old.live(now, false);
        }
    }
}

struct World {
    chance: SeededRng,
    max: u32,
    names: Vec<Arc<str>>,
    nodes: Vec<Option<Node>>,
    /// The expiry time of each node's registration.
    leases: Vec<Moment>,
    now: Moment,
    /// Messages with their sender and the start of their receiver.
    network: SimulatedNetwork<(NodeIdentity, Moment, Vec<u8>)>,
    /// The longest time until a node has taken each of its first steps.
    start_ms_max: u64,
    /// Bit set of the nodes that are present but that others consider gone.
    missed: u64,
    rejected: u64,
    /// The time until which requests may exceed `max`, because nodes were missing.
    excess_until: Moment,
    /// The number of moments at which the maximum might be exceeded, and of all moments.
    excess: [u32; 2],
}

impl World {
    fn new(count: usize, max: u32, seed: u64) -> World {
        let mut world = World {
            chance: SeededRng::new(seed),
            max,
            names: (0..count).map(|node| format!("n{node}").into()).collect(),
            nodes: (0..count).map(|_| None).collect(),
            leases: vec![Moment::ZERO; count],
            now: Moment::ZERO,
            network: SimulatedNetwork::new(count, CALM),
            start_ms_max: 0,
            missed: 0,
            rejected: 0,
            excess_until: Moment::ZERO,
            excess: [0; 2],
        };
        for node in 0..count {
            world.start(node);
        }
        world
    }

    fn start(&mut self, node: usize) {
        let steps = [(); 3].map(|()| self.draw(self.start_ms_max + 1));
        self.leases[node] = self.now + LEASE;
        self.nodes[node] = Some(Node {
            quotas: Quotas::default(),
            processes: ProcessSlots::default(),
            backend: SimulatedSlots::default(),
            old: None,
            steps: steps.map(|after| self.now + Duration::from_millis(after)),
            member: NodeIdentity {
                name: Arc::clone(&self.names[node]),
                generation: self.now.as_millis() as u64 + 1,
                address: ([127, 0, 0, 1], 1).into(),
            },
            started: self.now,
            demand: 0,
            registered: Vec::new(),
            read_at: Moment::ZERO,
        });
    }

    /// Replaces the process of a node by a new one, as an upgrade does.
    fn upgrade(&mut self, index: usize) {
        let Some(mut before) = self.nodes[index].take() else {
            return;
        };
        let uses = before.processes.report(&mut before.backend, self.now);
        self.start(index);
        let Some(node) = &mut self.nodes[index] else {
            return;
        };
        node.adopt(self.max);
        node.processes.take_over(&uses);
        let mut slots = node.processes.with(&mut node.backend);
        node.quotas.take_over(&before.quotas.slots(), &mut slots);
        drop(slots);
        node.demand = before.demand;
        node.old = Some(Box::new(OldProcess {
            processes: before.processes,
            backend: before.backend,
            reply: None,
            old: before.old,
        }));
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.chance.below(below)
    }

    fn tick(&mut self) {
        self.now += TICK;
        while let Some((to, (from, started, bytes))) = self.network.arrived(self.now) {
            let node = self.nodes[to].as_mut();
            if let Some(node) = node.filter(|node| node.started == started) {
                let message = QuotaMessage::read(&mut WireReader(&bytes)).unwrap();
                let Node {
                    quotas,
                    processes,
                    backend,
                    ..
                } = node;
                let mut slots = processes.with(backend);
                quotas.handle(&from, message, self.now, &mut slots);
                quotas.respond(self.now, &mut slots);
            }
            self.send_all(to);
            self.count();
        }
        for node in 0..self.nodes.len() {
            self.live(node);
            self.count();
        }
    }

    /// Ends and begins requests, then runs a step of the node and sends its messages.
    fn live(&mut self, index: usize) {
        let now = self.now;
        let lasts = Duration::from_millis(self.draw(LONGEST.as_millis() as u64));
        let short = Duration::from_millis(20 + self.draw(200));
        let (request_to_old, is_late) = (self.draw(4) == 0, self.draw(3) == 0);
        let ends = self.draw(50) == 0;
        let active = self.seen_by(index);
        let registered = self.names.iter().zip(&self.leases);
        let registered = registered.filter(|(_, until)| now < **until);
        let registered: Vec<Arc<str>> = registered.map(|(name, _)| Arc::clone(name)).collect();
        let Some(node) = &mut self.nodes[index] else {
            return;
        };
        self.leases[index] = now + LEASE;
        let [plans_at, reads_at, meets_at] = node.steps;
        if now >= plans_at && node.quotas.totals().all == 0 {
            node.adopt(self.max);
        }
        let has_read = now >= reads_at;
        if has_read && (node.registered.is_empty() || now >= node.read_at + READ_EVERY) {
            (node.registered, node.read_at) = (registered, now);
        }
        node.backend.under_way.retain(|end| *end > now);
        if node.demand > 0 {
            node.backend.waiting = 0;
        }
        for request in 0..node.demand {
            let time = if request % 4 == 0 { lasts } else { short };
            self.rejected += u64::from(!node.backend.begin(now + time));
        }
        if let Some(old) = &mut node.old {
            old.live(now, request_to_old);
            if ends && old.backends().iter().all(|it| it.under_way.is_empty()) {
                node.end_old();
            } else if !is_late {
                old.exchange(&mut node.processes, &mut node.backend, now);
            }
        }
        let others = OtherNodes {
            active: &active
                .iter()
                .filter(|_| now >= meets_at)
                .collect::<Vec<_>>(),
            registered: &node.registered,
            read_at: has_read.then_some(node.read_at),
        };
        node.quotas.look_around(&node.member, others, now);
        node.quotas
            .step(now, &mut node.processes.with(&mut node.backend));
        node.quotas.check();
        self.send_all(index);
    }

    fn send_all(&mut self, index: usize) {
        let started = self.nodes.iter().map(|node| {
            let node = node.as_ref();
            node.map_or(Moment::ZERO, |node| node.started)
        });
        let started: Vec<Moment> = started.collect();
        let Some(node) = &mut self.nodes[index] else {
            return;
        };
        while let Some((to, bytes)) = node.quotas.poll_output() {
            let to = self.names.iter().position(|name| *name == to).unwrap();
            let message = (node.member.clone(), started[to], bytes);
            self.network
                .send(&mut self.chance, (index, to), message, self.now);
        }
    }

    /// Returns the other nodes that node `index` considers present.
    fn seen_by(&self, index: usize) -> Vec<NodeIdentity> {
        let is_there = |other: &usize| {
            let is_missed = self.missed >> other & 1 == 1;
            !is_missed && *other != index && self.network.are_together(index, *other)
        };
        let there = (0..self.nodes.len()).filter(is_there);
        let there = there.filter_map(|other| self.nodes[other].as_ref());
        there.map(|node| node.member.clone()).collect()
    }

    /// Returns the requests in flight on all nodes.
    fn under_way(&self) -> u32 {
        let nodes = self.nodes.iter().flatten();
        let backends = nodes.flat_map(Node::backends);
        backends.map(|backend| backend.taken(KEY)).sum()
    }

    fn count(&mut self) {
        let (limits, under_way) = (self.limits(), self.under_way());
        let all = self.nodes.iter().flatten();
        let exceeds = limits.iter().sum::<u32>() > self.max;
        let is_missing_some = all.clone().any(|node| node.quotas.is_missing_nodes());
        if is_missing_some || exceeds && self.now < self.excess_until {
            self.excess_until = self.now + LONGEST + SOON;
        }
        let may_exceed = self.now < self.excess_until;
        self.excess[0] += u32::from(may_exceed);
        self.excess[1] += 1;
        assert!(
            may_exceed || !exceeds && under_way <= self.max,
            "{under_way} requests in flight, but the limit is {} (at {:?}); by node: {limits:?}",
            self.max,
            self.now,
        );
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.tick();
        }
    }

    /// Returns the limits that the running nodes enforce.
    fn limits(&self) -> Vec<u32> {
        let limit = |node: &Node| node.backends().iter().map(|it| it.limit).sum();
        self.nodes.iter().flatten().map(limit).collect()
    }

    fn demand(&mut self, demand: &[u64]) {
        for (node, demand) in self.nodes.iter_mut().zip(demand) {
            if let Some(node) = node {
                node.demand = *demand;
                node.backend.waiting = 0;
            }
        }
    }
}

#[test]
fn node_that_is_alone_has_the_whole_limit_at_once() {
    let mut world = World::new(1, 6, 1);
    world.tick();
    assert_eq!(world.limits(), [6]);
}

#[test]
fn slots_move_to_the_nodes_that_need_them() {
    let mut world = World::new(3, 60, 1);
    world.run(SOON);
    assert_eq!(world.limits(), [20; 3]);
    world.demand(&[20, 0, 0]);
    world.run(SOON);
    assert!(world.limits()[0] >= 56, "{:?}", world.limits());
    world.demand(&[20, 20, 20]);
    world.run(LONGEST + SOON);
    assert_eq!(world.limits(), [20; 3]);
}

#[test]
fn limit_is_used_again_two_seconds_after_all_load_has_moved_to_another_node() {
    let mut world = World::new(2, 60, 1);
    world.run(SOON);
    for demand in [[20, 0], [0, 20], [20, 0]] {
        world.demand(&demand);
        world.run(SOON);
        let (mut taken, ticks) = (0, 200);
        for _ in 0..ticks {
            world.tick();
            taken += world.under_way();
        }
        let percent = 100 * taken / (ticks * world.max);
        assert!(percent > 90, "{percent} % are used");
    }
}

#[test]
fn single_slot_is_used_by_each_node_in_turn() {
    let mut world = World::new(3, 1, 2);
    world.run(SOON);
    world.demand(&[1, 1, 1]);
    let mut served = [0; 3];
    for _ in 0..600 {
        world.tick();
        for (node, served) in world.nodes.iter().flatten().zip(&mut served) {
            *served += node.backend.taken(KEY);
        }
    }
    assert!(served.iter().all(|served| *served > 20), "{served:?}");
}

#[test]
fn slots_of_a_dead_node_return_when_its_registration_has_ended_and_not_before() {
    for dies in [0, 2] {
        let mut world = World::new(3, 60, 5);
        world.run(SOON);
        world.demand(&[20; 3]);
        world.nodes[dies] = None;
        world.run(LEASE - SOON);
        assert_eq!(world.limits(), [20; 2]);
        world.run(SOON + READ_EVERY + SOON);
        assert_eq!(world.limits(), [30; 2]);
        world.start(dies);
        world.demand(&[20; 3]);
        world.run(LONGEST + SOON);
        assert_eq!(world.limits(), [20; 3]);
    }
}

#[test]
fn restarted_node_gets_slots_within_a_second_of_the_end_of_requests() {
    let mut world = World::new(3, 60, 5);
    world.run(SOON);
    world.start(1);
    world.run(Duration::from_secs(1));
    assert_eq!(world.limits().iter().sum::<u32>(), 60);
    assert!(world.limits()[1] > 0);
}

#[test]
fn both_sides_of_a_long_split_use_their_part() {
    let mut world = World::new(3, 60, 7);
    world.run(SOON);
    world.demand(&[0, 0, 20]);
    world.run(SOON);
    world.network.part(vec![0, 0, 1]);
    world.demand(&[20, 20, 20]);
    world.run(2 * SOON);
    assert_eq!(world.limits()[..2], [20; 2], "they do not wait");
    world.run(LEASE);
    assert!(world.limits()[2] > 50, "{:?}", world.limits());
    world.run(5 * SOON);
    assert_eq!(world.limits(), [20; 3]);
    world.network.heal();
    world.demand(&[0, 20, 0]);
    world.run(2 * LONGEST + SOON);
    assert!(world.limits()[1] > 50, "{:?}", world.limits());
}

/// A node whose only shared limit has 60 slots.
struct LoneNode {
    quotas: Quotas,
    backend: SimulatedSlots,
    now: Moment,
}

impl LoneNode {
    fn new() -> LoneNode {
        let mut node = LoneNode {
            quotas: Quotas::default(),
            backend: SimulatedSlots::default(),
            now: Moment::from_secs(1),
        };
        node.adopt(&[KEY], 60);
        node
    }

    fn adopt(&mut self, keys: &[u64], max: u32) {
        let limit = Limit { max, waits: true };
        let limits = keys.iter().map(|key| (*key, limit)).collect();
        self.quotas.adopt(&limits, &mut self.backend);
    }

    /// Advances the time while these nodes are present or registered, but never respond.
    fn run(&mut self, time: Duration, active: &[&NodeIdentity], registered: &[Arc<str>]) {
        let others = OtherNodes {
            active,
            registered,
            read_at: Some(Moment::ZERO),
        };
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            self.quotas
                .look_around(&identity("me", 9), others, self.now);
            self.quotas.step(self.now, &mut self.backend);
            self.quotas.check();
        }
    }
}

fn identity(name: &str, generation: u64) -> NodeIdentity {
    NodeIdentity {
        name: name.into(),
        generation,
        address: ([127, 0, 0, 1], 1).into(),
    }
}

/// Time within which a node has slots, whatever the others do.
const BEGINS_WITHIN: Duration = Duration::from_millis(1200);

#[test]
fn node_begins_with_its_part_although_a_dead_one_is_still_registered() {
    let mut node = LoneNode::new();
    let registered = ["dead".into()];
    node.run(TICK, &[], &registered);
    assert_eq!((node.backend.limit, node.quotas.are_assigned()), (0, false));
    node.run(BEGINS_WITHIN, &[], &registered);
    assert_eq!((node.backend.limit, node.quotas.are_assigned()), (30, true));
    node.run(TICK, &[], &[]);
    assert_eq!(node.backend.limit, 60);
}

#[test]
fn node_begins_with_its_part_although_the_oldest_never_responds() {
    let mut node = LoneNode::new();
    let oldest = identity("old", 1);
    node.run(BEGINS_WITHIN, &[&oldest], &[]);
    assert_eq!(node.backend.limit, 30);
    node.run(100 * BEGINS_WITHIN, &[&oldest], &[]);
    assert_eq!(node.backend.limit, 30);
    // The node still asks the oldest node, and follows it as soon as it responds.
    let requests = std::iter::from_fn(|| node.quotas.poll_output());
    assert!(requests.count() > 50);
    let response = QuotaMessage::Assign {
        session: 0,
        round: Round {
            follower: 1,
            number: 1,
        },
        limits: Vec::new(),
    };
    let LoneNode {
        quotas,
        backend,
        now,
    } = &mut node;
    assert!(quotas.assigner.is_some());
    quotas.handle(&oldest, response, *now, backend);
    assert!(quotas.assigner.is_none());
    assert_eq!(backend.limit, 30);
}

#[test]
fn node_that_has_just_started_holds_no_slots_although_it_knows_no_others() {
    let mut node = LoneNode::new();
    node.run(TICK, &[], &["other".into()]);
    node.adopt(&[KEY, KEY + 1], 60);
    node.run(TICK, &[], &["other".into()]);
    assert_eq!(node.backend.limit, 0);
}

#[test]
fn removed_limits_leave_room_for_others() {
    let mut node = LoneNode::new();
    let last = LIMITS_SHARED_MAX as u64 + 100;
    for key in 0..=last {
        node.adopt(&[key], 5);
        node.run(TICK, &[], &[]);
    }
    // The slots increase only if the assigning node had room for this limit.
    node.adopt(&[last], 50);
    node.run(Duration::from_secs(1), &[], &[]);
    assert_eq!(node.backend.limit, 50);
}

#[test]
fn limit_that_is_new_to_running_nodes_begins_with_equal_parts() {
    let mut world = World::new(3, 61, 1);
    world.run(KNOWS_OTHERS_AFTER + SOON);
    for node in world.nodes.iter_mut().flatten() {
        node.quotas.adopt(&BTreeMap::new(), &mut node.backend);
        let limit = Limit {
            max: 61,
            waits: true,
        };
        let limits = [(KEY, limit)].into_iter().collect();
        node.quotas.adopt(&limits, &mut node.backend);
        assert_eq!(node.backend.limit, 20);
    }
    world.run(SOON);
    assert_eq!(world.limits().iter().sum::<u32>(), 61);
}

#[test]
fn idle_nodes_keep_no_slot_that_a_busy_one_needs() {
    for (nodes, max) in [(2, 2), (3, 3), (5, 4), (10, 10)] {
        let mut world = World::new(nodes, max, 3);
        world.run(SOON);
        world.demand(&[5]);
        world.run(LONGEST + SOON);
        assert_eq!(world.limits()[0], max);
    }
}

#[test]
fn requests_exceed_the_maximum_only_while_nodes_are_missing() {
    for_seeds("cluster::quota", 6, |seed| {
        storm(seed, true);
    });
}

#[test]
fn requests_never_exceed_the_maximum_although_messages_are_lost_and_nodes_restart() {
    for_seeds("cluster::quota", 6, |seed| {
        let world = storm(seed, false);
        let [excess, all] = world.excess;
        assert!(excess < all / 4, "{excess} of {all} moments prove nothing");
    });
}

/// Simulates minutes of random faults. One node at a time is busy, so that slots move between the
/// nodes. `splits` adds faults that keep nodes apart for long.
fn storm(seed: u64, splits: bool) -> World {
    let count = 2 + seed as usize % 4;
    let mut world = World::new(count, 7 + 13 * (seed as u32 % 5), seed);
    world.start_ms_max = 500;
    world.run(SOON);
    let mut moved = 0;
    for _ in 0..100 {
        let event = world.draw(12);
        match event {
            0 if !splits => world.network.weather.lost_percent = world.draw(20),
            1 if !splits => world.network.weather.delay_ms_max = 5 + world.draw(200),
            7 if !splits => world.start(seed as usize % count),
            2 | 3 if !splits => {}
            8 if !splits => {
                let node = world.draw(count as u64) as usize;
                world.upgrade(node);
            }
            0 => world.network.weather.lost_percent = world.draw(60),
            1 => world.network.weather.delay_ms_max = 5 + world.draw(1500),
            2 | 3 => {
                let sides = (0..count).map(|_| world.draw(2) as u8).collect();
                world.network.part(sides);
            }
            4..7 => {
                world.network.heal();
                (world.network.weather, world.missed) = (CALM, 0);
            }
            7 => {
                let node = world.draw(count as u64) as usize;
                if world.nodes[node].is_some() && world.draw(2) == 0 {
                    world.nodes[node] = None
                } else {
                    world.start(node)
                }
            }
            8 => world.missed = world.draw(1 << count),
            _ => {}
        }
        let busy = world.draw(count as u64) as usize;
        let demand = (0..count).map(|node| if node == busy { 30 } else { world.draw(2) });
        let demand: Vec<u64> = demand.collect();
        world.demand(&demand);
        // Some faults last long enough for registrations to end.
        let long = 60_000 * u64::from(world.draw(16) == 0);
        let time = Duration::from_millis(500 + world.draw(5000) + long);
        world.run(time);
        let part = world.max.div_ceil(count as u32);
        moved += world.limits().iter().filter(|limit| **limit > part).count();
    }
    assert!(world.rejected > 0, "demand exceeds the maximum");
    assert!(moved > 5, "slots have moved {moved} times");
    world.network.heal();
    (world.network.weather, world.missed) = (CALM, 0);
    for node in 0..count {
        match &mut world.nodes[node] {
            Some(node) => node.end_old(),
            None => world.start(node),
        }
    }
    // Under load, a scarce slot may be on its way to another node.
    world.demand(&vec![0; count]);
    world.run(LEASE + READ_EVERY + LONGEST + SOON);
    assert_eq!(world.limits().iter().sum::<u32>(), world.max);
    world
}
