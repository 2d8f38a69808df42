//! The data plane of a worker: each completion is led to the role of its connection.

use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::Duration;

use rustix::io::Errno;
use weir_balance::backends::queue::Waiter;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::limits::{BUFFER_BYTES, CLOSED_MAX};
use weir_base::slab::Key;
use weir_runtime::buffers::Segment;
use weir_runtime::driver::{Driver, Event, Readiness};

use super::{batches, http3, memory, proxy_header};
use crate::context::WorkerContext;
use crate::http::Http;
use crate::http::client::await_request;
use crate::listeners::inboxes::ClientInbox;
use crate::tcp::named_handshake::continue_handshake;
use crate::tcp::record::note_unannounced_end;
use crate::tcp::{RelayId, RelayStart, Relays, open_tunnel};
use crate::transport::quic::QuicRole;
use crate::transport::tls::{InputEnd, TlsFailure, TlsProgress, TlsSocket};
use crate::transport::{ConnectionWalk, LostPeer, Next, OperationEnd, Role, TransferEnd};
use crate::udp::UdpListeners;

/// Time for handshakes in an iteration of the loop. It is checked only between two handshakes, so a
/// slow one can exceed it.
pub(super) const HANDSHAKES_TIME: Duration = Duration::from_micros(250);

/// Number of completions for which an iteration handles one more deadline. It is well above the two
/// that a closed relay causes, or closing would speed itself up.
const COMPLETIONS_PER_DEADLINE: u64 = 8;

/// Why the handshake of a client has failed, if TLS does not tell.
const CLOSED: &str = "the client has closed the connection";
const LATE: &str = "the client did not complete its handshake within handshake_timeout";

/// The connections of a worker, and the protocols that use them.
pub(crate) struct DataPlane<D> {
    pub(crate) cx: WorkerContext<D>,
    pub(crate) http: Http,
    pub(crate) relays: Relays,
    /// `None` until there is a udp listener.
    pub(super) udp: Option<Box<UdpListeners>>,
    pub(super) inbox: Rc<ClientInbox>,
    /// True if the worker was kicked since it last read its channels to another process.
    pub(super) is_kicked: bool,
}

impl<D: Driver> DataPlane<D> {
    /// Returns how long the worker may sleep without being late for anything, at most `most`.
    pub(super) fn time_to_next_task(&mut self, mut most: Duration) -> Duration {
        let conns = &mut self.cx.conns;
        if unlikely(!conns.quic.keys().is_empty()) {
            most = conns.quic.time_to_next_task(conns.clock.instant(), most);
        }
        if unlikely(self.udp.as_ref()).is_some_and(|udp| udp.is_busy()) {
            return Duration::ZERO;
        }
        most = self.http.time_to_next_task(conns.clock.now.micros, most);
        let upkeep = &self.cx.upstreams.upkeep;
        if unlikely(!upkeep.is_idle()) {
            most = most.min(upkeep.time_to_next_task(conns.clock.now.unix_micros()));
        }
        if most.is_zero() || !self.cx.upstreams.wakeups.may_sleep() {
            return Duration::ZERO;
        }
        conns.time_to_next_deadline(most)
    }

    /// Handles all completions, and then everything else that is due.
    #[inline(always)]
    pub(crate) fn run_once(&mut self) {
        let mut completions = 0;
        while let Some(event) = self.cx.conns.driver.next() {
            completions += 1;
            self.handle(event);
            memory::check_when_due(self);
        }
        let stats = &self.cx.conns.stats;
        stats.turns.inc();
        stats.completions.add(completions);
        stats.batches.record(completions);
        self.cx.conns.collect_due();
        // A deadline may close a connection. A busy worker handles more of them in its longer
        // iterations, so that traffic cannot put off timeouts.
        for handled in 1..=CLOSED_MAX as u64 + completions / COMPLETIONS_PER_DEADLINE {
            let Some(key) = self.cx.conns.next_due() else {
                break;
            };
            self.due(key);
            if handled == CLOSED_MAX as u64 {
                self.cx.conns.driver.catch_up();
            }
        }
        if unlikely(self.cx.upstreams.has_requests()) {
            self.yield_connections();
        }
        if unlikely(!self.cx.upstreams.upkeep.is_idle()) {
            self.cx
                .upstreams
                .upkeep
                .run(self.cx.conns.clock.now.unix_micros());
        }
        if unlikely(self.cx.upstreams.wakeups.are_expected()) {
            self.serve_waiting();
        }

        if unlikely(self.cx.conns.store.has_jobs()) {
            self.take_file_jobs();
        }
        self.http.run_due_tasks(&mut self.cx);
        while let Some((key, next)) = self.cx.conns.next_ready() {
            self.continue_with(key, next);
            memory::check_when_due(self);
        }
        if unlikely(self.cx.conns.tls.has_work()) {
            self.continue_handshakes();
        }
    }

