//! `[group.breaker]`: circuit breakers.

use std::time::Duration;

use crate::reader::fields::{MINUTE, SECOND};
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::value::Value;

section! {
    /// Circuit breakers. Without this section there are none. Keys that Envoy has too have Envoy's
    /// defaults. Rejected requests get 503 with Retry-After and a reason: breaker_overflow for a
    /// limit, breaker_open for failures. Waiting requests are limited by group.queue.requests_max,
    /// a single backend by its own requests_max and connections_max.
    pub struct BreakerConfig {
        /// Maximum requests in flight in the group (on a tcp listener: connections), over all
        /// workers and, in a cluster, all nodes. A request may wait a moment while another node or
        /// process hands over its unused part of the limit.
        requests_max: Option<u32> = Some(1024), in 1..=100_000_000;
        /// Maximum open connections to all backends of the group, idle ones included; further
        /// requests wait in the queue.
        connections_max: Option<u32> = Some(1024), in 1..=100_000_000;
        /// Maximum retries in flight on each node, in addition to the budget of [group.retry].
        /// (Envoy has 3 if it has no budget.)
        retries_max: Option<u32>, in 1..=100_000_000;
        /// The breaker of a backend opens when this percentage of its attempts within the last ten
        /// seconds has failed. The backend is then ejected (max_ejection_percent and clients_min
        /// apply) and gets no more traffic. 0: never.
        error_percent: u32 = 0, in 0..=100;
        /// The breaker of the whole group opens when this percentage of its attempts got no
        /// response, and no backend responds: clients then get 503 at once. Responses with a status
        /// of 500 and above do not open it. 0: never.
        group_error_percent: u32 = 0, in 0..=100;
        /// Minimum number of attempts in ten seconds before a breaker can open.
        error_volume: u32 = 20, in 1..=1_000_000_000;
        /// The time for which a breaker stays open at first. It doubles each time that the breaker
        /// opens again.
        open_time: Duration = 5 * SECOND;
        /// Maximum time that a breaker stays open.
        open_max: Duration = (5 * MINUTE).max(open_time);
        /// After open_time the breaker of a backend is half-open and lets this many requests
        /// through, over all workers. If all succeed, it closes (and the backend starts slowly, see
        /// slow_start); if clients_min clients see one fail, it opens again. The breaker of a group
        /// lets this many through each second, and closes when one of them gets a response.
        half_open_requests: u32 = 3, in 1..=100;
    }
    then check_breaker
}

impl BreakerConfig {
    /// Reports whether errors open the breaker of a backend or of the group.
    #[must_use]
    pub fn opens_on_errors(&self) -> bool {
        self.error_percent > 0 || self.group_error_percent > 0
    }
}

fn check_breaker(breaker: &mut BreakerConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if let Some(written) = keys.get("open_max")
        && breaker.open_max < breaker.open_time
    {
        let fix = "write at least open_time";
        reader.error(written.place, "is shorter than open_time", fix);
    }
}
