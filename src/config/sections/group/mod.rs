//! `[[group]]`: the settings that all backends of a group share.

pub(crate) mod agent;
pub(crate) mod backend;
pub(crate) mod backends_file;
pub(crate) mod breaker;
pub(crate) mod health_check;
pub(crate) mod http2;
pub(crate) mod outlier;
pub(crate) mod policy;
pub(crate) mod prefix;
pub(crate) mod probe;
pub(crate) mod queue;
pub(crate) mod replacements;
pub(crate) mod requests_max;
pub(crate) mod retry;
pub(crate) mod scrape;
pub(crate) mod source;
pub(crate) mod sticky;
pub(crate) mod tls;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use weir_base::address::Address;
use weir_base::time::ticks::Timeout;

use super::listener::{HEAD_BYTES, TcpKeepalive};
use super::node::buffer::BufferLimit;
use super::rules::{RequestRules, ResponseRules};
use super::shard::{ShardKey, ShardKeySource};
use crate::reader::address::{BackendAddress, HostAddress};
use crate::reader::declare::Section as _;
use crate::reader::fields::{Bytes, HOUR, KIB, MIB, MILLISECOND, MINUTE, SECOND};
use crate::reader::macros::{choices, section};
use crate::reader::problem::Reader;
use crate::reader::text;
use crate::reader::value::{Place, Value};
use agent::AgentConfig;
use backend::{BackendState, Backends};
use breaker::BreakerConfig;
use health_check::{Check, CheckKind};
use http2::{GroupHttp2, GroupProtocol};
use outlier::Outlier;
use policy::{Adaptive, PolicyKind};
use prefix::PrefixConfig;
use probe::LoadProbe;
use queue::Queue;
use requests_max::RequestsMax;
use retry::Retry;
use scrape::Scrape;
use source::GroupSource;
use sticky::StickyConfig;
use tls::GroupTls;

/// Maximum number of retries that a group may configure.
pub const RETRIES_MAX: u32 = 15;

