//! The supervisor's part in handing over to another process, and in taking over from one. The
//! protocol itself is in `upgrade`.
//!
//! During a handover nothing is changed that the other process would not know of: changes are
//! rejected with 503, a reload waits, and discovered addresses make no epoch. Health checks
//! continue, because they change no table. What happens after it is in `predecessor`.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{PathBuf, absolute};
use std::process::Child;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use weir_base::epoch::Epoch;
use weir_config::Config;
use weir_link::DrainLimits;

use super::carrying::Carrying;
use super::predecessor::{Predecessor, PreviousProcess, adopted_hash};
use super::{GRACE, ShutdownProgress, Supervisor};
use crate::changes::store_sync::ReachabilityLog;
use crate::changes::supervision::ChangeMode;
use crate::handle::Handle;
use crate::holds::ReportingRole;
use crate::monitor::{Monitor, OldRequests};
use crate::process::container;
use crate::process::signals::ControlSignal;
use crate::tables::publisher::PublishProgress;
use crate::upgrade::{
    self, HandedKeys, HandedState, Handoff, Launcher, TakeoverClaim, UnsavedChanges,
    UpgradeChannel, UpgradeOutbox, UpgradeSocket, UpgradeStep, conclude,
};

/// Maximum number of queued steps.
const STEPS_MAX: usize = 8;

/// Time after which the main process steers the packets of HTTP/3 to itself again. A process whose
/// takeover has failed may have steered them away at any moment before it ended.
const STEERING_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum time between two reports of the requests that remain in a replaced process.
const REPORT_INTERVAL: Duration = Duration::from_millis(400);
/// Time for sending the last report. If that is lost, the new process only delays holds.
const LAST_REPORT_WITHIN: Duration = Duration::from_millis(100);

/// The state of a handover or takeover.
pub(crate) struct UpgradeState {
    /// `None` if no signal may start another process.
    launcher: Option<Launcher>,
    sender: mpsc::Sender<UpgradeStep>,
    steps: mpsc::Receiver<UpgradeStep>,
    /// The socket through which another process can start a takeover.
    socket: Option<UpgradeSocket>,
    /// The channel to the process that is taking over.
    giving: Option<UpgradeChannel>,
    /// True if systemd was notified of the process that is taking over.
    named: bool,
    /// Receives the handoff once the change in progress is done and the store is closed.
    freezing: Option<oneshot::Sender<Handoff>>,
    /// The changes that upgrades permit.
    mode: ChangeMode,
    /// The takeover by this process, until every worker serves.
    claim: Option<TakeoverClaim>,
    /// The previous process, until that has ended.
    pub(super) predecessor: Option<Predecessor>,
    /// The process that has taken over.
    successor: Option<Successor>,
    before: PreviousProcess,
    /// True if the new process has passed on a signal to drain, which systemd may send to
    /// this process as well.
    has_passed_drain: bool,
    due: UpgradeDeadlines,
    /// Why this process must end: the takeover failed, and the previous process continues.
    pub(super) kept: Option<String>,
}

struct UpgradeDeadlines {
    /// The time at which this process stops its health checks after a new process has taken over.
    rest_at: Option<Instant>,
    /// The next time at which HTTP/3 packets are steered to this process.
    steer_at: Instant,
}

/// The process that has taken over.
struct Successor {
    outbox: UpgradeOutbox,
    /// The last of its epochs that this process has confirmed.
    confirmed: Option<Epoch>,
    /// The time of the next report of requests.
    report_at: Instant,
}

impl Successor {
    fn report(&self, monitor: &Monitor, handle: &Handle, carrying: &Carrying) {
        let mut requests = monitor.remaining_requests();
        let progress = requests.carrying.get_or_insert_default();
        progress.add(&carrying.progress());
        requests.holds = handle.holds().status().report;
        self.outbox.requests(requests);
    }
}

