//! A client of HTTP/3 without a socket, for `weir bench` and for tests. It sends any bytes on its
//! streams, and returns those of the responses; `http::h3::client` makes and reads them.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use quinn_proto::crypto::rustls::QuicClientConfig;
use quinn_proto::{
    ClientConfig, Connection, ConnectionError, ConnectionHandle, DatagramEvent, Dir, EcnCodepoint,
    Endpoint, Event, ReadError, StreamEvent, StreamId,
};
use weir_base::datagram::{DatagramPath, OutgoingDatagrams};
use weir_http::h3::Http3Code;

use crate::endpoint::describe;
use crate::request_stream::varint;

/// The bytes of a whole response, or the code with which its stream was reset.
pub type StreamOutcome = Result<Vec<u8>, u64>;

/// One connection to a server.
pub struct Http3Client {
    endpoint: Endpoint,
    handle: ConnectionHandle,
    pub connection: Connection,
    /// For each stream, the bytes that it has not taken and whether it ends after them.
    unsent: BTreeMap<StreamId, (Bytes, bool)>,
    /// The bytes of responses that are not complete.
    received: BTreeMap<StreamId, Vec<u8>>,
    /// Responses that have ended, in that order.
    pub outcomes: VecDeque<(StreamId, StreamOutcome)>,
    /// The bytes of the server's control stream.
    pub control: Vec<u8>,
    /// False to leave responses unread, so that their windows stay shut.
    pub is_reading: bool,
    /// Why the connection has ended.
    pub error: Option<ConnectionError>,
}

/// Returns the settings of QUIC for clients with these of TLS; `None` if they lack TLS 1.3 with
/// AES-128-GCM.
#[must_use]
pub fn client_config(mut tls: rustls::ClientConfig) -> Option<ClientConfig> {
    tls.alpn_protocols = vec![b"h3".to_vec()];
    let tls = QuicClientConfig::try_from(tls).ok()?;
    Some(ClientConfig::new(Arc::new(tls)))
}

impl Http3Client {
    /// Begins a handshake; returns `None` if the address or the name is invalid.
    #[must_use]
    pub fn connect(
        config: ClientConfig,
        server: SocketAddr,
        name: &str,
        now: Instant,
    ) -> Option<Http3Client> {
        let mut endpoint = Endpoint::new(Arc::default(), None, true, None);
        let (handle, connection) = endpoint.connect(now, config, server, name).ok()?;
        Some(Http3Client {
            endpoint,
            handle,
            connection,
            unsent: BTreeMap::new(),
            received: BTreeMap::new(),
            outcomes: VecDeque::new(),
            control: Vec::new(),
            is_reading: true,
            error: None,
        })
    }

    pub fn receive(&mut self, now: Instant, path: DatagramPath, bytes: &[u8]) {
        let ecn = EcnCodepoint::from_bits(path.ecn);
        let reply = &mut Vec::new();
        let event = self
            .endpoint
            .handle(now, path.remote, None, ecn, bytes.into(), reply);
        if let Some(DatagramEvent::ConnectionEvent(_, event)) = event {
            self.connection.handle_event(event);
        }
    }

    /// Does what is due, and handles what was received.
    pub fn advance(&mut self, now: Instant) {
        self.connection.handle_timeout(now);
        while let Some(event) = self.connection.poll_endpoint_events() {
            if let Some(response) = self.endpoint.handle_event(self.handle, event) {
                self.connection.handle_event(response);
            }
        }
        while let Some(event) = self.connection.poll() {
            match event {
                Event::ConnectionLost { reason } => self.error = Some(reason),
                Event::Stream(StreamEvent::Readable { id }) => self.read(id),
                Event::Stream(StreamEvent::Writable { id }) => self.flush(id),
                Event::Stream(StreamEvent::Opened { dir }) => {
                    while let Some(id) = self.connection.streams().accept(dir) {
                        self.read(id);
                    }
                }
                _ => {}
            }
        }
    }

    /// Opens a stream and sends its first bytes; returns `None` if the server permits none now.
    pub fn open(&mut self, direction: Dir, bytes: Bytes, is_end: bool) -> Option<StreamId> {
        let id = self.connection.streams().open(direction)?;
        self.send(id, bytes, is_end);
        Some(id)
    }

    /// Sends bytes on a stream that has taken all earlier ones.
    pub fn send(&mut self, id: StreamId, bytes: Bytes, is_end: bool) {
        self.unsent.insert(id, (bytes, is_end));
        self.flush(id);
    }

    /// Reads what has arrived on a stream.
    pub fn read(&mut self, id: StreamId) {
        let bytes = match id.dir() {
            Dir::Uni => &mut self.control,
            Dir::Bi if self.is_reading => self.received.entry(id).or_default(),
            Dir::Bi => return,
        };
        let mut stream = self.connection.recv_stream(id);
        let Ok(mut chunks) = stream.read(true) else {
            return;
        };
        let outcome = loop {
            match chunks.next(usize::MAX) {
                Ok(Some(chunk)) => bytes.extend_from_slice(&chunk.bytes),
                Ok(None) => break Ok(std::mem::take(bytes)),
                Err(ReadError::Reset(code)) => break Err(code.into()),
                Err(ReadError::Blocked) => return,
            }
        };
        self.received.remove(&id);
        self.outcomes.push_back((id, outcome));
    }

    /// Replaces `out` by the next datagrams to send; returns false if there are none.
    pub fn transmit(&mut self, now: Instant, most: usize, out: &mut OutgoingDatagrams) -> bool {
        out.bytes.clear();
        let transmit = self.connection.poll_transmit(now, most, &mut out.bytes);
        transmit.is_some_and(|transmit| {
            describe(&transmit, out);
            true
        })
    }

    pub fn close(&mut self, now: Instant) {
        let code = varint(Http3Code::NoError);
        self.connection.close(now, code, Bytes::new());
    }

    fn flush(&mut self, id: StreamId) {
        let Some((bytes, is_end)) = self.unsent.get_mut(&id) else {
            return;
        };
        let mut stream = self.connection.send_stream(id);
        while !bytes.is_empty() {
            match stream.write(bytes) {
                Ok(count) => *bytes = bytes.slice(count..),
                Err(_) => return,
            }
        }
        if *is_end {
            let _ = stream.finish();
        }
        self.unsent.remove(&id);
    }
}