    /// Continues the buffered bodies whose files have been written or read.
    #[cold]
    fn take_file_jobs(&mut self) {
        while let Some(job) = self.cx.conns.store.next_finished() {
            let client = job.owner;
            let next = self.http.job_finished(&mut self.cx, job);
            self.continue_with(client, next);
        }
    }

    /// Ends connections whose other end is gone, although no event has reported that.
    #[cold]
    pub(super) fn check_peers(&mut self) {
        for key in self.cx.conns.next_peers_to_check() {
            match self.cx.conns.check_peer(key) {
                Some(LostPeer::Unresponsive) => {
                    self.cx.conns.reset_on_close(key);
                    self.receive_failed(key, Errno::TIMEDOUT);
                }
                Some(LostPeer::Disconnected) => {
                    // An exchange has its own rules for a peer that has finished sending.
                    if let Some(Role::Relay(_)) = self.cx.conns.role(key) {
                        self.relays.disconnected(&mut self.cx, key);
                    }
                }
                None => {}
            }
        }
    }

    /// Gives idle connections to other workers that may not open new ones.
    #[cold]
    fn yield_connections(&mut self) {
        let cx = &mut self.cx;
        if let Some(table) = cx.pressure.table() {
            cx.upstreams.yield_connections(table, &mut cx.conns);
        }
    }

    /// Whether the client on this connection has a tunnel, a stream of events, or an old TCP relay
    /// or gRPC call, which weir has not begun to end.
    pub(crate) fn is_long(&self, client: Key) -> bool {
        let now = self.cx.conns.clock.now.micros;
        match self.cx.conns.find_role(client) {
            Some(Role::Client(client)) => {
                let exchange = client.exchange.and_then(|id| self.http.exchange(id));
                exchange.is_some_and(|exchange| exchange.is_long(now))
            }
            Some(Role::Relay(side)) if side.is_client => {
                let relay = self.relays.find(side.relay);
                relay.is_some_and(|relay| relay.is_long(now))
            }
            _ => false,
        }
    }

    /// Begins to end the relay or the exchange of the client on this connection, between two of its
    /// messages.
    #[cold]
    pub(crate) fn end_cleanly(&mut self, client: Key, fault: Fault) {
        match self.cx.conns.find_role(client) {
            Some(Role::Client(client)) => {
                if let Some(id) = client.exchange {
                    self.http.end_cleanly(&mut self.cx, id, fault);
                }
            }
            Some(Role::Relay(side)) if side.is_client => {
                let relay = side.relay;
                self.relays.end_cleanly(&mut self.cx, relay, fault);
            }
            _ => {}
        }
    }

    /// Closes all connections at once. Nothing is served afterwards, so nothing waits for this.
    #[cold]
    pub(super) fn close_all(&mut self) {
        let mut walk = ConnectionWalk::start();
        while !walk.is_over() {
            for key in walk.step(&self.cx.conns) {
                match self.cx.conns.find_role(key) {
                    Some(Role::Upstream(_)) => {
                        self.cx.upstreams.close_now(&mut self.cx.conns, key);
                    }
                    Some(Role::Quic(_)) => {}
                    _ => self.abort(key, Fault::Shutdown),
                }
            }
        }
        http3::close_all(&mut self.cx);
        if let Some(udp) = &mut self.udp {
            udp.close_all(&mut self.cx);
        }
        while batches::send_next(self) {}
        let conns = &mut self.cx.conns;
        conns
            .departures
            .close_waiting(usize::MAX, &mut conns.driver);
    }

