//! Makes requests wait for the part of their body that decides: shard keys choose the group, and
//! the key or the text that its policy needs chooses the backend. While the body arrives, the
//! site's `timeouts.body` applies, and a client that waits for 100 (Continue) gets it from weir.
//!
//! If the body finds no space, a shard rule rejects the request, because no other group may get it.
//! A policy decides based on the bytes received so far, because any of its backends may handle the
//! request.

use std::sync::Arc;

use weir_balance::backends::availability::ClientMark;
use weir_balance::backends::prefix::text::MarkedText;
use weir_balance::route::decision::{MatchedBy, follow_rules};
use weir_balance::route::shard::key::{Extracted, KeyRoom};
use weir_balance::route::site::RoutePosition;
use weir_balance::table::Group;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::id::ShardIndex;
use weir_base::slab::Key;
use weir_http::Framing;
use weir_http::grpc::is_grpc;
use weir_runtime::driver::Driver;

use super::incoming_request::{HeadView, IncomingRequest};
use super::{RouteDecision, RouteRejection, Routed};
use crate::context::WorkerContext;
use crate::exchange::Exchange;
use crate::exchange::body_key::{ArrivedBody, BodyKeyScan, CONTINUE};
use crate::transport::Roles;

/// Routes a request by shard keys in its body; `received` is the request as far as it has arrived.
/// Returns `None` if more of the body is needed. The state of the search stays with the client.
#[cold]
pub(super) fn route_by_body<D: Driver>(
    cx: &mut WorkerContext<D>,
    request: &IncomingRequest<'_, '_, '_>,
    route: Option<RoutePosition>,
    first: ShardIndex,
    received: &[u8],
) -> Option<Routed> {
    let is_new = cx.conns.client(request.client)?.exchange.is_none();
    let mut scan = take_scan(cx, request, route)?;
    let view = HeadView::new(request, &cx.conns).with_body(ArrivedBody {
        scan: &scan,
        request: received,
        is_final: false,
        chooses_group: true,
    });
    let now = cx.conns.clock.now.unix_time();
    if let Ok(routed) = follow_rules(request.table, route, first, &view, now) {
        return keep_scan(cx, request, scan, Some(routed));
    }
    let rejection = match scan.rejection() {
        Some(cause) => Some(RouteRejection::Broken(cause)),
        None if is_new && lacks_space(cx, &mut scan, received) => {
            Some(RouteRejection::Unread(Fault::Overload))
        }
        None => None,
    };
    let routed = rejection.map(|rejection| Routed {
        decision: RouteDecision::Rejected(rejection),
        matched: MatchedBy {
            route,
            shard: Some(first),
            previous: None,
        },
    });
    keep_scan(cx, request, scan, routed)
}

/// Searches the body of a routed request for what the policies of its groups need. Returns `None`
/// if more of the body is needed; never for a request that is routed again, because the rest of its
/// body is no longer collected.
#[cold]
pub(super) fn search_for_policy<D: Driver>(
    cx: &mut WorkerContext<D>,
    request: &IncomingRequest<'_, '_, '_>,
    routed: Routed,
    received: &[u8],
) -> Option<Routed> {
    let head = request.head;
    // These may wait for the response before they send their body.
    let is_duplex = head.upgrade().is_some() || head.field("content-type").is_some_and(is_grpc);
    let RouteDecision::Group(group) = routed.decision else {
        return Some(routed);
    };
    let previous = routed.matched.previous.map(|previous| previous.group);
    let mut groups = std::iter::once(group)
        .chain(previous)
        .map(|index| request.table.group(index));
    if is_duplex
        || head.framing() == Framing::Empty
        || !groups.clone().any(|group| group.placement().reads_body())
    {
        return Some(routed);
    }
    let is_new = cx.conns.client(request.client)?.exchange.is_none();
    let mut scan = take_scan(cx, request, routed.matched.route)?;
    let is_final = !is_new || lacks_space(cx, &mut scan, received);
    let body = ArrivedBody {
        scan: &scan,
        request: received,
        is_final,
        chooses_group: false,
    };
    let view = HeadView::new(request, &cx.conns).with_body(body);
    let needs_more = groups.any(|group| {
        let mut room = KeyRoom::default();
        let key = group
            .placement()
            .hash_on
            .as_ref()
            .map(|key| key.extract(&view, usize::MAX, &mut room));
        let prefixes = group.placement().prefixes.as_ref();
        key == Some(Extracted::Unread)
            || prefixes.is_some_and(|prefixes| body.lacks_text(prefixes.source()))
    });
    let routed = if needs_more {
        scan.rejection().map(|rejection| Routed {
            decision: RouteDecision::Rejected(RouteRejection::Broken(rejection)),
            ..routed
        })
    } else {
        Some(routed)
    };
    keep_scan(cx, request, scan, routed)
}

