//! A dry run of a configuration change: compiles the tables before and after it from an empty
//! registry, so that counters and loads of the node have no influence, and compares them.
//!
//! Nothing is looked up: for names and files in use the current results apply, and unknown ones are
//! reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weir_balance::admission::client_limits::ClientLimits;
use weir_balance::table::{Listener, Table};
use weir_base::epoch::Epoch;
use weir_config::{
    ALL_BACKENDS_MAX, BACKENDS_MAX, BackendAddress, Capacity, Config, GroupConfig, GroupRef,
    HostAddress, TableSpace,
};

use super::compare::{Comparison, KeySample, compare};
use super::compile::{Plan, PlanWarning, plan};
use super::discovered::Discovered;
use super::registry::Registry;

/// The memory for a backend in the next version of its group.
const REBUILT_BACKEND_BYTES: u64 = 1280;

/// The effect of a change.
pub struct DryRun {
    /// The table after the change. Its slots and counters are not those of the node.
    pub table: Arc<Table>,
    /// The differences in where requests go.
    pub comparison: Comparison,
    /// Listeners (name and address) that would be opened.
    pub opens: Vec<String>,
    /// Listeners that would be closed.
    pub closes: Vec<String>,
    /// Names, services and files without results yet; they count as empty.
    pub unknown_names: Vec<String>,
    /// Warnings from compiling the new table.
    pub warnings: Vec<PlanWarning>,
}

/// Compares the configurations `before` and `after` with the current discovery results and `keys`
/// sampled keys.
#[must_use]
pub fn run<'s>(
    before: &Config,
    after: &Config,
    facts: &Discovered,
    keys: impl Into<KeySample<'s>>,
) -> DryRun {
    let old = planned(before, facts).table;
    let Plan {
        table: new,
        warnings,
        ..
    } = planned(after, facts);
    DryRun {
        comparison: compare(&old, &new, keys),
        opens: listeners_only_in(&new, &old),
        closes: listeners_only_in(&old, &new),
        unknown_names: unknown(after, facts),
        warnings: warnings
            .into_iter()
            .filter(|warning| !matches!(warning, PlanWarning::NameUnresolved { .. }))
            .collect(),
        table: new,
    }
}

/// Returns the space that the table of a configuration would take, without compiling it.
#[must_use]
pub fn table_space(config: &Config, facts: &Discovered) -> TableSpace {
    let mut space = group_space(config, facts, config.groups.positioned());
    space.bytes += config
        .shards
        .iter()
        .map(|rule| rule.table_bytes())
        .sum::<u64>();
    space
}

/// Returns the memory for the groups and hash tables that a change builds while the previous ones
/// are in use.
#[must_use]
pub fn rebuilt_bytes(before: &Config, after: &Config, facts: &Discovered) -> u64 {
    // A hash table is built from a list of the same size.
    if before.hash_seed != after.hash_seed {
        return 2 * table_space(after, facts).bytes;
    }
    let replaced = before.groups.objects_not_in(&after.groups);
    let previous: BTreeMap<_, _> = replaced.map(|group| (&group.name, group)).collect();
    let rules = after.shards.objects_not_in(&before.shards);
    let mut hashed: u64 = rules.map(|rule| rule.table_bytes()).sum();
    let mut backends = 0;
    let (alike, rehashed): (Vec<_>, Vec<_>) = after
        .groups
        .differences(&before.groups)
        .filter_map(|position| Some((position, after.groups.get(position)?)))
        .partition(|(_, new)| {
            previous
                .get(&new.name)
                .is_some_and(|old| hash_alike(old, new))
        });
    if !alike.is_empty() {
        backends += group_space(after, facts, alike).backends;
    }
    if !rehashed.is_empty() {
        let space = group_space(after, facts, rehashed);
        backends += space.backends;
        hashed += space.bytes;
    }
    // A route can give a subset to a group that is unchanged.
    2 * after.table_growth_since(before).max(hashed) + REBUILT_BACKEND_BYTES * backends as u64
}

/// Reports whether two versions of a group share their hash tables.
fn hash_alike(old: &GroupConfig, new: &GroupConfig) -> bool {
    let mut pairs = old.backends.iter().zip(new.backends.iter());
    old.policy == new.policy
        && old.sticky == new.sticky
        && old.backends_file == new.backends_file
        && old.backends.len() == new.backends.len()
        && pairs.all(|(old, new)| {
            (&old.id, &old.address, old.weight, old.tier, &old.labels)
                == (&new.id, &new.address, new.weight, new.tier, &new.labels)
        })
}

