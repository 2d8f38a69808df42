//! The protocol and the messages between the control thread and one worker.
//!
//! The control thread publishes a table ([`control_side`]). The worker applies it, acknowledges it
//! and, once nothing uses it any more, sends it back ([`worker_side`]) to be freed on the control
//! thread. Both directions are lock-free single-producer single-consumer rings (`rtrb`); a sender
//! kicks the other side's eventfd. Both sides are generic over [`parts`], so that `model` runs this
//! very code through every interleaving of the threads.

pub mod authentication;
pub mod carrying;
pub mod connection_dump;
pub mod control_side;
pub mod parts;
pub mod worker_side;

#[cfg(test)]
mod tests;

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use rtrb::RingBuffer;
use weir_balance::backends::attempt::HealthReport;
use weir_balance::table::Table;
use weir_base::address::Address;
use weir_base::connection_id::SocketIdentity;
use weir_base::epoch::Epoch;
use weir_base::id::ListenerSlot;
use weir_base::limits::{FROM_WORKER_MAX, TO_WORKER_MAX};
use weir_runtime::kick::Kick;

use crate::control_side::ControlEnd;
use crate::worker_side::{LastKick, WorkerEnd};

/// A message from the control thread to a worker.
pub enum ToWorker<T = Arc<Table>> {
    /// Route new requests by this table, accept on these sockets, and stop accepting on listeners
    /// that the table no longer has.
    Adopt {
        /// The new table; rejected unless its epoch is newer.
        table: T,
        /// This worker's listening sockets for listeners that are new in this table.
        sockets: Vec<ListenSocket>,
    },
    /// Accept no new connections, finish those in progress, then stop. A second `Drain` can only
    /// shorten the time limits.
    Drain(DrainLimits),
    /// Stop at once.
    Stop,
}

/// Time limits for a worker that drains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainLimits {
    /// Time after which connections still open are aborted; `None` for never.
    pub within: Option<Duration>,
    /// Time for which idle client connections stay open. A request that is already on its way is
    /// still served, with `Connection: close`.
    pub drain_idle_timeout: Duration,
    /// True if another process goes on, which may ask for the flows of udp listeners.
    pub is_replaced: bool,
}

/// A bound and listening socket for one worker: its own (SO_REUSEPORT) or, for a unix socket, a
/// duplicate, because a path has only one socket. A worker may have several sockets for one
/// listener, if a process with more workers handed them over.
pub struct ListenSocket {
    pub listener: ListenerSlot,
    /// The bound address, with the port resolved.
    pub address: Address,
    /// The socket. The worker owns it; the control thread keeps a weak reference, to pass a
    /// duplicate to another process.
    pub fd: Arc<OwnedFd>,
    /// Set if it is a UDP socket for HTTP/3.
    pub quic: Option<QuicAssignment>,
    /// True if a previous process may have flows of a udp listener at it.
    pub has_old_flows: bool,
}

/// The place of a UDP socket among those of its address.
#[derive(Clone)]
pub struct QuicAssignment {
    pub identity: SocketIdentity,
    /// The number with which this process has marked the socket as its own. Another number shows
    /// that a newer process has taken it.
    pub reader: u32,
    /// All sockets of the address. They stay open together, because the kernel renumbers the others
    /// when one is closed.
    pub group: Arc<[Arc<OwnedFd>]>,
}

/// A message from a worker to the control thread.
pub enum FromWorker<T = Arc<Table>> {
    /// The worker routes new requests by this epoch from now on.
    Adopted(Epoch),
    /// An observation about a backend.
    Reported(HealthReport),
    /// No request uses this table any more; the receiver frees it.
    Retired(T),
    /// Every connection ended, or the drain deadline passed; the worker's thread ends.
    Stopped {
        /// Connections aborted at the deadline.
        cut: usize,
    },
}

/// Returns how many tables a worker may leave unacknowledged if the ring towards it has `capacity`
/// slots. That always leaves room for one drain and one stop message.
#[must_use]
pub const fn unacknowledged_tables_max(capacity: usize) -> usize {
    capacity - 2
}

// Leaves room for returned tables beside the acknowledgements and the final message.
const _: () = assert!(FROM_WORKER_MAX > unacknowledged_tables_max(TO_WORKER_MAX) + 1);

/// Creates both ends of a link. `kick_control` is shared by all workers.
///
/// # Errors
/// When no eventfd can be created.
pub fn link(kick_control: &Kick) -> std::io::Result<(ControlEnd, WorkerEnd)> {
    let (to_worker, from_control) = RingBuffer::new(TO_WORKER_MAX);
    let (to_control, from_worker) = RingBuffer::new(FROM_WORKER_MAX);
    let kick = Kick::new()?;
    let control = ControlEnd {
        to_worker,
        from_worker,
        kick_worker: kick.clone(),
    };
    let worker = WorkerEnd {
        from_control,
        to_control,
        kicked: kick,
        kick_control: LastKick(kick_control.clone()),
    };
    Ok((control, worker))
}
