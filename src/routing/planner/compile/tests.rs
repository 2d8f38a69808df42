//! Guarantees of a plan: stable slots, the right sockets, and tolerance of DNS failures.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use proptest::prelude::*;
use weir_balance::backends::policy::{AttemptedBackends, PickRequest, PickState, pick};
use weir_balance::route::matcher::Destination;
use weir_balance::route::shard::key::Plain;
use weir_balance::table::{Backend, Listener};
use weir_base::id::{BackendIndex, ShardIndex, WorkerId};
use weir_config::PolicyKind;

use super::*;
use crate::registry::PREVIOUS_BACKENDS_MAX;

mod identity;
mod sharing;

fn load(text: &str) -> Config {
    weir_config::load(text, "test.toml").unwrap_or_else(|errors| panic!("{errors}"))
}

fn addresses(strings: &[&str]) -> Vec<SocketAddr> {
    strings.iter().map(|text| text.parse().unwrap()).collect()
}

/// Returns a listener `web` at a port, leading to a group `app` with some backends.
fn simple(port: u16, backends: &str) -> Config {
    load(&format!(
        "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:{port}\"\n\
         [[group]]\nname = \"app\"\nbackends = [{backends}]\n"
    ))
}

/// Returns the index of the group that a request is routed to.
fn group_for(listener: &Listener, host: &str, path: &str) -> Option<usize> {
    let asked = Plain {
        host: host.as_bytes(),
        path: path.as_bytes(),
    };
    match listener.route(listener.choose(&asked)?).destination? {
        Destination::Group(group) => Some(group.index()),
        Destination::Local | Destination::Shard(_) => None,
    }
}

const ONE: &str = "\"127.0.0.1:9001\"";

#[test]
fn the_first_plan_opens_every_listener() {
    let mut registry = Registry::new(2);
    let plan = plan(
        &simple(8101, ONE),
        &Resolved::default(),
        Epoch(1),
        &mut registry,
    );
    assert_eq!(plan.table.epoch, Epoch(1));
    let listener = plan.table.listener(ListenerSlot(0)).unwrap();
    assert_eq!(&*listener.config.name, "web");
    assert_eq!(group_for(listener, "h", "/"), Some(0));
    let open = OpenListener {
        slot: ListenerSlot(0),
        address: "127.0.0.1:8101".parse().unwrap(),
        file: SocketFile::default(),
        backlog: 4096,
        share_port: false,
    };
    assert_eq!(plan.open, [open]);
    assert!(plan.closed.is_empty() && plan.warnings.is_empty());
    assert_eq!((plan.table.backend_slots, plan.table.group_slots), (1, 1));
}

#[test]
fn an_unchanged_configuration_keeps_slots_counters_and_sockets() {
    let mut registry = Registry::new(1);
    let config = simple(8101, ONE);
    let first = plan(&config, &Resolved::default(), Epoch(1), &mut registry);
    let stats = &first.table.groups[0].backends()[0].stats;
    stats.for_worker(WorkerId(0)).connects.add(5);
    let second = plan(&config, &Resolved::default(), Epoch(2), &mut registry);
    assert!(second.open.is_empty() && second.closed.is_empty());
    let backend = &second.table.groups[0].backends()[0];
    assert_eq!(backend.slot, first.table.groups[0].backends()[0].slot);
    assert_eq!(backend.stats.for_worker(WorkerId(0)).connects.read(), 5);
}

#[test]
fn a_renamed_group_keeps_its_keys_by_its_previous_name() {
    let place = |name: &str| {
        let text = format!(
            "[[site]]\ngroup = \"{name}\"\n[[listener]]\nname = \"web\"\n\
             address = \"127.0.0.1:1\"\n\
             [[group]]\nname = \"{name}\"\nhash_name = \"old\"\nbackends = [{ONE}]\n"
        );
        let (resolved, mut registry) = (Resolved::default(), Registry::new(1));
        let plan = plan(&load(&text), &resolved, Epoch(1), &mut registry);
        plan.table.groups[0].placement().key_place(b"key")
    };
    assert_eq!(place("old"), place("new"));
}

