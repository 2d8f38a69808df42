//! A client that sends its requests one after the other, and connects again when it must.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;

use weir_fixtures::certificates::rustls::{ClientConfig, ClientConnection};

use super::certificates::CERTIFICATES;
use super::connection::{Connection, Departure, OverQuic, OverTcp};
use super::messages::{entity_tag, message_id, request_kind, requested_pause, set};
use super::settings::{FRONT_PROXY, listener_address};
use super::table::{Kind, Role, Transport, draw};
use crate::tests::message::Message;
use crate::tests::network::Network;

/// The part of a run in which a request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Before,
    /// The event interrupts it.
    During,
    /// After the event, on the same connection if that is still open.
    After,
    Reconnected,
}

/// An exchange as its client saw it. Times are in microseconds.
pub(super) struct Record {
    pub(super) role: Role,
    pub(super) address: IpAddr,
    pub(super) stage: Stage,
    /// Its position among the requests of this client in this stage.
    pub(super) number: usize,
    /// The request as the backend should get it if no rule changes it.
    pub(super) request: Message,
    pub(super) connected_at: u64,
    /// `None` if the connection failed before.
    pub(super) sent_at: Option<u64>,
    pub(super) response: Option<Message>,
    /// Set if the client gave up.
    pub(super) departure: Option<Departure>,
}

pub(super) struct Visitor {
    pub(super) role: Role,
    address: IpAddr,
    tls: ClientConfig,
    /// True if its TCP connections come through a proxy that sends a PROXY header.
    is_proxied: bool,
    /// False if it closes its connection after each exchange.
    keeps_alive: bool,
    connection: Option<Box<dyn Connection>>,
    connected_at: u64,
    /// Requests, each with the time before which it is not sent.
    waiting: VecDeque<(u64, Stage, Message)>,
    current: Option<Record>,
    /// Parts of the current request that are still to be sent, each with its time.
    unsent: VecDeque<(u64, Vec<u8>)>,
    records: Vec<Record>,
}

impl Visitor {
    pub(super) fn new(role: Role, number: u8, is_proxied: bool, keeps_alive: bool) -> Visitor {
        let address = if role.persona.is_stranger {
            [203, 0, 113, number]
        } else {
            [198, 51, 100, number]
        };
        let mut tls = CERTIFICATES.client(role.persona);
        if role.transport == Transport::Http2 {
            tls.alpn_protocols = vec![b"h2".to_vec()];
        }
        Visitor {
            role,
            address: address.into(),
            tls,
            is_proxied,
            keeps_alive,
            connection: None,
            connected_at: 0,
            waiting: VecDeque::new(),
            current: None,
            unsent: VecDeque::new(),
            records: Vec::new(),
        }
    }

    pub(super) fn enqueue(&mut self, at: u64, stage: Stage, request: Message) {
        self.waiting.push_back((at, stage, request));
    }

