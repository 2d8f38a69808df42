//! Unix sockets for operators and upgrades. Only the user of this process may connect.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use tokio::net::{UnixListener, UnixSocket, UnixStream};
use weir_host::admin_paths::connect_now;
use weir_runtime::process::user::Permission;

/// Only the owner of the process may connect.
const MODE: u32 = 0o600;

/// Maximum number of connections that wait to be accepted. With less room, a burst of connections
/// would delay others by a second, the time after which their kernels try again.
pub const BACKLOG: u32 = 4096;

/// Wraps a socket that another process has opened.
pub fn adopt(fd: OwnedFd) -> io::Result<UnixListener> {
    // From now on, clients learn the id of this process from the socket.
    rustix::net::listen(&fd, BACKLOG.cast_signed())?;
    UnixListener::from_std(fd.into())
}

/// Opens a unix socket, replacing one whose process has ended. Errors begin with `what`, which
/// names the purpose of the socket. The file gets its mode before the socket listens, so that other
/// users can never connect.
pub fn open(path: &Path, what: &str) -> io::Result<UnixListener> {
    let name = path.display();
    let connected = connect_now(path);
    let is_full = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
    if connected.as_ref().err().is_none_or(is_full) {
        let text = format!(
            "{what} cannot listen on {name}: {} is listening there; if it is draining, start again \
             when it has ended",
            connected
                .ok()
                .and_then(listening_process)
                .as_deref()
                .unwrap_or("another process")
        );
        return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
    }
    let mut hidden = path.as_os_str().to_owned();
    hidden.push(format!(".{}", std::process::id()));
    let hidden = Path::new(&hidden);
    bind(hidden, path).map_err(|error| {
        let _ = fs::remove_file(hidden);
        let error = Permission::Write.explain(error);
        let text = format!("{what} cannot listen on {name}: {error}");
        io::Error::new(error.kind(), text)
    })
}

/// Opens a unix socket at the path `hidden`, and moves it to `path` once it listens.
fn bind(hidden: &Path, path: &Path) -> io::Result<UnixListener> {
    let _ = fs::remove_file(hidden);
    let socket = UnixSocket::new_stream()?;
    socket.bind(hidden)?;
    fs::set_permissions(hidden, Permissions::from_mode(MODE))?;
    let listener = socket.listen(BACKLOG)?;
    fs::rename(hidden, path)?;
    Ok(listener)
}

/// Describes the process that a stream is connected to, such as "weir, pid 4711,".
fn listening_process(stream: std::os::unix::net::UnixStream) -> Option<String> {
    let pid = UnixStream::from_std(stream).ok()?.peer_cred().ok()?.pid()?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(format!("{}, pid {pid},", name.trim_end()))
}

/// Reports whether a connection comes from this process. weir opens such a connection for a client
/// if the path of a backend leads to this socket: links can change after a table was planned.
pub fn comes_from_here(stream: &UnixStream) -> bool {
    let peer = stream.peer_cred().ok().and_then(|peer| peer.pid());
    peer.is_some_and(|peer| peer.unsigned_abs() == std::process::id())
}
