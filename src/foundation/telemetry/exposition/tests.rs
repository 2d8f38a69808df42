//! Tests that the page is valid, exact and complete.

mod grammar;
mod recorded;
mod reference;
mod tools;

use strum::VariantArray;
use weir_base::fault::Fault;
use weir_base::id::WorkerId;

use super::series::{BACKEND_BOUNDS, LISTENER_BOUNDS};
use super::*;
use crate::cluster::ClusterStats;
use crate::outcome::OutcomeKind;
use crate::traffic::Rates;

const WORKERS: usize = 2;

struct World {
    listener: PerWorker<ListenerStats>,
    backend: PerWorker<BackendStats>,
    workers: Vec<Arc<WorkerStats>>,
    control: ControlStats,
    store: StoreStats,
    cluster: ClusterStats,
    log: LogStats,
    routes: [PerWorker<RouteStats>; 2],
}

fn world() -> World {
    let control = ControlStats::default();
    control.kubernetes.watches.set(1);
    let world = World {
        listener: PerWorker::new(WORKERS),
        backend: PerWorker::new(WORKERS),
        workers: (0..WORKERS).map(|_| Arc::default()).collect(),
        control,
        store: StoreStats::default(),
        cluster: ClusterStats::default(),
        log: LogStats::default(),
        routes: [PerWorker::new(WORKERS), PerWorker::new(WORKERS)],
    };
    for (index, worker) in (0..WORKERS as u16).map(WorkerId).enumerate() {
        let listener = world.listener.for_worker(worker);
        listener.connections.add(10);
        listener.connections_open.set(3);
        listener.requests.inc(200);
        listener.requests.inc(if index == 0 { 404 } else { 503 });
        listener.faults[Fault::NoRoute as usize].inc();
        let backend = world.backend.for_worker(worker);
        backend.requests.inc(200);
        backend.responded.for_route(RouteSerial(2)).inc(200);
        backend
            .responded
            .for_route(RouteSerial(1))
            .inc(if index == 0 { 200 } else { 504 });
        backend.responded.for_route(RouteSerial(9)).inc(200);
        world.routes[1].for_worker(worker).unplaced.inc(503);
        for &kind in OutcomeKind::VARIANTS {
            world.routes[0]
                .for_worker(worker)
                .site
                .inc(kind, None.into());
        }
        backend.faults[Fault::UpstreamTimeout as usize].inc();
        for micros in [
            0,
            511,
            512,
            1023,
            1024,
            99_000,
            67_108_863,
            67_108_864,
            u64::MAX >> 20,
        ] {
            listener.latency.record_micros(micros);
            backend.latency.record_micros(micros);
        }
        world.workers[index].turns.add(4);
        for completions in [0, 1, 3, 1000] {
            world.workers[index].batches.record(completions);
            world.workers[index].completions.add(completions);
        }
    }
    world
}

/// Returns the parts of a page as one text.
fn whole(facts: &MetricsSnapshot<'_>) -> String {
    let (send, parts) = std::sync::mpsc::channel();
    render(
        facts,
        Box::new(move |part, last| send.send((part, last)).unwrap()),
    );
    let parts: Vec<(String, bool)> = parts.iter().collect();
    let lasts: Vec<bool> = parts.iter().map(|(_, last)| *last).collect();
    assert_eq!(lasts.iter().position(|last| *last), Some(lasts.len() - 1));
    for (part, _) in &parts {
        assert!(part.ends_with('\n') && part.len() <= PART_BYTES + PART_BYTES / 16);
    }
    parts.into_iter().map(|(part, _)| part).collect()
}

fn page(world: &World) -> String {
    page_of(world, BackendDetail::Backend)
}

fn backend<'w>(world: &'w World, name: &str, up: Option<bool>) -> BackendFacts<'w> {
    BackendFacts {
        up,
        breaker: 2,
        backend: Backend {
            group: "app".to_owned(),
            id: name.to_owned(),
            address: "10.0.0.1:80".to_owned(),
            in_flight: 4,
            ..world.backend.totals()
        },
        estimate: Some(EstimateFacts {
            latency_micros: 12_500,
            pace_permille: 1250,
        }),
        stats: &world.backend,
    }
}

