//! The node-wide connection limit: keep-alive ends, idle connections are closed, new ones rejected.

use std::sync::{Arc, RwLock};
use std::time::Duration;

use super::{is_served, shed, silent, wait_for_action};
use crate::support::{Client, Proxy, Settings, Upstream, Wire, eventually};

fn limited(upstream: &Upstream, lines: &str) -> Settings {
    let all =
        "disable_keepalive_at = \"never\"\nclose_idle_at = \"never\"\nreject_at = \"never\"\n";
    let rest: String = all
        .lines()
        .filter(|line| !lines.contains(line.split(' ').next().unwrap_or_default()))
        .map(|line| format!("{line}\n"))
        .collect();
    Settings::http_to(&[upstream])
        .timeout("head", "60s")
        .section(&format!(
            "[overload]\nconnections_max = 20\nidle_min = \"0s\"\n{lines}\n{rest}"
        ))
}

fn status(proxy: &Proxy) -> serde_json::Value {
    let whole = proxy.admin("/v1/status");
    let whole: serde_json::Value = serde_json::from_slice(&whole.body).unwrap();
    whole["overload"].clone()
}

#[test]
fn keepalive_is_disabled_while_connections_are_near_the_limit() {
    let upstream = Upstream::named("ok");
    let proxy = limited(&upstream, "disable_keepalive_at = 80").start();
    let mut client = proxy.client();
    assert_eq!(client.get("/").field("connection"), None);
    let mut others = silent(&proxy, 16);
    wait_for_action(&proxy, "disable_keepalive", 1.0);
    let response = client.get("/");
    assert_eq!(response.status(), 200);
    assert_eq!(response.field("connection"), Some("close"));
    client.into_wire().expect_closed();
    assert_eq!(shed(&proxy, "keep_alive"), 1.0);
    let told = status(&proxy);
    assert_eq!(told["actions"]["disable_keepalive"], true, "{told}");
    assert_eq!(told["actions"]["reject"], false, "{told}");
    assert_eq!(told["shed"]["keep_alive"], 1, "{told}");
    let pressure = told["pressure"]["connections"].as_f64().unwrap();
    assert!((0.8..=0.85).contains(&pressure), "{told}");
    others.truncate(5);
    wait_for_action(&proxy, "disable_keepalive", 0.0);
    let mut client = proxy.client();
    assert!(is_served(&mut client) && is_served(&mut client));
}

#[test]
fn longest_idle_connections_are_closed_first() {
    let upstream = Upstream::named("ok");
    let proxy = limited(&upstream, "close_idle_at = 90").start();
    let old = silent(&proxy, 4);
    std::thread::sleep(Duration::from_millis(300));
    let young = silent(&proxy, 16);
    // Connections are closed until 85 % of the limit are left (`close_idle_at` less the hysteresis
    // of 5). That is 17 of 20.
    eventually("three are closed", || shed(&proxy, "closed_client") >= 3.0);
    proxy.wait_for_metric("weir_listener_connections", &[], 17.0);
    let closed = old
        .into_iter()
        .filter_map(|mut wire| wire.closes_within(Duration::from_millis(200)).then_some(()));
    assert_eq!(closed.count(), 3);
    for wire in young {
        assert!(is_served(&mut Client::on(wire)));
    }
    assert_eq!(shed(&proxy, "closed_client"), 3.0);
    let faults = [("fault", "overload")];
    proxy.wait_for_metric("weir_listener_faults_total", &faults, 3.0);
}

#[test]
fn connection_with_a_request_in_flight_is_never_closed() {
    let gate = Arc::new(RwLock::new(()));
    let closed_gate = gate.write().unwrap();
    let upstream = Upstream::http({
        let gate = Arc::clone(&gate);
        move |_| {
            drop(gate.read());
            crate::support::ServerResponse::text("late")
        }
    });
    // A connection is idle until its request arrives, so the key is set only after that.
    let proxy = limited(&upstream, "").start();
    let mut asking: Vec<Client> = (0..12).map(|_| proxy.client()).collect();
    for client in &mut asking {
        client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    }
    eventually("all requests are in flight", || upstream.accepted() == 12);
    let text = proxy.text();
    proxy.reload_text(&text.replace("close_idle_at = \"never\"", "close_idle_at = 50"));
    wait_for_action(&proxy, "close_idle", 1.0);
    let _silent = silent(&proxy, 8);
    eventually("the silent connections are closed", || {
        shed(&proxy, "closed_client") == 8.0
    });
    drop(closed_gate);
    for client in &mut asking {
        assert_eq!(client.response().status(), 200);
    }
}

