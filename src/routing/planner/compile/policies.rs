//! Compiles policies.

use weir_balance::backends::policy::{Policy, PolicySettings, Shadow};
use weir_balance::table::Backend;
use weir_config::GroupConfig;

use crate::registry::Registry;

/// Returns the policy of a group with these backends, whose slots are all claimed.
pub(super) fn of(group: &GroupConfig, backends: &[Backend], registry: &mut Registry) -> Policy {
    registry.make_policy(PolicySettings::of(group, group.policy), backends)
}

pub(super) fn shadow_of(
    group: &GroupConfig,
    backends: &[Backend],
    registry: &mut Registry,
) -> Option<Shadow> {
    group.shadow.map(|kind| Shadow {
        policy: registry.make_policy(PolicySettings::of(group, kind), backends),
        every: group.shadow_every,
    })
}
