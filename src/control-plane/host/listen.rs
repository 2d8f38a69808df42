//! Opens the listening sockets: one per worker for each listener, all on one address with
//! SO_REUSEPORT, so that the kernel spreads connections and no worker shares an accept queue. A
//! path can have only one unix socket, so all workers accept from that.
//!
//! An address on which another process listens is refused, although SO_REUSEPORT would let both
//! listen: the kernel would silently distribute the connections among them.
//!
//! Options that accepted sockets inherit are set here once instead of once per connection. Errors
//! name the listener, the address and, where it is known, the fix.

mod unix_socket;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::io::Errno;
use socket2::{Domain, Protocol, Socket, Type};
pub use unix_socket::ReplacementFile;
use weir_base::address::Address;
use weir_link::ListenSocket;
use weir_planner::compile::OpenListener;
use weir_runtime::reuseport;

/// A listener that could not be opened.
#[derive(Debug)]
pub struct ListenError {
    /// The name of the listener.
    pub listener: String,
    pub address: Address,
    pub source: io::Error,
}

impl fmt::Display for ListenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "listener \"{}\" cannot listen on {}: ",
            self.listener, self.address
        )?;
        let port = self.address.port();
        let is_unix = matches!(self.address, Address::Unix(_));
        match self.source.kind() {
            io::ErrorKind::AddrInUse if is_unix => f.write_str(
                "another process is listening there (share_port = true in [[listener]] would \
                 replace its socket)",
            ),
            io::ErrorKind::PermissionDenied if is_unix => f.write_str(
                "permission denied; weir needs write permission for the directory, and only root \
                 can give the socket another owner",
            ),
            io::ErrorKind::AddrInUse => write!(
                f,
                "the address is in use; `ss -ltnp sport = :{port}` shows by which process \
                 (share_port = true in [[listener]] would share its connections)"
            ),
            io::ErrorKind::PermissionDenied => f.write_str("permission denied"),
            io::ErrorKind::AddrNotAvailable => write!(
                f,
                "no interface has this address; if it is added later (a virtual address), set \
                 sysctl net.ipv4.ip_nonlocal_bind=1 (net.ipv6 for IPv6)"
            ),
            _ => write!(f, "{}", self.source),
        }
    }
}

impl ListenError {
    /// Reports whether the port is one that only root may use.
    #[must_use]
    pub fn is_privileged_port(&self) -> bool {
        let is_rejected = self.source.kind() == io::ErrorKind::PermissionDenied;
        is_rejected && self.address.socket_addr().is_some()
    }

    /// Reports whether the address is that of all IPv6 interfaces, and this machine has no IPv6.
    #[must_use]
    pub fn is_lack_of_ipv6(&self) -> bool {
        let address = self.address.socket_addr();
        address.is_some_and(|address| address.is_ipv6() && address.ip().is_unspecified())
            && self.source.raw_os_error() == Some(Errno::AFNOSUPPORT.raw_os_error())
    }
}

impl std::error::Error for ListenError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.source)
    }
}

