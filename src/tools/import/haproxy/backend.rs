//! A backend of HAProxy as a group: its policy, timeouts, retries and sticky sessions.

use weir_config::{COOKIE_TTL_MAX, TIER_MAX};
use weir_nginx::milliseconds;

use super::server::ServerKeys;
use super::{HaproxyFile, ProxySection, check};
use crate::directive::OldDirective;
use crate::document::{InlineTable, SectionKind, TomlKey, TomlKeys, TomlSection, duration, quoted};
use crate::files;
use crate::key::Key;
use crate::keys;
use crate::report::ImportReport;

/// The default of `retries`.
const RETRIES: u32 = 3;

/// Returns the keys and the backends of the group for a proxy, or for `only` one of its servers.
/// `port` is that of servers without one.
pub(super) fn group(
    file: &HaproxyFile<'_>,
    proxy: &ProxySection<'_>,
    only: Option<&str>,
    port: Option<u16>,
    is_tcp: bool,
) -> (TomlKeys, Vec<TomlSection>) {
    let report = file.report;
    let mut defaults = Vec::new();
    let mut backends = Vec::new();
    let mut of_first: Option<TomlKeys> = None;
    for line in proxy.all(&["default-server", "server", "server-template"]) {
        if line.name() == "default-server" {
            defaults.push(line);
            continue;
        }
        if only.is_some_and(|name| name != line.word(1)) {
            continue;
        }
        let Some(ServerKeys { mut own, shared }) = ServerKeys::read(file, line, &defaults, port)
        else {
            let text = "weir needs an address with a port, or the path of a unix socket";
            report.missing(line.id, text);
            continue;
        };
        let first = of_first.get_or_insert_with(|| shared.clone());
        if transport(first) != transport(&shared) {
            let text = "left out: all backends of a group have the same protocol and TLS settings";
            report.missing(line.id, text);
            continue;
        }
        if first.0.len() != shared.0.len() || !shared.0.iter().all(|key| first.0.contains(key)) {
            report.different(
                line.id,
                "all backends of a group are checked like its first one",
            );
        }
        if only.is_some() {
            own.0.retain(|key| key.name != Key::Weight);
        }
        backends.push(TomlSection::new(SectionKind::Backend, own, line.id));
    }
    let Some(of_servers) = of_first else {
        return (TomlKeys::default(), backends);
    };
    report.different_everywhere(keys::FAILING_BACKENDS);
    let mut keys = group_keys(file, proxy, &of_servers, is_tcp);
    if proxy.setting(&["option:allbackups"]).is_none() {
        order_backups(proxy, is_tcp, &mut keys, &mut backends);
    }
    if !keys.has(Key::Failback)
        && let Some(backup) = backends.iter().find(|server| server.keys.has(Key::Backup))
    {
        let text = "weir also uses a backup when requests fail at the servers before it, although \
                    no check has failed; policy = \"failover\" goes by checks alone";
        report.different(backup.from, text);
    }
    (keys, backends)
}

/// Keeps HAProxy's rule that only the first usable backup gets traffic.
fn order_backups(
    proxy: &ProxySection<'_>,
    is_tcp: bool,
    keys: &mut TomlKeys,
    backends: &mut [TomlSection],
) {
    let (backups, regular): (Vec<_>, Vec<_>) = backends
        .iter_mut()
        .partition(|backend| backend.keys.has(Key::Backup));
    // This is how databases get a single writer, which not even a retry may bypass.
    let has_one_writer = is_tcp
        && regular.len() <= 1
        && proxy.all(&["server-template"]).is_empty()
        && !keys.has(Key::Check)
        && !keys.has(Key::StickySource);
    if has_one_writer && let Some(first) = backups.first() {
        keys.0.retain(|key| {
            !matches!(
                key.name,
                Key::HashOn | Key::BoundedLoad | Key::BoundedLoadFloor
            )
        });
        keys.set_text(Key::Policy, "failover", first.from);
        keys.set_text(Key::Failback, "0s", first.from);
        if !keys.has(Key::CheckInterval) {
            keys.set_text(Key::CheckInterval, "2s", first.from);
        }
        let text = "weir closes the sessions at a server before another takes over; see failback";
        return proxy.report.different(first.from, text);
    }
    for (tier, backend) in (1_usize..).zip(backups).skip(1) {
        backend
            .keys
            .set(Key::Tier, tier.min(usize::from(TIER_MAX)), backend.from);
        if tier > usize::from(TIER_MAX) {
            let text = "it is used together with the backup before it";
            proxy.report.different(backend.from, text);
        }
    }
}

