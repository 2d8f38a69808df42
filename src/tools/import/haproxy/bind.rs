//! The `bind` lines of a frontend, and its settings for connections.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;

use super::server::OptionWords;
use super::{HaproxyFile, ProxySection};
use crate::directive::OldDirective;
use crate::document::{SectionKind, TomlKeys, size};
use crate::files;
use crate::key::Key;
use crate::keys;
use crate::model::{ImportedFrontend, Translation, VirtualServer};
use crate::report::DirectiveId;

/// Each port of a range needs a listener.
const PORTS_MAX: u16 = 128;

/// The paths of certificates, each with that of its key.
type CertificateFiles = Vec<(PathBuf, PathBuf)>;

/// The addresses with one port and the same options.
pub(super) struct BoundPort {
    pub(super) port: u16,
    addresses: TomlKeys,
    keys: TomlKeys,
    certificate: Option<String>,
    from: DirectiveId,
}

pub(super) fn read(
    file: &HaproxyFile<'_>,
    proxy: &ProxySection<'_>,
    is_tcp: bool,
    translation: &mut Translation,
) -> Vec<BoundPort> {
    let mut ports: Vec<BoundPort> = Vec::new();
    // Old versions have the address after the name.
    let header = Some(proxy.section).filter(|header| header.word(2).contains(':'));
    for line in header.into_iter().chain(proxy.all(&["bind"])) {
        let at = if line.name() == "bind" { 1 } else { 2 };
        file.report.carried(line.id);
        if line.has("ssl")
            && proxy
                .all(&["ssl-f-use"])
                .iter()
                .any(|used| used.has("required"))
        {
            let text = "ssl-f-use verifies clients, so the address is left out; write \
                        [[certificate]], and client_auth in [site.tls]";
            file.report.missing(line.id, text);
            continue;
        }
        let mut certificates = Vec::new();
        let Some(mut keys) = options(file, line, at + 1, &mut certificates) else {
            continue;
        };
        connection_keys(proxy, is_tcp, &mut keys);
        if !is_tcp {
            let head = file.limit_heads(&mut keys);
            keys.set(Key::LimitsTargetBytes, size(head), proxy.section.id);
        }
        let added = certificates
            .iter()
            .map(|(chain, key)| translation.certificate(chain, key, line.id, file.report));
        let names: Vec<String> = added.flatten().collect();
        for text in line.word(at).split(',').filter(|text| !text.is_empty()) {
            if text.starts_with("quic") {
                file.report.different(
                    line.id,
                    "for HTTP/3, add http3 = {} to the listener with TLS",
                );
                continue;
            }
            let found = addresses(text, line.has("v6only")).unwrap_or_else(|| {
                let text = format!(
                    "weir listens on IP addresses with up to {PORTS_MAX} ports, and on unix sockets"
                );
                file.report.missing(line.id, text);
                Vec::new()
            });
            for (address, port) in found {
                let known = ports
                    .iter()
                    .position(|bound| bound.port == port && bound.keys == keys);
                let position = known.unwrap_or_else(|| {
                    ports.push(BoundPort {
                        port,
                        addresses: TomlKeys::default(),
                        keys: keys.clone(),
                        certificate: names.first().cloned(),
                        from: line.id,
                    });
                    ports.len() - 1
                });
                ports[position]
                    .addresses
                    .push_text(Key::Address, &address, line.id);
            }
        }
    }
    ports
}

pub(super) fn add_frontends(
    ports: Vec<BoundPort>,
    of_rules: &TomlKeys,
    is_tcp: bool,
    server: &Rc<VirtualServer>,
    translation: &mut Translation,
) {
    let has_several = ports.len() > 1;
    for BoundPort {
        port,
        mut addresses,
        keys,
        certificate,
        from,
    } in ports
    {
        addresses.extend(&keys);
        addresses.extend(of_rules);
        translation.frontends.push(ImportedFrontend {
            name: if has_several {
                format!("{}-{port}", server.name)
            } else {
                server.name.clone()
            },
            port,
            is_tcp,
            keys: addresses,
            default_certificate: certificate,
            servers: Vec::new(),
            fallback: Rc::clone(server),
            from,
        });
    }
}

/// Lets the admin interface take the place of a proxy that has only statistics.
pub(super) fn add_admin(proxy: &ProxySection<'_>, translation: &mut Translation) {
    let text = "the admin interface has the dashboard and /metrics; it listens on 127.0.0.1 only, \
                and asks for a token";
    for line in [proxy.section].into_iter().chain(&proxy.section.block) {
        proxy.report.different(line.id, text);
    }
    let written = proxy
        .all(&["bind"])
        .first()
        .map_or(proxy.section.word(2), |bind| bind.word(1));
    let keys = translation.section(SectionKind::Admin, proxy.section.id);
    if let Some((_, port @ 1..)) = addresses(written, false).and_then(|mut found| found.pop()) {
        keys.set_text(Key::Address, &format!("127.0.0.1:{port}"), proxy.section.id);
    }
}

