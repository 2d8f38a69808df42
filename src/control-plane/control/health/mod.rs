//! Tracks the health of backends: runs the checks, receives the heartbeats, and publishes the
//! availability of each backend to the workers, without a new routing table.
//!
//! Checks run on a thread of their own (`health_thread`), and changes and API pages on the control
//! thread. Both use the tracker, which is behind a lock that is never held across an await.

mod agents;
mod checks;
mod database_checks;
pub(crate) mod external_batch;
pub(crate) mod fetch;
mod grpc_check;
mod loads;
mod overview;
mod pages;
pub(crate) mod thread;
mod udp_listener;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

pub use overview::HealthBrief;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
pub(super) use udp_listener::HeartbeatSocket;
use weir_balance::backends::attempt::HealthReport;
use weir_balance::table::{Backend, BackendState, Group, Table};
use weir_base::id::{BackendSlot, GroupSlot};
use weir_cluster::{FACT_BYTES_MAX, Measurement, ReportedStats};
use weir_config::{CheckKind, Cluster, Config, HeartbeatConfig, is_trial_name, original_name};
use weir_health::Moment;
use weir_health::heartbeat::HeartbeatRejection;
use weir_health::load_report::LoadReport;
use weir_health::signature::HeartbeatSecret;
use weir_health::status::{HealthSource, OperatorState, Opinion};
use weir_health::tracker::backend::DeclaredState;
use weir_health::tracker::backend::load_reports::RemoteStats;
pub(crate) use weir_health::tracker::backend::snapshot::BackendSnapshot;
use weir_health::tracker::check_queue::{CheckRequest, DueCheck};
pub use weir_health::tracker::heartbeats::{AcceptedReport, Heartbeat};
use weir_health::tracker::shared_checks::CheckExchange;
use weir_health::tracker::{HealthTracker, TICK};
use weir_telemetry::stats::ControlStats;

use crate::cluster::{CheckSharing, local_node_name};
use crate::health::checks::HealthCheck;
use crate::health::loads::LoadProber;
use weir_document::{Document, Family, HEALTH_KEY, ObjectPath, Section};
use weir_runtime::clock::unix_time;
use weir_runtime::cpu::yield_cpu::yield_to_workers;

/// Minimum time between two warnings about wrong signatures.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// A handle to the health tracker; clones share its state.
#[derive(Clone)]
pub struct HealthHandle(Arc<Shared>);

struct Shared {
    tracker: Mutex<HealthTracker>,
    /// The check of each group that has one.
    checks: Mutex<BTreeMap<GroupSlot, Arc<HealthCheck>>>,
    /// Notified when something is due earlier than before.
    changed: Notify,
    /// Notified when addresses have failed, at most once a tick.
    failed: Notify,
    /// Shares checks with other nodes; `None` if this node has no cluster.
    observing: Option<CheckSharing>,
    origin: Instant,
    /// The time at which invalid signatures were last logged.
    warned_at: Mutex<Option<Moment>>,
    /// True once another process has the state of the backends, which later changes here do not
    /// reach.
    is_handed_over: AtomicBool,
    /// Secret with which backends must sign their heartbeats, if one is configured.
    secret: Option<HeartbeatSecret>,
    /// Name of this node, to which signed heartbeats are addressed.
    node: Arc<str>,
    stats: Arc<ControlStats>,
    loads: LoadProber,
}

impl HealthHandle {
    /// Creates a tracker without backends.
    #[must_use]
    pub fn new(stats: &Arc<ControlStats>) -> HealthHandle {
        HealthHandle::since(stats, monotonic(), None, None, None)
    }

    /// Creates a tracker without backends. `origin` is the time on the machine's clock at which the
    /// tracker's clock started. In an upgrade the new process gets it from the old one, so that
    /// times received from there keep their meaning. Zero starts a new clock.
    #[must_use]
    pub(super) fn since(
        stats: &Arc<ControlStats>,
        origin: Duration,
        observing: Option<CheckSharing>,
        heartbeat: Option<&HeartbeatConfig>,
        cluster: Option<&Cluster>,
    ) -> HealthHandle {
        let secret = heartbeat.and_then(|config| config.secret.clone());
        let now = Instant::now();
        let machine = monotonic();
        let age = if origin.is_zero() {
            Duration::ZERO
        } else {
            machine.saturating_sub(origin)
        };
        let origin = now.checked_sub(age).unwrap_or(now);
        let unix = unix_time().saturating_sub(now - origin);
        HealthHandle(Arc::new(Shared {
            tracker: Mutex::new(HealthTracker::new(
                Arc::clone(stats),
                unix,
                observing.clone().map(check_exchange),
            )),
            checks: Mutex::default(),
            changed: Notify::new(),
            failed: Notify::new(),
            observing,
            origin,
            warned_at: Mutex::default(),
            is_handed_over: AtomicBool::new(false),
            secret: secret.map(|secret| HeartbeatSecret::new(secret.0)),
            node: local_node_name(cluster),
            stats: Arc::clone(stats),
            loads: LoadProber::new(stats),
        }))
    }

