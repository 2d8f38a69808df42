//! Finds the sites and listeners that admit no client because of what a named network contains.
//!
//! The reader checks the entries that are written in a list. It cannot check named networks,
//! because one can change while the objects that use it stay the same.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::Config;
use crate::reader::address::Network;
use crate::sections::listener::ListenerConfig;
use crate::sections::network::{NetworkConfig, NetworkEntry};
use crate::sections::site::SiteConfig;

/// Lists with more networks than this are not compared with each other.
const COMPARED_MAX: usize = 64;

/// The networks by their names, each with whether it has all addresses of an IP version.
struct KnownNetworks<'c>(BTreeMap<&'c str, (&'c NetworkConfig, bool)>);

/// Describes the first listener, or the first of `sites`, that named networks close to all clients.
pub fn find_lockout<'c>(
    config: &'c Config,
    sites: impl IntoIterator<Item = &'c Arc<SiteConfig>>,
) -> Option<String> {
    if config.networks.is_empty() {
        return None;
    }
    let known = KnownNetworks::new(config);
    let of_listener = config.listeners.iter().find_map(|listener| {
        let why = known.why_closed(listener, &[&listener.allow], &listener.deny)?;
        Some(format!("listener {}: {why}", listener.name))
    });
    of_listener.or_else(|| {
        sites.into_iter().find_map(|site| {
            let reasons = config.serving_listeners(site).map(|(_, listener)| {
                let allow = [&listener.allow[..], &site.inherited_allow.0, &site.allow];
                known.why_closed(listener, &allow, &site.deny)
            });
            let why = reasons.collect::<Option<Vec<_>>>()?.pop()?;
            Some(format!("site {}: {why}", site.name))
        })
    })
}

impl<'c> KnownNetworks<'c> {
    fn new(config: &'c Config) -> KnownNetworks<'c> {
        let networks = config.networks.iter().map(|network| {
            let has_all = network.addresses.iter().any(|one| one.bits == 0);
            (&*network.name, (&**network, has_all))
        });
        KnownNetworks(networks.collect())
    }

    fn find(&self, entry: &NetworkEntry) -> Option<(&'c NetworkConfig, bool)> {
        self.0.get(&**entry.name()?).copied()
    }

    /// Returns why no client of a listener passes `deny` and each of the `allow` lists.
    fn why_closed(
        &self,
        listener: &ListenerConfig,
        allow: &[&[NetworkEntry]],
        deny: &[NetworkEntry],
    ) -> Option<String> {
        let has_all = |entry: &&NetworkEntry| self.find(entry).is_some_and(|(_, has_all)| has_all);
        if let Some(entry) = deny.iter().find(has_all) {
            return Some(format!(
                "{entry} in deny keeps out all clients of an IP version"
            ));
        }
        let lists = || allow.iter().filter(|list| !list.is_empty());
        lists().find_map(|list| {
            let named = list.iter().find(|entry| entry.name().is_some())?;
            if has_only_local_clients(listener) && list.iter().all(|it| self.is_by_country(it)) {
                return Some(format!(
                    "{named} in allow admits no client, because loopback addresses have no \
                     country; set trusted_proxies"
                ));
            }
            let own = self.addresses(list)?;
            let mut others = lists().filter_map(|other| self.addresses(other));
            // An empty list does not even overlap with itself.
            others.any(|other| !overlap(&own, &other)).then(|| {
                format!("allow admits no client: {named} is empty, or outside another allow")
            })
        })
    }

    fn is_by_country(&self, entry: &NetworkEntry) -> bool {
        self.find(entry).is_some_and(|(network, _)| {
            !network.countries.is_empty() && network.addresses.is_empty() && network.file.is_none()
        })
    }

    /// Returns the networks of a list, if they are few and the configuration has them all.
    fn addresses(&self, list: &[NetworkEntry]) -> Option<Vec<Network>> {
        let mut all = Vec::new();
        for entry in list {
            all.extend(entry.plain());
            if let Some((network, _)) = self.find(entry) {
                if network.depends_on_file() {
                    return None;
                }
                all.extend(network.addresses.iter().take(COMPARED_MAX + 1));
            }
            if all.len() > COMPARED_MAX {
                return None;
            }
        }
        Some(all)
    }
}

fn overlap(left: &[Network], right: &[Network]) -> bool {
    left.iter().any(|one| {
        right
            .iter()
            .any(|other| one.covers(other) || other.covers(one))
    })
}

fn has_only_local_clients(listener: &ListenerConfig) -> bool {
    let mut addresses = listener
        .addresses
        .iter()
        .map(|address| address.socket_addr());
    listener.trusted_proxies.is_empty()
        && listener.proxy_protocol_from.is_empty()
        && addresses.all(|address| address.is_none_or(|address| address.ip().is_loopback()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lockout(listener: &str, site: &str, network: &str) -> String {
        let text = format!(
            "geoip = '/countries'\n[[listener]]\nname = 'web'\naddress = '127.0.0.1:80'\n\
             {listener}\n[[site]]\nbackends = '10.0.0.1:80'\n{site}\n\
             [[network]]\nname = 'n'\n{network}"
        );
        let config = crate::load(&text, "test.toml").unwrap_or_else(|errors| panic!("{errors}"));
        find_lockout(&config, config.sites.iter()).unwrap_or_default()
    }

    #[test]
    fn named_network_that_closes_a_site_is_found() {
        const ALLOW: &str = "allow = '@n'";
        const PRIVATE: &str = "allow = '10.0.0.0/8'";
        const PUBLIC: &str = "[[listener]]\nname = 'public'\naddress = '0.0.0.0:81'";
        for (listener, site, network, expected) in [
            ("", "deny = '@n'", "addresses = '0.0.0.0/0'", "in deny"),
            ("", "deny = '@n'", "", ""),
            ("", ALLOW, "", "is empty"),
            ("", ALLOW, "file = '/list'", ""),
            (PRIVATE, ALLOW, "addresses = '192.0.2.1'", "outside"),
            (PRIVATE, ALLOW, "addresses = '10.0.0.1'", ""),
            (
                &format!("{PRIVATE}\n{PUBLIC}"),
                ALLOW,
                "addresses = '192.0.2.1'",
                "",
            ),
            ("", ALLOW, "countries = 'DE'", "no country"),
            ("trusted_proxies = '::1'", ALLOW, "countries = 'DE'", ""),
        ] {
            let found = lockout(listener, site, network);
            assert_eq!(found.is_empty(), expected.is_empty(), "{network}: {found}");
            assert!(found.contains(expected), "{found}");
        }
    }
}
