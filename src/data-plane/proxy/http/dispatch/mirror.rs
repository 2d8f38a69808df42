//! Copies of requests for a second group.
//!
//! A copy collects the body while the request goes to its own backend, and is sent when it is
//! complete. From then on it is an exchange of its own, without a client (`detached.rs`). So the
//! request never waits for its mirror, and the mirror gets no partial request. A copy that cannot
//! be sent at once is dropped. So is the copy of a request that is routed again, because the new
//! table may refuse that request, or write another head for it.

use std::sync::Arc;

use weir_balance::route::shard::key::chance;
use weir_balance::route::site::{Mirror, RouteLimits, RoutePosition};
use weir_base::cold::unlikely;
use weir_base::id::ListenerSlot;
use weir_http::{Body, BodyFraming, Framing};
use weir_runtime::driver::Driver;

use crate::exchange::detached::DetachedKind;
use crate::exchange::{DispatchReason, Exchange, MirrorCopy, RequestInfo, request_limits};
use crate::http::Http;
use crate::http::client::{Client, request_progress};
use crate::http::detached::{client_address, detach};
use crate::http::request::{with_proxy_header, write_head};
use crate::http::route::incoming_request::IncomingRequest;
use crate::http::route::{assign, reroute};
use crate::http::rules::collect_facts;
use crate::journal::trace::Trace;
use crate::parts::Parts;
use crate::transport::{ExchangeId, Role, Roles, streams};
use crate::upstreams::placement::{PinnedTable, Placement};

/// The listener of all copies. No table has it, so no listener or route counts them.
pub(crate) const NO_LISTENER: ListenerSlot = ListenerSlot(u32::MAX);

/// Offers a request to the mirrors of its route, if that has any. `bytes` is the request as far as
/// it has arrived.
#[inline(always)]
pub(crate) fn offer<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    id: ExchangeId,
    request: &IncomingRequest<'_, '_, '_>,
    route: Option<RoutePosition>,
    trace: Option<Trace>,
    bytes: &[u8],
) {
    let mirrors = route.map_or(&[][..], |at| &request.listener.route(at).mirrors);
    if unlikely(!mirrors.is_empty()) {
        for mirror in mirrors {
            begin(http, parts, id, request, *mirror, trace);
        }
        copy_body(http, parts, id, &bytes[request.head.head_len()..]);
    }
}

/// Begins the copy of a request, if it is among those that the mirror gets.
#[cold]
fn begin<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    id: ExchangeId,
    request: &IncomingRequest<'_, '_, '_>,
    mirror: Mirror,
    trace: Option<Trace>,
) {
    let Some(exchange) = http.exchanges.at(id) else {
        return;
    };
    let config = &request.table.group(mirror.group).config;
    let serving = exchange.placement().group();
    if exchange.info().wants_upgrade
        || serving.is_some_and(|group| Arc::ptr_eq(&group.config, config))
        || !is_chosen(parts, mirror.config.percent)
    {
        return;
    }
    let framing = request.head.framing();
    let output = match framing {
        Framing::Chunked => BodyFraming::Chunked,
        _ => BodyFraming::Raw,
    };
    let mut copied = Body::new(framing, output, request_limits(mirror.config.body_bytes.0));
    copied.drop_trailers();
    if copied.is_oversized() {
        return parts.conns.stats.mirror.too_large.inc();
    }
    if parts.pressure.ends_keep_alive() || parts.listeners.is_draining() {
        return parts.conns.stats.mirror.overload.inc();
    }
    let client = client_address(parts, exchange).map(|address| address.ip());
    let (permit, displaced) = http.detached.incomplete_copies.take(client, id);
    let (placement, bytes) = write_copy(parts, exchange, request, mirror, trace);
    exchange.request_mut().add_copy(Box::new(MirrorCopy {
        placement,
        body: copied,
        bytes,
        _permit: permit,
        next: None,
    }));
    if let Some(displaced) = displaced.and_then(|id| http.exchanges.find(id)) {
        let dropped = displaced.request_mut().take_copies().count();
        parts.conns.stats.mirror.overload.add(dropped as u64);
    }
}

/// Draws whether the present request is among `percent` of all.
fn is_chosen<D: Driver>(parts: &Parts<D>, percent: u8) -> bool {
    // All requests of one iteration have the same time, so their number is hashed as well.
    let number = parts.journal.forwarded.requests as u32;
    chance(parts.conns.clock.now.unix_micros(), !number) % 100 < u64::from(percent)
}

