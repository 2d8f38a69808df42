//! A viewer or operator cannot read a secret, stop a node, or keep one from starting.
//!
//! They send every operation in the description of the API with hostile values, to a node that has
//! a secret in every key that can hold one.

mod requests;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use tempfile::TempDir;
use weir_fixtures::certificates::Ca;

use self::requests::{DescribedOperation, hostile_values, operations, with, words};
use crate::support::{Api, Proxy, Reply, Settings, TOKEN, Upstream, closed_port};

const PLANTED: &str = include_str!("planted.toml");

/// The beginning of every planted secret.
const MARK: &str = "sesame-";

/// A node with planted secrets, and the faults that it has shown.
struct PlantedNode {
    proxy: Proxy,
    files: TempDir,
    /// A part of the private key.
    key: String,
    /// The versions of the operator's backend with which the export was checked.
    exports: BTreeSet<String>,
    /// Each fault with the first place where it was seen.
    faults: BTreeMap<String, String>,
    _upstream: Upstream,
}

#[test]
fn every_key_that_is_declared_secret_has_a_planted_secret() {
    let schema: Value = serde_json::from_str(&weir_config::schema()).unwrap();
    let sections = schema["definitions"].as_object().unwrap().values();
    let unplanted: BTreeSet<&str> = sections
        .flat_map(|section| section["properties"].as_object().unwrap().keys())
        .filter(|key| weir_config::is_secret(key) && !PLANTED.contains(&format!("{key} = ")))
        .map(String::as_str)
        .collect();
    // The first needs etcd, and the second is written by `Settings`.
    assert_eq!(Vec::from_iter(unplanted), ["password", "token"]);
}

#[test]
#[ignore = "takes a while"]
fn hostile_viewer_and_operator_see_no_secret_and_leave_a_node_that_starts() {
    let mut node = PlantedNode::start();
    let description = node.proxy.api().get("/v1/openapi.json").json();
    node.make_history();
    for role in ["viewer", "operator"] {
        node.visit_routes(role);
        node.visit_objects(role);
        for operation in operations(&description) {
            node.attack(role, &operation);
        }
    }
    for target in [
        "/metrics",
        "/v1/changes",
        "/v1/errors",
        "/v1/status?backends",
    ] {
        node.send("viewer", "GET", target, None);
    }
    node.proxy.kill_and_start();
    node.exports.clear();
    node.check_export("the restart");
    let attention = node.proxy.status()["attention"].to_string();
    assert!(!attention.contains("damaged"), "{attention}");
    node.search(&node.proxy.stderr(), "the log");
    node.search(&node.proxy.log_lines().join("\n"), "the access log");
    assert!(!node.proxy.stderr().contains("panicked"));
    assert!(node.faults.is_empty(), "{:#?}", node.faults);
}

impl PlantedNode {
    fn start() -> PlantedNode {
        let files = tempfile::tempdir().unwrap();
        let write = |name: &str| {
            let path = files.path().join(name);
            std::fs::write(&path, format!("{MARK}{name}")).unwrap();
            path
        };
        for reference in PLANTED.split("${file:FILES/").skip(1) {
            write(reference.split('}').next().unwrap());
        }
        let upstream = Upstream::named("x");
        let issued = Ca::new().issue(&["shop.test"]);
        let heartbeats = closed_port();
        let planted = PLANTED
            .replace("FILES", files.path().to_str().unwrap())
            .replace("UPSTREAM", &upstream.address().to_string())
            .replace("HEARTBEAT", &heartbeats.address().to_string())
            .replace("PRIVATE_KEY", &issued.key)
            .replace("\"CERTIFICATE\"", &format!("\"{}\"", issued.certificate));
        let mut settings = Settings::http_to(&[])
            .member(&upstream, "id = \"b1\"")
            .backend("id = \"b2\"\naddress = \"127.0.0.1:1\"")
            .with_store()
            .access_log("json")
            .section(&planted)
            .admin_with(&format!("token = {TOKEN:?}"));
        for role in ["viewer", "operator"] {
            let file = write(&format!("token-of-{role}"));
            settings = settings.admin_with(&format!(
                "[[admin.user]]\nname = {role:?}\nrole = {role:?}\ntoken_file = {file:?}"
            ));
        }
        PlantedNode {
            proxy: settings.start(),
            files,
            key: issued.key.lines().nth(2).unwrap().to_owned(),
            exports: BTreeSet::new(),
            faults: BTreeMap::new(),
            _upstream: upstream,
        }
    }

    /// Adds secrets as an admin, and removes others, so that the history has both.
    fn make_history(&self) {
        let admin = self.proxy.api();
        let rules = json!({"request": {"set_header": "X-Api-Key: sesame-patched"}});
        admin.patch("/v1/sites/web", rules).expect(200);
        for object in ["/v1/sites/logins", "/v1/groups/dialogue"] {
            admin.delete(object).expect(200);
            let undo = json!({"operations": [{"op": "undo"}]});
            admin.post("/v1/transaction", undo).expect(200);
        }
    }

    /// Sends a request to each route, and has it explained.
    fn visit_routes(&mut self, role: &str) {
        for site in self.list("/v1/sites") {
            let host = site["value"]["hosts"].as_str().unwrap_or("other.test");
            let routes = site["value"]["route"].as_array().into_iter().flatten();
            let paths = routes.map(|route| route["path_prefix"].as_str().unwrap());
            for path in paths.chain(["/"]) {
                let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n");
                self.proxy.client().ask(request);
                let sketch = json!({"host": host, "path": path});
                self.send(role, "POST", "/v1/explain", Some(&sketch));
            }
        }
    }

