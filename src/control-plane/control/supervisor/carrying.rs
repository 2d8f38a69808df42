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

/// Minimum times before the first line about the progress, and between two.
const FIRST_LOG_AFTER: Duration = Duration::from_secs(1);
const LOG_EVERY: Duration = Duration::from_secs(5);

pub(crate) struct Carrying {
    workers: WorkerInquiries,
    worker_count: usize,
    taking: TakingStage,
    /// The progress of each worker; empty until a later process has asked for connections.
    progress: Vec<Arc<Mutex<CarryProgress>>>,
    logged: CarryProgress,
    log_at: Instant,
}

/// The progress of this process in getting the connections of its predecessors.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TakingStage {
    Due,
    Asked,
    Over,
}

impl Carrying {
    pub(crate) fn new(node: &ControlState) -> Carrying {
        Carrying {
            workers: node.dump_requesters.clone(),
            worker_count: node.workers.len(),
            taking: TakingStage::Over,
            progress: Vec::new(),
            logged: CarryProgress::default(),
            log_at: Instant::now(),
        }
    }

    /// Records that this process has taken over, and wants the connections.
    pub(super) fn begin_taking(&mut self) {
        self.taking = TakingStage::Due;
    }

    pub(super) fn is_due(&self) -> bool {
        self.taking == TakingStage::Due
    }

    pub(super) fn ask(&mut self, predecessor: &UpgradeOutbox) {
        self.taking = TakingStage::Asked;
        predecessor.ask_for_connections(self.worker_count);
    }

    /// Tells the workers, once, to wait for no flows, because the previous process has ended.
    pub(super) fn end_taking(&mut self) {
        if std::mem::replace(&mut self.taking, TakingStage::Over) != TakingStage::Over {
            self.take(0, Vec::new());
        }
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
