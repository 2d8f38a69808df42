//! Makes all changes of the configuration, one batch after the other, whether they come from the
//! API, the file, another node or another process. [`Changes::make`] has the steps.
//!
//! Their order matters. A change whose listeners cannot be bound is not stored, so a store never
//! holds what its node cannot serve. A change that cannot be stored is not published, so no worker
//! serves what a restart would lose. While the store works, further changes gather in their queue,
//! and the `Supervisor` handles signals. A change that waits for DNS is overtaken by others, and
//! validated again if they have changed the configuration.
//!
//! The epoch of a table is the revision that its configuration has in the store. Discovered
//! addresses make a new epoch of the same revision: they are local to this node, not part of the
//! configuration, and never stored.

pub mod apply_marker;
pub(crate) mod node_states;
pub mod request;
pub(crate) mod retirements;
pub mod servers;
pub(crate) mod trials;

use std::cell::RefCell;
use std::collections::HashSet;
use std::fmt::Display;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use weir_base::epoch::Epoch;
use weir_config::{Config, ProblemKind};
use weir_document::{
    ChangeAuthor, ChangeStamp, Document, Family, ObjectError, ObjectPath, Section, Split,
};
use weir_document::{CheckedDocument, check_moves, validate, validate_change, validate_trial};
use weir_planner::discovered::Resolved;
use weir_runtime::clock::unix_time;
use weir_runtime::cpu::yield_cpu::yield_to_workers;
use weir_store::{Content, Revision, StoreError};

use crate::certificates::written_certificates;
use crate::changes::request::{Change, ChangeError, ChangeQueue, Snapshot};
use crate::cluster::local_node_name;
use crate::discovery::resolve_config::{ConfigLookup, LookedUpNames, ResolvedConfig};
use crate::handle::Handle;
use crate::tables::NodeTables;
use crate::tables::planning::{PlanError, PreparedTable};
use crate::upgrade::FollowedConfig;

mod batch;
pub(crate) mod discovery;
pub(crate) mod file;
mod inputs;
mod lookups;
pub(crate) mod store_sync;
pub(crate) mod supervision;

use batch::ChangeBatch;
use discovery::Discovery;
use file::ReloadedFile;
use lookups::{EarlierLookup, Lookups};
pub use store_sync::DAMAGE_ADVICE;
use store_sync::{StoreSync, log_damage};
use supervision::{ChangeMode, SupervisorLink};
use weir_runtime::task::spawn_blocking;

/// Time after which further requests are left to the next batch, because signals wait meanwhile.
pub(crate) const EVALUATION_MAX: Duration = Duration::from_millis(100);

/// Owns the configuration and its revision, and everything that changes them.
pub(crate) struct Changes {
    pub(crate) current: ValidConfig,
    pub(crate) revision: Revision,
    pub(crate) queue: ChangeQueue,
    /// [`EVALUATION_MAX`], except in tests.
    pub(crate) evaluation_max: Duration,
    /// The maximum time that a backend stays in use for workers with an older table.
    pub(crate) adoption_max: Duration,
    pub(crate) lookups: Lookups,
    pub(crate) file: ReloadedFile,
    pub(crate) discovery: Discovery,
    pub(crate) store: StoreSync,
    pub(crate) tables: Rc<RefCell<NodeTables>>,
    pub(crate) handle: Handle,
    pub(crate) supervisor: SupervisorLink,
}

/// A configuration as it is stored, and the result of its validation.
#[derive(Clone)]
pub(crate) struct ValidConfig {
    /// The settings of the process.
    pub(crate) process: Section,
    /// All other settings.
    pub(crate) document: Document,
    pub(crate) config: Config,
    /// The same with the change on trial beside it. A node starts without, because it reverts a
    /// trial that it finds.
    pub(crate) with_trial: Option<Config>,
}

/// The origin of a change, with what it asks for.
enum ChangeOrigin {
    /// Requests of the API.
    Api(ChangeBatch),
    /// The configuration file was read again.
    Reload(Split),
    /// Another node has stored this content.
    Store(Arc<Content>),
    /// The process that has taken over serves this configuration.
    Successor(Arc<FollowedConfig>),
}

/// The progress of a change that was not rejected.
enum ChangeOutcome {
    /// Another node has stored this revision first.
    Behind(Revision),
    /// The configuration needs files or names that are not known yet.
    NeedsLookup(Box<(ValidConfig, ConfigLookup)>),
    /// It is in effect; this was the configuration before it.
    Published(Arc<Snapshot>),
    /// Nothing would differ, or every request of the batch is rejected.
    Unchanged,
}

