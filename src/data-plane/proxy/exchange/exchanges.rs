//! The exchanges of a worker.

use weir_base::cold::unlikely;
use weir_base::id::ListenerSlot;
use weir_base::slab::{Key, Slab};

use super::Exchange;
use crate::transport::ExchangeId;
use crate::upstreams::placement::PinnedTable;

/// Maximum number of finished exchanges whose memory is kept: 128 KB, and 256 KB of record buffers
/// with an access log. An exchange is hundreds of bytes, and more of them are in flight than the
/// allocator caches for a thread, so that each allocation would take its slow path.
const SPARE_MAX: usize = 256;

/// The exchanges of a worker.
///
/// A finished exchange keeps only the memory for its head and its log record. Above all it must
/// not keep a table: a replaced table returns to the control thread as soon as no exchange needs
/// it.
pub(crate) struct Exchanges {
    active: Slab<Box<Exchange>>,
    #[expect(clippy::vec_box, reason = "it is the boxes that are kept")]
    spare: Vec<Box<Exchange>>,
    /// An empty table for the spare exchanges, which must not hold on to a real one.
    no_table: PinnedTable,
    /// The position at which [`Exchanges::next_round`] goes on.
    next: u32,
}

impl Exchanges {
    pub(crate) fn new() -> Exchanges {
        Exchanges {
            active: Slab::default(),
            spare: Vec::new(),
            no_table: PinnedTable::default(),
            next: 0,
        }
    }

    /// Adds the exchange of `client`. Its request head began to arrive at `began_micros` and is
    /// complete now.
    #[inline(always)]
    pub(crate) fn begin(
        &mut self,
        client: Key,
        table: PinnedTable,
        listener: ListenerSlot,
        began_micros: u64,
        now_micros: u64,
    ) -> ExchangeId {
        let no_table = &self.no_table;
        let mut exchange = self
            .spare
            .pop()
            .unwrap_or_else(|| Box::new(Exchange::new(PinnedTable::clone(no_table))));
        exchange.client = client;
        exchange.info.listener = listener;
        exchange.attempts.placement.set_table(table);
        exchange.summary.times.started = began_micros;
        exchange.summary.times.head = now_micros.saturating_sub(began_micros);
        ExchangeId(self.active.insert_with(|key| {
            exchange.id = ExchangeId(key);
            exchange
        }))
    }

    /// Returns an exchange that is in progress.
    #[inline]
    pub(crate) fn at(&mut self, id: ExchangeId) -> Option<&mut Exchange> {
        self.active.at_mut(id.0).map(|exchange| &mut **exchange)
    }

    /// Returns an exchange, or `None` if it has ended.
    pub(crate) fn find(&mut self, id: ExchangeId) -> Option<&mut Exchange> {
        self.active.find_mut(id.0).map(|exchange| &mut **exchange)
    }

    /// Does the same as [`Exchanges::find`], only for reading.
    pub(crate) fn peek(&self, id: ExchangeId) -> Option<&Exchange> {
        self.active.find(id.0).map(|exchange| &**exchange)
    }

    /// Returns the exchanges from a position on, each with its position.
    pub(crate) fn iter_from(&self, first: u32) -> impl Iterator<Item = (u32, &Exchange)> {
        let keys = self.active.keys_from(first);
        keys.filter_map(|key| Some((key.index(), self.peek(ExchangeId(key))?)))
    }

    /// Returns up to `count` exchanges, from where the previous round has stopped.
    pub(crate) fn next_round(&mut self, count: usize) -> Vec<ExchangeId> {
        let keys = self.active.keys_from(self.next).take(count);
        let round: Vec<ExchangeId> = keys.map(ExchangeId).collect();
        let last = round.get(count - 1);
        self.next = last.map_or(0, |id| id.0.index() + 1);
        round
    }

    /// Frees the memory of exchanges that have ended; returns whether that was much.
    pub(crate) fn release_memory(&mut self) -> bool {
        self.active.release_memory()
    }

    /// Removes an exchange; [`Exchanges::recycle`] takes it back.
    #[inline]
    pub(crate) fn remove(&mut self, id: ExchangeId) -> Option<Box<Exchange>> {
        self.active.remove(id.0)
    }

    /// Drops the contents of a finished exchange and keeps its memory.
    #[inline(always)]
    pub(crate) fn recycle(&mut self, mut exchange: Box<Exchange>) {
        if unlikely(self.spare.len() == SPARE_MAX) {
            return;
        }
        let record = exchange.log.recycle_record();
        let original = exchange.info.original.recycle();
        *exchange = Exchange::new(PinnedTable::clone(&self.no_table));
        exchange.info.original = original;
        exchange.log.record = record;
        self.spare.push(exchange);
    }
}
