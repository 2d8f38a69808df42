//! The backends as a worker sees them: connections to them, idle ones in pools, the next attempt of
//! a request, and what requests show about their health.
//!
//! Each worker keeps its own idle connections per backend and reuses the most recently used one. A
//! connection goes into the pool only when the framing of everything on it is provably done.
//!
//! Counted as failures of a backend: a failed connection attempt, a connection that broke off
//! before the response began, a response that did not arrive in time, and a status of 500 and
//! above. Any other response is a success. A pooled connection that died while idle counts as
//! neither, because backends may close idle connections. Failures after the head of a response are
//! not counted either, because the status has been counted already.

pub(super) mod carried;
mod connect;
pub(crate) mod connection_view;
pub(super) mod current_table;
pub(super) mod failures;
pub(super) mod flows;
mod held_text;
mod http2;
mod new_table;
pub(super) mod placement;
mod pool;
pub(super) mod private;
pub(super) mod reserved;
pub(crate) mod sent_attempt;
pub mod shared_pool;
pub(super) mod stateful;
pub(crate) mod wait_end;
pub(crate) mod wait_total;

use std::collections::HashMap;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;

use rustix::io::Errno;
use weir_balance::backends::attempt::{
    AbandonedWork, Attempt, AttemptRequest, Attempts, ConnectionPermits, HealthReport, LocalGroup,
};
use weir_balance::backends::availability::{ClientMark, ExchangeResult};
use weir_balance::backends::limit::LimitReached;
use weir_balance::backends::queue::claim::UrlName;
use weir_balance::backends::queue::{FreedCapacity, LimitUpkeep, Ticket, Wakeups};
use weir_balance::table::{Backend, Group, Table};
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::id::{BackendIndex, BackendSlot, GroupIndex, WorkerId};
use weir_base::slab::Key;
use weir_base::time::ticks::ticks;
use weir_http::is_whole_response;
use weir_runtime::driver::{Driver, UNUSABLE_CLIENT};
use weir_telemetry::stats::BackendStats;
use weir_tls::VerifiedName;

use self::failures::{FailureCounts, classify_error, is_backend_error};
use self::placement::{BackendSearch, Placement};
use self::reserved::Reservation;
use self::shared_pool::{SharedConnection, SharedPool};
use crate::transport::clock::LoopTime;
use crate::transport::pooling::{ConnectionNeeds, hold};
use crate::transport::{Connections, Next, Role, Roles, is_refusal};
use connect::connect;
pub(super) use connect::{FailedAttempt, Upstream, header_for, write_header};
pub(super) use new_table::{apply_table, close_outdated};
use pool::Pool;
use private::PrivateConnections;

/// Longest wait for a backend to close a connection that weir has closed.
const CLOSING_MAX: Duration = Duration::from_secs(1);

pub(super) enum AttemptConnection {
    /// An idle connection from the pool.
    Idle(Key),
    /// A connection that is being established.
    New(OwnedFd),
    /// An idle connection of another worker.
    Shared(Box<SharedConnection>),
    /// A new stream of this HTTP/2 connection.
    Stream(Key),
}

pub(super) struct Upstreams {
    worker: WorkerId,
    seed: u64,
    /// Indexed by group slot.
    groups: Vec<LocalGroup>,
    /// Indexed by backend slot.
    pools: Vec<Pool>,
    /// The backends in the current table that have a connection limit.
    limited: Vec<(GroupIndex, BackendIndex)>,
    private: PrivateConnections,
    /// Idle connections that other workers gave away.
    shared: Arc<SharedPool>,
    /// The number of times workers had asked for idle connections when this one last gave some
    /// away.
    requests_completed: usize,
    /// Changes of health that the control thread must learn of.
    reports: Vec<HealthReport>,
    pub(super) failures: FailureCounts,
    /// The error of a connection that could not be opened for lack of a resource.
    exhausted: Option<Errno>,
    /// Notifications of free capacity for requests and connections that wait on this worker.
    pub(super) wakeups: Wakeups,
    pub(super) upkeep: LimitUpkeep,
    /// The requests whose clients have left, by the connections on which they may yet get a
    /// response.
    abandoned: HashMap<Key, AbandonedWork>,
}

