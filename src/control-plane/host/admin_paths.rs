//! Default paths of the admin socket and of generated tokens. The node and `weir ctl` use the same
//! rules, so that one finds the other.

use std::env;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use rustix::process::geteuid;
use weir_config::Admin;
use weir_runtime::user::{self, Permission};

/// Directory for sockets and tokens when weir runs as a system service or as root.
pub const SYSTEM: &str = "/run/weir";

/// The name of the default socket in its directory.
const SOCKET: &str = "admin.sock";

/// The end of the names of files with generated tokens.
const TOKEN: &str = ".token";

/// Returns the directory for sockets and tokens: the one that systemd gives a service
/// (`RuntimeDirectory=`), /run/weir for root, or a directory of the session for other users. A user
/// without a session gets /run/weir if it is writable, and otherwise a directory in /tmp.
#[must_use]
pub fn directory() -> PathBuf {
    let given = env::var("RUNTIME_DIRECTORY").unwrap_or_default();
    if let Some(first) = given.split(':').find(|path| !path.is_empty()) {
        return first.into();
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

fn is_writable(directory: &Path) -> bool {
    access(directory, Access::WRITE_OK).is_ok()
}

/// Ignores `TMPDIR`, which may differ between a node and its clients.
fn temporary_directory() -> PathBuf {
    format!("/tmp/weir-{}", geteuid().as_raw()).into()
}

/// Reports whether a result of [`directory`] may be used. Any user can create the one in /tmp, to
/// pose as a node.
fn is_trusted(directory: &Path) -> bool {
    directory != temporary_directory() || is_private(directory)
}

/// Reports whether this user owns a directory, and no other may enter it.
fn is_private(directory: &Path) -> bool {
    fs::symlink_metadata(directory).is_ok_and(|found| {
        found.is_dir() && found.uid() == geteuid().as_raw() && found.mode() & 0o077 == 0
    })
}

/// Returns the directories in which a client looks for a node.
fn directories_of_nodes() -> impl Iterator<Item = PathBuf> {
    let directories = [directory(), SYSTEM.into()].into_iter();
    directories.filter(|directory| is_trusted(directory))
}

/// Removes /run/weir if it only has the socket of a node that ran as this user and has ended. Root
/// can then create the directory for another user.
pub fn remove_abandoned_directory() {
    let directory = Path::new(SYSTEM);
    let socket = directory.join(SOCKET);
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_private(directory) && UnixStream::connect(&socket).is_err_and(is_refused) {
        let _ = fs::remove_file(socket).and_then(|()| fs::remove_dir(directory));
    }
}

/// Creates the directory for sockets and tokens if it does not exist, accessible to its owner only.
/// An error ends with `fix`.
pub fn create_directory(fix: &str) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    let path = directory();
    let mut created = builder.recursive(true).mode(0o700).create(&path);
    if created.is_ok() && !is_trusted(&path) {
        created = Err(io::Error::other("it exists, and other users have access"));
    }
    created.map_err(|error| {
        let error = Permission::Write.explain(error);
        let name = path.display();
        let text = format!("cannot create {name} for the admin interface: {error}; {fix}");
        io::Error::new(error.kind(), text)
    })
}

/// Returns the path of the admin socket, unless it is turned off.
#[must_use]
pub fn socket_of(admin: Option<&Admin>) -> Option<PathBuf> {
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

/// Returns the default sockets for a client: that of a node of the same user, and the system's.
#[must_use]
pub fn sockets_of_nodes() -> [PathBuf; 2] {
    [socket(), Path::new(SYSTEM).join(SOCKET)]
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
    create_directory("set [admin] token_file")?;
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
    fn link_or_open_directory_is_not_private() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        let link = directory.join("link");
        symlink(directory, &link).unwrap();
        fs::set_permissions(directory, fs::Permissions::from_mode(0o700)).unwrap();
        assert!(is_private(directory));
        assert!(!is_private(&link));
        fs::set_permissions(directory, fs::Permissions::from_mode(0o770)).unwrap();
        assert!(!is_private(directory));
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
