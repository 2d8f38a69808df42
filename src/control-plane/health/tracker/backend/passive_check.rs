//! The opinion that follows from real traffic: a backend is down while it is ejected totally.
//!
//! `balance/backends/judgement` owns that state. This part shows it, and exchanges it with the
//! other nodes. Their ejections count as half of the evidence here, and are never copied.

use std::time::Duration;

use weir_balance::backends::judgement::{Ejection, EjectionCause};
use weir_cluster::shared_checks::Finding;

use super::{StepContext, TableBackend};
use crate::Moment;
use crate::status::{HealthReason, Opinion};
use crate::tracker::shared_checks::{CheckAssignment, CheckExchange};

/// An ejection lapses after this long without a probe, unless `max_ejection_time` is longer.
const UNTESTED_MAX: Duration = Duration::from_secs(300);

#[derive(Default)]
pub struct PassiveCheck {
    /// The cause of the total ejection when it was last read.
    cause: Option<EjectionCause>,
    /// The number of attempts at the ejected backend, and since when it is unchanged.
    attempts: Option<(u64, Moment)>,
    /// The key under which nodes share their ejections.
    pub assignment: Option<CheckAssignment>,
    /// The cause that the other nodes know.
    published: Option<EjectionCause>,
    /// The ejection by another node, as "CAUSE on NODE".
    elsewhere: Option<HealthReason>,
}

impl PassiveCheck {
    /// Returns the cause of a total ejection.
    #[must_use]
    pub fn cause(&self) -> Option<EjectionCause> {
        self.cause
    }

    /// Returns the reason of another node for an ejection that this node does not share.
    #[must_use]
    pub fn disputed(&self) -> Option<&HealthReason> {
        match self.cause {
            Some(_) => None,
            None => self.elsewhere.as_ref(),
        }
    }

    pub(super) fn opinion(&self) -> Opinion {
        self.cause.map_or(Opinion::Unknown, |cause| {
            Opinion::Down(format!("ejected: {cause}").into())
        })
    }

    /// Reports whether the backend is ejected, or the other nodes think so.
    pub(super) fn is_some(&self) -> bool {
        self.cause.is_some() || self.published.is_some()
    }

    /// Reads the state of the backend, and returns whether it has changed.
    pub(super) fn follow(&mut self, entry: &TableBackend) -> bool {
        let ejection = entry.load.reputation().ejection();
        let cause = ejection.and_then(Ejection::total_cause);
        self.attempts = None;
        std::mem::replace(&mut self.cause, cause) != cause
    }

    /// Reports whether an ejection has gone untested for too long. No request may be free to be its
    /// probe, as with a backup, when all clients have sessions, or on a node without traffic.
    pub(super) fn has_lapsed(&mut self, entry: &TableBackend, context: StepContext<'_>) -> bool {
        if self.cause.is_none() {
            return false;
        }
        let workers = entry.stats.iter();
        let count = workers.map(|worker| worker.sent.read() + worker.judged_attempts.read());
        let count = count.sum();
        self.attempts.take_if(|(known, _)| *known != count);
        let (_, since) = *self.attempts.get_or_insert((count, context.now));
        context.now >= since + UNTESTED_MAX.max(context.group.compiled.outlier().max_ejection_time)
    }

    /// Informs the other nodes if an ejection has begun or ended.
    pub(crate) fn publish(&mut self, exchange: &dyn CheckExchange) {
        if let Some(assignment) = self.assignment
            && std::mem::replace(&mut self.published, self.cause) != self.cause
        {
            let finding = self.cause.map(|cause| Finding::Down(cause.name().into()));
            exchange.found(assignment.key, finding.unwrap_or_default());
        }
    }

    /// Notes that another node has ejected the backend, or readmitted it.
    pub(crate) fn apply_shared(&mut self, verdict: &Finding, entry: &TableBackend) {
        self.elsewhere = match verdict {
            Finding::Down(reason) => Some(reason.clone()),
            Finding::Said(_) | Finding::Unknown | Finding::Up => None,
        };
        let reputation = entry.load.reputation();
        reputation.set_ejected_elsewhere(self.elsewhere.is_some());
    }

    /// Forgets what was exchanged under the current key.
    pub(super) fn unassign(&mut self, entry: &TableBackend) {
        self.assignment = None;
        self.published = None;
        self.apply_shared(&Finding::Unknown, entry);
    }
}
