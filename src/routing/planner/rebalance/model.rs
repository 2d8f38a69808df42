//! The load of the groups and keys of one rule, and the search for the best move.
//!
//! Loads are fractions of the load of the whole rule. The *ratio* of a group is its load divided
//! by the share that its weight gives it, so 1 is even.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::availability::BreakerState;
use weir_balance::route::shard::function::{
    HashException, Hashed, KeyFunction, KeyPlacement, RebalanceMode,
};
use weir_balance::route::shard::{ShardRule, ShardTarget};
use weir_balance::table::{BackendState, Group, Table};
use weir_base::key_load::{GroupKeys, KeyUsage, WHOLE_KEY_BYTES_MAX, shown_key};
use weir_config::{HIDDEN, MOVED_KEYS_MAX};
use weir_state::{LoadFigure, RebalancedGroup};

use super::{KeyMove, MoveReason, REST_ROUNDS, RuleLoad};

/// A group is too busy above this ratio.
pub(super) const HOT_RATIO: f64 = 1.2;

/// A key that is too small to be listed returns only to a group that stays below this ratio.
const CALM_RATIO: f64 = 1.1;

/// A key is not worth an entry unless it has this part of the share of its group. It counts as
/// small below half of that.
const KEY_RATIO_MIN: f64 = 0.0025;

/// A move that makes another group too busy must lower the ratio to this part of what it was.
const IMPROVED: f64 = 0.9;

/// With fewer requests or connections, the load of a group is mostly chance.
const SAMPLES_MIN: u64 = 100;

/// A group is degraded if it has lost, or fails, more than this percentage.
const DEGRADED_PERCENT: u64 = 10;

/// The number of the least loaded groups that are tried as destinations.
const DESTINATIONS_MAX: usize = 16;

/// Maximum number of keys that are reported as too large.
const OVERSIZED_MAX: usize = 3;

/// The load of a rule, with each key at the group that owns it now.
#[derive(Clone)]
pub struct LoadModel<'t> {
    rule: &'t ShardRule,
    hash: &'t Hashed,
    now: Duration,
    figure: LoadFigure,
    groups: Vec<ModelGroup>,
    positions: BTreeMap<ShardTarget, usize>,
    /// Sorted by their bytes.
    keys: Vec<ModelKey>,
    /// The length that the list of moved keys has after the moves so far.
    entries: usize,
}

#[derive(Clone)]
struct ModelGroup {
    name: Arc<str>,
    share: f64,
    load: f64,
    samples: u64,
    is_degraded: bool,
    /// An estimate of the largest load that a key without a place in the reports can have.
    unlisted_max: f64,
}

#[derive(Clone)]
pub(super) struct ModelKey {
    pub(super) bytes: Box<[u8]>,
    pub(super) group: usize,
    pub(super) load: f64,
    is_movable: bool,
}

impl<'t> LoadModel<'t> {
    /// Creates the model of a rule at `now`, the time since 1970.
    ///
    /// # Errors
    /// The reason why the keys of the rule cannot be moved.
    pub fn new(
        table: &Table,
        rule: &'t ShardRule,
        load: &RuleLoad,
        now: Duration,
    ) -> Result<LoadModel<'t>, &'static str> {
        let hash = LoadModel::movable_hash(rule)?;
        let mut model = LoadModel {
            rule,
            hash,
            now,
            figure: choose_figure(load),
            groups: Vec::new(),
            positions: BTreeMap::new(),
            keys: Vec::new(),
            entries: hash.moved().len(),
        };
        let unused = GroupKeys::default();
        for (target, weight) in hash.weights() {
            if let (ShardTarget::Group(index), 1..) = (target, weight) {
                let group = table.group(*index);
                let reported = load.groups.get(group.name()).unwrap_or(&unused);
                model.positions.insert(*target, model.groups.len());
                model.add_group(group, *weight, reported);
            }
        }
        model.add_keys(load);
        model.normalise();
        Ok(model)
    }

