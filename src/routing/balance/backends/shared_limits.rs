//! Requests that wait for the slots of a limit that nodes or processes share.
//!
//! Each process has a part of such a limit, and the parts follow the demand with a delay. A request
//! that only exceeds the part of this process must not be rejected for that, so it waits in the
//! queue of its group, even if the queue is full or turned off. No more requests wait in this way
//! than the whole limit would admit. They give up when the control thread has found that the rest
//! of the limit is in use ([`LimitCounter::set_exhausted`]).
//!
//! Most policies avoid the wait by choosing a backend at which this process has a slot. A hashed
//! key waits for its own, because its backend would otherwise depend on the node that it reaches.

use std::time::Duration;

use weir_base::id::BackendSlot;

use super::judgement::RequestProfile;
use super::limit::{LimitCounter, Limited};
use super::load::BackendLoad;
use super::policy::{AttemptedBackends, PickRequest, PickState, pick};
use crate::table::{Backend, Group};

/// Time in which slots move to the process that needs them.
pub const SLOTS_MOVE_WITHIN: Duration = Duration::from_secs(1);

/// Returns how many more requests the limits of a group would admit if this process got all the
/// slots that it can. Returns `None` if no limit is shared. Requests that wait for a first health
/// check are no overload either, so they all have room.
#[cold]
#[must_use]
pub fn room(group: &Group) -> Option<u32> {
    if group.standing().awaits_checks() {
        return Some(u32::MAX);
    }
    let gates = group.backends().iter().map(|backend| &backend.limits.gate);
    let is_shared = gates
        .chain([&group.breaker().gate])
        .any(|gate| gate.is_shared(Limited::Requests) || gate.is_shared(Limited::Connections));
    if !is_shared {
        return None;
    }
    let streams = streams(group);
    let of_breaker = HardLimits {
        gate: &group.breaker().gate,
        load: group.load(),
        requests_max: group.breaker().requests_max(),
        connections_max: group.breaker().connections_max(),
    };
    let of_backends = group
        .tiers()
        .backends_in_use()
        .map(|backend| HardLimits::for_backend(backend).room(streams))
        .fold(0, u32::saturating_add);
    let room = of_breaker.room(streams).min(of_backends);
    // If nothing limits the group, further slots would not help.
    Some(if room == u32::MAX { 0 } else { room })
}

/// Reports whether a request with this hashed key waits for `backend`, which is not full, although
/// this process has used up its part.
#[cold]
pub(super) fn key_waits_for(group: &Group, key: Option<u64>, backend: &Backend) -> bool {
    let is_used_up = |what| backend.limits.gate.taken(what) >= backend.limits.gate.part(what);
    key.is_some()
        && group.needs_key()
        && (is_used_up(Limited::Requests) || is_used_up(Limited::Connections))
        && HardLimits::for_backend(backend).room(streams(group)) > 0
}

/// Returns the backend for whose slots a request with this hashed key waits.
pub(super) fn awaited_by_key(
    group: &Group,
    key: Option<u64>,
    tried: &AttemptedBackends,
    profile: Option<RequestProfile>,
) -> Option<BackendSlot> {
    if key.is_none() || !group.needs_key() {
        return None;
    }
    let ask = PickRequest {
        key,
        excluded: Some(&|index| group.verdicts().is_ejected_for(index, profile)),
        ..PickRequest::new(tried, 0)
    };
    let index = pick(group, &mut PickState::default(), &ask).ok()?;
    let backend = &group.backends()[index.index()];
    key_waits_for(group, key, backend).then_some(backend.slot)
}

/// Returns the number of requests that one connection can carry.
fn streams(group: &Group) -> u32 {
    group
        .transport()
        .http2
        .map_or(1, |http2| http2.concurrent_streams_max)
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
            gate: &backend.limits.gate,
            load: &backend.load,
            requests_max: backend.requests_max(backend.standing.word()),
            connections_max: backend.limits.connections_max,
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
