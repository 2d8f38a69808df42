//! How an exchange has ended.

use weir_http::RefusalReason;

/// Why a request, or the response to it, was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalCause {
    /// The request is invalid or exceeds a limit.
    Request(RefusalReason),
    /// The response is invalid, exceeds a limit or was not asked for.
    Response(RefusalReason),
    /// Another reason, in words.
    Other(&'static str),
}

impl RefusalCause {
    /// Returns the text for the log, which names the limit that a request exceeds.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Request(RefusalReason::BodyTooLarge) => "body-too-large: limits.body_bytes",
            Self::Request(RefusalReason::HeadTooLarge) => "head-too-large: limits.head_bytes",
            Self::Request(RefusalReason::Loop) => {
                "loop: a backend leads back to a listener of weir"
            }
            Self::Request(RefusalReason::TargetTooLong) => "target-too-long: limits.target_bytes",
            Self::Request(RefusalReason::TooManyFields) => "too-many-fields: limits.fields",
            Self::Request(reason) | Self::Response(reason) => reason.name(),
            Self::Other(text) => text,
        }
    }
}