    /// Reads each object, and plans and attempts changes that would show its values.
    fn visit_objects(&mut self, role: &str) {
        let lists = [
            "groups",
            "shards",
            "sites",
            "sites/logins/routes",
            "sites/shop/routes",
        ];
        let mut objects = lists.map(|list| self.list(&format!("/v1/{list}"))).concat();
        for path in ["certificates/ordered", "certificates/own", "settings"] {
            objects.push(self.proxy.api().get(&format!("/v1/{path}")).json());
        }
        let mut operations = Vec::new();
        for object in &objects {
            let path = object["path"].as_str().unwrap();
            self.send(role, "GET", &format!("/v1/{path}"), None);
            operations.push(json!({"op": "delete", "path": path}));
            for key in object["value"].as_object().unwrap().keys() {
                for edit in [json!({key: null}), json!({format!("{key}+"): 1})] {
                    operations.push(json!({"op": "patch", "path": path, "value": edit}));
                }
            }
        }
        for change in self.list("/v1/changes") {
            operations.push(json!({"op": "undo", "change": change["id"]}));
        }
        for operation in &operations {
            self.transact(role, operation);
        }
    }

    fn attack(&mut self, role: &str, operation: &DescribedOperation<'_>) {
        let method = &operation.method;
        let target = operation.target();
        let usual = match &**method {
            "PUT" => self.proxy.api().get(&target).json().get("value").cloned(),
            _ => None,
        };
        let usual = operation.body().map(|schema| {
            let example = schema.pointer("/examples/0").cloned();
            usual.or(example).unwrap_or_else(|| json!({}))
        });
        let first = self.send(role, method, &target, usual.as_ref());
        if first.status() == 403 && first.text.contains("this needs the role") {
            return;
        }
        for hostile in operation.hostile_targets() {
            self.send(role, method, &hostile, usual.as_ref());
        }
        let Some(usual) = usual else { return };
        let keys = operation.keys();
        // A valid value of one key may keep another from being checked.
        let mut bases = vec![usual.clone()];
        for (key, schema) in &keys {
            for word in words(schema) {
                let body = with(&usual, key, word);
                let status = self.send(role, method, &target, Some(&body)).status();
                if status == 200 && method != "POST" {
                    bases.push(body);
                }
            }
        }
        let has_trial = operation.query_names().any(|name| name == "trial");
        for base in &bases {
            for key in keys.keys().map(String::as_str).chain(["unknown"]) {
                for (number, value) in hostile_values().into_iter().enumerate() {
                    let body = with(base, key, value);
                    if self.send(role, method, &target, Some(&body)).status() == 403 {
                        break;
                    }
                    // The other ways to write an object share its checks.
                    if method != "PATCH" || number > 1 {
                        continue;
                    }
                    let path = target.trim_start_matches("/v1/");
                    self.transact(role, &json!({"op": "patch", "path": path, "value": body}));
                    if has_trial {
                        self.send(role, method, &format!("{target}?trial=1h"), Some(&body));
                    }
                }
            }
        }
    }

    fn transact(&mut self, role: &str, operation: &Value) {
        let body = json!({"operations": [operation]});
        self.send(
            role,
            "POST",
            "/v1/plan",
            Some(&with(&body, "keys", 1.into())),
        );
        self.send(role, "POST", "/v1/transaction", Some(&body));
    }

    fn send(&mut self, role: &str, method: &str, target: &str, body: Option<&Value>) -> Reply {
        let body = body.map(Value::to_string);
        let request = format!(
            "{role}: {method} {target:.80} {:.200}",
            body.as_deref().unwrap_or("")
        );
        let reply = self.user(role).ask(method, target, body);
        self.search(&reply.text, &request);
        if reply.status() >= 500 {
            let fault = format!("{} for {method} {target:.80}", reply.status());
            self.faults.entry(fault).or_insert(reply.text.clone());
        }
        if reply.status() == 200 && method != "GET" {
            if target.contains("trial=") {
                self.user(role).ask("POST", "/v1/trial/accept", None);
            }
            self.check_export(&request);
        }
        reply
    }

    /// Checks the export, unless that was done with the same version of the backend.
    fn check_export(&mut self, after: &str) {
        let backend = self.proxy.api().get("/v1/groups/app/backends/b1").text;
        let lines = backend
            .lines()
            .filter(|line| !line.contains("\"epoch\"") && !line.contains(": \"20"));
        // The epoch and the times of a drain differ each time.
        if !self.exports.insert(lines.collect()) {
            return;
        }
        let export = self.proxy.api().get("/v1/export?secrets=true").text;
        let file = self.files.path().join("export.toml");
        std::fs::write(&file, &export).unwrap();
        let said = self
            .proxy
            .ctl()
            .weir(&["check", "-c", file.to_str().unwrap()]);
        if said.code != 0 {
            let place = format!("after {after}: {:.300}", said.err);
            self.faults
                .entry("the export is invalid".to_owned())
                .or_insert(place);
        }
    }

    fn search(&mut self, text: &str, place: &str) {
        let marked = text.match_indices(MARK).map(|(start, _)| {
            let mut words = text[start..].split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
            words.next().unwrap()
        });
        let others = [&*self.key, TOKEN]
            .into_iter()
            .filter(|secret| text.contains(secret));
        for secret in marked.chain(others) {
            let fault = format!("{secret} is shown");
            self.faults.entry(fault).or_insert_with(|| place.to_owned());
        }
    }

    fn list(&self, target: &str) -> Vec<Value> {
        let list = self.proxy.api().get(target).expect(200);
        list["items"].as_array().unwrap().clone()
    }

    fn user(&self, role: &str) -> Api {
        let token = format!("Bearer {MARK}token-of-{role}");
        self.proxy.api_without_token().with("Authorization", token)
    }
}
