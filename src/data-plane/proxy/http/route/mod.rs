//! Routes requests to a group and a preferred backend in it.
//!
//! A request is routed by one table, which its exchange keeps; if it has to wait, it may be routed
//! again by a newer one (`reroute.rs`).

pub(crate) mod authentication;
pub(super) mod body_key;
mod client_access;
mod connection_needs;
pub(crate) mod incoming_request;
pub(crate) mod reroute;
mod trials;

use weir_balance::admission::access::Denial;
use weir_balance::backends::attempt::Affinity;
use weir_balance::backends::sticky;
use weir_balance::route::matcher::Destination;
use weir_balance::route::shard::Reject;
use weir_balance::route::shard::chain::FormerOwner;
use weir_balance::route::shard::key::RequestView;
use weir_balance::route::site::RoutePosition;
use weir_balance::table::{Group, Listener, Table};
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::id::{GroupIndex, ShardIndex};
use weir_config::OnMove;
use weir_http::{Method, Refusal};
use weir_runtime::driver::Driver;
use weir_telemetry::top::shard_keys::ShardRuleId;

use self::authentication::Authentications;
use self::body_key::{route_by_body, search_for_policy, searched_body, text_for};
use self::client_access::{Passage, check_request};
use self::connection_needs::connection_needs;
use self::incoming_request::{HeadView, IncomingRequest};
use self::trials::site_on_trial;
use super::client::verify_client;
use crate::exchange::Exchange;
use crate::journal::shard_keys::routed_key;
use crate::parts::Parts;
use crate::transport::Roles;
use crate::transport::clock::LoopTime;
use crate::upstreams::placement::PreviousOwner;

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
    /// A backend may read its method or a header differently.
    Misspelled,
    /// This shard rule rejects it.
    Refused(ShardIndex, Reject),
    /// It is not routed, because the node is overloaded.
    Shed,
    /// Its client is not authenticated, for this reason.
    Unauthenticated(Fault),
    /// Its body was not collected as far as its shard key, for this reason.
    Unread(Fault),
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

/// Finds the group to which the route of a request leads.
#[inline(always)]
fn follow_route<D: Driver>(
    table: &Table,
    listener: &Listener,
    route: Option<RoutePosition>,
    view: &HeadView<'_, '_, '_, D>,
    now: LoopTime,
) -> FoundRoute {
    let matched = MatchedBy {
        route,
        ..MatchedBy::default()
    };
    if view.is_misdirected(route) {
        return FoundRoute::Decided(RouteDecision::Misdirected, matched);
    }
    let is_ambiguous = route.is_some_and(|at| listener.site(at).refuses_path(view.path()));
    if unlikely(is_ambiguous) {
        return FoundRoute::Decided(RouteDecision::Ambiguous, matched);
    }
    let decision = match route.and_then(|at| listener.route(at).destination) {
        None => RouteDecision::Nowhere,
        Some(Destination::Group(group)) => RouteDecision::Group(group),
        Some(Destination::Local) => RouteDecision::Local,
        Some(Destination::Shard(rule)) => {
            return follow_rules(table, ShardedRoute { route, rule }, view, now);
        }
    };
    FoundRoute::Decided(decision, matched)
}

/// Follows the shard rules to which a route leads.
#[inline]
pub(super) fn follow_rules(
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

/// Routes a request. Returns `None` if it has to wait: for a part of the body that decides where it
/// goes, or for its authentication. It is then routed again from the start, by the table of
/// that moment. `received` is the request as far as it has arrived.
#[inline(always)]
pub(super) fn route_request<D: Driver>(
    parts: &mut Parts<D>,
    authentications: &mut Authentications,
    request: &IncomingRequest<'_, '_, '_>,
    received: &[u8],
) -> Option<Routed> {
    if unlikely(parts.conns.client(request.client)?.refused) {
        return Some(Routed::without_route(RouteDecision::Shed));
    }
    if unlikely(request.listener.tls.is_some()) && !verify_client(parts, request) {
        return Some(Routed::without_route(RouteDecision::Misdirected));
    }
    if request.listener.owns_path(request.head.path()) {
        return Some(Routed::without_route(RouteDecision::Local));
    }
    if unlikely(request.listener.looks_at_clients) {
        return route_for_client(parts, authentications, request, received);
    }
    let route = request
        .listener
        .choose(&HeadView::new(request, &parts.conns));
    find_group(parts, request, route, received)
}

/// Routes a request on a listener with access rules or a trial. The login comes before the shard
/// rules, because it may set their keys.
#[inline(never)]
fn route_for_client<D: Driver>(
    parts: &mut Parts<D>,
    authentications: &mut Authentications,
    request: &IncomingRequest<'_, '_, '_>,
    received: &[u8],
) -> Option<Routed> {
    let listener = request.listener;
    let current = listener.hosts.find_site(request.head.host());
    let site = current.map(|site| site_on_trial(parts, request, site).unwrap_or(site));
    let request = &IncomingRequest {
        identity_headers: site.map(|site| &listener.sites[site as usize].identity_headers),
        ..*request
    };
    let view = HeadView::new(request, &parts.conns);
    let route = site.and_then(|site| listener.choose_in(site, &view));
    // A misdirected client is checked when it repeats the request over another connection.
    if listener.has_access_rules && !view.is_misdirected(route) {
        match check_request(parts, authentications, request, route) {
            Passage::Passes => {}
            Passage::Refused(decision) => {
                let matched = MatchedBy {
                    route,
                    ..MatchedBy::default()
                };
                return Some(Routed { decision, matched });
            }
            Passage::Waits => return None,
        }
    }
    let grant = authentication::grant(parts, request, route);
    find_group(
        parts,
        &request.on_route(route, grant.as_deref()),
        route,
        received,
    )
}

/// Finds the group for a request that may use its route. Returns `None` if that needs more of its
/// body.
#[inline(always)]
fn find_group<D: Driver>(
    parts: &mut Parts<D>,
    request: &IncomingRequest<'_, '_, '_>,
    route: Option<RoutePosition>,
    received: &[u8],
) -> Option<Routed> {
    let view = HeadView::new(request, &parts.conns);
    let now = parts.conns.clock.now;
    let found = follow_route(request.table, request.listener, route, &view, now);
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
        // The previous owner of a shard key may read the body even if the present one does not.
        if unlikely(group.reads_body() || routed.matched.former.is_some()) {
            return search_for_policy(parts, request, routed, received);
        }
    }
    Some(routed)
}

