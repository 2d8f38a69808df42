//! Finds the clients for which a change leaves no listener or site, and the restrictions that it
//! lifts.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use weir_base::address::Address;
use weir_config::{
    Config, DestinationRef, HostPattern, ListenerConfig, RouteConfig, SiteConfig, find_lockout,
};

use super::{REPORTED_MAX, unshared};

/// Maximum number of new hosts in a change that are compared with all other sites.
const CLAIMED_MAX: usize = 16;

/// The key of a restriction, with the key and the value of the condition that selects its paths.
type Restriction<'c> = (&'static str, &'static str, &'c str);

pub(super) fn warnings(before: &Config, after: &Config) -> Vec<String> {
    let mut warnings = listener_warnings(before, after);
    let mut by_name = HashMap::new();
    let mut by_host = HashMap::new();
    for new in unshared(&after.sites, Some(&before.sites)) {
        by_name.insert(&new.name, new);
        by_host.extend(new.host_keys().into_iter().map(|host| (host, new)));
    }
    let mut claimed = by_host.clone();
    for old in unshared(&before.sites, Some(&after.sites)) {
        if warnings.len() >= REPORTED_MAX {
            break;
        }
        let owner = format!("site {}", old.name);
        let hosts = old.host_keys();
        for host in &hosts {
            claimed.remove(host);
        }
        let renamed = hosts.iter().find_map(|host| by_host.get(host));
        let successor = by_name.get(&old.name).or(renamed);
        if let Some(new) = successor {
            warnings.extend(opened(&owner, &site_keys(old), &site_keys(new)));
            warnings.extend(opened_path(old, new));
            if old.action.is_some() && new.action.is_none() {
                warnings.push(format!("{owner} responds with 404 unless a route matches"));
            }
            if old.listeners != new.listeners {
                let staying: HashSet<_> = addresses(after, new).collect();
                let left = addresses(before, old).find(|address| !staying.contains(address));
                warnings.extend(left.map(|at| format!("{owner} is no longer served at {at}")));
            }
        }
        if successor.is_none_or(|new| !new.hosts.is_empty())
            && let Some(host) = hosts.iter().find(|host| !by_host.contains_key(host))
        {
            let host = host.map_or("all other hosts".to_owned(), ToString::to_string);
            warnings.push(format!(
                "{owner} no longer serves {host}, whose clients get an error unless another site \
                 matches"
            ));
        }
    }
    warnings.extend(opened_host(after, &claimed));
    warnings.extend(new_lockout(before, after));
    warnings.extend(changed_shard_key(before, after));
    warnings
}

/// Returns a warning if named networks now keep all clients from a site or a listener.
fn new_lockout(before: &Config, after: &Config) -> Option<String> {
    let are_alike = after.networks.iter().eq(before.networks.iter())
        && after.listeners.iter().eq(before.listeners.iter());
    let find = |config: &Config, other: &Config| {
        find_lockout(
            config,
            unshared(&config.sites, are_alike.then_some(&other.sites)),
        )
    };
    find(after, before).filter(|text| find(before, after).as_ref() != Some(text))
}

fn changed_shard_key(before: &Config, after: &Config) -> Option<String> {
    let old = unshared(&before.shards, Some(&after.shards));
    let keys: HashMap<_, _> = old.iter().map(|rule| (&rule.name, &rule.key)).collect();
    let mut new = unshared(&after.shards, Some(&before.shards)).into_iter();
    let rule = new.find(|rule| keys.get(&rule.name).is_some_and(|key| **key != rule.key))?;
    Some(format!(
        "shard rule {} has another key, so its clients may reach other groups, or be rejected",
        rule.name
    ))
}

/// Returns a warning if a udp listener turns to a group that has so far served other protocols.
fn changed_udp_group(before: &Config, old: &ListenerConfig, group: &str) -> Option<String> {
    let mut served = before
        .listeners
        .iter()
        .filter_map(|it| udp_group(before, it));
    let is_untried = udp_group(before, old).is_some()
        && !served.any(|known| known == group)
        && before.groups.iter().any(|known| *known.name == *group);
    is_untried.then(|| {
        let name = &old.name;
        format!("listener {name} sends to group {group}, but no check shows that it serves UDP")
    })
}

/// Returns the name of the group that gets the datagrams of a udp listener.
fn udp_group<'c>(config: &'c Config, listener: &ListenerConfig) -> Option<&'c str> {
    match listener
        .destination
        .filter(|_| listener.protocol.is_udp())?
    {
        DestinationRef::Group(group) => Some(&config.groups[group.0].name),
        DestinationRef::Shard(_) => None,
    }
}