#[test]
fn another_address_is_another_socket() {
    let mut registry = Registry::new(1);
    let resolved = Resolved::default();
    let _ = plan(&simple(8101, ONE), &resolved, Epoch(1), &mut registry);
    let second = plan(&simple(8102, ONE), &resolved, Epoch(2), &mut registry);
    assert_eq!(second.open[0].slot, ListenerSlot(1));
    assert_eq!(second.closed, [ListenerSlot(0)]);
    assert!(second.table.listener(ListenerSlot(0)).is_none());
    let third = plan(&simple(8101, ONE), &resolved, Epoch(3), &mut registry);
    assert_eq!(third.open[0].slot, ListenerSlot(0));
    assert_eq!(third.closed, [ListenerSlot(1)]);
    let live: Vec<bool> = registry.listeners().map(|entry| entry.live).collect();
    assert_eq!(live, [true, false]);
}

#[test]
fn changed_backlog_gives_a_warning() {
    let mut registry = Registry::new(1);
    let text = |backlog: u32| {
        format!(
            "[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:1\"\nbacklog = {backlog}\n\
             [[site]]\ngroup = \"app\"\n[[group]]\nname = \"app\"\nbackends = [{ONE}]\n"
        )
    };
    let resolved = Resolved::default();
    let _ = plan(&load(&text(10)), &resolved, Epoch(1), &mut registry);
    let second = plan(&load(&text(20)), &resolved, Epoch(2), &mut registry);
    assert!(second.open.is_empty());
    let warning = second.warnings[0].to_string();
    assert!(warning.contains("stays at 10"), "{warning}");
}

#[test]
fn a_name_yields_one_backend_for_each_address() {
    let mut registry = Registry::new(1);
    let mut resolved = Resolved::default();
    let config = simple(8101, "\"app.internal:80\", \"127.0.0.1:9001\"");
    let first = plan(&config, &resolved, Epoch(1), &mut registry);
    assert_eq!(first.table.groups[0].backends().len(), 1);
    assert!(matches!(
        first.warnings[..],
        [PlanWarning::NameUnresolved { .. }]
    ));
    let found = addresses(&["10.0.0.2:80", "10.0.0.1:80", "10.0.0.2:80"]);
    resolved.insert("app.internal", 80, found);
    let second = plan(&config, &resolved, Epoch(2), &mut registry);
    let backends = second.table.groups[0].backends();
    let found: Vec<Address> = backends
        .iter()
        .map(|backend| backend.address.clone())
        .collect();
    assert_eq!(
        found,
        addresses(&["10.0.0.1:80", "10.0.0.2:80", "127.0.0.1:9001"])
    );
    assert_eq!(&*backends[0].id, "app.internal:80");
    assert!(second.warnings.is_empty());
    let third = plan(&config, &Resolved::default(), Epoch(3), &mut registry);
    assert_eq!(third.table.groups[0].backends().len(), 1);
}

#[test]
fn name_with_one_address_keeps_its_keys_only_with_hash_by_id() {
    let identities = |by_id: bool, found: &[&str]| {
        let config = load(&format!(
            "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:1\"\n\
             [[group]]\nname = \"app\"\nbackends = \"app:80\"\nhash_by_id = {by_id}\n"
        ));
        let mut resolved = Resolved::default();
        resolved.insert("app", 80, addresses(found));
        let table = plan(&config, &resolved, Epoch(1), &mut Registry::new(1)).table;
        Vec::from_iter(
            table.groups[0]
                .backends()
                .iter()
                .map(|backend| backend.identity),
        )
    };
    let both = ["10.0.0.1:80", "10.0.0.2:80"];
    assert_eq!(identities(true, &both[..1]), identities(true, &both[1..]));
    assert_eq!(identities(true, &both), identities(false, &both));
    assert_eq!(identities(false, &both[..1]), identities(false, &both)[..1]);
}

#[test]
fn too_many_addresses_are_cut() {
    let mut registry = Registry::new(1);
    let mut resolved = Resolved::default();
    let many = (0..5000_u16).map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
    resolved.insert("app", 80, many.collect());
    let plan = plan(
        &simple(8101, "\"app:80\""),
        &resolved,
        Epoch(1),
        &mut registry,
    );
    assert_eq!(plan.table.groups[0].backends().len(), ADDRESSES_MAX);
    assert!(
        plan.warnings[0]
            .to_string()
            .contains("more than 4096 addresses")
    );
}

