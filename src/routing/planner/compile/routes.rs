//! Compiles destinations and shard rules.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::route::matcher::Destination;
use weir_balance::route::shard::body::{BodyKey, BodyPlace};
use weir_balance::route::shard::function::{
    HashException, IntegerRange, KeyFunction, KeyMap, NetworkMap, RebalanceMode, TextRange,
};
use weir_balance::route::shard::handover::Handover;
use weir_balance::route::shard::key::{CountrySource, KeySource};
use weir_balance::route::shard::pointer::Pointer;
use weir_balance::route::shard::stateful::{KeyHold, StatefulRule, WaitingRoom};
use weir_balance::route::shard::{KeyOutcome, Outcomes, ShardRule, ShardTarget};
use weir_balance::route::startup::StartupField;
use weir_base::id::ShardIndex;
use weir_config::{
    Bound, Config, DestinationRef, KeyRange, MapEntry, MqttField, NetworkEntry, NetworksEntry,
    ObjectList, OnMove, PostgresqlField, Protocol, ShardConfig, ShardFunction, ShardHash, ShardKey,
    ShardKeySource, ShardMap, ShardOutcome, ShardRebalance, ShardRef,
};

use super::networks::CompiledNetworks;
use super::reuse::{CompiledList, Outdated};
use super::subsets::GroupSubsets;
use super::{MovedGroups, PlanContext, Referents};
use crate::registry::Registry;

/// Returns a destination. The table keeps groups and shard rules in the order of the file.
pub(super) fn compile_destination(
    destination: DestinationRef,
    required: &[Arc<str>],
    subsets: &GroupSubsets,
) -> Destination {
    match destination {
        DestinationRef::Group(group) => Destination::Group(subsets.group_index(group, required)),
        DestinationRef::Shard(shard) => Destination::Shard(shard_index(shard)),
    }
}

fn shard_index(shard: ShardRef) -> ShardIndex {
    ShardIndex(u32::try_from(shard.0).unwrap_or(u32::MAX))
}

/// The shard rules of the last table.
#[derive(Clone, Default)]
pub(super) struct CompiledShards {
    list: CompiledList<ShardConfig, CompiledShard>,
    pub(super) hash_seed: u64,
}

#[derive(Clone)]
pub(super) struct CompiledShard {
    rule: Arc<ShardRule>,
    table_bytes: u64,
    has_path_key: bool,
}

pub(super) type OutdatedShards = Outdated<ShardConfig, CompiledShard>;

impl CompiledShards {
    /// Takes over the rules of the next configuration; returns those that differ.
    pub(super) fn follow(&mut self, config: &Config) -> OutdatedShards {
        self.list.follow(&config.shards, |shard| &shard.name)
    }

    /// Compiles the outdated rules, and those for which something else has changed. A rule refers
    /// to groups and other rules by position, and hashes their names.
    pub(super) fn compile(
        &mut self,
        mut outdated: OutdatedShards,
        has_moved: MovedGroups,
        subsets: &GroupSubsets,
        context: &mut PlanContext<'_>,
    ) {
        let config = context.config;
        let has_other_seed = self.hash_seed != config.hash_seed;
        let has_other_names = has_moved.whole || outdated.has_moved;
        if has_other_seed || has_other_names || has_moved.subsets {
            self.list.outdate(&mut outdated, |_, shard, _| {
                has_other_seed
                    || has_other_names && hashes_names(shard)
                    || has_moved.subsets && !shard.require.is_empty()
            });
        }
        if context.networks.have_changed {
            self.list.outdate(&mut outdated, |_, shard, _| {
                shard.has_country_key() || shard.named_networks().next().is_some()
            });
        }
        self.hash_seed = config.hash_seed;
        if outdated.is_empty() {
            return;
        }
        let windows = config
            .shards
            .iter()
            .filter_map(|shard| handover_identity(shard));
        context.registry.keep_handovers(&windows.collect());
        let referents = Referents {
            subsets,
            networks: context.networks,
        };
        for (position, previous) in &outdated.changed {
            let shard = &config.shards[*position];
            let has_same_targets =
                !has_other_seed && (shard.require.is_empty() || !has_moved.subsets);
            let known = previous
                .as_ref()
                .filter(|previous| has_same_targets && previous.config.require == shard.require)
                .and_then(|previous| {
                    KnownMap::from_rule(&previous.config, &previous.compiled.rule)
                });
            let rule = with_handover(shard, known, config, referents, context.registry);
            let compiled = CompiledShard {
                rule: Arc::new(rule),
                table_bytes: shard.table_bytes(),
                has_path_key: shard.key.iter().any(|key| {
                    matches!(
                        key.source,
                        ShardKeySource::Path(_) | ShardKeySource::PathSegment(_)
                    )
                }),
            };
            self.list.set(*position, compiled);
        }
    }

