//! The contents of a function, for display and comparison: its targets and the keys it lists.

use std::collections::BTreeSet;

use weir_hashing::hash_key;

use super::{KeyFunction, KeyMap, ShardTarget};

impl KeyFunction {
    /// Returns every target that a key can have, in order.
    #[must_use]
    pub fn targets(&self) -> BTreeSet<ShardTarget> {
        match self {
            KeyFunction::Hash(hashed) => {
                let open = hashed.targets.iter().filter(|(_, weight)| *weight > 0);
                open.map(|(target, _)| *target).collect()
            }
            KeyFunction::Integers(ranges) => ranges.iter().map(|range| range.target).collect(),
            KeyFunction::Map(keys) | KeyFunction::Prefix(keys) => {
                let keys = keys.0.strings().into_iter();
                keys.map(|(_, number)| ShardTarget::of_number(number))
                    .collect()
            }
            KeyFunction::Modulo(modulo) => modulo.targets.iter().copied().collect(),
            KeyFunction::Texts(ranges) => ranges.iter().map(|range| range.target).collect(),
        }
    }

    /// Returns the name of the function in the configuration.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            KeyFunction::Hash(_) => "hash",
            KeyFunction::Integers(_) | KeyFunction::Texts(_) => "ranges",
            KeyFunction::Map(_) => "map",
            KeyFunction::Modulo(_) => "modulo",
            KeyFunction::Prefix(_) => "prefix",
        }
    }

    /// Returns the hash of `key`, if this function places the key by a hash.
    #[must_use]
    pub fn hash_of(&self, key: &[u8]) -> Option<u64> {
        match self {
            KeyFunction::Hash(hashed) => Some(hash_key(hashed.seed, key)),
            KeyFunction::Modulo(modulo) if super::digits_of(key).is_none() => {
                Some(hash_key(modulo.seed, key))
            }
            _ => None,
        }
    }
}

impl KeyMap {
    /// Returns every key or prefix, in order.
    #[must_use]
    pub fn listed(&self) -> BTreeSet<Vec<u8>> {
        self.0.strings().into_iter().map(|(key, _)| key).collect()
    }
}
