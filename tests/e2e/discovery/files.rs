//! Backends in a file: reloaded when it changes, and kept when it is invalid or missing.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::json;

use super::{shares, under_traffic, until_reply_from, until_served_by};
use crate::support::dns::Service;
use crate::support::{Dns, Proxy, Settings, Upstream, eventually};

/// Starts a proxy whose group has only the backends of `app.json` in the test's directory.
fn start(folder: &Path, first: &serde_json::Value) -> Proxy {
    fs::write(folder.join("app.json"), first.to_string()).unwrap();
    settings(folder).start()
}

fn settings(folder: &Path) -> Settings {
    let path = folder.join("app.json");
    Settings::http_to(&[]).group_with("backends_file", &format!("{path:?}"))
}

fn replace(folder: &Path, text: &str) {
    fs::write(folder.join("new"), text).unwrap();
    fs::rename(folder.join("new"), folder.join("app.json")).unwrap();
}

fn failures(proxy: &Proxy) -> f64 {
    proxy
        .metrics()
        .count("weir_backends_file_failures_total", &[])
}

fn at(upstream: &Upstream) -> String {
    upstream.address().to_string()
}

#[test]
fn backends_file_changes_are_followed_without_a_failed_request() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let folder = tempfile::tempdir().unwrap();
    let only = |id: &str, upstream| json!([{"id": id, "address": at(upstream)}]);
    let proxy = start(folder.path(), &only("b1", &one));
    until_served_by(&proxy, &["one"]);
    under_traffic(&proxy, || {
        for _ in 0..5 {
            replace(folder.path(), &only("b2", &two).to_string());
            until_served_by(&proxy, &["two"]);
            let both = json!([
                {"id": "b1", "address": at(&one), "labels": ["x"]},
                {"id": "b2", "address": at(&two)},
            ]);
            fs::write(folder.path().join("app.json"), both.to_string()).unwrap();
            until_served_by(&proxy, &["one", "two"]);
            replace(folder.path(), &only("b1", &one).to_string());
            until_served_by(&proxy, &["one"]);
        }
    });
    assert_eq!(proxy.status()["epoch"]["revision"], 1);
    let found = || proxy.status()["epoch"]["found"].as_u64();
    let before = found();
    replace(folder.path(), &format!("{}\n", only("b1", &one)));
    let other = json!([{"id": "b1", "address": at(&two), "state": "maint"}]);
    replace(folder.path(), &other.to_string());
    eventually("the maintenance state takes effect", || {
        proxy.client().get("/").status() == 503
    });
    let after = before.map(|found| found + 1);
    assert_eq!(found(), after, "identical content creates no epoch");
}

#[test]
fn invalid_backends_file_is_ignored_and_logged_with_line_and_key() {
    let one = Upstream::named("one");
    let folder = tempfile::tempdir().unwrap();
    let proxy = start(folder.path(), &json!([{"id": "b1", "address": at(&one)}]));
    replace(
        folder.path(),
        "[{\"id\": \"b1\", \"address\": \"127.0.0.1:9\"},\n{\"id\": \"b2\",\n\"wieght\": 3}]",
    );
    eventually("the failure is counted", || failures(&proxy) == 1.0);
    let said = proxy.stderr();
    for error in [
        "2:1: backend[b2].address: is missing",
        "3:1: backend[b2].wieght: unknown key",
    ] {
        assert!(said.contains(&format!("app.json:{error}")), "{said}");
    }
    fs::remove_file(folder.path().join("app.json")).unwrap();
    eventually("the failure is counted", || failures(&proxy) == 2.0);
    assert_eq!(proxy.epoch(), Some(1));
    assert_eq!(shares(&proxy, 4).len(), 1);
    replace(folder.path(), "[]");
    eventually("no backend is left", || {
        proxy.client().get("/").status() == 503
    });
    replace(folder.path(), &json!([{"address": at(&one)}]).to_string());
    until_served_by(&proxy, &["one"]);
}

