//! The task that asks the workers about held keys, reports the result, and ends expired holds.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use weir_config::{CONVERSION_KEY, Config};
use weir_document::{ObjectPath, Operation};
use weir_link::connection_dump::{BusyKey, HoldFindings, Inquiry};
use weir_link::control_side::WorkerState;
use weir_runtime::fs::files::{SECRET_BYTES_MAX, read_text, replace_secret};
use weir_runtime::task::{spawn, spawn_blocking};
use weir_store::{Following, HoldObstacle, HoldReport, Reachability, Store};
use weir_telemetry::stats::WorkerStats;

use super::member::{HoldMember, MemberStep};
use super::{HoldWatcher, ReportingProcess, ReportingRole, known_nodes, note_path};
use crate::changes::request::ChangeConditions;
use crate::cluster::local_node_name;
use crate::handle::Handle;
use crate::inquiries::WorkerInquiries;
use crate::interfaces::admin_interface::ControlState;
use crate::upgrade::HandedState;

/// Interval at which holds are checked for their age, and a failed report is repeated.
const LOOK_EVERY: Duration = Duration::from_millis(250);
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// The time for which a look at a conversion may delay the end of other holds.
const CONVERSION_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of obstacles in a report, so that the reports of all nodes fit one response.
const OBSTACLES_MAX: usize = 4;

pub(crate) struct HoldService {
    handle: Handle,
    workers: WorkerInquiries,
    stats: Vec<Arc<WorkerStats>>,
    name: Arc<str>,
    shared: Option<(Weak<dyn Store>, Following)>,
    /// The file beside the store that has the [`HoldNote`].
    note_path: Option<PathBuf>,
    member: HoldMember,
    /// True once the node has had a stateful rule. Until then it writes nothing.
    takes_part: bool,
    is_takeover: bool,
    /// False if the node shares a store without `[cluster]`, so that its name may not be unique.
    has_own_name: bool,
    is_open: bool,
    /// The holds that the workers of this process have drained.
    drained: BTreeSet<u64>,
}

#[derive(Deserialize, Serialize)]
struct HoldNote {
    /// The id of the shared store.
    store: u64,
    /// The first revision that the node may serve; `None` after a clean stop.
    floor: Option<u64>,
}

impl HoldService {
    /// Starts the task. Must be called before the workers get their first table.
    pub(crate) fn start(node: &ControlState, config: &Config, before: &HandedState) {
        let note_path = config.store.as_ref().map(note_path);
        let note = note_path.as_ref().and_then(|path| {
            serde_json::from_str::<HoldNote>(&read_text(path, SECRET_BYTES_MAX).ok()?).ok()
        });
        let holds = node.handle.holds();
        if before.is_takeover() {
            holds.set_role(ReportingRole::TakingOver);
            holds.set_predecessor(HoldReport::default());
        } else if note.as_ref().is_some_and(|note| note.floor.is_some()) {
            holds.note_unanswered();
        }
        let following = node.store.following.clone();
        let store = following
            .as_ref()
            .map_or(0, |store| store.feed.borrow().store);
        let floor = note
            .as_ref()
            .filter(|note| note.store == store)
            .and_then(|note| note.floor);
        let mut service = HoldService {
            handle: node.handle.clone(),
            workers: node.dump_requesters.clone(),
            stats: node.workers.clone(),
            name: local_node_name(config.cluster.as_ref()),
            has_own_name: following.is_none() || config.cluster.is_some(),
            is_open: following.is_none(),
            shared: node.store.shared.clone().zip(following),
            note_path,
            // The old process may confirm a hold until this one has taken over.
            member: HoldMember::new(floor.map(|floor| floor.max(before.epoch.revision()))),
            takes_part: note.is_some(),
            is_takeover: before.is_takeover(),
            drained: BTreeSet::new(),
        };
        service.update_fence(ReportingRole::Main);
        spawn(service.run(holds.process.subscribe()));
        spawn(end_expired(node.handle.clone(), HoldWatcher::new(node)));
        if let (Some(store), Some(settings)) = (&node.store.shared, &config.store) {
            let path = settings.path.with_added_extension("nodes");
            known_nodes::start(node.handle.clone(), Weak::clone(store), path);
        }
    }