/// Returns the keys that say how to talk to a server.
fn transport(keys: &TomlKeys) -> Vec<&TomlKey> {
    let all = keys.0.iter();
    all.filter(|key| key.name.is_tls() || matches!(key.name, Key::Protocol | Key::ProxyProtocol))
        .collect()
}

fn group_keys(
    file: &HaproxyFile<'_>,
    proxy: &ProxySection<'_>,
    of_servers: &TomlKeys,
    is_tcp: bool,
) -> TomlKeys {
    let mut keys = TomlKeys::default();
    keys.set_text(Key::Policy, "round_robin", proxy.section.id);
    policy(proxy, &mut keys);
    traffic(proxy, is_tcp, &mut keys);
    if !is_tcp {
        retry_conditions(file, proxy, &mut keys);
        file.limit_heads(&mut keys);
    }
    stickiness(proxy, is_tcp, &mut keys);
    // Otherwise all retries of a sticky client would go to its own server.
    if keys.has(Key::RetryAfterResetMax)
        && (keys.has(Key::StickySource) || keys.has(Key::StickyCookie))
        && let Some(line) = proxy.setting(&["option:redispatch", "redispatch"])
    {
        keys.set(Key::RetrySameBackend, false, line.id);
        let text = "weir retries only at other servers here; see retry.same_backend";
        proxy.report.different(line.id, text);
    }
    keys.extend(of_servers);
    if !keys.has(Key::Check) {
        check::add_keys(proxy, is_tcp, &mut keys);
    }
    keys
}

fn policy(proxy: &ProxySection<'_>, keys: &mut TomlKeys) {
    let Some(line) = proxy.setting(&["balance"]) else {
        return;
    };
    let (name, argument) = line.word(1).split_once('(').unwrap_or((line.word(1), ""));
    let (policy, key) = match name {
        "" | "roundrobin" | "static-rr" => return,
        "leastconn" => ("least_connections", None),
        "random" => ("least_request", None),
        "source" => ("rendezvous", None),
        "uri" if line.has("whole") => ("rendezvous", Some(InlineTable::new("url", true))),
        "uri" => ("rendezvous", Some(InlineTable::new("path", true))),
        "url_param" => (
            "rendezvous",
            Some(InlineTable::new("query", quoted(line.word(2)))),
        ),
        "hdr" => {
            let name = quoted(argument.trim_end_matches(')'));
            ("rendezvous", Some(InlineTable::new("header", name)))
        }
        _ => {
            return proxy.report.missing(
                line.id,
                "the group has round_robin; see policy, and backup for standby servers",
            );
        }
    };
    keys.set_text(Key::Policy, policy, line.id);
    if let Some(key) = key {
        keys.set(Key::HashOn, key, line.id);
    }
    if policy == "rendezvous" {
        proxy.report.different(
            line.id,
            "weir has another hash function, so clients change their backend once",
        );
        if let Some(factor) = proxy.setting(&["hash-balance-factor"]) {
            keys.set(
                Key::BoundedLoad,
                factor.word(1).parse().unwrap_or(0),
                factor.id,
            );
            // HAProxy applies the bound to idle servers too.
            keys.set(Key::BoundedLoadFloor, 0, factor.id);
        }
    }
}

/// Adds timeouts, retries and the reuse of connections.
fn traffic(proxy: &ProxySection<'_>, is_tcp: bool, keys: &mut TomlKeys) {
    let report = proxy.report;
    let timeouts: [(&[&str], Key); 4] = [
        (&["timeout:connect", "contimeout"], Key::TimeoutsConnect),
        (&["timeout:queue"], Key::QueueTimeout),
        (&["timeout:server", "srvtimeout"], Key::TimeoutsResponse),
        (&["timeout:tunnel"], Key::TimeoutsTunnel),
    ];
    for (keywords, key) in timeouts.into_iter().take(if is_tcp { 2 } else { 4 }) {
        if let Some((time, line)) = proxy.timeout(keywords) {
            keys::timeout(keys, key, time, line.id, report);
        }
    }
    if let Some(line) = proxy.setting(&["retries"])
        && let Some(number) = report.read(line.id, line.word(1).parse::<u32>().ok())
    {
        keys.set(Key::Retries, number.min(weir_config::RETRIES_MAX), line.id);
    }
    if let Some(line) = proxy.setting(&["source"])
        && let Some(source) = report.read(line.id, (line.words.len() == 2).then(|| line.word(1)))
    {
        keys.push_text(Key::Source, source, line.id);
    }
    if is_tcp {
        if let Some(line) = proxy.setting(&["timeout:server", "srvtimeout"]) {
            report.different(
                line.id,
                "timeouts.idle of the listener applies to both sides",
            );
        }
        return;
    }
    http_traffic(proxy, keys);
}

