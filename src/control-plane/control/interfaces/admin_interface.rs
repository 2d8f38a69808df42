//! What the control thread and the admin interface know of each other.
//!
//! The control thread opens and closes the interface, because an upgrade hands its sockets over
//! together with the others, and closes it between two steps that only that thread knows.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::sync::watch;
use weir_access_log::AccessLogSwitch;
use weir_config::Config;
use weir_document::{Document, ObjectError, Vault};
use weir_runtime::process::resource_usage::ResourceSampler;
use weir_store::{Following, Reachability, Revision, Store, StoreFuture};
use weir_telemetry::stats::{ControlStats, LogStats, WorkerStats};

use crate::certificates::CertificateReader;
use crate::changes::store_sync::unknown_to_others;
use crate::cluster::{ClusterHandle, random_bytes};
use crate::handle::Handle;
use crate::holds::known_nodes;
use crate::inquiries::WorkerInquiries;
use crate::monitor::Monitor;
use crate::reload::ReloadRequests;
use crate::tables::metadata::TableMetadata;
use crate::tables::publisher::PublishProgress;

/// Opens the sockets of the admin interface, reusing those that were handed over. No request is
/// served yet. An error names the address, socket or token that is not available.
pub type OpenAdmin =
    Box<dyn FnOnce(&Config, ControlState, AdminSockets) -> io::Result<Box<dyn AdminInterface>>>;

/// An admin interface whose sockets are open.
pub trait AdminInterface {
    /// Returns the configured TCP address, if there is one.
    fn address(&self) -> Option<SocketAddr>;

    /// Returns a URL that logs a browser in to the dashboard once.
    fn login_link(&self) -> Option<String>;

    /// Duplicates the sockets.
    ///
    /// # Errors
    /// If no file descriptors are left.
    fn duplicates(&self) -> io::Result<AdminSockets>;

    /// Starts serving requests, in tasks.
    fn respond(&mut self);

    /// Closes the sockets. An open connection gets one more response and is then closed, so that
    /// its client reconnects to the process that has the sockets now.
    fn close(&mut self);

    /// Waits for connections to end, at most `within`, because some may stay idle.
    fn finish(&self, within: Duration) -> Pin<Box<dyn Future<Output = ()> + '_>>;
}

/// Listening sockets received from another process, or to be passed to one.
#[derive(Debug, Default)]
pub struct AdminSockets {
    /// Sockets of the admin address and of the separate address for health and metrics.
    pub tcp: Vec<(SocketAddr, OwnedFd)>,
    pub unix: Option<(PathBuf, OwnedFd)>,
}

/// The parts of a running node that the admin interface shows and changes.
pub struct ControlState {
    /// Reads and changes the configuration in effect.
    pub handle: Handle,
    /// Metadata of the current routing table.
    pub view: Arc<ArcSwapOption<TableMetadata>>,
    /// Which epoch each worker has adopted.
    pub progress: watch::Receiver<PublishProgress>,
    /// Counters of each worker.
    pub workers: Vec<Arc<WorkerStats>>,
    /// Counters of the control thread.
    pub control: Arc<ControlStats>,
    /// State and history of nodes and backends.
    pub monitor: Monitor,
    pub store: StoreState,
    /// State of the other nodes, in a cluster.
    pub cluster: Option<ClusterHandle>,
    pub logs: LogState,
    /// Send inquiries, one to each worker.
    pub dump_requesters: WorkerInquiries,
    pub config_path: PathBuf,
    pub certificates: CertificateReader,
    pub reloads: Arc<ReloadRequests>,
    /// Measures the memory of the process.
    pub resources: Arc<ResourceSampler>,
}

#[derive(Default)]
pub struct StoreState {
    /// State of the shared store, if there is one.
    pub following: Option<Following>,
    /// The shared store itself.
    pub shared: Option<Weak<dyn Store>>,
    /// The keys that encrypt secrets in the store.
    pub vault: Vault,
    /// Maximum age of the last contact with the store; if it is older, the node is not ready.
    pub ready_age_max: Option<Duration>,
}

impl ControlState {
    /// Replaces the content of a shared store by the served configuration; `None` without one.
    #[must_use]
    pub fn restore_store(&self) -> Option<StoreFuture<Revision>> {
        let store = self.store.shared.as_ref()?.upgrade()?;
        let following = self.store.following.as_ref()?;
        let served = self.handle.snapshot();
        let unserved = following
            .unserved
            .load()
            .as_ref()
            .map(|unserved| unserved.revision);
        let judged = served.revision.max(unserved.unwrap_or_default());
        // All secrets are re-encrypted with the first key of the cluster.
        let document = &served.document;
        let nothing = Document::default();
        let records = document.sealed_records_since(&nothing, &self.store.vault, random_bytes);
        Some(store.restore(judged, records, known_nodes(self)))
    }
}

impl StoreState {
    /// Returns the errors with which a change would be rejected because other nodes could not read
    /// it. While the store cannot be reached, none are known.
    pub async fn unknown_to_others(&self, before: &Document, after: &Document) -> Vec<ObjectError> {
        let following = self.following.as_ref();
        let is_current =
            following.is_some_and(|store| store.feed.borrow().sight == Reachability::Current);
        if !is_current {
            return Vec::new();
        }
        let Some(store) = self.shared.as_ref().and_then(Weak::upgrade) else {
            return Vec::new();
        };
        let errors = unknown_to_others(&*store, after.new_terms_since(before)).await;
        errors.unwrap_or_default()
    }
}

#[derive(Default)]
pub struct LogState {
    /// Counters of the log thread.
    pub stats: Option<Arc<LogStats>>,
    pub access_log: AccessLogSwitch,
    /// The directory of the access logs of sites.
    pub site_directory: PathBuf,
}
