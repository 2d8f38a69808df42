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
use weir_document::ObjectPath;

use crate::changes::request::Snapshot;
use crate::process::signals::ControlSignal;
use crate::tables::publisher::PublishProgress;
use crate::upgrade::{FollowedConfig, HandedState, UpgradeOutbox, records_since};

/// What the process from before an upgrade has said about itself.
#[derive(Clone, Copy, Default)]
pub(crate) struct PreviousProcess {
    pub(crate) pid: u32,
    /// Its [`adopted_hash`].
    pub(crate) hash: u64,
    pub(crate) is_0_10: bool,
}

impl From<&HandedState> for PreviousProcess {
    fn from(state: &HandedState) -> PreviousProcess {
        PreviousProcess {
            pid: state.pid,
            hash: state.content_hash,
            is_0_10: state.writers.is_none(),
        }
    }
}

/// The process from before an upgrade, until it has ended.
pub(crate) struct Predecessor {
    outbox: UpgradeOutbox,
    process: PreviousProcess,
    /// The last configuration sent to it; `None` if its configuration differs from the one that
    /// this process started with.
    sent: Option<Arc<Snapshot>>,
    /// Until when it must serve that configuration; `None` if it does.
    due: Option<Instant>,
}

impl Predecessor {
    pub(crate) fn new(
        outbox: UpgradeOutbox,
        process: PreviousProcess,
        current: Arc<Snapshot>,
    ) -> Predecessor {
        Predecessor {
            outbox,
            process,
            sent: Some(current).filter(|current| current.content_hash() == process.hash),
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
                    self.process.pid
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
                let mut config = FollowedConfig {
                    epoch: current.epoch.0,
                    process: current.process.clone(),
                    is_whole: sent.is_none(),
                    writes: records_since(&current.document, &before),
                };
                if self.process.is_0_10 {
                    reduce_for_0_10(&mut config);
                }
                self.outbox.config(config);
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

/// Leaves out what weir 0.10 cannot read and what cannot concern its connections. It ends them for
/// anything else that it cannot read, such as a rule that refers to one of these networks.
fn reduce_for_0_10(config: &mut FollowedConfig) {
    for (section, key) in [("acme", "dns_address"), ("upgrade", "carry_connections")] {
        if let Some(Value::Object(section)) = config.process.get_mut(section) {
            section.remove(key);
        }
    }
    let is_udp = |stored: Value| stored["value"]["protocol"] == "udp";
    config.writes.retain_mut(|(key, record)| {
        let read = || serde_json::from_str::<Value>(record.as_deref()?).ok();
        match key.parse() {
            Ok(ObjectPath::Network(_)) => return false,
            Ok(ObjectPath::Listener(_)) if read().is_some_and(is_udp) => *record = None,
            Ok(ObjectPath::Settings) => {
                if let Some(mut stored) = read()
                    && let Some(Value::Object(settings)) = stored.get_mut("value")
                    && settings.remove("geoip").is_some()
                {
                    *record = Some(stored.to_string());
                }
            }
            _ => {}
        }
        true
    });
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

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weir_document::{Document, split};

    use super::*;

    #[test]
    fn weir_0_10_gets_nothing_new_that_cannot_concern_its_connections() {
        let file = split(
            "geoip = 'country.mmdb'
            acme.dns_address = '192.0.2.1:53'
            upgrade = { carry_connections = true, timeout = '5s' }
            network = [{ name = 'office' }]
            listener = [
              { name = 'dns', address = '192.0.2.2:53', protocol = 'udp', group = 'app' },
              { name = 'db', address = '192.0.2.2:5432', protocol = 'tcp', group = 'app' },
            ]
            group = [{ name = 'app' }]",
        );
        let file = file.unwrap();
        let mut config = FollowedConfig {
            writes: records_since(&file.document, &Document::default()),
            process: file.process,
            ..FollowedConfig::default()
        };
        reduce_for_0_10(&mut config);
        let settings = json!({"acme": {}, "upgrade": {"timeout": "5s"}});
        assert_eq!(json!(config.process), settings);
        let find = |path| config.writes.iter().find(|(key, _)| key == path);
        let paths = ["listeners/db", "listeners/dns", "networks/office"];
        let written = paths.map(|path| find(path).map(|(_, record)| record.is_some()));
        assert_eq!(written, [Some(true), Some(false), None]);
        assert!(!json!(config.writes).to_string().contains("geoip"));
    }
}
