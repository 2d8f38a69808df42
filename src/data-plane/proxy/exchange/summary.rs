//! The result of an exchange, as it is counted and logged.

use weir_base::fault::Fault;
use weir_http::RejectionReason;
use weir_telemetry::outcome::Outcome;

use crate::upstreams::wait_total::WaitTotal;

/// The result of an exchange so far.
#[derive(Default)]
pub(crate) struct ExchangeSummary {
    /// The status of the response; 0 before it has begun.
    pub(crate) status: u16,
    /// The result of a gRPC call as an HTTP status, once that was recorded for its backend.
    pub(crate) call_status: Option<u16>,
    pub(crate) fault: Option<Fault>,
    /// True if it has ended without a response after an unusually long wait.
    pub(crate) is_overdue: bool,
    /// Why the request, or the last response to it, was rejected.
    pub(crate) rejection: Option<RejectionCause>,
    pub(crate) times: Times,
    pub(crate) bytes_received: u64,
    /// Number of bytes that were queued for the client.
    pub(crate) bytes_sent: u64,
}

impl ExchangeSummary {
    #[inline]
    pub(crate) fn outcome(&self) -> Outcome {
        let status = self.call_status.unwrap_or(self.status);
        Outcome::new(status, self.fault, self.is_overdue)
    }
}

/// The times of an exchange in microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Times {
    /// The arrival time of the first byte.
    pub(crate) started: u64,
    /// From its first byte to the end of its head.
    pub(crate) head: u64,
    /// Time spent waiting to be sent to a backend.
    pub(crate) queue: WaitTotal,
    /// The arrival time of the latest part of the body; 0 if the whole body came with the head.
    pub(crate) uploaded: u64,
    /// The arrival time of the response head; 0 until it has arrived.
    pub(crate) responded: u64,
    /// When an unfinished response last moved; 0 if there has been none.
    pub(crate) downloaded: u64,
}

impl Times {
    /// Returns the arrival time of the response head, or without one the current time.
    #[inline]
    pub(crate) fn wait_end(&self, now_micros: u64) -> u64 {
        match self.responded {
            0 => now_micros,
            responded => responded,
        }
    }

    /// Returns the time from the first byte of the request to [`Times::wait_end`].
    #[inline]
    pub(crate) fn until_response(&self, now_micros: u64) -> u64 {
        self.wait_end(now_micros).saturating_sub(self.started)
    }
}

/// Why a request, or the response to it, was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectionCause {
    /// The request is invalid or exceeds a limit.
    Request(RejectionReason),
    /// The response is invalid, exceeds a limit or was not asked for.
    Response(RejectionReason),
    /// Another reason, in words.
    Other(&'static str),
}

impl RejectionCause {
    /// Returns the text for the log, which names the limit that a request exceeds.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Request(RejectionReason::BodyTooLarge) => "body-too-large: limits.body_bytes",
            Self::Request(RejectionReason::HeadTooLarge) => "head-too-large: limits.head_bytes",
            Self::Request(RejectionReason::Loop) => {
                "loop: a backend sends the request back to a listener of weir"
            }
            Self::Request(RejectionReason::TargetTooLong) => "target-too-long: limits.target_bytes",
            Self::Request(RejectionReason::TooManyFields) => "too-many-fields: limits.fields",
            Self::Request(reason) | Self::Response(reason) => reason.name(),
            Self::Other(text) => text,
        }
    }
}
