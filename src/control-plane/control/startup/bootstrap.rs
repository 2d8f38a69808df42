//! Loads the configuration at the start: process settings from the file, and everything else from
//! the store. `first_document` decides what an empty store is filled with.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weir_config::Config;
use weir_document::{
    CorruptRecord, Document, Family, NotOpened, ObjectError, OperationError, Salvage, Section,
    Split, Vault, inherit_secrets, records_to_commit, validate,
};
use weir_runtime::task::spawn_blocking;
use weir_store::{
    Content, Embedded, Etcd, MemoryStore, Reachability, Revision, SharedMemoryStore, Store,
    StoreError,
};

use super::first_document;
use crate::changes::apply_marker::ApplyMarker;
use crate::changes::listed;
use crate::cluster;
use crate::upgrade::HandedState;

/// Maximum time for which a node without listeners waits for another node to fill the store. Less
/// than the start timeout of systemd, which is 90 s.
const FILLED_WITHIN: Duration = Duration::from_secs(60);

/// Interval at which a node reads the store while it waits for another node.
const LOAD_EVERY: Duration = Duration::from_millis(500);

/// The configuration that a node starts with.
pub struct InitialConfig {
    /// The store that changes are written to.
    pub store: Arc<dyn Store>,
    /// True if the store is persistent; it then takes precedence over the file.
    pub lasting: bool,
    /// The settings of the process.
    pub process: Section,
    /// All other settings.
    pub document: Document,
    /// The file, whose objects a persistent store overrides.
    pub file: Split,
    /// The keys that encrypt secrets in the store.
    pub vault: Vault,
    /// The validated configuration, from `process` and `document`.
    pub config: Config,
    /// The revision of the store that `document` is from.
    pub revision: Revision,
    /// States that the node can start with, newest first, in case it cannot serve the newest.
    pub states: Vec<Content>,
    /// Marks the revision that is being applied.
    pub marker: ApplyMarker,
}

/// The reason why no initial configuration could be loaded.
#[derive(Debug, thiserror::Error)]
pub enum InitialConfigError {
    /// Certificates that the file names cannot be used.
    #[error("{0}")]
    Certificates(String),
    /// Neither the file nor the store has a listener.
    #[error(
        "no listeners: this file has none, and the store {0} is empty; add a [[listener]] and a \
         [[group]] to the file of the first node, which fills the store"
    )]
    Empty(String),
    /// The store is empty, but this file beside it shows that it had stateful shard rules.
    #[error(
        "the store is empty, but {} shows that it had stateful shard rules, and the configuration \
         file may send moved tenants back to their old groups. Restore the store from a backup, \
         or with \"weir ctl store restore\" at a running node. To fill it from the configuration \
         file instead, check the group of each tenant there, and delete the .holds file",
        .0.display()
    )]
    Emptied(PathBuf),
    /// The cluster's key file cannot be read.
    #[error("{0}")]
    Keys(String),
    /// The store and the file together are not a valid configuration.
    #[error(
        "the configuration in the store conflicts with the file, or is for another version of \
         weir:{}",
        .0.iter().map(|error| format!("\n{error}")).collect::<String>()
    )]
    Errors(Vec<ObjectError>),
    /// The file would move keys of a stateful shard rule.
    #[error("{0}")]
    Moves(OperationError),
    /// The tokio runtime that loads the configuration does not start.
    #[error("{0}")]
    Runtime(String),
    /// The store has secrets that this node cannot decrypt.
    #[error("store {0}: {1}")]
    Sealed(String, NotOpened),
    /// The file needs a `hash_seed`, because shard keys would move otherwise.
    #[error("{0}")]
    Seed(String),
    /// The store holds a record that cannot be decoded.
    #[error("store {0}: {1}")]
    Strange(String, CorruptRecord),
    /// The store cannot be opened, read or written.
    #[error("store {0}: {1}")]
    Unusable(String, StoreError),
}

/// Loads the initial configuration from a file, already validated as `config`, and from its store.
/// `before` is the state of the old process in an upgrade. Without a persistent store, revisions
/// continue after its epoch.
///
/// # Errors
/// If the store cannot be used, or is not valid together with the file. In an upgrade, this process
/// must be able to read the newest revision: an earlier one would undo changes.
pub async fn load_initial_config(
    file: Split,
    config: &Config,
    before: &HandedState,
) -> Result<InitialConfig, InitialConfigError> {
    let place = describe_store(config);
    let signing = cluster::load_signing_keys(config.cluster.as_ref())
        .map_err(|error| InitialConfigError::Keys(error.to_string()))?;
    let shared = config.store.as_ref().filter(|store| store.is_shared());
    let etcd = shared.map(|shared| Etcd::new(shared, signing));
    if let Some(etcd) = &etcd {
        move_local_store(etcd, &file.process, config).await?;
    }
    let mut opened = open(config, etcd, before)
        .await
        .map_err(|error| InitialConfigError::Unusable(place, error))?;
    if lacks_listeners(&file.document, config) && before.store_path.is_none() {
        opened.wait_until_filled().await;
    }
    settle(file, config, opened, before).await
}

