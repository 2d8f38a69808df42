//! HTTP/3 in a worker: which sockets it reads, which clients it admits, and where the events of
//! their connections go.
//!
//! A worker without a UDP socket comes here only when its table changes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use weir_balance::admission::client_limits::ClientPermit;
use weir_balance::admission::overload::Admission;
use weir_balance::backends::limit::Permit;
use weir_balance::failure::FailureReason;
use weir_balance::table::{Listener, Table};
use weir_base::fault::Fault;
use weir_base::id::ListenerSlot;
use weir_base::slab::Key;
use weir_http::h3::Http3Code;
use weir_link::ListenSocket;
use weir_quic::{QuicClient, QuicEvent};
use weir_runtime::driver::Driver;
use weir_telemetry::overload::Shed;

use super::client_access::take_permit;
use super::data_plane::{DataPlane, HANDSHAKES_TIME};
use super::memory;
use crate::parts::Parts;
use crate::transport::quic_sockets::{self, RECEIVES_MAX, SocketService, with_endpoint};
use crate::transport::{quic, streams};

/// Time for new clients in an iteration while their addresses may be forged. It is enough for a
/// Retry or two, so that a flood uses only the time that other clients leave.
const FLOOD_TIME: Duration = Duration::from_micros(10);

/// Maximum number of batches received from a socket at the moment when it stops accepting.
const LAST_RECEIVES_MAX: usize = 32;

const EXCEEDED: FailureReason = FailureReason::specific(
    "too many cancelled requests or useless frames on an HTTP/3 connection",
    "see weir_http3_abuse_total",
);

/// Does everything that is due on the UDP sockets, and for the streams of their connections.
#[cold]
pub(super) fn serve<D: Driver>(plane: &mut DataPlane<D>) {
    let mut at = 0;
    while let Some(&key) = plane.parts.conns.quic.open.get(at) {
        at += 1;
        let parts = &mut plane.parts;
        if socket_service(parts, key) == SocketService::Closing {
            continue;
        }
        if parts.listeners.is_draining() && quic_sockets::is_taken(&parts.conns, key) {
            tracing::warn!("a newer process needs the UDP socket: its HTTP/3 connections end");
            close_socket(parts, key);
            plane.serve_streams();
            continue;
        }
        quic_sockets::receive(&mut parts.conns, key, RECEIVES_MAX);
        handle_events(plane, key);
        quic_sockets::send(&mut plane.parts.conns, key);
        if admit_clients(&mut plane.parts, key) {
            handle_events(plane, key);
            quic_sockets::send(&mut plane.parts.conns, key);
        }
    }
}

/// Serves the UDP sockets that are new in this table, and gives the others its settings.
pub(super) fn apply_table<D: Driver>(parts: &mut Parts<D>, table: &Table, new: Vec<ListenSocket>) {
    for ListenSocket {
        listener, fd, quic, ..
    } in new
    {
        let (Some(assignment), Some(listener)) = (quic, table.listener(listener)) else {
            continue;
        };
        let sockets = &mut parts.conns.quic.sockets;
        // The socket may still serve the connections of a listener that had this address.
        let known = sockets.keys().find(|key| {
            let socket = sockets.at(*key);
            socket.is_some_and(|socket| {
                Arc::ptr_eq(&socket.fd, &fd) && socket.service != SocketService::Closing
            })
        });
        if let Some(socket) = known.and_then(|key| sockets.at_mut(key)) {
            (socket.listener, socket.service) = (Some(listener.slot), SocketService::Accepting);
        } else if let Err(error) = quic_sockets::open(&mut parts.conns, listener, fd, assignment) {
            tracing::error!(%error, listener = %listener.config.name, "cannot serve HTTP/3");
        }
    }
    for key in parts.conns.quic.open.clone() {
        let Some(socket) = parts.conns.quic.sockets.find_mut(key) else {
            continue;
        };
        let listener = socket.listener.and_then(|slot| table.listener(slot));
        socket.listener = listener.map(|listener| listener.slot);
        match listener.filter(|listener| listener.config.http3.is_some()) {
            Some(listener) => drop(socket.endpoint.run(|endpoint| endpoint.configure(listener))),
            None => stop_socket(parts, key),
        }
    }
}

/// Whether a socket accepts no more clients, so that the present ones must be asked to leave.
pub(super) fn has_stopped_socket<D>(parts: &Parts<D>) -> bool {
    let mut sockets = parts.conns.quic.open.iter();
    sockets.any(|key| socket_service(parts, *key) != SocketService::Accepting)
}

/// Refuses new clients on all sockets.
pub(super) fn drain<D: Driver>(parts: &mut Parts<D>) {
    for key in parts.conns.quic.open.clone() {
        stop_socket(parts, key);
    }
}

