//! Thousands of clients with long connections. They and their backends do as little as possible.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use weir_balance::backends::availability::Availability;

use crate::tests::network::{End, LinkId, Network, Notice, Peer};
use crate::tests::rule::Rule;
use crate::tests::site::millis;
use crate::tests::world::{World, load};

pub(super) const SECOND: u64 = 1_000_000;

/// The kind of request that the clients of a crowd send.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wish {
    Download,
    Events,
    Nothing,
    /// Events in response to a POST.
    PostedEvents,
    /// A tunnel, or a relay on a tcp listener.
    Tunnel,
}

/// A world whose backends 10.0.0.1 to 10.0.0.10 serve crowds.
pub(super) struct Stadium {
    /// Never dropped, because its descriptors are not open.
    pub(super) world: ManuallyDrop<World>,
}

pub(super) struct Crowd {
    /// Its connections in the order in which they were opened.
    pub(super) visits: Vec<Visit>,
    /// True if a client connects again when weir has ended its connection.
    pub(super) returns: bool,
    by_link: BTreeMap<LinkId, usize>,
    to: SocketAddr,
    wish: Wish,
    keys: usize,
    this: Weak<RefCell<Crowd>>,
}

/// One connection of a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Visit {
    pub(super) client: usize,
    pub(super) key: usize,
    /// The number of its backend; 0 until that has responded.
    pub(super) backend: u8,
    pub(super) ended_at: Option<u64>,
}

struct CrowdBackend(u8);

impl Stadium {
    pub(super) fn new(workers: usize, config: &str) -> Stadium {
        let world = ManuallyDrop::new(World::with_workers(workers, 1, Rule::FAIR));
        world.network().is_crowded = true;
        for number in 1..=10 {
            let backend = Rc::new(RefCell::new(CrowdBackend(number)));
            world
                .network()
                .serve(([10, 0, 0, number], 80).into(), backend);
        }
        let mut stadium = Stadium { world };
        stadium.publish(config);
        stadium.world.run_for(millis(1));
        stadium
    }

    /// Publishes a configuration, and returns the time.
    pub(super) fn publish(&mut self, config: &str) -> u64 {
        self.world.publish(&load(config));
        self.world.micros()
    }

    pub(super) fn run_seconds(&mut self, seconds: u64) {
        self.world.run_for(Duration::from_secs(seconds));
    }

    /// Connects `count` clients, which share `keys` values of the header `x-key`.
    pub(super) fn admit(
        &mut self,
        to: &str,
        wish: Wish,
        count: usize,
        keys: usize,
    ) -> Rc<RefCell<Crowd>> {
        let crowd = Rc::new_cyclic(|this| {
            RefCell::new(Crowd {
                visits: Vec::new(),
                returns: false,
                by_link: BTreeMap::new(),
                to: to.parse().expect("an address"),
                wish,
                keys,
                this: Weak::clone(this),
            })
        });
        for client in 0..count {
            crowd
                .borrow_mut()
                .connect(&mut self.world.network(), client);
            if client % 200 == 199 || client + 1 == count {
                // The worker waits for its CPU, so that it needs few iterations.
                for _ in 0..3 {
                    self.stall();
                    self.world.run_for(Duration::from_micros(1));
                }
            }
        }
        self.world.run_for(millis(2));
        crowd
    }

    /// Lets the network run for a millisecond without the workers.
    pub(super) fn stall(&mut self) {
        let until = self.world.micros() + 1000;
        while self.world.network().step(until) {}
    }

    /// Sets whether a backend of the first group is up.
    pub(super) fn set_up(&self, number: usize, available: bool) {
        let (_, table) = self.world.tables.last().expect("a table");
        let standing = &table.groups[0].backends()[number - 1].standing;
        standing.set(Availability {
            available,
            ..Availability::default()
        });
    }
}

impl Crowd {
    fn connect(&mut self, network: &mut Network, client: usize) {
        let link = network.open(self.this.upgrade().expect("itself"), self.to);
        self.by_link.insert(link, self.visits.len());
        self.visits.push(Visit {
            client,
            key: client % self.keys,
            backend: 0,
            ended_at: None,
        });
    }