fn page_of(world: &World, detail: BackendDetail) -> String {
    whole(&MetricsSnapshot {
        certificates: vec![("/etc/a.pem", 1_900_000_000)],
        token_keys: vec![weir_state::TokenKeys {
            url: "https://login.test/keys".to_owned(),
            count: 2,
            age_seconds: 30,
            failure: None,
        }],
        version: "1.2.3",
        detail,
        is_partial: false,
        groups: vec![GroupFacts {
            roles: vec![("primary", 1), ("replica", 1)],
            session_moves: vec![("down", 2)],
            group: Group {
                name: "app".to_owned(),
                backlog: Some(weir_state::GroupBacklog {
                    phase: weir_state::LimitPhase::Limiting,
                    usual_micros: 50_000,
                    delay_micros: 900_000,
                    requests_max: None,
                }),
                auto_limit: Some(weir_state::GroupAutoLimit {
                    waited_micros: None,
                    floods: 1,
                    flood_names: Vec::new(),
                    limit: Some(9),
                    base_micros: Some(50_000),
                }),
                writer: Some(weir_state::GroupWriter::default()),
                ..Group::default()
            },
            backends: vec![("down", 1), ("up", 1)],
            ejections: vec![("consecutive_5xx", 1)],
            breaker: 1,
            overflows: vec![("errors", 3)],
            in_use: vec![("requests", 5)],
            limit: Some(8),
            rejected: vec![("low", 2)],
            prefixes: Some(PerWorker::new(1)),
        }],
        epoch: Epoch::from_revision(7),
        adopted: vec![Epoch::from_revision(7); world.workers.len()],
        store: Some((&world.store, 1234)),
        cluster: Some(ClusterFacts {
            nodes: vec![("alive", 2), ("dead", 0)],
            behind: 1,
            differing: 0,
            agents_polled: 2,
            checked: 3,
            contradicting: vec![("n2".to_owned(), 1)],
            slots: Some([("held", 4), ("all", 12)]),
            stats: &world.cluster,
        }),
        listeners: vec![ListenerFacts {
            listener: Listener {
                name: "web \"quoted\\\"\nnext".to_owned(),
                address: "[::]:80".to_owned(),
                ..world.listener.totals()
            },
            stats: &world.listener,
        }],
        incidents: vec![
            (AttentionSubject::Listener("web".into()), incident()),
            (AttentionSubject::Site("web".into()), incident()),
        ],
        routes: [(1, ""), (2, "api")]
            .map(|(serial, route)| RouteFacts {
                site: "web",
                route,
                serial: RouteSerial(serial),
                stats: &world.routes[serial as usize - 1],
            })
            .into(),
        backends: vec![
            backend(world, "app.internal:80", Some(true)),
            backend(world, "removed", None),
        ],
        workers: &world.workers,
        threads: vec![Some((1_500_000, 20)), None],
        control: &world.control,
        log: Some(&world.log),
        process: ProcessFacts {
            cpu_micros: 1_500_000,
            started_unix_micros: 1_753_700_000_000_001,
            ..ProcessFacts::default()
        },
    })
}

fn incident() -> Incident {
    Incident {
        rates: Rates::default(),
        is_ongoing: true,
        is_widespread: true,
        flood: None,
    }
}

const LISTENER: &str = "listener=\"web \\\"quoted\\\\\\\"\\nnext\",address=\"[::]:80\"";

fn has(page: &str, line: &str) {
    assert!(page.lines().any(|l| l == line), "no line {line} in\n{page}");
}

#[test]
fn counts_are_summed_over_workers_and_labelled() {
    let page = page(&world());
    has(
        &page,
        &format!("weir_listener_accepts_total{{{LISTENER}}} 20"),
    );
    has(&page, &format!("weir_listener_connections{{{LISTENER}}} 6"));
    has(
        &page,
        &format!("weir_listener_requests_total{{{LISTENER},code=\"200\"}} 2"),
    );
    has(
        &page,
        &format!("weir_listener_requests_total{{{LISTENER},code=\"503\"}} 1"),
    );
    has(
        &page,
        &format!("weir_listener_faults_total{{{LISTENER},fault=\"no_route\"}} 2"),
    );
    has(
        &page,
        &format!("weir_listener_faults_total{{{LISTENER},fault=\"overload\"}} 0"),
    );
    let backend = "group=\"app\",backend=\"app.internal:80\",address=\"10.0.0.1:80\"";
    has(&page, &format!("weir_backend_in_flight{{{backend}}} 4"));
    has(&page, &format!("weir_backend_up{{{backend}}} 1"));
    let removed = backend.replace("app.internal:80", "removed");
    assert!(!page.contains(&removed));
    has(
        &page,
        &format!("weir_backend_faults_total{{{backend},fault=\"upstream_timeout\"}} 2"),
    );
    assert!(!page.contains(&format!(
        "weir_backend_faults_total{{{backend},fault=\"overload\""
    )));
    has(&page, "weir_worker_epoch{worker=\"1\"} 7");
    has(&page, "weir_build_info{version=\"1.2.3\"} 1");
    has(&page, "process_cpu_seconds_total 1.500000");
    has(&page, "process_start_time_seconds 1753700000.000001");
}

