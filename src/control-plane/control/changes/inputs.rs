//! Decides what `Changes` does next, from its first table on: requests, reloads, revisions of other
//! nodes, discovery, and the pause for an upgrade.

use std::convert::Infallible;
use std::io;

use weir_config::Config;
use weir_document::{Document, Operation};
use weir_runtime::cpu::yield_cpu::set_backlog;
use weir_runtime::task::spawn;
use weir_store::{Content, Revision, Store};

use super::batch::ChangeBatch;
use super::discovery::DiscoveryEvent;
use super::lookups::EarlierLookup;
use super::node_states::change_when_open;
use super::store_sync::log_damage;
use super::supervision::{ChangeMode, Directive};
use super::{ChangeOrigin, Changes};
use crate::changes::request::{Change, ChangeConditions, ChangeError, Snapshot};
use crate::cluster::ClusterSocket;
use crate::tables::planning::PlanError;
use crate::upgrade::HandedState;

impl Changes {
    /// Makes changes until the future is dropped.
    pub(crate) async fn run(&mut self) -> Infallible {
        loop {
            if let Some(content) = self.store.repaired_content().await {
                self.begin(ChangeOrigin::Store(content)).await;
            }
            self.follow_mode().await;
            match self.supervisor.take_directive() {
                Some(Directive::Follow(next)) => self.begin(ChangeOrigin::Successor(next)).await,
                Some(Directive::Reload) => self.reload().await,
                Some(Directive::Replan) => self.discovery.publish_now(),
                None => self.take_input().await,
            }
            if !self.lookups.has_reload() {
                self.supervisor.report_reloaded();
            }
            // Lets the next requests gather, and the supervisor receive from the workers.
            tokio::task::yield_now().await;
        }
    }

    /// Rejects every change that waits, and closes the queue, because no more changes are made.
    pub(crate) fn close(mut self) {
        let rejection = self.supervisor.mode().rejection();
        Change::reject_all(
            self.queue.close(),
            &rejection.unwrap_or(ChangeError::Ending),
        );
    }

    /// Waits for one input and handles it.
    async fn take_input(&mut self) {
        let mode = self.supervisor.mode();
        let is_open = mode == ChangeMode::Open && self.store.is_open();
        let is_current = !self.lookups.has_stored();
        let has_repeated = self.queue.has_repeated();
        let takes_requests = if has_repeated {
            // They are evaluated again once the newest revision of the store is served.
            !is_open || !self.store.has_news()
        } else {
            !self.lookups.is_full()
        };
        tokio::select! {
            () = self.supervisor.changed() => {}
            requests = self.queue.next(), if is_current && takes_requests => {
                set_backlog(requests.len() > 1);
                let batch = ChangeBatch::new(requests, self.evaluation_max);
                self.begin(ChangeOrigin::Api(batch)).await;
                set_backlog(false);
            }
            () = self.store.changed(), if is_current && mode.follows_store() => {
                if let Some(content) = self.store.newer_than(self.revision, &self.handle) {
                    self.tables.borrow_mut().marker.begin(content.revision);
                    self.begin(ChangeOrigin::Store(content)).await;
                }
            }
            (origin, earlier) = self.lookups.next(self.revision, has_repeated) => match earlier {
                Ok(earlier) => self.process(origin, earlier).await,
                Err(rejection) => self.reject(origin, rejection).await,
            },
            event = self.discovery.next(is_current), if mode.discovers() => {
                self.found(event);
                self.withdraw_backends().await;
            }
        }
    }

    async fn begin(&mut self, origin: ChangeOrigin) {
        self.process(origin, EarlierLookup::default()).await;
    }

    /// Closes the store for the new process of an upgrade, and opens it again if that fails.
    async fn follow_mode(&mut self) {
        let mode = self.supervisor.mode();
        if mode == ChangeMode::HandingOver && self.lookups.is_empty() {
            self.supervisor.pause(self.store.close_file()).await;
        } else if mode == ChangeMode::Open {
            self.store.reopen_file(self.revision);
        } else if mode.is_replaced() {
            self.store.release();
        }
    }

    async fn reload(&mut self) {
        if let Some(split) = self.file.read(&self.current, &self.handle.snapshot()) {
            // A newer file replaces an older one that is still being resolved.
            self.lookups.cancel_reload();
            self.begin(ChangeOrigin::Reload(split)).await;
        } else {
            self.review_allowed(&Document::default(), false);
        }
    }

    /// Forgets that commands have added entries to `allow` if a file may have listed them without
    /// a trace in the store, because they would then stay when it drops them. That is so for a
    /// file that this node only reads, and for any that weir 0.10 is given.
    pub(super) fn review_allowed(&self, before: &Document, follows_older: bool) {
        if !self.file.is_overridden || !self.current.document.admits_by_command(before) {
            return;
        }
        let handle = self.handle.clone();
        let file = self.file.document().clone();
        let reading = self.store.open().map(Store::read_writers);
        spawn(async move {
            let has_older = match reading {
                Ok(view) => view.await.is_ok_and(|view| !view.older_nodes.is_empty()),
                Err(_) => false,
            };
            let file = (!follows_older && !has_older).then_some(file);
            let ops = vec![Operation::UnmarkAllowed { file }];
            let changed = change_when_open(&handle, ops, ChangeConditions::by("file")).await;
            if let Err(error) = changed {
                tracing::warn!("apply may keep entries of allow that a file drops: {error}");
            }
        });
    }

