//! The relay that follows an upgraded request.

use weir_http::{FieldStorage, parse_request};
use weir_runtime::driver::Driver;

use super::clean_end::WebSocket;
use super::{Origin, Relay, RelayId, RelaySide, Relays};
use crate::context::WorkerContext;
use crate::exchange::{Exchange, Switched, head_limits};
use crate::transport::{Role, Roles};
use crate::upstreams::private;

/// The request that has opened a tunnel.
pub(crate) struct UpgradedRequest {
    pub(crate) exchange: Exchange,
    /// Its host, which chooses the TLS settings that must go on accepting the client.
    pub(super) host: Box<str>,
    /// Whether it had a client certificate, on which its route may have depended.
    pub(super) had_certificate: bool,
    /// `None` if the tunnel carries another protocol.
    pub(super) websocket: Option<WebSocket>,
}

impl UpgradedRequest {
    /// Keeps only the host of the head, because a tunnel may last for days.
    fn new(mut exchange: Exchange) -> UpgradedRequest {
        let original = std::mem::take(exchange.original_mut());
        let mut storage = FieldStorage::new();
        let head = exchange.listener().and_then(|listener| {
            parse_request(
                original.head(),
                &head_limits(&listener.config.limits),
                &mut storage,
            )
            .ok()
        });
        let host = head.as_ref().map_or(&[][..], |head| head.host());
        let host = String::from_utf8_lossy(host).into();
        let websocket = exchange.info().is_websocket.then(WebSocket::new);
        UpgradedRequest {
            had_certificate: exchange.info().certificate.is_some(),
            exchange,
            host,
            websocket,
        }
    }
}

/// Makes both connections the sides of a relay.
#[cold]
pub(crate) fn open_tunnel<D: Driver>(
    relays: &mut Relays,
    cx: &mut WorkerContext<D>,
    switched: Switched,
) {
    let Switched {
        client,
        upstream,
        mut exchange,
        ahead,
        early,
    } = switched;
    private::leave(&mut cx.upstreams, &mut cx.conns, client);
    let listener = exchange.info().listener;
    let accepted_by = cx
        .conns
        .client(client)
        .map_or(listener, |client| client.listener);
    let placement = exchange.take_placement();
    let timeout = placement.tunnel_timeout();
    let id = RelayId(relays.0.insert_with(|_| Relay {
        client,
        accepted_by,
        listener,
        placement,
        started: exchange.summary().times.started.into(),
        idle: timeout.map_or(0, |timeout| timeout.few_ticks()),
        lost: None,
        end: None,
        dialect: None,
        origin: Origin::Tunnel(Box::new(UpgradedRequest::new(*exchange))),
    }));
    if let Some(role) = cx.conns.role_mut(client) {
        *role = Role::Relay(RelaySide::client(id));
    }
    if let Some(role) = cx.conns.role_mut(upstream) {
        let permits = match role {
            Role::Upstream(upstream) => std::mem::take(&mut upstream.permits),
            Role::Http2(_)
            | Role::Client(_)
            | Role::Cancel(_)
            | Role::Udp
            | Role::Relay(_)
            | Role::ProxyHeader(_)
            | Role::Quic(_) => None,
        };
        *role = Role::Relay(RelaySide::upstream(id, permits));
    }
    cx.conns.clear_deadline(upstream);
    // The TLS settings may have changed since the request was sent.
    if !relays.verify(cx, id) {
        return;
    }
    if let Some(relay) = relays.at_mut(id) {
        for (from_client, bytes) in [(false, early.bytes()), (true, ahead.bytes())] {
            relay.moved(cx, from_client, bytes.len() as u64);
            if let Some(frames) = relay.frames(from_client) {
                frames.pass(bytes);
            }
        }
    }
    cx.conns.send_bytes(client, early.bytes());
    cx.conns.send_bytes(upstream, ahead.bytes());
    for key in [client, upstream] {
        cx.conns.resume_reading(key);
        if cx.conns.has_ended(key) {
            relays.ended(cx, key);
        }
    }
}
