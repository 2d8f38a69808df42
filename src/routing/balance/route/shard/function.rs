//! From a key to the group that owns it, or to the shard rule that decides next.
//!
//! **Integers** are read in decimal: an optional minus, then digits. Leading zeros are ignored, so
//! `007` and `7` are one key, as for any backend that reads them as a number. A range rule rejects
//! any other key as malformed; `modulo` takes an integer of any length, and hashes other keys, so
//! that identifiers of both kinds may share a rule.
//!
//! Strings are compared byte by byte. Every function depends only on the rule and the key, except
//! for bounded loads. The cost of a lookup follows the key's length and the logarithm of the number
//! of entries.

mod contents;
mod moved;
mod networks;

use weir_base::id::{GroupIndex, ShardIndex};
use weir_hashing::{HashAlgorithm, Member, MemberPlacement, bounded, hash_key};

pub use self::moved::{HashException, RebalanceMode};
pub use self::networks::NetworkMap;
use super::ShardTarget;
use crate::route::hosts::NameNode;
use crate::route::radix::{NONE, Tree};

/// The function of a shard rule.
#[derive(Debug)]
pub enum KeyFunction {
    /// A consistent hash over groups.
    Hash(Hashed),
    /// Ranges of integers.
    Integers(Box<[IntegerRange]>),
    /// Single keys.
    Map(KeyMap),
    /// The remainder of an integer; of the hash for any other key.
    Modulo(Modulo),
    /// Networks of addresses; the longest prefix counts.
    Networks(NetworkMap),
    /// Prefixes of keys; the longest match counts.
    Prefix(PrefixMap),
    /// Ranges of strings.
    Strings(Box<[TextRange]>),
}

/// Integers with the same target, both ends included.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IntegerRange {
    /// The smallest integer.
    pub from: i64,
    /// The largest integer.
    pub to: i64,
    pub target: ShardTarget,
}

/// Strings with the same target, in the order of their bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TextRange {
    /// The smallest text.
    pub from: Box<[u8]>,
    /// The upper bound, excluded; `None` for no bound.
    pub to: Option<Box<[u8]>>,
    pub target: ShardTarget,
}

/// Targets over which keys are spread in proportion to weights.
#[derive(Debug)]
pub struct Hashed {
    placement: MemberPlacement,
    /// The seed for hashing keys.
    seed: u64,
    targets: Box<[(ShardTarget, u32)]>,
    bounded_load: Option<u32>,
    /// The hashes of the moved keys, sorted, and their entries in the same order.
    moved_hashes: Vec<u64>,
    moved: Vec<HashException>,
    pub rebalance: RebalanceMode,
}

/// Targets by the remainder of an integer key.
#[derive(Debug)]
pub struct Modulo {
    targets: Box<[ShardTarget]>,
    /// The seed for hashing keys that are no integers.
    seed: u64,
}

/// Keys with the numbers of their targets. A clone shares all keys with the original.
#[derive(Clone, Debug, Default)]
pub struct KeyMap(NameNode);

/// Prefixes of keys with the numbers of their targets.
#[derive(Debug, Default)]
pub struct PrefixMap(Tree);

/// Distinguishes the number of a rule from that of a group.
const RULE_BIT: u32 = 1 << 31;

impl ShardTarget {
    fn number(self) -> u32 {
        match self {
            ShardTarget::Group(group) => group.0,
            ShardTarget::Rule(rule) => rule.0 | RULE_BIT,
        }
    }

    #[inline]
    fn from_number(number: u32) -> ShardTarget {
        match number & RULE_BIT {
            0 => ShardTarget::Group(GroupIndex(number)),
            _ => ShardTarget::Rule(ShardIndex(number & !RULE_BIT)),
        }
    }
}

/// The result of placing a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPlacement {
    /// The key is not of the type that the function needs.
    Malformed,
    /// The function has no target for the key.
    Nowhere,
    To(ShardTarget),
}

/// Separates this level of placement from the others (see `hashing`). It is the same for every
/// rule, so that rules with the same groups agree.
const LEVEL: &[u8] = b"shard";

