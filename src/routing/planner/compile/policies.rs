//! Compiles policies.

use std::sync::Arc;

use weir_balance::backends::policy::{Policy, PolicySettings};
use weir_balance::backends::prefix::GroupPrefixes;
use weir_balance::table::Backend;
use weir_config::{GroupConfig, Outlier, PolicyKind};

use crate::registry::{GroupState, Registry};

/// Returns the policy of a group with these backends, whose slots are all claimed.
pub(super) fn compile(
    group: &GroupConfig,
    backends: &[Backend],
    registry: &mut Registry,
) -> Policy {
    registry.make_policy(PolicySettings::for_group(group), backends)
}

/// Returns the rules by which traffic judges backends. With `failover` it does not: nodes would
/// disagree, and clients could cause a switch.
pub(super) fn compile_outlier(group: &GroupConfig) -> Arc<Outlier> {
    let mut outlier = Arc::clone(&group.outlier);
    if group.policy == PolicyKind::Failover {
        Arc::make_mut(&mut outlier).max_ejection_percent = 0;
    }
    outlier
}

/// Returns what a group knows of the caches of its backends, if it has the policy `prefix`.
pub(super) fn compile_prefixes(
    group: &GroupConfig,
    backends: &[Backend],
    state: &GroupState,
    registry: &Registry,
) -> Option<Arc<GroupPrefixes>> {
    group.uses_prefixes().then(|| {
        // All groups have one seed, so that a mirror can use the marks of the serving group.
        let seed = registry.client_limits.limit_seed("marks of prefixes");
        let state = state.prefixes(registry.workers());
        Arc::new(GroupPrefixes::new(group, backends, state, seed))
    })
}
