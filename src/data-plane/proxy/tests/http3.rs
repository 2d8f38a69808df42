//! HTTP/3 in whole workers, with quinn-proto as the client.

mod attacks;
mod certificates;
mod floods;
mod fuzz;
mod h3spec;
mod interop;
mod lifecycle;
mod raw_client;
mod requests;
mod windows;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use quinn_proto::{ClientConfig, ConnectionError, Dir, StreamId};
use weir_base::datagram::{DatagramPath, OutgoingDatagrams};
use weir_http::h3::client::{CONTROL_START, Http3Response, request_frame};
use weir_quic::client::{Http3Client, StreamOutcome, client_config};
use weir_telemetry::http3::Http3Stats;

use crate::tests::rule::Rule;
use crate::tests::secure::SITE;
use crate::tests::site::{millis, reply, site};
use crate::tests::udp::{self, UdpPeer};
use crate::tests::world::{World, load};

const HTTP3: &str = "tls = {}\nhttp3 = {}";

/// A client, with its position in the network.
struct QuicCaller {
    client: Rc<RefCell<Http3Client>>,
    at: usize,
}

impl UdpPeer for Http3Client {
    fn receive(&mut self, now: Instant, path: DatagramPath, bytes: &[u8]) {
        Http3Client::receive(self, now, path, bytes);
    }

    fn transmit(&mut self, now: Instant) -> Option<(Vec<u8>, u8)> {
        self.advance(now);
        let mut out = OutgoingDatagrams::default();
        Http3Client::transmit(self, now, 1, &mut out).then_some((out.bytes, out.path.ecn))
    }

    fn timeout(&mut self) -> Option<Instant> {
        self.connection.poll_timeout()
    }
}

fn settings() -> ClientConfig {
    client_config(SITE.1.0.clone()).unwrap()
}

/// Returns the body of `/bytes/N`.
fn content(length: usize) -> String {
    let mut text: String = (0..length / 8 + 1).map(|at| format!("{at:07} ")).collect();
    text.truncate(length);
    text
}

/// Creates a site whose backend responds to `/bytes/N` with as many, and to all else with the
/// target and the length of the body.
fn world_with(workers: usize, seed: u64, listener: &str) -> World {
    let mut world = World::with_workers(workers, seed, Rule::FAIR);
    world.backend(1, |request, _| {
        vec![reply(&match request.target().strip_prefix("/bytes/") {
            Some(length) => content(length.parse().unwrap()),
            None => format!("{} {}", request.target(), request.body.len()),
        })]
    });
    // Without a buffer, a slow client holds up its backend.
    world.publish(&load(&site(1, listener, "response_buffering = \"none\"")));
    world.run_for(millis(1));
    world
}

fn world() -> World {
    world_with(1, 1, HTTP3)
}

fn stats(world: &World) -> &Http3Stats {
    &world.stats.http3
}

/// Runs until a condition holds.
#[track_caller]
fn run_until(world: &mut World, mut is_done: impl FnMut(&mut World) -> bool) {
    let (started, mut step) = (world.micros(), 1);
    while !is_done(world) {
        assert!(world.micros() - started < 300_000_000, "waited in vain");
        world.run_for(millis(step));
        step = 1 + (world.micros() - started) / 100_000;
    }
}

impl QuicCaller {
    /// Begins a handshake.
    fn dial(world: &mut World, config: ClientConfig, name: &str) -> QuicCaller {
        let network = &mut world.network();
        let client = Http3Client::connect(config, udp::server(), name, network.clock.instant());
        let client = Rc::new(RefCell::new(client.unwrap()));
        let at = udp::join(network, client.clone());
        QuicCaller { client, at }
    }

    /// Waits for the end of the handshake, and opens no stream.
    fn establish(self, world: &mut World) -> QuicCaller {
        run_until(world, |_| !self.client.borrow().connection.is_handshaking());
        self
    }

    fn connect_with(world: &mut World, config: ClientConfig) -> QuicCaller {
        let caller = QuicCaller::dial(world, config, "a.test").establish(world);
        caller.open(world, Dir::Uni, &CONTROL_START, false);
        caller
    }

    fn connect(world: &mut World) -> QuicCaller {
        QuicCaller::connect_with(world, settings())
    }

    /// Does something with the client, and sends what follows from it.
    fn act<T>(&self, world: &World, action: impl FnOnce(&mut Http3Client) -> T) -> T {
        let result = action(&mut self.client.borrow_mut());
        udp::run_peer(&mut world.network(), self.at);
        result
    }

    fn try_open(&self, world: &World, dir: Dir, bytes: &[u8], is_end: bool) -> Option<StreamId> {
        self.act(world, |client| {
            client.open(dir, bytes.to_vec().into(), is_end)
        })
    }

    /// Opens a stream as soon as the worker permits one.
    #[track_caller]
    fn open(&self, world: &mut World, dir: Dir, bytes: &[u8], is_end: bool) -> StreamId {
        let mut id = None;
        run_until(world, |world| {
            assert_eq!(self.error(), None);
            id = self.try_open(world, dir, bytes, is_end);
            id.is_some()
        });
        id.unwrap()
    }

    fn request(&self, world: &mut World, path: &str) -> StreamId {
        self.open(
            world,
            Dir::Bi,
            &request_frame("GET", "a.test", path, &[]),
            true,
        )
    }

    #[track_caller]
    fn outcome(&self, world: &mut World, id: StreamId) -> StreamOutcome {
        let mut outcome = None;
        run_until(world, |_| {
            let client = &mut *self.client.borrow_mut();
            let at = client.outcomes.iter().position(|it| it.0 == id);
            outcome = at.and_then(|at| client.outcomes.remove(at));
            assert!(
                outcome.is_some() || client.error.is_none(),
                "{:?}",
                client.error
            );
            outcome.is_some()
        });
        outcome.unwrap().1
    }

    #[track_caller]
    fn response(&self, world: &mut World, id: StreamId) -> Http3Response {
        Http3Response::parse(&self.outcome(world, id).unwrap()).unwrap()
    }

    #[track_caller]
    fn fetch(&self, world: &mut World, frames: &[u8]) -> Http3Response {
        let id = self.open(world, Dir::Bi, frames, true);
        self.response(world, id)
    }

    #[track_caller]
    fn get(&self, world: &mut World, path: &str) -> Http3Response {
        let id = self.request(world, path);
        self.response(world, id)
    }

    #[track_caller]
    fn download(&self, world: &mut World, length: usize) {
        let response = self.get(world, &format!("/bytes/{length}"));
        assert!(response.body == content(length).as_bytes(), "wrong content");
    }

    fn error(&self) -> Option<ConnectionError> {
        self.client.borrow().error.clone()
    }

    /// Waits until the worker has closed the connection; returns the code of QUIC or HTTP/3.
    #[track_caller]
    fn closing_code(&self, world: &mut World) -> u64 {
        run_until(world, |_| self.error().is_some());
        match self.error().unwrap() {
            ConnectionError::ApplicationClosed(close) => close.error_code.into(),
            ConnectionError::ConnectionClosed(close) => close.error_code.into(),
            other => panic!("{other}"),
        }
    }

    /// Gives the client another address, as a router with NAT does.
    fn rebind(&self, world: &World, address: &str) {
        let place = &mut world.network().udp.peers[self.at];
        place.address = address.parse().unwrap();
        place.source = place.address;
    }
}
