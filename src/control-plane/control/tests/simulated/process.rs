//! A process of a simulated node: its tables and its workers. After an upgrade the old process
//! keeps its connections, and serves the configurations that the new one sends it.

use std::sync::Arc;
use std::time::Duration;

use weir_balance::table::Table;
use weir_base::epoch::Epoch;
use weir_config::Config;
use weir_document::{Document, Section, validate};
use weir_fixtures::simulated::SeededRng;
use weir_link::ToWorker;
use weir_link::worker_side::{Pinned, WorkerSide};
use weir_planner::compile::{Resolved, plan};
use weir_planner::registry::Registry;
use weir_runtime::kick::Kick;
use weir_store::{Content, Revision};

use crate::changes::ValidConfig;
use crate::changes::request::Snapshot;
use crate::supervisor::predecessor::{Predecessor, PreviousProcess, adopted_hash};
use crate::tables::publisher::{PublishProgress, Publisher};
use crate::upgrade::{FollowedConfig, UpgradeOutbox};

/// Number of workers of each process.
pub(super) const WORKERS: usize = 2;

/// Time limit for the old process; it never passes here.
const FOLLOWS_WITHIN: Duration = Duration::from_hours(1);

/// A worker. It processes its messages only in [`Worker::turn`].
struct Worker {
    side: WorkerSide,
    /// Tables that running requests still use.
    pins: Vec<Pinned<Arc<Table>>>,
    /// The newest epoch that the worker has served.
    served: Epoch,
}

pub(super) struct Process {
    settings: Section,
    registry: Registry,
    publisher: Publisher,
    workers: Vec<Worker>,
    /// The configuration that the process serves.
    current: Arc<Snapshot>,
    config: Config,
    /// The process from before an upgrade, as this one sees it, and the configurations on their way
    /// to it.
    predecessor: Option<(Predecessor, Box<dyn Iterator<Item = FollowedConfig>>)>,
    /// The epoch of the last configuration of the new process, and its epoch in this one, until it
    /// is confirmed.
    unconfirmed: Option<(Epoch, Epoch)>,
}

impl Process {
    pub(super) fn new(settings: &Section) -> Process {
        let kick = Kick::new().unwrap();
        let links = (0..WORKERS).map(|_| weir_link::link(&kick).unwrap());
        let (ends, workers): (Vec<_>, Vec<_>) = links.unzip();
        let worker = |end| Worker {
            side: WorkerSide::new(end),
            pins: Vec::new(),
            served: Epoch(0),
        };
        Process {
            settings: settings.clone(),
            registry: Registry::new(WORKERS),
            publisher: Publisher::new(ends),
            workers: workers.into_iter().map(worker).collect(),
            current: Arc::default(),
            config: Config::default(),
            predecessor: None,
            unconfirmed: None,
        }
    }

    /// Publishes content of the store, unless it is served already or a worker has not responded
    /// yet. A slow worker delays the node, but the workers never diverge.
    pub(super) fn serve(&mut self, content: &Content) {
        let epoch = content.revision.epoch();
        if epoch <= self.current.epoch || self.publisher.check_room().is_err() {
            return;
        }
        let records = content.records.iter();
        let records = records.map(|(key, record)| (&**key, &**record));
        let document = Document::from_records(records).unwrap();
        let config = validate(&self.settings, &document).unwrap();
        self.publish(epoch, &document, config);
    }

    fn publish(&mut self, epoch: Epoch, document: &Document, config: Config) {
        let plan = plan(&config, &Resolved::default(), epoch, &mut self.registry);
        let sockets = (0..WORKERS).map(|_| Vec::new()).collect();
        self.publisher.publish(plan.table, sockets).unwrap();
        let revision = Revision(epoch.revision());
        self.current = Arc::new(Snapshot::first(revision, epoch, &self.settings, document));
        self.config = config;
    }

