//! Unix sockets: backends that listen on one, and connections to one.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::thread;

use socket2::SockRef;

use super::{Backend, Client, Wire};

/// A unix socket whose connections are passed on to a backend, each by one of its own. After it was
/// dropped, its file refuses connections.
pub struct UnixBackend {
    listener: UnixListener,
}

impl UnixBackend {
    /// Listens at `path` in front of `backend`.
    pub fn at(path: &Path, backend: &dyn Backend) -> UnixBackend {
        let listener = UnixListener::bind(path).unwrap();
        let (accepting, to) = (listener.try_clone().unwrap(), backend.backend_address());
        thread::spawn(move || {
            while let Ok((near, _)) = accepting.accept() {
                let Ok(far) = TcpStream::connect(to) else {
                    continue;
                };
                let near = TcpStream::from(OwnedFd::from(near));
                let back = (far.try_clone().unwrap(), near.try_clone().unwrap());
                for (from, to) in [(near, far), back] {
                    thread::spawn(move || {
                        let _ = io::copy(&mut &from, &mut &to);
                        let _ = to.shutdown(Shutdown::Write);
                    });
                }
            }
        });
        UnixBackend { listener }
    }
}

impl Drop for UnixBackend {
    fn drop(&mut self) {
        let _ = SockRef::from(&self.listener).shutdown(Shutdown::Both);
    }
}

/// Connects to a unix socket.
pub fn try_connect(path: &Path) -> io::Result<Wire> {
    let stream = UnixStream::connect(path)?;
    Ok(Wire::new(TcpStream::from(OwnedFd::from(stream))))
}

/// Connects an HTTP client to a unix socket.
#[track_caller]
pub fn client(path: &Path) -> Client {
    match try_connect(path) {
        Ok(wire) => Client::on(wire),
        Err(error) => panic!("connect to {}: {error}", path.display()),
    }
}
