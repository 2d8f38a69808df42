//! The addresses of a connection, which may come from a PROXY header, and the role of a new client.

use std::net::{Ipv6Addr, SocketAddr, SocketAddrV4};
use std::num::NonZeroU64;
use std::os::fd::{AsFd as _, OwnedFd};

use weir_balance::admission::client_limits::ClientPermit;
use weir_base::cold::unlikely;
use weir_base::slab::Key;
use weir_http::proxy_protocol::Endpoints;
use weir_runtime::driver::Driver;

use super::Connections;
use super::conn::Transport;
use super::role::Role;

/// Information about the other end of a connection. For most clients this is only the address,
/// which is stored as compactly as possible.
#[derive(Default)]
pub(crate) enum Peer {
    #[default]
    Unknown,
    V4(SocketAddrV4),
    V6(Box<(Ipv6Addr, u16)>),
    Detailed(Box<PeerDetails>),
}

pub(crate) struct PeerDetails {
    address: SocketAddr,
    /// The address that it connected to, if a PROXY header names one.
    destination: Option<SocketAddr>,
    /// Counts the connection for its client, if the connections per client are limited.
    permit: Option<ClientPermit>,
    /// When its first request began, if the age of the connection is limited.
    first_request_micros: Option<NonZeroU64>,
}

impl Peer {
    pub(super) fn detailed(
        address: SocketAddr,
        destination: Option<SocketAddr>,
        permit: Option<ClientPermit>,
    ) -> Peer {
        Peer::Detailed(Box::new(PeerDetails {
            address,
            destination,
            permit,
            first_request_micros: None,
        }))
    }

    #[inline]
    pub(super) fn address(&self) -> Option<SocketAddr> {
        match self {
            Peer::Unknown => None,
            Peer::V4(address) => Some((*address).into()),
            Peer::V6(address) => Some((**address).into()),
            Peer::Detailed(details) => Some(details.address),
        }
    }

    /// Returns its details for modification; `None` if not even its address is known.
    fn details(&mut self) -> Option<&mut PeerDetails> {
        if !matches!(self, Peer::Detailed(_)) {
            *self = Peer::detailed(self.address()?, None, None);
        }
        match self {
            Peer::Detailed(details) => Some(details),
            Peer::Unknown | Peer::V4(_) | Peer::V6(_) => None,
        }
    }

    fn hold(&mut self, address: SocketAddr, permit: ClientPermit) {
        if matches!(self, Peer::Unknown) {
            *self = address.into();
        }
        if let Some(details) = self.details() {
            details.permit = Some(permit);
        }
    }
}

impl From<SocketAddr> for Peer {
    fn from(address: SocketAddr) -> Peer {
        match address {
            SocketAddr::V4(address) => Peer::V4(address),
            SocketAddr::V6(address) if address.scope_id() == 0 => {
                Peer::V6(Box::new((*address.ip(), address.port())))
            }
            SocketAddr::V6(_) => Peer::detailed(address, None, None),
        }
    }
}

/// A client's connection that has no role yet.
pub(crate) enum Arrival {
    /// A socket that was just accepted, and its peer if that is already known.
    Accepted(OwnedFd, Peer),
    /// A connection whose PROXY header was read.
    Named(Key),
}

impl From<OwnedFd> for Arrival {
    fn from(socket: OwnedFd) -> Arrival {
        Arrival::Accepted(socket, Peer::Unknown)
    }
}

impl Arrival {
    pub(crate) fn address<D: Driver>(&self, conns: &Connections<D>) -> Option<SocketAddr> {
        match self {
            Arrival::Accepted(socket, _) => conns.driver.peer_address(socket.as_fd()),
            Arrival::Named(key) => conns.address(*key),
        }
    }

    /// Keeps a permit until the connection has ended.
    pub(crate) fn hold<D: Driver>(
        self,
        conns: &mut Connections<D>,
        address: SocketAddr,
        permit: ClientPermit,
    ) -> Arrival {
        match self {
            Arrival::Accepted(socket, mut peer) => {
                peer.hold(address, permit);
                Arrival::Accepted(socket, peer)
            }
            Arrival::Named(key) => {
                if let Some(conn) = conns.conns.at_mut(key) {
                    conn.peer.hold(address, permit);
                }
                Arrival::Named(key)
            }
        }
    }
}

impl<D: Driver> Connections<D> {
    /// Gives a new client's connection its role, which `role` creates from the key. If there is a
    /// PROXY header, TLS begins after it.
    pub(crate) fn admit(
        &mut self,
        arrival: Arrival,
        has_tls: bool,
        role: impl FnOnce(Key) -> Role,
    ) -> Key {
        match arrival {
            Arrival::Accepted(socket, peer) => {
                let key = self.accept(socket, has_tls, role);
                if unlikely(!matches!(peer, Peer::Unknown))
                    && let Some(conn) = self.conns.at_mut(key)
                {
                    conn.peer = peer;
                }
                key
            }
            Arrival::Named(key) => {
                if let Some(conn) = self.conns.at_mut(key) {
                    conn.role = role(key);
                }
                key
            }
        }
    }

    /// Returns the address of the other end, and the address that it connected to.
    pub(crate) fn endpoints(&self, key: Key) -> Option<Endpoints> {
        let conn = self.conns.find(key)?;
        if let Transport::Stream(stream) = &conn.transport {
            return self.endpoints(stream.parent());
        }
        let named = match &conn.peer {
            Peer::Detailed(details) => details.destination,
            Peer::Unknown | Peer::V4(_) | Peer::V6(_) => None,
        };
        Some(Endpoints {
            client: self.address(key)?,
            destination: named.or_else(|| self.driver.local_address(conn.transport.socket()?))?,
        })
    }

    /// Sets the addresses of a connection to those that its PROXY header names.
    pub(crate) fn set_endpoints(&mut self, key: Key, endpoints: Endpoints) {
        if let Some(conn) = self.conns.at_mut(key) {
            conn.peer = Peer::detailed(endpoints.client, Some(endpoints.destination), None);
        }
    }

    /// Returns the time of the first call for this connection; `None` if its client has left.
    pub(crate) fn first_request_micros(&mut self, key: Key) -> Option<u64> {
        self.find_role(key)?;
        self.remember_address(key)?;
        let now = NonZeroU64::new(self.clock.now.micros).unwrap_or(NonZeroU64::MIN);
        let peer = self.conns.at_mut(key)?.peer.details()?;
        Some(peer.first_request_micros.get_or_insert(now).get())
    }

    /// Uses another address of a client for its further requests.
    pub(crate) fn set_address(&mut self, key: Key, address: SocketAddr) {
        if let Some(peer) = self.conns.at_mut(key).and_then(|conn| conn.peer.details()) {
            peer.address = address;
        }
    }
}
