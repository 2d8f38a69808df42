//! The state that this node reports to others: the configuration in effect and the progress of its
//! workers.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use weir_cluster::{self as cluster, NodeLoad, NodeState};
use weir_runtime::clock::unix_millis;
use weir_state::LifecyclePhase;
use weir_store::{Following, Reachability};

use crate::discovery::networks;
use crate::handle::Handle;
use crate::tables::metadata::TableMetadata;
use crate::tables::publisher::PublishProgress;

/// The sources of the state that this node reports.
pub struct OwnState {
    pub handle: Handle,
    pub view: Arc<ArcSwapOption<TableMetadata>>,
    pub store: Option<Following>,
    pub ready_age_max: Option<Duration>,
}

impl OwnState {
    /// Returns the state, with the given progress of the workers.
    pub fn state(&self, progress: &PublishProgress) -> NodeState {
        let snapshot = self.handle.snapshot();
        let view = self.view.load();
        let certificates = snapshot.facts.resolved.tls.files.certificates.digest();
        let store = self.store.as_ref().map(|store| store.feed.borrow());
        NodeState {
            phase: match progress.phase {
                LifecyclePhase::Draining => cluster::NodePhase::Draining,
                LifecyclePhase::Serving => cluster::NodePhase::Serving,
                LifecyclePhase::Starting => cluster::NodePhase::Starting,
            },
            epoch: snapshot.epoch,
            hash: snapshot.content_hash(),
            backends_hash: view.as_ref().map_or(0, |view| view.backends_hash),
            certificates_hash: certificates
                .first_chunk()
                .map_or(0, |first| u64::from_be_bytes(*first))
                ^ networks::digest(&snapshot.facts.resolved.networks),
            workers: progress.adopted_epochs(),
            load: view
                .as_ref()
                .map(|view| load(view, progress.workers.len()))
                .unwrap_or_default(),
            versions: [0; 2],
            store: store.as_ref().map_or(0, |feed| feed.store),
            is_cut_off: store.is_some_and(|feed| feed.sight != Reachability::Current),
            unix_millis: unix_millis(),
        }
    }
}

fn load(view: &TableMetadata, workers: usize) -> NodeLoad {
    let listeners = view.listeners().iter();
    let open = listeners
        .flat_map(|entry| entry.stats.iter().take(workers))
        .map(|worker| worker.connections_open.read());
    let in_flight = view
        .table
        .whole_groups()
        .map(|group| group.load().in_flight());
    NodeLoad {
        connections: open.fold(0, u32::saturating_add),
        in_flight: in_flight.fold(0, u32::saturating_add),
    }
}