#[test]
fn group_backends_are_counted_by_status_and_traffic_by_worker() {
    let page = page(&world());
    has(
        &page,
        "weir_group_backends{group=\"app\",status=\"down\"} 1",
    );
    has(&page, "weir_group_panics{group=\"app\"} 0");
    has(&page, "weir_worker_requests_total{worker=\"1\"} 2");
    has(&page, "weir_worker_connections{worker=\"0\"} 3");
    has(&page, "weir_worker_accepts_total{worker=\"0\"} 10");
}

#[test]
fn less_detail_sums_backends_and_loses_no_count() {
    let world = world();
    let page = page_of(&world, BackendDetail::Group);
    has(&page, "weir_backend_in_flight{group=\"app\"} 8");
    has(&page, "weir_backend_up{group=\"app\"} 1");
    has(
        &page,
        "weir_backend_requests_total{group=\"app\",code=\"200\"} 4",
    );
    let faults = "weir_backend_faults_total{group=\"app\",fault=\"upstream_timeout\"} 4";
    has(&page, faults);
    has(
        &page,
        "weir_backend_response_duration_seconds_count{group=\"app\"} 36",
    );
    assert!(!page.contains("backend=\""));
    let least = page_of(&world, BackendDetail::Listener);
    assert!(!least.contains("weir_backend_requests_total"));
    has(&least, "weir_group_backends{group=\"app\",status=\"up\"} 1");
}

#[test]
fn requests_are_counted_by_route_and_backend() {
    let world = world();
    let page = page(&world);
    let backend = "group=\"app\",backend=\"app.internal:80\",address=\"10.0.0.1:80\"";
    for line in [
        format!("weir_requests_total{{site=\"web\",{backend},code=\"200\"}} 1"),
        format!("weir_requests_total{{site=\"web\",{backend},code=\"504\"}} 1"),
        format!("weir_requests_total{{site=\"web\",route=\"api\",{backend},code=\"200\"}} 2"),
    ] {
        has(&page, &line);
    }
    has(
        &page,
        "weir_requests_total{site=\"web\",route=\"api\",code=\"503\"} 2",
    );
    let by_group = page_of(&world, BackendDetail::Group);
    has(
        &by_group,
        "weir_requests_total{site=\"web\",route=\"api\",group=\"app\",code=\"200\"} 4",
    );
    let least = page_of(&world, BackendDetail::Listener);
    has(
        &least,
        "weir_requests_total{site=\"web\",route=\"api\",code=\"200\"} 4",
    );
    has(
        &least,
        "weir_requests_total{site=\"web\",route=\"api\",code=\"503\"} 2",
    );
}

#[test]
fn workers_report_iterations_and_cpu_time() {
    let page = page(&world());
    let bucket = |le: &str, count: u64| {
        let name = "weir_worker_completions_per_iteration_bucket";
        has(
            &page,
            &format!("{name}{{worker=\"1\",le=\"{le}\"}} {count}"),
        );
    };
    bucket("0", 1);
    bucket("1", 2);
    bucket("2", 2);
    bucket("4", 3);
    bucket("+Inf", 4);
    has(
        &page,
        "weir_worker_completions_per_iteration_sum{worker=\"1\"} 1004",
    );
    has(
        &page,
        "weir_worker_cpu_seconds_total{worker=\"0\"} 1.500000",
    );
    has(
        &page,
        "weir_worker_runqueue_wait_seconds_total{worker=\"0\"} 0.000020",
    );
}

#[test]
fn page_is_valid_at_every_level_of_detail() {
    let world = world();
    for detail in [
        BackendDetail::Backend,
        BackendDetail::Group,
        BackendDetail::Listener,
    ] {
        let families = grammar::read(&page_of(&world, detail));
        assert!(families.len() > 20);
        for (name, family) in &families {
            let is_total = name.ends_with("_total");
            let is_counter = family.kind == "counter";
            assert_eq!(is_counter, is_total, "{name} is a {}", family.kind);
        }
    }
}

#[test]
fn histograms_are_exact_at_their_bounds() {
    let page = page(&world());
    let bucket = |le: &str, count: u64| {
        let name = "weir_listener_request_duration_seconds_bucket";
        has(&page, &format!("{name}{{{LISTENER},le=\"{le}\"}} {count}"));
    };
    bucket("0.000512", 4);
    bucket("0.001024", 8);
    bucket("0.002048", 10);
    bucket("0.131072", 12);
    bucket("67.108864", 14);
    bucket("+Inf", 18);
}

#[test]
fn no_bound_splits_a_bucket() {
    for bound in LISTENER_BOUNDS.into_iter().chain(BACKEND_BOUNDS) {
        let histogram = crate::histogram::LatencyHistogram::default();
        histogram.record_micros(bound - 1);
        histogram.record_micros(bound);
        let mut buckets = Vec::new();
        histogram.visit(|low, high, count| buckets.push((low, high, count)));
        assert_eq!(buckets.len(), 2, "{bound}");
        assert_eq!((buckets[0].1, buckets[1].0), (bound - 1, bound));
    }
}
