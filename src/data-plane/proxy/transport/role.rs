//! The roles of connections.
//!
//! The state of a role is stored in the entry of its connection, so that an event needs one lookup
//! and an idle connection no allocation. Therefore this is the only file that refers to types of
//! higher floors.

use weir_base::id::ListenerSlot;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;

use super::Connections;
use super::http2::Http2Session;
use super::quic::{QuicClientSession, QuicRole};
use crate::http::client::Client;
use crate::tcp::{RelayId, RelaySide};
use crate::upstreams::Upstream;
use crate::worker::AwaitedHeader;

/// The role of a connection, which determines the meaning of its bytes.
pub(crate) enum Role {
    /// HTTP/2. Each of its streams is a connection whose role is `Client` or `Upstream`.
    Http2(Box<Http2Session>),
    /// A connection that takes the `CancelRequest` of this relay to a PostgreSQL server.
    Cancel(RelayId),
    /// HTTP/1.1 from a client.
    Client(Client),
    /// No role yet, because the PROXY header is incomplete.
    ProxyHeader(Box<AwaitedHeader>),
    /// HTTP/3: a UDP socket, or a connection whose streams have the role `Client`.
    Quic(QuicRole),
    /// One side of a plain byte relay: a TCP listener, or an upgraded connection.
    Relay(RelaySide),
    /// The set of all sockets of udp listeners and their flows.
    Udp,
    /// HTTP/1.1 to a backend, in use or pooled.
    Upstream(Upstream),
}

impl Role {
    /// Returns the role of a stream that a client has opened.
    pub(super) fn client_stream(listener: ListenerSlot, rejected: bool) -> Role {
        Role::Client(Client::for_stream(listener, rejected))
    }

    /// Reports whether the other end is a client with HTTP/1 or a relay.
    pub(super) fn is_client(&self) -> bool {
        match self {
            Role::Relay(side) => side.is_client,
            role => matches!(role, Role::Client(_)),
        }
    }

    /// Returns the number of streams whose parent it is.
    pub(crate) fn stream_count(&self) -> usize {
        match self {
            Role::Http2(session) => session.stream_count(),
            Role::Quic(QuicRole::Session(session)) => session.stream_count(),
            _ => 0,
        }
    }

    pub(super) fn quic_session_mut(&mut self) -> Option<&mut QuicClientSession> {
        match self {
            Role::Quic(QuicRole::Session(session)) => Some(session),
            _ => None,
        }
    }

    /// Returns the number of bytes that a client has sent behind its current request.
    #[inline]
    pub(super) fn pipelined_bytes(&self) -> usize {
        match self {
            Role::Client(client) => client.stash.len(),
            _ => 0,
        }
    }

    /// Returns the bytes of memory in its buffers.
    pub(super) fn held_bytes(&self) -> usize {
        match self {
            Role::Http2(session) => session.held_bytes(),
            Role::Client(client) => client.stash.held_bytes(),
            Role::ProxyHeader(header) => header.held_bytes(),
            Role::Upstream(upstream) => upstream.stash.held_bytes(),
            Role::Cancel(_) | Role::Udp | Role::Quic(_) | Role::Relay(_) => 0,
        }
    }

    /// Frees the unprocessed input of a client whose connection was closed.
    pub(super) fn discard_input(&mut self) {
        match self {
            Role::Http2(session) => session.discard_input(),
            Role::Client(client) => drop(client.stash.take()),
            Role::ProxyHeader(header) => header.discard_input(),
            Role::Cancel(_) | Role::Udp | Role::Quic(_) | Role::Relay(_) | Role::Upstream(_) => {}
        }
    }
}

/// Gives access to the state of a connection whose role the caller knows.
pub(crate) trait Roles {
    fn client(&mut self, key: Key) -> Option<&mut Client>;
    fn upstream(&mut self, key: Key) -> Option<&mut Upstream>;
    fn relay_side(&mut self, key: Key) -> Option<&mut RelaySide>;
}

impl<D: Driver> Roles for Connections<D> {
    #[inline]
    fn client(&mut self, key: Key) -> Option<&mut Client> {
        match self.role_mut(key)? {
            Role::Client(client) => Some(client),
            _ => {
                debug_assert!(false, "{key:?} is no client");
                None
            }
        }
    }

    #[inline]
    fn upstream(&mut self, key: Key) -> Option<&mut Upstream> {
        match self.role_mut(key)? {
            Role::Upstream(upstream) => Some(upstream),
            _ => {
                debug_assert!(false, "{key:?} is no connection to a backend");
                None
            }
        }
    }

    #[inline]
    fn relay_side(&mut self, key: Key) -> Option<&mut RelaySide> {
        match self.role_mut(key)? {
            Role::Relay(side) => Some(side),
            _ => {
                debug_assert!(false, "{key:?} is no side of a relay");
                None
            }
        }
    }
}

/// The exchange that a client or a connection to a backend takes part in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ExchangeId(pub(crate) Key);

impl Default for ExchangeId {
    fn default() -> ExchangeId {
        ExchangeId(Key::new(0, 0))
    }
}
