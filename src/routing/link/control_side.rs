//! The control thread's side of the protocol: publishes tables, tracks their progress, frees them.
//!
//! A table goes to every worker or to none. Room is checked first, and if a worker has not read or
//! acknowledged earlier messages, the whole publication is rejected rather than letting workers
//! drift apart. Tables come back here to be freed, so that freeing a large one never stalls a
//! request.

use std::fmt;

use weir_balance::backends::attempt::HealthReport;
use weir_base::epoch::Epoch;
use weir_base::id::WorkerId;

use crate::parts::{Inbox, LinkParts, Live, Numbered, Outbox, Signal};
use crate::{DrainLimits, FromWorker, ListenSocket, ToWorker, unacknowledged_tables_max};

/// The control thread's end of the link to one worker.
pub struct ControlEnd<P: LinkParts = Live> {
    pub(super) to_worker: P::Outbox<ToWorker<P::Table>>,
    pub(super) from_worker: P::Inbox<FromWorker<P::Table>>,
    pub(super) kick_worker: P::Signal,
}

/// The state of a worker, as far as its messages show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerState {
    /// Its thread ended without a final message: a defect.
    Died,
    /// Serving, or draining.
    Running,
    /// Stopped on request.
    Stopped {
        /// Connections it aborted.
        cut: usize,
    },
}

/// The progress of one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerProgress {
    /// Epoch by which it routes new requests; 0 before the first table.
    pub adopted: Epoch,
    /// Epochs of the tables it has, oldest first, including those still in the ring.
    pub held: Vec<Epoch>,
    pub state: WorkerState,
}

impl WorkerProgress {
    /// Returns the number of tables sent and not yet acknowledged: the epochs beyond the adopted
    /// one.
    fn unacknowledged(&self) -> usize {
        self.held
            .iter()
            .filter(|epoch| **epoch > self.adopted)
            .count()
    }
}

/// The reason why a table was not published; no worker has received it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The threads of these workers have died.
    #[error("workers ended: {}", WorkerIds(.0))]
    Ended(Vec<WorkerId>),
    /// The epoch is not newer than the previous one.
    #[error("epoch not newer than the published one")]
    NotNewer,
    /// These workers have not read or acknowledged their earlier messages.
    #[error("workers stuck: {}", WorkerIds(.0))]
    Stuck(Vec<WorkerId>),
}

/// Formats worker numbers for messages to operators.
pub struct WorkerIds<'a>(pub &'a [WorkerId]);

impl fmt::Display for WorkerIds<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, worker) in self.0.iter().enumerate() {
            let comma = if position == 0 { "" } else { ", " };
            write!(f, "{comma}{}", worker.0)?;
        }
        Ok(())
    }
}

/// The control thread's ends of all links, and the state that the workers have reported.
pub struct ControlSide<P: LinkParts = Live> {
    pub(super) ends: Vec<ControlEnd<P>>,
    published: Epoch,
    pub(super) workers: Vec<WorkerProgress>,
    pub(super) reports: Vec<HealthReport>,
}

impl<P: LinkParts> ControlSide<P> {
    /// Creates the control thread's side of the links to these workers, in their order.
    #[must_use]
    pub fn new(ends: Vec<ControlEnd<P>>) -> Self {
        let fresh = WorkerProgress {
            adopted: Epoch(0),
            held: Vec::new(),
            state: WorkerState::Running,
        };
        ControlSide {
            published: Epoch(0),
            workers: vec![fresh; ends.len()],
            reports: Vec::new(),
            ends,
        }
    }

    /// Returns the newest epoch sent.
    #[must_use]
    pub fn published(&self) -> Epoch {
        self.published
    }

    /// Returns the progress of each worker, in order.
    #[must_use]
    pub fn workers(&self) -> &[WorkerProgress] {
        &self.workers
    }

