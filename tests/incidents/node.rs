//! A node with both planes, between its clients and its backends.

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use weir_config::Config;
use weir_fixtures::simulated::SeededRng;
use weir_health::status::{HealthReason, OperatorState};
use weir_health::tracker::check_queue::DueCheck;
use weir_health::tracker::{HealthTracker, TICK};
use weir_planner::explain::{Eligibility, HypotheticalRequest, explain};
use weir_telemetry::traffic::{Incident, Reading, ReadingHistory};

use super::SECOND;
use super::clients::{Call, Clients, Visit};
use super::servers::{Failure, Server, address};
use crate::tests::checker::CHECKED_MAX;
use crate::tests::http2_end::Http2Backends;
use crate::tests::rule::{Fate, Rule};
use crate::tests::site::WEB;
use crate::tests::world::World;

pub(super) const STICKY: &str =
    "sticky = { cookie = \"b\", secret = \"8f3a1c9e7b2d4f60a5c8e1b7d3f9024c\" }";
pub(super) const NAMED_SESSIONS: &str =
    "sticky = { session.cookie = \"id\", secret = \"8f3a1c9e7b2d4f60a5c8e1b7d3f9024c\" }";

pub(super) struct Node {
    world: World,
    pub(super) tracker: HealthTracker,
    /// The checks in flight, with the times at which they end and their results.
    checks: Vec<(Duration, DueCheck, Result<Duration, HealthReason>)>,
    next_tick: u64,
    /// The calls that have yet to be sent, by their times.
    planned: BTreeMap<u64, Vec<Call>>,
    clients: Rc<RefCell<Clients>>,
    history: ReadingHistory,
    rng: SeededRng,
    pub(super) servers: Vec<Rc<RefCell<Server>>>,
    /// The reasons for which backends were reported as ejected, slow or unreliable.
    pub(super) impaired: BTreeSet<String>,
    /// When the node first reported that clients are not served.
    pub(super) alarm: Option<u64>,
}

/// Returns the key that lists the backends of a group, each with these further keys.
pub(super) fn backends(keys: impl IntoIterator<Item = String>) -> String {
    let each = keys.into_iter().enumerate();
    let each =
        each.map(|(number, keys)| format!("{{ {keys} address = \"{}\" }},", address(number)));
    format!("backend = [{}]", each.collect::<String>())
}

/// Draws an exponentially distributed time.
pub(super) fn around(rng: &mut SeededRng, mean: u64) -> u64 {
    let uniform = (rng.below(1_000_000) + 1) as f64 / 1e6;
    (-uniform.ln() * mean as f64) as u64
}

impl Node {
    /// Creates a node with one or two workers, depending on the seed, and backends with these
    /// numbers of threads.
    pub(super) fn new(seed: u64, config: &Config, threads: &[usize]) -> Node {
        // Other tests check flow control, which would double the time of these.
        CHECKED_MAX.set(0);
        let mut world = World::with_workers(1 + seed as usize % 2, seed, Rule::FAIR);
        world.network().is_crowded = true;
        let mut servers = Vec::new();
        for (number, threads) in threads.iter().enumerate() {
            let server = Rc::new(RefCell::new(Server::new(number, *threads)));
            world.network().serve(address(number), server.clone());
            servers.push(server);
        }
        world.publish(config);
        let table = &world.tables[0].1;
        world.network().http2_backends = table.groups[0]
            .transport()
            .http2
            .map(|_| Http2Backends::default());
        for server in &servers {
            server.borrow_mut().names_sessions = table.groups[0].session_marks().is_some();
        }
        if let Some(trial) = &table.trial {
            trial.open();
        }
        let origin = world.network().clock.unix_time();
        let mut tracker = HealthTracker::new(Arc::default(), origin, None);
        tracker.adopt(
            table,
            &|_, _| OperatorState::Ready.into(),
            Duration::ZERO,
            &mut || (),
        );
        Node {
            world,
            tracker,
            checks: Vec::new(),
            next_tick: 0,
            planned: BTreeMap::new(),
            clients: Rc::default(),
            history: ReadingHistory::new(Reading::zero(Duration::ZERO)),
            rng: SeededRng::new(seed),
            servers,
            impaired: BTreeSet::new(),
            alarm: None,
        }
    }

    pub(super) fn reconfigure(&mut self, config: &Config) {
        self.world.publish(config);
        let (_, table) = self.world.tables.last().unwrap();
        let now = Duration::from_micros(self.world.micros());
        self.tracker
            .adopt(table, &|_, _| OperatorState::Ready.into(), now, &mut || ());
    }

    pub(super) fn plan_call(&mut self, at: u64, call: Call) {
        self.planned.entry(at).or_default().push(call);
    }

    /// Plans calls that arrive at random times, on average `rate` in a second.
    pub(super) fn plan(
        &mut self,
        rate: u64,
        during: Range<u64>,
        draw: impl Fn(&mut SeededRng) -> Call,
    ) {
        let mut at = during.start + around(&mut self.rng, SECOND / rate);
        while at < during.end {
            let call = draw(&mut self.rng);
            self.plan_call(at, call);
            at += around(&mut self.rng, SECOND / rate);
        }
    }

    /// Makes a backend fail for the paths that begin with `path`.
    pub(super) fn fail(&self, backend: usize, failure: Failure, path: &'static str) {
        self.servers[backend]
            .borrow_mut()
            .fail(&mut self.world.network(), failure, path);
    }

