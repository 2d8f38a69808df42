//! The five calls under `/v1/rpc`.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::{Api, Client, PATIENCE, Settings, TOKEN, Upstream, eventually_within};

fn rpc(api: &Api, name: &str, body: Value) -> crate::support::Reply {
    api.post(&format!("/v1/rpc/{name}?wait=node"), body)
}

/// Calls `get_next_server`, which has no `wait` parameter.
fn next(api: &Api, body: Value) -> crate::support::Reply {
    api.post("/v1/rpc/get_next_server", body)
}

#[test]
fn rpc_adds_and_removes_servers_by_id() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let proxy = Settings::http_to(&[&one]).start();
    let api = proxy.api();
    let server = json!({"server_id": "s2", "address": two.address().to_string(), "weight": 3});
    let added = rpc(&api, "add_server", server.clone());
    assert_eq!(added.expect(200)["value"]["weight"], 3);
    let again = rpc(&api, "add_server", server);
    again.expect(200);
    assert_eq!(
        again.epoch(),
        added.epoch(),
        "adding it again changes nothing"
    );
    let other = json!({"server_id": "s2", "address": "127.0.0.1:9"});
    rpc(&api, "add_server", other).rejected(409);
    let mut client = proxy.client();
    let seen: BTreeSet<String> = (0..20).map(|_| client.get("/").text()).collect();
    assert_eq!(seen, BTreeSet::from(["one".to_owned(), "two".to_owned()]));
    let first = json!({"server_id": one.address().to_string()});
    rpc(&api, "remove_server", first.clone()).expect(200);
    let seen: BTreeSet<String> = (0..10).map(|_| proxy.client().get("/").text()).collect();
    assert_eq!(seen, BTreeSet::from(["two".to_owned()]));
    rpc(&api, "remove_server", first).rejected(404);
    rpc(&api, "remove_server", json!({"server_id": "s2"})).rejected(409);
}

#[test]
fn health_check_failed_excludes_server_until_health_check_passed() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let proxy = Settings::http_to(&[&one, &two]).start();
    let api = proxy.api();
    let server = json!({"server_id": one.address().to_string()});
    let failed = rpc(&api, "health_check_failed", server.clone());
    assert_eq!(failed.expect(200)["value"]["health"], "failed");
    let seen: BTreeSet<String> = (0..20).map(|_| proxy.client().get("/").text()).collect();
    assert_eq!(seen, BTreeSet::from(["two".to_owned()]));
    for _ in 0..4 {
        assert_eq!(
            next(&api, json!({})).expect(200)["address"],
            two.address().to_string()
        );
    }
    assert!(
        !api.get("/v1/export").text.contains("health"),
        "a verdict is not part of the configuration"
    );
    let passed = rpc(&api, "health_check_passed", server.clone());
    assert_eq!(passed.expect(200)["value"]["health"], json!(null));
    let again = rpc(&api, "health_check_passed", server);
    assert_eq!(again.epoch(), passed.epoch());
    let mut client = proxy.client();
    let seen: BTreeSet<String> = (0..20).map(|_| client.get("/").text()).collect();
    assert_eq!(seen.len(), 2);
    rpc(&api, "health_check_failed", json!({"server_id": "none"})).rejected(404);
}

#[test]
fn rpc_picks_servers_in_turn_without_contacting_them() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let proxy = Settings::http_to(&[&one, &two]).start();
    let api = proxy.api();
    let asked: Vec<Value> = (0..10)
        .map(|_| next(&api, json!({})).expect(200)["server_id"].clone())
        .collect();
    for upstream in [&one, &two] {
        let count = asked
            .iter()
            .filter(|id| **id == upstream.address().to_string())
            .count();
        assert_eq!(count, 5, "they take turns: {asked:?}");
        assert_eq!(upstream.accepted(), 0);
    }
    next(&api, json!({"key": "tenant-7"})).expect(200);
    next(&api, json!({"group": "none"})).rejected(404);
    for id in [&one, &two] {
        let body = json!({"server_id": id.address().to_string()});
        rpc(&api, "health_check_failed", body).expect(200);
    }
    next(&api, json!({})).rejected(409);
}

