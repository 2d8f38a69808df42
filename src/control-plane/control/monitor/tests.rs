//! Compares a monitor that follows changes with one that begins with the last table.

use std::collections::BTreeSet;

use weir_balance::backends::attempt::HeldClaim;
use weir_balance::backends::availability::ExchangeResult;
use weir_balance::backends::queue::claim::Claim;
use weir_balance::route::site::{EndedRequest, RoutePosition};
use weir_base::epoch::Epoch;
use weir_base::id::WorkerId;
use weir_base::key_load::{LimitAlert, LimitReport};
use weir_cluster::NodeStats;
use weir_cluster::facts::Fact as _;
use weir_config::Priority;
use weir_fixtures::simulated::{SeededRng, for_seeds};
use weir_planner::compile::{Resolved, plan};
use weir_planner::registry::Registry;
use weir_telemetry::outcome::OutcomeKind;

use super::*;
use crate::tests::changing_tables::{ChangingConfig, share_unchanged};

fn new_monitor() -> Monitor {
    let health = HealthHandle::new(&Arc::default());
    Monitor::new("node".into(), &[], &health)
}

/// The backends that a monitor measures, sends to other nodes and reads metrics of.
fn followed(monitor: &Monitor) -> String {
    let state = monitor.state();
    let backends = state.measuring.backends.iter();
    let backends: Vec<_> = backends
        .map(|(key, counted)| {
            let place = state.measuring.find_backend(*key);
            (key, counted.slot, counted.place, counted.fed, place)
        })
        .collect();
    let history = state.book.backends.iter();
    let history: Vec<_> = history.map(|(key, it)| (key, &it.place)).collect();
    let told = &state.exchange.all.keys;
    let scraped = state.scraped.targets.iter();
    let scraped: BTreeMap<_, _> = scraped
        .map(|(slot, target)| (slot, (&target.address, &target.scrape)))
        .collect();
    format!("{backends:?} {history:?} {told:?} {scraped:?}")
}

#[tokio::test]
async fn simulated_changes_leave_the_backends_of_a_fresh_start() {
    for_seeds("fresh_start", 50, |seed| {
        let mut rng = SeededRng::new(seed);
        let mut config = ChangingConfig::new(&mut rng);
        let (mut registry, monitor) = (Registry::new(1), new_monitor());
        let mut before = Arc::new(Table::default());
        for epoch in (1..30).map(Epoch) {
            config.change(&mut rng);
            let config = weir_config::load(&config.text(), "weir.toml").unwrap();
            let mut table = plan(&config, &Resolved::default(), epoch, &mut registry).table;
            share_unchanged(&mut table, &before);
            monitor.adopt(&table);
            let fresh = new_monitor();
            fresh.adopt(&table);
            assert_eq!(followed(&monitor), followed(&fresh));
            before = table;
        }
    });
}

#[tokio::test]
async fn idle_node_measures_its_backends_again_after_a_connection() {
    let text = "[[listener]]\nname = 'web'\naddress = '127.0.0.1:80'\n\
                [[site]]\nbackends = ['127.0.0.1:8000']";
    let config = weir_config::load(text, "weir.toml").unwrap();
    let mut registry = Registry::new(1);
    let table = plan(&config, &Resolved::default(), Epoch(1), &mut registry).table;
    let monitor = new_monitor();
    monitor.adopt(&table);
    let responses = || {
        monitor.measure();
        monitor.state().book.nodes["node"].figures.responses
    };
    assert_eq!([responses(), responses()], [0, 0]);

    let listener = table.listeners.iter().flatten().next().unwrap();
    listener.stats.for_worker(WorkerId(0)).connections.inc();
    let backend = table.groups[0].backends()[0].stats.for_worker(WorkerId(0));
    backend.requests.inc(200);
    backend.latency.record_micros(500);
    assert_eq!([responses(), responses()], [1, 0]);
}

