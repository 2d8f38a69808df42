//! What an operator does to an installation. Steps end by verifying all clients at all nodes.

use std::fs;

use serde_json::json;

use super::clients::{Clients, Entrance, HOST};
use crate::support::port::Port;
use crate::support::settings::Backend;
use crate::support::{
    Dns, Etcd, Nodes, PATIENCE, Proxy, Settings, Upstream, closed_port, eventually,
};
use crate::tls::acme::{Pebble, served_at};

/// The names of the backends. Each is also the only one of a group with its name.
const CELLS: [&str; 4] = ["a", "b", "c", "d"];

/// How a node gets new settings for its process.
#[derive(Clone, Copy, PartialEq)]
pub enum Switch {
    Upgrade,
    Restart,
}

pub struct Installation {
    first: Proxy,
    second: Option<(Proxy, [Port; 2])>,
    /// The file of the first node.
    settings: Settings,
    clients: Clients,
    /// The account at the CA.
    account: String,
    nodes: Nodes,
    etcd: Etcd,
    ca: Pebble,
    _dns: Dns,
    _backends: [Upstream; 4],
    _closed: Port,
}

impl Installation {
    /// Starts a node without a store, and waits for its certificate.
    pub fn start() -> Installation {
        let backends = CELLS.map(Upstream::named);
        let closed = closed_port();
        let dns = Dns::start();
        dns.hosts("backend.test", 60, &["127.0.0.1"]);
        let settings = settings(&backends, &closed).section(&dns.section());
        let ca = Pebble::start(&settings);
        let settings = settings.section(&ca.section());
        let first = settings.start();
        let tls = ca.clients();
        eventually("the certificate is served and saved", || {
            let saved = fs::read_to_string(first.directory().join("acme.json"));
            saved.is_ok_and(|text| text.contains("BEGIN CERT"))
                && served_at(entrance(&first).https, &tls, HOST).is_some()
        });
        let mut clients = Clients::arrive(entrance(&first), tls);
        clients.expect("mapped", "listed", "b");
        clients.expect("mapped", "unlisted", "a");
        clients.expect("named", "any", "c");
        Installation {
            account: account(&first),
            first,
            second: None,
            settings,
            clients,
            nodes: Nodes::new(2),
            etcd: Etcd::start(1),
            ca,
            _dns: dns,
            _backends: backends,
            _closed: closed,
        }
    }

    /// Sticky clients stay with the backend that drains, and new ones get the only other one.
    pub fn take_out_backends(&mut self) {
        self.command("backend drain cookie a");
        self.command("backend maint pair a");
        for key in ["first", "second"] {
            self.clients.expect("cookie", key, "b");
            self.clients.expect("pair", key, "b");
        }
        self.verify("a drain");
    }

    pub fn move_keys(&mut self) {
        // Rebalancing writes such entries.
        let moved = json!([{"key": "hot", "group": "c", "at": "2026-01-31T12:00:00Z"}]);
        let patch = json!({"hash": {"moved": moved}});
        self.first
            .api()
            .patch("/v1/shards/hashed", patch)
            .expect(200);
        self.clients.expect("hashed", "hot", "c");
        self.move_key("hashed", "pinned", "d");
        self.move_key("mapped", "moved", "c");
        self.command("shard map set mapped early closed --handover 30m");
        self.clients.expect("mapped", "early", "a");
        self.verify("moving keys");
    }

    pub fn change_by_command(&mut self, name: &str) {
        self.command(&format!("route add web {name} path=/{name} group=d"));
        self.clients.expect(name, "any", "d");
        self.move_key("mapped", name, "d");
        self.verify("a change by command");
    }

    pub fn reload(&mut self) {
        self.settings = self.settings.clone().drain_timeout("29s");
        self.first.reload(self.settings.clone());
        self.verify("a reload");
    }

    pub fn upgrade(&mut self) {
        self.switch(Switch::Upgrade);
        self.verify("an upgrade");
    }

