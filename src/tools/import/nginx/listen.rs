//! `listen` and `server_name`: which server gets a request. Addresses become frontends.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use weir_nginx::{bytes, milliseconds};

use super::condition::ValueTest;
use super::scope::NginxScope;
use super::{real_ip, upstream};
use crate::directive::OldDirective;
use crate::document::{TomlKeys, size};
use crate::key::Key;
use crate::keys::{self, FORBIDDEN};
use crate::model::{ImportedFrontend, VirtualServer};
use crate::pattern::Pattern;
use crate::predicate::Predicate;
use crate::report::{DirectiveId, ImportReport};
use crate::routes::{ProxyRule, RuleEffect};

/// A translated server block.
pub(super) struct NginxServer {
    pub(super) server: Rc<VirtualServer>,
    pub(super) other_names: Vec<OtherName>,
    /// The keys for the proxies that it trusts.
    pub(super) trust: TomlKeys,
    /// A directive whose outcome depends on the address of the client.
    pub(super) address_test: Option<DirectiveId>,
}

/// A server name that a site cannot have: a trailing wildcard or a regex.
pub(super) struct OtherName {
    when: Predicate,
    /// The length of a wildcard, or 0 for a regex. nginx tries the longest first.
    precedence: usize,
}

/// The addresses of `http` or `stream`, in the order of their first `listen`.
#[derive(Default)]
pub(super) struct ListenAddresses(Vec<ListenAddress>);

struct ListenAddress {
    address: String,
    port: u16,
    keys: TomlKeys,
    servers: Vec<Rc<NginxServer>>,
    default: Option<Rc<NginxServer>>,
    from: DirectiveId,
}

impl NginxServer {
    /// Returns the server as it behaves on a listener, whose trusted proxies may be those of
    /// another server.
    fn on(&self, listener: &TomlKeys, report: &ImportReport) -> Rc<VirtualServer> {
        if trust_keys(listener) == trust_keys(&self.trust) {
            return Rc::clone(&self.server);
        }
        let why = "all servers of a listener share the set_real_ip_from of the first that has one";
        let Some(from) = self.address_test else {
            report.different(self.server.from, why);
            return Rc::clone(&self.server);
        };
        report.missing(
            from,
            format!("{why}; a placeholder responds with {FORBIDDEN}"),
        );
        let mut rules = self.server.rules.to_vec();
        rules.insert(
            0,
            ProxyRule::placeholder(Predicate::constant(true), FORBIDDEN, from),
        );
        Rc::new(VirtualServer {
            rules: rules.into(),
            ..(*self.server).clone()
        })
    }
}

fn trust_keys(keys: &TomlKeys) -> Vec<(Key, &str)> {
    let trust = keys.0.iter().filter(|key| real_ip::is_trust(key.name));
    let mut pairs: Vec<_> = trust.map(|key| (key.name, &*key.value)).collect();
    pairs.sort_unstable();
    pairs
}

impl ListenAddresses {
    /// Adds a server to the address of a `listen`, or to port 80 if `listen` is the server itself.
    pub(super) fn add(
        &mut self,
        listen: &OldDirective,
        server: &Rc<NginxServer>,
        scope: &NginxScope<'_>,
    ) {
        let from = listen.id;
        let report = scope.report;
        if listen.has("quic") {
            return report.different(from, "for HTTP/3, add http3 = {} to the listener with TLS");
        }
        let written = if listen.name() == "server" {
            "80"
        } else {
            listen.word(1)
        };
        let (address, port) = match listen_address(written) {
            Some(found) if !listen.has("udp") => found,
            _ => {
                let text = "weir listens on IP addresses with TCP, and on unix sockets";
                return report.missing(from, text);
            }
        };
        report.carried(from);
        let mut keys = listener_keys(listen, scope, &server.trust);
        keys.push_text(Key::Address, &address, from);
        if listen.parameter("ipv6only") == Some("off") && written.starts_with("[::]") {
            keys.push_text(Key::Address, &format!("0.0.0.0:{port}"), from);
            let text = "IPv4 clients appear as 192.0.2.1 instead of ::ffff:192.0.2.1, in headers, \
                        logs and tests of $remote_addr";
            report.different(from, text);
        }
        let position = self.0.iter().position(|known| known.address == address);
        let position = position.unwrap_or(self.0.len());
        if position == self.0.len() {
            self.0.push(ListenAddress {
                address,
                port,
                keys: TomlKeys::default(),
                servers: Vec::new(),
                default: None,
                from,
            });
        }
        let known = &mut self.0[position];
        if known.keys.has(Key::TrustedProxies) {
            keys.0.retain(|key| !real_ip::is_trust(key.name));
        }
        for key in keys.0 {
            if key.item.is_some() {
                known.keys.insert(key);
                continue;
            }
            match known.keys.find(key.name) {
                Some(first) if *first != key => {
                    let text = "applies to a whole listener in weir, so its first server decides";
                    report.different(key.from, text);
                }
                Some(_) => {}
                None => known.keys.insert(key),
            }
        }
        known.servers.push(Rc::clone(server));
        if listen.has("default_server") || listen.has("default") {
            known.default = Some(Rc::clone(server));
        }
    }

