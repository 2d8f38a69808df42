//! Discovery while the node runs: results of DNS, and files that change. It makes new epochs, but
//! writes nothing to the store; if a lookup fails, the last known result stays.

use std::collections::{BTreeMap, HashSet};
use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use weir_config::{BackendConfig, Clash, Config, Members, NetworkFile};
use weir_planner::discovered::{Discovered, Resolved};
use weir_runtime::clock::sleep_until_some;
use weir_runtime::task::spawn;
use weir_telemetry::stats::ControlStats;
use weir_tls::{SelfSigned, TlsFiles};

use crate::certificates::{CertificatePlaces, CertificateWatch};
use crate::discovery::files::{
    self, BackendsFile, BackendsResult, FileVersion, WatchedFiles, summarize_errors,
};
use crate::discovery::networks::{self, NetworkReading, NetworkResult};
use crate::discovery::resolve_config::{ConfigLookup, LookedUpNames, ResolvedConfig};
use crate::discovery::resolver::{self, Asker, Follower, ROUND_TIMEOUT, Resolutions};
use crate::handle::Handle;

/// Time for which the listeners wait for the names of their backends at a start.
const NAMES_WITHIN: Duration = Duration::from_secs(1);

/// Delay before a failed publication is retried.
const PUBLISH_AGAIN: Duration = Duration::from_secs(1);

/// The addresses, backends and certificates that a configuration names but does not contain.
pub(crate) struct Discovery {
    /// Addresses from DNS, and certificates.
    resolved: Resolved,
    /// Backends from files.
    members: Members,
    /// The configuration with the backends from its files.
    merged: Config,
    follower: Follower,
    files: WatchedFiles<PathBuf, BackendsResult>,
    network_files: WatchedFiles<NetworkFile, NetworkResult>,
    /// The version of each file that was last read.
    stamps: BTreeMap<PathBuf, FileVersion>,
    new: Option<NewBackends>,
    certificates: CertificateWatch,
    /// The time at which to build a table even if nothing new was found.
    publish_at: Option<Instant>,
    stats: Arc<ControlStats>,
}

/// The new backends of a file, while their names are looked up.
struct NewBackends {
    path: PathBuf,
    backends: Arc<[BackendConfig]>,
    looking: JoinHandle<Resolutions>,
}

/// Something that discovery has found.
pub(super) enum DiscoveryEvent {
    Certificates(Arc<TlsFiles>),
    File(BackendsFile),
    Names(Resolutions),
    /// The names of the new backends of a file.
    NamesOfFile(Resolutions),
    Networks(NetworkReading),
    /// A table that had to wait is due.
    TableDue,
}

impl Discovery {
    /// Watches nothing yet. Panics outside a tokio runtime.
    pub(crate) fn new(
        config: &Config,
        resolved: Resolved,
        certificates: CertificateWatch,
        handle: &Handle,
        stats: Arc<ControlStats>,
    ) -> Discovery {
        Discovery {
            resolved,
            members: Members::default(),
            merged: config.clone(),
            follower: Follower::new(&config.dns, handle.health().clone(), handle.names.clone()),
            files: WatchedFiles::new(|path: &PathBuf| files::read(path), |_| false),
            network_files: WatchedFiles::new(networks::read, networks::is_list),
            stamps: BTreeMap::new(),
            new: None,
            certificates,
            publish_at: None,
            stats,
        }
    }

    /// Returns what the next table is made of.
    pub(super) fn config(&self) -> (&Config, &Resolved) {
        (&self.merged, &self.resolved)
    }

    pub(super) fn facts(&self) -> Discovered {
        Discovered {
            members: self.members.clone(),
            resolved: self.resolved.clone(),
        }
    }

