//! Compresses the bodies of responses, after all other events of an iteration.
//!
//! Content waits in its exchange, and exchanges take turns. A turn compresses what has arrived and
//! sends all of it, so nothing is held back and no timer is needed. An iteration has a budget of
//! bytes, which bounds the delay of all other requests. If a worker falls behind, new responses go
//! out plain.

use std::collections::VecDeque;

use weir_base::fault::Fault;
use weir_base::limits::{COMPRESSION_BACKLOG_BYTES, COMPRESSION_TURN_BYTES};
use weir_runtime::driver::Driver;

use super::Http;
use super::response::response_queued;
use crate::exchange::encoders::Encoders;
use crate::exchange::{ClientBytes, CompressedBody, Exchange};
use crate::parts::Parts;
use crate::transport::ExchangeId;

/// Compresses the responses of a worker.
#[derive(Default)]
pub(crate) struct Compressor {
    /// The exchanges that wait for a turn, each with its share of `backlog`. Some may have ended.
    queue: VecDeque<(ExchangeId, usize)>,
    /// The number of the first turn in `queue`.
    first_turn: u64,
    /// The work of the waiting turns, in bytes.
    backlog: usize,
    encoders: Encoders,
    /// The bytes of the present turn, as the client gets them.
    out: Vec<u8>,
}

impl Compressor {
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Whether so much content waits that new responses are not compressed.
    pub(crate) fn is_behind(&self) -> bool {
        self.backlog >= COMPRESSION_BACKLOG_BYTES
    }

    /// Gives a body a turn, unless it waits for one already, and counts its present content.
    pub(crate) fn enqueue(&mut self, id: ExchangeId, body: &mut CompressedBody) {
        let turn = body.turn().unwrap_or_else(|| {
            self.queue.push_back((id, 0));
            self.first_turn + self.queue.len() as u64 - 1
        });
        body.wait_for(turn);
        let (_, work) = &mut self.queue[(turn - self.first_turn) as usize];
        self.backlog = self.backlog - *work + body.work();
        *work = body.work();
    }

    fn next(&mut self) -> Option<ExchangeId> {
        let (id, work) = self.queue.pop_front()?;
        self.first_turn += 1;
        self.backlog -= work;
        Some(id)
    }
}

/// Gives turns to the bodies that have waited longest, until the budget of an iteration is used up.
#[inline(never)]
pub(crate) fn take_turns<D: Driver>(http: &mut Http, parts: &mut Parts<D>) {
    let mut spent = 0;
    while spent < COMPRESSION_TURN_BYTES
        && let Some(id) = http.compressor.next()
    {
        let Some(exchange) = http.exchanges.find(id) else {
            continue;
        };
        let Some(body) = exchange.response().compressed() else {
            continue;
        };
        spent += body.work();
        let is_first = !body.has_begun();
        let compressor = &mut http.compressor;
        compressor.out.clear();
        let stats = &parts.conns.stats.compression;
        let Some(body) = exchange.response_mut().write_turn(
            id,
            &mut compressor.encoders,
            stats,
            &mut compressor.out,
        ) else {
            http.abort(parts, id, Fault::Overload);
            continue;
        };
        if body.has_content() {
            compressor.enqueue(id, body);
        }
        let is_complete = body.is_complete();
        let is_full = exchange.response().is_full();
        send_turn(parts, exchange, &compressor.out, is_first);
        if is_complete {
            if response_queued(parts, exchange) {
                http.finish(parts, id);
            }
        } else if let Some(upstream) = exchange.upstream() {
            if http.slow_clients.must_pause(&mut parts.conns, exchange) {
                parts.conns.pause_reading(upstream);
            } else if !is_full {
                parts.conns.resume_reading(upstream);
            }
        }
    }
}

/// Queues the bytes of a turn for the client.
fn send_turn<D: Driver>(
    parts: &mut Parts<D>,
    exchange: &mut Exchange,
    mut out: &[u8],
    is_first: bool,
) {
    if is_first {
        let mut segment = parts.conns.driver.buffers().empty();
        out = &out[segment.append(out)..];
        exchange.send_to_client(
            &mut parts.conns,
            parts.worker,
            ClientBytes::Message(&[], segment),
        );
    }
    exchange.send_to_client(&mut parts.conns, parts.worker, ClientBytes::Bytes(out));
}

/// Handles the end of a backend's response. Returns true if a turn has yet to send the end of it.
#[inline(never)]
pub(crate) fn content_ended<D: Driver>(
    parts: &mut Parts<D>,
    compressor: &mut Compressor,
    exchange: &mut Exchange,
) -> bool {
    let id = exchange.id();
    let Some(body) = exchange.response_mut().compressed_mut() else {
        return false;
    };
    compressor.enqueue(id, body);
    exchange.request_mut().discard();
    let timeout = exchange.client_timeout();
    parts.conns.set_deadline(exchange.client(), timeout);
    true
}

/// Sends the head of a response that has broken off before its first turn. A client that gets no
/// byte at all may send its request again.
#[cold]
pub(crate) fn send_waiting_head<D: Driver>(parts: &mut Parts<D>, exchange: &mut Exchange) {
    let body = exchange.response_mut().compressed_mut();
    if let Some(head) = body.and_then(CompressedBody::take_head) {
        exchange.send_to_client(&mut parts.conns, parts.worker, ClientBytes::Bytes(&head));
    }
}