/// Opens the sockets of a listener, which are dealt to `workers` workers in turn. Uses all sockets
/// that another process has handed over, and opens new ones if there are fewer than workers. If
/// there are more, none is closed, because connections wait in the accept queue of each. With port
/// 0 the kernel chooses one port for all. If a unix socket replaces that of another process,
/// clients reach it only after the returned file is installed.
///
/// # Errors
/// If any of them cannot be opened; then none stays open.
pub fn open(
    wanted: OpenListener,
    name: &str,
    workers: usize,
    handed: Vec<OwnedFd>,
) -> Result<(Vec<ListenSocket>, Option<ReplacementFile>), ListenError> {
    let OpenListener {
        slot,
        mut address,
        file,
        backlog,
        share_port,
    } = wanted;
    let mut handed = handed.into_iter().fuse();
    let mut sockets: Vec<ListenSocket> = Vec::with_capacity(workers);
    let mut replacement = None;
    loop {
        let opened = match handed.next() {
            Some(fd) => open_handed(fd, backlog).map(|fd| (fd, address.clone())),
            None if sockets.len() < workers => match (&address, sockets.first()) {
                (Address::Ip(address), None) => open_one(*address, backlog, share_port),
                (Address::Ip(address), Some(_)) => open_further(*address, backlog),
                (Address::Unix(path), None) => {
                    let created = unix_socket::create(path, &file, backlog, share_port);
                    created.map(|(fd, file)| {
                        replacement = file;
                        (fd, address.clone())
                    })
                }
                (Address::Unix(_), Some(first)) => {
                    first.fd.try_clone().map(|fd| (fd, address.clone()))
                }
            },
            None => return Ok((sockets, replacement)),
        };
        let (fd, bound) = opened.map_err(|source| ListenError {
            listener: name.to_owned(),
            address: address.clone(),
            source,
        })?;
        address.clone_from(&bound);
        sockets.push(ListenSocket {
            listener: slot,
            address: bound,
            fd: Arc::new(fd),
            quic: None,
            has_old_flows: false,
        });
    }
}

/// Opens the sockets of a udp listener, like [`open`]. The kernel gives all datagrams from one
/// address and port to the same socket.
///
/// # Errors
/// If any of them cannot be opened; then none stays open.
pub fn open_udp(
    wanted: OpenListener,
    name: &str,
    workers: usize,
    handed: Vec<OwnedFd>,
) -> Result<Vec<ListenSocket>, ListenError> {
    let inherited = handed.len();
    let (address, sockets) = bind_udp(&wanted, workers, handed).map_err(|source| ListenError {
        listener: name.to_owned(),
        source: match source.kind() {
            io::ErrorKind::AddrInUse => io::Error::other(format!(
                "the UDP port is in use; `ss -lunp sport = :{}` shows by which process",
                wanted.address.port()
            )),
            _ => source,
        },
        address: wanted.address.clone(),
    })?;
    let sockets = sockets
        .into_iter()
        .enumerate()
        .map(|(position, fd)| ListenSocket {
            listener: wanted.slot,
            address: address.into(),
            fd: Arc::new(fd),
            quic: None,
            has_old_flows: position < inherited,
        });
    Ok(sockets.collect())
}

/// Adds sockets until each worker has one, and returns them with the address that they have.
fn bind_udp(
    wanted: &OpenListener,
    workers: usize,
    mut sockets: Vec<OwnedFd>,
) -> io::Result<(SocketAddr, Vec<OwnedFd>)> {
    let address = wanted.address.socket_addr();
    let mut address = address.ok_or(io::ErrorKind::InvalidInput)?;
    if sockets.is_empty() {
        let first = Socket::from(reuseport::bind(address, wanted.share_port)?);
        first.set_reuse_port(true)?;
        address = first.local_addr()?.as_socket().unwrap_or(address);
        sockets.push(first.into());
    }
    while sockets.len() < workers {
        sockets.push(reuseport::bind(address, true)?);
    }
    Ok((address, sockets))
}

/// Reuses a socket as the other process has configured it, except for the backlog.
fn open_handed(fd: OwnedFd, backlog: u32) -> io::Result<OwnedFd> {
    let socket = Socket::from(fd);
    socket.listen(i32::try_from(backlog).unwrap_or(i32::MAX))?;
    Ok(socket.into())
}

/// Opens a socket that shares the address of the listener's other sockets.
fn open_further(address: SocketAddr, backlog: u32) -> io::Result<(OwnedFd, Address)> {
    open_one(address, backlog, true).map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => io::Error::other(
            "its sockets belong to another user, so none can be added for more workers; restart \
             weir instead",
        ),
        _ => error,
    })
}

