//! The end of a relay that has lost one side.

use std::time::Duration;

use weir_base::fault::Fault;
use weir_base::time::ticks::ticks;
use weir_runtime::driver::Driver;

use super::Relay;
use crate::context::WorkerContext;

/// Interval at which it is checked whether the remaining side has got all bytes.
const CHECK_DELIVERY_EVERY: Duration = Duration::from_millis(200);

/// Longest time for which the remaining side may take no bytes, if there is no idle timeout.
pub(super) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(3600);

/// The side of a relay whose connection has failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LostSide {
    pub(super) is_client: bool,
    pub(super) fault: Fault,
}

impl LostSide {
    /// Whether the remaining side has got everything that came from this one. If not, this is
    /// checked again later.
    #[cold]
    pub(super) fn has_delivered<D: Driver>(self, relay: &Relay, cx: &mut WorkerContext<D>) -> bool {
        let source = relay.target(!self.is_client);
        let target = relay.target(self.is_client);
        let (Some(source), Some(target)) = (source, target) else {
            return true;
        };
        let conns = &mut cx.conns;
        if !conns.has_ended(source) || !conns.is_flushed(target) {
            conns.driver.expedite_completions();
            return false;
        }
        // A reset would destroy what is still on its way.
        let is_delivered = !conns.has_unacknowledged_bytes(target);
        if !is_delivered && let Some(upstream) = relay.placement.upstream() {
            conns.set_deadline(upstream, ticks(CHECK_DELIVERY_EVERY));
        }
        is_delivered
    }
}
