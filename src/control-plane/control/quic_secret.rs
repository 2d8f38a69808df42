//! The secret of a UDP address, from which the ids of its connections and their reset tokens come.
//!
//! After a crash, a new process needs the same secret to reset the connections of the previous one.
//! But two processes must never share the secret unless they share the sockets: one would send the
//! token of the other's live connection to anyone who has seen its id (RFC 9000 section 21.11). So
//! the secret is derived from a stored key and from a resource that only one process can own at a
//! time: the address, in this network namespace, during this boot. Copies of the key in a machine
//! image or on a shared volume then do no harm.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use sha2::{Digest as _, Sha256};
use weir_host::admin_paths;

use crate::cluster::random_bytes;

const KEY_FILE: &str = "quic.key";

/// Returns the secret for an address that this process has just bound exclusively.
pub(crate) fn derive_secret(address: SocketAddr) -> [u8; 32] {
    let directory = admin_paths::directory();
    let derived = admin_paths::create_directory().and_then(|()| derive(&directory, address));
    derived.unwrap_or_else(|error| {
        tracing::warn!(
            %error,
            "cannot keep a key in {}: after a crash, HTTP/3 clients of {address} reconnect only \
             after their idle timeout",
            directory.join(KEY_FILE).display()
        );
        random_bytes()
    })
}

fn derive(directory: &Path, address: SocketAddr) -> io::Result<[u8; 32]> {
    let digest = Sha256::new()
        .chain_update(stored_key(directory)?)
        .chain_update(fs::read("/proc/sys/kernel/random/boot_id")?)
        .chain_update(
            fs::metadata("/proc/thread-self/ns/net")?
                .ino()
                .to_be_bytes(),
        )
        .chain_update(address.to_string());
    Ok(digest.finalize().into())
}

/// Reads the key, after creating it if there is none.
fn stored_key(directory: &Path) -> io::Result<[u8; 32]> {
    let path = directory.join(KEY_FILE);
    if !path.exists() {
        create_key(&path)?;
    }
    let mut file = File::open(&path)?;
    let metadata = file.metadata()?;
    if metadata.mode() & 0o077 != 0 || metadata.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other("another user has access to it; remove it"));
    }
    let mut key = [0; 32];
    file.read_exact(&mut key)?;
    Ok(key)
}

/// Creates the file in one step. If another process does so at the same time, the first one wins.
fn create_key(path: &Path) -> io::Result<()> {
    let draft = path.with_extension(u64::from_be_bytes(random_bytes()).to_string());
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&draft)?;
    let linked = file
        .write_all(&random_bytes::<32>())
        .and_then(|()| fs::hard_link(&draft, path));
    let _ = fs::remove_file(&draft);
    if path.exists() { Ok(()) } else { linked }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn secret_survives_a_restart_and_differs_by_address_and_node() {
        let nodes = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let secret = |node: usize, address: &str| {
            derive(nodes[node].path(), address.parse().unwrap()).unwrap()
        };
        let first = secret(0, "0.0.0.0:443");
        assert_eq!(secret(0, "0.0.0.0:443"), first);
        assert_ne!(secret(0, "0.0.0.0:8443"), first);
        assert_ne!(secret(1, "0.0.0.0:443"), first);
    }

    #[test]
    fn key_that_others_can_read_is_not_used() {
        let directory = tempfile::tempdir().unwrap();
        stored_key(directory.path()).unwrap();
        let readable = fs::Permissions::from_mode(0o640);
        fs::set_permissions(directory.path().join(KEY_FILE), readable).unwrap();
        assert!(stored_key(directory.path()).is_err());
    }
}
