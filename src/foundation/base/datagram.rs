//! UDP datagrams, as they pass between the kernel and QUIC.

use std::net::{IpAddr, SocketAddr};

/// The fields of the IP and UDP headers of a datagram that QUIC needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatagramPath {
    pub remote: SocketAddr,
    /// Our address. A socket that is bound to all addresses must reply from the one that the client
    /// has used.
    pub local: Option<IpAddr>,
    /// The two bits of Explicit Congestion Notification (RFC 3168); 0 if it is not used.
    pub ecn: u8,
}

/// Datagrams to one address, which one system call sends.
#[derive(Clone, Debug)]
pub struct OutgoingDatagrams {
    pub path: DatagramPath,
    /// The datagrams, one after the other.
    pub bytes: Vec<u8>,
    /// The length of each datagram, except that the last one may be shorter.
    pub length: usize,
}

impl OutgoingDatagrams {
    /// Returns the single datagrams.
    pub fn each(&self) -> std::slice::Chunks<'_, u8> {
        self.bytes.chunks(self.length.max(1))
    }
}

impl Default for OutgoingDatagrams {
    fn default() -> OutgoingDatagrams {
        OutgoingDatagrams {
            path: DatagramPath {
                remote: ([0, 0, 0, 0], 0).into(),
                local: None,
                ecn: 0,
            },
            bytes: Vec::new(),
            length: 0,
        }
    }
}
