//! `group.protocol` and `[group.http2]`: HTTP/2 with backends.

use super::GroupConfig;
use crate::reader::fields::{Bytes, KIB, MIB};
use crate::reader::macros::{choices, section};

choices! {
    /// The protocol of HTTP requests to the backends of a group.
    pub enum GroupProtocol {
        /// HTTP/1.1.
        Http1 = "http/1.1",
        /// HTTP/2: many requests share a connection, and gRPC works. With [group.tls] it is
        /// negotiated (ALPN), otherwise the backends must expect it (prior knowledge). Each
        /// WebSocket gets a connection of its own with HTTP/1.1; other upgrades are not passed on.
        Http2 = "h2",
    }
}

section! {
    /// Limits of HTTP/2 with the backends. Only with protocol = "h2".
    #[derive(Copy)]
    pub struct GroupHttp2 {
        /// Maximum number of requests in progress on one connection; for more, another connection
        /// is opened. A backend can permit fewer.
        concurrent_streams_max: u32 = 100, in 1..=10_000;
        /// Maximum size of the response data that waits in weir for a slow client. It grows to 3.5
        /// MiB while the client takes it as fast as it comes.
        initial_window: Bytes = Bytes(64 * KIB), in 64 * KIB - 1..=16 * MIB;
    }
}

impl GroupConfig {
    /// Returns the limits of HTTP/2, or `None` if the backends speak HTTP/1.1.
    #[must_use]
    pub fn http2_limits(&self) -> Option<GroupHttp2> {
        (self.protocol == GroupProtocol::Http2).then_some(self.http2)
    }
}
