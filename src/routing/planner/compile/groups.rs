//! Compiles groups with their subsets.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use imbl::OrdSet;
use weir_balance::admission::client_limits::ClientLimits;
use weir_balance::backends::breaker::CircuitBreaker;
use weir_balance::backends::connection_settings::ConnectionSettings;
use weir_balance::backends::limit::QueueLimit;
use weir_balance::backends::queue::WaitQueue;
use weir_balance::backends::queue::claim::Fairness;
use weir_balance::backends::retry_budget::RetryAllowance;
use weir_balance::backends::sticky::SessionGroups;
use weir_balance::route::shard::key::KeySource;
use weir_balance::rules::MessageRules;
use weir_balance::table::{
    AttemptRules, Backend, BackendChecks, BackendWithdrawal, FixedLimits, Group, GroupCapacity,
    GroupJudgement, GroupParts, GroupPlacement, GroupTransport, Tier,
};
use weir_base::id::GroupSlot;
use weir_config::{
    BACKENDS_MAX, BackendAddress, BackendConfig, Capacity, Config, GroupConfig, GroupRef,
    HostAddress, ObjectList, OwnInterfaces, Switch, TableSpace, is_trial_name, original_name,
};
use weir_hashing::hash_key;

use super::backends::{self, PlannedBackend};
use super::reuse::{CompiledList, Outdated};
use super::subsets::{self, GroupSubsets};
use super::tls::TlsOfGroup;
use super::{MovedGroups, PlanContext, PlanWarning, Resolved, affinity, policies, routes};
use crate::renames;

/// Number of backends after which long work pauses.
const PAUSE_EVERY: usize = 64;

/// An address of a group, with the backend of the configuration that it was found for.
type AddressedBackend<'g> = (&'g BackendConfig, PlannedBackend);

pub(super) type OutdatedGroups = Outdated<GroupConfig, CompiledGroup>;

/// The groups of the last table.
#[derive(Clone, Default)]
pub(super) struct CompiledGroups {
    list: CompiledList<GroupConfig, CompiledGroup>,
    pub(super) hash_seed: u64,
    own: OwnInterfaces,
    resolved: Resolved,
    /// The names of the groups in which states were set since the last table.
    pub(super) restated: OrdSet<Arc<str>>,
    /// The groups of the table: those of the configuration, then all subsets.
    pub(super) table: ObjectList<Group>,
    /// The position in `table` at which the subsets begin.
    end: usize,
    /// The space that they take.
    space: TableSpace,
    /// The positions of the groups that add something to `all`.
    special: OrdSet<usize>,
    pub(super) all: Arc<AllGroups>,
    /// True if, in the last plan, a position began or ceased to have a group that replaces paths,
    /// and had a group before and after.
    pub(super) has_other_replacements: bool,
}

/// The warnings and special cases among all groups.
#[derive(Default)]
pub(super) struct AllGroups {
    pub(super) warnings: Vec<PlanWarning>,
    /// True if the backends of some group get another path than clients have sent.
    pub(super) replace_paths: bool,
    /// The headers in which groups get the certificates of clients.
    pub(super) certificate_headers: Vec<(GroupRef, Arc<str>)>,
    /// One group for each way of marking session ids.
    pub(super) session_groups: SessionGroups,
    /// True if some group has `rebalance_connections`.
    pub(super) rebalance: bool,
    /// True if backends are left out because the table has no room for them.
    are_cut: bool,
}

/// A group in the table.
#[derive(Clone)]
pub(super) struct CompiledGroup {
    whole: Arc<Group>,
    /// In the order of their labels.
    subsets: Arc<[Arc<Group>]>,
    warnings: Arc<[PlanWarning]>,
    /// True if backends of the group get another path than clients have sent.
    replaces_path: bool,
    space: TableSpace,
    /// True if backends are left out because the table has no room for them.
    is_cut: bool,
}

/// The members that the backends of a group resolve to.
struct GroupMembers<'c> {
    at: GroupRef,
    group: &'c GroupConfig,
    backends: Vec<AddressedBackend<'c>>,
    warnings: Vec<PlanWarning>,
    space: TableSpace,
    is_cut: bool,
}

impl CompiledGroups {
    /// Takes over the groups of the next configuration; returns those that differ.
    pub(super) fn follow(&mut self, config: &Config) -> OutdatedGroups {
        self.list.follow(&config.groups, |group| &group.name)
    }

