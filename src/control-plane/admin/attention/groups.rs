//! Problems of groups, their backends and shard rules.

use weir_balance::backends::availability::BreakerState;
use weir_balance::backends::judgement::Impairment;
use weir_balance::table::{Backend, Group};
use weir_control::tables::metadata::TableMetadata;
use weir_document::Family;
use weir_health::status::{BackendRole, HealthStatus};
use weir_planner::rebalance::LoadModel;
use weir_state::Severity::{Critical, Notice, Warning};
use weir_state::{self as state, AttentionKind as Kind, AttentionSubject, LimitPhase, Status};

use super::{AttentionList, quoted};
use crate::ApiContext;

/// Maximum number of backends that are named in one item.
const NAMED_MAX: usize = 2;

/// The backends of a group, by whether they get requests.
pub(super) struct GroupAvailability<'g> {
    pub(super) name: &'g str,
    pub(super) backends: usize,
    pub(super) in_rotation: usize,
    /// The id of each backend that is down or ejected, and the reason.
    pub(super) down: Vec<(&'g str, &'g str)>,
    pub(super) panics: bool,
}

pub(super) fn find(
    list: &mut AttentionList,
    sources: &ApiContext,
    view: &TableMetadata,
    status: &Status,
) {
    let health = sources.node.handle.health();
    let snapshot = sources.node.handle.snapshot();
    for group in view.table.whole_groups().filter(|group| !is_whole(group)) {
        let briefs = health.briefs([group]);
        let primaries: Vec<_> = group
            .backends()
            .iter()
            .filter(|backend| {
                briefs.get(&backend.slot).and_then(|brief| brief.role) == Some(BackendRole::Primary)
            })
            .collect();
        several_primaries(list, group.name(), &primaries);
        let has_traffic = group.backends().iter().any(Backend::is_in_rotation);
        let down = group.backends().iter().filter_map(|backend| {
            let brief = briefs.get(&backend.slot)?;
            if brief.role == Some(BackendRole::Replica) && has_traffic {
                return None;
            }
            let is_down = brief.status == Some(HealthStatus::Down);
            is_down.then_some((&*backend.id, &*brief.reason.text))
        });
        let mut down: Vec<_> = down.collect();
        // The table lacks backends whose names do not resolve.
        let mut configured = Vec::new();
        if group.backends().is_empty() {
            let family = Family::Backends(group.shared_name().clone());
            configured.extend(snapshot.document.members(&family));
        }
        let ids = configured.iter().filter_map(|path| path.name());
        down.extend(ids.map(|id| (&**id, "its name does not resolve")));
        let backends = group.backends().iter();
        let state = GroupAvailability {
            name: group.name(),
            backends: group.backends().len() + configured.len(),
            in_rotation: backends.filter(|backend| backend.is_in_rotation()).count(),
            down,
            panics: health.is_panicking(group.slot()),
        };
        availability(list, &state);
    }
    let entries = view.backends();
    for (slot, why) in health.impaired() {
        if let Ok(at) = entries.binary_search_by_key(&slot, |entry| entry.slot) {
            impaired(list, &entries[at].group, &entries[at].id, why);
        }
    }
    for (group, name) in health.stored_states_in_use() {
        let text = format!("discovered backend {group}/{name} is drained or in maintenance");
        let advice = format!(
            "weir ctl backend ready {} {}",
            quoted(&group),
            quoted(&name)
        );
        list.add(Notice, Kind::BackendWithdrawn, text)
            .about(AttentionSubject::Group(group))
            .advise(advice);
    }
    for group in &status.groups {
        limits(list, group);
    }
    for rejected in &status.backends_rejected {
        let name = format!("{}/{}", rejected.group, rejected.backend);
        let text = format!("backend {name} is left out: {}", rejected.problem);
        list.add(Warning, Kind::BackendRejected, text)
            .about(AttentionSubject::Group(rejected.group.clone()))
            .advise(format!("give it another address than {}", rejected.address));
    }
    for (reason, text) in health.heartbeats().rejections() {
        let (_, advice) = reason.explanation();
        list.add(Warning, Kind::HeartbeatsRejected, text)
            .advise(advice);
    }
    for (rule, text) in sources.node.monitor.shard_keys().attention() {
        list.add(Warning, Kind::ShardKey, text)
            .about(AttentionSubject::Shard(rule.to_string()))
            .advise(format!("weir ctl shard hot-keys {}", quoted(&rule)));
    }
    for problem in sources.node.handle.name_problems() {
        list.add(Warning, Kind::Dns, problem);
    }
    suspended_rebalancing(list, sources);
}

