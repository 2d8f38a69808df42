//! The contents of a function, for display and comparison: its targets and the keys it lists.

use std::collections::BTreeSet;

use weir_hashing::hash_key;

use super::{Hashed, KeyFunction, KeyMap, PrefixMap, ShardTarget};

impl KeyFunction {
    /// Returns every target that a key can have, in order.
    #[must_use]
    pub fn targets(&self) -> BTreeSet<ShardTarget> {
        match self {
            KeyFunction::Hash(hashed) => {
                let open = hashed.targets.iter().filter(|(_, weight)| *weight > 0);
                let moved = hashed
                    .moved
                    .iter()
                    .map(|entry| ShardTarget::Group(entry.group));
                open.map(|(target, _)| *target).chain(moved).collect()
            }
            KeyFunction::Integers(ranges) => ranges.iter().map(|range| range.target).collect(),
            KeyFunction::Map(keys) => listed_targets(keys.0.names()),
            KeyFunction::Prefix(prefixes) => listed_targets(prefixes.0.strings()),
            KeyFunction::Modulo(modulo) => modulo.targets.iter().copied().collect(),
            KeyFunction::Networks(networks) => networks.targets().collect(),
            KeyFunction::Strings(ranges) => ranges.iter().map(|range| range.target).collect(),
        }
    }

    /// Returns the name of the function in the configuration.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            KeyFunction::Hash(_) => "hash",
            KeyFunction::Integers(_) | KeyFunction::Strings(_) => "ranges",
            KeyFunction::Map(_) => "map",
            KeyFunction::Modulo(_) => "modulo",
            KeyFunction::Networks(_) => "networks",
            KeyFunction::Prefix(_) => "prefix",
        }
    }

    /// Returns the hash, if the function is one.
    #[must_use]
    pub fn hashed(&self) -> Option<&Hashed> {
        match self {
            KeyFunction::Hash(hashed) => Some(hashed),
            _ => None,
        }
    }

    /// Returns the hash of `key`, if this function places the key by a hash.
    #[must_use]
    pub fn key_hash(&self, key: &[u8]) -> Option<u64> {
        match self {
            KeyFunction::Hash(hashed) if hashed.exception(key).is_none() => {
                Some(hash_key(hashed.seed, key))
            }
            KeyFunction::Modulo(modulo) if super::split_sign(key).is_none() => {
                Some(hash_key(modulo.seed, key))
            }
            _ => None,
        }
    }
}

fn listed_targets(listed: Vec<(Vec<u8>, u32)>) -> BTreeSet<ShardTarget> {
    let numbers = listed.into_iter().map(|(_, number)| number);
    numbers.map(ShardTarget::from_number).collect()
}

impl KeyMap {
    /// Returns every key, in order.
    #[must_use]
    pub fn listed(&self) -> BTreeSet<Vec<u8>> {
        self.0.names().into_iter().map(|(key, _)| key).collect()
    }
}

impl PrefixMap {
    /// Returns every prefix, in order.
    #[must_use]
    pub fn listed(&self) -> BTreeSet<Vec<u8>> {
        self.0.strings().into_iter().map(|(key, _)| key).collect()
    }
}
