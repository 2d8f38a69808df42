//! The limits of the bodies of an exchange.

use weir_http::{Body, BodyFraming, BodyLimits, Framing};

/// Maximum length of a trailer section in bytes; a longer one is rejected.
const TRAILER_BYTES_MAX: usize = 8 * 1024;

pub(crate) fn request_limits(body_bytes: u64) -> BodyLimits {
    BodyLimits {
        body_bytes,
        trailer_bytes: TRAILER_BYTES_MAX,
    }
}

/// Limits of a response body; its length is unlimited, because it is streamed.
pub(crate) fn response_limits() -> BodyLimits {
    BodyLimits {
        body_bytes: u64::MAX,
        trailer_bytes: TRAILER_BYTES_MAX,
    }
}

pub(super) fn empty_body() -> Body {
    Body::new(Framing::Empty, BodyFraming::Raw, response_limits())
}