fn several_primaries(list: &mut AttentionList, group: &str, primaries: &[&Backend]) {
    let [first, second, ..] = primaries else {
        return;
    };
    let text = format!(
        "group {group} has {} primaries: both {} and {} pass its check",
        primaries.len(),
        first.address,
        second.address
    );
    list.add(Critical, Kind::SeveralPrimaries, text)
        .about(AttentionSubject::Group(group.to_owned()))
        .advise(format!("weir ctl backend list {}", quoted(group)));
}

/// Lists the rules with `rebalance = "auto"` whose keys must not be moved.
fn suspended_rebalancing(list: &mut AttentionList, sources: &ApiContext) {
    let snapshot = sources.node.handle.snapshot();
    for rule in &sources.table().shards {
        let name = &rule.name;
        if let Err(reason) = LoadModel::movable_hash(rule)
            && let Some(settings) = snapshot.document.value(&Family::Shards.member(name))
            && settings.get("rebalance").is_some_and(|mode| mode == "auto")
        {
            list.add(
                Warning,
                Kind::ShardKey,
                format!("shard rule {name}: {reason}"),
            )
            .about(AttentionSubject::Shard(name.to_string()))
            .advise("remove rebalance from the rule, or use another key".to_owned());
        }
    }
}

/// Reports whether a group has backends, and all of them get requests.
fn is_whole(group: &Group) -> bool {
    // With `fail_open` or in panic mode, a backend can be in rotation although it is down.
    !group.config().check.fail_open
        && !group.config().check.selects_primary
        && !group.standing().is_panicking()
        && !group.backends().is_empty()
        && group.backends().iter().all(Backend::is_in_rotation)
}

pub(super) fn availability(list: &mut AttentionList, group: &GroupAvailability<'_>) {
    let name = group.name;
    let down = group.down.len();
    let (severity, kind, state) = match (group.in_rotation, down) {
        (0, 0) if group.backends == 0 => (Warning, Kind::GroupDown, "it has no backends".into()),
        // An operator has drained or disabled all of them, perhaps because the group is not in use.
        (0, 0) => (Warning, Kind::GroupDown, "no backend is in service".into()),
        (0, _) => (Critical, Kind::GroupDown, "no backend is up".into()),
        (_, 0) => return,
        _ => {
            let severity = if group.panics { Critical } else { Warning };
            let state = format!("{down} of {} backends down", group.backends);
            (severity, Kind::BackendsDown, state)
        }
    };
    let mut text = format!("group {name}: {state}");
    for (index, (id, reason)) in group.down.iter().take(NAMED_MAX).enumerate() {
        let separator = if index == 0 { ':' } else { ',' };
        text += &format!("{separator} {id} ({reason})");
    }
    if down > NAMED_MAX {
        text += &format!(" and {} more", down - NAMED_MAX);
    }
    if group.panics {
        text += "; panic mode: ejected backends get traffic";
    } else if group.in_rotation > 0 && down == group.backends {
        text += "; they get traffic anyway (check.fail_open)";
    }
    list.add(severity, kind, text)
        .about(AttentionSubject::Group(name.to_owned()))
        .advise(format!("weir ctl backend list {}", quoted(name)))
        .rank((1000 * down / group.backends.max(1)) as u64);
}

fn impaired(list: &mut AttentionList, group: &str, id: &str, why: Impairment) {
    // An ejection is worse than some errors, and errors are worse than slowness.
    let rank = match why {
        Impairment::Ejected(..) => 2 << 32,
        Impairment::Errors(share) => (1 << 32) + (1000.0 * share) as u64,
        Impairment::Slow(pace) => u64::from(pace as u32),
    };
    let text = format!("backend {group}/{id} is {why}");
    list.add(Warning, Kind::BackendImpaired, text)
        .about(AttentionSubject::Backend(format!("{group}/{id}")))
        .advise(format!("weir ctl backend list {}", quoted(group)))
        .rank(rank);
}

