//! The address of the client behind other proxies: `set_real_ip_from` and its relatives.

use super::scope::NginxScope;
use crate::document::TomlKeys;
use crate::key::Key;
use crate::pattern::Pattern;

pub(super) const DIRECTIVES: &str = "set_real_ip_from real_ip_header real_ip_recursive";

/// Returns true for the keys with which a listener takes the address of the client from a header.
pub(super) fn is_trust(key: Key) -> bool {
    matches!(
        key,
        Key::TrustedProxies | Key::ClientAddressHeader | Key::TrustedHops
    )
}

/// Returns the keys of a listener for the proxies that may specify the client.
pub(super) fn listener_keys(scope: &NginxScope<'_>) -> TomlKeys {
    let mut keys = TomlKeys::default();
    let report = scope.report;
    for proxy in scope.all("set_real_ip_from") {
        let Some(network) = report.read(proxy.id, Pattern::network(proxy.word(1))) else {
            continue;
        };
        let header = scope.setting("real_ip_header");
        let name = header.map_or("x-real-ip", |header| header.word(1));
        if scope.is_stream() || name == "proxy_protocol" {
            keys.push_text(Key::ProxyProtocolFrom, &network.text(), proxy.id);
            continue;
        }
        keys.push_text(Key::TrustedProxies, &network.text(), proxy.id);
        let from = header.unwrap_or(proxy).id;
        keys.set_text(Key::ClientAddressHeader, &name.to_ascii_lowercase(), from);
        let text = "weir also believes the X-Forwarded-Proto of these proxies when it redirects to \
                    a path, keeps their X-Request-Id, and appends their address to X-Forwarded-For";
        report.different(from, text);
        if scope.enabled("real_ip_recursive").is_none() {
            keys.set(Key::TrustedHops, 1, from);
        }
    }
    keys
}

/// Explains why weir would see another client address than nginx does in a scope, if so.
pub(super) fn address_mismatch(scope: &NginxScope<'_>) -> Option<&'static str> {
    let directives = scope.at_all_levels(DIRECTIVES);
    if directives
        .last()
        .is_some_and(|last| scope.is_in_location(last))
    {
        return Some("weir finds the address of the client per listener, not per location");
    }
    let mut listens = scope.all("listen").into_iter();
    let header = scope.find("real_ip_header");
    let uses_proxy_header = scope.find("set_real_ip_from").is_some()
        && (scope.is_stream() || header.is_some_and(|header| header.has("proxy_protocol")));
    let text = "nginx tests the address of the proxy in front, and weir the one in its PROXY \
                header; see proxy_protocol_from";
    (listens.any(|listen| listen.has("proxy_protocol")) && !uses_proxy_header).then_some(text)
}