/// The way in which the next configuration takes effect once it is stored.
#[expect(clippy::large_enum_variant, reason = "a node has one of them")]
enum PreparedChange {
    /// Only the states of these backends differ, which workers read beside the table. Setting them
    /// before the commit was rejected: a `ready` that is rejected would send requests to a backend
    /// in maintenance, and taking back a `maint` would begin a slow start.
    States(Vec<ObjectPath>),
    /// By a table that is ready to be published, and is based on these addresses and files.
    Table(PreparedTable, Resolved, ResolvedConfig),
}

impl Changes {
    /// Makes one change or batch: validate, resolve, bind, store, publish. `earlier` is the lookup
    /// for which it has waited.
    async fn make(
        &mut self,
        origin: &mut ChangeOrigin,
        earlier: EarlierLookup,
    ) -> Result<ChangeOutcome, ChangeError> {
        let Some(next) = self.validate(origin, earlier.next).await? else {
            return Ok(ChangeOutcome::Unchanged);
        };
        if !origin.is_stored() {
            self.store.check_readers(&self.current, &next).await?;
        }
        let epoch = self.next_epoch(origin)?;
        let prepared = if let Some(backends) = self.changed_states(origin, &next) {
            PreparedChange::States(backends)
        } else {
            let mut lookup = self.lookup(origin, &next);
            let (current, _) = self.discovery.config();
            let Some(resolved) = lookup.at_once(earlier.found, current) else {
                return Ok(ChangeOutcome::NeedsLookup(Box::new((next, lookup))));
            };
            self.bind(origin, &next, resolved, epoch)?
        };
        match self.commit(origin, &next, epoch).await {
            Ok(revision) => {
                let outcome = self.publish(origin, next, prepared, revision, epoch);
                self.withdraw_backends().await;
                outcome
            }
            Err(StoreError::Conflict { now }) => Ok(ChangeOutcome::Behind(now)),
            Err(error) => Err(ChangeError::Store(error.to_string())),
        }
    }

    /// Returns the configuration after the change; `None` if nothing would differ. `earlier` is
    /// the result of the last call for this change, if no other change was made since.
    async fn validate(
        &mut self,
        origin: &mut ChangeOrigin,
        earlier: Option<ValidConfig>,
    ) -> Result<Option<ValidConfig>, ChangeError> {
        if earlier.is_some() {
            return Ok(earlier);
        }
        yield_to_workers();
        match origin {
            ChangeOrigin::Api(batch) => {
                if let Some(rejection) = self.no_change_now() {
                    return Err(rejection);
                }
                let snapshot = self.handle.snapshot();
                let health = self.handle.health();
                let queue = &mut self.queue;
                Ok(batch.evaluate(&self.current, self.revision, &snapshot, health, queue))
            }
            ChangeOrigin::Reload(split) => {
                let before = &self.current.document;
                let revision = Revision(self.revision.0 + 1);
                let stamp = stamp(self.file.reloads.author(), &self.current.config, revision);
                let document = before
                    .reloaded(self.file.document(), split)
                    .preserve_trial(before)?
                    .recorded(before, &[], stamp);
                let next = self
                    .current
                    .followed_by(split.process.clone(), document)
                    .map_err(ChangeError::Invalid)?;
                check_moves(self.current.checked(), next.checked(), &[], false)?;
                Ok(Some(next))
            }
            ChangeOrigin::Store(content) => {
                let next = self.store.validate(content, &self.current).await;
                next.map(Some).map_err(ChangeError::Store)
            }
            ChangeOrigin::Successor(next) => {
                if !next.is_whole && next.writes.is_empty() && next.process == self.current.process
                {
                    // Only addresses of backends have changed, which this process finds by itself.
                    return Ok(None);
                }
                let next = Arc::clone(next);
                let current = self.current.clone();
                let validating = spawn_blocking(move || current.followed_by_successor(&next));
                let validated = validating.await.map_err(|error| error.to_string());
                validated.flatten().map(Some).map_err(ChangeError::Store)
            }
        }
    }

