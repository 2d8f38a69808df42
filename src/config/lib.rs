//! The configuration: declarations of all keys, and how they are read and printed.
#![doc = include_str!("README.md")]

mod change;
mod key_lines;
mod reader;
mod sections;
#[cfg(test)]
mod tests;
mod validate;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

pub use change::trial::{TrialConfig, is_trial_name, original_name, trial_name};
pub use change::{BackendChanges, ObjectChanges};
pub use key_lines::{WrittenKey, WrittenObject, to_json_with_places};
pub use reader::address::{BackendAddress, HostAddress, HttpUrl, Network};
pub use reader::declare::{Shown, ShownKey};
pub use reader::fields::{Bytes, Secret};
pub use reader::manual::{manual, reference};
pub use reader::object_list::{ObjectList, Objects};
pub use reader::print::{complete_paths, sections_to_toml};
pub use reader::problem::{self, ConfigErrors, Problem, ProblemKind};
pub use reader::references::{GroupRef, ListenerRef, ShardRef};
pub use reader::regex_text::{RegexText, compile_regex};
pub use reader::source::{Opened, Source};
pub use reader::switch::Switch;
pub use reader::units::duration_text;
pub use reader::value::{self, Object};
pub use sections::group::backend::{BACKENDS_MAX, BackendConfig, BackendState, Backends, Time};
pub use sections::group::backends_file::{Clash, Members, MembersForm, load_members};
pub use sections::group::health_check::{
    AgentConfig, Check, CheckKind, CheckStep, CheckTls, LoadProbe, Metric, Scrape, StatusRange,
};
pub use sections::group::retry::{BreakerConfig, Outlier, Retry, RetryOn};
pub use sections::group::sticky::{Queue, SameSite, StickyConfig};
pub use sections::group::{
    Adaptive, GroupConfig, GroupLimits, GroupTimeouts, OnDown, PolicyKind, ProxyProtocol,
    RETRIES_MAX, Reuse,
};
pub use sections::listener::http2::{GroupHttp2, GroupProtocol, Http2};
pub use sections::listener::http3::{AltSvc, Http3};
pub use sections::listener::unix_socket::{FileMode, SocketFile};
pub use sections::listener::{
    DestinationRef, ForwardedHeaders, ListenerConfig, ListenerLimits, ListenerTimeouts,
    NodeAddress, Protocol, Steering, TcpKeepalive,
};
pub use sections::node::access_log::{
    AccessLog, AccessLogFormat, Facility, Log, LogDestination, LogFormat, LogLevel, LogReceiver,
    SiteAccessLog, SiteLogFile, Tracing,
};
pub use sections::node::acme::AcmeConfig;
pub use sections::node::admin::{Admin, HeartbeatConfig, MetricsDetail, TokenSource};
pub use sections::node::buffer::{BufferConfig, BufferLimit};
pub use sections::node::cluster::Cluster;
pub use sections::node::kubernetes::KubernetesConfig;
pub use sections::node::process::{
    Dns, DnsResolver, IoChoice, Overload, RefuseWith, Shutdown, Upgrade, Workers,
};
pub use sections::node::store::{Password, StoreConfig};
pub use sections::rate_limit::RateLimit;
pub use sections::rules::response::{Replacements, ResponseCondition, TextPart, TextReplacement};
pub use sections::rules::template::Template;
pub use sections::rules::{
    HeaderLine, PathPart, PathReplacement, RequestRules, ResponseRules, TemplatePart, Variable,
    credential, without_credential,
};
pub use sections::shard::ranges::{Bound, KeyRange};
pub use sections::shard::{
    HandoverConfig, HashAlgorithm, HashGroup, KEY_SEPARATOR, MapEntry, PrefixEntry, ShardConfig,
    ShardFunction, ShardHash, ShardKey, ShardKeySource, ShardOutcome, TargetRef,
};
pub use sections::site::authentication::{Authentication, BasicAuth, ForwardAuth, users_in};
pub use sections::site::certificate::SiteCertificate;
pub use sections::site::compression::{Compression, ContentCoding};
pub use sections::site::cors::{Cors, OriginPattern};
pub use sections::site::defaults::{SITE_DEFAULTS, SiteDefaults};
pub use sections::site::mirror::MirrorConfig;
pub use sections::site::replies::{ErrorPage, FixedResponse, Redirect, Scheme};
pub use sections::site::route::{
    CertificateCondition, ExcludedRequests, HeaderCondition, HeaderTest, HostPattern,
    QueryCondition, RouteAction, RouteConfig, RouteTimeouts,
};
pub use sections::site::tls::{SiteTls, SiteTlsSettings};
pub use sections::site::{SiteConfig, SiteLimits, SiteTimeouts};
pub use sections::tls::{
    CertificateConfig, CertificateField, ClientAuth, ClientAuthMode, GroupTls, ListenerCertificate,
    ListenerTls, TlsConfig, TlsVersion, default_certificate_name,
};
pub use validate::advice::advice;
pub use validate::labels::LabelIndex;
pub use validate::own_interfaces::{AddressRefusal, ClusterAddresses, OwnInterfaces};
pub use validate::table_space::{Capacity, Shortage, TableSpace};

