//! Passes the reports of adaptive limits between the nodes, so that those limit a group together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::auto_limit::{AutoLimit, LimitNeed, LimitReport};
use weir_balance::table::{Group, Table};
use weir_cluster::LimitMessage;

use super::exchange::SendingOrder;
use crate::cluster::auto_limits::limit_key;

/// Maximum number of groups that are reported in a second. If more need their limit, they take
/// turns. Delays fill the rest.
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
        // A group may have moved to an earlier position, so all removals come first.
        let removed = changes.clone().filter_map(|change| change.before);
        for group in removed.filter(|group| group.has_auto_limit()) {
            self.limits.remove(&message_key(group));
        }
        let added = changes.filter_map(|change| change.after);
        for group in added.filter(|group| group.has_auto_limit()) {
            let limit = Arc::clone(group.auto_limit());
            self.limits.insert(message_key(group), limit);
        }
    }

    /// Returns the messages of this second.
    pub(super) fn messages(&mut self, now_micros: u64) -> Vec<LimitMessage> {
        let (needs, delays): (BTreeMap<_, _>, BTreeMap<_, _>) = self
            .limits
            .iter()
            .filter_map(|(&key, limit)| Some((key, to_message(key, limit.report(now_micros)?))))
            .partition(|(_, message)| message.is_needed);
        self.needed.keys = needs.keys().copied().collect();
        let due = self.needed.take(REPORTS_MAX).into_iter();
        let messages = due.map(|key| needs[&key]).chain(delays.into_values());
        messages.take(REPORTS_MAX).collect()
    }

    /// Passes on the message of another node, if it is about a known limit.
    pub(super) fn receive(&self, message: LimitMessage, now_micros: u64) {
        if let Some(limit) = self.limits.get(&message.key) {
            limit.receive(to_report(message), now_micros);
        }
    }
}

/// The bits are inverted, because the key of a backend is also a hash of two names.
fn message_key(group: &Group) -> u64 {
    !limit_key(group)
}

fn to_message(key: u64, report: LimitReport) -> LimitMessage {
    let (need, time) = match report {
        LimitReport::Delay(delay) => (None, delay),
        LimitReport::Need(need) => (Some(need), need.patience),
        LimitReport::Refutation => (None, Duration::ZERO),
    };
    LimitMessage {
        key,
        is_needed: need.is_some(),
        is_proved: need.is_some_and(|need| need.is_proved),
        is_undelayed: need.is_some_and(|need| need.is_undelayed),
        is_refuted: report == LimitReport::Refutation,
        micros: time.as_micros().try_into().unwrap_or(u32::MAX),
    }
}

fn to_report(message: LimitMessage) -> LimitReport {
    let time = Duration::from_micros(message.micros.into());
    if message.is_needed {
        LimitReport::Need(LimitNeed {
            is_proved: message.is_proved,
            is_undelayed: message.is_undelayed,
            patience: time,
        })
    } else if message.is_refuted {
        LimitReport::Refutation
    } else {
        LimitReport::Delay(time)
    }
}