section! {
    /// A group of interchangeable backends.
    pub struct GroupConfig {
        /// A unique name, used in metrics and logs.
        name: Arc<str>, as text::name, like "app";
        /// The policy that chooses a backend for each request or TCP connection.
        policy: PolicyKind = PolicyKind::Adaptive;
        /// Number of backends that "least_request" and "adaptive" compare for each request. In a
        /// group of up to 16, "adaptive" compares all. Default: 7 for "adaptive", otherwise 2.
        choices: u8 = policy.default_choices(), in 2..=16;
        /// Maximum load of a backend, in percent of its share; beyond that, its clients go to the
        /// next backend. For the hashing policies only.
        bounded_load: Option<u32>, in 101..=10_000;
        /// A backend with fewer requests in flight than this keeps its clients, regardless of
        /// bounded_load. Set it to the number of requests that a backend serves at once.
        bounded_load_floor: u32 = weir_hashing::bounded::FLOOR, in 0..=1_000_000;
        /// The key that the hashing policies hash, written as in a shard rule, but without country,
        /// random and sni. A request without a usable key may go to any backend. Default: the
        /// client's address. Relayed connections use it too, unless the key is mqtt, postgresql, or
        /// a client_certificate that they have.
        hash_on: Option<ShardKey>, like { header = "x-user" };
        /// The name that the hashing policies hash together with the key. If you rename a group,
        /// write its previous name here, so that its clients keep their backends and its sticky
        /// cookies stay valid. Default: the name of the group.
        hash_name: Arc<str> = name.clone(), as text::name, like "app";
        /// Hash a host name or SRV target that has one address by its id alone, so that it keeps
        /// its keys and the clients of sticky.source when the address changes. Changing this key
        /// moves most of them once.
        hash_by_id: bool = false;
        /// For "failover": how long an earlier backend must have been up before it takes over
        /// again. With "none", weir puts a backend that it has replaced into maintenance, so that
        /// it returns only with weir ctl backend ready. Use that if its data may be stale.
        failback: Option<Duration> = Some(30 * SECOND), in Duration::ZERO..=24 * HOUR;
        /// When the next tier of backends is used: backups, or the next priority of SRV records.
        backup_when: BackupWhen = BackupWhen::Down;
        /// Whether a node prefers the backends in its own zone. Not for the hashing policies,
        /// "prefix" and "failover", in which all nodes must choose alike.
        locality: Locality = Locality::None;
        backends: Backends;
        /// A file with further backends, read again whenever it changes: a JSON list of objects
        /// with the keys of [[group.backend]], or, if its name ends in .toml, [[backend]] sections.
        /// If the file is missing or invalid, nothing changes and all errors are logged. An entry
        /// whose id or address is already in this group is skipped and logged. With this key, the
        /// group needs no other backends.
        backends_file: Option<PathBuf>, like "/etc/weir/app.json";
        /// With this key the group may be without backends, and its requests then get this status.
        empty_status: Option<u16>, in 400..=599, like 503;
        /// Local addresses, or prefixes, from which to connect to the backends. They are used in
        /// turn. Each has its own 64,000 or so ports for each backend address, so add addresses if
        /// ports run out; an address without a free port is skipped. For backends of the other
        /// address family, and without this key, the kernel chooses the address.
        ///
        /// With "client", tcp and udp listeners connect from the address of each client. This needs
        /// CAP_NET_RAW, and the backends must route their replies through this node.
        source: Vec<GroupSource>, distinct 256, like ["127.0.0.2", "127.0.1.0/28"];
        /// Maximum number of retries after a failure that [group.retry] covers; 0 turns retries
        /// off. If the connection of the last retry is refused, the remaining backends are tried,
        /// too.
        retries: u32 = 2, in 0..=RETRIES_MAX;
        /// If an idempotent request has no response after this time, send a second copy to another
        /// backend and use the first response. The 95th percentile of the response time is a common
        /// value. Each hedge counts against the retry budget ([group.retry]); requests of sticky
        /// clients are not hedged.
        hedge: Option<Duration>, in MILLISECOND..=10 * SECOND;
        /// Interval at which weir adjusts the weights, each by 5 % at most, to the performance of
        /// the backends. Backends with long response times and many requests in flight get less
        /// traffic, down to a twentieth of their weight; the others get more, up to their full
        /// weight. For round_robin and random, which otherwise consider neither load nor response
        /// time.
        dynamic_weights: Option<Duration>, in 200 * MILLISECOND..=MINUTE;
        /// Maximum requests in flight in the group, on all nodes together (see global_limits).
        /// Further requests wait in [group.queue], or get 503 at once if that is turned off. A
        /// number also counts the connections of tcp listeners.
        ///
        /// With "auto", backends that fall behind get only as many requests as they respond to
        /// promptly. This adaptive concurrency limit starts when responses are late and clients
        /// give up, and ends unless it makes them quicker. That check holds requests back until
        /// the backends have caught up, so read the page on overload first. By default, and with
        /// "none", there is no limit.
        requests_max: Option<RequestsMax>, like "auto";
        /// Maximum idle connections to keep, per worker and backend; 0 keeps none.
        idle_connections_max: u32 = 1024, in 0..=1_000_000;
        /// Replace the HTTP connections to each backend at this interval, so that new servers
        /// behind a virtual address get traffic. Requests in progress finish first. By default a
        /// connection is kept as long as it is in use.
        connection_age_max: Option<Duration>, in SECOND..=24 * HOUR;
        /// Which requests may use a connection on which the backend has served another client.
        reuse: Reuse = Reuse::Always;
        /// Whether TCP sessions and upgraded connections stay open when their backend goes down or
        /// into maintenance.
        on_down: OnDown = OnDown::Keep;
        /// Close long connections that are at the wrong backend, spread over this time, so that
        /// their clients reach backends that were added. This applies to WebSockets, event streams,
        /// and TCP connections and gRPC calls that are older than a minute. With a hashing policy,
        /// weir closes those whose key has moved. With the others, each backend gives up what
        /// exceeds its share, and new connections of these kinds go to the backend that has the
        /// fewest. Sticky clients stay.
        rebalance["rebalance_connections"]: Option<Duration>, in SECOND..=24 * HOUR;
        /// Accept malformed responses that old servers send, as HAProxy and nginx do: padded chunk
        /// sizes, lines that end with a bare LF, Content-Length beside chunked, chunked in
        /// HTTP/1.0, folded fields, control characters, more than 128 fields, responses that end
        /// with a TLS connection without close_notify. Clients get a correct response, and the
        /// connection to the backend is not used again. With false such a response becomes 502, or
        /// is cut if it has begun: if it is unclear where one response ends, the next one may reach
        /// the wrong client.
        legacy_responses: bool = false;
        /// Receive the body of a request, up to this size, before a backend gets the request. Slow
        /// clients then occupy no worker of the application, an idempotent request can be retried
        /// whatever its size, and a chunked body gets a Content-Length. Of a longer body this much
        /// is received first, and the rest passes as it arrives; so does every body without this
        /// key, or with "none". gRPC calls to backends with HTTP/2 are never buffered. See also
        /// [buffer].
        request_buffering: Option<BufferLimit>, like "100MiB";
        /// Maximum size of the response data that weir buffers for a slow client, so that the
        /// backend is free for the next request. Nothing is delayed by this: clients get each byte
        /// as soon as they can take it. The streams of an HTTP/2 client share this size.
        response_buffering: BufferLimit = BufferLimit(Some(Bytes(MIB)));
        adaptive: Adaptive;
        prefix: Arc<PrefixConfig>;
        /// The protocol of HTTP requests to the backends, and of health checks that have no port of
        /// their own. Load probes and metrics always use HTTP/1.1.
        protocol: GroupProtocol = GroupProtocol::Http1;
        /// Begin each connection to a backend with a PROXY protocol header that identifies the
        /// client. Such a connection serves one request. Health checks send the header as well,
        /// unless they have a port of their own; load probes and metrics must have a port of their
        /// own. With TLS to the backends, the header precedes the handshake.
        proxy_protocol: Option<ProxyProtocol>, like "v2";
        timeouts: Arc<GroupTimeouts>;
        limits: GroupLimits;
        request: Arc<RequestRules>;
        response: Arc<ResponseRules>;
        queue: Queue;
        outlier: Arc<Outlier>;
        retry: Arc<Retry>;
        breaker: Option<BreakerConfig>;
        check: Arc<Check>;
        agent: Arc<AgentConfig>;
        probe: Option<Arc<LoadProbe>>;
        scrape: Option<Arc<Scrape>>;
        sticky: Option<Arc<StickyConfig>>;
        tls: Option<Arc<GroupTls>>;
        http2: GroupHttp2;
    }
    then check_group
}

