//! A worker: its event loop, the routing tables it gets, its regular cleaning up, and its end.

mod arrivals;
mod batches;
pub(super) mod carrying;
mod client_access;
mod closing;
mod connection_dump;
pub(super) mod data_plane;
mod eviction;
mod holds;
mod http3;
mod inspection;
mod leases;
pub(super) mod memory;
mod old_tables;
mod proxy_header;
mod reclaim;
pub(super) mod recovery;
mod resources;
mod stalls;

use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::attempt::HealthReport;
use weir_balance::table::Table;
use weir_base::cold::unlikely;
use weir_link::worker_side::WorkerSide;
use weir_link::{DrainLimits, ListenSocket, ToWorker};
use weir_runtime::driver::Driver;
use weir_runtime::executor::EventLoop;
use weir_telemetry::stats::WorkerStats;

use self::carrying::{Carrier, CarryContext};
use self::closing::ClosingQueue;
use self::data_plane::DataPlane;
use self::eviction::{evict, relieve_pressure};
use self::inspection::Inspector;
use self::leases::LeaseWatch;
use self::old_tables::OldTables;
pub(super) use self::proxy_header::AwaitedHeader;
use self::reclaim::HolderSurvey;
use self::resources::WorkerResources;
use crate::WorkerSetup;
use crate::listeners::pressure::HOUSEKEEPING_TICKS;
use crate::upstreams::placement::PinnedTable;
use crate::{udp, upstreams};

/// Longest sleep. A control message whose wake-up was lost is noticed after this time at the
/// latest.
const SLEEP_MAX: Duration = Duration::from_millis(100);

/// A data plane with its event loop and its link to the control thread.
pub(super) struct Worker<D> {
    pub(super) data_plane: DataPlane<D>,
    resources: WorkerResources,
    carrier: Carrier,
    closing: ClosingQueue,
    leases: LeaseWatch,
    link: WorkerSide,
    inspector: Inspector,
    survey: HolderSurvey,
    stats: Arc<WorkerStats>,
    old_tables: OldTables,
    housekeeping_tick: u64,
    /// True while it acts on a message of the control thread.
    is_taking_message: bool,
    stopped: bool,
}

impl<D: Driver> Worker<D> {
    pub(super) fn new(setup: WorkerSetup, driver: D) -> Worker<D> {
        let thread = rustix::thread::gettid().as_raw_pid();
        setup.stats.thread.set(thread.unsigned_abs());
        let resources = WorkerResources::new(&setup);
        Worker {
            data_plane: resources.data_plane(setup.access_log, driver),
            resources,
            carrier: Carrier::new(setup.link.kicked.clone()),
            closing: ClosingQueue::default(),
            leases: LeaseWatch::default(),
            link: WorkerSide::new(setup.link),
            inspector: Inspector::new(setup.dump_responder),
            survey: HolderSurvey::default(),
            stats: setup.stats,
            old_tables: OldTables::default(),
            housekeeping_tick: 0,
            is_taking_message: false,
            stopped: false,
        }
    }

    fn take_messages(&mut self) {
        while let Some(message) = self.link.next_message() {
            self.is_taking_message = true;
            self.data_plane.inbox.open_for(None);
            self.data_plane.serve_inbox();
            match message {
                ToWorker::Adopt { table, sockets } => self.apply_table(table, sockets),
                ToWorker::Drain(limits) => self.drain(limits),
                ToWorker::Stop => self.stop(self.data_plane.cx.listeners.connection_count()),
            }
            let listeners = &self.data_plane.cx.listeners;
            if !self.stopped && !listeners.is_draining() {
                self.data_plane.inbox.open_for(Some(listeners.epoch()));
            }
            self.is_taking_message = false;
        }
    }

    /// Uses `table` for new requests from now on.
    fn apply_table(&mut self, table: Arc<Table>, sockets: Vec<ListenSocket>) {
        let Some(table) = self.link.admit(table) else {
            return;
        };
        let before = self.link.current().map(|table| Arc::clone(table));
        self.use_table(before.as_deref(), &table, sockets);
        // The control thread must have the last reference, because freeing a table takes time.
        drop(before);
        self.link.adopt(table);
    }

