//! Routes requests by shard keys in their body. While the body arrives, the site's `timeouts.body`
//! applies, and a client that waits for 100 (Continue) gets it from weir.

use weir_runtime::driver::Driver;

use super::incoming_request::{HeadView, IncomingRequest};
use super::{FoundRoute, MatchedBy, RouteDecision, Routed, ShardedRoute, follow_rules};
use crate::exchange::body_key::{BodyKeyScan, CONTINUE};
use crate::parts::Parts;
use crate::transport::Roles;

/// Routes a request by shard keys in its body; `received` is the request as far as it has arrived.
/// Returns `None` if more of the body is needed. The state of the search stays with the client.
#[cold]
pub(super) fn route_by_body<D: Driver>(
    parts: &mut Parts<D>,
    request: &IncomingRequest<'_, '_, '_>,
    start: ShardedRoute,
    received: &[u8],
) -> Option<Routed> {
    let begun = parts.conns.client(request.client)?.scan.take();
    let mut scan = begun.unwrap_or_else(|| {
        Box::new(BodyKeyScan::new(
            request.head,
            request.listener,
            start.route,
            request.routed_micros,
        ))
    });
    let view = HeadView::new(request, &parts.conns).with_body(&scan, received);
    let found = follow_rules(request.table, start, &view, parts.conns.clock.now);
    let routed = match (found, scan.refusal()) {
        (FoundRoute::Decided(decision, matched), _) => Some(Routed { decision, matched }),
        (FoundRoute::NeedsBody(_), Some(refusal)) => Some(Routed {
            decision: RouteDecision::Broken(refusal),
            matched: MatchedBy {
                route: start.route,
                shard: Some(start.rule),
                former: None,
            },
        }),
        (FoundRoute::NeedsBody(_), None) => None,
    };
    if routed.is_none() && request.head.expects_continue() && !scan.continued {
        scan.continued = true;
        parts.conns.send_bytes(request.client, CONTINUE);
    }
    parts.conns.client(request.client)?.scan = Some(scan);
    routed
}
