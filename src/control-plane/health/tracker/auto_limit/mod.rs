//! The limits of groups with `requests_max = "auto"`. Like the rest of this crate, this module does
//! no I/O and reads no clock.
//!
//! Nodes that share limits have one controller for each group, because each of several would take
//! the queue that the others cause for the normal speed of the backends. The *leader*, the node
//! that has run longest, runs it. Ten times a second it sends every other node its part of the
//! limit and the state of the controller, and gets a report in return. A node that hears nothing
//! runs a controller of its own, from the last state.
//!
//! The parts are not slots of `cluster/quota`: those are conserved exactly, so a limit rises only
//! after a round of up to half a second. This limit is an estimate, and has to move quickly.

mod controller;
mod probe;
mod window;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::auto_limit::AutoLimit;
use weir_balance::table::Group;
use weir_balance::table_changes::ChangedGroup;
use weir_base::Moment;
use weir_base::auto_limit::{LimitState, LimitUsage};
use weir_cluster::quota::divide;
use weir_cluster::{AUTO_LIMITS_MAX, AutoLimitMessage, LimitAssignment, LimitReport};

use self::controller::LimitController;

/// Interval at which [`AutoLimits::step`] must be called.
pub const STEP_EVERY: Duration = Duration::from_millis(100);

/// Time after which a silent leader or follower counts as absent.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Nodes that lack places take turns of this length if there are fewer places than nodes.
const TURN_MILLIS: u128 = 500;

/// The automatic limits of one node.
#[derive(Default)]
pub struct AutoLimits {
    /// By a hash of the name, which is the same on all nodes.
    groups: BTreeMap<u64, LimitedGroup>,
}

struct LimitedGroup {
    name: Arc<str>,
    shared: Arc<AutoLimit>,
    role: ControllerRole,
}

enum ControllerRole {
    /// The node controls its own requests, because it hears from no leader.
    Alone(LimitController),
    Follower {
        assigned_at: Moment,
    },
    Leader(Leader),
}

struct Leader {
    controller: LimitController,
    own: NodeUsage,
    followers: BTreeMap<Arc<str>, NodeUsage>,
}

/// The leader's view of one node.
#[derive(Default)]
struct NodeUsage {
    /// The latest numbers of requests, and the times that the controller has not seen yet.
    usage: LimitUsage,
    /// The recent peak of requests in flight and waiting.
    need: u32,
    reported_at: Option<Moment>,
}