    /// Returns a frontend for each address. Addresses that differ in nothing else share one.
    pub(super) fn into_frontends(
        mut self,
        is_tcp: bool,
        report: &ImportReport,
    ) -> Vec<ImportedFrontend> {
        // Of two addresses that overlap, weir keeps the first. A status page on loopback must not
        // displace the servers that listen on all addresses.
        let ports: Vec<u16> = self
            .0
            .iter()
            .filter_map(|known| known.port_if(IpAddr::is_unspecified))
            .collect();
        self.0.sort_by_key(|known| {
            known
                .port_if(IpAddr::is_loopback)
                .is_some_and(|port| ports.contains(&port))
        });
        let mut frontends: Vec<ImportedFrontend> = Vec::new();
        let mut positions = HashMap::new();
        for mut address in self.0 {
            let keys = &mut address.keys.0;
            keys.sort_by_key(|key| key.name != Key::Address);
            let (own, others) = keys.split_at(keys.partition_point(|key| key.name == Key::Address));
            let servers = address.default.iter().chain(&address.servers);
            let ids: Vec<_> = servers.map(|server| server.server.from).collect();
            let identity = (address.port, ids, others.to_vec());
            let position = *positions.entry(identity).or_insert(frontends.len());
            match frontends.get_mut(position) {
                Some(frontend) => frontend.keys.extend(&TomlKeys(own.to_vec())),
                None => frontends.push(address.into_frontend(is_tcp, report)),
            }
        }
        frontends
    }
}

impl ListenAddress {
    fn port_if(&self, test: fn(&IpAddr) -> bool) -> Option<u16> {
        let address: SocketAddr = self.address.parse().ok()?;
        test(&address.ip()).then_some(self.port)
    }

    fn into_frontend(self, is_tcp: bool, report: &ImportReport) -> ImportedFrontend {
        let mut keys = self.keys;
        let default = self
            .default
            .as_ref()
            .unwrap_or(&self.servers[0])
            .on(&keys, report);
        if is_tcp {
            let own = default.keys.0.iter();
            keys.0
                .extend(own.filter(|key| key.name != Key::Certificate).cloned());
        }
        let kind = match (is_tcp, keys.has(Key::TlsMinVersion)) {
            (true, _) => "tcp",
            (false, true) => "https",
            (false, false) => "http",
        };
        let servers: Vec<_> = self
            .servers
            .iter()
            .map(|server| server.on(&keys, report))
            .collect();
        let mut other_names = Vec::new();
        for (source, server) in self.servers.iter().zip(&servers) {
            other_names.extend(source.other_names.iter().map(|name| (name, server)));
        }
        other_names.sort_by_key(|(name, _)| Reverse(name.precedence));
        ImportedFrontend {
            name: match self.port {
                80 | 443 => kind.to_owned(),
                port => format!("{kind}-{port}"),
            },
            port: self.port,
            is_tcp,
            keys,
            default_certificate: None,
            fallback: fallback(&other_names, &default),
            servers,
            from: self.from,
        }
    }
}

/// Returns the names of a server that a site can have, and its other names.
pub(super) fn server_names(
    block: &OldDirective,
    report: &ImportReport,
) -> (Vec<Pattern>, Vec<OtherName>) {
    let mut hosts = Vec::new();
    let mut others = Vec::new();
    for directive in block.children("server_name") {
        report.carried(directive.id);
        for name in directive.rest(1) {
            if let Some(regex) = name.strip_prefix('~') {
                let when = ValueTest::regex_with_flag(regex).for_host();
                others.push(OtherName {
                    when,
                    precedence: 0,
                });
            } else if name.ends_with(".*") {
                let when = ValueTest::Wildcard(name).for_host();
                let precedence = name.len();
                others.push(OtherName { when, precedence });
            } else if matches!(&**name, "_" | "" | "*") {
                // Such a name is meant to match no request.
            } else if let Some(patterns) = host_patterns(name) {
                hosts.extend(patterns);
            } else {
                report.missing(directive.id, format!("{name} is not a host name"));
            }
        }
    }
    (hosts, others)
}

/// Returns the patterns for a host name, of which ".example.org" stands for two.
pub(super) fn host_patterns(name: &str) -> Option<Vec<Pattern>> {
    match name.strip_prefix('.') {
        Some(domain) => Some(vec![
            Pattern::host(domain)?,
            Pattern::host(&format!("*{name}"))?,
        ]),
        None => Some(vec![Pattern::host(name)?]),
    }
}

