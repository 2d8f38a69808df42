//! One thread of the load generator: its connections and their requests, from connect to close.
//!
//! It uses the same driver as a worker (io_uring). Each connection has a slot. After a failure, or
//! if each request has its own connection, the slot gets a new connection, but only when the kernel
//! has no operation left on the previous one.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use weir_balance::backends::source_addresses::SourceAddresses;
use weir_base::slab::Key;
use weir_runtime::driver::{Completion, Driver, Readiness, Receive};
use weir_runtime::net;

use crate::report::Counts;
use crate::response_reader::{Expected, ResponseReader};
use crate::schedule::ArrivalSchedule;
use crate::serve::BackendThread;

/// Maximum sleep in the kernel, and so the maximum delay until the end of a step is noticed.
const SLEEP_MAX: Duration = Duration::from_millis(10);

/// Wait after a failed connection attempt before the slot is used again.
const REST_NANOS: u64 = 10_000_000;

/// Interval between checks for timeouts.
const LOOK_NANOS: u64 = 100_000_000;

/// The destination of requests, and their content.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) address: SocketAddr,
    /// The bytes of one request.
    pub(super) request: Vec<u8>,
}

/// The settings of one thread.
#[derive(Clone, Debug)]
pub(super) struct Orders {
    /// Targets, assigned to connections in turn.
    pub(super) targets: Arc<[Target]>,
    /// The expected response.
    pub(super) expected: Expected,
    /// Whether each request opens a new connection.
    pub(super) close: bool,
    pub(super) connections: usize,
    /// Number of connections that carry requests; the rest stay idle.
    pub(super) active: usize,
    /// Index of this thread, and the number of threads.
    pub(super) place: (usize, usize),
    /// Requests per second of this thread (open loop).
    pub(super) rate: Option<f64>,
    /// Length of the run in nanoseconds.
    pub(super) duration: u64,
    /// Nanoseconds at the beginning of the run that are not measured.
    pub(super) warmup: u64,
    /// Connections per second that this thread opens during setup.
    pub(super) connect_rate: Option<f64>,
    /// Maximum number of concurrent connection attempts.
    pub(super) connect_burst: usize,
    /// Local addresses to connect from.
    pub(super) sources: SourceAddresses,
    /// Timeout of a request or connection attempt, in nanoseconds.
    pub(super) timeout: u64,
}

/// The state of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Closed,
    Connecting,
    /// Connected, without a request.
    Idle,
    /// Waiting for a response.
    Busy,
    /// Being closed: the kernel still has operations on it.
    Closing,
}

/// A slot for a connection.
pub(super) struct Slot {
    pub(super) fd: Option<OwnedFd>,
    pub(super) key: Key,
    pub(super) state: State,
    pub(super) receiving: bool,
    pub(super) sending: bool,
    pub(super) polling: bool,
    /// Whether the slot is reused once it is closed.
    pub(super) returns: bool,
    /// Scheduled time of the current request, or of the one to send once connected.
    pub(super) due: Option<u64>,
    /// Time at which the request was sent or the connection attempt started.
    pub(super) began: u64,
    pub(super) response: ResponseReader,
}

impl Slot {
    /// Returns the scheduled time of the request that waits for its connection or its response.
    fn in_progress(&self) -> Option<u64> {
        let is_waiting = matches!(self.state, State::Busy | State::Connecting);
        if is_waiting { self.due } else { None }
    }

    fn new(index: u32) -> Slot {
        Slot {
            fd: None,
            key: Key::new(index, 0),
            state: State::Closed,
            receiving: false,
            sending: false,
            polling: false,
            returns: false,
            due: None,
            began: 0,
            response: ResponseReader::default(),
        }
    }

    pub(super) fn is_quiet(&self) -> bool {
        !(self.receiving || self.sending || self.polling)
    }
}