#[test]
fn rpc_needs_a_group_name_if_there_are_several_groups() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let proxy = Settings::http_to(&[&one]).group("b", &[&two]).start();
    let api = proxy.api();
    assert_eq!(next(&api, json!({})).rejected(422), ["- group"]);
    let server = next(&api, json!({"group": "b"})).expect(200);
    assert_eq!(server["address"], two.address().to_string());
    let server = json!({"server_id": "s", "address": "127.0.0.1:9"});
    assert_eq!(rpc(&api, "add_server", server).rejected(422), ["- group"]);
    let unknown = json!({"server": "s"});
    assert_eq!(
        rpc(&api, "remove_server", unknown).rejected(422),
        ["- server"]
    );
}

#[test]
fn server_needs_no_group_if_its_id_is_unique() {
    let one = Upstream::named("one");
    let proxy = Settings::http_to(&[&one]).group("b", &[&one]).start();
    let api = proxy.api();
    let added = json!({"group": "b", "server_id": "x9", "address": "127.0.0.1:9"});
    rpc(&api, "add_server", added).expect(200);
    let unique = json!({"server_id": "x9"});
    let in_both = json!({"server_id": one.address().to_string()});
    for call in ["health_check_failed", "health_check_passed"] {
        let reply = rpc(&api, call, unique.clone()).expect(200);
        assert_eq!(reply["path"], "groups/b/backends/x9");
        assert_eq!(rpc(&api, call, in_both.clone()).rejected(422), ["- group"]);
    }
    let rejected = rpc(&api, "remove_server", in_both).rejected(422);
    assert_eq!(rejected, ["- group"]);
    rpc(&api, "remove_server", unique.clone()).expect(200);
    rpc(&api, "remove_server", unique).rejected(404);
}

#[test]
fn next_server_needs_no_body_and_no_arguments_with_one_group() {
    let one = Upstream::named("one");
    let proxy = Settings::http_to(&[&one]).start();
    let api = proxy.api();
    let call = "/v1/rpc/get_next_server";
    for method in ["GET", "POST"] {
        let server = api.ask(method, call, None).expect(200);
        assert_eq!(server["address"], one.address().to_string(), "{method}");
        assert_eq!(server["group"], "app", "{method}");
    }
    let by_query = |query: &str| api.get(&format!("{call}?{query}"));
    by_query("group=app&key=tenant-7").expect(200);
    by_query("group=none").rejected(404);
    by_query("server=one").rejected(400);
    assert_eq!(one.accepted(), 0);
}

/// The README of `control` has the time on an idle machine, which is a hundredth of this bound.
#[test]
fn next_server_is_chosen_at_once_among_thousands_of_checked_backends() {
    // Without optimisation, checking all of them takes more CPU than a busy machine has left.
    const BACKENDS: u32 = if cfg!(debug_assertions) {
        2_000
    } else {
        10_000
    };
    // All addresses below 127/8 lead to this listener.
    let listener = TcpListener::bind("0.0.0.0:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let checks = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&checks);
    std::thread::spawn(move || {
        while listener.accept().is_ok() {
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    let mut settings =
        Settings::http_to(&[]).group_with("check", "{ kind = \"tcp\", interval = \"10s\" }");
    let address = |number| SocketAddr::from((u32::to_be_bytes(0x7f01_0000 + number), port));
    settings.groups[0].backends = (1..=BACKENDS).map(address).collect();
    let proxy = settings.start();
    let are_checked = || checks.load(Ordering::Relaxed) > BACKENDS / 2;
    eventually_within(
        2 * PATIENCE,
        "half of the backends are checked",
        are_checked,
    );
    let request = format!(
        "GET /v1/rpc/get_next_server HTTP/1.1\r\nHost: localhost\r\n\
         Authorization: Bearer {TOKEN}\r\n\r\n"
    );
    let mut client = Client::connect(proxy.admin_address());
    // The listener may count the checks before weir has their results.
    eventually_within(PATIENCE, "a backend is up", || {
        client.ask(&request).status() == 200
    });
    let mut times: Vec<Duration> = (0..200)
        .map(|_| {
            std::thread::sleep(Duration::from_millis(5));
            let asked = Instant::now();
            assert_eq!(client.ask(&request).status(), 200);
            asked.elapsed()
        })
        .collect();
    times.sort_unstable();
    eprintln!("median {:?}, p99 {:?}", times[100], times[197]);
    assert!(times[100] < Duration::from_millis(20), "{times:?}");
}