/// Loads the initial configuration from a file and a store that nodes of one process share.
///
/// # Errors
/// The same as those of [`load_initial_config`].
pub async fn load_initial_config_from(
    file: Split,
    config: &Config,
    store: Arc<SharedMemoryStore>,
) -> Result<InitialConfig, InitialConfigError> {
    let content = Store::load(&*store)
        .await
        .map_err(|error| InitialConfigError::Unusable("memory".to_owned(), error))?;
    let opened = OpenedStore {
        store,
        etcd: None,
        lasting: true,
        states: vec![content],
        marker: ApplyMarker::default(),
    };
    settle(file, config, opened, &HandedState::default()).await
}

/// Fills etcd from the file in `store.path`, if the node has used that as a local store so far.
async fn move_local_store(
    etcd: &Etcd,
    process: &Section,
    config: &Config,
) -> Result<(), InitialConfigError> {
    let place = describe_store(config);
    let unusable = |error| InitialConfigError::Unusable(place.clone(), error);
    let Some(content) = etcd.local_store().await.map_err(unusable)? else {
        return Ok(());
    };
    let vault = vault(config)?;
    let (document, _) = read(&place, process, &vault, &content)?;
    let nothing = Document::default();
    let records = document.sealed_records_since(&nothing, &vault, cluster::random_bytes);
    etcd.move_local_store(content.revision, &records)
        .await
        .map_err(unusable)?;
    tracing::info!(revision = %content.revision, "moved the local store to etcd");
    Ok(())
}

/// Returns the objects in the store of the old process of an upgrade, if this one has another.
async fn previous_store(
    process: &Section,
    config: &Config,
    vault: &Vault,
    before: &HandedState,
) -> Result<Option<Document>, InitialConfigError> {
    let (Some(store), Some(path)) = (&config.store, &before.store_path) else {
        return Ok(None);
    };
    if !path.exists() || path.canonicalize().ok() == store.path.canonicalize().ok() {
        return Ok(None);
    }
    let place = path.display().to_string();
    let unusable = |error| InitialConfigError::Unusable(place.clone(), error);
    let previous = open_embedded(path.clone()).await.map_err(unusable)?;
    let content = previous.load().await.map_err(unusable)?;
    let (document, _) = read(&place, process, vault, &content)?;
    Ok(Some(document))
}

fn vault(config: &Config) -> Result<Vault, InitialConfigError> {
    cluster::load_vault(config.cluster.as_ref())
        .map_err(|error| InitialConfigError::Keys(error.to_string()))
}

/// Reports whether a file leaves all objects to the store.
fn lacks_listeners(file: &Document, config: &Config) -> bool {
    file.members(&Family::Listeners).is_empty() && config.kubernetes.is_none()
}

async fn settle(
    mut file: Split,
    config: &Config,
    opened: OpenedStore,
    before: &HandedState,
) -> Result<InitialConfig, InitialConfigError> {
    let process = file.process.clone();
    let vault = vault(config)?;
    let place = describe_store(config);
    let OpenedStore {
        store,
        etcd,
        lasting,
        mut states,
        marker,
    } = opened;
    let newest = if states.is_empty() {
        Content::default()
    } else {
        states.remove(0)
    };
    // A persistent store is filled from the file only at revision 0. If all of its records were
    // removed later, it stays empty.
    let is_new = !lasting || newest.revision == Revision(0);
    let newest = if is_new {
        let filed = if let Some(stored) = previous_store(&process, config, &vault, before).await? {
            tracing::info!("filling the new store from the previous one");
            stored
        } else if lacks_listeners(&file.document, config) {
            return Err(InitialConfigError::Empty(place));
        } else if lasting {
            first_document::check_store_is_new(config)?;
            first_document::for_store(&file, config, before)?
        } else {
            first_document::for_memory(&file, config, before)?
        };
        validate(&process, &filed).map_err(InitialConfigError::Errors)?;
        let nothing = Document::default();
        let writes = if lasting {
            records_to_commit(&nothing, &filed, &vault, cluster::random_bytes).map_err(|why| {
                InitialConfigError::Unusable(place.clone(), StoreError::Failed(why))
            })?
        } else {
            filed.sealed_records_since(&nothing, &vault, cluster::random_bytes)
        };
        match store.commit(newest.revision, writes).await {
            // A conflict means that another node has filled the store first.
            Ok(_) | Err(StoreError::Conflict { .. }) => store.load().await,
            Err(error) => Err(error),
        }
        .map_err(|error| InitialConfigError::Unusable(place.clone(), error))?
    } else {
        newest
    };
    states.insert(0, newest);
    let (revision, mut stored, mut config) =
        first_usable(&place, &process, &vault, &mut states, before)?;
    // A node that stays with etcd may put its copy anywhere.
    let stays_with_etcd = before.is_store_current && etcd.is_some();
    if !is_new && !stays_with_etcd {
        let previous = previous_store(&process, &config, &vault, before).await?;
        check_nothing_is_lost(&place, &stored, previous, before)?;
    }
    if let Some(etcd) = etcd {
        etcd.disconnect();
    } else if let Some(marked) = with_file_secrets(&file, &stored, &process) {
        (stored, config) = marked;
    }
    if before
        .hash_seed
        .is_some_and(|seed| seed != config.hash_seed)
    {
        tracing::warn!("hash_seed differs from that of the old process: most hashed keys move");
    }
    file.document.share_with(&stored);
    // Nothing reads a store in memory again, so it need not keep a copy of every object.
    let store = if lasting {
        store
    } else {
        Arc::new(MemoryStore::after(revision))
    };
    Ok(InitialConfig {
        store,
        lasting,
        process,
        document: stored,
        file,
        vault,
        config,
        revision,
        states,
        marker,
    })
}

