//! Compiles the named networks, each once for all lists that refer to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use weir_balance::admission::countries::CountryDatabase;
use weir_balance::admission::network_set::{NetworkPart, NetworkSet};
use weir_config::{Config, NetworkConfig, NetworkEntry, NetworkFile};

use crate::discovered::{NetworkData, Resolved};

/// The named networks of a table.
#[derive(Clone, Default)]
pub(super) struct CompiledNetworks {
    by_name: Arc<BTreeMap<Arc<str>, CompiledNetwork>>,
    pub(super) countries: CountryDatabase,
    /// True if they differ from those of the table before.
    pub(super) have_changed: bool,
}

#[derive(Clone, PartialEq)]
struct CompiledNetwork {
    config: Arc<NetworkConfig>,
    /// Its `addresses` come first, even if it has none.
    parts: Vec<NetworkPart>,
}

impl CompiledNetworks {
    /// Compiles the networks of the next table.
    pub(super) fn follow(&mut self, config: &Config, resolved: &Resolved) -> &CompiledNetworks {
        let data = |file| Some(&resolved.networks.get(&file)?.content.as_ref()?.data);
        let countries = match config
            .geoip
            .clone()
            .map(NetworkFile::Countries)
            .and_then(data)
        {
            Some(NetworkData::Countries(database)) => database.clone(),
            _ => CountryDatabase::default(),
        };
        let mut by_name = BTreeMap::new();
        for network in &config.networks {
            let mut parts = vec![self.addresses(network)];
            if let Some(path) = &network.file {
                parts.push(match data(NetworkFile::List(path.clone())) {
                    Some(NetworkData::List(table)) => NetworkPart::Listed(Arc::clone(table)),
                    _ => NetworkPart::Unread,
                });
            }
            if !network.countries.is_empty() {
                let codes = network.countries[..].into();
                parts.push(NetworkPart::Countries(countries.clone(), codes));
            }
            let config = Arc::clone(network);
            by_name.insert(Arc::clone(&network.name), CompiledNetwork { config, parts });
        }
        self.have_changed = by_name != *self.by_name || countries != self.countries;
        self.by_name = Arc::new(by_name);
        self.countries = countries;
        self
    }

    /// Returns the set of the clients in a list.
    pub(super) fn set(&self, entries: &[NetworkEntry]) -> NetworkSet {
        let plain: Vec<_> = entries.iter().filter_map(NetworkEntry::plain).collect();
        let mut parts = NetworkSet::new(&plain).parts().to_vec();
        for name in entries.iter().filter_map(NetworkEntry::name) {
            match self.by_name.get(name) {
                Some(network) => parts.extend_from_slice(&network.parts),
                None => parts.push(NetworkPart::Unread),
            }
        }
        parts.into_iter().collect()
    }

    /// Returns the table of a network's `addresses`, which is the previous one if that fits.
    fn addresses(&self, network: &Arc<NetworkConfig>) -> NetworkPart {
        match self.by_name.get(&network.name) {
            Some(known) if known.config == *network => known.parts[0].clone(),
            _ => NetworkPart::Listed(Arc::new(network.addresses.iter().copied().collect())),
        }
    }
}

#[cfg(test)]
mod tests;
