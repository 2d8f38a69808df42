//! Every configuration key is either in the table or known not to touch requests.

use std::collections::BTreeSet;

use super::features::FEATURES;
use super::settings::{Settings, is_within, setting_key};
use crate::tests::world::load;

/// Keys and whole sections that stay out of the table, with the reason.
const OUTSIDE: [(&str, &str); 8] = [
    (
        "no request is served meanwhile; `tests/holds.rs` covers them",
        "shard.holds",
    ),
    (
        "they configure the process or the control plane",
        "include user workers control_cpu io busy_poll_us listen admin heartbeat cluster store \
         zone kubernetes shutdown upgrade overload buffer dns tls acme certificate",
    ),
    (
        "they only observe",
        "log access_log tracing site.access_log",
    ),
    (
        "they configure sockets",
        "listener.unix_socket listener.backlog listener.share_port listener.steering \
         listener.previous_names listener.timeouts.tcp_keepalive group.timeouts.tcp_keepalive \
         listener.responses group.source",
    ),
    (
        "they decide which backends exist, and which are healthy",
        "group.backends group.backends_file group.backend.srv group.backend.id group.backend.state \
         group.backend.drain_since group.backend.drain_until group.backend.drain_close_by \
         group.backend.agent_port group.check group.failback \
         group.agent group.probe group.scrape group.outlier \
         group.breaker.group_error_percent group.breaker.error_volume group.breaker.open_time \
         group.breaker.open_max",
    ),
    (
        "they only choose a route, a group or a key, by pure functions; the table has examples",
        "site.route.header site.route.query site.route.client_certificate site.route.not \
         site.route.target shard.key shard.map shard.prefix shard.ranges shard.modulo shard.hash \
         shard.networks network geoip shard.handover shard.on_move group.queue.fair_by",
    ),
    (
        "they tune a policy",
        "hash_seed group.hash_by_id group.adaptive group.dynamic_weights shard.rebalance \
         shard.rebalance_every group.locality",
    ),
    (
        "they select among certificates, or the table has them in another form or place",
        "site.certificate listener.tls.certificates listener.tls.client_auth.ca \
         site.tls.client_auth.ca group.tls.ca group.tls.cert_file group.tls.key_file \
         group.tls.certificate group.tls.private_key site.error_page.intercept \
         site.response.replace_location.prefix site.response.rule.remove_header \
         site.response.rule.add_header site.response.rule.replace_header \
         site.request.replace_header.prefix site.forward_auth.group site.forward_auth.path \
         site.forward_auth.share_connections site.forward_auth.ca_file site.jwt.keys_url \
         site.jwt.ca_file group.sticky.session.header",
    ),
];

/// Returns the dotted keys of a configuration or of the reference, with those of inline tables.
fn keys_in(text: &str) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    let mut section = String::new();
    let mut inner = Vec::new();
    for whole in text.lines() {
        let line = whole.trim_start_matches('#');
        if line.starts_with('[') {
            section = format!("{}.", line.trim_matches(['[', ']']));
        } else if let Some(line) = line.strip_prefix("  ").filter(|line| begins_with_key(line)) {
            // The reference lists the keys of an inline table above it, indented.
            inner.push(setting_key(line));
        } else if begins_with_key(line) {
            let key = format!("{section}{}", setting_key(line));
            if !whole.starts_with('#') {
                let words: Vec<&str> = line.split(' ').skip(2).collect();
                inner.extend(
                    words
                        .windows(2)
                        .filter(|pair| pair[1] == "=")
                        .map(|pair| pair[0]),
                );
            }
            keys.extend(inner.drain(..).map(|name| format!("{key}.{name}")));
            keys.insert(key);
        }
    }
    keys
}

fn begins_with_key(line: &str) -> bool {
    line.starts_with(|first: char| first.is_ascii_lowercase())
}

#[test]
fn every_key_that_touches_requests_is_in_the_table() {
    let mut used = BTreeSet::new();
    for feature in FEATURES.iter() {
        let text = Settings::new(vec![feature], *feature.protocols.last().unwrap()).text();
        load(&text);
        used.extend(keys_in(&text));
    }
    let declared = keys_in(&weir_config::reference());
    let outside: Vec<&str> = OUTSIDE
        .iter()
        .flat_map(|(_, keys)| keys.split(' '))
        .collect();

    let mut missing: Vec<_> = declared.iter().collect();
    missing.retain(|key| !used.iter().any(|used| is_within(used, key)));
    missing.retain(|key| !outside.iter().any(|outer| is_within(key, outer)));
    assert!(
        missing.is_empty(),
        "add {missing:?} to a feature in features.rs, or to OUTSIDE if no request is affected"
    );

    let mut unknown = outside;
    unknown.retain(|outer| !declared.iter().any(|key| is_within(key, outer)));
    assert!(unknown.is_empty(), "remove {unknown:?} from OUTSIDE");
}