    /// Checks whether a table could be published now.
    ///
    /// # Errors
    /// The error that [`ControlSide::publish`] would return.
    pub fn check_room(&self) -> Result<(), PublishError> {
        let ended = self.select(|_, worker| worker.state == WorkerState::Died);
        if !ended.is_empty() {
            return Err(PublishError::Ended(ended));
        }
        // Counting unacknowledged tables is enough for both directions: each takes at most one slot
        // towards the worker, and its acknowledgement one slot back.
        let stuck = self.select(|end, worker| {
            let unacknowledged_max = unacknowledged_tables_max(end.to_worker.capacity());
            worker.state == WorkerState::Running && worker.unacknowledged() >= unacknowledged_max
        });
        if stuck.is_empty() {
            Ok(())
        } else {
            Err(PublishError::Stuck(stuck))
        }
    }

    /// Sends a table to every worker that has not stopped, each with its sockets for new listeners
    /// (one list per worker).
    ///
    /// # Errors
    /// When the epoch is not newer or a worker cannot take the table; then no worker gets it.
    pub fn publish(
        &mut self,
        table: &P::Table,
        sockets: Vec<Vec<ListenSocket>>,
    ) -> Result<(), PublishError> {
        let workers = self.ends.len();
        assert_eq!(sockets.len(), workers, "one list of sockets per worker");
        let epoch = table.epoch();
        if epoch <= self.published {
            return Err(PublishError::NotNewer);
        }
        self.check_room()?;
        self.published = epoch;
        let parties = self.ends.iter_mut().zip(&mut self.workers).zip(sockets);
        for ((end, worker), sockets) in parties {
            if worker.state != WorkerState::Running {
                continue;
            }
            worker.held.push(epoch);
            let table = table.clone();
            end.send(ToWorker::Adopt { table, sockets });
        }
        Ok(())
    }

    /// Asks every worker to finish its connections and then stop.
    pub fn drain(&mut self, how: DrainLimits) {
        let ends = self.ends.iter_mut();
        ends.for_each(|end| end.send(ToWorker::Drain(how)));
    }

    /// Asks every worker to stop at once.
    pub fn stop(&mut self) {
        let ends = self.ends.iter_mut();
        ends.for_each(|end| end.send(ToWorker::Stop));
    }

    /// Reads the workers' messages, frees the tables they returned, and detects workers that died.
    /// Call it after every kick, and clear the kick first.
    pub fn receive(&mut self) {
        for (end, worker) in self.ends.iter_mut().zip(&mut self.workers) {
            // Checked first, so that everything the thread sent before it ended is read below.
            let gone = end.from_worker.is_abandoned();
            end.take_messages(worker, &mut self.reports);
            if gone && worker.state == WorkerState::Running {
                worker.state = WorkerState::Died;
            }
        }
    }

    /// Returns the reports received since the last call, in the order each worker sent them.
    pub fn take_reports(&mut self) -> Vec<HealthReport> {
        std::mem::take(&mut self.reports)
    }

    fn select(
        &self,
        is_selected: impl Fn(&ControlEnd<P>, &WorkerProgress) -> bool,
    ) -> Vec<WorkerId> {
        let parties = self.ends.iter().zip(&self.workers);
        let numbered = (0_u16..).map(WorkerId).zip(parties);
        numbered
            .filter(|(_, (end, worker))| is_selected(end, worker))
            .map(|(id, _)| id)
            .collect()
    }
}

impl<P: LinkParts> ControlEnd<P> {
    /// Sends a message. It is lost if the worker is gone, which its progress shows, or if the
    /// worker is stuck and already has a drain and a stop message in its ring.
    fn send(&mut self, message: ToWorker<P::Table>) {
        let _ = self.to_worker.push(message);
        self.kick_worker.kick();
    }

    pub(super) fn take_messages(
        &mut self,
        worker: &mut WorkerProgress,
        reports: &mut Vec<HealthReport>,
    ) {
        while let Some(message) = self.from_worker.pop() {
            match message {
                FromWorker::Adopted(epoch) => worker.adopted = worker.adopted.max(epoch),
                FromWorker::Reported(report) => reports.push(report),
                FromWorker::Retired(table) => {
                    worker.held.retain(|epoch| *epoch != table.epoch());
                    drop(table);
                }
                FromWorker::Stopped { cut } => worker.state = WorkerState::Stopped { cut },
            }
        }
    }
}
