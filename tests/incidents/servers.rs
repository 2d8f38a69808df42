//! Backends that take as long as each request tells them to, and that can fail in many ways.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use strum::VariantArray;

use super::{MILLI, SECOND};
use crate::tests::network::{End, LinkId, Network, Notice, Peer};
use crate::tests::rule::Fate;

/// The path of the request that crashes a backend with [`Failure::Crashes`].
pub(super) const POISON: &str = "/poison";

pub(super) const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

/// The beginning of a response.
const UNFINISHED: &[u8] = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray)]
pub(super) enum Failure {
    None,
    Refuses,
    AcceptsAndCloses,
    Hangs,
    DropsPackets,
    HalfCloses,
    BreaksOff,
    /// 503, or UNAVAILABLE in the head of a gRPC response.
    Unavailable,
    /// 500, or UNKNOWN in the trailers.
    Throws,
    /// 404, or NOT_FOUND in the trailers.
    NotFound,
    /// Each request takes three seconds longer.
    Slow,
    /// It refuses connections for five seconds after each request for [`POISON`].
    Crashes,
}

pub(super) struct Server {
    number: usize,
    failure: Failure,
    /// The failure affects the paths that begin with this.
    failing_path: &'static str,
    /// When it accepts connections again after a crash.
    restarts_at: Option<u64>,
    /// When each of its threads becomes free. It finishes requests whose clients have left.
    threads: Vec<u64>,
    received: BTreeMap<LinkId, String>,
    responses: BTreeMap<LinkId, String>,
    /// True if it sets a cookie for each client that does not send the one of this server.
    pub(super) names_sessions: bool,
    /// True if it does not notice that a client has left, like gunicorn or PHP.
    pub(super) is_blocking: bool,
    /// True if it begins its response before it hangs.
    pub(super) sends_early_head: bool,
    pub(super) requests: usize,
    pub(super) crashes: usize,
}

pub(super) fn address(number: usize) -> SocketAddr {
    ([10, 0, 0, number as u8 + 1], 80).into()
}

/// Returns the value of a header that is written in lower case.
pub(super) fn header<'m>(message: &'m str, name: &str) -> Option<&'m str> {
    let (_, rest) = message.split_once(name)?;
    rest.strip_prefix(": ")?.split(['\r', ';']).next()
}

impl Server {
    pub(super) fn new(number: usize, threads: usize) -> Server {
        Server {
            number,
            failure: Failure::None,
            failing_path: "",
            restarts_at: None,
            threads: vec![0; threads],
            received: BTreeMap::new(),
            responses: BTreeMap::new(),
            names_sessions: false,
            is_blocking: false,
            sends_early_head: false,
            requests: 0,
            crashes: 0,
        }
    }

    pub(super) fn fail(&mut self, network: &mut Network, failure: Failure, path: &'static str) {
        self.failure = failure;
        self.failing_path = path;
        self.apply_fate(network);
    }

    /// Begins no further work before `end`.
    pub(super) fn pause_until(&mut self, end: u64) {
        for thread in &mut self.threads {
            *thread = end.max(*thread);
        }
    }

    /// Returns what happens to a new connection.
    pub(super) fn fate(&self) -> Fate {
        match (self.failure, self.restarts_at) {
            (Failure::Refuses, _) | (_, Some(_)) => Fate::Refused,
            (Failure::DropsPackets, _) => Fate::NoResponse,
            _ => Fate::Fine,
        }
    }

    pub(super) fn restart_if_due(&mut self, network: &mut Network) {
        let now = network.clock.micros();
        if self.restarts_at.take_if(|at| *at <= now).is_some() {
            self.apply_fate(network);
        }
    }

    fn apply_fate(&mut self, network: &mut Network) {
        let fate = self.fate();
        network.decide(address(self.number), fate);
        if fate == Fate::Fine {
            return;
        }
        self.responses.clear();
        for id in 0..network.links.len() {
            let link = &mut network.links[id];
            if link.address != address(self.number) || !link.peer_open {
                continue;
            }
            match fate {
                Fate::Refused => network.close(id, End::Peer, true),
                _ => link.lose(),
            }
        }
    }

