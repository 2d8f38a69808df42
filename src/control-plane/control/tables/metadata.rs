//! Metadata of the current table for the admin interface and the logs: names and counters.
//!
//! It is created with each published table and swapped whole, so readers never wait and never see
//! half of a change. Objects that left the configuration stay in it while any worker may still use
//! them. The lists are built at their first use, because most are never read.

use std::sync::{Arc, OnceLock};

use weir_balance::admission::token::KeysReport;
use weir_balance::table::{Group, Table};
use weir_planner::compile::RejectedBackend;
use weir_planner::registry::{BackendEntry, ListenerEntry, Registry, RouteEntry};
use weir_runtime::clock::unix_micros;
use weir_runtime::cpu::yield_cpu::yielding;
use xxhash_rust::xxh3::Xxh3;

/// A table with the names and counters of its objects.
pub struct TableMetadata {
    /// The published table.
    pub table: Arc<Table>,
    /// Backends that the table leaves out because of their addresses.
    pub rejected: Vec<RejectedBackend>,
    /// A hash that two tables share only if they have the same backends. The hash of the
    /// configuration is not enough for this, because it does not include discovered backends.
    pub backends_hash: u64,
    registry: Registry,
    listeners: OnceLock<Vec<ListenerEntry>>,
    routes: OnceLock<Vec<RouteEntry>>,
    backends: OnceLock<Vec<BackendEntry>>,
}

impl TableMetadata {
    /// Creates the metadata of `table`, planned with `registry` and without the `rejected`
    /// backends. `before` is that of the last table.
    #[must_use]
    pub fn new(
        table: Arc<Table>,
        registry: Registry,
        rejected: Vec<RejectedBackend>,
        before: Option<&TableMetadata>,
    ) -> Self {
        let mut backends_hash = before.map_or(0, |before| before.backends_hash);
        for change in table.changed_groups(before.map(|before| &*before.table)) {
            for group in change.before.into_iter().chain(change.after) {
                backends_hash ^= hash_group(group);
            }
        }
        TableMetadata {
            table,
            rejected,
            registry,
            backends_hash,
            listeners: OnceLock::new(),
            routes: OnceLock::new(),
            backends: OnceLock::new(),
        }
    }

    /// Returns the state of the keys that are fetched from the issuers of tokens.
    #[must_use]
    pub fn token_keys(&self) -> Vec<KeysReport> {
        self.registry.issuers.reports(unix_micros())
    }

    /// Returns the listeners that have counters.
    #[must_use]
    pub fn listeners(&self) -> &[ListenerEntry] {
        self.listeners
            .get_or_init(|| self.registry.listeners().collect())
    }

    /// Returns the routes that have counters.
    #[must_use]
    pub fn routes(&self) -> &[RouteEntry] {
        self.routes.get_or_init(|| self.registry.routes().collect())
    }

    /// Returns the backends that have counters.
    #[must_use]
    pub fn backends(&self) -> &[BackendEntry] {
        self.backends
            .get_or_init(|| self.registry.backends().collect())
    }
}

/// Returns the xxh3 hash of what a choice among the backends of a group depends on. Their states
/// are left out, because these change without a new table.
fn hash_group(group: &Group) -> u64 {
    let mut hasher = Xxh3::new();
    feed(&mut hasher, group.name().as_bytes());
    for backend in yielding(group.backends().iter()) {
        feed(&mut hasher, backend.id.as_bytes());
        feed(&mut hasher, backend.address.to_string().as_bytes());
        feed(&mut hasher, &backend.weight.to_le_bytes());
        for label in &backend.labels {
            feed(&mut hasher, label.as_bytes());
        }
    }
    hasher.digest()
}

fn feed(hasher: &mut Xxh3, bytes: &[u8]) {
    hasher.update(&(bytes.len() as u64).to_le_bytes());
    hasher.update(bytes);
}