    pub(crate) fn stats(&self) -> &ControlStats {
        &self.0.stats
    }

    /// Returns the time on the machine's clock at which the tracker's clock started.
    #[must_use]
    pub(crate) fn origin(&self) -> Duration {
        monotonic().saturating_sub(self.now())
    }

    /// Returns the state of backends, for a process that takes over.
    #[must_use]
    pub(crate) fn known(&self) -> Vec<BackendSnapshot> {
        self.tracker().known()
    }

    /// Records whether another process has this state, or will have it soon.
    pub(super) fn set_handed_over(&self, is_handed_over: bool) {
        let flag = &self.0.is_handed_over;
        flag.store(is_handed_over, Ordering::Relaxed);
    }

    pub fn is_handed_over(&self) -> bool {
        self.0.is_handed_over.load(Ordering::Relaxed)
    }

    /// Continues without the heartbeats of backends and the findings of other nodes, which another
    /// process receives from now on.
    pub(super) fn continue_alone(&self) {
        if let Some(observing) = &self.0.observing {
            observing.check_alone();
        }
        let now = self.now();
        self.tracker().end_reception(now);
    }

    /// Restores the state received from another process.
    pub(super) fn restore(&self, known: &[BackendSnapshot]) {
        let now = self.now();
        self.tracker().restore(known, now);
    }

    /// Starts the tasks that run health checks, load probes and timers.
    pub(super) fn start(&self) {
        let health = self.clone();
        tokio::spawn(async move { health.live().await });
        tokio::spawn(self.0.loads.clone().live());
    }

    /// Prepares for a table that is about to be published. No worker has it before this returns.
    pub(super) fn adopt(&self, table: &Arc<Table>, document: &Document) {
        let before = self.tracker().table.routing.clone();
        let changes = table.changed_groups(before.as_deref());
        let changed = changes.clone().filter_map(|change| change.after);
        let checked = changed.filter(|group| group.config.check.kind != CheckKind::None);
        let new: Vec<_> = checked
            .map(|group| (group.slot, Arc::new(HealthCheck::new(group))))
            .collect();
        let now = self.now();
        let mut tracker = self.tracker();
        tracker.adopt(
            table,
            &|group, backend| configured(document, group, backend),
            now,
            &mut yield_to_workers,
        );
        let on_trial = new_groups_on_trial(table, before.as_deref());
        if !on_trial.is_empty() {
            tracker.begin_trial(&on_trial, now);
        }
        // Before the lock is released, because another thread then begins to check new backends.
        let mut checks = self.checks();
        for group in changes.filter_map(|change| change.before) {
            checks.remove(&group.slot);
        }
        checks.extend(new);
        drop((checks, tracker));
        self.0.loads.adopt(table);
        self.0.changed.notify_one();
    }

    /// Sets backends to the states that they have in a configuration, without a new table.
    pub(super) fn set_states(&self, document: &Document, config: &Config, backends: &[ObjectPath]) {
        let now = self.now();
        let mut tracker = self.tracker();
        for path in backends {
            let (ObjectPath::Backend { group, id }, Some(value)) = (path, document.value(path))
            else {
                continue;
            };
            let groups = config
                .groups
                .iter()
                .filter(|candidate| candidate.name == *group);
            let mut named = groups.flat_map(|group| group.backends.iter());
            if let Some(backend) = named.find(|backend| backend.id == *id) {
                tracker.set_state(group, id, &declared_in(value), backend.drain(), now);
            }
        }
        drop(tracker);
        self.0.changed.notify_one();
    }

    /// Handles a report from a worker about a backend.
    pub(super) fn reported(&self, report: HealthReport) {
        let now = self.now();
        self.tracker().reported(report, now);
        self.0.changed.notify_one();
    }

