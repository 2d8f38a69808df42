//! Sends tables to the workers and tracks which worker serves which epoch.
//!
//! `link::control_side` describes the protocol. The result is a [`PublishProgress`] that other
//! tasks watch; only the owner of the publisher updates it, by calling [`Publisher::receive`] after
//! a wake-up.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use weir_balance::backends::attempt::HealthReport;
use weir_balance::table::Table;
use weir_base::epoch::Epoch;
use weir_base::id::WorkerId;
use weir_link::control_side::{ControlEnd, ControlSide, PublishError, WorkerProgress, WorkerState};
use weir_link::{DrainLimits, ListenSocket};
use weir_state::LifecyclePhase;

/// The progress of the workers in adopting tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishProgress {
    /// The phase of the node.
    pub phase: LifecyclePhase,
    /// The newest epoch that was sent.
    pub published: Epoch,
    /// The progress of each worker, in order.
    pub workers: Vec<WorkerProgress>,
    /// The epoch that the process from before an upgrade serves, as long as it has connections.
    pub predecessor: Option<Epoch>,
}

impl PublishProgress {
    /// Returns the workers that serve an older epoch than this one.
    #[must_use]
    pub fn lagging_workers(&self, epoch: Epoch) -> Vec<WorkerId> {
        self.select(|worker| {
            worker.adopted < epoch && !matches!(worker.state, WorkerState::Stopped { .. })
        })
    }

    /// Reports whether every connection of this node is served by this epoch or a newer one.
    pub(crate) fn is_adopted(&self, epoch: Epoch) -> bool {
        let predecessor = self.predecessor;
        self.lagging_workers(epoch).is_empty() && predecessor.is_none_or(|served| served >= epoch)
    }

    /// Returns the epoch that each worker serves. The process from before an upgrade counts as one
    /// more worker.
    pub(crate) fn adopted_epochs(&self) -> Vec<Epoch> {
        let workers = self.workers.iter().map(|worker| worker.adopted);
        workers.chain(self.predecessor).collect()
    }

    /// Returns the workers whose threads have died.
    #[must_use]
    pub fn died(&self) -> Vec<WorkerId> {
        self.select(|worker| worker.state == WorkerState::Died)
    }

    /// Returns the workers that have not ended.
    #[must_use]
    pub fn running(&self) -> Vec<WorkerId> {
        self.select(|worker| worker.state == WorkerState::Running)
    }

    /// Returns the epochs of all tables that any worker still has, oldest first.
    #[must_use]
    pub fn held(&self) -> Vec<Epoch> {
        let held: BTreeSet<Epoch> = self
            .workers
            .iter()
            .flat_map(|worker| &worker.held)
            .copied()
            .collect();
        held.into_iter().collect()
    }

    /// Returns the number of connections aborted by workers that have ended.
    #[must_use]
    pub fn cut(&self) -> usize {
        self.workers
            .iter()
            .map(|worker| match worker.state {
                WorkerState::Stopped { cut } => cut,
                WorkerState::Died | WorkerState::Running => 0,
            })
            .sum()
    }

    fn select(&self, wanted: impl Fn(&WorkerProgress) -> bool) -> Vec<WorkerId> {
        let numbered = (0_u16..).map(WorkerId).zip(&self.workers);
        numbered
            .filter(|(_, worker)| wanted(worker))
            .map(|(id, _)| id)
            .collect()
    }
}

/// Waits until every worker serves `epoch` or a newer one, also those of a process from before an
/// upgrade. The owner of the publisher must keep calling [`Publisher::receive`] meanwhile.
///
/// # Errors
/// The workers that do not serve it within `timeout`.
pub(crate) async fn wait_adopted(
    progress: &mut watch::Receiver<PublishProgress>,
    epoch: Epoch,
    timeout: Duration,
) -> Result<(), Vec<WorkerId>> {
    let adopted = progress.wait_for(|now| now.is_adopted(epoch));
    let in_time = matches!(tokio::time::timeout(timeout, adopted).await, Ok(Ok(_)));
    if in_time {
        Ok(())
    } else {
        Err(progress.borrow().lagging_workers(epoch))
    }
}

/// The control thread's ends of the channels to all workers.
pub(crate) struct Publisher {
    side: ControlSide,
    progress: watch::Sender<PublishProgress>,
    predecessor: Option<Epoch>,
    /// The last table that also serves a later epoch, and that epoch.
    extended: Option<(Epoch, Epoch)>,
}

impl Publisher {
    /// Creates a publisher to these workers, in their order.
    #[must_use]
    pub(crate) fn new(ends: Vec<ControlEnd>) -> Self {
        let side = ControlSide::new(ends);
        let progress = PublishProgress {
            phase: LifecyclePhase::Starting,
            published: side.published(),
            workers: side.workers().to_vec(),
            predecessor: None,
        };
        Publisher {
            side,
            progress: watch::Sender::new(progress),
            predecessor: None,
            extended: None,
        }
    }

