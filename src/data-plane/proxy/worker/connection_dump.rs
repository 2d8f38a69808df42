//! The connections of a worker as `weir ctl` lists them.

use weir_base::limits::DUMP_ROWS_MAX;
use weir_base::slab::Key;
use weir_link::connection_dump::{ConnectionDump, ConnectionInfo};
use weir_runtime::driver::Driver;

use crate::http::client::ClientState;
use crate::http::dispatch::mirror::NO_LISTENER;
use crate::tcp::Relays;
use crate::transport::quic::QuicRole;
use crate::transport::{Connections, Role};

/// Lists the connections, as many as fit in a dump.
pub(super) fn list_connections<D: Driver>(
    conns: &Connections<D>,
    relays: &Relays,
) -> ConnectionDump {
    let rows = conns.keys_from(0).take(DUMP_ROWS_MAX);
    ConnectionDump {
        total: conns.entry_count(),
        rows: rows
            .filter_map(|key| describe(conns, relays, key))
            .collect(),
    }
}

fn describe<D: Driver>(
    conns: &Connections<D>,
    relays: &Relays,
    key: Key,
) -> Option<ConnectionInfo> {
    let mut info = ConnectionInfo {
        role: "client",
        state: "closing",
        listener: None,
        backend: None,
        address: conns.address(key),
        requests: None,
        queued_bytes: conns.queued_bytes(key),
    };
    let state = match conns.role(key)? {
        // A copy for a mirror shows as the connection to its backend.
        Role::Client(client) if client.listener == NO_LISTENER => return None,
        Role::Client(client) => {
            info.listener = Some(client.listener);
            info.requests = Some(client.requests);
            match client.state() {
                ClientState::Exchange => "exchange",
                ClientState::Head => "head",
                ClientState::Idle => "idle",
                ClientState::Lingering => "lingering",
            }
        }
        Role::Http2(session) => {
            info.listener = session.listener();
            if let Some(backend) = session.backend() {
                info.role = "upstream";
                info.backend = Some(backend.slot);
            }
            session_state(session.stream_count())
        }
        Role::Cancel(_) | Role::Udp | Role::Quic(QuicRole::Socket(_)) => return None,
        Role::Quic(QuicRole::Session(session)) => {
            info.listener = Some(session.listener());
            session_state(session.stream_count())
        }
        Role::ProxyHeader(awaited) => {
            info.listener = Some(awaited.listener);
            "proxy_header"
        }
        Role::Relay(side) => {
            let relay = relays.find(side.relay);
            let backend = relay.and_then(|relay| relay.placement.backend());
            info.backend = backend.map(|backend| backend.slot);
            if side.is_client {
                info.role = "relay_client";
                info.listener = relay.map(|relay| relay.listener);
            } else {
                info.role = "relay_upstream"
            }
            "relay"
        }
        Role::Upstream(upstream) => {
            info.role = "upstream";
            info.backend = Some(upstream.slot);
            match upstream.exchange {
                None => "idle",
                Some(_) if conns.is_established(key) => "exchange",
                Some(_) => "connecting",
            }
        }
    };
    if conns.find_role(key).is_some() && !conns.has_failed(key) {
        info.state = state;
    }
    Some(info)
}

fn session_state(streams: usize) -> &'static str {
    if streams == 0 { "idle" } else { "streams" }
}
