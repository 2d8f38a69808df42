//! A relay or an exchange that is a long connection, or may become one.

use weir_base::slab::Key;
use weir_base::time::micros;
use weir_runtime::driver::Driver;

use super::SECOND;
use crate::exchange::{Exchange, LONG_AFTER};
use crate::tcp::{Origin, Relay, RelayId};
use crate::transport::Role;
use crate::upstreams::placement::Placement;
use crate::worker::data_plane::DataPlane;

pub(super) struct LongSession<'p> {
    pub(super) placement: &'p Placement,
    pub(super) relay: Option<RelayId>,
    pub(super) started: u64,
    pub(super) is_long: bool,
    /// The time from which it is long. Before its response, the time at which to look again.
    pub(super) long_from: u64,
}

impl<'p> LongSession<'p> {
    /// Returns the session of the client on a connection, unless that is being ended already.
    pub(super) fn for_connection<D: Driver>(
        plane: &'p DataPlane<D>,
        key: Key,
    ) -> Option<LongSession<'p>> {
        let now = plane.cx.conns.clock.now.micros;
        match plane.cx.conns.find_role(key)? {
            Role::Client(client) => {
                Self::from_exchange(plane.http.exchange(client.exchange?)?, now)
            }
            Role::Relay(side) if side.is_client => {
                Self::from_relay(plane.relays.find(side.relay)?, side.relay, now)
            }
            _ => None,
        }
    }

    fn from_relay(relay: &'p Relay, id: RelayId, now: u64) -> Option<LongSession<'p>> {
        let started = relay.started.micros();
        (!relay.is_ending()).then(|| LongSession {
            placement: &relay.placement,
            relay: Some(id),
            started,
            is_long: relay.is_long(now),
            long_from: match relay.origin {
                Origin::Tunnel(_) => started,
                Origin::Queued(_) | Origin::Tcp(_) | Origin::Unrouted(_) | Origin::Replying(_) => {
                    relay.started.micros_after(micros(LONG_AFTER))
                }
            },
        })
    }

    fn from_exchange(exchange: &'p Exchange, now: u64) -> Option<LongSession<'p>> {
        if exchange.is_ending() || exchange.is_detached() {
            return None;
        }
        let started = exchange.summary().times.started;
        let is_long = exchange.is_long(now);
        let long_from = if exchange.info().grpc.is_some() && exchange.upstream().is_some() {
            started + micros(LONG_AFTER)
        } else if is_long {
            started
        } else if exchange.is_awaiting() {
            // Whole seconds, so that two walks make the same appointment.
            (now / SECOND + 1) * SECOND
        } else {
            return None;
        };
        Some(LongSession {
            placement: exchange.placement(),
            relay: None,
            started,
            is_long,
            long_from,
        })
    }

    /// Whether a time limit ends it: a relay of any age, or a stream that is long.
    pub(super) fn is_lasting(&self) -> bool {
        self.relay.is_some() || self.is_long
    }
}
