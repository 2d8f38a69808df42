//! Helpers that only tests need.

use super::*;
use crate::worker::Worker;

/// Begins to use a relay that was lent. Simulated sockets cannot pass a real channel.
pub(crate) fn use_relay<D: Driver>(worker: &mut Worker<D>, open: OpenRelay) {
    let mut context = CarryContext {
        plane: &mut worker.data_plane,
        closing: &mut worker.closing,
        leases: &worker.leases,
        is_inspected: false,
    };
    context.use_relay(open);
}
