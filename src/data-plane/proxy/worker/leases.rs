//! Keeps a worker from writing to the backend of a failover group after its lease has ended.
//!
//! The worker looks at the leases before it handles events, so also first thing after it was
//! suspended. It then pauses the sending half of each connection to such a backend, which covers
//! relays, requests and streams alike, and costs other connections nothing.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use weir_balance::backends::availability::GroupStanding;
use weir_balance::table::Table;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;

use super::closing::ClosingQueue;
use super::data_plane::DataPlane;
use crate::transport::{ConnectionWalk, Role};
use crate::upstreams::placement::Placement;

/// Interval at which a busy worker looks. A new term waits much longer beyond the end of a lease.
const LOOK_EVERY: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct LeaseWatch {
    /// The failover groups of the current table.
    groups: Vec<GroupStanding>,
    next_look: Duration,
    /// A hash of the backends in use, at the last look.
    choices: u64,
    /// The ends of the leases that had expired at the last look.
    expired: Vec<u64>,
}

impl LeaseWatch {
    pub(super) fn apply_table(&mut self, before: Option<&Table>, table: &Table) {
        let changes = table.changed_groups(before);
        let mut changed = changes.flat_map(|change| change.before.into_iter().chain(change.after));
        if changed.any(|group| group.is_failover()) {
            let groups = table.whole_groups().filter(|group| group.is_failover());
            self.groups = groups.map(|group| group.standing().clone()).collect();
        }
    }

    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.groups.is_empty() || !self.expired.is_empty()
    }

    /// Applies the last look to a connection that this may have missed.
    pub(super) fn catch_up<D: Driver>(&self, plane: &mut DataPlane<D>, upstream: Key) {
        if !self.expired.is_empty() {
            follow_lease(plane, upstream, self.next_look - LOOK_EVERY);
        }
    }

    /// Follows the leases and the switches of all groups, if that is due.
    #[inline(never)]
    pub(super) fn look<D: Driver>(&mut self, plane: &mut DataPlane<D>, closing: &mut ClosingQueue) {
        let now = plane.cx.conns.driver.boot_time();
        if now < self.next_look {
            return;
        }
        self.next_look = now + LOOK_EVERY;
        let mut choices = DefaultHasher::new();
        let mut expired = Vec::new();
        for group in &self.groups {
            expired.extend(group.failover().expire_lease(now));
            group.failover().get().hash(&mut choices);
        }
        if std::mem::replace(&mut self.choices, choices.finish()) != self.choices {
            closing.review();
        }
        if expired != self.expired {
            self.expired = expired;
            follow_leases(plane, now);
        }
    }
}

/// Pauses or resumes all connections to backends. No event is handled in between.
///
/// It goes by the time of this worker's look. If it paused for a lease that only another worker has
/// found expired, the next look might see no change, and would not resume.
fn follow_leases<D: Driver>(plane: &mut DataPlane<D>, now: Duration) {
    let mut walk = ConnectionWalk::start();
    while !walk.is_over() {
        for key in walk.step(&plane.cx.conns) {
            follow_lease(plane, key, now);
        }
    }
}

fn follow_lease<D: Driver>(plane: &mut DataPlane<D>, key: Key, now: Duration) {
    let Some(placement) = find_placement(plane, key) else {
        return;
    };
    let Some(group) = placement.group() else {
        return;
    };
    if group.standing().failover().expire_lease(now).is_some() {
        plane.cx.conns.pause_sending(key);
    } else if !placement.is_at_inactive_backend() {
        plane.cx.conns.resume_sending(key);
    }
}

/// Returns the placement of the request or relay that uses this connection to a backend.
fn find_placement<D: Driver>(plane: &DataPlane<D>, key: Key) -> Option<&Placement> {
    match plane.cx.conns.find_role(key)? {
        Role::Relay(side) if !side.is_client => Some(&plane.relays.find(side.relay)?.placement),
        Role::Upstream(upstream) => Some(plane.http.exchange(upstream.exchange?)?.placement()),
        _ => None,
    }
}
