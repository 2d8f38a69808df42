//! The report by which the nodes of a cluster count a rate limit together.

/// A request that a rate limit has admitted on one node, and that the others count as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountedRequest {
    /// Identifies the limit and the client on all nodes.
    pub hash: u64,
    /// The time between two requests that the limit permits.
    pub interval_micros: u64,
    /// The burst of the limit.
    pub burst: u32,
}
