//! Exchanges whose response no client reads: requests that go on after the connection of their
//! client has failed (`ignore_client_abort`), and copies for a mirror.
//!
//! They are ordinary exchanges whose client connection sends nothing any more, so everything queued
//! for it is dropped. No limit of clients bounds them, so a worker counts them itself. A response
//! is read to its end, so that the backend can finish and its connection serves again, unless it is
//! long.

use std::rc::Rc;

use weir_base::fault::Fault;
use weir_base::limits::{ABANDONED_MAX, DROPPED_RESPONSE_BYTES_MAX, MIRRORED_MAX};
use weir_runtime::driver::Driver;

use crate::exchange::{Exchange, ExchangeId};
use crate::parts::Parts;
use crate::requests::Http;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DetachedKind {
    /// Its client has left.
    Abandoned,
    /// It is a copy for a mirror.
    Mirrored,
}

/// The permit of a detached exchange; it returns when dropped.
pub(super) struct Detached {
    pub(super) kind: DetachedKind,
    _counted: Rc<()>,
}

/// Counts the detached exchanges of a worker, by the references to a value of each kind.
#[derive(Default)]
pub(super) struct DetachedCounts {
    abandoned: Rc<()>,
    mirrored: Rc<()>,
}

impl DetachedCounts {
    /// Takes a permit, unless the limit for this kind is reached.
    pub(super) fn take(&self, kind: DetachedKind) -> Option<Detached> {
        let (count, max) = match kind {
            DetachedKind::Abandoned => (&self.abandoned, ABANDONED_MAX),
            DetachedKind::Mirrored => (&self.mirrored, MIRRORED_MAX),
        };
        (Rc::strong_count(count) <= max).then(|| Detached {
            kind,
            _counted: Rc::clone(count),
        })
    }

    pub(super) fn has_abandoned(&self) -> bool {
        Rc::strong_count(&self.abandoned) > 1
    }
}

/// Returns whether a request goes on if its client leaves now.
pub(super) fn outlives_client(exchange: &Exchange) -> bool {
    let route = exchange.matched_route();
    exchange.has_request()
        && !exchange.wants_upgrade
        && route.is_some_and(|route| route.ignores_client_abort)
}

/// Returns whether an exchange is a copy for a mirror.
pub(super) fn is_mirrored(exchange: &Exchange) -> bool {
    let detached = exchange.detached.as_ref();
    detached.is_some_and(|it| it.kind == DetachedKind::Mirrored)
}

/// Lets an exchange go on although the connection of its client has failed. Returns false if it
/// must end instead.
#[cold]
pub(super) fn abandon<D: Driver>(http: &mut Http, parts: &mut Parts<D>, id: ExchangeId) -> bool {
    let Some(exchange) = http.exchanges.at(id) else {
        return false;
    };
    if exchange.detached.is_none() && exchange.is_awaiting() && outlives_client(exchange) {
        exchange.detached = http.detached.take(DetachedKind::Abandoned);
    }
    if exchange.detached.is_none() {
        return false;
    }
    exchange.fault = Some(Fault::ClientAborted);
    exchange.persistence.end();
    let unsent = parts.conns.stop_sending(exchange.client);
    parts.conns.give_back_all(unsent);
    true
}

/// Returns whether the rest of a response that is dropped is not worth reading. It may be endless.
#[cold]
pub(super) fn is_too_long(exchange: &Exchange, now_micros: u64) -> bool {
    let bytes = exchange.response.bytes();
    let left = exchange.response.remaining().unwrap_or(0);
    let lasted = u128::from(now_micros.saturating_sub(exchange.times.answered));
    let timeout = exchange.placement.response_timeout();
    bytes.saturating_add(left) > DROPPED_RESPONSE_BYTES_MAX
        || timeout.is_none_or(|timeout| lasted > timeout.duration().as_micros())
}