    /// Closes all its connections.
    pub(super) fn leave(&self, network: &mut Network) {
        for link in self.by_link.keys() {
            network.close(*link, End::Peer, false);
        }
    }

    pub(super) fn ended(&self) -> impl Iterator<Item = &Visit> {
        self.visits.iter().filter(|visit| visit.ended_at.is_some())
    }

    /// Returns the times of the ends in order, counted from `start`.
    pub(super) fn ends(&self, start: u64) -> Vec<u64> {
        let ends = self.visits.iter().filter_map(|visit| visit.ended_at);
        let mut ends: Vec<u64> = ends.map(|time| time - start).collect();
        ends.sort_unstable();
        ends
    }

    /// Returns the number of open connections to each of the first `count` backends.
    pub(super) fn by_backend(&self, count: u8) -> Vec<usize> {
        let open = self.visits.iter().filter(|visit| visit.ended_at.is_none());
        (1..=count)
            .map(|number| open.clone().filter(|visit| visit.backend == number).count())
            .collect()
    }
}

impl Peer for Crowd {
    fn notice(&mut self, network: &mut Network, link: LinkId, notice: Notice) {
        let visit = &mut self.visits[self.by_link[&link]];
        let is_last_chunk = matches!(&notice, Notice::Bytes(bytes) if bytes == b"0\r\n\r\n");
        match notice {
            Notice::Connected => {
                let (start, fields) = match self.wish {
                    Wish::Download => ("GET /download", ""),
                    Wish::Events => ("GET /events", "accept: text/event-stream\r\n"),
                    Wish::Nothing => return,
                    Wish::PostedEvents => (
                        "POST /events",
                        "accept: text/event-stream\r\ncontent-length: 0\r\n",
                    ),
                    Wish::Tunnel => ("GET /tunnel", "connection: upgrade\r\nupgrade: chat\r\n"),
                };
                let key = visit.key;
                let head = format!("{start} HTTP/1.1\r\nhost: h\r\nx-key: k{key}\r\n{fields}\r\n");
                network.send(link, head.as_bytes());
            }
            Notice::Bytes(bytes) if !is_last_chunk => {
                if let Some(at) = bytes.iter().position(|byte| *byte == b'#') {
                    visit.backend = bytes[at + 1] - b'A';
                }
            }
            Notice::Bytes(_) | Notice::Ended | Notice::Reset if visit.ended_at.is_none() => {
                visit.ended_at = Some(network.clock.micros());
                let client = visit.client;
                network.close(link, End::Peer, false);
                if self.returns {
                    self.connect(network, client);
                }
            }
            Notice::Bytes(_) | Notice::Ended | Notice::Reset | Notice::Timer => {}
        }
    }
}

impl Peer for CrowdBackend {
    fn notice(&mut self, network: &mut Network, link: LinkId, notice: Notice) {
        match notice {
            Notice::Bytes(request) => {
                let start = match request[5 + usize::from(request.starts_with(b"POST"))] {
                    b'd' => "200 OK\r\ncontent-length: 9",
                    b'e' => {
                        "200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked"
                    }
                    _ => "101 OK\r\nconnection: upgrade\r\nupgrade: chat",
                };
                let letter = char::from(b'A' + self.0);
                let head = format!("HTTP/1.1 {start}\r\nx-backend: #{letter}\r\n\r\n");
                network.send(link, head.as_bytes());
            }
            Notice::Ended => network.close(link, End::Peer, false),
            Notice::Connected | Notice::Reset | Notice::Timer => {}
        }
    }
}

/// Returns a group with the backends of these numbers. `keys` are further settings.
pub(super) fn group(name: &str, numbers: impl IntoIterator<Item = u8>, keys: &str) -> String {
    let addresses = numbers
        .into_iter()
        .map(|number| format!("'10.0.0.{number}:80'"));
    let list = addresses.collect::<Vec<_>>().join(", ");
    format!("[[group]]\nname = '{name}'\nbackends = [{list}]\n{keys}\n")
}

/// Returns the largest number of `times`, which are in order, within a tenth of a second.
pub(super) fn peak(times: &[u64]) -> usize {
    let within = |(at, time): (usize, &u64)| {
        times[at..].partition_point(|later| *later < time + SECOND / 10)
    };
    times.iter().enumerate().map(within).max().unwrap_or(0)
}
