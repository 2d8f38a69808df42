//! `[shutdown]`: how the process stops.

use std::time::Duration;

use crate::reader::fields::{DAY, SECOND};
use crate::reader::macros::section;

section! {
    /// Time limits for stopping the process.
    pub struct Shutdown {
        /// Time for which weir keeps serving after SIGTERM, while /ready and monitor_path respond
        /// with 503, so that a load balancer in front can take the node out. The drain begins
        /// after this time, or at a second SIGTERM.
        delay: Duration = Duration::ZERO, in Duration::ZERO..=DAY;
        /// Maximum time for requests in flight to finish after a signal to stop; "0s" aborts them
        /// at once. An upgrade does not abort them.
        drain_timeout: Duration = 30 * SECOND, in Duration::ZERO..=DAY;
        /// Maximum time that idle client connections stay open during a drain. A request that
        /// arrives in this time is served, and the response announces that the connection closes.
        /// "0s" closes idle connections at once.
        drain_idle_timeout: Duration = SECOND, in Duration::ZERO..=DAY;
        /// The last part of a time limit, in percent, over which idle and long connections are
        /// closed, so that their clients do not all return at once. It applies to both limits
        /// above, to those of an upgrade, and to timeouts.removed of groups. Requests, downloads
        /// and TCP connections younger than a minute get the whole limit; with 0 all do.
        spread_percent: u8 = 50, in 0..=100;
    }
}