#[test]
fn slots_change_hands_only_after_every_table_that_names_them() {
    let mut registry = Registry::new(1);
    let resolved = Resolved::default();
    let slot_of = |plan: &Plan| plan.table.groups[0].backends()[0].slot.0;
    let first = simple(8101, "\"127.0.0.1:9001\"");
    let second = simple(8101, "\"127.0.0.1:9002\"");
    let third = simple(8101, "\"127.0.0.1:9003\"");
    let plan_first = plan(&first, &resolved, Epoch(1), &mut registry);
    plan_first.table.groups[0].backends()[0]
        .stats
        .for_worker(WorkerId(0))
        .connects
        .inc();
    assert_eq!(
        slot_of(&plan(&second, &resolved, Epoch(2), &mut registry)),
        1
    );
    registry.release(Epoch(2), &[Epoch(1)]);
    assert_eq!(registry.backends().count(), 2);
    registry.release(Epoch(2), &[Epoch(2)]);
    assert_eq!(registry.backends().count(), 1);
    let plan_third = plan(&third, &resolved, Epoch(3), &mut registry);
    assert_eq!(slot_of(&plan_third), 0);
    let stats = &plan_third.table.groups[0].backends()[0].stats;
    assert_eq!(stats.for_worker(WorkerId(0)).connects.read(), 0);
    registry.release(Epoch(99), &[]);
    assert_eq!(registry.backends().filter(|entry| entry.live).count(), 1);
}

#[test]
fn a_registry_is_full_while_held_tables_name_too_many_previous_backends() {
    const FOUND: usize = 128;
    let config = simple(8101, "\"a.test:80\"");
    let mut registry = Registry::new(1);
    let mut held = Vec::new();
    for epoch in (1..).map(Epoch) {
        let found =
            (0..FOUND as u8).map(|host| SocketAddr::from(([10, 0, epoch.0 as u8, host], 80)));
        let mut resolved = Resolved::default();
        resolved.insert("a.test", 80, found.collect());
        let _ = plan(&config, &resolved, epoch, &mut registry);
        if registry.is_full() {
            break;
        }
        held.push(epoch);
    }
    assert_eq!(held.len(), 1 + PREVIOUS_BACKENDS_MAX / FOUND);
    registry.release(Epoch(u64::MAX), &held);
    assert!(registry.is_full());
    registry.release(Epoch(u64::MAX), &held[..1]);
    assert_eq!(registry.backends().count(), 2 * FOUND);
}

#[test]
fn a_plan_on_a_clone_can_be_thrown_away() {
    let mut registry = Registry::new(1);
    let resolved = Resolved::default();
    let _ = plan(&simple(8101, ONE), &resolved, Epoch(1), &mut registry);
    let mut trial = registry.clone();
    let _ = plan(&simple(8102, ONE), &resolved, Epoch(2), &mut trial);
    let again = plan(&simple(8102, ONE), &resolved, Epoch(3), &mut registry);
    assert_eq!(again.open.len(), 1);
    assert_eq!(registry.groups().count(), 1);
}

#[test]
fn routes_lead_to_the_configured_groups() {
    let config = load(
        "[[listener]]\nname = \"web\"\naddress = \"[::1]:80\"\nvia = \"weir\"\n\
         [[site]]\ngroup = \"app\"\nlimits.body_bytes = \"1MiB\"\n\
         [[site.route]]\nhost = [\"*.Example.org\", \"[::0:1]\"]\npath_prefix = \"/api/\"\n\
         path = \"/api\"\ngroup = \"api\"\n\
         [[group]]\nname = \"app\"\nbackends = [\"127.0.0.1:9001\"]\n\
         [[group]]\nname = \"api\"\npolicy = \"least_connections\"\n\
         backends = [\"127.0.0.1:9002\"]\n",
    );
    let mut registry = Registry::new(1);
    let plan = plan(&config, &Resolved::default(), Epoch(1), &mut registry);
    let listener = plan.table.listener(ListenerSlot(0)).unwrap();
    for (host, path, group) in [
        ("www.example.org", "/api", "api"),
        ("[::1]:80", "/api/x", "api"),
        ("www.example.org", "/apix", "app"),
        ("example.org", "/api", "app"),
    ] {
        let found = group_for(listener, host, path).unwrap();
        assert_eq!(plan.table.groups[found].name(), group, "{host} {path}");
    }
    assert_eq!(listener.sites[0].config.limits.body_bytes_max(), 1 << 20);
    assert_eq!(listener.config.limits.requests_max(), u32::MAX);
    assert_eq!(listener.config.via.as_deref(), Some("weir"));
    assert_eq!(
        plan.table.groups[1].policy().kind(),
        PolicyKind::LeastConnections
    );
}

