//! The routing tables of a node, from planning until every worker serves them.
//!
//! `Changes` prepares and publishes tables, and the `Supervisor` receives the responses of the
//! workers. They share this type on one thread; none of its methods waits.

pub(crate) mod log_labels;
pub mod metadata;
pub(crate) mod planning;
pub mod publisher;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use weir_access_log::{AccessLogSwitch, LogHandle};
use weir_base::address::Address;
use weir_base::epoch::Epoch;
use weir_config::Config;
use weir_document::{Document, ObjectPath};
use weir_link::control_side::WorkerIds;
use weir_planner::discovered::Resolved;
use weir_runtime::clock::unix_micros;
use weir_runtime::cpu::yield_cpu::yield_to_workers;
use weir_state::LifecyclePhase;
use weir_store::Revision;
use weir_telemetry::stats::ControlStats;

use crate::changes::ValidConfig;
use crate::changes::apply_marker::ApplyMarker;
use crate::cluster::LimitSharing;
use crate::health::HealthHandle;
use crate::monitor::Monitor;
use crate::tables::planning::{PlanError, PreparedTable, TablePlanner};
use crate::tables::publisher::{PublishProgress, Publisher};

/// Time after which an epoch that some worker has not adopted is logged as a warning.
pub(crate) const ADOPTION_EXPECTED: Duration = Duration::from_secs(2);

/// Maximum number of listeners that are named in the log at the start, or after a change.
const LISTENERS_LOGGED_MAX: usize = 10;

/// The planner, the channels to the workers, and everything else that follows a new table.
pub(crate) struct NodeTables {
    pub(crate) planner: TablePlanner,
    pub(crate) publisher: Publisher,
    pub(crate) health: HealthHandle,
    pub(crate) monitor: Monitor,
    /// The limits that this process shares with other nodes, and with other processes.
    pub(crate) limits: LimitSharing,
    pub(crate) log: Option<LogHandle>,
    pub(crate) stats: Arc<ControlStats>,
    pub(crate) marker: ApplyMarker,
    /// The newest epoch, until every worker has adopted it.
    pub(crate) awaited: Option<PendingEpoch>,
    /// False in Kubernetes, where endpoints may bring a hundred tables a second.
    pub(crate) logs_epochs: bool,
    /// The listeners that the log has named; `None` until the node is ready.
    pub(crate) logged_listeners: Option<BTreeSet<(Arc<str>, Address)>>,
}

/// An epoch that not every worker has adopted yet.
pub(crate) struct PendingEpoch {
    epoch: Epoch,
    published: Instant,
    /// Time of the next warning.
    late: Instant,
}

impl NodeTables {
    pub(crate) fn access_log(&self) -> AccessLogSwitch {
        self.log.as_ref().map(LogHandle::switch).unwrap_or_default()
    }

    /// Compiles a table and binds its new listeners; see [`TablePlanner::prepare`].
    pub(crate) fn prepare(
        &mut self,
        config: &Config,
        resolved: &Resolved,
        epoch: Epoch,
    ) -> Result<PreparedTable, PlanError> {
        self.planner
            .prepare(config, resolved, epoch, &self.publisher)
    }

    /// Reports whether memory permits a table with newly discovered addresses.
    pub(crate) fn has_room(&mut self) -> bool {
        self.planner.has_room(&self.publisher)
    }

    /// Sends a table to every worker, and returns its epoch. It was made from `document`.
    pub(crate) fn publish(
        &mut self,
        prepared: PreparedTable,
        document: &Document,
    ) -> Result<Epoch, PlanError> {
        let rejected = self.planner.newly_rejected(&prepared);
        self.publisher.check_room().map_err(PlanError::Publish)?;
        self.limits.adopt(&prepared.table);
        // Set the health state of a backend before a worker can choose it. This is safe here: the
        // check above has shown that every worker can take the table.
        self.health.adopt(&prepared.table, document);
        yield_to_workers();
        let log = self.log.as_ref();
        let epoch = self.planner.publish(prepared, &mut self.publisher, log)?;
        yield_to_workers();
        if let Some(view) = &*self.planner.view().load() {
            self.monitor.adopt(&view.table);
            yield_to_workers();
        }
        self.stats.rejected_backends.add(rejected.len() as u64);
        self.count_epoch();
        let published = Instant::now();
        self.awaited = Some(PendingEpoch {
            epoch,
            published,
            late: published + ADOPTION_EXPECTED,
        });
        // After an upgrade, both processes write to the same log.
        if self.planner.listens() {
            if self.logs_epochs {
                tracing::info!(%epoch, "publishing a new table");
            }
            if self.logged_listeners.is_some() {
                self.log_listeners();
            }
        }
        Ok(epoch)
    }

