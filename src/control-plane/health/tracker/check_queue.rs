//! The queue of health checks and agent polls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::Moment;
use weir_base::address::Address;
use weir_base::id::{BackendSlot, GroupSlot};
use weir_base::limits::CHECKS_MAX;
use weir_config::Sensitive;

/// Number of due checks that wait for no further ones.
const BATCH_MAX: usize = 32;

/// A health check or agent poll that is due.
pub struct DueCheck {
    /// Released when the check has ended.
    pub place: CheckPlace,
    pub slot: BackendSlot,
    /// Address of the backend. It identifies the backend when the result arrives, because the slot
    /// may have been reassigned by then.
    pub address: Address,
    /// Address to connect to.
    pub asked: Address,
    pub what: CheckRequest,
    pub timeout: Duration,
}

/// Type of a check.
pub enum CheckRequest {
    /// Polls the agent, after sending this text.
    Agent(Option<Sensitive>),
    /// Checks the backend itself, as configured for this group.
    Check(GroupSlot),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckTarget {
    Agent(BackendSlot),
    Backend(BackendSlot),
}

/// The next health check of a backend and the next poll of its agent, if this node runs them.
pub(crate) type NextChecks = [Option<(Moment, CheckTarget)>; 2];

/// Checks and polls by due time, without those in flight.
///
/// The number of those in flight is limited for all groups together. A group may have no more of
/// them than there are free places, so that one whose backends do not respond cannot delay the
/// checks of all others (dynamic thresholds: Choudhury and Hahne, IEEE/ACM Transactions on
/// Networking 6(2), 1998).
#[derive(Default)]
pub(crate) struct CheckQueue {
    due: BTreeSet<(Moment, CheckTarget)>,
    /// Checks that are due, but whose group has too many in flight.
    waiting: BTreeMap<GroupSlot, BTreeSet<(Moment, CheckTarget)>>,
    /// Shared with every [`CheckPlace`], to count them.
    all: Arc<()>,
    /// The same for each group.
    groups: BTreeMap<GroupSlot, Arc<()>>,
}

/// The place of a check in flight.
#[derive(Default)]
pub struct CheckPlace {
    _all: Arc<()>,
    _group: Arc<()>,
}

impl CheckQueue {
    /// Moves the checks of a backend of this group to their new times.
    pub(crate) fn reschedule(&mut self, group: GroupSlot, before: NextChecks, after: NextChecks) {
        for (before, after) in before
            .into_iter()
            .zip(after)
            .filter(|(one, other)| one != other)
        {
            if let Some(before) = before
                && !self.due.remove(&before)
                && let Some(waiting) = self.waiting.get_mut(&group)
            {
                waiting.remove(&before);
            }
            self.due.extend(after);
        }
    }

    /// Returns when the next check is due, unless it has to wait for those in flight.
    pub(crate) fn next(&self) -> Option<Moment> {
        let (due, _) = self.due.first()?;
        (self.free() > 0).then_some(*due)
    }

    /// Returns when the next check has waited for `delay`, or a full batch is due.
    pub(crate) fn next_batch(&self, delay: Duration) -> Option<Moment> {
        let latest = self.next()? + delay;
        let full = self.due.iter().nth(BATCH_MAX);
        Some(full.map_or(latest, |(due, _)| latest.min(*due)))
    }

    /// Takes a check that is due at `now`. `group_of` returns the group of a target, or `None` if
    /// the target no longer exists.
    pub(crate) fn take(
        &mut self,
        now: Moment,
        group_of: impl Fn(CheckTarget) -> Option<GroupSlot>,
    ) -> Option<(CheckTarget, CheckPlace)> {
        let mut waiting = self.waiting.iter();
        let ready =
            waiting.find(|(group, for_group)| !for_group.is_empty() && self.admits(**group));
        if let Some((group, _)) = ready {
            let group = *group;
            let for_group = self.waiting.get_mut(&group)?;
            let (_, target) = for_group.pop_first()?;
            if for_group.is_empty() {
                self.waiting.remove(&group);
            }
            return Some((target, self.place(group)));
        }
        while self.next().is_some_and(|due| due <= now)
            && let Some((due, target)) = self.due.pop_first()
        {
            match group_of(target) {
                Some(group) if self.admits(group) => return Some((target, self.place(group))),
                Some(group) => {
                    self.waiting.entry(group).or_default().insert((due, target));
                }
                None => {}
            }
        }
        None
    }

    /// Returns the number of free places.
    fn free(&self) -> usize {
        CHECKS_MAX.saturating_sub(Arc::strong_count(&self.all) - 1)
    }

    /// Reports whether another check of this group may begin.
    fn admits(&self, group: GroupSlot) -> bool {
        let running = self.groups.get(&group);
        running.map_or(0, |places| Arc::strong_count(places) - 1) < self.free()
    }

    fn place(&mut self, group: GroupSlot) -> CheckPlace {
        CheckPlace {
            _all: Arc::clone(&self.all),
            _group: Arc::clone(self.groups.entry(group).or_default()),
        }
    }
}
