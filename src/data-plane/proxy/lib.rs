//! The data plane: what one worker does with connections.
//!
//! A [`worker`] consists of parts that own their state. [`transport`] moves bytes, [`http`]
//! serves HTTP, and [`tcp`] relays connections. What happens to a request is decided by its
//! [`exchange`]. README.md has the floors and the decisions.
//!
//! The code that serves a request is larger than the L1 instruction cache, and fetching it takes
//! longer than running it. Therefore code that an ordinary request does not run is marked `#[cold]`
//! or [`unlikely`](weir_base::cold::unlikely), which places it elsewhere; code that every request
//! runs is `#[inline(always)]` where it has few callers; and a connection is looked up only once
//! where possible.

mod context;
mod exchange;
mod http;
mod journal;
mod listeners;
mod tcp;
#[cfg(test)]
mod tests;
mod transport;
mod udp;
mod upstreams;
mod worker;

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use weir_base::id::WorkerId;
use weir_link::authentication::Authenticator;
use weir_link::connection_dump::DumpResponder;
use weir_link::worker_side::WorkerEnd;
use weir_runtime::driver::{Driver, IoKind};
use weir_runtime::epoll::EpollDriver;
use weir_runtime::executor;
use weir_runtime::kick::Kick;
use weir_runtime::process::resource_usage::ResourceSampler;
use weir_runtime::ring::RingDriver;
use weir_telemetry::access_log::AccessLogSender;
use weir_telemetry::stats::WorkerStats;

pub use crate::listeners::inboxes::ClientInboxes;
pub use crate::transport::spool::space::BufferSpace;
pub use crate::upstreams::shared_pool;
use crate::upstreams::shared_pool::SharedPool;
use crate::worker::Worker;
use crate::worker::recovery::GuardedWorker;

/// The parameters of a worker.
pub struct WorkerSetup {
    pub worker: WorkerId,
    /// CPU to pin it to; `None` leaves it to the kernel's scheduler.
    pub cpu: Option<usize>,
    /// Its end of the link to the control thread.
    pub link: WorkerEnd,
    /// Receives the inquiries of operators.
    pub dump_responder: DumpResponder,
    /// Receives access log records, if an access log is configured.
    pub access_log: Option<AccessLogSender>,
    /// One in this many traces that begin here is recorded; `None` if tracing is off.
    pub traces: Option<u32>,
    pub io: IoKind,
    /// Time for which it polls the network cards before it sleeps; `None` for no polling.
    pub busy_poll: Option<Duration>,
    /// Samples the use of descriptors and memory; shared by all threads.
    pub gauges: Arc<ResourceSampler>,
    pub stats: Arc<WorkerStats>,
    /// Holds idle connections that workers give to each other.
    pub shared_pool: Arc<SharedPool>,
    /// Holds new connections that workers pass to each other.
    pub inboxes: Arc<ClientInboxes>,
    /// The space for buffered bodies; shared by all workers.
    pub buffer_space: Arc<BufferSpace>,
    /// Verifies passwords and asks other services whether a request may pass.
    pub authenticator: Arc<dyn Authenticator>,
    /// Seed of its random numbers.
    pub seed: u64,
}

/// Starts a worker; its thread ends after `ToWorker::Stop` or a finished drain.
///
/// # Errors
/// When the thread cannot be created. If the driver cannot be created, the thread logs that and
/// ends; the control thread sees its link abandoned.
pub fn spawn(setup: WorkerSetup) -> io::Result<JoinHandle<()>> {
    match setup.io {
        IoKind::Epoll => spawn_over(setup, EpollDriver::new),
        IoKind::IoUring => spawn_over(setup, RingDriver::new),
    }
}

fn spawn_over<D: Driver + 'static>(
    setup: WorkerSetup,
    make: fn(Kick) -> io::Result<D>,
) -> io::Result<JoinHandle<()>> {
    let name = format!("weir-{}", setup.worker.0);
    let cpu = setup.cpu;
    executor::spawn(&name, cpu, setup.io, move || {
        let worker = setup.worker.0;
        let io = setup.io.name();
        setup
            .stats
            .io_uring
            .set(u32::from(setup.io == IoKind::IoUring));
        let kicked = setup.link.kicked.clone();
        let busy_poll = setup.busy_poll;
        let new_driver = move || match make(kicked.clone()) {
            Ok(mut driver) => {
                if let Some(span) = busy_poll
                    && let Err(error) = driver.poll_cards(span)
                {
                    // Not fatal: the worker then sleeps without polling, as it does by default.
                    tracing::warn!(%error, worker, "busy polling needs Linux 6.9");
                }
                Some(driver)
            }
            Err(error) => {
                tracing::error!(%error, worker, io, "cannot create the I/O driver");
                None
            }
        };
        Some(GuardedWorker::new(
            Worker::new(setup, new_driver()?),
            new_driver,
        ))
    })
}
