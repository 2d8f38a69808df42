//! The events and results that an endpoint reports to its worker.

use std::net::SocketAddr;

use weir_base::slab::Key;
use weir_tls::ClientHandshake;

/// An event of an endpoint. A [`Key`] names a connection, a number one of its request streams.
#[derive(Debug)]
pub enum QuicEvent {
    /// A handshake is complete. This is the first event of a connection.
    Connected(Key, Box<QuicClient>),
    /// TLS has rejected a client, for this reason; `name` is the one that it asked for.
    HandshakeFailed {
        client: SocketAddr,
        reason: &'static str,
        name: Box<str>,
    },
    /// The client has proved that it receives packets at another address.
    Moved(Key, SocketAddr),
    /// The client has opened a stream, which the worker must close.
    Opened(Key, u64),
    Readable(Key, u64),
    Writable(Key, u64),
    /// The client has cancelled a request.
    Cancelled(Key, u64),
    /// The client has used up its abuse budget, and was asked to send no more requests.
    Exceeded(Key),
    /// Stalled or cancelled uploads have used up the window of the connection. The client should be
    /// asked to send further requests on a different connection.
    WindowExhausted(Key),
    /// The connection has ended, and all its streams with it.
    Closed(Key),
}

/// A client, as its handshake has shown it.
#[derive(Debug)]
pub struct QuicClient {
    pub address: SocketAddr,
    /// The address that it has sent its packets to, without the port.
    pub local: Option<std::net::IpAddr>,
    pub handshake: ClientHandshake,
}

/// The state of a request after a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadProgress {
    /// More may follow.
    Open,
    Complete,
    /// The client has cancelled it, or violated the protocol. Nothing that was just read is valid.
    Failed,
}

/// The result of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteProgress {
    /// Number of bytes that were taken. The others must be offered again after
    /// [`QuicEvent::Writable`].
    pub used: usize,
    /// True if the stream has advanced, which it can do without using bytes.
    pub has_moved: bool,
}
