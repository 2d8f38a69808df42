//! Compresses the bodies of responses, after all other events of an iteration.
//!
//! Content waits in its exchange, and exchanges take turns. A turn compresses what has arrived and
//! sends all of it, so nothing is held back and no timer is needed. An iteration has a budget of
//! bytes, which bounds the delay of all other requests. If a worker falls behind, new responses go
//! out plain.

use std::collections::VecDeque;

use weir_base::fault::Fault;
use weir_base::limits::COMPRESSION_BACKLOG_BYTES;
use weir_runtime::driver::Driver;

use super::response::response_queued;
use super::step::Step;
use crate::context::WorkerContext;
use crate::exchange::encoders::Encoders;
use crate::exchange::flow::Progress;
use crate::exchange::{ClientBytes, CompressedBody, Exchange};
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
    /// The output of the current turn, in the form in which it is sent to the client.
    out: Vec<u8>,
}

impl Compressor {
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Reports whether the backlog is too large to compress new responses.
    pub(crate) fn is_behind(&self) -> bool {
        self.backlog >= COMPRESSION_BACKLOG_BYTES
    }

    /// Gives a body a turn, unless it waits for one already, and counts its current content.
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

    /// Removes and returns the exchange whose turn it is.
    pub(super) fn next(&mut self) -> Option<ExchangeId> {
        let (id, work) = self.queue.pop_front()?;
        self.first_turn += 1;
        self.backlog -= work;
        Some(id)
    }

    /// Compresses a part of the content of a response, and queues it for the client.
    pub(super) fn take_turn<D: Driver>(
        &mut self,
        cx: &mut WorkerContext<D>,
        exchange: &mut Exchange,
    ) -> Step {
        let id = exchange.id();
        let response = exchange.response_mut();
        let has_begun = response.compressed().is_some_and(CompressedBody::has_begun);
        let stats = &cx.conns.stats.compression;
        self.out.clear();
        let Some(body) = response.write_turn(id, &mut self.encoders, stats, &mut self.out) else {
            return Step::Abort(Fault::Overload);
        };
        if body.has_content() {
            self.enqueue(id, body);
        }
        let is_complete = body.is_complete();
        let mut out = &self.out[..];
        if !has_begun {
            let mut block = cx.conns.driver.buffers().empty();
            out = &out[block.append(out)..];
            exchange.send_to_client(&mut cx.conns, cx.worker, ClientBytes::Message(&[], block));
        }
        exchange.send_to_client(&mut cx.conns, cx.worker, ClientBytes::Bytes(out));
        if is_complete {
            response_queued(cx, exchange)
        } else {
            Step::Continue(Progress::Compressed)
        }
    }
}

/// Sends the head of a response that has broken off before its first turn. A client that gets no
/// byte at all may send its request again.
#[cold]
pub(super) fn send_waiting_head<D: Driver>(cx: &mut WorkerContext<D>, exchange: &mut Exchange) {
    let body = exchange.response_mut().compressed_mut();
    if let Some(head) = body.and_then(CompressedBody::take_head) {
        exchange.send_to_client(&mut cx.conns, cx.worker, ClientBytes::Bytes(&head));
    }
}
