//! A configuration builder: tests describe listeners and groups, and it writes the TOML that weir
//! reads.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;

use super::port::{FullBacklog, Port};
use super::upstream::Upstream;

/// The token of the admin address, unless `admin_lines` sets it.
pub const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// A configuration.
#[derive(Clone)]
pub struct Settings {
    /// The address of the admin API.
    pub admin: Port,
    /// Further lines of `[admin]`; `DIRECTORY` is the directory of the proxy.
    pub admin_lines: Vec<String>,
    /// Whether there is a persistent store.
    pub store: bool,
    /// A new store needs a seed if a shard rule hashes its keys.
    pub hash_seed: Option<u64>,
    /// `workers` as TOML; one worker by default.
    pub workers: String,
    /// Format of the access log, if enabled.
    pub access_log: Option<&'static str>,
    /// Further sections, before the listeners; `DIRECTORY` is the directory of the proxy.
    pub sections: Vec<String>,
    /// `drain_timeout` as written in the file.
    pub drain_timeout: String,
    /// `drain_idle_timeout` as written in the file.
    pub drain_idle_timeout: String,
    /// The listeners.
    pub listeners: Vec<Listener>,
    /// Bodies of `[[shard]]`.
    pub shards: Vec<String>,
    /// The groups.
    pub groups: Vec<Group>,
}

/// A `[[listener]]`.
#[derive(Clone)]
pub struct Listener {
    /// Name.
    pub name: String,
    /// Address.
    pub port: Port,
    /// `http` or `tcp`.
    pub protocol: &'static str,
    /// Default group.
    pub group: Option<String>,
    /// Other keys and their values as TOML.
    pub keys: Vec<(String, String)>,
    /// Keys of `[listener.timeouts]` and their values as TOML.
    pub timeouts: Vec<(String, String)>,
    /// Keys of `[listener.limits]` and their values as TOML.
    pub limits: Vec<(String, String)>,
    /// Bodies of `[[site.route]]`.
    pub routes: Vec<String>,
}

/// A `[[group]]`.
#[derive(Clone)]
pub struct Group {
    /// Name.
    pub name: String,
    /// Backends given by address.
    pub backends: Vec<SocketAddr>,
    /// Backends given by host name and port.
    pub names: Vec<String>,
    /// Other keys and their values as TOML.
    pub keys: Vec<(String, String)>,
    /// Keys of `[group.timeouts]` and their values as TOML.
    pub timeouts: Vec<(String, String)>,
    /// Bodies of `[[group.backend]]`.
    pub members: Vec<String>,
}

/// A backend with an address that a proxy can connect to.
pub trait Backend {
    /// The address.
    fn backend_address(&self) -> SocketAddr;
}

impl Backend for Upstream {
    fn backend_address(&self) -> SocketAddr {
        self.address()
    }
}

impl Backend for FullBacklog {
    fn backend_address(&self) -> SocketAddr {
        self.address()
    }
}

impl Backend for Port {
    fn backend_address(&self) -> SocketAddr {
        self.address()
    }
}

impl Backend for SocketAddr {
    fn backend_address(&self) -> SocketAddr {
        *self
    }
}

impl Settings {
    /// Returns settings with only an admin address and one worker. Successive calls use different
    /// workers, so that concurrent tests share the machine.
    pub fn new() -> Settings {
        use std::sync::atomic::{AtomicUsize, Ordering};
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let workers = std::thread::available_parallelism().map_or(1, usize::from);
        let worker = NEXT.fetch_add(1, Ordering::Relaxed) % workers;
        Settings {
            admin: Port::fresh(),
            admin_lines: Vec::new(),
            store: false,
            hash_seed: None,
            workers: format!("[{worker}]"),
            access_log: None,
            sections: Vec::new(),
            drain_timeout: "30s".to_owned(),
            drain_idle_timeout: "1s".to_owned(),
            listeners: Vec::new(),
            shards: Vec::new(),
            groups: Vec::new(),
        }
    }