    /// Returns the hash of a rule.
    ///
    /// # Errors
    /// The reason why the keys of the rule cannot be moved.
    pub fn movable_hash(rule: &ShardRule) -> Result<&Hashed, &'static str> {
        let Some(hash) = rule.function.hashed() else {
            return Err("only the keys of a hash can be rebalanced");
        };
        match hash.rebalance {
            RebalanceMode::Impossible(reason) => Err(reason),
            RebalanceMode::Manual | RebalanceMode::Auto(_) => Ok(hash),
        }
    }

    /// Returns a sentence for each of the heaviest keys that no group can take without becoming too
    /// busy, and one if the list of moved keys is full.
    #[must_use]
    pub fn attention(&self) -> Vec<String> {
        let rule = &self.rule.name;
        let shares = self.groups.iter().map(|group| group.share);
        let largest_share = shares.fold(0.0, f64::max);
        let mut oversized: Vec<&ModelKey> = self.keys.iter().collect();
        oversized.retain(|key| {
            key.load > HOT_RATIO * largest_share && self.groups[key.group].samples >= SAMPLES_MIN
        });
        oversized.sort_by(|left, right| right.load.total_cmp(&left.load));
        let sentences = oversized.iter().take(OVERSIZED_MAX).map(|key| {
            let shown = if self.rule.source.may_be_secret() {
                HIDDEN.to_owned()
            } else {
                format!("\"{}\"", shown_key(&key.bytes))
            };
            format!(
                "shard rule {rule}: key {shown} in group {} is too large for any group: it has \
                 {:.0} % of the {}, and the largest share of a group is {:.0} %",
                self.groups[key.group].name,
                100.0 * key.load,
                self.figure.noun(),
                100.0 * largest_share
            )
        });
        let full = (self.entries >= MOVED_KEYS_MAX).then(|| {
            format!("shard rule {rule}: no further key can move, as {MOVED_KEYS_MAX} are moved")
        });
        sentences.chain(full).collect()
    }

    pub(super) fn now(&self) -> Duration {
        self.now
    }

    pub(super) fn figure(&self) -> LoadFigure {
        self.figure
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.groups.iter().map(|group| &group.name)
    }

    pub(super) fn keys(&self) -> &[ModelKey] {
        &self.keys
    }

    pub(super) fn is_degraded(&self, group: usize) -> bool {
        self.groups[group].is_degraded
    }

    pub(super) fn ratio(&self, group: usize) -> f64 {
        self.ratio_with(group, 0.0)
    }

    /// Returns the number of listed keys that were moved in this time before now.
    pub(super) fn moved_within(&self, time: Duration) -> usize {
        let times = self.hash.moved().iter().filter_map(|entry| entry.at);
        times.filter(|at| self.now < *at + time).count()
    }

    /// Returns the ratio of each group before and after the moves so far.
    pub(super) fn compared_with(&self, before: &LoadModel<'_>) -> Vec<RebalancedGroup> {
        let groups = self.groups.iter().enumerate();
        let compared = groups.map(|(position, group)| {
            let is_hot = self.ratio(position) > HOT_RATIO;
            let note = if group.is_degraded {
                Some("degraded, so it neither gives nor takes keys")
            } else if is_hot && group.samples < SAMPLES_MIN {
                Some("too little traffic to judge")
            } else {
                None
            };
            RebalancedGroup {
                name: group.name.to_string(),
                before: before.ratio(position),
                after: self.ratio(position),
                note: note.map(Into::into),
            }
        });
        compared.collect()
    }

    /// Makes the move that evens out the load most, among the keys of busy groups that `may_move`.
    pub(super) fn make_best_move(
        &mut self,
        may_move: impl Fn(&ModelKey) -> bool,
    ) -> Option<KeyMove> {
        let mut destinations: Vec<usize> = (0..self.groups.len()).collect();
        destinations.retain(|group| !self.is_degraded(*group));
        destinations.sort_by(|left, right| self.ratio(*left).total_cmp(&self.ratio(*right)));
        destinations.truncate(DESTINATIONS_MAX);
        let mut heaviest = vec![0.0_f64; self.groups.len()];
        for key in &self.keys {
            heaviest[key.group] = heaviest[key.group].max(key.load);
        }
        let mut best = None;
        let mut best_gain = 0.0;
        for (position, key) in self.keys.iter().enumerate() {
            if !self.is_candidate(key) || !may_move(key) {
                continue;
            }
            for to in &destinations {
                let gain = self.gain(key, *to, key.load >= heaviest[key.group]);
                if gain > best_gain {
                    best_gain = gain;
                    best = Some((position, *to));
                }
            }
        }
        let (position, to) = best?;
        let key = self.keys[position].clone();
        let reason = MoveReason::Busy(self.ratio(key.group), self.figure);
        Some(self.make_move(&key, to, reason))
    }

    /// Returns the moved keys that no longer need their entries.
    pub(super) fn small_moved_keys(&self) -> impl Iterator<Item = &[u8]> {
        let moved = self.hash.moved().iter();
        moved
            .filter(|entry| self.way_home(entry).is_some())
            .map(|entry| &*entry.key)
    }

    /// Returns a moved key to its hash, if it is still small and has a load of at most `load_max`.
    pub(super) fn return_home(&mut self, key: &[u8], load_max: f64) -> Option<KeyMove> {
        let (key, home) = self.way_home(self.hash.exception(key)?)?;
        (key.is_movable && key.load <= load_max)
            .then(|| self.make_move(&key, home, MoveReason::Small))
    }

    fn add_group(&mut self, group: &Group, weight: u32, reported: &GroupKeys) {
        let load = self.measure_load(reported.total);
        let loads = reported
            .keys
            .iter()
            .map(|(_, usage)| self.measure_load(*usage));
        let unlisted = (load - loads.clone().sum::<f64>()).max(0.0);
        let requests = reported.total.requests;
        let is_failing = reported.errors > requests / 100 * DEGRADED_PERCENT + DEGRADED_PERCENT;
        self.groups.push(ModelGroup {
            name: Arc::clone(group.shared_name()),
            share: weight.into(),
            load,
            samples: match self.figure {
                LoadFigure::Connections => reported.total.connections,
                LoadFigure::Time | LoadFigure::Requests => requests,
            },
            is_degraded: is_failing || has_lost_capacity(group),
            unlisted_max: loads.fold(unlisted, f64::min),
        });
    }

    /// Adds the reported keys. Load that was measured before a key moved follows the key, so that
    /// the same excess is not moved twice.
    fn add_keys(&mut self, load: &RuleLoad) {
        let names = self.names().cloned().zip(0..);
        let positions: BTreeMap<Arc<str>, usize> = names.collect();
        let mut loads = BTreeMap::<&[u8], f64>::new();
        for (name, reported) in &load.groups {
            for (key, usage) in &reported.keys {
                let load = self.measure_load(*usage);
                let measured_at = positions.get(name).copied();
                if key.len() > WHOLE_KEY_BYTES_MAX {
                    // The hash of a shortened key says nothing about its owner.
                    self.keys.extend(measured_at.map(|group| ModelKey {
                        bytes: key.clone(),
                        group,
                        load,
                        is_movable: false,
                    }));
                    continue;
                }
                *loads.entry(key).or_default() += load;
                if let Some(group) = measured_at {
                    self.groups[group].load -= load;
                }
            }
        }
        for (key, load) in loads {
            if let Some(group) = self.owner(&self.rule.function, key) {
                self.groups[group].load += load;
                self.keys.push(ModelKey {
                    bytes: key.into(),
                    group,
                    load,
                    is_movable: self.is_movable(key),
                });
            }
        }
        self.keys
            .sort_by(|left, right| left.bytes.cmp(&right.bytes));
    }

    /// Turns weights into shares, and loads into fractions. The backend time of a degraded group is
    /// no measure of its load, so the other groups are compared only with each other.
    fn normalise(&mut self) {
        let total = self
            .groups
            .iter()
            .map(|group| group.load)
            .sum::<f64>()
            .max(1.0);
        let are_all_degraded = self.groups.iter().all(|group| group.is_degraded);
        let compared = self
            .groups
            .iter()
            .filter(|group| are_all_degraded || !group.is_degraded);
        let weight: f64 = compared.clone().map(|group| group.share).sum();
        let load: f64 = compared.map(|group| group.load).sum();
        for group in &mut self.groups {
            group.share *= load.max(1.0) / weight / total;
            group.load = group.load.max(0.0) / total;
            group.unlisted_max /= total;
        }
        for key in &mut self.keys {
            key.load /= total;
        }
    }

    fn measure_load(&self, usage: KeyUsage) -> f64 {
        self.figure
            .select(usage.micros, usage.requests, usage.connections) as f64
    }

    fn ratio_with(&self, group: usize, more: f64) -> f64 {
        let group = &self.groups[group];
        (group.load + more) / group.share
    }

    fn owner(&self, function: &KeyFunction, key: &[u8]) -> Option<usize> {
        match function.place(key, |_| 0) {
            KeyPlacement::To(target) => self.positions.get(&target).copied(),
            KeyPlacement::Malformed | KeyPlacement::Nowhere => None,
        }
    }

    fn home(&self, key: &[u8]) -> Option<usize> {
        self.positions.get(&self.hash.home(key)?).copied()
    }

    /// Reports whether a key is neither pinned, nor resting, nor in a handover, and can be written.
    fn is_movable(&self, key: &[u8]) -> bool {
        let rest = match self.hash.rebalance {
            RebalanceMode::Auto(every) => REST_ROUNDS * every,
            RebalanceMode::Manual | RebalanceMode::Impossible(_) => Duration::ZERO,
        };
        let entry = self.hash.exception(key);
        let is_free = entry.is_none_or(|entry| entry.at.is_some_and(|at| at + rest <= self.now));
        let is_handed_over = self.rule.handover.as_ref().is_some_and(|handover| {
            let previous = &handover.before.function;
            let current = &self.rule.function;
            self.now < handover.until && self.owner(previous, key) != self.owner(current, key)
        });
        is_free && !is_handed_over && is_plain(key)
    }

    fn is_candidate(&self, key: &ModelKey) -> bool {
        let group = &self.groups[key.group];
        key.is_movable
            && !group.is_degraded
            && group.samples >= SAMPLES_MIN
            && self.ratio(key.group) > HOT_RATIO
            && key.load >= KEY_RATIO_MIN * group.share
            && (self.entries < MOVED_KEYS_MAX || self.hash.exception(&key.bytes).is_some())
    }

    /// Returns how much a move lowers the weighted sum of the squared ratios; 0 if the move is not
    /// allowed.
    ///
    /// A key that would make its destination too busy could circle for ever. So it moves only to
    /// get away from a still heavier key, or to a group with a much larger share.
    fn gain(&self, key: &ModelKey, to: usize, is_heaviest: bool) -> f64 {
        let from = key.group;
        let to_after = self.ratio_with(to, key.load);
        let to_beat = if is_heaviest {
            key.load / self.groups[from].share
        } else {
            self.ratio(from)
        };
        if to == from || to_after > HOT_RATIO.max(IMPROVED * to_beat) {
            return 0.0;
        }
        let from_after = self.ratio_with(from, -key.load);
        key.load * (self.ratio(from) + from_after - self.ratio(to) - to_after)
    }

    /// Returns a moved key with the group of its hash, if it is small enough to return there.
    fn way_home(&self, entry: &HashException) -> Option<(ModelKey, usize)> {
        let group = *self.positions.get(&ShardTarget::Group(entry.group))?;
        let home = self.home(&entry.key)?;
        let is_measured = self.groups.iter().any(|group| group.samples >= SAMPLES_MIN);
        if entry.at.is_none() || !is_measured || self.is_degraded(group) || self.is_degraded(home) {
            return None;
        }
        let listed = self.find_key(&entry.key).map(|at| &self.keys[at]);
        let key = listed.cloned().unwrap_or_else(|| ModelKey {
            bytes: entry.key.clone(),
            group,
            load: self.groups[group].unlisted_max,
            is_movable: self.is_movable(&entry.key),
        });
        let is_small = key.load < KEY_RATIO_MIN / 2.0 * self.groups[home].share;
        let has_room = listed.is_none() && self.ratio_with(home, key.load) <= CALM_RATIO;
        (is_small || has_room).then_some((key, home))
    }

    fn find_key(&self, key: &[u8]) -> Option<usize> {
        self.keys
            .binary_search_by(|other| (*other.bytes).cmp(key))
            .ok()
    }

    fn make_move(&mut self, key: &ModelKey, to: usize, reason: MoveReason) -> KeyMove {
        self.groups[key.group].load -= key.load;
        self.groups[to].load += key.load;
        if let Some(position) = self.find_key(&key.bytes) {
            self.keys[position].group = to;
            self.keys[position].is_movable = false;
        }
        let is_home = self.home(&key.bytes) == Some(to);
        if is_home {
            self.entries -= 1;
        } else if self.hash.exception(&key.bytes).is_none() {
            self.entries += 1;
        }
        KeyMove {
            key: String::from_utf8_lossy(&key.bytes).into_owned(),
            may_be_secret: self.rule.source.may_be_secret(),
            from: Arc::clone(&self.groups[key.group].name),
            to: Arc::clone(&self.groups[to].name),
            is_home,
            share: key.load,
            reason,
        }
    }
}