    /// Closes the connection of a client at once, with the connection to a backend that serves it.
    pub(super) fn abort(&mut self, key: Key, fault: Fault) {
        let cx = &mut self.cx;
        match cx.conns.find_role(key) {
            Some(Role::Client(client)) => match client.exchange {
                Some(id) => self.http.abort(cx, id, fault),
                None => cx.close_client(key, None),
            },
            Some(Role::Relay(side)) => {
                let relay = side.relay;
                self.relays.close(cx, relay, fault);
            }
            Some(Role::Http2(_) | Role::Quic(_)) => cx.close_client(key, None),
            Some(Role::ProxyHeader(_)) => proxy_header::close(cx, key, None),
            Some(&Role::Cancel(relay)) => self.cancel_ended(relay, key),
            Some(Role::Udp | Role::Upstream(_)) | None => {}
        }
    }

    #[inline(always)]
    fn handle(&mut self, event: Event) {
        match event {
            Event::Accepted { listener, fd } => self.accepted(listener as usize, fd),
            Event::AcceptEnded { listener, error } => self.accept_ended(listener as usize, error),
            Event::Kicked => {
                self.is_kicked = true;
                self.serve_inbox();
            }
            Event::Received { key, segment, more } => self.received(key, segment, more),
            Event::ReceiveEnded { key, error } => self.receive_ended(key, error),
            Event::Sent {
                key,
                segment,
                count,
            } => self.sent(key, segment, count),
            Event::SendFailed {
                key,
                segment,
                error,
            } => {
                if self.cx.conns.not_sent(key, segment, error) {
                    if !matches!(error, Errno::AGAIN | Errno::CANCELED) {
                        self.send_failed(key, error);
                    }
                    let next = self.cx.conns.after_send(key);
                    self.continue_with(key, next);
                }
            }
            Event::Ready { key, readiness } => self.ready(key, readiness),
        }
    }

    /// Handles an event that does not come from the driver.
    #[inline(never)]
    pub(super) fn handle_own(&mut self, event: Event) {
        self.handle(event);
        memory::check_when_due(self);
    }

    #[inline(always)]
    fn received(&mut self, key: Key, segment: Segment, more: bool) {
        let is_full = segment.len() == BUFFER_BYTES;
        self.block_received(key, segment, more);
        if unlikely(!more) {
            if is_full {
                batches::receive(self, key);
            }
            let next = self.cx.conns.after_receive(key);
            self.continue_with(key, next);
        }
    }

    #[inline(always)]
    pub(super) fn block_received(&mut self, key: Key, segment: Segment, more: bool) {
        match self.cx.conns.received(key, more) {
            OperationEnd::AfterClose => self.cx.conns.give_back(segment),
            OperationEnd::Records => self.records_received(key, segment),
            OperationEnd::Plain { is_first } => {
                if unlikely(is_first) {
                    self.connected(key);
                }
                self.bytes(key, segment);
            }
        }
    }

    /// Handles plain bytes.
    #[inline(always)]
    pub(super) fn bytes(&mut self, key: Key, segment: Segment) {
        #[cfg(debug_assertions)]
        super::recovery::inject_panic(segment.bytes());
        let cx = &mut self.cx;
        match cx.conns.role(key) {
            Some(Role::Client(_)) => self.http.client_bytes(cx, key, segment),
            Some(Role::Http2(_)) => {
                let step = cx.conns.receive_frames(key, segment.bytes());
                cx.conns.give_back(segment);
                cx.http2_step(key, step);
            }
            Some(Role::Upstream(_)) => {
                if let Some(switched) = unlikely(self.http.upstream_bytes(cx, key, segment)) {
                    open_tunnel(&mut self.relays, cx, *switched);
                }
            }
            Some(Role::Relay(_)) => self.relays.bytes(cx, key, segment),
            Some(Role::ProxyHeader(_)) => self.proxy_header_bytes(key, segment),
            Some(Role::Cancel(_) | Role::Udp | Role::Quic(_)) | None => cx.conns.give_back(segment),
        }
    }

    /// Handles records of a connection with TLS.
    #[inline(never)]
    pub(super) fn records_received(&mut self, key: Key, records: Segment) {
        if let Some(Role::ProxyHeader(_)) = self.cx.conns.role(key) {
            return self.proxy_header_bytes(key, records);
        }
        let progress = self.cx.conns.receive_records(key, records);
        self.tls_progress(key, progress);
    }

