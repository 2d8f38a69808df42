//! The connection of a client, over TCP or QUIC. It carries one exchange at a time.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use quinn_proto::{Dir, StreamId, VarInt};
use weir_fixtures::certificates::rustls::{ClientConfig, ClientConnection};
use weir_http::h3::client::{
    CONTROL_START, Http3Response, data_frame, last_go_away, request_frame,
};
use weir_quic::client::{Http3Client, client_config};

use super::channel::{Channel, Input, Mailbox, Stream};
use super::messages::encode;
use crate::tests::message::{Message, Reader};
use crate::tests::network::Network;
use crate::tests::udp;

/// The way in which a client gives up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Departure {
    Close,
    Reset,
    /// It resets its stream and keeps the connection. Without streams it closes that.
    Cancel,
}

impl Departure {
    pub(super) const ALL: &[Self] = &[Self::Close, Self::Reset, Self::Cancel];
}

pub(super) trait Connection {
    fn receive(&mut self, network: &mut Network);
    fn flush(&mut self, network: &mut Network);
    fn is_handshaking(&self) -> bool;
    /// Reports whether it can carry a further exchange.
    fn is_usable(&self) -> bool;
    /// Begins an exchange; returns the head and the two halves of the body, to be sent by the
    /// caller. Returns `None` if the exchange has to wait until weir permits another stream.
    fn begin(&mut self, request: &Message) -> Option<[Vec<u8>; 3]>;
    fn send(&mut self, bytes: Vec<u8>, is_last: bool);
    /// Returns the response, as far as it is known.
    fn response(&self) -> Option<&Message>;
    /// Reports whether nothing more of the response will come.
    fn is_over(&self) -> bool;
    /// Ends the exchange, even if the request is incomplete.
    fn end(&mut self, network: &mut Network, is_sent: bool);
    fn leave(&mut self, network: &mut Network, departure: Departure);
}

pub(super) struct OverTcp {
    mailbox: Rc<RefCell<Mailbox>>,
    channel: Channel,
    stream: Stream,
    reader: Reader,
    is_reset: bool,
}

impl OverTcp {
    /// Connects, and sends `preamble` before anything else.
    pub(super) fn open(
        network: &mut Network,
        from: IpAddr,
        to: SocketAddr,
        preamble: &[u8],
        tls: Option<ClientConnection>,
    ) -> OverTcp {
        let mailbox = Rc::new(RefCell::new(Mailbox::default()));
        let link = network.open(mailbox.clone(), to);
        network.links[link].address.set_ip(from);
        network.send(link, preamble);
        OverTcp {
            mailbox,
            channel: Channel::new(link, tls.map(Into::into)),
            stream: None,
            reader: Reader::default(),
            is_reset: false,
        }
    }

    pub(super) fn with_http2(mut self) -> OverTcp {
        self.channel.begin_http2_as_client();
        self
    }
}

impl Connection for OverTcp {
    fn receive(&mut self, network: &mut Network) {
        let notices = std::mem::take(&mut self.mailbox.borrow_mut().0);
        for (_, notice) in notices {
            for input in self.channel.receive(network, notice) {
                match input {
                    Input::Bytes(stream, bytes) if stream == self.stream => {
                        self.reader.feed(&bytes)
                    }
                    Input::Reset(stream) if stream == self.stream => self.is_reset = true,
                    Input::Bytes(..) | Input::Reset(_) => {}
                }
            }
            while self.reader.next(0).is_some() {}
        }
        assert!(
            self.reader.messages.len() <= 1,
            "a response without a request"
        );
    }

    fn flush(&mut self, network: &mut Network) {
        self.channel.flush(network);
    }

    fn is_handshaking(&self) -> bool {
        self.channel.is_open() && self.channel.is_handshaking()
    }

    fn is_usable(&self) -> bool {
        self.channel.is_usable()
    }

    fn begin(&mut self, request: &Message) -> Option<[Vec<u8>; 3]> {
        self.stream = self.channel.open_stream();
        self.reader = Reader::default();
        self.is_reset = false;
        Some(encode(request))
    }

    fn send(&mut self, bytes: Vec<u8>, _is_last: bool) {
        self.channel.send(self.stream, &bytes);
    }

    fn response(&self) -> Option<&Message> {
        self.reader.messages.first()
    }

    fn is_over(&self) -> bool {
        let is_whole = self.response().is_some_and(|response| response.is_whole);
        is_whole || self.is_reset || !self.channel.is_open()
    }

    fn end(&mut self, network: &mut Network, is_sent: bool) {
        let is_reusable = self.response().is_some_and(|response| {
            is_sent && response.is_whole && response.field("connection") != Some("close")
        });
        if self.stream.is_some() {
            self.channel.cancel(self.stream);
            self.channel.flush(network);
        } else if !is_reusable {
            self.channel.close(network, false);
        }
    }

