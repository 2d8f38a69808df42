//! What a node or a process says about the holds of shard keys.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The reports by the name of their node; `None` for a node that has made none.
pub type HoldReports = BTreeMap<String, Option<HoldReport>>;

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(default)]
pub struct HoldReport {
    /// The holds whose keys are at no backend, and will reach none while the hold lasts.
    pub drained: BTreeSet<u64>,
    /// The reasons for some of the others.
    pub obstacles: BTreeMap<u64, HoldObstacle>,
    /// Set if the sender has stopped: the seconds for which backends may still work for it.
    pub stopped: Option<u64>,
}

/// The reason why a key may be at a backend.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub struct HoldObstacle {
    pub text: String,
    /// The time for which it is known to last.
    pub seconds: u64,
}

impl HoldObstacle {
    /// Creates an obstacle that may end at any moment.
    pub fn new(text: impl Into<String>) -> HoldObstacle {
        HoldObstacle {
            text: text.into(),
            seconds: 0,
        }
    }
}

impl HoldReport {
    /// Returns what keeps the sender from confirming a hold.
    #[must_use]
    pub fn obstacle(&self, id: u64) -> Option<HoldObstacle> {
        if self.drained.contains(&id) || self.stopped == Some(0) {
            return None;
        }
        let text = match self.stopped {
            Some(_) => "it has just stopped, and backends may still work on its requests",
            None => "it has not confirmed the hold",
        };
        Some(
            self.obstacles
                .get(&id)
                .cloned()
                .unwrap_or_else(|| HoldObstacle::new(text)),
        )
    }
}
