//! TCP and unix sockets on which this process accepts operators and other processes.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use axum::serve::Listener;
use tokio::net::{TcpListener, TcpSocket, UnixListener, UnixStream, unix};
use weir_control::interfaces::private_socket::{BACKLOG, comes_from_here};

pub(super) fn tcp(address: SocketAddr) -> io::Result<TcpListener> {
    bind_tcp(address).map_err(|error| {
        let text = format!("admin cannot listen on {address}: {error}");
        io::Error::new(error.kind(), text)
    })
}

fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Wraps a socket that another process has opened.
pub(super) fn tcp_from(fd: OwnedFd) -> io::Result<TcpListener> {
    TcpListener::from_std(fd.into())
}

/// The unix socket for operators. It closes connections that come from this process.
pub(super) struct OperatorSocket {
    listener: UnixListener,
    /// True once a warning about such a connection was logged.
    has_warned: bool,
}

impl From<UnixListener> for OperatorSocket {
    fn from(listener: UnixListener) -> OperatorSocket {
        OperatorSocket {
            listener,
            has_warned: false,
        }
    }
}

impl Listener for OperatorSocket {
    type Io = UnixStream;
    type Addr = unix::SocketAddr;

    async fn accept(&mut self) -> (UnixStream, unix::SocketAddr) {
        loop {
            let accepted = Listener::accept(&mut self.listener).await;
            if !comes_from_here(&accepted.0) {
                return accepted;
            }
            if !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(
                    "refused a client at the admin socket: the path of a backend leads to it"
                );
            }
        }
    }

    fn local_addr(&self) -> io::Result<unix::SocketAddr> {
        self.listener.local_addr()
    }
}