impl UpgradeState {
    pub(crate) fn new(
        launcher: Option<Launcher>,
        claim: Option<TakeoverClaim>,
        before: &HandedState,
    ) -> UpgradeState {
        let (sender, steps) = mpsc::channel(STEPS_MAX);
        UpgradeState {
            launcher,
            sender,
            steps,
            socket: None,
            giving: None,
            named: false,
            freezing: None,
            mode: if claim.is_some() {
                ChangeMode::TakingOver
            } else {
                ChangeMode::Open
            },
            claim,
            predecessor: None,
            successor: None,
            before: before.into(),
            has_passed_drain: false,
            due: UpgradeDeadlines {
                rest_at: None,
                steer_at: Instant::now(),
            },
            kept: None,
        }
    }

    /// Opens the upgrade socket, if one is configured.
    pub(crate) fn open_socket(
        &mut self,
        config: &Config,
        handed: Option<(PathBuf, OwnedFd)>,
    ) -> io::Result<()> {
        if let Some(path) = &config.upgrade.socket {
            self.socket = Some(UpgradeSocket::open(path, handed, self.sender.clone())?);
        }
        Ok(())
    }

    pub(crate) fn mode(&self) -> ChangeMode {
        self.mode
    }

    /// Reports whether this process takes over and does not serve yet.
    pub(super) fn is_taking(&self) -> bool {
        self.claim.is_some()
    }

    /// Reports whether another process has taken over.
    pub(super) fn is_over(&self) -> bool {
        self.mode == ChangeMode::Following
    }

    /// Reports whether this process must not end before the previous one. When the main process
    /// ends, systemd ends all connections. A process that was replaced in turn still passes
    /// signals on.
    pub(super) fn waits_for_predecessor(&self) -> bool {
        self.predecessor.is_some()
    }

    /// Returns the previous process, if that process is still finishing connections.
    pub(super) fn predecessor(&mut self) -> Option<&mut Predecessor> {
        // Until the takeover is complete, the channel carries the messages of the takeover itself.
        if self.mode == ChangeMode::TakingOver {
            return None;
        }
        self.predecessor.as_mut()
    }

    /// Passes a signal on to the previous process.
    pub(super) fn pass_on(&mut self, signal: ControlSignal) {
        if let Some(predecessor) = self.predecessor() {
            predecessor.signal(signal);
        }
    }

    /// Reports, once, whether the new process had already passed on the signal to drain that this
    /// process has just received.
    pub(super) fn take_passed_drain(&mut self) -> bool {
        std::mem::take(&mut self.has_passed_drain)
    }

    /// Reports, only once, that this process will get no more requests, because a new process has
    /// taken over and idle connections are closed.
    pub(super) fn is_at_rest(&mut self, now: Instant) -> bool {
        self.due.rest_at.take_if(|at| now >= *at).is_some()
    }

    pub(super) async fn next(&mut self) -> Option<UpgradeStep> {
        self.steps.recv().await
    }
}

impl Supervisor {
    /// Starts a new weir process, to hand everything over to it.
    pub(super) fn upgrade(&mut self) {
        let Some(launcher) = &self.upgrade.launcher else {
            tracing::warn!("this process cannot be upgraded in place");
            return;
        };
        if self.is_busy() {
            tracing::warn!("upgrade ignored: the process is starting, stopping or being upgraded");
            return;
        }
        if container::ends_with_this_process() {
            return self.upgrade_failed(container::NO_UPGRADE);
        }
        match launcher.launch() {
            Ok((child, line)) => {
                tracing::info!(
                    pid = child.id(),
                    "new process started, waiting for it to take over"
                );
                self.hand_over_to(line, Some(child));
            }
            Err(error) => self.upgrade_failed(&error.to_string()),
        }
    }

    fn is_busy(&self) -> bool {
        let upgrading = self.upgrade.mode != ChangeMode::Open || self.upgrade.giving.is_some();
        upgrading || self.drain_at.is_some() || self.ending.is_some() || !self.serves
    }

    fn hand_over_to(&mut self, line: UpgradeChannel, child: Option<Child>) {
        let begun = line.try_clone().and_then(|ours| {
            let timeout = self.changes.status.borrow().config.upgrade.timeout;
            let limits = self.tables.borrow().limits.clone();
            upgrade::give(line, child, timeout, limits, self.upgrade.sender.clone())?;
            Ok(ours)
        });
        match begun {
            Ok(ours) => self.upgrade.giving = Some(ours),
            Err(error) => self.upgrade_failed(&error.to_string()),
        }
    }

