//! `[group.queue]`: requests that wait for a backend.

use std::time::Duration;

use crate::reader::fields::SECOND;
use crate::reader::macros::section;

section! {
    /// The queue in which requests and TCP connections wait, in order of arrival, while all their
    /// backends are at a limit of requests or connections. A request that waits too long, or finds
    /// the queue full, gets 503 with Retry-After; a TCP connection is reset. A client that ends its
    /// connection while it waits, or only its sending half, leaves the queue.
    ///
    /// Requests also wait while all backends refuse connections, so that a restart of the
    /// application is a pause for its clients. One of them tries a backend every 50ms. When the
    /// backends have refused connections for the whole timeout, further requests get 503 at once.
    #[derive(Copy)]
    pub struct Queue {
        /// Maximum number of waiting requests, over all workers; 0 turns the queue off. Requests
        /// that only wait for this node's part of a shared limit do not count.
        requests_max: u32 = 1024, in 0..=1_000_000;
        /// Maximum time that a request may wait.
        timeout: Duration = 5 * SECOND;
    }
}