    /// Compiles the outdated groups, and those for which something else has changed. Shard rules
    /// take `rule_bytes` of the space for hash tables.
    pub(super) fn compile(
        &mut self,
        mut outdated: OutdatedGroups,
        has_moved: MovedGroups,
        subsets: &GroupSubsets,
        rule_bytes: u64,
        context: &mut PlanContext<'_>,
    ) {
        self.outdate(&mut outdated, has_moved, subsets, context);
        let on_trial = renames_on_trial(&outdated, context.config);
        if !on_trial.is_empty() {
            self.list.outdate(&mut outdated, |_, group, _| {
                on_trial.iter().any(|[old, _]| group.name == **old)
            });
        }
        self.has_other_replacements = false;
        if outdated.is_empty() && outdated.rearranged.is_empty() && !has_moved.subsets {
            return;
        }
        let mut members = self.members_with_room(&outdated, subsets, rule_bytes, context);
        if members.iter().any(|group| group.is_cut) && members.len() < context.config.groups.len() {
            // The space must be divided again among all groups.
            self.list.outdate(&mut outdated, |_, _, _| true);
            members = self.members_with_room(&outdated, subsets, rule_bytes, context);
        }
        self.space = self.space_beside(&outdated);
        for previous in outdated.previous() {
            context.registry.retire_group(&previous.compiled.whole);
            for subset in previous.compiled.subsets.iter() {
                context.registry.retire_group(subset);
            }
        }
        follow_renames(&outdated, context);
        for [old, new] in on_trial {
            context.registry.add_previous_name(new, old);
            context.registry.add_previous_name(old, new);
        }
        for group in members {
            let position = group.at.0;
            let compiled = plan_group(group, subsets, context);
            self.space.backends += compiled.space.backends;
            self.space.bytes += compiled.space.bytes;
            self.list.set(position, compiled);
        }
        let changed = outdated.changed.into_keys().chain(outdated.rearranged);
        let changed: Vec<usize> = changed.collect();
        self.update_table(&changed, has_moved, subsets, context.config.groups.end());
        self.update_all(&changed);
    }

    /// Returns the space of all groups except the outdated ones.
    fn space_beside(&self, outdated: &OutdatedGroups) -> TableSpace {
        let mut space = self.space;
        for previous in outdated.previous() {
            space.backends -= previous.compiled.space.backends;
            space.bytes -= previous.compiled.space.bytes;
        }
        space
    }

    /// Adds the groups that are the same in the configuration, but not in the table.
    fn outdate(
        &mut self,
        outdated: &mut OutdatedGroups,
        has_moved: MovedGroups,
        subsets: &GroupSubsets,
        context: &PlanContext<'_>,
    ) {
        let PlanContext {
            config,
            resolved,
            own,
            ..
        } = context;
        let files = &resolved.tls.files;
        let previous_files = &self.resolved.tls.files;
        let are_all_outdated = self.hash_seed != config.hash_seed
            || self.own != **own
            || !Arc::ptr_eq(files, previous_files)
                && (files.identities != previous_files.identities
                    || files.ca_bundles != previous_files.ca_bundles)
            || self.all.are_cut;
        let have_names_changed = !self.resolved.has_same_names(resolved);
        if are_all_outdated || have_names_changed || has_moved.whole || has_moved.subsets {
            let previous = &self.resolved;
            self.list.outdate(outdated, |at, group, compiled| {
                let required = compiled.subsets.iter().map(|subset| subset.required());
                are_all_outdated
                    || !subsets.subset_labels(GroupRef(at)).eq(required)
                    || have_names_changed
                        && !group
                            .backends
                            .iter()
                            .all(|backend| previous.agrees_on(backend, resolved))
            });
        }
        let restated = std::mem::take(&mut self.restated);
        if !restated.is_empty() {
            // A backend that was made ready may be taken out again, and the old table must not
            // share its `LeavingMark` then.
            self.list.outdate(outdated, |_, group, _| {
                restated.contains(original_name(&group.name))
            });
        }
        self.hash_seed = config.hash_seed;
        self.own = OwnInterfaces::clone(own);
        self.resolved = Resolved::clone(resolved);
    }