/// Translates `retry-on`, which applies to all methods. If weir would repeat a request in more
/// cases than HAProxy, it repeats only idempotent ones.
fn retry_conditions(file: &HaproxyFile<'_>, proxy: &ProxySection<'_>, keys: &mut TomlKeys) {
    const EXCEPTIONS: [&str; 2] = ["http-request:disable-l7-retry", "http-request:set-retries"];
    let Some(line) = proxy.setting(&["retry-on"]) else {
        return;
    };
    let mut conditions = Vec::new();
    for case in line.rest(1) {
        match &**case {
            // weir sends no early data.
            "none" | "conn-failure" | "0rtt-rejected" => conditions.push("connect-failure"),
            "empty-response" | "response-timeout" | "junk-response" => conditions.push("reset"),
            "all-retryable-errors" => {
                conditions.extend(["connect-failure", "reset", "500", "gateway-error"]);
            }
            status => conditions.push(status),
        }
    }
    for condition in &conditions {
        keys.push_text(Key::RetryOn, condition, line.id);
    }
    if conditions
        .iter()
        .all(|condition| *condition == "connect-failure")
    {
        return;
    }
    let text = "weir repeats no request above 16KiB, and none after an invalid response";
    proxy.report.different(line.id, text);
    let retries = proxy
        .setting(&["retries"])
        .and_then(|line| line.word(1).parse().ok());
    let retries = retries.unwrap_or(RETRIES).min(weir_config::RETRIES_MAX);
    keys.set(Key::Retries, retries, line.id);
    keys.set(Key::RetryAfterResetMax, retries.max(1), line.id);
    if (line.has("response-timeout") || line.has("all-retryable-errors"))
        && let Some(timeout) = keys.find(Key::TimeoutsResponse)
    {
        keys.set(Key::RetryPerTryTimeout, timeout.value.clone(), line.id);
    }
    // The rules of a frontend may apply to the requests of any backend.
    let has_exceptions = file.has(&EXCEPTIONS) && {
        let frontends = file
            .proxies
            .iter()
            .filter(|other| other.section.name() != "backend");
        frontends
            .chain([proxy])
            .any(|other| !other.all(&EXCEPTIONS).is_empty())
    };
    let retries_resets = line.has("empty-response") || line.has("all-retryable-errors");
    let is_exact = !has_exceptions && (retries_resets || !conditions.contains(&"reset"));
    keys::retry_all_methods(keys, is_exact, line.id, proxy.report);
}

fn http_traffic(proxy: &ProxySection<'_>, keys: &mut TomlKeys) {
    match proxy.setting(&["http-reuse"]) {
        Some(line) if line.has("safe") => keys.set_text(Key::Reuse, "safe", line.id),
        Some(line) if line.has("never") => keys.set(Key::IdleConnectionsMax, 0, line.id),
        _ => {}
    }
    let mode = proxy.setting(&[
        "option:http-keep-alive",
        "option:http-server-close",
        "option:httpclose",
        "option:forceclose",
    ]);
    if let Some(line) = mode.filter(|line| !line.has("http-keep-alive")) {
        keys.set(Key::IdleConnectionsMax, 0, line.id);
    }
    if let Some(line) = proxy.setting(&[
        "option:accept-invalid-http-response",
        "option:accept-unsafe-violations-in-http-response",
    ]) {
        keys.set(Key::LegacyResponses, true, line.id);
    }
    if let Some(line) = proxy.setting(&["option:http-buffer-request"]) {
        keys.set_text(Key::RequestBuffering, "16KiB", line.id);
    }
}

