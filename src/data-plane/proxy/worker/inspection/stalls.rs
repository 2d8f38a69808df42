//! Ends requests that make no progress while others wait for their places.
//!
//! Apart from uploads, this applies only to a client or URL that the queue has found to hold others
//! up. A transfer that moves at a reasonable rate is never ended.

use std::time::Duration;

use weir_base::fault::Fault;
use weir_base::limits::BUFFERED_RATE_MIN;
use weir_base::slab::Key;
use weir_base::time::ticks::ticks;
use weir_runtime::driver::Driver;

use crate::exchange::Exchange;
use crate::transport::Connections;
use crate::transport::link::{LinkState, ReadMode};

/// The longest pause of a client.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The time by which an upload may fall behind [`BUFFERED_RATE_MIN`].
const UPLOAD_GRACE: Duration = Duration::from_secs(2);

/// The longest wait for a late response, if its client or URL has nearly all places.
const LOCKOUT_MAX: Duration = Duration::from_secs(15);

/// Returns the fault with which an exchange has to give up its place, if it has to.
pub(super) fn find_stall<D: Driver>(conns: &Connections<D>, exchange: &Exchange) -> Option<Fault> {
    let placement = exchange.placement();
    let claim = placement.claim()?;
    let group = placement.group()?;
    let upstream = exchange.upstream()?;
    let queue = &group.queue;
    // A place within the adaptive limit ends with the head of the response.
    let has_place = exchange.is_awaiting() || queue.fairness.is_limited();
    let is_hog = queue.waiting.holds_up_others(&claim);
    if !has_place || exchange.is_detached() || !(is_hog || queue.waiting.is_starving()) {
        return None;
    }
    let since = |micros: u64| Duration::from_micros(conns.clock.now.micros.saturating_sub(micros));
    let sent_micros = placement.attempt()?.sent_micros;
    let silence = since(exchange.summary().times.uploaded.max(sent_micros));
    let earned = Duration::from_secs(exchange.request().body().bytes() / BUFFERED_RATE_MIN);
    let is_slow = silence > PAUSE_MAX || since(sent_micros) > earned + UPLOAD_GRACE;
    if is_slow && awaits_body(conns, exchange, upstream)
        || is_hog && is_unread(conns, exchange.client(), upstream)
    {
        return Some(Fault::ClientTimeout);
    }
    let hangs = exchange.has_request()
        && exchange.waiting_since().is_some()
        && silence > LOCKOUT_MAX.max(group.late_after(placement.attempts().profile()?));
    (hangs && queue.fairness.is_limited() && queue.waiting.locks_out_others(&claim))
        .then_some(Fault::UpstreamTimeout)
}

/// Reports whether the backend has taken all of an upload that the client has sent so far.
fn awaits_body<D: Driver>(conns: &Connections<D>, exchange: &Exchange, upstream: Key) -> bool {
    !exchange.has_request()
        && !exchange.is_duplex()
        && conns.is_established(upstream)
        && !conns.has_undelivered_bytes(upstream)
}

/// Reports whether the backend has to wait for a client that has stopped reading.
fn is_unread<D: Driver>(conns: &Connections<D>, client: Key, upstream: Key) -> bool {
    LinkState::look_up(conns, upstream)
        .is_some_and(|link| link.reading == ReadMode::Pause || link.is_in_pipe)
        && conns.has_undelivered_bytes(client)
        && conns.time_to_take_bytes(client, ticks(PAUSE_MAX)).is_none()
}
