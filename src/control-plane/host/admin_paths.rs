//! Default paths of the admin socket and of generated tokens. The node and `weir ctl` use the same
//! rules, so that one finds the other.

use std::env;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use rustix::process::geteuid;
use socket2::{Domain, SockAddr, Socket, Type};
use weir_config::Admin;
use weir_runtime::process::user;
use weir_runtime::process::user::Permission;

/// Directory for sockets and tokens when weir runs as a system service or as root.
pub const SYSTEM: &str = "/run/weir";

/// The name of the default socket in its directory.
const SOCKET: &str = "admin.sock";

/// The files that a node leaves in its directory, and that the next node can do without.
const LEFTOVERS: [&str; 2] = [SOCKET, "quic.key"];

/// The end of the names of files with generated tokens.
const TOKEN: &str = ".token";

/// Returns the directory for sockets and tokens: the one that systemd gives a service
/// (`RuntimeDirectory=`), /run/weir for root, or a directory of the session for other users. A user
/// without a session gets /run/weir if it is writable, and otherwise a directory in /tmp.
#[must_use]
pub fn directory() -> PathBuf {
    if let Some(given) = service_directory() {
        return given;
    }
    if user::is_root() {
        return SYSTEM.into();
    }
    if let Some(session) = env::var_os("XDG_RUNTIME_DIR") {
        // After `su`, the variable may still refer to the session of another user.
        let session = Path::new(&session);
        if session.is_absolute() && is_writable(session) {
            return session.join("weir");
        }
    }
    if is_writable(Path::new(SYSTEM)) {
        SYSTEM.into()
    } else {
        temporary_directory()
    }
}

fn service_directory() -> Option<PathBuf> {
    let given = env::var("RUNTIME_DIRECTORY").ok()?;
    given
        .split(':')
        .find(|path| !path.is_empty())
        .map(PathBuf::from)
}

fn is_writable(directory: &Path) -> bool {
    access(directory, Access::WRITE_OK).is_ok()
}

/// Ignores `TMPDIR`, which may differ between a node and its clients.
fn temporary_directory() -> PathBuf {
    format!("/tmp/weir-{}", geteuid().as_raw()).into()
}

/// Reports whether a result of [`directory`] may be used. Any user can create one in /tmp, to pose
/// as a node, and `XDG_RUNTIME_DIR` may be /tmp as well.
fn is_trusted(directory: &Path) -> bool {
    directory == Path::new(SYSTEM)
        || service_directory().is_some_and(|given| given == directory)
        || sole_writer(directory) == Some(geteuid().as_raw())
}

/// Returns the owner of a directory, unless it is a link or others may write to it.
fn sole_writer(directory: &Path) -> Option<u32> {
    let found = fs::symlink_metadata(directory).ok()?;
    (found.is_dir() && found.mode() & 0o022 == 0).then(|| found.uid())
}

/// Returns the directories in which a client looks for a node. A node that was started outside of
/// the client's session may be in /tmp.
fn candidates() -> [PathBuf; 3] {
    [directory(), SYSTEM.into(), temporary_directory()]
}

fn directories_of_nodes() -> impl Iterator<Item = PathBuf> {
    candidates()
        .into_iter()
        .filter(|directory| is_trusted(directory))
}

/// Returns the id of the user that owns /run/weir, if no other user may write to it.
#[must_use]
pub fn owner_of_system_directory() -> Option<u32> {
    sole_writer(Path::new(SYSTEM))
}

/// Removes a directory if it has nothing but the leftovers of a node that has ended. Root can then
/// create it for another user.
pub fn remove_abandoned_directory(directory: &Path) {
    let is_leftover = |entry: io::Result<fs::DirEntry>| {
        entry.is_ok_and(|entry| LEFTOVERS.iter().any(|name| entry.file_name() == *name))
    };
    let has_ended = connect_now(&directory.join(SOCKET)).is_err_and(|error| {
        matches!(
            error.kind(),
            io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound
        )
    });
    if has_ended && fs::read_dir(directory).is_ok_and(|mut entries| entries.all(is_leftover)) {
        for name in LEFTOVERS {
            let _ = fs::remove_file(directory.join(name));
        }
        let _ = fs::remove_dir(directory);
    }
}

/// Connects to a unix socket. Fails with `WouldBlock` if its backlog is full, where a blocking call
/// would wait for as long as the listening process likes.
pub fn connect_now(path: &Path) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.connect(&SockAddr::unix(path)?)?;
    Ok(OwnedFd::from(socket).into())
}

/// Creates the directory for sockets and tokens if it does not exist, accessible to its owner only.
pub fn create_directory() -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    let path = directory();
    let mut created = builder.recursive(true).mode(0o700).create(&path);
    if created.is_ok() && !is_trusted(&path) {
        created = Err(io::Error::other(
            "it exists, and other users may write to it",
        ));
    }
    created.map_err(|error| {
        let error = Permission::Write.explain(error);
        let text = format!("cannot create {}: {error}", path.display());
        io::Error::new(error.kind(), text)
    })
}

