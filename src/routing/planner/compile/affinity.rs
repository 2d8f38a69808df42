//! Compiles the settings of sticky sessions.

use std::collections::HashMap;
use std::sync::Arc;

use weir_balance::backends::sticky::{SessionMarks, Sticky};
use weir_balance::table::Backend;
use weir_base::id::BackendIndex;
use weir_config::{BackendAddress, GroupConfig, HostAddress, original_name};

use crate::discovered::Resolved;
use crate::registry::Registry;

pub(super) fn sticky(
    group: &GroupConfig,
    required: &[Arc<str>],
    backends: &[Backend],
    resolved: &Resolved,
    registry: &mut Registry,
) -> Option<Sticky> {
    let sticky = group.sticky.as_ref()?;
    // A session stays with its backend when a trial begins and ends.
    let name = original_name(&group.name);
    let mut previous_names = Vec::from_iter(registry.previous_names(name).iter().map(Arc::as_ref));
    if !previous_names.contains(&&*group.hash_name) {
        previous_names.push(&group.hash_name);
    }
    previous_names.retain(|previous| *previous != name);
    if let Some(field) = &sticky.session {
        let names = [&[name][..], &previous_names].concat();
        let ids = identities(backends);
        let marks = SessionMarks::new(field, sticky.secrets(), &names, required, &ids)
            .with_aliases(&aliases(group, backends, resolved));
        return Some(Sticky::Session(Box::new(marks)));
    }
    Some(match &sticky.cookie {
        Some(cookie) => {
            let identities = identities(backends);
            let ids = identities.iter().map(String::as_str);
            Sticky::by_cookie(
                name,
                &previous_names,
                cookie,
                sticky,
                ids,
                &aliases(group, backends, resolved),
            )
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

/// Returns the other names that backends may have in cookies, from before their host name gained a
/// second address or lost it.
fn aliases(
    group: &GroupConfig,
    backends: &[Backend],
    resolved: &Resolved,
) -> Vec<(BackendIndex, String)> {
    let mut by_backend = HashMap::new();
    for backend in group.backends.iter() {
        if let BackendAddress::Host(HostAddress::Name { host, port }) = &backend.address
            && let Some(original) = resolved.original_address(host, *port)
        {
            let alias = match resolved.addresses(host, *port) {
                [_] => format!("{}@{original}", backend.id),
                _ => backend.id.to_string(),
            };
            by_backend.insert((&backend.id, original), alias);
        }
    }
    (0..)
        .map(BackendIndex)
        .zip(backends)
        .filter_map(|(index, backend)| {
            let alias = by_backend.remove(&(&backend.id, backend.address.socket_addr()?))?;
            Some((index, alias))
        })
        .collect()
}