    /// Returns the outdated groups in their order, each with the backends for which the table has
    /// room. Groups with few discovered backends get room first, so that a large group does not
    /// keep out the backends of others.
    fn members_with_room<'c>(
        &self,
        outdated: &OutdatedGroups,
        subsets: &GroupSubsets,
        rule_bytes: u64,
        context: &mut PlanContext<'c>,
    ) -> Vec<GroupMembers<'c>> {
        let mut groups: Vec<_> = outdated
            .changed
            .keys()
            .map(|at| GroupMembers::find(GroupRef(*at), context))
            .collect();
        let mut taken = self.space_beside(outdated);
        taken.bytes += rule_bytes;
        let of_groups = groups.iter().flat_map(|group| {
            let labels = subsets.subset_labels(group.at);
            labels.map(|labels| (group.at, &**labels))
        });
        let mut capacity = Capacity::beside(context.config, of_groups.collect::<Vec<_>>(), taken);
        let mut by_size: Vec<usize> = (0..groups.len()).collect();
        by_size.sort_by_cached_key(|at| groups[*at].count_discovered());
        for at in by_size {
            groups[at].fit(&mut capacity);
        }
        groups
    }

    /// Puts the groups at these positions into the table, in which subsets begin at `end`.
    fn update_table(
        &mut self,
        changed: &[usize],
        has_moved: MovedGroups,
        subsets: &GroupSubsets,
        end: usize,
    ) {
        if has_moved.subsets || end < self.end {
            self.table.truncate(end.min(self.end));
        }
        self.end = end;
        for position in changed.iter().copied() {
            let previous = self.table.vacate(position);
            if let Some(group) = self.list.get(position) {
                self.has_other_replacements |= previous.is_some_and(|previous| {
                    previous.config().request.replace_path.is_some() != group.replaces_path
                });
                self.table.put(position, Arc::clone(&group.whole));
            }
        }
        let with_subsets: Vec<GroupRef> = if has_moved.subsets {
            subsets.groups().collect()
        } else {
            changed.iter().copied().map(GroupRef).collect()
        };
        for at in with_subsets {
            let group = self.list.get(at.0);
            for subset in group.iter().flat_map(|group| group.subsets.iter()) {
                let index = subsets.group_index(at, subset.required());
                self.table.put(index.index(), Arc::clone(subset));
            }
        }
    }

    /// Rebuilds the list of special groups if one of these positions has or had one.
    fn update_all(&mut self, changed: &[usize]) {
        let mut is_outdated = false;
        for position in changed {
            is_outdated |= self.special.remove(position).is_some();
            if self
                .list
                .get(*position)
                .is_some_and(|group| !group.is_plain())
            {
                self.special.insert(*position);
                is_outdated = true;
            }
        }
        if !is_outdated {
            return;
        }
        let mut all = AllGroups::default();
        let mut with_marks = Vec::new();
        let special = self.special.iter();
        for (at, group) in special.filter_map(|at| Some((*at, self.list.get(*at)?))) {
            all.warnings.extend(group.warnings.iter().cloned());
            all.replace_paths |= group.replaces_path;
            let names = group.whole.config().request.certificate_headers();
            all.certificate_headers
                .extend(names.map(|name| (GroupRef(at), Arc::clone(name))));
            if group.whole.session_marks().is_some() {
                with_marks.push(&group.whole);
            }
            all.rebalance |= group.whole.rebalances();
            all.are_cut |= group.is_cut;
        }
        // Positions depend on the changes that a node has seen, but all nodes must choose alike.
        with_marks.sort_unstable_by_key(|group| group.name());
        for group in with_marks {
            all.session_groups.insert(group);
        }
        self.all = Arc::new(all);
    }
}

impl CompiledGroup {
    /// Reports whether the group adds nothing to [`AllGroups`].
    fn is_plain(&self) -> bool {
        self.warnings.is_empty()
            && !self.replaces_path
            && !self.is_cut
            && !self.whole.rebalances()
            && self.whole.session_marks().is_none()
            && self
                .whole
                .config()
                .request
                .certificate_headers()
                .next()
                .is_none()
    }
}