    /// Returns the epoch of the next configuration, unless this process makes no more tables.
    fn next_epoch(&self, origin: &ChangeOrigin) -> Result<Epoch, ChangeError> {
        let mode = self.supervisor.mode();
        if mode.is_closed() || (mode == ChangeMode::Draining && !origin.is_stored()) {
            return Err(ChangeError::Ending);
        }
        Ok(match origin {
            ChangeOrigin::Api(_) | ChangeOrigin::Reload(_) => Revision(self.revision.0 + 1).epoch(),
            ChangeOrigin::Store(content) if content.revision == self.revision => {
                self.handle.snapshot().epoch.next_found()
            }
            ChangeOrigin::Store(content) => content.revision.epoch(),
            // The new process may have another store, whose revisions are behind.
            ChangeOrigin::Successor(next) => {
                Epoch(next.epoch).max(self.handle.snapshot().epoch.next_found())
            }
        })
    }

    /// Returns the backends whose states differ in the next configuration, if nothing else does.
    fn changed_states(&self, origin: &ChangeOrigin, next: &ValidConfig) -> Option<Vec<ObjectPath>> {
        // A reload looks up every name again.
        if origin.is_reload() || next.process != self.current.process {
            return None;
        }
        next.document.changed_states(&self.current.document)
    }

    /// Returns the lookup of files and names: a reload looks up every name again, any other change
    /// only those that are not known yet.
    fn lookup(&self, origin: &ChangeOrigin, next: &ValidConfig) -> ConfigLookup {
        let names = if origin.is_reload() {
            LookedUpNames::All
        } else {
            LookedUpNames::Unknown
        };
        self.discovery
            .lookup(self.current.served(), next.served(), names)
    }

    /// Starts a lookup, after which the change is made again. Meanwhile other changes go on.
    fn start_lookup(&mut self, origin: ChangeOrigin, next: ValidConfig, lookup: ConfigLookup) {
        let origin = match origin {
            // The other requests need not wait for the lookup.
            ChangeOrigin::Api(batch) if batch.len() > 1 => {
                return self.queue.repeat_in_halves(batch.into_requests());
            }
            origin => origin,
        };
        let asker = self.discovery.asker(&self.current.config, &next.config);
        // With a shared store, other nodes may have the files that are missing here. Then missing
        // files are only logged.
        let (needs_files, written) = match origin {
            ChangeOrigin::Api(_) => (
                !self.store.is_shared(),
                written_certificates(&self.current.document, &next.document),
            ),
            _ => (origin.is_reload(), Vec::new()),
        };
        // Every node needs the files of networks, but what is stored already must be served.
        let needs_networks = !origin.is_stored();
        self.lookups.start(origin, next, self.revision, async move {
            if needs_files {
                lookup.check_certificates().await?;
            }
            lookup.certificates.check(written).await?;
            let found = lookup.run(asker).await;
            if needs_networks {
                found.check_networks()?;
            }
            Ok(found)
        });
    }

    /// Compiles the table and binds its new listeners.
    fn bind(
        &mut self,
        origin: &ChangeOrigin,
        next: &ValidConfig,
        mut found: ResolvedConfig,
        epoch: Epoch,
    ) -> Result<PreparedChange, ChangeError> {
        yield_to_workers();
        self.discovery
            .log_lookup(&found, self.current.served(), next.served());
        let resolved = self.discovery.resolved_after(&mut found);
        let mut tables = self.tables.borrow_mut();
        let table = tables.prepare(&found.merged, &resolved, epoch)?;
        if let ChangeOrigin::Api(_) = origin {
            // Other backends with a forbidden address are only left out: a symbolic link may have
            // been replaced in the meantime, which is not an error in this change.
            let is_changed =
                |path: &ObjectPath| next.document.value(path) != self.current.document.value(path);
            let mut rejected = tables.planner.newly_rejected(&table);
            rejected.retain(|rejected| {
                let group = Arc::clone(&rejected.group);
                let backend = Family::Backends(Arc::clone(&group)).member(&rejected.backend);
                is_changed(&backend) || is_changed(&ObjectPath::Group(group))
            });
            if !rejected.is_empty() {
                let errors = rejected.iter().map(ObjectError::from);
                return Err(ChangeError::Invalid(errors.collect()));
            }
        }
        yield_to_workers();
        Ok(PreparedChange::Table(table, resolved, found))
    }

    /// Stores the next configuration, unless it comes from another node or process.
    async fn commit(
        &self,
        origin: &ChangeOrigin,
        next: &ValidConfig,
        epoch: Epoch,
    ) -> Result<Revision, StoreError> {
        if origin.is_stored() {
            return Ok(Revision(epoch.revision()));
        }
        let current = &self.current.document;
        let commit = self.store.commit(self.revision, current, &next.document);
        commit.await
    }

