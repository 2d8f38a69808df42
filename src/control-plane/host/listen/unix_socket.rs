//! Creates the unix socket of a listener, with its file.
//!
//! The socket file of a process that has ended is replaced at once. That of a running process is
//! replaced only when the table with the listener is published, because the change may still fail
//! before that. When a listener is removed or weir stops, the file stays, as in HAProxy: another
//! process may have taken over the socket.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use socket2::{Domain, SockAddr, Socket, Type};
use weir_base::address::UnixPath;
use weir_config::SocketFile;
use weir_runtime::net;
use weir_runtime::process::user::{group_id, user_id};

/// The file of a new socket, which is to replace the socket file of another process. It has another
/// name until it is installed, and is removed if that does not happen.
pub struct ReplacementFile {
    new: PathBuf,
    path: PathBuf,
}

impl ReplacementFile {
    /// Replaces the file of the other process.
    pub fn install(self) {
        if let Err(error) = fs::rename(&self.new, &self.path) {
            let path = self.path.display();
            tracing::error!("cannot replace the socket {path} of another process: {error}");
        }
    }
}

impl Drop for ReplacementFile {
    fn drop(&mut self) {
        // If the file was installed, it no longer has this name.
        let _ = fs::remove_file(&self.new);
    }
}

/// Creates a socket at `path`. It is an error if another process listens there, unless `replace` is
/// true; then the file of the new socket is also returned.
pub(super) fn create(
    path: &UnixPath,
    file: &SocketFile,
    backlog: u32,
    replace: bool,
) -> io::Result<(OwnedFd, Option<ReplacementFile>)> {
    let path_now = Path::new(path.as_str());
    let mut replacement = None;
    match net::connect_unix(path) {
        Err(Errno::NOENT) => {}
        Err(Errno::CONNREFUSED) => remove(path_now)?,
        Ok(_) | Err(Errno::AGAIN) if replace => {
            let new = path_now.with_added_extension("new");
            if new.exists() {
                // A process was killed before it could install or remove this file.
                remove(&new)?;
            }
            let path = path_now.to_owned();
            replacement = Some(ReplacementFile { new, path });
        }
        Ok(_) | Err(Errno::AGAIN) => return Err(io::ErrorKind::AddrInUse.into()),
        Err(error) => return Err(error.into()),
    }
    let at = replacement
        .as_ref()
        .map_or(path_now, |file| file.new.as_path());
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking().cloexec(), None)?;
    socket.bind(&SockAddr::unix(at)?)?;
    // Nobody can connect before the socket listens, so its permissions are set first.
    let backlog = i32::try_from(backlog).unwrap_or(i32::MAX);
    let opened = set_owner(at, file).and_then(|()| socket.listen(backlog));
    if opened.is_err() {
        let _ = fs::remove_file(at);
    }
    opened.map(|()| (socket.into(), replacement))
}

/// Removes the file of a socket, but no other file.
fn remove(path: &Path) -> io::Result<()> {
    check_socket(&fs::symlink_metadata(path)?)?;
    fs::remove_file(path)
}

fn check_socket(file: &Metadata) -> io::Result<()> {
    if file.file_type().is_socket() {
        Ok(())
    } else {
        Err(io::Error::other("there is a file that is not a socket"))
    }
}

fn set_owner(path: &Path, file: &SocketFile) -> io::Result<()> {
    let user = file.user.as_deref().map(user_id).transpose()?;
    let group = file.group.as_deref().map(group_id).transpose()?;
    // The file is changed through a descriptor: its path may lead to another file by now.
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::open(path, flags, Mode::empty())?;
    let path = format!("/proc/self/fd/{}", opened.as_raw_fd());
    check_socket(&fs::metadata(&path)?)?;
    if user.or(group).is_some() {
        chown(&path, user, group)?;
    }
    fs::set_permissions(&path, Permissions::from_mode(file.mode.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_took_the_place_of_a_socket_keeps_its_mode() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("web.sock");
        fs::write(&path, "text").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        assert!(set_owner(&path, &SocketFile::default()).is_err());
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