    async fn run(mut self, mut process: watch::Receiver<ReportingProcess>) {
        let mut progress = self.handle.progress.clone();
        while !process.borrow_and_update().has_stopped {
            progress.mark_unchanged();
            self.takes_part |= self.handle.snapshot().document.has_stateful_rules();
            let pause = if self.takes_part {
                self.step().await
            } else {
                // The process that has replaced this one joins for both.
                self.is_open |= self.role() == ReportingRole::Replaced;
                None
            };
            tokio::select! {
                _ = process.changed() => {}
                Ok(()) = progress.changed() => {}
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
        self.stop().await;
    }

    /// Brings the report up to date. Returns the time until the next step, if one is needed.
    async fn step(&mut self) -> Option<Duration> {
        // A node that reaches the store joins first, because it may have been forgotten.
        if self.role() != ReportingRole::Main || !self.reaches_store() {
            self.update_fence(self.role());
        }
        let ids = self.follow_table();
        let begun = Instant::now();
        let has_joined = self.member.has_joined();
        let mut report = self.inspect(&ids).await;
        let took = begun.elapsed();
        let mut failure = None;
        if self.role() == ReportingRole::Main {
            if !has_joined {
                // Only joining shows whether a node without its disk was killed.
                report = HoldReport::default();
            }
            failure = self.publish(&report).await.err().map(Arc::from);
        }
        self.update_fence(self.role());
        let status = &self.handle.holds().status;
        let pending = ids
            .difference(&report.drained)
            .map(|id| status.borrow().age(*id))
            .min();
        // A walk over many connections must leave the workers most of their time.
        let pause = pending.map(|age| (age / 10).clamp(PAUSE_MIN, LOOK_EVERY).max(2 * took));
        let is_retried = failure.is_some() || self.role() == ReportingRole::Orphaned;
        status.send_modify(|status| {
            status.report = report;
            status.failure = failure;
        });
        if is_retried { Some(LOOK_EVERY) } else { pause }
    }

    fn role(&self) -> ReportingRole {
        self.handle.holds().process.borrow().role
    }

    fn reaches_store(&self) -> bool {
        self.shared
            .as_ref()
            .is_none_or(|(_, store)| store.feed.borrow().sight == Reachability::Current)
    }

    /// Tells the workers whether they may serve stateful rules.
    fn update_fence(&mut self, role: ReportingRole) {
        let adopted = self
            .handle
            .progress
            .borrow()
            .workers
            .iter()
            .map(|worker| worker.adopted)
            .min();
        self.is_open |= self
            .member
            .may_serve(adopted.unwrap_or_default().revision());
        let is_fenced = !self.is_open || role == ReportingRole::Orphaned;
        for worker in &self.stats {
            worker.stateful.fenced.set(is_fenced.into());
        }
        self.handle
            .holds()
            .status
            .send_modify(|status| status.is_fenced = is_fenced);
    }

    /// Returns the ids of the current holds.
    fn follow_table(&mut self) -> BTreeSet<u64> {
        let table = self.handle.table().unwrap_or_default();
        let holds = table.shards.iter().flat_map(|rule| rule.holds());
        let ids: BTreeSet<u64> = holds.map(|(_, hold)| hold.id).collect();
        self.drained.retain(|id| ids.contains(id));
        self.handle.health().stats().holds.set(ids.len() as u64);
        self.handle.holds().status.send_modify(|status| {
            status.since.retain(|id, _| ids.contains(id));
            for id in &ids {
                status.since.entry(*id).or_insert_with(Instant::now);
            }
        });
        ids
    }

    /// Returns the report for this process and those before it.
    async fn inspect(&mut self, ids: &BTreeSet<u64>) -> HoldReport {
        let mut findings = Vec::new();
        if self.drained != *ids || self.role() == ReportingRole::Orphaned {
            findings = self.ask_workers().await;
        }
        let general = self.general_obstacle();
        let predecessor = self.handle.holds().process.borrow().predecessor.clone();
        let mut report = HoldReport::default();
        for id in ids {
            let busy = findings
                .iter()
                .filter_map(|found| worker_obstacle(found, *id));
            let own = busy.max_by_key(|obstacle| obstacle.seconds);
            if own.is_none() {
                self.drained.insert(*id);
            }
            let inherited = predecessor.as_ref().and_then(|report| {
                let mut obstacle = report.obstacle(*id)?;
                obstacle.text = format!("the process from before an upgrade: {}", obstacle.text);
                Some(obstacle)
            });
            match general.clone().or(own).or(inherited) {
                None => drop(report.drained.insert(*id)),
                Some(obstacle) if report.obstacles.len() < OBSTACLES_MAX => {
                    report.obstacles.insert(*id, obstacle);
                }
                Some(_) => {}
            }
        }
        report
    }

    /// Returns the findings of the workers that have not stopped.
    async fn ask_workers(&self) -> Vec<HoldFindings> {
        let mut progress = self.handle.progress.clone();
        let running = progress.borrow().running();
        let mut replies = tokio::select! {
            replies = self.workers.ask(Inquiry::Holds) => replies,
            // A worker that stops leaves its inquiry without a reply.
            _ = progress.wait_for(|now| now.running() != running) => Vec::new(),
        };
        replies.resize(self.stats.len(), None);
        let progress = progress.borrow();
        let workers = progress.workers.iter().zip(replies);
        workers
            .filter(|(worker, _)| !matches!(worker.state, WorkerState::Stopped { .. }))
            .map(|(_, reply)| reply.unwrap_or_default())
            .collect()
    }

    /// Returns what keeps this process from confirming any hold.
    fn general_obstacle(&self) -> Option<HoldObstacle> {
        if !self.has_own_name {
            let text = "it shares a store, and has no [cluster] section".to_owned();
            return Some(HoldObstacle {
                text,
                seconds: u64::MAX,
            });
        }
        if let Some(pid) = self.lost_process() {
            return Some(HoldObstacle::new(format!(
                "process {pid} from before an upgrade still runs"
            )));
        }
        let seconds = self.unanswered_seconds();
        (seconds > 0).then(|| HoldObstacle {
            text: format!(
                "a process or worker has ended abruptly, and its backends may work for {seconds} s"
            ),
            seconds,
        })
    }

    fn lost_process(&self) -> Option<u32> {
        let holds = self.handle.holds();
        let pid = holds.process.borrow().lost_process?;
        // A zombie has no command line.
        if std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty()) {
            return Some(pid);
        }
        holds
            .process
            .send_modify(|process| process.lost_process = None);
        None
    }

    /// Returns for how long backends may still work for processes and workers that have ended.
    fn unanswered_seconds(&self) -> u64 {
        let holds = self.handle.holds();
        for (worker, stats) in self
            .handle
            .progress
            .borrow()
            .workers
            .iter()
            .zip(&self.stats)
        {
            if worker.state != WorkerState::Running && stats.stateful.has_unanswered.read() != 0 {
                stats.stateful.has_unanswered.set(0);
                holds.note_unanswered();
            }
        }
        let panics = self
            .stats
            .iter()
            .filter_map(|stats| stats.panics.last())
            .map(Instant::from_std);
        let Some(since) = panics.chain(holds.process.borrow().unanswered_since).max() else {
            return 0;
        };
        let table = self.handle.table().unwrap_or_default();
        let rules = table.shards.iter().flat_map(|rule| &rule.stateful);
        let groups = rules.flat_map(|rule| &rule.groups);
        let longest = groups
            .map(|group| table.group(*group).timeouts().response.duration())
            .max();
        whole_seconds(longest.unwrap_or_default().saturating_sub(since.elapsed()))
    }

    /// Takes the steps that make a report known to the other nodes.
    async fn publish(&mut self, report: &HoldReport) -> Result<(), String> {
        let revision = self.handle.snapshot().revision.0;
        while let Some(step) = self.member.next(report, revision) {
            match (step, self.store()?) {
                (MemberStep::Note(floor), _) => {
                    self.write_note(floor).await?;
                    self.member.noted(floor);
                }
                (MemberStep::ReadNewest, Some(store)) => {
                    let newest = store.newest().await.map_err(|error| error.to_string())?;
                    self.member.read(newest.0);
                }
                (MemberStep::Report(report), Some(store)) => {
                    let writing = store.report_holds(Arc::clone(&self.name), report.clone());
                    let previous = writing.await.map_err(|error| error.to_string())?;
                    let was_killed = previous.is_some_and(|previous| previous.stopped.is_none());
                    let is_known = self.is_takeover
                        || self.member.has_joined()
                        || self.member.may_serve(u64::MAX);
                    if was_killed && !is_known {
                        self.handle.holds().note_unanswered();
                    }
                    self.member.reported(report);
                }
                (MemberStep::ReadNewest, None) => self.member.read(revision),
                (MemberStep::Report(report), None) => self.member.reported(report),
            }
        }
        Ok(())
    }

    fn store(&self) -> Result<Option<Arc<dyn Store>>, &'static str> {
        let shared = self.shared.as_ref();
        shared
            .map(|(store, _)| store.upgrade().ok_or("the store is closed"))
            .transpose()
    }