    /// Waits for addresses at which a check or a connection has failed. This method is cancel safe.
    pub(crate) async fn failing_addresses(&self) -> BTreeSet<SocketAddr> {
        self.0.failed.notified().await;
        self.tracker().take_failing_addresses()
    }

    /// Ends the ejection of a backend, because of an external health check or an operator.
    pub fn readmit(&self, group: &str, id: &str, source: HealthSource) {
        let now = self.now();
        self.tracker().readmit(group, id, source, now);
    }

    /// Sets the state of a backend on this node only. Returns its state in the configuration, or
    /// `None` if there is no such backend.
    pub fn set_node_state(
        &self,
        group: &str,
        id: &str,
        state: OperatorState,
    ) -> Option<OperatorState> {
        let now = self.now();
        self.tracker().set_node_state(group, id, state, now)
    }

    /// Returns the state that was set for a backend on this node only.
    pub fn node_state(&self, group: &str, id: &str) -> OperatorState {
        self.tracker().table.local_state(group, id).state
    }

    /// Applies the result of an external health check to this node only. Returns whether it has an
    /// effect.
    pub(super) fn judge_here(&self, group: &str, id: &str, passed: bool) -> bool {
        let verdict = external_verdict(!passed);
        let now = self.now();
        self.tracker().set_node_verdict(group, id, &verdict, now)
    }

    /// Returns group and id of the backends whose failed health check applies to this node only.
    pub(super) fn failed_here(&self) -> Vec<(Arc<str>, Arc<str>)> {
        let tracker = self.tracker();
        let failed = tracker
            .table
            .backends
            .values()
            .filter(|backend| backend.local.verdict.is_down());
        failed
            .map(|backend| {
                (
                    Arc::clone(&backend.entry.group_name),
                    Arc::clone(&backend.entry.id),
                )
            })
            .collect()
    }

    /// Returns the reason why this node should get no clients, if another node serves them better.
    pub fn not_ready(&self) -> Option<String> {
        self.tracker().not_ready().map(str::to_owned)
    }

    /// Reports whether every heartbeat needs a signature.
    pub fn has_signed_heartbeats(&self) -> bool {
        self.0.secret.is_some()
    }

    /// Parses a heartbeat from JSON, and verifies its signature if one is required.
    ///
    /// # Errors
    /// When it is malformed, or not signed as required.
    pub fn parse_heartbeat(
        &self,
        report: &[u8],
        signature: Option<&str>,
    ) -> Result<Heartbeat, HeartbeatRejection> {
        let claim = serde_json::from_slice(report).map_err(|_| HeartbeatRejection::Malformed)?;
        self.authenticate(&claim, report, signature)?;
        Ok(claim)
    }

    /// Verifies that a heartbeat was sent by the backend it names, and to this node.
    ///
    /// A signed heartbeat names its group, because backends of two groups may have the same id. It
    /// contains its time of sending and the name of the node it is addressed to, so that an
    /// attacker cannot replay it. Sequence numbers alone are not enough: a node forgets them after
    /// a while, and when it restarts. Replays to a node that the backend does not report to would
    /// do harm as well: when they end, that node would consider the backend dead.
    ///
    /// # Errors
    /// When it is not signed as required.
    pub fn authenticate(
        &self,
        claim: &Heartbeat,
        report: &[u8],
        signature: Option<&str>,
    ) -> Result<(), HeartbeatRejection> {
        if let Some(secret) = &self.0.secret {
            let group = claim.group.as_deref().unwrap_or_default();
            let backend = format!("{group}/{}", claim.server_id);
            let is_signed = claim.sent_ms.is_some()
                && signature
                    .is_some_and(|signature| secret.has_signed(&backend, report, signature));
            if !is_signed {
                return Err(HeartbeatRejection::Unauthorized);
            }
        }
        match &claim.node {
            Some(node) if **node == *self.0.node => Ok(()),
            None if self.0.secret.is_none() => Ok(()),
            _ => Err(HeartbeatRejection::Misdirected),
        }
    }