    /// Takes the data plane from the table `before` to `table`.
    fn use_table(
        &mut self,
        before: Option<&Table>,
        table: &PinnedTable,
        sockets: Vec<ListenSocket>,
    ) {
        let cx = &mut self.data_plane.cx;
        self.closing.apply_table(before, table, cx.conns.clock.now);
        self.leases.apply_table(before, table);
        upstreams::apply_table(&mut cx.upstreams, before, table, &mut cx.conns);
        let (quic, sockets): (_, Vec<_>) = sockets
            .into_iter()
            .partition(|socket| socket.quic.is_some());
        let (datagrams, sockets) = sockets
            .into_iter()
            .partition(|socket| udp::is_for_udp(socket, table));
        udp::apply_table(&mut self.data_plane.udp, cx, table, datagrams);
        let driver = &mut cx.conns.driver;
        let wakeups = &cx.upstreams.wakeups;
        for slot in cx.listeners.apply_table(table, sockets, wakeups, driver) {
            self.data_plane.stop_accepting(Some(slot));
            self.closing.review();
        }
        http3::apply_table(&mut self.data_plane.cx, table, quic);
        if http3::has_stopped_socket(&self.data_plane.cx) {
            self.closing.review();
        }
        if let Some(before) = before {
            self.data_plane
                .relays
                .apply_table(&mut self.data_plane.cx, before, table);
        }
        if self.data_plane.cx.upstreams.wakeups.are_expected() {
            // Waiting requests and clients may use new backends and higher limits.
            let groups = table.changed_groups(before);
            for group in groups.filter_map(|change| change.after) {
                if !group.has_auto_limit() {
                    group.auto_limit().turn_off();
                }
                group.queue().waiting.open();
            }
            let listeners = table.listeners.iter().flatten();
            listeners.for_each(|listener| listener.clients.gate.queue().open());
        }
        self.data_plane.cx.pressure.apply_table(table);
        self.data_plane.cx.stateful.apply_table(table);
    }

    /// Sends what was learned about backends to the control thread.
    fn pass_reports(&mut self) {
        for report in self.data_plane.cx.upstreams.take_reports() {
            self.link.report(report);
        }
    }

    /// Sends the counts of failed requests and rejected clients to the control thread, unless
    /// earlier reports still wait to be sent.
    fn report_failures(&mut self) {
        if !self.link.has_waiting_reports() {
            let cx = &mut self.data_plane.cx;
            let failed = cx.upstreams.failures.take().into_iter();
            for failed in failed.chain(cx.listeners.rejected.take()) {
                self.link.report(HealthReport::Failed(failed));
            }
        }
    }

    #[inline]
    fn check_pressure_when_due(&mut self) {
        let cx = &mut self.data_plane.cx;
        let tick = cx.conns.clock.now.tick;
        if let Some(error) = cx.upstreams.take_exhausted() {
            cx.pressure.exhausted(error, tick);
        }
        if cx.pressure.is_due(tick, cx.conns.len()) {
            relieve_pressure(cx, &mut self.data_plane.relays);
        }
        if unlikely(cx.pressure.eviction.is_needed()) {
            evict(cx, &mut self.data_plane.relays);
        }
        memory::check_when_due(&mut self.data_plane);
    }

    /// Stops accepting and ends the worker when all connections have ended or the deadline passes.
    fn drain(&mut self, limits: DrainLimits) {
        let cx = &mut self.data_plane.cx;
        let is_first = !cx.listeners.is_draining();
        cx.listeners.begin_drain();
        self.closing.drain(limits, cx.conns.clock.now.micros);
        if let Some(udp) = &mut self.data_plane.udp {
            udp.drain(limits.is_replaced, cx.conns.clock.now.micros);
        }
        self.carrier.stop_taking();
        if is_first {
            self.data_plane.stop_accepting(None);
            http3::drain(&mut self.data_plane.cx);
        }
    }

    /// Stops the worker if its drain is over.
    #[cold]
    fn continue_drain(&mut self) {
        let cx = &mut self.data_plane.cx;
        let is_drained = cx.listeners.is_drained()
            && !self.data_plane.http.has_abandoned()
            && !cx.conns.quic.has_handshakes()
            && self
                .data_plane
                .udp
                .as_ref()
                .is_none_or(|udp| udp.is_drained());
        if !self.stopped
            && (is_drained || self.closing.has_drain_expired(cx.conns.clock.now.micros))
        {
            self.stop(0);
        }
    }

    /// Closes all connections and stops at once. `aborted` of them are reported as such, beside
    /// those that the drain has aborted.
    fn stop(&mut self, aborted: usize) {
        self.carrier.stop_taking();
        self.data_plane.close_all();
        self.stopped = true;
        // Hands the last operations (closing, above all) to the kernel before the thread ends.
        let driver = &mut self.data_plane.cx.conns.driver;
        let _ = driver.wait(Duration::from_millis(1));
        self.pass_reports();
        self.report_failures();
        self.carrier.cancel();
        self.link.stopped(aborted + self.closing.aborted());
    }

    /// Does the work that is not needed in every iteration.
    #[inline]
    fn housekeeping(&mut self) {
        let cx = &mut self.data_plane.cx;
        let tick = cx.conns.clock.now.tick;
        let is_due = tick >= self.housekeeping_tick;
        let driver = &mut cx.conns.driver;
        cx.listeners.resume_accepting(tick, is_due, driver);
        if is_due {
            self.housekeeping_tick = tick + HOUSEKEEPING_TICKS;
            self.clean_up();
        } else if unlikely(cx.conns.has_peers_to_check()) {
            self.data_plane.check_peers();
        }
    }

