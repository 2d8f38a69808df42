//! The data behind the dashboard and `weir top`.

use serde_json::{Value, json};

use crate::support::{ServerResponse, Settings, Upstream};

fn count(buckets: &Value) -> u64 {
    let buckets: Vec<u64> = serde_json::from_value(buckets.clone()).unwrap();
    buckets.chunks(3).map(|bucket| bucket[2]).sum()
}

#[test]
fn status_counts_match_the_requests_sent() {
    let upstream = Upstream::http(|request| match request.head.target() {
        "/broken" => ServerResponse::new(500, "", b""),
        _ => ServerResponse::text("fine"),
    });
    let proxy = Settings::http_to(&[&upstream]).workers("2").start();
    for _ in 0..20 {
        assert_eq!(proxy.client().get("/").status(), 200);
    }
    for _ in 0..3 {
        assert_eq!(proxy.client().get("/broken").status(), 500);
    }
    // The client may have the response before weir has counted the request.
    proxy.wait_for_metric("weir_listener_requests_total", &[], 23.0);
    let status = proxy.api().get("/v1/status?backends").expect(200);
    let listener = &status["listeners"][0];
    assert_eq!(listener["requests"], json!({"200": 20, "500": 3}));
    assert_eq!(listener["connections_total"], 23);
    assert_eq!(count(&listener["buckets"]), 23);
    let [backend] = &status["backends"].as_array().unwrap()[..] else {
        panic!("{status}")
    };
    assert_eq!(backend["requests"], json!({"200": 20, "500": 3}));
    assert_eq!(backend["response_ms"]["count"], 23);
    assert_eq!(backend["configured"], true);
    assert_eq!(backend["buckets"], Value::Null, "no slot was requested");
    let workers = status["workers"].as_array().unwrap();
    let of_workers = workers
        .iter()
        .map(|worker| worker["requests"].as_u64().unwrap());
    assert_eq!((workers.len(), of_workers.sum::<u64>()), (2, 23));
    let target = format!("/v1/backends?latency={}", backend["slot"]);
    let listed = proxy.api().get(&target).expect(200);
    assert_eq!(count(&listed["items"][0]["buckets"]), 23);
}

