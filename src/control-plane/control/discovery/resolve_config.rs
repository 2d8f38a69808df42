//! Resolves the external parts of a configuration before it is planned: reads its certificates and
//! its files of backends and networks, then looks up the host names in the configuration and in
//! these files.

use std::path::PathBuf;
use std::sync::Arc;

use weir_config::{Config, Members, NetworkFile};
use weir_planner::discovered::{LoadedFile, Resolved};
use weir_runtime::task::spawn_blocking;
use weir_tls::TlsFiles;

use crate::certificates::{CertificatePlaces, CertificateReader};
use crate::changes::request::ChangeError;
use crate::discovery::files::{self, BackendsFile};
use crate::discovery::networks::{self, NetworkReading};
use crate::discovery::resolver::{self, Asker, LookupLimits, Question, Resolutions};

/// A lookup of the files and names of one configuration.
pub(crate) struct ConfigLookup {
    /// The configuration to resolve.
    pub(crate) config: Config,
    pub(crate) places: Arc<CertificatePlaces>,
    /// Backends from files that were read before.
    pub(crate) members: Members,
    /// Names and certificates that are known already.
    pub(crate) resolved: Resolved,
    pub(crate) certificates: CertificateReader,
    pub(crate) names: LookedUpNames,
}

/// The names that a lookup resolves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LookedUpNames {
    All,
    None,
    /// Those without a result.
    Unknown,
}

/// A configuration with its files and names resolved.
pub(crate) struct ResolvedConfig {
    pub(crate) places: Arc<CertificatePlaces>,
    /// Files that were read.
    pub(crate) readings: Vec<BackendsFile>,
    /// Files of networks that were not known before.
    pub(crate) networks: Vec<NetworkReading>,
    /// The backends of every file in the configuration.
    pub(crate) members: Members,
    /// The configuration with the backends from its files.
    pub(crate) merged: Config,
    /// Names that were looked up.
    pub(crate) round: Resolutions,
    pub(crate) certificates: Arc<TlsFiles>,
}

impl ResolvedConfig {
    /// Returns `before`, updated with the results of this lookup.
    pub(crate) fn resolved(&self, before: &Resolved) -> Resolved {
        let mut known = self.round.added_to(before);
        known.tls.files = Arc::clone(&self.certificates);
        let files = self.merged.network_files();
        if !known.networks.keys().eq(&files) {
            let loaded = Arc::make_mut(&mut known.networks);
            for reading in &self.networks {
                // Another change may have added the file since, whose watch has the newer content.
                loaded
                    .entry(reading.path.clone())
                    .or_insert_with(|| networks::follow(&LoadedFile::default(), reading));
            }
            loaded.retain(|file, _| files.contains(file));
        }
        known
    }

    /// Checks the files of networks that the configuration adds.
    ///
    /// # Errors
    /// If a file cannot be used, because the clients that depend on it would be rejected.
    pub(crate) fn check_networks(&self) -> Result<(), ChangeError> {
        let errors: Vec<String> = self.networks.iter().filter_map(networks::error).collect();
        if errors.is_empty() {
            Ok(())
        } else {
            Err(ChangeError::Machine(errors.join("; ")))
        }
    }
}

impl ConfigLookup {
    /// Returns the result without any lookup, if everything is known already: from before, or
    /// because it was `found` by an earlier lookup for the same change. `current` is the merged
    /// configuration in use, whose names are followed anyway.
    pub(crate) fn at_once(
        &mut self,
        found: Option<ResolvedConfig>,
        current: &Config,
    ) -> Option<ResolvedConfig> {
        let places = Arc::clone(&self.places);
        let (mut readings, mut round, mut certificates) = Default::default();
        let mut networks = Vec::new();
        if let Some(found) = found {
            // A file may have changed since, and was then read again.
            for (path, members) in found.members {
                self.members.entry(path).or_insert(members);
            }
            self.resolved = found.round.added_to(&self.resolved);
            self.names = LookedUpNames::Unknown;
            certificates = (found.places == places).then_some(found.certificates);
            (readings, networks, round) = (found.readings, found.networks, found.round);
        }
        if self.names == LookedUpNames::All
            || !self.unread().is_empty()
            || !self.unread_networks(&networks).is_empty()
        {
            return None;
        }
        let certificates = certificates.or_else(|| self.certificates.latest_files(&places))?;
        self.forget();
        let merged = self.config.with_members(&self.members);
        let complete = merged.has_same_backend_names(current)
            || resolver::unknown(&merged, &self.resolved).is_empty();
        complete.then(|| ResolvedConfig {
            places,
            readings,
            networks,
            members: std::mem::take(&mut self.members),
            merged,
            round,
            certificates,
        })
    }

    /// Checks the TLS files that the configuration adds.
    ///
    /// # Errors
    /// If a file cannot be used: connections with clients or backends would fail.
    pub(crate) async fn check_certificates(&self) -> Result<(), ChangeError> {
        let reader = self.certificates.clone();
        let places = CertificatePlaces::clone(&self.places);
        let reading = spawn_blocking(move || reader.errors_at(places, false));
        let errors = reading
            .await
            .unwrap_or_else(|error| vec![error.to_string()]);
        if errors.is_empty() {
            Ok(())
        } else {
            Err(ChangeError::Machine(errors.join("; ")))
        }
    }

    /// Reads unknown files and looks up names.
    pub(crate) async fn run(mut self, asker: Asker) -> ResolvedConfig {
        let certificates = self.certificates.read(Arc::clone(&self.places)).await;
        let networks = networks::read_all(self.unread_networks(&[])).await;
        let readings = files::read_all(self.unread()).await;
        for reading in &readings {
            let found = reading.result.as_deref().unwrap_or_default();
            self.members.insert(reading.path.clone(), found.into());
        }
        self.forget();
        let merged = self.config.with_members(&self.members);
        let questions: Vec<Question> = match self.names {
            LookedUpNames::All => resolver::questions(&merged),
            LookedUpNames::None => Vec::new(),
            LookedUpNames::Unknown => resolver::unknown(&merged, &self.resolved),
        };
        let round =
            resolver::resolve(asker, questions, self.resolved, LookupLimits::new(&merged)).await;
        ResolvedConfig {
            places: self.places,
            readings,
            networks,
            members: self.members,
            merged,
            round,
            certificates,
        }
    }

    fn unread(&self) -> Vec<PathBuf> {
        let mut files = self.config.backends_files();
        files.retain(|path| !self.members.contains_key(path));
        files.into_iter().collect()
    }

    /// Returns the files of networks that are neither known nor among these readings.
    fn unread_networks(&self, readings: &[NetworkReading]) -> Vec<NetworkFile> {
        let mut files = self.config.network_files();
        files.retain(|file| !self.resolved.networks.contains_key(file));
        for reading in readings {
            files.remove(&reading.path);
        }
        files.into_iter().collect()
    }

    fn forget(&mut self) {
        let files = self.config.backends_files();
        self.members.retain(|path, _| files.contains(path));
    }
}
