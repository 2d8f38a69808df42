//! Access rules and limits of clients, which are checked for each request. Authentication comes
//! after them, except for the rate limits whose key it sets.

use weir_balance::admission::access::ClientRate;
use weir_balance::route::shard::key::RequestView as _;
use weir_balance::route::site::RoutePosition;
use weir_runtime::driver::Driver;

use super::RouteDecision;
use super::authentication::{self, Authentications};
use super::incoming_request::{HeadView, IncomingRequest};
use crate::parts::Parts;
use crate::transport::Roles;

/// Whether a request may pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Passage {
    Passes,
    /// It gets the response for this decision.
    Refused(RouteDecision),
    /// It waits for its authentication.
    Waits,
}

/// Checks whether the client of a request may use its listener and route. A request that is routed
/// again is not counted for the rate limits a second time.
#[cold]
pub(crate) fn check_request<D: Driver>(
    parts: &mut Parts<D>,
    authentications: &mut Authentications,
    request: &IncomingRequest<'_, '_, '_>,
    route: Option<RoutePosition>,
) -> Passage {
    let listener = request.listener;
    let client = parts.conns.client(request.client);
    let is_new = !client.is_some_and(|client| client.has_routed_request());
    parts.conns.remember_address(request.client);
    let passage = check_rules(parts, request, route, |rate| {
        is_new && !rate.follows_login(request.filter())
    });
    if passage != Passage::Passes {
        return passage;
    }
    let view = HeadView::new(request, &parts.conns);
    // With ext_authz, a `..` would lead out of the path of the service.
    if route.is_some_and(|at| listener.site(at).refuses_path(view.path())) {
        return Passage::Refused(RouteDecision::Ambiguous);
    }
    if listener.rejects_spelling(&view, route) {
        return Passage::Refused(RouteDecision::Misspelled);
    }
    // Browsers send no credentials with a preflight.
    if route.is_some_and(|at| listener.route(at).answers_preflight(&view)) {
        return Passage::Refused(RouteDecision::Local);
    }
    let passage = authentication::check(parts, authentications, request, route);
    if passage != Passage::Passes {
        return passage;
    }
    let client = parts.conns.client(request.client);
    let is_due = match client.and_then(|client| client.authentication.as_mut()) {
        Some(login) => login.count_once(),
        None => is_new && route.is_some_and(|at| listener.site(at).identity_removal.is_some()),
    };
    if !is_due {
        return Passage::Passes;
    }
    let grant = authentication::grant(parts, request, route);
    let admitted = request.on_route(route, grant.as_deref());
    check_rules(parts, &admitted, route, |rate| {
        // With ext_authz, the service may have changed a header that is not listed.
        rate.follows_login(request.filter())
            || rate
                .header()
                .is_some_and(|name| !admitted.values(name).eq(request.values(name)))
    })
}

/// Checks the address of a client, and counts its request for the rate limits that are due.
fn check_rules<D: Driver>(
    parts: &mut Parts<D>,
    request: &IncomingRequest<'_, '_, '_>,
    route: Option<RoutePosition>,
    is_due: impl Fn(&ClientRate) -> bool,
) -> Passage {
    let view = HeadView::new(request, &parts.conns);
    let now = parts.conns.clock.now.unix_micros();
    match request.listener.check_access(&view, route, now, is_due) {
        Ok(()) => Passage::Passes,
        Err(by) => {
            parts.journal.count_denied(view.client(), by);
            Passage::Refused(RouteDecision::Denied(by.denial))
        }
    }
}
