//! Clients that send requests continuously and record the responses.
//!
//! A client completes a response before it sends the next request, so it notices an epoch that goes
//! back, whatever the node reports. Requests may fail only if the node's process was killed or
//! stopped meanwhile; all others are recorded as lost, also during an upgrade.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use weir_fixtures::certificates::rustls::ClientConfig;

use crate::connection::{Connection, Request, Response, Transport};
use crate::model::{self, TENANTS, tenant};
use crate::node::Node;
use crate::stage::RELAY_BACKEND;
use crate::support::PATIENCE;
use crate::support::bulk::Dice;

/// One in this many requests uses a new connection; the previous one is closed or abandoned.
const RECONNECT: u64 = 50;

/// The responses that a client received.
#[derive(Default)]
pub struct Seen {
    /// Number of responses by epoch, tenant and backend. Tunnels have no epoch.
    pub responses: BTreeMap<(u64, usize, String), u64>,
    /// Number of responses with the right content.
    pub served: BTreeMap<Transport, u64>,
    /// Responses whose content does not belong to their request.
    pub wrong: Vec<String>,
    /// Requests that failed although the node's process was not disturbed.
    pub lost: BTreeMap<String, u64>,
    /// Requests that failed because the node's process was disturbed.
    pub excused: u64,
    /// Responses with an older epoch than an earlier response.
    pub went_back: BTreeMap<String, u64>,
}

/// A client of one node.
pub struct Visitor<'a> {
    node: &'a Node,
    transport: Transport,
    tls: &'a ClientConfig,
    dice: Dice,
    connection: Option<Connection>,
    seen: Seen,
}

impl<'a> Visitor<'a> {
    /// Creates a client that is not connected yet.
    pub fn new(node: &'a Node, transport: Transport, tls: &'a ClientConfig, seed: u64) -> Self {
        Visitor {
            node,
            transport,
            tls,
            dice: Dice::new(seed),
            connection: None,
            seen: Seen::default(),
        }
    }

    /// Sends requests until `stop` is set.
    pub fn load(mut self, pause: Duration, stop: &AtomicBool) -> Seen {
        let mut previous = None;
        while !stop.load(Ordering::Relaxed) {
            let number = self.dice.below(TENANTS as u64) as usize;
            let request = self.request(number);
            let before = self.node.undisturbed();
            // The connection may lead to a process that is gone.
            let is_stale = std::mem::replace(&mut previous, before) != before;
            let alone = self.node.alone();
            // A process that is leaving waits for its tunnels.
            let is_leaving = before.is_none() || alone.is_none();
            let one_in = if is_leaving { RECONNECT / 5 } else { RECONNECT };
            if is_stale || self.dice.below(one_in) == 0 {
                self.disconnect(&request);
            }
            let floor = self.node.newest.load(Ordering::SeqCst);
            match self.exchange(&request, PATIENCE) {
                Ok(response) => {
                    // While two processes serve, one may be a moment behind the other.
                    let is_ordered = alone.is_some() && self.node.alone() == alone;
                    let floor = if is_ordered { floor } else { 0 };
                    self.record(number, &request, &response, floor);
                }
                Err(why) => {
                    if before.is_some() && self.node.undisturbed() == before {
                        let told = format!("{}, {:?}: {why}", self.node.name(), self.transport);
                        if !self.seen.lost.contains_key(&told) {
                            eprintln!("lost a request: {told}");
                        }
                        *self.seen.lost.entry(told).or_default() += 1;
                    } else {
                        self.seen.excused += 1;
                    }
                    std::thread::sleep(Duration::from_millis(20));
                }
            }
            std::thread::sleep(pause);
        }
        self.seen
    }

    /// Returns a request without a body, with a short one, or now and then with a long one.
    fn request(&mut self, number: usize) -> Request {
        let length = match self.dice.below(40) {
            0 => self.dice.below(60_000),
            1..20 => self.dice.below(500),
            _ => 0,
        };
        // The period is odd, so that a block in the wrong place shows.
        let pattern = &self.dice.roll().to_be_bytes()[1..];
        Request {
            tenant: tenant(number),
            nonce: format!("/{:x}", self.dice.roll()),
            body: pattern.repeat(length as usize / pattern.len()),
        }
    }