    fn leave(&mut self, network: &mut Network, departure: Departure) {
        match departure {
            Departure::Cancel if self.stream.is_some() => self.end(network, false),
            Departure::Cancel | Departure::Close => self.channel.close(network, false),
            Departure::Reset => self.channel.close(network, true),
        }
    }
}

pub(super) struct OverQuic {
    client: Rc<RefCell<Http3Client>>,
    /// Its position in the network.
    at: usize,
    has_control_stream: bool,
    has_output: bool,
    stream: Option<StreamId>,
    response: Option<Message>,
    is_over: bool,
}

impl OverQuic {
    pub(super) fn open(
        network: &mut Network,
        from: IpAddr,
        name: &str,
        tls: ClientConfig,
    ) -> OverQuic {
        let mut config = client_config(tls).unwrap();
        let mut transport = quinn_proto::TransportConfig::default();
        transport.mtu_discovery_config(None);
        config.transport_config(Arc::new(transport));
        let client = Http3Client::connect(config, udp::server(), name, network.clock.instant());
        let client = Rc::new(RefCell::new(client.unwrap()));
        OverQuic {
            at: udp::join_from(network, client.clone(), from),
            client,
            has_control_stream: false,
            has_output: false,
            stream: None,
            response: None,
            is_over: false,
        }
    }

    fn is_closed(&self) -> bool {
        self.client.borrow().connection.is_closed()
    }
}

impl Connection for OverQuic {
    fn receive(&mut self, _network: &mut Network) {
        while let Some((stream, outcome)) = self.client.borrow_mut().outcomes.pop_front() {
            if Some(stream) == self.stream {
                self.is_over = true;
                self.response = outcome.ok().map(|bytes| parse_http3(&bytes));
            }
        }
    }

    fn flush(&mut self, network: &mut Network) {
        if std::mem::take(&mut self.has_output) {
            udp::run_peer(network, self.at);
        }
    }

    fn is_handshaking(&self) -> bool {
        self.client.borrow().connection.is_handshaking()
    }

    fn is_usable(&self) -> bool {
        !self.is_closed() && last_go_away(&self.client.borrow().control).is_none()
    }

    fn begin(&mut self, request: &Message) -> Option<[Vec<u8>; 3]> {
        let mut client = self.client.borrow_mut();
        if !std::mem::replace(&mut self.has_control_stream, true) {
            client.open(Dir::Uni, CONTROL_START.to_vec().into(), false);
        }
        // A stream keeps its place until weir knows that the whole response has arrived. So even a
        // client with one exchange at a time can be at the limit (RFC 9000 section 4.6).
        self.stream = Some(client.connection.streams().open(Dir::Bi)?);
        self.response = None;
        self.is_over = false;
        let fields = request
            .fields
            .iter()
            .map(|(name, value)| (&**name, &**value));
        let fields: Vec<_> = fields
            .filter(|(name, _)| !["host", "transfer-encoding"].contains(name))
            .collect();
        let host = request.field("host").unwrap();
        let head = request_frame(request.method(), host, request.target(), &fields);
        if request.body.is_empty() {
            return Some([head, Vec::new(), Vec::new()]);
        }
        let (first, second) = request.body.split_at(request.body.len() / 2);
        Some([head, data_frame(first), data_frame(second)])
    }

    fn send(&mut self, bytes: Vec<u8>, is_last: bool) {
        if let Some(stream) = self.stream {
            self.client.borrow_mut().send(stream, bytes.into(), is_last);
            self.has_output = true;
        }
    }

    fn response(&self) -> Option<&Message> {
        self.response.as_ref()
    }

    fn is_over(&self) -> bool {
        self.is_over || self.is_closed()
    }

    fn end(&mut self, network: &mut Network, _is_sent: bool) {
        const REQUEST_CANCELLED: VarInt = VarInt::from_u32(0x10c);
        if let Some(stream) = self.stream.take() {
            let connection = &mut self.client.borrow_mut().connection;
            // Either half may have ended already.
            let _ = connection.send_stream(stream).reset(REQUEST_CANCELLED);
            let _ = connection.recv_stream(stream).stop(REQUEST_CANCELLED);
        }
        udp::run_peer(network, self.at);
    }

    fn leave(&mut self, network: &mut Network, departure: Departure) {
        if departure == Departure::Cancel && self.stream.is_some() {
            return self.end(network, false);
        }
        self.client.borrow_mut().close(network.clock.instant());
        udp::run_peer(network, self.at);
    }
}

/// Returns a complete response, with its trailers among the other fields.
fn parse_http3(bytes: &[u8]) -> Message {
    let mut response = Http3Response::parse(bytes).expect("valid frames");
    let start = format!("HTTP/3 {}", response.status().expect("a status"));
    response.fields.retain(|(name, _)| name != ":status");
    Message {
        start,
        fields: response.fields,
        body: response.body,
        is_whole: true,
        ..Message::default()
    }
}