#[test]
fn file_backend_with_the_id_of_a_configured_one_is_skipped_and_logged() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("app.json"), "[]").unwrap();
    let proxy = settings(folder.path())
        .backend(&format!("id = \"b1\"\naddress = \"{}\"", at(&one)))
        .start();
    let three = Upstream::named("three");
    let clash = json!([{"id": "b1", "address": at(&three)}, {"id": "b2", "address": at(&two)}]);
    replace(folder.path(), &clash.to_string());
    eventually("the failure is counted", || failures(&proxy) == 1.0);
    let told = "and backend b1 of group app in the configuration have the same id";
    assert!(proxy.stderr().contains(told), "{}", proxy.stderr());
    until_served_by(&proxy, &["one", "two"]);
    // If the configuration adds a backend whose ID is already in the file, the configuration takes
    // precedence, and only that backend of the file is skipped.
    let path = "/v1/groups/app/backends/b2?wait=node";
    let put = proxy
        .api()
        .put(path, json!({"address": at(&one), "state": "maint"}));
    assert_eq!(put.status(), 422, "its address is that of b1: {put:?}");
    proxy
        .api()
        .put(path, json!({"address": "127.0.0.1:9", "state": "maint"}))
        .expect(201);
    until_reply_from(&proxy, &["one"]);
    assert_eq!(failures(&proxy), 2.0);
    proxy.api().delete(path).expect(200);
    until_served_by(&proxy, &["one", "two"]);
    proxy.api().delete("/v1/groups/app/backends/b1").expect(200);
    until_served_by(&proxy, &["three", "two"]);
}

#[test]
fn backends_file_behind_a_swapped_symlink_is_reloaded() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let folder = tempfile::tempdir().unwrap();
    let inside = |name: &str| folder.path().join(name);
    for (version, upstream) in [("..1", &one), ("..2", &two)] {
        fs::create_dir(inside(version)).unwrap();
        let text = format!("[[backend]]\naddress = \"{}\"\n", at(upstream));
        fs::write(inside(version).join("app.toml"), text).unwrap();
    }
    symlink("..1", inside("..data")).unwrap();
    symlink("..data/app.toml", inside("app.toml")).unwrap();
    let path = inside("app.toml");
    let settings = Settings::http_to(&[]).group_with("backends_file", &format!("{path:?}"));
    let proxy = settings.start();
    until_served_by(&proxy, &["one"]);
    symlink("..2", inside("..new")).unwrap();
    fs::rename(inside("..new"), inside("..data")).unwrap();
    fs::remove_dir_all(inside("..1")).unwrap();
    until_served_by(&proxy, &["two"]);
    assert_eq!(failures(&proxy), 0.0);
}

#[test]
fn host_names_in_a_file_are_resolved_before_they_take_traffic() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let folder = tempfile::tempdir().unwrap();
    let dns = Dns::start();
    dns.hosts("two.test", 60, &["127.0.0.1"]);
    fs::write(
        folder.path().join("app.json"),
        json!([{"address": at(&one)}]).to_string(),
    )
    .unwrap();
    let proxy = settings(folder.path()).section(&dns.section()).start();
    under_traffic(&proxy, || {
        let name = format!("two.test:{}", two.address().port());
        replace(folder.path(), &json!([{"address": name}]).to_string());
        until_served_by(&proxy, &["two"]);
    });
    assert_eq!(
        proxy.status()["epoch"]["found"],
        1,
        "no epoch is created before the name is resolved"
    );
}

