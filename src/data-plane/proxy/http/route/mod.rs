//! Routes requests to a group and a preferred backend in it, and writes the head for the backend.
//!
//! A request is routed by one table, which its exchange keeps; if it has to wait, it may be routed
//! again by a newer one (`reroute.rs`). The head for the backend is written anew from the parsed
//! one (`http::write_request`). It is placed right before the body bytes that came with it, in the
//! block they were received into, so an ordinary request is one receive and one send without a copy
//! of its body.

pub(crate) mod authentication;
pub(crate) mod client_access;
pub(crate) mod incoming_request;
pub(crate) mod reroute;

use std::borrow::Cow;
use std::net::SocketAddr;

use weir_balance::admission::access::Denial;
use weir_balance::backends::attempt::Affinity;
use weir_balance::backends::sticky;
use weir_balance::route::matcher::Destination;
use weir_balance::route::shard::chain::FormerOwner;
use weir_balance::route::shard::key::RequestView;
use weir_balance::route::shard::{Reject, ShardRule};
use weir_balance::route::site::RoutePosition;
use weir_balance::table::{ForwardedHeaders, Group, Listener, Table};
use weir_base::address::UNIX_CLIENT;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::id::{GroupIndex, ShardIndex};
use weir_config::ListenerLimits;
use weir_http::proxy_protocol::begins_proxy_header;
use weir_http::{
    self as http, FieldStorage, Forwarding, HeadLimits, Parsed, Refusal, RefusalReason,
    RequestEdits, RequestHead, TraceEdit,
};
use weir_runtime::driver::Driver;
use weir_telemetry::access_log::line_buffer::{IP_BYTES_MAX, LineBuffer, put_ip};

use self::client_access::{Passage, check_request};
use self::incoming_request::{HeadView, IncomingRequest};
use super::client::{HTTP2_START, verify_client};
use super::response::legacy::RefusalCause;
use super::rules::{edit_request, id_of};
use crate::exchange::Exchange;
use crate::exchange::body_key::route_by_body;
use crate::journal::trace::Trace;
use crate::journal::trials;
use crate::parts::Parts;
use crate::transport::clock::LoopTime;
use crate::upstreams::placement::PreviousOwner;
use crate::worker::proxy_header;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RouteDecision {
    /// The body of the request has invalid framing.
    Broken(Refusal),
    /// Its client may not use the listener or the route.
    Denied(Denial),
    Group(GroupIndex),
    /// weir answers it as configured.
    Local,
    /// Its site needs a connection with other TLS settings.
    Misdirected,
    /// No route matches.
    Nowhere,
    /// A backend may read its path differently.
    Ambiguous,
    /// This shard rule rejects it.
    Refused(ShardIndex, Reject),
    /// It is not routed, because the node is overloaded.
    Shed,
    /// Its client is not authenticated, for this reason.
    Unauthenticated(Fault),
}

#[derive(Clone, Copy)]
pub(crate) struct Routed {
    pub(crate) decision: RouteDecision,
    pub(crate) matched: MatchedBy,
}

impl Routed {
    /// Returns the decision about a request that gets no route.
    fn without_route(decision: RouteDecision) -> Routed {
        let matched = MatchedBy::default();
        Routed { decision, matched }
    }
}

/// The route and the shard rule that decided where a request goes, for the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MatchedBy {
    /// Position of the matched route; `None` for the default of its listener.
    pub(crate) route: Option<RoutePosition>,
    /// The shard rule that was applied; of several, the last.
    pub(crate) shard: Option<ShardIndex>,
    /// The previous owner of the shard key, during a handover.
    pub(crate) former: Option<FormerOwner>,
}

/// The outcome of the search for a route.
pub(crate) enum FoundRoute {
    Decided(RouteDecision, MatchedBy),
    /// The shard key is in the body, so the search continues from here once that has arrived.
    NeedsBody(ShardedRoute),
}

/// A route that leads to a shard rule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardedRoute {
    /// Position of the route; `None` for a tcp listener.
    pub(crate) route: Option<RoutePosition>,
    pub(crate) rule: ShardIndex,
}

