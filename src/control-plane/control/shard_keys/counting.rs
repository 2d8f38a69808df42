//! Tells the workers which rules to count, takes their counts, and makes this node's reports.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use weir_balance::route::shard::ShardRule;
use weir_balance::table::Table;
use weir_base::id::GroupSlot;
use weir_base::key_load::GroupKeys;
use weir_cluster::{GroupKeyReport, Moment};
use weir_link::connection_dump::Inquiry;
use weir_planner::rebalance::LoadModel;
use weir_runtime::clock::unix_time;
use weir_runtime::cpu::yield_cpu::yield_to_workers;
use weir_telemetry::top::shard_keys::{ShardKeyHistory, ShardRuleId, TakenKeys};

use super::reports::REPORTED_GROUPS_MAX;
use super::rounds::{lacks_shared_store, round_interval};
use super::{ShardKeyService, TICK, own_name};
use crate::cluster::{ClusterHandle, random_bytes};
use crate::handle::Handle;

/// The longest time that a report covers.
const WINDOW_MAX: Duration = Duration::from_secs(60);

/// The longest time between two collections.
const COLLECT_EVERY: Duration = Duration::from_secs(5);

/// The time until the first report on a rule, for which an operator may be waiting.
const FIRST_AFTER: Duration = Duration::from_secs(3);

pub(super) struct KeyCounting<'s> {
    service: &'s ShardKeyService,
    handle: &'s Handle,
    cluster: Option<&'s ClusterHandle>,
    rules: BTreeMap<ShardRuleId, CountedRule>,
    collect_at: Moment,
}

struct CountedRule {
    history: ShardKeyHistory,
    /// The groups that were reported so far. One that falls idle is still reported, so that its
    /// last report does not linger.
    groups: BTreeSet<Arc<str>>,
}

impl<'s> KeyCounting<'s> {
    pub(super) fn new(
        service: &'s ShardKeyService,
        handle: &'s Handle,
        cluster: Option<&'s ClusterHandle>,
    ) -> KeyCounting<'s> {
        KeyCounting {
            service,
            handle,
            cluster,
            rules: BTreeMap::new(),
            collect_at: Moment::ZERO,
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            sleep(TICK).await;
            let Some(table) = self.handle.table() else {
                continue;
            };
            let wanted = self.wanted(&table);
            let is_due = !wanted.is_empty() && self.service.keys.now() >= self.collect_at;
            if is_due || !wanted.keys().eq(self.rules.keys()) {
                self.collect(&table, &wanted).await;
            }
        }
    }

    /// Returns the rules that need to be counted.
    fn wanted<'t>(&self, table: &'t Table) -> BTreeMap<ShardRuleId, &'t ShardRule> {
        let now = self.service.keys.now();
        let watched = &mut self.service.keys.state().watched;
        watched.retain(|_, until| now < *until);
        let rules = table.shards.iter();
        rules
            .map(|rule| (ShardRuleId::from_name(&rule.name), &**rule))
            .filter(|(id, rule)| round_interval(rule).is_some() || watched.contains_key(id))
            .collect()
    }

    async fn collect(&mut self, table: &Table, wanted: &BTreeMap<ShardRuleId, &ShardRule>) {
        let keys = &self.service.keys;
        let ids: Vec<ShardRuleId> = wanted.keys().copied().collect();
        let now = keys.now();
        keys.state().reports.keep(&ids, now);
        let workers = &self.service.workers;
        let replies = workers
            .ask(|reply| Inquiry::ShardKeys(ids.clone(), random_seed(), reply))
            .await;
        let taken: Vec<TakenKeys> = replies.into_iter().flatten().collect();

        self.rules.retain(|id, _| wanted.contains_key(id));
        let groups = table
            .groups
            .iter()
            .map(|group| (group.slot(), group.shared_name()));
        let names: HashMap<GroupSlot, &Arc<str>> = groups.collect();
        let mut pause = COLLECT_EVERY;
        let mut reports = Vec::new();
        for (id, rule) in wanted {
            let window = round_interval(rule).map_or(WINDOW_MAX, |every| every.min(WINDOW_MAX));
            pause = pause.min(window / 4);
            if let Some(counted) = self.rules.get_mut(id) {
                counted.history.add(*id, &taken, window, now);
                reports.extend(counted.reports(*id, &names));
            } else {
                self.rules.insert(*id, CountedRule::new(now));
                pause = pause.min(FIRST_AFTER);
            }
            yield_to_workers();
        }
        self.collect_at = now + pause;
        self.publish(reports);
        let sentences = wanted.iter().flat_map(|(id, rule)| {
            let sentences = self.attention(table, *id, rule).into_iter();
            sentences.map(|sentence| (Arc::clone(&rule.name), sentence))
        });
        // Collected before the state is locked, because each of them reads it.
        let attention = sentences.collect();
        keys.state().attention = attention;
    }

    fn publish(&self, reports: Vec<GroupKeyReport>) {
        let me = own_name(self.cluster);
        let now = self.service.keys.now();
        let mut state = self.service.keys.state();
        // With many groups, each gets its turn before any is reported again.
        if self.cluster.is_some() && state.unsent_reports.is_empty() {
            state.unsent_reports.extend(reports.iter().cloned());
        }
        for report in reports {
            state.reports.record(&me, report, now);
        }
    }

    fn attention(&self, table: &Table, id: ShardRuleId, rule: &ShardRule) -> Vec<String> {
        let (load, _) = self.service.keys.load(id, self.cluster);
        let model = LoadModel::new(table, rule, &load, unix_time());
        let mut sentences = model.map(|model| model.attention()).unwrap_or_default();
        if round_interval(rule).is_some() && lacks_shared_store(self.service, self.cluster) {
            sentences.push(format!(
                "shard rule {}: rebalance = \"auto\" moves no keys, because the nodes share no \
                 store",
                rule.name
            ));
        }
        sentences
    }
}

impl CountedRule {
    fn new(now: Moment) -> CountedRule {
        CountedRule {
            history: ShardKeyHistory::new(random_seed(), now),
            groups: BTreeSet::new(),
        }
    }

    /// Returns one report for each group, or a single one without a group.
    fn reports(
        &mut self,
        rule: ShardRuleId,
        names: &HashMap<GroupSlot, &Arc<str>>,
    ) -> Vec<GroupKeyReport> {
        let existing: HashSet<&Arc<str>> = names.values().copied().collect();
        let earlier = self.groups.iter().filter(|name| existing.contains(name));
        let mut loads: BTreeMap<Arc<str>, GroupKeys> = earlier
            .map(|name| (Arc::clone(name), GroupKeys::default()))
            .collect();
        for (slot, load) in self.history.groups() {
            if let Some(name) = names.get(&slot) {
                loads.insert(Arc::clone(name), load);
            }
        }
        self.groups = loads.keys().cloned().collect();
        let empty = GroupKeyReport {
            rule: rule.0,
            millis: u32::try_from(self.history.span().as_millis()).unwrap_or(u32::MAX),
            groups: u32::try_from(loads.len()).unwrap_or(u32::MAX),
            ..GroupKeyReport::default()
        };
        if loads.is_empty() {
            return vec![empty];
        }
        let loads = loads.into_iter().take(REPORTED_GROUPS_MAX);
        let reports = loads.map(|(group, load)| GroupKeyReport {
            group,
            load,
            ..empty.clone()
        });
        reports.collect()
    }
}

fn random_seed() -> u64 {
    u64::from_le_bytes(random_bytes())
}
