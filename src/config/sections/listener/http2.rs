//! `[listener.http2]`: HTTP/2 with clients.

use super::ListenerConfig;
use crate::reader::fields::{Bytes, KIB, MIB};
use crate::reader::macros::section;

section! {
    /// HTTP/2. A listener with TLS offers it by default, and this section changes the limits. A
    /// listener without TLS accepts it only with this section, and only from clients that begin
    /// with it (prior knowledge).
    #[derive(Copy)]
    pub struct Http2 {
        /// Maximum number of requests in progress on one connection; further ones are rejected, and
        /// the client may send them again.
        concurrent_streams_max: u32 = 100, in 1..=10_000;
        /// The flow-control window of a request: the bytes of its body that a client may send
        /// before the backend has read them. It grows to 3.5 MiB while the backend takes a body as
        /// fast as it comes.
        initial_window: Bytes = Bytes(64 * KIB), in 64 * KIB - 1..=16 * MIB;
        /// The same for all requests of a connection together, before any of them has more.
        connection_window: Bytes = Bytes(MIB), in 64 * KIB - 1..=64 * MIB;
    }
}

impl ListenerConfig {
    /// Returns the limits of HTTP/2, or `None` if the listener does not accept HTTP/2.
    #[must_use]
    pub fn http2_limits(&self) -> Option<Http2> {
        match &self.tls {
            None => self.http2,
            Some(tls) => {
                let is_offered = tls.alpn.iter().any(|protocol| &**protocol == "h2");
                is_offered.then(|| self.http2.unwrap_or_default())
            }
        }
    }
}