    /// Returns a receiver that is notified of progress.
    #[must_use]
    pub(crate) fn watch(&self) -> watch::Receiver<PublishProgress> {
        self.progress.subscribe()
    }

    #[must_use]
    pub(crate) fn workers(&self) -> usize {
        self.side.workers().len()
    }

    /// Checks whether a table could be published now. Called before sockets are bound for it.
    ///
    /// # Errors
    /// The error that [`Publisher::publish`] would return.
    pub(crate) fn check_room(&self) -> Result<(), PublishError> {
        self.side.check_room()
    }

    /// Sends a table to every worker, each with its sockets of new listeners (one list per worker).
    ///
    /// # Errors
    /// If the epoch is not newer or a worker cannot take the table; then no worker gets it.
    pub(crate) fn publish(
        &mut self,
        table: Arc<Table>,
        sockets: Vec<Vec<ListenSocket>>,
    ) -> Result<(), PublishError> {
        self.side.publish(&table, sockets)?;
        self.show(|_| {});
        Ok(())
    }

    /// Records that the newest table also serves this later epoch, which differs only in states of
    /// backends. To all readers of the progress, its workers then serve that epoch.
    pub(crate) fn extend_to(&mut self, epoch: Epoch) {
        self.extended = Some((self.side.published(), epoch));
        self.show(|_| {});
    }

    /// Returns the newest epoch that the table of `epoch` serves.
    fn served_by(&self, epoch: Epoch) -> Epoch {
        match self.extended {
            Some((table, newest)) if table == epoch => newest,
            _ => epoch,
        }
    }

    /// Records what the process from before an upgrade serves; `None` once it has ended.
    pub(crate) fn set_predecessor(&mut self, served: Option<Epoch>) {
        self.predecessor = served;
        self.show(|_| {});
    }

    /// Returns what workers have reported about backends since the last call.
    pub(crate) fn take_reports(&mut self) -> Vec<HealthReport> {
        self.side.take_reports()
    }

    /// Lets every worker drain and end.
    pub(crate) fn drain(&mut self, how: DrainLimits) {
        self.show(|progress| progress.phase = LifecyclePhase::Draining);
        self.side.drain(how);
    }

    /// Stops every worker at once.
    pub(crate) fn stop(&mut self) {
        self.show(|progress| progress.phase = LifecyclePhase::Draining);
        self.side.stop();
    }

    /// Receives the messages of the workers, frees the tables that they returned, and notices
    /// workers that died. Call it after every wake-up, and now and then without one, in case a
    /// thread ended without unwinding.
    pub(crate) fn receive(&mut self) {
        self.side.receive();
        self.show(|next| {
            let first = next.published > Epoch(0) && next.lagging_workers(Epoch(1)).is_empty();
            if next.phase == LifecyclePhase::Starting && first {
                next.phase = LifecyclePhase::Serving;
            }
        });
    }

    /// Updates the progress, and notifies its watchers if it has changed.
    fn show(&self, change: impl FnOnce(&mut PublishProgress)) {
        self.progress.send_if_modified(|progress| {
            let mut next = PublishProgress {
                phase: progress.phase,
                published: self.served_by(self.side.published()),
                workers: self.side.workers().to_vec(),
                predecessor: self.predecessor,
            };
            for worker in &mut next.workers {
                worker.adopted = self.served_by(worker.adopted);
            }
            change(&mut next);
            let changed = *progress != next;
            *progress = next;
            changed
        });
    }
}

