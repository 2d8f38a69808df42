//! The heaviest keys of shard rules.
//!
//! A worker counts only the rules that the control thread has asked for, each in a [`Sketch`] of
//! its own, so that a busy rule cannot crowd out the keys of a quiet one. The sums of groups are
//! exact.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use weir_base::id::GroupSlot;
use weir_base::key_load::{GroupKeys, KeyUsage, WHOLE_KEY_BYTES_MAX};
use weir_state::RequestSums;
use xxhash_rust::xxh3::xxh3_64;

use super::{KEY_BYTES_MAX, Sketch, SketchSummary};

/// A key in a sketch begins with the slot of its group.
const SLOT_BYTES: usize = size_of::<u32>();

const _: () = assert!(SLOT_BYTES + WHOLE_KEY_BYTES_MAX < KEY_BYTES_MAX);

/// Identifies a shard rule in all tables and on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardRuleId(pub u64);

impl ShardRuleId {
    #[inline]
    #[must_use]
    pub fn from_name(name: &str) -> ShardRuleId {
        ShardRuleId(xxh3_64(name.as_bytes()))
    }
}

/// The key by which a rule has chosen the group of a request or a connection.
#[derive(Debug)]
pub struct RoutedKey {
    pub rule: ShardRuleId,
    /// Empty if the request has no usable key.
    pub key: Box<[u8]>,
}

impl RoutedKey {
    /// Copies a key. The end of a long one is replaced by its hash, so that it stays distinct.
    #[must_use]
    pub fn new(rule: ShardRuleId, key: &[u8]) -> RoutedKey {
        let key = if key.len() <= WHOLE_KEY_BYTES_MAX {
            key.into()
        } else {
            let hash = xxh3_64(key).to_le_bytes();
            let beginning = &key[..WHOLE_KEY_BYTES_MAX + 1 - hash.len()];
            [beginning, &hash].concat().into()
        };
        RoutedKey { rule, key }
    }
}

/// Counts the keys of some rules.
#[derive(Default)]
pub struct ShardKeyCounts(BTreeMap<ShardRuleId, RuleCounts>);

struct RuleCounts {
    keys: Sketch,
    groups: BTreeMap<u32, RequestSums>,
}

/// The counts of one rule, as they are taken from a worker.
#[derive(Default)]
pub struct RuleSummary {
    keys: SketchSummary,
    groups: BTreeMap<u32, RequestSums>,
}

/// The counts of one worker, by rule.
#[derive(Default)]
pub struct TakenKeys {
    /// The requests and connections that have ended since the counts were last taken.
    pub ended: BTreeMap<ShardRuleId, RuleSummary>,
    /// Those that are open.
    pub open: BTreeMap<ShardRuleId, RuleSummary>,
}

impl ShardKeyCounts {
    /// Creates counts for these rules. Clients must not know `seed`.
    #[must_use]
    pub fn new(rules: &[ShardRuleId], seed: u64) -> ShardKeyCounts {
        let counts = rules.iter().map(|rule| (*rule, RuleCounts::new(seed)));
        ShardKeyCounts(counts.collect())
    }

    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    #[must_use]
    pub fn has(&self, rule: ShardRuleId) -> bool {
        self.0.contains_key(&rule)
    }

    /// Adds to the sums of a key and of its group, if its rule is counted.
    pub fn count(&mut self, routed: &RoutedKey, group: GroupSlot, sums: RequestSums) {
        let Some(counts) = self.0.get_mut(&routed.rule) else {
            return;
        };
        *counts.groups.entry(group.0).or_default() += sums;
        if routed.key.is_empty() {
            return;
        }
        let mut room = [0; KEY_BYTES_MAX];
        let end = SLOT_BYTES + routed.key.len();
        room[..SLOT_BYTES].copy_from_slice(&group.0.to_le_bytes());
        room[SLOT_BYTES..end].copy_from_slice(&routed.key);
        counts.keys.count(&room[..end], sums);
    }

    #[must_use]
    pub fn into_summaries(self) -> BTreeMap<ShardRuleId, RuleSummary> {
        let rules = self.0.into_iter();
        rules
            .map(|(rule, counts)| (rule, counts.into_summary()))
            .collect()
    }
}

impl RuleCounts {
    fn new(seed: u64) -> RuleCounts {
        RuleCounts {
            keys: Sketch::new(seed),
            groups: BTreeMap::new(),
        }
    }

    fn into_summary(self) -> RuleSummary {
        RuleSummary {
            keys: self.keys.summary().clone(),
            groups: self.groups,
        }
    }
}

impl RuleSummary {
    /// Adds up summaries.
    fn merged<'s>(summaries: impl Iterator<Item = &'s RuleSummary>, seed: u64) -> RuleSummary {
        let mut all = RuleCounts::new(seed);
        for summary in summaries {
            all.keys.merge(&summary.keys);
            for (group, sums) in &summary.groups {
                *all.groups.entry(*group).or_default() += *sums;
            }
        }
        all.keys.shrink();
        all.into_summary()
    }

    /// Returns each key with the slot of its group.
    fn keys(&self) -> impl Iterator<Item = (u32, &[u8], RequestSums)> {
        self.keys.keys().filter_map(|(bytes, sums)| {
            let (slot, key) = bytes.split_first_chunk()?;
            Some((u32::from_le_bytes(*slot), key, sums))
        })
    }
}

/// The recent counts of one rule, over all workers of a node.
pub struct ShardKeyHistory {
    seed: u64,
    /// The beginning of the oldest slice.
    started_at: Duration,
    /// The ended requests of each collection, with its time; the oldest first.
    slices: VecDeque<(Duration, RuleSummary)>,
    open: RuleSummary,
}