#[test]
fn new_clients_get_503_then_resets_while_others_are_served() {
    let upstream = Upstream::named("ok");
    let proxy = limited(&upstream, "reject_at = 90").start();
    let mut served = proxy.client();
    assert!(is_served(&mut served));
    let others = silent(&proxy, 17);
    wait_for_action(&proxy, "reject", 1.0);
    let mut rejected = proxy.client();
    let response = rejected.get("/");
    assert_eq!(response.status(), 503);
    assert!(response.text().contains("overload"), "{response:?}");
    assert_eq!(response.field("connection"), Some("close"));
    assert_eq!(response.field("retry-after"), Some("1"));
    rejected.into_wire().expect_closed();
    assert_eq!(shed(&proxy, "rejected"), 1.0);
    assert!(is_served(&mut served), "existing clients are served");
    // Clients that get a 503 count as connections too. From half-way between `reject_at` and the
    // limit on, new connections are reset instead.
    let further = (0..2).filter_map(|_| Wire::try_connect(proxy.address()).ok());
    let waiting: Vec<Wire> = further.collect();
    eventually("a new connection is reset", || {
        if let Ok(wire) = Wire::try_connect(proxy.address()) {
            let mut wire = wire;
            wire.try_send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
        }
        shed(&proxy, "reset") >= 1.0
    });
    assert!(is_served(&mut served), "existing clients are served");
    drop(waiting);
    drop(others);
    wait_for_action(&proxy, "reject", 0.0);
    assert!(is_served(&mut proxy.client()));
    drop(served);
    proxy.wait_for_metric("weir_listener_connections", &[], 0.0);
}

#[test]
fn reject_with_reset_resets_new_connections_at_once() {
    let upstream = Upstream::named("ok");
    let lines = "reject_at = 90\nreject_with = \"reset\"";
    let proxy = limited(&upstream, lines).start();
    let _others = silent(&proxy, 18);
    wait_for_action(&proxy, "reject", 1.0);
    proxy.expect_refusal();
    assert_eq!(shed(&proxy, "reset"), 1.0);
}

#[test]
fn tcp_listener_resets_new_clients_and_closes_silent_relays() {
    let upstream = Upstream::scripted(|mut connection| {
        while let Ok(bytes) = connection.read_some() {
            if bytes.is_empty() || !connection.try_send(bytes) {
                return;
            }
        }
    });
    let settings = Settings::tcp_to(&[&upstream]);
    let settings = settings.section(
        "[overload]\nconnections_max = 20\nreject_at = 95\nclose_idle_at = \"never\"\n\
         idle_min = \"1s\"",
    );
    let mut proxy = settings.start();
    let mut relays = silent(&proxy, 19);
    wait_for_action(&proxy, "reject", 1.0);
    proxy.expect_refusal();
    let mut busy = relays.remove(7);
    busy.send("a");
    assert_eq!(busy.read_exactly(1), b"a");
    // The new configuration closes idle connections, without a restart.
    let mut changed = settings.clone();
    changed.sections = vec!["[overload]\nconnections_max = 20\nclose_idle_at = 50".to_owned()];
    proxy.reload(changed);
    eventually("silent relays are closed", || {
        busy.send("b");
        assert_eq!(busy.read_exactly(1), b"b");
        shed(&proxy, "closed_relay") >= 10.0
    });
    let mut gone = 0;
    for mut wire in relays {
        gone += usize::from(wire.closes_within(Duration::from_millis(50)));
    }
    assert!((10..=18).contains(&gone), "{gone}");
    busy.send("c");
    assert_eq!(busy.read_exactly(1), b"c");
    assert!(proxy.connect().send("d").read_exactly(1) == b"d");
}
