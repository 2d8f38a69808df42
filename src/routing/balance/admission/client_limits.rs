//! How much of their limits clients have used. All tables and workers of a node share this state,
//! and it survives changes of the configuration.
//!
//! Open connections are counted like rates (see [`rate_table`](super::rate_table)): in sets of 16
//! words, each with half of a client's hash and the number of its connections. If a set is full, a
//! connection is not counted. The memory of each table is allocated with the first limit that needs
//! it.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use weir_base::client::ClientPrefix;
use weir_base::counted_request::CountedRequest;
use weir_hashing::hash_key;

use super::own_rates::OwnRates;
use super::rate_reports::RateReports;
use super::rate_table::{Pace, RateTable};
use crate::backends::limit::LimitReached;
use crate::route::startup::cancel::OpenSessions;

/// Nodes report each request to each other if its limit permits no more than one in this time.
const REPORTED_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The state of the limits of all clients.
pub struct ClientLimits {
    /// A seed that clients do not know, so that they cannot find keys that count as those of
    /// another client. It is the same on all nodes of a cluster.
    seed: u64,
    /// Number of nodes that share each rate, this node included.
    nodes: AtomicU32,
    rates: OnceLock<RateTable>,
    reports: RateReports,
    own_rates: OwnRates,
    connections: OnceLock<Arc<ConnectionTable>>,
    sessions: Arc<OpenSessions>,
    /// False if no client is ever counted, so that limits need not allocate their tables.
    pub(super) has_clients: bool,
}

impl ClientLimits {
    #[must_use]
    pub fn new(seed: u64) -> ClientLimits {
        ClientLimits {
            seed,
            nodes: AtomicU32::new(1),
            rates: OnceLock::new(),
            reports: RateReports::default(),
            own_rates: OwnRates::default(),
            connections: OnceLock::new(),
            sessions: Arc::default(),
            has_clients: true,
        }
    }

    /// Returns the limits for a routing table that serves no client.
    #[must_use]
    pub fn without_clients() -> ClientLimits {
        ClientLimits {
            has_clients: false,
            ..ClientLimits::new(0)
        }
    }

    /// Sets the number of nodes that share each rate.
    pub fn share_with(&self, nodes: usize) {
        let nodes = u32::try_from(nodes).unwrap_or(u32::MAX).max(1);
        self.nodes.store(nodes, Ordering::Relaxed);
    }

    /// Returns the requests that the other nodes have yet to hear of.
    #[must_use]
    pub fn reports(&self) -> &RateReports {
        &self.reports
    }

    /// Returns the PostgreSQL sessions of all clients.
    #[must_use]
    pub fn sessions(&self) -> &Arc<OpenSessions> {
        &self.sessions
    }

    /// Returns the rates that were set for single clients.
    #[must_use]
    pub fn own_rates(&self) -> &OwnRates {
        &self.own_rates
    }

    /// Returns the pace by which this node counts the requests for a limit of all nodes.
    pub(super) fn pace_here(&self, pace: Pace) -> Pace {
        if self.nodes() == 1 || pace.is_slower_than(REPORTED_INTERVAL_MIN) {
            pace.counted_by(self.nodes())
        } else {
            pace.summed_by(self.nodes())
        }
    }

    /// Counts a request that another node has admitted.
    pub fn count_reported(&self, request: &CountedRequest, now_micros: u64) {
        // Without a rate limit on this node, the table takes no memory.
        if let Some(rates) = self.rates.get() {
            rates.count_reported(request, self.nodes(), now_micros);
        }
    }

    /// Counts a request for a limit of all nodes. A request that the others will not hear of counts
    /// once for each node.
    ///
    /// # Errors
    /// The time until the client may send a request.
    pub(super) fn take(&self, hash: u64, pace: Pace, now_micros: u64) -> Result<(), Duration> {
        let nodes = self.nodes();
        if nodes == 1 {
            return self.rates().take(hash, pace.shared_by(1), now_micros);
        }
        if !pace.is_slower_than(REPORTED_INTERVAL_MIN) {
            let pace = pace.summed_by(nodes);
            let has_room = self.reports.has_room_for_sums();
            if let Some(report) = self
                .rates()
                .take_summed(hash, pace, nodes, has_room, now_micros)?
            {
                self.reports.add_to_sum(report);
            }
            return Ok(());
        }
        let pace = pace.counted_by(nodes);
        if !self.reports.has_room() {
            return self.rates().take(hash, pace.shared_by(nodes), now_micros);
        }
        self.rates().take(hash, pace, now_micros)?;
        self.reports.push(pace.report(hash));
        Ok(())
    }

    fn nodes(&self) -> u32 {
        self.nodes.load(Ordering::Relaxed)
    }

    /// Returns the seed for hashing the clients and keys of a limit. It differs between limits, so
    /// that they count separately.
    #[must_use]
    pub fn limit_seed(&self, limit: &str) -> u64 {
        hash_key(self.seed, limit.as_bytes())
    }

