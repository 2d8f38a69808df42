//! The world of the simulated nodes: time, the network, the store, and faults.

mod checks;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use weir_document::{Document, Operation, Section, split};
use weir_fixtures::simulated::{NetworkFaults, SeededRng, SimulatedNetwork};
use weir_store::simulated::{Known, Quorum};
use weir_store::{Content, Registered, Revision};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Tally;
use super::node::{Birth, CHECKED, Node, Start};
use super::process::WORKERS;

const FILE: &str = "workers = 2\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:8080\"\n\
    [[site]]\ngroup = \"app\"\n[[group]]\nname = \"app\"\ncheck = false\n\
        backends = [\"127.0.0.1:9001\", \
    \"127.0.0.1:9002\"]\n";

/// The backend whose weight is changed.
const BACKEND: &str = "groups/app/backends/127.0.0.1:9001";

const CALM: NetworkFaults = NetworkFaults {
    lost_percent: 0,
    repeated_percent: 0,
    delay_ms_max: 5,
};

/// Interval between two steps of a node.
const STEP: Duration = Duration::from_millis(50);

/// Interval between two health checks of a backend.
const CHECK_EVERY_MS: u128 = 1000;

/// Longest duration of a request.
const LONGEST_MS: u64 = 4000;

/// Longest stall of a machine.
const STALL_MS_MAX: u64 = 6000;

/// Time for which a node stays registered after it last reached the store.
const LEASE: Duration = Duration::from_secs(30);

/// Time for which a node must have been able to read the store before it may change it.
const SETTLED_AFTER: Duration = Duration::from_secs(1);

/// The true time at the start, since 1970.
const BEGUN_UNIX: Duration = Duration::from_secs(1_800_000_000);

/// The host of a node, with the state that survives a restart.
struct Place {
    life: Option<Node>,
    disk: Known,
    generation: u64,
    /// Start of the node, on the clock of the world.
    begun: Duration,
    /// Milliseconds by which the node's clock advances in a second.
    pace: u64,
    stalled_until: Duration,
    /// True if the node cannot reach the store.
    away: bool,
    /// The expiry time of the node's registration in the store.
    registered_until: Duration,
    /// The generation that is registered.
    registered: u64,
    /// True if the registered process has announced that it stops.
    has_left: bool,
    /// Since when the node has been able to read the store; `None` if it could not.
    readable_since: Option<Duration>,
    /// Seconds by which the node's wall clock is ahead.
    ahead: u64,
    /// The newest revision that a run of the node has served.
    served: u64,
    demand: u64,
}

impl Place {
    /// Returns the generation with which the node has started. Real ones are microseconds, so no
    /// process begins with that of an earlier one.
    fn first_generation(&self) -> u64 {
        1_000_000 * self.generation + self.begun.as_millis() as u64
    }
}

pub(super) struct World {
    chance: SeededRng,
    network: SimulatedNetwork<Vec<u8>>,
    quorum: Quorum,
    settings: Section,
    names: Vec<Arc<str>>,
    max: u32,
    places: Vec<Place>,
    now: Duration,
    /// The content hash of each revision that a node has served.
    contents: BTreeMap<u64, u64>,
    /// Revisions whose commit was acknowledged, and the weight they wrote.
    acknowledged: Vec<(Revision, u64)>,
    /// Whether each checked backend is up.
    up: Vec<bool>,
    waiting: Vec<Wait>,
    /// The time until which requests may exceed `max`, because nodes were missing.
    excess_until: Duration,
    tally: Tally,
}

/// A node that waits until all others serve a revision.
struct Wait {
    node: usize,
    revision: u64,
    hash: u64,
    /// When it began, on the clock of the node.
    since: Duration,
}

fn address(node: usize) -> SocketAddr {
    ([10, 0, 0, 1], u16::try_from(1000 + node).unwrap()).into()
}

impl World {
    pub(super) fn new(nodes: usize, seed: u64) -> World {
        let whole = split(FILE).unwrap();
        let records = whole.document.records_since(&Document::default());
        let records = records
            .into_iter()
            .filter_map(|(key, record)| Some((key, record?)));
        let content = Content {
            revision: Revision(1),
            records: records.collect(),
        };
        let mut world = World {
            chance: SeededRng::new(seed),
            network: SimulatedNetwork::new(nodes, CALM),
            quorum: Quorum::new(content),
            settings: whole.process,
            names: (0..nodes).map(|node| format!("n{node}").into()).collect(),
            max: 9 + 7 * (seed as u32 % 4),
            places: Vec::new(),
            now: Duration::ZERO,
            contents: BTreeMap::new(),
            acknowledged: Vec::new(),
            up: vec![true; CHECKED as usize],
            waiting: Vec::new(),
            excess_until: Duration::ZERO,
            tally: Tally::default(),
        };
        for node in 0..nodes {
            let pace = 850 + world.chance.below(300);
            world.places.push(Place {
                life: None,
                disk: Known::default(),
                generation: 1000,
                begun: Duration::ZERO,
                pace,
                stalled_until: Duration::ZERO,
                away: false,
                registered_until: Duration::ZERO,
                registered: 0,
                has_left: false,
                readable_since: None,
                ahead: 3600 * (world.chance.below(4) / 3),
                served: 0,
                demand: 0,
            });
            world.start(node);
        }
        world
    }