/// Returns an address without a prefix such as `ipv4@` that weir does not need.
pub(super) fn without_family(address: &str) -> &str {
    match address.split_once('@') {
        Some(("ipv4" | "ipv6" | "unix" | "tcp", rest)) => rest,
        _ => address,
    }
}

/// Returns the addresses as weir writes them, each with its port.
fn addresses(text: &str, is_v6_only: bool) -> Option<Vec<(String, u16)>> {
    let bare = without_family(text);
    if bare.starts_with('/') {
        return Some(vec![(format!("unix:{bare}"), 0)]);
    }
    let (host, ports) = bare.rsplit_once(':')?;
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let range = first.parse::<u16>().ok()?..=last.parse().ok()?;
    if range.is_empty() || range.len() > usize::from(PORTS_MAX) {
        return None;
    }
    let host: IpAddr = match host.trim_matches(['[', ']']) {
        "" | "*" if text.starts_with("ipv6@") => [0_u16; 8].into(),
        "" | "*" => [0, 0, 0, 0].into(),
        "localhost" => [127, 0, 0, 1].into(),
        host => host.parse().ok()?,
    };
    let mut hosts = vec![host];
    if host.is_ipv6() && host.is_unspecified() && !is_v6_only {
        hosts.push([0, 0, 0, 0].into());
    }
    let all = range.flat_map(|port| {
        hosts
            .iter()
            .map(move |host| (SocketAddr::new(*host, port).to_string(), port))
    });
    Some(all.collect())
}

/// Returns the keys for the options of a `bind`, or `None` if it would be unsafe to open the
/// address without one of them.
fn options(
    file: &HaproxyFile<'_>,
    line: &OldDirective,
    start: usize,
    found: &mut CertificateFiles,
) -> Option<TomlKeys> {
    let from = line.id;
    let mut keys = TomlKeys::default();
    let mut written = Vec::new();
    if line.has("ssl") {
        keys.set_text(Key::TlsMinVersion, "1.2", from);
        for defaults in file.global.all(&["ssl-default-bind-options"]) {
            written.extend(defaults.rest(1).iter().map(|word| (&**word, defaults.id)));
        }
    }
    written.extend(line.rest(start).iter().map(|word| (&**word, from)));
    let mut words = OptionWords::new(&written);
    while let Some((option, _)) = words.next_option() {
        match option {
            "force-tlsv13" | "no-tlsv12" => keys.set_text(Key::TlsMinVersion, "1.3", from),
            "ssl-min-ver" => {
                let version = if words.value() == "TLSv1.3" {
                    "1.3"
                } else {
                    "1.2"
                };
                keys.set_text(Key::TlsMinVersion, version, from);
            }
            "no-tls-tickets" => keys.set(Key::TlsSessionTickets, false, from),
            "strict-sni" => keys.set(Key::TlsStrictSni, true, from),
            "alpn" => {
                for protocol in words.value().split(',') {
                    keys.push_text(Key::TlsAlpn, protocol, from);
                }
            }
            "crt" => certificates(file, words.value(), from, found),
            "crt-list" => certificate_list(file, words.value(), from, found)?,
            "accept-proxy" => keys::expect_proxy_protocol(&mut keys, from),
            "proto" => {
                if words.value() == "h2" {
                    keys.set(Key::Http2, "{}", from);
                }
            }
            "backlog" => keys.set(Key::Backlog, words.number(), from),
            "maxconn" => keys.set(Key::ConnectionsMax, words.number(), from),
            "mode" => keys.set_text(Key::UnixSocketMode, words.value(), from),
            "user" | "uid" => keys.set_text(Key::UnixSocketUser, words.value(), from),
            "group" | "gid" => keys.set_text(Key::UnixSocketGroup, words.value(), from),
            "interface" | "namespace" => {
                let text = format!(
                    "weir cannot listen by {option}, so the address is left out; write its IP \
                     address"
                );
                file.report.missing(from, text);
                return None;
            }
            "ssl" | "v4v6" | "v6only" => {}
            "verify" | "ca-file" | "crl-file" => words.skip_value(),
            _ => words.skip_option(option, from, file.report),
        }
    }
    with_client_auth(file, line, &words, keys)
}

/// Completes the keys for TLS. Returns `None` if clients must be verified and cannot be.
fn with_client_auth(
    file: &HaproxyFile<'_>,
    line: &OldDirective,
    words: &OptionWords<'_>,
    mut keys: TomlKeys,
) -> Option<TomlKeys> {
    if !line.has("ssl") {
        keys.0.retain(|key| !key.name.is_tls());
    } else if let Some(mode @ ("required" | "optional")) = words.last_value("verify") {
        let ca_file = words
            .last_value("ca-file")
            .map(|path| file.path("ca-base", path));
        let crl_file = words
            .last_value("crl-file")
            .map(|path| file.path("ca-base", path));
        let ca_file = ca_file.unwrap_or_default();
        if !keys::client_auth(
            &mut keys,
            mode,
            &ca_file,
            crl_file.as_deref(),
            line.id,
            file.report,
        ) {
            return None;
        }
    }
    Some(keys)
}

