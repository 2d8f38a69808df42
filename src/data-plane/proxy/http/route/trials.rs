//! Routes the requests of clients on trial by the changed site. Nothing here runs on a listener
//! without a site on trial.

use weir_runtime::driver::Driver;

use super::incoming_request::{HeadView, IncomingRequest};
use super::{FoundRoute, follow_route};
use crate::parts::Parts;

/// Returns the route that a request has instead of the one that was `found`, if its client is on
/// trial.
#[cold]
pub(super) fn route_on_trial<D: Driver>(
    parts: &mut Parts<D>,
    request: &IncomingRequest<'_, '_, '_>,
    found: &FoundRoute,
) -> Option<FoundRoute> {
    let listener = request.listener;
    let trial = listener.trial.as_ref()?;
    let present = match found {
        FoundRoute::Decided(_, matched) => matched.route,
        FoundRoute::NeedsBody(start) => start.route,
    };
    let present = present.filter(|at| trial.positions.contains_key(&at.site))?;
    // The address is needed again when the request is counted.
    let peer = parts.conns.remember_address(request.client);
    let site = trial.site_for(present.site, request.source.client.or(peer)?.ip())?;
    if !trial.live.is_open() {
        return None;
    }
    parts
        .journal
        .trial_requests
        .remember(request.client, request.head);
    let view = HeadView::new(request, &parts.conns);
    let now = parts.conns.clock.now;
    let route = listener.choose_in(site, &view);
    Some(follow_route(request.table, listener, route, &view, now))
}
