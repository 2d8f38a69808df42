//! Responses that are taken from their backend faster than their client reads them
//! (`response_buffering`).
//!
//! Every response begins as if there were no buffering: it is spliced if it can be, and its backend
//! is paused when the client falls behind. If it waits for its client [`PATIENCE_MICROS`] later,
//! the client's queue gets a backlog (`transport/backlog.rs`), and the backend is read again. So
//! fast clients cost no copy, and nothing is ever delayed.
//!
//! A response of known length is buffered only from the point where the rest fits. Its backend
//! would be free no earlier otherwise, and a large download stays spliced.

use std::collections::VecDeque;
use std::time::Duration;

use rustix::io::Errno;
use weir_balance::backends::availability::ClientMark;
use weir_runtime::driver::Driver;

use crate::exchange::flow::Links;
use crate::exchange::{Exchange, Exchanges};
use crate::transport::link::{LinkState, ReadMode};
use crate::transport::spool::BodyBuffer;
use crate::transport::{Connections, ExchangeId, HELD_MAX};

/// Time for which a backend may have to wait for a client. A client in the same data centre reads
/// several megabytes in it.
const PATIENCE_MICROS: u64 = 10_000;

/// The responses whose clients may turn out to be slow, with the times at which that is checked, in
/// microseconds. An exchange has one entry at most.
#[derive(Default)]
pub(crate) struct SlowClientChecks(VecDeque<(u64, ExchangeId)>);

impl SlowClientChecks {
    /// Plans a check for a response whose backend is read in this `mode`, if it may have to wait
    /// for its `client`.
    #[cold]
    pub(crate) fn plan<D: Driver>(
        &mut self,
        conns: &Connections<D>,
        exchange: &mut Exchange,
        mode: ReadMode,
        client: LinkState,
    ) {
        let may_wait = mode == ReadMode::Splice || client.is_congested && !client.has_backlog;
        if may_wait
            && !exchange.is_awaiting()
            && !exchange.response().has_client_check()
            && response_buffer_limit(conns, exchange).is_some()
        {
            exchange.response_mut().set_client_check(true);
            let due = conns.clock.now.micros + PATIENCE_MICROS;
            self.0.push_back((due, exchange.id()));
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes and returns the next exchange whose check is due.
    pub(crate) fn next_due(&mut self, now_micros: u64) -> Option<ExchangeId> {
        let (_, id) = self.0.pop_front_if(|(due, _)| *due <= now_micros)?;
        Some(id)
    }

    /// Returns the time until the next check is due, at most `most`.
    #[inline]
    pub(crate) fn time_to_next(
        &mut self,
        exchanges: &mut Exchanges,
        now_micros: u64,
        most: Duration,
    ) -> Duration {
        while let Some(&(due, id)) = self.0.front() {
            if exchanges.find(id).is_some() {
                return most.min(Duration::from_micros(due.saturating_sub(now_micros)));
            }
            self.0.pop_front();
        }
        most
    }
}

/// Returns how many bytes of a response may wait for its client; `None` if it is not buffered, or
/// not yet.
fn response_buffer_limit<D: Driver>(conns: &Connections<D>, exchange: &Exchange) -> Option<u64> {
    // The streams of an HTTP/2 connection share the limit.
    let limit = configured_limit(exchange)? / conns.sibling_count(exchange.client());
    let fits = exchange
        .response()
        .bytes_left()
        .is_none_or(|rest| rest <= limit);
    (fits && limit > HELD_MAX as u64 && exchange.info().grpc.is_none()).then_some(limit)
}

fn configured_limit(exchange: &Exchange) -> Option<u64> {
    let route = exchange.matched_route();
    let for_group = exchange.placement().group()?.config().response_buffering;
    let limit = route.and_then(|route| route.bodies.response_buffering);
    Some(limit.unwrap_or(for_group).0?.0)
}

/// Begins to buffer a response if it still waits for its client. Returns whether it has begun.
///
/// # Errors
/// If bytes of the response were lost in their pipe.
pub(crate) fn begin_backlog<D: Driver>(
    conns: &mut Connections<D>,
    exchange: &Exchange,
) -> Result<bool, Errno> {
    let client = exchange.client();
    let (Some(upstream), Some(limit)) = (exchange.upstream(), configured_limit(exchange)) else {
        return Ok(false);
    };
    if conns.has_backlog(client) || !conns.holds_up(client, upstream) {
        return Ok(false);
    }
    conns.interrupt_transfer(upstream, client)?;
    let address = exchange
        .info()
        .named_client
        .or_else(|| conns.address(client));
    let body = BodyBuffer::new(client, ClientMark::from(address), limit);
    conns.attach_backlog(client, body);
    Ok(true)
}

/// Makes room in the backlog of a client if the backend would have to wait otherwise. Returns
/// whether there is room.
#[cold]
pub(crate) fn make_room<D: Driver>(
    conns: &mut Connections<D>,
    exchange: &Exchange,
    links: &Links,
) -> bool {
    let Some(upstream) = links.upstream else {
        return false;
    };
    if !links.client.is_congested && upstream.reading != ReadMode::Pause {
        return true;
    }
    let limit = response_buffer_limit(conns, exchange).unwrap_or(0);
    conns.make_backlog_room(exchange.client(), limit)
}
