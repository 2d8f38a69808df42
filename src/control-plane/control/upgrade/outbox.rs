//! Sends messages to the other process after a takeover, in a thread, because that process may
//! hang.

#[cfg(test)]
mod testing;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use weir_base::epoch::Epoch;
use weir_cluster::writers::WriterLease;

use super::channel::{DESCRIPTORS_MAX, UpgradeChannel};
use super::protocol::{FollowedConfig, UpgradeMessage};
use crate::cluster::LimitSharing;
use crate::monitor::OldRequests;
use crate::process::signals::ControlSignal;

/// Maximum number of messages that wait to be sent: one configuration, one report or reply about
/// limits, one confirmation, and signals.
const WAITING_MAX: usize = 16;

/// Interval at which the old process reports what it uses of limits. A request that needs a slot
/// may wait this long.
const REPORT_EVERY: Duration = Duration::from_millis(100);

/// The messages to the other process; clones share the thread, which ends with the last of them.
#[derive(Clone)]
pub struct UpgradeOutbox {
    messages: SyncSender<WaitingMessage>,
    channel: Arc<UpgradeChannel>,
    /// True if the other process has taken over, and will send its lease of the writers.
    pub(super) shares_lease: bool,
}

/// A message, and the descriptors that are sent with it.
struct WaitingMessage(UpgradeMessage, Vec<OwnedFd>);

impl WaitingMessage {
    fn send(self, channel: &UpgradeChannel) -> io::Result<()> {
        channel.send(&self.0, &Vec::from_iter(self.1.iter().map(AsFd::as_fd)))
    }
}

/// Reports what a replaced process uses of limits.
#[derive(Clone)]
pub(super) struct LimitReports {
    pub(super) limits: LimitSharing,
    /// True if the last report was acknowledged.
    pub(super) has_replied: Arc<AtomicBool>,
}

impl UpgradeOutbox {
    /// Starts the thread. With `reports` it also sends reports.
    ///
    /// # Errors
    /// If the process is out of threads or descriptors.
    pub(super) fn open(
        channel: &UpgradeChannel,
        reports: Option<LimitReports>,
    ) -> io::Result<UpgradeOutbox> {
        let channel = Arc::new(channel.try_clone()?);
        let outbox = Arc::clone(&channel);
        let (sender, messages) = sync_channel(WAITING_MAX);
        let thread = std::thread::Builder::new().name("weir-upgrade-io".into());
        thread.spawn(move || {
            let sent = match reports {
                Some(reports) => send_with_reports(&channel, &messages, &reports),
                None => messages
                    .iter()
                    .try_for_each(|message| message.send(&channel)),
            };
            if let Err(error) = sent {
                tracing::debug!(%error, "the other process of the upgrade has ended");
            }
        })?;
        Ok(UpgradeOutbox {
            messages: sender,
            channel: outbox,
            shares_lease: false,
        })
    }

    /// Closes the channel, so that each process considers the other one gone.
    pub(crate) fn close(&self) {
        self.channel.close();
    }

    /// Passes a signal on to the old process.
    pub(crate) fn signal(&self, signal: ControlSignal) {
        self.send(UpgradeMessage::Signal(signal));
    }

    /// Sends the old process a configuration to serve.
    pub(crate) fn config(&self, config: FollowedConfig) {
        self.send(UpgradeMessage::Config(Box::new(config)));
    }

    /// Reports the remaining requests to the new process.
    pub(crate) fn requests(&self, requests: OldRequests) {
        self.send(UpgradeMessage::Requests(requests));
    }

    /// Confirms to the new process that this one serves a configuration.
    pub(crate) fn serves(&self, epoch: Epoch) {
        self.send(UpgradeMessage::Serves(epoch.0));
    }

    pub(crate) fn shares_lease(&self) -> bool {
        self.shares_lease
    }

    /// Sends the old process the writers that it may use.
    pub(crate) fn lend_lease(&self, lease: Option<WriterLease>) {
        self.send(UpgradeMessage::Lease(lease.map(Box::new)));
    }

    /// Reports to the new process that all sessions of this one are at the writers of a term.
    pub(crate) fn closed_term(&self, term: u64) {
        self.send(UpgradeMessage::ClosedTerm(term));
    }

    /// Asks the old process for its connections, on behalf of this many workers.
    pub(crate) fn ask_for_connections(&self, workers: usize) {
        self.send(UpgradeMessage::Carry { workers });
    }

    /// Sends the new process channels for its workers, beginning with the worker `first`.
    pub(crate) fn carry_channels(&self, mut first: usize, mut sockets: Vec<OwnedFd>) {
        while !sockets.is_empty() {
            let rest = sockets.split_off(sockets.len().min(DESCRIPTORS_MAX));
            let message = UpgradeMessage::CarryChannels { first };
            first += sockets.len();
            let _ = self.messages.try_send(WaitingMessage(message, sockets));
            sockets = rest;
        }
    }

    /// Sends a message, unless the other process has ended, or takes none.
    pub(super) fn send(&self, message: UpgradeMessage) {
        let _ = self.messages.try_send(WaitingMessage(message, Vec::new()));
    }
}

fn send_with_reports(
    channel: &UpgradeChannel,
    messages: &Receiver<WaitingMessage>,
    LimitReports {
        limits,
        has_replied,
    }: &LimitReports,
) -> io::Result<()> {
    let mut has_slots = true;
    loop {
        match messages.recv_timeout(REPORT_EVERY) {
            Ok(message) => message.send(channel)?,
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
            Err(RecvTimeoutError::Timeout) if has_replied.load(Ordering::Acquire) => {
                let uses = limits.uses();
                if has_slots || !uses.is_empty() {
                    has_slots = !uses.is_empty();
                    has_replied.store(false, Ordering::Release);
                    channel.send(&UpgradeMessage::Uses(uses), &[])?;
                }
            }
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
}
