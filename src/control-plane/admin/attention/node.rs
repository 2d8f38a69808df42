//! Problems of the node itself, its certificates, its store, its cluster and its trial.

use std::time::Duration;

use strum::VariantArray;
use weir_cluster::PeerStatus;
use weir_control::certificates::expiry_warnings;
use weir_control::changes::DAMAGE_ADVICE;
use weir_state::Severity::{Critical, Notice, Warning};
use weir_state::{
    AttentionKind as Kind, AttentionSubject, LifecyclePhase, Member, Overload, Status, Store,
    StoreSight, Trial, TrialState, WorkerStatus,
};
use weir_telemetry::overload::{OverloadAction, Resource};
use weir_tls::TlsFiles;

use super::{AttentionList, quoted};
use crate::ApiContext;

/// The time for which a reverted trial stays in the list.
const REVERT_SHOWN_MS: u64 = 15 * 60 * 1000;

/// The time for which a panic stays in the list.
const PANIC_SHOWN: Duration = Duration::from_secs(24 * 3600);

pub(super) fn find(list: &mut AttentionList, sources: &ApiContext, status: &Status) {
    in_status(list, status);
    for worker in sources.recent.silent_workers() {
        let state = status.workers.get(worker);
        if state.is_some_and(|worker| worker.state == WorkerStatus::Running) {
            let text = format!("worker {worker} does not respond");
            list.add(Critical, Kind::WorkerSilent, text);
        }
    }
    for (worker, stats) in sources.node.workers.iter().enumerate() {
        if let Some(age) = stats.panics.last().map(|at| at.elapsed())
            && age < PANIC_SHOWN
        {
            let text = format!(
                "worker {worker} panicked {} min ago, and lost its connections",
                age.as_secs() / 60
            );
            list.add(Warning, Kind::WorkerDied, text)
                .advise("this is a defect in weir: please report it with the message in the log");
        }
    }
    if let Some(why) = sources.node.reloads.last_rejection() {
        let text = format!("the last reload of {} failed: {why}", status.node.config);
        list.add(Warning, Kind::ConfigIgnored, text)
            .advise("remove the cause, then run weir ctl reload");
    }
    if let Some(cluster) = &sources.node.cluster
        && cluster.roll.borrow().is_isolated()
    {
        let text = "this node has lost the store and most other nodes, so it misses changes";
        list.add(Critical, Kind::Node, text.to_owned())
            .advise("check its network; if the other nodes work, send its clients to them");
    }
    if let Some(progress) = sources.node.monitor.old_requests().carrying
        && (progress.waiting > 0 || !progress.staying.is_empty())
    {
        let text = format!("connections from before the upgrade: {progress}");
        list.add(Notice, Kind::Node, text)
            .advise("an old process runs until they end; [upgrade] drain_timeout limits that");
    }
    let snapshot = sources.node.handle.snapshot();
    let damage = &snapshot.document.damage;
    let severity = if damage.loses_settings() {
        Critical
    } else {
        Warning
    };
    for text in damage.descriptions() {
        list.add(
            severity,
            Kind::Store,
            format!("the store is damaged: {text}"),
        )
        .advise(DAMAGE_ADVICE);
    }
    for (file, state) in snapshot.facts.resolved.networks.iter() {
        if let Some(problem) = state.problem() {
            let severity = if state.content.is_some() {
                Warning
            } else {
                Critical
            };
            list.add(severity, Kind::NetworkFile, format!("{file}: {problem}"));
        }
    }
    let now = Duration::from_millis(status.at_ms);
    certificates(list, &snapshot.facts.resolved.tls.files, now);
}

/// Finds the problems that the other fields of the status show.
pub(super) fn in_status(list: &mut AttentionList, status: &Status) {
    let node = &status.node;
    for worker in status
        .workers
        .iter()
        .filter(|worker| worker.state == WorkerStatus::Died)
    {
        let text = format!("worker {} has died", worker.worker);
        list.add(Critical, Kind::WorkerDied, text);
    }
    if let Some(why) = &node.not_ready {
        let severity = if node.phase == LifecyclePhase::Serving {
            Critical
        } else {
            Notice
        };
        list.add(severity, Kind::NotReady, format!("not ready: {why}"));
    }
    if node.config_ignored {
        let file = &node.config;
        let text = format!("{file} has changed but is ignored, because [store] is in use");
        list.add(Warning, Kind::ConfigIgnored, text)
            .advise(format!("weir ctl apply {}", quoted(file)));
    }
    resources(list, &status.overload);
    if let Some(state) = &status.store {
        store(list, state);
    }
    for member in status.cluster.iter().filter(|member| !member.this) {
        other_node(list, member);
    }
    if let Some(state) = &status.trial {
        trial(list, state, status.at_ms);
    }
}

