//! A node starts from the stores of releases, serves the same configuration, and can change it.

use std::fs;
use std::path::Path;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustix::process::Signal;
use serde_json::{Map, Value, json};
use weir_fixtures::recorded::{Recording, changed_values};

use crate::support::{Etcd, Nodes, PATIENCE, Proxy, Settings, closed_port, eventually};

/// Objects of each kind, and a secret. No request reaches these backends.
const OBJECTS: &str = r#"
[[site]]
name = "shop"
hosts = ["shop.example.org"]
shard = "tenants"
[[site.route]]
name = "hello"
path = "/hello"
return = { status = 200, body = "hello" }
[[shard]]
name = "tenants"
key = { header = "x-tenant" }
map = [{ key = "acme", group = "app" }, { key = "initech", group = "blue" }]
default = "app"
[[group]]
name = "blue"
check = false
sticky = { cookie = "blue", secret = "a secret that the store encrypts" }
backend = [{ id = "b1", address = "192.0.2.1:80" }, { id = "b2", address = "192.0.2.2:80" }]
"#;

fn settings() -> Settings {
    Settings::http_to(&[]).backend("id = \"a1\"\naddress = \"192.0.2.3:80\"")
}

/// Fills the store of a new node with every kind of record.
fn fill(nodes: &Nodes, settings: Settings, is_shared: bool) -> Proxy {
    let node = nodes.start(0, &settings.section(OBJECTS));
    let api = node.api();
    let on_trial = api.patch("/v1/sites/web?trial=10m", json!({"compression": true}));
    on_trial.expect(200);
    api.post("/v1/trial/accept", json!({})).expect(200);
    if is_shared {
        // This writes a base.
        node.ctl().run("store restore");
        eventually("the node serves the restored store", || {
            node.status()["epoch"]["revision"].as_u64() > Some(1000)
        });
    }
    let drain = api.post("/v1/groups/blue/backends/b2/drain", json!({}));
    drain.expect(200);
    // In etcd, a change of this size is stored in parts.
    let page = json!({"path": "/page", "return": {"status": 200, "body": "page ".repeat(1000)}});
    api.put("/v1/sites/shop/routes/page", page).epoch();
    let moved = json!({"group": "blue", "handover": "1s"});
    api.put("/v1/shards/tenants/map/acme?wait=node", moved)
        .epoch();
    eventually("responses no longer depend on the time", || {
        api.get("/v1/shards/tenants/handover").expect(200)["open"] == false
    });
    node
}

/// Returns the configuration of a node with its secrets, and what identifies it to other nodes.
fn served(node: &Proxy) -> Value {
    let export = node.ctl().weir(&["export", "--with-secrets"]);
    assert_eq!(export.code, 0, "{export:?}");
    let mut config: Map<String, Value> = toml::from_str(&export.out).unwrap();
    config.retain(|key, _| !weir_document::PROCESS_KEYS.contains(&key.as_str()));
    let epoch = &node.status()["epoch"];
    let mut served =
        json!({"revision": epoch["revision"], "hash": epoch["hash"], "config": config});
    // An export leaves out a handover that has ended, but its record must still be read.
    let rule = node.api().get("/v1/shards/tenants").expect(200);
    served["config"]["shard"][0]["handover"] = rule["value"]["handover"].clone();
    served
}

/// Stops a node, and records the file of its store.
fn record_file(mut node: Proxy, recording: &Recording, name: &str) {
    node.signal(Signal::TERM);
    assert!(node.wait_for_exit(PATIENCE).success());
    fs::copy(node.directory().join(name), recording.path(name)).unwrap();
}