    /// Returns the secret seed, for the next process.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    pub(super) fn rates(&self) -> &RateTable {
        self.rates.get_or_init(RateTable::new)
    }

    pub(super) fn connections(&self) -> &Arc<ConnectionTable> {
        self.connections.get_or_init(Arc::default)
    }
}

/// Returns the hash of [`ClientPrefix::subnet`].
#[must_use]
pub fn hash_of_client(seed: u64, client: IpAddr) -> u64 {
    hash_key(seed, ClientPrefix::subnet(client).as_bytes())
}

/// Returns the hash of [`ClientPrefix::customer`].
#[inline]
#[must_use]
pub fn hash_of_customer(seed: u64, client: IpAddr) -> u64 {
    hash_key(seed, ClientPrefix::customer(client).as_bytes())
}

/// Number of sets of [`WAYS`] words: 16 MB in total.
const SETS: usize = 1 << 17;
const WAYS: usize = 16;

/// The open connections of all clients. The upper half of a word is that of the client's hash, the
/// lower half the number of connections.
pub(super) struct ConnectionTable {
    words: Box<[AtomicU64]>,
}

impl Default for ConnectionTable {
    fn default() -> ConnectionTable {
        ConnectionTable {
            words: (0..SETS * WAYS).map(|_| AtomicU64::new(0)).collect(),
        }
    }
}

/// One open connection of a client; counted until it is dropped.
pub struct ClientPermit {
    table: Arc<ConnectionTable>,
    /// The position of the client's word; `None` if the connection was not counted.
    word: Option<usize>,
}

