//! Connections to backends: their state, and how they are opened. The source addresses of a group
//! are used in turn.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};

use rustix::io::Errno;
use weir_balance::backends::source_addresses::SourceAddresses;
use weir_balance::table::{Backend, Group, ProxyProtocol};
use weir_base::address::{Address, UNIX_CLIENT};
use weir_base::cold::unlikely;
use weir_base::fault::Fault;
use weir_base::id::BackendSlot;
use weir_base::slab::Key;
use weir_base::time::ticks::TICK_MILLIS;
use weir_config::TcpKeepalive;
use weir_http::proxy_protocol::{
    Endpoints, ProxyVersion, TerminatedTls, add_tls_extensions, write_proxy_header,
};
use weir_runtime::driver::{SystemCalls, UNUSABLE_CLIENT};
use weir_tls::{ClientHandshake, PeerError};

use crate::transport::ExchangeId;
use crate::transport::pooling::{HeldPermits, PoolGeneration};
use crate::transport::read_buffer::ReadBuffer;
use crate::transport::streams::REFUSED;
use crate::transport::tls::peer_error;

const NOT_ANNOUNCED: u16 = u16::MAX;

/// An HTTP connection to a backend.
pub(crate) struct Upstream {
    /// The exchange it serves; `None` while it is in the pool.
    pub(crate) exchange: Option<ExchangeId>,
    pub(crate) slot: BackendSlot,
    /// The generation of the pool that it may return to, if any.
    pub(super) generation: Option<PoolGeneration>,
    /// True if it served a request before this one.
    pub(crate) reused: bool,
    /// True if the kernel has not yet accepted any bytes of the current request.
    pub(crate) untouched: bool,
    /// True if the backend keeps it open after this response.
    pub(crate) keeps_alive: bool,
    /// The seconds after which the backend closes it if it is idle, as last announced; else
    /// [`NOT_ANNOUNCED`].
    pub(super) announced_timeout: u16,
    /// True if weir has closed it and waits for the backend to do so.
    pub(crate) closing: bool,
    /// The only client that may use this connection, if the backend authenticates connections.
    pub(crate) owner: Option<Key>,
    /// True if it is a stream of HTTP/2, which carries only one request.
    pub(crate) is_stream: bool,
    /// True if the failure of its HTTP/2 connection was counted for another stream.
    pub(crate) is_counted: bool,
    /// The beginning of a response head that arrived in pieces.
    pub(crate) stash: ReadBuffer,
    pub(crate) permits: HeldPermits,
}

impl Upstream {
    pub(super) fn new(slot: BackendSlot) -> Upstream {
        Upstream {
            exchange: None,
            slot,
            generation: None,
            reused: false,
            untouched: true,
            keeps_alive: false,
            announced_timeout: NOT_ANNOUNCED,
            closing: false,
            owner: None,
            is_stream: false,
            is_counted: false,
            stash: ReadBuffer::default(),
            permits: None,
        }
    }

    /// Records that the backend closes the connection after it has been idle for `seconds`.
    pub(crate) fn announce_timeout(&mut self, seconds: u64) {
        self.announced_timeout = u16::try_from(seconds).unwrap_or(NOT_ANNOUNCED);
        self.keeps_alive &= seconds > 0;
    }

    /// Returns for how many ticks the connection may stay idle, `configured` at most. The backend's
    /// timer has started earlier than ours, and a request that meets its close cannot always be
    /// sent again. So weir closes a second earlier, or after half of a timeout of one second.
    #[inline]
    pub(super) fn idle_ticks(&self, configured: u64) -> u64 {
        let millis = match self.announced_timeout {
            NOT_ANNOUNCED => return configured,
            0 | 1 => 500,
            seconds => u64::from(seconds - 1) * 1000,
        };
        configured.min(millis / TICK_MILLIS)
    }