    /// Reads the files of the first table, and waits until each name has a result. At a start that
    /// is short, so that the listeners open even if DNS does not respond. In an upgrade the old
    /// process serves meanwhile, and the names that it has resolved are `known`.
    pub(super) async fn start(&mut self, config: &Config, mut known: Resolved, is_takeover: bool) {
        known.tls.tickets = self.resolved.tls.tickets.clone();
        known.tls.keeps_secrets = config.upgrade.carry_connections
            || cfg!(debug_assertions) && std::env::var_os("WEIR_DETACH_TLS").is_some();
        known.tls.self_signed = Arc::new(SelfSigned::from_config(config));
        let lookup = ConfigLookup {
            config: config.clone(),
            places: Arc::new(CertificatePlaces::from_config(config)),
            members: Members::default(),
            resolved: known.clone(),
            certificates: self.certificates.reader(),
            names: LookedUpNames::None,
        };
        let found = lookup.run(self.follower.asker()).await;
        self.log_lookup(&found, config, config);
        let resolved = resolver::retained(&found.merged, &found.resolved(&known));
        self.adopt(found, resolved);
        self.follower.follow(&self.merged);
        let within = if is_takeover {
            ROUND_TIMEOUT
        } else {
            NAMES_WITHIN
        };
        let deadline = Instant::now() + within;
        while self.awaits_names()
            && let Ok(round) =
                timeout_at(deadline, self.follower.next(&self.merged, &self.resolved)).await
        {
            self.add_names(&round);
        }
    }

    /// Returns the errors of the files of networks that have never been usable.
    pub(super) fn unusable_networks(&self) -> Vec<String> {
        let files = self.resolved.networks.iter();
        files
            .filter(|(_, state)| state.content.is_none())
            .filter_map(|(file, state)| Some(format!("{file}: {}", state.error.as_ref()?)))
            .collect()
    }

    /// Reports whether a name has had no result yet. Until then, the node is not ready.
    fn awaits_names(&self) -> bool {
        let awaited = resolver::unknown(&self.merged, &self.resolved).len();
        self.stats.names_awaited.set(awaited as u64);
        awaited > 0
    }

    /// Returns the lookup for the configuration that follows the `current` one.
    pub(super) fn lookup(
        &self,
        current: &Config,
        next: &Config,
        names: LookedUpNames,
    ) -> ConfigLookup {
        let mut members = self.members.clone();
        if let (LookedUpNames::All, Some(new)) = (names, &self.new) {
            // A reload may move backends from the configuration into this file.
            members.insert(new.path.clone(), Arc::clone(&new.backends));
        }
        ConfigLookup {
            config: next.clone(),
            places: CertificatePlaces::after(current, self.certificates.places(), next),
            members,
            resolved: self.resolved.clone(),
            certificates: self.certificates.reader(),
            names,
        }
    }

    /// Returns a resolver with the DNS settings of the `next` configuration.
    pub(super) fn asker(&self, current: &Config, next: &Config) -> Asker {
        if next.dns == current.dns {
            self.follower.asker()
        } else {
            Asker::new(&next.dns)
        }
    }

    /// Logs what went wrong in the lookup for the `next` configuration.
    pub(super) fn log_lookup(&mut self, found: &ResolvedConfig, current: &Config, next: &Config) {
        self.log_failures(&found.round);
        for reading in &found.readings {
            self.note_reading(reading, next);
        }
        if self.members.is_empty() || current == next {
            return;
        }
        // Files that were read before may conflict with the new configuration.
        for (path, members) in &self.members {
            let before: HashSet<Clash> = current.clashes(path, members).into_iter().collect();
            let mut clashes = next.clashes(path, members);
            clashes.retain(|clash| !before.contains(clash));
            self.log_errors(&summarize_errors(&clashes, 0));
        }
    }

    /// Returns the addresses and certificates that the configuration of a lookup needs.
    pub(super) fn resolved_after(&self, found: &mut ResolvedConfig) -> Resolved {
        self.follower
            .complete(&mut found.round, &found.merged, &self.resolved);
        let config = &found.merged;
        let mut resolved = found.resolved(&self.resolved);
        if !found.round.is_empty() || !config.has_same_backend_names(&self.merged) {
            resolved = resolver::retained(config, &resolved);
        }
        let self_signed = resolved.tls.self_signed.after(&self.merged, config);
        if self_signed != *resolved.tls.self_signed {
            resolved.tls.self_signed = Arc::new(self_signed);
        }
        resolved
    }

    /// Makes the configuration of a lookup the current one.
    pub(super) fn adopt(&mut self, found: ResolvedConfig, resolved: Resolved) {
        let config = &found.merged;
        if config.dns != self.merged.dns || !config.has_same_backend_names(&self.merged) {
            self.follower.follow(config);
        }
        let mut stamps: BTreeMap<_, _> = resolved
            .networks
            .keys()
            .map(|file| (file.clone(), None))
            .collect();
        for reading in &found.networks {
            stamps
                .entry(reading.path.clone())
                .and_modify(|stamp| *stamp = reading.stamp);
        }
        self.network_files.follow(stamps);
        (self.members, self.merged, self.resolved) = (found.members, found.merged, resolved);
        self.watch(&found.round, found.places);
    }

