//! A policy with its parameters.

use weir_config::{Adaptive, GroupConfig, Locality, PolicyKind};

/// A policy with the parameters of its group. Each policy uses its own and ignores the others.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PolicySettings {
    pub kind: PolicyKind,
    /// The policy among backups.
    pub backup_kind: PolicyKind,
    /// The number of backends that `least_request` and `adaptive` compare.
    pub choices: u8,
    /// The largest load of a backend in percent of its share, for policies that place by a key.
    pub bounded_load: Option<u32>,
    /// The load below which `bounded_load` does not apply.
    pub bounded_load_floor: u32,
    pub adaptive: Adaptive,
    pub locality: Locality,
}

impl PolicySettings {
    /// Returns the settings of the policy of a group.
    #[must_use]
    pub fn for_group(group: &GroupConfig) -> PolicySettings {
        // `sticky.source` places addresses only on regular backends.
        let sticks_by_source = group.sticky.as_ref().is_some_and(|sticky| sticky.source);
        let moves_clients = !group.policy.needs_key() && group.policy != PolicyKind::Failover;
        PolicySettings {
            kind: group.policy,
            backup_kind: if sticks_by_source && moves_clients {
                PolicyKind::Rendezvous
            } else {
                group.policy
            },
            choices: group.choices,
            bounded_load: group.bounded_load,
            bounded_load_floor: group.bounded_load_floor,
            adaptive: group.adaptive,
            locality: group.locality,
        }
    }
}

impl From<PolicyKind> for PolicySettings {
    /// Returns the settings with the default of each parameter.
    fn from(kind: PolicyKind) -> PolicySettings {
        PolicySettings {
            kind,
            backup_kind: kind,
            choices: kind.default_choices(),
            ..PolicySettings::for_group(&GroupConfig::default())
        }
    }
}