/// Returns the stored document with the secrets that only the file shows, if there are any. weir
/// 0.10 has not recorded which values came from variables.
fn with_file_secrets(
    file: &Split,
    stored: &Document,
    process: &Section,
) -> Option<(Document, Config)> {
    let marked = inherit_secrets(stored.clone(), &file.document);
    if marked == *stored {
        return None;
    }
    let config = validate(process, &marked).ok()?;
    Some((marked, config))
}

/// Rejects an upgrade that switches to a filled store, if that would undo drains, moves of shard
/// keys, or anything in the `previous` store. An earlier attempt may have filled it and failed.
fn check_nothing_is_lost(
    place: &str,
    stored: &Document,
    previous: Option<Document>,
    before: &HandedState,
) -> Result<(), InitialConfigError> {
    let restored = if let Some(previous) = previous {
        previous
    } else if before.unsaved.is_some() {
        stored.with_states(&before.states)
    } else {
        return Ok(());
    };
    let Some(objects) = listed(restored.changed_paths(stored)) else {
        tracing::warn!(
            "the store {place} is filled already, and replaces what the old process served"
        );
        return Ok(());
    };
    let error = StoreError::Failed(format!(
        "it is filled already, and lacks changes that the running process has made to {objects}. \
         To keep them, use an empty store; to serve this one, restart weir"
    ));
    Err(InitialConfigError::Unusable(place.to_owned(), error))
}

/// Removes states, newest first, until the first one left is a valid configuration together with
/// the file. In an upgrade, that must be the newest, and no object of it may be closed.
fn first_usable(
    place: &str,
    process: &Section,
    vault: &Vault,
    states: &mut Vec<Content>,
    before: &HandedState,
) -> Result<(Revision, Document, Config), InitialConfigError> {
    let mut rejected = None;
    while let Some(content) = states.first() {
        let revision = content.revision;
        match read(place, process, vault, content) {
            Ok((document, config)) => return Ok((revision, document, config)),
            Err(error) if before.is_takeover() => return Err(error),
            Err(error) => {
                let earlier = states
                    .get(1)
                    .and_then(|state| read(place, process, vault, state).ok());
                let (previous, _) = earlier.unwrap_or_default();
                if let Some((document, config)) = salvage(process, vault, content, &previous) {
                    tracing::error!(%revision, %error, "the store has damaged records");
                    return Ok((revision, document, config));
                }
                tracing::error!(%revision, %error, "cannot serve this revision of the store");
                rejected.get_or_insert(error);
                states.remove(0);
            }
        }
    }
    Err(rejected.unwrap_or_else(|| {
        InitialConfigError::Unusable(place.to_owned(), StoreError::Failed("it is empty".into()))
    }))
}

/// Decodes a state of the store and validates it together with the process settings. Damaged
/// records are accepted only if no setting is lost.
///
/// # Errors
/// If it cannot be decoded, is invalid, or has secrets that cannot be decrypted.
pub(crate) fn read(
    place: &str,
    process: &Section,
    vault: &Vault,
    content: &Content,
) -> Result<(Document, Config), InitialConfigError> {
    read_exactly(place, process, vault, content).or_else(|error| {
        salvage(process, vault, content, &Document::default())
            .filter(|(document, _)| !document.damage.loses_settings())
            .ok_or(error)
    })
}