/// Assigns a request to its group, and during a handover to the previous owner of its key as the
/// second choice.
#[inline(always)]
pub(super) fn assign<D: Driver>(
    parts: &Parts<D>,
    exchange: &mut Exchange,
    request: &IncomingRequest<'_, '_, '_>,
    group: GroupIndex,
    former: Option<FormerOwner>,
) {
    let table = request.table;
    let view = HeadView::new(request, &parts.conns);
    let serving = table.group(group);
    exchange.placement_mut().group = Some(group);
    exchange.placement_mut().affinity = affinity(serving, request, parts, exchange);
    if unlikely(serving.prefixes.is_some()) {
        let text = text_for(exchange, serving);
        exchange.placement_mut().set_text(text);
    }
    let needs = connection_needs(exchange, request, serving);
    exchange.placement_mut().set_needs(needs);
    let queue = &serving.queue;
    if unlikely(queue.needs_claims()) {
        let claim = queue.fairness.claim_of_request(&view, exchange.priority());
        exchange.placement_mut().set_claim(claim);
    }
    if let Some(owner) = unlikely(former)
        && gets_same_request(table.group(owner.group), table.group(group))
    {
        table.shard(owner.rule).count_moved(parts.worker);
        let needs = connection_needs(exchange, request, table.group(owner.group));
        let previous = PreviousOwner {
            owner,
            needs,
            affinity: affinity(table.group(owner.group), request, parts, exchange),
            text: text_for(exchange, table.group(owner.group)),
        };
        exchange.placement_mut().set_previous_owner(previous);
    }
}

/// Keeps the key by which a rule has routed a request, if that rule is counted or the request may
/// open a tunnel.
#[inline]
pub(super) fn keep_shard_key<D: Driver>(
    parts: &Parts<D>,
    exchange: &mut Exchange,
    request: &IncomingRequest<'_, '_, '_>,
    rule: ShardIndex,
) {
    let rule = request.table.shard(rule);
    let counts = &parts.journal.shard_keys;
    let is_counted = !counts.is_empty() && counts.has(ShardRuleId::from_name(&rule.name));
    if !is_counted && !exchange.info().wants_upgrade {
        return;
    }
    let mut view = HeadView::new(request, &parts.conns);
    if let Some(body) = searched_body(exchange) {
        view = view.with_body(body);
    }
    let key = routed_key(rule, &view);
    exchange.placement_mut().set_shard_key(key);
}

/// Prepares a request that was assigned to a group for `on_move` and `rebalance`.
#[cold]
pub(super) fn prepare_for_moves<D: Driver>(
    parts: &Parts<D>,
    exchange: &mut Exchange,
    request: &IncomingRequest<'_, '_, '_>,
    matched: MatchedBy,
) {
    let info = exchange.info();
    // Events in answer to a POST are never moved, so the policy places them.
    let wants_events =
        info.method == Method::Get && request.head.field("accept") == Some(b"text/event-stream");
    let may_last = info.wants_upgrade || info.grpc.is_some() || wants_events;
    let placement = exchange.placement_mut();
    if may_last && placement.group().is_some_and(Group::rebalances) {
        placement.attempts.expect_long();
    }
    if let Some((at, last)) = matched.route.zip(matched.shard)
        && let Some(Destination::Shard(first)) = request.listener.route(at).destination
        && (first != last || request.table.shard(first).on_move == OnMove::Close)
    {
        placement.keep_keys(first, &HeadView::new(request, &parts.conns));
    }
}

/// Whether a request can be sent to both groups. It is written only once, so they must use the same
/// PROXY header and the same rules, or none. Rules can add credentials, which only the backends of
/// their group may get.
fn gets_same_request(one: &Group, other: &Group) -> bool {
    let one_changes = one
        .rules
        .as_deref()
        .map(|rules| &rules.request)
        .filter(|changes| !changes.is_empty());
    let other_changes = other
        .rules
        .as_deref()
        .map(|rules| &rules.request)
        .filter(|changes| !changes.is_empty());
    one.proxy_protocol == other.proxy_protocol && one_changes == other_changes
}

/// Returns the preference of a request for a backend of its group.
fn affinity<D: Driver>(
    group: &Group,
    request: &IncomingRequest<'_, '_, '_>,
    parts: &Parts<D>,
    exchange: &Exchange,
) -> Affinity {
    if !group.looks_at_requests() {
        return Affinity::default();
    }
    let view = HeadView::new(request, &parts.conns);
    match searched_body(exchange) {
        None => sticky::affinity(group, &view),
        Some(body) => sticky::affinity(group, &view.with_body(body)),
    }
}