impl KeyFunction {
    /// Creates a hash over targets, each with a name that identifies it, and a weight. With
    /// `bounded_load`, a group whose load exceeds that percentage of its share is skipped. All
    /// nodes of a cluster must have the same `seed`.
    #[must_use]
    pub fn hash(
        algorithm: HashAlgorithm,
        targets: &[(&str, ShardTarget, u32)],
        bounded_load: Option<u32>,
        seed: u64,
    ) -> Self {
        let seed = hash_key(seed, LEVEL);
        let members: Vec<Member> = (0_u64..)
            .zip(targets)
            .map(|(ordinal, (name, _, weight))| Member {
                key: match algorithm {
                    HashAlgorithm::Jump => ordinal,
                    _ => hash_key(seed, name.as_bytes()),
                },
                weight: *weight,
            })
            .collect();
        let pairs = targets.iter().map(|(_, target, weight)| (*target, *weight));
        KeyFunction::Hash(Hashed {
            placement: MemberPlacement::new(algorithm, &members),
            seed,
            targets: pairs.collect(),
            bounded_load,
            moved_hashes: Vec::new(),
            moved: Vec::new(),
            rebalance: RebalanceMode::default(),
        })
    }

    /// Creates ranges of integers, which must not overlap.
    #[must_use]
    pub fn integers(mut ranges: Vec<IntegerRange>) -> Self {
        ranges.sort_unstable_by_key(|range| range.from);
        KeyFunction::Integers(ranges.into())
    }

    /// Creates ranges of strings, which must not overlap.
    #[must_use]
    pub fn strings(mut ranges: Vec<TextRange>) -> Self {
        ranges.sort_unstable_by(|left, right| left.from.cmp(&right.from));
        KeyFunction::Strings(ranges.into())
    }

    /// Creates a function by the remainder of an integer.
    #[must_use]
    pub fn modulo(targets: Box<[ShardTarget]>, seed: u64) -> Self {
        KeyFunction::Modulo(Modulo {
            targets,
            seed: hash_key(seed, LEVEL),
        })
    }

    /// Creates a map of single keys; of duplicate keys the first one counts.
    #[must_use]
    pub fn map<'k>(keys: impl Iterator<Item = (&'k str, ShardTarget)>) -> Self {
        let mut map = KeyMap::default();
        for (key, target) in keys {
            if map.place(key.as_bytes()) == KeyPlacement::Nowhere {
                map.set(key, Some(target));
            }
        }
        KeyFunction::Map(map)
    }

    /// Creates a map of prefixes; of duplicates the first one counts.
    #[must_use]
    pub fn prefix<'k>(keys: impl Iterator<Item = (&'k str, ShardTarget)>) -> Self {
        let mut tree = Tree::default();
        for (key, target) in keys {
            tree.insert_prefix(key.bytes(), target.number());
        }
        KeyFunction::Prefix(PrefixMap(tree))
    }

    /// Returns the target of `key`. `load_of` returns the requests in flight of a group, and is
    /// called only if a load bound needs it.
    #[inline]
    #[must_use]
    pub fn place(&self, key: &[u8], load_of: impl Fn(GroupIndex) -> u64) -> KeyPlacement {
        match self {
            KeyFunction::Hash(hashed) => hashed.place(key, load_of),
            KeyFunction::Integers(ranges) => match Integer::parse(key) {
                Integer::Fits(key) => place_integer(ranges, key),
                Integer::None => KeyPlacement::Malformed,
                Integer::TooLong => KeyPlacement::Nowhere,
            },
            KeyFunction::Map(keys) => keys.place(key),
            KeyFunction::Modulo(modulo) => modulo.place(key),
            KeyFunction::Networks(networks) => networks.place(key),
            KeyFunction::Prefix(prefixes) => prefixes.place(key),
            KeyFunction::Strings(ranges) => place_text(ranges, key),
        }
    }
}

impl Hashed {
    fn place(&self, key: &[u8], load_of: impl Fn(GroupIndex) -> u64) -> KeyPlacement {
        let hash = hash_key(self.seed, key);
        if let Some(moved) = self.find_moved(hash, key) {
            return KeyPlacement::To(ShardTarget::Group(moved.group));
        }
        let found = match self.bounded_load {
            None => self.placement.lookup(hash),
            Some(percent) => self.place_bounded(hash, percent, load_of),
        };
        found
            .and_then(|index| self.targets.get(index as usize))
            .map_or(KeyPlacement::Nowhere, |(target, _)| {
                KeyPlacement::To(*target)
            })
    }

