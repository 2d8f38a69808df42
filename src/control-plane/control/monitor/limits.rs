//! Passes the reports of adaptive limits between the nodes, so that those limit a group together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::auto_limit::{AutoLimit, LimitReport};
use weir_balance::table::{Group, Table};
use weir_cluster::{LimitMessage, hash_strings};
use weir_config::RequestsMax;

use super::exchange::SendingOrder;

/// Maximum number of groups that are reported in a second. If there are more, they take turns.
const REPORTS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct LimitExchange {
    /// Those of the groups and subsets with `requests_max = "auto"`.
    limits: BTreeMap<u64, Arc<AutoLimit>>,
    /// Those that this node needs.
    needed: SendingOrder,
}

impl LimitExchange {
    pub(super) fn adopt(&mut self, before: Option<&Table>, table: &Table) {
        let changes = table.changed_groups_and_subsets(before);
        let has_limit =
            |group: &&Arc<Group>| group.config().requests_max == Some(RequestsMax::Auto);
        // A group may have moved to an earlier position, so all removals come first.
        for group in changes.clone().filter_map(|it| it.before.filter(has_limit)) {
            self.limits.remove(&limit_key(group));
        }
        for group in changes.filter_map(|it| it.after.filter(has_limit)) {
            let limit = Arc::clone(group.auto_limit());
            self.limits.insert(limit_key(group), limit);
        }
    }

    /// Returns the messages of this second.
    pub(super) fn messages(&mut self, now_micros: u64) -> Vec<LimitMessage> {
        let reports: BTreeMap<u64, LimitReport> = self
            .limits
            .iter()
            .filter_map(|(key, limit)| Some((*key, limit.report(now_micros)?)))
            .collect();
        self.needed.keys = reports.keys().copied().collect();
        let message = |key| LimitMessage {
            key,
            is_proved: reports[&key].is_proved,
            patience_micros: reports[&key]
                .patience
                .as_micros()
                .try_into()
                .unwrap_or(u32::MAX),
        };
        let keys = self.needed.take(REPORTS_MAX);
        keys.into_iter().map(message).collect()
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

fn limit_key(group: &Group) -> u64 {
    let mut names = vec!["limit", group.name()];
    names.extend(group.required().iter().map(|label| &**label));
    hash_strings(&names)
}