    /// Applies a heartbeat.
    ///
    /// # Errors
    /// The reason for its rejection, which is counted.
    pub fn accept_heartbeat(
        &self,
        claim: &Heartbeat,
        sender: Option<IpAddr>,
    ) -> Result<AcceptedReport, HeartbeatRejection> {
        let now = self.now();
        // The signature identifies the sender. The address may be that of an attacker who replays a
        // copy.
        let sender = if self.0.secret.is_none() {
            sender
        } else {
            None
        };
        let heard = self
            .tracker()
            .accept_heartbeat(claim, sender, now, unix_time());
        match &heard {
            Ok(believed) => self.0.stats.health.count_heartbeat(believed.discounted),
            Err(rejection) => self.count_rejection(*rejection),
        }
        heard
    }

    /// Counts a rejected heartbeat.
    pub fn count_rejection(&self, rejection: HeartbeatRejection) {
        self.0.stats.health.rejected.inc(rejection.name());
        tracing::debug!(reason = rejection.name(), "heartbeat rejected");
        let now = self.now();
        let mut warned_at = self.0.warned_at.lock();
        if rejection == HeartbeatRejection::Unauthorized
            && warned_at.is_none_or(|at| now >= at + WARN_EVERY)
        {
            *warned_at = Some(now);
            tracing::warn!(
                "heartbeats without a valid signature are rejected: the key of a backend is the \
                 HMAC-SHA256 of GROUP/ID with the secret of [heartbeat]"
            );
        }
    }

    /// Returns what backends report about themselves by heartbeat, metrics or agent.
    #[must_use]
    pub(crate) fn claims(&self) -> BTreeMap<BackendSlot, ReportedStats> {
        let tracker = self.tracker();
        let now = self.now();
        let backends = tracker.table.reporting();
        backends
            .filter_map(|backend| Some((backend.entry.slot, compact(backend.load_report(now))?)))
            .collect()
    }

    /// Returns the capacities that backends report.
    #[must_use]
    pub(crate) fn capacities(&self) -> BTreeMap<BackendSlot, u32> {
        self.tracker().capacities(self.now())
    }

    /// Records the result of reading a backend's metrics.
    pub(crate) fn scraped(
        &self,
        slot: BackendSlot,
        read: bool,
        report: Option<LoadReport>,
        interval: Duration,
    ) {
        let result = if read { "read" } else { "unreachable" };
        self.0.stats.health.scrapes.inc(result);
        if let Some(report) = report {
            self.tracker().scraped(slot, report, interval, self.now());
        }
    }

    /// Returns the heartbeats received since the last call, for the other nodes.
    pub(crate) fn relayed_heartbeats(&self) -> impl Iterator<Item = Measurement> {
        let relayed = self.tracker().take_relayed(self.now());
        relayed.into_iter().filter_map(|heartbeat| {
            let key = heartbeat.key();
            let json = serde_json::to_vec(&heartbeat).ok()?;
            (json.len() <= FACT_BYTES_MAX).then_some(Measurement::Heartbeat { key, json })
        })
    }

    /// Handles a heartbeat that another node has received, if this version can read it.
    pub(crate) fn accept_relayed(&self, json: &[u8]) {
        if let Ok(relayed) = serde_json::from_slice(json) {
            self.tracker()
                .accept_relayed(&relayed, self.now(), unix_time());
        }
    }

    /// Sets what other nodes measure at the backends; `unheard` applies to those that are not in
    /// `heard`.
    pub(crate) fn set_remote_stats(
        &self,
        heard: &BTreeMap<BackendSlot, RemoteStats>,
        unheard: RemoteStats,
    ) {
        for (slot, backend) in &mut self.tracker().table.backends {
            backend.reports.remote = heard.get(slot).copied().unwrap_or(unheard);
        }
    }

    async fn live(&self) {
        let mut next_notice = Moment::ZERO;
        loop {
            let now = self.now();
            let (checks, next) = {
                let mut tracker = self.tracker();
                if now >= next_notice && tracker.has_failing_addresses() {
                    next_notice = now + TICK;
                    self.0.failed.notify_one();
                }
                (tracker.turn(now), tracker.next())
            };
            for check in checks {
                self.begin(check);
            }
            tokio::select! {
                () = sleep_until(self.0.origin + next) => {}
                () = self.0.changed.notified() => {}
                () = findings_changed(self.0.observing.as_ref()) => {}
            }
        }
    }

