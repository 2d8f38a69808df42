//! An open-loop load generator: it sends each request when it is due, whether or not earlier ones
//! were served, so a slow server does not reduce the load. It uses one thread, one epoll and as
//! many connections as needed. Only a light load has a limit, which makes it leave requests out.
//!
//! Each request is recorded: when it was due, when it ended, its result and the backend that
//! responded.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{Timespec, epoll};
use rustix::fd::OwnedFd;

use crate::support::message::{Framing, Head};
use crate::support::wire::find;
use crate::support::{PATIENCE, eventually};

const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: test\r\n\r\n";
const LAST_REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n";

/// Connection limit; beyond it requests wait, and the wait counts as latency.
const CONNECTIONS_MAX: usize = 4096;

/// Requests per second from which a load is at full scale, and needs a machine of its own.
pub const FULL_RATE: u64 = 5000;

/// A lighter load leaves out requests that become due while this many are in flight. It shares its
/// machine with other tests, and would turn each stall into a burst that fills all backends.
const LIGHT_IN_FLIGHT_MAX: usize = 10;

/// One request. Times are relative to the start of the load.
#[derive(Clone, Copy, Debug)]
pub struct Record {
    /// When it was due.
    pub due: Duration,
    /// When the response was complete or the request failed.
    pub done: Duration,
    /// The status, or 0 without a response.
    pub status: u16,
    /// The number in the ID of the backend that responded.
    pub by: Option<u16>,
    /// The response body if it did not come from a backend.
    pub why: &'static str,
}

/// Parameters of the load.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The target address.
    pub address: SocketAddr,
    /// Requests per second.
    pub rate: u64,
    /// True if every request uses a new connection.
    pub fresh: bool,
}

/// A load in progress.
pub struct Running {
    start: Instant,
    rate: u64,
    shared: Arc<Shared>,
    thread: JoinHandle<Vec<Record>>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    responded: AtomicU64,
}

impl Load {
    /// Starts the load.
    pub fn start(self) -> Running {
        let shared = Arc::new(Shared::default());
        let (start, seen) = (Instant::now(), Arc::clone(&shared));
        let thread = std::thread::spawn(move || Asker::new(self, start, seen).run());
        Running {
            start,
            rate: self.rate,
            shared,
            thread,
        }
    }
}

impl Running {
    /// Returns the time since the start.
    pub fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Waits for as many further responses, of any status, as are due in `time`.
    #[track_caller]
    pub fn run_for(&self, time: Duration) {
        let responded = || self.shared.responded.load(Relaxed);
        let wanted = responded() + (time.as_secs_f64() * self.rate as f64) as u64;
        eventually("the load gets responses", || responded() >= wanted);
    }

    /// Stops the load and waits for all requests in flight.
    pub fn stop(self) -> Vec<Record> {
        self.shared.stop.store(true, Relaxed);
        self.thread.join().unwrap()
    }
}

struct Connection {
    stream: TcpStream,
    buffer: Vec<u8>,
    /// When the request in flight on this connection was due.
    due: Option<Duration>,
}

struct Asker {
    load: Load,
    start: Instant,
    shared: Arc<Shared>,
    epoll: OwnedFd,
    connections: Vec<Option<Connection>>,
    idle: Vec<usize>,
    free: Vec<usize>,
    waiting: VecDeque<Duration>,
    records: Vec<Record>,
    reasons: Reasons,
}