/// Stops the workers, because nothing could control them afterwards.
impl Drop for Publisher {
    fn drop(&mut self) {
        self.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fake_worker::{self, WorkerBehaviour};
    use weir_base::limits::TO_WORKER_MAX;
    use weir_link::worker_side::{WorkerEnd, WorkerSide};
    use weir_link::{ToWorker, link, unacknowledged_tables_max};
    use weir_runtime::kick::Kick;
    use weir_runtime::kick_waiter::KickWaiter;

    fn table(epoch: u64) -> Arc<Table> {
        Arc::new(Table {
            epoch: Epoch(epoch),
            ..Table::default()
        })
    }

    fn links(workers: usize) -> (Publisher, KickWaiter, Vec<WorkerEnd>) {
        let kick = Kick::new().unwrap();
        let pairs = (0..workers).map(|_| link(&kick).unwrap());
        let (ends, workers): (Vec<_>, Vec<_>) = pairs.unzip();
        (
            Publisher::new(ends),
            KickWaiter::new(kick).unwrap(),
            workers,
        )
    }

    fn none(workers: usize) -> Vec<Vec<ListenSocket>> {
        (0..workers).map(|_| Vec::new()).collect()
    }

    async fn until(
        publisher: &mut Publisher,
        waiter: &KickWaiter,
        holds: impl Fn(&PublishProgress) -> bool,
    ) {
        tokio::time::timeout(Duration::from_secs(10), async {
            loop {
                publisher.receive();
                if holds(&publisher.watch().borrow()) {
                    return;
                }
                let pause = Duration::from_millis(20);
                let _ = tokio::time::timeout(pause, waiter.kicked()).await;
            }
        })
        .await
        .expect("reached in time");
    }

    #[tokio::test]
    async fn every_worker_adopts_new_tables_and_old_ones_are_freed() {
        let (mut publisher, waiter, workers) = links(3);
        let _threads = fake_worker::start(workers, WorkerBehaviour::Good);
        let first = table(1);
        let weak = Arc::downgrade(&first);
        publisher.publish(first, none(3)).unwrap();
        assert_eq!(publisher.watch().borrow().phase, LifecyclePhase::Starting);
        until(&mut publisher, &waiter, |now| {
            now.lagging_workers(Epoch(1)).is_empty()
        })
        .await;
        assert_eq!(publisher.watch().borrow().phase, LifecyclePhase::Serving);
        publisher.publish(table(2), none(3)).unwrap();
        let freed =
            |now: &PublishProgress| now.workers.iter().all(|worker| worker.held == [Epoch(2)]);
        until(&mut publisher, &waiter, |now| {
            now.lagging_workers(Epoch(2)).is_empty() && freed(now)
        })
        .await;
        assert!(weak.upgrade().is_none());
        assert_eq!(publisher.watch().borrow().published, Epoch(2));
        assert_eq!(
            publisher.publish(table(2), none(3)),
            Err(PublishError::NotNewer)
        );
        publisher.drain(DrainLimits {
            is_replaced: false,
            within: Some(Duration::ZERO),
            drain_idle_timeout: Duration::ZERO,
        });
        until(&mut publisher, &waiter, |now| now.running().is_empty()).await;
        let progress = publisher.watch().borrow().clone();
        assert_eq!(
            (progress.phase, progress.cut(), progress.died()),
            (LifecyclePhase::Draining, 0, vec![])
        );
    }

    #[tokio::test]
    async fn workers_serve_an_epoch_without_a_table_of_its_own_by_the_table_before() {
        let (mut publisher, waiter, workers) = links(2);
        let _threads = fake_worker::start(workers, WorkerBehaviour::Good);
        publisher.publish(table(1), none(2)).unwrap();
        publisher.extend_to(Epoch(2));
        publisher.extend_to(Epoch(3));
        assert_eq!(publisher.watch().borrow().published, Epoch(3));
        assert!(!publisher.watch().borrow().is_adopted(Epoch(1)));
        until(&mut publisher, &waiter, |now| now.is_adopted(Epoch(3))).await;
        assert!(!publisher.watch().borrow().is_adopted(Epoch(4)));
        publisher.publish(table(4), none(2)).unwrap();
        until(&mut publisher, &waiter, |now| now.is_adopted(Epoch(4))).await;
    }

    #[tokio::test]
    async fn stuck_worker_is_named_and_blocks_publishing_to_all() {
        let (mut publisher, waiter, mut workers) = links(2);
        let mut sleeper = WorkerSide::new(workers.pop().unwrap());
        let _threads = fake_worker::start(workers, WorkerBehaviour::Good);
        publisher.publish(table(1), none(2)).unwrap();
        let mut watch = publisher.watch();
        let receiving = async {
            loop {
                publisher.receive();
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            () = receiving => unreachable!(),
            missing = wait_adopted(&mut watch, Epoch(1), Duration::from_millis(100)) => {
                assert_eq!(missing, Err(vec![WorkerId(1)]));
            }
        }
        let last = unacknowledged_tables_max(TO_WORKER_MAX) as u64;
        for epoch in 2..=last {
            publisher.publish(table(epoch), none(2)).unwrap();
            publisher.receive();
        }
        let caught_up = |now: &PublishProgress| now.workers[0].adopted == Epoch(last);
        until(&mut publisher, &waiter, caught_up).await;
        let stuck = || Err(PublishError::Stuck(vec![WorkerId(1)]));
        assert_eq!(publisher.publish(table(1000), none(2)), stuck());
        assert_eq!(publisher.watch().borrow().published.0, last);
        // Reading the message is not enough: the table must be returned as well.
        let Some(ToWorker::Adopt { table: first, .. }) = sleeper.next_message() else {
            panic!("a table was sent");
        };
        assert_eq!(publisher.publish(table(1000), none(2)), stuck());
        let first = sleeper.admit(first).unwrap();
        sleeper.adopt(first);
        publisher.receive();
        publisher.publish(table(1000), none(2)).unwrap();
    }

    #[tokio::test]
    async fn dead_worker_is_distinguished_from_a_stopped_one() {
        let (mut publisher, waiter, mut workers) = links(2);
        drop(workers.pop());
        let _threads = fake_worker::start(workers, WorkerBehaviour::Good);
        until(&mut publisher, &waiter, |now| now.died() == [WorkerId(1)]).await;
        let rejected = Err(PublishError::Ended(vec![WorkerId(1)]));
        assert_eq!(publisher.publish(table(1), none(2)), rejected);
        publisher.stop();
        until(&mut publisher, &waiter, |now| now.running().is_empty()).await;
        assert_eq!(publisher.watch().borrow().died(), [WorkerId(1)]);
    }
}