    fn serve(&mut self, network: &mut Network, link: LinkId, request: &str) {
        self.requests += 1;
        let now = network.clock.micros();
        let path = request.split(' ').nth(1).unwrap();
        let mut script = header(request, "x-script").unwrap().split(' ');
        let [status, work, mut wait] =
            std::array::from_fn(|_| script.next().unwrap().parse::<u64>().unwrap());
        let failure = if path.starts_with(self.failing_path) {
            self.failure
        } else {
            Failure::None
        };
        let socket = network.links[link].parent.unwrap_or(link);
        match failure {
            Failure::Hangs if self.sends_early_head => return network.send(link, UNFINISHED),
            Failure::Hangs | Failure::DropsPackets | Failure::Refuses => return,
            Failure::AcceptsAndCloses => return network.close(socket, End::Peer, true),
            Failure::HalfCloses => return network.finish(link, End::Peer),
            Failure::BreaksOff => {
                network.send(link, UNFINISHED);
                return network.close(link, End::Peer, link != socket);
            }
            Failure::Unavailable => return self.respond(network, link, request, 503, MILLI),
            Failure::Throws => return self.respond(network, link, request, 500, MILLI),
            Failure::NotFound => return self.respond(network, link, request, 404, MILLI),
            Failure::Crashes if path == POISON => {
                self.crashes += 1;
                self.restarts_at = Some(now + 5 * SECOND);
                return self.apply_fate(network);
            }
            Failure::Slow => wait += 3 * SECOND,
            Failure::None | Failure::Crashes => {}
        }
        let thread = self.threads.iter_mut().min().unwrap();
        *thread = now.max(*thread) + work;
        let delay = *thread - now + wait;
        self.respond(network, link, request, status, delay);
    }

    /// Plans a response. Its last byte is `!`, except in gRPC.
    fn respond(
        &mut self,
        network: &mut Network,
        link: LinkId,
        request: &str,
        status: u64,
        delay: u64,
    ) {
        let is_grpc = network.links[link].parent.is_some();
        let (status, rest) = if is_grpc {
            let stream = "transfer-encoding: chunked\r\n\r\n1\r\na\r\n0\r\n";
            let (before, code) = match status {
                200 => (stream, 0),
                404 => (stream, 5),
                503 => ("content-length: 0\r\n", 14),
                _ => (stream, 2),
            };
            (
                200,
                format!("content-type: application/grpc\r\n{before}grpc-status: {code}\r\n\r\n"),
            )
        } else if status == 200 && request.contains("websocket") {
            (
                101,
                "connection: upgrade\r\nupgrade: websocket\r\n\r\n!".to_owned(),
            )
        } else {
            (status, "content-length: 1\r\n\r\n!".to_owned())
        };
        let session = format!("cookie: id={}\r\n", self.number);
        let cookie = if self.names_sessions && !request.contains(&session) {
            format!("set-{session}")
        } else {
            String::new()
        };
        let response = format!(
            "HTTP/1.1 {status} X\r\nx-backend: {}\r\n{cookie}{rest}",
            self.number
        );
        self.responses.insert(link, response);
        network.timer(link, delay);
    }
}

impl Peer for Server {
    fn notice(&mut self, network: &mut Network, link: LinkId, notice: Notice) {
        match notice {
            Notice::Connected if self.failure == Failure::AcceptsAndCloses => {
                let socket = network.links[link].parent.unwrap_or(link);
                network.close(socket, End::Peer, false);
            }
            Notice::Connected => {}
            Notice::Bytes(bytes) => {
                let mut request = self.received.remove(&link).unwrap_or_default();
                request.push_str(str::from_utf8(&bytes).unwrap());
                let end = if request.starts_with("GET") {
                    "\r\n\r\n"
                } else {
                    "}"
                };
                if request.contains(end) {
                    self.serve(network, link, &request);
                } else {
                    if request.contains("100-continue") && self.failure != Failure::Hangs {
                        network.send(link, CONTINUE);
                    }
                    self.received.insert(link, request);
                }
            }
            Notice::Timer => {
                if let Some(response) = self.responses.remove(&link) {
                    network.send(link, response.as_bytes());
                }
            }
            Notice::Ended if self.is_blocking && self.responses.contains_key(&link) => {}
            Notice::Ended => {
                self.responses.remove(&link);
                network.close(link, End::Peer, false);
            }
            Notice::Reset => _ = self.responses.remove(&link),
        }
    }
}
