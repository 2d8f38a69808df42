//! Relays that another process offers. `tests/e2e/upgrade` moves real ones.

use std::time::Duration;

use weir_balance::admission::countries::CountryDatabase;
use weir_balance::backends::limit::Limited;
use weir_balance::backends::policy::FailoverState;
use weir_balance::route::shard::key::{CountrySource, KeySource};
use weir_fixtures::fuzz::fuzz;
use weir_link::carrying::StayReason;
use weir_link::carrying::record::ConnectionRecord;
use weir_link::connection_dump::{BusyKey, Inquiry};
use weir_runtime::driver::SystemCalls as _;

use crate::tcp::carried::{OpenRelay, RelayCarrier};
use crate::tests::checker::check_nothing_is_left;
use crate::tests::driver::SimulatedDriver;
use crate::tests::inspection::inquire;
use crate::tests::peers::{Act, Service};
use crate::tests::rule::Rule;
use crate::tests::site::millis;
use crate::tests::world::{World, load};
use crate::upstreams::carried::NamedBackends;
use crate::worker::carrying::testing::use_relay;

/// Records of version 1. Later releases must read them, so they are never changed.
const TUNNEL: &[u8] = include_bytes!("carrying/tunnel-1.bin");
const POSTGRESQL: &[u8] = include_bytes!("carrying/postgresql-1.bin");

const CONFIG: &str = "upgrade.carry_connections = true
[[listener]]
name = 'web'
address = '192.0.2.1:80'
connections_max = 1
[[listener]]
name = 'db'
address = '192.0.2.1:5432'
protocol = 'postgresql'
shard = 'databases'
[[site]]
name = 'shop'
group = 'app'
route = [{ name = 'chat', path_prefix = '/chat', shard = 'tenants' }]
[[shard]]
name = 'tenants'
key.header = 'x-tenant'
stateful = true
map = [{ key = 'acme', group = 'app' }]
[[shard]]
name = 'databases'
key.postgresql = 'database'
on_move = 'close'
map = [{ key = 'shop', group = 'db' }]
[[group]]
name = 'app'
requests_max = 1
backend = [{ id = 'b1', address = '10.0.0.1:80', connections_max = 1 }]
[[group]]
name = 'db'
backend = [{ id = 'b2', address = '10.0.0.2:80' }]
[[group]]
name = 'other'
backends = ['10.0.0.3:80']";

const HELD: &str = "stateful = true\nholds = [{ key = 'acme', id = 7, limit = '30s' }]";

/// The other end of all sockets that are offered.
const PEER: &str = "10.0.0.9:80";

fn start(config: &str) -> World {
    let mut world = World::new(1, Rule::FAIR);
    let respond = Box::new(|_: &mut _, _: &_, _| vec![Act::Await(9), Act::Close]);
    world.serve(PEER, Service::Plain, respond);
    change(&mut world, config);
    world
}

fn change(world: &mut World, config: &str) {
    world.publish(&load(config));
    world.run_for(millis(5));
}

fn carrier(world: &mut World) -> RelayCarrier<'_, SimulatedDriver> {
    let plane = &mut world.worker().data_plane;
    RelayCarrier {
        relays: &mut plane.relays,
        cx: &mut plane.cx,
    }
}

fn offer(world: &mut World, bytes: &[u8]) -> Result<OpenRelay, StayReason> {
    let read = ConnectionRecord::read(bytes);
    let Some((ConnectionRecord::Relay(record), secrets)) = read else {
        return Err(StayReason::Unreadable);
    };
    let connect = |_| {
        carrier(world)
            .cx
            .conns
            .driver
            .connect(&PEER.parse().unwrap(), None)
            .unwrap()
    };
    let sockets = (0..2).map(connect).collect();
    world.run_for(millis(5));
    let open = carrier(world).adopt(&record, secrets, sockets, &mut NamedBackends::default())?;
    use_relay(world.worker(), open);
    Ok(open)
}

#[test]
fn recorded_relays_are_adopted_and_offered_again_with_the_same_bytes() {
    for recorded in [TUNNEL, POSTGRESQL] {
        let mut world = start(CONFIG);
        let open = offer(&mut world, recorded).unwrap();
        let mut secrets = Vec::new();
        let record = carrier(&mut world).describe(open, &mut secrets).unwrap();
        let record = ConnectionRecord::Relay(record);
        assert!(ConnectionRecord::read(recorded).unwrap().0 == record);
        assert_eq!(*record.into_bytes(&secrets), recorded);
    }
}