/// Returns the figure to even out: backend time, unless the rule has next to none, as with TCP
/// connections or WebSockets alone.
fn choose_figure(load: &RuleLoad) -> LoadFigure {
    let mut total = KeyUsage::default();
    for group in load.groups.values() {
        total += group.total;
    }
    let is_idle = u128::from(total.micros) < load.span.as_micros() / 100;
    if is_idle && total.connections >= SAMPLES_MIN {
        LoadFigure::Connections
    } else {
        LoadFigure::Time
    }
}

/// Reports whether a group lacks a part of its regular backends. Those that an operator has taken
/// out do not count as lacking.
fn has_lost_capacity(group: &Group) -> bool {
    let mut expected = 0;
    let mut available = 0;
    for backend in group.backends() {
        let word = backend.standing.word();
        if !backend.tier.is_backup() && word.state() == BackendState::Ready {
            let weight = u64::from(backend.weight);
            expected += 100 * weight;
            available += u64::from(word.is_up()) * u64::from(word.ramp()) * weight;
        }
    }
    expected == 0
        || 100 * available < (100 - DEGRADED_PERCENT) * expected
        || group.standing().breaker() != BreakerState::Closed
}

/// Reports whether a key reads the same in a store, in an exported file and on a terminal.
fn is_plain(key: &[u8]) -> bool {
    str::from_utf8(key).is_ok_and(|text| {
        !text.contains("${")
            && text
                .chars()
                .all(|letter| matches!(letter, ' '..='~') || letter.is_alphanumeric())
    })
}
