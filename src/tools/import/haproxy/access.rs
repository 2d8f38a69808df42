//! Rules that become weir's own keys for access: passwords, rate limits and trusted proxies.

use weir_nginx::milliseconds;

use super::acl::{AclReader, RuleCondition, StatefulTest};
use super::fetch::{Fetch, SampleCall};
use super::userlist::users;
use crate::directive::OldDirective;
use crate::document::{InlineTable, TomlKeys, duration, quoted};
use crate::key::Key;
use crate::keys::{CLOSED, FORBIDDEN};
use crate::model::UniqueNames;
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Predicate};
use crate::routes::{ProxyRule, RuleEffect};

/// Returns the rule for `http-request auth`.
pub(super) fn authentication(
    acls: &AclReader<'_, '_>,
    line: &OldDirective,
    condition: RuleCondition,
) -> ProxyRule {
    let file = acls.file;
    let from = line.id;
    let users = match &condition.stateful[..] {
        [StatefulTest::Authenticated { list, groups }]
            if condition.otherwise.value() == Some(false) =>
        {
            file.section("userlist", list)
                .and_then(|list| users(file, list, groups, from))
        }
        _ => None,
    };
    let Some(users) = users else {
        let text = format!(
            "weir cannot ask for these passwords, so a placeholder responds with {FORBIDDEN}; see \
             basic_auth"
        );
        file.report.missing(from, text);
        let possible = Predicate::any([condition.usual, condition.otherwise]);
        return ProxyRule::placeholder(possible, FORBIDDEN, from);
    };
    let realm = quoted(line.after("realm").unwrap_or(acls.proxy.name()));
    let table = InlineTable::new("realm", realm).with("users", quoted(&users));
    let keys = TomlKeys::one(Key::BasicAuth, table, from);
    ProxyRule::guard(condition.usual, RuleEffect::Change(keys), from)
}

/// The replacement for a rejection that depends on counters.
pub(super) enum CounterLimit {
    Rate(ProxyRule),
    /// Keys for the listener.
    Connections(TomlKeys),
}

/// Returns the limit for a rule that rejects requests above a counter, if weir has that counter.
pub(super) fn limit(
    acls: &AclReader<'_, '_>,
    line: &OldDirective,
    condition: &RuleCondition,
) -> Option<CounterLimit> {
    let [
        StatefulTest::Exceeds {
            counter,
            argument,
            limit: Some(limit),
        },
    ] = &condition.stateful[..]
    else {
        return None;
    };
    if condition.usual.value() != Some(false) {
        return None;
    }
    let from = line.id;
    if counter.ends_with("_conn_cur") && condition.otherwise.value() == Some(true) {
        let keys = TomlKeys::one(Key::ConnectionsMaxPerClient, limit, from);
        return Some(CounterLimit::Connections(keys));
    }
    let stored = if acls.is_tcp {
        "conn_rate"
    } else {
        "http_req_rate"
    };
    let slot = match counter.strip_suffix(stored)? {
        "sc_" => argument.split(',').next()?,
        "src_" => "",
        name => name.strip_prefix("sc")?.strip_suffix('_')?,
    };
    let action = format!("track-sc{slot}");
    let rules = acls.proxy.all(&["http-request:*", "tcp-request:*"]);
    let (track, tracked) = rules.into_iter().find_map(|rule| {
        let position = rule
            .words
            .iter()
            .position(|word| word.starts_with(&action))?;
        Some((rule, rule.word(position + 1)))
    })?;
    let owner = match track.after("table") {
        Some(name) => acls
            .file
            .proxies
            .iter()
            .find(|proxy| proxy.name() == name)?,
        None => acls.proxy,
    };
    let table = owner.setting(&["stick-table"])?;
    let mut calls = table
        .words
        .iter()
        .flat_map(|word| SampleCall::parse_list(word));
    let per = duration(milliseconds(
        &calls.find(|call| call.name == stored)?.argument,
        1,
    )?);
    let sample = acls.sample(tracked, track.id);
    let name = quoted(&sample.call.argument);
    let key = match (sample.fetch, &sample.converters[..]) {
        (Fetch::ClientAddress, []) => None,
        (Fetch::HeaderValue | Fetch::HeaderLine, []) => Some(InlineTable::new("header", name)),
        (Fetch::Parameter, []) => Some(InlineTable::new("query", name)),
        _ => return None,
    };
    let zone = quoted(&UniqueNames::default().claim(&format!("{}-{limit}", owner.name())));
    let value = InlineTable::new("zone", zone)
        .with("requests", limit)
        .with("per", per)
        .with_some("key", key);
    let mut keys = TomlKeys::default();
    keys.put(Key::RateLimit, &value.to_string(), value, from);

    let report = acls.file.report;
    report.carried(track.id);
    report.used_by(track.id, from);
    report.different(from, "requests beyond the limit get 429, and do not count");
    let when = Predicate::all([condition.otherwise.clone(), acls.condition(track).usual]);
    Some(CounterLimit::Rate(ProxyRule::new(
        when,
        RuleEffect::Change(keys),
        from,
    )))
}

