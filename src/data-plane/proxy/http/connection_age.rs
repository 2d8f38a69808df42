//! The maximum age of the connections of clients.
//!
//! The age is checked only when a request begins, so it needs no timer, and a client is never
//! disconnected just as it sends a request. Idle connections end by their own timeout.

use std::time::Duration;

use weir_balance::route::shard::key::chance;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;

use crate::transport::Connections;

/// The age of a connection is shortened by up to its maximum divided by this.
const JITTER_DIVISOR: u64 = 10;

/// Returns whether the connection of a client that begins a request is too old. If so, an HTTP/2
/// client is asked to start no further streams.
#[cold]
pub(super) fn retire_if_old<D: Driver>(
    conns: &mut Connections<D>,
    client: Key,
    age_max: Duration,
) -> bool {
    let key = conns.parent(client).unwrap_or(client);
    let Some(first_request_micros) = conns.first_request_micros(key) else {
        return false;
    };
    let age_max = u64::try_from(age_max.as_micros()).unwrap_or(u64::MAX);
    let jitter = chance(first_request_micros, key.index()) % (age_max / JITTER_DIVISOR + 1);
    let is_old = conns.clock.now.micros.saturating_sub(first_request_micros) >= age_max - jitter;
    if is_old {
        conns.go_away(key);
    }
    is_old
}