    /// Follows a configuration that differs only in states of backends.
    pub(super) fn follow_states(&mut self, config: &Config) {
        self.merged = config.with_members(&self.members);
    }

    /// Watches the files of the configuration and the certificates at `places`, after a `round` of
    /// lookups.
    fn watch(&mut self, round: &Resolutions, places: Arc<CertificatePlaces>) {
        // A file that comes back is read again.
        drop(
            self.new
                .take_if(|new| !self.members.contains_key(&new.path)),
        );
        self.follower.note(round, &self.merged, &self.resolved);
        self.stamps
            .retain(|path, _| self.members.contains_key(path));
        let known = self.members.keys().map(|path| {
            let stamp = self.stamps.get(path).copied().flatten();
            (path.clone(), stamp)
        });
        self.files.follow(known.collect());
        self.certificates
            .follow(&self.merged, places, &self.resolved.tls.files);
    }

    /// Waits for the next event; for one of a file of backends only if `reads_files`. Cancel safe.
    pub(super) async fn next(&mut self, reads_files: bool) -> DiscoveryEvent {
        let file = async {
            if !reads_files {
                return pending().await;
            }
            match &mut self.new {
                Some(new) => {
                    DiscoveryEvent::NamesOfFile((&mut new.looking).await.unwrap_or_default())
                }
                None => DiscoveryEvent::File(self.files.next().await),
            }
        };
        tokio::select! {
            event = file => event,
            round = self.follower.next(&self.merged, &self.resolved) => {
                DiscoveryEvent::Names(round)
            }
            reading = self.network_files.next() => DiscoveryEvent::Networks(reading),
            files = self.certificates.next() => DiscoveryEvent::Certificates(files),
            () = sleep_until_some(self.publish_at) => DiscoveryEvent::TableDue,
        }
    }

    /// Adopts an event, and reports whether it needs a new table.
    pub(super) fn apply(&mut self, event: DiscoveryEvent, config: &Config) -> bool {
        match event {
            DiscoveryEvent::Certificates(files) => self.set_certificates(files),
            DiscoveryEvent::File(reading) => self.file_read(reading, config),
            DiscoveryEvent::Names(round) => self.add_names(&round),
            DiscoveryEvent::NamesOfFile(round) => self.new.take().is_some_and(|new| {
                self.log_failures(&round);
                self.set_backends(new.path, new.backends, &round, config)
            }),
            DiscoveryEvent::Networks(reading) => self.networks_read(&reading),
            DiscoveryEvent::TableDue => true,
        }
    }

    /// Reports whether an event changes the CAs or their revocation lists.
    pub(super) fn has_other_ca_bundles(&self, event: &DiscoveryEvent) -> bool {
        matches!(event, DiscoveryEvent::Certificates(files)
            if files.with_sources(Vec::new()) != self.resolved.tls.files.with_sources(Vec::new()))
    }

    /// Records that a table has everything that was found.
    pub(super) fn published(&mut self) {
        self.publish_at = None;
        if self.stats.names_awaited.read() > 0 {
            self.awaits_names();
        }
    }

    pub(super) fn publish_now(&mut self) {
        self.publish_at.get_or_insert_with(Instant::now);
    }

    pub(super) fn publish_later(&mut self) {
        self.publish_at = Some(Instant::now() + PUBLISH_AGAIN);
    }

    /// Postpones a table for which there is no memory.
    pub(super) fn wait_for_room(&mut self) {
        if self.publish_at.is_none() {
            self.stats.resolve_failures.inc();
            tracing::warn!(
                "discovered backends are not used yet: connections to removed backends still need \
                 too many replaced tables; restart weir if they do not end"
            );
        }
        self.publish_later();
    }

    /// Adopts results of DNS, and reports whether they differ.
    fn add_names(&mut self, round: &Resolutions) -> bool {
        self.log_failures(round);
        // Results for names that were removed during the lookup are dropped.
        let known = resolver::retained(&self.merged, &round.added_to(&self.resolved));
        let has_changed = known != self.resolved;
        self.resolved = known;
        has_changed
    }