/// One thread of the load generator.
pub(super) struct Loader<D> {
    pub(super) driver: D,
    /// The backend behind the tested proxy, if this thread runs it (`--backend`).
    backend: Option<BackendThread<D>>,
    pub(super) orders: Orders,
    pub(super) slots: Vec<Slot>,
    /// Slots that can take a request.
    pub(super) free: VecDeque<u32>,
    /// Scheduled times of requests that found no free slot.
    waiting: VecDeque<u64>,
    /// Slots that failed to connect, with the time of their next attempt.
    resting: VecDeque<(u64, u32)>,
    schedule: Option<ArrivalSchedule>,
    source_turn: u32,
    pub(super) connecting: usize,
    /// Whether the initial connections are being established.
    pub(super) setting_up: bool,
    /// Whether requests are being sent.
    running: bool,
    /// Start and end of the measured interval.
    counting: (u64, u64),
    started: Instant,
    pub(super) now: u64,
    next_look: u64,
    pub(super) counts: Counts,
}

impl<D: Driver> Loader<D> {
    pub(super) fn new(
        driver: D,
        backend: Option<BackendThread<D>>,
        orders: Orders,
        started: Instant,
    ) -> Loader<D> {
        let slots = (0..orders.connections as u32).map(Slot::new).collect();
        Loader {
            driver,
            backend,
            slots,
            free: VecDeque::new(),
            waiting: VecDeque::new(),
            resting: VecDeque::new(),
            schedule: None,
            // Threads start at different addresses.
            source_turn: (orders.place.0 as u32).wrapping_mul(0x9e37_79b9),
            orders,
            connecting: 0,
            setting_up: false,
            running: false,
            counting: (0, 0),
            started,
            now: 0,
            next_look: 0,
            counts: Counts::default(),
        }
    }

    /// Opens all connections, unless each request has its own.
    ///
    /// # Errors
    /// When the ring fails.
    pub(super) fn connect_all(&mut self) -> std::io::Result<()> {
        if self.orders.close {
            return Ok(());
        }
        self.read_clock();
        let began = self.now;
        self.setting_up = true;
        let mut next = 0;
        while next < self.slots.len() || self.connecting > 0 {
            let allowed = match self.orders.connect_rate {
                Some(rate) => ((self.now - began) as f64 / 1e9 * rate) as usize + 1,
                None => usize::MAX,
            };
            let most = allowed.min(self.slots.len());
            while next < most && self.connecting < self.orders.connect_burst {
                self.open(next as u32);
                next += 1;
            }
            self.turn(self.now + 1_000_000)?;
        }
        self.setting_up = false;
        self.counts.setup_nanos = self.now - began;
        Ok(())
    }

    /// Sends requests for the configured duration, then waits for those in flight.
    ///
    /// # Errors
    /// When the ring fails.
    pub(super) fn run(&mut self) -> std::io::Result<()> {
        self.read_clock();
        let began = self.now;
        let end = began + self.orders.duration;
        self.counting = (began + self.orders.warmup, end);
        let (index, threads) = self.orders.place;
        self.schedule = self
            .orders
            .rate
            .map(|rate| ArrivalSchedule::new(rate, index, threads, self.orders.duration));
        self.running = true;
        for index in 0..self.orders.active as u32 {
            let state = self.slots[index as usize].state;
            if state == State::Idle || state == State::Closed {
                self.hand_out(index);
            }
        }
        while self.now < end {
            let due = self.schedule.as_ref().map(ArrivalSchedule::next);
            let until = match due {
                Some(Some(at)) => (began + at).min(end),
                Some(None) | None => end,
            };
            let has_work = self.schedule.is_none() && !self.free.is_empty();
            self.turn(if has_work { self.now } else { until })?;
            self.ask(began);
        }
        self.running = false;
        self.count_unsent(end);
        let patience = end + self.orders.timeout;
        while self.now < patience && self.slots.iter().any(|slot| slot.in_progress().is_some()) {
            self.turn(patience)?;
        }
        self.count_unfinished();
        Ok(())
    }