choices! {
    pub enum BackupWhen {
        /// While no backend of an earlier tier is usable. Requests wait for those that are full.
        Down = "down",
        /// Also while all of them are at their limits. Sticky clients then stay with a backup.
        Full = "full",
    }
}

choices! {
    pub enum Locality {
        /// Zones are ignored.
        None = "none",
        /// Requests go to backends whose label zone=NAME matches the top-level key zone, as far as
        /// these have capacity. Sticky clients keep their backends.
        Zone = "zone",
    }
}

choices! {
    pub enum Reuse {
        /// All.
        Always = "always",
        /// All but the first request of each client connection: a backend that closes idle
        /// connections without notice, or sends a late response, then harms no new client. Like
        /// http-reuse safe in HAProxy.
        Safe = "safe",
    }
}

choices! {
    pub enum OnDown {
        /// They stay until one side ends them.
        Keep = "keep",
        /// They are reset, so that clients connect to another backend. For databases with a leader
        /// that a health check finds. Like on-marked-down shutdown-sessions in HAProxy.
        Close = "close",
    }
}

choices! {
    pub enum ProxyProtocol {
        /// A line of text.
        V1 = "v1",
        /// Binary.
        V2 = "v2",
        /// Binary, with the server name that the client has asked for. If weir terminates its TLS,
        /// also with the version and the common name (CN) of its verified certificate.
        V2Tls = "v2-tls",
    }
}