    /// Starts a node with the content on its disk.
    fn start(&mut self, node: usize) {
        let place = &mut self.places[node];
        place.begun = self.now;
        let birth = Birth {
            name: Arc::clone(&self.names[node]),
            generation: place.first_generation(),
            address: address(node),
            seeds: vec![address(0), address(1)],
            max: self.max,
            settings: &self.settings,
            known: place.disk.clone(),
        };
        let mut life = Node::new(birth, &mut self.chance);
        // A node with a copy does not wait for a store that it cannot reach.
        if place.away && life.revision() > Revision(0) {
            life.start = Start::Done;
        }
        place.life = Some(life);
        place.readable_since = None;
        place.stalled_until = self.now;
        self.note(&[1, node as u64]);
    }

    /// Returns the time on the clock of a node.
    fn clock(&self, node: usize) -> Duration {
        let place = &self.places[node];
        let age = self.now.saturating_sub(place.begun).as_micros() as u64;
        Duration::from_micros(age * place.pace / 1000)
    }

    /// Returns the time on the wall clock of a node, since 1970.
    fn wall_clock(&self, node: usize) -> Duration {
        BEGUN_UNIX + self.now + Duration::from_secs(self.places[node].ahead)
    }

    fn note(&mut self, facts: &[u64]) {
        for fact in facts {
            let at = self.now.as_micros() as u64;
            let bytes = [fact.to_le_bytes(), at.to_le_bytes()].concat();
            self.tally.story = xxh3_64_with_seed(&bytes, self.tally.story);
        }
    }

    /// Causes `turns` random events, with some time after each.
    pub(super) fn storm(&mut self, turns: u32) {
        self.run(Duration::from_secs(21));
        for _ in 0..turns {
            self.turn();
            let busy = self.chance.below(self.places.len() as u64) as usize;
            for node in 0..self.places.len() {
                let little = self.chance.below(2);
                self.places[node].demand = if node == busy { 20 } else { little };
            }
            let time = 300 + self.chance.below(3000);
            self.run(Duration::from_millis(time));
            let part = self.max.div_ceil(self.places.len() as u32);
            let lives = self.places.iter().filter_map(|place| place.life.as_ref());
            self.tally.borrowed += lives.filter(|node| node.backend.limit > part).count() as u64;
        }
    }

    /// Causes one random event.
    fn turn(&mut self) {
        let node = self.chance.below(self.places.len() as u64) as usize;
        match self.chance.below(19) {
            0 => self.network.weather.lost_percent = self.chance.below(50),
            1 => self.network.weather.delay_ms_max = 5 + self.chance.below(1000),
            2 => self.network.weather.repeated_percent = self.chance.below(50),
            3 | 4 => {
                let sides = self.places.iter().map(|_| self.chance.below(2) as u8);
                let sides = sides.collect();
                self.network.part(sides);
                self.tally.splits += 1;
            }
            5..=7 => {
                self.network.heal();
                self.network.weather = CALM;
            }
            8 => {
                self.places[node].away ^= true;
                let backend = self.chance.below(CHECKED) as usize;
                self.up[backend] ^= true;
            }
            9 => {
                let time = Duration::from_millis(self.chance.below(STALL_MS_MAX));
                self.places[node].stalled_until = self.now + time;
                self.tally.stalls += 1;
            }
            10 | 11 => self.restart(node),
            12 => self.restore_backup(),
            13 | 14 => self.upgrade(node),
            _ => self.change(node),
        }
    }

    /// Stops or kills a node, or starts it again: mostly with a higher generation, sometimes with a
    /// lower one, as after its clock went back.
    fn restart(&mut self, node: usize) {
        self.tally.restarts += 1;
        if self.places[node].life.is_some() {
            if self.chance.percent(50) {
                self.leave(node);
            }
            self.places[node].life = None;
            if self.chance.percent(50) {
                return;
            }
        }
        let late = self.chance.percent(75);
        let generation = &mut self.places[node].generation;
        *generation = if late {
            *generation + 10
        } else {
            generation.saturating_sub(5).max(1)
        };
        self.start(node);
    }

