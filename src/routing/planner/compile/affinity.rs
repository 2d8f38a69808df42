//! Compiles the settings of sticky sessions.

use std::collections::HashMap;

use weir_balance::backends::sticky::Sticky;
use weir_balance::table::Backend;
use weir_config::{GroupConfig, original_name};

use crate::registry::Registry;

pub(super) fn sticky(
    group: &GroupConfig,
    backends: &[Backend],
    registry: &mut Registry,
) -> Option<Sticky> {
    let sticky = group.sticky.as_ref()?;
    Some(match &sticky.cookie {
        Some(cookie) => {
            let identities = identities(backends);
            let ids = identities.iter().map(String::as_str);
            // A session stays with its backend when a trial begins and ends.
            Sticky::by_cookie(original_name(&group.name), cookie, sticky, ids)
        }
        None => Sticky::by_source(backends, &mut registry.placements),
    })
}

/// Returns the name of each backend in cookies: its id, with its address if several backends share
/// the id.
fn identities(backends: &[Backend]) -> Vec<String> {
    let mut counts: HashMap<&str, u32> = HashMap::new();
    for backend in backends {
        *counts.entry(&backend.id).or_default() += 1;
    }
    backends
        .iter()
        .map(|backend| match counts.get(&*backend.id) {
            Some(1) | None => backend.id.to_string(),
            Some(_) => format!("{}@{}", backend.id, backend.address),
        })
        .collect()
}
