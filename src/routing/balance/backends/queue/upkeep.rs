//! The timers of limits, which each worker runs for the groups in which its requests have waited.
//!
//! A group in trouble may have no events at all: its requests hang, and its clients wait. Running
//! the timers here instead of on the control thread costs idle groups nothing.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use weir_base::id::GroupSlot;

use super::caps::Scarcity;
use super::{InFlightGuard, WaitQueue};
use crate::backends::attempt::AbandonedWork;
use crate::backends::auto_limit::AutoLimit;
use crate::table::Group;

const INTERVAL_MICROS: u64 = 50_000;

/// How long a request that has stalled still counts for its client.
const PENALTY_MICROS: u64 = 20_000_000;

/// The timers of one worker. Times are on the clock that all workers share.
#[derive(Default)]
pub struct LimitUpkeep {
    groups: BTreeMap<GroupSlot, ContendedGroup>,
    /// When the groups were last looked at.
    reviewed_micros: u64,
    /// By the time at which it is probably done.
    work: BTreeMap<u64, Vec<AbandonedWork>>,
    /// The counts of stalled requests and when each was ended, oldest first.
    penalties: VecDeque<(InFlightGuard, u64)>,
}

struct ContendedGroup {
    queue: WaitQueue,
    limit: Arc<AutoLimit>,
    scarcity: Scarcity,
    /// True if a request has had to wait since the last review, and has updated `scarcity`.
    is_current: bool,
}

impl LimitUpkeep {
    /// Looks after a group until its queue and its adaptive limit are at rest.
    pub fn watch(&mut self, group: &Group) {
        let known = self.groups.get(&group.slot());
        let scarcity = match known {
            Some(known) if known.is_current => known.scarcity,
            _ => find_scarcity(group),
        };
        let contended = ContendedGroup {
            scarcity,
            is_current: true,
            queue: group.queue().waiting.clone(),
            limit: Arc::clone(group.auto_limit()),
        };
        self.groups.insert(group.slot(), contended);
    }

    /// Keeps the places of work whose backend will not report its end, for its usual duration.
    pub fn hold(&mut self, work: AbandonedWork) {
        self.work
            .entry(work.expected_end_micros())
            .or_default()
            .push(work);
    }

    /// Keeps the count of a request that has stalled, so that its client goes last for a while.
    pub fn penalize(&mut self, in_flight: InFlightGuard, now_micros: u64) {
        self.penalties.push_back((in_flight, now_micros));
    }

    #[inline]
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.groups.is_empty() && self.work.is_empty() && self.penalties.is_empty()
    }

    /// Returns the time until [`run`](Self::run) is due, provided that it is not idle.
    #[must_use]
    pub fn time_to_next_task(&self, now_micros: u64) -> Duration {
        let review = self.reviewed_micros.min(now_micros) + INTERVAL_MICROS;
        let due = self
            .work
            .keys()
            .next()
            .map_or(review, |end| review.min(*end));
        Duration::from_micros(due.saturating_sub(now_micros))
    }

    #[cold]
    pub fn run(&mut self, now_micros: u64) {
        // An end can only be later than this if the clock was set back.
        let latest = now_micros + AbandonedWork::HELD_MAX.as_micros() as u64;
        while let Some(first) = self.work.first_entry()
            && (*first.key() <= now_micros || *first.key() > latest)
        {
            first.remove();
        }
        if now_micros.abs_diff(self.reviewed_micros) >= INTERVAL_MICROS {
            self.reviewed_micros = now_micros;
            while let Some((_, since)) = self.penalties.front()
                && now_micros.abs_diff(*since) >= PENALTY_MICROS
            {
                self.penalties.pop_front();
            }
            self.groups.retain(|_, group| group.review(now_micros));
        }
    }
}

impl ContendedGroup {
    /// Returns whether the group needs further reviews.
    fn review(&mut self, now_micros: u64) -> bool {
        self.is_current = false;
        self.limit.run_timers(now_micros);
        // A queue in the backends makes all requests long, so the adaptive limit decides instead.
        let is_adaptive = self.queue.has_adaptive_caps();
        let scarcity = (self.scarcity.places > 0 || !is_adaptive).then_some(self.scarcity);
        self.queue.review_caps(scarcity, now_micros);
        self.queue.is_contended()
    }
}

fn find_scarcity(group: &Group) -> Scarcity {
    let mut scarcity = Scarcity::default();
    if group.queue().fairness.is_limited() {
        let mut with_room = 0;
        for backend in group.backends() {
            if !backend.is_in_rotation() || backend.is_ejected() {
                scarcity.stranded += backend.load.in_flight();
            } else if !backend.is_full(&|_| true) {
                with_room += 1;
            }
        }
        scarcity.places = group.requests_limit().unwrap_or(u32::MAX);
        scarcity.is_local = group.sessions().are_kept() && 2 * with_room >= group.backends().len();
    }
    scarcity
}