/// Opens a socket. Fails if the address is in use, unless `share` is true and the sockets in use
/// allow sharing (SO_REUSEPORT).
fn open_one(address: SocketAddr, backlog: u32, share: bool) -> io::Result<(OwnedFd, Address)> {
    let domain = Domain::for_address(address);
    let socket = Socket::new(
        domain,
        Type::STREAM.nonblocking().cloexec(),
        Some(Protocol::TCP),
    )?;
    if address.is_ipv6() {
        // So `[::]` and `0.0.0.0` are two separate listeners.
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(share)?;
    socket.set_tcp_nodelay(true)?;
    socket.bind(&address.into())?;
    socket.listen(i32::try_from(backlog).unwrap_or(i32::MAX))?;
    // From now on, the other workers and a new process after an upgrade may open the same address.
    socket.set_reuse_port(true)?;
    let bound = socket.local_addr()?.as_socket().unwrap_or(address);
    Ok((socket.into(), bound.into()))
}

/// Reports whether another process listens on this address and would share its connections, which
/// SO_REUSEPORT allows without an error. Only meaningful before the address is opened here.
#[must_use]
pub fn is_shared(address: SocketAddr) -> bool {
    bind_alone(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

fn bind_alone(address: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use super::*;
    use weir_base::id::ListenerSlot;
    use weir_config::SocketFile;
    use weir_runtime::net;

    fn listener(slot: u32, address: SocketAddr) -> OpenListener {
        OpenListener {
            slot: ListenerSlot(slot),
            address: address.into(),
            file: SocketFile::default(),
            backlog: 128,
            share_port: false,
        }
    }

    /// Opens a listener that replaces no socket of another process.
    fn open(
        wanted: OpenListener,
        name: &str,
        workers: usize,
        handed: Vec<OwnedFd>,
    ) -> Result<Vec<ListenSocket>, ListenError> {
        super::open(wanted, name, workers, handed).map(|(sockets, _)| sockets)
    }

    fn bound_of(sockets: &[ListenSocket]) -> SocketAddr {
        sockets[0].address.socket_addr().unwrap()
    }

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn each_worker_has_its_socket_on_the_same_port() {
        for ip in ["127.0.0.1:0", "[::1]:0"] {
            let sockets = open(listener(3, address(ip)), "web", 3, vec![]).unwrap();
            let bound = bound_of(&sockets);
            assert_ne!(bound.port(), 0);
            assert!(
                sockets
                    .iter()
                    .all(|s| s.address == bound && s.listener == ListenerSlot(3))
            );
            assert!(is_shared(bound));
            TcpStream::connect(bound).unwrap();
            drop(sockets);
            assert!(!is_shared(bound));
        }
    }

    #[test]
    fn accepted_sockets_inherit_nodelay_and_the_listener_does_not_block() {
        let sockets = open(listener(0, address("127.0.0.1:0")), "web", 1, vec![]).unwrap();
        let bound = bound_of(&sockets);
        let fd = Arc::into_inner(sockets.into_iter().next().unwrap().fd);
        let listener = TcpListener::from(fd.unwrap());
        assert_eq!(
            listener.accept().unwrap_err().kind(),
            io::ErrorKind::WouldBlock
        );
        let _client = TcpStream::connect(bound).unwrap();
        let accepted = loop {
            match listener.accept() {
                Ok((accepted, _)) => break accepted,
                Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
            }
        };
        assert!(accepted.nodelay().unwrap());
    }

    #[test]
    fn inherited_sockets_are_kept_and_missing_ones_are_opened() {
        let first = open(listener(0, address("127.0.0.1:0")), "web", 2, vec![]).unwrap();
        let bound = bound_of(&first);
        let handed = || -> Vec<OwnedFd> {
            let duplicates = first.iter().map(|socket| socket.fd.try_clone().unwrap());
            duplicates.collect()
        };
        for (workers, sockets) in [(1, 2), (2, 2), (3, 3)] {
            let taken = open(listener(1, bound), "web", workers, handed()).unwrap();
            assert_eq!(taken.len(), sockets, "{workers} workers");
            assert!(taken.iter().all(|socket| socket.address == bound));
        }
        // A connection in the accept queue stays until the last holder of the socket closes it.
        let _client = TcpStream::connect(bound).unwrap();
        let taken = handed();
        drop(first);
        let accepted = taken.into_iter().filter(|fd| {
            let listener = TcpListener::from(fd.try_clone().unwrap());
            listener.accept().is_ok()
        });
        assert_eq!(accepted.count(), 1);
    }

    #[test]
    fn ipv4_and_ipv6_wildcards_can_share_a_port() {
        let v6 = open(listener(0, address("[::]:0")), "six", 1, vec![]).unwrap();
        let v4 = SocketAddr::from(([0, 0, 0, 0], v6[0].address.port()));
        assert!(open(listener(1, v4), "four", 1, vec![]).is_ok());
    }

    #[test]
    fn address_that_is_served_is_shared_only_on_request() {
        let served = open(listener(0, address("127.0.0.1:0")), "web", 2, vec![]).unwrap();
        let again = listener(1, bound_of(&served));
        for wanted in [
            again.clone(),
            listener(1, ([0, 0, 0, 0], again.address.port()).into()),
        ] {
            let error = open(wanted, "web", 2, vec![]).err().unwrap();
            assert_eq!(error.source.kind(), io::ErrorKind::AddrInUse);
        }
        let shared = OpenListener {
            share_port: true,
            ..again
        };
        assert!(open(shared, "web", 2, vec![]).is_ok());
    }

    #[test]
    fn workers_share_a_unix_socket_whose_dead_predecessor_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("web.sock");
        let wanted = |share_port| OpenListener {
            address: format!("unix:{}", path.display()).parse().unwrap(),
            share_port,
            ..listener(0, address("127.0.0.1:0"))
        };
        let open_shared = |share_port| open(wanted(share_port), "web", 3, vec![]);
        let dead = open_shared(false).unwrap();
        drop(dead);
        let served = open_shared(false).unwrap();
        assert_eq!(served.len(), 3);
        let _client = UnixStream::connect(&path).unwrap();
        let accepted = served.iter().filter(|it| net::accept(&it.fd).is_ok());
        assert_eq!(accepted.count(), 1);
        let error = open_shared(false).err().unwrap().to_string();
        assert!(
            error.contains("another process is listening there"),
            "{error}"
        );
        let reaches = |sockets: &[ListenSocket]| {
            // Opening a listener connects to the path, to find out whether a process listens there.
            while net::accept(&sockets[0].fd).is_ok() {}
            let _client = UnixStream::connect(&path).unwrap();
            net::accept(&sockets[0].fd).is_ok()
        };
        let replace = || super::open(wanted(true), "web", 1, vec![]).unwrap();
        drop(replace());
        assert!(reaches(&served), "the change was not made");
        let (new, file) = replace();
        file.unwrap().install();
        assert!(reaches(&new) && !reaches(&served));
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "text").unwrap();
        let error = open_shared(true).err().unwrap().to_string();
        assert!(error.contains("not a socket"), "{error}");
        assert!(path.exists());
    }

    #[test]
    fn errors_name_listener_address_and_remedy() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let bound = taken.local_addr().unwrap();
        let error = open(listener(0, bound), "web", 2, vec![])
            .err()
            .unwrap()
            .to_string();
        let port = bound.port();
        let wanted = format!(
            "listener \"web\" cannot listen on 127.0.0.1:{port}: the address is in use; \
             `ss -ltnp sport = :{port}` shows by which process (share_port = true in \
             [[listener]] would share its connections)"
        );
        assert_eq!(error, wanted);
        let foreign = address("192.0.2.1:8080");
        let error = open(listener(0, foreign), "web", 1, vec![])
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains("ip_nonlocal_bind"), "{error}");
    }
}