/// Whether clients are in the middle of a handshake, or admitted and waiting for one.
pub(super) fn has_handshakes<D: Driver>(parts: &mut Parts<D>) -> bool {
    let quic = &mut parts.conns.quic;
    quic.open.iter().any(|key| {
        quic.sockets
            .at_mut(*key)
            .is_some_and(|socket| match socket.service {
                SocketService::Closing => false,
                SocketService::Finishing(1..) => true,
                _ => socket.endpoint.run(|endpoint| endpoint.unfinished() > 0) == Some(true),
            })
    })
}

/// Does what is due once a second.
pub(super) fn clean_up<D: Driver>(parts: &mut Parts<D>) {
    for key in parts.conns.quic.open.clone() {
        quic_sockets::count_dropped(&mut parts.conns, key);
        // During a drain a socket stays open, so that new clients are refused at once.
        if socket_service(parts, key) == SocketService::Finishing(0)
            && !parts.listeners.is_draining()
            && with_endpoint(&mut parts.conns, key, |endpoint| endpoint.is_empty()) == Some(true)
        {
            close_socket(parts, key);
        }
    }
}

/// Closes all sockets, and notifies their clients.
pub(super) fn close_all<D: Driver>(parts: &mut Parts<D>) {
    for key in parts.conns.quic.open.clone() {
        close_socket(parts, key);
    }
}

fn socket_service<D>(parts: &Parts<D>, key: Key) -> SocketService {
    let socket = parts.conns.quic.sockets.find(key);
    socket.map_or(SocketService::Closing, |socket| socket.service)
}

fn socket_sessions<D>(parts: &Parts<D>, key: Key) -> Vec<Key> {
    let socket = parts.conns.quic.sockets.find(key).into_iter();
    socket
        .flat_map(|socket| socket.carriers.values())
        .copied()
        .collect()
}

fn find_listener<D>(parts: &Parts<D>, key: Key) -> Option<ListenerSlot> {
    parts.conns.quic.sockets.find(key)?.listener
}

/// Lets a socket finish its connections. Clients whose packets have arrived are still served.
fn stop_socket<D: Driver>(parts: &mut Parts<D>, key: Key) {
    if socket_service(parts, key) != SocketService::Accepting {
        return;
    }
    quic_sockets::receive(&mut parts.conns, key, LAST_RECEIVES_MAX);
    if let Some(socket) = parts.conns.quic.sockets.find_mut(key) {
        let waiting = socket.endpoint.run(|endpoint| endpoint.backlog());
        socket.service = SocketService::Finishing(waiting.unwrap_or(0));
    }
}

fn close_socket<D: Driver>(parts: &mut Parts<D>, key: Key) {
    for carrier in socket_sessions(parts, key) {
        parts.close_client(carrier, None);
    }
    while let Some(socket) = parts.conns.quic.sockets.find_mut(key)
        && socket.service != SocketService::Closing
        && socket.has_output()
    {
        quic_sockets::send(&mut parts.conns, key);
    }
    quic_sockets::close(&mut parts.conns, key);
}

/// Handles the events of an endpoint and those of the streams, which cause each other.
fn handle_events<D: Driver>(plane: &mut DataPlane<D>, key: Key) {
    loop {
        while let Some(Some(event)) = with_endpoint(&mut plane.parts.conns, key, |endpoint| {
            endpoint.next_event()
        }) {
            handle_event(&mut plane.parts, key, event);
            memory::check_when_due(plane);
        }
        let parts = &mut plane.parts;
        let socket = parts.conns.quic.sockets.find(key);
        if socket.is_some_and(|socket| socket.endpoint.is_broken()) {
            replace_endpoint(parts, key);
        }
        if !streams::has_work(&parts.conns) {
            return;
        }
        plane.serve_streams();
    }
}

fn handle_event<D: Driver>(parts: &mut Parts<D>, key: Key, event: QuicEvent) -> Option<()> {
    let find_carrier = |parts: &Parts<D>, connection| {
        let socket = parts.conns.quic.sockets.find(key)?;
        socket.carriers.get(&connection).copied()
    };
    let stream_of = |parts: &Parts<D>, connection, number| {
        quic::find_stream(&parts.conns, find_carrier(parts, connection)?, number)
    };
    match event {
        QuicEvent::Connected(connection, client) => connected(parts, key, connection, *client),
        QuicEvent::HandshakeFailed {
            client,
            reason,
            name,
        } => {
            let listener = find_listener(parts, key)?;
            let fault = Fault::TlsFailed;
            let reason = FailureReason::specific(reason, "");
            let refused = &mut parts.listeners.refused;
            let printable = name.escape_default().to_string();
            refused.add_client(listener, fault, reason, Some(client), &printable);
        }
        QuicEvent::Moved(connection, address) => {
            let carrier = find_carrier(parts, connection)?;
            quic::moved(&mut parts.conns, carrier, address);
        }
        QuicEvent::Opened(connection, number) => {
            let carrier = find_carrier(parts, connection)?;
            quic::open_stream(&mut parts.conns, carrier, number);
        }
        QuicEvent::Readable(connection, number) => {
            let stream = stream_of(parts, connection, number)?;
            quic::pull(&mut parts.conns, stream);
        }
        QuicEvent::Writable(connection, number) => {
            let stream = stream_of(parts, connection, number)?;
            quic::push(&mut parts.conns, stream);
        }
        QuicEvent::Cancelled(connection, number) => {
            let stream = stream_of(parts, connection, number)?;
            streams::fail(&mut parts.conns, stream, Errno::CONNRESET);
        }
        QuicEvent::Exceeded(connection) => {
            let carrier = find_carrier(parts, connection)?;
            let listener = quic::carrier(&parts.conns, carrier)?.listener;
            let client = parts.conns.address(carrier);
            let refused = &mut parts.listeners.refused;
            refused.add_client(listener, Fault::ClientBadRequest, EXCEEDED, client, "");
            quic::leave(&mut parts.conns, carrier);
        }
        QuicEvent::WindowExhausted(connection) => {
            let carrier = find_carrier(parts, connection)?;
            quic::leave(&mut parts.conns, carrier);
        }
        QuicEvent::Closed(connection) => parts.close_client(find_carrier(parts, connection)?, None),
    }
    Some(())
}

