//! `weir bench http3`: requests over HTTP/3 from one thread, each as soon as a stream is free.
//!
//! Every connection has a socket of its own, so that a server sees as many clients.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::os::fd::AsFd;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn_proto::{ClientConfig, Dir, StreamId};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use weir_base::datagram::OutgoingDatagrams;
use weir_cli::{BenchHttp3, output};
use weir_config::GroupTls;
use weir_http::h3::client::{CONTROL_START, Http3Response, last_go_away, request_frame};
use weir_quic::client::{Http3Client, StreamOutcome, client_config};
use weir_runtime::datagrams::{DatagramBatch, DatagramSocket};
use weir_tls::ClientTls;

use crate::report::{Counts, Report};

/// Maximum sleep, and so the maximum delay of a timer of QUIC.
const SLEEP_MAX: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 1_000_000,
};

/// Maximum number of handshakes in progress. A server asks for a Retry if there are many.
const HANDSHAKES_MAX: usize = 64;

/// Time for the connections to be established, and for the last responses.
const PATIENCE: Duration = Duration::from_secs(10);

struct Http3Load<'a> {
    args: &'a BenchHttp3,
    server: SocketAddr,
    name: String,
    config: ClientConfig,
    request: Bytes,
    counts: Counts,
    /// False before and after the run, when no requests are sent.
    is_running: bool,
    batch: DatagramBatch,
    outgoing: OutgoingDatagrams,
}

struct BenchConnection {
    socket: UdpSocket,
    features: DatagramSocket,
    client: Http3Client,
    began: Instant,
    is_connected: bool,
    /// The time at which each open request was sent.
    requests: BTreeMap<StreamId, Instant>,
    /// True if it takes no more requests.
    is_used_up: bool,
}

/// Generates the load and prints the results.
pub(super) fn generate(args: &BenchHttp3) -> io::Result<()> {
    let mut load = Http3Load::new(args)?;
    let mut connections = Vec::new();
    let started = Instant::now();
    while count_connected(&connections) < args.connections && started.elapsed() < PATIENCE {
        let most = args
            .connections
            .min(count_connected(&connections) + HANDSHAKES_MAX);
        while connections.len() < most {
            connections.push(load.connect()?);
        }
        load.turn(&mut connections)?;
    }
    load.counts.established = count_connected(&connections) as u64;
    load.counts.setup_nanos = nanos(started.elapsed());
    let running = Instant::now();
    load.is_running = true;
    let input = args
        .until_eof
        .then(|| std::thread::spawn(|| io::copy(&mut io::stdin(), &mut io::sink())));
    while running.elapsed().as_secs_f64() < args.duration
        && !input.as_ref().is_some_and(JoinHandle::is_finished)
    {
        load.turn(&mut connections)?;
    }
    load.is_running = false;
    let seconds = running.elapsed().as_secs_f64();
    load.counts.counted = load.counts.responded;
    let ended = Instant::now();
    while count_open_requests(&connections) > 0 && ended.elapsed() < PATIENCE {
        load.turn(&mut connections)?;
    }
    load.counts.unfinished = count_open_requests(&connections) as u64;
    for connection in &mut connections {
        connection.client.close(Instant::now());
        load.send(connection, Instant::now());
    }
    let report = Report {
        kind: "http3",
        connections: args.connections,
        threads: 1,
        rate: None,
        seconds,
        counts: load.counts,
    };
    if args.json {
        output::show(&format!("{}\n", report.json()))
    } else {
        output::show(&report.text())
    }
}

fn count_connected(connections: &[BenchConnection]) -> usize {
    connections
        .iter()
        .filter(|connection| connection.is_connected)
        .count()
}

fn count_open_requests(connections: &[BenchConnection]) -> usize {
    connections
        .iter()
        .map(|connection| connection.requests.len())
        .sum()
}

