//! An etcd that responds to anything costs a node neither memory nor requests: a server that speaks
//! HTTP/2 well enough to be heard, and draws each response from a seed.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::bulk::Dice;
use crate::support::{Ending, Etcd, Nodes, Settings, Upstream, eventually, from_env, observe};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// `:status: 200` and `content-type: application/grpc`.
const RESPONSE: &[u8] = b"\x88\x0f\x10\x10application/grpc";

/// Longest time for which one response goes on.
const ENDLESS: Duration = Duration::from_secs(2);

/// Number of kinds of responses.
const KINDS: u64 = 11;

/// A connection of a node to the server.
struct Connection<'c> {
    stream: TcpStream,
    dice: Dice,
    /// What the node accepts on the connection, on each new stream, and on the current one.
    windows: [i64; 3],
    /// Requests that wait for a response.
    waiting: VecDeque<u32>,
    /// The stream that the node has reset last.
    reset: u32,
    /// Number of responses on all connections.
    sent: &'c AtomicU64,
}

impl Connection<'_> {
    fn serve(&mut self) -> io::Result<()> {
        self.stream.read_exact(&mut [0; 24])?;
        self.frame(SETTINGS, 0, 0, &[])?;
        loop {
            match self.waiting.pop_front() {
                Some(stream) => self.respond(stream)?,
                None => self.receive()?,
            }
        }
    }

    /// Handles one frame of the node.
    fn receive(&mut self) -> io::Result<()> {
        let mut head = [0; 9];
        self.stream.read_exact(&mut head)?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        let mut payload = vec![0; length as usize];
        self.stream.read_exact(&mut payload)?;
        let number =
            |at: usize| i64::from(u32::from_be_bytes(payload[at..at + 4].try_into().unwrap()));
        match head[3] {
            HEADERS => self.waiting.push_back(stream),
            RST_STREAM => self.reset = stream,
            SETTINGS if head[4] == 0 => {
                let settings = (0..payload.len()).step_by(6);
                let mut window = settings.filter(|at| payload[at + 1] == 4);
                if let Some(at) = window.next() {
                    self.windows[1] = number(at + 2);
                }
                self.frame(SETTINGS, 1, 0, &[])?;
            }
            WINDOW_UPDATE => self.windows[if stream == 0 { 0 } else { 2 }] += number(0),
            _ => {}
        }
        Ok(())
    }

    fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> io::Result<()> {
        let length = (payload.len() as u32).to_be_bytes();
        let head = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
        self.stream.write_all(&[&head, payload].concat())
    }

    /// Sends data as fast as the node takes it; returns false once the node has had enough.
    fn data(&mut self, stream: u32, mut data: &[u8]) -> io::Result<bool> {
        while !data.is_empty() && self.reset != stream {
            let window = self.windows[0].min(self.windows[2]);
            if window <= 0 {
                self.receive()?;
                continue;
            }
            let (now, later) = data.split_at(data.len().min(16_384).min(window as usize));
            self.frame(DATA, 0, stream, now)?;
            self.windows[0] -= now.len() as i64;
            self.windows[2] -= now.len() as i64;
            data = later;
        }
        Ok(self.reset != stream)
    }

    fn endless(&mut self, stream: u32, part: &[u8]) -> io::Result<()> {
        let begun = Instant::now();
        while begun.elapsed() < ENDLESS && self.data(stream, part)? {}
        Ok(())
    }

    fn trailers(&mut self, stream: u32, status: &str, message: &str) -> io::Result<()> {
        let mut trailers = Vec::new();
        for (name, value) in [("grpc-status", status), ("grpc-message", message)] {
            trailers.extend([0, name.len() as u8]);
            trailers.extend(name.bytes());
            // The length is an integer with a prefix of 7 bits.
            let rest = value.len().saturating_sub(127);
            trailers.extend(match value.len() {
                length @ ..127 => vec![length as u8],
                _ => vec![127, (rest & 127) as u8 | 128, (rest >> 7) as u8],
            });
            trailers.extend(value.bytes());
        }
        self.frame(HEADERS, END_STREAM | END_HEADERS, stream, &trailers)
    }

    fn respond(&mut self, stream: u32) -> io::Result<()> {
        self.windows[2] = self.windows[1];
        // Each kind in turn, so that none is missing.
        let kind = 7 * self.sent.fetch_add(1, Ordering::SeqCst) % KINDS;
        if kind == 0 {
            return self.frame(RST_STREAM, 0, stream, &[0; 4]);
        }
        self.frame(HEADERS, END_HEADERS, stream, RESPONSE)?;
        let body = match kind {
            // Not a byte more.
            1 => return Ok(()),
            2 => return self.endless(stream, &[0, 0xff, 0xff, 0xff, 0xff, 7, 7, 7]),
            3 => return self.endless(stream, &[0; 5 * 3000]),
            4 => {
                for _ in 0..10_000 {
                    self.frame(PING, 0, 0, &[0; 8])?;
                }
                return Ok(());
            }
            5 => {
                let text = "%0A2026-01-01T00:00:00Z ERROR forged %1B[31m".repeat(100);
                return self.trailers(stream, "14", &text);
            }
            6 => random(&mut self.dice, 65_536),
            7 => Vec::new(),
            // Empty keys take far more memory than bytes: 1 MB and 16 MB of them.
            8 => ranges(&b"\x12\0".repeat(120_000)),
            9 => ranges(&b"\x12\0".repeat(2_000_000)),
            _ => {
                let keys = 1 + self.dice.below(1000);
                let size = 900_000 / keys / 4;
                let key = |dice: &mut Dice| {
                    let value = random(dice, size);
                    field(
                        2,
                        &[field(1, b"/weir/node/x"), field(5, &value), vec![0x30, 7]].concat(),
                    )
                };
                let keys: Vec<u8> = (0..keys).flat_map(|_| key(&mut self.dice)).collect();
                ranges(&keys)
            }
        };
        let length = (body.len() as u32).to_be_bytes();
        let message = [&[0], &length[..], &body].concat();
        if self.data(stream, &message)? {
            self.trailers(stream, "0", "")?;
        }
        Ok(())
    }
}

