//! Finds out whether held keys are still at a backend, and resumes their clients afterwards.
//!
//! Once a worker has the table with a hold, no further request of the key reaches a backend: a new
//! one waits, and so does one that leaves a queue, because it is routed again. So one walk that
//! finds none is proof. The control thread repeats its inquiry until then.

use std::collections::BTreeMap;
use std::sync::Arc;

use weir_base::epoch::Epoch;
use weir_base::fault::Fault;
use weir_base::limits::CLOSED_MAX;
use weir_base::slab::Key;
use weir_link::connection_dump::{BusyKey, ConnectionId, HoldFindings};
use weir_runtime::driver::Driver;

use super::data_plane::DataPlane;
use crate::exchange::Exchange;
use crate::transport::Role;
use crate::upstreams::placement::Placement;
use crate::upstreams::stateful::{HeldKey, StatefulKeys};

/// Maximum number of clients that are resumed in one iteration of the worker's loop.
const RESUMED_MAX: usize = 64;
/// Microseconds after the head of its response from which a gRPC call counts as a stream.
const STREAM_AFTER: u64 = 1_000_000;

/// Routes some of the clients again whose keys no longer wait.
#[cold]
pub(super) fn resume<D: Driver>(plane: &mut DataPlane<D>) {
    let cx = &mut plane.cx;
    for _ in 0..RESUMED_MAX {
        let Some(client) = cx.stateful.next_released() else {
            return;
        };
        match cx.conns.find_role(client) {
            Some(Role::Client(client)) => {
                if let Some(id) = client.exchange {
                    plane.http.key_released(cx, id);
                }
            }
            Some(Role::Relay(side)) => {
                let relay = side.relay;
                plane.relays.follow_table(cx, relay);
            }
            _ => {}
        }
    }
}

/// The request with the oldest table for each stateful rule, and among those without one.
type OldestByRule = BTreeMap<Option<Arc<str>>, (Epoch, ConnectionId)>;

/// The findings of one walk over all connections.
pub(super) struct HoldScan {
    /// The keys that were held when it began.
    held: BTreeMap<u64, HeldKey>,
    in_flight: BTreeMap<u64, BusyKey>,
    /// By the name of the group.
    oldest: BTreeMap<Arc<str>, OldestByRule>,
    /// Long connections that have yet to be ended.
    long: Vec<Key>,
}

impl HoldScan {
    pub(super) fn new(keys: &StatefulKeys) -> HoldScan {
        HoldScan {
            held: keys.held().clone(),
            in_flight: BTreeMap::new(),
            oldest: BTreeMap::new(),
            long: Vec::new(),
        }
    }

    /// Looks at some connections, and ends a few of the long ones found so far.
    pub(super) fn step<D: Driver>(&mut self, plane: &mut DataPlane<D>, clients: &[Key]) {
        for client in clients {
            self.visit(plane, *client);
        }
        for client in self
            .long
            .drain(self.long.len().saturating_sub(CLOSED_MAX)..)
        {
            // A connection may have begun another request since.
            if must_end(plane, client) {
                plane.end_cleanly(client, Fault::Moved);
            }
        }
    }

    pub(super) fn is_ending_connections(&self) -> bool {
        !self.long.is_empty()
    }

    fn visit<D: Driver>(&mut self, plane: &DataPlane<D>, client: Key) {
        let Some((placement, _)) = placement(plane, client) else {
            return;
        };
        let Some(group) = placement.group() else {
            return;
        };
        let id = ConnectionId {
            worker: plane.cx.worker,
            key: client,
        };
        let epoch = placement.epoch();
        let rule = placement.stateful().map(|key| Arc::clone(key.rule_name()));
        let in_group = self
            .oldest
            .entry(Arc::clone(group.shared_name()))
            .or_default();
        let oldest = in_group.entry(rule).or_insert((epoch, id));
        if epoch < oldest.0 {
            *oldest = (epoch, id);
        }
        // A redirected request forgets its group only if it is routed again during the hold.
        if let Some(key) = placement.stateful()
            && self.held.contains_key(&key.hash())
            && (placement.upstream().is_some() || key.has_open_attempts() || key.is_redirected())
        {
            self.in_flight.insert(
                key.hash(),
                BusyKey::InFlight(id, Arc::clone(group.shared_name())),
            );
        }
        if must_end(plane, client) {
            self.long.push(client);
        }
    }

    pub(super) fn finish(mut self, keys: &StatefulKeys, now_micros: u64) -> HoldFindings {
        let findings = self.held.into_iter().map(|(hash, held)| {
            let unknown = held.groups.iter().find_map(|group| {
                let (_, (_, id)) = self.oldest.get(group)?.iter().find(|(rule, (epoch, _))| {
                    *epoch < held.known_since
                        || *epoch < held.rerouted_at && rule.as_ref() != Some(&held.rule)
                })?;
                Some(BusyKey::Unknown(*id, Arc::clone(group)))
            });
            let unanswered = keys
                .unanswered_for(hash, now_micros)
                .map(BusyKey::Unanswered);
            (
                held.id,
                unanswered.or(self.in_flight.remove(&hash)).or(unknown),
            )
        });
        findings.collect()
    }
}

/// Reports whether a client has a relay or a stream whose key must not be at a backend.
fn must_end<D: Driver>(plane: &DataPlane<D>, client: Key) -> bool {
    let Some((placement, true)) = placement(plane, client) else {
        return false;
    };
    let keys = &plane.cx.stateful;
    placement.upstream().is_some()
        && placement
            .stateful()
            .is_some_and(|key| keys.is_fenced() || keys.held().contains_key(&key.hash()))
}

/// Returns the placement of a client, and whether that lasts until weir ends it.
fn placement<D: Driver>(plane: &DataPlane<D>, client: Key) -> Option<(&Placement, bool)> {
    match plane.cx.conns.find_role(client)? {
        Role::Client(client) => {
            let exchange = plane.http.exchange(client.exchange?)?;
            Some((
                exchange.placement(),
                is_stream(exchange, plane.cx.conns.clock.now.micros),
            ))
        }
        Role::Relay(side) if side.is_client => {
            let relay = plane.relays.find(side.relay)?;
            Some((&relay.placement, !relay.is_ending()))
        }
        _ => None,
    }
}

fn is_stream(exchange: &Exchange, now_micros: u64) -> bool {
    let is_old = now_micros >= exchange.summary().times.responded + STREAM_AFTER;
    exchange.response().has_messages()
        && !exchange.is_ending()
        && (exchange.info().grpc.is_none() || is_old)
}