use change::index::ObjectIndex;
use reader::declare::{self, Field};
use reader::macros::section;
use reader::problem::{ConfigOrigin, Reader};
use reader::references::{References, unique};
use reader::units::{self, Refusal};
use reader::value::{Data, Value};
use reader::{address, hints, text};
use sections::node::{kubernetes, process};
use sections::site::{certificate, defaults};
use sections::{listener, tls};
use validate::{labels, own_interfaces, rate_zones, table_space};

/// Replaces secrets where a configuration is shown. No valid secret is this short.
pub const HIDDEN: &str = "(hidden)";

section! {
    /// A checked configuration, with every default filled in and every name resolved.
    pub struct Config {
        /// Further files to read, relative to this one; a `*` in the last part of a path matches
        /// anything. Their [[site]], [[listener]], [[shard]], [[group]] and [[certificate]]
        /// sections are added to those of this file; every other key may be in one file only. In
        /// all files, ${NAME} in a string is replaced by an environment variable, ${file:/PATH} by
        /// the content of a file, and $${ stands for a plain ${.
        include: Vec<Arc<str>>, as in_files, like ["conf.d/*.toml"];
        /// The user that weir switches to if it is started as root: "NAME" or "NAME:GROUP", by name
        /// or number. weir binds the ports of its first configuration, and then has no privileges
        /// and no supplementary groups. The user needs access to all files that weir uses. Without
        /// this key, weir stays root and logs a warning. It is ignored if weir is started as
        /// another user, as by its systemd unit.
        user: Option<Arc<str>>, as process::user, like "weir";
        /// CPUs that serve traffic. "auto" pins one worker to each CPU this process may run on, a
        /// number sets the number of workers, and a list such as [2, 3] names the CPUs.
        workers: Workers = Workers::Auto;
        /// A CPU without a worker, for the control thread and its helpers: changes, health checks,
        /// the API, the access log and passwords. workers = "auto" and a number of workers leave it
        /// out. By default these threads share all CPUs with the workers.
        control_cpu: Option<usize>, in 0..=process::CPU_MAX, like 0;
        /// The interface to the kernel for network traffic.
        io: IoChoice = IoChoice::Auto;
        /// Microseconds for which a worker polls the queues of network cards before it sleeps (NAPI
        /// busy polling, Linux 6.9); 0 turns it off. This trades CPU for latency: see tuning/.
        busy_poll_us: u32 = 0, in 0..=10_000;
        /// Addresses of listeners on this node, where they differ from those in the [[listener]]
        /// sections, which are the same on all nodes that share a store.
        node_addresses["listen"]: Vec<NodeAddress>, like [
            { listener = "web", address = "10.0.0.2:80" }
        ];
        /// Seed of all hashes that map keys to groups and backends: those of shard rules, hashing
        /// policies and stickiness by address. Nodes that should map a key alike need the same
        /// seed. A different seed moves nearly every key, so the API cannot change it. A store
        /// keeps the seed it was filled with: the one in the file or, if the file has none, a
        /// random one, so that clients cannot choose keys that all go to one backend. `weir export`
        /// includes the seed, so a node that is restored from its output maps keys as before.
        hash_seed: u64 = 0, in 0..=i64::MAX as u64;
        admin: Option<Admin>;
        heartbeat: Option<HeartbeatConfig>;
        cluster: Option<Cluster>;
        store: Option<StoreConfig>;
        kubernetes: Option<KubernetesConfig>;
        log: Log;
        access_log: Option<AccessLog>;
        tracing: Option<Tracing>;
        shutdown: Shutdown;
        upgrade: Upgrade;
        overload: Overload;
        buffer: BufferConfig;
        dns: Dns;
        tls: TlsConfig;
        acme: AcmeConfig;
        certificates["certificate"]: ObjectList<CertificateConfig>;
        listeners["listener"]: Vec<Arc<ListenerConfig>>;
        /// Settings for all sites that do not say otherwise: every key of [[site]] except name,
        /// hosts, listeners and the destination. Responses that weir sends before it knows the site
        /// use its error pages, too. Its routes, [[site_defaults.route]], are tried before those of
        /// each site, and have the same keys: one with return is a maintenance page for everything,
        /// or a robots.txt.
        ///
        /// A site adds to the restrictions here instead of replacing them. This applies to deny,
        /// rate_limit, the header rules of request and response, and each key of tls. A client must
        /// be in both allow lists. A site's set_header replaces only the header of the same name.
        /// To do without a restriction, a site writes an empty list, such as rate_limit = [], or
        /// authentication = false, or tls.client_auth = false. weir warns if a site or route
        /// replaces the authentication or a required client_auth with its own.
        site_defaults: SiteDefaults;
        sites["site"]: ObjectList<SiteConfig>;
        shards["shard"]: ObjectList<ShardConfig>;
        groups["group"]: ObjectList<GroupConfig>;
        warnings: Derived<Vec<Problem>>;
        index: Derived<Option<ObjectIndex>>;
        trial: Derived<Option<Arc<TrialConfig>>>;
    }
    then check
}

