//! Conditional changes: no client overwrites a change it has not seen.

use std::sync::{Arc, Barrier};

use rustix::process::Signal;
use serde_json::json;

use crate::support::{PATIENCE, ServerResponse, Settings, Upstream, eventually};

#[test]
fn change_with_an_outdated_if_match_gets_412() {
    let upstream = Upstream::named("x");
    let proxy = Settings::http_to(&[&upstream]).start();
    let api = proxy.api();
    let seen = api.get("/v1/groups/app");
    let tag = seen.head.field("etag").unwrap().to_owned();
    let first = api
        .with("If-Match", &tag)
        .patch("/v1/groups/app", json!({"retries": 1}));
    first.expect(200);
    let second = api
        .with("If-Match", &tag)
        .patch("/v1/groups/app", json!({"retries": 3}));
    second.rejected(412);
    assert_eq!(second.json()["epoch"], first.epoch());
    assert_eq!(api.get("/v1/groups/app").json()["value"]["retries"], 1);
    let either = format!("\"1\", \"{}\"", first.epoch());
    api.with("If-Match", either)
        .patch("/v1/groups/app", json!({"retries": 4}))
        .expect(200);
    api.with("If-Match", "W/\"1\"")
        .patch("/v1/groups/app", json!({}))
        .rejected(400);
}

#[test]
fn if_match_star_only_updates_and_if_none_match_star_only_creates() {
    let upstream = Upstream::named("x");
    let proxy = Settings::http_to(&[&upstream]).start();
    let api = proxy.api();
    let group = json!({"backends": ["127.0.0.1:9"]});
    api.with("If-Match", "*")
        .put("/v1/groups/new", group.clone())
        .rejected(412);
    api.with("If-None-Match", "*")
        .put("/v1/groups/new", group.clone())
        .expect(201);
    api.with("If-None-Match", "*")
        .put("/v1/groups/new", group.clone())
        .rejected(412);
    api.with("If-Match", "*")
        .put("/v1/groups/new", group)
        .expect(200);
}

#[test]
fn conditional_get_with_the_current_etag_gets_304() {
    let upstream = Upstream::named("x");
    let proxy = Settings::http_to(&[&upstream]).start();
    let api = proxy.api();
    let tag = api.get("/v1/groups").head.field("etag").unwrap().to_owned();
    let same = api.with("If-None-Match", &tag).get("/v1/groups");
    assert_eq!((same.status(), &*same.text), (304, ""));
    api.patch("/v1/groups/app", json!({"retries": 1}))
        .expect(200);
    api.with("If-None-Match", &tag)
        .get("/v1/groups")
        .expect(200);
}

#[test]
fn draining_node_rejects_changes_with_503() {
    // The node would exit once its last request is served, so the backend responds only when the
    // test allows it.
    let asked = Arc::new(Barrier::new(2));
    let responding = Arc::clone(&asked);
    let upstream = Upstream::http(move |_| {
        responding.wait();
        ServerResponse::text("late")
    });
    let mut proxy = Settings::http_to(&[&upstream]).start();
    let api = proxy.api();
    let mut client = proxy.client();
    client.send("GET / HTTP/1.1\r\nHost: test\r\n\r\n");
    upstream.wait_for_requests(1);
    proxy.signal(Signal::TERM);
    eventually("the node drains", || api.get("/ready").status() == 503);
    let rejected = api.patch("/v1/groups/app", json!({"retries": 1}));
    rejected.rejected(503);
    assert!(rejected.head.has("retry-after"));
    asked.wait();
    client.response();
    assert_eq!(proxy.wait_for_exit(PATIENCE).code(), Some(0));
}

#[test]
fn put_that_replaces_another_server_gets_a_warning() {
    let upstream = Upstream::named("x");
    let proxy = Settings::http_to(&[&upstream]).start();
    let target = "/v1/groups/app/backends/b";
    let api = proxy.api();
    api.put(target, json!({"address": "127.0.0.1:9"}))
        .expect(201);
    for (address, is_other) in [("127.0.0.1:9", false), ("127.0.0.2:9", true)] {
        let reply = api.put(target, json!({"address": address, "weight": 2}));
        assert_eq!(reply.status(), 200);
        assert_eq!(reply.json()["warnings"].is_array(), is_other);
    }
}
