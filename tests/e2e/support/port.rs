//! Free ports, reserved for the whole test, and ports where connecting fails or hangs.
//!
//! A port that is looked up and released can be taken by any other socket of the machine before the
//! proxy binds it. So it stays bound here by a socket that never listens: with SO_REUSEADDR and
//! SO_REUSEPORT the proxy may bind it too, and no other process gets it by chance.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use socket2::{Domain, Socket, Type};

/// An address reserved for the test while this value lives.
#[derive(Clone)]
pub struct Port {
    address: SocketAddr,
    _held: Arc<Socket>,
}

impl Port {
    /// Reserves a free port of 127.0.0.1. It is free for UDP too, but not reserved for that.
    pub fn fresh() -> Port {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut ports = (0..10).filter_map(|_| Port::at(any));
        let free = ports.find(|port| UdpSocket::bind(port.address).is_ok());
        free.expect("a free port")
    }

    /// Reserves this port, unless it is in use.
    pub fn at(address: SocketAddr) -> Option<Port> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.set_reuse_address(true).unwrap();
        socket.set_reuse_port(true).unwrap();
        socket.bind(&address.into()).ok()?;
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        Some(Port {
            address,
            _held: Arc::new(socket),
        })
    }

    /// The address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Returns a port where every connection is refused.
pub fn closed_port() -> Port {
    Port::fresh()
}

/// A listening port that completes no handshake: its backlog is full and it never accepts.
pub struct FullBacklog {
    address: SocketAddr,
    _listener: Socket,
    _queued: Vec<Socket>,
}

impl FullBacklog {
    /// The address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Returns a port where connecting hangs.
pub fn full_backlog() -> FullBacklog {
    let listener = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    listener
        .bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())
        .unwrap();
    listener.listen(0).unwrap();
    let address = listener.local_addr().unwrap().as_socket().unwrap();
    let mut queued = Vec::new();
    let wait = std::time::Duration::from_millis(300);
    loop {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let connected = socket.connect_timeout(&address.into(), wait);
        queued.push(socket);
        if connected.is_err() {
            return FullBacklog {
                address,
                _listener: listener,
                _queued: queued,
            };
        }
        assert!(queued.len() < 100, "the backlog of {address} never fills");
    }
}

/// Whether a socket listens at `address`, read from /proc without connecting.
pub fn listens(address: SocketAddr) -> bool {
    listeners().any(|(port, _)| port == address.port())
}

/// Returns the port and inode of each listening socket. The kernel lists these first; up to a
/// hundred thousand others may follow.
pub fn listeners() -> impl Iterator<Item = (u16, String)> {
    let table = BufReader::new(File::open("/proc/net/tcp").unwrap());
    table.lines().skip(1).map_while(|line| {
        let line = line.unwrap();
        let words: Vec<&str> = line.split_whitespace().collect();
        let (_, port) = words[1].split_once(':').unwrap();
        let port = u16::from_str_radix(port, 16).unwrap();
        (words[3] == "0A").then(|| (port, words[9].to_owned()))
    })
}