    async fn write_note(&self, floor: Option<u64>) -> Result<(), String> {
        let Some(path) = self.note_path.clone() else {
            return Ok(());
        };
        let store = self
            .shared
            .as_ref()
            .map_or(0, |(_, store)| store.feed.borrow().store);
        let text = serde_json::json!(HoldNote { store, floor }).to_string();
        let writing = spawn_blocking(move || {
            replace_secret(&path, text).map_err(|error| format!("{}: {error}", path.display()))
        });
        writing.await.map_err(|error| error.to_string())?
    }

    /// Leaves the nodes that holds wait for. A node that cannot do so counts as killed.
    async fn stop(mut self) {
        let has_predecessor = self.handle.holds().process.borrow().predecessor.is_some();
        if has_predecessor || self.lost_process().is_some() {
            return;
        }
        let seconds = self.unanswered_seconds();
        let report = HoldReport {
            stopped: Some(seconds),
            ..HoldReport::default()
        };
        // Without etcd, only the note tells the next process to wait.
        let can_leave = self.reaches_store() && (self.shared.is_some() || seconds == 0);
        if self.role() == ReportingRole::Main
            && self.member.has_joined()
            && can_leave
            && let Err(why) = self.publish(&report).await
        {
            tracing::warn!(
                why,
                "no shard key can move until this node is back or forgotten"
            );
        }
        self.handle
            .holds()
            .status
            .send_modify(|status| status.report = report);
    }
}