impl Upstreams {
    pub(super) fn new(
        worker: WorkerId,
        seed: u64,
        wakeups: Wakeups,
        shared: Arc<SharedPool>,
    ) -> Upstreams {
        Upstreams {
            wakeups,
            requests_completed: shared.requests(),
            shared,
            worker,
            seed,
            private: PrivateConnections::default(),
            groups: Vec::new(),
            pools: Vec::new(),
            limited: Vec::new(),
            reports: Vec::new(),
            failures: FailureCounts::default(),
            exhausted: None,
            upkeep: LimitUpkeep::default(),
            abandoned: HashMap::new(),
        }
    }

    #[inline(always)]
    pub(super) fn worker(&self) -> WorkerId {
        self.worker
    }

    /// Returns the counters of a backend, which may have left the table.
    #[inline]
    pub(super) fn stats(&self, slot: BackendSlot) -> Option<&BackendStats> {
        let stats = self.pools.get(slot.index())?.stats.as_ref()?;
        Some(stats.for_worker(self.worker))
    }

    /// Has the policy choose a backend, unless an attempt was already `admitted`, and takes a
    /// connection to it from the pool or opens one. Only HTTP uses `pooled` connections.
    ///
    /// # Errors
    /// The fault to report if no attempt is possible.
    #[inline(always)]
    pub(super) fn choose_backend<D: Driver>(
        &mut self,
        conns: &Connections<D>,
        placement: &mut Placement,
        pooled: bool,
        mut admitted: Option<Attempt>,
    ) -> Result<(Attempt, AttemptConnection), Fault> {
        let reservation = placement.reservation();
        // After a failure, a reserved connection could be as stale as the one before it.
        let owner = match reservation {
            Some(Reservation::Client(owner))
                if pooled && admitted.is_none() && !placement.attempts().has_failed() =>
            {
                Some(owner)
            }
            _ => None,
        };
        let BackendSearch {
            group,
            attempts,
            affinity,
            text,
            needs,
            client,
            has_long_head,
            retries_max,
        } = placement.search().ok_or(Fault::NoRoute)?;
        // A connection with a PROXY header serves one client.
        let pooled = pooled
            && reservation.is_none()
            && group.transport().proxy_protocol.is_none()
            && !needs.is_some_and(|needs| needs.is_http1);
        let host = needs.and_then(|needs| needs.server_name.as_ref());
        loop {
            let pools = &self.pools;
            let shared = &self.shared;
            let request = AttemptRequest {
                group,
                affinity,
                text,
                now_micros: conns.clock.now.unix_micros(),
                retries_max,
                has_idle: &|slot| {
                    pooled && (pools[slot.index()].find(conns, host).is_some() || shared.has(slot))
                },
            };
            let local = &mut self.groups[group.slot().index()];
            let mut attempt = match unlikely(admitted.take()) {
                Some(attempt) => attempt,
                None => attempts.next(&request, local)?,
            };
            let idle = if unlikely(group.transport().http2.is_some() && pooled) {
                self.take_slot(conns, group, &mut attempt, host, has_long_head)?
            } else if let Some(owner) = unlikely(owner) {
                let wanted = group.backends()[attempt.backend.index()].slot;
                let reserved = self.private.reserved.take(owner, |slot, _| slot == wanted);
                reserved.map(AttemptConnection::Idle)
            } else {
                self.take_idle(conns, group, &mut attempt, host)?
            };
            match self.start(conns, attempts, group, &attempt, idle, client) {
                Ok(connection) => return Ok((attempt, connection)),
                Err(error) => {
                    if is_backend_error(error) {
                        attempts.failed(attempt.backend, Fault::ConnectFailed);
                    }
                    self.not_started(group, attempt, error, conns.clock.now)?;
                }
            }
        }
    }

    /// Starts a hedge, if another healthy backend is available and the retry budget permits it.
    #[cold]
    pub(super) fn hedge<D: Driver>(
        &mut self,
        conns: &Connections<D>,
        placement: &mut Placement,
        pooled: bool,
    ) -> Option<(Attempt, AttemptConnection)> {
        let pooled = pooled && placement.reservation().is_none();
        let search = placement.search()?;
        let group = search.group;
        if !group.queue().waiting.is_empty() {
            // A hedge would take capacity from a request that has no backend yet.
            return None;
        }
        let pooled = pooled && group.transport().proxy_protocol.is_none();
        let host = search.needs.and_then(|needs| needs.server_name.as_ref());
        let pools = &self.pools;
        let request = AttemptRequest {
            group,
            affinity: search.affinity,
            text: search.text,
            now_micros: conns.clock.now.unix_micros(),
            retries_max: search.retries_max,
            has_idle: &|slot| pooled && pools[slot.index()].find(conns, host).is_some(),
        };
        let local = &mut self.groups[group.slot().index()];
        let mut attempt = search.attempts.hedge(&request, local)?;
        let idle = if group.transport().http2.is_some() && pooled {
            self.take_slot(conns, group, &mut attempt, host, search.has_long_head)
                .ok()?
        } else {
            self.take_idle(conns, group, &mut attempt, host).ok()?
        };
        match self.start(conns, search.attempts, group, &attempt, idle, None) {
            Ok(connection) => Some((attempt, connection)),
            Err(error) => {
                let _ = self.not_started(group, attempt, error, conns.clock.now);
                None
            }
        }
    }

