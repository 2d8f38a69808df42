//! Traits for the parts of a link: rings, wake-ups and tables.
//!
//! The two sides are written once against these traits. Production uses rings and eventfds
//! ([`Live`]); the model checker uses instrumented ones and runs the same code through every
//! interleaving of two threads.

use std::sync::Arc;

use rtrb::{Consumer, Producer};
use weir_balance::table::Table;
use weir_base::epoch::Epoch;
use weir_runtime::kick::Kick;

/// The sending end of a bounded ring with one sender and one receiver.
pub trait Outbox<M> {
    /// Returns how many messages the ring can hold.
    fn capacity(&self) -> usize;

    /// Returns how many messages fit now; only this end can reduce the number.
    fn room(&self) -> usize;

    /// Appends a message.
    ///
    /// # Errors
    /// When the ring is full; returns the message.
    fn push(&mut self, message: M) -> Result<(), M>;
}

/// The receiving end of a bounded ring with one sender and one receiver.
pub trait Inbox<M> {
    /// Returns how many messages the ring can hold.
    fn capacity(&self) -> usize;

    /// Reports whether the sender is gone. Once this returns true, every message from the sender is
    /// visible.
    fn is_abandoned(&self) -> bool;

    /// Removes and returns the oldest message.
    fn pop(&mut self) -> Option<M>;
}

/// Wakes the thread at the other end.
///
/// A kick ends the receiver's next sleep, unless the receiver has woken up or cleared its kicks in
/// between. So a sender pushes and then kicks, and a receiver clears its kicks and then pops: the
/// message that a cleared kick announced is in the ring by then. Reversing either order loses
/// wake-ups, which `link::model` shows.
pub trait Signal {
    fn kick(&self);
}

/// A routing table, as far as the protocol knows it.
pub trait Numbered {
    fn epoch(&self) -> Epoch;
}

/// A set of implementations for a link.
pub trait LinkParts {
    /// A shared handle of a routing table.
    type Table: Numbered + Clone;
    /// Receiving ends.
    type Inbox<M>: Inbox<M>;
    /// Sending ends.
    type Outbox<M>: Outbox<M>;
    /// Wake-ups.
    type Signal: Signal;
}

/// The parts used in production.
pub enum Live {}

impl LinkParts for Live {
    type Table = Arc<Table>;
    type Inbox<M> = Consumer<M>;
    type Outbox<M> = Producer<M>;
    type Signal = Kick;
}

impl<M> Outbox<M> for Producer<M> {
    fn capacity(&self) -> usize {
        self.buffer().capacity()
    }

    fn room(&self) -> usize {
        self.slots()
    }

    fn push(&mut self, message: M) -> Result<(), M> {
        let pushed = Producer::push(self, message);
        pushed.map_err(|rtrb::PushError::Full(message)| message)
    }
}

impl<M> Inbox<M> for Consumer<M> {
    fn capacity(&self) -> usize {
        self.buffer().capacity()
    }

    fn is_abandoned(&self) -> bool {
        Consumer::is_abandoned(self)
    }

    fn pop(&mut self) -> Option<M> {
        Consumer::pop(self).ok()
    }
}

impl Signal for Kick {
    fn kick(&self) {
        Kick::kick(self);
    }
}

impl Numbered for Arc<Table> {
    fn epoch(&self) -> Epoch {
        self.epoch
    }
}
