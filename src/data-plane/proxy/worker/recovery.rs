//! Replaces a worker that has panicked, so that a defect ends only its connections.
//!
//! After a panic, no invariant of the data plane can be trusted. So it is not shut down but
//! dropped, which closes its sockets and returns its permits, and the gauges that only this worker
//! writes are set to 0. A new data plane on the same thread takes over the table and the listening
//! sockets, with the clients in their backlogs.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use weir_balance::backends::queue::WaitQueue;
use weir_balance::table::Table;
use weir_runtime::driver::Driver;
use weir_runtime::executor::EventLoop;

use super::Worker;
use super::closing::ClosingQueue;
use super::old_tables::OldTables;
use super::reclaim::HolderSurvey;

/// With more panics than this in [`BURST`], the cause is probably in state that a new worker
/// shares. Only a new process gets rid of that.
const BURST_PANICS_MAX: usize = 4;
const BURST: Duration = Duration::from_secs(10);

/// Each panic leaks the buffers that the kernel was using.
const PANICS_MAX: usize = 100;

/// A worker that recovers from panics.
pub(crate) struct GuardedWorker<D, F> {
    worker: Worker<D>,
    new_driver: F,
}

impl<D: Driver, F: Fn() -> Option<D>> GuardedWorker<D, F> {
    pub(crate) fn new(worker: Worker<D>, new_driver: F) -> Self {
        GuardedWorker { worker, new_driver }
    }

    /// Returns the number of clients that were lost, or why the node must end.
    #[cold]
    fn recover(&mut self) -> Result<usize, &'static str> {
        let worker = &mut self.worker;
        let now = worker.data_plane.cx.conns.driver.now();
        let panics = &worker.stats.panics;
        panics.record(now);
        if panics.count_within(BURST, now) > BURST_PANICS_MAX || panics.count() > PANICS_MAX {
            return Err("it keeps panicking");
        }
        if worker.is_taking_message || worker.stopped {
            return Err("it was applying a change or stopping");
        }
        if worker.link.tables().any(|table| has_poisoned_queue(table)) {
            return Err("it was changing a queue that all workers share");
        }
        let driver = (self.new_driver)().ok_or("it has no I/O driver")?;
        Ok(worker.restart(driver))
    }
}

impl<D: Driver, F: Fn() -> Option<D>> EventLoop for GuardedWorker<D, F> {
    fn tick(&mut self) -> bool {
        if let Ok(goes_on) = catch_unwind(AssertUnwindSafe(|| self.worker.tick())) {
            return goes_on;
        }
        let worker = self.worker.data_plane.cx.worker.0;
        match self.recover() {
            Ok(lost) => {
                tracing::error!(
                    "worker {worker} has panicked and was replaced, which ended {lost} \
                     connections; please report this defect"
                );
                !self.worker.stopped
            }
            Err(reason) => {
                tracing::error!("worker {worker} has panicked and cannot be replaced: {reason}");
                false
            }
        }
    }
}

impl<D: Driver> Worker<D> {
    /// Goes on with a new data plane, and returns the number of clients that the old one had.
    fn restart(&mut self, driver: D) -> usize {
        self.pass_reports();
        let table = self.link.current().cloned().unwrap_or_default();
        let cx = &mut self.data_plane.cx;
        let lost = cx.listeners.connection_count();
        let was_draining = cx.listeners.is_draining();
        let sockets = cx
            .listeners
            .listen_sockets()
            .chain(cx.conns.quic.listen_sockets(&table))
            .chain(
                self.data_plane
                    .udp
                    .iter()
                    .flat_map(|udp| udp.listen_sockets()),
            )
            .collect();
        self.resources.reseed();
        self.data_plane = self.resources.data_plane(cx.journal.take_log(), driver);
        self.closing = ClosingQueue::default();
        self.old_tables = OldTables::default();
        self.survey = HolderSurvey::default();
        self.housekeeping_tick = 0;
        self.inspector.cancel();
        self.carrier.cancel();
        self.clear_gauges();
        if was_draining {
            self.stop(lost);
        } else {
            self.use_table(None, &table, sockets);
            self.data_plane.serve_inbox();
        }
        lost
    }

    fn clear_gauges(&self) {
        let worker = self.data_plane.cx.worker;
        self.stats.http3.connections.set(0);
        for table in self.link.tables() {
            for listener in table.listeners.iter().flatten() {
                listener.stats.for_worker(worker).connections_open.set(0);
            }
            for group in table.groups.iter() {
                group.leave_all(worker);
            }
        }
    }
}

fn has_poisoned_queue(table: &Table) -> bool {
    let listeners = table
        .listeners
        .iter()
        .flatten()
        .map(|listener| listener.clients.gate.queue());
    let groups = table.groups.iter().map(|group| &group.queue().waiting);
    listeners.chain(groups).any(WaitQueue::is_poisoned)
}

/// Panics if `bytes` contain the text of the variable `WEIR_PANIC_ON`. Tests need this, because no
/// known input causes a panic. A release build does not have it.
#[cfg(debug_assertions)]
pub(super) fn inject_panic(bytes: &[u8]) {
    use std::sync::LazyLock;

    static TEXT: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("WEIR_PANIC_ON").ok());
    if let Some(text) = &*TEXT {
        assert!(
            memchr::memmem::find(bytes, text.as_bytes()).is_none(),
            "WEIR_PANIC_ON"
        );
    }
}