#[test]
fn adopted_relays_take_permits_beyond_the_limits_and_return_them_when_they_move_on() {
    let mut world = start(CONFIG);
    let relays = [TUNNEL; 2].map(|recorded| offer(&mut world, recorded).unwrap());
    let table = world.tables[0].1.clone();
    let group = table.group_named("app").unwrap();
    assert_eq!(group.load().in_flight(), 2);
    assert_eq!(group.breaker().gate.taken(Limited::Requests), 2);
    assert_eq!(
        group.backends()[0].limits.gate.taken(Limited::Connections),
        2
    );
    for open in relays {
        while !carrier(&mut world).come_to_rest(open) {
            world.run_for(millis(1));
        }
        carrier(&mut world).lend(open);
        carrier(&mut world).release(open);
    }
    world.run_for(millis(20));
    check_nothing_is_left(&mut world);
}

#[test]
fn relay_is_declined_if_the_new_table_could_not_treat_it_as_its_own() {
    for (old, new, reason) in [
        ("name = 'web'", "name = 'www'", StayReason::UnknownListener),
        (
            "name = 'shop'",
            "name = 'store'",
            StayReason::UnknownListener,
        ),
        ("10.0.0.1:80", "10.0.0.1:81", StayReason::UnknownBackend),
        ("x-tenant", "x-customer", StayReason::UnknownKey),
        ("'tenants'", "'customers'", StayReason::UnknownKey),
        ("stateful = true", HELD, StayReason::HeldKey),
    ] {
        let mut world = start(&CONFIG.replace(old, new));
        assert_eq!(offer(&mut world, TUNNEL).err(), Some(reason), "{new}");
    }
}

#[test]
fn hold_finds_and_ends_an_adopted_tunnel() {
    let mut world = start(CONFIG);
    offer(&mut world, TUNNEL).unwrap();
    change(&mut world, &CONFIG.replace("stateful = true", HELD));
    let busy = inquire(&mut world, Inquiry::Holds).remove(&7).unwrap();
    assert!(matches!(busy, Some(BusyKey::InFlight(..))), "{busy:?}");
    world.run_for(millis(5_000));
    check_nothing_is_left(&mut world);
}

#[test]
fn adopted_session_gets_cancel_requests_and_follows_its_key() {
    let mut world = start(CONFIG);
    offer(&mut world, POSTGRESQL).unwrap();
    let limits = world.tables[0].1.client_limits.clone().unwrap();
    let targets = limits.sessions().cancel("2001:db8::1".parse().unwrap(), 0);
    assert_eq!(targets.unwrap()[0].address.to_string(), "10.0.0.2:80");
    change(
        &mut world,
        &CONFIG.replace("group = 'db'", "group = 'other'"),
    );
    world.run_for(millis(20_000));
    check_nothing_is_left(&mut world);
}

#[test]
fn adopted_session_follows_the_lease_and_the_writer() {
    let policy = "policy = 'failover'\ncheck.kind = 'tcp'\nbackend = [{ id = 'b2'";
    let mut world = start(&CONFIG.replace("backend = [{ id = 'b2'", policy));
    let table = world.tables[0].1.clone();
    let group = table.group_named("db").unwrap();
    let failover = group.standing().failover();
    failover.set(FailoverState::Active(group.backends()[0].slot));
    failover.set_lease(Duration::MAX);
    let early = offer(&mut world, POSTGRESQL).unwrap();
    // A relay that may not write to its backend may not move on either.
    let check = |world: &mut World, open: OpenRelay| {
        world.run_for(millis(200));
        carrier(world).check(open.client).map(Result::err)
    };
    assert_eq!(check(&mut world, early), Some(None));
    failover.set_lease(Duration::ZERO);
    assert_eq!(check(&mut world, early), Some(Some(StayReason::Failover)));
    let late = offer(&mut world, POSTGRESQL).unwrap();
    assert_eq!(check(&mut world, late), Some(Some(StayReason::Failover)));
    failover.set_lease(Duration::MAX);
    assert_eq!(check(&mut world, late), Some(None));

    let other = table.group_named("other").unwrap().backends()[0].slot;
    failover.set(FailoverState::Switching(other));
    let declined = offer(&mut world, POSTGRESQL).err();
    assert_eq!(declined, Some(StayReason::Failover));
    assert_eq!([early, late].map(|it| check(&mut world, it)), [None; 2]);
}

#[test]
fn name_of_the_country_key_does_not_depend_on_the_database() {
    let file = include_bytes!("../../../../tests/fixtures/countries.mmdb");
    let databases = [
        CountryDatabase::new(file.to_vec()).unwrap(),
        CountryDatabase::default(),
    ];
    let [one, other] = databases.map(|it| format!("{:?}", KeySource::Country(CountrySource(it))));
    assert_eq!(one, other);
}

#[test]
fn fuzz_target_carried_record() {
    fuzz("carried_record", |input| {
        let mut world = start(CONFIG);
        if let Ok(open) = offer(&mut world, input) {
            let _ = carrier(&mut world).describe(open, &mut Vec::new());
            world.drain(millis(10), millis(10));
            world.run_for(millis(5_000));
            assert!(world.has_stopped);
        }
    });
}
