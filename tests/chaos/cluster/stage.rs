//! Nodes, etcd and backends, each in its own place on the network.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard};

use weir_fixtures::certificates::Ca;
use weir_fixtures::certificates::rustls::ClientConfig;

use crate::backends;
use crate::clock::Clocks;
use crate::connection::HOST;
use crate::model::{self, BACKENDS, GROUPS, World};
use crate::network::{Network, Place};
use crate::node::{GOSSIP_PORT, HTTP_PORT, Node, TCP_PORT, TLS_PORT};
use crate::support::Etcd;

/// The number of etcd members.
const MEMBERS: u8 = 3;

/// Groups without traffic; writers change them to create epochs.
pub const COUNTERS: [&str; 2] = ["count-0", "count-1"];

/// The backend of tunnels. Its group never changes, so nothing may end them.
pub const RELAY_BACKEND: usize = 0;

/// The whole setup. Fields are dropped in order: processes before the network they use.
pub struct Stage {
    pub nodes: Vec<Node>,
    etcd: Mutex<Etcd>,
    pub backends: Vec<SocketAddr>,
    /// The settings of clients that trust the nodes.
    pub tls: ClientConfig,
    pub network: Network,
    _folder: tempfile::TempDir,
}

impl Stage {
    /// Starts this many nodes and waits until they serve requests.
    pub fn start(count: usize) -> Stage {
        Stage::start_with(count, |_| String::new())
    }

    /// Does the same with further configuration. `more` gets the address for its backends.
    pub fn start_with(count: usize, more: impl FnOnce(IpAddr) -> String) -> Stage {
        let folder = tempfile::Builder::new().prefix("weir-chaos-").tempdir();
        let folder = folder.unwrap();
        let key = folder.path().join("key");
        std::fs::write(&key, "5a".repeat(32)).unwrap();
        let ca = Ca::new();
        let issued = ca.issue(&[HOST]);
        let certificate = folder.path().join("certificate.pem");
        std::fs::write(&certificate, issued.certificate + &issued.key).unwrap();
        let clocks = Clocks::build(folder.path());
        let mut network = Network::new();
        let own = network.own_address();
        let backend = |backend: usize| backends::start(own, model::name(backend), |_| {});
        let more = more(own);
        let backends: Vec<SocketAddr> = (0..BACKENDS).map(backend).collect();
        let member =
            |network: &mut Network, number| network.place(&format!("e{number}"), 31 + number);
        let members = (0..MEMBERS).map(|number| member(&mut network, number));
        let members: Vec<_> = members.map(|place| (place.space, place.address)).collect();
        let places = (0..count as u8).map(|node| network.place(&format!("n{node}"), 11 + node));
        let places: Vec<Place> = places.collect();
        let etcd = Etcd::start_in(&members);
        let seeds = places
            .iter()
            .map(|place| format!("{}:{GOSSIP_PORT}", place.address));
        let seeds: Vec<String> = seeds.collect();
        let of_all = format!(
            "seeds = {seeds:?}\nkey_file = {key:?}\n[[certificate]]\ncert_file = {certificate:?}\n"
        );
        let nodes = places.into_iter().enumerate().map(|(number, place)| {
            let folder = folder.path().join(&place.name);
            let clock = clocks.clock(folder.with_extension("clock"));
            let toml = configuration(number, &place, &of_all, &etcd, &backends) + &more;
            let toml = toml.replace("DIRECTORY", &folder.to_string_lossy());
            Node::new(place, clock, folder, &toml)
        });
        let stage = Stage {
            nodes: nodes.collect(),
            etcd: Mutex::new(etcd),
            backends,
            tls: ca.clients(),
            network,
            _folder: folder,
        };
        for node in &stage.nodes {
            node.start();
        }
        stage
    }

    /// Returns the etcd cluster.
    pub fn etcd(&self) -> MutexGuard<'_, Etcd> {
        self.etcd.lock().unwrap()
    }

    /// Returns the network name of an etcd member.
    pub fn member(number: usize) -> String {
        format!("e{number}")
    }
}

fn configuration(
    number: usize,
    place: &Place,
    of_all: &str,
    etcd: &Etcd,
    backends: &[SocketAddr],
) -> String {
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    let address = place.address;
    let mut out = format!(
        "workers = [{}]\n[admin]\nunix = \"DIRECTORY/admin.sock\"\n{}\n\
         [upgrade]\nsocket = \"DIRECTORY/upgrade.sock\"\n[shutdown]\ndrain_timeout = \"10s\"\n\
         [cluster]\nnode = {:?}\nbind = \"{address}:{GOSSIP_PORT}\"\n{of_all}\
         [[listener]]\nname = \"web\"\nprotocol = \"http\"\naddress = \"0.0.0.0:{HTTP_PORT}\"\n\
         decision_headers = true\n\
         [[listener]]\nname = \"secure\"\naddress = \"0.0.0.0:{TLS_PORT}\"\n\
         decision_headers = true\ntls = {{}}\nhttp3 = {{}}\n\
         [[listener]]\nname = \"relay\"\nprotocol = \"tcp\"\naddress = \"0.0.0.0:{TCP_PORT}\"\n\
         group = \"relay\"\n\
         [[site]]\nlisteners = [\"web\", \"secure\"]\nshard = \"by-tenant\"\n\
         [[site.route]]\npath = \"/ws\"\ngroup = \"relay\"\n\
         [[group]]\nname = \"relay\"\nbackends = [\"{}\"]\n",
        number % workers,
        etcd.section(),
        place.name,
        backends[RELAY_BACKEND],
    );
    let map = World::first().map().to_string();
    let map = map
        .replace("\"key\":", "key=")
        .replace("\"group\":", "group=");
    let _ = writeln!(
        out,
        "[[shard]]\nname = \"by-tenant\"\nkey = {{ header = \"x-tenant\" }}\nmap = {map}"
    );
    for (number, group) in GROUPS.iter().enumerate() {
        let _ = writeln!(out, "[[group]]\nname = {group:?}");
        for (backend, address) in backends.iter().enumerate().skip(3 * number).take(3) {
            let (id, labels) = (model::name(backend), model::labels(backend));
            let _ = writeln!(
                out,
                "[[group.backend]]\nid = {id:?}\naddress = \"{address}\"\nlabels = {labels:?}"
            );
        }
    }
    for counter in COUNTERS {
        let _ = writeln!(
            out,
            "[[group]]\nname = {counter:?}\n[[group.backend]]\nid = \"x\"\n\
             address = \"127.0.0.1:9\"\nrequests_max = 1"
        );
    }
    out
}
