//! Authenticates heartbeats, whether they arrive over HTTP or UDP, and passes them to the tracker.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use weir_base::time::throttle::Throttle;
use weir_cluster::{FACT_BYTES_MAX, Measurement};
use weir_config::{Cluster, HeartbeatConfig};
use weir_health::Moment;
use weir_health::heartbeat::HeartbeatRejection;
use weir_health::signature::HeartbeatSecret;
use weir_health::tracker::heartbeats::{AcceptedReport, Heartbeat};
use weir_runtime::clock::unix_time;

use super::shared_tracker::SharedTracker;
use crate::cluster::local_node_name;

/// The receiver of all heartbeats of this node.
pub struct HeartbeatReceiver {
    tracker: Arc<SharedTracker>,
    /// Secret with which backends must sign their heartbeats, if one is configured.
    secret: Option<HeartbeatSecret>,
    /// Name of this node, to which signed heartbeats are addressed.
    node: Arc<str>,
    /// Limits the warnings about invalid signatures.
    warnings: Mutex<Throttle<Moment>>,
}

impl HeartbeatReceiver {
    pub(super) fn new(
        tracker: Arc<SharedTracker>,
        config: Option<&HeartbeatConfig>,
        cluster: Option<&Cluster>,
    ) -> HeartbeatReceiver {
        let secret = config.and_then(|config| config.secret.clone());
        HeartbeatReceiver {
            tracker,
            secret: secret.map(|secret| HeartbeatSecret::new(secret.0)),
            node: local_node_name(cluster),
            warnings: Mutex::default(),
        }
    }

    /// Reports whether every heartbeat needs a signature.
    pub fn need_signature(&self) -> bool {
        self.secret.is_some()
    }

    /// Parses a heartbeat from JSON, and verifies its signature if one is required.
    ///
    /// # Errors
    /// When it is malformed, or not signed as required.
    pub fn parse(
        &self,
        report: &[u8],
        signature: Option<&str>,
    ) -> Result<Heartbeat, HeartbeatRejection> {
        let heartbeat =
            serde_json::from_slice(report).map_err(|_| HeartbeatRejection::Malformed)?;
        self.authenticate(&heartbeat, report, signature)?;
        Ok(heartbeat)
    }

    /// Verifies that a heartbeat was sent by the backend it names, and to this node.
    ///
    /// A signed heartbeat names its group, because backends of two groups may have the same id. It
    /// contains its time of sending and the name of the node it is addressed to, so that an
    /// attacker cannot replay it. Sequence numbers alone are not enough: a node forgets them after
    /// a while, and when it restarts. Replays to a node that the backend does not report to would
    /// do harm as well: when they end, that node would consider the backend dead.
    ///
    /// # Errors
    /// When it is not signed as required.
    pub fn authenticate(
        &self,
        heartbeat: &Heartbeat,
        report: &[u8],
        signature: Option<&str>,
    ) -> Result<(), HeartbeatRejection> {
        if let Some(secret) = &self.secret {
            let group = heartbeat.group.as_deref().unwrap_or_default();
            let backend = format!("{group}/{}", heartbeat.server_id);
            let is_signed = heartbeat.sent_ms.is_some()
                && signature
                    .is_some_and(|signature| secret.has_signed(&backend, report, signature));
            if !is_signed {
                return Err(HeartbeatRejection::Unauthorized);
            }
        }
        match &heartbeat.node {
            Some(node) if **node == *self.node => Ok(()),
            None if self.secret.is_none() => Ok(()),
            _ => Err(HeartbeatRejection::Misdirected),
        }
    }

    /// Applies a heartbeat.
    ///
    /// # Errors
    /// The reason for its rejection, which is counted.
    pub fn accept(
        &self,
        heartbeat: &Heartbeat,
        sender: Option<IpAddr>,
    ) -> Result<AcceptedReport, HeartbeatRejection> {
        let now = self.tracker.now();
        // The signature identifies the sender. The address may be that of an attacker who replays a
        // copy.
        let sender = if self.secret.is_none() { sender } else { None };
        let result = self
            .tracker
            .lock()
            .accept_heartbeat(heartbeat, sender, now, unix_time());
        match &result {
            Ok(accepted) => self
                .tracker
                .stats()
                .health
                .count_heartbeat(accepted.discounted),
            Err(rejection) => self.count_rejection(*rejection),
        }
        result
    }

    /// Counts a rejected heartbeat.
    pub fn count_rejection(&self, rejection: HeartbeatRejection) {
        self.tracker.stats().health.rejected.inc(rejection.name());
        tracing::debug!(reason = rejection.name(), "heartbeat rejected");
        if rejection == HeartbeatRejection::Unauthorized
            && self.warnings.lock().admit(self.tracker.now())
        {
            tracing::warn!(
                "heartbeats without a valid signature are rejected: the key of a backend is the \
                 HMAC-SHA256 of GROUP/ID with the secret of [heartbeat]"
            );
        }
    }

    /// Returns the heartbeats received since the last call, for the other nodes.
    pub(crate) fn take_relayed(&self) -> impl Iterator<Item = Measurement> {
        let relayed = self.tracker.lock().take_relayed(self.tracker.now());
        relayed.into_iter().filter_map(|heartbeat| {
            let key = heartbeat.key();
            let json = serde_json::to_vec(&heartbeat).ok()?;
            (json.len() <= FACT_BYTES_MAX).then_some(Measurement::Heartbeat { key, json })
        })
    }

    /// Handles a heartbeat that another node has received, if this version can read it.
    pub(crate) fn accept_relayed(&self, json: &[u8]) {
        if let Ok(relayed) = serde_json::from_slice(json) {
            self.tracker
                .lock()
                .accept_relayed(&relayed, self.tracker.now(), unix_time());
        }
    }
}