    /// Returns the rules of the table.
    pub(super) fn table(&self) -> Vec<Arc<ShardRule>> {
        let shards = self.list.compiled();
        shards.map(|shard| Arc::clone(&shard.rule)).collect()
    }

    /// Returns the size of the hash tables of all rules.
    pub(super) fn table_bytes(&self) -> u64 {
        self.list.compiled().map(|shard| shard.table_bytes).sum()
    }

    /// Reports whether the path of requests is a key of a rule.
    pub(super) fn have_path_keys(&self) -> bool {
        self.list.compiled().any(|shard| shard.has_path_key)
    }
}

/// A map that is compiled already, from which a similar one is made.
#[derive(Clone, Copy)]
struct KnownMap<'m> {
    entries: &'m ObjectList<MapEntry>,
    keys: &'m KeyMap,
}

impl<'m> KnownMap<'m> {
    fn from_rule(shard: &'m ShardConfig, rule: &'m ShardRule) -> Option<KnownMap<'m>> {
        let KeyFunction::Map(keys) = &rule.function else {
            return None;
        };
        let entries = shard.function.map()?.entries();
        Some(KnownMap { entries, keys })
    }
}

fn hashes_names(shard: &ShardConfig) -> bool {
    let previous = shard.handover.iter().map(|before| &before.function);
    previous
        .chain([&shard.function])
        .any(|function| matches!(function, ShardFunction::Hash(_)))
}

/// Returns a rule, with the previous one if its keys are being handed over.
fn with_handover(
    shard: &ShardConfig,
    known: Option<KnownMap<'_>>,
    config: &Config,
    referents: Referents<'_>,
    registry: &mut Registry,
) -> ShardRule {
    let mut rule = compile_shard(shard, known, config, referents);
    rule.handover = shard.handover.as_ref().map(|before| {
        let key = if before.key.is_empty() {
            &shard.key
        } else {
            &before.key
        };
        let previous = ShardConfig {
            key: key.clone(),
            function: before.function.clone(),
            default: before.default,
            handover: None,
            ..shard.clone()
        };
        Handover {
            began: before.since.0,
            until: before.until(),
            before: Box::new(compile_shard(
                &previous,
                KnownMap::from_rule(shard, &rule),
                config,
                referents,
            )),
            stats: registry.handover(&shard.name, before.since.0),
        }
    });
    rule
}

/// Returns the identity of a handover: the name of its rule, and its start.
fn handover_identity(shard: &ShardConfig) -> Option<(Arc<str>, Duration)> {
    let before = shard.handover.as_ref()?;
    Some((Arc::clone(&shard.name), before.since.0))
}

fn compile_shard(
    shard: &ShardConfig,
    known: Option<KnownMap<'_>>,
    config: &Config,
    referents: Referents<'_>,
) -> ShardRule {
    let Referents { subsets, networks } = referents;
    let target_of = |destination: DestinationRef| match destination {
        DestinationRef::Group(group) => {
            ShardTarget::Group(subsets.group_index(group, &shard.require))
        }
        DestinationRef::Shard(rule) => ShardTarget::Rule(shard_index(rule)),
    };
    let default = shard.default.map_or(KeyOutcome::Reject, |default| {
        KeyOutcome::To(target_of(default.0))
    });
    let outcome = |outcome| match outcome {
        ShardOutcome::Default => default,
        ShardOutcome::Reject => KeyOutcome::Reject,
        ShardOutcome::To(destination) => KeyOutcome::To(target_of(destination)),
    };
    let mut function = compile_function(&shard.function, known, config, networks, &target_of);
    if let (KeyFunction::Hash(hashed), ShardFunction::Hash(hash)) = (&mut function, &shard.function)
    {
        hashed.set_moved(hash.moved.iter().map(|entry| HashException {
            key: entry.key.as_bytes().into(),
            group: subsets.group_index(entry.group, &shard.require),
            at: entry.at.map(|at| at.0),
        }));
        hashed.rebalance = match (shard.rebalancing_obstacle(), shard.rebalance) {
            (Some(obstacle), _) => RebalanceMode::Impossible(obstacle),
            (None, ShardRebalance::Off) => RebalanceMode::Manual,
            (None, ShardRebalance::Auto) => RebalanceMode::Auto(shard.rebalance_every),
        };
    }
    ShardRule {
        name: Arc::clone(&shard.name),
        source: match &shard.key[..] {
            [only] => compile_rule_key(only, networks),
            several => KeySource::Joined(
                several
                    .iter()
                    .map(|key| compile_rule_key(key, networks))
                    .collect(),
            ),
        },
        key_bytes_max: shard.key_bytes_max,
        function,
        outcomes: Outcomes {
            compressed: outcome(shard.compressed),
            malformed: outcome(shard.malformed),
            missing: outcome(shard.missing),
            oversized: outcome(shard.oversized),
            unplaced: default,
        },
        handover: None,
        on_move: if shard.stateful {
            OnMove::Close
        } else {
            shard.on_move
        },
        stateful: shard
            .stateful
            .then(|| Arc::new(compile_stateful(shard, subsets))),
    }
}

