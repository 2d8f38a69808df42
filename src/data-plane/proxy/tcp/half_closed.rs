//! Relays of which one side has finished sending.
//!
//! A backend that has done so has almost always closed the session, so its client gets only
//! `timeouts.half_closed`. A client may wait long for its result, so it keeps the idle timeout for
//! as long as its socket exists.

use weir_runtime::driver::Driver;

use super::Relay;
use crate::transport::Connections;

/// Returns `timeouts.half_closed` in ticks, if it applies to the relay.
pub(super) fn timeout<D: Driver>(relay: &Relay, conns: &Connections<D>) -> Option<u64> {
    let has_backend_ended = conns.has_ended(relay.placement.upstream()?);
    if !has_backend_ended || relay.lost.is_some() || relay.is_ending() {
        return None;
    }
    Some(relay.placement.group()?.timeouts().half_closed.ticks())
}

/// Returns how many ticks remain of that `timeout`, counted from when bytes were last delivered.
pub(super) fn time_left<D: Driver>(
    relay: &Relay,
    conns: &Connections<D>,
    timeout: u64,
) -> Option<u64> {
    let sides = [relay.client, relay.placement.upstream()?];
    // A slow reader has the whole idle timeout.
    if sides.iter().any(|side| conns.has_undelivered_bytes(*side)) {
        return Some(timeout);
    }
    sides
        .into_iter()
        .filter_map(|side| conns.time_to_take_bytes(side, timeout))
        .max()
}
