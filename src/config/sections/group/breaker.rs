//! `[group.breaker]`: the circuit breaker of a group.

use std::time::Duration;

use crate::reader::declare::{Field, Lookup, Names, Shape, Shown};
use crate::reader::fields::{MINUTE, SECOND};
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::value::Value;

section! {
    /// The circuit breaker of the whole group. Without this section there is none. While it is
    /// open, requests get 503 with Retry-After and the reason breaker_open. Requests in flight are
    /// limited by group.requests_max, and single backends are ejected by [group.outlier].
    pub struct BreakerConfig {
        /// Maximum open connections to all backends of the group, idle ones included; further
        /// requests wait in the queue.
        connections_max: Option<u32> = Some(1024), in 1..=100_000_000;
        /// Maximum retries in flight on each node, in addition to the budget of [group.retry].
        /// (Envoy has 3 if it has no budget.)
        retries_max: Option<u32>, in 1..=100_000_000;
        /// The breaker of the whole group opens when this percentage of its attempts got no
        /// response, and no backend responds: clients then get 503 at once. Responses with a status
        /// of 500 and above do not open it. 0: never.
        group_error_percent: u32 = 0, in 0..=100;
        /// Minimum number of attempts in ten seconds before the breaker can open.
        error_volume: u32 = 20, in 1..=1_000_000_000;
        /// The time for which the breaker stays open at first. It doubles each time that the
        /// breaker opens again. After this time, the breaker lets three requests through each
        /// second, and closes when one of them gets a response.
        open_time: Duration = 5 * SECOND;
        /// Maximum time that the breaker stays open.
        open_max: Duration = (5 * MINUTE).max(open_time);
        stored: StoredBreakerKeys;
    }
    then check_breaker
}

/// The removed keys that have no exact replacement. Only a group in a store can have them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredBreakerKeys {
    /// Like a number in `group.requests_max`, but further requests never wait.
    pub requests_max: Option<u32>,
    half_open_requests: Option<u32>,
}

impl BreakerConfig {
    /// Returns how many requests a half-open breaker lets through each second.
    #[must_use]
    pub fn probes(&self) -> u32 {
        self.stored.half_open_requests.unwrap_or(3)
    }
}

impl Field for StoredBreakerKeys {
    type Rule = ();

    const SHAPE: Shape = Shape::Flat;

    fn read(keys: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        let mut read = |name, max| Option::<u32>::read(keys.get(name)?, Some(&(1..=max)), reader)?;
        Some(StoredBreakerKeys {
            requests_max: read("requests_max", 100_000_000),
            half_open_requests: read("half_open_requests", 100),
        })
    }

    fn take(keys: &Value<'_>, _: &str, _: Option<&()>, reader: &mut Reader<'_>) -> Lookup<Self> {
        Self::read(keys, None, reader).map_or(Lookup::Invalid, Lookup::Valid)
    }

    fn show(&self, _: &Names<'_>) -> Option<Shown> {
        None
    }

    fn placeholder() -> Self {
        StoredBreakerKeys::default()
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
