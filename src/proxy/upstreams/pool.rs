//! The pool of connections to one backend.

use weir_balance::availability::BackendAvailability;
use weir_balance::queue::WaitQueue;
use weir_balance::table::{BackendState, BackendTls};
use weir_base::id::WorkerId;
use weir_base::slab::Key;
use weir_config::GroupHttp2;
use weir_telemetry::stats::{BackendStats, PerWorker};

/// The connections of a worker to one backend.
#[derive(Default)]
pub(super) struct Pool {
    /// Idle connections, the most recently used on top. With HTTP/2, the connections that may take
    /// one more request.
    pub(super) idle: Vec<Key>,
    /// The number of idle connections that was last published.
    published: u32,
    pub(super) stats: Option<PerWorker<BackendStats>>,
    pub(super) standing: Option<BackendAvailability>,
    /// The queue of requests and clients that wait for a connection, if connections are limited.
    pub(super) queue: Option<WaitQueue>,
    /// The TLS settings of its idle connections.
    pub(super) tls: Option<Box<BackendTls>>,
    /// The limits of HTTP/2, if the backend speaks it.
    pub(super) http2: Option<GroupHttp2>,
    /// The number of HTTP/2 streams that the backend last permitted on a connection.
    pub(super) streams_permitted: Option<u32>,
    /// Whether the backend is in the present table.
    pub(super) is_used: bool,
}

impl Pool {
    pub(super) fn is_in_maintenance(&self) -> bool {
        let standing = self.standing.as_ref();
        standing.is_some_and(|it| it.word().state() == BackendState::Maint)
    }

    /// Whether another worker may need the permit of a connection.
    pub(super) fn is_needed_by_others(&self) -> bool {
        self.stats.as_ref().is_some_and(|stats| stats.workers() > 1)
            && self.queue.as_ref().is_some_and(|queue| !queue.is_empty())
    }

    /// Publishes the number of idle connections, if it has changed.
    pub(super) fn publish(&mut self, worker: WorkerId) {
        let idle = u32::try_from(self.idle.len()).unwrap_or(u32::MAX);
        if idle != self.published
            && let Some(stats) = &self.stats
        {
            self.published = idle;
            stats.of(worker).connections_idle.set(idle);
        }
    }
}
