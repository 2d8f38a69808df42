//! The memory that a connection holds.

use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;

use super::conn::{ConnState, Transport};
use super::{Connections, Role};

/// An estimate of the memory that the kernel takes for a socket with empty queues, in bytes.
pub(crate) const SOCKET_BYTES: usize = 4096;

impl<D: Driver> Connections<D> {
    /// Returns an estimate of the bytes that a connection takes even if it is idle.
    pub(crate) fn idle_bytes(&self, key: Key) -> usize {
        /// The state of TLS, and that of HTTP/2.
        const PROTOCOL_BYTES: usize = 4096;
        let Some(conn) = self.conns.find(key) else {
            return 0;
        };
        let transport = match conn.transport {
            Transport::Socket(_) => SOCKET_BYTES,
            Transport::Tls(_) => SOCKET_BYTES + PROTOCOL_BYTES,
            Transport::Stream(_) | Transport::Sink => 0,
        };
        match conn.role {
            Role::Http2(_) => transport + PROTOCOL_BYTES,
            _ => transport,
        }
    }

    /// Returns an estimate of the further bytes that a connection holds in the process.
    pub(crate) fn held_bytes(&self, key: Key) -> usize {
        let Some(conn) = self.conns.find(key) else {
            return 0;
        };
        let sending = if conn.ops.sending { BUFFER_BYTES } else { 0 };
        let transport = match &conn.transport {
            Transport::Socket(_) => sending,
            Transport::Tls(tls) => sending + tls.held_bytes(),
            Transport::Stream(stream) => stream.held_bytes(),
            Transport::Sink => 0,
        };
        transport + conn.out.held_bytes() + conn.role.held_bytes()
    }

    /// Returns the bytes that a connection holds in the queues of its socket, and in its pipe.
    pub(crate) fn kernel_bytes(&self, key: Key) -> usize {
        let Some(conn) = self.conns.find(key) else {
            return 0;
        };
        let socket = conn.transport.socket();
        let queued = socket.map_or(0, |socket| self.driver.socket_memory(socket));
        queued + conn.splice.as_ref().map_or(0, |splice| splice.held_bytes())
    }

    /// Frees what a closed connection would otherwise keep until its last completion.
    pub(crate) fn discard_input(&mut self, key: Key) {
        if let Some(conn) = self.conns.find_mut(key)
            && conn.state == ConnState::Closed
        {
            conn.role.discard_input();
            if let Transport::Tls(tls) = &mut conn.transport {
                tls.discard_session();
            }
        }
    }
}
