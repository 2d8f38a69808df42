//! The times of an exchange, and the state of its connections when it times out.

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

/// The state of both sides when a deadline has passed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Silence {
    /// True if bytes for the client are queued, because it does not read.
    pub(crate) client_busy: bool,
    /// True if bytes for the backend are queued, because it does not read.
    pub(crate) upstream_busy: bool,
    /// True if the connection to the backend is still being established.
    pub(crate) connecting: bool,
    /// True if a part of a response head has arrived.
    pub(crate) answering: bool,
}
