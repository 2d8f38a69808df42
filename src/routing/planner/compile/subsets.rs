//! Label subsets of groups: the backends that a rule with required labels can use.
//!
//! A subset is a group of the table like any other, with a policy over its own members: requests
//! use the index of the subset and need not compare labels, and a consistent hash contains only the
//! eligible backends, so that no keys move when another backend changes. Its members share the
//! slots, loads and limit counters of the whole group, so that limits hold however a backend is
//! reached, and requests in flight count in the whole group and in all of its subsets. The queue
//! has one limit for the whole group, but requests to each subset wait in a line of their own.
//! Rules that require the same labels share a subset.
//!
//! Rejected: skipping backends without the labels when picking. Keys and shares would then depend
//! on the number and order of ineligible backends.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;

use weir_balance::backends::load::BackendLoad;
use weir_balance::table::{Backend, Group, GroupJudgement, GroupParts, GroupPlacement};
use weir_base::id::GroupIndex;
use weir_config::{Config, GroupConfig, GroupRef, LabelIndex, RequiredLabels};

use super::routes::OutdatedShards;
use super::sites::OutdatedSites;
use super::{Resolved, affinity, policies};
use crate::registry::Registry;

type IndicesByLabels = BTreeMap<Arc<[Arc<str>]>, GroupIndex>;

/// The index of each subset in the table, where subsets come after all whole groups.
#[derive(Clone, Default)]
pub(super) struct GroupSubsets {
    required: RequiredLabels,
    indices: Arc<BTreeMap<GroupRef, IndicesByLabels>>,
}

impl GroupSubsets {
    /// Follows what the outdated rules and sites require of the backends of groups. Reports whether
    /// a subset is new, gone or has another index.
    pub(super) fn follow(
        &mut self,
        shards: &OutdatedShards,
        sites: &OutdatedSites,
        config: &Config,
    ) -> bool {
        let mut has_changed = !self.come_after(config.groups.end());
        for at in shards.changed.keys() {
            for (group, labels) in config.shards[*at].required_labels() {
                has_changed |= self.required.add(group, labels);
            }
        }
        for at in sites.changed.keys() {
            for (group, labels, _) in config.sites[*at].required_labels() {
                has_changed |= self.required.add(group, labels);
            }
        }
        for (group, labels) in shards
            .previous()
            .flat_map(|shard| shard.config.required_labels())
        {
            has_changed |= self.required.remove(group, labels);
        }
        for (group, labels, _) in sites
            .previous()
            .flat_map(|site| site.config.required_labels())
        {
            has_changed |= self.required.remove(group, labels);
        }
        if has_changed {
            let mut indices = BTreeMap::<GroupRef, IndicesByLabels>::new();
            for (position, (group, labels)) in (config.groups.end()..).zip(self.required.iter()) {
                let index = GroupIndex(u32::try_from(position).unwrap_or(u32::MAX));
                let for_group = indices.entry(*group).or_default();
                for_group.insert(Arc::clone(labels), index);
            }
            self.indices = Arc::new(indices);
        }
        has_changed
    }

    /// Returns the groups that have subsets.
    pub(super) fn groups(&self) -> impl Iterator<Item = GroupRef> {
        self.indices.keys().copied()
    }

    /// Reports whether the indices are right for a table whose whole groups end at this position.
    fn come_after(&self, groups: usize) -> bool {
        let mut indices = self.indices.values().flat_map(BTreeMap::values);
        indices.next().is_none_or(|first| first.index() == groups)
    }

    /// Returns the index of a group, or of its subset with these labels.
    pub(super) fn group_index(&self, group: GroupRef, required: &[Arc<str>]) -> GroupIndex {
        let subset = self
            .indices
            .get(&group)
            .and_then(|subsets| subsets.get(required));
        let whole = || GroupIndex(u32::try_from(group.0).unwrap_or(u32::MAX));
        subset.copied().unwrap_or_else(whole)
    }

    /// Returns the labels of each subset of a group, in order.
    pub(super) fn subset_labels(
        &self,
        group: GroupRef,
    ) -> impl Iterator<Item = &Arc<[Arc<str>]>> + Clone {
        self.indices
            .get(&group)
            .into_iter()
            .flat_map(BTreeMap::keys)
    }
}

/// Adds subsets with these labels to a group.
pub(super) fn with_subsets<'s>(
    config: &GroupConfig,
    mut whole: GroupParts,
    labels: impl Iterator<Item = &'s Arc<[Arc<str>]>> + Clone,
    resolved: &Resolved,
    registry: &mut Registry,
) -> (Arc<Group>, Arc<[Arc<Group>]>) {
    let backends = whole.backends.iter().map(|backend| &backend.labels[..]);
    let index = LabelIndex::new(labels.clone().map(|labels| &**labels), backends);
    let mut subsets: Vec<GroupParts> = labels
        .map(|labels| {
            compile_subset(
                config,
                labels,
                &index.satisfying(labels),
                resolved,
                registry,
                &whole,
            )
        })
        .collect();
    if !subsets.is_empty() {
        share_loads(&mut whole, &mut subsets);
    }
    let subsets = subsets.into_iter().map(Group::new).map(Arc::new).collect();
    (Arc::new(Group::new(whole)), subsets)
}

fn compile_subset(
    config: &GroupConfig,
    required: &Arc<[Arc<str>]>,
    members: &[usize],
    resolved: &Resolved,
    registry: &mut Registry,
    whole: &GroupParts,
) -> GroupParts {
    let prefixes = whole
        .placement
        .prefixes
        .as_ref()
        .map(|prefixes| Arc::new(prefixes.subset(members)));
    let members = members.iter().map(|position| &whole.backends[*position]);
    let backends: Vec<Backend> = members.cloned().collect();
    let (slot, state) = registry.claim_group(&whole.name, required);
    GroupParts {
        slot,
        config: Arc::clone(&whole.config),
        name: Arc::clone(&whole.name),
        required: Arc::clone(required),
        policy: policies::compile(config, &backends, registry),
        placement: GroupPlacement {
            key_seed: whole.placement.key_seed,
            hash_on: whole.placement.hash_on.clone(),
            prefixes,
            sticky: affinity::sticky(config, required, &backends, resolved, registry),
        },
        capacity: whole.capacity.clone(),
        judgement: GroupJudgement {
            norm: state.norm,
            history: whole.judgement.history.clone(),
            outlier: Arc::clone(&whole.judgement.outlier),
        },
        transport: whole.transport.clone(),
        attempts: whole.attempts.clone(),
        backends,
        load: state.load,
        // Ejections and panic mode apply to the whole group: a subset must not eject further
        // backends.
        standing: whole.standing.clone(),
    }
}

/// Gives each backend the loads of the other groups that contain it: the configured group and its
/// subsets. A backend's slot never belongs to two configured groups.
fn share_loads(whole: &mut GroupParts, subsets: &mut [GroupParts]) {
    let mut holders: BTreeMap<u32, Vec<(usize, BackendLoad)>> = BTreeMap::new();
    for (at, group) in iter::once(&*whole).chain(&*subsets).enumerate() {
        for backend in &group.backends {
            let holders = holders.entry(backend.slot.0).or_default();
            holders.push((at, group.load.clone()));
        }
    }
    for (at, group) in iter::once(whole).chain(subsets).enumerate() {
        for backend in &mut group.backends {
            let holders = holders.get(&backend.slot.0).into_iter().flatten();
            let others = holders.filter(|(holder, _)| *holder != at);
            backend.shared_by = others.map(|(_, load)| load.clone()).collect();
        }
    }
}
