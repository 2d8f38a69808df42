//! The worker's side of the protocol: applies tables, acknowledges them, returns them.
//!
//! Each user of a table pins it through a worker-local `Rc`, so no request needs an atomic
//! operation for that. A replaced table that is no longer pinned returns to the control thread,
//! which frees it.
//!
//! Every acknowledgement is guaranteed a slot in the ring to the control thread. At most
//! [`unacknowledged_tables_max`] tables are unacknowledged, so that many slots are reserved for
//! acknowledgements, and one more for the final message. Reports and returned tables use only the
//! other slots, and wait on this side while those are full. This happens when many long requests
//! end together, each with a table of its own. Reports are sent before returned tables, so that the
//! backends they name are still in a table of this worker. Failed requests are reported only while
//! no other report waits. Every other report follows from an action of the control thread (it put a
//! backend in use), so no more reports wait than there are backends.

use std::collections::VecDeque;
use std::rc::Rc;

use weir_balance::backends::attempt::HealthReport;
use weir_base::epoch::Epoch;

use crate::parts::{Inbox, LinkParts, Live, Numbered, Outbox, Signal};
use crate::{FromWorker, ToWorker, unacknowledged_tables_max};

/// A table in use on this worker.
pub type Pinned<T> = Rc<T>;

/// The worker's end of a link, to be moved to its thread.
pub struct WorkerEnd<P: LinkParts = Live> {
    pub(super) from_control: P::Inbox<ToWorker<P::Table>>,
    pub(super) to_control: P::Outbox<FromWorker<P::Table>>,
    /// Wakes this worker when the control thread has sent a message.
    pub kicked: P::Signal,
    /// Must be the last field. Fields are dropped in order, and dropping this one wakes the control
    /// thread, which must then find the rings abandoned.
    pub(super) kick_control: LastKick<P::Signal>,
}

/// Kicks once more when it is dropped, so that the control thread notices at once when a worker
/// ends without a final message.
pub(super) struct LastKick<S: Signal>(pub(super) S);

impl<S: Signal> Drop for LastKick<S> {
    fn drop(&mut self) {
        self.0.kick();
    }
}

/// The worker's end of the link, in use on its thread, and the tables this worker has.
pub struct WorkerSide<P: LinkParts = Live> {
    end: WorkerEnd<P>,
    /// The table by which new requests are routed.
    current: Option<Pinned<P::Table>>,
    /// Replaced or rejected tables that have not been returned to the control thread.
    pub(super) leaving: Vec<Pinned<P::Table>>,
    /// Reports waiting for room in the ring.
    reports: VecDeque<HealthReport>,
    /// Number of slots in the ring to the control thread that returned tables must leave free.
    pub(super) reserved: usize,
}

impl<P: LinkParts> WorkerSide<P> {
    /// Creates a side without a table.
    #[must_use]
    pub fn new(end: WorkerEnd<P>) -> Self {
        let final_message = 1;
        let reserved = unacknowledged_tables_max(end.from_control.capacity()) + final_message;
        WorkerSide {
            end,
            current: None,
            leaving: Vec::new(),
            reports: VecDeque::new(),
            reserved,
        }
    }

    /// Returns the next message. After every kick, clear the kick first, then call this until it
    /// returns `None`.
    pub fn next_message(&mut self) -> Option<ToWorker<P::Table>> {
        self.end.from_control.pop()
    }

    /// Reports whether the control thread is gone.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.end.from_control.is_abandoned()
    }

    /// Returns the table by which new requests are routed.
    #[must_use]
    pub fn current(&self) -> Option<&Pinned<P::Table>> {
        self.current.as_ref()
    }

    /// Returns the epoch by which new requests are routed; 0 before the first table.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        let current = self.current();
        current.map_or(Epoch(0), |table| table.epoch())
    }

    /// Returns all tables that this worker may still use.
    pub fn tables(&self) -> impl Iterator<Item = &Pinned<P::Table>> {
        self.current.iter().chain(&self.leaving)
    }

    /// Reports whether replaced tables are still in use on this worker.
    #[must_use]
    pub fn has_old_tables(&self) -> bool {
        !self.leaving.is_empty()
    }

    /// Pins a table that is newer than the current one. Any other table is rejected and goes back
    /// to the control thread.
    pub fn admit(&mut self, table: P::Table) -> Option<Pinned<P::Table>> {
        let newer = self.epoch() < table.epoch();
        let table = Rc::new(table);
        if newer {
            return Some(table);
        }
        self.leaving.push(table);
        self.give_back();
        None
    }

    /// Replaces the current table with `table`, which was admitted, acknowledges it, and sends back
    /// the tables that are no longer used.
    pub fn adopt(&mut self, table: Pinned<P::Table>) {
        let epoch = table.epoch();
        self.leaving.extend(self.current.replace(table));
        self.send(FromWorker::Adopted(epoch));
        self.give_back();
    }

    /// Sends a report, now or when there is room.
    pub fn report(&mut self, report: HealthReport) {
        self.reports.push_back(report);
        self.send_reports();
    }

    /// Reports whether some reports still wait for room in the ring.
    #[must_use]
    pub fn has_waiting_reports(&self) -> bool {
        !self.reports.is_empty()
    }

    /// Returns unused tables to the control thread, as far as there is room, after any waiting
    /// reports. Call it regularly: a table that is pinned, or finds no room, waits for the next
    /// call.
    pub fn give_back(&mut self) {
        self.send_reports();
        let mut index = 0;
        while index < self.leaving.len() {
            if Rc::strong_count(&self.leaving[index]) > 1 {
                index += 1;
                continue;
            }
            if !self.has_room() {
                return;
            }
            if let Ok(table) = Rc::try_unwrap(self.leaving.swap_remove(index)) {
                self.send(FromWorker::Retired(table));
            }
        }
    }

    /// Sends the final message: every connection ended, `cut` of them aborted.
    pub fn stopped(&mut self, cut: usize) {
        self.give_back();
        self.send(FromWorker::Stopped { cut });
    }

    fn send_reports(&mut self) {
        while self.has_room() {
            let Some(report) = self.reports.pop_front() else {
                return;
            };
            self.send(FromWorker::Reported(report));
        }
    }

    /// Reports whether there is room beyond the slots that acknowledgements need.
    fn has_room(&self) -> bool {
        self.end.to_control.room() > self.reserved
    }

    fn send(&mut self, message: FromWorker<P::Table>) {
        let full = self.end.to_control.push(message).is_err();
        debug_assert!(!full, "room was counted");
        self.end.kick_control.0.kick();
    }
}
