//! Connected UDP sockets to backends, and the set in which a worker waits for them.
//!
//! The sockets are in an epoll instance of their own, with io_uring too. A worker waits for that
//! one descriptor, so a socket costs no operation of the ring, and can be closed at any time.

use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, SocketType, sockopt};

use crate::net::{connect_transparently, socket_for};

/// Maximum number of sockets that one call reports.
const READY_MAX: usize = 128;

/// Maximum number of datagrams that are discarded to use a socket again.
const DISCARDED_MAX: usize = 4;

/// The address from which a socket sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SenderAddress {
    /// The kernel chooses it.
    Any,
    Client(IpAddr),
    Local(IpAddr),
}

/// Sockets that are watched for datagrams and errors. Its descriptor is readable while one of them
/// is.
pub struct SocketSet(OwnedFd);

impl SocketSet {
    /// Creates an empty set.
    ///
    /// # Errors
    /// Out of descriptors.
    pub fn new() -> Result<SocketSet, Errno> {
        epoll::create(CreateFlags::CLOEXEC).map(SocketSet)
    }

    /// Adds a socket, which is then reported by `token`. It leaves when its last descriptor closes.
    ///
    /// # Errors
    /// Out of memory.
    pub fn add(&self, socket: BorrowedFd<'_>, token: u64) -> Result<(), Errno> {
        epoll::add(&self.0, socket, EventData::new_u64(token), EventFlags::IN)
    }

    /// Removes a socket, if it is in the set.
    pub fn remove(&self, socket: BorrowedFd<'_>) {
        let _ = epoll::delete(&self.0, socket);
    }

    /// Replaces `tokens` by those of readable sockets. If there are many, calls take turns at them.
    pub fn find_ready(&self, tokens: &mut Vec<u64>) {
        let mut events = [MaybeUninit::<Event>::uninit(); READY_MAX];
        tokens.clear();
        if let Ok((ready, _)) = epoll::wait(&self.0, &mut events, Some(&Timespec::default())) {
            tokens.extend(ready.iter().map(|event| event.data.u64()));
        }
    }
}

impl AsFd for SocketSet {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Reports whether this is a socket for datagrams.
#[must_use]
pub fn is_udp(socket: BorrowedFd<'_>) -> bool {
    sockopt::socket_type(socket) == Ok(SocketType::DGRAM)
}

/// Opens a socket with a random port, which exchanges datagrams only with `address`.
///
/// # Errors
/// As [`crate::net::connect`] and [`crate::net::connect_as`].
pub fn connect(address: &SocketAddr, sender: SenderAddress) -> Result<OwnedFd, Errno> {
    let socket = socket_for(address, SocketType::DGRAM)?;
    match sender {
        SenderAddress::Any => rustix::net::connect(&socket, address),
        SenderAddress::Client(client) => connect_transparently(&socket, address, client),
        SenderAddress::Local(local) => rustix::net::bind(&socket, &SocketAddr::new(local, 0))
            .and_then(|()| rustix::net::connect(&socket, address)),
    }
    .map_err(lack_of_ports)?;
    // Between the two calls, a bound socket receives from everybody.
    if sender != SenderAddress::Any {
        discard_all(socket.as_fd())?;
    }
    Ok(socket)
}

/// Makes a socket from [`SenderAddress::Any`] like a new one, at a fraction of the cost: it gets
/// another random port, and has nothing left of its previous use.
///
/// # Errors
/// As [`connect`]. The socket must then be closed.
pub fn reconnect(socket: BorrowedFd<'_>, address: &SocketAddr) -> Result<(), Errno> {
    rustix::net::connect_unspec(socket)?;
    rustix::net::connect(socket, address).map_err(lack_of_ports)?;
    discard_all(socket)
}

/// Gives the lack of ports the error that it has with TCP.
fn lack_of_ports(error: Errno) -> Errno {
    match error {
        Errno::ADDRINUSE | Errno::AGAIN => Errno::ADDRNOTAVAIL,
        _ => error,
    }
}

/// Discards the datagrams and the error that wait at a socket. Fails if there are many.
///
/// # Errors
/// `AGAIN` if more may wait.
pub fn discard_all(socket: BorrowedFd<'_>) -> Result<(), Errno> {
    let receive = || rustix::net::recv(socket, &mut [0; 0], RecvFlags::DONTWAIT);
    let is_empty = (0..=DISCARDED_MAX).any(|_| receive() == Err(Errno::AGAIN));
    if is_empty { Ok(()) } else { Err(Errno::AGAIN) }
}

/// Sends a datagram on a connected socket.
///
/// # Errors
/// Why the other end cannot be reached, which the network may have reported for an earlier
/// datagram; `AGAIN` if only this one is lost.
pub fn send(socket: BorrowedFd<'_>, bytes: &[u8]) -> Result<(), Errno> {
    let send = || rustix::net::send(socket, bytes, SendFlags::DONTWAIT);
    let sent = match send() {
        // A router has reported a lower MTU, which the kernel now respects.
        Err(Errno::MSGSIZE) => send(),
        result => result,
    };
    sent.map(drop).map_err(only_unreachable)
}

/// Receives a datagram on a connected socket, and returns its length.
///
/// # Errors
/// Why the other end cannot be reached; `AGAIN` if there is no datagram.
pub fn receive(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> Result<usize, Errno> {
    let received = rustix::net::recv(socket, buffer, RecvFlags::DONTWAIT);
    received.map(|(length, _)| length).map_err(only_unreachable)
}

/// Replaces an error that says nothing about the other end by `AGAIN`.
fn only_unreachable(error: Errno) -> Errno {
    match error {
        Errno::ACCESS
        | Errno::CONNREFUSED
        | Errno::HOSTDOWN
        | Errno::HOSTUNREACH
        | Errno::NETUNREACH => error,
        _ => Errno::AGAIN,
    }
}

/// Returns the number of ports from which the kernel chooses.
#[must_use]
pub fn ephemeral_ports() -> usize {
    /// From 32768 to 60999.
    const DEFAULT: usize = 28_232;
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
    let count = range.ok().and_then(|range| {
        let mut ends = range.split_whitespace().flat_map(str::parse::<usize>);
        let first = ends.next()?;
        (ends.next()? + 1).checked_sub(first)
    });
    count.unwrap_or(DEFAULT)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn reconnected_socket_has_nothing_left_of_its_previous_use() {
        let backend = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = backend.local_addr().unwrap();
        let socket = connect(&address, SenderAddress::Any).unwrap();
        let mut ports = std::collections::BTreeSet::new();
        for _ in 0..8 {
            send(socket.as_fd(), b"query").unwrap();
            let (_, sender) = backend.recv_from(&mut [0; 8]).unwrap();
            ports.insert(sender.port());
            backend.send_to(b"stale", sender).unwrap();
            reconnect(socket.as_fd(), &address).unwrap();
            assert_eq!(receive(socket.as_fd(), &mut [0; 8]), Err(Errno::AGAIN));
        }
        assert!(ports.len() > 4, "{ports:?}");
    }

    #[test]
    fn addresses_that_the_kernel_would_replace_are_no_clients() {
        let address = "127.0.0.1:9".parse().unwrap();
        for client in ["0.0.0.0", "224.0.0.1", "255.255.255.255", "::1"] {
            let sender = SenderAddress::Client(client.parse().unwrap());
            let error = connect(&address, sender).unwrap_err();
            assert_eq!(error, crate::driver::UNUSABLE_CLIENT, "{client}");
        }
    }
}