impl Http3Load<'_> {
    fn new(args: &BenchHttp3) -> io::Result<Http3Load<'_>> {
        let invalid =
            || io::Error::other(format!("{:?} is not https://HOST[:PORT]/PATH", args.url));
        let rest = args.url.strip_prefix("https://").ok_or_else(invalid)?;
        let (authority, path) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
        let with_port = authority
            .rsplit_once(':')
            .filter(|(_, port)| !port.contains(']'));
        let (host, port) = with_port.unwrap_or((authority, "443"));
        let host = host.trim_matches(['[', ']']);
        let port = port.parse::<u16>();
        let mut addresses = (host, port.map_err(|_| invalid())?).to_socket_addrs()?;
        let unverified = GroupTls {
            insecure_skip_verify: true,
            ..GroupTls::default()
        };
        let mut tls = ClientTls::new(&unverified, None, None)
            .config_with_system_time()
            .as_ref()
            .clone();
        tls.resumption = rustls::client::Resumption::disabled();
        Ok(Http3Load {
            args,
            server: addresses.next().ok_or_else(invalid)?,
            name: host.to_owned(),
            config: client_config(tls).ok_or_else(|| io::Error::other("TLS 1.3 is missing"))?,
            request: request_frame("GET", authority, path, &[]).into(),
            counts: Counts::default(),
            is_running: false,
            batch: DatagramBatch::default(),
            outgoing: OutgoingDatagrams::default(),
        })
    }

    fn connect(&self) -> io::Result<BenchConnection> {
        let any = if self.server.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        };
        let socket = UdpSocket::bind(any)?;
        let began = Instant::now();
        let client = Http3Client::connect(self.config.clone(), self.server, &self.name, began);
        Ok(BenchConnection {
            features: DatagramSocket::new(socket.as_fd())?,
            socket,
            client: client.ok_or_else(|| io::Error::other("the host or the port is invalid"))?,
            began,
            is_connected: false,
            requests: BTreeMap::new(),
            is_used_up: false,
        })
    }

    /// Waits for datagrams, and serves all connections once.
    fn turn(&mut self, connections: &mut [BenchConnection]) -> io::Result<()> {
        let sockets = connections.iter().map(|connection| &connection.socket);
        let mut polled: Vec<_> = sockets
            .map(|socket| PollFd::new(socket, PollFlags::IN))
            .collect();
        // After a signal, no socket is marked as readable.
        let _ = poll(&mut polled, Some(&SLEEP_MAX));
        let readable: Vec<bool> = polled.iter().map(|fd| !fd.revents().is_empty()).collect();
        for (connection, mut is_readable) in connections.iter_mut().zip(readable) {
            let now = Instant::now();
            while is_readable {
                let fd = connection.socket.as_fd();
                self.batch.receive(fd, &connection.features);
                for (path, bytes) in self.batch.each() {
                    connection.client.receive(now, path, bytes);
                    self.counts.bytes.1 += bytes.len() as u64;
                }
                is_readable = self.batch.is_full();
            }
            let is_over = self.advance(connection, now);
            self.send(connection, now);
            if is_over {
                *connection = self.connect()?;
                self.counts.reconnects += 1;
                self.send(connection, now);
            }
        }
        Ok(())
    }

    /// Counts responses and sends requests; returns true if the connection has ended.
    fn advance(&mut self, connection: &mut BenchConnection, now: Instant) -> bool {
        let client = &mut connection.client;
        client.advance(now);
        while let Some((id, outcome)) = client.outcomes.pop_front() {
            if let Some(sent) = connection.requests.remove(&id) {
                self.count(outcome, now - sent);
            }
        }
        if let Some(error) = &client.error {
            let (errors, count) = if connection.is_connected {
                (&mut self.counts.errors, connection.requests.len())
            } else {
                (&mut self.counts.connect_errors, 1)
            };
            match count {
                0 => self.counts.closed_idle += 1,
                _ => *errors.entry(error.to_string()).or_default() += count as u64,
            }
            return true;
        }
        if client.connection.is_handshaking() {
            return false;
        }
        if !std::mem::replace(&mut connection.is_connected, true) {
            let time = nanos(now - connection.began);
            self.counts.connect.saturating_record(time);
            client.open(Dir::Uni, Bytes::from_static(&CONTROL_START), false);
        }
        connection.is_used_up |= last_go_away(&client.control).is_some();
        while self.is_running
            && !connection.is_used_up
            && connection.requests.len() < self.args.streams
            && let Some(id) = client.open(Dir::Bi, self.request.clone(), true)
        {
            connection.requests.insert(id, now);
            connection.is_used_up = self.args.close;
            self.counts.sent += 1;
        }
        let is_done = connection.is_used_up && connection.requests.is_empty();
        if is_done {
            client.close(now);
        }
        is_done
    }

    fn count(&mut self, outcome: StreamOutcome, time: Duration) {
        let counts = &mut self.counts;
        let status = outcome
            .map_err(|code| format!("stream reset with {code:#x}"))
            .and_then(|bytes| {
                let status = Http3Response::parse(&bytes).and_then(|response| response.status());
                status.ok_or_else(|| "invalid response".to_owned())
            });
        match status {
            Ok(status) => {
                counts.responded += 1;
                *counts.statuses.entry(status).or_default() += 1;
                counts.latency.saturating_record(nanos(time));
                counts.service.saturating_record(nanos(time));
            }
            Err(reason) => *counts.errors.entry(reason).or_default() += 1,
        }
    }

    fn send(&mut self, connection: &mut BenchConnection, now: Instant) {
        let features = &connection.features;
        let outgoing = &mut self.outgoing;
        while connection
            .client
            .transmit(now, features.segments_max(), outgoing)
        {
            self.counts.bytes.0 += outgoing.bytes.len() as u64;
            // QUIC sends again what the kernel has not taken.
            let _ = features.send(connection.socket.as_fd(), outgoing);
        }
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