/// Finds the route of a request, and the group to which it leads.
#[inline(always)]
fn find_route<D: Driver>(
    table: &Table,
    listener: &Listener,
    view: &HeadView<'_, '_, '_, D>,
    now: LoopTime,
) -> FoundRoute {
    if listener.owns_path(view.path()) {
        return FoundRoute::Decided(RouteDecision::Local, MatchedBy::default());
    }
    follow_route(table, listener, listener.choose(view), view, now)
}

/// Finds the group to which the route of a request leads.
#[inline(always)]
pub(crate) fn follow_route<D: Driver>(
    table: &Table,
    listener: &Listener,
    route: Option<RoutePosition>,
    view: &HeadView<'_, '_, '_, D>,
    now: LoopTime,
) -> FoundRoute {
    if unlikely(listener.tls.is_some()) && !listener.has_accepted(route, view.handshake()) {
        let matched = MatchedBy {
            route,
            ..MatchedBy::default()
        };
        return FoundRoute::Decided(RouteDecision::Misdirected, matched);
    }
    let is_ambiguous = route.is_some_and(|at| listener.site(at).refuses_path(view.path()));
    let decision = match route.and_then(|at| listener.route(at).destination) {
        _ if is_ambiguous => RouteDecision::Ambiguous,
        None => RouteDecision::Nowhere,
        Some(Destination::Group(group)) => RouteDecision::Group(group),
        Some(Destination::Local) => RouteDecision::Local,
        Some(Destination::Shard(rule)) => {
            return follow_rules(table, ShardedRoute { route, rule }, view, now);
        }
    };
    let matched = MatchedBy {
        route,
        ..MatchedBy::default()
    };
    FoundRoute::Decided(decision, matched)
}

/// Follows the shard rules to which a route leads.
#[inline]
pub(crate) fn follow_rules(
    table: &Table,
    start: ShardedRoute,
    view: &impl RequestView,
    now: LoopTime,
) -> FoundRoute {
    let Ok(found) = table.follow(start.rule, view, now.unix_time()) else {
        return FoundRoute::NeedsBody(start);
    };
    let decision = match found.group {
        Ok(group) => RouteDecision::Group(group),
        Err(reject) => RouteDecision::Refused(found.rule, reject),
    };
    let matched = MatchedBy {
        route: start.route,
        shard: Some(found.rule),
        former: found.former,
    };
    FoundRoute::Decided(decision, matched)
}

/// Routes a request. Returns `None` if it has to wait: for a part of the body that may contain a
/// shard key, or for its authentication. It is then routed again from the start, by the table of
/// that moment. `received` is the request as far as it has arrived.
#[inline(always)]
pub(crate) fn route_request<D: Driver>(
    parts: &mut Parts<D>,
    request: &IncomingRequest<'_, '_, '_>,
    received: &[u8],
) -> Option<Routed> {
    if unlikely(parts.conns.client(request.client)?.refused) {
        return Some(Routed::without_route(RouteDecision::Shed));
    }
    if unlikely(request.listener.tls.is_some()) && !verify_client(parts, request) {
        return Some(Routed::without_route(RouteDecision::Misdirected));
    }
    let view = HeadView::new(request, &parts.conns);
    let mut found = find_route(
        request.table,
        request.listener,
        &view,
        parts.conns.clock.now,
    );
    if unlikely(request.listener.looks_at_clients) {
        found = trials::route_on_trial(parts, request, &found).unwrap_or(found);
        if request.listener.has_access_rules {
            match check_request(parts, request, &found) {
                (Passage::Passes, _) => {}
                (Passage::Refused(decision), matched) => return Some(Routed { decision, matched }),
                (Passage::Waits, _) => return None,
            }
        }
    }
    let mut routed = match found {
        FoundRoute::Decided(decision, matched) => Routed { decision, matched },
        FoundRoute::NeedsBody(start) => route_by_body(parts, request, start, received)?,
    };
    if let (RouteDecision::Group(group), Some(at)) = (routed.decision, routed.matched.route) {
        let group = request.table.group(group);
        if request
            .listener
            .refuses_new_path(at, group, request.head.target())
        {
            routed.decision = RouteDecision::Ambiguous;
        }
    }
    Some(routed)
}