impl<'c> GroupMembers<'c> {
    /// Finds what the backends of a group resolve to.
    fn find(at: GroupRef, context: &mut PlanContext<'c>) -> GroupMembers<'c> {
        let group = context.config.group(at);
        let mut warnings = Vec::new();
        let mut members = Vec::with_capacity(group.backends.len());
        let mut found = Vec::new();
        for (position, backend) in group.backends.iter().enumerate() {
            if position.is_multiple_of(PAUSE_EVERY) {
                (context.pause)();
            }
            if members.len() > 2 * BACKENDS_MAX {
                // The table has no room for those that were found already.
                break;
            }
            backends::find(backend, group, context.resolved, &mut found, &mut warnings);
            // A name can have thousands of addresses: one warning is enough.
            let mut is_reported = false;
            for found in found.drain(..) {
                match backends::rejected(backend, group, position, &found.address, context.own) {
                    None => members.push((backend, found)),
                    Some(rejected) if !std::mem::replace(&mut is_reported, true) => {
                        warnings.push(PlanWarning::BackendRejected(rejected));
                    }
                    Some(_) => {}
                }
            }
        }
        GroupMembers {
            at,
            group,
            backends: members,
            warnings,
            space: TableSpace::default(),
            is_cut: false,
        }
    }

    /// Returns the number of backends that are not in the configuration itself.
    fn count_discovered(&self) -> usize {
        let positions = 0..self.group.backends.len();
        let configured = positions
            .filter(|at| !self.group.backends.is_from_file(*at))
            .count();
        self.backends.len().saturating_sub(configured)
    }

    /// Removes the backends for which the table has no room.
    fn fit(&mut self, capacity: &mut Capacity<'_>) {
        let wanted: Vec<_> = self
            .backends
            .iter()
            .map(|(backend, member)| (member.weight, &backend.labels[..]))
            .collect();
        let backup_tiers: BTreeSet<Tier> = self
            .backends
            .iter()
            .map(|(backend, member)| Tier::new(backend.tier, member.rank))
            .filter(|tier| tier.is_backup())
            .collect();
        let before = capacity.left();
        if let Err((count, shortage)) = capacity.take(self.at, &wanted, backup_tiers.len()) {
            self.warnings.push(PlanWarning::NoRoom {
                group: Arc::clone(&self.group.name),
                left_out: self.backends.len() - count,
                shortage,
            });
            self.backends.truncate(count);
            self.is_cut = true;
        }
        let left = capacity.left();
        self.space = TableSpace {
            backends: before.backends - left.backends,
            bytes: before.bytes - left.bytes,
        };
    }
}

/// Gives the slots of each renamed group to its new name.
fn follow_renames(outdated: &OutdatedGroups, context: &mut PlanContext<'_>) {
    let mut removed: Vec<_> = outdated.removed.iter().collect();
    removed.retain(|previous| !is_trial_name(&previous.config.name));
    // Groups that share all backends are paired in the order in which they were added.
    removed.sort_by_key(|previous| previous.compiled.whole.slot());
    let configs: Vec<_> = removed.iter().map(|previous| &previous.config).collect();
    let mut added = outdated.added(&context.config.groups);
    added.retain(|group| !is_trial_name(&group.name));
    let pairs = renames::find(&configs, &added, |group| backend_addresses(group));
    for (old, new) in pairs {
        let compiled = &removed[old].compiled;
        for group in compiled.subsets.iter().chain([&compiled.whole]) {
            context.registry.rename_group(group, &added[new].name);
        }
    }
}

/// Returns the current and the new name of each sticky group that a trial begins to rename. Both
/// groups exist until it ends, and either may remain, so each accepts the cookies of the other.
fn renames_on_trial<'c>(outdated: &OutdatedGroups, config: &'c Config) -> Vec<[&'c Arc<str>; 2]> {
    let Some(trial) = config.trial.as_ref() else {
        return Vec::new();
    };
    let sticky = |positions: &[GroupRef]| -> Vec<&'c GroupConfig> {
        let groups = positions.iter().map(|at| &*config.groups[at.0]);
        groups.filter(|group| group.sticky.is_some()).collect()
    };
    let removed = sticky(&trial.removed_groups);
    let added = sticky(&trial.added_groups);
    let compiled_first = outdated.added(&config.groups);
    renames::find(&removed, &added, |group| backend_addresses(group))
        .into_iter()
        .map(|(old, new)| [&removed[old].name, &added[new].name])
        .filter(|[_, new]| compiled_first.iter().any(|group| group.name == **new))
        .collect()
}

