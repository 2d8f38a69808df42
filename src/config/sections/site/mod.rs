//! Sites: host names, and everything that holds for requests to them.
//!
//! A request belongs to the site with the most specific host on its listener: an exact name, then
//! the longest wildcard, then a site without hosts. If no route of that site matches and the site
//! has no destination, the response is 404, never that of another site: otherwise a client could
//! evade the access rules of a site by a request that none of its routes matches.

pub(crate) mod authentication;
pub(crate) mod certificate;
pub(crate) mod compression;
pub(crate) mod cors;
pub(crate) mod defaults;
pub(crate) mod mirror;
pub(crate) mod replies;
pub(crate) mod route;
pub(crate) mod tls;

use std::collections::HashMap;
use std::sync::Arc;

use weir_base::ticks::Timeout;

use super::listener::{ListenerConfig, Protocol};
use super::node::access_log::SiteAccessLog;
use super::node::buffer::BufferLimit;
use super::rate_limit::RateLimit;
use super::rules::{RequestRules, ResponseRules, response};
use crate::Config;
use crate::reader::address::Network;
use crate::reader::fields::{Bytes, SECOND};
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::references::{GroupRef, ListenerRef};
use crate::reader::switch::Switch;
use crate::reader::text::site_name;
use crate::reader::value::{Data, Place, TableEntry, Value};
use crate::validate::shard_chains::Chains;
use authentication::Authentication;
use certificate::SiteCertificate;
use compression::Compression;
use cors::Cors;
use defaults::{KnownDefaults, SITE_DEFAULTS};
use mirror::MirrorConfig;
use replies::ErrorPage;
use route::{HostPattern, RouteAction, RouteConfig};
use tls::SiteTls;