    /// Handles the result of processing records.
    pub(super) fn tls_progress(&mut self, key: Key, progress: TlsProgress) {
        if progress.established {
            self.secured(key);
        }
        while let Some(segment) = self.cx.conns.tls.next_plain() {
            // Earlier bytes may have closed the connection.
            match self.cx.conns.find_role(key) {
                Some(_) => self.bytes(key, segment),
                None => self.cx.conns.give_back(segment),
            }
        }
        // Postponed frames must not be overtaken by the end of the TLS session.
        memory::check_when_due(self);
        let conn = self.cx.conns.tls_conn(key);
        let end = conn.and_then(|mut conn| conn.end_of_input());
        if progress.failed {
            self.tls_failed(key);
        } else if let Some(end) = end {
            self.tls_input_ended(key, end);
        }
        if let Some(mut conn) = self.cx.conns.tls_conn(key) {
            conn.flush();
        }
    }

    fn tls_input_ended(&mut self, key: Key, end: InputEnd) {
        match end {
            InputEnd::Closed => self.ended(key),
            InputEnd::Failed(error) => self.receive_failed(key, error),
            InputEnd::Unannounced => {
                note_unannounced_end(&mut self.cx, &self.relays, key);
                self.ended(key);
            }
        }
    }

    /// Continues handshakes, the longest waiting first, until [`HANDSHAKES_TIME`] is used up.
    /// Alternates with relayed clients whose certificates must be verified again, because the
    /// settings of their listener have changed.
    #[cold]
    fn continue_handshakes(&mut self) {
        let began = self.cx.conns.driver.now();
        let mut last = began;
        self.cx.conns.find_unverified();
        while last - began < HANDSHAKES_TIME {
            let unverified = self.cx.conns.tls.next_unverified();
            if let Some(client) = unverified {
                self.relays.verify_client(&mut self.cx, client);
            }
            let handshake = self.cx.conns.next_handshake();
            if unverified.is_none() && handshake.is_none() {
                break;
            }
            if let Some(key) = handshake {
                let progress = continue_handshake(&mut self.cx, &mut self.relays, key);
                self.tls_progress(key, progress);
            }
            let now = self.cx.conns.driver.now();
            self.cx.conns.tls.processed(now - last);
            last = now;
        }
    }

    /// Handles a completed handshake.
    fn secured(&mut self, key: Key) {
        if self.cx.conns.establish(key) {
            self.connected(key);
        }
        match self.cx.conns.role(key) {
            Some(Role::Client(_)) => await_request(&mut self.cx, key),
            Some(Role::Relay(_)) => self.relays.secured(&mut self.cx, key),
            Some(
                Role::Http2(_)
                | Role::Upstream(_)
                | Role::Cancel(_)
                | Role::Udp
                | Role::ProxyHeader(_)
                | Role::Quic(_),
            )
            | None => {}
        }
        self.cx.conns.send_next(key);
    }

    /// Handles a connection whose TLS has failed.
    #[cold]
    fn tls_failed(&mut self, key: Key) {
        let conns = &self.cx.conns;
        match conns.find_role(key) {
            Some(Role::Client(client)) if client.exchange.is_none() => {
                let now = conns.clock.now.micros;
                let began = client.began_micros.map_or(now, NonZeroU64::get);
                let listener = client.listener;
                self.cx.handshake_failed(key, listener, began);
                self.cx.close_client(key, Some(Fault::TlsFailed));
            }
            Some(Role::Relay(side)) if side.is_client && !conns.is_established(key) => {
                let relay = side.relay;
                self.relays.end(&mut self.cx, relay, Some(Fault::TlsFailed));
            }
            Some(_) => {
                let failure = conns.tls_socket(key).and_then(TlsSocket::failure);
                self.receive_failed(key, failure.map_or(Errno::PROTO, TlsFailure::errno));
            }
            None => {}
        }
    }