    /// Starts a new process on a node that serves.
    fn upgrade(&mut self, node: usize) {
        let place = &mut self.places[node];
        if place.stalled_until <= self.now && place.life.as_mut().is_some_and(Node::begin_upgrade) {
            self.tally.upgrades += 1;
            self.note(&[4, node as u64]);
        }
    }

    /// Completes an upgrade: the new process takes the node's place in the cluster.
    fn take_over(&mut self, node: usize) {
        let Some(before) = self.places[node].life.take() else {
            return;
        };
        self.places[node].generation += 10;
        self.start(node);
        if let Some(life) = &mut self.places[node].life {
            life.take_over(before);
        }
        // The clients that waited are disconnected.
        self.waiting.retain(|wait| wait.node != node);
    }

    /// Announces that a node stops, and removes its registration if it reaches the store.
    fn leave(&mut self, node: usize) {
        let (now, clock) = (self.now, self.clock(node));
        let place = &mut self.places[node];
        if let Some(life) = &mut place.life {
            life.circle.leave(clock);
        }
        place.has_left = true;
        if !place.away {
            place.registered_until = now;
        }
        self.send_all(node);
    }

    /// Restores an old backup of the store while a node that knows the newest revision reaches it.
    /// Then nothing is changed until an operator has chosen that node.
    fn restore_backup(&mut self) {
        let newest = self.quorum.newest().revision;
        let is_witness = |place: &Place| {
            let life = place.life.as_ref().filter(|life| life.start == Start::Done);
            let is_there = !place.away && place.stalled_until <= self.now;
            is_there && life.is_some_and(|life| life.revision() == newest)
        };
        let Some(witness) = self.places.iter().position(is_witness) else {
            return;
        };
        self.quorum.go_back(1 + self.chance.below(5) as usize);
        let restored = self.quorum.newest().revision;
        if restored == newest {
            return;
        }
        self.tally.backups += 1;
        for place in &mut self.places {
            place.readable_since = None;
        }
        // A node without a copy starts.
        let new = self.chance.below(self.places.len() as u64) as usize;
        if new != witness {
            self.places[new].life = None;
            self.places[new].disk = Known::default();
            self.places[new].generation += 10;
            self.start(new);
        }
        for _ in 0..8 {
            let node = self.chance.below(self.places.len() as u64) as usize;
            self.run(Duration::from_millis(500));
            self.change(node);
            assert_eq!(self.quorum.newest().revision, restored, "changed");
        }
        let life = self.places[witness].life.as_ref().unwrap();
        assert_eq!(life.revision(), newest);
        self.quorum.restore(&life.known);
    }

    /// Changes a weight through a node, if it can.
    fn change(&mut self, node: usize) {
        let weight = 1 + self.chance.below(100);
        let since = self.clock(node);
        let place = &self.places[node];
        let settled = place.readable_since.map(|since| since + SETTLED_AFTER);
        let is_ready = !place.away && settled.is_some_and(|settled| settled <= self.now);
        let life = place.life.as_ref().filter(|life| life.start == Start::Done);
        let (Some(life), true) = (life, is_ready) else {
            return;
        };
        let content = life.known.content();
        if content.records.is_empty() {
            return;
        }
        let records = content.records.iter();
        let records = records.map(|(key, record)| (&**key, &**record));
        let before = Document::from_records(records).unwrap();
        let value = serde_json::json!({"weight": weight});
        let patch = Operation::Patch {
            path: BACKEND.parse().unwrap(),
            value: value.as_object().unwrap().clone(),
        };
        let after = before.apply(&[patch]).unwrap();
        let writes = after.records_since(&before);
        let done = self.quorum.commit(&life.known, &writes, self.now);
        match done {
            Ok(revision) => {
                self.tally.commits += 1;
                self.note(&[2, node as u64, revision.0]);
                // If the response is lost, the change is not acknowledged.
                if self.chance.percent(80) {
                    self.acknowledged.push((revision, weight));
                    self.waiting.push(Wait {
                        node,
                        revision: revision.0,
                        hash: after.content_hash(),
                        since,
                    });
                }
            }
            Err(_) => self.tally.conflicts += 1,
        }
    }