section! {
    /// Timeouts on the side of the backends.
    #[derive(Copy)]
    pub struct GroupTimeouts {
        /// Maximum time to establish a connection.
        connect: Timeout = (5 * SECOND).into();
        /// Longest wait for a response head, and longest pause within the body.
        response: Timeout = (60 * SECOND).into();
        /// Maximum time to keep an unused connection. Set it below the backend's own idle timeout.
        /// If the backend announces that in a Keep-Alive header, weir closes the connection a
        /// second before it at the latest.
        idle: Timeout = (60 * SECOND).into();
        /// Longest silence on an upgraded connection (WebSocket).
        tunnel: Timeout = HOUR.into();
        /// Longest silence on a TCP connection or an upgraded connection after the backend has
        /// closed its side and the client has received everything. It does not apply to a client
        /// that has closed its side and waits for a result.
        half_closed: Timeout = (20 * SECOND).into();
        /// Maximum time that TCP connections, upgraded connections and streams stay open after
        /// their backend is removed. See also spread_percent of [shutdown].
        removed: Timeout = (30 * MINUTE).into();
        tcp_keepalive: TcpKeepalive;
    }
}

section! {
    /// Size limits of responses.
    pub struct GroupLimits {
        /// Maximum size of a response head; a longer one results in 502. Trailers have the same
        /// limit.
        head_bytes: Bytes = Bytes(16 * KIB), in HEAD_BYTES;
    }
}

fn check_group(group: &mut GroupConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    check_backends(group, keys, reader);
    if let (Some(breaker), Some(written)) = (&group.breaker, keys.get("requests_max"))
        && breaker.stored.requests_max.is_some()
        && group.fixed_requests_max().is_some()
    {
        let what = "cannot be combined with breaker.requests_max";
        reader.error(written.place, what, "remove breaker.requests_max");
    }
    check_failover(group, keys, reader);
    check_locality(group, keys, reader);
    source::check(group, keys, reader);
    if let Some(written) = keys.get("choices")
        && group.choices != group.policy.default_choices()
        && !matches!(
            group.policy,
            PolicyKind::Adaptive | PolicyKind::LeastRequest
        )
    {
        let what = "applies only to adaptive and least_request";
        let fix = "remove it, or write policy = \"least_request\"";
        reader.error(written.place, what, fix);
    }
    if group.policy != PolicyKind::Adaptive {
        let what = "applies only to the adaptive policy";
        let fix = "remove it, or write policy = \"adaptive\"";
        group.reject("adaptive probe", keys, what, fix, reader);
    }
    if group.policy != PolicyKind::Prefix {
        let what = "applies only to the prefix policy";
        let fix = "remove it, or write policy = \"prefix\"";
        group.reject("prefix", keys, what, fix, reader);
    }
    if !group.policy.needs_key() {
        let what = "applies only to maglev, ring_hash and rendezvous";
        let fix = "remove it, or write policy = \"rendezvous\"";
        group.reject(
            "bounded_load bounded_load_floor hash_on",
            keys,
            what,
            fix,
            reader,
        );
    }
    if !matches!(group.policy, PolicyKind::Random | PolicyKind::RoundRobin) {
        let what = "applies only to round_robin and random";
        let fix = "remove it, or write policy = \"round_robin\"";
        group.reject("dynamic_weights", keys, what, fix, reader);
    }
    tls::check_name_of_checks(group, keys, reader);
    match group.protocol {
        GroupProtocol::Http1 => {
            let fix = "remove it, or write protocol = \"h2\"";
            group.reject("http2", keys, "applies only to HTTP/2", fix, reader);
            let is_grpc = group.check.kind == CheckKind::Grpc;
            if let Some(check) = keys.get("check")
                && is_grpc
            {
                let fix = "write protocol = \"h2\"";
                reader.error(check.place, "uses gRPC, which needs HTTP/2", fix);
            }
        }
        GroupProtocol::Http2 => {
            let what = "is not available with HTTP/2 to the backends";
            let rejected = "proxy_protocol legacy_responses";
            group.reject(rejected, keys, what, "remove it", reader);
        }
    }
    check_hash_source(group, keys, reader);
    if group.check.selects_primary {
        use_one_primary(group, keys, reader);
    }
}

