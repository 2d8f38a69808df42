//! The socket to which a process connects that was started with `--takeover`.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::net::sockopt::socket_peercred;
use rustix::process::geteuid;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use weir_runtime::task::spawn;

use super::channel::UpgradeChannel;
use super::predecessor::UpgradeStep;
use crate::interfaces::private_socket;

/// The unix socket at which another process may take over.
pub struct UpgradeSocket {
    path: PathBuf,
    /// A duplicate for handing over; the task below uses the original.
    duplicate: OwnedFd,
    knocks: JoinHandle<()>,
}

impl UpgradeSocket {
    /// Opens the socket, or reuses the one that was handed over if it has the same path.
    ///
    /// # Errors
    /// If it cannot be opened; the message names it.
    pub fn open(
        path: &Path,
        handed: Option<(PathBuf, OwnedFd)>,
        steps: mpsc::Sender<UpgradeStep>,
    ) -> io::Result<UpgradeSocket> {
        let listener = match handed {
            Some((at, fd)) if at == path => private_socket::adopt(fd)?,
            _ => private_socket::open(path, "upgrade")?,
        };
        let duplicate = listener.as_fd().try_clone_to_owned()?;
        let knocks = spawn(async move { serve(&listener, &steps).await });
        Ok(UpgradeSocket {
            path: path.to_owned(),
            duplicate,
            knocks,
        })
    }

    /// Duplicates the socket for another process.
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub(crate) fn duplicate(&self) -> io::Result<(PathBuf, OwnedFd)> {
        Ok((self.path.clone(), self.duplicate.try_clone()?))
    }
}

impl Drop for UpgradeSocket {
    fn drop(&mut self) {
        self.knocks.abort();
    }
}

/// Accepts only peers that run as the same user or as root.
pub(super) fn check_peer(stream: &UnixStream) -> io::Result<()> {
    let peer = socket_peercred(stream)?.uid;
    let own = geteuid();
    if peer == own || peer.is_root() {
        return Ok(());
    }
    let what = format!("the other process runs as user {}", peer.as_raw());
    Err(io::Error::new(io::ErrorKind::PermissionDenied, what))
}

async fn serve(listener: &UnixListener, steps: &mpsc::Sender<UpgradeStep>) {
    loop {
        let channel = match listener.accept().await {
            Ok((stream, _)) if private_socket::comes_from_here(&stream) => Err(io::Error::other(
                "the path of a backend points to this socket",
            )),
            Ok((stream, _)) => stream.into_std().and_then(|stream| {
                check_peer(&stream)?;
                stream.set_nonblocking(false)?;
                Ok(UpgradeChannel::new(stream))
            }),
            Err(error) => Err(error),
        };
        match channel {
            Ok(channel) => {
                if steps.send(UpgradeStep::Knocked(channel)).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                tracing::warn!(%error, "takeover not possible: cannot accept on [upgrade] socket");
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::net::UnixListener;
    use std::os::unix::process::CommandExt as _;
    use std::process::{Child, Command, Stdio};
    use std::time::Duration;

    use super::super::{TakeoverError, claim};
    use super::*;

    /// Runs a script as user 65534, which only root can do.
    fn as_other_user(script: &str, path: &Path) -> Child {
        let mut python = Command::new("python3");
        python.args(["-c", script]).arg(path).current_dir("/");
        let python = python.uid(65534).gid(65534).stdout(Stdio::piped());
        python.spawn().expect("python3 is needed for this test")
    }

    fn shared_folder() -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        fs::set_permissions(folder.path(), Permissions::from_mode(0o777)).unwrap();
        folder
    }

    #[test]
    #[ignore = "needs root and python3"]
    fn nothing_is_sent_to_a_socket_of_another_user() {
        let folder = shared_folder();
        let path = folder.path().join("upgrade.sock");
        let script = "import socket, sys\n\
                      s = socket.socket(socket.AF_UNIX)\n\
                      s.bind(sys.argv[1]); s.listen(); s.settimeout(20)\n\
                      print(len(s.accept()[0].recv(100)))";
        let child = as_other_user(script, &path);
        let limit = Duration::from_secs(5);
        let rejected = (0..1000).find_map(|_| match claim(Some(&path), true, limit) {
            Err(TakeoverError::Nobody(..)) => {
                std::thread::sleep(Duration::from_millis(10));
                None
            }
            other => Some(other),
        });
        assert!(
            matches!(rejected, Some(Err(TakeoverError::Foreign(..)))),
            "{rejected:?}"
        );
        assert_eq!(child.wait_with_output().unwrap().stdout, b"0\n");
    }

    #[test]
    #[ignore = "needs root and python3"]
    fn a_client_of_another_user_is_rejected() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        assert!(check_peer(&ours).is_ok() && check_peer(&theirs).is_ok());
        let folder = shared_folder();
        let path = folder.path().join("upgrade.sock");
        let listener = UnixListener::bind(&path).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o666)).unwrap();
        let script = "import socket, sys\n\
                      socket.socket(socket.AF_UNIX).connect(sys.argv[1])";
        let mut child = as_other_user(script, &path);
        let error = check_peer(&listener.accept().unwrap().0).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        assert!(child.wait().unwrap().success());
    }
}
