//! Waits until every node has confirmed some holds.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use weir_store::{HoldObstacle, HoldReports, Store};

use super::Holds;
use crate::cluster::ClusterHandle;
use crate::interfaces::admin_interface::ControlState;

/// The delay between two looks grows with the time waited, within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Reads the reports of all nodes about holds.
pub struct HoldWatcher {
    holds: Holds,
    cluster: Option<ClusterHandle>,
    store: Option<Weak<dyn Store>>,
}

impl HoldWatcher {
    #[must_use]
    pub fn new(node: &ControlState) -> HoldWatcher {
        HoldWatcher {
            holds: node.handle.holds().clone(),
            cluster: node.cluster.clone(),
            store: node.store.shared.clone(),
        }
    }

    /// Waits until no node has a request at a backend for the keys of these stored holds.
    ///
    /// # Errors
    /// A sentence about each node that has not confirmed them in time, or is known to need longer.
    pub async fn confirm(&self, ids: &[u64], within: Duration) -> Result<(), Vec<String>> {
        let begun = Instant::now();
        let deadline = begun + within;
        let mut reasons = vec!["the store does not respond".to_owned()];
        while let Ok(read) = timeout_at(deadline, self.reports()).await {
            let found = match read {
                Ok(reports) => obstacles(&reports, ids),
                Err(why) => vec![HoldObstacle::new(why)],
            };
            let Some(seconds) = found.iter().map(|obstacle| obstacle.seconds).max() else {
                return Ok(());
            };
            reasons = found.into_iter().map(|obstacle| obstacle.text).collect();
            if Duration::from_secs(seconds) >= within.saturating_sub(begun.elapsed()) {
                break;
            }
            sleep((begun.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
        Err(reasons)
    }

    async fn reports(&self) -> Result<HoldReports, String> {
        let Some(cluster) = &self.cluster else {
            let name = crate::cluster::local_node_name(None).to_string();
            return Ok([(name, Some(self.holds.status().report))].into());
        };
        let store = self.store.as_ref().and_then(Weak::upgrade);
        let reading = store
            .ok_or("another process has taken over")?
            .hold_reports();
        let mut reports = reading
            .await
            .map_err(|error| format!("the store: {error}"))?;
        // A node that is heard counts even if the store has lost it.
        let view = cluster.roll.borrow();
        for member in view.there().map(|peer| &peer.member).chain([&view.me]) {
            reports.entry(member.name.to_string()).or_default();
        }
        Ok(reports)
    }
}

/// Returns the longest obstacle of each node that has one.
pub(super) fn obstacles(reports: &HoldReports, ids: &[u64]) -> Vec<HoldObstacle> {
    let found = reports.iter().filter_map(|(name, report)| {
        let mut obstacle = match report {
            Some(report) => ids
                .iter()
                .filter_map(|id| report.obstacle(*id))
                .max_by_key(|obstacle| obstacle.seconds)?,
            None => HoldObstacle::new("it has not seen that the rule is stateful"),
        };
        obstacle.text = format!("node {name}: {}", obstacle.text);
        Some(obstacle)
    });
    found.collect()
}