    pub(super) fn is_idle(&self) -> bool {
        self.current.is_none() && self.waiting.is_empty()
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    pub(super) fn records(&self) -> &[Record] {
        &self.records
    }

    pub(super) fn poll(&mut self, network: &mut Network) {
        let now = network.clock.micros();
        if let Some(connection) = &mut self.connection {
            connection.receive(network);
        }
        if self.current.is_none()
            && let Some((_, stage, request)) = self.waiting.pop_front_if(|(at, ..)| *at <= now)
        {
            self.prepare(network, stage, request);
        }
        self.advance(network);
        if let Some(connection) = &mut self.connection {
            connection.flush(network);
        }
    }

    /// Gives up the current request and those that wait.
    pub(super) fn leave(&mut self, network: &mut Network, departure: Departure) {
        self.waiting.clear();
        if let Some(record) = &mut self.current {
            record.departure = Some(departure);
        }
        self.keep_record();
        if let Some(connection) = &mut self.connection {
            connection.leave(network, departure);
        }
        self.close_if_unusable(network);
    }

    fn close_if_unusable(&mut self, network: &mut Network) {
        if let Some(mut connection) = self
            .connection
            .take_if(|connection| !connection.is_usable())
        {
            connection.leave(network, Departure::Close);
        }
    }

    fn prepare(&mut self, network: &mut Network, stage: Stage, request: Message) {
        self.close_if_unusable(network);
        if self.connection.is_none() {
            self.connection = Some(self.connect(network));
            self.connected_at = network.clock.micros();
        }
        self.current = Some(Record {
            role: self.role,
            address: self.address,
            stage,
            number: self
                .records
                .iter()
                .filter(|record| record.stage == stage)
                .count(),
            request,
            connected_at: self.connected_at,
            sent_at: None,
            response: None,
            departure: None,
        });
    }

    fn connect(&self, network: &mut Network) -> Box<dyn Connection> {
        let Role {
            persona, transport, ..
        } = self.role;
        let tls = self.tls.clone();
        if transport == Transport::Http3 {
            return Box::new(OverQuic::open(
                network,
                self.address,
                persona.server_name,
                tls,
            ));
        }
        let to = listener_address(transport);
        let mut from = self.address;
        let mut preamble = Vec::new();
        if self.is_proxied {
            preamble
                .extend(format!("PROXY TCP4 {from} {} 4711 {}\r\n", to.ip(), to.port()).bytes());
            from = FRONT_PROXY;
        }
        if !persona.before_hello.is_empty() {
            preamble.extend(*draw(&mut network.rng, persona.before_hello));
        }
        let name = persona.server_name.try_into().unwrap();
        let tls = (transport != Transport::Plain)
            .then(|| ClientConnection::new(Arc::new(tls), name).unwrap());
        let connection = OverTcp::open(network, from, to, &preamble, tls);
        if transport == Transport::Http2 {
            Box::new(connection.with_http2())
        } else {
            Box::new(connection)
        }
    }

    /// Sends what is due of the current request, and notices the end of its exchange.
    fn advance(&mut self, network: &mut Network) {
        let now = network.clock.micros();
        let (Some(connection), Some(record)) = (&mut self.connection, &mut self.current) else {
            return;
        };
        if record.sent_at.is_none() {
            if connection.is_handshaking() {
                return;
            }
            if !connection.is_usable() {
                return self.keep_record();
            }
            let request = with_last_tag(&mut record.request, self.records.last());
            let Some(parts) = connection.begin(&request) else {
                return;
            };
            self.unsent = schedule(&request, parts, now);
            record.sent_at = Some(now);
            let (_, bytes) = self.unsent.pop_front().unwrap();
            connection.send(bytes, self.unsent.is_empty());
        }
        let tunnel = connection
            .response()
            .filter(|response| response.status() == 101);
        let is_echoed = tunnel.is_some_and(|tunnel| tunnel.body.len() >= record.request.body.len());
        let may_send = tunnel.is_some() || request_kind(&record.request) != Kind::Upgrade;
        if is_echoed || connection.is_over() {
            connection.end(network, self.unsent.is_empty());
            self.keep_record();
            if !self.keeps_alive
                && let Some(mut connection) = self.connection.take()
            {
                connection.leave(network, Departure::Close);
            }
        } else if may_send && let Some((_, bytes)) = self.unsent.pop_front_if(|(at, _)| *at <= now)
        {
            connection.send(bytes, self.unsent.is_empty());
        }
    }

    fn keep_record(&mut self) {
        if let Some(mut record) = self.current.take() {
            let connection = record.sent_at.and(self.connection.as_ref());
            record.response = connection.and_then(|connection| connection.response().cloned());
            if let Some(response) = record
                .response
                .as_mut()
                .filter(|response| response.status() == 101)
            {
                response.is_whole = response.body.len() >= record.request.body.len();
            }
            self.records.push(record);
        }
    }
}

/// Returns the request to send: its If-Match has the last ETag as the client got it. The backend
/// must get that tag as it issued it, so this is what `request` then says.
fn with_last_tag(request: &mut Message, last: Option<&Record>) -> Message {
    let mut sent = request.clone();
    if let Some(response) = last.and_then(|record| record.response.as_ref())
        && let (Some(id), Some(tag)) = (message_id(response), response.field("etag"))
    {
        set(&mut sent, "if-match", tag);
        set(request, "if-match", entity_tag(id));
    }
    sent
}

/// Returns when the parts of a request are sent.
fn schedule(request: &Message, parts: [Vec<u8>; 3], now: u64) -> VecDeque<(u64, Vec<u8>)> {
    let [head, first, second] = parts;
    let later = now + requested_pause(request);
    match request_kind(request) {
        Kind::Upgrade => [(now, head), (now, first), (later, second)].into(),
        Kind::Upload if later > now => [(now, [head, first].concat()), (later, second)].into(),
        _ => [(now, [head, first, second].concat())].into(),
    }
}
