//! The contents of a scenario file (`benches/scenarios`).

mod conversations;
mod fleet;
mod group;
mod hot_keys;
mod kinds;
mod policies;
mod read;
mod scoreboard;
mod section;
mod traffic;

pub use conversations::{Conversations, Starts};
pub use fleet::{BackendBatch, Contention, Delay, Outage, OutageKind, Who};
pub use group::Settings;
pub use hot_keys::{KeyAttack, KeyScenario};
pub use kinds::{Arrivals, RequestKind, ResponseShape};
pub use policies::{Chooser, Entrant, RivalKind};
pub use read::load;
pub use scoreboard::{Scoreboard, SiteIncident};
pub use traffic::{Burst, Traffic, TrafficPhase};

/// Everything a run depends on, except the seed and the policy.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub name: String,
    /// A description of what the scenario shows.
    pub about: String,
    pub seed: u64,
    /// Number of consecutive seeds.
    pub seeds: u64,
    /// Seconds before the measured interval.
    pub warmup: f64,
    /// Length of the measured interval in seconds.
    pub duration: f64,
    pub nodes: Nodes,
    pub traffic: Traffic,
    /// Conversations with backends that have caches, instead of `traffic`.
    pub conversations: Option<Conversations>,
    /// Generated sites, instead of `traffic`, `backends` and `failures`.
    pub scoreboard: Option<Scoreboard>,
    /// Backends in order.
    pub backends: Vec<BackendBatch>,
    pub failures: Vec<Outage>,
    /// Settings of the group, as in `weir.toml`.
    pub settings: Settings,
    /// The compared policies and models.
    pub entrants: Vec<Entrant>,
}

impl Scenario {
    #[must_use]
    pub fn backend_count(&self) -> usize {
        self.backends.iter().map(|batch| batch.count).sum()
    }

    /// Returns the sum of all cores of the backends, which corresponds to a load of 1.
    #[must_use]
    pub fn capacity(&self) -> f64 {
        self.backends
            .iter()
            .map(|batch| batch.capacity * batch.count as f64)
            .sum()
    }
}

/// The nodes of weir, and what they know about each other.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Nodes {
    pub count: usize,
    /// Number of workers of each node.
    pub workers: usize,
    /// The requests that a pick takes into account.
    pub view: LoadView,
    /// Interval in seconds at which all nodes tell each other how many requests they have in
    /// flight. `adaptive` uses `gossip` instead.
    pub mesh: Option<f64>,
    /// Interval in seconds of weir's gossip messages, from which `adaptive` learns the requests in
    /// flight of other nodes.
    pub gossip: Option<f64>,
    /// Seconds until a message of either kind arrives.
    pub delay: f64,
    /// Seconds until the clients of a lost node turn to others. Their requests wait until then.
    pub reconnect: f64,
    /// Number of zones, to which the nodes belong in turn.
    pub zones: usize,
    /// Share of the requests that go to the first node, besides its part of the rest.
    pub skew: f64,
}

/// The requests in flight that a pick takes into account.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LoadView {
    /// Requests of all nodes, without delay; impossible in practice.
    Cluster,
    /// Requests of the worker that picks, and no others.
    Worker,
    /// Requests of the node that picks, as in weir.
    Node,
    /// The real load of all backends at the last snapshot, without the node's own requests since.
    /// `adaptive` ignores snapshots.
    Snapshot {
        /// Seconds between snapshots.
        period: f64,
    },
}