fn read_exactly(
    place: &str,
    process: &Section,
    vault: &Vault,
    content: &Content,
) -> Result<(Document, Config), InitialConfigError> {
    let document = Document::from_records(records(content))
        .map_err(|error| InitialConfigError::Strange(place.to_owned(), error))?
        .opened(vault)
        .map_err(|error| InitialConfigError::Sealed(place.to_owned(), error))?;
    let config = validate(process, &document).map_err(InitialConfigError::Errors)?;
    Ok((document, config))
}

/// Returns a state of the store with substitutes for its damaged objects, if that makes it valid.
pub(crate) fn salvage(
    process: &Section,
    vault: &Vault,
    content: &Content,
    previous: &Document,
) -> Option<(Document, Config)> {
    Salvage::read(records(content), previous)
        .opened(vault)
        .ok()?
        .validate(process)
}

/// Returns the keys and records of a state of the store.
pub(crate) fn records(content: &Content) -> impl Iterator<Item = (&str, &[u8])> {
    let records = content.records.iter();
    records.map(|(key, record)| (&**key, &**record))
}

/// Returns the name of the store for error messages.
fn describe_store(config: &Config) -> String {
    match &config.store {
        None => "memory".to_owned(),
        Some(store) if store.is_shared() => store.etcd.join(", "),
        Some(store) => store.path.display().to_string(),
    }
}

/// An open store and its content.
struct OpenedStore {
    store: Arc<dyn Store>,
    etcd: Option<Etcd>,
    /// True if the store is persistent and takes precedence over the file once it is filled.
    lasting: bool,
    /// States that the node can start with, newest first.
    states: Vec<Content>,
    marker: ApplyMarker,
}

impl OpenedStore {
    /// Waits until another node has filled a shared store. Called if the file of this node has no
    /// listeners, so that all nodes of a new cluster can be started at once.
    async fn wait_until_filled(&mut self) {
        if self.etcd.is_none() || !self.is_empty() {
            return;
        }
        tracing::info!("the store is empty: waiting for a node whose file has listeners");
        let until = Instant::now() + FILLED_WITHIN;
        while self.is_empty() && Instant::now() < until {
            sleep(LOAD_EVERY).await;
            if let Ok(content) = self.store.load().await {
                self.states = vec![content];
            }
        }
    }

    fn is_empty(&self) -> bool {
        let newest = self.states.first();
        newest.is_none_or(|newest| newest.revision == Revision(0))
    }
}

async fn open(
    config: &Config,
    etcd: Option<Etcd>,
    before: &HandedState,
) -> Result<OpenedStore, StoreError> {
    let shared = config.store.as_ref().filter(|store| store.is_shared());
    let store: Arc<dyn Store> = match (&etcd, &config.store) {
        (Some(etcd), _) => Arc::new(etcd.clone()),
        (None, Some(store)) => open_embedded(store.path.clone()).await?,
        (None, None) => Arc::new(MemoryStore::after(Revision(before.epoch.revision()))),
    };
    let mut states = match &etcd {
        Some(etcd) => etcd.begin().await?,
        None => vec![store.load().await?],
    };
    if let Some(etcd) = etcd.as_ref()
        && before.is_takeover()
    {
        check_takeover(etcd, before.is_store_current).await?;
    }
    let marker = match shared {
        Some(shared) => ApplyMarker::open(&shared.path, &mut states),
        None => ApplyMarker::default(),
    };
    Ok(OpenedStore {
        store,
        etcd,
        lasting: config.store.is_some(),
        states,
        marker,
    })
}

/// Fails if this process must leave a store in etcd to the old one.
async fn check_takeover(etcd: &Etcd, is_current_before: bool) -> Result<(), StoreError> {
    let is_settled = match etcd.reachability() {
        Reachability::Current => true,
        Reachability::Away(_) => !is_current_before,
        Reachability::Untrusted(_) => false,
    };
    if is_settled {
        return Ok(());
    }
    match etcd.load().await {
        Err(error) if prevents_takeover(&error, is_current_before) => Err(error),
        _ => Ok(()),
    }
}

/// Reports whether a process that gets this error from etcd must not take over. If the old process
/// cannot use etcd either, an upgrade loses nothing, and may be the remedy.
fn prevents_takeover(error: &StoreError, is_current_before: bool) -> bool {
    match error {
        StoreError::Format { .. } => true,
        // The first node that gets a `[cluster]` section signs the store once it has taken over.
        StoreError::Unsigned {
            has_signature: false,
            ..
        } => false,
        _ => is_current_before,
    }
}

/// Opens the store at `path` on a blocking thread, because opening waits for the disk.
///
/// # Errors
/// If the store cannot be used.
pub(crate) async fn open_embedded(path: PathBuf) -> Result<Arc<dyn Store>, StoreError> {
    let opening = spawn_blocking(move || Embedded::open(&path));
    let opened = opening
        .await
        .map_err(|error| StoreError::Failed(error.to_string()))?;
    Ok(Arc::new(opened?))
}

#[cfg(test)]
mod tests;