    /// Handles one step of a handover.
    pub(super) fn step_upgrade(&mut self, step: UpgradeStep) {
        match step {
            UpgradeStep::Knocked(line) => self.knocked(line),
            UpgradeStep::Freeze(reply) if self.ending.is_none() => {
                self.upgrade.mode = ChangeMode::HandingOver;
                self.changes.pause();
                self.upgrade.freezing = Some(reply);
            }
            UpgradeStep::Yield { pid, reply } if self.ending.is_none() => {
                self.upgrade.named = true;
                // This comes before the other process reports that it is ready, because
                // systemd may accept notifications from the main process only.
                self.notifier.main_pid(pid);
                let view = self.handle.view.load_full();
                let limits = view.map(|view| self.tables.borrow().limits.hand_over(&view.table));
                let _ = reply.send((self.changes.is_reloading(), limits.unwrap_or_default()));
            }
            // Dropping the sender rejects the request.
            UpgradeStep::Freeze(_) | UpgradeStep::Yield { .. } => {}
            UpgradeStep::Given(Ok((pid, outbox))) => self.given(pid, outbox),
            UpgradeStep::Given(Err(why)) => self.not_given(&why),
            UpgradeStep::Concluded(Ok(reload)) => self.taken(reload),
            UpgradeStep::Concluded(Err(why)) => self.not_taken(why),
            UpgradeStep::Config(config) => {
                let directives = &self.changes.directives;
                directives.send_modify(|directives| directives.successor = Some(config.into()));
            }
            UpgradeStep::PredecessorServes(epoch) => self.predecessor_serves(epoch),
            UpgradeStep::PredecessorRequests(requests) => {
                self.handle.holds().set_predecessor(requests.holds.clone());
                self.tables.borrow().monitor.set_old_requests(requests);
            }
            UpgradeStep::Lease(lease) => self
                .handle
                .writers()
                .borrow_lease(lease.map(|lease| *lease)),
            UpgradeStep::PredecessorClosed(term) => self.handle.writers().predecessor_closed(term),
            UpgradeStep::PredecessorEnded => {
                self.handle.writers().predecessor_ended();
                let has_rules = self.handle.snapshot().document.has_stateful_rules();
                self.handle
                    .holds()
                    .predecessor_ended(self.upgrade.before.pid, has_rules);
                self.tables
                    .borrow()
                    .monitor
                    .set_old_requests(OldRequests::default());
                self.upgrade.predecessor = None;
                self.upgrade.due.steer_at = Instant::now();
                self.tables.borrow_mut().publisher.set_predecessor(None);
            }
            UpgradeStep::Carry(workers) => self.give_connections(workers),
            UpgradeStep::CarryChannels(first, sockets) => self.take_channels(first, sockets),
            UpgradeStep::SuccessorEnded => {
                self.handle.holds().set_role(ReportingRole::Orphaned);
                if self.upgrade.successor.take().is_some() {
                    self.cannot_follow("the new process has ended");
                }
            }
            UpgradeStep::Signal(ControlSignal::Drain) => self.drain_with_successor(),
            UpgradeStep::Signal(signal) => self.handle_signal(signal),
        }
    }

    /// Asks for the connections of the old processes, if that is due.
    fn ask_for_connections(&mut self) {
        if self.upgrade.predecessor.is_none() {
            self.carrying.end_taking();
        } else if self.carrying.is_due()
            && !self.is_busy()
            && let Some(predecessor) = self.carrying_predecessor()
        {
            self.carrying.ask(&predecessor);
        }
    }

    /// Offers the connections of this process, and of those before it, to the newest one.
    fn give_connections(&mut self, new_workers: usize) {
        if let Some(predecessor) = self.carrying_predecessor() {
            predecessor.ask_for_connections(new_workers);
        }
        if let Some(successor) = &self.upgrade.successor {
            self.carrying.give(new_workers, &successor.outbox);
        }
    }