/// Assigns a request to its group, and during a handover to the previous owner of its key as the
/// second choice.
#[inline(always)]
pub(crate) fn assign<D: Driver>(
    parts: &Parts<D>,
    exchange: &mut Exchange,
    request: &IncomingRequest<'_, '_, '_>,
    group: GroupIndex,
    former: Option<FormerOwner>,
) {
    let (table, view) = (request.table, HeadView::new(request, &parts.conns));
    exchange.placement.group = Some(group);
    exchange.placement.affinity = affinity(table.group(group), &view);
    if let Some(owner) = unlikely(former)
        && gets_same_request(table.group(owner.group), table.group(group))
    {
        table.shard(owner.rule).count_moved(parts.worker);
        exchange.placement.former = Some(Box::new(PreviousOwner {
            owner,
            affinity: affinity(table.group(owner.group), &view),
        }));
    }
}

/// Whether a request can be sent to both groups. It is written only once, so they must use the same
/// PROXY header and the same rules, or none. Rules can add credentials, which only the backends of
/// their group may get.
fn gets_same_request(one: &Group, other: &Group) -> bool {
    let [one_changes, other_changes] = [one, other].map(|group| {
        let rules = group.rules.as_deref().map(|rules| &rules.request);
        rules.filter(|changes| !changes.is_empty())
    });
    one.proxy_protocol == other.proxy_protocol && one_changes == other_changes
}

/// Returns the preference of a request for a backend of its group.
fn affinity(group: &Group, view: &impl RequestView) -> Affinity {
    if !group.looks_at_requests() {
        return Affinity::default();
    }
    sticky::affinity(group, view)
}

/// A response of weir's own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The reason given in its body.
    pub(crate) detail: Cow<'static, str>,
    pub(crate) fault: Fault,
    pub(crate) refusal: Option<RefusalCause>,
    /// Seconds for `Retry-After`; `None` for the usual value.
    pub(crate) retry_after: Option<u32>,
    /// True if the connection ends with it.
    pub(crate) close: bool,
}

impl From<Refusal> for Reply {
    fn from(refusal: Refusal) -> Reply {
        Reply {
            status: refusal.status,
            detail: refusal.reason.name().into(),
            fault: Fault::ClientBadRequest,
            refusal: Some(RefusalCause::Request(refusal.reason)),
            retry_after: None,
            close: true,
        }
    }
}

impl From<Fault> for Reply {
    fn from(fault: Fault) -> Reply {
        Reply {
            status: fault.status(),
            detail: fault.name().into(),
            fault,
            refusal: None,
            retry_after: None,
            close: matches!(fault, Fault::ClientTimeout | Fault::ClientBadRequest),
        }
    }
}

impl Reply {
    /// Returns the response to a request whose head was refused.
    #[cold]
    pub(crate) fn to_unreadable(refusal: Refusal, head: &[u8]) -> Reply {
        let unexpected = if begins_proxy_header(head) {
            proxy_header::UNEXPECTED
        } else if head.starts_with(HTTP2_START) {
            "the client speaks HTTP/2: set http2 = {}"
        } else {
            return Reply::from(refusal);
        };
        Reply {
            detail: unexpected.into(),
            refusal: Some(RefusalCause::Other(unexpected)),
            ..Reply::from(refusal)
        }
    }

    /// Returns the response to a request that goes to no group.
    #[cold]
    pub(crate) fn to_unrouted(decision: RouteDecision, table: &Table) -> Reply {
        match decision {
            RouteDecision::Shed => Reply {
                close: true,
                ..Reply::from(Fault::Overload)
            },
            RouteDecision::Broken(refusal) => Reply::from(refusal),
            RouteDecision::Ambiguous => AMBIGUOUS_PATH,
            RouteDecision::Misdirected => MISDIRECTED,
            RouteDecision::Denied(denial) => Reply {
                retry_after: denial.retry_after(),
                ..Reply::from(denial.fault())
            },
            RouteDecision::Unauthenticated(fault) => Reply::from(fault),
            RouteDecision::Refused(shard, reject) => {
                Reply::to_rejected_key(table.shard(shard), reject)
            }
            RouteDecision::Group(_) | RouteDecision::Local | RouteDecision::Nowhere => {
                Reply::from(Fault::NoRoute)
            }
        }
    }