pub(crate) fn backend_addresses(group: &GroupConfig) -> Vec<&BackendAddress> {
    let backends = group.backends.iter();
    backends.map(|backend| &backend.address).collect()
}

fn plan_group(
    members: GroupMembers<'_>,
    subsets: &GroupSubsets,
    context: &mut PlanContext<'_>,
) -> CompiledGroup {
    let group = members.group;
    let mut warnings = members.warnings;
    let hash_seed = context.config.hash_seed;
    let required: Arc<[Arc<str>]> = Arc::default();
    let (slot, state) = context.registry.claim_group(&group.name, &required);
    let backends = compile_backends(group, slot, &state.waiting, members.backends, context);
    let registry = &mut *context.registry;
    let policy = policies::compile(group, &backends, registry);
    if policy.has_scaled_weights() {
        warnings.push(PlanWarning::WeightsScaled {
            group: Arc::clone(&group.name),
        });
    }
    let prefixes = policies::compile_prefixes(group, &backends, &state, registry);
    if prefixes.is_some() && context.config.kubernetes.is_some() && !registry.is_in_cluster {
        warnings.push(PlanWarning::PrefixesUnshared {
            group: Arc::clone(&group.name),
        });
    }
    let whole = GroupParts {
        slot,
        config: Arc::clone(&context.config.groups[members.at.0]),
        name: Arc::clone(&group.name),
        required,
        policy,
        placement: GroupPlacement {
            key_seed: hash_key(hash_seed, format!("group/{}", group.hash_name).as_bytes()),
            hash_on: group.hash_on.as_ref().map(routes::compile_key_source),
            prefixes,
            sticky: affinity::sticky(group, &[], &backends, context.resolved, registry),
        },
        capacity: GroupCapacity {
            queue: QueueLimit {
                limits: group.queue.clone(),
                fairness: compile_fairness(group, &backends, &registry.client_limits),
                waiting: state.waiting,
            },
            breaker: CircuitBreaker {
                queues_above: group.fixed_requests_max(),
                limits: group.breaker.clone(),
                gate: state.gate,
                overflows: state.overflows,
            },
            auto_limit: state.auto_limit,
        },
        judgement: GroupJudgement {
            norm: state.norm,
            history: state.history,
            outlier: policies::compile_outlier(group),
        },
        transport: GroupTransport {
            connection: registry.share_connection_settings(ConnectionSettings::for_group(group)),
            http2: group.http2_limits(),
            proxy_protocol: group.proxy_protocol,
            rules: MessageRules::new(&group.request, &group.response),
            idle_connections_max: group.idle_connections_max,
            reuse: group.reuse,
            on_down: group.on_down,
            legacy_responses: group.legacy_responses,
            head_bytes_max: group.limits.head_bytes.size(),
        },
        attempts: AttemptRules {
            timeouts: *group.timeouts,
            retries_max: group.retries,
            retry: Arc::clone(&group.retry),
            retry_allowance: RetryAllowance::for_worker(&group.retry, registry.workers()),
            hedge: group.hedge,
        },
        backends,
        load: state.load,
        standing: state.standing,
    };
    let labels = subsets.subset_labels(members.at);
    let (whole, subsets) = subsets::with_subsets(group, whole, labels, context.resolved, registry);
    CompiledGroup {
        whole,
        subsets,
        warnings: warnings.into(),
        replaces_path: group.request.replace_path.is_some(),
        space: members.space,
        is_cut: members.is_cut,
    }
}

fn compile_fairness(group: &GroupConfig, backends: &[Backend], clients: &ClientLimits) -> Fairness {
    let source = match &group.queue.fair_by {
        None => Some(KeySource::ClientAddress),
        Some(Switch::On(key)) => Some(routes::compile_key_source(key)),
        Some(Switch::Off) => None,
    };
    // A breaker rejects the requests beyond its `requests_max`, so that one fills no queue.
    let breaker = group.breaker.as_ref();
    let is_limited = group.fixed_requests_max().is_some()
        || breaker.is_some_and(|breaker| breaker.connections_max.is_some())
        || backends.iter().any(|backend| {
            backend.limits.requests_max.is_some() || backend.limits.connections_max.is_some()
        });
    Fairness::new(&group.name, source, is_limited, clients)
}

