//! Data about backends from their metrics pages, which `monitor` reads, and from other nodes:
//! their measurements, and heartbeats that they have received.

use std::collections::BTreeMap;
use std::time::Duration;

use weir_base::id::BackendSlot;
use weir_cluster::{RELAYED_BYTES_MAX, ReportedStats};
use weir_health::report::BackendReport;
use weir_runtime::clock::unix_time;
use weir_tracker::reports::RemoteStats;

use crate::health::HealthHandle;

impl HealthHandle {
    /// Returns what backends report about themselves by heartbeat, metrics or agent.
    #[must_use]
    pub(crate) fn claims(&self) -> BTreeMap<BackendSlot, ReportedStats> {
        let (tracker, now) = (self.tracker(), self.now());
        let members = tracker.members.values();
        let claims = members.filter_map(|member| Some((member.slot, member.claims(now)?)));
        claims.collect()
    }

    /// Returns the capacities that backends report.
    #[must_use]
    pub(crate) fn capacities(&self) -> BTreeMap<BackendSlot, u32> {
        let (tracker, now) = (self.tracker(), self.now());
        tracker.capacities(now)
    }

    /// Records the result of reading a backend's metrics.
    pub(crate) fn scraped(
        &self,
        slot: BackendSlot,
        read: bool,
        report: Option<BackendReport>,
        interval: Duration,
    ) {
        let result = if read { "read" } else { "unreachable" };
        self.0.stats.health.scrapes.inc(result);
        if let Some(report) = report {
            let now = self.now();
            self.tracker().scraped(slot, report, interval, now);
        }
    }

    /// Returns the heartbeats received since the last call, as messages for the other nodes: a line
    /// of JSON for each backend.
    pub(crate) fn relayed_heartbeats(&self) -> Vec<Vec<u8>> {
        let now = self.now();
        let relayed = self.tracker().take_relayed(now);
        let lines = relayed.iter().filter_map(|it| serde_json::to_vec(it).ok());
        let mut messages: Vec<Vec<u8>> = Vec::new();
        for line in lines.filter(|line| line.len() <= RELAYED_BYTES_MAX) {
            match messages.last_mut() {
                Some(message) if message.len() + line.len() < RELAYED_BYTES_MAX => {
                    message.push(b'\n');
                    message.extend(line);
                }
                _ => messages.push(line),
            }
        }
        messages
    }

    /// Handles heartbeats that another node has received. Lines that this version cannot read are
    /// skipped.
    pub(crate) fn accept_relayed(&self, message: &[u8]) {
        let now = self.now();
        let lines = message.split(|byte| *byte == b'\n');
        for relayed in lines.filter_map(|line| serde_json::from_slice(line).ok()) {
            let mut tracker = self.tracker();
            tracker.accept_relayed(&relayed, now, unix_time());
        }
    }

    /// Sets what other nodes measure at the backends; `unheard` applies to those that are not in
    /// `heard`.
    pub(crate) fn set_remote_stats(
        &self,
        heard: &BTreeMap<BackendSlot, RemoteStats>,
        unheard: RemoteStats,
    ) {
        for (slot, member) in &mut self.tracker().members {
            member.remote = heard.get(slot).copied().unwrap_or(unheard);
        }
    }
}
