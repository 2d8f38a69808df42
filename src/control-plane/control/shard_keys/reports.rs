//! The latest reports of all nodes on the rules that are counted, and their sum.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use weir_base::key_load::{GroupKeys, KeyUsage};
use weir_cluster::{GroupKeyReport, Moment, NODES_MAX};
use weir_planner::rebalance::RuleLoad;
use weir_state::LoadScope;
use weir_telemetry::top::shard_keys::ShardRuleId;

/// Time for which a report counts, unless a newer one replaces it.
const BELIEVED_FOR: Duration = Duration::from_secs(30);

/// Maximum number of groups of one rule on which a node reports. It cannot send many more reports
/// within [`BELIEVED_FOR`].
pub(super) const REPORTED_GROUPS_MAX: usize = 1024;

/// The reports of one node on one rule, by group, each with the time of its arrival.
type NodeReports = BTreeMap<Arc<str>, (GroupKeyReport, Moment)>;

#[derive(Default)]
pub(super) struct KeyReports(HashMap<ShardRuleId, HashMap<Arc<str>, NodeReports>>);

impl KeyReports {
    /// Sets the rules on which reports are kept, and drops old reports.
    pub(super) fn keep(&mut self, rules: &[ShardRuleId], now: Moment) {
        self.0.retain(|rule, _| rules.contains(rule));
        for rule in rules {
            self.0.entry(*rule).or_default().retain(|_, reports| {
                reports.retain(|_, (_, at)| now < *at + BELIEVED_FOR);
                !reports.is_empty()
            });
        }
    }

    pub(super) fn record(&mut self, node: &Arc<str>, report: GroupKeyReport, now: Moment) {
        let Some(nodes) = self.0.get_mut(&ShardRuleId(report.rule)) else {
            return;
        };
        if nodes.len() >= NODES_MAX && !nodes.contains_key(node) {
            return;
        }
        let reports = nodes.entry(Arc::clone(node)).or_default();
        reports.remove("");
        if reports.len() < REPORTED_GROUPS_MAX || reports.contains_key(&report.group) {
            reports.insert(Arc::clone(&report.group), (report, now));
        }
    }

    /// Adds up the reports of these nodes. A node counts only with all of its groups, because the
    /// others would look idle.
    pub(super) fn load(
        &self,
        rule: ShardRuleId,
        nodes: &[Arc<str>],
        now: Moment,
    ) -> (RuleLoad, LoadScope) {
        let mut scope = LoadScope::default();
        let mut all = Vec::new();
        for node in nodes {
            let known = self.0.get(&rule).and_then(|nodes| nodes.get(node));
            let reports = known.into_iter().flat_map(BTreeMap::values);
            let reports: Vec<_> = reports.filter(|(_, at)| now < *at + BELIEVED_FOR).collect();
            let newest = reports.iter().max_by_key(|(_, at)| *at);
            if newest.is_some_and(|(report, _)| report.groups as usize <= reports.len()) {
                scope.nodes += 1;
                all.extend(reports.into_iter().map(|(report, _)| report));
            } else {
                scope.missing.push(node.to_string());
            }
        }
        let millis = all.iter().map(|report| report.millis).max().unwrap_or(0);
        scope.seconds = (u64::from(millis) + 500) / 1000;
        (sum(&all, millis), scope)
    }
}

/// Adds up reports. Those that cover less than `millis` are extrapolated.
fn sum(reports: &[&GroupKeyReport], millis: u32) -> RuleLoad {
    let mut groups = BTreeMap::<Arc<str>, GroupKeys>::new();
    let mut keys = BTreeMap::<(&Arc<str>, &[u8]), KeyUsage>::new();
    for report in reports.iter().filter(|report| !report.group.is_empty()) {
        let factor = f64::from(millis) / f64::from(report.millis.max(1));
        let scaled = |count: u64| (count as f64 * factor).round() as u64;
        let extrapolated = |usage: KeyUsage| KeyUsage {
            micros: scaled(usage.micros),
            requests: scaled(usage.requests),
            connections: usage.connections,
        };
        let group = groups.entry(Arc::clone(&report.group)).or_default();
        group.total += extrapolated(report.load.total);
        group.errors = group.errors.saturating_add(scaled(report.load.errors));
        for (key, usage) in &report.load.keys {
            *keys.entry((&report.group, key)).or_default() += extrapolated(*usage);
        }
    }
    for (name, group) in &mut groups {
        let own = keys.range((name, &b""[..])..);
        let own = own.take_while(|((other, _), _)| *other == name);
        let own = own.map(|((_, key), usage)| (*key, *usage));
        *group = GroupKeys::heaviest(group.total, group.errors, own);
    }
    let span = Duration::from_millis(millis.into());
    RuleLoad { span, groups }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULE: ShardRuleId = ShardRuleId(1);

    fn report(group: &str, seconds: u32) -> GroupKeyReport {
        let total = KeyUsage {
            micros: 1000,
            requests: 10,
            connections: 1,
        };
        GroupKeyReport {
            rule: RULE.0,
            millis: 1000 * seconds,
            groups: 2,
            group: group.into(),
            load: GroupKeys::heaviest(total, 0, [(&b"acme"[..], total)].into_iter()),
        }
    }

    #[test]
    fn node_counts_while_all_of_its_reports_are_recent() {
        let nodes: [Arc<str>; 2] = ["old".into(), "new".into()];
        let now = Duration::ZERO;
        let mut reports = KeyReports::default();
        reports.keep(&[RULE], now);
        for (node, group, seconds) in [(0, "a", 60), (0, "b", 60), (1, "a", 20)] {
            reports.record(&nodes[node], report(group, seconds), now);
        }
        let (load, scope) = reports.load(RULE, &nodes, now);
        assert_eq!(scope.missing, ["new"]);
        assert_eq!(load.groups["a"].total.requests, 10);

        reports.record(&nodes[1], report("b", 20), now);
        let (load, scope) = reports.load(RULE, &nodes, now);
        assert_eq!((scope.nodes, scope.seconds), (2, 60));
        let usage = load.groups["a"].keys[0].1;
        assert_eq!((usage.requests, usage.connections), (40, 2));
        assert_eq!(reports.load(RULE, &nodes, BELIEVED_FOR).1.nodes, 0);
    }

    #[test]
    fn reports_on_unknown_rules_and_on_too_many_groups_are_dropped() {
        let node: Arc<str> = "other".into();
        let mut reports = KeyReports::default();
        reports.record(&node, report("a", 1), Duration::ZERO);
        assert!(reports.0.is_empty());
        reports.keep(&[RULE], Duration::ZERO);
        for number in 0..2 * REPORTED_GROUPS_MAX {
            reports.record(&node, report(&number.to_string(), 1), Duration::ZERO);
        }
        assert_eq!(reports.0[&RULE][&node].len(), REPORTED_GROUPS_MAX);
    }
}
