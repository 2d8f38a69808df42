//! Remembers the nodes that holds wait for, so that a restore of etcd can write them back.
//!
//! The cluster's membership is not enough: it loses a dead node after an hour, and at a restart.
//! So each node reads the list in etcd now and then, and keeps it in a file beside its copy.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Weak;
use std::time::Duration;

use tokio::time::sleep;
use weir_runtime::fs::files::{SECRET_BYTES_MAX, read_text, replace_secret};
use weir_runtime::task::{spawn, spawn_blocking};
use weir_store::{Store, StoreError};

use crate::handle::Handle;
use crate::interfaces::admin_interface::ControlState;

const READ_EVERY: Duration = Duration::from_secs(5);

/// Returns the nodes that may serve a stateful rule, as far as this node knows without etcd.
pub(crate) fn known_nodes(node: &ControlState) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    if let Some(cluster) = &node.cluster
        && node.handle.snapshot().document.has_stateful_rules()
    {
        names.clone_from(&node.handle.holds().nodes.borrow());
        // A node may have joined since the list was read.
        let view = cluster.roll.borrow();
        names.extend(view.others().iter().map(ToString::to_string));
        names.insert(view.me.name.to_string());
    }
    names
}

/// Loads the list in the file at `path`, and keeps both up to date until the store is closed.
pub(super) fn start(handle: Handle, store: Weak<dyn Store>, path: PathBuf) {
    let text = read_text(&path, SECRET_BYTES_MAX).unwrap_or_default();
    let saved: BTreeSet<String> = serde_json::from_str(&text).unwrap_or_default();
    handle.holds().nodes.send_replace(saved.clone());
    spawn(follow(handle, store, path, saved));
}

async fn follow(
    handle: Handle,
    store: Weak<dyn Store>,
    path: PathBuf,
    mut saved: BTreeSet<String>,
) {
    while let Some(store) = store.upgrade() {
        if handle.snapshot().document.has_stateful_rules()
            && let Ok(names) = read(&*store).await
        {
            handle.holds().nodes.send_replace(names);
        }
        drop(store);
        let names = handle.holds().nodes.borrow().clone();
        if names != saved {
            let file = path.clone();
            let text = serde_json::json!(names).to_string();
            if let Ok(Ok(())) = spawn_blocking(move || replace_secret(&file, text)).await {
                saved = names;
            }
        }
        sleep(READ_EVERY).await;
    }
}

/// Reads the nodes that have not stopped. Fails if etcd has lost data, because it may lack some.
async fn read(store: &dyn Store) -> Result<BTreeSet<String>, StoreError> {
    // Both checks are needed: etcd may be restored before the second, or lose its data after the
    // first.
    store.newest().await?;
    let mut reports = store.hold_reports().await?;
    store.newest().await?;
    reports.retain(|_, report| {
        report
            .as_ref()
            .is_none_or(|report| report.stopped != Some(0))
    });
    Ok(reports.into_keys().collect())
}