/// What was found while a configuration was read, such as warnings about valid settings that look
/// like mistakes. It is ignored when two configurations are compared.
#[derive(Clone, Debug, Default)]
pub struct Derived<T>(T);

/// Rejects `include` in configurations that do not come from files. In those that do, [`Source`]
/// has already replaced it by the content of the included files.
fn in_files(_: &str) -> Result<Arc<str>, Refusal> {
    text::refuse(
        "is supported only in files",
        "send the content of the files",
    )
}

impl<T: Default> Field for Derived<T> {
    type Rule = ();

    const SHAPE: declare::Shape = declare::Shape::Flat;

    fn read(_: &Value<'_>, _: Option<&()>, _: &mut Reader<'_>) -> Option<Self> {
        Some(Derived::default())
    }

    fn show(&self, _: &declare::Names<'_>) -> Option<Shown> {
        None
    }

    fn placeholder() -> Self {
        Derived::default()
    }

    fn omitted(_: value::Place, _: &mut Reader<'_>) -> Option<Self> {
        Some(Derived::default())
    }
}

impl<T> PartialEq for Derived<T> {
    fn eq(&self, _: &Derived<T>) -> bool {
        true
    }
}

impl<T> std::ops::Deref for Derived<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// Reads a configuration of one file. `file_name` is only used in messages.
///
/// # Errors
/// Every mistake in the file, in the order of the file.
pub fn load(text: &str, file_name: &str) -> Result<Config, ConfigErrors> {
    load_source(&Source::new(file_name, text))
}

/// Reads a configuration.
///
/// # Errors
/// Every mistake in the files, in the order of the files.
pub fn load_source(source: &Source) -> Result<Config, ConfigErrors> {
    let (root, reader) = source.parse()?;
    read(&root, reader)
}

