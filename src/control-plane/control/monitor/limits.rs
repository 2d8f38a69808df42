//! Passes the reports of adaptive limits between the nodes, so that those limit a group together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::auto_limit::{AutoLimit, CauseReport, LimitNeed, LimitReport};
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
            .filter_map(|(&key, limit)| Some((key, to_message(key, limit, now_micros)?)))
            .partition(|(_, message)| message.is_needed);
        self.needed.keys = needs.keys().copied().collect();
        let due = self.needed.take(REPORTS_MAX).into_iter();
        let messages = due.map(|key| needs[&key]).chain(delays.into_values());
        messages.take(REPORTS_MAX).collect()
    }

    /// Passes on the message of another node, if it is about a known limit.
    pub(super) fn receive(&self, message: LimitMessage, now_micros: u64) {
        let Some(limit) = self.limits.get(&message.key) else {
            return;
        };
        if let Some(report) = to_report(message) {
            limit.receive(report, now_micros);
        }
        if let Some((counter, work)) = message.cause {
            limit.receive_cause(CauseReport { counter, work });
        }
    }
}

/// The bits are inverted, because the key of a backend is also a hash of two names.
fn message_key(group: &Group) -> u64 {
    !limit_key(group)
}

/// Returns `None` if the limit has nothing to report.
fn to_message(key: u64, limit: &AutoLimit, now_micros: u64) -> Option<LimitMessage> {
    let (report, cause) = (limit.report(now_micros), limit.report_cause());
    let (need, time) = match report {
        Some(LimitReport::Delay(delay)) => (None, delay),
        Some(LimitReport::Need(need)) => (Some(need), need.patience),
        Some(LimitReport::Refutation) | None => (None, Duration::ZERO),
    };
    (report.is_some() || cause.is_some()).then(|| LimitMessage {
        key,
        is_needed: need.is_some(),
        is_proved: need.is_some_and(|need| need.is_proved),
        is_undelayed: need.is_some_and(|need| need.is_undelayed),
        is_refuted: report == Some(LimitReport::Refutation),
        micros: time.as_micros().try_into().unwrap_or(u32::MAX),
        cause: cause.map(|cause| (cause.counter, cause.work)),
    })
}

fn to_report(message: LimitMessage) -> Option<LimitReport> {
    let time = Duration::from_micros(message.micros.into());
    if message.is_needed {
        Some(LimitReport::Need(LimitNeed {
            is_proved: message.is_proved,
            is_undelayed: message.is_undelayed,
            patience: time,
        }))
    } else if message.is_refuted {
        Some(LimitReport::Refutation)
    } else {
        (!time.is_zero()).then_some(LimitReport::Delay(time))
    }
}