    pub(crate) fn failure(&self, error: Errno, established: bool) -> FailedAttempt {
        FailedAttempt {
            fault: if established {
                Fault::UpstreamAborted
            } else if error == Errno::TIMEDOUT {
                Fault::ConnectTimeout
            } else {
                Fault::ConnectFailed
            },
            error,
            reused: self.reused,
            untouched: self.untouched,
            refused: established && error == REFUSED,
            established,
            responding: !self.stash.is_empty(),
            counted: self.is_counted,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedAttempt {
    pub(crate) fault: Fault,
    pub(crate) error: Errno,
    /// True if its connection served a request before.
    pub(crate) reused: bool,
    /// True if the kernel has taken nothing of the request.
    pub(crate) untouched: bool,
    /// True if the backend has announced that it did not process the request.
    pub(crate) refused: bool,
    pub(crate) established: bool,
    /// True if a part of a response head had arrived.
    pub(crate) responding: bool,
    /// True if this failure was already counted for another request on the same connection.
    pub(crate) counted: bool,
}

impl FailedAttempt {
    /// Reports whether the backend may have begun to process the request.
    pub(crate) fn may_have_arrived(self) -> bool {
        self.established && !self.untouched && !self.refused
    }

    /// Reports whether the backend had accepted the TCP connection.
    pub(crate) fn was_reached(self) -> bool {
        self.established || self.may_reject_protocol() || peer_error(self.error).is_some()
    }

    /// Reports whether the backend has ended the connection in a way in which servers reject a name
    /// or a protocol: by an alert, or by closing it.
    pub(crate) fn may_reject_protocol(self) -> bool {
        matches!(self.error, Errno::PROTO | Errno::PIPE | Errno::CONNRESET)
            || peer_error(self.error) == Some(PeerError::NothingInCommon)
    }
}

/// Maximum number of source addresses tried for one connection. If none of these has a free port,
/// no connection is opened, even if the group has more addresses.
const SOURCES_TRIED_MAX: u32 = 16;

/// Starts a connection to `backend`; `turn` selects the next source address of its group,
/// unless that connects from the address of the `client`.
///
/// # Errors
/// As [`SystemCalls::connect`]; `ADDRNOTAVAIL` when none of the addresses has a free port.
pub(super) fn connect(
    calls: &impl SystemCalls,
    backend: &Backend,
    group: &Group,
    client: Option<&IpAddr>,
    turn: &mut u32,
) -> Result<OwnedFd, Errno> {
    let settings = &group.transport().connection;
    let socket = match (&backend.address, unlikely(settings.connects_as_client)) {
        (Address::Ip(address), true) => calls.connect_as(address, *client.ok_or(UNUSABLE_CLIENT)?),
        (Address::Ip(address), false) => connect_from(address, &settings.sources, turn, |source| {
            calls.connect(address, source)
        }),
        (Address::Unix(_), true) => Err(UNUSABLE_CLIENT),
        (Address::Unix(path), false) => calls.connect_unix(path),
    }?;
    let TcpKeepalive {
        idle,
        interval,
        count,
    } = settings.keepalive;
    if idle.is_some() {
        // The connection also works without keepalive probes.
        let _ = calls.keep_alive(socket.as_fd(), idle, interval, count);
    }
    Ok(socket)
}

/// Calls `connect` with the next source address that has a free port.
pub(super) fn connect_from<T>(
    address: &SocketAddr,
    sources: &SourceAddresses,
    turn: &mut u32,
    mut connect: impl FnMut(Option<IpAddr>) -> Result<T, Errno>,
) -> Result<T, Errno> {
    let is_v4 = address.is_ipv4();
    for _ in 0..sources.count(is_v4).min(SOURCES_TRIED_MAX) {
        let source = sources.at(is_v4, *turn);
        *turn = turn.wrapping_add(1);
        match connect(source) {
            Err(Errno::ADDRNOTAVAIL) => {}
            outcome => return outcome,
        }
    }
    match sources.count(is_v4) {
        0 => connect(None),
        _ => Err(Errno::ADDRNOTAVAIL),
    }
}

/// Returns the PROXY header for a backend of `group`, if it wants one. `handshake` is that of the
/// client.
pub(crate) fn header_for(
    group: &Group,
    handshake: Option<&ClientHandshake>,
    endpoints: impl FnOnce() -> Option<Endpoints>,
) -> Option<Vec<u8>> {
    let version = group.transport().proxy_protocol?;
    Some(write_header(version, endpoints(), handshake, b""))
}

/// Returns a PROXY header. `server_name` is the one in a handshake that is passed through.
pub(crate) fn write_header(
    version: ProxyProtocol,
    endpoints: Option<Endpoints>,
    handshake: Option<&ClientHandshake>,
    server_name: &[u8],
) -> Vec<u8> {
    // A client of a unix socket has no address to name.
    let endpoints = endpoints.filter(|endpoints| endpoints.client != UNIX_CLIENT);
    let mut header = match version {
        ProxyProtocol::V1 => write_proxy_header(ProxyVersion::V1, endpoints),
        ProxyProtocol::V2 | ProxyProtocol::V2Tls => write_proxy_header(ProxyVersion::V2, endpoints),
    };
    if version == ProxyProtocol::V2Tls {
        let tls = handshake.map(|handshake| TerminatedTls {
            version: handshake.version_name(),
            common_name: handshake
                .certificate()
                .map(|verified| &*verified.common_name),
        });
        let terminated = handshake.and_then(ClientHandshake::server_name);
        add_tls_extensions(
            &mut header,
            terminated.map_or(server_name, str::as_bytes),
            tls,
        );
    }
    header
}
