//! A single-threaded epoll backend for any number of connections.
//!
//! At 20,000 requests per second the load generator, ten backends and weir share two workers. One
//! thread per connection, as in the other tests, costs more CPU than weir itself, and the machine
//! becomes the bottleneck. Requests have no body and are not pipelined.

use std::collections::{BTreeSet, HashMap};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rustix::event::{Timespec, epoll};
use rustix::fd::OwnedFd;

use crate::support::canon;
use crate::support::upstream::listen;

/// The epoll token of the listener; connections are numbered from 1.
const LISTENER: u64 = 0;

/// The first request of each connection is validated, and then one in this many.
const JUDGED: u64 = 64;

/// Settings that can change while the backend runs.
#[derive(Debug)]
pub struct Orders {
    /// The status of every response.
    pub status: AtomicU64,
    /// The delay of every response in milliseconds.
    pub delay: AtomicU64,
    /// True if the backend must stop.
    pub end: AtomicBool,
}

struct Connection {
    stream: TcpStream,
    received: Vec<u8>,
    /// True if a request was received and not yet served.
    asked: bool,
    asked_before: bool,
}

/// A backend that serves every request with its ID.
pub struct Backend<'a> {
    id: &'a str,
    orders: &'a Orders,
    listener: TcpListener,
    epoll: OwnedFd,
    connections: HashMap<u64, Connection>,
    accepted: u64,
    requests: u64,
    /// Delayed responses: due time and connection.
    late: BTreeSet<(Instant, u64)>,
    complaints: Vec<String>,
}

impl Backend<'_> {
    /// Listens on `address`.
    pub fn at<'a>(address: SocketAddr, id: &'a str, orders: &'a Orders) -> Backend<'a> {
        let listener = listen(address);
        listener.set_nonblocking(true).unwrap();
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).unwrap();
        let data = epoll::EventData::new_u64(LISTENER);
        epoll::add(&epoll, &listener, data, epoll::EventFlags::IN).unwrap();
        Backend {
            id,
            orders,
            listener,
            epoll,
            connections: HashMap::new(),
            accepted: 0,
            requests: 0,
            late: BTreeSet::new(),
            complaints: Vec::new(),
        }
    }

    /// Serves until stopped, then panics if any request was invalid.
    pub fn run(mut self) {
        let mut events = Vec::with_capacity(512);
        while !self.orders.end.load(Relaxed) {
            let wait = self.until_next().min(Duration::from_millis(20));
            let wait = Timespec::try_from(wait).unwrap();
            events.clear();
            let room = rustix::buffer::spare_capacity(&mut events);
            if let Err(error) = epoll::wait(&self.epoll, room, Some(&wait)) {
                assert_eq!(error, rustix::io::Errno::INTR);
            }
            for event in &events {
                match event.data.u64() {
                    LISTENER => self.accept(),
                    number => self.receive(number),
                }
            }
            self.respond_late();
        }
        assert!(self.complaints.is_empty(), "{:#?}", self.complaints);
    }

    fn until_next(&self) -> Duration {
        self.late.first().map_or(Duration::MAX, |(due, _)| {
            due.saturating_duration_since(Instant::now())
        })
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            stream.set_nonblocking(true).unwrap();
            stream.set_nodelay(true).unwrap();
            self.accepted += 1;
            let data = epoll::EventData::new_u64(self.accepted);
            epoll::add(&self.epoll, &stream, data, epoll::EventFlags::IN).unwrap();
            let connection = Connection {
                stream,
                received: Vec::new(),
                asked: false,
                asked_before: false,
            };
            self.connections.insert(self.accepted, connection);
        }
    }

    fn receive(&mut self, number: u64) {
        let Some(connection) = self.connections.get_mut(&number) else {
            return;
        };
        let mut chunk = [0; 4096];
        match connection.stream.read(&mut chunk) {
            Ok(count) if count > 0 => connection.received.extend_from_slice(&chunk[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return,
            _ => {
                self.connections.remove(&number);
                return;
            }
        }
        if connection.received.ends_with(b"\r\n\r\n") && !connection.asked {
            self.take_request(number);
        }
    }

    fn take_request(&mut self, number: u64) {
        let connection = self
            .connections
            .get_mut(&number)
            .expect("it just sent a request");
        if !connection.asked_before || self.requests.is_multiple_of(JUDGED) {
            let verdict = canon::judge(&connection.received);
            if !verdict.violations.is_empty() || verdict.messages.len() != 1 {
                self.complaints.push(format!("{verdict:?}"));
            }
        }
        self.requests += 1;
        connection.received.clear();
        (connection.asked, connection.asked_before) = (true, true);
        match self.orders.delay.load(Relaxed) {
            0 => self.respond(number),
            delay => {
                let due = Instant::now() + Duration::from_millis(delay);
                self.late.insert((due, number));
            }
        }
    }

    fn respond_late(&mut self) {
        let now = Instant::now();
        while self.late.first().is_some_and(|(due, _)| *due <= now) {
            let (_, number) = self.late.pop_first().expect("it is not empty");
            self.respond(number);
        }
    }

    fn respond(&mut self, number: u64) {
        let Some(connection) = self.connections.get_mut(&number) else {
            return;
        };
        connection.asked = false;
        let (status, id) = (self.orders.status.load(Relaxed), self.id);
        let length = id.len();
        let bytes = format!("HTTP/1.1 {status} Any\r\nContent-Length: {length}\r\n\r\n{id}");
        if connection.stream.write(bytes.as_bytes()).ok() != Some(bytes.len()) {
            self.connections.remove(&number);
        }
    }
}
