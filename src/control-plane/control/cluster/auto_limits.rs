//! Runs the controllers of groups with `requests_max = "auto"`, and connects them to other nodes.
//!
//! The cluster task drives them while this node shares limits. Otherwise a task of their own does.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use weir_balance::table::Table;
use weir_base::auto_limit::LimitState;
use weir_cluster::{AutoLimitMessage, Membership, Moment, NodeIdentity};
use weir_health::tracker::auto_limit::{AutoLimits, STEP_EVERY};

/// Time after which the cluster task counts as ended, if it has not driven the controllers.
const CLUSTER_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The automatic limits of this process; clones share them.
#[derive(Clone, Default)]
pub(crate) struct AutoLimitHandle(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when a table has automatic limits.
    needed: Notify,
}

struct State {
    limits: AutoLimits,
    table: Option<Arc<Table>>,
    origin: Instant,
    /// The time at which the cluster task last drove the controllers.
    shared_at: Option<Moment>,
}

impl Default for State {
    fn default() -> State {
        State {
            limits: AutoLimits::default(),
            table: None,
            origin: Instant::now(),
            shared_at: None,
        }
    }
}

impl AutoLimitHandle {
    pub(crate) fn adopt(&self, table: &Arc<Table>) {
        let (mut state, now) = self.lock();
        let before = state.table.replace(Arc::clone(table));
        let changes = table.changed_groups(before.as_deref());
        state.limits.adopt(changes, now);
        if !state.limits.is_empty() {
            self.0.needed.notify_one();
        }
    }

    /// Drives the controllers whenever the cluster task does not.
    pub(crate) async fn run(self) {
        loop {
            self.0.needed.notified().await;
            while self.step_alone() {
                sleep(STEP_EVERY).await;
            }
        }
    }

    /// Returns false if there is nothing to control.
    fn step_alone(&self) -> bool {
        let (mut state, now) = self.lock();
        if state
            .shared_at
            .is_none_or(|at| now > at + CLUSTER_PAUSE_MAX)
        {
            state.limits.step(now);
        }
        !state.limits.is_empty()
    }

    /// Drives the controllers as a member of a cluster.
    pub(super) fn step(&self, members: &mut Membership) {
        let (mut state, now) = self.lock();
        state.shared_at = Some(now);
        if oldest(members) != members.me() {
            return state.limits.step(now);
        }
        let followers: Vec<_> = others(members).map(|node| Arc::clone(&node.name)).collect();
        for (to, message) in state.limits.lead(&followers, now) {
            members.say_auto_limits(&to, &message);
        }
    }

    /// Handles a message of another node.
    pub(super) fn handle(
        &self,
        from: &NodeIdentity,
        message: &AutoLimitMessage,
        members: &mut Membership,
    ) {
        let (mut state, now) = self.lock();
        match message {
            AutoLimitMessage::Assign(assignments) => {
                // Two nodes may lead for a moment, until they know of each other.
                if oldest(members).name == from.name {
                    let report = state.limits.assigned(assignments, now);
                    members.say_auto_limits(&from.name, &report);
                }
            }
            AutoLimitMessage::Report(reports) => state.limits.reported(&from.name, reports, now),
        }
    }

    pub(super) fn hand_over(&self) -> BTreeMap<u64, LimitState> {
        self.lock().0.limits.hand_over()
    }

    pub(super) fn take_over(&self, states: &BTreeMap<u64, LimitState>) {
        let (mut state, now) = self.lock();
        state.limits.take_over(states, now);
    }

    /// Returns the state, and the time on its clock.
    fn lock(&self) -> (MutexGuard<'_, State>, Moment) {
        let state = self.0.state.lock();
        let now = state.origin.elapsed();
        (state, now)
    }
}

/// Returns the other nodes that are present.
fn others(members: &Membership) -> impl Iterator<Item = &NodeIdentity> {
    let active = members.peers().filter(|peer| peer.standing.is_there());
    active.map(|peer| &peer.member)
}

fn oldest(members: &Membership) -> &NodeIdentity {
    NodeIdentity::oldest(members.me(), others(members))
}