    /// Advances the time.
    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += STEP;
            while let Some((to, datagram)) = self.network.arrived(self.now) {
                self.deliver(to, &datagram);
            }
            for node in 0..self.places.len() {
                self.live(node);
                self.check();
            }
        }
    }

    fn deliver(&mut self, to: usize, datagram: &[u8]) {
        let clock = self.clock(to);
        // A stalled machine drops datagrams when its buffers are full; here it drops all of them.
        if self.places[to].stalled_until > self.now {
            return;
        }
        if let Some(life) = &mut self.places[to].life {
            life.hear(datagram, clock);
        }
        self.send_all(to);
        self.check();
    }

    /// Runs one step of a node.
    fn live(&mut self, node: usize) {
        let now = self.now;
        for place in &mut self.places {
            if let Some(life) = &mut place.life {
                life.backend.under_way.retain(|end| *end > now);
            }
        }
        if self.places[node].stalled_until > now || self.places[node].life.is_none() {
            return;
        }
        let life = self.places[node].life.as_ref();
        if life.is_some_and(Node::can_take_over) {
            self.take_over(node);
        }
        let clock = self.clock(node);
        // A node that starts reads the store some time after it is registered.
        self.read_store(node);
        self.register(node, clock);
        let ends: Vec<Duration> = (0..20)
            .map(|_| now + Duration::from_millis(20 + self.chance.below(LONGEST_MS)))
            .collect();
        let worker = self.chance.below(2 * WORKERS as u64) as usize;
        let unix = self.wall_clock(node);
        let Place {
            life,
            demand,
            served,
            ..
        } = &mut self.places[node];
        let Some(life) = life else { return };
        if now.as_millis().is_multiple_of(CHECK_EVERY_MS) {
            life.check_backends(&self.up, clock);
        }
        life.share_findings(clock);
        life.serve();
        life.processes_turn(worker, &mut self.chance);
        *served = life.served().revision().max(*served);
        let state = life.state(unix);
        life.circle.set_state(state, clock);
        while life.circle.next_deadline() <= clock {
            life.circle.handle_deadline(clock);
        }
        life.share(*demand, &ends, clock);
        self.send_all(node);
        self.wait_for_all(node);
    }

    /// Renews the registration of a node, and lets it read those of the others.
    fn register(&mut self, node: usize, clock: Duration) {
        let now = self.now;
        let place = &mut self.places[node];
        if place.away {
            return;
        }
        (place.registered_until, place.registered) = (now + LEASE, place.first_generation());
        place.has_left = false;
        let others = self.places.iter().enumerate();
        let others = others.filter(|(other, it)| *other != node && now < it.registered_until);
        let others = others.map(|(other, place)| Registered {
            node: Arc::clone(&self.names[other]),
            address: address(other),
            generation: place.registered,
        });
        let others = others.collect();
        if let Some(life) = &mut self.places[node].life {
            life.registered = (others, Some(clock));
            if life.start == Start::Registering {
                life.start = Start::Reading;
            }
        }
    }

    fn read_store(&mut self, node: usize) {
        let place = &mut self.places[node];
        if place.away {
            place.readable_since = None;
            return;
        }
        let is_first = place.readable_since.is_none();
        place.readable_since.get_or_insert(self.now);
        let is_last = (place.life.as_ref()).is_some_and(|life| life.start == Start::Reading);
        if !self.chance.percent(20) && !is_first {
            return;
        }
        let behind = if self.chance.percent(15) && !is_first && !is_last {
            self.chance.below(4) as usize
        } else {
            0
        };
        let broken = self.chance.percent(3) && !is_first && !is_last;
        let read = self.quorum.read(behind, broken, self.now);
        let keep = self.chance.percent(80);
        let Place { life, disk, .. } = &mut self.places[node];
        let Some(life) = life else { return };
        let before = life.revision();
        if !life.hear_of_store(&read) {
            self.quorum.mark(&life.known, self.now);
        }
        if is_last && life.revision() > Revision(0) {
            life.start = Start::Done;
        }
        self.tally.rejected_reads += u64::from((behind > 0 || broken) && life.revision() == before);
        // A copy that could not be written is written again after the next read.
        if keep {
            *disk = life.known.clone();
        }
        let revision = life.revision().0;
        if revision > before.0 {
            self.note(&[3, node as u64, revision]);
        }
    }

    fn send_all(&mut self, node: usize) {
        let Some(life) = &mut self.places[node].life else {
            return;
        };
        while let Some((to, datagram)) = life.circle.poll_output() {
            let to = usize::from(to.port() - 1000);
            let ends = (node, to);
            self.network
                .send(&mut self.chance, ends, datagram, self.now);
        }
    }

    pub(super) fn tally(&self) -> Tally {
        self.tally
    }
}
