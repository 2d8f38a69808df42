//! Loads the configuration at the start: process settings from the file, and everything else from
//! the store, which is filled from the file if it is empty.
//!
//! When a store is filled it gets a random hash seed, unless the file has one. Without that seed,
//! clients that choose their keys could aim all of them at one backend. An exported file contains
//! the seed, so each key stays at its backend. Without a store the seed is 0, so that nodes with
//! the same file place keys alike.

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weir_config::Config;
use weir_document::{
    BackendStates, CorruptRecord, Document, Family, NotOpened, ObjectError, Section, Split, Vault,
    validate,
};
use weir_runtime::clock::unix_time;
use weir_store::{
    Content, Embedded, Etcd, MemoryStore, Reachability, Revision, SharedMemoryStore, SigningKeys,
    Store, StoreError,
};

use crate::acme;
use crate::certificates::CertificateReader;
use crate::changes::apply_marker::ApplyMarker;
use crate::cluster;
use crate::upgrade::HandedState;

/// Maximum time for which a node without listeners waits for another node to fill the store. Less
/// than the start timeout of systemd, which is 90 s.
const FILLED_WITHIN: Duration = Duration::from_secs(60);

/// Interval at which a node that waits for another one reads the store.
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
#[derive(Debug)]
pub enum InitialConfigError {
    /// Certificates that the file names cannot be used.
    Certificates(String),
    /// Neither the file nor the store has a listener.
    Empty(String),
    /// The cluster's key file cannot be read.
    Keys(String),
    /// The store and the file together are not a valid configuration.
    Mistakes(Vec<ObjectError>),
    /// The tokio runtime that loads the configuration does not start.
    Runtime(String),
    /// The store has secrets that this node cannot decrypt.
    Sealed(String, NotOpened),
    /// The store holds a record that cannot be decoded.
    Strange(String, CorruptRecord),
    /// The store cannot be opened, read or written.
    Unusable(String, StoreError),
}

impl fmt::Display for InitialConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            InitialConfigError::Empty(place) => write!(
                f,
                "no listeners: this file has none, and the store {place} is empty; add a \
                 [[listener]] and a [[group]] to the file of the first node, which fills the store"
            ),
            InitialConfigError::Certificates(error)
            | InitialConfigError::Keys(error)
            | InitialConfigError::Runtime(error) => f.write_str(error),
            InitialConfigError::Mistakes(mistakes) => {
                f.write_str(
                    "the configuration in the store conflicts with the file, or is for another \
                     version of weir:",
                )?;
                mistakes
                    .iter()
                    .try_for_each(|mistake| write!(f, "\n{mistake}"))
            }
            InitialConfigError::Sealed(place, error) => write!(f, "store {place}: {error}"),
            InitialConfigError::Strange(place, error) => write!(f, "store {place}: {error}"),
            InitialConfigError::Unusable(place, error) => write!(f, "store {place}: {error}"),
        }
    }
}

impl std::error::Error for InitialConfigError {}

