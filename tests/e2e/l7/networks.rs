//! Named networks and countries on a running node: their files, their commands, and typed keys.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use serde_json::json;

use crate::support::{Proxy, Settings, Upstream, eventually};

const DATABASE: &[u8] = include_bytes!("../../fixtures/countries.mmdb");

/// Starts a node with a store, whose clients name their own addresses.
fn start(upstream: &Upstream) -> Proxy {
    Settings::http_to(&[upstream])
        .with("trusted_proxies", "\"127.0.0.1\"")
        .with_store()
        .start()
}

/// Returns the status that a client gets, and the country in the response.
fn ask(proxy: &Proxy, client: &str) -> (u16, Option<String>) {
    let request = format!("GET / HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: {client}\r\n\r\n");
    let response = proxy.client().ask(request);
    (
        response.status(),
        response.field("x-country").map(str::to_owned),
    )
}

fn unusable_files(proxy: &Proxy) -> usize {
    let status = proxy.status();
    let items = status["attention"].as_array().unwrap().iter();
    items.filter(|item| item["kind"] == "network_file").count()
}

fn replace(path: &Path, bytes: &[u8]) {
    let new = path.with_extension("new");
    fs::write(&new, bytes).unwrap();
    fs::rename(new, path).unwrap();
}

#[test]
fn truncated_files_change_no_response_and_missing_ones_admit_no_client() {
    let upstream = Upstream::named("ok");
    let mut proxy = start(&upstream);
    let api = proxy.api();
    let list = proxy.directory().join("blocked.txt");
    let database = proxy.directory().join("country.mmdb");
    replace(&list, b"hunter2\n");
    replace(&database, DATABASE);
    let network = json!({"file": list, "countries": ["US"]});
    api.patch("/v1/settings", json!({"geoip": database}))
        .expect(200);
    let rejected = api.put("/v1/networks/blocked", network.clone());
    assert!(rejected.text.contains("line 1") && !rejected.text.contains("hunter2"));
    replace(&list, b"198.51.100.0/25\n");
    api.put("/v1/networks/blocked", network).expect(201);
    let header = json!({"set_header": "X-Country: {client_country}"});
    let rules = json!({"deny": "@blocked", "response": header});
    api.put("/v1/sites/site_defaults?wait=node", rules)
        .expect(200);
    assert!(api.delete("/v1/networks/blocked").status() >= 400);
    let assert_responses = |proxy: &Proxy| {
        assert_eq!(ask(proxy, "192.0.2.1"), (200, Some("DE".to_owned())));
        assert_eq!(ask(proxy, "10.0.0.1"), (200, None));
        assert_eq!(ask(proxy, "198.51.100.1").0, 403);
        assert_eq!(ask(proxy, "203.0.113.1").0, 403);
    };
    assert_responses(&proxy);

    fs::write(&list, "").unwrap();
    fs::write(&database, &DATABASE[..1000]).unwrap();
    eventually("both files need attention", || {
        assert_responses(&proxy);
        unusable_files(&proxy) == 2
    });
    assert_responses(&proxy);
    proxy.signal(Signal::USR2);
    eventually("the upgrade has failed", || {
        proxy.status()["node"]["upgrades_failed"] == 1
    });
    assert_responses(&proxy);

    proxy.kill_and_start();
    assert_eq!(ask(&proxy, "192.0.2.1").0, 403);
    replace(&list, b"192.0.2.2\n");
    replace(&database, DATABASE);
    eventually("the files are read", || {
        ask(&proxy, "198.51.100.1").0 == 200
    });
    assert_eq!(ask(&proxy, "192.0.2.2").0, 403);
    eventually("nothing needs attention", || unusable_files(&proxy) == 0);
}

#[test]
fn command_adds_no_entry_that_can_never_match_but_a_file_may() {
    let upstream = Upstream::named("ok");
    let proxy = start(&upstream);
    let api = proxy.api();
    let map = json!([{"key": "10.0.0.0/8", "group": "app"}]);
    let rule = json!({"key": {"client_address": true}, "map": map});
    let rejected = api.put("/v1/shards/s", rule);
    assert_eq!(rejected.status(), 422);
    assert!(
        rejected.text.contains("write networks = "),
        "{}",
        rejected.text
    );

    let file = proxy.directory().join("with-rule.toml");
    let rule = "[[shard]]\nname = 's'\nkey.client_address = true\n\
                map = [{ key = '10.0.0.0/8', group = 'app' }]";
    fs::write(&file, format!("{}\n{rule}", proxy.text())).unwrap();
    let said = proxy
        .ctl()
        .weir(&["ctl", "apply", "--yes", file.to_str().unwrap()]);
    assert!(said.out.contains("applied"), "{said:?}");
    let entry = json!({"group": "app"});
    assert!(api.put("/v1/shards/s/map/10.0.0.1", entry.clone()).status() < 300);
    assert_eq!(api.put("/v1/shards/s/map/office", entry).status(), 422);
}
