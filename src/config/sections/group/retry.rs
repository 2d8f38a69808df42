//! `[group.retry]`: which failures lead to a retry. The key `retries` belongs to the group itself.

use weir_base::time::ticks::Timeout;

use crate::RETRIES_MAX;
use crate::reader::macros::{section, strings};
use crate::reader::problem::Reader;
use crate::reader::text::reject;
use crate::reader::units::Complaint;
use crate::reader::value::Value;

section! {
    /// Retries, each on a backend that has not had the request yet, if the group has several.
    pub struct Retry {
        /// The failures that are retried. If no other backend is left, the client gets the last
        /// response.
        ///
        /// "connect-failure" means that no connection was established. It always applies, even to
        /// requests with side effects, because nothing was sent.
        ///
        /// The other conditions apply to idempotent requests (GET, HEAD, PUT, DELETE, OPTIONS,
        /// TRACE) of up to 16KiB that were sent completely, before the first byte of the response
        /// reaches the client. "reset" means that the connection closed before the response began,
        /// or that per_try_timeout expired. "gateway-error" is 502, 503 or 504, and "5xx" is 500 to
        /// 599, except 508 (Loop Detected). A single status from 400 to 599 is written like "503".
        ///
        /// With "non-idempotent", these conditions also apply to POST, PATCH and other methods,
        /// whose side effects may then happen twice. Without another condition it implies "reset".
        on: Vec<RetryOn> = vec![RetryOn::ConnectFailure, RetryOn::Reset],
            like ["connect-failure", "reset"];
        /// Maximum number of retries that follow a connection that was closed after the request had
        /// been sent. The request may have crashed its backend, and would crash each further one.
        /// Set 0 if the group cannot afford to lose a second backend to one request.
        after_reset_max: u32 = 1, in 0..=RETRIES_MAX;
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

strings! {
    RetryOn: reason,
        |on| match (on, REASONS.iter().find(|(_, known)| known == on)) {
            (RetryOn::Status(status), _) => status.to_string(),
            (_, known) => known.map_or("", |(word, _)| word).to_owned(),
        },
        RetryOn::ConnectFailure;
}

fn reason(text: &str) -> Result<RetryOn, Complaint> {
    if text == "non_idempotent" {
        return reject("is not a retry condition", "write \"non-idempotent\"");
    }
    let known = REASONS.iter().find(|(word, _)| *word == text);
    match (known, text.parse()) {
        (Some((_, on)), _) => Ok(*on),
        (None, Ok(status @ 400..=599)) => Ok(RetryOn::Status(status)),
        _ => reject(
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
    if let Some(written) = keys.get("on")
        && retry.retries_non_idempotent()
    {
        let what = "with \"non-idempotent\", a backend may process a POST twice";
        let fix = "keep it only if the application detects repeated requests, such as by an \
                   Idempotency-Key; requests that were not sent are retried without it";
        reader.warning(written.place, what, fix);
    }
}