/// Returns the listener's keys for `expect-proxy` or `set-src`.
///
/// # Errors
/// Returns a placeholder if weir cannot find the client in this way.
pub(super) fn trusted_proxies(
    acls: &AclReader<'_, '_>,
    line: &OldDirective,
    when: Predicate,
    arguments: &[&str],
) -> Result<TomlKeys, ProxyRule> {
    let from = line.id;
    let report = acls.file.report;
    let sample = acls.sample(arguments.first().unwrap_or(&""), from);
    let (header, occurrence) = sample
        .call
        .argument
        .split_once(',')
        .unwrap_or((&sample.call.argument, "-1"));
    let header = header.to_ascii_lowercase();
    let is_header = !line.has("expect-proxy");
    let networks = if !is_header || sample.is_header() {
        trusted_networks(&when, &header)
    } else {
        None
    };
    let Some(networks) = networks else {
        let text = format!(
            "weir cannot find the client in this way, so a placeholder responds with {CLOSED}; see \
             trusted_proxies"
        );
        report.missing(from, text);
        return Err(ProxyRule::placeholder(when, CLOSED, from));
    };
    let mut keys = TomlKeys::default();
    let list = if is_header {
        Key::TrustedProxies
    } else {
        Key::ProxyProtocolFrom
    };
    for network in networks {
        keys.push_text(list, &network, from);
    }
    if is_header {
        keys.set_text(Key::ClientAddressHeader, &header, from);
        let text = "weir also believes the X-Forwarded-Proto of these proxies when it redirects to \
                    a path, keeps their X-Request-Id, and appends their address to X-Forwarded-For";
        report.different(from, text);
        let hops = occurrence
            .strip_prefix('-')
            .and_then(|hops| hops.parse::<u8>().ok());
        if let Some(hops) = hops {
            keys.set(Key::TrustedHops, hops, from);
        }
        if hops != Some(1) {
            let text = "weir reads the list from its end, and stops at an untrusted address";
            report.different(from, text);
        }
    }
    Ok(keys)
}

/// Returns the networks that a condition trusts. It may also require that `header` is present.
fn trusted_networks(when: &Predicate, header: &str) -> Option<Vec<String>> {
    let parts = match when {
        Predicate::All(parts) => parts,
        other => std::slice::from_ref(other),
    };
    let mut networks = None;
    for part in parts {
        let Predicate::Test(test) = part else {
            return None;
        };
        match &test.attribute {
            Attribute::Client if networks.is_none() => {
                networks = Some(test.patterns.iter().map(Pattern::text).collect());
            }
            Attribute::Header(name)
                if name == header && test.patterns == [Pattern::Prefix(String::new())] => {}
            _ => return None,
        }
    }
    networks.or_else(|| Some(vec!["0.0.0.0/0".to_owned(), "::/0".to_owned()]))
}

/// Returns true if a rule tests the source address before HAProxy replaces it with the client's.
pub(super) fn tests_proxy_address(
    acls: &AclReader<'_, '_>,
    line: &OldDirective,
    when: &Predicate,
) -> bool {
    let mut tests_source = false;
    when.each_test(&mut |test| tests_source |= test.attribute == Attribute::Client);
    tests_source && sees_proxy_address(acls, line)
}

/// Returns true if a rule runs before HAProxy replaces the source address with the client's.
pub(super) fn sees_proxy_address(acls: &AclReader<'_, '_>, line: &OldDirective) -> bool {
    let is_before_header = line.word(1) == "connection";
    let lines = acls
        .proxy
        .all(&["bind", "tcp-request:*", "http-request:set-src"]);
    lines.iter().any(|other| {
        let is_later = match (line.name(), other.name()) {
            ("tcp-request", "http-request") => true,
            (own, name) => own == name && other.id > line.id,
        };
        is_before_header && (other.has("accept-proxy") || other.has("expect-proxy"))
            || is_later && other.has("set-src")
    })
}
