//! One connection of a client, over any transport. Errors are returned, because nodes may die.

use std::io;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn_proto::Dir;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use weir_base::datagram::{DatagramPath, OutgoingDatagrams};
use weir_fixtures::certificates::{self, rustls::ClientConfig};
use weir_http::h3::Http3Code;
use weir_http::h3::client::{
    CONTROL_START, Http3Response, data_frame, last_go_away, request_frame,
};
use weir_quic::client::{Http3Client, client_config};

use crate::node::{HTTP_PORT, TCP_PORT, TLS_PORT};
use crate::support::websocket::handshake;
use crate::support::{Broken, Framing, PATIENCE, Wire};

/// The name in the certificate of the nodes.
pub const HOST: &str = "chaos.test";

/// How a client reaches a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    Http,
    Https,
    Http2,
    Http3,
    WebSocket,
    Tcp,
}

/// A POST, or a GET if it has no body. Backends return the nonce and the body.
pub struct Request {
    pub tenant: String,
    pub nonce: String,
    pub body: Vec<u8>,
}

/// The parts of a response that are checked.
pub struct Response {
    pub status: u16,
    pub epoch: Option<String>,
    pub backend: Option<String>,
    pub body: Vec<u8>,
    /// The node has announced that the connection takes no further request.
    pub is_last: bool,
}

/// An open connection.
pub enum Connection {
    Http1(Wire),
    Http2(Box<Http2>),
    Http3(Box<Http3>),
    WebSocket(Wire),
}

pub struct Http2 {
    sender: h2::client::SendRequest<Bytes>,
    runtime: Runtime,
}

pub struct Http3 {
    client: Http3Client,
    socket: UdpSocket,
}

impl Transport {
    pub const ALL: [Transport; 6] = [
        Transport::Http,
        Transport::Https,
        Transport::Http2,
        Transport::Http3,
        Transport::WebSocket,
        Transport::Tcp,
    ];

    /// Returns the port of the listener.
    pub fn port(self) -> u16 {
        match self {
            Transport::Http | Transport::WebSocket => HTTP_PORT,
            Transport::Https | Transport::Http2 | Transport::Http3 => TLS_PORT,
            Transport::Tcp => TCP_PORT,
        }
    }
}

impl Request {
    fn method(&self) -> &'static str {
        if self.body.is_empty() { "GET" } else { "POST" }
    }

    fn to_http1(&self) -> Vec<u8> {
        let head = format!(
            "{} / HTTP/1.1\r\nHost: {HOST}\r\nX-Tenant: {}\r\nX-Nonce: {}\r\n\
             Content-Length: {}\r\n\r\n",
            self.method(),
            self.tenant,
            self.nonce,
            self.body.len()
        );
        [head.as_bytes(), &self.body].concat()
    }
}

impl Connection {
    /// Opens a connection.
    pub fn open(
        transport: Transport,
        address: SocketAddr,
        tls: &ClientConfig,
    ) -> io::Result<Connection> {
        Ok(match transport {
            Transport::Http | Transport::Tcp => Connection::Http1(Wire::try_connect(address)?),
            Transport::Https => {
                let peer = certificates::client(tls.clone(), HOST);
                Connection::Http1(Wire::try_connect(address)?.over_tls(peer))
            }
            Transport::Http2 => Connection::Http2(Box::new(Http2::open(address, tls.clone())?)),
            Transport::Http3 => Connection::Http3(Box::new(Http3::open(address, tls.clone())?)),
            Transport::WebSocket => {
                let mut wire = Wire::try_connect(address)?;
                send(&mut wire, handshake("/ws", "dGhlIHNhbXBsZSBub25jZQ=="))?;
                let response = wire.read_response("GET").map_err(broken)?;
                if response.status() != 101 {
                    return Err(io::Error::other(format!("status {}", response.status())));
                }
                Connection::WebSocket(wire)
            }
        })
    }

    /// Opens a connection for plain HTTP with this time limit.
    pub fn open_within(address: SocketAddr, connect: Duration) -> io::Result<Connection> {
        let wire = Wire::new(TcpStream::connect_timeout(&address, connect)?);
        Ok(Connection::Http1(wire))
    }