/// Continues the search in the body of a client's request. Returns whether the request waits on, so
/// that it need not be routed again.
#[cold]
pub(crate) fn keeps_searching<D: Driver>(
    cx: &mut WorkerContext<D>,
    key: Key,
    received: &[u8],
) -> bool {
    let Some(mut scan) = cx.conns.client(key).and_then(|client| client.scan.take()) else {
        return false;
    };
    let waits = scan.advance(received) && scan.may_grow(received, &cx.conns.store);
    if let Some(client) = cx.conns.client(key) {
        client.scan = Some(scan);
    }
    waits
}

/// Returns the results of the searches in the body of a request that was routed.
pub(super) fn searched_body(exchange: &Exchange) -> Option<ArrivedBody<'_>> {
    Some(ArrivedBody {
        scan: exchange.info().original.scan.as_deref()?,
        request: &[],
        is_final: true,
        chooses_group: false,
    })
}

/// Returns the text of a routed request for a group with the policy `prefix`.
#[inline(always)]
pub(super) fn text_for(exchange: &Exchange, group: &Group) -> Option<Arc<MarkedText>> {
    let source = unlikely(group.placement().prefixes.as_ref())?.source();
    searched_body(exchange)?.text(source).map(Arc::new)
}

/// Reports whether no more of a body may be collected, and counts that.
fn lacks_space<D: Driver>(
    cx: &mut WorkerContext<D>,
    scan: &mut BodyKeyScan,
    received: &[u8],
) -> bool {
    let lacks_space = !scan.may_grow(received, &cx.conns.store);
    if lacks_space {
        cx.conns.store.count_full();
    }
    lacks_space
}

fn take_scan<D: Driver>(
    cx: &mut WorkerContext<D>,
    request: &IncomingRequest<'_, '_, '_>,
    route: Option<RoutePosition>,
) -> Option<Box<BodyKeyScan>> {
    let begun = cx.conns.client(request.client)?.scan.take();
    Some(begun.unwrap_or_else(|| {
        let named = request.source.client;
        let client = named.or_else(|| cx.conns.remember_address(request.client));
        Box::new(BodyKeyScan::new(
            request.head,
            request.listener,
            route,
            request.routed_micros,
            cx.conns.store.lease_for_search(ClientMark::from(client)),
        ))
    }))
}

/// Gives the state of the search back to the client, and returns `routed`. Without that, the
/// request waits for more of its body.
fn keep_scan<D: Driver>(
    cx: &mut WorkerContext<D>,
    request: &IncomingRequest<'_, '_, '_>,
    mut scan: Box<BodyKeyScan>,
    routed: Option<Routed>,
) -> Option<Routed> {
    if routed.is_none() && request.head.expects_continue() && !scan.continued {
        scan.continued = true;
        cx.conns.send_bytes(request.client, CONTINUE);
    }
    cx.conns.client(request.client)?.scan = Some(scan);
    routed
}