    /// Returns an HTTP listener in front of one group.
    pub fn http_to(backends: &[&dyn Backend]) -> Settings {
        Settings::new()
            .listener("web", "http")
            .to("app")
            .group("app", backends)
    }

    /// Returns a TCP listener in front of one group.
    pub fn tcp_to(backends: &[&dyn Backend]) -> Settings {
        Settings::new()
            .listener("relay", "tcp")
            .to("app")
            .group("app", backends)
    }

    /// Adds a listener; the following calls apply to it.
    pub fn listener(mut self, name: &str, protocol: &'static str) -> Settings {
        self.listeners.push(Listener {
            name: name.to_owned(),
            port: Port::fresh(),
            protocol,
            group: None,
            keys: Vec::new(),
            timeouts: Vec::new(),
            limits: Vec::new(),
            routes: Vec::new(),
        });
        self
    }

    /// Sets the default group of the last listener.
    pub fn to(mut self, group: &str) -> Settings {
        self.last_listener().group = Some(group.to_owned());
        self
    }

    /// Sets a key of the last listener; `value` is TOML.
    pub fn with(mut self, key: &str, value: &str) -> Settings {
        let keys = &mut self.last_listener().keys;
        keys.retain(|(known, _)| known != key);
        keys.push((key.to_owned(), value.to_owned()));
        self
    }

    /// Sets a timeout of the last listener, like `300ms`.
    pub fn timeout(mut self, key: &str, value: &str) -> Settings {
        self.last_listener()
            .timeouts
            .push((key.to_owned(), format!("{value:?}")));
        self
    }

    /// Sets a limit of the last listener; `value` is TOML.
    pub fn limit(mut self, key: &str, value: &str) -> Settings {
        self.last_listener()
            .limits
            .push((key.to_owned(), value.to_owned()));
        self
    }

    /// Adds a route to the last listener; `body` is TOML.
    pub fn route(mut self, body: &str) -> Settings {
        self.last_listener().routes.push(body.to_owned());
        self
    }

    /// Adds a shard rule; `body` is TOML.
    pub fn shard(mut self, body: &str) -> Settings {
        self.shards.push(body.to_owned());
        self
    }

    /// Adds a group.
    pub fn group(mut self, name: &str, backends: &[&dyn Backend]) -> Settings {
        self.groups.push(Group {
            name: name.to_owned(),
            backends: backends
                .iter()
                .map(|backend| backend.backend_address())
                .collect(),
            names: Vec::new(),
            keys: Vec::new(),
            timeouts: Vec::new(),
            members: Vec::new(),
        });
        self
    }

    /// Adds a backend in the long form to the last group; `keys` is TOML.
    pub fn member(mut self, backend: &dyn Backend, keys: &str) -> Settings {
        let group = self.groups.last_mut().expect("a group comes first");
        let address = backend.backend_address();
        group
            .members
            .push(format!("address = \"{address}\"\n{keys}"));
        self
    }

    /// Sets a key of the last group; `value` is TOML.
    pub fn group_with(mut self, key: &str, value: &str) -> Settings {
        let group = self.groups.last_mut().expect("a group comes first");
        group.keys.push((key.to_owned(), value.to_owned()));
        self
    }

    /// Disables passive ejection in the last group, so that failing backends still get requests.
    pub fn ejecting_nobody(self) -> Settings {
        self.group_with("outlier", "{ max_ejection_percent = 0 }")
    }

    /// Turns off the queue of the last group, so that a request fails at once if its backends
    /// refuse connections.
    pub fn without_queue(self) -> Settings {
        self.group_with("queue", "{ length_max = 0 }")
    }

    /// Adds a backend to the last group by name and port.
    pub fn named(mut self, name: &str) -> Settings {
        let group = self.groups.last_mut().expect("a group comes first");
        group.names.push(name.to_owned());
        self
    }

    /// Adds a backend to the last group in the long form; `body` is TOML.
    pub fn backend(mut self, body: &str) -> Settings {
        let group = self.groups.last_mut().expect("a group comes first");
        group.members.push(body.to_owned());
        self
    }