    /// Sends a request. Returns `None` if the node has not processed it and has said so, as HTTP/2
    /// and HTTP/3 can; clients then use a new connection.
    pub fn exchange(
        &mut self,
        request: &Request,
        patience: Duration,
    ) -> io::Result<Option<Response>> {
        match self {
            Connection::Http1(wire) => {
                wire.patient_for(patience);
                send(wire, request.to_http1())?;
                let response = wire.read_response(request.method()).map_err(broken)?;
                let field = |name| response.field(name).map(str::to_owned);
                Ok(Some(Response {
                    status: response.status(),
                    epoch: field("x-weir-epoch"),
                    backend: field("x-weir-backend"),
                    is_last: response.connection("close"),
                    body: response.body,
                }))
            }
            Connection::Http2(connection) => connection.exchange(request, patience),
            Connection::Http3(connection) => connection.exchange(request, patience),
            Connection::WebSocket(wire) => {
                wire.patient_for(patience);
                let message = [request.nonce.as_bytes(), &request.body].concat();
                send(wire, frame(&message, true))?;
                Ok(Some(Response {
                    status: 200,
                    epoch: None,
                    backend: None,
                    body: read_frame(wire).map_err(broken)?,
                    is_last: false,
                }))
            }
        }
    }

    /// Leaves without a goodbye; over HTTP/1.1, in the middle of a request.
    pub fn abandon(self, request: &Request) {
        match self {
            Connection::Http1(mut wire) => {
                let bytes = request.to_http1();
                wire.try_send(&bytes[..bytes.len() - 1]);
                wire.reset();
            }
            Connection::Http3(mut connection) => {
                // Without the delayed acknowledgement, the last response would count as unfinished
                // and keep a stopping process for half a minute.
                std::thread::sleep(2 * Http3::TICK);
                connection.receive();
                connection.transmit();
            }
            Connection::Http2(_) | Connection::WebSocket(_) => {}
        }
    }

    /// Closes the connection as its protocol demands.
    pub fn close(self) {
        if let Connection::Http3(mut connection) = self {
            connection.client.close(Instant::now());
            connection.transmit();
        }
    }
}

impl Http2 {
    fn open(address: SocketAddr, mut tls: ClientConfig) -> io::Result<Http2> {
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let connecting = async {
            let stream = tokio::net::TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            let connector = TlsConnector::from(Arc::new(tls));
            let stream = connector.connect(HOST.try_into().unwrap(), stream).await?;
            let handshake = h2::client::handshake(stream).await;
            let (sender, connection) = handshake.map_err(io::Error::other)?;
            tokio::spawn(connection);
            io::Result::Ok(sender)
        };
        let sender = runtime.block_on(async { timeout(PATIENCE, connecting).await })??;
        Ok(Http2 { sender, runtime })
    }

    fn exchange(&mut self, request: &Request, patience: Duration) -> io::Result<Option<Response>> {
        let sender = self.sender.clone();
        let exchanging = async {
            // Lets the connection read what arrived since the last exchange.
            sleep(Duration::from_millis(1)).await;
            let Ok(mut sender) = sender.ready().await else {
                return Ok(None);
            };
            let head = h2_http::Request::builder()
                .method(request.method())
                .uri(format!("https://{HOST}/"))
                .header("x-tenant", &request.tenant)
                .header("x-nonce", &request.nonce);
            let (response, mut upload) =
                sender.send_request(head.body(()).unwrap(), request.body.is_empty())?;
            if !request.body.is_empty() {
                upload.send_data(request.body.clone().into(), true)?;
            }
            let (head, mut download) = response.await?.into_parts();
            let mut body = Vec::new();
            while let Some(bytes) = download.data().await.transpose()? {
                download.flow_control().release_capacity(bytes.len())?;
                body.extend_from_slice(&bytes);
            }
            let field = |name| Some(head.headers.get(name)?.to_str().ok()?.to_owned());
            Ok::<_, h2::Error>(Some(Response {
                status: head.status.as_u16(),
                epoch: field("x-weir-epoch"),
                backend: field("x-weir-backend"),
                body,
                is_last: false,
            }))
        };
        let result = self
            .runtime
            .block_on(async { timeout(patience, exchanging).await })?;
        result.or_else(|error| {
            let is_excluded = error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
            if is_excluded || error.reason() == Some(h2::Reason::REFUSED_STREAM) {
                return Ok(None);
            }
            Err(io::Error::other(error))
        })
    }
}

impl Http3 {
    /// The longest wait for a datagram, and so the resolution of QUIC's timers.
    const TICK: Duration = Duration::from_millis(20);

