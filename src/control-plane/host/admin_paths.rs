//! Default paths of the admin socket and of generated tokens. The node and `weir ctl` use the same
//! rules, so that one finds the other.

use std::env;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use weir_config::Admin;
use weir_runtime::user::{self, Permission};

/// Directory for sockets and tokens when weir runs as a system service or as root.
const SYSTEM: &str = "/run/weir";

/// The end of the names of files with generated tokens.
const TOKEN: &str = ".token";

/// Returns the directory for sockets and tokens: the one that systemd gives a service
/// (`RuntimeDirectory=`), /run/weir for root, or a directory of the session for other users.
#[must_use]
pub fn directory() -> PathBuf {
    let given = env::var("RUNTIME_DIRECTORY").unwrap_or_default();
    if let Some(first) = given.split(':').find(|path| !path.is_empty()) {
        return first.into();
    }
    match env::var_os("XDG_RUNTIME_DIR") {
        Some(session) if !user::is_root() => Path::new(&session).join("weir"),
        _ => SYSTEM.into(),
    }
}

/// Creates the directory for sockets and tokens if it does not exist, accessible to its owner only.
pub fn create_directory() -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    let path = directory();
    let created = builder.recursive(true).mode(0o700).create(&path);
    created.map_err(|error| {
        let error = Permission::Write.explain(error);
        let text = format!(
            "cannot create {} for the admin interface: {error}; set [admin] unix or token_file",
            path.display()
        );
        io::Error::new(error.kind(), text)
    })
}

/// Returns the path of the admin socket.
#[must_use]
pub fn socket_of(admin: &Admin) -> PathBuf {
    admin.unix.clone().unwrap_or_else(socket)
}

/// Returns the default path of the admin socket.
#[must_use]
pub fn socket() -> PathBuf {
    directory().join("admin.sock")
}

/// Returns the default sockets for a client: that of a node of the same user, and the system's.
#[must_use]
pub fn sockets_of_nodes() -> [PathBuf; 2] {
    [socket(), Path::new(SYSTEM).join("admin.sock")]
}

/// Returns the default socket for a client: the first one that exists, or else the system's.
#[must_use]
pub fn socket_of_node() -> PathBuf {
    let [own, system] = sockets_of_nodes();
    if own.exists() { own } else { system }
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
    let directories = [directory(), SYSTEM.into()];
    let files = directories
        .iter()
        .filter_map(|path| fs::read_dir(path).ok());
    let names = files.flatten().flatten().map(|file| file.file_name());
    let mut addresses =
        names.filter_map(|name| Some(name.to_str()?.strip_suffix(TOKEN)?.to_owned()));
    addresses.next()
}

/// Returns the file for the generated token of an address, and creates its directory.
pub fn token_file(address: SocketAddr) -> io::Result<PathBuf> {
    create_directory()?;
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
    let directories = [directory(), SYSTEM.into()];
    let mut files = directories
        .iter()
        .flat_map(|directory| names.iter().map(|name| directory.join(name)));
    files.find_map(|file| {
        let text = fs::read_to_string(file).ok()?;
        Some(text.lines().next()?.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
