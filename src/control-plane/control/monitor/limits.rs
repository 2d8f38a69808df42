//! Passes the reports of adaptive limits between the nodes, so that those limit a group together.

use std::collections::BTreeMap;
use std::sync::Arc;

use weir_balance::backends::auto_limit::LimitController;
use weir_balance::table::{Group, Table};
use weir_cluster::DemandMessage;

use super::exchange::SendingOrder;
use crate::cluster::auto_limits::limit_key;

/// Maximum number of groups that are reported in a second, each in up to one datagram. If more are
/// in trouble, they take turns.
const REPORTS_MAX: usize = 16;

#[derive(Default)]
pub(super) struct LimitExchange {
    /// Those of the groups and subsets with `requests_max = "auto"`.
    limits: BTreeMap<u64, Arc<LimitController>>,
    /// Those in which any node sees trouble.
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
        for group in changes.filter_map(|change| change.after) {
            if group.has_auto_limit() {
                let controller = Arc::clone(group.auto_limit().controller());
                self.limits.insert(message_key(group), controller);
            } else {
                group.auto_limit().turn_off();
            }
        }
    }

    /// Returns the messages that this `node` sends in this second.
    pub(super) fn messages(&mut self, node: &str, now_micros: u64) -> Vec<DemandMessage> {
        let node = weir_cluster::hash_strings(&[node]);
        let limits = self.limits.iter();
        let alerted = limits.filter(|(_, limit)| limit.must_report(now_micros));
        self.alerted.keys = alerted.map(|(key, _)| *key).collect();
        let due = self.alerted.take(REPORTS_MAX).into_iter();
        due.map(|key| DemandMessage {
            key,
            report: self.limits[&key].take_report(node),
        })
        .collect()
    }

    /// Passes on the message of another node, if it is about a known limit.
    pub(super) fn receive(&self, message: DemandMessage, now_micros: u64) {
        if let Some(limit) = self.limits.get(&message.key) {
            limit.receive(message.report, now_micros);
        }
    }
}

/// The bits are inverted, because the key of a backend is also a hash of two names.
fn message_key(group: &Group) -> u64 {
    !limit_key(group)
}