    /// Takes the idle connection for `attempt`, if it is to use one.
    ///
    /// # Errors
    /// If another worker took that connection and no new one is permitted.
    #[inline(always)]
    fn take_idle<D: Driver>(
        &mut self,
        conns: &Connections<D>,
        group: &Group,
        attempt: &mut Attempt,
        host: Option<&VerifiedName>,
    ) -> Result<Option<AttemptConnection>, Fault> {
        if attempt.connection.is_some() {
            return Ok(None);
        }
        let backend = &group.backends()[attempt.backend.index()];
        let pool = &mut self.pools[backend.slot.index()];
        // The pool has HTTP/2 connections if the group was changed to HTTP/2 after the request was
        // routed.
        let idle = if unlikely(pool.is_http2()) {
            None
        } else {
            pool.take(conns, host)
        };
        let Some(upstream) = idle else {
            return self.take_shared(conns, group, attempt);
        };
        if unlikely(pool.queue.is_some()) {
            pool.publish(self.worker);
        }
        Ok(Some(AttemptConnection::Idle(upstream)))
    }

    #[cold]
    fn take_shared<D: Driver>(
        &mut self,
        conns: &Connections<D>,
        group: &Group,
        attempt: &mut Attempt,
    ) -> Result<Option<AttemptConnection>, Fault> {
        let backend = &group.backends()[attempt.backend.index()];
        while let Some(connection) = self.shared.take(backend.slot) {
            // TLS connections are not shared, so this one is useless if the group uses TLS now.
            // Bytes that have arrived since would be taken for the next response.
            let is_usable =
                backend.tls.is_none() && connection.settings == group.transport().connection;
            if is_usable && !conns.driver.has_input(connection.socket.as_fd()) {
                return Ok(Some(AttemptConnection::Shared(Box::new(connection))));
            }
            conns.driver.close_now(connection.socket);
        }
        let permits = group.take_connection(backend);
        attempt.connection = Some(permits.map_err(|_| Fault::GroupFull)?);
        Ok(None)
    }

    /// Starts a connection for `attempt`, unless it uses an idle one.
    #[inline(always)]
    fn start<D: Driver>(
        &mut self,
        conns: &Connections<D>,
        attempts: &mut Attempts,
        group: &Group,
        attempt: &Attempt,
        idle: Option<AttemptConnection>,
        client: Option<&IpAddr>,
    ) -> Result<AttemptConnection, Errno> {
        let backend = &group.backends()[attempt.backend.index()];
        let local = &mut self.groups[group.slot().index()];
        let turn = &mut local.source_turn;
        let connection = match idle {
            Some(connection) => {
                backend.stats.for_worker(self.worker).reuses.inc();
                Ok(connection)
            }
            None => {
                connect(&conns.driver, backend, group, client, turn).map(AttemptConnection::New)
            }
        };
        match connection {
            Err(error) if !is_backend_error(error) => attempts.skip(attempt.backend),
            _ => attempts.sent(group, local, attempt, conns.clock.now.unix_micros()),
        }
        connection
    }