fn worker_obstacle(findings: &HoldFindings, id: u64) -> Option<HoldObstacle> {
    let Some(found) = findings.get(&id) else {
        return Some(HoldObstacle::new("a worker has not seen the hold"));
    };
    Some(match found.as_ref()? {
        BusyKey::InFlight(request, group) => {
            HoldObstacle::new(format!("request {request} is still at group {group}"))
        }
        BusyKey::Unknown(request, group) => HoldObstacle::new(format!(
            "request {request} at group {group} is older than the route to the rule, and may have \
             the key"
        )),
        BusyKey::Unanswered(left) => {
            let seconds = whole_seconds(*left);
            let text = format!(
                "a request has ended without a response, and its backend may work for {seconds} s"
            );
            HoldObstacle { text, seconds }
        }
    })
}

fn whole_seconds(time: Duration) -> u64 {
    time.as_secs() + u64::from(time.subsec_nanos() > 0)
}

/// Ends each hold that this process has known for longer than its limit. Only the store decides
/// whether that or a release comes first. That of a conversion lasts until it is confirmed.
async fn end_expired(handle: Handle, watcher: HoldWatcher) {
    let mut status = handle.holds().status.subscribe();
    while status
        .wait_for(|status| !status.since.is_empty())
        .await
        .is_ok()
    {
        sleep(LOOK_EVERY).await;
        let mut ops = Vec::new();
        let mut conversions = 0;
        for rule in &handle.table().unwrap_or_default().shards {
            for (key, hold) in rule.holds() {
                if status.borrow().age(hold.id) < hold.limit {
                    continue;
                }
                if key == CONVERSION_KEY.as_bytes() {
                    if watcher.confirm(&[hold.id], CONVERSION_WAIT).await.is_err() {
                        continue;
                    }
                    conversions += 1;
                }
                ops.push(Operation::Release {
                    path: ObjectPath::Shard(Arc::clone(&rule.name)),
                    key: String::from_utf8_lossy(key).into_owned(),
                    id: Some(hold.id),
                    to: None,
                });
            }
        }
        if ops.is_empty() {
            continue;
        }
        let count = ops.len() - conversions;
        let released = handle.change(ops, ChangeConditions::by("holds")).await;
        if released.is_ok() && count > 0 {
            tracing::warn!(count, "holds have expired; their keys stay where they were");
        }
    }
}