section! {
    /// A site: host names, and what holds for requests to them. Repeat the section for each site. A
    /// request belongs to the site with the most specific host: an exact name, then the longest
    /// wildcard, then the site without hosts. In a file, a site may list its backends itself, such
    /// as backends = ["127.0.0.1:8000"]: they become a group with the name of the site.
    pub struct SiteConfig {
        /// Unique; used in logs, metrics and the API. Default: the first host, or "default" for a
        /// site without hosts. It must be written if the first host is a wildcard.
        name: Arc<str>, as site_name, like "shop";
        /// A host, or a list of hosts; without this key, every host that no other site has.
        /// "*.example.org" matches every name below example.org at any depth, but not example.org
        /// itself. Letter case, port and a final dot of the request's host are ignored. An IPv6
        /// address may be written with or without brackets.
        hosts: Vec<HostPattern>, distinct 4096, like ["shop.example.org", "*.shop.example.org"];
        /// The names of the listeners that serve the site. Default: every http listener. Then
        /// requests without TLS are redirected to https as soon as there is a certificate for their
        /// host that is not self-signed, unless a trusted proxy says that its client used https.
        ///
        /// On a tcp listener, a site gets the connections whose TLS handshake names one of its
        /// hosts (SNI), and has none of the keys for HTTP.
        listeners: Vec<ListenerRef>, distinct 1024, like ["https"];
        /// The name of a [[certificate]] for the hosts of this site. Without this key, each host
        /// that no certificate has gets one of its own, which weir orders from the authority in
        /// [acme]; until it is there, and for names that no public authority accepts (localhost,
        /// addresses, .internal), a self-signed one serves. With false, nothing is ordered, and a
        /// site without a matching certificate is served only on listeners without TLS.
        certificate: Option<SiteCertificate>, like "wildcard";
        /// The requests that match no route. Without it, they get 404.
        action: Option<RouteAction>;
        /// Send copies of the requests to a second group, and drop its responses. Copies of POST
        /// have their side effects there, too. A copy is sent when its request is complete, with
        /// the request rules of site, route and that group. It is not retried, never waits in a
        /// queue and is not in the access log. Upgrades are not copied, and neither is anything
        /// while 256 copies of a worker are unfinished or the node is overloaded; see
        /// weir_mirror_requests_total. A list sends copies to several groups.
        mirror: Vec<MirrorConfig>, distinct 16, like { group = "staging", percent = 10 };
        /// With true, a complete request goes on until its backend responds, even if its client has
        /// left: for webhooks whose senders do not wait. With false, weir closes the connection to
        /// the backend and logs 499.
        ignore_client_abort: bool = false;
        /// Addresses or networks of the clients that may use the site; others get 403. Without this
        /// key, all clients may use it.
        allow: Vec<Network>, distinct 4096, like ["10.0.0.0/8", "fd00::/8"];
        /// Addresses or networks of clients that may not use the site, even if allow contains them.
        deny: Vec<Network>, distinct 4096, like ["192.0.2.0/24"];
        /// Rate limits for each client. Requests beyond them get 429 with Retry-After.
        rate_limits["rate_limit"]: Vec<RateLimit>, distinct 16, like {
            requests = 100, burst = 200
        };
        /// Pages for errors that weir reports itself, such as 503 if no backend is available, and
        /// with intercept for those of the backends.
        error_pages["error_page"]: Vec<ErrorPage>, distinct 64, like [
            { status = [502, 503], body = "${file:/etc/weir/503.html}" }
        ];
        /// Compress the responses of backends for clients that accept it: true, or a table. Nothing
        /// is held back, so streams of events arrive at once. With TLS, do not compress pages that
        /// repeat a part of the request next to a secret (BREACH): write compression = false in
        /// their route. A strong ETag such as "a" becomes W/"weir~a" in a compressed response. In
        /// If-Match and If-None-Match, the backend gets it back as "a".
        compression: Option<Switch<Compression>>, like true;
        /// Let the pages of other sites read responses (CORS). weir answers preflights itself,
        /// before it asks for authentication, and sets the Access-Control headers of all responses,
        /// in place of those of the backends.
        cors: Option<Switch<Cors>>, like { origins = ["https://app.example.org"] };
        /// The access log for requests to the site: false for none, a path for a file of its own,
        /// to which the settings of [access_log] do not apply. Default: true, the log of
        /// [access_log].
        access_log: Option<SiteAccessLog>, like { path = "shop.log", format = "combined" };
        /// As for a group, and instead of the value of the group.
        request_buffering: Option<BufferLimit>, like "100MiB";
        /// As for a group, and instead of the value of the group.
        response_buffering: Option<BufferLimit>, like "32MiB";
        /// With false, the authentication of [site_defaults] does not apply. Clients then need
        /// none, unless the site has its own basic_auth or forward_auth.
        needs_authentication["authentication"]: bool = true;
        authentication: Option<Authentication>;
        timeouts: SiteTimeouts;
        limits: SiteLimits;
        request: RequestRules;
        response: ResponseRules;
        tls: Option<SiteTls>;
        routes["route"]: Vec<RouteConfig>;
    }
    then check
}

section! {
    /// Timeouts of requests to this site.
    #[derive(Copy)]
    pub struct SiteTimeouts (inline) {
        /// Longest pause while a request body is received, or while the client does not read the
        /// response.
        body: Timeout = (60 * SECOND).into();
        /// Longest silence in both directions, if the connections of the site are relayed: on a tcp
        /// listener, or with tls = "passthrough". Default: that of the tcp listener, or "1h".
        idle: Option<Timeout>, like "8h";
    }
}

section! {
    /// Size limits of requests to this site.
    #[derive(Copy)]
    pub struct SiteLimits (inline) {
        /// Maximum size of a request body, or "none"; a longer one gets 413.
        body_bytes: Option<Bytes>, like "20MB";
    }
}

impl SiteLimits {
    /// Returns the maximum size of a request body; `u64::MAX` for no limit.
    #[inline]
    #[must_use]
    pub fn body_bytes_max(&self) -> u64 {
        self.body_bytes.map_or(u64::MAX, |bytes| bytes.0)
    }
}

impl SiteConfig {
    /// Returns the hosts of the site; `None` stands for every host that no other site has.
    pub(crate) fn host_keys(&self) -> Vec<Option<&HostPattern>> {
        match &self.hosts[..] {
            [] => vec![None],
            hosts => hosts.iter().map(Some).collect(),
        }
    }

    /// Returns what happens to the requests of a route: its own action, or that of the site.
    #[must_use]
    pub fn action_of<'s>(&'s self, route: &'s RouteConfig) -> Option<&'s RouteAction> {
        route.action.as_ref().or(self.action.as_ref())
    }

