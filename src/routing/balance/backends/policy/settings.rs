//! A policy with its parameters.

use weir_config::{Adaptive, GroupConfig, Locality, PolicyKind};

/// A policy with the parameters of its group. Each policy uses its own and ignores the others.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PolicySettings {
    pub kind: PolicyKind,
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
        PolicySettings {
            kind: group.policy,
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
            choices: kind.default_choices(),
            ..PolicySettings::for_group(&GroupConfig::default())
        }
    }
}