fn compile_stateful(shard: &ShardConfig, subsets: &GroupSubsets) -> StatefulRule {
    let index = |group| subsets.group_index(group, &shard.require);
    let holds = shard.holds.iter().map(|hold| {
        let compiled = KeyHold {
            id: hold.id,
            limit: hold.limit,
            room: WaitingRoom::default(),
        };
        (hold.key.as_bytes().into(), compiled)
    });
    StatefulRule {
        name: Arc::clone(&shard.name),
        holds: holds.collect(),
        hold_timeout: shard.hold_timeout,
        redirect_to: shard.redirect_to.iter().copied().map(index).collect(),
        groups: shard.groups().into_iter().map(index).collect(),
        room: WaitingRoom::default(),
    }
}

/// Returns the source of a shard rule's key. No other key can be a country.
fn compile_rule_key(key: &ShardKey, networks: &CompiledNetworks) -> KeySource {
    match compile_key_source(key) {
        KeySource::Country(_) => KeySource::Country(CountrySource(networks.countries.clone())),
        source => source,
    }
}

/// Returns the source of a key, for a shard rule or a policy.
pub(super) fn compile_key_source(key: &ShardKey) -> KeySource {
    let in_body = |place| {
        KeySource::Body(BodyKey {
            place,
            body_bytes_max: key.body_bytes.size(),
        })
    };
    match &key.source {
        ShardKeySource::ClientAddress(_) => KeySource::ClientAddress,
        ShardKeySource::ClientCertificate(field) => KeySource::ClientCertificate(*field),
        ShardKeySource::Cookie(name) => KeySource::Cookie(Box::from(&**name)),
        ShardKeySource::Country(_) => KeySource::Country(CountrySource::default()),
        ShardKeySource::Form(name) => in_body(BodyPlace::Form(Arc::clone(name))),
        ShardKeySource::GrpcMetadata(name) => KeySource::GrpcMetadata(Box::from(&**name)),
        ShardKeySource::Header(name) => KeySource::Header(Box::from(&**name)),
        ShardKeySource::Host(_) => KeySource::Host,
        ShardKeySource::Json(pointer) => in_body(BodyPlace::Json(Pointer::new(pointer))),
        ShardKeySource::Method(_) => KeySource::Method,
        ShardKeySource::Mqtt(field) => {
            let field = match field {
                MqttField::ClientId => StartupField::Id,
                MqttField::User => StartupField::User,
            };
            KeySource::Startup(Protocol::Mqtt, field)
        }
        ShardKeySource::Postgresql(field) => {
            let field = match field {
                PostgresqlField::Database => StartupField::Id,
                PostgresqlField::User => StartupField::User,
            };
            KeySource::Startup(Protocol::Postgresql, field)
        }
        ShardKeySource::Path(_) => KeySource::Path,
        ShardKeySource::PathSegment(number) => KeySource::PathSegment(*number),
        ShardKeySource::Query(name) => KeySource::Query(Box::from(&**name)),
        ShardKeySource::Random(_) => KeySource::Random,
        ShardKeySource::Sni(_) => KeySource::Sni,
        ShardKeySource::Url(_) => KeySource::Url,
    }
}

/// A function that converts a configured destination of one rule to its target in the table.
type TargetOf<'f> = dyn Fn(DestinationRef) -> ShardTarget + 'f;

