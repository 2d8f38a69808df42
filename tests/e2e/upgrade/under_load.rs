//! Repeated upgrades and reloads under load. `WEIR_TEST_UPGRADES` (5), `WEIR_TEST_RELOADS` (50) and
//! `WEIR_TEST_REQUESTS` (2000) set the numbers; a long run uses 100, 1000 and 300000.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::scope;

use serde_json::json;

use super::load::Load;
use crate::support::tool::run;
use crate::support::{
    Ending, Etcd, Nodes, ServerResponse, Settings, Upstream, eventually, from_env,
};

fn upstream() -> Upstream {
    Upstream::http(|_| ServerResponse::text("here"))
}

#[test]
fn upgrades_in_a_row_fail_no_request_and_refuse_no_connection() {
    let (upgrades, requests) = (
        from_env("WEIR_TEST_UPGRADES", 5),
        from_env("WEIR_TEST_REQUESTS", 2000),
    );
    let upstream = upstream();
    let mut proxy = Settings::http_to(&[&upstream]).workers("2").start();
    let load = Load::default();
    scope(|scope| {
        let _asking = load.start(scope, proxy.address(), (3, 3));
        for upgrade in 1..=upgrades {
            load.wait_for(upgrade * requests / (upgrades + 1));
            proxy.upgrade();
        }
        load.wait_for(requests);
    });
    load.assert_clean(&format!("{upgrades} upgrades"));
    assert!(proxy.epoch() > Some(upgrades), "the epoch keeps rising");
    eventually("every process but the last has stopped cleanly", || {
        let ended = proxy
            .stderr()
            .matches("stopped, 0 connections aborted")
            .count();
        ended as u64 == upgrades
    });
}

#[test]
#[ignore = "takes a while"]
fn reloads_in_a_row_fail_no_request_and_refuse_no_connection() {
    let (reloads, requests) = (
        from_env("WEIR_TEST_RELOADS", 50),
        from_env("WEIR_TEST_REQUESTS", 2000),
    );
    let upstream = upstream();
    let settings = Settings::http_to(&[&upstream]).workers("2");
    let mut proxy = settings.start();
    let load = Load::default();
    scope(|scope| {
        let _asking = load.start(scope, proxy.address(), (3, 3));
        for reload in 1..=reloads {
            load.wait_for(reload * requests / (reloads + 1));
            let mut next = settings.clone();
            // A change that every worker must apply.
            next.groups[0].keys = vec![("retries".into(), (reload % 5).to_string())];
            proxy.reload(next);
        }
        load.wait_for(requests);
    });
    load.assert_clean(&format!("{reloads} reloads"));
}

#[test]
#[ignore = "needs node"]
fn upgrades_and_reloads_fail_no_request_over_http2() {
    let upstream = upstream();
    let settings = Settings::http_to(&[&upstream]).workers("2");
    let settings = settings.with("http2", "{}");
    let mut proxy = settings.start();
    let url = format!("http://{}", proxy.address());
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/e2e/upgrade/http2_clients.mjs"
    );
    scope(|scope| {
        let asking = scope.spawn(|| run("node", &[script, &url, "4000"]));
        for retries in (0..5).cycle() {
            if asking.is_finished() {
                break;
            }
            let mut next = settings.clone();
            next.groups[0].keys = vec![("retries".into(), retries.to_string())];
            proxy.reload(next);
            proxy.upgrade();
        }
        println!("{}", asking.join().unwrap());
    });
}

/// During an upgrade, both processes write each change to the node's copy of the store.
#[test]
#[ignore = "needs etcd"]
fn upgrades_succeed_while_another_node_changes_the_store() {
    let upstream = upstream();
    let etcd = Etcd::start(1);
    let settings = Settings::http_to(&[&upstream]).with("share_port", "true");
    // A line for each change would bury the reason for a failure.
    let quiet = settings.section("[log]\nlevel = 'warn'");
    let settings = quiet.section(&etcd.section());
    let (other, mut proxy) = (settings.start(), Nodes::beside(&settings).start());
    let stop = AtomicBool::new(false);
    scope(|scope| {
        let _changing = Ending(&stop);
        scope.spawn(|| {
            for change in (0..9).cycle() {
                if stop.load(Relaxed) {
                    return;
                }
                let api = other.api();
                api.patch("/v1/groups/app", json!({"retries": change}))
                    .expect(200);
            }
        });
        for _ in 0..10 {
            proxy.upgrade();
        }
    });
    let last = other.epoch();
    eventually("the last process follows the store", || {
        proxy.epoch() == last
    });
}