    /// Handles a receive that ended without bytes.
    #[cold]
    fn receive_ended(&mut self, key: Key, error: Option<Errno>) {
        if self.cx.conns.parent(key).is_some() {
            self.http.read_rest_of_stream(&mut self.cx, key);
            if self.cx.conns.find_role(key).is_none() {
                return;
            }
        }
        match self.cx.conns.receive_ended(key, error) {
            OperationEnd::AfterClose => return,
            OperationEnd::Records => self.tls_progress(key, TlsProgress::default()),
            OperationEnd::Plain { is_first } => {
                if is_first {
                    self.connected(key);
                }
                match error {
                    None => self.ended(key),
                    Some(Errno::CANCELED) => {}
                    Some(Errno::NOBUFS) => self.cx.conns.stats.buffer_starved.inc(),
                    Some(error) => self.receive_failed(key, error),
                }
            }
        }
        let next = self.cx.conns.after_receive(key);
        self.continue_with(key, next);
    }

    #[inline(always)]
    fn sent(&mut self, key: Key, segment: Segment, count: usize) {
        let cx = &mut self.cx;
        match cx.conns.sent(key) {
            OperationEnd::AfterClose => return cx.conns.give_back(segment),
            OperationEnd::Records => self.records_sent(key, segment, count),
            OperationEnd::Plain { is_first } => {
                self.segment_sent(key, segment, count);
                if unlikely(is_first) {
                    self.connected(key);
                }
            }
        }
        let next = self.cx.conns.after_send(key);
        self.continue_with(key, next);
    }

    /// Handles a completed send of TLS records.
    #[inline(never)]
    fn records_sent(&mut self, key: Key, records: Segment, count: usize) {
        if let Some(segment) = self.cx.conns.expect_tls(key).sent(records, count) {
            let count = segment.len();
            self.segment_sent(key, segment, count);
        }
    }

    /// Handles a plain segment of which `count` bytes were sent.
    #[inline(always)]
    fn segment_sent(&mut self, key: Key, segment: Segment, count: usize) {
        let cx = &mut self.cx;
        let mut is_first = false;
        let mut is_stream = false;
        if let Some(Role::Upstream(upstream)) = cx.conns.role_mut(key) {
            is_first = std::mem::replace(&mut upstream.untouched, false);
            is_stream = upstream.is_stream;
            if let Some(stats) = cx.upstreams.stats(upstream.slot) {
                stats.bytes_sent.add(count as u64);
            }
        }
        if unlikely(count < segment.len()) {
            cx.conns.sent_in_part(key, segment, count);
        } else if is_first || unlikely(is_stream) {
            self.http.upstream_sent(cx, key, segment, is_first);
        } else {
            cx.conns.give_back(segment);
        }
    }

    /// Does what is due on a connection after an operation has ended.
    #[inline(always)]
    fn continue_with(&mut self, key: Key, next: Next) {
        match next {
            Next::Nothing => {}
            Next::Flushed => self.flushed(key),
            Next::BacklogMoved => self.http.backlog_moved(&mut self.cx, key),
            Next::Failed(error) => self.lost(key, error),
            Next::Left => self.left(key),
            Next::Transfer => self.transfer(key),
        }
    }

    /// Gives a pooled connection to another worker. A relay waits for both of its sides instead.
    #[cold]
    fn left(&mut self, key: Key) {
        if let Some(Role::Upstream(_)) = self.cx.conns.role(key) {
            self.cx.upstreams.share(&mut self.cx.conns, key);
        }
    }

    /// Records that a connection is established: the other end has sent or taken bytes.
    #[cold]
    fn connected(&mut self, key: Key) {
        match self.cx.conns.role(key) {
            Some(Role::Upstream(_)) => self.http.upstream_connected(&mut self.cx, key),
            Some(Role::Relay(_)) => self.relays.connected(&mut self.cx, key),
            Some(
                Role::Client(_)
                | Role::Http2(_)
                | Role::Cancel(_)
                | Role::Udp
                | Role::ProxyHeader(_)
                | Role::Quic(_),
            )
            | None => {}
        }
    }

