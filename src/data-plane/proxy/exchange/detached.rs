//! Exchanges whose response no client reads: requests that go on after the connection of their
//! client has failed (`ignore_client_abort`), and copies for a mirror.
//!
//! They are ordinary exchanges whose client connection sends nothing any more, so everything queued
//! for it is dropped. No limit of clients bounds them, so a worker counts them itself. A response
//! is read to its end, so that the backend can finish and its connection serves again, unless it is
//! long.
//!
//! All clients of a worker share the permits. When none is left, a client that holds few can take
//! one from the client that holds the most.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use weir_balance::admission::fair_queue::{FairQueue, QueueTicket};
use weir_base::fault::Fault;
use weir_base::limits::{ABANDONED_MAX, DROPPED_RESPONSE_BYTES_MAX, MIRRORED_MAX};
use weir_runtime::driver::Driver;

use crate::exchange::{Event, Exchange, ExchangeId};
use crate::http::Http;
use crate::http::dispatch::events::on_event;
use crate::parts::Parts;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DetachedKind {
    /// Its client has left.
    Abandoned,
    /// It is a copy for a mirror.
    Mirrored,
}

/// The state of a detached exchange.
pub(crate) struct Detached {
    pub(crate) kind: DetachedKind,
    _permit: ExchangePermit,
}

/// Counts the detached exchanges of a worker, and the copies that will become such exchanges.
pub(crate) struct DetachedCounts {
    abandoned: ExchangePermits,
    mirrored: ExchangePermits,
    /// The copies that wait for the body of their request. A client decides how long that takes, so
    /// they must not use up the permits of complete copies.
    pub(crate) incomplete_copies: ExchangePermits,
}

/// A limited number of permits, each with the exchange that holds it.
pub(crate) struct ExchangePermits(Rc<RefCell<FairQueue<ExchangeId>>>);

/// A permit that returns when dropped.
pub(crate) struct ExchangePermit {
    holders: Rc<RefCell<FairQueue<ExchangeId>>>,
    ticket: QueueTicket,
}

impl Default for DetachedCounts {
    fn default() -> DetachedCounts {
        DetachedCounts {
            abandoned: ExchangePermits::new(ABANDONED_MAX),
            mirrored: ExchangePermits::new(MIRRORED_MAX),
            incomplete_copies: ExchangePermits::new(MIRRORED_MAX),
        }
    }
}

impl DetachedCounts {
    /// Reports whether a client may have one more exchange of this kind.
    pub(crate) fn admits(&self, kind: DetachedKind, client: Option<IpAddr>) -> bool {
        self.permits(kind).0.borrow().admits(client)
    }

    pub(crate) fn has_abandoned(&self) -> bool {
        !self.abandoned.0.borrow().is_empty()
    }

    fn permits(&self, kind: DetachedKind) -> &ExchangePermits {
        match kind {
            DetachedKind::Abandoned => &self.abandoned,
            DetachedKind::Mirrored => &self.mirrored,
        }
    }
}

impl ExchangePermits {
    fn new(count: usize) -> ExchangePermits {
        ExchangePermits(Rc::new(RefCell::new(FairQueue::new(count))))
    }

    /// Takes a permit for an exchange. If none was free, also returns the exchange that has lost
    /// its own.
    pub(crate) fn take(
        &self,
        client: Option<IpAddr>,
        id: ExchangeId,
    ) -> (ExchangePermit, Option<ExchangeId>) {
        let (ticket, displaced) = self.0.borrow_mut().push(client, id);
        let holders = Rc::clone(&self.0);
        (ExchangePermit { holders, ticket }, displaced)
    }
}

impl Drop for ExchangePermit {
    fn drop(&mut self) {
        self.holders.borrow_mut().remove(self.ticket);
    }
}

/// Gives an exchange the permit to go on without a client, and aborts the one that it displaces.
pub(crate) fn detach<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    id: ExchangeId,
    kind: DetachedKind,
    client: Option<IpAddr>,
) {
    let Some(exchange) = http.exchanges.at(id) else {
        return;
    };
    let (permit, displaced) = http.detached.permits(kind).take(client, id);
    exchange.detached = Some(Detached {
        kind,
        _permit: permit,
    });
    if let Some(displaced) = displaced.filter(|id| http.exchanges.peek(*id).is_some()) {
        on_event(http, parts, displaced, Event::ClientFailed);
    }
}

/// Returns the address of the client that has sent a request.
pub(crate) fn client_address<D: Driver>(
    parts: &mut Parts<D>,
    exchange: &Exchange,
) -> Option<SocketAddr> {
    exchange
        .named_client
        .or_else(|| parts.conns.remember_address(exchange.client))
}

/// Returns whether a request goes on if its client leaves now.
pub(crate) fn outlives_client(exchange: &Exchange) -> bool {
    let route = exchange.matched_route();
    exchange.has_request()
        && !exchange.wants_upgrade
        && route.is_some_and(|route| route.ignores_client_abort)
}

/// Returns whether an exchange is a copy for a mirror.
pub(crate) fn is_mirrored(exchange: &Exchange) -> bool {
    let detached = exchange.detached.as_ref();
    detached.is_some_and(|it| it.kind == DetachedKind::Mirrored)
}

/// Lets an exchange go on although the connection of its client has failed. Returns false if it
/// must end instead.
#[cold]
pub(crate) fn abandon<D: Driver>(http: &mut Http, parts: &mut Parts<D>, id: ExchangeId) -> bool {
    let Some(exchange) = http.exchanges.at(id) else {
        return false;
    };
    if exchange.detached.is_none() && exchange.is_awaiting() && outlives_client(exchange) {
        let client = client_address(parts, exchange).map(|address| address.ip());
        if http.detached.admits(DetachedKind::Abandoned, client) {
            detach(http, parts, id, DetachedKind::Abandoned, client);
        }
    }
    let exchange = http.exchanges.at(id);
    let Some(exchange) = exchange.filter(|exchange| exchange.detached.is_some()) else {
        return false;
    };
    exchange.fault = Some(Fault::ClientAborted);
    exchange.persistence.end();
    let unsent = parts.conns.stop_sending(exchange.client);
    parts.conns.give_back_all(unsent);
    true
}

/// Returns whether the rest of a response that is dropped is not worth reading. It may be endless.
#[cold]
pub(crate) fn is_too_long(exchange: &Exchange, now_micros: u64) -> bool {
    let bytes = exchange.response.bytes();
    let left = exchange.response.remaining().unwrap_or(0);
    let lasted = u128::from(now_micros.saturating_sub(exchange.times.answered));
    let timeout = exchange.placement.response_timeout();
    bytes.saturating_add(left) > DROPPED_RESPONSE_BYTES_MAX
        || timeout.is_none_or(|timeout| lasted > timeout.duration().as_micros())
}