/// Turns a group whose check selects a primary into a failover group. Version 0.10 balanced over
/// all backends that passed, so files may have keys for that.
fn use_one_primary(group: &mut GroupConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    group.on_down = OnDown::Close;
    if group.policy == PolicyKind::Failover {
        return;
    }
    for written in ["policy", "sticky", "hedge"]
        .into_iter()
        .flat_map(|key| keys.get(key))
    {
        let what = "has no effect, because check.selects_primary sends all traffic to one backend";
        reader.warning(written.place, what, "remove it");
    }
    let default = GroupConfig::default();
    *group = GroupConfig {
        policy: PolicyKind::Failover,
        choices: PolicyKind::Failover.default_choices(),
        bounded_load: None,
        bounded_load_floor: default.bounded_load_floor,
        hash_on: None,
        backup_when: default.backup_when,
        locality: default.locality,
        hedge: None,
        dynamic_weights: None,
        rebalance: None,
        adaptive: default.adaptive,
        prefix: default.prefix,
        outlier: default.outlier,
        probe: None,
        sticky: None,
        ..group.clone()
    };
}

fn check_hash_source(group: &GroupConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    let source = group.hash_on.as_ref().map(|key| &key.source);
    let fix = match source {
        Some(ShardKeySource::Country(_) | ShardKeySource::Sni(_)) => "use a shard rule",
        Some(ShardKeySource::Random(_)) => "write policy = \"random\"",
        _ => return,
    };
    if let Some(written) = keys.get("hash_on") {
        reader.error(written.place, "has a source that groups cannot use", fix);
    }
}

fn check_locality(group: &mut GroupConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if group.policy.needs_key() || matches!(group.policy, PolicyKind::Failover | PolicyKind::Prefix)
    {
        let what = "does not apply to a policy in which all nodes must choose alike";
        let fix = "remove it, or write policy = \"adaptive\"";
        group.reject("locality", keys, what, fix, reader);
    }
}

fn check_failover(group: &mut GroupConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if group.policy != PolicyKind::Failover {
        let what = "applies only to the failover policy";
        let fix = "remove it, or write policy = \"failover\"";
        return group.reject("failback", keys, what, fix, reader);
    }
    let what = "does not apply to failover, in which only checks choose the backend";
    let rejected = "backup_when hedge outlier rebalance_connections sticky";
    group.reject(rejected, keys, what, "remove it", reader);
    let place = keys.place_at("policy");
    // The default check of a tcp listener's group never looks at a standby.
    if matches!(group.check.kind, CheckKind::Auto | CheckKind::None) {
        let fix = "add check.kind = \"tcp\", or a check for the protocol of the backends";
        reader.error(place, "needs a health check", fix);
    } else if group.check.fail_open {
        let what = "cannot use a backend that fails its check";
        reader.error(place, what, "remove check.fail_open");
    }
}

impl GroupConfig {
    /// Reports whether the group needs no backends in the configuration.
    pub(crate) fn may_be_empty(&self) -> bool {
        self.backends_file.is_some() || self.empty_status.is_some()
    }

    /// Reports whether connections to the backends come from the addresses of the clients.
    #[must_use]
    pub fn connects_as_client(&self) -> bool {
        self.source.contains(&GroupSource::Client)
    }

    pub(crate) fn has_unix_socket(&self) -> bool {
        self.backends.iter().any(|backend| {
            matches!(
                backend.address,
                BackendAddress::Host(HostAddress::Socket(Address::Unix(_)))
            )
        })
    }
}

fn check_backends(group: &GroupConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if group.may_be_empty() {
        return;
    }
    match (keys.get("backends"), keys.get("backend")) {
        (None, None) => {
            let fix = if reader.reads_files() {
                "add backends = [\"127.0.0.1:9001\"]"
            } else {
                "a group needs at least one backend: add another one, or remove the group"
            };
            reader.missing(keys.place, "backends", fix);
        }
        (Some(list), _) if group.backends.is_empty() => {
            let fix = "write at least one, such as backends = [\"127.0.0.1:9001\"]";
            if !reader.noted(list.place) {
                reader.error(list.place, "a group needs at least one backend", fix);
            }
        }
        _ => check_traffic(group, keys.place, reader),
    }
}

/// Warns if no backend accepts new traffic.
pub(crate) fn check_traffic(group: &GroupConfig, place: Place, reader: &mut Reader<'_>) {
    let accepts_traffic = group
        .backends
        .iter()
        .any(|backend| backend.weight > 0 && backend.state == BackendState::Ready);
    if !accepts_traffic {
        let what = "no backend in this group accepts new traffic";
        let fix = "give one a weight above 0 and state = \"ready\"";
        reader.warning(place, what, fix);
    }
}