    /// Returns a new process that takes over from this one, with its first table.
    pub(super) fn successor(&mut self, content: &Content) -> Process {
        let mut next = Process::new(&self.settings);
        next.serve(content);
        let (outbox, configs) = UpgradeOutbox::unsent();
        let progress = self.progress();
        let hash = adopted_hash(&self.current, &progress);
        let process = PreviousProcess {
            hash,
            ..PreviousProcess::default()
        };
        let predecessor = Predecessor::new(outbox, process, Arc::clone(&next.current));
        next.publisher
            .set_predecessor(Some(predecessor.first_epoch()));
        next.predecessor = Some((predecessor, Box::new(configs)));
        next
    }

    /// Records that the process from before the upgrade has ended.
    pub(super) fn is_alone(&mut self) {
        self.predecessor = None;
        self.publisher.set_predecessor(None);
    }

    /// Exchanges configurations and confirmations with the process before this one.
    pub(super) fn lead(&mut self, before: &mut Process, chance: &mut SeededRng) {
        let Some((predecessor, configs)) = &mut self.predecessor else {
            return;
        };
        predecessor.lead(Arc::clone(&self.current), FOLLOWS_WITHIN);
        // The old process may be slow.
        if chance.percent(5)
            && before.publisher.check_room().is_ok()
            && let Some(config) = configs.next()
        {
            before.follow(config);
        }
        if let Some((epoch, own)) = before.unconfirmed
            && before.progress().is_adopted(own)
        {
            before.unconfirmed = None;
            predecessor.confirmed();
            self.publisher.set_predecessor(Some(epoch));
        }
    }

    /// Serves a configuration of the new process.
    fn follow(&mut self, next: FollowedConfig) {
        let epoch = Epoch(next.epoch);
        if next.is_whole || !next.writes.is_empty() {
            let current = ValidConfig {
                process: self.settings.clone(),
                document: self.current.document.clone(),
                config: self.config.clone(),
                with_trial: None,
            };
            let next = current.followed_by_successor(&next).unwrap();
            let own = epoch.max(self.current.epoch.next_found());
            self.publish(own, &next.document, next.config);
        }
        self.unconfirmed = Some((epoch, self.current.epoch));
    }

    /// Lets a worker process its messages.
    pub(super) fn worker_turns(&mut self, worker: usize, chance: &mut SeededRng) {
        self.workers[worker].turn(chance);
    }

    /// Returns the progress that the workers have reported.
    pub(super) fn progress(&mut self) -> PublishProgress {
        self.publisher.receive();
        let progress = self.publisher.watch().borrow().clone();
        for (told, worker) in progress.workers.iter().zip(&self.workers) {
            assert!(told.adopted <= worker.served, "reported too early");
        }
        progress
    }

    /// Returns the oldest epoch that a worker actually serves.
    pub(super) fn served(&self) -> Epoch {
        let workers = self.workers.iter().map(|worker| worker.served);
        workers.min().unwrap_or_default()
    }

    /// Returns the revision that each worker actually serves.
    pub(super) fn served_revisions(&self) -> impl Iterator<Item = u64> {
        self.workers.iter().map(|worker| worker.served.revision())
    }

    /// Returns the configuration that the process has published.
    pub(super) fn current(&self) -> &Snapshot {
        &self.current
    }
}

impl Worker {
    /// Processes the messages. The worker may keep old tables for running requests.
    fn turn(&mut self, chance: &mut SeededRng) {
        if chance.percent(30) {
            self.pins.clear();
        }
        while let Some(message) = self.side.next_message() {
            if let ToWorker::Adopt { table, .. } = message
                && let Some(table) = self.side.admit(table)
            {
                assert!(table.epoch > self.served, "epochs only rise");
                self.served = table.epoch;
                if chance.percent(40) {
                    self.pins.push(Pinned::clone(&table));
                }
                self.side.adopt(table);
            }
        }
        self.side.give_back();
        assert_eq!(self.side.epoch(), self.served);
    }
}