fn resources(list: &mut AttentionList, overload: &Overload) {
    let mut actions = OverloadAction::VARIANTS.iter().copied();
    let Some(action) = actions.rfind(|action| overload.actions.get(action.name()) == Some(&true))
    else {
        return;
    };
    let (severity, effect) = match action {
        OverloadAction::DisableKeepalive => (Warning, "closes connections after each response"),
        OverloadAction::CloseIdle => (Warning, "closes idle connections"),
        OverloadAction::Reject => (Critical, "rejects new connections"),
    };
    let pressure = |resource: Resource| *overload.pressure.get(resource.name()).unwrap_or(&0.0);
    let scarcest = Resource::VARIANTS
        .iter()
        .copied()
        .max_by(|a, b| pressure(*a).total_cmp(&pressure(*b)))
        .unwrap_or(Resource::Connections);
    let advice = match scarcest {
        Resource::Connections => "raise connections_max in [overload], or add a node",
        Resource::Descriptors => "raise LimitNOFILE= (systemd) or ulimit -n, and restart weir",
        Resource::Memory | Resource::Stall => "give weir more memory, or add a node",
    };
    let text = format!(
        "this node {effect}: {} at {:.0} % of the limit",
        scarcest.name(),
        100.0 * pressure(scarcest)
    );
    list.add(severity, Kind::Resources, text).advise(advice);
}

fn store(list: &mut AttentionList, store: &Store) {
    let (state, remedy) = if store.sight == StoreSight::Untrusted {
        (
            "the store is not trusted",
            "if etcd has lost its data, run weir ctl store restore on the newest node",
        )
    } else {
        (
            "the store is unreachable",
            "check etcd; until it is back, this node serves but rejects changes",
        )
    };
    for (what, why, advice) in [
        (state, &store.why, remedy),
        (
            "the newest revision is not served",
            &store.unserved,
            "remove the cause on this node, or undo the change",
        ),
        (
            "the store rejects changes",
            &store.full,
            "compact and defragment etcd, then disarm its alarm",
        ),
        (
            "this node's copy of the store is not written",
            &store.copy_fault,
            "check the disk and the permissions of path in [store]",
        ),
    ] {
        if let Some(why) = why {
            list.add(Warning, Kind::Store, format!("{what}: {why}"))
                .advise(advice);
        }
    }
}

fn other_node(list: &mut AttentionList, member: &Member) {
    let name = &member.node;
    let subject = || AttentionSubject::Node(name.clone());
    let standing = &member.standing;
    match standing.parse() {
        Ok(PeerStatus::Alive) => {}
        // It was stopped on purpose.
        Ok(PeerStatus::Left) => return,
        _ => {
            list.add(Warning, Kind::Node, format!("node {name} is {standing}"))
                .about(subject())
                .rank(1);
            return;
        }
    }
    if member.differs {
        let text = format!("node {name} has another configuration at the same epoch");
        list.add(Warning, Kind::Node, text).about(subject());
    }
    if member.certificates_differ {
        let text = format!("node {name} has other certificates or files of networks than this one");
        list.add(Warning, Kind::Node, text)
            .about(subject())
            .advise("compare weir ctl certificate list, network.file and geoip on both nodes");
    }
    if let Some(seconds) = member.clock_ahead_seconds {
        let way = if seconds < 0 { "behind" } else { "ahead" };
        let text = format!(
            "the clock of node {name} is {} s {way}: handovers and drains end at other times there",
            seconds.abs()
        );
        list.add(Warning, Kind::Node, text)
            .about(subject())
            .advise("synchronise the clocks of the nodes");
    }
}

fn trial(list: &mut AttentionList, trial: &Trial, now_ms: u64) {
    let mut changes = trial.changes.first().cloned().unwrap_or_default();
    if trial.changes.len() > 1 {
        changes += " and more";
    }
    let is_recent = now_ms < trial.until_ms.saturating_add(REVERT_SHOWN_MS);
    let (kind, text) = match trial.state {
        TrialState::Running => {
            let seconds = trial.until_ms.saturating_sub(now_ms) / 1000;
            let share = trial.share;
            let text = format!(
                "a change is on trial for {share} % of the clients, with {seconds} s left: \
                 {changes}"
            );
            (Kind::TrialRunning, text)
        }
        TrialState::Stopped | TrialState::Reverted | TrialState::UnsureReverted if is_recent => {
            let reason = trial.reason.as_deref().unwrap_or("it has ended");
            let text = format!("the trial of {changes} was reverted: {reason}");
            (Kind::TrialReverted, text)
        }
        _ => return,
    };
    list.add(Notice, kind, text)
        .about(AttentionSubject::Trial(trial.since_ms.to_string()));
}

fn certificates(list: &mut AttentionList, files: &TlsFiles, now: Duration) {
    for source in files.certificates.sources().iter() {
        if let Some(error) = &source.error {
            let text = format!("certificate {}: {error}", source.place);
            list.add(Warning, Kind::Certificate, text)
                .about(AttentionSubject::Certificate(source.place.to_string()))
                .rank(u64::MAX);
        }
    }
    for warning in expiry_warnings(files, now) {
        let severity = if warning.time_left.is_zero() {
            Critical
        } else {
            Warning
        };
        list.add(severity, Kind::Certificate, warning.text)
            .about(AttentionSubject::Certificate(warning.place.to_string()))
            .rank(u64::MAX - warning.time_left.as_secs());
    }
}
