//! Nodes of one cluster: their shared key and their cluster addresses.

use std::fmt::Write as _;
use std::net::SocketAddr;

use super::port::Port;
use super::{Proxy, Settings};

/// The shared settings of the nodes of one cluster.
pub struct Nodes {
    folder: tempfile::TempDir,
    ports: Vec<Port>,
}

impl Nodes {
    /// Reserves addresses for `count` nodes.
    pub fn new(count: usize) -> Nodes {
        Nodes::with_ports((0..count).map(|_| Port::fresh()).collect())
    }

    /// Reserves addresses for `count` nodes, each on a loopback address of its own.
    pub fn apart(count: u8) -> Nodes {
        let port = |node| Port::at(([127, 0, 0, 1 + node], 0).into()).expect("a free port");
        Nodes::with_ports((0..count).map(port).collect())
    }

    /// Returns the cluster address of a node.
    pub fn address(&self, node: usize) -> SocketAddr {
        self.ports[node].address()
    }

    fn with_ports(ports: Vec<Port>) -> Nodes {
        let folder = tempfile::Builder::new().prefix("weir-nodes-").tempdir();
        let folder = folder.unwrap();
        for (name, digits) in [("key", "5a"), ("other", "a5")] {
            std::fs::write(folder.path().join(name), digits.repeat(32)).unwrap();
        }
        Nodes { folder, ports }
    }

    /// Returns the `[cluster]` section of a node, with the first node as its seed.
    pub fn section(&self, node: usize) -> String {
        self.section_with(node, "key")
    }

    /// Returns the `[cluster]` section of a node that has the key of another cluster.
    pub fn strange_section(&self, node: usize) -> String {
        self.section_with(node, "other")
    }

    /// Returns the `[cluster]` section of a node without seeds.
    pub fn section_alone(&self, node: usize) -> String {
        let section = self.section(node);
        let lines = section.lines().filter(|line| !line.starts_with("seeds"));
        lines.collect::<Vec<_>>().join("\n")
    }

    fn section_with(&self, node: usize, key: &str) -> String {
        let mut section = format!("[cluster]\nnode = \"n{node}\"\n");
        let _ = writeln!(section, "bind = \"{}\"", self.ports[node].address());
        let _ = writeln!(section, "seeds = [\"{}\"]", self.ports[0].address());
        let _ = write!(section, "key_file = {:?}", self.folder.path().join(key));
        section
    }

    /// Starts a node with these settings and an admin interface of its own.
    pub fn start(&self, node: usize, settings: &Settings) -> Proxy {
        Nodes::beside(settings).section(&self.section(node)).start()
    }

    /// Returns the same configuration with an admin interface of its own, for a node on the same
    /// machine.
    pub fn beside(settings: &Settings) -> Settings {
        let mut beside = Settings {
            admin: Settings::new().admin,
            ..settings.clone()
        };
        for listener in &mut beside.listeners {
            let key = ("share_port".to_owned(), "true".to_owned());
            if !listener.keys.contains(&key) {
                listener.keys.push(key);
            }
        }
        beside
    }
}

impl Proxy {
    /// Returns how many other nodes have this status in this node's view.
    pub fn nodes(&self, standing: &str) -> u64 {
        let labels = [("standing", standing)];
        self.metrics().count("weir_cluster_nodes", &labels) as u64
    }
}
