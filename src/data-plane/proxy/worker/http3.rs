//! HTTP/3 in a worker: which sockets it reads, which clients it admits, and where the events of
//! their connections go.
//!
//! A worker without a UDP socket comes here only when its table changes.

use std::net::SocketAddr;
use std::time::Duration;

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
use crate::context::WorkerContext;
use crate::transport::quic_sockets::{QuicSocket, RECEIVES_MAX, SocketService};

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
    while let Some(&key) = plane.cx.conns.quic.keys().get(at) {
        at += 1;
        let cx = &mut plane.cx;
        if socket_service(cx, key) == SocketService::Closing {
            continue;
        }
        if cx.listeners.is_draining() && cx.conns.is_quic_socket_taken(key) {
            tracing::warn!("a newer process needs the UDP socket: its HTTP/3 connections end");
            close_socket(cx, key);
            plane.serve_streams();
            continue;
        }
        cx.conns.receive_datagrams(key, RECEIVES_MAX);
        handle_events(plane, key);
        plane.cx.conns.send_datagrams(key);
        if admit_clients(&mut plane.cx, key) {
            handle_events(plane, key);
            plane.cx.conns.send_datagrams(key);
        }
    }
}

/// Serves the UDP sockets that are new in this table, and gives the others its settings.
pub(super) fn apply_table<D: Driver>(
    cx: &mut WorkerContext<D>,
    table: &Table,
    new: Vec<ListenSocket>,
) {
    for ListenSocket {
        listener, fd, quic, ..
    } in new
    {
        let (Some(assignment), Some(listener)) = (quic, table.listener(listener)) else {
            continue;
        };
        if !cx.conns.quic.reuse(&fd, listener.slot)
            && let Err(error) = cx.conns.open_quic_socket(listener, fd, assignment)
        {
            tracing::error!(%error, listener = %listener.config.name, "cannot serve HTTP/3");
        }
    }
    for key in cx.conns.quic.keys().to_vec() {
        if let Some(socket) = cx.conns.quic.find_mut(key)
            && !socket.configure(table)
        {
            stop_socket(cx, key);
        }
    }
}

/// Whether a socket accepts no more clients, so that the current ones must be asked to leave.
pub(super) fn has_stopped_socket<D>(cx: &WorkerContext<D>) -> bool {
    let mut sockets = cx.conns.quic.keys().iter();
    sockets.any(|key| socket_service(cx, *key) != SocketService::Accepting)
}

/// Refuses new clients on all sockets.
pub(super) fn drain<D: Driver>(cx: &mut WorkerContext<D>) {
    for key in cx.conns.quic.keys().to_vec() {
        stop_socket(cx, key);
    }
}

/// Does what is due once a second.
pub(super) fn clean_up<D: Driver>(cx: &mut WorkerContext<D>) {
    for key in cx.conns.quic.keys().to_vec() {
        cx.conns.count_dropped_datagrams(key);
        // During a drain a socket stays open, so that new clients are refused at once.
        if socket_service(cx, key) == SocketService::Finishing(0)
            && !cx.listeners.is_draining()
            && cx
                .conns
                .quic
                .with_endpoint(key, |endpoint| endpoint.is_empty())
                == Some(true)
        {
            close_socket(cx, key);
        }
    }
}

/// Closes all sockets, and notifies their clients.
pub(super) fn close_all<D: Driver>(cx: &mut WorkerContext<D>) {
    for key in cx.conns.quic.keys().to_vec() {
        close_socket(cx, key);
    }
}

fn socket_service<D>(cx: &WorkerContext<D>, key: Key) -> SocketService {
    let socket = cx.conns.quic.find(key);
    socket.map_or(SocketService::Closing, QuicSocket::service)
}

fn socket_sessions<D>(cx: &WorkerContext<D>, key: Key) -> Vec<Key> {
    cx.conns
        .quic
        .find(key)
        .map_or_else(Vec::new, QuicSocket::sessions)
}