    /// Counts an attempt whose connection could not be started. If that is for lack of a local
    /// resource, it is no fault of the backend.
    ///
    /// # Errors
    /// When a local resource ran out, so that connections to other backends would fail as well.
    /// This does not include ports and the queue of a unix socket, which can run out for a single
    /// backend.
    #[cold]
    fn not_started(
        &mut self,
        group: &Group,
        attempt: Attempt,
        error: Errno,
        now: LoopTime,
    ) -> Result<(), Fault> {
        if error == UNUSABLE_CLIENT {
            return self.failures.add_unusable_client(group);
        }
        let backend = &group.backends()[attempt.backend.index()];
        tracing::debug!(%error, backend = %backend.id, "connect failed");
        backend.stats.for_worker(self.worker).connect_failures.inc();
        if is_refusal(error) {
            backend.standing.begin_refusing(now.unix_micros());
        }
        if is_backend_error(error) {
            let result = ExchangeResult::ConnectFailed;
            self.record_at(
                group,
                attempt.backend,
                result,
                || ClientMark::from(None),
                now,
            );
            let reason = classify_error(error, false);
            let failures = &mut self.failures;
            failures.add(group, Some(attempt.backend), Fault::ConnectFailed, reason);
        } else if !matches!(error, Errno::ADDRNOTAVAIL | Errno::AGAIN) {
            self.exhausted = Some(error);
            return Err(Fault::Overload);
        }
        Ok(())
    }

    /// Returns the last error that kept a connection from being opened for lack of a local
    /// resource, and clears it.
    pub(super) fn take_exhausted(&mut self) -> Option<Errno> {
        unlikely(self.exhausted.take())
    }

    /// Counts a new connection to a backend.
    pub(super) fn opened(&self, backend: &Backend) {
        backend.stats.for_worker(self.worker).connections_open.up();
    }