    fn open(address: SocketAddr, tls: ClientConfig) -> io::Result<Http3> {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(Http3::TICK))?;
        let config = client_config(tls).unwrap();
        let client = Http3Client::connect(config, address, HOST, Instant::now()).unwrap();
        let mut connection = Http3 { client, socket };
        connection.run_until(PATIENCE, |client| !client.connection.is_handshaking())?;
        let start = Bytes::from_static(&CONTROL_START);
        connection.client.open(Dir::Uni, start, false);
        Ok(connection)
    }

    fn exchange(&mut self, request: &Request, patience: Duration) -> io::Result<Option<Response>> {
        self.socket.set_nonblocking(true)?;
        while self.receive() {}
        self.socket.set_nonblocking(false)?;
        if self.client.error.is_some() || last_go_away(&self.client.control).is_some() {
            return Ok(None);
        }
        let fields = [("x-tenant", &*request.tenant), ("x-nonce", &*request.nonce)];
        let mut bytes = request_frame(request.method(), HOST, "/", &fields);
        if !request.body.is_empty() {
            bytes.extend(data_frame(&request.body));
        }
        let Some(stream) = self.client.open(Dir::Bi, bytes.into(), true) else {
            return Ok(None);
        };
        let is_excluded = |client: &Http3Client| {
            last_go_away(&client.control).is_some_and(|first| u64::from(stream) >= first)
        };
        self.run_until(patience, |client| {
            !client.outcomes.is_empty() || is_excluded(client)
        })?;
        match self.client.outcomes.pop_front().map(|(_, outcome)| outcome) {
            None => Ok(None),
            Some(Err(code)) if code == Http3Code::RequestRejected as u64 => Ok(None),
            Some(Err(code)) => Err(io::Error::other(format!("stream reset with {code:#x}"))),
            Some(Ok(bytes)) => {
                let response = Http3Response::parse(&bytes).ok_or(io::ErrorKind::InvalidData)?;
                let field = |name| response.field(name).map(str::to_owned);
                Ok(Some(Response {
                    status: response.status().ok_or(io::ErrorKind::InvalidData)?,
                    epoch: field("x-weir-epoch"),
                    backend: field("x-weir-backend"),
                    body: response.body,
                    is_last: false,
                }))
            }
        }
    }

    fn run_until(
        &mut self,
        patience: Duration,
        is_done: impl Fn(&Http3Client) -> bool,
    ) -> io::Result<()> {
        let begun = Instant::now();
        loop {
            self.transmit();
            if is_done(&self.client) {
                return Ok(());
            }
            if let Some(error) = &self.client.error {
                return Err(io::Error::other(error.to_string()));
            }
            if begun.elapsed() > patience {
                return Err(io::ErrorKind::TimedOut.into());
            }
            // The successor of a killed node resets the connection only when it gets a packet.
            if !self.receive() && begun.elapsed() > Duration::from_secs(1) {
                self.client.connection.ping();
            }
        }
    }

    /// Handles the next datagram and the timers; returns false if no datagram came.
    fn receive(&mut self) -> bool {
        let mut bytes = [0; 2048];
        let received = self.socket.recv_from(&mut bytes);
        if let Ok((length, remote)) = received {
            let path = DatagramPath {
                remote,
                local: None,
                ecn: 0,
            };
            self.client.receive(Instant::now(), path, &bytes[..length]);
        }
        self.client.advance(Instant::now());
        received.is_ok()
    }

    fn transmit(&mut self) {
        let mut out = OutgoingDatagrams::default();
        while self.client.transmit(Instant::now(), 1, &mut out) {
            // QUIC sends again what the kernel has not taken.
            let _ = self.socket.send_to(&out.bytes, out.path.remote);
        }
    }
}

/// Returns a binary WebSocket frame of less than 64 KiB. The mask of a client is zero, so that it
/// leaves the payload unchanged.
pub fn frame(payload: &[u8], is_masked: bool) -> Vec<u8> {
    let flag = if is_masked { 0x80 } else { 0 };
    let mut frame = vec![0x82];
    match u16::try_from(payload.len()).unwrap() {
        length @ ..126 => frame.push(flag | length as u8),
        length => {
            frame.push(flag | 126);
            frame.extend(length.to_be_bytes());
        }
    }
    if is_masked {
        frame.extend([0; 4]);
    }
    frame.extend(payload);
    frame
}

/// Reads a frame that [`frame`] has made, and returns its payload.
pub fn read_frame(wire: &mut Wire) -> Result<Vec<u8>, Broken> {
    let mut read = |count: u64| {
        let mut bytes = Vec::new();
        wire.read_body(Framing::Length(count), |part| bytes.extend(part))?;
        Ok(bytes)
    };
    let head: Vec<u8> = read(2)?;
    if head[0] != 0x82 {
        return Err(Broken::Malformed(format!("frame {:#x}", head[0])));
    }
    let length = match head[1] & 0x7f {
        126 => u16::from_be_bytes(read(2)?.try_into().unwrap()).into(),
        short => short.into(),
    };
    if head[1] & 0x80 != 0 {
        read(4)?;
    }
    read(length)
}

fn send(wire: &mut Wire, bytes: impl AsRef<[u8]>) -> io::Result<()> {
    io::Write::write_all(wire, bytes.as_ref())
}

fn broken(why: Broken) -> io::Error {
    io::Error::other(format!("{why:?}"))
}