    /// Keeps its connections open until `is_over`.
    ///
    /// # Errors
    /// When the ring fails.
    pub(super) fn hold(&mut self, is_over: impl Fn() -> bool) -> std::io::Result<()> {
        while !is_over() {
            self.turn(u64::MAX)?;
        }
        Ok(())
    }

    /// Closes all connections and waits until the kernel has released them.
    ///
    /// # Errors
    /// When the ring fails.
    pub(super) fn close_all(&mut self) -> std::io::Result<()> {
        for index in 0..self.slots.len() as u32 {
            self.slots[index as usize].due = None;
            self.shut(index, false);
        }
        let patience = self.now + self.orders.timeout;
        while self.now < patience && self.slots.iter().any(|slot| slot.fd.is_some()) {
            self.turn(patience)?;
        }
        // So far, the last closes were only submitted to the ring. This iteration completes them.
        self.turn(self.now + 1_000_000)
    }

    /// Waits in the kernel until `until` at the latest, and handles the completions.
    fn turn(&mut self, until: u64) -> std::io::Result<()> {
        let mut sleep = Duration::from_nanos(until.saturating_sub(self.now)).min(SLEEP_MAX);
        if let Some(backend) = &mut self.backend {
            // The backend has its own ring in this thread, so the thread must not sleep in either
            // of them.
            sleep = Duration::ZERO;
            backend.turn(sleep)?;
        }
        self.driver.wait(sleep)?;
        self.read_clock();
        while let Some(event) = self.driver.next() {
            self.handle(event);
        }
        while let Some((_, index)) = self.resting.pop_front_if(|(until, _)| *until <= self.now) {
            self.hand_out(index);
        }
        if self.now >= self.next_look {
            self.next_look = self.now + LOOK_NANOS;
            self.give_up_waiting();
        }
        Ok(())
    }

    fn read_clock(&mut self) {
        self.now = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
    }

    /// Starts the requests that are due, as far as slots are free.
    fn ask(&mut self, began: u64) {
        let Some(schedule) = &mut self.schedule else {
            // Without a fixed rate, every free slot sends its next request at once.
            for _ in 0..self.free.len() {
                if let Some(index) = self.free.pop_front() {
                    self.start(index, self.now);
                }
            }
            return;
        };
        while let Some(at) = schedule.take(self.now.saturating_sub(began)) {
            self.waiting.push_back(began + at);
        }
        while let (Some(&at), Some(&index)) = (self.waiting.front(), self.free.front()) {
            self.waiting.pop_front();
            self.free.pop_front();
            self.start(index, at);
        }
    }

    /// Makes a slot available for requests, if it is one of the active ones.
    pub(super) fn hand_out(&mut self, index: u32) {
        if self.running && (index as usize) < self.orders.active {
            self.free.push_back(index);
        }
    }

    fn start(&mut self, index: u32, due: u64) {
        let slot = &mut self.slots[index as usize];
        slot.due = Some(due);
        match slot.state {
            State::Idle => self.send(index),
            State::Closed => {
                if !self.orders.close {
                    self.counts.reconnects += 1;
                }
                self.open(index);
            }
            // The slot cannot be used yet. It becomes available again once its old connection is
            // closed.
            State::Closing | State::Connecting | State::Busy => {
                slot.due = None;
                slot.returns = true;
                if self.schedule.is_some() {
                    self.waiting.push_front(due);
                }
            }
        }
    }

    /// Sends the request of a slot.
    pub(super) fn send(&mut self, index: u32) {
        let key = self.key(index);
        let mut segment = self.driver.buffers().empty();
        segment.append(&self.target(index).request);
        let slot = &mut self.slots[index as usize];
        let Some(fd) = &slot.fd else {
            return self.driver.buffers().give(segment);
        };
        slot.state = State::Busy;
        slot.sending = true;
        slot.began = self.now;
        self.counts.sent += 1;
        self.driver
            .send(key, fd.as_raw_fd(), segment, Completion::AtOnce);
    }