/// Reads a configuration that is given as objects. Each mistake names its object. The defaults of
/// all sites are among the sites, under the name [`SITE_DEFAULTS`].
///
/// # Errors
/// Every mistake in the objects.
pub fn load_objects(root: &Object<'_>) -> Result<Config, ConfigErrors> {
    let mut paths = Vec::new();
    let mut value = Value::from_object(root, &mut paths);
    defaults::take_out(&mut value);
    value.number(&mut 0);
    read(&value, Reader::new(ConfigOrigin::Objects(&paths)))
}

/// Reads one backend. References to other objects are not checked.
///
/// # Errors
/// Every mistake in the backend.
pub fn load_backend(object: &Object<'_>) -> Result<BackendConfig, ConfigErrors> {
    let mut paths = Vec::new();
    let value = Value::from_object(object, &mut paths);
    let mut reader = Reader::new(ConfigOrigin::Objects(&paths));
    let backend = BackendConfig::read(&value, None, &mut reader);
    reader.finish(&value)?;
    Ok(backend.unwrap_or_default())
}

/// Returns a file as JSON, from which the objects of the configuration are made.
///
/// # Errors
/// Every syntax error, variable that is not set, file that cannot be read, and date.
pub fn to_json(source: &Source) -> Result<serde_json::Value, ConfigErrors> {
    let (root, mut reader) = source.parse()?;
    refuse_dates(&root, &mut reader);
    reader.finish(&root)?;
    Ok(root.to_json())
}

/// Reports dates, which JSON does not have. No key takes one.
fn refuse_dates(value: &Value<'_>, reader: &mut Reader<'_>) {
    if let Data::Date = value.data {
        let fix = "write it in double quotes";
        reader.error(value.place, "expected a string, found a date", fix);
    }
    let entries = value.entries().iter().map(|entry| &entry.value);
    for inner in entries.chain(value.items()) {
        refuse_dates(inner, reader);
    }
}

fn read<'v>(root: &'v Value<'v>, mut reader: Reader<'v>) -> Result<Config, ConfigErrors> {
    reader.references = References::of(root);
    let config = Config::read(root, None, &mut reader);
    let warnings = Derived(reader.finish(root)?);
    let config = config.unwrap_or_default();
    Ok(Config { warnings, ..config })
}

/// Maximum number of listeners. Each has its own socket on each worker.
const LISTENERS_MAX: usize = 1024;
const CERTIFICATES_MAX: usize = 100_000;
const SITES_MAX: usize = 100_000;
const SHARDS_MAX: usize = 4096;
const GROUPS_MAX: usize = 16_384;

fn check(config: &mut Config, root: &Value<'_>, reader: &mut Reader<'_>) {
    // The file needs no listeners if a store in etcd may already have them.
    let etcd = root.get("store").and_then(|store| store.get("etcd"));
    let is_in_store = reader.reads_files() && etcd.is_some();
    let is_empty = root.get("listener").is_none_or(Value::is_empty_list);
    if config.listeners.is_empty() && is_empty && !is_in_store && config.kubernetes.is_none() {
        let fix = if reader.reads_files() {
            "add a [[site]] with hosts and backends; ports 80 and 443 need no [[listener]]"
        } else {
            "add a [[listener]] with name and address"
        };
        reader.missing(root.place, "listener", fix);
    }
    process::check_control_cpu(config, root, reader);
    kubernetes::check_others(root, reader);
    let mut are_few = true;
    for (key, kind, max) in [
        ("listener", "listener", LISTENERS_MAX),
        ("site", "site", SITES_MAX),
        ("shard", "shard rule", SHARDS_MAX),
        ("group", "group", GROUPS_MAX),
        ("certificate", "certificate", CERTIFICATES_MAX),
    ] {
        let Some(list) = root.get(key) else { continue };
        unique(list, "name", kind, reader);
        if let Some(excess) = list.items().get(max) {
            let what = format!("too many {kind}s: {}", list.items().len());
            reader.error(excess.place, what, format!("write at most {max}"));
            are_few = false;
        }
    }
    // The checks below compare objects with each other. With too many that would take long, and
    // after many errors no others are shown.
    if !are_few || reader.is_full() {
        return;
    }
    listener::use_node_addresses(config, root, reader);
    let chains = listener::check_all(config, root, reader);
    tls::name_certificates(config, root, reader);
    tls::check_all(config, root, reader);
    certificate::check_all(config, root, reader);
    labels::check(config, root, reader);
    rate_zones::check_all(config, root, reader);
    own_interfaces::check(config, root, reader);
    if !reader.noted(root.place) {
        let room = table_space::check(config, root, reader);
        if !reader.reads_files() {
            config.index = Derived(ObjectIndex::new(config, chains, room, reader));
        }
    }
    reader.warn_unused();
}

