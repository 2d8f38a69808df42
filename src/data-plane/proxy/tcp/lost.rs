//! The end of a relay that has lost one side.
//!
//! The other side is reset once it has got everything. But after a reset nothing shows when a
//! backend has finished its work, so a stateful key could not be moved for `timeouts.response`. The
//! backend of a WebSocket with such a key gets an end of file instead, and [`END_WAIT`] to close
//! its side. Only frames make that safe: without them, a truncated upload would look complete.
//! A backend that already has its end of file gets the same time.

use std::time::Duration;

use weir_base::fault::Fault;
use weir_base::time::ticks::ticks;
use weir_runtime::driver::Driver;

use super::Relay;
use crate::context::WorkerContext;
use crate::exchange::END_WAIT;
use crate::transport::link::ReadMode;

/// Interval at which it is checked whether the remaining side has got all bytes.
const CHECK_DELIVERY_EVERY: Duration = Duration::from_millis(200);

/// Longest time for which the remaining side may take no bytes, if there is no idle timeout.
pub(super) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(3600);

/// The side of a relay whose connection has failed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LostSide {
    Backend(Fault),
    Client(Fault),
    /// The client, after the backend has been asked to close its side.
    ClientAwaitingClose(Fault),
}

/// Reports whether a relay that has lost a side can be reset now. If not, this is checked again
/// later.
#[cold]
pub(super) fn is_over<D: Driver>(relay: &mut Relay, cx: &mut WorkerContext<D>) -> bool {
    let (Some(lost), Some(upstream)) = (relay.lost, relay.placement.upstream()) else {
        return true;
    };
    if lost.awaits_close() {
        return cx.conns.has_ended(upstream);
    }
    if !lost.has_delivered(relay, cx) {
        return false;
    }
    if !lost.is_client() || cx.conns.has_ended(upstream) || !relay.may_be_working() {
        return true;
    }
    let has_frames = relay.frames(true).is_some_and(|frames| frames.are_valid());
    if !has_frames && !cx.conns.is_finished(upstream) {
        return true;
    }
    relay.lost = Some(LostSide::ClientAwaitingClose(lost.fault()));
    cx.conns.set_reading(upstream, ReadMode::Receive);
    cx.conns.finish(upstream);
    cx.conns.set_deadline(upstream, ticks(END_WAIT));
    false
}

impl LostSide {
    pub(super) fn fault(self) -> Fault {
        let (Self::Backend(fault) | Self::Client(fault) | Self::ClientAwaitingClose(fault)) = self;
        fault
    }

    pub(super) fn is_client(self) -> bool {
        !matches!(self, Self::Backend(_))
    }

    pub(super) fn awaits_close(self) -> bool {
        matches!(self, Self::ClientAwaitingClose(_))
    }

    /// Whether the remaining side has got everything that came from this one. If not, this is
    /// checked again later.
    fn has_delivered<D: Driver>(self, relay: &Relay, cx: &mut WorkerContext<D>) -> bool {
        let source = relay.target(!self.is_client());
        let target = relay.target(self.is_client());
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