    /// Adds an HTTP connection that is being established.
    pub(super) fn open<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        group: &Group,
        backend: BackendIndex,
        socket: OwnedFd,
        permits: Option<ConnectionPermits>,
        needs: Option<&ConnectionNeeds>,
    ) -> Key {
        let backend = &group.backends()[backend.index()];
        self.opened(backend);
        let permits = hold(permits);
        let generation = match unlikely(group.transport().connection.http2) {
            None => self.pools[backend.slot.index()].generation_for(group, backend),
            // The pool has only connections with HTTP/2.
            Some(_) if needs.is_some_and(|needs| needs.is_http1) => None,
            Some(http2) => {
                let session = self.new_session(conns, group, backend, http2, permits);
                return self.open_http2(conns, backend, session, socket, needs);
            }
        };
        let upstream = Upstream {
            permits,
            generation,
            ..Upstream::new(backend.slot)
        };
        let tls = backend.tls.as_deref();
        let header = group.transport().proxy_protocol;
        let key = conns.connect(socket, tls, header, needs, |_| Role::Upstream(upstream));
        conns.set_deadline(key, group.timeouts().connect.ticks());
        key
    }

    /// Adds an idle connection that another worker gave away.
    #[cold]
    pub(super) fn open_shared<D: Driver>(
        &self,
        conns: &mut Connections<D>,
        group: &Group,
        backend: &Backend,
        connection: SharedConnection,
    ) -> Key {
        self.opened(backend);
        let upstream = Upstream {
            reused: true,
            permits: connection.permits,
            generation: self.pools[backend.slot.index()].generation_for(group, backend),
            ..Upstream::new(backend.slot)
        };
        let key = conns.add(connection.socket, |_| Role::Upstream(upstream));
        conns.establish(key);
        key
    }

    /// Takes the connection of a finished exchange into the pool of its backend, or closes it if it
    /// is not `reusable` or the pool cannot take it.
    pub(super) fn take_back<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        key: Key,
        placement: &Placement,
        reusable: bool,
    ) {
        let group = placement.group();
        let idle_max = group.map_or(0, |group| match group.transport().proxy_protocol {
            None => group.transport().idle_connections_max,
            // A connection with a PROXY header serves only one client.
            Some(_) => 0,
        });
        conns.cancel_transfer(key);
        let is_open = conns.is_reusable(key);
        let Some(upstream) = conns.upstream(key) else {
            return;
        };
        if unlikely(upstream.is_stream) {
            return self.end_stream(conns, key);
        }
        let pool = &mut self.pools[upstream.slot.index()];
        // The settings may have changed since the connection was opened.
        let fits = pool.accepts(upstream.generation);
        let is_full = pool.idle.len() >= idle_max as usize;
        let evicts = unlikely(is_full) && pool.follows_host() && idle_max > 0;
        let has_room = !is_full || evicts || upstream.owner.is_some();
        if unlikely(!(reusable && upstream.keeps_alive && is_open && has_room && fits)) {
            return self.close(conns, key);
        }
        upstream.exchange = None;
        upstream.reused = true;
        let is_limited = pool.queue.is_some();
        let timeout = upstream.idle_ticks(group.map_or(0, |group| group.timeouts().idle.ticks()));
        let slot = upstream.slot;
        if let Some(reservation) = placement.reservation() {
            return private::keep_reserved(self, conns, key, reservation, timeout, idle_max);
        }
        if let Some(owner) = unlikely(upstream.owner) {
            return private::keep(self, conns, owner, key, timeout, is_limited);
        }
        pool.idle.push(key);
        conns.set_deadline(key, timeout);
        conns.resume_reading(key);
        if unlikely(evicts) {
            self.close_oldest(conns, slot);
        }
        if unlikely(is_limited)
            && let (Some(group), Some(backend)) = (group, placement.backend())
        {
            self.offer(conns, group, backend);
        }
    }

    /// Closes the unused connection to a backend that was used longest ago. Returns false if there
    /// is none.
    #[cold]
    fn close_oldest<D: Driver>(&mut self, conns: &mut Connections<D>, slot: BackendSlot) -> bool {
        let idle = &mut self.pools[slot.index()].idle;
        let oldest = idle.iter().position(|key| match conns.role(*key) {
            Some(Role::Http2(session)) => session.stream_count() == 0,
            _ => true,
        });
        let Some(position) = oldest else {
            return false;
        };
        let key = idle.remove(position);
        self.close_pooled(conns, key);
        true
    }

    /// Closes an unused connection to a backend of `group` whose connections are limited. It holds
    /// a permit that a request needs for a connection with another name or protocol.
    #[cold]
    pub(super) fn make_room<D: Driver>(&mut self, conns: &mut Connections<D>, group: &Group) {
        for backend in group.backends() {
            if group.limits_connections(backend) && self.close_oldest(conns, backend.slot) {
                return;
            }
        }
    }

    /// Offers the idle connections to a backend to waiting requests, including those of other
    /// workers.
    #[cold]
    fn offer<D: Driver>(&mut self, conns: &mut Connections<D>, group: &Group, backend: &Backend) {
        self.pools[backend.slot.index()].publish(self.worker);
        for gate in [&backend.limits.gate, &group.breaker().gate] {
            gate.reclaim_by(|| Arc::clone(&self.shared).into());
        }
        // Pairs with the fence of a new ticket: either this worker sees the ticket, or the worker
        // with the ticket sees the idle connection and asks for it.
        fence(Ordering::SeqCst);
        let waiting = &group.queue().waiting;
        let exceeds = group.owes_connections(backend);
        if !exceeds
            & waiting.is_empty()
            & !backend.limits.is_starved()
            & !group.breaker().is_starved()
        {
            return;
        }
        if group.transport().http2.is_some() {
            while exceeds && self.close_oldest(conns, backend.slot) {}
            return self.close_unused_http2(backend.slot, conns);
        }
        let needs_new = backend.tls.is_some()
            || waiting.has_any_subqueue(|subqueue| {
                if subqueue.can_use(backend.slot) {
                    subqueue.needs_new_connection
                } else {
                    group.breaker().connections_max().is_some()
                }
            });
        if exceeds || needs_new || !backend.is_in_rotation() || group.tiers().is_inactive(backend) {
            // Closing the idle connections makes room for a new one, which the waiting request may
            // need: a TLS session cannot move to another worker.
            self.close_pool(backend.slot, conns);
        } else if backend.stats.workers() == 1 {
            return waiting.release_at(FreedCapacity::Connection, backend.slot);
        }
        while let Some(key) = self.pools[backend.slot.index()].idle.pop() {
            if conns.leave(key) == Next::Left {
                self.share(conns, key);
            }
        }
        self.pools[backend.slot.index()].publish(self.worker);
    }

    /// Moves an idle connection to the shared pool, where other workers find it.
    #[cold]
    pub(super) fn share<D: Driver>(&mut self, conns: &mut Connections<D>, key: Key) {
        let Some(&mut Upstream {
            slot, generation, ..
        }) = conns.upstream(key)
        else {
            return;
        };
        let Some(settings) = self.pools[slot.index()].reusable_settings(generation) else {
            return self.close_now(conns, key);
        };
        if conns.is_sending(key) {
            // The kernel still reads from a buffer of this worker.
            return self.close_now(conns, key);
        }
        if let Some(stats) = self.stats(slot) {
            stats.connections_open.down();
        }
        if let Some((socket, Role::Upstream(upstream))) = conns.take_socket(key) {
            let permits = upstream.permits;
            let first = permits.iter().flat_map(|permits| permits.iter().flatten());
            let queue = first.map(|permit| permit.queue().clone()).next();
            let since_micros = conns.clock.now.unix_micros();
            let connection = SharedConnection {
                socket,
                permits,
                settings,
                since_micros,
            };
            self.shared.put(slot, connection);
            queue.inspect(|queue| queue.release_at(FreedCapacity::Connection, slot));
        }
    }

    /// Takes a place in the queue of a group for the connection of a client.
    ///
    /// # Errors
    /// If the queue is full.
    pub(super) fn enter_queue(
        &mut self,
        placement: &mut Placement,
        client: Key,
        url: Option<UrlName>,
        now: LoopTime,
    ) -> Result<Ticket, LimitReached> {
        let now = now.unix_micros();
        let ticket = placement.enter_queue(client, url, self.worker, &self.wakeups, now);
        if let Some(group) = placement.group() {
            self.request_connection(group);
            self.upkeep.watch(group);
        }
        ticket
    }

    /// Asks the other workers for an idle connection to a backend of `group`, if there is one.
    fn request_connection(&self, group: &Group) {
        if group.backends().iter().any(|backend| {
            let mut workers = backend.stats.iter();
            group.limits_connections(backend)
                && workers.any(|worker| worker.connections_idle.read() > 0)
        }) {
            self.shared.request();
        }
    }

    /// Whether another worker has asked for idle connections since the last response.
    #[inline]
    pub(super) fn has_requests(&self) -> bool {
        self.shared.requests() != self.requests_completed
    }

    /// Closes a connection to a backend, pooled or not. If connections are limited, the connection
    /// counts until the backend has closed it as well. Otherwise the backend could see a new
    /// connection before the end of this one, and thus more connections than it permits.
    pub(super) fn close<D: Driver>(&mut self, conns: &mut Connections<D>, key: Key) {
        let Some(upstream) = conns.upstream(key) else {
            return;
        };
        if unlikely(upstream.is_stream) {
            return self.end_stream(conns, key);
        }
        let pool = &mut self.pools[upstream.slot.index()];
        if upstream.exchange.take().is_none() {
            pool.idle.retain(|pooled| *pooled != key);
            upstream
                .owner
                .inspect(|owner| self.private.remove(*owner, key));
        }
        if unlikely(pool.queue.is_some())
            && pool.is_used
            && !std::mem::replace(&mut upstream.closing, true)
            && conns.is_reusable(key)
            && conns.is_connected(key)
        {
            conns.cancel_transfer(key);
            conns.finish(key);
            conns.set_deadline(key, ticks(CLOSING_MAX));
            return conns.resume_reading(key);
        }
        self.close_now(conns, key);
    }

    /// Tells a backend that the client of a request has left, and keeps the places of its `work`.
    ///
    /// Only the sending half is closed. A backend that watches its connections sees the same as
    /// with a close. Any other closes its half when it is done, which shows when the places are
    /// really free.
    #[cold]
    pub(super) fn abandon<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        key: Key,
        mut work: AbandonedWork,
    ) {
        let mut may_linger = !conns.has_ended(key);
        if let Some(permits) = work.take_trusted_permits() {
            self.upkeep.hold(permits);
            may_linger &= conns
                .upstream(key)
                .is_some_and(|upstream| upstream.permits.is_none());
        }
        match conns.upstream(key) {
            Some(upstream) if may_linger && !upstream.is_stream => {
                upstream.exchange = None;
                upstream.closing = true;
                let deadline = ticks(work.wait_max());
                self.abandoned.insert(key, work);
                conns.cancel_transfer(key);
                conns.finish(key);
                conns.set_deadline(key, deadline);
                conns.resume_reading(key);
            }
            _ => {
                self.upkeep.hold(work);
                self.close(conns, key);
            }
        }
    }

    /// Handles bytes on a connection that weir is closing.
    #[cold]
    pub(super) fn received_while_closing<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        key: Key,
        bytes: &[u8],
    ) {
        // A client can ask for an interim response, which comes before the work. No response
        // follows a 101 (Switching Protocols).
        let is_interim = bytes
            .get("HTTP/1.1".len()..)
            .is_some_and(|rest| rest.starts_with(b" 1") && !rest.starts_with(b" 101"));
        let now = conns.clock.now.unix_micros();
        if is_interim
            || self
                .abandoned
                .get_mut(&key)
                .is_some_and(|work| !is_whole_response(bytes) && work.continues_after_piece(now))
        {
            return;
        }
        let Some(work) = self.abandoned.remove(&key) else {
            return;
        };
        work.responded(now);
        if conns
            .upstream(key)
            .is_some_and(|upstream| upstream.permits.is_some())
        {
            conns.set_deadline(key, ticks(CLOSING_MAX));
        } else {
            self.close_now(conns, key);
        }
    }

    /// Closes a connection to a backend without waiting for the backend.
    pub(super) fn close_now<D: Driver>(&mut self, conns: &mut Connections<D>, key: Key) {
        let Some(upstream) = conns.upstream(key) else {
            return;
        };
        if upstream.is_stream {
            return self.end_stream(conns, key);
        }
        let slot = upstream.slot;
        let has_permit = upstream.permits.is_some();
        if let Some(stats) = self.stats(slot) {
            stats.connections_open.down();
        }
        conns.close(key);
        if unlikely(!self.abandoned.is_empty())
            && let Some(work) = self.abandoned.remove(&key)
        {
            self.upkeep.hold(work);
        }
        // A permit notifies the queue when it is returned, but a connection that was opened before
        // there was a limit has none.
        if let Some(queue) = unlikely(self.pools[slot.index()].queue.as_ref())
            && !has_permit
        {
            queue.release(FreedCapacity::Connection);
        }
    }

    fn close_pool<D: Driver>(&mut self, slot: BackendSlot, conns: &mut Connections<D>) {
        while let Some(key) = self.pools[slot.index()].idle.pop() {
            self.close_pooled(conns, key);
        }
    }

    fn close_pooled<D: Driver>(&mut self, conns: &mut Connections<D>, key: Key) {
        match conns.role(key) {
            Some(Role::Http2(_)) => conns.go_away(key),
            _ => self.close(conns, key),
        }
    }

    /// Gives idle connections to other workers that may not open new ones.
    pub(super) fn yield_connections<D: Driver>(
        &mut self,
        table: &Table,
        conns: &mut Connections<D>,
    ) {
        self.requests_completed = self.shared.requests();
        for at in 0..self.limited.len() {
            let (group, backend) = self.limited[at];
            let group = table.group(group);
            let backend = &group.backends()[backend.index()];
            while group.owes_connections(backend)
                && let Some(unused) = self.shared.take(backend.slot)
            {
                conns.driver.close_now(unused.socket);
            }
            if !self.pools[backend.slot.index()].idle.is_empty() {
                self.offer(conns, group, backend);
            }
        }
    }

    /// Closes the connections that were given away and that no worker needed for a second.
    pub(super) fn close_unneeded<D: Driver>(&self, conns: &Connections<D>) {
        let now = conns.clock.now.unix_micros();
        for unneeded in self.shared.take_older(now.saturating_sub(1_000_000)) {
            conns.driver.close_now(unneeded.socket);
        }
    }

    /// Publishes the number of idle connections of each pool that has changed. This is done here
    /// and not when a connection is taken or returned, because that happens for every request.
    pub(super) fn publish_pool_sizes(&mut self) {
        for pool in &mut self.pools {
            pool.publish(self.worker);
        }
    }

    /// Records what the attempt of `placement` shows about its backend. `client` returns its
    /// client.
    #[inline(always)]
    pub(super) fn record(
        &mut self,
        placement: &Placement,
        result: ExchangeResult,
        client: impl FnOnce() -> ClientMark,
        now: LoopTime,
    ) {
        if let Some((group, attempt)) = placement.attempt_in_group() {
            self.record_at(group, attempt.backend(), result, client, now);
        }
    }

    /// Records what an attempt shows about the health of a backend.
    #[inline(always)]
    pub(super) fn record_at(
        &mut self,
        group: &Group,
        backend: BackendIndex,
        result: ExchangeResult,
        client: impl FnOnce() -> ClientMark,
        now: LoopTime,
    ) {
        let report =
            group
                .judge()
                .record_result(backend, self.worker, result, client, now.unix_micros());
        if let Some(report) = unlikely(report) {
            self.reports.push(report);
        }
    }

    /// Removes and returns the reports for the control thread.
    pub(super) fn take_reports(&mut self) -> impl Iterator<Item = HealthReport> + '_ {
        self.reports.drain(..)
    }
}