    fn begin(&self, check: DueCheck) {
        let health = self.clone();
        tokio::spawn(async move {
            let slot = check.slot;
            let address = check.address;
            let within = check.timeout;
            match check.what {
                CheckRequest::Agent(send) => {
                    let answer = agents::ask(&check.asked, send.as_deref(), within).await;
                    let port = check.asked.port();
                    let now = health.now();
                    health.tracker().answered(slot, address, port, answer, now);
                }
                CheckRequest::Check(group) => {
                    let ask = health.checks().get(&group).map(Arc::clone);
                    let result = match ask {
                        Some(ask) => ask.perform(&address, &check.asked, within).await,
                        None => Err("no longer configured".into()),
                    };
                    let now = health.now();
                    health.tracker().checked(slot, address, &result, now);
                }
            }
            drop(check.place);
            health.0.changed.notify_one();
        });
    }

    fn now(&self) -> Moment {
        self.0.origin.elapsed()
    }

    fn checks(&self) -> MutexGuard<'_, BTreeMap<GroupSlot, Arc<HealthCheck>>> {
        self.0.checks.lock()
    }

    fn tracker(&self) -> MutexGuard<'_, HealthTracker> {
        self.0.tracker.lock()
    }
}

fn check_exchange(sharing: CheckSharing) -> Arc<dyn CheckExchange> {
    Arc::new(sharing)
}

/// Returns the names of the groups on trial that the table `before` does not have.
fn new_groups_on_trial(table: &Table, before: Option<&Table>) -> Vec<Arc<str>> {
    let changed = table
        .changed_groups(before)
        .filter_map(|change| change.after);
    let names = changed.map(|group| &group.name);
    let new = names.filter(|name| {
        is_trial_name(name) && before.is_none_or(|table| table.group_named(name).is_none())
    });
    new.cloned().collect()
}

/// Returns the state set by the operator and the result of external health checks. The table does
/// not distinguish them: a backend that failed externally is in maintenance there. The document has
/// the operator's own setting.
fn configured(document: &Document, group: &Group, backend: &Backend) -> DeclaredState {
    match backend.state {
        BackendState::Ready => return OperatorState::Ready.into(),
        BackendState::Drain => return OperatorState::Drain.into(),
        BackendState::Maint => {}
    }
    let path = Family::Backends(original_name(&group.name).into()).member(&backend.id);
    let value = if is_trial_name(&group.name) {
        document.value_on_trial(&path)
    } else {
        document.value(&path)
    };
    // A backend from a file is not in the document.
    value.map_or(OperatorState::Maint.into(), declared_in)
}

/// Returns the state set by the operator and the result of external health checks, from the section
/// of a backend.
fn declared_in(backend: &Section) -> DeclaredState {
    let state = backend
        .get("state")
        .and_then(|state| OperatorState::named(state.as_str()?));
    DeclaredState {
        state: state.unwrap_or_default(),
        verdict: external_verdict(
            backend
                .get(HEALTH_KEY)
                .is_some_and(|health| health == "failed"),
        ),
    }
}

fn external_verdict(has_failed: bool) -> Opinion {
    if has_failed {
        Opinion::Down("health_check_failed".into())
    } else {
        Opinion::Unknown
    }
}

fn compact_count(count: f64) -> u16 {
    count.clamp(0.0, 65_534.0) as u16
}

fn compact_percent(share: f64) -> u8 {
    (share * 100.0).clamp(0.0, 254.0) as u8
}

/// Converts a report to the few bytes that nodes exchange and keep a history of; `None` if it is
/// empty. Memory is a share up to 1, and a number of bytes above.
fn compact(report: LoadReport) -> Option<ReportedStats> {
    let active = report.active.map(compact_count);
    let capacity = report.capacity.map(compact_count);
    let memory_bytes = report.memory.filter(|memory| *memory > 1.0);
    let memory_mib = memory_bytes.map(|bytes| compact_count(bytes / f64::from(1 << 20)));
    let cpu_percent = report.cpu.map(compact_percent);
    let memory_percent = report
        .memory
        .filter(|share| *share <= 1.0)
        .map(compact_percent);
    let stats = ReportedStats {
        active,
        capacity,
        cpu_percent,
        memory_percent,
        memory_mib,
    };
    (report != LoadReport::default()).then_some(stats)
}

/// Waits until other nodes have new findings.
async fn findings_changed(observing: Option<&CheckSharing>) {
    match observing {
        Some(observing) => observing.findings_changed().await,
        None => std::future::pending().await,
    }
}

/// Returns the time on the machine's monotonic clock, which all its processes share.
fn monotonic() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

#[cfg(test)]
mod tests;