#[test]
fn changes_do_not_wait_for_host_names_in_a_file() {
    let one = Upstream::named("one");
    let folder = tempfile::tempdir().unwrap();
    let dns = Dns::start();
    let backends = |more: &[&str]| {
        let all = std::iter::once(at(&one)).chain(more.iter().map(|it| (*it).to_owned()));
        let items = all.map(|address| json!({"address": address}));
        serde_json::Value::from_iter(items).to_string()
    };
    fs::write(folder.path().join("app.json"), backends(&[])).unwrap();
    let proxy = settings(folder.path()).section(&dns.section()).start();
    // The machine may be busy, so this is repeated until one change is fast.
    let mut round = 0;
    eventually("a change is served during a lookup", || {
        round += 1;
        let name = format!("silent-{round}.test");
        dns.ignore(&name);
        replace(folder.path(), &backends(&[&format!("{name}:80")]));
        eventually("the name is looked up", || !dns.asked(&name).is_empty());
        let begun = Instant::now();
        let change = json!({"retries": round % 2});
        let api = proxy.api();
        api.patch("/v1/groups/app?wait=node", change).expect(200);
        begun.elapsed() < Duration::from_millis(700)
    });
}

#[test]
fn missing_file_is_read_once_it_exists_and_a_new_path_at_once() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let folder = tempfile::tempdir().unwrap();
    let proxy = settings(folder.path()).start();
    assert_eq!(failures(&proxy), 1.0);
    assert_eq!(proxy.client().get("/").status(), 503);
    replace(folder.path(), &json!([{"address": at(&one)}]).to_string());
    until_served_by(&proxy, &["one"]);
    let other = folder.path().join("other.json");
    fs::write(&other, json!([{"address": at(&two)}]).to_string()).unwrap();
    let group = "/v1/groups/app?wait=node";
    proxy
        .api()
        .patch(group, json!({"backends_file": other}))
        .expect(200);
    assert_eq!(proxy.client().get("/").text(), "two");
}

#[test]
fn plan_includes_discovered_backends() {
    let (one, two) = (Upstream::named("one"), Upstream::named("two"));
    let folder = tempfile::tempdir().unwrap();
    let dns = Dns::start();
    dns.hosts("two.test", 60, &["127.0.0.1"]);
    let record = Service {
        priority: 0,
        weight: 1,
        port: two.address().port(),
        target: "two.test",
    };
    dns.services("_http._tcp.test", 60, &[record]);
    fs::write(
        folder.path().join("app.json"),
        json!([{"id": "one", "address": at(&one)}]).to_string(),
    )
    .unwrap();
    let proxy = settings(folder.path())
        .group_with("policy", "\"rendezvous\"")
        .backend("srv = \"_http._tcp.test\"")
        .section(&dns.section())
        .start();
    let third = json!({"address": "127.0.0.1:9"});
    let plan = |file: &str| {
        let operations = json!([
            {"op": "put", "path": "groups/app/backends/third", "value": third},
            {"op": "patch", "path": "groups/app", "value": {"backends_file": file}},
        ]);
        let plan = json!({"operations": operations});
        proxy.api().post("/v1/plan", plan).expect(200)
    };
    let same = plan(folder.path().join("app.json").to_str().unwrap());
    assert_eq!(same["unknown_names"], json!([]), "{same}");
    let moved = same["groups"][0]["moved"].as_f64().unwrap();
    assert!((0.3..0.37).contains(&moved), "a third moves: {same}");
    let other = plan("/no/such/file");
    assert_eq!(other["unknown_names"], json!(["file /no/such/file"]));
    let moved = other["groups"][0]["moved"].as_f64().unwrap();
    assert!(
        (0.6..0.72).contains(&moved),
        "the unknown file loses a backend: {other}"
    );
}

#[test]
fn fifo_as_backends_file_does_not_block_changes() {
    let one = Upstream::named("one");
    let proxy = Settings::http_to(&[&one]).start();
    let fifo = proxy.directory().join("fifo");
    rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, 0o600.into()).unwrap();
    let api = proxy.api();
    api.put("/v1/groups/x", json!({"backends_file": fifo}))
        .expect(201);
    api.put("/v1/groups/y", json!({"backends": ["127.0.0.1:9"]}))
        .expect(201);
    assert!(proxy.stderr().contains("not a regular file"));
}