/// Creates the directory for a file of the admin interface, whose path `key` would configure.
pub fn create_directory_for(key: &str) -> io::Result<()> {
    create_directory()
        .map_err(|error| io::Error::new(error.kind(), format!("{error}; set [admin] {key}")))
}

/// Returns the path of the admin socket, unless it is turned off.
#[must_use]
pub fn admin_socket_path(admin: Option<&Admin>) -> Option<PathBuf> {
    match admin.and_then(|admin| admin.unix.as_ref()) {
        Some(configured) => configured.path().map(Path::to_owned),
        None => Some(socket()),
    }
}

/// Returns the default path of the admin socket.
#[must_use]
pub fn socket() -> PathBuf {
    directory().join(SOCKET)
}

/// Returns the default sockets for a client: those of a node of the same user, and the system's.
#[must_use]
pub fn sockets_of_nodes() -> [PathBuf; 3] {
    candidates().map(|directory| directory.join(SOCKET))
}

/// Returns the default socket for a client: the first one that exists, or else the system's.
#[must_use]
pub fn socket_of_node() -> PathBuf {
    directories_of_nodes()
        .map(|directory| directory.join(SOCKET))
        .find(|socket| socket.exists())
        .unwrap_or_else(|| Path::new(SYSTEM).join(SOCKET))
}

/// Returns the address to which a client connects for the one that its user gave. `localhost` is
/// 127.0.0.1, not ::1, where another user could listen beside weir and get the token.
#[must_use]
pub fn address_of_node(given: &str) -> String {
    match given.rsplit_once(':') {
        Some((host, port)) if host.eq_ignore_ascii_case("localhost") => format!("127.0.0.1:{port}"),
        _ => given.to_owned(),
    }
}

/// Returns an admin address of a node that has run on this machine, if this user may see its token.
/// Clients must not connect there unasked: while the node is down, another program may listen there
/// and would get the token.
#[must_use]
pub fn address_with_token() -> Option<String> {
    let files = directories_of_nodes().filter_map(|path| fs::read_dir(path).ok());
    let names = files.flatten().flatten().map(|file| file.file_name());
    let mut addresses =
        names.filter_map(|name| Some(name.to_str()?.strip_suffix(TOKEN)?.to_owned()));
    addresses.next()
}

/// Returns the file for the generated token of an address, and creates its directory.
pub fn token_file(address: SocketAddr) -> io::Result<PathBuf> {
    create_directory_for("token_file")?;
    Ok(directory().join(file_name(address)))
}

fn file_name(address: SocketAddr) -> String {
    format!("{address}{TOKEN}")
}

/// Returns the generated token of the node at `address`, if the node runs on this machine and this
/// user may read the token. `own` is the client's address on its connection to the node.
#[must_use]
pub fn token_of_node(address: SocketAddr, own: SocketAddr) -> Option<String> {
    let there = address.ip().to_canonical();
    let here = own.ip().to_canonical();
    if there != here && !there.is_loopback() {
        return None;
    }
    let any = match address.ip() {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let names = [address, SocketAddr::new(any, address.port())].map(file_name);
    let mut files = directories_of_nodes()
        .flat_map(|directory| names.iter().map(move |name| directory.join(name)));
    files.find_map(|file| {
        let text = fs::read_to_string(file).ok()?;
        Some(text.lines().next()?.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn link_or_open_directory_is_not_trusted() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        let link = directory.join("link");
        symlink(directory, &link).unwrap();
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).unwrap();
        assert!(is_trusted(directory));
        assert!(!is_trusted(&link));
        fs::set_permissions(directory, fs::Permissions::from_mode(0o770)).unwrap();
        assert!(!is_trusted(directory));
    }

    #[test]
    fn directory_is_removed_only_if_it_has_just_the_leftovers_of_an_ended_node() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        let key = directory.join("quic.key");
        let token = directory.join("a.token");
        fs::write(&key, "").unwrap();
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        socket
            .bind(&SockAddr::unix(directory.join(SOCKET)).unwrap())
            .unwrap();
        fs::write(&token, "").unwrap();
        remove_abandoned_directory(directory);
        assert!(key.exists());
        fs::remove_file(token).unwrap();
        socket.listen(0).unwrap();
        // The second call finds the backlog full.
        for _ in 0..2 {
            remove_abandoned_directory(directory);
            assert!(key.exists());
        }
        drop(socket);
        remove_abandoned_directory(directory);
        assert!(!directory.exists());
    }

    #[test]
    fn localhost_is_the_ipv4_loopback() {
        for (given, address) in [
            ("localhost:9901", "127.0.0.1:9901"),
            ("LOCALHOST:1", "127.0.0.1:1"),
            ("[::1]:9901", "[::1]:9901"),
            ("localhost.example:1", "localhost.example:1"),
        ] {
            assert_eq!(address_of_node(given), address);
        }
    }
}
