//! The keys that a long connection keeps, so that it can be mapped again by a later table.
//!
//! Keys are kept from the first rule with `on_move = "close"` on. So a change of that rule or of a
//! later one in the chain moves the connection, and a change of an earlier one does not.
//!
//! Keys are mapped as if no group had any load. Otherwise `bounded_load` would move connections
//! whenever the load changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weir_base::address::Address;
use weir_base::id::{GroupIndex, ShardIndex};
use weir_base::limits::SHARD_CHAIN_MAX;
use weir_base::time::closing_window::ClosingWindow;
use weir_base::time::micros;
use weir_config::OnMove;
use weir_hashing::hash_key;

use super::key::{Extracted, KeyRoom, KeySource, RequestView};
use super::{ShardDecision, ShardRule, ShardTarget};
use crate::table::{Backend, Group, Table};

/// The keys of one connection.
#[derive(Debug)]
pub struct KeptKeys {
    /// The first rule with `on_move = "close"` that the connection has passed.
    rule: Arc<str>,
    /// The key of that rule, and those of the rules after it.
    keys: Box<[(KeySource, KeptKey)]>,
    /// The group that owned the keys when the connection was routed. It is `None` if that group
    /// could not take the connection, so that it went to the previous owner.
    owner: Option<Arc<str>>,
}

#[derive(Debug)]
enum KeptKey {
    Key(Box<[u8]>),
    Malformed,
    Missing,
    Oversized,
}

/// Maps kept keys by one table.
#[derive(Default)]
pub struct KeyOwners {
    /// The rules with `on_move = "close"`.
    rules: BTreeMap<Arc<str>, ShardIndex>,
    /// The addresses of the groups to which keys were found to have moved.
    addresses: BTreeMap<GroupIndex, BTreeSet<Address>>,
}

/// The finding that the key of a connection belongs to another group.
pub struct MisplacedKey {
    /// The handover of the key, in microseconds since 1970, while it is open.
    pub handover: Option<ClosingWindow>,
    /// The hash of the key, which is the same on every node; `None` if the request had no valid
    /// key. In a chain it is the key of the last rule, because earlier ones, such as the host, may
    /// be the same for all connections.
    pub hash: Option<u64>,
}

impl KeptKeys {
    /// Follows the rules from `first` on. Returns `None` if the request passes none with `on_move =
    /// "close"`, or one whose key is in the body.
    #[must_use]
    pub fn from_request<R: RequestView>(
        table: &Table,
        first: ShardIndex,
        request: &R,
    ) -> Option<KeptKeys> {
        let mut rule = table.shard(first);
        let mut closing_rule = None;
        let mut keys = Vec::new();
        let mut room = KeyRoom::default();
        for _ in 0..SHARD_CHAIN_MAX {
            let extracted = rule.source.extract(request, rule.key_bytes_max, &mut room);
            if rule.on_move == OnMove::Close {
                closing_rule.get_or_insert(&rule.name);
            }
            if closing_rule.is_some() {
                keys.push((rule.source.clone(), KeptKey::from_extracted(extracted)?));
            }
            match rule.decide_by(extracted, |_| 0) {
                ShardDecision::To(ShardTarget::Rule(next)) => rule = table.shard(next),
                ShardDecision::To(ShardTarget::Group(group)) => {
                    return Some(KeptKeys {
                        rule: Arc::clone(closing_rule?),
                        keys: keys.into(),
                        owner: Some(Arc::clone(table.group(group).shared_name())),
                    });
                }
                ShardDecision::Reject(_) | ShardDecision::Unread => break,
            }
        }
        None
    }