    pub fn add_local_store(&mut self, switch: Switch) {
        self.settings.store = true;
        if switch == Switch::Restart {
            self.first.rewrite(self.settings.clone());
            self.first.kill_and_launch(|| {});
            assert_eq!(self.first.wait_for_exit(PATIENCE).code(), Some(1));
            assert!(self.first.stderr().contains("write hash_seed = 0"));
            self.settings.hash_seed = Some(0);
        }
        self.switch(switch);
        self.verify("adding a local store");
    }

    pub fn move_to_etcd(&mut self, switch: Switch) {
        let epoch = self.first.api().get("/v1/settings").epoch();
        let store = self.store_in_etcd();
        self.settings.store = false;
        self.settings
            .sections
            .extend([store, self.nodes.section(0)]);
        self.switch(switch);
        self.verify("moving to etcd");
        assert_eq!(self.first.api().get("/v1/settings").epoch(), epoch);
        let stored = self.etcd.ctl(0, &["get", "--prefix", "/"]);
        assert!(stored.contains("BEGIN CERT") && !stored.contains("PRIVATE KEY"));
    }

    /// Adds a node whose file has only the settings of its process.
    pub fn add_second_node(&mut self) {
        let ports = [Port::fresh(), Port::fresh()];
        let mut settings = Settings::new().section(&self.store_in_etcd());
        for (listener, port) in ["web", "secure"].into_iter().zip(&ports) {
            let address = port.address();
            let listen = format!("[[listen]]\nlistener = '{listener}'\naddress = '{address}'");
            settings.sections.push(listen);
        }
        self.second = Some((self.nodes.start(1, &settings), ports));
        self.verify("adding a second node");
    }

    /// Neither a handover nor its abort may affect keys that are moved meanwhile.
    pub fn abort_a_handover(&mut self) {
        self.command("shard map set mapped handed closed --handover 30m");
        self.clients.expect("mapped", "handed", "a");
        self.command("shard map set mapped waiting closed");
        self.clients.expect("mapped", "waiting", "unavailable");
        self.move_key("mapped", "moved", "b");
        self.move_key("mapped", "new", "c");
        self.verify("a handover");
        self.command("shard abort mapped");
        self.verify("an abort");
    }

    pub fn apply_file(&self) {
        let file = self.first.directory().join("weir.toml");
        self.command(&format!("apply {} --yes", file.display()));
        self.verify("applying the file");
    }

    /// Makes the export larger than an ordinary request to the API may be.
    pub fn add_large_maps(&mut self) {
        let keys: Vec<String> = (0..2200).map(|number| format!("{number:01000}")).collect();
        for name in ["large", "vast"] {
            let rule = json!({
                "key": {"header": "x-key"},
                "key_bytes_max": 1000,
                "map": [{"key": keys, "group": "d"}],
            });
            self.first
                .api()
                .put(&format!("/v1/shards/{name}"), rule)
                .expect(201);
            self.command(&format!("route add web {name} path=/{name} shard={name}"));
            self.clients.expect(name, &keys[7], "d");
        }
    }

    /// Uses an export to undo changes, and then to start again after all stores were lost.
    pub fn restore_from_export(&mut self) {
        let directory = self.first.directory().to_owned();
        let saved = directory.join("saved.toml");
        fs::write(&saved, export(&self.first)).unwrap();
        self.command("shard map set mapped moved d");
        self.command("shard map set mapped unlisted d");
        self.command("backend ready pair a");
        self.command(&format!("apply {} --prune --yes", saved.display()));
        self.verify("applying the export");

        self.second = None;
        self.first.kill_and_launch(|| {
            self.etcd.ctl(0, &["del", "--prefix", "/"]);
            fs::remove_file(directory.join("store.redb")).unwrap();
            fs::remove_file(directory.join("acme.json")).unwrap();
            fs::rename(saved, directory.join("weir.toml")).unwrap();
        });
        self.first.wait_until_ready();
        self.verify("starting from the export");
    }

