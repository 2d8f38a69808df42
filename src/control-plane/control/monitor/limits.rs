//! Passes the reports of adaptive limits between the nodes, so that those limit a group together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::auto_limit::{AutoLimit, LimitReport};
use weir_balance::table::{Group, Table};
use weir_cluster::{DemandMessage, LimitMessage};

use super::exchange::SendingOrder;
use crate::cluster::auto_limits::limit_key;

/// Maximum number of groups that are reported in a second. If more need their limit, they take
/// turns.
const REPORTS_MAX: usize = 256;

/// The same for the requests of groups, which take up to a datagram each.
const DEMANDS_MAX: usize = 16;

/// Makes the key of that message differ from the key of the limit's own, which it would replace.
const DEMAND_BIT: u64 = 1;

#[derive(Default)]
pub(super) struct LimitExchange {
    /// Those of the groups and subsets with `requests_max = "auto"`.
    limits: BTreeMap<u64, Arc<AutoLimit>>,
    /// Those that this node needs.
    needed: SendingOrder,
    /// Those whose requests any node needs for flood control.
    alerted: SendingOrder,
}

impl LimitExchange {
    pub(super) fn adopt(&mut self, before: Option<&Table>, table: &Table) {
        let changes = table.changed_groups_and_subsets(before);
        // A group may have moved to an earlier position, so all removals come first.
        let removed = changes.clone().filter_map(|change| change.before);
        for group in removed.filter(|group| group.has_auto_limit()) {
            self.limits.remove(&message_key(group));
        }
        let added = changes.filter_map(|change| change.after);
        for group in added {
            if !group.has_auto_limit() {
                group.auto_limit().release_floods();
                continue;
            }
            let limit = Arc::clone(group.auto_limit());
            self.limits.insert(message_key(group), limit);
        }
    }

    /// Returns the messages of this second.
    pub(super) fn messages(&mut self, now_micros: u64) -> Vec<LimitMessage> {
        let limits = self.limits.iter();
        let reports: BTreeMap<_, _> = limits
            .filter_map(|(&key, limit)| Some((key, limit.report(now_micros)?)))
            .collect();
        self.needed.keys = reports.keys().copied().collect();
        let due = self.needed.take(REPORTS_MAX).into_iter();
        due.map(|key| to_message(key, reports[&key])).collect()
    }

    /// Returns the requests that the other nodes need for flood control, and do not know yet.
    pub(super) fn demands(&mut self, now_micros: u64) -> Vec<DemandMessage> {
        let alerted = self
            .limits
            .iter()
            .filter(|(_, limit)| limit.floods().must_report(now_micros));
        self.alerted.keys = alerted.map(|(key, _)| *key).collect();
        let messages = self.alerted.take(DEMANDS_MAX).into_iter().map(|key| {
            let floods = self.limits[&key].floods();
            DemandMessage {
                key: key ^ DEMAND_BIT,
                alert: floods.alert(),
                reports: floods.take_reports(),
            }
        });
        messages
            .filter(|message| !message.reports.is_empty())
            .collect()
    }

    pub(super) fn add_demand(&self, message: &DemandMessage, now_micros: u64) {
        if let Some(limit) = self.limits.get(&(message.key ^ DEMAND_BIT)) {
            limit
                .floods()
                .add_reports(&message.reports, message.alert, now_micros);
        }
    }

    /// Passes on the message of another node, if it is about a known limit.
    pub(super) fn receive(&self, message: LimitMessage, now_micros: u64) {
        if let Some(limit) = self.limits.get(&message.key) {
            let report = LimitReport {
                is_proved: message.is_proved,
                patience: Duration::from_micros(message.patience_micros.into()),
            };
            limit.receive(report, now_micros);
        }
    }
}

/// The bits are inverted, because the key of a backend is also a hash of two names.
fn message_key(group: &Group) -> u64 {
    !limit_key(group)
}

fn to_message(key: u64, report: LimitReport) -> LimitMessage {
    LimitMessage {
        key,
        is_proved: report.is_proved,
        patience_micros: report.patience.as_micros().try_into().unwrap_or(u32::MAX),
    }
}