    /// Returns the keys that another process has kept; `None` if one of them is in a body.
    #[must_use]
    pub fn new(
        rule: Arc<str>,
        keys: Vec<(KeySource, Extracted<'_>)>,
        owner: Option<Arc<str>>,
    ) -> Option<KeptKeys> {
        let kept = keys
            .into_iter()
            .map(|(source, key)| Some((source, KeptKey::from_extracted(key)?)));
        Some(KeptKeys {
            rule,
            keys: kept.collect::<Option<_>>()?,
            owner,
        })
    }

    /// Returns each key with its source.
    pub fn keys(&self) -> impl Iterator<Item = (&KeySource, Extracted<'_>)> {
        let keys = self.keys.iter();
        keys.map(|(source, key)| (source, key.as_extracted()))
    }

    /// Returns the group that owned the keys, unless the connection has fallen back.
    #[must_use]
    pub fn owner(&self) -> Option<&str> {
        self.owner.as_deref()
    }

    /// Returns the name of the rule whose key the connection follows.
    #[must_use]
    pub fn rule(&self) -> &Arc<str> {
        &self.rule
    }

    /// Records that the connection goes to the previous owner of its key.
    pub fn fall_back(&mut self) {
        self.owner = None;
    }

    #[must_use]
    pub fn has_fallen_back(&self) -> bool {
        self.owner.is_none()
    }

    fn key_for(&self, rule: &ShardRule) -> Option<&KeptKey> {
        let kept = self.keys.iter().find(|(source, _)| *source == rule.source);
        kept.map(|(_, key)| key)
    }

    /// Returns [`ShardDecision::Unread`] if the rule needs a key that was not kept.
    fn decide(&self, rule: &ShardRule) -> ShardDecision {
        let key = self.key_for(rule);
        rule.decide_by(key.map_or(Extracted::Unread, KeptKey::as_extracted), |_| 0)
    }
}

impl KeptKey {
    fn as_extracted(&self) -> Extracted<'_> {
        match self {
            KeptKey::Key(key) => Extracted::Key(key),
            KeptKey::Malformed => Extracted::Malformed,
            KeptKey::Missing => Extracted::Missing,
            KeptKey::Oversized => Extracted::Oversized,
        }
    }

    fn from_extracted(extracted: Extracted<'_>) -> Option<KeptKey> {
        match extracted {
            Extracted::Key(key) => Some(KeptKey::Key(key.into())),
            Extracted::Malformed => Some(KeptKey::Malformed),
            Extracted::Missing => Some(KeptKey::Missing),
            Extracted::Oversized => Some(KeptKey::Oversized),
            Extracted::Compressed | Extracted::Unread => None,
        }
    }
}

impl KeyOwners {
    #[must_use]
    pub fn new(table: &Table) -> KeyOwners {
        let rules = table.shards.iter().zip((0..).map(ShardIndex));
        KeyOwners {
            rules: rules
                .filter(|(rule, _)| rule.on_move == OnMove::Close)
                .map(|(rule, index)| (Arc::clone(&rule.name), index))
                .collect(),
            addresses: BTreeMap::new(),
        }
    }

    /// Checks whether a connection to `backend` of `group` must leave. `table` is the one from
    /// which `self` was made, and `now` the time since 1970.
    ///
    /// A key has also moved if it is rejected now, or if its rules need a key that was not kept:
    /// only a new request shows where it belongs.
    pub fn find_move(
        &mut self,
        table: &Table,
        keys: &KeptKeys,
        group: &Group,
        backend: &Backend,
        now: Duration,
    ) -> Option<MisplacedKey> {
        let mut rule = table.shard(*self.rules.get(&keys.rule)?);
        let mut found = MisplacedKey {
            handover: None,
            hash: None,
        };
        for _ in 0..SHARD_CHAIN_MAX {
            found.hash = match keys.key_for(rule) {
                Some(KeptKey::Key(key)) => Some(hash_key(0, key)),
                Some(KeptKey::Malformed | KeptKey::Missing | KeptKey::Oversized) => None,
                None => found.hash,
            };
            let decision = keys.decide(rule);
            if let Some(handover) = &rule.handover
                && now < handover.until
                && keys.decide(&handover.before) != decision
            {
                let length = handover.until - handover.began;
                let window = ClosingWindow::new(micros(handover.began), length);
                found.handover.get_or_insert(window);
            }
            match decision {
                ShardDecision::To(ShardTarget::Rule(next)) => rule = table.shard(next),
                ShardDecision::To(ShardTarget::Group(index)) => {
                    let owner = table.group(index);
                    let has_name = owner.name() == group.name()
                        || keys.owner.as_ref() == Some(owner.shared_name());
                    let stays = (has_name && owner.required() == group.required())
                        || self
                            .group_addresses(index, owner)
                            .contains(&backend.address);
                    return (!stays).then_some(found);
                }
                ShardDecision::Reject(_) | ShardDecision::Unread => break,
            }
        }
        Some(found)
    }

    /// Returns the addresses of a group, by which it is recognized after a rename.
    fn group_addresses(&mut self, index: GroupIndex, group: &Group) -> &BTreeSet<Address> {
        self.addresses.entry(index).or_insert_with(|| {
            let backends = group.backends().iter();
            backends.map(|backend| backend.address.clone()).collect()
        })
    }
}