/// Begins the handshakes of new clients until their time in this iteration is used up. Returns
/// false if none was waiting.
fn admit_clients<D: Driver>(parts: &mut Parts<D>, key: Key) -> bool {
    let Some(socket) = parts.conns.quic.sockets.find_mut(key) else {
        return false;
    };
    if socket.endpoint.run(|endpoint| endpoint.backlog()) == Some(0) {
        return false;
    }
    let listener = socket
        .listener
        .and_then(|slot| parts.listeners.listener(slot));
    let driver = &parts.conns.driver;
    let pressure = &parts.pressure;
    let service = &mut socket.service;
    let began = driver.now();
    socket.endpoint.run(|endpoint| {
        while endpoint.admit_next(|client| {
            let is_overloaded = pressure.admission() != Admission::Admitted;
            if is_overloaded {
                pressure.count_shed(Shed::Reset);
            }
            if is_overloaded || *service == SocketService::Finishing(0) {
                return Err(Fault::Overload);
            }
            // Only a finished handshake counts for the limit that all clients share.
            let (_, of_client) = take_permits(listener.ok_or(Fault::Overload)?, client)?;
            Ok(of_client)
        }) {
            if let SocketService::Finishing(waiting) = service {
                *waiting = waiting.saturating_sub(1);
            }
            let time = if endpoint.is_flooded() {
                FLOOD_TIME
            } else {
                HANDSHAKES_TIME
            };
            if driver.now() - began >= time {
                break;
            }
        }
    });
    true
}

fn take_permits(
    listener: &Listener,
    client: SocketAddr,
) -> Result<(Permit, Option<ClientPermit>), Fault> {
    let permit = listener.take_connection().map_err(|_| Fault::Overload)?;
    Ok((permit, take_permit(listener, client.ip())?))
}

/// Serves a client whose handshake is complete, if the limits of its listener permit that.
fn connected<D: Driver>(parts: &mut Parts<D>, key: Key, connection: Key, client: QuicClient) {
    let listener = find_listener(parts, key).and_then(|slot| parts.listeners.listener(slot));
    let permits = listener.and_then(|listener| take_permits(listener, client.address).ok());
    let conns = &mut parts.conns;
    let (Some(listener), Some((permit, of_client))) = (listener, permits) else {
        conns.stats.http3.handshakes_refused.inc();
        with_endpoint(conns, key, |endpoint| {
            endpoint.close(connection, Http3Code::ExcessiveLoad)
        });
        return;
    };
    conns.stats.http3.handshakes_completed.inc();
    let slot = listener.slot;
    if let Some(carrier) = quic::add_carrier(conns, key, connection, listener, client, of_client) {
        parts.listeners.opened(slot, permit);
        if socket_service(parts, key) != SocketService::Accepting {
            quic::leave(&mut parts.conns, carrier);
        }
    }
}

/// Ends the connections of an endpoint that has panicked, and begins with a new one. It answers
/// their clients with stateless resets.
#[cold]
fn replace_endpoint<D: Driver>(parts: &mut Parts<D>, key: Key) {
    let carriers = socket_sessions(parts, key);
    tracing::error!(
        worker = parts.worker.0,
        "QUIC has panicked, which ends {} HTTP/3 connections; please report this defect",
        carriers.len()
    );
    parts.conns.stats.http3.panics.inc();
    for carrier in carriers {
        parts.close_client(carrier, None);
    }
    let table =
        find_listener(parts, key).and_then(|slot| parts.listeners.table(slot)?.listener(slot));
    let socket = parts.conns.quic.sockets.find(key);
    let endpoint = table.zip(socket).map(|(listener, socket)| {
        quic_sockets::new_endpoint(&parts.conns, listener, socket.assignment.identity)
    });
    match (endpoint, parts.conns.quic.sockets.find_mut(key)) {
        (Some(endpoint), Some(socket)) if socket.service == SocketService::Accepting => {
            socket.endpoint = endpoint;
        }
        _ => quic_sockets::close(&mut parts.conns, key),
    }
}