fn compile_backends(
    group: &GroupConfig,
    group_slot: GroupSlot,
    queue: &WaitQueue,
    members: Vec<AddressedBackend<'_>>,
    context: &mut PlanContext<'_>,
) -> Vec<Backend> {
    let shared = &context.resolved.tls;
    let hash_seed = context.config.hash_seed;
    let tls = TlsOfGroup::for_traffic(group, shared);
    let check_tls = TlsOfGroup::for_checks(group, shared);
    let mut backends = Vec::with_capacity(members.len());
    let mut seen = HashSet::with_capacity(members.len());
    for (position, (backend, member)) in members.into_iter().enumerate() {
        if position.is_multiple_of(PAUSE_EVERY) {
            (context.pause)();
        }
        let address = member.address.clone();
        let (slot, kept) = context
            .registry
            .claim_backend(group_slot, &member.id, address, queue);
        // Records of two services may have the same target.
        if !seen.insert(slot) {
            continue;
        }
        backends.push(Backend {
            slot,
            identity: hash_identity(group, backend, &member, hash_seed),
            id: member.id,
            weight: member.weight,
            tier: Tier::new(backend.tier, member.rank),
            withdrawal: BackendWithdrawal::new(backend.state, backend.drain()),
            labels: backend.labels.clone(),
            tls: tls.as_ref().map(|tls| tls.with(backend, &member.address)),
            checks: BackendChecks {
                tls: check_tls
                    .as_ref()
                    .map(|tls| tls.with(backend, &member.address)),
                agent_port: backend.agent_port,
            },
            address: member.address,
            limits: FixedLimits {
                connections_max: backend.connections_max,
                requests_max: backend.requests_max,
                gate: kept.gate,
            },
            stats: kept.stats,
            load: kept.load,
            shared_by: Box::default(),
            standing: kept.standing,
        });
    }
    backends
}

/// Returns the hash identity of a backend: its id, which it keeps when its address changes. The
/// addresses of a DNS name share an id, so their address is included. For a name with one
/// address that is a choice, because changing it would move keys.
fn hash_identity(
    group: &GroupConfig,
    backend: &BackendConfig,
    member: &PlannedBackend,
    hash_seed: u64,
) -> u64 {
    let PlannedBackend { id, address, .. } = member;
    let is_literal = matches!(
        backend.address,
        BackendAddress::Host(HostAddress::Socket(_))
    );
    if is_literal || group.hash_by_id && member.is_only_address {
        hash_key(hash_seed, id.as_bytes())
    } else {
        hash_key(hash_seed, format!("{id}/{address}").as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use weir_base::epoch::Epoch;

    use crate::compile::plan;
    use crate::discovered::{Resolved, SrvTarget};
    use crate::registry::Registry;

    #[test]
    fn table_moves_connections_while_a_group_rebalances() {
        let mut registry = Registry::new(1);
        let keys = ["", "rebalance_connections = '1m'", "retries = 1"];
        for (epoch, key) in (1..).map(Epoch).zip(keys) {
            let text = format!(
                "[[site]]\ngroup = 'app'\n[[group]]\nname = 'app'\nbackends = '10.0.0.1:80'\n{key}"
            );
            let config = weir_config::load(&text, "weir.toml").unwrap();
            let table = plan(&config, &Resolved::default(), epoch, &mut registry).table;
            assert_eq!(table.moves_connections, epoch == Epoch(2));
        }
    }

    #[test]
    fn each_srv_priority_takes_space_for_its_hash_table() {
        let text = "[[site]]\ngroup = 'app'\n[[group]]\nname = 'app'\npolicy = 'maglev'\n\
                    backend = [{ srv = '_http._tcp.test' }]";
        let config = weir_config::load(text, "weir.toml").unwrap();
        let bytes = |priorities: u16| {
            let targets = (1..=3).map(|port| SrvTarget {
                host: "b.test".into(),
                port,
                priority: port % priorities,
                weight: 1,
                addresses: vec![([10, 0, 0, 1], port).into()],
            });
            let mut resolved = Resolved::default();
            resolved.insert_service("_http._tcp.test", targets.collect());
            let mut registry = Registry::new(1);
            drop(plan(&config, &resolved, Epoch(1), &mut registry));
            registry.compiled.groups.space.bytes
        };
        assert_eq!(bytes(3) / bytes(1), 3);
    }
}
