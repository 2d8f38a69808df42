//! `[group.outlier]`: the ejection of backends whose requests fail.

use std::time::Duration;

use crate::reader::fields::{MINUTE, SECOND};
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::value::Value;

section! {
    /// Outlier detection: ejects backends whose live traffic fails. Names and defaults are Envoy's,
    /// except for max_ejection_percent and panic mode. Consecutive failures are counted over all
    /// workers, and the worker that sees the last one ejects the backend at once. A gRPC call
    /// counts by its grpc-status. 0 turns a criterion off.
    pub struct Outlier {
        /// Consecutive failures: a status of 500 and above, an invalid response, a
        /// connection reset before the response, or a response timeout. They eject a backend only
        /// if the other backends clearly do better. This number of failures is enough if the others
        /// return 40 good responses meanwhile; with fewer, more failures are needed, such as 10 if
        /// there are two other backends. The more the others fail, the more failures are needed,
        /// and if all fail alike, none is ejected.
        consecutive_5xx: u32 = 5, in 0..=100_000;
        /// Consecutive responses that were aborted, or became invalid, after they had begun; a
        /// complete response resets the count.
        consecutive_broken_responses: u32 = 5, in 0..=100_000;
        /// Consecutive failures to connect.
        consecutive_connect_failures: u32 = 3, in 0..=100_000;
        /// Number of clients that must see failures. Those of the others, which saw most, do not
        /// count: with 3, a client that asks for URLs that always fail ejects no backend, even from
        /// two addresses. An IPv6 network of 48 bits is one client. If a proxy in front of weir is
        /// not in trusted_proxies, all its clients are one, and only failed connects eject. With
        /// fewer clients, a backend that serves none of their requests is still avoided for these
        /// clients. Use 1 if no strangers can send requests. Failed connects always count.
        clients_min: u32 = 3, in 1..=8;
        /// Maximum percentage of backends that may be ejected at one time, rounded down. Failed
        /// connects eject a backend whatever the percentage, but never the last usable one. Envoy's
        /// default is 10, which allows no ejection in a group of fewer than ten backends unless
        /// always_eject_one is set. With 0, backends are not suspended either, and only "adaptive"
        /// takes errors into account.
        max_ejection_percent: u32 = 50, in 0..=100;
        /// Allow the ejection of one backend whatever the percentage, unless it is the only one.
        always_eject_one: bool = false;
        /// Duration of the first ejection; the second lasts twice as long, the third three times as
        /// long, and so on. Health checks that pass again end an ejection early only if failed
        /// connection attempts caused it, or if HTTP or gRPC checks had failed too. While the other
        /// backends fail, hang or are full, an ejected one gets a request each second, and returns
        /// after three good responses in a row.
        base_ejection_time: Duration = 30 * SECOND;
        /// Maximum duration of an ejection; at least base_ejection_time.
        max_ejection_time: Duration = (5 * MINUTE).max(base_ejection_time);
        /// Time between two evaluations of success rates.
        interval: Duration = 10 * SECOND;
        /// Success rate: eject backends that are this many standard deviations, in thousandths,
        /// below the mean.
        success_rate_stdev_factor: u32 = 1900, in 0..=100_000;
        /// Minimum number of backends with enough requests to compute a mean.
        success_rate_minimum_hosts: u32 = 5, in 1..=100_000;
        /// Minimum number of requests in the interval for a backend to be compared.
        success_rate_request_volume: u32 = 100, in 1..=1_000_000_000;
        /// Eject a backend when this percentage of its attempts in the last ten seconds has failed,
        /// however well the other backends do.
        failure_percentage: u32 = 0, in 0..=100;
        /// Minimum number of attempts in those ten seconds to apply that percentage.
        failure_percentage_request_volume: u32 = 50, in 1..=1_000_000_000;
        /// Live requests, over all workers, that must succeed after the ejection time before the
        /// backend is used normally again; 0: the time alone is enough. If clients_min clients see
        /// one fail, the backend is ejected again.
        half_open_requests: u32 = 0, in 0..=10;
        /// Panic mode: if less than this percentage of a group is healthy, backends that were
        /// ejected for their responses are used as well, but not those that fail health checks,
        /// heartbeats or connection attempts (see check.fail_open). 0: off.
        panic_threshold: u32 = 0, in 0..=100;
    }
    then check_outlier
}

fn check_outlier(outlier: &mut Outlier, keys: &Value<'_>, reader: &mut Reader<'_>) {
    if let Some(written) = keys.get("max_ejection_time")
        && outlier.max_ejection_time < outlier.base_ejection_time
    {
        let what = "is shorter than base_ejection_time";
        reader.error(written.place, what, "write at least base_ejection_time");
    }
}