    /// Starts connecting a slot.
    fn open(&mut self, index: u32) {
        let address = self.target(index).address;
        let slot = &mut self.slots[index as usize];
        slot.key = slot.key.next();
        slot.began = self.now;
        match connect(&address, &self.orders.sources, &mut self.source_turn) {
            Ok(fd) => {
                let raw = fd.as_raw_fd();
                slot.fd = Some(fd);
                slot.state = State::Connecting;
                slot.polling = true;
                self.connecting += 1;
                let key = self.key(index);
                self.driver.poll(key, raw, Readiness::Writable);
            }
            Err(error) => self.not_connected(index, error),
        }
    }

    /// Records a failed connection attempt, and lets the slot rest.
    pub(super) fn not_connected(&mut self, index: u32, error: Errno) {
        let counts = if self.setting_up {
            &mut self.counts.connect_errors
        } else {
            &mut self.counts.errors
        };
        *counts.entry(format!("connect: {error}")).or_default() += 1;
        self.slots[index as usize].due = None;
        self.rest(index);
    }

    /// Makes a slot available again after a short wait.
    pub(super) fn rest(&mut self, index: u32) {
        if self.running {
            self.resting.push_back((self.now + REST_NANOS, index));
        }
    }

    /// Handles the end of a connection attempt, successful or not.
    pub(super) fn connected(&mut self, index: u32) {
        self.connecting -= 1;
        let slot = &mut self.slots[index as usize];
        let Some(fd) = &slot.fd else {
            return;
        };
        if !net::is_connected(fd.as_fd()) {
            let error = net::pending_error(fd.as_fd()).unwrap_or(Errno::CONNREFUSED);
            self.shut(index, false);
            return self.not_connected(index, error);
        }
        let took = (self.now - slot.began).max(1);
        slot.state = State::Idle;
        slot.receiving = true;
        let raw = fd.as_raw_fd();
        let key = self.key(index);
        self.driver.receive(key, raw, Receive::Continuous);
        self.counts.connect.saturating_record(took);
        self.counts.established += u64::from(self.setting_up);
        if self.slots[index as usize].due.is_some() {
            self.send(index);
        }
    }

    fn target(&self, index: u32) -> &Target {
        let targets = &self.orders.targets;
        &targets[index as usize % targets.len()]
    }

    pub(super) fn key(&self, index: u32) -> Key {
        self.slots[index as usize].key
    }

    /// Records a response to a request that was due at `due`, if it is in the measured interval.
    pub(super) fn count_response(&mut self, due: u64, began: u64) {
        self.counts.responded += 1;
        if due >= self.counting.0 && due < self.counting.1 {
            self.counts.counted += 1;
            self.counts
                .latency
                .saturating_record((self.now - due).max(1));
            self.counts
                .service
                .saturating_record((self.now - began).max(1));
        }
    }

    /// Records requests that were due and never sent, with the time they have waited so far.
    fn count_unsent(&mut self, end: u64) {
        while let Some(due) = self.waiting.pop_front() {
            self.counts.unsent += 1;
            if due >= self.counting.0 {
                self.counts.latency.saturating_record((end - due).max(1));
            }
        }
    }

    fn count_unfinished(&mut self) {
        for slot in &self.slots {
            if let Some(due) = slot.in_progress() {
                self.counts.unfinished += 1;
                if due >= self.counting.0 {
                    self.counts
                        .latency
                        .saturating_record((self.now - due).max(1));
                }
            }
        }
    }
}

/// Starts a connection attempt from the next local address that has a free port.
fn connect(
    address: &SocketAddr,
    sources: &SourceAddresses,
    turn: &mut u32,
) -> Result<OwnedFd, Errno> {
    let is_v4 = address.is_ipv4();
    let count = sources.count(is_v4);
    for _ in 0..count.min(16) {
        let source = sources.at(is_v4, *turn % count);
        *turn = turn.wrapping_add(1);
        match net::connect(address, source) {
            Err(Errno::ADDRNOTAVAIL) => {}
            outcome => return outcome,
        }
    }
    match count {
        0 => net::connect(address, None),
        _ => Err(Errno::ADDRNOTAVAIL),
    }
}