impl ShardKeyHistory {
    /// Creates the history of a rule that is counted from `now` on.
    #[must_use]
    pub fn new(seed: u64, now: Duration) -> ShardKeyHistory {
        ShardKeyHistory {
            seed,
            started_at: now,
            slices: VecDeque::new(),
            open: RuleSummary::default(),
        }
    }

    /// Adds what the workers have counted until `now`, and forgets what is older than `window`.
    pub fn add(&mut self, rule: ShardRuleId, taken: &[TakenKeys], window: Duration, now: Duration) {
        let open = taken.iter().filter_map(|worker| worker.open.get(&rule));
        self.open = RuleSummary::merged(open, self.seed);
        let ended = taken.iter().filter_map(|worker| worker.ended.get(&rule));
        let slice = RuleSummary::merged(ended, self.seed);
        self.slices.push_back((now, slice));
        while self.slices.len() > 1 && now.saturating_sub(self.started_at) > window {
            self.started_at = self.slices.pop_front().map_or(now, |(end, _)| end);
        }
    }

    /// Returns the length of the time that [`ShardKeyHistory::groups`] covers.
    #[must_use]
    pub fn span(&self) -> Duration {
        let end = self.slices.back().map_or(self.started_at, |(end, _)| *end);
        end.saturating_sub(self.started_at)
    }

    /// Returns the load and the heaviest keys of each group that has any.
    #[must_use]
    pub fn groups(&self) -> Vec<(GroupSlot, GroupKeys)> {
        #[derive(Default)]
        struct GroupSums<'k> {
            total: KeyUsage,
            errors: u64,
            keys: BTreeMap<&'k [u8], KeyUsage>,
        }

        let ended = RuleSummary::merged(self.slices.iter().map(|(_, slice)| slice), self.seed);
        let mut groups = BTreeMap::<u32, GroupSums<'_>>::new();
        let of_ended: fn(RequestSums) -> KeyUsage = |sums| KeyUsage {
            micros: sums.micros,
            requests: sums.requests,
            connections: 0,
        };
        let of_open: fn(RequestSums) -> KeyUsage = |sums| KeyUsage {
            connections: sums.requests,
            ..KeyUsage::default()
        };
        for (summary, usage_of) in [(&ended, of_ended), (&self.open, of_open)] {
            for (slot, sums) in &summary.groups {
                let group = groups.entry(*slot).or_default();
                group.total += usage_of(*sums);
                group.errors += sums.errors;
            }
            for (slot, key, sums) in summary.keys() {
                *groups.entry(slot).or_default().keys.entry(key).or_default() += usage_of(sums);
            }
        }
        let listed = groups.into_iter().map(|(slot, sums)| {
            let keys = GroupKeys::heaviest(sums.total, sums.errors, sums.keys.into_iter());
            (GroupSlot(slot), keys)
        });
        listed.collect()
    }
}

#[cfg(test)]
mod tests {
    use weir_base::key_load::{REPORTED_KEYS_MAX, shown_key};

    use super::*;

    const RULE: ShardRuleId = ShardRuleId(1);
    const MINUTE: Duration = Duration::from_secs(60);

    fn taken(keys: impl Iterator<Item = Vec<u8>>) -> [TakenKeys; 1] {
        let mut counts = ShardKeyCounts::new(&[RULE], 7);
        let sums = RequestSums {
            requests: 1,
            micros: 10,
            ..RequestSums::default()
        };
        for key in keys {
            counts.count(&RoutedKey::new(RULE, &key), GroupSlot(3), sums);
        }
        [TakenKeys {
            ended: counts.into_summaries(),
            open: BTreeMap::new(),
        }]
    }

    #[test]
    fn heavy_key_is_found_among_invented_ones_in_bounded_memory() {
        let keys = (0..20_000).map(|number| match number % 50 {
            0 => b"acme".to_vec(),
            _ => format!("invented-{number}").into_bytes(),
        });
        let mut history = ShardKeyHistory::new(7, Duration::ZERO);
        history.add(RULE, &taken(keys), MINUTE, MINUTE);
        assert!(history.slices[0].1.keys.memory_bytes() <= 170_000);
        let (_, group) = &history.groups()[0];
        assert_eq!(group.total.requests, 20_000);
        assert!(group.keys.len() <= REPORTED_KEYS_MAX);
        assert_eq!(&*group.keys[0].0, b"acme");
        assert_eq!(group.keys[0].1.micros, 4000);
    }

    #[test]
    fn long_keys_with_the_same_beginning_are_counted_apart() {
        let keys = [b'1', b'2', b'2'].map(|last| [&[b'\n'; 200][..], &[last]].concat());
        let mut history = ShardKeyHistory::new(7, Duration::ZERO);
        history.add(RULE, &taken(keys.into_iter()), MINUTE, MINUTE);
        let (_, group) = &history.groups()[0];
        let requests: Vec<u64> = group.keys.iter().map(|(_, usage)| usage.requests).collect();
        assert_eq!(requests, [2, 1]);
        assert_eq!(shown_key(&group.keys[0].0), "\\n".repeat(73) + "...");
    }

    #[test]
    fn counts_older_than_the_window_are_forgotten() {
        let mut history = ShardKeyHistory::new(7, Duration::ZERO);
        for slice in 1..=20 {
            let now = Duration::from_secs(5 * slice);
            history.add(RULE, &taken([b"a".to_vec()].into_iter()), MINUTE, now);
        }
        assert_eq!(history.span(), MINUTE);
        assert_eq!(history.groups()[0].1.total.requests, 12);
    }
}
