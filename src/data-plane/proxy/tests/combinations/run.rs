//! One run of a row: requests before, during and after its event.

use std::sync::LazyLock;
use std::time::Duration;

use weir_fixtures::simulated::SeededRng;
use weir_fixtures::tokens::TokenKey;

use super::backend::{Arrival, Pool, Purpose, Server};
use super::certificates::{CERTIFICATES, Issuer};
use super::client::{Record, Stage, Visitor};
use super::connection::Departure;
use super::feature::{Feature, Section};
use super::features::{RATE_MAX, RESTART};
use super::leftovers;
use super::messages::{self, add, json, set_body};
use super::personas::{Opening, Tenant};
use super::properties::{self, History, Violation};
use super::settings::{MIRROR, Settings};
use super::table::{Event, Kind, Protocol, Role, Row, Transport};
use crate::tests::message::Message;
use crate::tests::network::Network;
use crate::tests::rule::Rule;
use crate::tests::udp::UdpRule;
use crate::tests::world::{World, load};

// All times are in microseconds.
const MILLISECOND: u64 = 1000;
const SECOND: u64 = 1000 * MILLISECOND;

/// The time from the beginning of the interrupted exchanges to the event.
const UNTIL_EVENT: u64 = 60 * MILLISECOND;
/// The time for which a client or a backend pauses in an interrupted exchange.
const PAUSE: u64 = 200 * MILLISECOND;
const FOR_EVER: u64 = 3600 * SECOND;

static WEIGHTS: LazyLock<Feature> = LazyLock::new(|| {
    let feature = Feature::new("weights").with_tcp();
    feature.set(Section::Backend, "weight = 2")
});

static NO_ROOM: LazyLock<Feature> = LazyLock::new(|| {
    Feature::new("no room")
        .set(Section::Backend, "requests_max = 1")
        .set(Section::Group, "queue.length_max = 1")
        .with_tcp()
});

struct Run {
    world: World,
    rng: SeededRng,
    event: Event,
    settings: Settings,
    visitors: Vec<Visitor>,
    servers: Vec<Server>,
    last_id: u64,
    /// True if clients send tokens instead of passwords.
    has_tokens: bool,
}

pub(super) fn run(seed: u64, row: &Row) -> Vec<Violation> {
    let event = row.event();
    let mut run = Run::new(seed, row);
    let before = run.settings.clone();
    let mut violations = Vec::new();

    run.send(Stage::Before);
    run.finish_exchanges();

    let restarts = before.has_feature(RESTART);
    if restarts {
        run.with_first_backends(Purpose::Http, Server::shut_down);
        run.pass(10 * MILLISECOND, 2 * MILLISECOND);
    }
    run.send(Stage::During);
    run.pass(UNTIL_EVENT, 2 * MILLISECOND);
    let event_at = run.world.micros();
    run.happen(row);
    let after = run.settings.clone();
    if restarts {
        run.pass(PAUSE / 2, 2 * MILLISECOND);
        run.with_first_backends(Purpose::Http, Server::start_again);
    }
    if event == Event::ClientsLeave {
        violations.extend(run.check_after_a_second());
    }
    run.finish_exchanges();

    if event == Event::QueueFull {
        run.settings = before.clone();
        run.publish();
    }
    // The connections that the event has ended have time to close.
    run.pass(20 * MILLISECOND, 2 * MILLISECOND);
    if event != Event::Stop {
        run.send(Stage::After);
        run.finish_exchanges();
    }
    if event == Event::NewCa || event.restricts() {
        run.close_all();
        run.send(Stage::Reconnected);
        run.finish_exchanges();
    }
    run.close_all();
    violations.extend(run.check_after_a_second());

    // Now the pooled connections expire as well.
    run.pass(3 * SECOND, SECOND / 2);
    violations.extend(leftovers::check_end(&mut run.world, event));
    let tables = &run.world.tables;
    violations.extend(properties::check_exchanges(&History {
        event,
        event_at,
        before: &before,
        after: &after,
        table_before: &tables[0].1,
        table_after: &tables.get(1).unwrap_or(&tables[0]).1,
        records: run.records(),
        arrivals: run.arrivals(),
    }));
    violations
}