#[test]
fn requests_stay_in_the_window_for_a_minute_whatever_happens_to_their_site_and_listener() {
    let mut registry = Registry::new(1);
    let mut table = |epoch, name: &str, port: u16| {
        let text = format!(
            "[[listener]]\nname = '{name}'\naddress = '127.0.0.1:{port}'\n\
             [[site]]\nname = '{name}'\nhosts = '{name}'\nbackends = ['127.0.0.1:8000']"
        );
        let config = weir_config::load(&text, "weir.toml").unwrap();
        plan(&config, &Resolved::default(), Epoch(epoch), &mut registry).table
    };
    let first = table(1, "first", 80);
    let mut readings = NodeReadings::new(Vec::new());
    readings.adopt(&first, Moment::ZERO);
    let request = EndedRequest {
        route: Some(RoutePosition { site: 0, route: 0 }),
        backend: None,
        client: None.into(),
        status: 503,
        outcome: OutcomeKind::Failed,
    };
    for _ in 0..10 {
        request.count(
            first.listeners.iter().flatten().next().unwrap(),
            WorkerId(0),
        );
    }
    for second in (5..200).step_by(5) {
        let now = Duration::from_secs(second);
        match second {
            20 => readings.adopt(&table(2, "second", 81), now),
            100 => readings.adopt(&table(3, "first", 80), now),
            _ => {}
        }
        readings.keep(now, 0);
        let rates = readings.last_minute(now);
        assert_eq!(rates.span.as_secs(), second.min(60));
        assert_eq!(rates.volume().availability(), (second <= 60).then_some(0.0));
        let incidents = if second < 20 { 2 } else { 0 };
        assert_eq!(readings.incidents(now).len(), incidents, "{second}");
    }
}

fn table_with(group: &str) -> Arc<Table> {
    let text = format!(
        "[[listener]]\nname = 'web'\naddress = '127.0.0.1:80'\n[[site]]\ngroup = 'app'\n\
         [[group]]\nname = 'app'\n{group}"
    );
    let config = weir_config::load(&text, "weir.toml").unwrap();
    plan(
        &config,
        &Resolved::default(),
        Epoch(1),
        &mut Registry::new(1),
    )
    .table
}

fn peer(number: usize) -> NodeIdentity {
    NodeIdentity {
        name: format!("n{number}").into(),
        generation: 1,
        address: ([127, 0, 0, 1], 1).into(),
    }
}

/// Returns the bytes that a node sends to all its peers in a second, without those of datagrams.
fn bytes_per_second(monitor: &Monitor, peers: usize) -> usize {
    let mut bytes = Vec::new();
    for number in 0..peers {
        monitor.record(
            &peer(number),
            [Measurement::Node(NodeStats::default())].into_iter(),
        );
    }
    for _ in 0..2 {
        monitor.measure();
        for measurement in (0..10).flat_map(|_| monitor.measurements(peers)) {
            bytes.extend(measurement.key().to_be_bytes());
            measurement.put(&mut bytes);
        }
    }
    bytes.len() * peers / 2
}

#[tokio::test]
async fn measurements_of_a_thousand_backends_stay_within_one_budget_in_any_cluster() {
    let addresses = Vec::from_iter((1000..2000).map(|port| format!("127.0.0.1:{port}")));
    for nodes in [3, 10, 50] {
        let table = table_with(&format!("backends = {addresses:?}"));
        let monitor = new_monitor();
        monitor.adopt(&table);
        bytes_per_second(&monitor, nodes - 1);
        let idle = bytes_per_second(&monitor, nodes - 1);
        assert!(idle < 2500, "{nodes} idle nodes: {idle}");

        let listener = table.listeners.iter().flatten().next().unwrap();
        listener.stats.for_worker(WorkerId(0)).connections.inc();
        for backend in table.groups[0].backends() {
            backend.load.set(WorkerId(0), 1);
        }
        let busy = bytes_per_second(&monitor, nodes - 1);
        assert!(
            (20_000..90_000).contains(&busy),
            "{nodes} busy nodes: {busy}"
        );
    }
}

#[tokio::test]
async fn drain_spreads_to_the_same_group_on_another_node() {
    let (sender, draining) = node_with_adaptive_limit();
    let (receiver, table) = node_with_adaptive_limit();
    let (_, unheard) = node_with_adaptive_limit();
    let now = unix_micros();
    alert(&draining, LimitAlert::Drain, now - 500_000);
    sender.measure();
    receiver.record(&peer(1), sender.measurements(1).into_iter());
    let is_limited = |table: &Table, seconds: u64| {
        let limit = table.groups[0].auto_limit();
        limit.status(unix_micros() + seconds * 1_000_000).is_some()
    };
    assert!(is_limited(&table, 1) && !is_limited(&unheard, 1));
    assert!(!is_limited(&table, 600));
}