    /// Returns a section with the path of the local store, and with time for the large maps.
    fn store_in_etcd(&self) -> String {
        let etcd = self.etcd.endpoints();
        format!("[store]\npath = 'DIRECTORY/store.redb'\netcd = {etcd}\ntimeout = '10s'")
    }

    fn switch(&mut self, switch: Switch) {
        self.first.rewrite(self.settings.clone());
        match switch {
            Switch::Upgrade => assert!(self.first.take_over().wait().unwrap().success()),
            Switch::Restart => self.first.kill_and_start(),
        }
    }

    fn move_key(&mut self, rule: &str, key: &str, group: &str) {
        self.command(&format!("shard map set {rule} {key} {group}"));
        self.clients.expect(rule, key, group);
    }

    fn command(&self, command: &str) {
        let scope = if self.second.is_some() {
            "cluster"
        } else {
            "node"
        };
        let line = format!("ctl {command} --wait={scope}");
        let output = self.first.ctl().weir(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(output.code, 0, "{line}: {}", output.err);
    }

    fn verify(&self, step: &str) {
        self.clients.verify(entrance(&self.first), step);
        if let Some((_, [http, https])) = &self.second {
            let second = Entrance {
                http: http.address(),
                https: https.address(),
            };
            self.clients
                .verify(second, &format!("{step}, at the second node"));
        }
        assert_eq!(account(&self.first), self.account, "after {step}");
        assert_eq!(self.ca.issued(), 1, "after {step}");
    }
}

/// Returns a file with a path for each way to choose a backend.
fn settings(backends: &[Upstream; 4], closed: &Port) -> Settings {
    let mut settings = Settings::new().listener("web", "http");
    for (name, function) in [
        (
            "hashed",
            "hash.groups = [{ group = 'a' }, { group = 'b' }, { group = 'c' }]",
        ),
        ("modulo", "modulo = ['a', 'b', 'c']"),
        (
            "mapped",
            "map = [{ key = 'listed', group = 'b' }]\ndefault = 'a'",
        ),
    ] {
        settings = settings
            .route(&format!(
                "name = '{name}'\npath = '/{name}'\nshard = '{name}'"
            ))
            .shard(&format!(
                "name = '{name}'\nkey.header = 'x-key'\n{function}"
            ));
    }
    for name in ["maglev", "source", "cookie", "pair", "named"] {
        settings = settings.route(&format!(
            "name = '{name}'\npath = '/{name}'\ngroup = '{name}'"
        ));
    }
    for (name, backend) in CELLS.into_iter().zip(backends) {
        settings = settings.group(name, &[backend]);
    }
    let [a, b, c, d] = backends;
    let all: [&dyn Backend; 4] = [a, b, c, d];
    settings
        .group("maglev", &all)
        .group_with("policy", "'maglev'")
        .group_with("hash_on", "{ header = 'x-key' }")
        .group("source", &all)
        .group_with("sticky", "{ source = true }")
        .group("cookie", &[])
        .group_with("sticky", "{ cookie = 'weir', secret = '0123456789abcdef' }")
        .member(a, "id = 'a'")
        .member(b, "id = 'b'")
        .group("pair", &[])
        .member(a, "id = 'a'")
        .member(b, "id = 'b'")
        .group("named", &[])
        .named(&format!("backend.test:{}", c.address().port()))
        .group("closed", &[closed])
        .without_queue()
        .listener("secure", "http")
        .to("a")
        .with("tls", "{}")
        .section(&format!("[[certificate]]\nnames = '{HOST}'"))
        .section("[upgrade]\nsocket = 'DIRECTORY/upgrade.sock'")
}

fn entrance(node: &Proxy) -> Entrance {
    Entrance {
        http: node.address_of("web"),
        https: node.address_of("secure"),
    }
}

fn export(node: &Proxy) -> String {
    let output = node.ctl().weir(&["export", "--with-secrets"]);
    assert_eq!(output.code, 0, "{}", output.err);
    output.out
}

fn account(node: &Proxy) -> String {
    let export = export(node);
    let line = export.lines().find(|line| line.starts_with("account = "));
    line.expect("an account at the CA").to_owned()
}
