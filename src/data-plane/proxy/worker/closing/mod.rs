//! Ends the connections that have to go: each at its own time, and only a few in one iteration.
//!
//! [`causes`] computes the time of a connection from the current state, and a connection stores
//! nothing about it. A walk over all connections queues those whose time is near. When the time has
//! come it is computed again, so a cause that has gone away ends nothing.

mod causes;
mod forecast;
mod session;

use std::collections::BTreeSet;
use std::time::Duration;

use weir_balance::table::Table;
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::limits::CLOSED_MAX;
use weir_base::slab::Key;
use weir_base::time::closing_window::ClosingWindow;
use weir_base::time::micros;
use weir_base::time::ticks::TICK_MILLIS;
use weir_link::DrainLimits;
use weir_runtime::driver::Driver;

use self::causes::{Causes, ClosingAction, DrainWindows, hash_connection};
pub(super) use self::forecast::Forecaster;
use super::data_plane::DataPlane;
use crate::context::WorkerContext;
use crate::exchange::END_WAIT;
use crate::http::client::{ClientState, close_idle_client};
use crate::transport::clock::LoopTime;
use crate::transport::{ConnectionWalk, Role};
use crate::upstreams::placement::PinnedTable;

const SECOND: u64 = 1_000_000;

/// Connections are queued this long before their time at most. So the queue holds few of them, and
/// none for long whose cause has gone away.
const HORIZON: u64 = 10 * SECOND;

/// A walk begins this long before the time of the first connection beyond the horizon.
const WALK_AHEAD: u64 = 2 * SECOND;

/// Longest time between two walks while a cause exists. A connection may come under it without an
/// event, for example by a retry.
const WALK_EVERY: u64 = 60 * SECOND;

const NEVER: u64 = u64::MAX;