/// Returns the server for hosts that no site has. It tries the other names, and then behaves like
/// the default server.
fn fallback(
    other_names: &[(&OtherName, &Rc<VirtualServer>)],
    default: &Rc<VirtualServer>,
) -> Rc<VirtualServer> {
    let mut rules = Vec::new();
    for (name, server) in other_names {
        let mut when = name.when.clone();
        // Only a site with hosts can demand client certificates of its own.
        let ca_bundles = server.keys.find(Key::TlsClientAuthCaFile);
        if ca_bundles.is_some() && ca_bundles != default.keys.find(Key::TlsClientAuthCaFile) {
            when = Predicate::all([when, Predicate::Unknown]);
        }
        let enter = RuleEffect::Enter(Rc::clone(&server.rules));
        rules.push(ProxyRule::guard(when, enter, server.from));
    }
    if rules.is_empty() {
        return Rc::clone(default);
    }
    rules.extend(default.rules.iter().cloned());
    Rc::new(VirtualServer {
        rules: rules.into(),
        ..(**default).clone()
    })
}

/// Returns an address as weir writes it, and its port.
fn listen_address(text: &str) -> Option<(String, u16)> {
    if text.starts_with("unix:") {
        return Some((text.to_owned(), 0));
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') => (host, port.parse().ok()?),
        _ => text.parse().map_or((text, 80), |port| ("*", port)),
    };
    let ip: IpAddr = match host {
        "*" => [0, 0, 0, 0].into(),
        "localhost" => [127, 0, 0, 1].into(),
        host => match host.trim_matches(['[', ']']).parse() {
            Ok(ip) => ip,
            // weir rejects a host name later, when its clients have got their placeholder.
            Err(_) => return Some((format!("{host}:{port}"), port)),
        },
    };
    Some((SocketAddr::new(ip, port).to_string(), port))
}

fn listener_keys(listen: &OldDirective, scope: &NginxScope<'_>, trust: &TomlKeys) -> TomlKeys {
    let mut keys = TomlKeys::default();
    if !scope.is_stream() {
        for (name, key) in [
            ("keepalive_timeout", Key::TimeoutsIdle),
            ("client_header_timeout", Key::TimeoutsHead),
        ] {
            if let Some(directive) = scope.setting(name) {
                upstream::timeout(directive, key, &mut keys, scope.report);
            }
        }
    } else if let Some(directive) = scope.setting("proxy_timeout") {
        let time = milliseconds(directive.word(1), 1000);
        keys::relay_timeout(&mut keys, time, directive.id, scope.report);
    }
    let has_http2 = scope.enabled("http2").is_some() || listen.has("http2");
    if listen.has("ssl") || scope.enabled("ssl").is_some() {
        tls_keys(listen, scope, &mut keys);
    } else if has_http2 && !scope.is_stream() {
        keys.set(Key::Http2, "{}", listen.id);
    }
    keys.extend(trust);
    if !listen.has("proxy_protocol") {
        keys.0.retain(|key| key.name != Key::ProxyProtocolFrom);
    } else if !keys.has(Key::ProxyProtocolFrom) {
        keys::expect_proxy_protocol(&mut keys, listen.id);
    }
    if let Some(requests) = scope.setting("keepalive_requests") {
        let number: u64 = requests.word(1).parse().unwrap_or(0);
        keys.set(Key::LimitsRequestsPerConnection, number, requests.id);
    }
    if !scope.is_stream() {
        head_limits(listen, scope, &mut keys);
    }
    keys
}

/// nginx reads a head into one small buffer and several large ones. A line must fit into one.
fn head_limits(listen: &OldDirective, scope: &NginxScope<'_>, keys: &mut TomlKeys) {
    let small = scope.setting("client_header_buffer_size");
    let large = scope.setting("large_client_header_buffers");
    let first = small.and_then(|small| bytes(small.word(1))).unwrap_or(0);
    let count = large.and_then(|large| bytes(large.word(1))).unwrap_or(4);
    let each = large
        .and_then(|large| bytes(large.word(2)))
        .unwrap_or(8 << 10);
    let from = large.or(small).unwrap_or(listen).id;
    keys::head_bytes(
        keys,
        each.saturating_mul(count).saturating_add(first),
        from,
        scope.report,
    );
    let line = each.max(first).min(keys::HEAD_BYTES_MAX);
    if line > 8 << 10 {
        keys.set(Key::LimitsTargetBytes, size(line), from);
    }
}

fn tls_keys(listen: &OldDirective, scope: &NginxScope<'_>, keys: &mut TomlKeys) {
    let protocols = scope.setting("ssl_protocols");
    let is_newest = protocols.is_some_and(|protocols| protocols.rest(1) == ["TLSv1.3"]);
    let version = if is_newest { "1.3" } else { "1.2" };
    keys.set_text(Key::TlsMinVersion, version, protocols.unwrap_or(listen).id);
    if let Some(old) = protocols.filter(|list| list.has("TLSv1") || list.has("TLSv1.1")) {
        scope
            .report
            .different(old.id, "weir has only TLS 1.2 and 1.3");
    }
    if let Some(tickets) = scope.setting("ssl_session_tickets")
        && tickets.has("off")
    {
        keys.set(Key::TlsSessionTickets, false, tickets.id);
    }
}