fn compile_function(
    function: &ShardFunction,
    known: Option<KnownMap<'_>>,
    config: &Config,
    networks: &CompiledNetworks,
    target_of: &TargetOf<'_>,
) -> KeyFunction {
    match function {
        ShardFunction::Hash(hash) => compile_hash(hash, config, target_of),
        ShardFunction::Map(map) => KeyFunction::Map(compile_map(map, known, target_of)),
        ShardFunction::Modulo(targets) => {
            let targets = targets.iter().map(|target| target_of(target.0));
            KeyFunction::modulo(targets.collect(), config.hash_seed)
        }
        ShardFunction::Networks(entries) => compile_networks(entries, networks, target_of),
        ShardFunction::Prefix(entries) => KeyFunction::prefix(entries.iter().flat_map(|entry| {
            let target = target_of(entry.destination);
            entry.keys.iter().map(move |key| (&**key, target))
        })),
        ShardFunction::Ranges(ranges) => compile_ranges(ranges, target_of),
    }
}

/// Compiles the entries in which a map differs from the `known` one.
fn compile_map(map: &ShardMap, known: Option<KnownMap<'_>>, target_of: &TargetOf<'_>) -> KeyMap {
    let no_entries = ObjectList::new();
    let previous = known.map_or(&no_entries, |known| known.entries);
    let mut keys = known.map(|known| known.keys.clone()).unwrap_or_default();
    let changed: Vec<usize> = map.entries().unequal_positions(previous).collect();
    // A key can move from one entry to another, so all are removed before any is added.
    for entry in changed.iter().filter_map(|at| previous.get(*at)) {
        for key in &entry.keys {
            keys.set(key, None);
        }
    }
    for entry in changed.iter().filter_map(|at| map.entries().get(*at)) {
        let target = target_of(entry.destination);
        for key in &entry.keys {
            keys.set(key, Some(target));
        }
    }
    keys
}

fn compile_networks(
    entries: &[NetworksEntry],
    networks: &CompiledNetworks,
    target_of: &TargetOf<'_>,
) -> KeyFunction {
    let mut listed = Vec::new();
    let mut named = Vec::new();
    for entry in entries {
        let target = target_of(entry.destination);
        for network in &entry.networks {
            match network {
                NetworkEntry::Named(_) => {
                    named.push((networks.set(slice::from_ref(network)), target))
                }
                NetworkEntry::Plain(network) => listed.push((*network, target)),
            }
        }
    }
    KeyFunction::Networks(NetworkMap {
        listed: listed.into_iter().collect(),
        named: named.into(),
    })
}

fn compile_ranges(ranges: &[KeyRange], target_of: &TargetOf<'_>) -> KeyFunction {
    let mut integers = Vec::new();
    let mut strings = Vec::new();
    for range in ranges {
        let target = target_of(range.destination);
        if let (Some(Bound::String(_)), _) | (_, Some(Bound::String(_))) = (&range.from, &range.to)
        {
            strings.push(TextRange {
                from: range.from.as_ref().and_then(text_bound).unwrap_or_default(),
                to: range.to.as_ref().and_then(text_bound),
                target,
            });
        } else {
            integers.push(IntegerRange {
                from: range
                    .from
                    .as_ref()
                    .and_then(integer_bound)
                    .unwrap_or(i64::MIN),
                to: range
                    .to
                    .as_ref()
                    .and_then(integer_bound)
                    .unwrap_or(i64::MAX),
                target,
            });
        }
    }
    if strings.is_empty() {
        KeyFunction::integers(integers)
    } else {
        KeyFunction::strings(strings)
    }
}

fn text_bound(bound: &Bound) -> Option<Box<[u8]>> {
    bound.as_str().map(|text| text.as_bytes().into())
}

fn integer_bound(bound: &Bound) -> Option<i64> {
    match bound {
        Bound::Integer(number) => Some(*number),
        Bound::String(_) => None,
    }
}

fn compile_hash(hash: &ShardHash, config: &Config, target_of: &TargetOf<'_>) -> KeyFunction {
    let names: Vec<String> = hash
        .groups
        .iter()
        .map(|entry| match entry.destination {
            DestinationRef::Group(group) => config.group(group).name.to_string(),
            // No group has a slash in its name.
            DestinationRef::Shard(rule) => format!("shard/{}", config.shard(rule).name),
        })
        .collect();
    let targets: Vec<(&str, ShardTarget, u32)> = names
        .iter()
        .zip(&hash.groups)
        .map(|(name, entry)| (&**name, target_of(entry.destination), entry.weight))
        .collect();
    KeyFunction::hash(
        hash.algorithm,
        &targets,
        hash.bounded_load,
        config.hash_seed,
    )
}

#[cfg(test)]
mod tests;