    fn clean_up(&mut self) {
        let conns = &mut self.data_plane.cx.conns;
        conns.clock.begin_second(&conns.driver);
        conns.store.warn(conns.clock.now.unix_time().as_secs());
        for at in self.data_plane.cx.listeners.closable() {
            self.data_plane.close_socket(at);
        }
        let cx = &mut self.data_plane.cx;
        cx.listeners.drop_removed();
        cx.stateful.clean_up(cx.conns.clock.now.micros);
        http3::clean_up(cx);
        self.data_plane.http.notice_departures(cx);
        if let Some(table) = self.link.current()
            && self.link.has_old_tables()
        {
            let http = &mut self.data_plane.http;
            let relays = &mut self.data_plane.relays;
            self.old_tables.leave(table, cx, http, relays);
        }
        self.inspector.count_hanging(&mut self.data_plane);
        self.report_failures();
        self.link.give_back();
        let cx = &mut self.data_plane.cx;
        cx.upstreams.close_unneeded(&cx.conns);
        upstreams::close_outdated(&mut cx.upstreams, &mut cx.conns);
        if let Some(table) = self.link.current() {
            cx.upstreams.yield_connections(table, &mut cx.conns);
        }
        cx.upstreams.publish_pool_sizes();
        self.closing.observe(cx, self.link.has_old_tables());
        let conns = &mut cx.conns;
        let http = &mut self.data_plane.http;
        let relays = &mut self.data_plane.relays;
        if conns.release_memory() | relays.release_memory() | http.release_memory() {
            self.stats.released.inc();
        }
        let held = u32::try_from(conns.driver.buffers().outstanding()).unwrap_or(u32::MAX);
        self.stats.buffers_held.set(held);
    }
}

impl<D: Driver> EventLoop for Worker<D> {
    fn tick(&mut self) -> bool {
        // A scan would miss the relays that are lent, and a hold relies on finding every one.
        let is_inspected = unlikely(self.inspector.has_work()) && !self.carrier.is_moving_relays();
        let cx = &self.data_plane.cx;
        let has_released = unlikely(cx.stateful.has_released());
        let is_searching = unlikely(cx.pressure.eviction.is_needed() || self.survey.is_running());
        let most = if is_inspected || has_released || is_searching {
            Duration::ZERO
        } else {
            let now = cx.conns.clock.now.micros;
            let most = self.carrier.time_to_next_task(now, SLEEP_MAX);
            self.closing.time_to_next_task(now, most)
        };
        let sleep_max = self.data_plane.time_to_next_task(most);
        let cx = &mut self.data_plane.cx;
        if let Err(error) = cx.conns.driver.wait(sleep_max) {
            tracing::error!(%error, worker = cx.worker.0, "I/O driver failed");
            return false;
        }
        cx.conns.clock.advance(&cx.conns.driver);
        cx.journal.follow_log_settings();
        let forwarded = cx.journal.forwarded;
        if unlikely(self.leases.has_work()) {
            self.leases.look(&mut self.data_plane, &mut self.closing);
        }
        if has_released {
            holds::resume(&mut self.data_plane);
        }
        self.data_plane.run_once();
        if let Some(udp) = unlikely(self.data_plane.udp.as_mut()) {
            udp.run(&mut self.data_plane.cx);
        }
        if is_inspected {
            self.inspector
                .step(&mut self.data_plane, &mut self.closing, &mut self.carrier);
        }
        self.pass_reports();
        self.take_messages();
        self.check_pressure_when_due();
        self.survey.run(&mut self.data_plane);
        self.housekeeping();
        if unlikely(self.carrier.is_active()) {
            self.carrier.run(&mut CarryContext {
                plane: &mut self.data_plane,
                closing: &mut self.closing,
                leases: &self.leases,
                is_inspected: self.inspector.has_work(),
            });
        }
        self.closing.run(&mut self.data_plane);
        if unlikely(self.data_plane.cx.listeners.is_draining()) {
            self.continue_drain();
        }
        if unlikely(self.data_plane.cx.conns.has_stream_work()) {
            self.data_plane.serve_streams();
        }
        if unlikely(self.data_plane.http.has_content_to_compress()) {
            // Streams bring content, and send it.
            self.data_plane.http.compress(&mut self.data_plane.cx);
            self.data_plane.serve_streams();
        }
        if unlikely(!self.data_plane.cx.conns.quic.keys().is_empty()) {
            http3::serve(&mut self.data_plane);
        }
        let cx = &mut self.data_plane.cx;
        cx.conns.departures.end_iteration(&mut cx.conns.driver);
        if let Some(sample) = cx.conns.clock.duration(&cx.conns.driver) {
            cx.journal.record_forwarding(sample, forwarded);
        }
        #[cfg(test)]
        crate::tests::checker::check_flow(&self.data_plane);
        !self.stopped
    }
}