#[test]
fn status_contains_the_busiest_sites_that_match_a_search() {
    let upstream = Upstream::http(|request| match request.head.target() {
        "/broken" => ServerResponse::new(500, "", b""),
        _ => ServerResponse::text("fine"),
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    for number in 0..120 {
        let site = json!({"hosts": [format!("s{number}.example")], "group": "app"});
        let target = format!("/v1/sites/site{number}");
        proxy.api().put(&target, site).expect(201);
    }
    proxy
        .ctl()
        .run("site set site7 group=null return.status=410 --wait");
    let mut client = proxy.client();
    for (host, target) in [
        ("s99.example", "/"),
        ("s99.example", "/broken"),
        ("s7.example", "/"),
    ] {
        client.ask(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    }
    proxy.wait_for_metric("weir_listener_requests_total", &[], 3.0);
    let status = |query: &str| proxy.api().get(&format!("/v1/status{query}")).expect(200);
    assert_eq!(status("")["sites"], Value::Null);
    let busiest = status("?sites=example");
    assert_eq!(busiest["sites_found"], 120);
    assert_eq!(busiest["sites"].as_array().unwrap().len(), 100);
    let wanted = json!({
        "name": "site99", "hosts": ["s99.example"], "listeners": ["web"], "leads_to": ["app"],
        "requests": 2, "failures": 1, "access_log": null
    });
    assert_eq!(busiest["sites"][0], wanted);
    assert_eq!(busiest["sites"][1]["name"], "site7");
    let one = status("?site=site7");
    assert_eq!(
        (&one["sites_found"], &one["sites"][0]["requests"]),
        (&json!(1), &json!(1))
    );
}

#[test]
fn status_shows_a_drained_backend_and_when_it_changed() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let proxy = Settings::http_to(&[&one, &two]).start();
    let api = proxy.api();
    let address = one.address().to_string();
    let drain = format!("/v1/groups/app/backends/{address}/drain?wait=node");
    api.ask("POST", &drain, None).expect(200);
    let status = api.get("/v1/status?backends").expect(200);
    let backends = status["backends"].as_array().unwrap();
    let row = backends.iter().find(|it| it["id"] == *address).unwrap();
    assert_eq!(
        (&row["state"], &row["status"]),
        (&json!("drain"), &json!("drain"))
    );
    let [event] = &status["events"].as_array().unwrap()[..] else {
        panic!("{status}")
    };
    assert_eq!(
        (&event["id"], &event["to"]),
        (&json!(address), &json!("drain"))
    );
    assert_eq!(event["at_ms"], row["since_ms"]);
    let target = format!("/v1/groups/app/backends/{address}?wait=node");
    api.delete(&target).expect(200);
    let status = api.get("/v1/status?backends").expect(200);
    let of_two = |row: &Value| row["id"] != *address;
    let mut backends = status["backends"].as_array().unwrap().iter();
    assert!(backends.all(of_two), "{status}");
}

#[test]
fn status_shows_each_groups_share_of_the_current_shard_rule() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let rule = "name = \"by-tenant\"\nkey = { header = \"x-tenant\" }\n\
                ranges = [{ from = 0, to = 24, group = \"a\" }, \
                { from = 25, to = 99, group = \"b\" }]\n";
    let settings = Settings::new()
        .listener("web", "http")
        .with("shard", "\"by-tenant\"")
        .shard(rule)
        .group("a", &[&one])
        .group("b", &[&two]);
    let proxy = settings.start();
    let shares = || {
        let status = proxy.api().get("/v1/status?backends").expect(200);
        status["shards"][0]["groups"].clone()
    };
    let of = |owned: &Value, name: &str| {
        let mut parts = owned.as_array().unwrap().iter();
        let part = parts.find(|part| part["name"] == name);
        part.map(|part| part["share"].as_f64().unwrap())
    };
    let owned = shares();
    let (a, b) = (of(&owned, "a"), of(&owned, "b"));
    assert_eq!((a, b), (Some(0.25), Some(0.75)), "{owned}");
    let ranges = json!({"ranges": [{"from": 0, "to": 99, "group": "b"}]});
    let changed = proxy.api().patch("/v1/shards/by-tenant?wait=node", ranges);
    changed.expect(200);
    assert_eq!(
        of(&shares(), "a"),
        None,
        "group a has no share of the new ranges"
    );
}

#[test]
fn invalid_latency_slots_get_400() {
    let upstream = Upstream::named("x");
    let proxy = Settings::http_to(&[&upstream]).start();
    let api = proxy.api();
    api.get("/v1/backends?latency=x").rejected(400);
    api.get("/v1/backends?other=1").rejected(400);
    let many = vec!["1"; 201].join(",");
    api.get(&format!("/v1/backends?latency={many}"))
        .rejected(400);
    let listed = api.get("/v1/backends?latency=4000000").expect(200);
    assert_eq!(listed["items"][0]["buckets"], Value::Null);
}

#[test]
fn backends_can_be_filtered_by_group_and_by_being_down() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let settings = Settings::http_to(&[&one]);
    let proxy = settings.group("other", &[&two]).start();
    let api = proxy.api();
    let ids = |query: &str| -> Vec<String> {
        let listed = api.get(&format!("/v1/backends?{query}")).expect(200);
        let items = listed["items"].as_array().unwrap().iter();
        items
            .map(|it| it["id"].as_str().unwrap().to_owned())
            .collect()
    };
    let addresses = [&one, &two].map(|it| it.address().to_string());
    assert_eq!(ids(""), addresses);
    assert_eq!(ids("group=other"), addresses[1..]);
    assert_eq!(ids("down"), [""; 0]);
    let failed = json!({"group": "other", "server_id": addresses[1]});
    api.post("/v1/rpc/health_check_failed?wait=node", failed)
        .expect(200);
    assert_eq!(ids("down"), addresses[1..]);
}