    /// Returns the mirrors for the requests of a route: its own, or those of the site.
    pub fn mirrors_of<'s>(&'s self, route: &'s RouteConfig) -> impl Iterator<Item = MirrorConfig> {
        let mirrors = if route.mirror.is_empty() {
            &self.mirror
        } else {
            &route.mirror
        };
        mirrors.iter().copied().filter(|it| it.percent > 0)
    }

    /// Returns the groups that the site and its routes name as mirrors, once for each time.
    pub fn mirror_groups(&self) -> impl Iterator<Item = GroupRef> {
        let of_routes = self.routes.iter().flat_map(|route| &route.mirror);
        let mirrors = self.mirror.iter().chain(of_routes);
        mirrors.filter_map(|mirror| mirror.group)
    }
}

/// Writes out what a file may leave out of a site: its name, if it has a host, and the group for
/// the backends that it lists itself.
pub(crate) fn complete(root: &mut Value<'_>) {
    let Data::Table(keys) = &mut root.data else {
        return;
    };
    let Some(sites) = keys.iter_mut().find(|entry| entry.key == "site") else {
        return;
    };
    let Data::List(sites) = &mut sites.value.data else {
        return;
    };
    let mut groups = Vec::new();
    for site in sites {
        let start = site.place.start as usize;
        let name = site.get("name").and_then(Value::text).map(str::to_owned);
        let name = name.or_else(|| default_name(site));
        let (Data::Table(keys), Some(name)) = (&mut site.data, name) else {
            continue;
        };
        let text = |key: &'static str| {
            let text = Value::new(start, Data::Text(name.clone().into()));
            TableEntry::new(key.into(), start, text)
        };
        if keys.iter().all(|entry| entry.key != "name") {
            keys.push(text("name"));
        }
        let is_alone = keys.iter().all(|entry| entry.key != "group");
        if let Some(at) = keys.iter().position(|entry| entry.key == "backends")
            && is_alone
        {
            let backends = keys.remove(at);
            let start = backends.start as usize;
            keys.push(text("group"));
            groups.push(Value::new(start, Data::Table(vec![text("name"), backends])));
        }
    }
    append(keys, "group", groups);
}

/// Adds the listeners `http` and `https` to a configuration that has a site for them, but no http
/// listener. A listener with TLS that serves no site would need a certificate, so it is left out.
/// A section named `https` without an address only adds its keys to that listener.
pub(crate) fn add_listeners(root: &mut Value<'_>) {
    let listeners = root.get("listener").map_or(&[][..], Value::items);
    if listeners.iter().any(|listener| {
        listener.get("protocol").and_then(Value::text) != Some("tcp") && !extends_https(listener)
    }) {
        return;
    }
    let sites = root.get("site").map_or(&[][..], Value::items);
    let Some(first) = sites.iter().find(|site| is_for(site, &["http", "https"])) else {
        return;
    };
    let start = first.place.start as usize;
    let needs_https = sites.iter().any(|site| is_for(site, &["https"]));
    let Data::Table(keys) = &mut root.data else {
        return;
    };
    let mut added = vec![listener_at(start, "http", 80)];
    if let Some(written) = https_extension(keys) {
        complete_https(written);
    } else if needs_https {
        let mut https = listener_at(start, "https", 443);
        complete_https(&mut https);
        added.push(https);
    }
    append(keys, "listener", added);
}

fn extends_https(listener: &Value<'_>) -> bool {
    listener.get("name").and_then(Value::text) == Some("https") && listener.get("address").is_none()
}

/// Returns the section that adds keys to the listener `https`.
fn https_extension<'k, 'v>(keys: &'k mut [TableEntry<'v>]) -> Option<&'k mut Value<'v>> {
    let entry = keys.iter_mut().find(|entry| entry.key == "listener")?;
    let Data::List(listeners) = &mut entry.value.data else {
        return None;
    };
    listeners.iter_mut().find(|it| extends_https(it))
}

