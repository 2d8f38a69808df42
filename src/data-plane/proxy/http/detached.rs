//! Lets exchanges go on without a client, within the limits of `exchange/detached.rs`.

use std::net::{IpAddr, SocketAddr};

use weir_base::fault::Fault;
use weir_runtime::driver::Driver;

use super::Http;
use super::dispatch::events::on_event;
use crate::exchange::detached::{DetachedKind, outlives_client};
use crate::exchange::{Event, Exchange};
use crate::parts::Parts;
use crate::transport::ExchangeId;

/// Gives an exchange the permit to go on without a client, and aborts the one that it displaces.
pub(crate) fn detach<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    id: ExchangeId,
    kind: DetachedKind,
    client: Option<IpAddr>,
) {
    let Some(exchange) = http.exchanges.at(id) else {
        return;
    };
    let (detached, displaced) = http.detached.take(kind, client, id);
    exchange.detach(detached);
    if let Some(displaced) = displaced.filter(|id| http.exchanges.peek(*id).is_some()) {
        on_event(http, parts, displaced, Event::ClientFailed);
    }
}

/// Returns the address of the client that has sent a request.
pub(crate) fn client_address<D: Driver>(
    parts: &mut Parts<D>,
    exchange: &Exchange,
) -> Option<SocketAddr> {
    exchange
        .info()
        .named_client
        .or_else(|| parts.conns.remember_address(exchange.client()))
}

/// Lets an exchange go on although the connection of its client has failed. Returns false if it
/// must end instead.
#[cold]
pub(crate) fn abandon<D: Driver>(http: &mut Http, parts: &mut Parts<D>, id: ExchangeId) -> bool {
    let Some(exchange) = http.exchanges.at(id) else {
        return false;
    };
    if !exchange.is_detached() && exchange.is_awaiting() && outlives_client(exchange) {
        let client = client_address(parts, exchange).map(|address| address.ip());
        if http.detached.admits(DetachedKind::Abandoned, client) {
            detach(http, parts, id, DetachedKind::Abandoned, client);
        }
    }
    let exchange = http.exchanges.at(id);
    let Some(exchange) = exchange.filter(|exchange| exchange.is_detached()) else {
        return false;
    };
    exchange.set_fault(Fault::ClientAborted);
    exchange.end_keep_alive();
    let unsent = parts.conns.stop_sending(exchange.client());
    parts.conns.give_back_all(unsent);
    true
}
