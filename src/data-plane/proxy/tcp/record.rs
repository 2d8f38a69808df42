//! Counts and logs relays that have ended.

use std::sync::Arc;

use weir_balance::failure::FailureReason;
use weir_balance::route::matcher::Destination;
use weir_balance::route::site::RoutePosition;
use weir_balance::table::Table;
use weir_base::fault::Fault;
use weir_base::id::ListenerSlot;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;
use weir_state::RequestSums;
use weir_telemetry::access_log::frame::RecordTexts;
use weir_telemetry::access_log::record_builder::RecordBuilder;
use weir_telemetry::access_log::{AccessRecord, Reached};

use super::{Origin, Relay, Relays};
use crate::journal::{record_of_connection, shard_keys};
use crate::parts::Parts;
use crate::transport::{Role, Roles};

/// Counts and logs a finished relay, with the bytes received from client and backend.
pub(super) fn record_relay<D: Driver>(
    parts: &mut Parts<D>,
    relay: Relay,
    bytes: [u64; 2],
    fault: Option<Fault>,
) {
    match relay.origin {
        Origin::Tunnel(upgraded) => {
            let mut exchange = upgraded.exchange;
            exchange.tunnel_ended(fault, bytes[1]);
            *exchange.placement_mut() = relay.placement;
            parts.record(&mut exchange);
        }
        Origin::Tcp(_) if fault == Some(Fault::TlsFailed) => {
            parts.handshake_failed(relay.client, relay.listener, relay.started_micros);
        }
        Origin::Queued(_) | Origin::Tcp(_) | Origin::Unrouted(_) => {
            if let Some(fault) = fault {
                parts
                    .upstreams
                    .failures
                    .add_unplaced(&relay.placement, fault);
                if relay.placement.attempt().is_none() || fault == Fault::GroupFull {
                    let now = parts.conns.clock.now.unix_micros();
                    let placement = &relay.placement;
                    placement.report_unserved(fault, relay.priority(), now);
                }
            }
            record_connection(parts, &relay, bytes, fault);
        }
    }
}

/// Counts and logs a finished TCP connection, with status 0.
fn record_connection<D: Driver>(
    parts: &mut Parts<D>,
    relay: &Relay,
    [bytes_received, bytes_sent]: [u64; 2],
    fault: Option<Fault>,
) {
    let client = parts.conns.address(relay.client);
    let tls = parts.conns.tls_suite(relay.client);
    let now = parts.conns.clock.now;
    let sums = RequestSums {
        requests: 1,
        errors: u64::from(fault.is_some_and(Fault::is_error)),
        bytes: bytes_received + bytes_sent,
        micros: 0,
    };
    parts.journal.count_ends(client, &relay.placement, sums);
    if !parts.journal.shard_keys.is_empty()
        && let Some(key) = relay.shard_key(parts)
    {
        shard_keys::count_one(&mut parts.journal.shard_keys, &key, &relay.placement);
    }
    let Some(client) = client else {
        return;
    };
    if !parts.journal.is_logging() {
        return;
    }
    let side = parts.conns.relay_side(relay.client);
    let queue_micros = side.map_or(0, |side| side.queue_micros);
    let placement = &relay.placement;
    let backend = placement.backend().map(|backend| backend.slot);
    let attempt = placement.attempt();
    let connect_micros = attempt
        .and_then(|attempt| attempt.connect_micros)
        .map(u64::from);
    let record = AccessRecord {
        backend,
        tls,
        retries: placement.attempts().retries(),
        bytes_received,
        bytes_sent,
        body_bytes_sent: bytes_sent,
        queue_micros,
        connect_micros,
        reached: match (fault, backend, connect_micros) {
            (None, ..) => Reached::End,
            (Some(_), None, _) if queue_micros > 0 => Reached::Queue,
            (Some(_), None, _) => Reached::Head,
            (Some(_), Some(_), None) => Reached::Connect,
            (Some(_), Some(_), Some(_)) => Reached::Body,
        },
        epoch: placement.epoch().0,
        fault,
        ..record_of_connection(relay.listener, client, relay.started_micros, now)
    };
    let mut texts = RecordBuilder::default();
    let name = match &relay.origin {
        Origin::Tcp(Some(name)) => &name.text[..],
        _ => b"",
    };
    let shard = shard_name(placement.table(), relay.listener, relay.site());
    if shard.is_some() || !name.is_empty() {
        texts.write(&RecordTexts {
            host: name,
            shard: shard.map_or(b"", |shard| shard.as_bytes()),
            ..RecordTexts::default()
        });
    }
    parts.journal.push(&record, &mut texts);
}

/// Returns the name of the shard rule that routes the relayed connections of a site, or those of a
/// TCP listener that belong to no site.
pub(crate) fn shard_name(
    table: &Table,
    listener: ListenerSlot,
    site: Option<RoutePosition>,
) -> Option<&Arc<str>> {
    let listener = table.listener(listener)?;
    match site.map_or(listener.relay_to, |at| listener.route(at).destination)? {
        Destination::Shard(shard) => Some(&table.shard(shard).name),
        Destination::Group(_) | Destination::Local => None,
    }
}

/// Counts a relayed connection with TLS that has ended without close_notify.
#[cold]
pub(crate) fn note_unannounced_end<D: Driver>(parts: &mut Parts<D>, relays: &Relays, key: Key) {
    let Some(Role::Relay(side)) = parts.conns.role(key) else {
        return;
    };
    let Some(relay) = relays
        .find(side.relay)
        .filter(|relay| relay.lost.is_none() && !relay.is_ending())
    else {
        return;
    };
    if side.is_client {
        let client = parts.conns.address(key);
        let refused = &mut parts.listeners.refused;
        refused.add_client(
            relay.listener,
            Fault::ClientAborted,
            NO_CLOSE_NOTIFY,
            client,
            "",
        );
    } else {
        let failures = &mut parts.upstreams.failures;
        failures.add_attempt(&relay.placement, Fault::UpstreamAborted, NO_CLOSE_NOTIFY);
    }
}

const NO_CLOSE_NOTIFY: FailureReason = FailureReason::harmless(
    "TLS ended without close_notify; all that had arrived was delivered, but weir cannot tell \
     whether that is all that was sent",
);