impl Asker {
    fn new(load: Load, start: Instant, shared: Arc<Shared>) -> Asker {
        Asker {
            load,
            start,
            shared,
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC).unwrap(),
            connections: Vec::new(),
            idle: Vec::new(),
            free: Vec::new(),
            waiting: VecDeque::new(),
            records: Vec::new(),
            reasons: Reasons::default(),
        }
    }

    fn run(mut self) -> Vec<Record> {
        let mut events = Vec::with_capacity(512);
        let mut issued = 0_u64;
        let mut stopped = None;
        loop {
            let now = self.start.elapsed();
            if stopped.is_none() && self.shared.stop.load(Relaxed) {
                stopped = Some(now);
            }
            let mut wait = Duration::from_millis(50);
            if stopped.is_none() {
                let due =
                    |number: u64| Duration::from_nanos(number * 1_000_000_000 / self.load.rate);
                while due(issued) <= now {
                    if self.has_room() {
                        self.waiting.push_back(due(issued));
                    }
                    issued += 1;
                }
                wait = wait.min(due(issued) - now);
            }
            while let Some(due) = self.waiting.front().copied()
                && self.send(due)
            {
                self.waiting.pop_front();
            }
            let under_way = self
                .connections
                .iter()
                .flatten()
                .any(|one| one.due.is_some());
            if let Some(since) = stopped {
                if !under_way && self.waiting.is_empty() {
                    return self.records;
                }
                if now > since + PATIENCE {
                    self.give_up(now);
                }
            }
            let wait = Timespec::try_from(wait).unwrap();
            events.clear();
            let room = rustix::buffer::spare_capacity(&mut events);
            if let Err(error) = epoll::wait(&self.epoll, room, Some(&wait)) {
                assert_eq!(error, rustix::io::Errno::INTR);
            }
            for event in &events {
                self.receive(usize::try_from(event.data.u64()).unwrap());
            }
        }
    }

    fn has_room(&self) -> bool {
        let in_flight = self.connections.len() - self.free.len() - self.idle.len();
        self.load.rate >= FULL_RATE || in_flight + self.waiting.len() < LIGHT_IN_FLIGHT_MAX
    }

    /// Sends the request that was due at `due`; returns false if no connection is available.
    fn send(&mut self, due: Duration) -> bool {
        let idle = (!self.load.fresh).then(|| self.idle.pop()).flatten();
        let Some(at) = idle.or_else(|| self.connect(due)) else {
            return self.connections.len() - self.free.len() < CONNECTIONS_MAX;
        };
        let connection = self.connections[at].as_mut().expect("it is idle");
        connection.due = Some(due);
        let request = if self.load.fresh {
            LAST_REQUEST
        } else {
            REQUEST
        };
        if connection.stream.write(request).ok() != Some(request.len()) {
            self.lose(at);
        }
        true
    }

    /// Opens a connection. Returns `None` at the connection limit, and also if connecting fails,
    /// which is recorded as the result of the request.
    fn connect(&mut self, due: Duration) -> Option<usize> {
        if self.connections.len() - self.free.len() >= CONNECTIONS_MAX {
            return None;
        }
        let Ok(stream) = TcpStream::connect_timeout(&self.load.address, PATIENCE) else {
            self.note(due, (0, None, "not connected"));
            return None;
        };
        stream.set_nodelay(true).unwrap();
        stream.set_nonblocking(true).unwrap();
        let at = self.free.pop().unwrap_or_else(|| {
            self.connections.push(None);
            self.connections.len() - 1
        });
        let (data, flags) = (epoll::EventData::new_u64(at as u64), epoll::EventFlags::IN);
        epoll::add(&self.epoll, &stream, data, flags).unwrap();
        self.connections[at] = Some(Connection {
            stream,
            buffer: Vec::new(),
            due: None,
        });
        Some(at)
    }

    fn receive(&mut self, at: usize) {
        let Some(connection) = self.connections[at].as_mut() else {
            return;
        };
        let mut chunk = [0; 4096];
        match connection.stream.read(&mut chunk) {
            Ok(count) if count > 0 => connection.buffer.extend_from_slice(&chunk[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return,
            _ => return self.lose(at),
        }
        let Some((status, body, closes)) = response(&connection.buffer) else {
            return;
        };
        let by = number_of(body);
        let why = match by {
            Some(_) => "",
            None => self.reasons.of(body),
        };
        connection.buffer.clear();
        let due = connection
            .due
            .take()
            .expect("every response belongs to a request");
        self.shared.responded.fetch_add(1, Relaxed);
        self.note(due, (status, by, why));
        if closes || self.load.fresh {
            self.lose(at)
        } else {
            self.idle.push(at)
        }
    }

    /// Closes a connection and records its request in flight as lost.
    fn lose(&mut self, at: usize) {
        let gone = self.connections[at].take().expect("it is open");
        self.idle.retain(|idle| *idle != at);
        self.free.push(at);
        if let Some(due) = gone.due {
            self.note(due, (0, None, "closed"));
        }
    }

    fn give_up(&mut self, now: Duration) {
        for at in 0..self.connections.len() {
            if self.connections[at].is_some() {
                self.lose(at);
            }
        }
        let waiting = std::mem::take(&mut self.waiting);
        self.records.extend(waiting.into_iter().map(|due| Record {
            due,
            done: now,
            status: 0,
            by: None,
            why: "never sent",
        }));
    }

    fn note(&mut self, due: Duration, (status, by, why): (u16, Option<u16>, &'static str)) {
        let done = self.start.elapsed();
        self.records.push(Record {
            due,
            done,
            status,
            by,
            why,
        });
    }
}

/// Bodies of responses generated by proxies: a few distinct strings, each stored once.
#[derive(Default)]
struct Reasons(Vec<&'static str>);

impl Reasons {
    fn of(&mut self, body: &[u8]) -> &'static str {
        let said = String::from_utf8_lossy(body).trim().to_owned();
        if let Some(known) = self.0.iter().find(|known| **known == said) {
            return known;
        }
        let said: &'static str = said.leak();
        self.0.push(said);
        said
    }
}

/// Returns the number in a backend's ID, if the body is one.
fn number_of(body: &[u8]) -> Option<u16> {
    let id = std::str::from_utf8(body).ok()?;
    id.strip_prefix('b')?.parse().ok()
}

/// Parses a complete response: status, body, and whether the connection closes after it.
fn response(bytes: &[u8]) -> Option<(u16, &[u8], bool)> {
    let end = find(bytes, b"\r\n\r\n")? + 4;
    let head = Head::parse(bytes[..end].to_vec()).unwrap();
    let length = match head.response_framing("GET").unwrap() {
        Framing::Length(length) => usize::try_from(length).unwrap(),
        Framing::None => 0,
        other => panic!("{other:?}: {head:?}"),
    };
    let body = bytes.get(end..end + length)?;
    Some((head.status(), body, head.connection("close")))
}
