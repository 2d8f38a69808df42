//! TCP and unix sockets on which this process accepts operators and other processes.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use axum::serve::Listener;
use tokio::net::{TcpListener, TcpSocket, UnixListener, UnixStream};
use weir_control::interfaces::private_socket::{BACKLOG, comes_from_here};
use weir_runtime::process::user::{login_user, user_name};

use crate::AdminPeer;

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

/// The unix socket for operators. It closes connections that come from this process.
pub(super) struct OperatorSocket {
    listener: UnixListener,
    /// True if it also closes those of all users but root.
    is_only_for_root: bool,
    /// The reasons for closing a connection that were logged.
    logged: BTreeSet<&'static str>,
}

impl OperatorSocket {
    pub(super) fn new(listener: UnixListener, is_only_for_root: bool) -> OperatorSocket {
        OperatorSocket {
            listener,
            is_only_for_root,
            logged: BTreeSet::new(),
        }
    }

    fn reason_to_reject(&self, stream: &UnixStream) -> Option<&'static str> {
        if comes_from_here(stream) {
            Some("the path of a backend points to it")
        } else if self.is_only_for_root && !stream.peer_cred().is_ok_and(|peer| peer.uid() == 0) {
            Some("it is not root; an [admin] section also admits the user that weir runs as")
        } else {
            None
        }
    }
}

impl Listener for OperatorSocket {
    type Io = UnixStream;
    type Addr = AdminPeer;

    async fn accept(&mut self) -> (UnixStream, AdminPeer) {
        loop {
            let (stream, _) = Listener::accept(&mut self.listener).await;
            let Some(reason) = self.reason_to_reject(&stream) else {
                let peer = AdminPeer {
                    user: peer_user(&stream).map(Into::into),
                    ..AdminPeer::default()
                };
                return (stream, peer);
            };
            if self.logged.insert(reason) {
                tracing::warn!("rejected a client at the admin socket: {reason}");
            }
        }
    }

    fn local_addr(&self) -> io::Result<AdminPeer> {
        self.listener.local_addr().map(AdminPeer::from)
    }
}

/// Returns the user at the other end, such as `root`, or `ann as root` after `sudo`.
fn peer_user(stream: &UnixStream) -> Option<String> {
    let peer = stream.peer_cred().ok()?;
    let name = user_name(peer.uid());
    Some(match peer.pid().and_then(login_user) {
        Some(login) if login != peer.uid() => format!("{} as {name}", user_name(login)),
        _ => name,
    })
}