/// Loads the initial configuration from a file, already validated as `config`, and from its store.
/// `before` is the state of the old process in an upgrade. Without a persistent store, revisions
/// continue after its epoch. If the store has no configuration yet, backends keep the states that
/// operators gave them in the old process.
///
/// # Errors
/// If the store cannot be used, or is not valid together with the file. In an upgrade, this process
/// must be able to read the newest revision: an earlier one would undo changes.
pub async fn load_initial_config(
    file: Split,
    config: &Config,
    before: &HandedState,
) -> Result<InitialConfig, InitialConfigError> {
    let place = place_of(config);
    let signing = cluster::signing_keys_of(config.cluster.as_ref())
        .map_err(|error| InitialConfigError::Keys(error.to_string()))?;
    let mut opened = open(config, signing, before)
        .await
        .map_err(|error| InitialConfigError::Unusable(place, error))?;
    if file.document.members(&Family::Listeners).is_empty() && config.kubernetes.is_none() {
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

/// Adds the states that operators gave backends and shard keys in the old process of an upgrade.
/// Fails rather than move a key whose group the file does not have.
fn with_states(
    process: &Section,
    document: &Document,
    states: &BackendStates,
) -> Result<Document, InitialConfigError> {
    let restored = document.with_states(states);
    let Err(errors) = validate(process, &restored) else {
        return Ok(restored);
    };
    if restored
        .changed_paths(document)
        .any(|path| matches!(path, weir_document::ObjectPath::Shard(_)))
    {
        tracing::error!("the file does not fit the shard keys that were moved in the old process");
        return Err(InitialConfigError::Mistakes(errors));
    }
    for error in errors {
        tracing::error!("states of backends are not taken over: {error}");
    }
    Ok(document.clone())
}

/// Adds the certificates in `acme.storage`, unless they make the document invalid.
fn with_ordered_certificates(process: &Section, document: &Document, config: &Config) -> Document {
    let recalled = acme::recall(document.clone(), &config.acme.storage);
    let Err(mistakes) = validate(process, &recalled) else {
        return recalled;
    };
    for mistake in mistakes {
        tracing::error!("acme.storage is not used: {mistake}");
    }
    document.clone()
}

async fn settle(
    file: Split,
    config: &Config,
    opened: OpenedStore,
    before: &HandedState,
) -> Result<InitialConfig, InitialConfigError> {
    let Split { process, document } = file;
    let vault = cluster::vault_of(config.cluster.as_ref())
        .map_err(|error| InitialConfigError::Keys(error.to_string()))?;
    let place = place_of(config);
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
    let newest = if !is_new {
        newest
    } else if document.members(&Family::Listeners).is_empty() && config.kubernetes.is_none() {
        return Err(InitialConfigError::Empty(place.clone()));
    } else {
        let restored = with_states(&process, &document, &before.states)?;
        let filed = if lasting {
            fit_to_last(&restored).with_applied(&document)
        } else {
            with_ordered_certificates(&process, &restored, config)
        };
        validate(&process, &filed).map_err(InitialConfigError::Mistakes)?;
        if lasting {
            check_certificates(config)?;
        }
        let nothing = Document::default();
        let writes = filed.sealed_records_since(&nothing, &vault, cluster::random_bytes);
        match store.commit(newest.revision, writes).await {
            // A conflict means that another node has filled the store first.
            Ok(_) | Err(StoreError::Conflict { .. }) => store.load().await,
            Err(error) => Err(error),
        }
        .map_err(|error| InitialConfigError::Unusable(place.clone(), error))?
    };
    states.insert(0, newest);
    let (revision, stored, config) = first_usable(&place, &process, &vault, &mut states, before)?;
    if let Some(etcd) = etcd {
        etcd.disconnect();
    }
    let file = Split {
        process: process.clone(),
        document,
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

/// Refuses unusable certificates: in the store only the API could correct them.
fn check_certificates(config: &Config) -> Result<(), InitialConfigError> {
    let mistakes = CertificateReader::default().mistakes(config);
    if mistakes.is_empty() {
        Ok(())
    } else {
        Err(InitialConfigError::Certificates(mistakes.join("\n")))
    }
}

/// Removes states, newest first, until the first one left is a valid configuration together with
/// the file. In an upgrade, that must be the newest.
fn first_usable(
    place: &str,
    process: &Section,
    vault: &Vault,
    states: &mut Vec<Content>,
    before: &HandedState,
) -> Result<(Revision, Document, Config), InitialConfigError> {
    let mut refused = None;
    while let Some(content) = states.first() {
        let revision = content.revision;
        match read(place, process, vault, content) {
            Ok((document, config)) => return Ok((revision, document, config)),
            Err(error) if before.is_takeover() => return Err(error),
            Err(error) => {
                tracing::error!(%revision, %error, "cannot serve this revision of the store");
                refused.get_or_insert(error);
                states.remove(0);
            }
        }
    }
    Err(refused.unwrap_or_else(|| {
        InitialConfigError::Unusable(place.to_owned(), StoreError::Failed("it is empty".into()))
    }))
}

/// Decodes a state of the store and validates it together with the process settings.
///
/// # Errors
/// If it cannot be decoded, is invalid, or has secrets that cannot be decrypted.
pub(crate) fn read(
    place: &str,
    process: &Section,
    vault: &Vault,
    content: &Content,
) -> Result<(Document, Config), InitialConfigError> {
    let records = content
        .records
        .iter()
        .map(|(key, record)| (&**key, &**record));
    let document = Document::from_records(records)
        .map_err(|error| InitialConfigError::Strange(place.to_owned(), error))?
        .opened(vault)
        .map_err(|error| InitialConfigError::Sealed(place.to_owned(), error))?;
    let config = validate(process, &document).map_err(InitialConfigError::Mistakes)?;
    Ok((document, config))
}

/// Returns the name of the store for error messages.
fn place_of(config: &Config) -> String {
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
    signing: SigningKeys,
    before: &HandedState,
) -> Result<OpenedStore, StoreError> {
    let shared = config.store.as_ref().filter(|store| store.is_shared());
    let etcd = shared.map(|shared| Etcd::new(shared, signing));
    let store: Arc<dyn Store> = match (&etcd, &config.store) {
        (Some(etcd), _) => Arc::new(etcd.clone()),
        (None, Some(store)) => open_embedded(store.path.clone()).await?,
        (None, None) => Arc::new(MemoryStore::after(Revision(before.epoch.revision()))),
    };
    let mut states = match &etcd {
        Some(etcd) => etcd.begin().await?,
        None => vec![store.load().await?],
    };
    if let Some(etcd) = etcd.as_ref().filter(|_| before.is_takeover()) {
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
    let opening = tokio::task::spawn_blocking(move || Embedded::open(&path));
    let opened = opening
        .await
        .map_err(|error| StoreError::Failed(error.to_string()))?;
    Ok(Arc::new(opened?))
}

/// Prepares the document for a persistent store: adds a hash seed and the start times of drains.
fn fit_to_last(document: &Document) -> Document {
    let seeded = document.clone().or_hash_seed(fresh_seed().into());
    seeded.with_drains_since(&Document::default(), unix_time())
}

/// Returns an unpredictable seed that fits into an integer of TOML.
fn fresh_seed() -> u64 {
    RandomState::new().hash_one(0) >> 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::etcd_settings;
    use weir_base::epoch::Epoch;
    use weir_document::{ObjectPath, Operation, split};
    use weir_fixtures::etcd::EtcdServer;
    use weir_store::StoreFeed;

    const FILE: &str = "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\n\
        address = \"127.0.0.1:1\"\n\
                        [[group]]\nname = \"app\"\nbackends = [\"127.0.0.1:9\"]\n";

    async fn initial(text: &str) -> Result<InitialConfig, InitialConfigError> {
        let config = weir_config::load(text, "weir.toml").unwrap();
        load_initial_config(split(text).unwrap(), &config, &HandedState::default()).await
    }

    #[tokio::test]
    async fn file_fills_only_an_empty_store() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("store.redb");
        let text = format!("[store]\npath = {path:?}\n{FILE}");
        let first = initial(&text).await.unwrap();
        assert_eq!((first.revision, first.lasting), (Revision(1), true));
        let path: ObjectPath = "groups/app".parse().unwrap();
        let value = [("retries".to_owned(), 7.into())].into_iter().collect();
        let changed = first
            .document
            .apply(&[Operation::Patch { path, value }])
            .unwrap();
        let writes = changed.records_since(&first.document);
        first.store.commit(Revision(1), writes).await.unwrap();
        assert!(matches!(
            initial(&text).await,
            Err(InitialConfigError::Unusable(_, StoreError::Busy))
        ));
        drop(first);
        let other = text
            .replace("127.0.0.1:9", "127.0.0.1:10")
            .replace("[store]", "workers = 3\n[store]");
        let again = initial(&other).await.unwrap();
        assert_eq!((again.revision, &again.document), (Revision(2), &changed));
        assert_eq!(again.config.groups[0].retries, 7);
        assert_eq!(again.config.workers, weir_config::Workers::Count(3));
        drop(again);
        let clash = "[admin]\naddress = \"127.0.0.1:1\"\n[store]\npath";
        let clash = other.replace("[store]\npath", clash);
        let clash = clash.replace(
            "address = \"127.0.0.1:1\"\n[[group",
            "address = \"127.0.0.1:2\"\n[[group",
        );
        let told = initial(&clash).await.err().unwrap().to_string();
        assert!(
            told.contains("listeners/web: address: 127.0.0.1:1 is already"),
            "{told}"
        );
    }

    #[test]
    fn takeover_is_refused_if_it_would_lose_the_store() {
        let format = StoreError::Format {
            found: 7,
            reads: weir_cluster::Formats::new(5, 6),
            is_forged: true,
        };
        let unsigned = |has_signature| StoreError::Unsigned {
            revision: Revision(3),
            has_signature,
        };
        for (error, is_refused) in [
            (format, [true, true]),
            (StoreError::Failed("no response".into()), [true, false]),
            (unsigned(true), [true, false]),
            (unsigned(false), [false, false]),
        ] {
            let found = [true, false].map(|is_current| prevents_takeover(&error, is_current));
            assert_eq!(found, is_refused, "{error}");
        }
    }

    #[tokio::test]
    async fn file_is_used_at_every_start_without_a_store() {
        for _ in 0..2 {
            let initial = initial(FILE).await.unwrap();
            assert_eq!(
                (initial.revision.epoch(), initial.lasting),
                (Epoch::of(1), false)
            );
        }
    }

    #[tokio::test]
    #[ignore = "needs etcd"]
    async fn only_the_first_node_needs_listeners_in_its_file() {
        let server = EtcdServer::start();
        let settings = etcd_settings(&server, "one");
        let (path, etcd) = (&settings.path, &settings.etcd);
        let text = format!(
            "listen = [{{ listener = \"web\", address = \"127.0.0.1:3\" }}]\n[store]\n\
             path = {path:?}\netcd = {etcd:?}\nprefix = \"/listeners/\"\n"
        );
        let early = async {
            loop {
                match initial(&text).await {
                    Err(InitialConfigError::Unusable(..)) => sleep(LOAD_EVERY / 10).await,
                    other => break other.unwrap(),
                }
            }
        };
        let late = async {
            sleep(4 * LOAD_EVERY).await;
            initial(&format!("{text}{FILE}")).await.unwrap()
        };
        let (second, first) = tokio::join!(early, late);
        assert_eq!(second.document, first.document);
        let address = &second.config.listeners[0].addresses[0];
        assert_eq!(address.to_string(), "127.0.0.1:3");
    }

    #[tokio::test]
    #[ignore = "needs etcd"]
    async fn restart_after_unreadable_revisions_uses_the_last_served_one() {
        let server = EtcdServer::start();
        let settings = etcd_settings(&server, "one");
        let text = format!(
            "[store]\npath = {:?}\netcd = {:?}\nprefix = \"/test/\"\n{FILE}",
            settings.path, settings.etcd
        );
        let first = loop {
            match initial(&text).await {
                Ok(initial) => break initial,
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        };
        // Mark the first revision as served, as the control loop does.
        let mut following = first.store.follow().unwrap();
        let is_first = |feed: &StoreFeed| feed.content.revision == first.revision;
        let served = following.feed.wait_for(is_first).await.unwrap().clone();
        let served = served.content;
        following.served.store(Some(Arc::clone(&served)));
        let write = |record: &str| {
            let record = record.as_bytes().to_vec();
            vec![("groups/app".to_owned(), Some(record))]
        };
        let records = served.records.keys();
        let nothing = records.map(|key| (key.clone(), None)).collect();
        let invalid = [
            write("{"),
            write("{\"order\":0,\"value\":{\"retries\":-1}}"),
            nothing,
        ];
        for (number, writes) in (0..).zip(invalid) {
            let now = Revision(first.revision.0 + number);
            first.store.commit(now, writes).await.unwrap();
            let again = initial(&text).await.unwrap();
            assert_eq!(
                (again.revision, &again.document),
                (first.revision, &first.document)
            );
        }
    }
}
