//! Requests that wait for the slots of a limit that nodes or processes share.
//!
//! Each process has a part of such a limit, and the parts follow the demand with a delay. A request
//! that only exceeds the part of this process must not be rejected for that, so it waits in the
//! queue of its group, even if the queue is full or turned off. No more requests wait in this way
//! than the whole limit would admit. They give up when the control thread has found that the rest
//! of the limit is in use ([`LimitCounter::set_exhausted`]).

use std::time::Duration;

use super::limit::{LimitCounter, Limited};
use super::load::BackendLoad;
use crate::table::{Backend, Group};

/// Time in which slots move to the process that needs them.
pub const SLOTS_MOVE_WITHIN: Duration = Duration::from_secs(1);

/// Returns how many more requests the limits of a group would admit if this process got all the
/// slots that it can. Returns `None` if no limit is shared. Requests that wait for a first health
/// check are no overload either, so they all have room.
#[cold]
#[must_use]
pub fn room(group: &Group) -> Option<u32> {
    if group.standing.awaits_checks() {
        return Some(u32::MAX);
    }
    let gates = group.backends.iter().map(|backend| &backend.gate);
    let is_shared = gates
        .chain([&group.breaker.gate])
        .any(|gate| gate.is_shared(Limited::Requests) || gate.is_shared(Limited::Connections));
    if !is_shared {
        return None;
    }
    let streams = group.http2.map_or(1, |http2| http2.concurrent_streams_max);
    let of_breaker = HardLimits {
        gate: &group.breaker.gate,
        load: &group.load,
        requests_max: group.breaker.requests_max(),
        connections_max: group.breaker.connections_max(),
    };
    let of_backends = group
        .backends_in_use()
        .map(|backend| HardLimits::for_backend(backend).room(streams))
        .fold(0, u32::saturating_add);
    let room = of_breaker.room(streams).min(of_backends);
    // If nothing limits the group, further slots would not help.
    Some(if room == u32::MAX { 0 } else { room })
}

/// The limits of a backend or of a circuit breaker.
struct HardLimits<'a> {
    gate: &'a LimitCounter,
    load: &'a BackendLoad,
    requests_max: Option<u32>,
    connections_max: Option<u32>,
}

impl HardLimits<'_> {
    fn for_backend(backend: &Backend) -> HardLimits<'_> {
        HardLimits {
            gate: &backend.gate,
            load: &backend.load,
            requests_max: backend.requests_max(backend.standing.word()),
            connections_max: backend.connections_max,
        }
    }

    /// Returns how many more requests fit, if a connection carries `streams` of them. Returns
    /// `u32::MAX` if there is no limit.
    fn room(&self, streams: u32) -> u32 {
        let requests = self
            .requests_max
            .map(|max| self.gate.attainable(Limited::Requests, max));
        let connections = self
            .connections_max
            .map(|max| self.gate.attainable(Limited::Connections, max));
        let carried = connections.map(|connections| connections.saturating_mul(streams));
        let most = requests.into_iter().chain(carried).min();
        most.map_or(u32::MAX, |most| most.saturating_sub(self.load.in_flight()))
    }
}