/// Adds the certificates that `crt` refers to: a file, a directory, or an entry of a `crt-store`.
fn certificates(
    file: &HaproxyFile<'_>,
    name: &str,
    from: DirectiveId,
    found: &mut CertificateFiles,
) {
    if let Some((store, entry)) = name.strip_prefix('@').and_then(|rest| rest.split_once('/'))
        && let Some(store) = file.section("crt-store", store)
        && let Some(load) = store.children("load").find(|load| load.has(entry))
    {
        for line in &store.block {
            file.report.carried(line.id);
        }
        let chain = stored_path(
            file,
            store,
            "crt-base",
            load.after("crt").unwrap_or_default(),
        );
        let key = load
            .after("key")
            .map(|key| stored_path(file, store, "key-base", key));
        return found.push((chain.clone(), key.unwrap_or(chain)));
    }
    let path = file.path("crt-base", name);
    let mut chains = if path.is_dir() {
        files::matching(&path.join("*"))
    } else {
        vec![path]
    };
    chains.retain(|chain| {
        let extension = chain.extension().and_then(|extension| extension.to_str());
        !chain.is_dir() && !matches!(extension, Some("key" | "ocsp" | "issuer" | "sctl"))
    });
    if chains.is_empty() {
        file.report
            .missing(from, format!("there is no certificate in {name}"));
    }
    for chain in chains {
        let beside = [
            PathBuf::from(format!("{}.key", chain.display())),
            chain.with_extension("key"),
        ];
        let key = match beside.into_iter().find(|key| key.exists()) {
            Some(key) if files::check_certificate(&chain, &chain).is_err() => key,
            _ => chain.clone(),
        };
        found.push((chain, key));
    }
}

fn stored_path(file: &HaproxyFile<'_>, store: &OldDirective, base: &str, name: &str) -> PathBuf {
    match store.children(base).next() {
        Some(base) => file.directory.find(base.word(1)).join(name),
        None => file.path(base, name),
    }
}

/// Adds the certificates of a `crt-list`. Returns `None` if it may require client certificates.
fn certificate_list(
    file: &HaproxyFile<'_>,
    name: &str,
    from: DirectiveId,
    found: &mut CertificateFiles,
) -> Option<()> {
    let list = files::read(&file.directory.find(name)).ok();
    let verifies = |text: &str| text.split([' ', '\t', ']']).any(|word| word == "required");
    let Some(list) = list.filter(|text| !verifies(text)) else {
        let text = "the list cannot be read, or verifies clients, so the address is left out; \
                    write [[certificate]], and client_auth in [site.tls]";
        file.report.missing(from, text);
        return None;
    };
    for line in list
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
    {
        let mut words = line.split_whitespace();
        if let Some(name) = words.next() {
            certificates(file, name, from, found);
        }
        if words.next().is_some() {
            let text = "weir chooses a certificate by its own names, without the list's options";
            file.report.different(from, text);
        }
    }
    Some(())
}

fn connection_keys(proxy: &ProxySection<'_>, is_tcp: bool, keys: &mut TomlKeys) {
    let report = proxy.report;
    let timeouts: [(&[&str], Key); 2] = if is_tcp {
        [
            (&["timeout:client", "clitimeout"], Key::TimeoutsIdle),
            (&["timeout:tunnel"], Key::TimeoutsIdle),
        ]
    } else {
        [
            (&["timeout:http-request"], Key::TimeoutsHead),
            (&["timeout:http-keep-alive"], Key::TimeoutsIdle),
        ]
    };
    for (keywords, key) in timeouts {
        if let Some((time, line)) = proxy.timeout(keywords) {
            if is_tcp {
                keys::relay_timeout(keys, time, line.id, report);
            } else {
                keys::timeout(keys, key, time, line.id, report);
            }
        }
    }
    for (keyword, key) in [("maxconn", Key::ConnectionsMax), ("backlog", Key::Backlog)] {
        if let Some(line) = proxy.setting(&[keyword])
            && let Some(number @ 1..) = report.read(line.id, line.word(1).parse::<u32>().ok())
        {
            keys.set(key, number, line.id);
        }
    }
    if !is_tcp && let Some(line) = proxy.setting(&["monitor-uri"]) {
        report.different(
            line.id,
            "weir responds before any rule, and with 503 while it drains",
        );
        keys.set_text(Key::MonitorPath, line.word(1), line.id);
    }
}