    /// Passes the channels of an old process to the workers, or on to the process that has asked.
    fn take_channels(&self, first: usize, sockets: Vec<OwnedFd>) {
        let carrying = &self.carrying;
        match &self.upgrade.successor {
            Some(successor) if carrying.is_giving() => {
                successor.outbox.carry_channels(first, sockets);
            }
            _ => carrying.take(first, sockets),
        }
    }

    /// Returns the outbox to the previous process, if that can carry connections.
    fn carrying_predecessor(&self) -> Option<UpgradeOutbox> {
        let predecessor = self.upgrade.predecessor.as_ref()?;
        let report = self.tables.borrow().monitor.old_requests();
        report
            .carrying
            .is_some()
            .then(|| predecessor.outbox().clone())
    }

    /// Drains because the new process does. If systemd signals both, its signal to this
    /// process must not count as the second one, which aborts all connections.
    fn drain_with_successor(&mut self) {
        if !self.is_closing() {
            self.handle_signal(ControlSignal::Drain);
            self.upgrade.has_passed_drain = true;
        }
    }

    fn knocked(&mut self, line: UpgradeChannel) {
        if self.is_busy() {
            line.reject("it is already starting, stopping or being upgraded");
            return;
        }
        if container::ends_with_this_process() {
            line.reject(container::NO_UPGRADE);
            return;
        }
        self.hand_over_to(line, None);
    }

    /// Exchanges the handoff, configurations and confirmations with the other processes.
    pub(super) fn follow_upgrades(&mut self, progress: &PublishProgress) {
        if !self.is_busy() && Instant::now() >= self.upgrade.due.steer_at {
            self.steer_packets(self.upgrade.predecessor.is_some());
        }
        self.ask_for_connections();
        self.carrying.log_when_due();
        // A process that cannot serve a configuration has this long to end.
        let within = self.shutdown().drain_timeout + 2 * GRACE;
        if let Some(predecessor) = self.upgrade.predecessor() {
            predecessor.lead(self.handle.snapshot(), within);
        }
        if let Some(reply) = self.upgrade.freezing.take_if(|_| self.changes.is_paused()) {
            match self.handoff() {
                Ok(handoff) => drop(reply.send(handoff)),
                // Dropping the sender rejects the request.
                Err(error) => tracing::error!(%error, "cannot duplicate the listening sockets"),
            }
        }
        let Some(successor) = &mut self.upgrade.successor else {
            return;
        };
        let status = self.changes.status.borrow();
        let adopted = status.followed.filter(|(epoch, own)| {
            progress.is_adopted(*own) && successor.confirmed != Some(*epoch)
        });
        // A report precedes each confirmation, so that a drain never reads one from before it.
        let now = Instant::now();
        if successor.report_at <= now || adopted.is_some() {
            successor.report_at = now + REPORT_INTERVAL;
            let monitor = self.tables.borrow().monitor.clone();
            successor.report(&monitor, &self.handle, &self.carrying);
        }
        if let Some((epoch, _)) = adopted {
            successor.confirmed = Some(epoch);
            successor.outbox.serves(epoch);
        }
        let failure = status.failure.clone();
        drop(status);
        if let Some(why) = failure {
            self.cannot_follow(&why);
        }
    }

    /// Tells the other nodes, or the process that has taken over, that holds and failovers need not
    /// wait for this one. All workers must have stopped.
    pub(crate) async fn report_stop(&self) {
        let handle = &self.handle;
        let ((), had_lease) = tokio::join!(handle.holds().stop(), handle.writers().stop());
        if let Some(successor) = &self.upgrade.successor
            && (had_lease || handle.snapshot().document.has_stateful_rules())
        {
            let monitor = self.tables.borrow().monitor.clone();
            successor.report(&monitor, &self.handle, &self.carrying);
            tokio::time::sleep(LAST_REPORT_WITHIN).await;
        }
    }

    /// Leads new clients of HTTP/3 to this process.
    fn steer_packets(&mut self, has_predecessor: bool) {
        self.tables.borrow().planner.quic.steer(has_predecessor);
        self.upgrade.due.steer_at = Instant::now() + STEERING_INTERVAL;
    }

