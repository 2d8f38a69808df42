//! The state of a connection that matters for backpressure.

use weir_base::cold::unlikely;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;

use super::Connections;
use super::conn::Transport;
use super::transfer::Splice;

/// The method used to read incoming bytes from a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// They stay in the kernel, or in the window of the stream.
    Pause,
    Receive,
    /// They go to another socket without being copied.
    Splice,
}

/// The read mode and the send backlog of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkState {
    pub(crate) reading: ReadMode,
    /// True if it is a plain socket: there is no splice with TLS or HTTP/2.
    pub(crate) can_splice: bool,
    /// True if bytes that were taken from it by splice still wait in their pipe.
    pub(crate) is_in_pipe: bool,
    /// Number of bytes of later requests that were received from it.
    pub(crate) pipelined_bytes: usize,
    /// True if everything queued for it has been sent.
    pub(crate) is_flushed: bool,
    /// True if its send backlog is large enough that the source must pause.
    pub(crate) is_congested: bool,
    /// True if its queue ends with a buffered response.
    pub(crate) has_backlog: bool,
}

impl LinkState {
    #[inline(always)]
    pub(crate) fn look_up<D: Driver>(conns: &Connections<D>, key: Key) -> Option<LinkState> {
        let conn = conns.conns.at(key)?;
        let splice = unlikely(conn.splice.as_deref());
        Some(LinkState {
            reading: match splice {
                Some(_) => ReadMode::Splice,
                None if conn.wants_input => ReadMode::Receive,
                None => ReadMode::Pause,
            },
            can_splice: matches!(conn.transport, Transport::Socket(_)),
            is_in_pipe: splice.is_some_and(Splice::holds_bytes),
            pipelined_bytes: conn.role.pipelined_bytes(),
            is_flushed: conn.is_flushed(),
            is_congested: conns.holds_too_much(conn),
            has_backlog: conn.out.has_backlog(),
        })
    }
}

impl<D: Driver> Connections<D> {
    /// Changes how a connection is read. One that has failed stays as it is until its last
    /// completion.
    #[cold]
    pub(crate) fn set_reading(&mut self, key: Key, mode: ReadMode) {
        let Some(conn) = self.conns.at(key).filter(|conn| !conn.state.is_over()) else {
            return;
        };
        match (mode, &conn.splice) {
            (ReadMode::Pause, _) => {
                self.cancel_transfer(key);
                self.pause_reading(key);
            }
            (ReadMode::Receive, _) => {
                self.cancel_transfer(key);
                self.resume_reading(key);
            }
            (ReadMode::Splice, None) => self.start_transfer(key),
            // From then on it waits for the readiness of its sockets.
            (ReadMode::Splice, Some(splice)) if splice.has_begun() => {}
            // It waits until the queue of its target is empty, which may be now.
            (ReadMode::Splice, Some(_)) => self.resume_reading(key),
        }
    }
}