fn find_listener<D>(cx: &WorkerContext<D>, key: Key) -> Option<ListenerSlot> {
    cx.conns.quic.find(key)?.listener()
}

/// Lets a socket finish its connections. Clients whose packets have arrived are still served.
fn stop_socket<D: Driver>(cx: &mut WorkerContext<D>, key: Key) {
    if socket_service(cx, key) != SocketService::Accepting {
        return;
    }
    cx.conns.receive_datagrams(key, LAST_RECEIVES_MAX);
    if let Some(socket) = cx.conns.quic.find_mut(key) {
        socket.stop_accepting();
    }
}

fn close_socket<D: Driver>(cx: &mut WorkerContext<D>, key: Key) {
    for session in socket_sessions(cx, key) {
        cx.close_client(session, None);
    }
    while let Some(socket) = cx.conns.quic.find_mut(key)
        && socket.service() != SocketService::Closing
        && socket.has_output()
    {
        cx.conns.send_datagrams(key);
    }
    cx.conns.close_quic_socket(key);
}

/// Handles the events of an endpoint and those of the streams, which cause each other.
fn handle_events<D: Driver>(plane: &mut DataPlane<D>, key: Key) {
    loop {
        while let Some(Some(event)) = plane
            .cx
            .conns
            .quic
            .with_endpoint(key, |endpoint| endpoint.next_event())
        {
            handle_event(&mut plane.cx, key, event);
            memory::check_when_due(plane);
        }
        let cx = &mut plane.cx;
        let socket = cx.conns.quic.find(key);
        if socket.is_some_and(QuicSocket::is_broken) {
            replace_endpoint(cx, key);
        }
        if !cx.conns.has_stream_work() {
            return;
        }
        plane.serve_streams();
    }
}

fn handle_event<D: Driver>(cx: &mut WorkerContext<D>, key: Key, event: QuicEvent) -> Option<()> {
    let find_session =
        |cx: &WorkerContext<D>, connection| cx.conns.quic.find(key)?.session(connection);
    let find_stream = |cx: &WorkerContext<D>, connection, number| {
        cx.conns
            .quic_session(find_session(cx, connection)?)?
            .find_stream(number)
    };
    match event {
        QuicEvent::Connected(connection, client) => connected(cx, key, connection, *client),
        QuicEvent::HandshakeFailed {
            client,
            reason,
            name,
        } => {
            let listener = find_listener(cx, key)?;
            let fault = Fault::TlsFailed;
            let reason = FailureReason::specific(reason, "");
            let rejected = &mut cx.listeners.rejected;
            let printable = name.escape_default().to_string();
            rejected.add_client(listener, fault, reason, Some(client), &printable);
        }
        QuicEvent::Moved(connection, address) => {
            let session = find_session(cx, connection)?;
            cx.conns.set_address(session, address);
        }
        QuicEvent::Opened(connection, number) => {
            let session = find_session(cx, connection)?;
            let stream = cx.conns.accept_quic_stream(session, number)?;
            cx.conns.read_quic_stream(stream);
        }
        QuicEvent::Readable(connection, number) => {
            let stream = find_stream(cx, connection, number)?;
            cx.conns.read_quic_stream(stream);
        }
        QuicEvent::Writable(connection, number) => {
            let stream = find_stream(cx, connection, number)?;
            cx.conns.write_quic_stream(stream);
        }
        QuicEvent::Cancelled(connection, number) => {
            let stream = find_stream(cx, connection, number)?;
            cx.conns.quic_stream_failed(stream);
        }
        QuicEvent::Exceeded(connection) => {
            let session = find_session(cx, connection)?;
            let listener = cx.conns.quic_session(session)?.listener();
            let client = cx.conns.address(session);
            let rejected = &mut cx.listeners.rejected;
            rejected.add_client(listener, Fault::ClientBadRequest, EXCEEDED, client, "");
            cx.conns.go_away(session);
        }
        QuicEvent::WindowExhausted(connection) => {
            let session = find_session(cx, connection)?;
            cx.conns.go_away(session);
        }
        QuicEvent::Closed(connection) => cx.close_client(find_session(cx, connection)?, None),
    }
    Some(())
}