fn random(dice: &mut Dice, size: u64) -> Vec<u8> {
    (0..dice.below(size)).map(|_| dice.roll() as u8).collect()
}

/// Returns a field of a protobuf message.
fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let (mut head, mut size) = (vec![number << 3 | 2], content.len());
    while size > 127 {
        head.push(size as u8 | 128);
        size >>= 7;
    }
    head.push(size as u8);
    [&head, content].concat()
}

/// Returns the response to a transaction that has read these keys four times. It is a response to
/// all other requests as well.
fn ranges(keys: &[u8]) -> Vec<u8> {
    [b"\x10\x01", &field(3, &field(1, keys)).repeat(4)[..]].concat()
}

/// Accepts connections at this address until the end of the test.
fn serve(address: SocketAddr, stop: &AtomicBool, sent: &AtomicU64) {
    let listener = TcpListener::bind(address).unwrap();
    listener.set_nonblocking(true).unwrap();
    let seed = from_env("WEIR_SEED", 1);
    std::thread::scope(|scope| {
        for number in 0.. {
            let stream = loop {
                match listener.accept() {
                    Ok((stream, _)) => break stream,
                    Err(_) if stop.load(Ordering::SeqCst) => return,
                    Err(_) => std::thread::sleep(Duration::from_millis(10)),
                }
            };
            stream.set_nonblocking(false).unwrap();
            stream.set_read_timeout(Some(ENDLESS)).unwrap();
            stream.set_write_timeout(Some(ENDLESS)).unwrap();
            let mut connection = Connection {
                stream,
                dice: Dice::new(seed * 1000 + number),
                windows: [65_535; 3],
                waiting: VecDeque::new(),
                reset: 0,
                sent,
            };
            // The node closes the connection, or stays silent.
            scope.spawn(move || drop(connection.serve()));
        }
    });
}

#[test]
#[ignore = "needs etcd"]
fn arbitrary_etcd_responses_cost_neither_memory_nor_requests() {
    let (mut etcd, upstream) = (Etcd::start(1), Upstream::named("one"));
    let settings = Settings::http_to(&[&upstream]).section(&etcd.section());
    let node = Nodes::new(1).start(0, &settings);
    let change = |retries: u64| {
        node.api()
            .patch("/v1/groups/app", json!({"retries": retries}))
    };
    change(1).expect(200);
    std::thread::sleep(Duration::from_secs(2));
    let at_rest = observe::resident_bytes(node.pid());
    let endpoint = etcd.endpoints();
    let address = endpoint.trim_matches(|it: char| !it.is_ascii_digit());
    let address = address.trim_start_matches("http://").parse().unwrap();
    etcd.kill(0);
    let (stop, lines) = (AtomicBool::new(false), node.stderr().lines().count());
    let (mut most, mut slowest, mut requests) = (0, Duration::ZERO, 0);
    let sent = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let end = Ending(&stop);
        scope.spawn(|| serve(address, &stop, &sent));
        let begun = Instant::now();
        let time = Duration::from_secs(from_env("WEIR_HOSTILE_SECONDS", 15));
        while begun.elapsed() < time {
            let sent = Instant::now();
            assert_eq!(node.client().get("/").text(), "one");
            (slowest, requests) = (slowest.max(sent.elapsed()), requests + 1);
            most = most.max(observe::resident_bytes(node.pid()));
            std::thread::sleep(Duration::from_millis(5));
        }
        drop(end);
    });
    let told = node.stderr();
    let lines = told.lines().count() - lines;
    eprintln!(
        "{at_rest} bytes at rest, at most {most}; {requests} requests, the slowest took \
         {slowest:?}; {lines} lines in the log; {sent:?} hostile responses"
    );
    assert!(most < 2 * at_rest, "{most} bytes, {at_rest} at rest");
    assert!(slowest < Duration::from_secs(2), "{slowest:?}");
    assert!(sent.into_inner() > KINDS);
    assert!(
        lines < 10 && !told.contains("\n2026-01-01T00:00:00Z"),
        "{told}"
    );
    etcd.run(0);
    eventually("the node follows the store again", || {
        change(2).status() == 200
    });
}
