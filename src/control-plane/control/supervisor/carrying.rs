//! Connects the workers of an old process to those of the newest one, so that they can carry
//! connections over (`[upgrade] carry_connections`). No connection passes this thread.
//!
//! The request travels down the chain of old processes, and their channels travel up. So each
//! upgrade gives the connections that have stayed behind in earlier ones another chance.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_link::carrying::{CarryChannel, CarryOrder, CarryProgress};
use weir_link::connection_dump::Inquiry;
use weir_runtime::task::spawn;

use crate::inquiries::WorkerInquiries;
use crate::interfaces::admin_interface::ControlState;
use crate::upgrade::UpgradeOutbox;

/// Time after a takeover until the new process asks for connections. A version that fails at once
/// takes none with it.
const PROBATION: Duration = Duration::from_secs(5);

/// Minimum times before the first line about the progress, and between two.
const FIRST_LOG_AFTER: Duration = Duration::from_secs(1);
const LOG_EVERY: Duration = Duration::from_secs(5);

pub(crate) struct Carrying {
    workers: WorkerInquiries,
    worker_count: usize,
    /// The time at which this process asks for the connections of its predecessors.
    ask_at: Option<Instant>,
    /// The progress of each worker; empty until a later process has asked for connections.
    progress: Vec<Arc<Mutex<CarryProgress>>>,
    logged: CarryProgress,
    log_at: Instant,
}

impl Carrying {
    pub(crate) fn new(node: &ControlState) -> Carrying {
        Carrying {
            workers: node.dump_requesters.clone(),
            worker_count: node.workers.len(),
            ask_at: None,
            progress: Vec::new(),
            logged: CarryProgress::default(),
            log_at: Instant::now(),
        }
    }

    /// Begins the time after which this process, which has just taken over, asks for connections.
    pub(super) fn begin_probation(&mut self) {
        self.ask_at = Some(Instant::now() + PROBATION);
    }

    pub(super) fn is_due(&self) -> bool {
        self.ask_at.is_some_and(|at| at <= Instant::now())
    }

    pub(super) fn ask(&mut self, predecessor: &UpgradeOutbox) {
        self.ask_at = None;
        predecessor.ask_for_connections(self.worker_count);
    }

    /// Reports whether a later process has asked for connections.
    pub(super) fn is_giving(&self) -> bool {
        !self.progress.is_empty()
    }

    /// Has the workers offer their connections to those of the newest process. Every worker of
    /// either process gets at least one channel.
    pub(super) fn give(&mut self, new_workers: usize, successor: &UpgradeOutbox) {
        let mut channels = self.for_each_worker();
        let mut sockets = Vec::new();
        for worker in (0..self.worker_count)
            .cycle()
            .take(new_workers.max(self.worker_count))
        {
            let (channel, socket) = match CarryChannel::pair() {
                Ok(pair) => pair,
                Err(error) => return tracing::warn!(%error, "cannot carry connections"),
            };
            channels[worker].push(channel);
            sockets.push(socket);
        }
        tracing::info!(
            pid = std::process::id(),
            "carrying connections to the new process"
        );
        self.progress.resize_with(self.worker_count, Arc::default);
        let orders = channels.into_iter().zip(&self.progress);
        self.order(orders.map(|(own, progress)| CarryOrder::Give(own, Arc::clone(progress))));
        successor.carry_channels(0, sockets);
        self.log_at = Instant::now() + FIRST_LOG_AFTER;
    }

    /// Has the workers take connections from these channels in turn, beginning with `first`.
    pub(super) fn take(&self, first: usize, sockets: Vec<OwnedFd>) {
        let mut channels = self.for_each_worker();
        let workers = (0..self.worker_count)
            .cycle()
            .skip(first % self.worker_count);
        for (worker, socket) in workers.zip(sockets) {
            channels[worker].push(socket.into());
        }
        self.order(channels.into_iter().map(CarryOrder::Take));
    }

    /// Returns the progress of this process.
    pub(super) fn progress(&self) -> CarryProgress {
        let mut sum = CarryProgress::default();
        for worker in &self.progress {
            sum.add(&worker.lock());
        }
        sum
    }

    pub(super) fn log_when_due(&mut self) {
        if self.is_giving() && self.log_at <= Instant::now() {
            self.log();
        }
    }

    /// Logs the progress, if it has changed.
    pub(super) fn log(&mut self) {
        let progress = self.progress();
        if progress != self.logged {
            let pid = std::process::id();
            tracing::info!(pid, "connections of the old process: {progress}");
            self.logged = progress;
            self.log_at = Instant::now() + LOG_EVERY;
        }
    }

    fn for_each_worker(&self) -> Vec<Vec<CarryChannel>> {
        (0..self.worker_count).map(|_| Vec::new()).collect()
    }

    fn order(&self, orders: impl Iterator<Item = CarryOrder>) {
        let inquiries = orders.map(Inquiry::Carry).collect();
        spawn(self.workers.clone().order(inquiries));
    }
}
