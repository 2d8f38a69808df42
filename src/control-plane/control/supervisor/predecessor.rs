//! Changes after an upgrade, while the old process still has connections. The new process sends it
//! each configuration, and the old one serves it like a revision of a shared store. So a change
//! applies to every connection, and `?wait=node` waits for both processes.
//!
//! One configuration is on its way at a time, and the next one contains all changes since. Several
//! old processes form a chain: each sends what it serves to the one before it, and confirms it when
//! that one has.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;
use weir_base::epoch::Epoch;

use crate::changes::request::Snapshot;
use crate::process::signals::ControlSignal;
use crate::tables::publisher::PublishProgress;
use crate::upgrade::{FollowedConfig, UpgradeOutbox, records_since};

/// The process from before an upgrade, until it has ended.
pub(crate) struct Predecessor {
    outbox: UpgradeOutbox,
    pid: u32,
    /// The last configuration sent to it; `None` if its configuration differs from the one that
    /// this process started with.
    sent: Option<Arc<Snapshot>>,
    /// Until when it must serve that configuration; `None` if it does.
    due: Option<Instant>,
}

impl Predecessor {
    /// Creates the state of a process that hands over, and has sent this [`adopted_hash`].
    pub(crate) fn new(
        outbox: UpgradeOutbox,
        pid: u32,
        current: Arc<Snapshot>,
        hash: u64,
    ) -> Predecessor {
        Predecessor {
            outbox,
            pid,
            sent: Some(current).filter(|current| current.content_hash() == hash),
            due: None,
        }
    }

    /// Returns the epoch that the process serves after the takeover; 0 if that is unknown.
    pub(crate) fn first_epoch(&self) -> Epoch {
        self.sent.as_ref().map_or(Epoch(0), |sent| sent.epoch)
    }

    pub(super) fn outbox(&self) -> &UpgradeOutbox {
        &self.outbox
    }

    pub(super) fn signal(&self, signal: ControlSignal) {
        self.outbox.signal(signal);
    }

    /// Sends a configuration, unless the process has not served the one before yet.
    pub(crate) fn lead(&mut self, current: Arc<Snapshot>, within: Duration) {
        let now = Instant::now();
        match (self.due, &self.sent) {
            (Some(due), _) if now < due => {}
            (Some(_), _) => {
                tracing::error!(
                    "the process from before the upgrade does not follow changes: its clients may \
                     be served by an older configuration until `kill -9 {}`",
                    self.pid
                );
                self.outbox.close();
                self.due = None;
            }
            (None, Some(sent)) if sent.epoch == current.epoch => {}
            (None, sent) => {
                let before = sent
                    .as_ref()
                    .map(|sent| sent.document.clone())
                    .unwrap_or_default();
                let mut process = current.process.clone();
                // weir 0.10 would reject this key, and end its connections.
                if let Some(Value::Object(upgrade)) = process.get_mut("upgrade") {
                    upgrade.remove("carry_connections");
                }
                self.outbox.config(FollowedConfig {
                    epoch: current.epoch.0,
                    process,
                    is_whole: sent.is_none(),
                    writes: records_since(&current.document, &before),
                });
                self.sent = Some(current);
                self.due = Some(now + within);
            }
        }
    }

    /// Records that the process serves the configuration that it was sent.
    pub(crate) fn confirmed(&mut self) {
        self.due = None;
    }
}

/// Returns the hash of the content by which all connections of this process and those before it are
/// served; 0 if some still have an older one, so that the next process sends its own to all.
pub(crate) fn adopted_hash(current: &Snapshot, progress: &PublishProgress) -> u64 {
    if progress.is_adopted(current.epoch) {
        current.content_hash()
    } else {
        0
    }
}