    /// Makes all backends stand still from now until `end`. They then work off what has arrived.
    pub(super) fn pause_until(&self, end: u64) {
        for server in &self.servers {
            server.borrow_mut().pause_until(end);
        }
    }

    pub(super) fn run_until(&mut self, end: u64) {
        while self.world.micros() < end {
            let next_call = self.planned.keys().next().copied().unwrap_or(end);
            let next = next_call.min(self.next_tick).min(end);
            self.world.run_for(Duration::from_micros(
                next.saturating_sub(self.world.micros()),
            ));
            if next == self.next_tick {
                self.tick();
            }
            let retries = std::mem::take(&mut self.clients.borrow_mut().retries);
            for call in self
                .planned
                .remove(&next)
                .into_iter()
                .flatten()
                .chain(retries)
            {
                let network = &mut self.world.network();
                let link = network.open(self.clients.clone(), WEB.parse().unwrap());
                self.clients.borrow_mut().begin(network, link, call);
            }
        }
    }

    /// Does the work of the control plane.
    fn tick(&mut self) {
        let now = Duration::from_micros(self.next_tick);
        for server in &self.servers {
            server
                .borrow_mut()
                .restart_if_due(&mut self.world.network());
        }
        for report in self.world.health_reports() {
            self.tracker.reported(report, now);
        }
        for check in self.tracker.turn(now) {
            let number = (0..self.servers.len())
                .find(|number| check.address.socket_addr() == Some(address(*number)));
            let (took, result) = match self.servers[number.unwrap()].borrow().fate() {
                Fate::Refused => (Duration::ZERO, Err(HealthReason::REFUSED)),
                Fate::NoResponse => (check.timeout, Err(HealthReason::TIMED_OUT)),
                _ => (Duration::ZERO, Ok(Duration::from_millis(1))),
            };
            self.checks.push((now + took, check, result));
        }
        for (_, check, result) in self.checks.extract_if(.., |(end, ..)| *end <= now) {
            self.tracker
                .checked(check.slot, check.address, &result, now);
        }
        if self.next_tick.is_multiple_of(SECOND) {
            let impaired = self.tracker.table.impaired.iter();
            self.impaired
                .extend(impaired.map(|(_, why)| why.to_string()));
            let backends = self.tracker.table.backends.values();
            let causes = backends.filter_map(|backend| backend.passive.cause());
            self.impaired
                .extend(causes.map(|cause| format!("ejected: {cause}")));
            let reading = self.reading();
            if Incident::find(|window| self.history.rates(&reading, window)).is_some() {
                self.alarm.get_or_insert(self.next_tick);
            }
            self.history.push(reading);
        }
        self.next_tick += TICK.as_micros() as u64;
    }

    pub(super) fn floods(&self) -> Vec<String> {
        let floods = self.world.tables[0].1.groups[0]
            .auto_limit()
            .controller()
            .floods();
        floods.into_iter().flatten().collect()
    }

    /// Returns the counters from which the node reports its availability.
    pub(super) fn reading(&self) -> Reading {
        let stats = &self.world.tables[0].1.listeners[0].as_ref().unwrap().stats;
        Reading::from_listener(stats, Duration::from_micros(self.world.micros()))
    }

    /// Returns what `weir explain` says about the first backend, for a GET of `path`.
    pub(super) fn explain(&mut self, path: &str) -> Eligibility {
        let now = self.world.network().clock.unix_time().as_micros() as u64;
        let table = &self.world.tables[0].1;
        let request = HypotheticalRequest {
            method: "GET".into(),
            host: "h".into(),
            target: path.into(),
            ..HypotheticalRequest::default()
        };
        let listener = table.listeners[0].as_ref().unwrap();
        let choice = explain(table, listener, &request, now).choice.unwrap();
        choice.candidates[0].can
    }

    /// Returns the reasons for which weir has counted moves of sessions, with their numbers.
    pub(super) fn counted_moves(&self) -> Vec<(&'static str, u64)> {
        let mut moves = self.world.tables[0].1.groups[0].sessions().moves();
        moves.retain(|(_, count)| *count > 0);
        moves
    }

    /// Returns the backends that have responded to the visits that began `during` a time.
    pub(super) fn backends_used(&self, during: Range<u64>) -> BTreeSet<usize> {
        let clients = self.clients();
        let visits = clients
            .visits
            .iter()
            .filter(|visit| during.contains(&visit.sent));
        visits.filter_map(|visit| visit.backend).collect()
    }

    pub(super) fn clients(&self) -> Ref<'_, Clients> {
        self.clients.borrow()
    }

    /// Returns the percentage of the visits that began `during` a time and satisfy `condition`.
    pub(super) fn percent(&self, during: Range<u64>, condition: impl Fn(&Visit) -> bool) -> f64 {
        let clients = self.clients();
        let visits = clients
            .visits
            .iter()
            .filter(|visit| during.contains(&visit.sent));
        100.0 * visits.clone().filter(|visit| condition(visit)).count() as f64
            / visits.count() as f64
    }

    pub(super) fn requests_at(&self, backend: usize) -> usize {
        self.servers[backend].borrow().requests
    }

    /// Returns the backends, beginning with the one that has had most requests.
    pub(super) fn by_requests(&self) -> Vec<usize> {
        let mut numbers = Vec::from_iter(0..self.servers.len());
        numbers.sort_by_key(|number| std::cmp::Reverse(self.servers[*number].borrow().requests));
        numbers
    }
}
