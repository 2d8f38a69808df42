//! The end of a connection: its operations are cancelled, and it is freed when the last of them has
//! ended. Or it goes on in another worker or process.

use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};

use weir_base::slab::Key;
use weir_link::carrying::StayReason;
use weir_runtime::driver::{Driver, Readiness};
use weir_tls::Session;

use super::conn::{Conn, ConnState, NEVER, Next, SendingHalf, Transport};
use super::role::Role;
use super::tls::TlsSocket;
use super::transfer::Splice;
use super::{Connections, SOCKET_BYTES};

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

/// Carrying a connection to another process.
impl<D: Driver> Connections<D> {
    /// Checks whether a connection could go once it is at rest.
    ///
    /// # Errors
    /// Why it cannot.
    pub(crate) fn check_carriable(&self, key: Key) -> Result<(), StayReason> {
        let conn = self.conns.find(key).ok_or(StayReason::NotOpen)?;
        if conn.is_sending_paused() {
            return Err(StayReason::Failover);
        }
        let is_connected = conn.established || conn.role.is_client();
        let is_open = !conn.ended && conn.sending_half == SendingHalf::Open;
        if !is_connected || !is_open || conn.state.is_over() {
            return Err(StayReason::NotOpen);
        }
        match &conn.transport {
            Transport::Socket(_) => Ok(()),
            Transport::Tls(tls) => tls.check_carriable(),
            Transport::Stream(_) | Transport::Sink => Err(StayReason::Http),
        }
    }

    /// Stops reading from an open connection. Returns true once it has no operations, and no bytes
    /// wait in its queue or its pipe.
    pub(crate) fn come_to_rest(&mut self, key: Key) -> bool {
        let Some(conn) = self.conns.at_mut(key) else {
            return false;
        };
        conn.state = ConnState::Leaving;
        // A close would shut down the input instead, which ends it for every process.
        if conn.ops.receiving {
            self.driver.cancel_receive(key);
        }
        if conn.ops.polling_in {
            self.driver.cancel_poll(key, Readiness::Readable);
        }
        self.driver.expedite_completions();
        let is_in_pipe = conn.splice.as_deref().is_some_and(Splice::holds_bytes);
        conn.is_quiet() && conn.is_flushed() && !is_in_pipe
    }

    pub(crate) fn socket(&self, key: Key) -> Option<BorrowedFd<'_>> {
        self.conns.find(key)?.transport.socket()
    }

    /// Keeps everything from using a connection at rest, until [`Self::reopen`] or
    /// [`Self::release`].
    pub(crate) fn lend(&mut self, key: Key) {
        if let Some(conn) = self.conns.at_mut(key) {
            conn.state = ConnState::Lent;
        }
    }

    /// Adds a connection that another process has offered, in the state of [`Self::lend`].
    pub(crate) fn add_offered(
        &mut self,
        socket: OwnedFd,
        session: Option<Session>,
        role: Role,
    ) -> Key {
        let transport = match session {
            Some(session) => Transport::Tls(TlsSocket::resumed(socket, session)),
            None => Transport::Socket(socket),
        };
        self.driver.buffers().charge(SOCKET_BYTES);
        self.conns.insert_with(|_| Conn {
            state: ConnState::Lent,
            established: true,
            ..Conn::new(transport, role)
        })
    }

    pub(crate) fn set_peer(&mut self, key: Key, address: SocketAddr) {
        if let Some(conn) = self.conns.at_mut(key) {
            conn.peer = address.into();
        }
    }

    /// Goes on with a connection that was coming to rest, or lent.
    pub(crate) fn reopen(&mut self, key: Key) {
        let Some(conn) = self.conns.find_mut(key) else {
            return;
        };
        if !matches!(conn.state, ConnState::Leaving | ConnState::Lent) {
            return;
        }
        conn.state = ConnState::Open;
        if conn.splice.is_some() {
            self.transfers.ready.push(key);
        }
        // The timer wheel has dropped its entry, if that was due meanwhile.
        let now = self.clock.now.tick;
        if conn.timer.fires <= now && conn.timer.deadline != NEVER {
            conn.timer.fires = NEVER;
            let wait = conn.timer.deadline.saturating_sub(now);
            self.set_deadline(key, wait);
        }
        self.receive_more(key);
    }

    /// Closes the descriptor of a connection that was lent, and leaves its socket as it is.
    pub(crate) fn release(&mut self, key: Key) {
        if let Some(socket) = self.conns.at(key).and_then(|conn| conn.transport.socket()) {
            self.driver.unregister(socket);
        }
        self.free_when_idle(key);
    }

    /// Returns the number of ticks until the deadline of a connection.
    pub(crate) fn ticks_left(&self, key: Key) -> u64 {
        let deadline = self.conns.at(key).map_or(NEVER, |conn| conn.timer.deadline);
        deadline.saturating_sub(self.clock.now.tick)
    }
}