/// Starts a node of the recorded cluster, with a copy of a recorded file.
fn start(settings: &Settings, file: Option<&Path>) -> Proxy {
    let nodes = Nodes::new(2);
    let settings = settings.clone().section(&nodes.section_alone(1));
    let address = settings.listeners[0].port.address();
    Proxy::started_as(&settings, &|directory| {
        if let Some(file) = file {
            fs::copy(file, directory.join(file.file_name().unwrap())).unwrap();
        }
        // The recorded port may be in use.
        let listen = format!("listen = [{{ listener = \"web\", address = \"{address}\" }}]\n");
        let path = directory.join("weir.toml");
        fs::write(&path, listen + &settings.toml(directory)).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_weir"));
        command.args(["run", "-c"]).arg(path);
        command
    })
}

/// Starts a node from the embedded store of a release.
fn start_from(recording: &Recording) -> Proxy {
    start(
        &settings().with_store(),
        Some(&recording.path("store.redb")),
    )
}

#[track_caller]
fn assert_serves(node: &Proxy, recording: &Recording, name: &str) {
    let changed = changed_values("", &recording.read_json(name), &served(node));
    recording.assert_none(name, changed);
}

fn record_embedded(recording: &Recording) {
    let node = fill(&Nodes::new(1), settings().with_store(), false);
    recording.write_json("store-served.json", &served(&node));
    record_file(node, recording, "store.redb");
}

fn record_etcd(recording: &Recording) {
    let etcd = Etcd::start(1);
    let node = fill(&Nodes::new(1), settings().section(&etcd.section()), true);
    eventually("the node has reported its version", || {
        !etcd.keys(0, "/weir/version/").is_empty()
    });
    let dump = etcd.ctl(0, &["get", "--prefix", "/weir/", "--write-out=json"]);
    let dump: Value = serde_json::from_str(&dump).unwrap();
    let text = |encoded: &Value| {
        let bytes = STANDARD.decode(encoded.as_str().unwrap_or_default());
        String::from_utf8(bytes.unwrap()).unwrap()
    };
    let keys = dump["kvs"].as_array().unwrap().iter().map(|kv| {
        let value = json!({"value": text(&kv["value"]), "is_leased": !kv["lease"].is_null()});
        (text(&kv["key"]), value)
    });
    recording.write_json("etcd.json", &Value::Object(keys.collect()));
    recording.write_json("etcd-served.json", &served(&node));
    record_file(node, recording, "copy.redb");
}

#[test]
#[ignore = "needs etcd"]
fn recorded_content_of_etcd_and_its_copy_are_served() {
    if let Some(recording) = Recording::requested() {
        record_etcd(&recording);
    }
    for recording in Recording::all() {
        let etcd = Etcd::start(1);
        let granted = etcd.ctl(0, &["lease", "grant", "600"]);
        let lease = format!("--lease={}", granted.split(' ').nth(1).unwrap());
        for (key, stored) in recording.read_json("etcd.json").as_object().unwrap() {
            let mut words = vec!["put", key, stored["value"].as_str().unwrap()];
            words.extend((stored["is_leased"] == true).then_some(&*lease));
            eventually("etcd has the key", || etcd.ctl(0, &words).trim() == "OK");
        }
        let node = start(&settings().section(&etcd.section()), None);
        assert_serves(&node, &recording, "etcd-served.json");
        eventually("the recorded node is known", || node.nodes("unheard") == 1);
        let api = node.api();
        api.patch("/v1/groups/app", json!({"retries": 5})).epoch();

        let closed = closed_port();
        let away = format!("http://{}", closed.address());
        let section = format!("[store]\npath = \"DIRECTORY/copy.redb\"\netcd = [{away:?}]");
        let copy = recording.path("copy.redb");
        let node = start(&settings().section(&section), Some(&copy));
        assert_serves(&node, &recording, "etcd-served.json");
    }
}

/// The responses of the API are recorded from a node that starts with this store.
#[test]
fn recorded_embedded_store_is_served_with_the_same_api() {
    if let Some(recording) = Recording::requested() {
        record_embedded(&recording);
        super::api::record(&start_from(&recording), &recording);
    }
    for recording in Recording::all() {
        let node = start_from(&recording);
        assert_serves(&node, &recording, "store-served.json");
        super::api::compare(&node, &recording);
    }
}