    fn place_bounded(
        &self,
        hash: u64,
        percent: u32,
        load_of: impl Fn(GroupIndex) -> u64,
    ) -> Option<u32> {
        let load_of = |target: ShardTarget| match target {
            ShardTarget::Group(group) => load_of(group),
            // A valid configuration has no bounded load over rules.
            ShardTarget::Rule(_) => 0,
        };
        let open = self.targets.iter().filter(|(_, weight)| *weight > 0);
        let (load_total, weight_total) = open.fold((0, 0), |(load, weight), (target, own)| {
            (load + load_of(*target), weight + u64::from(*own))
        });
        let bound = bounded::LoadBound {
            load_total,
            weight_total,
            percent,
            floor: bounded::FLOOR,
        };
        bounded::pick(self.placement.candidates(hash), &bound, |index| {
            let (target, weight) = self.targets[index as usize];
            (load_of(target), weight)
        })
    }
}

impl Modulo {
    fn place(&self, key: &[u8]) -> KeyPlacement {
        let count = self.targets.len() as u64;
        if count == 0 {
            return KeyPlacement::Nowhere;
        }
        let remainder = remainder(key, count).unwrap_or_else(|| hash_key(self.seed, key) % count);
        self.targets
            .get(usize::try_from(remainder).unwrap_or(usize::MAX))
            .map_or(KeyPlacement::Nowhere, |target| KeyPlacement::To(*target))
    }
}

impl KeyMap {
    /// Leads a key to a target, or removes the key.
    pub fn set(&mut self, key: &str, target: Option<ShardTarget>) {
        self.0.set(key.as_bytes(), target.map(ShardTarget::number));
    }

    fn place(&self, key: &[u8]) -> KeyPlacement {
        match self.0.most_specific(key.iter().copied()) {
            None => KeyPlacement::Nowhere,
            Some(number) => KeyPlacement::To(ShardTarget::from_number(number)),
        }
    }
}

impl PrefixMap {
    fn place(&self, key: &[u8]) -> KeyPlacement {
        let mut longest = NONE;
        self.0.walk(key.iter().copied(), |number| longest = number);
        match longest {
            NONE => KeyPlacement::Nowhere,
            number => KeyPlacement::To(ShardTarget::from_number(number)),
        }
    }
}

fn place_integer(ranges: &[IntegerRange], key: i64) -> KeyPlacement {
    let after = ranges.partition_point(|range| range.from <= key);
    match ranges[..after].last() {
        Some(range) if key <= range.to => KeyPlacement::To(range.target),
        _ => KeyPlacement::Nowhere,
    }
}

fn place_text(ranges: &[TextRange], key: &[u8]) -> KeyPlacement {
    let after = ranges.partition_point(|range| *range.from <= *key);
    match ranges[..after].last() {
        Some(range) if range.to.as_ref().is_none_or(|to| *key < **to) => {
            KeyPlacement::To(range.target)
        }
        _ => KeyPlacement::Nowhere,
    }
}

/// Returns the digits of a decimal integer, and whether it has a minus.
fn split_sign(key: &[u8]) -> Option<(&[u8], bool)> {
    let (digits, negative) = match key {
        [b'-', digits @ ..] => (digits, true),
        digits => (digits, false),
    };
    let sound = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    sound.then_some((digits, negative))
}

/// Returns the remainder of an integer of any length, never negative; `None` for other keys.
fn remainder(key: &[u8], divisor: u64) -> Option<u64> {
    let (digits, negative) = split_sign(key)?;
    let next =
        |rest: u128, digit: &u8| (rest * 10 + u128::from(digit - b'0')) % u128::from(divisor);
    let rest = u64::try_from(digits.iter().fold(0, next)).ok()?;
    Some(if negative && rest > 0 {
        divisor - rest
    } else {
        rest
    })
}

/// A key read as an integer.
enum Integer {
    Fits(i64),
    None,
    /// An integer that no range can contain.
    TooLong,
}

impl Integer {
    fn parse(key: &[u8]) -> Integer {
        let Some((digits, negative)) = split_sign(key) else {
            return Integer::None;
        };
        digits
            .iter()
            .try_fold(0, |value: i64, digit| {
                let digit = i64::from(digit - b'0');
                let value = value.checked_mul(10)?;
                if negative {
                    value.checked_sub(digit)
                } else {
                    value.checked_add(digit)
                }
            })
            .map_or(Integer::TooLong, Integer::Fits)
    }
}

#[cfg(test)]
mod tests;