proptest! {
    /// The loader rejects patterns that no normalised path can equal, and the matcher normalises:
    /// two modules that do not import each other must agree on the normal form.
    #[test]
    fn every_path_the_loader_accepts_can_be_reached(path in "/[a./%4 ]{0,8}") {
        let text = format!(
            "[[listener]]\nname = \"web\"\naddress = \"[::1]:80\"\n\
             [[site]]\n[[site.route]]\npath = \"{path}\"\ngroup = \"app\"\n\
             [[group]]\nname = \"app\"\nbackends = [{ONE}]\n"
        );
        let asked = path.replace('%', "%25");
        if let Ok(config) = weir_config::load(&text, "test.toml") {
            let plan = plan(&config, &Resolved::default(), Epoch(1), &mut Registry::new(1));
            let listener = plan.table.listener(ListenerSlot(0)).unwrap();
            prop_assert_eq!(group_for(listener, "h", &asked), Some(0));
        }
    }
}

/// Returns a group `app` with one backend in the long form, and keys of the group.
fn long(group: &str, backend: &str) -> Config {
    load(&format!(
        "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:8101\"\n\
         [[group]]\nname = \"app\"\n{group}\n\
         [[group.backend]]\nid = \"b1\"\naddress = {ONE}\n{backend}\n"
    ))
}

#[test]
fn weight_state_label_limit_and_policy_change_nothing_of_what_is_counted() {
    let mut registry = Registry::new(2);
    let resolved = Resolved::default();
    let first = plan(&long("", ""), &resolved, Epoch(1), &mut registry);
    let group = &first.table.groups[0];
    group.enter(BackendIndex(0), WorkerId(1));
    group.backends()[0]
        .stats
        .for_worker(WorkerId(1))
        .connects
        .add(5);
    let changes = [
        ("policy = \"peak_ewma\"", "weight = 7"),
        ("policy = \"least_request\"", "state = \"drain\""),
        ("policy = \"random\"", "labels = [\"gpu\"]"),
        ("policy = \"round_robin\"", "requests_max = 1"),
    ];
    for (epoch, (policy, keys)) in (2..).map(Epoch).zip(changes) {
        let next = plan(&long(policy, keys), &resolved, epoch, &mut registry);
        let group = &next.table.groups[0];
        let backend = &group.backends()[0];
        assert_eq!(backend.slot, first.table.groups[0].backends()[0].slot);
        assert_eq!((backend.load.in_flight(), group.load().in_flight()), (1, 1));
        assert_eq!(backend.stats.for_worker(WorkerId(1)).connects.read(), 5);
    }
    group.leave(BackendIndex(0), WorkerId(1));
    let entry = registry.backends().next().unwrap();
    assert_eq!((&*entry.id, entry.load.in_flight()), ("b1", 0));
}

#[test]
fn permits_that_are_out_count_against_the_next_epochs_limit() {
    let mut registry = Registry::new(1);
    let resolved = Resolved::default();
    let first = plan(
        &long("", "requests_max = 5"),
        &resolved,
        Epoch(1),
        &mut registry,
    );
    let permit = first.table.groups[0].backends()[0].take_request().unwrap();
    let second = plan(
        &long("", "requests_max = 1"),
        &resolved,
        Epoch(2),
        &mut registry,
    );
    let backend = &second.table.groups[0].backends()[0];
    assert!(backend.take_request().is_err());
    drop(permit);
    assert!(backend.take_request().is_ok());
}

#[test]
fn weights_that_make_too_long_a_cycle_are_warned_of() {
    let mut registry = Registry::new(1);
    let config = long("backends = [\"127.0.0.1:9002\"]", "weight = 65535");
    let plan = plan(&config, &Resolved::default(), Epoch(1), &mut registry);
    let warning = plan.warnings[0].to_string();
    assert!(
        warning.contains("app") && warning.contains("rounded"),
        "{warning}"
    );
}

