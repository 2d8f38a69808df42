//! The pool of connections to one backend.

use std::sync::Arc;

use weir_balance::backends::availability::BackendAvailability;
use weir_balance::backends::connection_settings::ConnectionSettings;
use weir_balance::backends::queue::WaitQueue;
use weir_balance::table::{Backend, BackendState, BackendTls, Group};
use weir_base::id::WorkerId;
use weir_base::slab::Key;
use weir_telemetry::stats::{BackendStats, PerWorker};

use crate::transport::pooling::PoolGeneration;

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
    /// The settings of its connections; `None` until the slot has had a backend.
    settings: Option<Arc<ConnectionSettings>>,
    tls: Option<Box<BackendTls>>,
    connections_max: Option<u32>,
    is_http2: bool,
    generation: PoolGeneration,
    /// The number of HTTP/2 streams that the backend last permitted on a connection.
    pub(super) streams_permitted: Option<u32>,
    /// Whether the backend is in the present table.
    pub(super) is_used: bool,
}

impl Pool {
    /// Adopts the settings of a backend in a new table. Returns false if the connections that are
    /// open must not be used again.
    pub(super) fn adopt_settings(&mut self, group: &Group, backend: &Backend) -> bool {
        let is_same = self.generation_for(group, backend).is_some();
        if !is_same {
            self.settings = Some(Arc::clone(&group.connection));
            self.tls.clone_from(&backend.tls);
            self.connections_max = backend.connections_max;
            self.is_http2 = group.http2.is_some();
            self.generation = self.generation.next();
        }
        is_same
    }

    /// Returns the generation of a connection that is opened with the settings of `group`; `None`
    /// if these are not the settings of the pool, as for a request that began before a change.
    pub(super) fn generation_for(
        &self,
        group: &Group,
        backend: &Backend,
    ) -> Option<PoolGeneration> {
        let is_same = self.settings.as_ref() == Some(&group.connection)
            && self.tls == backend.tls
            && self.connections_max == backend.connections_max;
        is_same.then_some(self.generation)
    }

    /// Reports whether a connection of this generation may be used again.
    #[inline]
    pub(super) fn accepts(&self, generation: Option<PoolGeneration>) -> bool {
        self.is_used && generation == Some(self.generation)
    }

    /// Returns the settings of a connection, if it may be used again.
    pub(super) fn settings_of(
        &self,
        generation: Option<PoolGeneration>,
    ) -> Option<Arc<ConnectionSettings>> {
        self.settings.clone().filter(|_| self.accepts(generation))
    }

    #[inline]
    pub(super) fn is_http2(&self) -> bool {
        self.is_http2
    }

    pub(super) fn is_in_maintenance(&self) -> bool {
        let standing = self.standing.as_ref();
        standing.is_some_and(|standing| standing.word().state() == BackendState::Maint)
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
