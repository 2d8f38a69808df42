//! The addresses of a connection, which may come from a PROXY header, and the role of a new client.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::os::fd::{AsFd as _, OwnedFd};

use weir_balance::admission::client_limits::ClientPermit;
use weir_base::cold::unlikely;
use weir_base::slab::Key;
use weir_http::proxy_protocol::Endpoints;
use weir_runtime::driver::Driver;

use super::conn::Transport;
use super::role::Role;
use super::{Connections, tls};

/// The other end of a connection.
pub(crate) struct Peer {
    pub(super) address: SocketAddr,
    /// The address that it connected to, if a PROXY header names one.
    pub(super) destination: Option<SocketAddr>,
    /// Counts the connection for its client, if the connections per client are limited.
    pub(super) permit: Option<ClientPermit>,
    /// When its first request began, if the age of the connection is limited.
    first_request_micros: Option<NonZeroU64>,
}

impl From<SocketAddr> for Peer {
    fn from(address: SocketAddr) -> Peer {
        Peer {
            address,
            destination: None,
            permit: None,
            first_request_micros: None,
        }
    }
}

/// A client's connection that has no role yet.
pub(crate) enum Arrival {
    /// A socket that was just accepted, and its peer if that is already known.
    Accepted(OwnedFd, Option<Box<Peer>>),
    /// A connection whose PROXY header was read.
    Named(Key),
}

impl From<OwnedFd> for Arrival {
    fn from(socket: OwnedFd) -> Arrival {
        Arrival::Accepted(socket, None)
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
            Arrival::Accepted(socket, peer) => {
                let mut peer = peer.unwrap_or_else(|| Box::new(address.into()));
                peer.permit = Some(permit);
                Arrival::Accepted(socket, Some(peer))
            }
            Arrival::Named(key) => {
                if let Some(conn) = conns.conns.at_mut(key) {
                    let peer = conn.peer.get_or_insert_with(|| Box::new(address.into()));
                    peer.permit = Some(permit);
                }
                Arrival::Named(key)
            }
        }
    }
}

/// Gives a new client's connection its role, which `role` creates from the key. If there is a PROXY
/// header, TLS begins after it.
pub(crate) fn admit<D: Driver>(
    conns: &mut Connections<D>,
    arrival: Arrival,
    has_tls: bool,
    role: impl FnOnce(Key) -> Role,
) -> Key {
    match arrival {
        Arrival::Accepted(socket, peer) => {
            let key = tls::accept(conns, socket, has_tls, role);
            if let Some(peer) = unlikely(peer)
                && let Some(conn) = conns.conns.at_mut(key)
            {
                conn.peer = Some(peer);
            }
            key
        }
        Arrival::Named(key) => {
            if let Some(conn) = conns.conns.at_mut(key) {
                conn.role = role(key);
            }
            key
        }
    }
}

/// Returns the address of the other end, and the address that it connected to.
pub(crate) fn endpoints<D: Driver>(conns: &Connections<D>, key: Key) -> Option<Endpoints> {
    let conn = conns.conns.find(key)?;
    if let Transport::Stream(stream) = &conn.transport {
        return endpoints(conns, stream.carrier);
    }
    let named = conn.peer.as_ref().and_then(|peer| peer.destination);
    Some(Endpoints {
        client: conns.address(key)?,
        destination: named.or_else(|| conns.driver.local_address(conn.transport.socket()?))?,
    })
}

/// Sets the addresses of a connection to those that its PROXY header names.
pub(crate) fn set_endpoints<D: Driver>(conns: &mut Connections<D>, key: Key, endpoints: Endpoints) {
    if let Some(conn) = conns.conns.at_mut(key) {
        conn.peer = Some(Box::new(Peer {
            destination: Some(endpoints.destination),
            ..endpoints.client.into()
        }));
    }
}

/// Returns the time of the first call for this connection; `None` if its client has left.
pub(crate) fn first_request_micros<D: Driver>(conns: &mut Connections<D>, key: Key) -> Option<u64> {
    conns.find_role(key)?;
    conns.remember_address(key)?;
    let now = NonZeroU64::new(conns.clock.now.micros).unwrap_or(NonZeroU64::MIN);
    let peer = conns.conns.at_mut(key)?.peer.as_mut()?;
    Some(peer.first_request_micros.get_or_insert(now).get())
}