impl ConnectionTable {
    /// Counts a connection of the client with this hash, if it has fewer than `max`.
    pub(super) fn take(
        self: &Arc<ConnectionTable>,
        hash: u64,
        max: u32,
    ) -> Result<ClientPermit, LimitReached> {
        let first = hash as usize % SETS * WAYS;
        let mark = hash & !u64::from(u32::MAX);
        loop {
            let mut taken = 0_u32;
            let mut own = None;
            let mut free = None;
            for (at, word) in (first..).zip(&self.words[first..first + WAYS]) {
                let value = word.load(Ordering::Relaxed);
                let count = value as u32;
                if count == 0 {
                    free = free.or(Some((at, value, mark + 1)));
                } else if value - u64::from(count) == mark {
                    taken = taken.saturating_add(count);
                    own = Some((at, value, value + 1));
                }
            }
            if taken >= max {
                return Err(LimitReached);
            }
            let word = own.or(free);
            let is_counted = word.is_none_or(|(at, before, after)| {
                self.words[at]
                    .compare_exchange(before, after, Ordering::Relaxed, Ordering::Relaxed)
                    .is_ok()
            });
            if is_counted {
                return Ok(ClientPermit {
                    table: Arc::clone(self),
                    word: word.map(|(at, ..)| at),
                });
            }
        }
    }
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        if let Some(word) = self.word {
            self.table.words[word].fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::admission::rate_reports::REPORTS_MAX;

    const SECOND: u64 = 1_000_000;
    const NOW: u64 = 1_798_000_000 * SECOND;

    fn a_minute(requests: u32) -> Pace {
        Pace::new(requests, Duration::from_secs(60), requests)
    }

    fn three_nodes() -> [ClientLimits; 3] {
        [(); 3].map(|()| {
            let node = ClientLimits::new(1);
            node.rates();
            node.share_with(3);
            node
        })
    }

    /// Delivers the reports of each node to the others.
    fn exchange(nodes: &[ClientLimits], now: u64) {
        let mut context = Context::from_waker(Waker::noop());
        for sender in nodes {
            let Poll::Ready(reports) = sender.reports().poll_take(&mut context, usize::MAX) else {
                continue;
            };
            for node in nodes.iter().filter(|node| !std::ptr::eq(*node, sender)) {
                reports.iter().for_each(|it| node.count_reported(it, now));
            }
        }
    }

    #[test]
    fn small_limit_holds_exactly_at_one_node_or_over_all() {
        let nodes = three_nodes();
        for (limit, used) in [(1, 3), (2, 3), (5, 3), (7, 3), (5, 1), (600, 2)] {
            let hash = u64::from(limit) << 8 | used as u64;
            let passed = (0..1000).filter(|turn| {
                exchange(&nodes, NOW);
                nodes[turn % used].take(hash, a_minute(limit), NOW).is_ok()
            });
            assert_eq!(passed.count(), limit as usize, "over {used} nodes");
        }
    }

    #[test]
    fn client_that_outruns_the_reports_gains_nothing_in_the_long_run() {
        let nodes = three_nodes();
        let mut passed = 0;
        for now in (0..3600).map(|second| NOW + second * SECOND) {
            for node in &nodes {
                let tries = (0..20).filter(|_| node.take(1, a_minute(5), now).is_ok());
                passed += tries.count();
            }
            exchange(&nodes, now);
        }
        assert!((300..=308).contains(&passed), "{passed} in an hour");
    }

    #[test]
    fn limit_is_divided_if_reports_pile_up() {
        let [node, ..] = three_nodes();
        let passed = |hash, pace| {
            let tries = (0..1000).filter(|_| node.take(hash, pace, NOW).is_ok());
            tries.count()
        };
        assert!((0..REPORTS_MAX as u64).all(|client| passed(100 + client, a_minute(1)) == 1));
        assert_eq!(passed(2, a_minute(6)), 2);
        exchange(std::slice::from_ref(&node), NOW);
        assert_eq!(passed(3, a_minute(6)), 6);
    }

    /// Sends `rate` requests a second to the first `used` of `count` nodes, which report as often
    /// as they may in a busy cluster. Returns how many pass a `limit` in each of ten seconds.
    fn passed_by_second(count: u64, used: u64, limit: u32, rate: u64) -> [u64; 10] {
        let nodes = Vec::from_iter((0..count).map(|_| ClientLimits {
            rates: RateTable::with_sets(2).into(),
            nodes: AtomicU32::new(count as u32),
            ..ClientLimits::new(1)
        }));
        let pace = Pace::new(limit, Duration::from_secs(1), limit);
        let mut context = Context::from_waker(Waker::noop());
        let mut passed = [0; 10];
        for step in 0..5000 {
            for request in step * rate / 500..(step + 1) * rate / 500 {
                let node = &nodes[(hash_key(1, &request.to_le_bytes()) % used) as usize];
                let taken = node.take(1, pace, NOW + request * SECOND / rate);
                passed[step as usize / 500] += u64::from(taken.is_ok());
            }
            let sender = &nodes[(step % count) as usize];
            if let Poll::Ready(reports) = sender.reports().poll_take(&mut context, 60) {
                for node in nodes.iter().filter(|node| !std::ptr::eq(*node, sender)) {
                    node.count_reported(&reports[0], NOW + (step + 1) * 2000);
                }
            }
        }
        passed
    }

    #[test]
    fn high_limit_applies_to_the_sum_of_all_nodes_however_a_client_is_spread() {
        for (count, used, limit) in [
            (3, 1, 100),
            (3, 3, 5000),
            (10, 10, 20),
            (50, 1, 100),
            (50, 2, 100),
            (50, 50, 100),
        ] {
            let rate = u64::from(limit);
            let below = rate * 95 / 100;
            assert_eq!(passed_by_second(count, used, limit, below), [below; 10]);

            let passed = passed_by_second(count, used, limit, 3 * rate);
            let first: u64 = passed[..2].iter().sum();
            let later: u64 = passed[2..].iter().sum();
            assert!(first <= rate * 9 / 2, "{used} of {count}: {passed:?}");
            assert!(
                later.abs_diff(8 * rate) <= rate / 2,
                "{used} of {count}: {passed:?}"
            );
        }
    }

    #[test]
    fn absurd_report_locks_nobody_out() {
        let [node, ..] = three_nodes();
        for (interval_micros, burst) in [(0, 0), (u64::MAX, 0), (u64::MAX, u32::MAX)] {
            let request = CountedRequest {
                hash: 1,
                interval_micros,
                burst,
            };
            node.count_reported(&request, NOW);
            assert!(node.take(1, a_minute(5), NOW).is_ok());
        }
    }

    #[test]
    fn client_keeps_its_number_of_connections() {
        let table = Arc::new(ConnectionTable::default());
        let mut held: Vec<_> = (0..3).map(|_| table.take(9, 3).ok().unwrap()).collect();
        assert!(table.take(9, 3).is_err());
        // In the same set, with another mark.
        let other = 9 | 1 << 40;
        let _other = table.take(other, 1).ok().unwrap();
        assert!(table.take(other, 1).is_err());
        held.pop();
        assert!(table.take(9, 3).is_ok());
        held.clear();
        assert!((0..3).all(|_| table.take(9, 1).is_ok()));
    }

    #[test]
    fn connections_of_a_full_set_are_not_limited() {
        let table = Arc::new(ConnectionTable::default());
        let held: Vec<_> = (1..=20).map(|mark| table.take(mark << 32, 1)).collect();
        assert!(held.iter().all(Result::is_ok));
        drop(held);
        assert!(
            table
                .words
                .iter()
                .all(|word| word.load(Ordering::Relaxed) as u32 == 0)
        );
    }

    #[test]
    fn workers_never_exceed_the_limit_of_a_client() {
        let table = Arc::new(ConnectionTable::default());
        let open = AtomicU32::new(0);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..5000 {
                        if let Ok(permit) = table.take(1, 2) {
                            assert!(open.fetch_add(1, Ordering::SeqCst) < 2);
                            open.fetch_sub(1, Ordering::SeqCst);
                            drop(permit);
                        }
                    }
                });
            }
        });
    }

    #[test]
    fn addresses_of_one_ipv6_network_are_one_client() {
        let hash = |text: &str| hash_of_client(1, text.parse().unwrap());
        assert_eq!(hash("2001:db8::1"), hash("2001:db8::ffff:1:2:3"));
        assert_ne!(hash("2001:db8::1"), hash("2001:db8:0:1::1"));
        assert_eq!(hash("192.0.2.1"), hash("::ffff:192.0.2.1"));
        assert_ne!(hash("192.0.2.1"), hash("192.0.2.2"));
    }
}