    /// Lets a stored configuration take effect. It is the current one from here on, even if its
    /// table cannot be published.
    fn publish(
        &mut self,
        origin: &ChangeOrigin,
        next: ValidConfig,
        prepared: PreparedChange,
        revision: Revision,
        epoch: Epoch,
    ) -> Result<ChangeOutcome, ChangeError> {
        match origin {
            ChangeOrigin::Api(_) => log_new_warnings(&self.current.config, &next.config),
            ChangeOrigin::Reload(split) => {
                let facts = &self.handle.snapshot().facts;
                let health = self.handle.health();
                let effects = health.effects(&self.current.config, &next.config, facts);
                self.file.effects = effects.into_warnings();
                self.file.set_applied(split.clone(), &next.document);
            }
            ChangeOrigin::Store(_) | ChangeOrigin::Successor(_) => {}
        }
        let before = self.handle.snapshot();
        (self.current, self.revision) = (next, revision);
        self.file.follow(&self.current.document);
        yield_to_workers();
        match prepared {
            PreparedChange::States(backends) => {
                self.tables
                    .borrow_mut()
                    .set_states(&self.current, &backends);
                self.discovery.follow_states(self.current.served());
                self.tables.borrow_mut().extend_to(epoch);
                self.announce(epoch);
            }
            PreparedChange::Table(table, resolved, found) => {
                self.discovery.adopt(found, resolved);
                yield_to_workers();
                if self.supervisor.mode().is_closed() {
                    return Err(ChangeError::Ending);
                }
                self.publish_table(table)?;
            }
        }
        node_states::follow_history(self.handle.health(), &before.document, &self.current);
        Ok(ChangeOutcome::Published(before))
    }

    fn publish_table(&mut self, table: PreparedTable) -> Result<(), PlanError> {
        let document = &self.current.document;
        let epoch = self.tables.borrow_mut().publish(table, document)?;
        self.discovery.published();
        self.announce(epoch);
        Ok(())
    }

    /// Takes out the backends that were just drained or put into maintenance. A state applies to
    /// all tables at once, so it waits for workers whose table may lack the replacement. Until
    /// then, a table that came with the state has the backend marked as leaving.
    async fn withdraw_backends(&self) {
        let health = self.handle.health();
        if health.has_withdrawals() {
            let adoption = self.tables.borrow().adoption(self.adoption_max);
            adoption.await;
            health.withdraw();
        }
    }

    /// Makes the current configuration visible to readers under the given epoch.
    fn announce(&self, epoch: Epoch) {
        self.handle.replace(Snapshot {
            revision: self.revision,
            epoch,
            process: self.current.process.clone(),
            store_path: self.file.store_path(),
            document: self.current.document.clone(),
            config: Some(Arc::new(self.current.config.clone())),
            file: self.file.document().clone(),
            facts: self.discovery.facts(),
            hash: self.handle.snapshot().hash_for(&self.current.document),
        });
        self.supervisor.report_config(&self.current.config);
        yield_to_workers();
    }

    /// Acknowledges and logs a change that is in effect.
    fn conclude(&mut self, origin: ChangeOrigin, before: &Snapshot) {
        let after = self.handle.snapshot();
        let epoch = after.epoch;
        let document = &after.document;
        match origin {
            ChangeOrigin::Api(batch) => {
                for (author, changes) in recorded_changes(&before.document, document) {
                    let mut paths = document.changed_paths(&before.document).peekable();
                    if paths.peek().is_some() && paths.all(ObjectPath::is_from_kubernetes) {
                        tracing::debug!(%epoch, "changed by {author}: {changes}");
                    } else {
                        tracing::info!(%epoch, "changed by {author}: {changes}");
                    }
                }
                self.store.committed(document);
                self.review_allowed(&before.document, false);
                batch.reply(&after, &self.tables.borrow().stats);
            }
            ChangeOrigin::Reload(_) => {
                self.file.reloaded(before, &self.current);
                let changes = listed(document.changes_since(&before.document))
                    .unwrap_or_else(|| "nothing has changed".to_owned());
                tracing::info!(%epoch, "configuration reloaded: {changes}");
            }
            ChangeOrigin::Store(_) => {
                // At once: a node that dies before this begins with an earlier revision.
                self.store.all_served(self.revision);
                log_damage(&before.document, document);
                if let Some(changes) = listed(document.changes_since(&before.document)) {
                    let records = document.history().since(before.document.history());
                    let author = listed(records.map(|record| record.author));
                    tracing::info!(%epoch, author, "changed by another node: {changes}");
                }
            }
            ChangeOrigin::Successor(next) => {
                self.supervisor.report_followed(Epoch(next.epoch), epoch);
            }
        }
    }

