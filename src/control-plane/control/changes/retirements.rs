//! Records in the configuration which backends `failover` must not use again without a command.

use std::time::Duration;

use tokio::time::sleep;
use weir_document::{Family, Operation, Section};

use super::request::ChangeConditions;
use crate::handle::Handle;

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is aborted. A change that fails is tried again, and meanwhile the backend is in
/// maintenance on this node only. That is also the case if the document does not list it.
pub(crate) async fn store_retirements(handle: Handle) {
    loop {
        sleep(INTERVAL).await;
        for (group, id) in handle.health().retired() {
            let path = Family::Backends(group).member(&id);
            if !handle.snapshot().document.contains(&path) {
                continue;
            }
            let value = Section::from_iter([("state".to_owned(), "maint".into())]);
            let ops = vec![Operation::Patch { path, value }];
            if let Err(error) = handle.change(ops, ChangeConditions::by("failover")).await {
                tracing::debug!("backend {id} is in maintenance on this node only: {error}");
            }
        }
    }
}
