//! The counters of a worker for QUIC and HTTP/3.

use crate::counter::{Counter, Gauge};

/// Counters of QUIC and HTTP/3. Packets are counted as UDP datagrams, except for lost ones.
#[derive(Default)]
pub struct Http3Stats {
    /// Open connections whose handshake is complete.
    pub connections: Gauge,
    pub handshakes_completed: Counter,
    /// Handshakes that ended by an error or a timeout.
    pub handshakes_failed: Counter,
    /// Connections refused because of a limit, overload or a drain.
    pub handshakes_refused: Counter,
    /// Retry packets, which ask a client to prove its address.
    pub retries: Counter,
    pub received: Counter,
    pub sent: Counter,
    /// Packets that were sent and never acknowledged.
    pub lost: Counter,
    /// Packets that the kernel dropped, because the receive buffer of the socket was full.
    pub dropped_by_socket: Counter,
    /// Packets of new clients that found too many others waiting.
    pub dropped_by_backlog: Counter,
    /// Packets whose id belongs to no connection of this worker.
    pub dropped_as_foreign: Counter,
    /// Packets from or to an address that permits no reply.
    pub dropped_by_address: Counter,
    /// Packets that the kernel refused to send.
    pub dropped_by_send: Counter,
    /// Validated changes of a client's address or port.
    pub address_changes: Counter,
    /// Frames and streams without use.
    pub useless_frames: Counter,
    /// Requests that clients cancelled right after sending them.
    pub cancelled_streams: Counter,
    /// Requests that came after the last GOAWAY.
    pub refused_streams: Counter,
    /// Streams reset because of an error of the client.
    pub stream_errors: Counter,
    /// Connections ended because their abuse budget was used up.
    pub exceeded_limits: Counter,
    /// Connections ended because of another error of the client.
    pub protocol_errors: Counter,
    /// Panics in QUIC or HTTP/3, each of which ends the connections of one socket.
    pub panics: Counter,
}
