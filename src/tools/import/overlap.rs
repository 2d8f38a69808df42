//! A frontend on one address, beside another on all addresses with the same port.
//!
//! The old proxy gives each client to the more specific one. weir can listen on only one of the
//! two, and if that is the general one, it would serve the other's clients without their rules.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use crate::key::Key;
use crate::keys::CLOSED;
use crate::model::ImportedFrontend;
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Predicate};
use crate::report::{DirectiveId, ImportReport};
use crate::routes::ProxyRule;

/// Gives each frontend on all addresses a placeholder for the clients of more specific ones.
pub(crate) fn add_placeholders(frontends: &mut [ImportedFrontend], report: &ImportReport) {
    let mut general = HashMap::new();
    let mut specific = Vec::new();
    for (position, frontend) in frontends.iter().enumerate() {
        for key in frontend.keys.named(Key::Address) {
            let address = key
                .item
                .as_ref()
                .and_then(|text| text.parse::<SocketAddr>().ok());
            match address.map(|address| address.ip()) {
                Some(ip) if ip.is_unspecified() => {
                    general
                        .entry((frontend.port, ip.is_ipv4()))
                        .or_insert(position);
                }
                ip => specific.push((position, ip, key.from)),
            }
        }
    }
    let mut guarded = HashSet::new();
    for (position, ip, from) in specific {
        for (is_ipv4, clients) in networks_of_clients(ip) {
            let Some(&other) = general.get(&(frontends[position].port, *is_ipv4)) else {
                continue;
            };
            if other == position {
                continue;
            }
            let text = format!(
                "weir cannot listen on one address and on all addresses with the same port, so \
                 name each address; until then a placeholder responds with {CLOSED}"
            );
            report.missing(from, text);
            if guarded.insert((other, clients)) {
                reject(&mut frontends[other], clients, from);
            }
        }
    }
}

/// Returns the networks from which an address is reached, each with whether it is IPv4. `None`
/// stands for a host name.
fn networks_of_clients(address: Option<IpAddr>) -> &'static [(bool, &'static str)] {
    match address {
        Some(IpAddr::V4(ip)) if ip.is_loopback() => &[(true, "127.0.0.0/8")],
        Some(IpAddr::V6(ip)) if ip.is_loopback() => &[(false, "::1")],
        Some(IpAddr::V4(_)) => &[(true, "0.0.0.0/0")],
        Some(IpAddr::V6(_)) => &[(false, "::/0")],
        None => &[(true, "0.0.0.0/0"), (false, "::/0")],
    }
}

/// Puts a placeholder for the `clients` before the rules of all servers of a frontend.
fn reject(frontend: &mut ImportedFrontend, clients: &str, from: DirectiveId) {
    // A trusted proxy among these clients can name any other address.
    let clients = Pattern::network(clients).filter(|clients| {
        let keys = frontend.keys.0.iter();
        keys.filter(|key| matches!(key.name, Key::TrustedProxies | Key::ProxyProtocolFrom))
            .filter_map(|key| Pattern::network(key.item.as_ref()?))
            .all(|proxies| !proxies.covers(clients) && !clients.covers(&proxies))
    });
    let when = match clients {
        Some(clients) => Predicate::test(Attribute::Client, vec![clients]),
        None => Predicate::constant(true),
    };
    let placeholder = ProxyRule::placeholder(when, CLOSED, from);
    for server in frontend.servers.iter_mut().chain([&mut frontend.fallback]) {
        let rules = std::iter::once(&placeholder)
            .chain(&*server.rules)
            .cloned()
            .collect();
        Rc::make_mut(server).rules = rules;
    }
}
