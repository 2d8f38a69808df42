//! Counters for the datagrams between nodes.

use crate::counter::Counter;
use crate::health::LabelledCounters;

/// Counters for a node's communication with the others.
#[derive(Debug)]
pub struct ClusterStats {
    /// Datagrams sent.
    pub sent: Counter,
    /// Bytes of the datagrams sent.
    pub sent_bytes: Counter,
    /// Datagrams that the kernel did not accept.
    pub unsent: Counter,
    /// Datagrams accepted.
    pub received: Counter,
    /// Bytes of the datagrams accepted.
    pub received_bytes: Counter,
    /// Datagrams rejected, by reason.
    pub rejected: LabelledCounters<6>,
}

impl Default for ClusterStats {
    fn default() -> Self {
        ClusterStats {
            sent: Counter::default(),
            sent_bytes: Counter::default(),
            unsent: Counter::default(),
            received: Counter::default(),
            received_bytes: Counter::default(),
            rejected: LabelledCounters::new(&[
                "crowded",
                "foreign",
                "malformed",
                "namesake",
                "replayed",
                "stale",
            ]),
        }
    }
}
