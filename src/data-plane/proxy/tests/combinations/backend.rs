//! A backend that responds to every request, and keeps all that it has received.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;

use weir_fixtures::certificates::rustls::ServerConnection;

use super::certificates::CERTIFICATES;
use super::channel::{Channel, Input, Mailbox, Stream};
use super::messages::{encode, request_kind, requested_pause, response_to};
use super::personas::Tenant;
use super::table::{Kind, Protocol, Transport};
use crate::tests::message::{Message, Part, Reader};
use crate::tests::network::{LinkId, Network, Notice, front};
use crate::tests::rule::Fate;

/// The backends of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pool {
    pub(super) tenant: Tenant,
    pub(super) purpose: Purpose,
    /// True for the backends to which a tenant moves.
    pub(super) is_new: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Http,
    Tcp,
    Mirror,
}

impl Purpose {
    pub(super) fn for_transport(transport: Transport) -> Purpose {
        match transport {
            Transport::Tcp => Purpose::Tcp,
            _ => Purpose::Http,
        }
    }
}

impl Pool {
    pub(super) fn address(self, number: u8) -> SocketAddr {
        let subnet = 10 * u8::from(self.is_new) + self.purpose as u8;
        ([10, self.tenant as u8, subnet, number], 80).into()
    }
}

/// A request as a backend got it.
pub(super) struct Arrival {
    pub(super) pool: Pool,
    /// When its head was complete, in microseconds.
    pub(super) at: u64,
    /// The bytes after an upgrade are its body.
    pub(super) request: Message,
    pub(super) proxy_header: Option<String>,
    /// True if weir still occupies the backend with it.
    pub(super) is_in_progress: bool,
}

pub(super) struct Server {
    pool: Pool,
    address: SocketAddr,
    protocol: Protocol,
    expects_proxy_header: bool,
    mailbox: Rc<RefCell<Mailbox>>,
    connections: BTreeMap<LinkId, Accepted>,
    is_down: bool,
    is_retired: bool,
}

struct Accepted {
    channel: Channel,
    /// As much of the header as has arrived, if one is expected.
    proxy_header: Option<String>,
    streams: BTreeMap<Stream, Served>,
}

/// The exchanges of a stream, or of a connection without streams.
#[derive(Default)]
struct Served {
    reader: Reader,
    arrived_at: Vec<u64>,
    /// Parts of the response, each with the time at which it is sent.
    due: VecDeque<(u64, Vec<u8>)>,
    is_tunnel: bool,
    is_reset: bool,
}

impl Server {
    pub(super) fn listen(
        network: &mut Network,
        pool: Pool,
        number: u8,
        protocol: Protocol,
        expects_proxy_header: bool,
    ) -> Server {
        let mailbox = Rc::new(RefCell::new(Mailbox::default()));
        let address = pool.address(number);
        network.serve(address, mailbox.clone());
        Server {
            pool,
            address,
            protocol,
            expects_proxy_header,
            mailbox,
            connections: BTreeMap::new(),
            is_down: false,
            is_retired: false,
        }
    }

    pub(super) fn pool(&self) -> Pool {
        self.pool
    }

    /// Refuses all further connections, but serves those that it has.
    pub(super) fn retire(&mut self, network: &mut Network) {
        self.is_retired = true;
        network.decide(self.address, Fate::Refused);
    }

    pub(super) fn start_again(&mut self, network: &mut Network) {
        if !self.is_retired {
            self.is_down = false;
            network.decide(self.address, Fate::Fine);
        }
    }

    /// Resets its connections, and refuses new ones.
    pub(super) fn shut_down(&mut self, network: &mut Network) {
        network.decide(self.address, Fate::Refused);
        self.is_down = true;
        for connection in self.connections.values_mut() {
            connection.channel.close(network, true);
        }
    }