/// Adds the addresses of the listener `https` and its TLS, unless the section has them.
fn complete_https(listener: &mut Value<'_>) {
    let start = listener.place.start as usize;
    let Data::Table(keys) = &mut listener.data else {
        return;
    };
    for (key, data) in [
        ("address", all_addresses(start, 443)),
        ("tls", Data::Table(Vec::new())),
    ] {
        if keys.iter().all(|entry| entry.key != key) {
            keys.push(TableEntry::new(key.into(), start, Value::new(start, data)));
        }
    }
}

/// Reports whether a site is served by one of these listeners, if they speak http.
fn is_for(site: &Value<'_>, listeners: &[&str]) -> bool {
    site.get("listeners").is_none_or(|named| {
        let mut names = named.as_list().iter().filter_map(Value::text);
        names.any(|name| listeners.contains(&name))
    })
}

/// Returns the section of a listener for all IPv4 and IPv6 addresses.
fn listener_at<'v>(start: usize, name: &'static str, port: u16) -> Value<'v> {
    let keys = [
        ("name", Data::Text(name.into())),
        ("address", all_addresses(start, port)),
    ];
    let entries =
        keys.map(|(key, data)| TableEntry::new(key.into(), start, Value::new(start, data)));
    Value::new(start, Data::Table(entries.into()))
}

fn all_addresses<'v>(start: usize, port: u16) -> Data<'v> {
    let addresses = ["0.0.0.0", "[::]"]
        .map(|all| Value::new(start, Data::Text(format!("{all}:{port}").into())));
    Data::List(addresses.into())
}

/// Adds sections to a list of sections, which may be missing.
fn append<'v>(keys: &mut Vec<TableEntry<'v>>, key: &'static str, sections: Vec<Value<'v>>) {
    if sections.is_empty() {
        return;
    }
    match keys.iter_mut().find(|entry| entry.key == key) {
        Some(TableEntry { value, .. }) => {
            if let Data::List(known) = &mut value.data {
                known.extend(sections);
            }
        }
        None => {
            let list = Value::new(0, Data::List(sections));
            keys.push(TableEntry::new(key.into(), 0, list));
        }
    }
}

/// Returns the name of a site that has none: its first host, or "default" if it has no hosts.
fn default_name(site: &Value<'_>) -> Option<String> {
    let Some(hosts) = site.get("hosts") else {
        return Some("default".to_owned());
    };
    let first = hosts.as_list().first()?.text()?;
    (!first.contains('*')).then(|| first.trim_matches(['[', ']']).to_ascii_lowercase())
}

fn check(site: &mut SiteConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    for key in ["hosts", "listeners"] {
        if let Some(list) = keys.get(key).filter(|list| list.is_empty_list()) {
            let fix = "write a value, or remove the key to match everything";
            reader.error(list.place, "an empty list matches nothing", fix);
        }
    }
    mirror::check_group(keys, reader);
    if reader.key().name == SITE_DEFAULTS {
        response::check_defaults(keys, reader);
        return route::check_all(site, keys, reader);
    }
    if *site.name == *SITE_DEFAULTS {
        let place = keys.get("name").map_or(keys.place, |name| name.place);
        let what = "is the name of the settings for all sites";
        reader.error(place, what, "choose another name, or write [site_defaults]");
    }
    let destination = ["group", "shard", "redirect", "return"]
        .iter()
        .find_map(|key| keys.get(key));
    match destination {
        None if keys.get("route").is_none() => {
            reader.missing(keys.place, "group", "add group = \"app\"");
        }
        Some(destination) if site.routes.iter().any(RouteConfig::takes_all) => {
            let what = "is never used: a route without conditions matches all";
            let fix = "remove it, or give that route a condition";
            reader.warning(destination.place, what, fix);
        }
        _ => {}
    }
    let defaults = reader.site_defaults.as_ref();
    if !defaults.is_some_and(KnownDefaults::has_authentication) {
        let method = site.authentication.as_ref();
        authentication::check(site.needs_authentication, method, keys, reader);
    }
    route::check_all(site, keys, reader);
    if let Some(defaults) = reader.site_defaults.clone() {
        defaults.complete(site, keys, reader);
        response::check_inherited(&site.response, keys, reader);
    }
}