/// Returns the space that the groups at these positions take.
fn group_space<'c>(
    config: &Config,
    facts: &Discovered,
    groups: impl IntoIterator<Item = (usize, &'c Arc<GroupConfig>)>,
) -> TableSpace {
    let mut capacity = Capacity::from_config(config);
    let all = capacity.left();
    let mut listed = 0;
    for (position, group) in groups {
        let file = group.backends_file.as_ref();
        let members = file.and_then(|path| facts.members.get(path));
        let mut backends = Vec::new();
        let mut tiers = BTreeSet::new();
        for backend in group
            .backends
            .iter()
            .chain(members.into_iter().flat_map(|all| all.iter()))
        {
            let mut add = |weight: u16, priority: u16, count: usize| {
                let count = count.min(BACKENDS_MAX - backends.len());
                backends.extend(std::iter::repeat_n((weight, &backend.labels[..]), count));
                tiers.insert((backend.tier, priority));
            };
            match &backend.address {
                BackendAddress::Host(HostAddress::Name { host, port }) => {
                    add(
                        backend.weight,
                        0,
                        facts.resolved.addresses(host, *port).len(),
                    );
                }
                BackendAddress::Host(HostAddress::Socket(_)) => add(backend.weight, 0, 1),
                BackendAddress::Service(name) => {
                    for target in facts.resolved.service(name) {
                        add(
                            target.weight.max(1),
                            target.priority,
                            target.addresses.len(),
                        );
                    }
                }
            }
        }
        listed += backends.len();
        if listed > ALL_BACKENDS_MAX {
            break;
        }
        // The planner leaves out what does not fit, too.
        let _ = capacity.take(GroupRef(position), &backends, tiers.len().saturating_sub(1));
    }
    let left = capacity.left();
    TableSpace {
        backends: listed.max(all.backends - left.backends),
        bytes: all.bytes - left.bytes,
    }
}

fn planned(config: &Config, facts: &Discovered) -> Plan {
    let merged = config.with_members(&facts.members);
    let mut registry = Registry::new(1);
    registry.client_limits = Arc::new(ClientLimits::without_clients());
    let planned = plan(&merged, &facts.resolved, Epoch(1), &mut registry);
    planned.table.apply_configured_states();
    planned
}

/// Returns the names, services and files of the configuration that have no results yet.
fn unknown(config: &Config, facts: &Discovered) -> Vec<String> {
    let Discovered { members, resolved } = facts;
    let merged = config.with_members(members);
    let names = merged
        .backend_names()
        .filter(|(host, port)| !resolved.knows(host, *port));
    let services = merged
        .service_names()
        .filter(|name| !resolved.knows_service(name));
    let files = config
        .backends_files()
        .into_iter()
        .filter(|path| !members.contains_key(path));
    let mut networks = config.network_files();
    networks.retain(|file| !resolved.networks.contains_key(file));
    names
        .map(|(host, port)| format!("{host}:{port}"))
        .chain(services.map(|name| format!("SRV {name}")))
        .chain(networks.iter().map(ToString::to_string))
        .chain(files.map(|path| format!("file {}", path.display())))
        .collect()
}

/// Returns the listeners at addresses that the `other` table lacks. A new name opens no socket.
fn listeners_only_in(table: &Table, other: &Table) -> Vec<String> {
    let socket =
        |listener: &Arc<Listener>| (listener.address.clone(), listener.config.protocol.is_udp());
    let sockets: BTreeSet<_> = other.listeners.iter().flatten().map(socket).collect();
    let listeners = table.listeners.iter().flatten();
    let mut found: Vec<String> = listeners
        .filter(|listener| !sockets.contains(&socket(listener)))
        .map(|listener| format!("{} {}", listener.config.name, listener.address))
        .collect();
    found.sort_unstable();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_table_is_new_whenever_its_members_differ() {
        let config = |keys: &str| {
            let text = format!(
                "hash_seed = 1\n[[site]]\ngroup = 'app'\n[[group]]\nname = 'app'\n\
                 policy = 'maglev'\n[[group.backend]]\naddress = '10.0.0.1:80'\n\
                 [[group.backend]]\naddress = '10.0.0.2:80'\n{keys}"
            );
            weir_config::load(&text, "weir.toml").unwrap()
        };
        let before = config("weight = 3");
        let facts = Discovered::default();
        let bytes = |keys| rebuilt_bytes(&before, &config(keys), &facts);
        assert!(bytes("weight = 2") > 2 * table_space(&before, &facts).bytes);
        assert_eq!(
            bytes("weight = 3\nrequests_max = 1"),
            2 * REBUILT_BACKEND_BYTES
        );
    }
}
