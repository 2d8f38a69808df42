//! Sums the counters of all workers, for the admin API and the metrics page alike.

use std::collections::BTreeMap;
use std::sync::Arc;

use strum::VariantArray;
use weir_base::epoch::Epoch;
use weir_base::fault::Fault;
use weir_base::id::WorkerId;
use weir_state::{Backend, Listener, Overload, Word, Worker};

use crate::counter::Counter;
use crate::outcome::OutcomeKind;
use crate::overload::{OverloadAction, OverloadStats, Resource, Shed};
use crate::stats::{BackendStats, ListenerStats, PerWorker, WorkerStats};

impl<T> PerWorker<T> {
    /// Returns the sum of a value over all workers.
    pub fn sum(&self, value: impl Fn(&T) -> u64) -> u64 {
        self.iter().map(value).sum()
    }
}

impl PerWorker<ListenerStats> {
    /// Returns the listener's counters; the other fields are empty.
    #[must_use]
    pub fn totals(&self) -> Listener {
        Listener {
            connections: self.sum(|worker| u64::from(worker.connections_open.read())),
            connections_total: self.sum(|worker| worker.connections.read()),
            bytes_received: self.sum(|worker| worker.bytes_received.read()),
            bytes_sent: self.sum(|worker| worker.bytes_sent.read()),
            requests: sum_by_key(self.iter().flat_map(|worker| worker.requests.iter())),
            faults: sum_by_key(self.iter().flat_map(|worker| by_fault(&worker.faults))),
            outcomes: OutcomeKind::VARIANTS
                .iter()
                .map(|kind| {
                    (
                        kind.name().into(),
                        self.sum(|worker| worker.outcomes.read(*kind)),
                    )
                })
                .collect(),
            ..Listener::default()
        }
    }
}

impl PerWorker<BackendStats> {
    /// Returns the backend's counters; the other fields are empty.
    #[must_use]
    pub fn totals(&self) -> Backend {
        Backend {
            connections: self.sum(|worker| u64::from(worker.connections_open.read())),
            connects: self.sum(|worker| worker.connects.read()),
            connect_failures: self.sum(|worker| worker.connect_failures.read()),
            reuses: self.sum(|worker| worker.reuses.read()),
            retries: self.sum(|worker| worker.retries.read()),
            bytes_sent: self.sum(|worker| worker.bytes_sent.read()),
            bytes_received: self.sum(|worker| worker.bytes_received.read()),
            requests: sum_by_key(self.iter().flat_map(|worker| worker.requests.iter())),
            faults: sum_by_key(self.iter().flat_map(|worker| by_fault(&worker.faults))),
            unserved: self.sum(|worker| worker.responded.unserved()),
            ..Backend::default()
        }
    }
}

impl WorkerStats {
    /// Returns the counters of this worker, which has the number `id` and serves `epoch`, and its
    /// traffic at all `listeners`; the other fields are empty.
    pub fn totals<'a>(
        &self,
        id: WorkerId,
        epoch: Epoch,
        listeners: impl Iterator<Item = &'a PerWorker<ListenerStats>>,
    ) -> Worker {
        let mut worker = Worker {
            worker: id.index(),
            io: match self.io_uring.read() {
                0 => "epoll".into(),
                _ => "io_uring".into(),
            },
            epoch: epoch.revision(),
            found: epoch.found(),
            turns: self.turns.read(),
            completions: self.completions.read(),
            buffer_starved: self.buffer_starved.read(),
            buffers_held: self.buffers_held.read(),
            log_dropped: self.log_dropped.read(),
            ..Worker::default()
        };
        for stats in listeners.map(|listener| listener.for_worker(id)) {
            worker.connections += u64::from(stats.connections_open.read());
            worker.connections_total += stats.connections.read();
            worker.requests += stats.requests.total();
        }
        worker
    }
}

/// Reports how close the node is to its resource limits, and what it does about that.
#[must_use]
pub fn overload_totals(workers: &[Arc<WorkerStats>]) -> Overload {
    let stats: Vec<&OverloadStats> = workers.iter().map(|worker| &worker.overload).collect();
    let pressure = Resource::VARIANTS.iter().map(|&resource| {
        let pressures = stats
            .iter()
            .map(|worker| worker.pressures[resource as usize].read());
        let most = pressures.max().unwrap_or(0);
        (resource.name().into(), f64::from(most) / 1e3)
    });
    let actions = OverloadAction::VARIANTS.iter().map(|&action| {
        let is_on = stats
            .iter()
            .any(|worker| worker.on[action as usize].read() > 0);
        (action.name().into(), is_on)
    });
    let shed = Shed::VARIANTS.iter().map(|&shed| {
        let counts = stats.iter().map(|worker| worker.shed[shed as usize].read());
        (shed.name().into(), counts.sum())
    });
    Overload {
        pressure: pressure.collect(),
        actions: actions.collect(),
        shed: shed.collect(),
    }
}

/// Returns the errors by kind; kinds without errors are omitted.
fn by_fault(counts: &[Counter]) -> impl Iterator<Item = (Word, u64)> {
    Fault::VARIANTS
        .iter()
        .zip(counts)
        .map(|(fault, count)| (fault.name().into(), count.read()))
        .filter(|(_, count)| *count > 0)
}

/// Adds up the counts of each key.
pub(crate) fn sum_by_key<K: Ord>(counts: impl Iterator<Item = (K, u64)>) -> BTreeMap<K, u64> {
    let mut sums = BTreeMap::new();
    for (key, count) in counts {
        *sums.entry(key).or_default() += count;
    }
    sums
}