    /// Adds a section to the file; `DIRECTORY` is the directory of the proxy.
    pub fn section(mut self, text: &str) -> Settings {
        self.sections.push(text.to_owned());
        self
    }

    /// Sets a timeout of the last group, like `300ms`.
    pub fn group_timeout(mut self, key: &str, value: &str) -> Settings {
        let group = self.groups.last_mut().expect("a group comes first");
        group.timeouts.push((key.to_owned(), format!("{value:?}")));
        self
    }

    /// Enables the access log.
    pub fn access_log(mut self, format: &'static str) -> Settings {
        self.access_log = Some(format);
        self
    }

    /// Sets the drain timeout.
    pub fn drain_timeout(mut self, value: &str) -> Settings {
        value.clone_into(&mut self.drain_timeout);
        self
    }

    /// Sets how long idle clients may send one more request during a drain.
    pub fn drain_idle_timeout(mut self, value: &str) -> Settings {
        value.clone_into(&mut self.drain_idle_timeout);
        self
    }

    /// Keeps changes in a store.
    pub fn with_store(mut self) -> Settings {
        self.store = true;
        self
    }

    /// Adds a line to `[admin]`; `DIRECTORY` is the directory of the proxy.
    pub fn admin_with(mut self, line: &str) -> Settings {
        self.admin_lines.push(line.to_owned());
        self
    }

    /// Sets the workers, as TOML.
    pub fn workers(mut self, value: &str) -> Settings {
        value.clone_into(&mut self.workers);
        self
    }

    fn last_listener(&mut self) -> &mut Listener {
        self.listeners.last_mut().expect("a listener comes first")
    }

    /// Returns the file that weir reads; the access log goes to `directory`.
    pub fn toml(&self, directory: &Path) -> String {
        let mut out = format!("workers = {}\n", self.workers);
        if let Some(seed) = self.hash_seed {
            let _ = writeln!(out, "hash_seed = {seed}");
        }
        let _ = writeln!(out, "[admin]\naddress = \"{}\"", self.admin.address());
        if !self.admin_lines.iter().any(|line| line.contains("token")) {
            let _ = writeln!(out, "token = {TOKEN:?}");
        }
        // All tests would share the default socket.
        if !self.admin_lines.iter().any(|line| line.contains("unix")) {
            let _ = writeln!(out, "unix = {:?}", directory.join("admin.sock"));
        }
        for line in &self.admin_lines {
            let _ = writeln!(
                out,
                "{}",
                line.replace("DIRECTORY", &directory.to_string_lossy())
            );
        }
        if self.store {
            let _ = writeln!(out, "[store]\npath = {:?}", directory.join("store.redb"));
        }
        if let Some(format) = self.access_log {
            let path = directory.join("access.log");
            let _ = writeln!(out, "[access_log]\npath = {path:?}\nformat = {format:?}");
        }
        let _ = writeln!(out, "[shutdown]\ndrain_timeout = {:?}", self.drain_timeout);
        let _ = writeln!(out, "drain_idle_timeout = {:?}", self.drain_idle_timeout);
        for section in &self.sections {
            let section = section.replace("DIRECTORY", &directory.to_string_lossy());
            let _ = writeln!(out, "{section}");
        }
        for listener in &self.listeners {
            listener.write(&mut out);
        }
        for shard in &self.shards {
            let _ = writeln!(out, "[[shard]]\n{shard}");
        }
        let mut groups = String::new();
        for group in &self.groups {
            group.write(&mut groups);
        }
        out + &groups.replace("DIRECTORY", &directory.to_string_lossy())
    }
}

/// Keys that an http listener of these settings leaves to its site, which has the same name.
const OF_SITE: [&str; 10] = [
    "basic_auth",
    "body",
    "body_bytes",
    "compression",
    "error_page",
    "forward_auth",
    "limits.body_bytes",
    "request",
    "response",
    "shard",
];

