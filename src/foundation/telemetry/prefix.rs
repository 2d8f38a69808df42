//! Counters of a group with the policy `prefix`.

use crate::counter::Counter;
use crate::histogram::LatencyHistogram;

/// One worker's counters for requests that contain text.
#[derive(Default)]
pub struct PrefixStats {
    /// Bytes of text that the chosen backend was expected to have in its cache.
    pub cached_bytes: Counter,
    /// The other bytes of text.
    pub new_bytes: Counter,
    /// Time from sending a request to the first byte of the body of a good response.
    pub first_byte: LatencyHistogram,
}