    pub(super) fn poll(&mut self, network: &mut Network) {
        let now = network.clock.micros();
        let notices = std::mem::take(&mut self.mailbox.borrow_mut().0);
        for (link, notice) in notices {
            if matches!(notice, Notice::Connected) {
                let mut connection = self.accept(link);
                if self.is_down {
                    connection.channel.close(network, true);
                }
                self.connections.insert(link, connection);
            } else if let Some(connection) = self.connections.get_mut(&link) {
                connection.receive(network, notice, self.pool.purpose != Purpose::Mirror);
            }
        }
        let connections = self.connections.values_mut();
        for connection in connections.filter(|connection| connection.channel.is_open()) {
            for (stream, served) in &mut connection.streams {
                while let Some((_, bytes)) = served.due.pop_front_if(|(at, _)| *at <= now) {
                    connection.channel.send(*stream, &bytes);
                    if served.due.is_empty() {
                        connection.channel.finish(*stream);
                    }
                }
            }
            connection.channel.flush(network);
        }
    }

    pub(super) fn arrivals(&self) -> Vec<Arrival> {
        let mut arrivals = Vec::new();
        for connection in self.connections.values() {
            for served in connection.streams.values() {
                let messages = &served.reader.messages;
                for (position, at) in served.arrived_at.iter().enumerate() {
                    let is_last = position + 1 == served.arrived_at.len();
                    let mut request = messages[position].clone();
                    if is_last && served.is_tunnel {
                        request.body = messages[position + 1].body.clone();
                        request.is_whole = false;
                    }
                    let is_open = is_last && connection.channel.is_open() && !served.is_reset;
                    arrivals.push(Arrival {
                        pool: self.pool,
                        at: *at,
                        is_in_progress: is_open && !(request.is_whole && served.due.is_empty()),
                        request,
                        proxy_header: connection.proxy_header.clone(),
                    });
                }
            }
        }
        arrivals
    }

    fn accept(&self, link: LinkId) -> Accepted {
        let is_http2 = self.protocol.is_http2();
        let tls = self.protocol.has_tls().then(|| {
            let config = CERTIFICATES.backend(is_http2);
            ServerConnection::new(config).unwrap().into()
        });
        let mut channel = Channel::new(link, tls);
        if is_http2 {
            channel.offer_http2();
        }
        Accepted {
            channel,
            proxy_header: self.expects_proxy_header.then(String::new),
            streams: BTreeMap::new(),
        }
    }
}

impl Accepted {
    fn receive(&mut self, network: &mut Network, mut notice: Notice, pauses: bool) {
        if let (Some(header), Notice::Bytes(bytes)) = (&mut self.proxy_header, &mut notice)
            && !header.ends_with('\n')
        {
            let length = memchr::memchr(b'\n', bytes).map_or(bytes.len(), |at| at + 1);
            header.push_str(&String::from_utf8_lossy(&front(bytes, length)));
        }
        for input in self.channel.receive(network, notice) {
            match input {
                Input::Bytes(stream, bytes) => {
                    let served = self.streams.entry(stream).or_default();
                    served.receive(&bytes, network.clock.micros(), pauses);
                }
                Input::Reset(stream) => {
                    let served = self.streams.entry(stream).or_default();
                    served.is_reset = true;
                    served.due.clear();
                    self.channel.cancel(stream);
                }
            }
        }
    }
}

impl Served {
    fn receive(&mut self, bytes: &[u8], now: u64, pauses: bool) {
        if self.is_tunnel {
            self.due.push_back((now, bytes.to_vec()));
        }
        self.reader.feed(bytes);
        while let Some(part) = self.reader.next(now) {
            match part {
                Part::Head => self.arrived_at.push(now),
                Part::Whole => self.respond(now, pauses),
            }
        }
    }

    fn respond(&mut self, now: u64, pauses: bool) {
        let request = self.reader.messages.last().unwrap();
        let later = if pauses {
            now + requested_pause(request)
        } else {
            now
        };
        let [head, first, second] = encode(&response_to(request));
        match request_kind(request) {
            Kind::Get => self.due.push_back((later, [head, first, second].concat())),
            // In these two it is the client that pauses.
            Kind::Upload => self.due.push_back((now, [head, first, second].concat())),
            Kind::Upgrade => {
                self.due.push_back((now, head));
                self.is_tunnel = true;
                self.reader.tunnel();
            }
            Kind::Stream | Kind::Grpc => {
                self.due
                    .extend([(now, [head, first].concat()), (later, second)]);
            }
        }
    }
}