    /// Publishes the current configuration with the discovery results, if they have changed.
    pub(super) fn found(&mut self, event: DiscoveryEvent) {
        let mode = self.supervisor.mode();
        if mode == ChangeMode::Following && self.discovery.has_other_ca_bundles(&event) {
            // Tunnels of a process that was replaced have no listener that would verify them again.
            let why = "CA certificates or revocation lists have changed".to_owned();
            self.supervisor.report_failure(why);
        }
        if mode.is_closed() || !self.discovery.apply(event, self.current.served()) {
            return;
        }
        if !self.tables.borrow_mut().has_room() {
            return self.discovery.wait_for_room();
        }
        let next = self.handle.snapshot().epoch.next_found();
        let epoch = next.max(self.revision.epoch());
        let (config, resolved) = self.discovery.config();
        let prepared = self.tables.borrow_mut().prepare(config, resolved, epoch);
        if let Err(rejected) = prepared.and_then(|table| self.publish_table(table)) {
            tracing::error!(error = %rejected, "cannot publish discovered backends");
            self.discovery.publish_later();
        }
    }

    /// Publishes the first table: of the newest of `states` that this machine can serve, or of the
    /// file if there are none. `before` is the state of the process that hands over.
    pub(crate) async fn start(
        &mut self,
        mut states: Vec<Content>,
        before: &HandedState,
        gossip: Option<&ClusterSocket>,
    ) -> io::Result<()> {
        let is_takeover = self.supervisor.mode() == ChangeMode::TakingOver;
        if let Some(gossip) = gossip && !is_takeover
            && let Some(newer) = self.store.catch_up(gossip, &self.current.config).await
            // If this node cannot serve the state, that is reported once it runs.
            && let Some((document, config)) = self.store.read("etcd", &self.current, &newer)
        {
            self.tables.borrow_mut().marker.begin(newer.revision);
            self.start_with(newer.revision, document, config, before);
            states.insert(0, newer);
        }
        // A revision that arrives while the first table is made is an ordinary change.
        let newest = self.store.newest_shared();
        let mut states = states.into_iter();
        let mut state = states.next();
        loop {
            self.discover_first(before, is_takeover).await?;
            let Err(rejected) = self.publish_first(before, is_takeover).await else {
                break;
            };
            state = Some(self.go_back(&mut states, before, &rejected)?);
        }
        // A state that was tried first may have left its backends in use.
        self.handle.health().withdraw();
        self.store.started_with(state);
        if let Some(newest) = newest.filter(|newest| *newest > self.revision) {
            // The revision is retried soon, and then the actual reason replaces this one.
            self.not_served(newest, "it could not be served at startup".to_owned());
        }
        log_damage(&Document::default(), &self.current.document);
        self.file.warn_if_ignored(&self.current.document);
        let follows_older = is_takeover && before.writers.is_none();
        self.review_allowed(&Document::default(), follows_older);
        Ok(())
    }

    /// Reads the files of the first table, and looks up its names.
    ///
    /// # Errors
    /// If a file of networks cannot be used, and either the old process of an upgrade may still
    /// have its content, or no store says what to serve.
    async fn discover_first(&mut self, before: &HandedState, is_takeover: bool) -> io::Result<()> {
        let config = &self.current.config;
        let inherited = self.handle.names.inherit(&before.names);
        self.discovery.start(config, inherited, is_takeover).await;
        let errors = self.discovery.unusable_networks();
        if !errors.is_empty() && (is_takeover || config.store.is_none()) {
            return Err(io::Error::other(errors.join("; ")));
        }
        Ok(())
    }

    async fn publish_first(
        &mut self,
        before: &HandedState,
        is_takeover: bool,
    ) -> Result<(), PlanError> {
        let epoch = self.handle.snapshot().epoch;
        let (config, resolved) = self.discovery.config();
        let prepared = self.tables.borrow_mut().prepare(config, resolved, epoch)?;
        if !is_takeover {
            let limits = self.tables.borrow().limits.clone();
            limits.adopt(&prepared.table);
            limits.assigned().await;
        }
        // The health state from another process must be in place before a worker chooses a backend.
        let health = self.handle.health();
        health.adopt(&prepared.table, &self.current.document);
        health.restore(&before.known);
        self.publish_table(prepared)
    }

    /// Falls back to an earlier state, because this machine cannot serve the newest. The newest is
    /// retried as soon as the node runs, and `/v1/status` shows why it is not served.
    fn go_back(
        &mut self,
        states: &mut impl Iterator<Item = Content>,
        before: &HandedState,
        rejected: &PlanError,
    ) -> io::Result<Content> {
        let usable =
            states.find_map(|state| Some((self.store.read("copy", &self.current, &state)?, state)));
        // The old process of an upgrade would be the better one to serve.
        let usable = usable.filter(|(_, state)| state.revision.0 >= before.epoch.revision());
        let Some(((document, config), state)) = usable else {
            let hint = match rejected {
                PlanError::Listen(_) if self.file.is_overridden => {
                    "; listeners come from [store]; to give this node other addresses, set \
                     `listen` in the file"
                }
                _ => "",
            };
            return Err(io::Error::other(format!("{rejected}{hint}")));
        };
        tracing::error!(revision = %self.revision, error = %rejected, serves = %state.revision,
            "cannot serve this revision of the store, serving an earlier one");
        self.start_with(state.revision, document, config, before);
        Ok(state)
    }

    /// Sets the configuration of the first table.
    fn start_with(
        &mut self,
        revision: Revision,
        document: Document,
        config: Config,
        before: &HandedState,
    ) {
        let first = Snapshot::after(before, revision, &self.current.process, &document);
        self.handle.replace(first);
        self.revision = revision;
        (self.current.document, self.current.config) = (document, config);
    }
}
