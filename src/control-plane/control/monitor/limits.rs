//! Passes the reports of adaptive limits between the nodes, so that those limit a group together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::auto_limit::{AutoLimit, LimitNeed, LimitReport};
use weir_balance::backends::judgement::GroupHistory;
use weir_balance::table::{Group, Table};
use weir_cluster::{DemandMessage, LimitMessage};

use super::exchange::SendingOrder;
use crate::cluster::auto_limits::limit_key;

/// Maximum number of groups that are reported in a second. If more need their limit, they take
/// turns. Delays fill the rest.
const REPORTS_MAX: usize = 256;

/// The same for the requests of groups, which take up to a datagram each.
const DEMANDS_MAX: usize = 16;

/// Makes the key of that message differ from the key of the limit's own, which it would replace.
const DEMAND_BIT: u64 = 1;

#[derive(Default)]
pub(super) struct LimitExchange {
    /// Those of the groups and subsets with `requests_max = "auto"`.
    limits: BTreeMap<u64, (Arc<AutoLimit>, GroupHistory)>,
    /// Those that this node needs.
    needed: SendingOrder,
    /// Those that apply to requests on this node.
    active: SendingOrder,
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
            let history = group.history().clone();
            self.limits.insert(message_key(group), (limit, history));
        }
    }

    /// Returns the messages of this second.
    pub(super) fn messages(&mut self, now_micros: u64) -> Vec<LimitMessage> {
        let (needs, delays): (BTreeMap<_, _>, BTreeMap<_, _>) = self
            .limits
            .iter()
            .filter_map(|(&key, (limit, _))| Some((key, to_message(key, limit, now_micros)?)))
            .partition(|(_, message)| message.is_needed);
        self.needed.keys = needs.keys().copied().collect();
        let due = self.needed.take(REPORTS_MAX).into_iter();
        let messages = due.map(|key| needs[&key]).chain(delays.into_values());
        messages.take(REPORTS_MAX).collect()
    }

    /// Returns the requests under the limits that the other nodes do not know yet.
    pub(super) fn demands(&mut self) -> Vec<DemandMessage> {
        let limits = self.limits.iter();
        let active = limits.filter(|(_, (limit, _))| limit.is_active());
        self.active.keys = active.map(|(key, _)| *key).collect();
        let messages = self.active.take(DEMANDS_MAX).into_iter().map(|key| {
            let (limit, history) = &self.limits[&key];
            DemandMessage {
                key: key ^ DEMAND_BIT,
                reports: limit.report_demand(history),
            }
        });
        messages.filter(|one| !one.reports.is_empty()).collect()
    }

    pub(super) fn add_demand(&self, message: &DemandMessage, now_micros: u64) {
        if let Some((limit, history)) = self.limits.get(&(message.key ^ DEMAND_BIT)) {
            limit.receive_demand(&message.reports, history, now_micros);
        }
    }

    /// Passes on the message of another node, if it is about a known limit.
    pub(super) fn receive(&self, message: LimitMessage, now_micros: u64) {
        if let Some((limit, _)) = self.limits.get(&message.key)
            && let Some(report) = to_report(message)
        {
            limit.receive(report, now_micros);
        }
    }
}

/// The bits are inverted, because the key of a backend is also a hash of two names.
fn message_key(group: &Group) -> u64 {
    !limit_key(group)
}

/// Returns `None` if the limit has nothing to report.
fn to_message(key: u64, limit: &AutoLimit, now_micros: u64) -> Option<LimitMessage> {
    let report = limit.report(now_micros)?;
    let (need, time) = match report {
        LimitReport::Delay(delay) => (None, delay),
        LimitReport::Need(need) => (Some(need), need.patience),
        LimitReport::Refutation => (None, Duration::ZERO),
    };
    let undelayed = need.and_then(|need| need.undelayed);
    Some(LimitMessage {
        key,
        is_needed: need.is_some(),
        is_proved: need.is_some_and(|need| need.is_proved),
        undelayed_millis: undelayed.map(|time| time.as_millis().try_into().unwrap_or(u16::MAX)),
        is_refuted: report == LimitReport::Refutation,
        micros: time.as_micros().try_into().unwrap_or(u32::MAX),
    })
}

fn to_report(message: LimitMessage) -> Option<LimitReport> {
    let time = Duration::from_micros(message.micros.into());
    if message.is_needed {
        let millis = message.undelayed_millis.map(u64::from);
        Some(LimitReport::Need(LimitNeed {
            is_proved: message.is_proved,
            undelayed: millis.map(Duration::from_millis),
            patience: time,
        }))
    } else if message.is_refuted {
        Some(LimitReport::Refutation)
    } else {
        (!time.is_zero()).then_some(LimitReport::Delay(time))
    }
}
