//! Access rules and limits of clients. They are checked for each request, and also for each new
//! connection if the listener is a TCP listener or limits connections. Authentication comes after
//! them.

use std::net::IpAddr;

use weir_balance::admission::access::Denial;
use weir_balance::admission::client_limits::ClientPermit;
use weir_balance::backends::limit::LimitReached;
use weir_balance::route::shard::key::RequestView as _;
use weir_balance::table::{Listener, Protocol};
use weir_base::fault::Fault;
use weir_runtime::driver::Driver;

use super::incoming_request::{HeadView, IncomingRequest};
use super::{FoundRoute, MatchedBy, RouteDecision, authentication};
use crate::journal::Journal;
use crate::parts::Parts;
use crate::transport::peer::Arrival;
use crate::worker::proxy_header;

/// Whether a request may pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Passage {
    Passes,
    /// It gets the response for this decision.
    Refused(RouteDecision),
    /// It waits for its authentication.
    Waits,
}

/// Checks whether the client of a request may use its listener and route; returns the route as
/// well. A request that is routed again is not counted for the rate limits a second time.
#[cold]
pub(crate) fn check_request<D: Driver>(
    parts: &mut Parts<D>,
    request: &IncomingRequest<'_, '_, '_>,
    found: &FoundRoute,
) -> (Passage, MatchedBy) {
    let route = match found {
        // The client is checked when it repeats the request over another connection.
        FoundRoute::Decided(RouteDecision::Misdirected, matched) => {
            return (Passage::Passes, *matched);
        }
        // A monitor has no route.
        FoundRoute::Decided(RouteDecision::Local, matched) if matched.route.is_none() => {
            return (Passage::Passes, *matched);
        }
        FoundRoute::Decided(_, matched) => matched.route,
        FoundRoute::NeedsBody(start) => start.route,
    };
    let matched = MatchedBy {
        route,
        ..MatchedBy::default()
    };
    let client = parts.conns.client(request.client);
    let is_counted = client.is_some_and(|client| client.has_routed_request());
    parts.conns.remember_address(request.client);
    let view = HeadView::new(request, &parts.conns);
    let now = parts.conns.clock.now.unix_micros();
    let denial = if is_counted {
        let is_admitted = request.listener.admits_address(view.client(), route);
        (!is_admitted).then_some(Denial::Address)
    } else if let Err(by) = request.listener.check_access(&view, route, now) {
        parts.journal.count_denied(view.client(), by);
        Some(by.denial)
    } else {
        None
    };
    if let Some(denial) = denial {
        return (Passage::Refused(RouteDecision::Denied(denial)), matched);
    }
    // Browsers send no credentials with a preflight.
    if route.is_some_and(|at| request.listener.route(at).answers_preflight(&view)) {
        return (Passage::Refused(RouteDecision::Local), matched);
    }
    (authentication::check(parts, request, route), matched)
}

/// Checks whether a client may connect. If not, its connection is reset.
#[cold]
pub(crate) fn check<D: Driver>(
    parts: &mut Parts<D>,
    listener: &Listener,
    arrival: Arrival,
) -> Option<Arrival> {
    let now = parts.conns.clock.now.unix_micros();
    // A connection that has already ended has no address.
    let address = arrival.address(&parts.conns).ok_or(Fault::ClientAborted);
    let checked = address.and_then(|address| {
        let permit = checked_permit(&mut parts.journal, listener, address.ip(), now)?;
        Ok((address, permit))
    });
    match (checked, arrival) {
        (Ok((_, None)), arrival) => Some(arrival),
        (Ok((address, Some(permit))), arrival) => {
            Some(arrival.hold(&mut parts.conns, address, permit))
        }
        (Err(fault), Arrival::Accepted(socket, _)) => {
            parts.conns.reject(socket);
            let driver = &mut parts.conns.driver;
            parts.listeners.closed(listener.slot, Some(fault), driver);
            None
        }
        (Err(fault), Arrival::Named(key)) => {
            parts.conns.reset_on_close(key);
            proxy_header::close(parts, key, Some(fault));
            None
        }
    }
}

/// Applies the access rules of a tcp listener, and returns the permit that a connection needs.
fn checked_permit(
    journal: &mut Journal,
    listener: &Listener,
    client: IpAddr,
    now_micros: u64,
) -> Result<Option<ClientPermit>, Fault> {
    if listener.config.protocol == Protocol::Tcp {
        let mut rules = listener.access_rules(None);
        let checked = rules.try_for_each(|rules| rules.check_connection(client, now_micros));
        if let Err(by) = checked {
            journal.count_denied(Some(client), by);
            return Err(by.denial.fault());
        }
    }
    permit_of(listener, client)
}

/// Returns the permit that the connection of a client needs, if any.
pub(crate) fn permit_of(
    listener: &Listener,
    client: IpAddr,
) -> Result<Option<ClientPermit>, Fault> {
    // The limit does not apply to trusted proxies, which connect for many clients.
    let limit = listener
        .client_connections
        .as_ref()
        .filter(|_| !listener.trusted_proxies.contains(client));
    let permit = limit.map(|limit| limit.take(client)).transpose();
    permit.map_err(|LimitReached| Fault::RateLimited)
}
