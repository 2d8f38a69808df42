//! The load that shard keys, clients and URLs put on a group, as nodes report it to each other.

use std::cmp::Ordering;
use std::ops::AddAssign;

/// Maximum number of keys in the report of one group.
pub const REPORTED_KEYS_MAX: usize = 32;

/// Maximum length of a key that is counted in full. A longer key is truncated to one byte more than
/// this, so its length shows that it is incomplete.
pub const WHOLE_KEY_BYTES_MAX: usize = 80;

/// Maximum number of [`DemandReport`]s about one group in a second.
pub const DEMAND_REPORTS_MAX: usize = 13;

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

/// What a node tells the others about the requests of a group, for its adaptive limit. It never
/// includes what they have reported, so the reports of all can be added up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitReport {
    /// Identifies the sender.
    pub node: u64,
    pub alert: LimitAlert,
    pub flows: Vec<DemandReport>,
}

/// The requests of a node to one URL class. All counts are in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DemandReport {
    /// Identifies the class; the same number on every node.
    pub url: u32,
    /// The counter of a client, or `None` for all clients without a report of their own.
    pub client: Option<u16>,
    /// True if requests wait for the cap of that client, or else of the class.
    pub is_held: bool,
    /// The size of that cap; 0 if there is none.
    pub cap: u32,
    pub in_flight: u32,
    /// Those of them that were sent before the last drain.
    pub backlog: u32,
    /// Since the last report: the requests that were sent and have ended, their seconds in the
    /// backends, the prompt, late and lost ones, and the responses with their logarithmic times.
    pub new: [u32; DEMAND_COUNTS],
    /// The counts that are usual for this node in a second.
    pub usual: [u32; DEMAND_COUNTS],
}

/// What the adaptive limit of a node needs from the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LimitAlert {
    None,
    /// It sees late requests or holds some back, and needs their reports.
    Trouble,
    /// It has also just begun a drain, which works only if all nodes take part.
    Drain,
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
