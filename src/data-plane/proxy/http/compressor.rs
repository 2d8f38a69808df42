//! Compresses the bodies of responses, after all other events of an iteration.
//!
//! Content waits in its exchange, and exchanges take turns. A turn compresses what has arrived and
//! sends all of it, so nothing is held back and no timer is needed. An iteration has a budget of
//! bytes, which bounds the delay of all other requests. If a worker falls behind, new responses go
//! out plain.

use std::collections::VecDeque;

use weir_balance::rules::compression::DIGESTS;
use weir_base::fault::Fault;
use weir_base::limits::{COMPRESSION_BACKLOG_BYTES, COMPRESSION_TURN_BYTES};
use weir_config::ContentCoding;
use weir_http::{Body, write_chunk};
use weir_runtime::driver::Driver;
use weir_telemetry::stats::CompressionStats;

use super::Http;
use super::response::filter::compressed;
use super::response::response_queued;
use crate::exchange::encoders::Encoders;
use crate::exchange::{ChangedBody, ClientBytes, CompressedBody, CompressionStage, Exchange};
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
        let turn = *body.turn.get_or_insert_with(|| {
            self.queue.push_back((id, 0));
            self.first_turn + self.queue.len() as u64 - 1
        });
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

    /// Writes the next part of a response to `out`, and its end if `source` is complete and no
    /// content is left. Returns `None` if an encoder has no memory.
    fn write_turn(
        &mut self,
        id: ExchangeId,
        body: &mut CompressedBody,
        source: &mut Body,
        stats: &CompressionStats,
    ) -> Option<()> {
        self.out.clear();
        let length = body.content.len().min(COMPRESSION_TURN_BYTES);
        let is_last = source.is_done() && length == body.content.len();
        if let CompressionStage::Head { head, codings } = &body.stage {
            let encoder = self.encoders.choose(codings, is_last);
            self.out.extend_from_slice(head);
            match encoder.coding() {
                Some(ContentCoding::Gzip) => stats.gzip.inc(),
                Some(ContentCoding::Zstd) => stats.zstd.inc(),
                None => stats.skipped.inc(),
            }
            if let Some(coding) = encoder.coding() {
                CompressedBody::name_coding(&mut self.out, coding);
            }
            body.stage = CompressionStage::Body(encoder);
        }
        if let CompressionStage::Body(encoder) = &mut body.stage
            && (length > 0 || is_last)
        {
            let content = &body.content[..length];
            let data = self.encoders.encode(id, encoder, content, is_last)?;
            if !data.is_empty() {
                write_chunk(&mut self.out, data);
            }
            body.bytes_sent += data.len() as u64;
            stats.bytes_in.add(length as u64);
            stats.bytes_out.add(data.len() as u64);
        }
        // This frees the memory of a stream that pauses.
        body.content = body.content[length..].to_vec();
        if is_last {
            body.stage = CompressionStage::Complete;
            write_end(&mut self.out, &source.take_trailers().unwrap_or_default());
        }
        Some(())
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
        let Some(ChangedBody::Compressed(body)) = exchange.changed_body.as_deref_mut() else {
            continue;
        };
        spent += body.work();
        body.turn = None;
        let is_first = matches!(body.stage, CompressionStage::Head { .. });
        let (compressor, stats) = (&mut http.compressor, &parts.conns.stats.compression);
        let written = compressor.write_turn(id, body, &mut exchange.response, stats);
        if written.is_none() {
            http.abort(parts, id, Fault::Overload);
            continue;
        }
        if !body.content.is_empty() {
            compressor.enqueue(id, body);
        }
        let is_complete = matches!(body.stage, CompressionStage::Complete);
        let is_full = body.is_full();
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
    let Some(body) = compressed(exchange) else {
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
    if let Some(body) = compressed(exchange)
        && let CompressionStage::Head { head, .. } = &mut body.stage
    {
        let head = std::mem::take(head);
        exchange.send_to_client(&mut parts.conns, parts.worker, ClientBytes::Bytes(&head));
    }
}

/// Appends the last chunk with the trailers, except for checksums of the plain body.
fn write_end(out: &mut Vec<u8>, trailers: &[u8]) {
    out.extend_from_slice(b"0\r\n");
    for line in trailers.split_inclusive(|byte| *byte == b'\n') {
        let name = line.split(|byte| *byte == b':').next().unwrap_or_default();
        let mut digests = DIGESTS.iter();
        if !digests.any(|digest| name.eq_ignore_ascii_case(digest.as_bytes())) {
            out.extend_from_slice(line);
        }
    }
    out.extend_from_slice(b"\r\n");
}
