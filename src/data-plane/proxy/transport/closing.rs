//! The end of a connection: its operations are cancelled, and it is freed when the last of them has
//! ended.

use std::os::fd::OwnedFd;

use weir_base::slab::Key;
use weir_runtime::driver::Driver;

use super::Connections;
use super::conn::{Conn, ConnState, Next, Transport};
use super::role::Role;

impl<D: Driver> Connections<D> {
    /// Removes a connection that moves to another worker; returns its socket and its role.
    pub(crate) fn take_socket(&mut self, key: Key) -> Option<(OwnedFd, Role)> {
        let conn = self.conns.remove(key)?;
        match conn.transport {
            Transport::Socket(fd) => {
                let socket = self.driver.duplicate(&fd);
                self.driver.close(fd);
                Some((socket.ok()?, conn.role))
            }
            Transport::Tls(tls) => {
                // A TLS session cannot move to another worker.
                let socket = tls.into_socket(self.driver.buffers());
                self.driver.close(socket);
                None
            }
            Transport::Stream(stream) => {
                self.stream_closed(key, *stream);
                None
            }
            Transport::Sink => None,
        }
    }

    /// Sends nothing more on a connection that has failed, and ends its input behind what has
    /// arrived.
    #[cold]
    pub(crate) fn wind_down(&mut self, key: Key) {
        let unsent = self.stop_sending(key);
        self.give_back_all(unsent);
        let conn = self.conns.at(key);
        if let Some(socket) = conn.and_then(|conn| conn.transport.socket()) {
            // Fails if the connection was reset, which ends its input as well.
            let _ = self.driver.finish_receiving(socket);
        }
    }

    pub(super) fn cancel_all(&mut self, key: Key) {
        if let Some(mut stream) = self.stream_conn(key) {
            stream.cancel();
        } else if let Some(conn) = self.conns.at(key) {
            conn.cancel_all(key, &mut self.driver);
        }
    }

    /// Frees a closed connection, or reports a failed one, after its last completion.
    #[cold]
    pub(super) fn after_failure(&mut self, key: Key) -> Next {
        let Some(conn) = self.conns.at(key) else {
            return Next::Nothing;
        };
        match conn.state {
            ConnState::Closed => self.free_when_idle(key),
            ConnState::Failed(error) if conn.is_quiet() => return Next::Failed(error.into()),
            _ => self.driver.expedite_completions(),
        }
        Next::Nothing
    }

    /// Frees a closed connection after its last completion.
    pub(super) fn free_when_idle(&mut self, key: Key) {
        if !self.conns.at(key).is_some_and(Conn::is_quiet) {
            return self.driver.expedite_completions();
        }
        let Some(conn) = self.conns.remove(key) else {
            return;
        };
        let socket = match conn.transport {
            Transport::Socket(fd) => fd,
            Transport::Tls(tls) => tls.into_socket(self.driver.buffers()),
            Transport::Stream(stream) => return self.stream_closed(key, *stream),
            Transport::Sink => return self.socketless -= 1,
        };
        if conn.ended {
            self.departures.close(socket, &mut self.driver);
        } else {
            self.driver.close(socket);
        }
    }
}
