//! The role of each of the two connections of a relay.

use super::RelayId;
use crate::transport::pooling::HeldPermits;
use crate::upstreams::wait_total::WaitTotal;

pub(crate) struct RelaySide {
    pub(crate) relay: RelayId,
    pub(crate) is_client: bool,
    /// Bytes received in an unbroken series of full buffers; distinguishes bulk from interactive
    /// traffic.
    pub(super) run_bytes: u32,
    /// Bytes received from this side.
    pub(super) bytes: u64,
    /// Time that the client has waited for capacity at a backend. A side has room to spare for it.
    pub(super) queue: WaitTotal,
    /// The permits that the connection to the backend holds.
    _permits: HeldPermits,
}

impl RelaySide {
    pub(super) fn client(relay: RelayId) -> RelaySide {
        RelaySide {
            relay,
            is_client: true,
            run_bytes: 0,
            bytes: 0,
            queue: WaitTotal::default(),
            _permits: None,
        }
    }

    pub(super) fn upstream(relay: RelayId, permits: HeldPermits) -> RelaySide {
        RelaySide {
            relay,
            is_client: false,
            run_bytes: 0,
            bytes: 0,
            queue: WaitTotal::default(),
            _permits: permits,
        }
    }

    pub(super) fn hold(&mut self, permits: HeldPermits) {
        self._permits = permits;
    }

    /// Returns the relay, and whether this is the side of its client.
    pub(super) fn position(&self) -> (RelayId, bool) {
        (self.relay, self.is_client)
    }
}