    /// Handles a change that cannot be made. A batch is repeated in halves if one of its requests
    /// may be the reason.
    async fn reject(&mut self, origin: ChangeOrigin, rejection: ChangeError) {
        match origin {
            ChangeOrigin::Api(mut batch) => {
                let is_for_one = match &rejection {
                    // If the store does not respond, it would not respond to the halves either.
                    ChangeError::Store(_) => self.no_change_now().is_none(),
                    rejection => rejection.depends_on_content(),
                };
                if is_for_one && batch.len() > 1 {
                    return self.queue.repeat_in_halves(batch.into_requests());
                }
                batch.reject_all(&rejection);
                self.reply_unchanged(batch).await;
            }
            ChangeOrigin::Reload(_) => self.file.reload_failed(&rejection),
            ChangeOrigin::Store(content) => {
                self.not_served(content.revision, rejection.to_string())
            }
            ChangeOrigin::Successor(_) => self.supervisor.report_failure(rejection.to_string()),
        }
    }

    /// Responds to requests that have changed nothing. If a response depends on the content of a
    /// store that other nodes write too, the request is first evaluated against a revision that was
    /// the newest after it was received.
    async fn reply_unchanged(&mut self, batch: ChangeBatch) {
        let unsure = batch.reply_unchanged(&self.handle.snapshot(), |change| {
            !self.store.is_shared() || change.newest.is_some_and(|newest| newest <= self.revision)
        });
        if unsure.is_empty() {
            return;
        }
        match self.store.newest().await {
            Ok(newest) => {
                let why = "this node cannot keep up with the store".to_owned();
                self.queue
                    .repeat_at(unsure, newest, &ChangeError::Store(why));
            }
            Err(error) => Change::reject_all(unsure, &ChangeError::Store(error.to_string())),
        }
    }

    /// Takes a change from its origin to its response.
    async fn process(&mut self, mut origin: ChangeOrigin, earlier: EarlierLookup) {
        match (self.make(&mut origin, earlier).await, origin) {
            (Ok(ChangeOutcome::Published(before)), origin) => self.conclude(origin, &before),
            (Ok(ChangeOutcome::NeedsLookup(needs)), origin) => {
                self.start_lookup(origin, needs.0, needs.1);
            }
            (Ok(ChangeOutcome::Unchanged), ChangeOrigin::Api(batch)) => {
                self.reply_unchanged(batch).await;
            }
            (Ok(ChangeOutcome::Unchanged), origin) => {
                self.conclude(origin, &self.handle.snapshot());
            }
            (Ok(ChangeOutcome::Behind(now)), origin) => {
                let why = format!("the store is at revision {now}, not at {}", self.revision);
                let conflict = ChangeError::Conflict(why);
                match origin {
                    ChangeOrigin::Api(batch) if self.store.is_shared() => {
                        self.queue.repeat_at(batch.into_requests(), now, &conflict);
                    }
                    origin => self.reject(origin, conflict).await,
                }
            }
            (Err(rejection), origin) => self.reject(origin, rejection).await,
        }
    }

    /// Returns the reason why the API can change nothing now.
    fn no_change_now(&self) -> Option<ChangeError> {
        let rejection = self.supervisor.mode().rejection();
        rejection.or_else(|| self.store.rejection())
    }

    /// Records that a revision of another node is not served here, and schedules a retry.
    fn not_served(&mut self, revision: Revision, why: String) {
        let marker = &mut self.tables.borrow_mut().marker;
        self.store.not_served(revision, why, marker);
    }
}