impl AutoLimits {
    /// Follows the groups that a new table has changed.
    pub fn adopt<'t>(
        &mut self,
        changes: impl Iterator<Item = ChangedGroup<'t>> + Clone,
        now: Moment,
    ) {
        let removed = changes.clone().filter_map(|change| change.before);
        let mut previous: BTreeMap<_, _> = removed
            .filter_map(|group| self.groups.remove_entry(&group_key(group)))
            .collect();
        let mut added = Vec::new();
        for group in changes.filter_map(|change| change.after) {
            let Some(shared) = &group.auto_limit else {
                continue;
            };
            let key = group_key(group);
            if let Some(known) = previous.get(&key)
                && Arc::ptr_eq(&known.shared, shared)
            {
                self.groups.extend(previous.remove_entry(&key));
            } else {
                added.push((key, group, shared, own_state(shared)));
            }
        }
        // Requests that were routed by an older table must not wait for a limit that nothing sets.
        for group in previous.values() {
            let state = LimitState {
                limit: None,
                ..group.shared.state()
            };
            group.shared.set(state, None);
        }
        for (key, group, shared, state) in added {
            shared.set(state, state.limit);
            let group = LimitedGroup {
                name: Arc::clone(&group.name),
                shared: Arc::clone(shared),
                role: ControllerRole::Alone(LimitController::new(state, now)),
            };
            self.groups.insert(key, group);
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Adjusts the limits on a node that is not the leader, or is not part of a cluster.
    pub fn step(&mut self, now: Moment) {
        for group in self.groups.values_mut() {
            group.step(now);
        }
    }

    /// Adjusts the limits on the leader, in place of [`AutoLimits::step`]. Returns the messages for
    /// its followers.
    pub fn lead(
        &mut self,
        followers: &[Arc<str>],
        now: Moment,
    ) -> Vec<(Arc<str>, AutoLimitMessage)> {
        let mut assignments = vec![Vec::new(); followers.len()];
        for (key, group) in &mut self.groups {
            let parts = group.lead(followers, now);
            let state = group.shared.state();
            let key = *key;
            for (list, part) in assignments.iter_mut().zip(parts) {
                list.push(LimitAssignment { key, state, part });
            }
        }
        let mut messages = Vec::new();
        for (name, list) in followers.iter().zip(assignments) {
            for chunk in list.chunks(AUTO_LIMITS_MAX) {
                messages.push((Arc::clone(name), AutoLimitMessage::Assign(chunk.to_vec())));
            }
        }
        messages
    }

    /// Applies assignments of the leader, and returns the response.
    pub fn assigned(&mut self, assignments: &[LimitAssignment], now: Moment) -> AutoLimitMessage {
        let reports = assignments.iter().filter_map(|assignment| {
            let group = self.groups.get_mut(&assignment.key)?;
            let report = LimitReport {
                key: assignment.key,
                usage: group.shared.take_usage(),
            };
            group.role = ControllerRole::Follower { assigned_at: now };
            group.publish(assignment.state, assignment.part);
            Some(report)
        });
        AutoLimitMessage::Report(reports.collect())
    }

    /// Records the reports of a follower.
    pub fn reported(&mut self, from: &str, reports: &[LimitReport], now: Moment) {
        for report in reports {
            if let Some(group) = self.groups.get_mut(&report.key)
                && let ControllerRole::Leader(leader) = &mut group.role
                && let Some(follower) = leader.followers.get_mut(from)
            {
                follower.record(report.usage, now);
            }
        }
    }

    /// Returns the states for a process that takes over.
    #[must_use]
    pub fn hand_over(&self) -> BTreeMap<u64, LimitState> {
        let groups = self.groups.iter();
        groups
            .map(|(key, group)| (*key, own_state(&group.shared)))
            .collect()
    }

    /// Continues from the states of the previous process.
    pub fn take_over(&mut self, states: &BTreeMap<u64, LimitState>, now: Moment) {
        for (key, state) in states {
            if let Some(group) = self.groups.get_mut(key) {
                group.role = ControllerRole::Alone(LimitController::new(*state, now));
                group.publish(*state, state.limit);
            }
        }
    }
}

impl LimitedGroup {
    fn step(&mut self, now: Moment) {
        match &mut self.role {
            ControllerRole::Alone(controller) => {
                controller.step(self.shared.take_usage(), now);
                let state = controller.state();
                self.publish(state, state.limit);
            }
            ControllerRole::Follower { assigned_at } if now < *assigned_at + SILENCE_MAX => {}
            ControllerRole::Follower { .. } | ControllerRole::Leader(_) => {
                // These responses are from before the first window.
                let _ = self.shared.take_usage();
                self.role =
                    ControllerRole::Alone(LimitController::new(own_state(&self.shared), now));
            }
        }
    }

    /// Runs the controller for all nodes, and returns the parts of the followers.
    fn lead(&mut self, followers: &[Arc<str>], now: Moment) -> Vec<Option<u32>> {
        let ControllerRole::Leader(leader) = &mut self.role else {
            let mut state = self.shared.state();
            if matches!(self.role, ControllerRole::Alone(_)) {
                let nodes = 1 + followers.len() as u32;
                state.limit = state.limit.map(|limit| limit.saturating_mul(nodes));
            }
            self.role = ControllerRole::Leader(Leader {
                controller: LimitController::new(state, now),
                own: NodeUsage::default(),
                followers: BTreeMap::new(),
            });
            return self.lead(followers, now);
        };
        leader.step(self.shared.take_usage(), followers, now);
        let state = leader.controller.state();
        let Some(limit) = state.limit else {
            self.publish(state, None);
            return vec![None; followers.len()];
        };
        let mut parts = leader.divide(limit, followers, now).into_iter();
        self.publish(state, parts.next());
        parts.map(Some).collect()
    }

    fn publish(&self, state: LimitState, part: Option<u32>) {
        let name = &self.name;
        match (self.shared.state().limit, state.limit) {
            (None, Some(limit)) => tracing::warn!(
                "group {name} responds slowly: limiting it to {limit} requests in flight, further \
                 ones wait (requests_max = \"auto\")"
            ),
            (Some(_), None) => tracing::info!("group {name} keeps up again: no limit on requests"),
            _ => {}
        }
        self.shared.set(state, part);
    }
}

impl Leader {
    fn step(&mut self, own: LimitUsage, followers: &[Arc<str>], now: Moment) {
        self.own.record(own, now);
        self.followers.retain(|name, _| followers.contains(name));
        for name in followers {
            self.followers.entry(Arc::clone(name)).or_default();
        }
        let mut total = self.own.take();
        for follower in self.followers.values_mut() {
            if follower.responds(now) {
                total += follower.take();
            }
        }
        self.controller.step(total, now);
    }

    /// Returns the part of the leader, followed by those of `followers`.
    fn divide(&self, limit: u32, followers: &[Arc<str>], now: Moment) -> Vec<u32> {
        let others = followers.iter().map(|name| &self.followers[name]);
        let nodes = std::iter::once(&self.own).chain(others);
        let count = 1 + followers.len() as u32;
        // An idle node gets a place for its next request, unless places are scarce.
        let reserve = u32::from(limit >= 2 * count);
        let responding = nodes.clone().filter(|node| node.responds(now));
        let needs: Vec<u32> = responding
            .map(|node| node.need.saturating_add(node.need / 4 + reserve))
            .collect();
        let turn = (now.as_millis() / TURN_MILLIS) as usize % needs.len();
        let mut parts = divide(limit, &needs, turn).into_iter();
        nodes
            .map(|node| {
                let part = node.responds(now).then(|| parts.next());
                // A node that has not reported yet needs a part to begin with.
                part.flatten().unwrap_or(limit.div_ceil(count))
            })
            .collect()
    }
}

impl NodeUsage {
    fn record(&mut self, usage: LimitUsage, now: Moment) {
        self.usage.in_flight = 0;
        self.usage.waiting = 0;
        self.usage += usage;
        let faded = self.need - self.need.div_ceil(8);
        self.need = faded.max(usage.in_flight.saturating_add(usage.waiting));
        self.reported_at = Some(now);
    }

    /// Returns the usage, and forgets its times. The numbers of requests last until a report.
    fn take(&mut self) -> LimitUsage {
        LimitUsage {
            responded: std::mem::take(&mut self.usage.responded),
            abandoned: std::mem::take(&mut self.usage.abandoned),
            ..self.usage
        }
    }

    fn responds(&self, now: Moment) -> bool {
        self.reported_at.is_some_and(|at| now < at + SILENCE_MAX)
    }
}

/// Returns the state from which a controller for this node alone continues.
fn own_state(shared: &AutoLimit) -> LimitState {
    LimitState {
        limit: shared.part(),
        ..shared.state()
    }
}

fn group_key(group: &Group) -> u64 {
    weir_cluster::hash_strings(&[&group.name])
}
