//! `[upgrade]`: how a new process takes over.

use std::path::PathBuf;
use std::time::Duration;

use crate::reader::fields::{DAY, SECOND};
use crate::reader::macros::section;

section! {
    /// Upgrades without losing a connection: on SIGUSR2 weir starts its binary again, and the new
    /// process takes over; `weir run --takeover` starts the takeover from the new process. The new
    /// process reads its own configuration, which may have different workers and listeners.
    pub struct Upgrade {
        /// A unix socket at which `weir run --takeover` finds the running weir. Both processes must
        /// run as the same user, or the new one as root. An upgrade by SIGUSR2 does not need this
        /// socket.
        socket: Option<PathBuf>, like "/run/weir/upgrade.sock";
        /// Maximum time until the new process serves. If it takes longer, the old process
        /// continues as before.
        timeout: Duration = 60 * SECOND, in SECOND..=DAY;
        /// Maximum time that requests, TCP sessions and tunnels stay open in the old process after
        /// the new one has taken over. By default there is no limit, as in HAProxy and nginx. Idle
        /// HTTP connections are closed after the drain_timeout of [shutdown].
        drain_timeout: Option<Duration>, in Duration::ZERO..=DAY;
        /// If true, this process takes the TCP sessions and WebSockets of the process that it has
        /// replaced, five seconds after the upgrade. Their clients and backends stay connected,
        /// and the old process can exit. Connections with TLS 1.3 or with the key of a stateful
        /// shard rule move only if the old process had this setting too. Those with TLS 1.2 stay.
        carry_connections: bool = false;
    }
}