#[test]
fn ten_thousand_idle_backends_take_less_than_sixteen_megabytes() {
    const COUNT: usize = 10_000;
    let addresses: Vec<String> = (0..COUNT)
        .map(|index| format!("\"10.{}.{}.1:80\"", index / 256, index % 256))
        .collect();
    let mut registry = Registry::new(2);
    let config = simple(8101, &addresses.join(", "));
    let plan = plan(&config, &Resolved::default(), Epoch(1), &mut registry);
    let group = &plan.table.groups[0];
    let stats: usize = group
        .backends()
        .iter()
        .map(|b| b.stats.memory_bytes())
        .sum();
    let names: usize = group.backends().iter().map(|b| b.id.len() + 16).sum();
    let table = COUNT * size_of::<Backend>() + group.policy().memory_bytes();
    let board = registry.memory_bytes();
    let total = stats + names + table + board;
    eprintln!("stats {stats}, names {names}, table {table}, board and slots {board}: {total}");
    assert_eq!(group.backends().len(), COUNT);
    assert!(total < 16 * 1024 * 1024, "{total}");
}

#[test]
fn shard_rules_are_compiled_with_all_settings() {
    use weir_balance::route::shard::body::{BodyKey, BodyPlace};
    use weir_balance::route::shard::key::{Extracted, KeySource};
    use weir_balance::route::shard::pointer::Pointer;
    use weir_balance::route::shard::{Reject, ShardDecision, ShardTarget};

    let text = "[[site]]\nshard = \"s1\"\n[[listener]]\nname = \"web\"\n\
        address = \"127.0.0.1:8101\"\n\
        [[site.route]]\nmethod = \"PUT\"\nheader = [{ name = \"X-A\", present = false }]\n\
        path_regex = \"/[0-9]+\"\nshard = \"s2\"\n\
        [[shard]]\nname = \"s1\"\nkey = { json = \"/a/b\", body_bytes = \"1KiB\" }\n\
        key_bytes_max = 99\nranges = [{ from = 10, to = 20, group = \"b\" }]\n\
        default = \"a\"\nmissing = { group = \"b\" }\nmalformed = \"reject\"\n\
        compressed = \"default\"\n\
        [[shard]]\nname = \"s2\"\nkey = { header = \"X-T\" }\n\
        map = [{ key = [\"x\", \"y\"], group = \"b\" }]\n\
        [[group]]\nname = \"a\"\nbackends = [\"127.0.0.1:9001\"]\n\
        [[group]]\nname = \"b\"\nbackends = [\"127.0.0.1:9002\"]\n";
    let mut registry = Registry::new(1);
    let plan = plan(&load(text), &Resolved::default(), Epoch(1), &mut registry);
    let table = &plan.table;
    let listener = table.listener(ListenerSlot(0)).unwrap();
    assert_eq!(
        listener.sites[0].routes[1].destination,
        Some(Destination::Shard(ShardIndex(0)))
    );
    let [first, second] = &table.shards[..] else {
        panic!("two rules");
    };
    let json = BodyKey {
        place: BodyPlace::Json(Pointer::new("/a/b")),
        body_bytes_max: 1024,
    };
    assert_eq!(first.source, KeySource::Body(json));
    assert_eq!((first.key_bytes_max, second.key_bytes_max), (99, 256));
    assert_eq!(second.source, KeySource::Header("x-t".into()));
    let group = |index| {
        let group = weir_base::id::GroupIndex(index);
        ShardDecision::To(ShardTarget::Group(group))
    };
    for (extracted, expected) in [
        (Extracted::Key(b"15"), group(1)),
        (Extracted::Key(b"21"), group(0)),
        (
            Extracted::Key(b"x"),
            ShardDecision::Reject(Reject::Malformed),
        ),
        (Extracted::Missing, group(1)),
        (Extracted::Compressed, group(0)),
        (
            Extracted::Oversized,
            ShardDecision::Reject(Reject::Oversized),
        ),
    ] {
        assert_eq!(first.decide_by(extracted, |_| 0), expected, "{extracted:?}");
    }
    assert_eq!(second.decide_by(Extracted::Key(b"y"), |_| 0), group(1));
    let nowhere = ShardDecision::Reject(Reject::Unplaced);
    assert_eq!(second.decide_by(Extracted::Key(b"z"), |_| 0), nowhere);
}