    /// Adopts certificates that were read again, and reports whether they differ.
    fn set_certificates(&mut self, files: Arc<TlsFiles>) -> bool {
        // A DNS lookup in progress may have begun with older files, and its result would bring them
        // back. The watch then notices this and sends the new files again.
        let places = self.certificates.places();
        self.certificates.follow(&self.merged, places, &files);
        let before = std::mem::replace(&mut self.resolved.tls.files, Arc::clone(&files));
        let has_changed = before != files;
        // Files that cannot be used have been logged when they were read.
        if has_changed && !has_same_in_use(&before, &files) {
            let certificates = files.certificates.sources().len();
            tracing::info!(certificates, "certificates changed");
        }
        has_changed
    }

    /// Adopts a file of networks that was read again, and reports whether its state differs.
    fn networks_read(&mut self, reading: &NetworkReading) -> bool {
        // The file may have left the configuration.
        let Some(state) = Arc::make_mut(&mut self.resolved.networks).get_mut(&reading.path) else {
            return false;
        };
        let previous = std::mem::replace(state, networks::follow(state, reading));
        previous != *state
    }

    /// Handles a file that was read again, and reports whether new backends were adopted. If they
    /// have unknown names, those are looked up first; other changes need not wait for that.
    fn file_read(&mut self, reading: BackendsFile, config: &Config) -> bool {
        self.note_reading(&reading, config);
        let BackendsFile { path, result, .. } = reading;
        // The file may have left the configuration.
        let (Ok(found), Some(known)) = (result, self.members.get(&path)) else {
            return false;
        };
        if **known == *found {
            return false;
        }
        tracing::info!(path = %path.display(), backends = found.len(), "backends_file read");
        let backends = Arc::from(found);
        let mut members = self.members.clone();
        members.insert(path.clone(), Arc::clone(&backends));
        let names = resolver::unknown(&config.with_members(&members), &self.resolved);
        if names.is_empty() {
            return self.set_backends(path, backends, &Resolutions::default(), config);
        }
        let limits = resolver::LookupLimits::new(config);
        let looking =
            resolver::resolve(self.follower.asker(), names, self.resolved.clone(), limits);
        self.new = Some(NewBackends {
            path,
            backends,
            looking: spawn(looking),
        });
        false
    }

    /// Adopts the new backends of a file. Returns false if it has left the configuration meanwhile.
    fn set_backends(
        &mut self,
        path: PathBuf,
        backends: Arc<[BackendConfig]>,
        round: &Resolutions,
        config: &Config,
    ) -> bool {
        if !self.members.contains_key(&path) {
            return false;
        }
        self.members.insert(path, backends);
        self.merged = config.with_members(&self.members);
        self.resolved = resolver::retained(&self.merged, &round.added_to(&self.resolved));
        self.follower.follow(&self.merged);
        self.watch(round, self.certificates.places());
        true
    }

    /// Records a reading and logs its first errors. A file that cannot be read is ignored. If a
    /// file conflicts with the configuration, only the conflicting backends are ignored.
    fn note_reading(&mut self, reading: &BackendsFile, config: &Config) {
        self.stamps.insert(reading.path.clone(), reading.stamp);
        match &reading.result {
            Ok(found) => {
                self.log_errors(&summarize_errors(&config.clashes(&reading.path, found), 0));
            }
            Err(errors) => self.log_errors(errors),
        }
    }

    fn log_errors(&self, errors: &[String]) {
        for error in errors {
            tracing::error!("backends_file ignored: {error}");
        }
        // Counted after logging, so that the reason is in the log once the counter rises.
        if !errors.is_empty() {
            self.stats.file_failures.inc();
        }
    }

    fn log_failures(&self, round: &Resolutions) {
        for (question, error) in round.failures() {
            self.stats.resolve_failures.inc();
            tracing::warn!(
                name = %question,
                error,
                "cannot resolve a name"
            );
        }
    }
}

/// Reports whether both have the same usable certificates and CAs.
fn has_same_in_use(one: &TlsFiles, other: &TlsFiles) -> bool {
    let ones = one
        .certificates
        .sources()
        .iter()
        .map(|source| &source.certificate);
    let others = other
        .certificates
        .sources()
        .iter()
        .map(|source| &source.certificate);
    ones.eq(others) && one.with_sources(Vec::new()) == other.with_sources(Vec::new())
}