    fn predecessor_serves(&mut self, epoch: Epoch) {
        if let Some(predecessor) = self.upgrade.predecessor() {
            predecessor.confirmed();
        }
        self.tables
            .borrow_mut()
            .publisher
            .set_predecessor(Some(epoch));
    }

    /// Drains as at a shutdown, because the connections of this process would miss changes.
    fn cannot_follow(&mut self, why: &str) {
        if !self.is_closing() {
            tracing::warn!(
                why,
                "the old process cannot follow changes: its connections end within [shutdown] \
                 drain_timeout"
            );
            self.handle_signal(ControlSignal::Drain);
        }
        if let Some(ending) = &mut self.ending {
            ending.follows_changes = false;
        }
    }

    fn handoff(&self) -> io::Result<Handoff> {
        let snapshot = self.handle.snapshot();
        let tables = self.tables.borrow();
        let admin = self.services.admin.duplicates()?;
        let socket = self.upgrade.socket.as_ref();
        let heartbeats = self.services.heartbeats.as_ref();
        let gossip = self.services.gossip.as_ref();
        let store = self.services.reachability.as_ref();
        tables.health.set_handed_over(true);
        let writers = self.handle.writers().hand_over(&self.handle);
        Ok(Handoff {
            listeners: tables.planner.duplicates()?,
            quic: tables.planner.quic.duplicates()?,
            admin: admin.tcp,
            admin_unix: admin.unix,
            gossip: gossip.map(|socket| socket.duplicate()).transpose()?,
            heartbeat: heartbeats.map(|socket| socket.duplicate()).transpose()?,
            dns: self.services.dns_sockets()?,
            socket: socket.map(UpgradeSocket::duplicate).transpose()?,
            state: HandedState {
                pid: std::process::id(),
                epoch: snapshot.epoch,
                content_hash: adopted_hash(&snapshot, &tables.progress()),
                origin: tables.health.origin(),
                known: tables.health.snapshots(),
                states: snapshot.document.states_since(&snapshot.file),
                quic: tables.planner.quic.layouts(),
                is_store_current: store.is_some_and(ReachabilityLog::is_current),
                hash_seed: Some(self.changes.status.borrow().config.hash_seed),
                // The new process may have another working directory.
                store_path: snapshot
                    .store_path
                    .as_ref()
                    .and_then(|path| absolute(path).ok()),
                has_stateful_rules: snapshot.document.has_stateful_rules(),
                unsaved: UnsavedChanges::new(&snapshot),
                token_keys: HandedKeys::new(tables.planner.issuers().fetched_sets())
                    .with_client_seed(tables.planner.client_seed()),
                names: self.handle.names.hand_over(&snapshot.facts.resolved),
                writers: Some(writers),
            },
        })
    }

    /// Handles a completed handover: the other process serves in place of this one.
    fn given(&mut self, new_pid: u32, outbox: UpgradeOutbox) {
        tracing::info!(
            new_pid,
            old_pid = std::process::id(),
            "the new process serves, the old one finishes open requests"
        );
        self.upgrade.giving = None;
        self.upgrade.socket = None;
        self.upgrade.mode = ChangeMode::Following;
        self.handle.holds().set_role(ReportingRole::Replaced);
        self.handle.writers().given(&outbox);
        // The new process reads the file again if that is due.
        self.notifier.is_reloading = false;
        self.notifier.end_watchdog();
        self.services.leave_to_successor();
        self.handle.health().continue_alone();
        self.tables.borrow_mut().planner.stop_listening();
        if self.ending.is_none() {
            self.leave_to_another();
            self.upgrade.successor = Some(Successor {
                outbox,
                confirmed: None,
                report_at: Instant::now(),
            });
        }
    }