/// Returns the placement of a copy and its head, which is written as if the request were routed to
/// the mirror. So it has nothing that the rules of the serving group add, such as credentials.
fn write_copy<D: Driver>(
    parts: &mut Parts<D>,
    exchange: &mut Exchange,
    request: &IncomingRequest<'_, '_, '_>,
    mirror: Mirror,
    trace: Option<Trace>,
) -> (Placement, Vec<u8>) {
    let head = request.head.without_expectation();
    let request = &IncomingRequest {
        head: &head,
        ..*request
    };
    let mut placement = Placement::new(PinnedTable::clone(request.table));
    placement.limits = Some(Box::new(RouteLimits {
        retries: Some(0),
        ..exchange
            .placement()
            .limits
            .as_deref()
            .copied()
            .unwrap_or_default()
    }));
    let own = std::mem::replace(exchange.placement_mut(), placement);
    assign(parts, exchange, request, mirror.group, None);
    let rules = request.table.group(mirror.group).rules.as_deref();
    let lacks_facts = exchange.facts().is_none() && rules.is_some();
    if lacks_facts {
        *exchange.facts_mut() = Some(collect_facts(parts, request, exchange, None));
    } else if let Some(facts) = exchange.facts_mut()
        && rules.is_some_and(|rules| rules.needs_request)
    {
        facts.keep_head(request.head);
    }
    let written = write_head(request, exchange, trace, || {
        parts.conns.remember_address(request.client)
    });
    let head = with_proxy_header(parts, exchange, written);
    if lacks_facts {
        *exchange.facts_mut() = None;
    }
    (std::mem::replace(exchange.placement_mut(), own), head)
}

/// Adds the next bytes from the client to the copies of its request, and sends them if they are
/// complete.
#[cold]
pub(crate) fn copy_body<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    id: ExchangeId,
    input: &[u8],
) {
    let Some(exchange) = http.exchanges.at(id) else {
        return;
    };
    for mut copy in exchange.request_mut().take_copies() {
        match copy.body.transcode(input, &mut copy.bytes) {
            Ok(_) if copy.body.is_done() => send(http, parts, id, *copy),
            Ok(_) => {
                if let Some(exchange) = http.exchanges.at(id) {
                    exchange.request_mut().add_copy(copy);
                }
            }
            Err(refusal) if refusal.status == 413 => parts.conns.stats.mirror.too_large.inc(),
            // The request itself is refused for the same reason.
            Err(_) => {}
        }
    }
}

/// Starts the exchange of a complete copy of the request `original`.
fn send<D: Driver>(http: &mut Http, parts: &mut Parts<D>, original: ExchangeId, copy: MirrorCopy) {
    let Some(original) = http.exchanges.at(original) else {
        return;
    };
    if reroute::supersedes(parts, original, copy.placement.epoch) {
        return parts.conns.stats.mirror.outdated.inc();
    }
    let RequestInfo { method, grpc, .. } = *original.info();
    let address = client_address(parts, original);
    let sender = address.map(|address| address.ip());
    if !http.detached.admits(DetachedKind::Mirrored, sender) {
        return parts.conns.stats.mirror.overload.inc();
    }
    let client = Client {
        // With `reuse = "safe"`, a first request would never use an idle connection.
        requests: 1,
        ..Client::of_stream(NO_LISTENER, false)
    };
    let key = streams::open_sink(&mut parts.conns, Role::Client(client));
    let table = PinnedTable::clone(&copy.placement.table);
    let now = parts.conns.clock.now.micros;
    let id = http.exchanges.begin(key, table, NO_LISTENER, now, now);
    detach(http, parts, id, DetachedKind::Mirrored, sender);
    let (Some(client), Some(exchange)) = (parts.conns.client(key), http.exchanges.at(id)) else {
        return;
    };
    client.exchange = Some(id);
    exchange.describe_copy(copy.placement, copy.body, method, grpc);
    exchange.set_named_client(address);

    let reason = DispatchReason::NewRequest;
    if let Err(fault) = http.dispatcher.dispatch(parts, exchange, reason) {
        parts.conns.stats.mirror.no_backend.inc();
        return http.abort(parts, id, fault);
    }
    parts.conns.stats.mirror.sent.inc();
    if let Some(upstream) = exchange.upstream() {
        parts.conns.send_bytes(upstream, &copy.bytes);
    }
    request_progress(parts, exchange);
}