    fn disconnect(&mut self, request: &Request) {
        if let Some(connection) = self.connection.take() {
            if self.dice.below(2) == 0 {
                connection.abandon(request);
            } else {
                connection.close();
            }
        }
    }

    /// Returns a response with status 200. An error closes the connection.
    pub fn exchange(&mut self, request: &Request, patience: Duration) -> io::Result<Response> {
        // A new connection may still reach the old process of an upgrade.
        for _ in 0..3 {
            let address = SocketAddr::from((self.node.place.address, self.transport.port()));
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => Connection::open(self.transport, address, self.tls)?,
            };
            let Some(response) = connection.exchange(request, patience)? else {
                connection.close();
                continue;
            };
            if response.status != 200 {
                let body = String::from_utf8_lossy(&response.body);
                return Err(io::Error::other(format!("{} {body}", response.status)));
            }
            self.connection = (!response.is_last).then_some(connection);
            return Ok(response);
        }
        Err(io::Error::other("three connections took no request"))
    }

    fn record(&mut self, number: usize, request: &Request, response: &Response, floor: u64) {
        let name = self.node.name();
        match check(self.transport, request, response) {
            Err(why) => {
                let told = format!("{name}, {:?}: {why}", self.transport);
                return self.seen.wrong.push(told);
            }
            Ok(None) => {}
            Ok(Some((epoch, backend))) => {
                self.node.newest.fetch_max(epoch, Ordering::SeqCst);
                if epoch < floor {
                    let told = format!("{name}: {epoch} after {floor}");
                    *self.seen.went_back.entry(told).or_default() += 1;
                }
                let responses = self.seen.responses.entry((epoch, number, backend));
                *responses.or_default() += 1;
            }
        }
        *self.seen.served.entry(self.transport).or_default() += 1;
    }
}

/// Checks that the backend which a response names has made it for this request. Returns the epoch
/// and the backend, unless the response came through a tunnel.
fn check(
    transport: Transport,
    request: &Request,
    response: &Response,
) -> Result<Option<(u64, String)>, String> {
    let is_tunnel = matches!(transport, Transport::WebSocket | Transport::Tcp);
    let backend = if is_tunnel {
        model::name(RELAY_BACKEND)
    } else {
        response.backend.clone().ok_or("no backend")?
    };
    if response.body != [backend.as_bytes(), request.nonce.as_bytes(), &request.body].concat() {
        let start = String::from_utf8_lossy(&response.body[..response.body.len().min(40)]);
        return Err(format!(
            "expected {backend}{} and {} bytes, but got {} bytes that begin with {start:?}",
            request.nonce,
            request.body.len(),
            response.body.len()
        ));
    }
    if is_tunnel {
        return Ok(None);
    }
    let epoch = response.epoch.as_deref().ok_or("no epoch")?;
    let revision = epoch.split('.').next().unwrap_or_default();
    let revision = revision.parse().map_err(|_| format!("epoch {epoch}"))?;
    Ok(Some((revision, backend)))
}

#[test]
fn response_of_another_backend_or_request_is_wrong() {
    let request = Request {
        tenant: tenant(0),
        nonce: "/1".into(),
        body: b"abc".into(),
    };
    let checked = |body: &str| {
        let response = Response {
            status: 200,
            epoch: Some("7".into()),
            backend: Some("backend-2".into()),
            body: body.into(),
            is_last: false,
        };
        check(Transport::Http3, &request, &response)
    };
    assert_eq!(checked("backend-2/1abc"), Ok(Some((7, "backend-2".into()))));
    for body in ["backend-3/1abc", "backend-2/2abc", "backend-2/1ab"] {
        assert!(checked(body).is_err(), "{body}");
    }
}