/// Returns a warning if a site takes a host from a restricted wildcard, and admits more clients to
/// the same backends.
fn opened_host(
    config: &Config,
    claimed: &HashMap<Option<&HostPattern>, &Arc<SiteConfig>>,
) -> Option<String> {
    if !(1..=CLAIMED_MAX).contains(&claimed.len()) {
        return None;
    }
    let claimed = claimed.iter();
    let claimed: BTreeMap<_, _> = claimed
        .filter_map(|(host, site)| Some(((*host)?.to_string(), *site)))
        .collect();
    config.sites.iter().find_map(|wide| {
        let keys = site_keys(wide);
        let destination = wide.action.as_ref().filter(|_| !keys.is_empty())?;
        let (host, site) = claimed.iter().find(|(host, site)| {
            site.action.as_ref() == Some(destination)
                && site.listeners == wide.listeners
                && site_keys(site).is_empty()
                && wide.hosts.iter().any(|pattern| pattern.matches(host))
        })?;
        Some(format!(
            "site {} takes {host} from site {}, and admits the clients that {} keeps out there",
            site.name, wide.name, keys[0]
        ))
    })
}

/// Compares the listeners by their addresses, which is all that clients know of them.
fn listener_warnings(before: &Config, after: &Config) -> Vec<String> {
    let mut by_address = HashMap::new();
    for new in after.listeners.iter() {
        let is_udp = new.protocol.is_udp();
        by_address.extend(new.addresses.iter().map(|address| ((address, is_udp), new)));
    }
    let warnings = before.listeners.iter().filter_map(|old| {
        let owner = format!("listener {}", old.name);
        old.addresses.iter().find_map(|address| {
            let Some(new) = by_address.get(&(address, old.protocol.is_udp())) else {
                return Some(format!("{owner} no longer accepts clients at {address}"));
            };
            if old.protocol != new.protocol
                || old.tls.is_some() != new.tls.is_some()
                || old.proxy_protocol_from.is_empty() != new.proxy_protocol_from.is_empty()
            {
                return Some(format!(
                    "{owner} expects another protocol, so its clients may fail"
                ));
            }
            if !old.trusted_proxies.is_empty() && new.trusted_proxies.is_empty() {
                return Some(format!(
                    "{owner} no longer has trusted_proxies, so allow, deny and limits see a \
                     proxy instead of its clients"
                ));
            }
            opened(&owner, &listener_keys(old), &listener_keys(new))
                .or_else(|| changed_udp_group(before, old, udp_group(after, new)?))
        })
    });
    warnings.collect()
}

fn addresses<'c>(config: &'c Config, site: &'c SiteConfig) -> impl Iterator<Item = &'c Address> {
    let listeners = config.serving_listeners(site);
    listeners.flat_map(|(_, listener)| &listener.addresses)
}

/// Returns a warning if one of the keys that have kept clients out is gone.
fn opened(owner: &str, before: &[&str], after: &[&str]) -> Option<String> {
    let key = before.iter().find(|key| !after.contains(key))?;
    Some(format!(
        "{owner} no longer has {key}, so it admits clients that were kept out"
    ))
}

/// Returns a warning if a route has restricted a path, and no route does so any more.
fn opened_path(old: &SiteConfig, new: &SiteConfig) -> Option<String> {
    let mut remaining: HashSet<_> = new.routes.iter().flat_map(restrictions).collect();
    // A restriction may have moved to the site.
    let known = site_keys(old);
    let moved = site_keys(new)
        .into_iter()
        .filter(|key| !known.contains(key));
    remaining.extend(moved.map(|key| (key, "path_prefix", "/")));
    let mut before = old.routes.iter().flat_map(restrictions);
    let (key, condition, path) = before.find(|&(key, condition, path)| {
        let mut prefixes = [path, path.trim_end_matches('/'), "/"].into_iter();
        !remaining.contains(&(key, condition, path))
            && !prefixes.any(|prefix| remaining.contains(&(key, "path_prefix", prefix)))
    })?;
    Some(format!(
        "site {}: no route restricts {condition} = {path:?} with {key} any more",
        old.name
    ))
}

fn restrictions(route: &RouteConfig) -> Vec<Restriction<'_>> {
    let keys = present([
        ("allow", !route.allow.is_empty()),
        ("deny", !route.deny.is_empty()),
        ("authentication", route.authentication.is_some()),
    ]);
    let mut found = Vec::new();
    for key in keys {
        let start = found.len();
        found.extend(route.path.iter().map(|path| (key, "path", &**path)));
        found.extend(
            route
                .path_prefix
                .iter()
                .map(|path| (key, "path_prefix", &**path)),
        );
        found.extend(
            route
                .path_regex
                .iter()
                .map(|path| (key, "path_regex", &**path)),
        );
        if found.len() == start {
            found.push((key, "path_prefix", "/"));
        }
    }
    found
}

fn site_keys(site: &SiteConfig) -> Vec<&'static str> {
    present([
        ("allow", !site.allow.is_empty()),
        ("authentication", site.authentication.is_some()),
        ("client_auth", site.client_auth().is_some()),
    ])
}

fn listener_keys(listener: &ListenerConfig) -> Vec<&'static str> {
    let tls = listener.tls.as_ref();
    present([
        ("allow", !listener.allow.is_empty()),
        (
            "client_auth",
            tls.is_some_and(|tls| tls.client_auth.is_some()),
        ),
    ])
}

fn present<const N: usize>(keys: [(&'static str, bool); N]) -> Vec<&'static str> {
    let set = keys.into_iter().filter(|(_, is_set)| *is_set);
    set.map(|(key, _)| key).collect()
}