    fn to_rejected_key(rule: &ShardRule, reject: Reject) -> Reply {
        let (status, fault, reason) = match reject {
            Reject::Compressed => {
                let reason = "the key is in a compressed body";
                (415, Fault::ClientBadRequest, reason)
            }
            Reject::Malformed => (400, Fault::ClientBadRequest, "the key is malformed"),
            Reject::Missing => (400, Fault::ClientBadRequest, "the key is missing"),
            Reject::Oversized if rule.source.reads_body() => {
                let reason = "the key is too long or too far into the body";
                (413, Fault::ClientBadRequest, reason)
            }
            Reject::Oversized => (400, Fault::ClientBadRequest, "the key is too long"),
            Reject::Unplaced => (404, Fault::NoRoute, "the key belongs to no group"),
        };
        Reply {
            status,
            detail: format!("shard rule {}: {reason}", rule.name).into(),
            fault,
            refusal: Some(RefusalCause::Other(reason)),
            retry_after: None,
            close: false,
        }
    }
}

/// The response to a request whose declared body is longer than its listener permits.
pub(crate) const TOO_LARGE: Reply = Reply {
    status: 413,
    detail: Cow::Borrowed("request body too large"),
    fault: Fault::ClientBadRequest,
    refusal: Some(RefusalCause::Request(RefusalReason::BodyTooLarge)),
    retry_after: None,
    close: true,
};

/// The response to a request that cannot be redirected, because it has no host (HTTP/1.0) or no
/// path (`OPTIONS *`).
pub(crate) const NO_URL: Reply = Reply {
    status: 400,
    detail: Cow::Borrowed("no host or path to redirect to"),
    fault: Fault::ClientBadRequest,
    refusal: Some(RefusalCause::Other("no host or path to redirect to")),
    retry_after: None,
    close: false,
};

/// The response to a request for a site whose TLS settings have not accepted the client: the
/// handshake named another site, or the settings have changed since. Browsers then send it over
/// another connection (RFC 9110 section 15.5.20).
const MISDIRECTED: Reply = Reply {
    status: 421,
    detail: Cow::Borrowed("this site needs a TLS connection of its own"),
    fault: Fault::ClientBadRequest,
    refusal: None,
    retry_after: None,
    close: false,
};

/// The response to a request that no backend has got, after its listener or its site has left.
pub(crate) const NO_LONGER_SERVED: Reply = Reply {
    status: 503,
    detail: Cow::Borrowed("this site is no longer served here"),
    fault: Fault::NoRoute,
    refusal: None,
    retry_after: None,
    close: true,
};

const AMBIGUOUS_PATH_REASON: &str =
    "the path has a '..' segment, a backslash, or two leading slashes";

/// The response to a request whose path a backend may read differently.
const AMBIGUOUS_PATH: Reply = Reply {
    status: 400,
    detail: Cow::Borrowed(AMBIGUOUS_PATH_REASON),
    fault: Fault::ClientBadRequest,
    refusal: Some(RefusalCause::Other(AMBIGUOUS_PATH_REASON)),
    retry_after: None,
    close: false,
};

/// Number of bytes reserved for the fields that weir adds to a head.
const ADDED_BYTES: usize = 256;

pub(crate) fn head_limits(limits: &ListenerLimits) -> HeadLimits {
    HeadLimits {
        head_bytes: limits.head_bytes.size(),
        fields: limits.fields,
        target_bytes: limits.target_bytes.size(),
    }
}

