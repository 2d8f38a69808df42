//! The queue of a group, in which requests and connections wait for capacity.

mod adaptive_caps;
pub(super) mod caps;
pub mod claim;
mod fair_order;
pub(super) mod loads;
mod losses;
pub mod scheduler;
mod upkeep;
mod wait_queue;

// `wait_queue.rs` imports its locks and atomics from its parent module, so that
// `backends/tests/queue_model.rs` can replace them.
use std::sync;

pub use self::scheduler::{Congestion, FreedCapacity, SubqueueId};
pub use self::upkeep::LimitUpkeep;
pub use self::wait_queue::{
    InFlightGuard, Ticket, TicketRequest, WaitQueue, Waiter, Wakeup, Wakeups,
};