impl ValidConfig {
    fn checked(&self) -> CheckedDocument<'_> {
        CheckedDocument {
            process: &self.process,
            document: &self.document,
            config: &self.config,
        }
    }

    /// Returns the configuration from which tables are made.
    fn served(&self) -> &Config {
        self.with_trial.as_ref().unwrap_or(&self.config)
    }

    /// Validates the configuration that follows this one. Only what differs is read.
    fn followed_by(&self, process: Section, document: Document) -> Result<Self, Vec<ObjectError>> {
        let config = if process == self.process {
            validate_change(&process, &self.document, &self.config, &document)
        } else {
            validate(&process, &document)
        }?;
        Ok(ValidConfig {
            with_trial: validate_trial(&process, &document, &config)?,
            process,
            document,
            config,
        })
    }

    /// Validates the configuration that the new process of an upgrade has sent.
    pub(crate) fn followed_by_successor(&self, next: &FollowedConfig) -> Result<Self, String> {
        let before = if next.is_whole {
            Document::default()
        } else {
            self.document.clone()
        };
        let writes = next.writes.iter();
        let document = before
            .with_records(writes.map(|(key, it)| (&**key, it.as_ref().map(String::as_bytes))))
            .map_err(|error| error.to_string())?;
        self.followed_by(next.process.clone(), document)
            .map_err(|errors| joined(&errors))
    }
}

impl ChangeOrigin {
    fn is_reload(&self) -> bool {
        matches!(self, ChangeOrigin::Reload(_))
    }

    /// Reports whether another node or process has stored the configuration already. This node
    /// must serve it before it can store more.
    fn is_stored(&self) -> bool {
        matches!(self, ChangeOrigin::Store(_) | ChangeOrigin::Successor(_))
    }
}

impl From<PlanError> for ChangeError {
    fn from(error: PlanError) -> ChangeError {
        let why = error.to_string();
        match error {
            PlanError::Listen(errors) => ChangeError::Listen {
                listeners: errors.into_iter().map(|error| error.listener).collect(),
                why,
            },
            PlanError::Privilege(_) => ChangeError::Machine(why),
            PlanError::Publish(_) => ChangeError::Stuck(why),
        }
    }
}

/// Returns the circumstances of a change that this node makes now.
pub(crate) fn stamp(author: ChangeAuthor, config: &Config, revision: Revision) -> ChangeStamp {
    ChangeStamp {
        author,
        node: local_node_name(config.cluster.as_ref()),
        epoch: revision.0,
        at: unix_time(),
    }
}

/// Returns the author and the description of each change between two documents.
fn recorded_changes(before: &Document, after: &Document) -> impl Iterator<Item = (String, String)> {
    after
        .history()
        .since(before.history())
        .filter_map(|record| {
            let mut parts: Vec<String> = record.objects.iter().map(ToString::to_string).collect();
            if record.left_out > 0 {
                parts.push(format!("{} more", record.left_out));
            }
            parts.extend(record.undoes.map(|id| format!("which undoes change {id}")));
            parts.extend(record.trial.map(|event| format!("trial {event}")));
            (!record.objects.is_empty()).then(|| (record.author, parts.join(", ")))
        })
}

/// Logs the warnings that a change has added to the configuration.
fn log_new_warnings(before: &Config, after: &Config) {
    let mut new = new_warnings(before, after);
    // A page for maintenance may cover thousands of routes.
    if let Some(first) = new.next() {
        match new.count() {
            0 => tracing::warn!("{first}"),
            more => tracing::warn!("{first}; {more} more like this"),
        }
    }
}

/// Returns the warnings that a change adds to a configuration. An object that is not in use is no
/// news to the user who has just added it, or has switched away from it.
pub fn new_warnings<'c>(before: &'c Config, after: &'c Config) -> impl Iterator<Item = String> {
    let known = before.warnings.iter();
    let known: HashSet<_> = known.map(|old| (&old.file, &old.what)).collect();
    let warnings = after.warnings.iter().filter(move |new| {
        !matches!(
            new.kind,
            ProblemKind::UnusedGroup(_) | ProblemKind::UnusedShard(_)
        ) && !known.contains(&(&new.file, &new.what))
    });
    warnings.map(ToString::to_string)
}

/// Lists the first ten of these objects and the number of the others; `None` if there are none.
pub(crate) fn listed(objects: impl IntoIterator<Item = impl Display>) -> Option<String> {
    let mut objects = objects.into_iter();
    let first = objects.by_ref().take(10);
    let mut names: Vec<String> = first.map(|object| object.to_string()).collect();
    let more = objects.count();
    if more > 0 {
        names.push(format!("{more} more"));
    }
    (!names.is_empty()).then(|| names.join(", "))
}

fn joined(errors: &[ObjectError]) -> String {
    let strings: Vec<String> = errors.iter().map(ToString::to_string).collect();
    strings.join("; ")
}

#[cfg(test)]
pub(crate) mod tests;
