//! The load that shard keys, clients and URLs put on a group, as nodes report it to each other.

use std::cmp::Ordering;
use std::ops::AddAssign;

/// Maximum number of keys in the report of one group.
pub const REPORTED_KEYS_MAX: usize = 32;

/// Maximum length of a key that is counted in full. A longer key is truncated to one byte more than
/// this, so its length shows that it is incomplete.
pub const WHOLE_KEY_BYTES_MAX: usize = 80;

/// Maximum number of [`DemandReport`]s about one group in a second.
pub const DEMAND_REPORTS_MAX: usize = 14;

/// Number of counts that describe the requests in a [`DemandReport`].
pub const DEMAND_COUNTS: usize = 9;

/// The load of a key or of a group over some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyUsage {
    /// Backend time: the sum of the times until each response began.
    pub micros: u64,
    /// Requests and TCP connections that have ended.
    pub requests: u64,
    /// Requests, tunnels and TCP connections that were open at the end of the time.
    pub connections: u64,
}

/// The load of a group, and its heaviest keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupKeys {
    /// The load of all keys, including those that are not listed.
    pub total: KeyUsage,
    /// Requests that the group has failed.
    pub errors: u64,
    pub keys: Vec<(Box<[u8]>, KeyUsage)>,
}

/// The requests to a URL class that a node has seen since its last report. It never includes what
/// other nodes have reported, so the reports of all can be added up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DemandReport {
    /// Identifies the class; the same number on every node.
    pub url: u32,
    /// The counter of a client, or `None` for all clients without a report of their own.
    pub client: Option<u16>,
    /// The node's verdict on that client, or else on the class.
    #[serde(skip)]
    pub verdict: Option<FloodVerdict>,
    /// In thousandths: the requests that have arrived and ended, their seconds in the backends,
    /// those that were judged, late, lost and left, and the responses with their seconds.
    pub actual: [u32; DEMAND_COUNTS],
    /// The counts that are usual for this node in as much time.
    pub usual: [u32; DEMAND_COUNTS],
}

/// A node's verdict on a client or URL class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FloodVerdict {
    /// The node is holding it back.
    Flood,
    /// An isolation has just cleared it.
    Victim,
}

/// What the flood control of a node needs from the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FloodAlert {
    None,
    /// It is losing clients or holding a flood back, and needs their reports.
    Trouble,
    /// It has also just begun an isolation, which works only if all nodes take part.
    Isolation,
    /// It has yet to see whether an isolation helps, so the others must not give up.
    Draining,
}

impl KeyUsage {
    /// Returns the largest share that it has of any figure of `total`.
    fn largest_share(self, total: KeyUsage) -> f64 {
        let share = |own: u64, all: u64| own as f64 / all.max(1) as f64;
        share(self.micros, total.micros)
            .max(share(self.requests, total.requests))
            .max(share(self.connections, total.connections))
    }
}

impl AddAssign for KeyUsage {
    fn add_assign(&mut self, more: KeyUsage) {
        self.micros = self.micros.saturating_add(more.micros);
        self.requests = self.requests.saturating_add(more.requests);
        self.connections = self.connections.saturating_add(more.connections);
    }
}

impl GroupKeys {
    /// Lists the [`REPORTED_KEYS_MAX`] keys with the largest share of any figure, the largest
    /// first.
    #[must_use]
    pub fn heaviest<'k>(
        total: KeyUsage,
        errors: u64,
        keys: impl Iterator<Item = (&'k [u8], KeyUsage)>,
    ) -> GroupKeys {
        let mut ranked: Vec<_> = keys
            .map(|(key, usage)| (usage.largest_share(total), key, usage))
            .collect();
        ranked.sort_unstable_by(|left, right| match right.0.total_cmp(&left.0) {
            Ordering::Equal => left.1.cmp(right.1),
            order => order,
        });
        let listed = ranked.into_iter().take(REPORTED_KEYS_MAX);
        GroupKeys {
            total,
            errors,
            keys: listed.map(|(_, key, usage)| (key.into(), usage)).collect(),
        }
    }
}

/// Formats a counted key for people. Bytes that are not printable ASCII are escaped.
#[must_use]
pub fn shown_key(key: &[u8]) -> String {
    if key.len() > WHOLE_KEY_BYTES_MAX {
        let beginning = &key[..WHOLE_KEY_BYTES_MAX + 1 - size_of::<u64>()];
        format!("{}...", beginning.escape_ascii())
    } else {
        key.escape_ascii().to_string()
    }
}