/// Begins the handshakes of new clients until their time in this iteration is used up. Returns
/// false if none was waiting.
fn admit_clients<D: Driver>(cx: &mut WorkerContext<D>, key: Key) -> bool {
    let Some(socket) = cx.conns.quic.find_mut(key) else {
        return false;
    };
    if socket.with_endpoint(|endpoint| endpoint.backlog()) == Some(0) {
        return false;
    }
    let listener = socket
        .listener()
        .and_then(|slot| cx.listeners.listener(slot));
    let driver = &cx.conns.driver;
    let pressure = &cx.pressure;
    let began = driver.now();
    loop {
        let has_stopped = socket.service() == SocketService::Finishing(0);
        let was_waiting = socket.admit_next(|client| {
            let is_overloaded = pressure.admission() != Admission::Admitted;
            if is_overloaded {
                pressure.count_shed(Shed::Reset);
            }
            if is_overloaded || has_stopped {
                return Err(Fault::Overload);
            }
            // Only a finished handshake counts for the limit that all clients share.
            let (_, client_permit) = take_permits(listener.ok_or(Fault::Overload)?, client)?;
            Ok(client_permit)
        });
        if !was_waiting {
            return true;
        }
        let is_flooded = socket.with_endpoint(|endpoint| endpoint.is_flooded()) == Some(true);
        let time = if is_flooded {
            FLOOD_TIME
        } else {
            HANDSHAKES_TIME
        };
        if driver.now() - began >= time {
            return true;
        }
    }
}

fn take_permits(
    listener: &Listener,
    client: SocketAddr,
) -> Result<(Permit, Option<ClientPermit>), Fault> {
    let permit = listener.take_connection().map_err(|_| Fault::Overload)?;
    Ok((permit, take_permit(listener, client.ip())?))
}

/// Serves a client whose handshake is complete, if the limits of its listener permit that.
fn connected<D: Driver>(cx: &mut WorkerContext<D>, key: Key, connection: Key, client: QuicClient) {
    let listener = find_listener(cx, key).and_then(|slot| cx.listeners.listener(slot));
    let permits = listener.and_then(|listener| take_permits(listener, client.address).ok());
    let conns = &mut cx.conns;
    let (Some(listener), Some((permit, client_permit))) = (listener, permits) else {
        conns.stats.http3.handshakes_refused.inc();
        conns.quic.with_endpoint(key, |endpoint| {
            endpoint.close(connection, Http3Code::ExcessiveLoad)
        });
        return;
    };
    conns.stats.http3.handshakes_completed.inc();
    let slot = listener.slot;
    if let Some(session) = conns.add_quic_session(key, connection, listener, client, client_permit)
    {
        cx.listeners.opened(slot, permit);
        if socket_service(cx, key) != SocketService::Accepting {
            cx.conns.go_away(session);
        }
    }
}

/// Ends the connections of an endpoint that has panicked, and begins with a new one. It sends their
/// clients stateless resets.
#[cold]
fn replace_endpoint<D: Driver>(cx: &mut WorkerContext<D>, key: Key) {
    let sessions = socket_sessions(cx, key);
    tracing::error!(
        worker = cx.worker.0,
        "QUIC has panicked, which ends {} HTTP/3 connections; please report this defect",
        sessions.len()
    );
    cx.conns.stats.http3.panics.inc();
    for session in sessions {
        cx.close_client(session, None);
    }
    match find_listener(cx, key).and_then(|slot| cx.listeners.table(slot)?.listener(slot)) {
        Some(listener) => cx.conns.restart_quic_socket(key, listener),
        None => cx.conns.close_quic_socket(key),
    }
}