/// Reports whether the value of a key with this name must not be shown.
#[must_use]
pub fn is_secret(key: &str) -> bool {
    static NAMES: LazyLock<Vec<&str>> = LazyLock::new(|| {
        let with_inner = |(_, key): &(String, &'static declare::Key)| {
            let inner = key.table.filter(|table| table.inline);
            std::iter::once(*key).chain(inner.map_or(&[][..], |table| table.keys))
        };
        let keys = hints::all_keys().iter().flat_map(with_inner);
        keys.filter(|key| key.is_secret)
            .map(|key| key.name)
            .collect()
    });
    NAMES.contains(&key)
}

/// Parses a duration as in the configuration file, such as "10m".
///
/// # Errors
/// The mistake in the text.
pub fn duration(text: &str) -> Result<Duration, String> {
    units::duration(text).map_err(|(what, _)| what)
}

/// Parses an IP network or a single address, as in the configuration file.
///
/// # Errors
/// The mistake in the text.
pub fn network(text: &str) -> Result<Network, String> {
    address::network(text).map_err(|(what, fix)| format!("{what}; {fix}"))
}

/// Returns why a text cannot be the token of the admin interface; `None` if it can.
#[must_use]
pub fn token_mistake(text: &str) -> Option<String> {
    text::token(text).err().map(|(what, _)| what)
}

impl Config {
    /// Returns the group that a listener or a route refers to.
    #[must_use]
    pub fn group(&self, group: GroupRef) -> &GroupConfig {
        &self.groups[group.0]
    }

    /// Returns the shard rule that a listener or a route refers to.
    #[must_use]
    pub fn shard(&self, shard: ShardRef) -> &ShardConfig {
        &self.shards[shard.0]
    }

    /// Returns at least the groups that depend on DNS or files, with their positions.
    fn external_groups(&self) -> impl Iterator<Item = (usize, &GroupConfig)> {
        let known = self.index.iter().flat_map(|index| &index.external).copied();
        let all = (0..self.groups.len()).take_while(|_| self.index.is_none());
        known.chain(all).map(|at| (at, &*self.groups[at]))
    }

    fn external_backends(&self) -> impl Iterator<Item = &BackendConfig> {
        let groups = self.external_groups();
        groups.flat_map(|(_, group)| group.backends.iter())
    }

    /// Returns every distinct name (host, port) of a configured backend, for the resolver.
    pub fn backend_names(&self) -> impl Iterator<Item = (&str, u16)> {
        let names = self
            .external_backends()
            .filter_map(|backend| match &backend.address {
                BackendAddress::Host(HostAddress::Name { host, port }) => Some((&**host, *port)),
                _ => None,
            });
        names.collect::<BTreeSet<_>>().into_iter()
    }

    /// Returns every distinct name of SRV records, for the resolver.
    pub fn service_names(&self) -> impl Iterator<Item = &str> {
        let names = self
            .external_backends()
            .filter_map(|backend| match &backend.address {
                BackendAddress::Service(name) => Some(&**name),
                BackendAddress::Host(_) => None,
            });
        names.collect::<BTreeSet<_>>().into_iter()
    }

    /// Returns every distinct backends file.
    #[must_use]
    pub fn backends_files(&self) -> BTreeSet<PathBuf> {
        self.external_groups()
            .filter_map(|(_, group)| group.backends_file.clone())
            .collect()
    }
}
