//! When the steps of an exchange happened, for the log and the metrics.

/// The times of an exchange in microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Times {
    /// When its first byte arrived.
    pub(crate) started: u64,
    /// From its first byte to the end of its head.
    pub(crate) head: u64,
    /// Time spent waiting for capacity at a backend.
    pub(crate) queue: u64,
    /// When the head of the response arrived; 0 before.
    pub(crate) answered: u64,
}