/// Checks what sites have in common: the listeners, and who gets the requests of a host.
pub(super) fn check_all(
    config: &Config,
    chains: &Chains,
    root: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    let written = root.get("site").map_or(&[][..], Value::items);
    if let Some(keys) = root.get(SITE_DEFAULTS) {
        check_routes(&config.site_defaults.routes, config, chains, keys, reader);
    }
    let mut owners: HashMap<(usize, Option<&HostPattern>), Place> = HashMap::new();
    for (site, keys) in config.sites.iter().zip(written) {
        check_with_others(site, config, chains, keys, reader);
        let hosts = site.host_keys();
        let place = keys.get("hosts").map_or(keys.place, |hosts| hosts.place);
        for (at, _) in config.listeners_of(site) {
            for host in &hosts {
                let Some(first) = owners.insert((at, *host), place) else {
                    continue;
                };
                if first == place || reader.noted(place) {
                    continue;
                }
                let what = match host {
                    Some(host) => format!("{host} belongs to another site"),
                    None => "every other host belongs to another site".to_owned(),
                };
                let what = format!("{what} {}", reader.place(first));
                let fix = "remove it from one of them, or serve them on different listeners";
                reader.error(place, what, fix);
            }
        }
    }
}

/// Checks a site together with its listeners and shard rules.
pub(crate) fn check_with_others(
    site: &SiteConfig,
    config: &Config,
    chains: &Chains,
    keys: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    tls::check_listeners(site, config, keys, reader);
    crate::validate::rate_zones::check_site(site, config, keys, reader);
    if tls::relays(site, config) {
        tls::check_relaying(site, config, chains, keys, reader);
    } else {
        check_http(site, config, chains, keys, reader);
    }
}

/// Checks what only sites for HTTP have.
fn check_http(
    site: &SiteConfig,
    config: &Config,
    chains: &Chains,
    keys: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    check_server_names(site, config, keys, reader);
    let routes = config.site_defaults.own_routes(site);
    check_routes(routes, config, chains, keys, reader);
    check_shard(site.action.as_ref(), config, chains, keys, reader);
    let idle = keys.get("timeouts").and_then(|it| it.get("idle"));
    if let Some(written) = idle.filter(|_| site.timeouts.idle.is_some()) {
        let what = "applies only to connections that are relayed";
        let fix = "write timeouts.idle in the listener, or timeouts.tunnel in the group";
        reader.error(written.place, what, fix);
    }
}

/// Checks the shard rules of routes, which are written in the section `keys`.
fn check_routes(
    routes: &[RouteConfig],
    config: &Config,
    chains: &Chains,
    keys: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    let written = keys.get("route").map_or(&[][..], Value::items);
    for (route, keys) in routes.iter().zip(written) {
        check_shard(route.action.as_ref(), config, chains, keys, reader);
    }
}

fn check_shard(
    action: Option<&RouteAction>,
    config: &Config,
    chains: &Chains,
    keys: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    if let (Some(RouteAction::Shard(rule)), Some(written)) = (action, keys.get("shard")) {
        chains.check_keys(*rule, config, Protocol::Http, written, reader);
    }
}

/// Reports `sni` conditions that can never match, because no listener of the site has TLS.
fn check_server_names(
    site: &SiteConfig,
    config: &Config,
    keys: &Value<'_>,
    reader: &mut Reader<'_>,
) {
    if config.listeners_of(site).any(|(_, it)| it.tls.is_some()) {
        return;
    }
    let written = keys.get("route").map_or(&[][..], Value::items);
    let used = written.iter().filter_map(|route| route.get("sni"));
    for condition in used.filter(|it| !it.is_empty_list()) {
        let what = "can never match: no listener of the site has tls";
        let fix = "add [listener.tls], or remove the condition";
        reader.error(condition.place, what, fix);
    }
}

impl Config {
    /// Returns the listeners that serve a site, with their positions.
    pub fn listeners_of<'c>(
        &'c self,
        site: &'c SiteConfig,
    ) -> impl Iterator<Item = (usize, &'c Arc<ListenerConfig>)> {
        self.listeners
            .iter()
            .enumerate()
            .filter(|(at, listener)| match &site.listeners[..] {
                [] => {
                    let is_http = listener.protocol == Protocol::Http;
                    is_http && (listener.tls.is_some() || !site.needs_tls())
                }
                named => named.contains(&ListenerRef(*at)),
            })
    }
}
