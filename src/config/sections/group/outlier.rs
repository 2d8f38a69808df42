//! `[group.outlier]`: the ejection of backends whose requests fail.

use std::time::Duration;

use crate::reader::fields::SECOND;
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::value::Value;

const CONSECUTIVE_5XX: u32 = 5;

section! {
    /// Outlier detection, also known as a passive health check or the circuit breaker of a backend.
    /// A backend that fails or hangs while others work is ejected: it gets only probes, until it
    /// serves one. Consecutive failures are counted over all workers, and 0 turns such a key off. A
    /// gRPC call counts by its grpc-status. With outlier = false, no backend is ejected, and only
    /// "adaptive" takes errors into account.
    pub struct Outlier {
        /// Consecutive failures: a status of 500 and above, an invalid response, a
        /// connection reset before the response, or a response timeout. They eject a backend only
        /// if the other backends clearly do better. This number of failures is enough if the others
        /// return 40 good responses meanwhile; with fewer, more failures are needed, such as 10 if
        /// there are two other backends. The more the others fail, the more failures are needed,
        /// and if all fail alike, none is ejected.
        consecutive_5xx: u32 = CONSECUTIVE_5XX, in 0..=100_000;
        /// Consecutive responses that were aborted, or became invalid, after they had begun; a
        /// complete response resets the count.
        consecutive_broken_responses: u32 = 5, in 0..=100_000;
        /// Consecutive failures to connect.
        consecutive_connect_failures: u32 = 3, in 0..=100_000;
        /// Number of clients that must see failures. Those of the others, which saw most, do not
        /// count: with 3, a client that asks for URLs that always fail ejects no backend, even from
        /// two addresses. An IPv6 network of 48 bits is one client. If a proxy in front of weir is
        /// not in trusted_proxies, all its clients count as one. With fewer clients, a backend that
        /// serves none of their requests is still ejected for these clients. Use 1 if no strangers
        /// can send requests. Failed connects always count.
        clients_min: u32 = 3, in 1..=8;
        /// Consecutive failures eject a backend only while at most this percentage of the group is
        /// ejected then, rounded down. Failed connects and hangs eject a backend whatever the
        /// percentage. Envoy's default is 10. 0 is the same as outlier = false.
        max_ejection_percent: u32 = 50, in 0..=100;
        /// Deprecated. Allows one ejection whatever the percentage.
        always_eject_one: bool = false, deprecated "raise max_ejection_percent";
        /// Deprecated, and without effect: a probe ends an ejection.
        base_ejection_time: Duration = 30 * SECOND, deprecated "remove it, since it has no effect";
        /// The first probe of an ejected backend is due after a second, and later ones after up to
        /// four. This wait doubles each time that the backend is ejected within 30 seconds of its
        /// return, up to this limit.
        max_ejection_time: Duration = 20 * SECOND;
        /// Deprecated, and without effect.
        interval: Duration = 10 * SECOND, deprecated "remove it, since it has no effect";
        /// Deprecated, and without effect.
        success_rate_stdev_factor: u32 = 1900, in 0..=100_000,
            deprecated "remove it, since it has no effect";
        /// Deprecated, and without effect.
        success_rate_minimum_hosts: u32 = 5, in 1..=100_000,
            deprecated "remove it, since it has no effect";
        /// Deprecated, and without effect.
        success_rate_request_volume: u32 = 100, in 1..=1_000_000_000,
            deprecated "remove it, since it has no effect";
        /// Deprecated. Its only effect is that consecutive_5xx = 0 counts as the default.
        failure_percentage: u32 = 0, in 0..=100,
            deprecated "remove it, since percentages eject no backend; use consecutive_5xx";
        /// Deprecated, and without effect.
        failure_percentage_request_volume: u32 = 50, in 1..=1_000_000_000,
            deprecated "remove it, since it has no effect";
        /// Deprecated, and without effect.
        half_open_requests: u32 = 0, in 0..=10,
            deprecated "remove it, since it has no effect";
        /// Deprecated, and without effect: ejections are ignored when no backend works.
        panic_threshold: u32 = 0, in 0..=100,
            deprecated "remove it, since it has no effect";
    }
    then keep_ejecting, false Outlier { max_ejection_percent: 0, ..Outlier::default() }
}

/// Keeps ejection on in a group that has relied on a deprecated key for it.
fn keep_ejecting(outlier: &mut Outlier, _: &Value<'_>, _: &mut Reader<'_>) {
    if outlier.always_eject_one {
        outlier.max_ejection_percent = outlier.max_ejection_percent.max(1);
    }
    if outlier.failure_percentage > 0 && outlier.consecutive_5xx == 0 {
        outlier.consecutive_5xx = CONSECUTIVE_5XX;
    }
}
