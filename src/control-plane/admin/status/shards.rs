//! Shard rules and the share of keys that each of their groups owns.
//!
//! Shares are computed as in a plan, from tens of thousands of keys. So they are computed once for
//! each table, outside the control loop.

use std::sync::Arc;

use tokio::sync::Mutex;
use weir_balance::table::Table;
use weir_base::epoch::Epoch;
use weir_planner::compare::{KEYS_DEFAULT, shares};
use weir_runtime::task::spawn_blocking;
use weir_state::{OwnedKeys, Shard};

/// The shares of one table, cached with its epoch.
#[derive(Default)]
pub(crate) struct Shares(Arc<Mutex<Option<MeasuredShares>>>);

type MeasuredShares = (Epoch, Vec<Shard>);

impl Shares {
    /// Returns the shares of `table`. Concurrent requests wait for the same result.
    pub(super) async fn for_table(&self, table: &Arc<Table>) -> Vec<Shard> {
        if table.shards.is_empty() {
            return Vec::new();
        }
        let mut known = Arc::clone(&self.0).lock_owned().await;
        if let Some((epoch, shards)) = &*known
            && *epoch == table.epoch
        {
            return shards.clone();
        }
        let current = Arc::clone(table);
        // The thread owns the lock, so that clients that leave cannot start several measurements.
        let measuring = spawn_blocking(move || {
            let shards = measured(&current);
            *known = Some((current.epoch, shards.clone()));
            shards
        });
        measuring.await.unwrap_or_default()
    }
}

fn measured(table: &Table) -> Vec<Shard> {
    let rules = shares(table, KEYS_DEFAULT).into_iter();
    rules
        .map(|rule| Shard {
            name: rule.name.to_string(),
            function: rule.function_after.unwrap_or("").into(),
            method: rule.method.name().into(),
            groups: rule
                .groups
                .into_iter()
                .map(|share| OwnedKeys {
                    name: share.name,
                    share: (share.after * 1e6).round() / 1e6,
                })
                .collect(),
        })
        .collect()
}
