//! Exchanges statistics with other nodes and passes them to the policies.
//!
//! Requests in flight change within milliseconds. So the statistics of backends whose policies use
//! them, or that report their own load, are sent ten times a second, in a few messages that hold
//! some two hundred backends; if there are more, they take turns. The other backends take turns in
//! one message a second. The statistics of the node itself are sent once a second as well.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use weir_base::id::BackendSlot;
use weir_cluster::{Measurement, Moment, NodeStats};
use weir_health::tracker::backend::load_reports::RemoteStats;

use super::collect::Sampler;
use super::history::MonitorHistory;

/// Interval between two rounds of messages.
pub(crate) const TELL_EVERY: Duration = Duration::from_millis(100);

/// The requests in flight of other nodes are used only if at least this many updates arrive within
/// one usual response time.
const OFTEN: f32 = 4.0;

/// Number of backends that fit into one message.
const BACKENDS_MAX: usize = 48;

/// Maximum number of messages to each node in one round.
const MESSAGES_MAX: usize = 4;

/// Messages with backends whose policies do not need the data are sent only once in this many
/// rounds.
const SLOW_EVERY: u64 = 10;

/// Statistics to send, and received ones that have not reached the policies yet.
#[derive(Default)]
pub(super) struct StatsExchange {
    /// Backends that are sent often.
    pub(super) quick: SendingOrder,
    pub(super) slow: SendingOrder,
    /// Backends for which a drain may be waiting. They get further turns if the others are many.
    withdrawn: SendingOrder,
    /// The measurements of this node, which are sent in the next round.
    pub(super) node: Option<NodeStats>,
    /// The backends for which another node has sent statistics.
    pub(super) heard: BTreeSet<u64>,
    turns: u64,
}

/// Backends that take turns, by key.
#[derive(Default)]
pub(super) struct SendingOrder {
    pub(super) keys: BTreeSet<u64>,
    /// The backend that had the last turn.
    last: u64,
}

impl SendingOrder {
    /// Returns the next backends, at most `most`.
    fn take(&mut self, most: usize) -> Vec<u64> {
        let after = self.keys.range((Excluded(self.last), Unbounded));
        let next = after.chain(self.keys.range(..=self.last));
        let taken: Vec<u64> = next.take(most).copied().collect();
        self.last = taken.last().copied().unwrap_or_default();
        taken
    }
}

impl StatsExchange {
    /// Follows the backends with these keys, which were added, removed or changed.
    pub(super) fn adopt(&mut self, measuring: &Sampler, changed: &BTreeSet<u64>) {
        for key in changed {
            self.quick.keys.remove(key);
            self.slow.keys.remove(key);
            match measuring.backends.get(key) {
                Some(counted) if counted.is_urgent() => self.quick.keys.insert(*key),
                Some(_) => self.slow.keys.insert(*key),
                None => continue,
            };
        }
    }

    /// Passes the other nodes' requests in flight to the policies, for the backends with new data.
    /// A group gets them only if at least four updates arrive during one of its response times.
    /// With fewer, the values are outdated on arrival, which is worse than no values: all nodes
    /// would send their requests to the same backends.
    pub(super) fn feed(
        &mut self,
        book: &MonitorHistory,
        measuring: &Sampler,
        now: Moment,
        micros: u64,
    ) {
        let rounds = self
            .quick
            .keys
            .len()
            .div_ceil(MESSAGES_MAX * BACKENDS_MAX)
            .max(1);
        let period = TELL_EVERY.as_micros() as f32 * rounds as f32;
        let Some(table) = &measuring.table else {
            return;
        };
        for key in std::mem::take(&mut self.heard) {
            let counted = measuring.backends.get(&key).filter(|counted| counted.fed);
            let others = book
                .backends
                .get(&key)
                .and_then(|backend| backend.others(now));
            let (Some(counted), Some(others)) = (counted, others) else {
                continue;
            };
            let (group, index) = counted.place;
            let group = &table.groups[group];
            let usual = group.norm.usual_micros();
            if usual.is_some_and(|usual| usual >= OFTEN * period) {
                group.record_remote_load(index, others, micros);
            }
        }
    }

    /// Returns the measurements of this round.
    pub(super) fn measurements(
        &mut self,
        book: &MonitorHistory,
        measuring: &Sampler,
    ) -> Vec<Measurement> {
        self.turns += 1;
        let mut keys = self.quick.take(MESSAGES_MAX * BACKENDS_MAX);
        if self.turns.is_multiple_of(SLOW_EVERY) {
            keys.extend(self.slow.take(BACKENDS_MAX));
            if keys.len() < measuring.backends.len() {
                let withdrawn = measuring
                    .backends
                    .iter()
                    .filter(|(_, counted)| measuring.is_withdrawn(counted));
                self.withdrawn.keys = withdrawn.map(|(key, _)| *key).collect();
                keys.extend(self.withdrawn.take(BACKENDS_MAX));
            }
        }
        keys.iter()
            .filter_map(|key| {
                let mut figures = book.backends.get(key)?.own;
                let under_way = measuring.in_flight(*key)?;
                figures.in_flight = u16::try_from(under_way).unwrap_or(u16::MAX);
                Some(Measurement::Backend(figures))
            })
            .chain(self.node.take().map(Measurement::Node))
            .collect()
    }
}

/// Returns the measurements of the other nodes for each backend that needs them, and the
/// placeholder for all other backends.
pub(super) fn remote_stats(
    book: &MonitorHistory,
    measuring: &Sampler,
    now: Moment,
) -> (BTreeMap<BackendSlot, RemoteStats>, RemoteStats) {
    let others = book.active_nodes(now).saturating_sub(1);
    if others == 0 {
        return Default::default();
    }
    let used = measuring
        .backends
        .iter()
        .filter(|(_, counted)| counted.is_urgent());
    let stats = used.filter_map(|(key, counted)| {
        let backend = book.backends.get(key)?;
        let stats = RemoteStats {
            in_flight: backend.most_elsewhere(others, now),
            latency: backend.latency_elsewhere(now),
        };
        Some((counted.slot, stats))
    });
    let unheard = RemoteStats {
        in_flight: None,
        latency: None,
    };
    (stats.collect(), unheard)
}