/// Finds what keeps requests from the backends of a group: its breaker, its queue and its limit.
pub(super) fn limits(list: &mut AttentionList, group: &state::Group) {
    let name = &group.name;
    let subject = || AttentionSubject::Group(name.clone());
    let list_requests = || format!("weir ctl request list --group {}", quoted(name));
    // A breaker is open only for seconds. For the rest of an outage it is half-open.
    let breaker = match group.breaker.parse() {
        Ok(BreakerState::Open) => Some((Critical, "no requests", "open")),
        Ok(BreakerState::HalfOpen) => {
            Some((Warning, "few requests", "half-open until one is answered"))
        }
        _ => None,
    };
    if let Some((severity, share, state)) = breaker {
        let text = format!("group {name} gets {share}: its circuit breaker is {state}");
        list.add(severity, Kind::BreakerOpen, text)
            .about(subject())
            .advise(format!("weir ctl backend list {}", quoted(name)));
    }
    if let Some(overload) = &group.overload {
        let text = overload_text(group, overload);
        list.add(Warning, Kind::GroupOverloaded, text)
            .about(subject())
            .advise(list_requests())
            .rank(group.waiting.into());
    }
    if let Some(limit) = group.auto_limit.as_ref().filter(|limit| limit.floods > 0) {
        list.add(Notice, Kind::GroupLimited, floods_text(name, limit))
            .about(subject())
            .advise(list_requests());
    }
    if let Some(found) = &group.backlog {
        backlog(list, group, found);
    }
}

/// Reports late responses, and what the adaptive limit does about them. Only a queue that the limit
/// has proved makes a group overloaded, because backends that wait for a database look the same.
fn backlog(list: &mut AttentionList, group: &state::Group, backlog: &state::GroupBacklog) {
    let name = &group.name;
    let rise = format!(
        "response times rose from {} ms to {} ms",
        backlog.usual_micros / 1000,
        (backlog.usual_micros + backlog.delay_micros) / 1000
    );
    let set = |value| format!("weir ctl group set {} requests_max={value}", quoted(name));
    let turn_off = || format!("to turn the limit off: {}", set("none"));
    let behind = format!("group {name} is falling behind: {rise}");
    let (severity, kind, text, advice) = match backlog.phase {
        LimitPhase::Behind => (
            Warning,
            Kind::GroupBehind,
            format!("{behind}, and clients give up"),
            match (&group.auto_limit, backlog.requests_max) {
                (Some(_), _) => "the adaptive limit starts if the delay keeps growing".to_owned(),
                (None, Some(max)) => format!("its requests_max of {max} may be too high; lower it"),
                (None, None) => format!("to hold requests back in a fair queue: {}", set("auto")),
            },
        ),
        LimitPhase::Draining => (
            Warning,
            Kind::GroupBehind,
            format!(
                "{behind}; {} requests wait while the adaptive limit lets the backends catch up",
                group.waiting
            ),
            turn_off(),
        ),
        LimitPhase::Limiting => {
            let size = group.auto_limit.as_ref().and_then(|found| found.limit);
            let text = match (size, backlog.delay_micros) {
                (Some(size), 1..) => {
                    format!("group {name} has an adaptive limit of {size} requests, because {rise}")
                }
                _ => format!("group {name} has an adaptive limit from another node or process"),
            };
            (Notice, Kind::GroupLimited, text, turn_off())
        }
    };
    list.add(severity, kind, text)
        .about(AttentionSubject::Group(name.clone()))
        .advise(advice)
        .rank(group.waiting.into());
}

fn floods_text(group: &str, limit: &state::GroupAutoLimit) -> String {
    let text = match limit.floods {
        1 => format!("group {group} holds back a client or URL that may be a flood"),
        count => format!("group {group} holds back {count} clients or URLs that may be floods"),
    };
    match limit.flood_names.as_slice() {
        [] => text,
        [first, second, _, _, ..] => format!("{text}, such as {first} and {second}"),
        names => format!("{text}: {}", names.join(", ")),
    }
}

fn overload_text(group: &state::Group, overload: &state::GroupOverload) -> String {
    let mut text = format!("group {} is overloaded", group.name);
    if let Some(limit) = overload.limit {
        text += &format!(" (limit {limit})");
    }
    text += &format!(": {} waiting", group.waiting);
    if let Some(key) = &overload.key {
        // The two counts are read at different moments.
        let waiting = overload.key_waiting.min(group.waiting);
        text += &format!(", {waiting} of them from {key}");
        if let Some(client) = overload.client.as_ref().filter(|client| *client != key) {
            text += &format!(" at {client}");
        }
    }
    if let Some(url) = &overload.url {
        text += &format!(", {} for {url}", overload.url_waiting.min(group.waiting));
    }
    text + &format!("; {} first", overload.order)
}
