//! Routes the requests of clients on trial by the changed site. Nothing here runs on a listener
//! without a site on trial.

use weir_runtime::driver::Driver;

use super::incoming_request::IncomingRequest;
use crate::parts::Parts;

/// Returns the site that a request gets instead of the `current` one, if its client is on trial.
#[cold]
pub(super) fn site_on_trial<D: Driver>(
    parts: &mut Parts<D>,
    request: &IncomingRequest<'_, '_, '_>,
    current: u32,
) -> Option<u32> {
    let trial = request.listener.trial.as_ref()?;
    if !trial.positions.contains_key(&current) {
        return None;
    }
    // The address is needed again when the request is counted.
    let peer = parts.conns.remember_address(request.client);
    let site = trial.site_for(current, request.source.client.or(peer)?.ip())?;
    if !trial.live.is_open() {
        return None;
    }
    parts
        .journal
        .trial_requests
        .remember(request.client, request.head);
    Some(site)
}