#[tokio::test]
async fn requests_are_reported_once_to_a_node_in_trouble() {
    let (monitor, table) = node_with_adaptive_limit();
    let now = unix_micros();
    let mut claim = HeldClaim::new(Claim::from_hash(7, Priority::Normal).with_class(0.into()));
    claim.note_sent(&table.groups[0], now - 500_000);
    let reported_clients = || {
        monitor.measure();
        let sent = monitor.measurements(1);
        let keys: BTreeSet<u64> = sent.iter().map(Measurement::key).collect();
        assert_eq!(keys.len(), sent.len(), "one would replace another");
        let flows = sent.into_iter().flat_map(|measurement| match measurement {
            Measurement::Demand(message) => message.report.flows,
            _ => Vec::new(),
        });
        flows
            .filter(|flow| flow.new[0] > 0)
            .map(|flow| flow.client)
            .collect::<Vec<_>>()
    };
    assert_eq!(reported_clients(), []);
    alert(&table, LimitAlert::Trouble, now);
    assert_eq!(reported_clients(), [Some(7)]);
    assert_eq!(reported_clients(), []);
}

/// Returns the monitor and the table of a node that has heard from another.
fn node_with_adaptive_limit() -> (Monitor, Arc<Table>) {
    let monitor = new_monitor();
    let table = table_with("requests_max = 'auto'\nbackends = ['10.0.0.1:80']");
    monitor.adopt(&table);
    let other = Measurement::Node(NodeStats::default());
    monitor.record(&peer(0), [other].into_iter());
    (monitor, table)
}

/// Passes the alert of another node to the adaptive limit of the first group.
fn alert(table: &Table, alert: LimitAlert, now_micros: u64) {
    let report = LimitReport {
        node: 1,
        alert,
        flows: Vec::new(),
    };
    let controller = table.groups[0].auto_limit().controller();
    controller.receive(report, now_micros);
}

/// Returns the monitor and the table of a node in one of two zones, which has had these requests.
fn node_in_zone(zone: &str, requests: u32) -> (Monitor, Arc<Table>) {
    let monitor = new_monitor();
    let table = table_with(
        "locality = 'zone'\nbackend = [{ address = '10.0.0.1:80', labels = 'zone=a' }, \
         { address = '10.0.0.2:80', labels = 'zone=b' }]",
    );
    monitor.0.health.set_zone(zone);
    monitor.adopt(&table);
    bytes_per_second(&monitor, 1);
    for _ in 0..requests {
        table.groups[0]
            .standing()
            .count(WorkerId(0), ExchangeResult::Responded);
    }
    (monitor, table)
}

fn zone_percents(table: &Table) -> Vec<f64> {
    let shares = table.groups[0].zones().shares();
    shares.map(|(_, share)| (100.0 * share).round()).collect()
}

#[tokio::test]
async fn node_gives_requests_away_if_the_other_zone_reports_fewer() {
    let (busy, table) = node_in_zone("a", 210_000);
    let (quiet, _) = node_in_zone("b", 70_000);
    busy.join_cluster();
    quiet.join_cluster();
    quiet.measure();
    busy.record(&peer(0), quiet.measurements(1).into_iter());
    busy.measure();
    assert_eq!(zone_percents(&table), [72.0, 26.0]);
}

#[tokio::test]
async fn zone_of_a_silent_node_gets_requests_only_after_the_time_of_health_checks() {
    let (last, table) = node_in_zone("a", 10_000);
    let (lost, _) = node_in_zone("b", 10_000);
    last.join_cluster();
    lost.join_cluster();
    lost.measure();
    last.record(&peer(0), lost.measurements(1).into_iter());
    let heard = last.now();
    for (seconds, own_percent) in [(10, 98.0), (15, 54.0)] {
        let now = heard + Duration::from_secs(seconds);
        last.state().zones.measure(last.zone(), now);
        assert_eq!(zone_percents(&table)[0], own_percent);
    }
}

#[tokio::test]
async fn only_node_uses_all_zones_if_it_is_part_of_a_cluster() {
    let (last, table) = node_in_zone("a", 10_000);
    last.measure();
    assert_eq!(zone_percents(&table), [98.0]);
    last.join_cluster();
    last.measure();
    assert_eq!(zone_percents(&table), [54.0, 44.0]);
}

#[tokio::test]
async fn zones_have_shares_in_each_table_in_which_their_group_has_locality() {
    let monitor = new_monitor();
    monitor.0.health.set_zone("a");
    for (locality, zoned) in [("none", 0), ("zone", 1), ("zone", 1), ("none", 0)] {
        let table = table_with(&format!(
            "locality = '{locality}'\nbackend = [{{ address = '10.0.0.1:80', labels = 'zone=a' }}, \
             {{ address = '10.0.0.2:80', labels = 'zone=b' }}]"
        ));
        monitor.adopt(&table);
        assert_eq!(table.groups[0].zones().shares().count(), zoned);
        assert_eq!(monitor.state().zones.positions.len(), zoned);
    }
}
