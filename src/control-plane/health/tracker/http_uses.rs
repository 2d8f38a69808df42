//! Finds the groups that are not known to speak HTTP.
//!
//! A connection that ends without a word is harmless to an HTTP server. Other servers count it:
//! MySQL blocks a host after 100 in a row. So if a table has a tcp listener, default checks leave
//! all groups alone that no HTTP request can reach. That includes groups that nothing uses yet,
//! because a standby database must not have blocked weir by the time it is needed.
//!
//! The backends of a udp listener need not accept connections at all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weir_balance::route::matcher::Destination;
use weir_balance::route::shard::{ShardRule, ShardTarget};
use weir_balance::route::site::Site;
use weir_balance::table::{Protocol, Table};
use weir_base::id::{GroupIndex, GroupSlot, ShardIndex};
use weir_config::ObjectList;

static NO_SITES: ObjectList<Site> = ObjectList::new();

/// What is known of the protocol of a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpokenProtocol {
    Http,
    Udp,
    Unknown,
}

/// The number of routes on http listeners that refer to each group and shard rule. The counts
/// follow the sites that change, so that a change does not read all sites.
#[derive(Default)]
pub(crate) struct HttpUses {
    /// By [`GroupIndex`].
    groups: Vec<u32>,
    /// By [`ShardIndex`].
    shards: Vec<u32>,
    /// The targets of shard rules, which take long to collect from a large map.
    targets: BTreeMap<ShardIndex, (Arc<ShardRule>, BTreeSet<ShardTarget>)>,
    /// The groups that are not known to speak HTTP.
    others: BTreeMap<GroupSlot, SpokenProtocol>,
}

impl HttpUses {
    pub(crate) fn protocol(&self, group: GroupSlot) -> SpokenProtocol {
        *self.others.get(&group).unwrap_or(&SpokenProtocol::Http)
    }

    /// Moves on from the table `before`. Returns the groups whose `protocol` has changed.
    pub(crate) fn follow(&mut self, before: Option<&Table>, table: &Table) -> BTreeSet<GroupSlot> {
        let slots = before.map_or(0, |before| before.listeners.len());
        for slot in 0..slots.max(table.listeners.len()) {
            let previous = before.map_or(&NO_SITES, |before| http_sites(before, slot));
            let current = http_sites(table, slot);
            for site in current.objects_not_in(previous) {
                for target in site_targets(site) {
                    *self.count_mut(target) += 1;
                }
            }
            for site in previous.objects_not_in(current) {
                for target in site_targets(site) {
                    *self.count_mut(target) -= 1;
                }
            }
        }
        self.targets.retain(|index, (rule, _)| {
            let current = table.shards.get(index.index());
            current.is_some_and(|current| Arc::ptr_eq(current, rule))
        });
        let others = self.other_groups(table);
        let changed = others
            .keys()
            .chain(self.others.keys())
            .filter(|slot| others.get(*slot) != self.others.get(*slot))
            .copied()
            .collect();
        self.others = others;
        changed
    }

    /// Returns the groups that no HTTP request can reach; none if there is no tcp listener.
    fn other_groups(&mut self, table: &Table) -> BTreeMap<GroupSlot, SpokenProtocol> {
        let mut listeners = table.listeners.iter().flatten();
        if listeners.all(|listener| listener.config.protocol == Protocol::Http) {
            return BTreeMap::new();
        }
        let mut counts = self.groups.clone();
        counts.resize(table.groups.end(), 0);
        let shards = (0..).map(ShardIndex).zip(&self.shards);
        let used = shards.filter(|(_, count)| **count > 0);
        let used = used.map(|(index, _)| ShardTarget::Rule(index)).collect();
        for index in self.groups_behind(used, table) {
            counts[index.index()] += 1;
        }
        let listeners = table.listeners.iter().flatten();
        let used = listeners
            .filter(|listener| listener.config.protocol.is_udp())
            .filter_map(|listener| target(listener.fallback.relay_to?));
        let with_udp = self.groups_behind(used.collect(), table).into_iter();
        let with_udp: BTreeSet<&str> = with_udp.map(|index| table.group(index).name()).collect();
        // Subsets come last, and have the name of their group.
        let used_in_part: BTreeSet<&str> = (0..counts.len())
            .rev()
            .map_while(|at| Some((at, table.groups.get(at)?)))
            .take_while(|(_, group)| !group.required().is_empty())
            .filter(|(at, _)| counts[*at] > 0)
            .map(|(_, group)| group.name())
            .collect();
        (0..counts.len())
            .filter(|at| counts[*at] == 0)
            .filter_map(|at| table.groups.get(at))
            .filter(|group| group.required().is_empty() && !used_in_part.contains(group.name()))
            .map(|group| {
                if with_udp.contains(group.name()) {
                    (group.slot(), SpokenProtocol::Udp)
                } else {
                    (group.slot(), SpokenProtocol::Unknown)
                }
            })
            .collect()
    }

    fn groups_behind(&mut self, mut pending: Vec<ShardTarget>, table: &Table) -> Vec<GroupIndex> {
        let mut seen = BTreeSet::new();
        let mut groups = Vec::new();
        while let Some(target) = pending.pop() {
            match target {
                ShardTarget::Group(group) => groups.push(group),
                ShardTarget::Rule(index) if seen.insert(index) => {
                    let rule = &table.shards[index.index()];
                    let entry = self.targets.entry(index);
                    let (_, targets) = entry.or_insert_with(|| (Arc::clone(rule), rule.targets()));
                    pending.extend(targets.iter());
                }
                ShardTarget::Rule(_) => {}
            }
        }
        groups
    }

    fn count_mut(&mut self, target: ShardTarget) -> &mut u32 {
        let (counts, index) = match target {
            ShardTarget::Group(group) => (&mut self.groups, group.index()),
            ShardTarget::Rule(rule) => (&mut self.shards, rule.index()),
        };
        counts.resize(counts.len().max(index + 1), 0);
        &mut counts[index]
    }
}

fn http_sites(table: &Table, slot: usize) -> &ObjectList<Site> {
    match table.listeners.get(slot) {
        Some(Some(listener)) if listener.config.protocol == Protocol::Http => &listener.sites,
        _ => &NO_SITES,
    }
}

fn target(destination: Destination) -> Option<ShardTarget> {
    match destination {
        Destination::Group(group) => Some(ShardTarget::Group(group)),
        Destination::Shard(rule) => Some(ShardTarget::Rule(rule)),
        Destination::Local => None,
    }
}

fn site_targets(site: &Site) -> impl Iterator<Item = ShardTarget> {
    site.routes.iter().flat_map(|route| {
        let login = route.authentication.as_ref();
        let mirrors = route.mirrors.iter();
        mirrors
            .map(|mirror| mirror.group)
            .chain(login.and_then(|login| login.service_group()))
            .map(ShardTarget::Group)
            .chain(route.destination.and_then(target))
    })
}