impl Run {
    fn new(seed: u64, row: &Row) -> Run {
        let mut rng = SeededRng::new(seed ^ 0x7ab1e);
        // Flights of different handshakes overtake each other, and on every other network they are
        // cut as well.
        let rule = Rule {
            delay_max: 1500,
            cut_percent: 30 * rng.below(2),
            ..Rule::FAIR
        };
        let mut world = World::new(seed, rule);
        world.tls = Some(CERTIFICATES.files.clone());
        world.network().udp.rule = UdpRule {
            delay: 1000,
            jitter: 100,
            ..UdpRule::default()
        };
        let mut settings = Settings::new(row.features(), row.protocol());
        let has_proxy = settings.has(Section::Listener, "proxy_protocol_from");
        // A relayed connection occupies its backend until it is closed.
        let has_queue = settings.has(Section::Group, "queue") || row.event() == Event::QueueFull;
        let visitors = (1..).zip(row.roles(seed)).map(|(number, role)| {
            let keeps_alive = !(has_queue && role.transport == Transport::Tcp);
            let is_proxied =
                has_proxy && matches!(role.transport, Transport::Plain | Transport::Tcp);
            Visitor::new(role, number, is_proxied, keeps_alive)
        });
        let servers = start_servers(&world, &settings, row.event());
        let has_tokens = settings.has(Section::Site, "jwt") || settings.has(Section::Route, "jwt");
        if row.event().restricts() {
            settings
                .features
                .retain(|feature| feature.rejects.is_none());
        }
        let mut run = Run {
            world,
            has_tokens,
            last_id: rng.below(1000),
            rng,
            event: row.event(),
            settings,
            visitors: visitors.collect(),
            servers,
        };
        run.publish();
        run.pass(MILLISECOND, MILLISECOND);
        run
    }

    fn happen(&mut self, row: &Row) {
        match self.event {
            Event::Reload => self.settings.features.insert(0, &WEIGHTS),
            Event::SwapNames => {
                self.settings.has_swapped_names = true;
                self.settings.has_renamed_listeners = true;
            }
            Event::NewCa => self.settings.ca = Issuer::Second,
            Event::Restrict => self.settings.features = row.features(),
            Event::RenameAndRestrict => {
                self.settings.features = row.features();
                self.settings.has_renamed_listeners = true;
            }
            Event::QueueFull => self.settings.features.insert(0, &NO_ROOM),
            Event::Move => {
                self.settings.has_moved = true;
                self.with_first_backends(Purpose::Http, Server::retire);
                self.with_first_backends(Purpose::Tcp, Server::retire);
            }
            Event::Stop => {
                return self
                    .world
                    .drain(Duration::from_secs(60), Duration::from_secs(1));
            }
            Event::ClientsLeave => {
                for visitor in &mut self.visitors {
                    visitor.leave(&mut self.world.network(), visitor.role.departure);
                }
                return;
            }
            Event::BackendDies => {
                for purpose in [Purpose::Http, Purpose::Tcp] {
                    let mut servers = self.servers.iter_mut();
                    let server = servers.find(|server| server.pool() == first_pool(purpose));
                    let server = server.unwrap();
                    server.retire(&mut self.world.network());
                    server.shut_down(&mut self.world.network());
                }
                return;
            }
        }
        self.publish();
    }

    /// Does something with each backend with which the first tenant began.
    fn with_first_backends(&mut self, purpose: Purpose, action: fn(&mut Server, &mut Network)) {
        for server in self
            .servers
            .iter_mut()
            .filter(|server| server.pool() == first_pool(purpose))
        {
            action(server, &mut self.world.network());
        }
    }

    fn publish(&mut self) {
        let text = self.settings.text();
        self.world.network().tell(format_args!("{text}"));
        self.world.publish(&load(&text));
        // These clients have their own TLS.
        self.world.network().secure_clients = None;
    }

    /// Gives every client its requests of a stage. They begin within a few milliseconds.
    fn send(&mut self, stage: Stage) {
        let now = self.world.micros();
        for at in 0..self.visitors.len() {
            let role = self.visitors[at].role;
            let mut begins = now + self.rng.below(10 * MILLISECOND);
            let requests = match stage {
                Stage::Before => [self.opening(role), self.preflights(role)].concat(),
                Stage::During => {
                    // The QUIC client cannot always send its last packet during the handshake.
                    let would_vanish =
                        self.event == Event::ClientsLeave && role.transport == Transport::Http3;
                    if role.persona.is_late && !would_vanish {
                        begins += UNTIL_EVENT - 10 * MILLISECOND;
                    }
                    vec![self.request(role, role.kind, "/app/slow", self.pause(role))]
                }
                Stage::After | Stage::Reconnected => {
                    vec![self.request(role, Kind::Get, "/app/page", 0)]
                }
            };
            for request in requests {
                self.visitors[at].enqueue(begins, stage, request);
            }
        }
    }

    fn opening(&mut self, role: Role) -> Vec<Message> {
        match role.persona.opening {
            Opening::EachKind => {
                let each = Kind::possible(role.transport, self.settings.protocol).into_iter();
                each.map(|kind| self.request(role, kind, "/app/page", 0))
                    .collect()
            }
            Opening::Targets(targets) => {
                let each = targets.iter();
                each.map(|target| self.request(role, Kind::Get, target, 0))
                    .collect()
            }
            Opening::Flood => {
                let each = 0..RATE_MAX + 1;
                each.map(|_| self.request(role, Kind::Get, "/app/page", 0))
                    .collect()
            }
            Opening::Oversized => {
                let mut long_body = self.request(role, Kind::Upload, "/app/page", 0);
                set_body(&mut long_body, json(self.last_id, 70_000), false);
                let mut long_head = self.request(role, Kind::Get, "/app/page", 0);
                add(&mut long_head, "x-long", "x".repeat(5000));
                vec![long_body, long_head]
            }
        }
    }