    /// Returns a future that ends when every worker serves the newest table, or `limit` after that
    /// was published.
    pub(crate) fn adoption(&self, limit: Duration) -> impl Future<Output = ()> + use<> {
        let awaited = self
            .awaited
            .as_ref()
            .map(|it| (it.epoch, it.published + limit));
        let mut progress = self.publisher.watch();
        async move {
            if let Some((epoch, end)) = awaited {
                let adopted = progress.wait_for(|now| now.lagging_workers(epoch).is_empty());
                let _ = timeout_at(end, adopted).await;
            }
        }
    }

    /// Sets backends to their states in this configuration, without a new table.
    pub(crate) fn set_states(&mut self, valid: &ValidConfig, backends: &[ObjectPath]) {
        for path in backends {
            if let ObjectPath::Backend { group, .. } = path {
                self.planner.restate_group(group);
            }
        }
        self.health
            .set_states(&valid.document, &valid.config, backends);
    }

    /// Extends the current table to a later epoch that differs only in backend states.
    pub(crate) fn extend_to(&mut self, epoch: Epoch) {
        self.publisher.extend_to(epoch);
        self.count_epoch();
        match &mut self.awaited {
            Some(awaited) => awaited.epoch = epoch,
            None => self.marker.served(Revision(epoch.revision())),
        }
    }

    /// Receives the messages of the workers, and returns their progress.
    pub(crate) fn receive(&mut self) -> PublishProgress {
        yield_to_workers();
        // The workers may return the last reference to a large table, which is then freed here.
        self.publisher.receive();
        yield_to_workers();
        for report in self.publisher.take_reports() {
            self.health.handle_report(report);
        }
        self.progress()
    }

    pub(crate) fn progress(&self) -> PublishProgress {
        self.publisher.watch().borrow().clone()
    }

    /// Reports, once for an epoch, that every worker has adopted it. Warns if that takes long.
    pub(crate) fn is_newly_adopted(&mut self, progress: &PublishProgress) -> bool {
        let Some(awaited) = &mut self.awaited else {
            return false;
        };
        let epoch = awaited.epoch;
        let now = Instant::now();
        let stragglers = progress.lagging_workers(epoch);
        if !stragglers.is_empty() {
            if now >= awaited.late && progress.phase != LifecyclePhase::Draining {
                awaited.late = now + 10 * ADOPTION_EXPECTED;
                let workers = WorkerIds(&stragglers);
                tracing::warn!(%epoch, %workers, "workers still serve an older table");
            }
            return false;
        }
        let micros = u64::try_from((now - awaited.published).as_micros()).unwrap_or(u64::MAX);
        self.stats.adoption.record_micros(micros);
        self.awaited = None;
        self.marker.served(Revision(epoch.revision()));
        if self.planner.listens() && self.logs_epochs {
            tracing::info!(%epoch, "all workers serve the new table");
        }
        true
    }

    /// Logs which listeners were opened and closed since the last call.
    pub(crate) fn log_listeners(&mut self) {
        let now = BTreeSet::from_iter(self.planner.listening());
        let before = self.logged_listeners.take().unwrap_or_default();
        for (name, address) in before.difference(&now).take(LISTENERS_LOGGED_MAX) {
            tracing::info!("listener {name} no longer serves {address}");
        }
        for (name, address) in now.difference(&before).take(LISTENERS_LOGGED_MAX) {
            tracing::info!("listener {name} serves {address}");
        }
        self.logged_listeners = Some(now);
    }

    fn count_epoch(&self) {
        self.stats.published.inc();
        self.stats.published_unix_micros.set(unix_micros());
    }
}