/// Parses the head of a request over HTTP/1.1, or over a `stream` of this version.
#[inline(always)]
pub(crate) fn parse_head<'s, 'b>(
    bytes: &'b [u8],
    limits: &ListenerLimits,
    stream: Option<http::Version>,
    storage: &'s mut FieldStorage<'b>,
) -> Parsed<RequestHead<'s, 'b>> {
    let mut parsed = http::parse_request(bytes, &head_limits(limits), storage);
    if let Some(version) = unlikely(stream)
        && let Ok(head) = &mut parsed
    {
        head.set_stream(version);
    }
    parsed
}

/// Returns the head of a request as its backend gets it.
pub(crate) fn write_head(
    request: &IncomingRequest<'_, '_, '_>,
    exchange: &Exchange,
    trace: Option<Trace>,
    client: impl FnOnce() -> Option<SocketAddr>,
) -> Vec<u8> {
    let IncomingRequest {
        source,
        listener,
        head,
        ..
    } = *request;
    let mut text = [0_u8; IP_BYTES_MAX];
    let forwarding = forwarding_of(listener.config.forwarded);
    let client = match forwarding {
        Forwarding::None => "",
        Forwarding::Forwarded | Forwarding::XForwarded => address_text(client(), &mut text),
    };
    let mut named = [0_u8; IP_BYTES_MAX];
    let mut digits = [0; 16];
    let id = (listener.config.request_id).then(|| id_of(exchange, &mut digits));
    let traceparent = trace.map(|trace| TraceEdit {
        parent: trace.context.text(),
        keeps_state: trace.is_continued,
    });
    let host = match head.authority() {
        b"" => default_host(exchange),
        _ => String::new(),
    };
    let certificate = unlikely(exchange.certificate.as_ref()).filter(|_| {
        let settings = listener.tls_of_site(exchange.route);
        settings.is_some_and(|tls| tls.forwards_certificate)
    });
    let edits = RequestEdits {
        host: &host,
        forwarding,
        trust_forwarded: source.is_trusted,
        client_header: if listener.trusted_proxies.is_empty() {
            None
        } else {
            Some(&listener.config.client_address_header)
        },
        client,
        named_client: match unlikely(source.client) {
            None => "",
            named_client => address_text(named_client, &mut named),
        },
        proto: match listener.tls {
            None => "http",
            Some(_) => "https",
        },
        client_certificate: certificate.map(|certificate| &certificate.header[..]),
        via: listener.config.via.as_deref(),
        request_id: id,
        trace: traceparent.as_ref(),
    };
    let mut written = Vec::with_capacity(head.head_len() + ADDED_BYTES);
    http::write_request(&mut written, head, &edits);
    match unlikely(exchange.facts.as_deref()) {
        Some(facts) => edit_request(exchange, facts, written),
        None => written,
    }
}

/// Returns the Host of a request that has none: the address of its backend, or of the first backend
/// of its group while the request is queued.
#[cold]
fn default_host(exchange: &Exchange) -> String {
    let backend = exchange
        .placement
        .backend()
        .or_else(|| exchange.placement.group()?.backends.first());
    backend.map_or_else(String::new, |backend| backend.address.host())
}

/// Writes the address of a client to `bytes` and returns it as text for forwarding headers.
pub(crate) fn address_text(address: Option<SocketAddr>, bytes: &mut [u8; IP_BYTES_MAX]) -> &str {
    let Some(address) = address else {
        return "";
    };
    if unlikely(address.ip() == UNIX_CLIENT.ip()) {
        // RFC 7239 section 6.2; X-Forwarded-For has the same convention.
        return "unknown";
    }
    let mut room = LineBuffer::new(bytes);
    put_ip(&mut room, address.ip().to_canonical());
    let length = room.length();
    std::str::from_utf8(&bytes[..length]).unwrap_or("")
}

fn forwarding_of(headers: ForwardedHeaders) -> Forwarding {
    match headers {
        ForwardedHeaders::Forwarded => Forwarding::Forwarded,
        ForwardedHeaders::None => Forwarding::None,
        ForwardedHeaders::XForwarded => Forwarding::XForwarded,
    }
}
