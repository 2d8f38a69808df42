//! Helpers that only tests need.

use super::*;

impl UpgradeOutbox {
    /// Returns an outbox that sends nothing, and the configurations that are put into it.
    pub(crate) fn unsent() -> (UpgradeOutbox, impl Iterator<Item = FollowedConfig>) {
        let (channel, _) = std::os::unix::net::UnixStream::pair().unwrap();
        let (messages, received) = sync_channel(WAITING_MAX);
        let outbox = UpgradeOutbox {
            shares_lease: false,
            messages,
            channel: Arc::new(UpgradeChannel::new(channel)),
        };
        let configs = std::iter::from_fn(move || match received.try_recv() {
            Ok(WaitingMessage(UpgradeMessage::Config(config), _)) => Some(*config),
            _ => None,
        });
        (outbox, configs)
    }
}
