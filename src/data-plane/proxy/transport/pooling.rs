//! The pool-related state of a backend connection, for both HTTP/1.1 and HTTP/2.

use std::num::NonZeroU16;

use weir_balance::backends::attempt::ConnectionPermits;
use weir_tls::VerifiedName;

/// The ways in which the connection for a request differs from the usual ones of its group.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionNeeds {
    /// The name to ask the backend for, if that follows the Host.
    pub(crate) server_name: Option<VerifiedName>,
    /// True for a WebSocket to a group with HTTP/2, which gets a connection of its own.
    pub(crate) is_http1: bool,
}

/// The permits that a connection holds. `None` for most backends, which have no limit.
pub(crate) type HeldPermits = Option<Box<ConnectionPermits>>;

/// Boxes `permits`; returns `None` if there are none.
pub(crate) fn hold(permits: Option<ConnectionPermits>) -> HeldPermits {
    let held = permits.filter(|permits| permits.iter().any(Option::is_some))?;
    Some(Box::new(held))
}

/// Counts how often the settings of a pool have changed. A connection remembers the generation in
/// which it was opened, and returns to the pool only during that one. The type is small enough to
/// fit into the padding of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PoolGeneration(NonZeroU16);

impl PoolGeneration {
    pub(crate) fn next(self) -> PoolGeneration {
        self.0
            .checked_add(1)
            .map(PoolGeneration)
            .unwrap_or_default()
    }
}

impl Default for PoolGeneration {
    fn default() -> PoolGeneration {
        PoolGeneration(NonZeroU16::MIN)
    }
}
