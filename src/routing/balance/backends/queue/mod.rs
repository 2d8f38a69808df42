//! The queue of a group, in which requests and connections wait for capacity.

pub mod claim;
mod fair_order;
pub mod lines;
mod losses;
mod wait_queue;

// `wait_queue.rs` imports its locks and atomics from its parent module, so that
// `backends/tests/queue_model.rs` can replace them.
use std::sync;

pub use self::lines::{Congestion, FreedCapacity, LineId};
pub use self::wait_queue::{Call, Calls, InFlightGuard, Ticket, TicketRequest, WaitQueue, Waiter};
