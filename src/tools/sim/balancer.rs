//! A simulated balancer: a table with its loads and availability, and the workers that pick by it.
//!
//! All of it is weir's own code: the configuration is checked and compiled as on a node, each
//! worker has its own pick state and its own retry budget, and picks are made by the same code as
//! in the data plane. Usually there is one balancer for each node. If the requests in flight from
//! other nodes are known, the load board has one more worker for them, which makes no picks.

use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::attempt::LocalGroup;
use weir_balance::backends::policy::GroupRequestCount;
use weir_balance::backends::queue::LimitUpkeep;
use weir_balance::table::{BackendState, Group, Table};
use weir_base::epoch::Epoch;
use weir_base::id::{BackendIndex, WorkerId};
use weir_config::Config;
use weir_health::Moment;
use weir_health::status::OperatorState;
use weir_health::tracker::HealthTracker;
use weir_planner::compile::{Resolved, plan};
use weir_planner::registry::Registry;

use super::rivals::Rival;
use super::scenario::{Chooser, Entrant, LoadView};
use super::world::ORIGIN;

pub(super) struct Balancer {
    table: Arc<Table>,
    pub(super) workers: Vec<LocalGroup>,
    pub(super) tracker: HealthTracker,
    pub(super) recent: GroupRequestCount,
    pub(super) upkeep: LimitUpkeep,
    pub(super) rival: Option<Rival>,
    /// The extra worker whose load is that of other nodes.
    others: Option<WorkerId>,
    /// The requests in flight that this balancer has sent, by backend.
    own: Vec<u32>,
    /// Whether picks take the balancer's own requests into account.
    counts_own: bool,
}

impl Balancer {
    pub(super) fn new(
        config: &Config,
        entrant: &Entrant,
        workers: usize,
        seed: u64,
        number: usize,
        now: Moment,
    ) -> Balancer {
        let is_snapshot = matches!(entrant.nodes.view, LoadView::Snapshot { .. });
        let hears = is_snapshot || entrant.nodes.mesh.is_some();
        let mut registry = Registry::new(workers + usize::from(hears));
        let planned = plan(config, &Resolved::default(), Epoch(1), &mut registry);
        let group = &planned.table.groups[0];
        let seed = seed ^ (number as u64).wrapping_mul(0xd6e8_feb8_6659_fd93);
        let mut tracker = HealthTracker::new(Arc::default(), Duration::from_secs(ORIGIN), None);
        tracker.adopt(
            &planned.table,
            &|_, backend| match backend.withdrawal.state {
                BackendState::Drain => OperatorState::Drain.into(),
                BackendState::Maint => OperatorState::Maint.into(),
                BackendState::Ready => OperatorState::Ready.into(),
            },
            now,
            &mut || (),
        );
        Balancer {
            upkeep: LimitUpkeep::default(),
            workers: (0..workers)
                .map(|at| LocalGroup::new(seed, WorkerId(at as u16), group.slot()))
                .collect(),
            recent: GroupRequestCount::new(group),
            tracker,
            rival: match entrant.chooser {
                Chooser::Rival(kind) => Some(Rival::new(kind, group, number)),
                Chooser::Weir => None,
            },
            others: hears.then_some(WorkerId(workers as u16)),
            own: vec![0; group.backends().len()],
            counts_own: !is_snapshot,
            table: planned.table,
        }
    }

    pub(super) fn group(&self) -> &Group {
        &self.table.groups[0]
    }

    /// Returns the table, so that its group can be used while other fields change.
    pub(super) fn table(&self) -> Arc<Table> {
        Arc::clone(&self.table)
    }

    /// Counts a request that is sent to a backend.
    pub(super) fn enter(&mut self, index: BackendIndex, worker: u16) {
        self.own[index.index()] += 1;
        if self.counts_own {
            self.group().enter(index, WorkerId(worker));
        }
    }

    /// Counts a request that has left its backend.
    pub(super) fn leave(&mut self, index: BackendIndex, worker: u16) {
        self.own[index.index()] -= 1;
        if self.counts_own {
            self.group().leave(index, WorkerId(worker));
        }
    }

    /// Returns the requests in flight that this balancer has sent, by backend.
    pub(super) fn own(&self) -> &[u32] {
        &self.own
    }

    /// Sets the requests in flight from other nodes, by backend.
    pub(super) fn set_remote_loads(&self, others: impl Iterator<Item = u32>) {
        let Some(worker) = self.others else { return };
        for (backend, count) in self.group().backends().iter().zip(others) {
            backend.load.set(worker, count);
        }
    }
}
