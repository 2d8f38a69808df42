//! Counts the requests of groups with zones over all nodes, and sets the shares of the zones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::policy::{GroupRequestCount, ZoneId};
use weir_balance::table::{Group, Table};
use weir_cluster::{Moment, ZoneReport, hash_strings};

use super::MEASURE_EVERY;
use super::exchange::SendingOrder;

/// Maximum number of groups that are reported in a second. If there are more, they take turns.
const REPORTS_MAX: usize = 64;

/// The time for which a report counts. A node may fall silent because its whole zone has failed, so
/// default health checks must find that out before its backends look idle.
const BELIEVED_FOR: Duration = Duration::from_secs(12);

#[derive(Default)]
pub(super) struct ZoneTraffic {
    /// The positions in the table of the groups and subsets that have zones.
    pub(super) positions: BTreeSet<usize>,
    groups: BTreeMap<u64, ZonedGroup>,
    /// The groups that have had requests at this node.
    busy: SendingOrder,
    /// True in a cluster, where a zone from which no node reports has no requests. Any other node
    /// may have neighbours that it does not know of.
    pub(super) is_in_cluster: bool,
}

struct ZonedGroup {
    /// The group and its subsets.
    compiled: Vec<Arc<Group>>,
    own: GroupRequestCount,
    elsewhere: BTreeMap<Arc<str>, (ZoneReport, Moment)>,
}

impl ZoneTraffic {
    /// Follows the groups of a new table, whose policies begin without shares.
    pub(super) fn adopt(&mut self, before: Option<&Table>, table: &Table, zone: Option<ZoneId>) {
        for change in table.changed_groups_and_subsets(before) {
            if change.after.is_some_and(|group| group.policy().has_zones()) {
                self.positions.insert(change.index);
            } else {
                self.positions.remove(&change.index);
            }
        }
        for group in self.groups.values_mut() {
            group.compiled.clear();
        }
        for position in &self.positions {
            let group = &table.groups[*position];
            let key = hash_strings(&["zones", group.name()]);
            let known = self.groups.entry(key).or_insert_with(|| ZonedGroup {
                compiled: Vec::new(),
                own: GroupRequestCount::new(group),
                elsewhere: BTreeMap::new(),
            });
            known.compiled.push(Arc::clone(group));
            if let Some(zone) = zone
                && group.zones().shares().next().is_none()
            {
                group.zones().divide(zone, &known.requests(zone));
            }
        }
        self.groups.retain(|_, group| !group.compiled.is_empty());
    }

    /// Stores the report of another node, if it is about a known group.
    pub(super) fn record(&mut self, node: &Arc<str>, report: ZoneReport, now: Moment) {
        if let Some(group) = self.groups.get_mut(&report.key) {
            group.elsewhere.insert(Arc::clone(node), (report, now));
        }
    }

    /// Counts the requests of the last second and sets the shares. Returns the reports to send.
    pub(super) fn measure(&mut self, zone: Option<ZoneId>, now: Moment) -> Vec<ZoneReport> {
        let valid_for = BELIEVED_FOR + MEASURE_EVERY * (self.groups.len() / REPORTS_MAX) as u32;
        for group in self.groups.values_mut() {
            group.elsewhere.retain(|_, (_, at)| now <= *at + valid_for);
        }
        let Some(zone) = zone else {
            return Vec::new();
        };
        self.busy.keys.clear();
        for (key, group) in &mut self.groups {
            if self.is_in_cluster {
                group.own.update(&group.compiled[0], MEASURE_EVERY);
            }
            let requests = group.requests(zone);
            for compiled in &group.compiled {
                compiled.zones().divide(zone, &requests);
            }
            self.busy
                .keys
                .extend((group.own.count() > 0).then_some(*key));
        }
        let reports = self
            .busy
            .take(REPORTS_MAX)
            .into_iter()
            .map(|key| ZoneReport {
                key,
                zone: zone.0,
                requests: self.groups[&key].own.count(),
            });
        reports.collect()
    }
}

impl ZonedGroup {
    fn requests(&self, own: ZoneId) -> BTreeMap<ZoneId, u64> {
        let mut requests = BTreeMap::from([(own, self.own.count().into())]);
        for (report, _) in self.elsewhere.values() {
            *requests.entry(ZoneId(report.zone)).or_default() += u64::from(report.requests);
        }
        requests
    }
}
