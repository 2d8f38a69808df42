//! Ejections that nodes share: when one node ejects a backend because of its responses, all nodes
//! learn of it within a second.
//!
//! A node that learns of an ejection first compares it with its own traffic for a moment. If the
//! backend responds to this node, perhaps only the other node has lost its connection to it. This
//! node then keeps using the backend, and names the other node in the log. Otherwise it ejects the
//! backend as well, until the other node readmits it.
//!
//! A node without traffic believes only error responses, which come from the backend itself. Any
//! other failure may be that of the other node's network, so a request or check must fail here too.

use std::time::Duration;

use crate::Moment;
use crate::status::{HealthReason, Opinion};
use weir_balance::backends::availability::EjectionCause;
use weir_cluster::shared_checks::Finding;

use super::TableBackend;
use crate::tracker::outlier_inputs::BackendTotals;
use crate::tracker::shared_checks::{CheckAssignment, CheckExchange};

/// Time for which this node's traffic is compared with the ejection by another node.
const COMPARED_FOR: Duration = Duration::from_millis(100);

/// Time for which a readmitted backend is used although another node still has it ejected.
const TRIED_FOR: Duration = Duration::from_secs(2);

/// The ejections of a backend by several nodes.
#[derive(Default)]
pub struct SharedEjection {
    /// The key under which nodes share them.
    pub assignment: Option<CheckAssignment>,
    /// The ejection by another node.
    elsewhere: Option<Box<RemoteEjection>>,
    /// True if this node has ejected the backend because another node has, and readmits it when
    /// that node does.
    pub(super) follows: bool,
    /// The ejection by this node, as the others know it.
    published: Option<HealthReason>,
}

struct RemoteEjection {
    /// The cause and the name of the node.
    reason: String,
    /// The kind of failure, if this version knows it.
    cause: Option<EjectionCause>,
    /// When the comparison with this node's traffic began, and the counters at that time.
    compared_since: Moment,
    totals: BackendTotals,
    /// True if the backend responds to this node.
    responds: bool,
}

impl SharedEjection {
    /// Returns the reason of another node for an ejection that this node does not follow, because
    /// the backend responds here.
    #[must_use]
    pub fn disputed(&self) -> Option<&str> {
        let elsewhere = self.elsewhere.as_ref();
        let disputed = elsewhere.filter(|elsewhere| elsewhere.responds);
        disputed.map(|elsewhere| &*elsewhere.reason)
    }

    /// Reports whether another node has ejected the backend, or knows that this node has.
    pub(super) fn is_some(&self) -> bool {
        self.elsewhere.is_some() || self.published.is_some()
    }

    /// Notes that this node ejects the backend. If another node has done so already, both readmit
    /// it together.
    pub(super) fn begin(&mut self) {
        self.follows = self.elsewhere.is_some();
    }

    /// Notes that this node readmits the backend. If another node still has it ejected, this node
    /// uses the backend for a while before it follows the other node again. `is_proven` is true if
    /// the backend has passed checks of this node.
    pub(super) fn end(&mut self, entry: &TableBackend, is_proven: bool, now: Moment) {
        self.follows = false;
        if let Some(elsewhere) = &mut self.elsewhere {
            elsewhere.responds = is_proven;
            elsewhere.totals = BackendTotals::from_stats(&entry.stats);
        }
        self.postpone(now);
    }

    /// Notes that this node can connect to the backend.
    pub(super) fn check_passed(&mut self) {
        if let Some(elsewhere) = &mut self.elsewhere {
            elsewhere.responds |= elsewhere.cause == Some(EjectionCause::ConnectFailures);
        }
    }

    /// Uses the backend for a while before the ejection by another node is considered again.
    pub(crate) fn postpone(&mut self, now: Moment) {
        if let Some(elsewhere) = &mut self.elsewhere {
            elsewhere.compared_since = now + TRIED_FOR;
        }
    }

    /// Informs the other nodes if an ejection by this node's own traffic has begun or ended.
    pub(super) fn publish(&mut self, opinion: &Opinion, exchange: &dyn CheckExchange) {
        let own = if self.follows {
            None
        } else {
            opinion.down_reason()
        };
        if let Some(assignment) = self.assignment
            && own != self.published.as_ref()
        {
            let finding = own.cloned().map(Finding::Down);
            exchange.found(assignment.key, finding.unwrap_or_default());
            self.published = own.cloned();
        }
    }

    /// Notes that another node has ejected the backend, or readmitted it. Returns whether this node
    /// must readmit it, too.
    pub(crate) fn apply_shared(
        &mut self,
        verdict: &Finding,
        entry: &TableBackend,
        now: Moment,
    ) -> bool {
        self.elsewhere = match verdict {
            Finding::Down(reason) => Some(Box::new(RemoteEjection {
                reason: reason.to_string(),
                // Nodes send "CAUSE on NODE".
                cause: reason
                    .text
                    .split(' ')
                    .next()
                    .and_then(|cause| cause.parse().ok()),
                compared_since: now,
                totals: BackendTotals::from_stats(&entry.stats),
                responds: false,
            })),
            Finding::Said(_) | Finding::Unknown | Finding::Up => None,
        };
        self.follows && self.elsewhere.is_none()
    }

    /// Compares the ejection by another node with this node's traffic since the last comparison;
    /// without requests, the last result stays. If this node agrees, returns the cause and the
    /// reason to show. If the backend `has_check`, the caller lets that confirm failed connects.
    pub(crate) fn compare(
        &mut self,
        entry: &TableBackend,
        has_check: bool,
        now: Moment,
    ) -> Option<(Option<EjectionCause>, String)> {
        let elsewhere = self
            .elsewhere
            .as_mut()
            .filter(|elsewhere| now >= elsewhere.compared_since + COMPARED_FOR)?;
        let sample = elsewhere.totals.advance(&entry.stats);
        let responds = match sample.requests {
            0 => elsewhere.responds,
            requests => 2 * sample.failures < requests,
        };
        if responds && !elsewhere.responds {
            tracing::warn!(
                "backend {}/{} responds to this node, but another node has ejected it: {}",
                entry.group_name,
                entry.id,
                elsewhere.reason
            );
        }
        (elsewhere.compared_since, elsewhere.responds) = (now, responds);
        let has_evidence = sample.requests > 0
            || elsewhere.cause == Some(EjectionCause::ServerFailures)
            || has_check && elsewhere.cause == Some(EjectionCause::ConnectFailures);
        (!responds && has_evidence).then(|| (elsewhere.cause, elsewhere.reason.clone()))
    }
}
