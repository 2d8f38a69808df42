//! Applies the configured rules to the heads of an exchange.
//!
//! Rules for the response can refer to the request. So if there are any rules, the exchange keeps
//! the properties of the request that they may use. It also keeps them if a trusted proxy has given
//! the request an id, which is then used everywhere instead of our own.

use std::net::SocketAddr;
use std::sync::Arc;

use weir_balance::authentication::{AuthGrant, AuthRefusal, AuthResult};
use weir_balance::rules::{self, MessageRules, Variables};
use weir_base::cold::unlikely;
use weir_base::hex;
use weir_http::RequestHead;
use weir_runtime::driver::Driver;

use crate::exchange::Exchange;
use crate::incoming_request::{IncomingRequest, RequestSource};
use crate::parts::Parts;

/// Maximum length of an id from a trusted proxy.
const ID_BYTES_MAX: usize = 100;

/// The properties of a request that rules may refer to.
pub(super) struct RequestFacts {
    client: Option<SocketAddr>,
    host: Box<[u8]>,
    scheme: &'static str,
    /// The name and not the index, because the table may be replaced before the response begins.
    shard: Option<Arc<str>>,
    /// The result of its authentication, if its route has one.
    authentication: Option<AuthResult>,
    /// The id that a trusted proxy has given it.
    pub(super) request_id: Option<Box<[u8]>>,
    /// True while the head of its response is incomplete: the rules for responses apply later.
    pub(super) defers_response_rules: bool,
}

impl RequestFacts {
    /// Collects what is known of a request; takes the result of its authentication.
    #[cold]
    pub(super) fn of<D: Driver>(
        parts: &mut Parts<D>,
        request: &IncomingRequest<'_, '_, '_>,
        shard: Option<&Arc<str>>,
    ) -> Box<RequestFacts> {
        let IncomingRequest { source, head, .. } = *request;
        let peer = parts.conns.remember_address(request.client);
        let client = parts.conns.client(request.client);
        let authentication = client.and_then(|client| client.authentication.take());
        Box::new(RequestFacts {
            client: source.client.or(peer),
            host: head.host().into(),
            scheme: source.scheme(head),
            shard: shard.cloned(),
            authentication: authentication.and_then(|it| it.into_result()),
            request_id: trusted_id(source, head).map(Box::from),
            defers_response_rules: false,
        })
    }

    /// Returns what the authentication has found out about a client that may pass.
    pub(super) fn grant(&self) -> Option<&AuthGrant> {
        match &self.authentication {
            Some(AuthResult::Admitted(grant)) => Some(grant),
            _ => None,
        }
    }

    /// Returns the response to a client that is not authenticated.
    pub(super) fn refusal(&self) -> Option<&AuthRefusal> {
        match &self.authentication {
            Some(AuthResult::Refused(refusal)) => Some(refusal),
            _ => None,
        }
    }
}

/// Reports whether the exchange of a request keeps its properties.
#[inline]
pub(super) fn keeps_facts(request: &IncomingRequest<'_, '_, '_>, exchange: &Exchange) -> bool {
    let IncomingRequest {
        source,
        listener,
        head,
        ..
    } = *request;
    let group = exchange.placement.group();
    let has_rules = listener.has_rules || group.is_some_and(|group| group.rules.is_some());
    has_rules || source.is_trusted && trusted_id(source, head).is_some()
}

/// Returns the id that a trusted proxy has given a request.
fn trusted_id<'h>(source: RequestSource, head: &'h RequestHead<'_, '_>) -> Option<&'h [u8]> {
    let mut ids = head.fields_named("x-request-id");
    let id = ids.next().filter(|_| source.is_trusted)?;
    let is_usable = (1..=ID_BYTES_MAX).contains(&id.len())
        && id
            .iter()
            .all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\'));
    (is_usable && ids.next().is_none()).then_some(id)
}

/// Returns the id of a request: that of a trusted proxy, or else our own, which is written to
/// `digits`. It is empty if the request has none.
#[inline]
pub(super) fn id_of<'e>(exchange: &'e Exchange, digits: &'e mut [u8; 16]) -> &'e [u8] {
    let facts = unlikely(exchange.facts.as_ref());
    match facts.and_then(|facts| facts.request_id.as_deref()) {
        Some(id) => id,
        None if exchange.number == 0 => b"",
        None => {
            *digits = hex::digits(exchange.number);
            digits
        }
    }
}

/// Applies the request rules to a head; returns the new head.
#[cold]
pub(super) fn edit_request(exchange: &Exchange, facts: &RequestFacts, head: Vec<u8>) -> Vec<u8> {
    let levels = levels_of(exchange);
    let of_authentication = facts.grant().map(|grant| &grant.request);
    let levels: Vec<_> = of_authentication
        .into_iter()
        .chain(levels.iter().flatten().map(|rules| &rules.request))
        .collect();
    if levels.is_empty() {
        return head;
    }
    with_variables(exchange, facts, |variables| {
        rules::edit_request(&head, &levels, variables)
    })
}

/// Applies the response rules to a head; returns the new head.
#[cold]
pub(super) fn edit_response(exchange: &Exchange, facts: &RequestFacts, head: Vec<u8>) -> Vec<u8> {
    let [listener, route, group] = levels_of(exchange);
    // If weir refuses a request, the response may also be a redirect to a login.
    let is_refused = exchange.fault.is_some();
    let is_error = is_refused || exchange.status >= 400;
    // The rules of a route are meant for its own `return`, whatever the status.
    let is_return = !is_refused && exchange.placement.group().is_none();
    let levels = [
        (group, is_error),
        (route, is_error && !is_return),
        (listener, is_error),
    ];
    let of_authentication = facts.authentication.as_ref();
    let of_authentication = of_authentication.and_then(AuthResult::response_changes);
    let levels = levels
        .into_iter()
        .filter_map(|(rules, is_error)| Some(rules?.response_changes(is_error)));
    let levels: Vec<_> = of_authentication.into_iter().chain(levels).collect();
    if levels.is_empty() {
        return head;
    }
    with_variables(exchange, facts, |variables| {
        rules::edit_response(&head, &levels, variables)
    })
}

/// Returns the rules of site, route and group.
fn levels_of(exchange: &Exchange) -> [Option<&MessageRules>; 3] {
    let route = exchange
        .route
        .and_then(|at| Some(exchange.listener()?.route(at)));
    [
        exchange.site().and_then(|site| site.rules.as_deref()),
        route.and_then(|route| route.rules.as_deref()),
        exchange
            .placement
            .group()
            .and_then(|group| group.rules.as_deref()),
    ]
}

fn with_variables<T>(
    exchange: &Exchange,
    facts: &RequestFacts,
    edit: impl FnOnce(&Variables<'_>) -> T,
) -> T {
    let placement = &exchange.placement;
    edit(&Variables {
        client: facts.client,
        certificate: exchange.certificate.as_deref(),
        scheme: facts.scheme,
        host: &facts.host,
        request_id: id_of(exchange, &mut [0; 16]),
        group: placement.group().map_or("", |group| &group.name),
        shard: facts.shard.as_deref().unwrap_or_default(),
        backend: placement.backend().map_or("", |backend| &backend.id),
    })
}