    /// Handles a connection whose other end will send nothing more.
    fn ended(&mut self, key: Key) {
        // The end of a transfer may have closed the connection.
        match self.cx.conns.find_role(key) {
            Some(Role::Client(_)) => self.http.client_ended(&mut self.cx, key),
            Some(Role::Http2(_)) => {
                let step = self.cx.conns.http2_ended(key);
                self.cx.http2_step(key, step);
            }
            Some(Role::Upstream(_)) => self.http.upstream_ended(&mut self.cx, key),
            Some(&Role::Cancel(relay)) => self.cancel_ended(relay, key),
            Some(Role::Relay(_)) => self.relays.ended(&mut self.cx, key),
            Some(Role::ProxyHeader(_)) => {
                proxy_header::close(&mut self.cx, key, Some(Fault::ClientAborted));
            }
            Some(Role::Quic(_) | Role::Udp) | None => {}
        }
    }

    #[cold]
    fn receive_failed(&mut self, key: Key, error: Errno) {
        tracing::trace!(%error, "receive failed");
        if let Some(mut conn) = self.cx.conns.tls_conn(key)
            && conn.end_handshake(CLOSED)
        {
            return self.tls_failed(key);
        }
        match self.cx.conns.role(key) {
            Some(Role::Client(_)) => self.http.client_failed(&mut self.cx, key),
            Some(Role::Http2(_)) => self.cx.close_http2(key, error),
            Some(Role::Upstream(_)) => self.http.upstream_failed(&mut self.cx, key, error),
            Some(&Role::Cancel(relay)) => self.cancel_ended(relay, key),
            Some(Role::Relay(_)) => self.relays.failed(&mut self.cx, key, error),
            Some(Role::ProxyHeader(_)) => {
                proxy_header::close(&mut self.cx, key, Some(Fault::ClientAborted));
            }
            Some(Role::Quic(_) | Role::Udp) | None => {}
        }
    }

    #[cold]
    fn send_failed(&mut self, key: Key, error: Errno) {
        match self.cx.conns.role(key) {
            Some(Role::Upstream(_)) => self.http.upstream_send_failed(&mut self.cx, key, error),
            _ => self.receive_failed(key, error),
        }
    }

    #[cold]
    fn cancel_ended(&mut self, relay: RelayId, key: Key) {
        RelayStart::new(&mut self.relays, &mut self.cx, relay).cancel_ended(key);
    }

    /// Continues after everything queued for a connection has been sent.
    #[inline(always)]
    fn flushed(&mut self, key: Key) {
        match self.cx.conns.role(key) {
            Some(Role::Client(_)) => self.http.client_flushed(&mut self.cx, key),
            Some(Role::Http2(_)) => {
                if let Some(mut conn) = self.cx.conns.http2_conn(key) {
                    conn.queue();
                }
            }
            Some(Role::Upstream(_)) => self.http.upstream_flushed(&mut self.cx, key),
            Some(Role::Relay(_)) => self.relays.flushed(&mut self.cx, key),
            Some(Role::Cancel(_) | Role::Udp | Role::ProxyHeader(_) | Role::Quic(_)) | None => {}
        }
    }

    /// Handles the last completion of a failed connection to a backend.
    #[cold]
    fn lost(&mut self, key: Key, error: Errno) {
        match self.cx.conns.role(key) {
            Some(Role::Upstream(_)) => self.http.upstream_lost(&mut self.cx, key, error),
            Some(Role::Relay(_)) => self.relays.upstream_lost(&mut self.cx, key, error),
            Some(
                Role::Client(_)
                | Role::Http2(_)
                | Role::Cancel(_)
                | Role::Udp
                | Role::ProxyHeader(_)
                | Role::Quic(_),
            )
            | None => {}
        }
    }

    /// Handles a passed deadline.
    fn due(&mut self, key: Key) {
        if self.cx.conns.is_client_handshaking(key) {
            self.cx.conns.expect_tls(key).end_handshake(LATE);
            return self.tls_failed(key);
        }
        match self.cx.conns.role(key) {
            Some(Role::Client(_)) => self.http.client_due(&mut self.cx, key),
            Some(Role::Http2(_)) => {
                let step = self.cx.conns.http2_due(key);
                self.cx.http2_step(key, step);
            }
            Some(Role::Upstream(_)) => self.http.upstream_due(&mut self.cx, key),
            Some(&Role::Cancel(relay)) => self.cancel_ended(relay, key),
            Some(Role::Relay(_)) => self.relays.due(&mut self.cx, key),
            Some(Role::ProxyHeader(_)) => {
                proxy_header::close(&mut self.cx, key, Some(Fault::ClientTimeout));
            }
            Some(Role::Quic(_)) => {
                if let Some(mut conn) = self.cx.conns.quic_conn(key)
                    && conn.due()
                {
                    self.cx.close_client(key, None);
                }
            }
            Some(Role::Udp) | None => {}
        }
    }

