//! A panic ends the connections of its worker, and nothing else.

// Only a debug build can be made to panic.
#![cfg(debug_assertions)]

use std::process::Command;
use std::sync::{Arc, RwLock};

use crate::support::{
    Client, PATIENCE, Proxy, ServerResponse, Settings, Upstream, Wire, eventually_within,
};

const FATAL: &str = "GET /fatal HTTP/1.1\r\nHost: a\r\n\r\n";
const SLOW: &str = "GET /slow HTTP/1.1\r\nHost: a\r\n\r\n";
const CLIENTS: usize = 32;

fn start(settings: &Settings, io: &str) -> Proxy {
    Proxy::started_as(settings, &|directory| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_weir"));
        command.args(["run", "-c"]).arg(directory.join("weir.toml"));
        command.env("WEIR_PANIC_ON", "/fatal").env("WEIR_IO", io);
        command
    })
}

fn cause_panic(proxy: &Proxy) {
    assert!(proxy.connect().send(FATAL).closes_within(PATIENCE));
}

fn send_slow_requests(proxy: &Proxy) -> Vec<Wire> {
    let mut wires = super::silent(proxy, CLIENTS);
    for wire in &mut wires {
        wire.send(SLOW);
    }
    wires
}

fn count_served(wires: Vec<Wire>) -> usize {
    let responses = wires
        .into_iter()
        .map(|wire| Client::on(wire).try_response());
    responses
        .flatten()
        .filter(|response| response.text() == "done")
        .count()
}

#[test]
fn panic_fails_only_the_clients_of_its_worker_and_leaves_limits_whole() {
    for io in ["auto", "epoll"] {
        let gate = Arc::new(RwLock::new(()));
        let passed = Arc::clone(&gate);
        let backend = Upstream::http(move |_| {
            drop(passed.read());
            ServerResponse::text("done")
        });
        let settings = Settings::http_to(&[])
            .member(
                &backend,
                &format!("requests_max = {CLIENTS}\nconnections_max = {CLIENTS}"),
            )
            .workers("2");
        let proxy = start(&settings, io);
        let closed = gate.write();
        let wires = send_slow_requests(&proxy);
        backend.wait_for_requests(CLIENTS);
        let open = |worker| {
            proxy
                .metrics()
                .count("weir_worker_connections", &[("worker", worker)]) as usize
        };
        let before = [open("0"), open("1")];
        cause_panic(&proxy);
        eventually_within(PATIENCE, "the log", || {
            proxy.stderr().contains("was replaced")
        });
        let survivor = usize::from(proxy.stderr().contains("worker 0 has panicked"));
        drop(closed);
        assert_eq!(count_served(wires), before[survivor], "{io}");

        // All places can be taken again, through both workers.
        let closed = gate.write();
        let wires = send_slow_requests(&proxy);
        backend.wait_for_requests(2 * CLIENTS);
        drop(closed);
        assert_eq!(count_served(wires), CLIENTS, "{io}");
        proxy.wait_for_metric("weir_worker_connections", &[], 0.0);
        proxy.wait_for_metric("weir_backend_in_flight", &[], 0.0);
        proxy.wait_for_metric("weir_worker_panics_total", &[], 1.0);
        assert!(proxy.status()["attention"].to_string().contains("panicked"));
    }
}

#[test]
fn node_exits_after_panics_in_quick_succession() {
    let backend = Upstream::named("a");
    let mut proxy = start(&Settings::http_to(&[&backend]).workers("1"), "auto");
    for _ in 0..5 {
        assert_eq!(proxy.client().get("/").text(), "a");
        cause_panic(&proxy);
    }
    assert!(!proxy.wait_for_exit(2 * PATIENCE).success());
}

#[test]
fn hold_waits_for_the_writes_that_a_panic_has_lost() {
    let backend = Upstream::named("a");
    let settings = Settings::new()
        .listener("web", "http")
        .with("shard", "'t'")
        .shard(
            "name = 't'\nkey = { header = 't' }\nstateful = true\n\
                map = [{ key = 'acme', group = 'a' }]",
        )
        .group("a", &[&backend]);
    let proxy = start(&settings, "auto");
    cause_panic(&proxy);
    let error = proxy.ctl().rejected("shard hold t acme --timeout 2s");
    assert!(error.contains("ended abruptly"), "{error}");
}