impl Listener {
    fn write(&self, out: &mut String) {
        let address = self.port.address();
        let _ = writeln!(
            out,
            "[[listener]]\nname = {:?}\naddress = \"{address}\"",
            self.name
        );
        let _ = writeln!(out, "protocol = {:?}", self.protocol);
        let is_http = self.protocol == "http";
        let is_of_site = |key: &str| {
            is_http && {
                let section = key.split('.').next().unwrap_or(key);
                OF_SITE.contains(&key) || OF_SITE.contains(&section)
            }
        };
        let part = |keys: &[(String, String)], for_site: bool| -> Vec<(String, String)> {
            let keys = keys.iter().filter(|(key, _)| is_of_site(key) == for_site);
            keys.cloned().collect()
        };
        let group = self
            .group
            .iter()
            .map(|group| format!("group = {group:?}\n"));
        let group: String = group.collect();
        if !is_http {
            out.push_str(&group);
        }
        write_keys(out, &part(&self.keys, false));
        write_table(out, "[listener.timeouts]", &part(&self.timeouts, false));
        write_table(out, "[listener.limits]", &part(&self.limits, false));
        if !is_http {
            return;
        }
        let name = &self.name;
        let _ = writeln!(
            out,
            "[[site]]\nname = {name:?}\nlisteners = {name:?}\n{group}"
        );
        write_keys(out, &part(&self.keys, true));
        write_table(out, "[site.timeouts]", &part(&self.timeouts, true));
        write_table(out, "[site.limits]", &part(&self.limits, true));
        for route in &self.routes {
            let _ = writeln!(out, "[[site.route]]\n{route}");
        }
    }
}

impl Group {
    fn write(&self, out: &mut String) {
        let addresses = self.backends.iter().map(ToString::to_string);
        let backends = addresses.chain(self.names.iter().cloned());
        let backends: Vec<String> = backends.map(|a| format!("\"{a}\"")).collect();
        let _ = writeln!(out, "[[group]]\nname = {:?}", self.name);
        if !backends.is_empty() {
            let _ = writeln!(out, "backends = [{}]", backends.join(", "));
        }
        // Health checks are off by default: most tests count connections and requests, and checks
        // add more.
        if !self.keys.iter().any(|(key, _)| key == "check") {
            let _ = writeln!(out, "check = false");
        }
        // Most tests expect each backend in turn, however fast it happens to respond.
        if !self.keys.iter().any(|(key, _)| key == "policy") {
            let _ = writeln!(out, "policy = \"round_robin\"");
        }
        // All clients of a test have one address, so each failure must count.
        let has_outlier = self.keys.iter().any(|(key, _)| key == "outlier");
        let is_failover = self
            .keys
            .iter()
            .any(|(_, value)| value.contains("failover"));
        if !has_outlier && !is_failover {
            let _ = writeln!(out, "outlier = {{ clients_min = 1 }}");
        }
        let keys = self.keys.iter().map(|(key, value)| {
            let value = if key == "outlier" {
                value.replacen('{', "{ clients_min = 1,", 1)
            } else {
                value.clone()
            };
            (key.clone(), value)
        });
        write_keys(out, &keys.collect::<Vec<_>>());
        write_table(out, "[group.timeouts]", &self.timeouts);
        for member in &self.members {
            let _ = writeln!(out, "[[group.backend]]\n{member}");
        }
    }
}

fn write_table(out: &mut String, header: &str, keys: &[(String, String)]) {
    if !keys.is_empty() {
        let _ = writeln!(out, "{header}");
        write_keys(out, keys);
    }
}

fn write_keys(out: &mut String, keys: &[(String, String)]) {
    for (key, value) in keys {
        let _ = writeln!(out, "{key} = {value}");
    }
}

/// Returns the keys that give the listeners of a file without listeners these addresses, because
/// tests cannot use the ports 80 and 443.
pub fn default_listeners_at(http: &SocketAddr, https: &SocketAddr) -> String {
    let listen =
        |(name, address)| format!("[[listen]]\nlistener = \"{name}\"\naddress = \"{address}\"\n");
    [("http", http), ("https", https)].map(listen).concat()
}