    /// Handles the end of a wait for readiness.
    fn ready(&mut self, key: Key, readiness: Readiness) {
        match (self.cx.conns.role(key), &mut self.udp) {
            (Some(&Role::Quic(QuicRole::Socket(socket))), _) => {
                return self.cx.conns.quic_socket_ready(socket, readiness);
            }
            (Some(Role::Udp), Some(udp)) => return udp.note_readable(),
            _ => {}
        }
        let next = self.cx.conns.ready(key, readiness);
        match (next, readiness) {
            // `key` is the target. The connections of a pair are each other's targets, so this
            // returns the source.
            (Next::Transfer, Readiness::Writable) => {
                if let Some((source, _)) = self.transfer_target(key) {
                    self.transfer(source);
                }
            }
            (next, _) => self.continue_with(key, next),
        }
    }

    /// Serves waiting requests and connections for which there may be capacity now.
    #[cold]
    fn serve_waiting(&mut self) {
        while let Some(wakeup) = self.cx.upstreams.wakeups.pop() {
            let client = match wakeup.waiter {
                Waiter::Client(client) => client,
                Waiter::Listener(slot) => {
                    self.serve_accepted(slot, &wakeup);
                    continue;
                }
            };
            match self.cx.conns.find_role(client) {
                Some(Role::Client(client)) => {
                    if let Some(id) = client.exchange {
                        self.http.capacity_freed(&mut self.cx, id, &wakeup);
                    }
                }
                Some(Role::Relay(side)) => {
                    let relay = side.relay;
                    self.relays.capacity_freed(&mut self.cx, relay, &wakeup);
                }
                Some(
                    Role::Http2(_)
                    | Role::Upstream(_)
                    | Role::Cancel(_)
                    | Role::Udp
                    | Role::ProxyHeader(_)
                    | Role::Quic(_),
                )
                | None => {}
            }
            memory::check_when_due(self);
        }
    }

    /// Returns where the bytes of a transfer from `source` go, and how many may still be moved.
    fn transfer_target(&mut self, source: Key) -> Option<(Key, u64)> {
        match self.cx.conns.role(source)? {
            Role::Relay(_) => self.relays.transfer_target(&self.cx, source),
            Role::Client(_) | Role::Upstream(_) => self.http.transfer_target(&self.cx, source),
            Role::Http2(_) | Role::Cancel(_) | Role::Udp | Role::ProxyHeader(_) | Role::Quic(_) => {
                None
            }
        }
    }

    /// Moves the bytes of a transfer that are available.
    #[cold]
    fn transfer(&mut self, source: Key) {
        let Some((target, left)) = self.transfer_target(source) else {
            return self.cx.conns.cancel_transfer(source);
        };
        let (moved, end) = self.cx.conns.transfer(source, target, left);
        let is_over = matches!(end, Some(TransferEnd::Done | TransferEnd::SourceEnded));
        if moved > 0 || is_over {
            match self.cx.conns.role(source) {
                Some(Role::Relay(_)) => {
                    self.relays
                        .transferred(&mut self.cx, source, moved, is_over);
                }
                _ => self.http.transferred(&mut self.cx, source, moved, is_over),
            }
        }
        match end {
            None => {}
            Some(TransferEnd::Done) => self.cx.conns.receive_again(source),
            Some(TransferEnd::SourceEnded) => self.ended(source),
            Some(TransferEnd::SourceFailed(error)) => self.receive_failed(source, error),
            Some(TransferEnd::TargetFailed(error)) => self.send_failed(target, error),
        }
    }

    /// Handles the events of streams, then sends the frames of their parents, and all batches.
    #[cold]
    pub(super) fn serve_streams(&mut self) {
        loop {
            if let Some(event) = self.cx.conns.next_stream_event() {
                self.handle_own(event);
            } else if let Some((key, step)) = self.cx.conns.flush_next_http2() {
                self.cx.http2_step(key, step);
            } else if !batches::send_next(self) {
                return;
            }
        }
    }
}