/// All times are microseconds on the clock of the worker.
pub(super) struct ClosingQueue {
    causes: Causes,
    appointments: BTreeSet<Appointment>,
    walk: ConnectionWalk,
    next_walk: u64,
    /// The time from which there is work. It spares other iterations a look at the rest.
    next_task: u64,
    drain: DrainStage,
    /// The number of requests and relays that were aborted at the time limit of the drain.
    aborted: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Appointment {
    micros: u64,
    client: Key,
    purpose: AppointmentPurpose,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AppointmentPurpose {
    /// The connection goes if it still has a cause.
    Cause,
    /// An operator has selected it. A request on it may take until this time.
    Order { limit: u64, is_spread: bool },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DrainStage {
    /// There is no drain, or its idle clients still have time.
    Early,
    /// Idle clients have no time left.
    IdleOver,
    /// The time limit has passed, and the remaining connections are being ended.
    Overdue,
    /// The last clean ends may take until this time.
    Expires(u64),
}

impl Default for ClosingQueue {
    fn default() -> ClosingQueue {
        ClosingQueue {
            causes: Causes::default(),
            appointments: BTreeSet::new(),
            walk: ConnectionWalk::default(),
            next_walk: NEVER,
            next_task: NEVER,
            drain: DrainStage::Early,
            aborted: 0,
        }
    }
}

impl ClosingQueue {
    /// Has all connections looked at, because some may have got a cause.
    pub(super) fn review(&mut self) {
        self.next_walk = 0;
        self.next_task = 0;
    }

    pub(super) fn apply_table(
        &mut self,
        before: Option<&Table>,
        table: &PinnedTable,
        now: LoopTime,
    ) {
        if self.causes.apply_table(before, table, now) {
            self.review();
        }
    }

    /// Follows what changes without a new table; to be called once a second.
    pub(super) fn observe<D>(&mut self, cx: &WorkerContext<D>, has_old_tables: bool) {
        if !has_old_tables {
            self.causes.forget_removed();
        }
        if self.causes.observe(cx) {
            self.review();
        }
    }

    /// Begins a drain, or shortens the one in progress.
    pub(super) fn drain(&mut self, limits: DrainLimits, now: u64) {
        self.causes.drain(limits, now);
        self.review();
    }

    /// Whether the time limit of the drain has passed, and everything has been ended.
    pub(super) fn has_drain_expired(&self, now: u64) -> bool {
        matches!(self.drain, DrainStage::Expires(time) if now >= time)
    }

    pub(super) fn aborted(&self) -> usize {
        self.aborted
    }

    /// Closes the connection of a client within a window, for an operator.
    pub(super) fn order(&mut self, client: Key, window: ClosingWindow) {
        let purpose = AppointmentPurpose::Order {
            limit: window.end(),
            is_spread: window.start() < window.end(),
        };
        self.insert(
            window.closing_time(hash_connection(client)),
            window.start(),
            client,
            purpose,
        );
    }

    /// Returns the clients that an operator has selected, and that are still to be closed.
    pub(super) fn ordered(&self) -> BTreeSet<Key> {
        let appointments = self.appointments.iter();
        appointments
            .filter(|appointment| appointment.purpose != AppointmentPurpose::Cause)
            .map(|appointment| appointment.client)
            .collect()
    }

    /// Returns the time until there is work, at most `most`.
    #[inline]
    pub(super) fn time_to_next_task(&self, now: u64, most: Duration) -> Duration {
        if unlikely(self.next_task != NEVER) {
            return most.min(Duration::from_micros(self.next_task.saturating_sub(now)));
        }
        most
    }

    /// Does a bounded part of the work that is due.
    #[inline]
    pub(super) fn run<D: Driver>(&mut self, plane: &mut DataPlane<D>) {
        if unlikely(self.next_task <= plane.cx.conns.clock.now.micros) {
            self.work(plane);
        }
    }

    #[cold]
    fn work<D: Driver>(&mut self, plane: &mut DataPlane<D>) {
        let now = plane.cx.conns.clock.now.micros;
        self.pass_limits(&mut plane.cx, now);
        // The walk waits for the queue, which would otherwise grow to all connections.
        if self.first_appointment() > now {
            self.continue_walk(plane, now);
        }
        for _ in 0..CLOSED_MAX {
            if self.first_appointment() <= now
                && let Some(appointment) = self.appointments.pop_first()
            {
                self.keep(plane, appointment, now);
                plane.cx.conns.driver.catch_up();
            }
        }
        let next_step = if self.walk.is_over() {
            self.next_walk
        } else {
            now
        };
        let next = next_step.min(self.first_appointment());
        if self.drain == DrainStage::Overdue && next > now {
            self.drain = DrainStage::Expires(now + micros(END_WAIT));
        }
        self.next_task = next.min(self.next_limit());
    }

    fn first_appointment(&self) -> u64 {
        self.appointments
            .first()
            .map_or(NEVER, |first| first.micros)
    }

    /// Returns when the drain enters its next stage.
    fn next_limit(&self) -> u64 {
        let Some(DrainWindows { idle, limit }) = self.causes.drain_windows() else {
            return NEVER;
        };
        match self.drain {
            DrainStage::Early => idle.end(),
            DrainStage::IdleOver => limit.map_or(NEVER, ClosingWindow::end),
            DrainStage::Overdue => NEVER,
            DrainStage::Expires(time) => time,
        }
    }

    fn pass_limits<D>(&mut self, cx: &mut WorkerContext<D>, now: u64) {
        for (stage, next) in [
            (DrainStage::Early, DrainStage::IdleOver),
            (DrainStage::IdleOver, DrainStage::Overdue),
        ] {
            if self.drain == stage && now >= self.next_limit() {
                self.drain = next;
                cx.listeners.end_idle_time();
                self.review();
            }
        }
    }

    fn continue_walk<D: Driver>(&mut self, plane: &mut DataPlane<D>, now: u64) {
        if self.walk.is_over() {
            if now < self.next_walk {
                return;
            }
            self.walk = ConnectionWalk::start();
            self.next_walk = if self.causes.exist() {
                now + WALK_EVERY
            } else {
                NEVER
            };
        }
        for client in self.walk.step(&plane.cx.conns) {
            self.causes.count_if_long(plane, client);
            if let Some((time, _)) = self.causes.departure(plane, client) {
                self.plan(time, now, client);
            }
        }
    }

    /// Queues a connection, or leaves it to a later walk.
    fn plan(&mut self, time: u64, now: u64, client: Key) {
        if time <= now + HORIZON {
            self.insert(time, now, client, AppointmentPurpose::Cause);
        } else {
            self.next_walk = self.next_walk.min(time - WALK_AHEAD);
        }
    }

    /// Rounds future times up to ticks, so that they wake the worker together.
    fn insert(&mut self, time: u64, now: u64, client: Key, purpose: AppointmentPurpose) {
        let micros = if time <= now {
            now
        } else {
            time.next_multiple_of(TICK_MILLIS * 1000)
        };
        self.appointments.insert(Appointment {
            micros,
            client,
            purpose,
        });
        self.next_task = self.next_task.min(micros);
    }

    fn keep<D: Driver>(&mut self, plane: &mut DataPlane<D>, appointment: Appointment, now: u64) {
        let client = appointment.client;
        if let AppointmentPurpose::Order { limit, is_spread } = appointment.purpose {
            let fault = if is_spread {
                Fault::Moved
            } else {
                Fault::Shutdown
            };
            if !follow_order(plane, client, fault, now >= limit) {
                self.insert(limit, now, client, appointment.purpose);
            }
            return;
        }
        let Some((time, action)) = self.causes.departure(plane, client) else {
            return;
        };
        if time > now {
            return self.plan(time, now, client);
        }
        let cx = &mut plane.cx;
        match action {
            ClosingAction::Abort { is_reported } => {
                self.aborted += usize::from(is_reported);
                plane.abort(client, Fault::Shutdown);
            }
            ClosingAction::CloseIdle => close_idle_client(cx, client),
            ClosingAction::End(fault) => plane.end_cleanly(client, fault),
            ClosingAction::Leave => cx.conns.go_away(client),
            ClosingAction::Cut => plane.abort(client, Fault::Moved),
            ClosingAction::Reset(relay, fault) => plane.relays.reset(cx, relay, fault),
        }
    }
}

/// Ends a connection that an operator has selected. Returns false if it gets the time until the
/// limit instead, which `is_overdue` says has come.
fn follow_order<D: Driver>(
    plane: &mut DataPlane<D>,
    key: Key,
    fault: Fault,
    is_overdue: bool,
) -> bool {
    if let Some(Role::Client(client)) = plane.cx.conns.find_role(key)
        && let Some(exchange) = client.exchange.and_then(|id| plane.http.exchange_mut(id))
    {
        exchange.end_keep_alive();
    }
    if plane.is_long(key) {
        plane.end_cleanly(key, fault);
        return true;
    }
    match plane.cx.conns.find_role(key) {
        None => {}
        Some(Role::Relay(_)) if is_overdue && fault == Fault::Moved => {
            plane.end_cleanly(key, fault)
        }
        Some(Role::Client(client))
            if client.state() == ClientState::Idle && !is_overdue && !client.is_stream =>
        {
            close_idle_client(&mut plane.cx, key);
        }
        Some(Role::Http2(_) | Role::Quic(_)) if !is_overdue => {
            plane.cx.conns.go_away(key);
            return false;
        }
        Some(_) if !is_overdue => return false,
        Some(_) => plane.abort(key, Fault::Shutdown),
    }
    true
}