    /// Handles a failed handover: everything stays as it was.
    fn not_given(&mut self, why: &str) {
        if self.upgrade.mode == ChangeMode::HandingOver {
            // The other process may have served requests.
            self.handle.holds().note_unanswered();
        }
        self.upgrade.giving = None;
        self.upgrade.freezing = None;
        self.upgrade.mode = ChangeMode::Open;
        self.handle.health().set_handed_over(false);
        self.handle.writers().keep();
        self.tables.borrow().limits.keep();
        if std::mem::take(&mut self.upgrade.named) {
            self.notifier.main_pid(std::process::id());
        }
        if self.ending.is_none() {
            // The other process may still finish connections.
            self.steer_packets(true);
            self.upgrade_failed(why);
        }
    }

    fn upgrade_failed(&self, why: &str) {
        tracing::error!(why, "upgrade failed, this process continues");
        // Counted after logging, so that the reason is in the log once the counter rises.
        self.tables.borrow().stats.upgrade_failures.inc();
    }

    /// Reports to the old process that every worker serves, so that it may stop.
    pub(super) fn conclude_when_taking(&mut self) {
        let Some(claim) = self.upgrade.claim.take() else {
            return;
        };
        self.steer_packets(true);
        let limits = self.tables.borrow().limits.clone();
        match conclude(claim, limits, self.upgrade.sender.clone()) {
            Ok(outbox) => {
                let predecessor =
                    Predecessor::new(outbox, self.upgrade.before, self.handle.snapshot());
                self.tables
                    .borrow_mut()
                    .publisher
                    .set_predecessor(Some(predecessor.first_epoch()));
                self.upgrade.predecessor = Some(predecessor);
                self.tables
                    .borrow()
                    .monitor
                    .set_old_requests(OldRequests::unknown());
            }
            // The channel closes without a message, so the other process continues.
            Err(error) => self.not_taken(error.to_string()),
        }
    }

    /// Handles a completed takeover: this process is the main one from now on.
    fn taken(&mut self, reload: bool) {
        self.handle.holds().set_role(ReportingRole::Main);
        let predecessor = self.upgrade.predecessor.as_ref();
        self.handle
            .writers()
            .taken(predecessor.map(Predecessor::outbox));
        self.upgrade.mode = ChangeMode::Open;
        if self.ending.is_some() {
            self.upgrade.pass_on(ControlSignal::Drain);
        }
        if self
            .changes
            .status
            .borrow()
            .config
            .upgrade
            .carry_connections
        {
            self.carrying.begin_taking();
        }
        if reload {
            self.changes.request_reload();
        }
        tracing::info!(
            epoch = %self.handle.snapshot().epoch,
            new_pid = std::process::id(),
            old_pid = self.upgrade.before.pid,
            "took over from the old process"
        );
        self.open_for_all();
    }

    /// Handles a failed takeover: the old process continues, and this one drains.
    fn not_taken(&mut self, why: String) {
        tracing::error!(why, "takeover failed, the old process continues");
        self.upgrade.kept = Some(why);
        self.handle.holds().set_role(ReportingRole::Orphaned);
        self.upgrade.predecessor = None;
        if self.ending.is_none() {
            self.leave_to_another();
        }
    }

    /// Drains and ends while another process accepts on the same sockets. Idle connections stay
    /// open for `[shutdown] drain_timeout`: a client that sends one more request gets its response,
    /// and can then reconnect to the same address. Open requests may take any time, unless
    /// `[upgrade] drain_timeout` limits it.
    fn leave_to_another(&mut self) {
        let idle = self.shutdown().drain_timeout;
        let within = self.changes.status.borrow().config.upgrade.drain_timeout;
        self.tables.borrow_mut().publisher.drain(DrainLimits {
            is_replaced: true,
            within,
            drain_idle_timeout: idle,
        });
        let now = Instant::now();
        self.upgrade.due.rest_at = Some(now + idle);
        self.ending = Some(ShutdownProgress {
            deadline: within.map(|within| now + within + GRACE),
            limit: within.and(Some("[upgrade] drain_timeout")),
            is_replaced: true,
            follows_changes: true,
            stopped: false,
            died: Vec::new(),
        });
    }

    /// Cancels a handover in progress and notifies the other process.
    pub(super) fn break_off(&mut self) {
        self.upgrade.freezing = None;
        if let Some(line) = self.upgrade.giving.take()
            && !self.upgrade.named
        {
            line.reject("it is shutting down");
        }
    }
}