fn stickiness(proxy: &ProxySection<'_>, is_tcp: bool, keys: &mut TomlKeys) {
    let report = proxy.report;
    let cookie = if is_tcp {
        None
    } else {
        proxy.setting(&["cookie", "appsession"])
    };
    if let Some((line, random)) = cookie.zip(files::random()) {
        // The cookie of the application must stay as it is.
        let name = if line.has("insert") {
            line.word(1)
        } else {
            "weir"
        };
        keys.set_text(Key::StickyCookie, name, line.id);
        keys.set_text(Key::StickySecret, &weir_tls::hex(&random), line.id);
        cookie_attributes(line, keys, report);
        report.different(
            line.id,
            "weir sets a signed cookie, so clients change their backend once",
        );
        proxy.setting(&["dynamic-cookie-key"]);
    }
    let lines = proxy.all(&["stick"]);
    if !is_tcp
        && cookie.is_none()
        && let Some((key, name)) = learned_session(&lines)
    {
        proxy.setting(&["stick-table"]);
        lines.iter().for_each(|line| report.carried(line.id));
        return keys::named_sessions(keys, key, name, lines[0].id, report);
    }
    for line in lines {
        if line.word(2) == "src" && line.words.len() == 3 && cookie.is_none() {
            report.different(
                line.id,
                "weir hashes the address, so clients change their backend once",
            );
            keys.set(Key::StickySource, true, line.id);
        } else {
            report.missing(
                line.id,
                "weir keeps no table of clients; see [group.sticky] and hash_on",
            );
        }
    }
}

/// Returns the header or cookie, if these `stick` lines do nothing but learn it from responses and
/// look it up in requests.
fn learned_session<'a>(lines: &[&'a OldDirective]) -> Option<(Key, &'a str)> {
    let sample = |line: &'a OldDirective| {
        let (fetch, name) = line.word(2).strip_suffix(')')?.split_once('(')?;
        let key = match fetch.trim_start_matches("req.").trim_start_matches("res.") {
            "hdr" | "fhdr" | "shdr" => Key::StickySessionHeader,
            "cook" | "cookie" | "scook" | "set-cookie" => Key::StickySessionCookie,
            _ => return None,
        };
        (line.words.len() == 3 && !name.contains(',')).then_some((key, name))
    };
    let (key, name) = sample(lines.iter().find(|line| line.word(1) == "store-response")?)?;
    let is_alone = lines.iter().all(|line| {
        sample(line).is_some_and(|other| other.0 == key && other.1.eq_ignore_ascii_case(name))
    });
    let is_looked_up = lines
        .iter()
        .any(|line| matches!(line.word(1), "match" | "on"));
    (is_alone && is_looked_up).then_some((key, name))
}

/// Adds the keys for the options of a `cookie` line, and for the attributes in its `attr`.
fn cookie_attributes(line: &OldDirective, keys: &mut TomlKeys, report: &ImportReport) {
    let from = line.id;
    let mut attributes = Vec::new();
    for pair in line.rest(2).windows(2) {
        match &*pair[0] {
            "attr" => attributes.extend(pair[1].split(';').map(|attribute| {
                let (name, value) = attribute.split_once('=').unwrap_or((attribute, ""));
                (name.trim().to_ascii_lowercase(), value.trim())
            })),
            "domain" | "maxlife" => attributes.push((pair[0].clone(), &*pair[1])),
            _ => {}
        }
    }
    if line.has("secure") {
        keys.set(Key::StickySecure, true, from);
    }
    for (name, value) in attributes {
        match (&*name, milliseconds(value, 1000)) {
            ("domain", _) if keys.has(Key::StickyDomain) => {
                report.different(from, "a cookie has only one domain, the first");
            }
            ("domain", _) => keys.set_text(Key::StickyDomain, value, from),
            ("path", _) => keys.set_text(Key::StickyPath, value, from),
            ("secure", _) => keys.set(Key::StickySecure, true, from),
            ("samesite", _) => keys.set_text(Key::StickySameSite, &value.to_lowercase(), from),
            ("max-age" | "maxlife", Some(ttl)) => {
                let ttl = ttl.min(COOKIE_TTL_MAX.as_secs() * 1000);
                keys.set(Key::StickyTtl, duration(ttl), from);
            }
            ("" | "httponly", _) => {}
            _ => report.different(from, format!("the cookie has no attribute {name}")),
        }
    }
}