#[test]
fn only_a_configured_address_leads_from_a_listener_to_a_listener() {
    let config = simple(8101, "\"127.0.0.1:8101\", \"a.test:8101\"");
    let mut resolved = Resolved::default();
    let found = addresses(&["0.0.0.0:8101", "10.0.0.1:8101"]);
    resolved.insert("a.test", 8101, found);
    let plan = plan(&config, &resolved, Epoch(1), &mut Registry::new(1));
    let backends = plan.table.groups[0].backends().iter();
    let used: Vec<Address> = backends.map(|backend| backend.address.clone()).collect();
    assert_eq!(used, addresses(&["127.0.0.1:8101", "10.0.0.1:8101"]));
    let PlanWarning::BackendRejected(rejected) = &plan.warnings[0] else {
        panic!("{:?}", plan.warnings);
    };
    assert_eq!(rejected.rejection, AddressRejection::Own("listener"));
}

#[test]
fn default_policy_follows_the_weights_of_srv_records() {
    let config = load(
        "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:1\"\n\
         [[group]]\nname = \"app\"\n[[group.backend]]\nsrv = \"_http._tcp.test\"\n",
    );
    let target = |weight: u16| SrvTarget {
        host: "b.test".into(),
        port: weight,
        priority: 0,
        weight,
        addresses: vec![SocketAddr::from(([10, 0, 0, 1], weight))],
    };
    let mut resolved = Resolved::default();
    resolved.insert_service("_http._tcp.test", [10, 30, 60].map(target).to_vec());
    let plan = plan(&config, &resolved, Epoch(1), &mut Registry::new(1));
    let group = &plan.table.groups[0];
    let mut counts = BTreeMap::new();
    let (mut state, ask) = (
        PickState::default(),
        PickRequest::new(&AttemptedBackends::NONE, 0),
    );
    for _ in 0..100 {
        let picked = pick(group, &mut state, &ask).unwrap();
        let port = group.backends()[picked.index()].address.port();
        *counts.entry(port).or_insert(0) += 1;
    }
    assert_eq!(counts, BTreeMap::from([(10, 10), (30, 30), (60, 60)]));
}

#[test]
fn backends_found_at_an_own_interface_are_left_out() {
    let config = load(
        "[admin]\naddress = \"127.0.0.1:9901\"\n\
         [[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:1\"\n\
         [[group]]\nname = \"app\"\nbackends = [\"a.test:9901\"]\n\
         [[group.backend]]\nsrv = \"_http._tcp.test\"\n\
         [[group.backend]]\nid = \"agent\"\naddress = \"127.0.0.1:9001\"\nagent_port = 9901\n",
    );
    let mut resolved = Resolved::default();
    resolved.insert(
        "a.test",
        9901,
        addresses(&["0.0.0.0:9901", "10.0.0.1:9901"]),
    );
    let target = |port: u16| SrvTarget {
        host: "b.test".into(),
        port,
        priority: 0,
        weight: 1,
        addresses: vec![SocketAddr::from(([127, 0, 0, 1], port))],
    };
    resolved.insert_service("_http._tcp.test", vec![target(9901), target(9002)]);
    let plan = plan(&config, &resolved, Epoch(1), &mut Registry::new(1));
    let backends = plan.table.groups[0].backends().iter();
    let used: Vec<Address> = backends.map(|backend| backend.address.clone()).collect();
    assert_eq!(used, addresses(&["10.0.0.1:9901", "127.0.0.1:9002"]));
    let told: Vec<String> = plan.warnings.iter().map(ToString::to_string).collect();
    assert_eq!(told.len(), 3, "{told:?}");
    assert_eq!(
        told[0],
        "group app: backend a.test:9901 at 0.0.0.0:9901 is not used: that is weir's own [admin] \
         interface; write the address of the application"
    );
}

