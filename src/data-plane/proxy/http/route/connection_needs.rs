//! Finds the requests that cannot use every connection of their group: those whose Host is the name
//! for TLS, and WebSockets and long heads to a group that speaks HTTP/2.

use weir_balance::rules::redirect::without_port;
use weir_balance::table::Group;
use weir_base::cold::unlikely;
use weir_http::{FIELDS_MAX, RequestHead};
use weir_tls::VerifiedName;

use super::incoming_request::IncomingRequest;
use crate::exchange::Exchange;
use crate::transport::pooling::ConnectionNeeds;

/// Size of a head that all common servers accept, as HTTP/2 counts it. The usual limit is 8 KiB,
/// and weir adds some fields. nginx and HAProxy do not announce theirs.
const SAFE_HEAD_BYTES: usize = 7 * 1024;

/// Bytes that HTTP/2 counts for a field beyond its line in HTTP/1.1 (RFC 9113 section 6.5.2).
const FIELD_OVERHEAD: usize = 28;

/// Reports whether a head may exceed the limit of a backend.
#[inline(always)]
pub(super) fn is_long(head: &RequestHead<'_, '_>) -> bool {
    let exceeds = |fields| head.head_len() + fields * FIELD_OVERHEAD > SAFE_HEAD_BYTES;
    unlikely(exceeds(FIELDS_MAX)) && exceeds(head.fields().count())
}

/// Returns what a request needs of its connection to a backend of `group`.
#[inline(always)]
pub(super) fn connection_needs(
    exchange: &Exchange,
    request: &IncomingRequest<'_, '_, '_>,
    group: &Group,
) -> Option<Box<ConnectionNeeds>> {
    if unlikely(group.transport().connection.follows_host || exchange.info().wants_upgrade) {
        find(exchange, request, group)
    } else {
        None
    }
}

#[cold]
fn find(
    exchange: &Exchange,
    request: &IncomingRequest<'_, '_, '_>,
    group: &Group,
) -> Option<Box<ConnectionNeeds>> {
    // Some clients offer other upgrades, such as to TLS, with every request. These must still reach
    // a backend that speaks only HTTP/2.
    let upgrade = request.head.upgrade().unwrap_or_default();
    let is_http1 = group.transport().http2.is_some() && upgrade.eq_ignore_ascii_case(b"websocket");
    if !group.transport().connection.follows_host && !is_http1 {
        return None;
    }
    let server_name = if group.transport().connection.follows_host {
        server_name(host_for_backend(exchange, request, group))
    } else {
        None
    };
    Some(Box::new(ConnectionNeeds {
        server_name,
        is_http1,
    }))
}

/// Returns the Host that the backend gets, without its port.
fn host_for_backend<'r>(
    exchange: &Exchange,
    request: &IncomingRequest<'r, '_, '_>,
    group: &'r Group,
) -> &'r [u8] {
    let listener = request.listener;
    let route = exchange.info().route;
    let levels = [
        group.transport().rules.as_deref(),
        route.and_then(|at| listener.route(at).rules.as_deref()),
        route.and_then(|at| listener.site(at).rules.as_deref()),
    ];
    match levels.into_iter().find_map(|rules| rules?.request.host()) {
        Some(host) => without_port(host.as_bytes()),
        None => request.head.host(),
    }
}

/// Returns a host in the form that SNI has (RFC 6066 section 3); `None` if it is not a DNS name.
fn server_name(host: &[u8]) -> Option<VerifiedName> {
    let host = str::from_utf8(host.strip_suffix(b".").unwrap_or(host)).ok()?;
    let name = VerifiedName::try_from(host.to_ascii_lowercase()).ok()?;
    matches!(name, VerifiedName::DnsName(_)).then_some(name)
}