    fn preflights(&mut self, role: Role) -> Vec<Message> {
        let targets = role.persona.preflights.iter();
        let preflights = targets.map(|target| {
            let mut request = self.request(role, Kind::Get, target, 0);
            request.start = format!("OPTIONS {target} HTTP/1.1");
            add(&mut request, "access-control-request-method", "PUT");
            request
        });
        preflights.collect()
    }

    fn request(&mut self, role: Role, kind: Kind, target: &str, pause: u64) -> Message {
        self.last_id += 1;
        let mut request = messages::request(self.last_id, role.persona, kind, target, pause);
        if self.has_tokens {
            let key = TokenKey(if role.persona.has_credentials { 1 } else { 2 });
            // Some tokens are new, and others are cached.
            let token = key.token(serde_json::json!({"jti": self.last_id / 2}));
            request.fields.retain(|(name, _)| name != "authorization");
            add(&mut request, "authorization", format!("Bearer {token}"));
        }
        request
    }

    /// Returns the pause in an interrupted exchange. If its client leaves, the backend stays
    /// silent, so that weir has to notice that by itself.
    fn pause(&self, role: Role) -> u64 {
        let is_detached = (self.settings.has(Section::Site, "ignore_client_abort")
            || self.settings.has(Section::Shard, "stateful"))
            && role.persona.tenant == Tenant::First;
        if self.event == Event::ClientsLeave && !is_detached {
            FOR_EVER
        } else {
            PAUSE
        }
    }

    /// Runs until every client has its responses. Those that wait in vain give up.
    fn finish_exchanges(&mut self) {
        let until = self.world.micros() + 10 * SECOND;
        while !self.visitors.iter().all(Visitor::is_idle) {
            if self.world.micros() > until {
                return self.close_all();
            }
            self.pass(2 * MILLISECOND, 2 * MILLISECOND);
        }
    }

    fn close_all(&mut self) {
        for visitor in &mut self.visitors {
            visitor.leave(&mut self.world.network(), Departure::Close);
        }
    }

    fn check_after_a_second(&mut self) -> Vec<Violation> {
        self.pass(SECOND, 25 * MILLISECOND);
        // An idle connection that is being closed just now has a block for its close_notify.
        if self.world.buffers() > 0 {
            self.pass(25 * MILLISECOND, 25 * MILLISECOND);
        }
        let connected = self
            .visitors
            .iter()
            .filter(|visitor| visitor.is_connected());
        let records: Vec<&Record> = self.visitors.iter().flat_map(Visitor::records).collect();
        let arrivals = self.arrivals();
        leftovers::check_released(&mut self.world, &records, &arrivals, connected.count())
    }

    /// Lets time pass, and polls clients and backends after each step.
    fn pass(&mut self, time: u64, step: u64) {
        for _ in 0..time / step {
            self.world.run_for(Duration::from_micros(step));
            let network = &mut self.world.network();
            self.servers
                .iter_mut()
                .for_each(|server| server.poll(network));
            self.visitors
                .iter_mut()
                .for_each(|visitor| visitor.poll(network));
        }
    }

    fn records(&self) -> Vec<&Record> {
        self.visitors.iter().flat_map(Visitor::records).collect()
    }

    fn arrivals(&self) -> Vec<Arrival> {
        self.servers.iter().flat_map(Server::arrivals).collect()
    }
}

/// Returns the backends with which the first tenant begins.
fn first_pool(purpose: Purpose) -> Pool {
    Pool { purpose, ..MIRROR }
}

fn start_servers(world: &World, settings: &Settings, event: Event) -> Vec<Server> {
    let network = &mut world.network();
    let mut servers = vec![Server::listen(network, MIRROR, 1, Protocol::Http1, false)];
    let mut owners = vec![(Tenant::First, false), (Tenant::Second, false)];
    if event == Event::Move {
        owners.push((Tenant::First, true));
    }
    for (tenant, is_new) in owners {
        let has = |section, key| tenant == Tenant::First && settings.has(section, key);
        let relayed = if has(Section::TcpSite, "tls = 'passthrough'") {
            Protocol::Http1Tls
        } else {
            Protocol::Http1
        };
        let is_proxied = has(Section::Group, "proxy_protocol");
        for (purpose, protocol) in [(Purpose::Http, settings.protocol), (Purpose::Tcp, relayed)] {
            let pool = Pool {
                tenant,
                purpose,
                is_new,
            };
            servers.extend(
                (1..=3).map(|number| Server::listen(network, pool, number, protocol, is_proxied)),
            );
        }
    }
    servers
}
