//! Outlier detection, retries and circuit breakers of a group.

use std::time::Duration;

use weir_base::ticks::Timeout;

use crate::reader::fields::{MINUTE, SECOND};
use crate::reader::macros::{section, texts};
use crate::reader::problem::Reader;
use crate::reader::text::refuse;
use crate::reader::units::Refusal;
use crate::reader::value::Value;

section! {
    /// Outlier detection: ejects backends whose live traffic fails. Names and defaults are Envoy's,
    /// except for max_ejection_percent and panic mode. Consecutive failures are counted over all
    /// workers, and the worker that sees the last one ejects the backend at once. The other
    /// criteria are evaluated once per interval. 0 turns a criterion off.
    pub struct Outlier {
        /// Consecutive failures: a status of 500 and above, a response that is refused, a
        /// connection reset before the response, or a response timeout. They eject a backend only
        /// if the other backends clearly do better. This number of failures is enough if the others
        /// return 40 good responses meanwhile; with fewer, more failures are needed, such as 10 if
        /// there are two other backends. The more the others fail, the more failures are needed,
        /// and if all fail alike, none is ejected.
        consecutive_5xx: u32 = 5, in 0..=100_000;
        /// Consecutive gateway failures only: 502, 503, 504, reset, timeout.
        consecutive_gateway_failure: u32 = 0, in 0..=100_000;
        /// Consecutive responses that were aborted, or became invalid, after they had begun; a
        /// complete response resets the count.
        consecutive_broken_answers: u32 = 5, in 0..=100_000;
        /// Consecutive failures to connect.
        consecutive_connect_failures: u32 = 3, in 0..=100_000;
        /// Number of clients that must see failures. Those of the others, which saw most, do not
        /// count: with 3, a client that asks for URLs that always fail ejects no backend, even from
        /// two addresses. An IPv6 network of 48 bits is one client. If a proxy in front of weir is
        /// not in trusted_proxies, all its clients are one, and only failed connects eject. Use 1
        /// if no strangers can send requests. Failed connects always count.
        clients_min: u32 = 3, in 1..=8;
        /// Maximum percentage of backends that may be ejected at one time, rounded down. Failed
        /// connects eject a backend whatever the percentage, but never the last usable one. Envoy's
        /// default is 10, which allows no ejection in a group of fewer than ten backends unless
        /// always_eject_one is set.
        max_ejection_percent: u32 = 50, in 0..=100;
        /// Allow the ejection of one backend whatever the percentage, unless it is the only one.
        always_eject_one: bool = false;
        /// Duration of the first ejection; the second lasts twice as long, the third three times as
        /// long, and so on. Health checks that pass again end an ejection early only if failed
        /// connection attempts caused it, or if HTTP or gRPC checks had failed too.
        base_ejection_time: Duration = 30 * SECOND;
        /// Maximum duration of an ejection; at least base_ejection_time.
        max_ejection_time: Duration = (5 * MINUTE).max(base_ejection_time);
        /// How often success rates and response times are evaluated.
        interval: Duration = 10 * SECOND;
        /// Success rate: eject backends that are this many standard deviations, in thousandths,
        /// below the mean.
        success_rate_stdev_factor: u32 = 1900, in 0..=100_000;
        /// Minimum number of backends with enough requests to compute a mean.
        success_rate_minimum_hosts: u32 = 5, in 1..=100_000;
        /// Minimum number of requests in the interval for a backend to be compared.
        success_rate_request_volume: u32 = 100, in 1..=1_000_000_000;
        /// Failure percentage: eject backends with this percentage of failed requests in the
        /// interval.
        failure_percentage: u32 = 0, in 0..=100;
        /// Minimum number of backends with enough requests to apply that percentage.
        failure_percentage_minimum_hosts: u32 = 5, in 1..=100_000;
        /// Minimum number of requests in the interval to apply that percentage.
        failure_percentage_request_volume: u32 = 50, in 1..=1_000_000_000;
        /// Response time: eject backends that are this many standard deviations, in thousandths,
        /// above the mean, and take at least twice as long as the others.
        latency_stdev_factor: u32 = 0, in 0..=100_000;
        /// Live requests, over all workers, that must succeed after the ejection time before the
        /// backend is used normally again; 0: the time alone is enough. If clients_min clients see
        /// one fail, the backend is ejected again.
        half_open_requests: u32 = 0, in 0..=10;
        /// Panic mode: if less than this percentage of a group is healthy, backends that were
        /// ejected for their responses are used as well, but not those that fail health checks,
        /// heartbeats or connection attempts. 0: off.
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

section! {
    /// Retries, each on a backend that has not had the request yet, if the group has several.
    pub struct Retry {
        /// "connect-failure": no connection was established. Always applies, even to requests with
        ///     side effects, because nothing was sent.
        /// The other conditions apply to idempotent requests (GET, HEAD, PUT, DELETE, OPTIONS,
        /// TRACE) of up to 16KiB that were sent completely, before the first byte of the response
        /// reaches the client:
        /// "reset": the connection closed before the response began, or per_try_timeout expired.
        /// "gateway-error": 502, 503, 504. "5xx": 500 to 599, except 508 (Loop Detected). "503":
        ///     only this status; any from 400 to 599 can be written.
        /// "non-idempotent": these conditions also apply to POST, PATCH and other methods, whose
        ///     side effects may then happen twice. Without another condition it implies "reset".
        /// If no other backend is left, the client gets the last response.
        on: Vec<RetryOn> = vec![RetryOn::ConnectFailure, RetryOn::Reset],
            like ["connect-failure", "reset"];
        /// If no other backend of the group can be used, retry on the one that has failed. This
        /// does not apply to "connect-failure"; for refused connections see [group.queue].
        same_backend: bool = true;
        /// Response timeout of each attempt. Without it timeouts.response applies, and the client
        /// gets 504 without a retry.
        per_try_timeout: Option<Timeout>;
        /// Retry budget: within any ten seconds, retries may be at most this percentage of the
        /// group's requests, plus budget_floor retries per second. Each worker has its share of
        /// both, and at least one retry in ten seconds.
        budget_percent: u32 = 20, in 0..=100;
        /// Retries per second that are allowed in addition to budget_percent.
        budget_floor: u32 = 10, in 0..=10_000;
    }
    then check_retry
}

impl Retry {
    /// Reports whether requests are retried after a reset.
    #[must_use]
    pub fn retries_after_reset(&self) -> bool {
        self.on.contains(&RetryOn::Reset)
    }

    /// Reports whether requests are retried although their method is not idempotent.
    #[must_use]
    pub fn retries_non_idempotent(&self) -> bool {
        self.on.contains(&RetryOn::NonIdempotent)
    }

    /// Reports whether requests are retried after a response with this status.
    #[inline]
    #[must_use]
    pub fn retries_status(&self, status: u16) -> bool {
        status >= 400
            && self.on.iter().any(|on| match on {
                RetryOn::ConnectFailure | RetryOn::NonIdempotent | RetryOn::Reset => false,
                RetryOn::GatewayError => (502..=504).contains(&status),
                // A request that runs in a circle would multiply in each round.
                RetryOn::ServerError => (500..=599).contains(&status) && status != 508,
                RetryOn::Status(own) => *own == status,
            })
    }

    /// Reports whether requests may be retried after they were sent, so that a copy must be kept.
    #[inline]
    #[must_use]
    pub fn keeps_requests(&self) -> bool {
        // `ConnectFailure` is always in the list.
        self.on.len() > 1
    }
}

/// A reason to retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetryOn {
    /// A failed connection attempt; always retried.
    ConnectFailure,
    /// 502, 503 or 504.
    GatewayError,
    /// The other reasons apply to all methods.
    NonIdempotent,
    /// The connection was reset before the response began, or the attempt timed out.
    Reset,
    /// Any status from 500 to 599.
    ServerError,
    /// A response with this status.
    Status(u16),
}

const REASONS: [(&str, RetryOn); 5] = [
    ("connect-failure", RetryOn::ConnectFailure),
    ("gateway-error", RetryOn::GatewayError),
    ("non-idempotent", RetryOn::NonIdempotent),
    ("reset", RetryOn::Reset),
    ("5xx", RetryOn::ServerError),
];

texts! {
    RetryOn: reason,
        |on| match (on, REASONS.iter().find(|(_, known)| known == on)) {
            (RetryOn::Status(status), _) => status.to_string(),
            (_, known) => known.map_or("", |(word, _)| word).to_owned(),
        },
        RetryOn::ConnectFailure;
}

fn reason(text: &str) -> Result<RetryOn, Refusal> {
    let known = REASONS.iter().find(|(word, _)| *word == text);
    match (known, text.parse()) {
        (Some((_, on)), _) => Ok(*on),
        (None, Ok(status @ 400..=599)) => Ok(RetryOn::Status(status)),
        _ if text == "non_idempotent" => {
            refuse("is not a retry condition", "write \"non-idempotent\"")
        }
        _ => refuse(
            "is not a retry condition",
            "write \"connect-failure\", \"reset\", \"gateway-error\", \"5xx\", \
             \"non-idempotent\" or a status from 400 to 599, like \"503\"",
        ),
    }
}

fn check_retry(retry: &mut Retry, keys: &Value<'_>, reader: &mut Reader<'_>) {
    // Failed connection attempts are always retried.
    retry.on.push(RetryOn::ConnectFailure);
    retry.on.sort_unstable();
    retry.on.dedup();
    if retry.on == [RetryOn::ConnectFailure, RetryOn::NonIdempotent] {
        retry.on.push(RetryOn::Reset);
    }
    if let Some(written) = keys.get("on").filter(|_| retry.retries_non_idempotent()) {
        let what = "with \"non-idempotent\", a backend may process a POST twice";
        let fix = "keep it only if the application detects repeated requests, such as by an \
                   Idempotency-Key; requests that were not sent are retried without it";
        reader.warning(written.place, what, fix);
    }
}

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
        /// How long a breaker stays open the first time; each further time lasts twice as long as
        /// the one before.
        open_time: Duration = 5 * SECOND;
        /// Maximum time that a breaker stays open.
        open_max: Duration = (5 * MINUTE).max(open_time);
        /// After open_time the breaker of a backend is half-open and lets this many requests
        /// through, over all workers. If all succeed, it closes (and the backend starts slowly, see
        /// slow_start); if clients_min clients see one fail, it opens again. The breaker of a group
        /// lets this many through each second, and closes when one of them is answered.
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
    if let Some(written) = keys
        .get("open_max")
        .filter(|_| breaker.open_max < breaker.open_time)
    {
        let fix = "write at least open_time";
        reader.error(written.place, "is shorter than open_time", fix);
    }
}
