//! The pool of connections to one backend.
//!
//! If the name for TLS follows the Host, a connection serves only requests for its name. All names
//! share the pool and its limit, and the connection that was used longest ago gives way. So clients
//! that invent hosts cannot make the pool grow, or keep other names out of it.

use std::num::NonZeroU64;
use std::sync::Arc;

use weir_balance::backends::availability::BackendAvailability;
use weir_balance::backends::connection_settings::ConnectionSettings;
use weir_balance::backends::queue::WaitQueue;
use weir_balance::table::{Backend, BackendState, BackendTls, Group};
use weir_base::cold::unlikely;
use weir_base::id::WorkerId;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;
use weir_telemetry::stats::{BackendStats, PerWorker};
use weir_tls::VerifiedName;

use crate::transport::pooling::PoolGeneration;
use crate::transport::tls::TlsSocket;
use crate::transport::{Connections, Role};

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
    follows_host: bool,
    generation: PoolGeneration,
    /// The maximum age of connections in seconds, and the number of the period of that length in
    /// which they were opened.
    age_max: Option<NonZeroU64>,
    period: u64,
    /// The number of HTTP/2 streams that the backend last permitted on a connection.
    pub(super) streams_permitted: Option<u32>,
    /// Whether the backend is in the current table.
    pub(super) is_used: bool,
}

impl Pool {
    /// Adopts the settings of a backend in a new table. Returns false if the connections that are
    /// open must not be used again.
    pub(super) fn adopt_settings(&mut self, group: &Group, backend: &Backend) -> bool {
        let is_same = self.generation_for(group, backend).is_some();
        if !is_same {
            self.settings = Some(Arc::clone(&group.transport().connection));
            self.tls.clone_from(&backend.tls);
            self.connections_max = backend.limits.connections_max;
            self.is_http2 = group.transport().http2.is_some();
            self.follows_host = group.transport().connection.follows_host;
            self.generation = self.generation.next();
        }
        is_same
    }

    /// Sets the maximum age of connections. `second` is the time on the clock of this pool.
    pub(super) fn limit_age(&mut self, group: &Group, second: u64) {
        let age_max = group
            .config()
            .connection_age_max
            .and_then(|age| NonZeroU64::new(age.as_secs()));
        if std::mem::replace(&mut self.age_max, age_max) != age_max {
            self.period = age_max.map_or(0, |age_max| second / age_max);
        }
    }

    /// Begins a new generation once in each maximum age, and returns whether it has. So requests
    /// need not look at the age of their connection.
    pub(super) fn renew(&mut self, second: u64) -> bool {
        let Some(age_max) = self.age_max else {
            return false;
        };
        let is_due = std::mem::replace(&mut self.period, second / age_max) != self.period;
        if is_due {
            self.generation = self.generation.next();
        }
        is_due
    }

    /// Returns the generation of a connection that is opened with the settings of `group`; `None`
    /// if these are not the settings of the pool, as for a request that began before a change.
    pub(super) fn generation_for(
        &self,
        group: &Group,
        backend: &Backend,
    ) -> Option<PoolGeneration> {
        let is_same = self.settings.as_ref() == Some(&group.transport().connection)
            && self.tls == backend.tls
            && self.connections_max == backend.limits.connections_max;
        is_same.then_some(self.generation)
    }

    /// Reports whether a connection of this generation may be used again.
    #[inline]
    pub(super) fn accepts(&self, generation: Option<PoolGeneration>) -> bool {
        self.is_used && generation == Some(self.generation)
    }

    /// Returns the settings of a connection, if it may be used again.
    pub(super) fn reusable_settings(
        &self,
        generation: Option<PoolGeneration>,
    ) -> Option<Arc<ConnectionSettings>> {
        let settings = self.settings.as_ref()?;
        self.accepts(generation).then(|| Arc::clone(settings))
    }

    #[inline]
    pub(super) fn is_http2(&self) -> bool {
        self.is_http2
    }

    #[inline]
    pub(super) fn follows_host(&self) -> bool {
        self.follows_host
    }

    /// Returns the position in `idle` of the most recently used connection that a request for
    /// `host` may use. `host` is `None` for the backend's own name.
    #[inline(always)]
    pub(super) fn find<D>(
        &self,
        conns: &Connections<D>,
        host: Option<&VerifiedName>,
    ) -> Option<usize> {
        if unlikely(self.follows_host || host.is_some()) {
            self.find_by_name(conns, host)
        } else {
            self.idle.len().checked_sub(1)
        }
    }

    #[inline(never)]
    fn find_by_name<D>(
        &self,
        conns: &Connections<D>,
        host: Option<&VerifiedName>,
    ) -> Option<usize> {
        self.idle
            .iter()
            .rposition(|key| conns.tls_socket(*key).and_then(TlsSocket::asked_host) == host)
    }

    /// Removes and returns the connection that [`Pool::find`] finds.
    #[inline(always)]
    pub(super) fn take<D>(
        &mut self,
        conns: &Connections<D>,
        host: Option<&VerifiedName>,
    ) -> Option<Key> {
        if unlikely(self.follows_host || host.is_some()) {
            let position = self.find_by_name(conns, host)?;
            Some(self.idle.remove(position))
        } else {
            self.idle.pop()
        }
    }

    /// Removes and returns an HTTP/2 connection for `host` that has no streams.
    #[cold]
    pub(super) fn take_unused<D: Driver>(
        &mut self,
        conns: &Connections<D>,
        host: Option<&VerifiedName>,
    ) -> Option<Key> {
        let position = self.idle.iter().rposition(|key| {
            matches!(conns.role(*key), Some(Role::Http2(session)) if session.stream_count() == 0)
                && conns.tls_socket(*key).and_then(TlsSocket::asked_host) == host
        })?;
        Some(self.idle.remove(position))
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
            stats.for_worker(worker).connections_idle.set(idle);
        }
    }
}