#[test]
fn backends_beyond_the_room_of_a_table_are_left_out_and_named() {
    let names = (0..65).map(|name| format!("\"n{name}.test:80\""));
    let config = simple(80, &names.collect::<Vec<_>>().join(", "));
    let mut resolved = Resolved::default();
    for name in 0..65 {
        let addresses = (0..=255).map(|host| ([10, 0, name, host], 80).into());
        resolved.insert(&format!("n{name}.test"), 80, addresses.collect());
    }
    let plan = plan(&config, &resolved, Epoch(1), &mut Registry::new(1));
    assert_eq!(plan.table.groups[0].backends().len(), 16_384);
    let warnings: Vec<String> = plan.warnings.iter().map(ToString::to_string).collect();
    assert_eq!(
        warnings,
        [
            "group app: 256 backends are not used, because a group has more than 16384 backends; \
             divide the group, or use fewer backends"
        ]
    );
}

#[test]
fn discovered_backends_do_not_keep_out_those_of_another_group() {
    let names: Vec<String> = (0..64).map(|name| format!("\"n{name}.test:80\"")).collect();
    let group = |name: &str, backends: &str| {
        format!("[[group]]\nname = \"{name}\"\nbackends = [{backends}]\n")
    };
    let large = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|name| group(name, &names.join(", ")));
    let config = load(&format!(
        "[[site]]\ngroup = \"last\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:1\"\n{}{}",
        large.concat(),
        group("last", ONE)
    ));
    let mut resolved = Resolved::default();
    for name in 0..64 {
        let addresses = (0..=255).map(|host| ([10, 0, name, host], 80).into());
        resolved.insert(&format!("n{name}.test"), 80, addresses.collect());
    }
    let plan = plan(&config, &resolved, Epoch(1), &mut Registry::new(1));
    let counts = plan.table.groups.iter().map(|group| group.backends().len());
    let counts: Vec<usize> = counts.collect();
    assert_eq!(counts[..7], [16_384; 7]);
    assert_eq!(counts[7..], [16_383, 1]);
}

#[test]
fn addresses_of_a_listener_have_sockets_of_their_own_and_one_limit() {
    let mut registry = Registry::new(1);
    let config = |addresses: &str| {
        load(&format!(
            "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\naddress = [{addresses}]\n\
             [[group]]\nname = \"app\"\nbackends = [{ONE}]\n"
        ))
    };
    let mut plan_of = |epoch, addresses| {
        plan(
            &config(addresses),
            &Resolved::default(),
            Epoch(epoch),
            &mut registry,
        )
    };
    let first = plan_of(1, "\"127.0.0.1:81\", \"[::1]:81\"");
    assert_eq!(first.open.len(), 2);
    let gates: Vec<_> = first
        .table
        .listeners
        .iter()
        .flatten()
        .map(|listener| &listener.clients.gate)
        .collect();
    assert!(Arc::ptr_eq(gates[0], gates[1]));
    let second = plan_of(2, "\"127.0.0.1:81\", \"127.0.0.1:82\"");
    assert_eq!((second.open.len(), second.closed.len()), (1, 1));
    assert_eq!(second.open[0].address, addresses(&["127.0.0.1:82"])[0]);
    // The connections of all addresses count together, whichever comes first.
    let third = plan_of(3, "\"127.0.0.1:83\", \"127.0.0.1:81\"");
    let mut listeners = third.table.listeners.iter().flatten();
    assert!(listeners.all(|listener| Arc::ptr_eq(&listener.clients.gate, gates[0])));
}

#[test]
fn checks_verify_certificates_unless_clients_do_it() {
    let tls_of = |keys: &str| {
        let text = format!(
            "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:81\"\n\
             [[group]]\nname = \"app\"\nbackends = [{ONE}]\n{keys}\n"
        );
        let mut registry = Registry::new(1);
        let plan = plan(&load(&text), &Resolved::default(), Epoch(1), &mut registry);
        let backend = &plan.table.groups[0].backends()[0];
        (backend.tls.clone(), backend.checks.tls.clone())
    };
    let (for_traffic, unverified) = tls_of("check.tls = { insecure_skip_verify = true }");
    assert!(for_traffic.is_none() && unverified.is_some());
    assert_eq!(tls_of("check.tls = true"), (None, unverified.clone()));
    assert_ne!(tls_of("check.tls = {}").1, unverified);
    let (for_traffic, for_checks) = tls_of("tls = {}\ncheck.tls = true");
    assert!(for_traffic.is_some() && for_checks.is_none());
}
