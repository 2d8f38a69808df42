//! Rate limits: one table for all clients, all limits and all workers.
//!
//! The state of a client is one word: the time until which it has used up its share (the
//! theoretical arrival time of the generic cell rate algorithm, GCRA). Each request moves that time
//! by the interval between two requests, and is rejected if the time would then be further ahead of
//! the clock than the burst permits. Once the time has passed, the word means nothing and any
//! client may take it, so there is nothing to clean up.
//!
//! The hash of a client selects a set of 16 words, in which its own word is marked with 12 further
//! bits of the hash. So a client is limited because of another client of the same limit in at most
//! 0.4 % of all cases. Rejected: one word for each hash, without a mark; with 1,000,000 clients,
//! most would share their limit with others.
//!
//! With that many clients, one set in 150 is full. A new client then evicts another, which gets a
//! little more than its share. The word is taken from the tenant that holds the most of the set,
//! and from its limit that holds the most, so a flood of invented keys evicts only its own.
//! Rejected: always the word that would be free first; a limit that lasts a day would displace
//! all shorter ones.
//!
//! GCRA is defined in ITU-T Recommendation I.371, "Traffic control and congestion control in
//! B-ISDN".

use std::cmp::Reverse;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use weir_base::counted_request::CountedRequest;

/// Number of sets of [`WAYS`] words: 24 MiB in total.
const SETS: usize = 1 << 17;
const WAYS: usize = 16;

/// The bits of a word that hold a time. The others mark the client.
const TIME: u64 = (1 << 52) - 1;

/// Number of units of time in a microsecond. With 16, even a rate of 1,000,000 requests per second
/// is exact.
const UNITS: u64 = 16;

/// A time that seems to be further ahead than this (100 days) has already passed: the bits for a
/// time wrap around every nine years.
const AHEAD_MAX: u64 = 1 << 47;

/// A time that is this much further ahead than its limit permits was written before the clock was
/// set back.
const SKEW_MAX: u64 = 1_000_000 * UNITS;

/// Marks the `burst` of a report that sums up requests. Its `interval_micros` is then the time that
/// they have used up, and the rest of `burst` the tolerance in milliseconds. It has the hash of the
/// client's meter.
const SUM: u32 = 1 << 31;

/// A sum can be late by this much for each node of the cluster, and a client may be that much
/// further ahead.
const DELAY_PER_NODE: u64 = 10_000 * UNITS;

/// Sums grow in steps of at least this time, so that most requests at a very high rate take no
/// lock.
const SUM_STEP: u64 = 256 * UNITS;

/// Requests are reported while the meter of their client is further ahead than this.
const METER_THRESHOLD: u64 = 1_000_000 * UNITS;

/// Returns the hash of a client's meter, and the reverse. The meter is a second word, which shows
/// whether the client exceeds half of one node's part of its rate.
fn meter_hash(hash: u64) -> u64 {
    hash ^ 1
}

/// The state of all clients.
pub(super) struct RateTable {
    sets: Box<[Set]>,
}

#[derive(Default)]
#[repr(align(64))]
struct Set {
    words: [AtomicU64; WAYS],
    /// The [`RateOwner`] of each word that is in use.
    owners: [AtomicU32; WAYS],
}

/// The limit that a word belongs to: 16 bits for its tenant, and 16 for the limit.
///
/// It is carried in those bits of a client's hash that neither select the set nor mark the word,
/// and so reaches the other nodes with each report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RateOwner(u32);

impl RateOwner {
    /// The position in a hash.
    const SHIFT: u32 = 20;

    /// Creates an owner from two hashes that tenants cannot predict.
    pub(super) fn new(tenant: u64, limit: u64) -> RateOwner {
        RateOwner(u32::from(tenant as u16) << 16 | u32::from(limit as u16))
    }

    /// Returns the hash of a client as one of this owner.
    pub(super) fn claim(self, hash: u64) -> u64 {
        hash & !(u64::from(u32::MAX) << RateOwner::SHIFT) | u64::from(self.0) << RateOwner::SHIFT
    }

    pub(super) fn from_hash(hash: u64) -> RateOwner {
        RateOwner((hash >> RateOwner::SHIFT) as u32)
    }

    pub(super) fn tenant(self) -> u32 {
        self.0 >> 16
    }
}

/// The word of a client, or the one that it can have.
struct FoundWord {
    way: usize,
    value: u64,
    /// The amount by which the client's time is ahead; 0 if the client does not own the word yet.
    ahead: u64,
}

/// A rate and a burst, in units of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pace {
    /// The time between two requests.
    interval: u64,
    /// The maximum time by which a client's time may be ahead of the clock.
    tolerance: u64,
    /// The maximum time by which it can get ahead if several nodes admit requests of the client
    /// before they hear from each other.
    ceiling: u64,
}

impl Pace {
    pub(super) fn new(requests: u32, per: Duration, burst: u32) -> Pace {
        let requests = u64::from(requests.max(1));
        let per = u64::try_from(per.as_micros())
            .unwrap_or(u64::MAX)
            .saturating_mul(UNITS);
        let interval = (per.saturating_add(requests / 2) / requests).max(1);
        Pace::from_interval(interval, burst)
    }

    fn from_interval(interval: u64, burst: u32) -> Pace {
        let interval = interval.min(AHEAD_MAX / 2);
        let tolerance = interval.saturating_mul(burst.into()).min(AHEAD_MAX / 2);
        Pace {
            interval,
            tolerance,
            ceiling: tolerance,
        }
    }

    /// Returns the report of a request that was counted at this pace.
    pub(super) fn report(self, hash: u64) -> CountedRequest {
        CountedRequest {
            hash,
            interval_micros: self.interval / UNITS,
            burst: u32::try_from(self.tolerance / self.interval).unwrap_or(u32::MAX),
        }
    }

    /// Reports whether at least this time lies between two requests.
    pub(super) fn is_slower_than(self, interval: Duration) -> bool {
        u128::from(self.interval / UNITS) >= interval.as_micros()
    }

    /// Returns the pace for `nodes` nodes that each count the requests of all.
    pub(super) fn counted_by(self, nodes: u32) -> Pace {
        let ceiling = self.tolerance.saturating_mul(nodes.into());
        Pace {
            ceiling: ceiling.min(AHEAD_MAX / 2),
            ..self
        }
    }

    /// Returns the pace for `nodes` nodes that send each other sums of requests.
    pub(super) fn summed_by(self, nodes: u32) -> Pace {
        let tolerance = self.tolerance + DELAY_PER_NODE * u64::from(nodes);
        Pace { tolerance, ..self }.counted_by(nodes)
    }

    /// Returns how far a client's time is ahead after one more request.
    fn advance(self, ahead: u64) -> u64 {
        if ahead > self.ceiling + SKEW_MAX {
            self.interval
        } else {
            ahead + self.interval
        }
    }

    /// Returns `ahead` if a request may bring a client's time this far ahead; otherwise, the time
    /// until it may.
    fn admit(self, ahead: u64) -> Result<u64, Duration> {
        if ahead > self.tolerance {
            Err(Duration::from_micros((ahead - self.tolerance) / UNITS))
        } else {
            Ok(ahead)
        }
    }

    /// Returns the pace for each of `nodes` nodes that share the limit.
    pub(super) fn shared_by(self, nodes: u32) -> Pace {
        let interval = self.interval.saturating_mul(nodes.into());
        Pace {
            interval,
            tolerance: self.tolerance.max(interval),
            ceiling: self.ceiling.max(interval),
        }
    }
}

impl RateTable {
    pub(super) fn new() -> RateTable {
        RateTable::with_sets(SETS)
    }

    /// Creates a table with a number of sets that is a power of two.
    pub(super) fn with_sets(sets: usize) -> RateTable {
        RateTable {
            sets: (0..sets).map(|_| Set::default()).collect(),
        }
    }

    /// Counts a request of the client with this hash.
    ///
    /// # Errors
    /// The time until the client may send a request, if that is not now. This request is then not
    /// counted.
    pub(super) fn take(&self, hash: u64, pace: Pace, now_micros: u64) -> Result<(), Duration> {
        self.advance(hash, pace, now_micros, |next| pace.admit(next))
            .map(drop)
    }

    /// Counts a request at a high rate that `nodes` share, and returns what to report to them. If
    /// there is no room for a report, the client gets only this node's part.
    ///
    /// # Errors
    /// As [`RateTable::take`].
    pub(super) fn take_summed(
        &self,
        hash: u64,
        pace: Pace,
        nodes: u32,
        has_room: bool,
        now_micros: u64,
    ) -> Result<Option<CountedRequest>, Duration> {
        if !has_room {
            return self
                .take(hash, pace.shared_by(nodes), now_micros)
                .map(|()| None);
        }
        let ahead = self.advance(hash, pace, now_micros, |next| pace.admit(next))?;
        let used = if pace.interval >= SUM_STEP {
            pace.interval
        } else if (to_units(now_micros) + ahead) % SUM_STEP < pace.interval {
            SUM_STEP
        } else {
            return Ok(None);
        };
        let report = CountedRequest {
            hash: meter_hash(hash),
            interval_micros: used / UNITS,
            burst: SUM | (pace.tolerance / UNITS / 1000).min(u64::from(!SUM)) as u32,
        };
        Ok(self
            .meter(report.hash, used, nodes, now_micros)
            .then_some(report))
    }

    /// Adds to a meter, and returns whether it is above its threshold.
    fn meter(&self, hash: u64, used: u64, nodes: u32, now_micros: u64) -> bool {
        let pace = Pace {
            interval: used.min(METER_THRESHOLD) * 2 * u64::from(nodes),
            tolerance: METER_THRESHOLD,
            ceiling: 3 * METER_THRESHOLD,
        };
        self.charge(hash, pace, now_micros) > METER_THRESHOLD
    }

    /// Counts what another of `nodes` has admitted, even if it was too much. The client then waits
    /// longer for its next request.
    pub(super) fn count_reported(&self, report: &CountedRequest, nodes: u32, now_micros: u64) {
        let used = report.interval_micros.saturating_mul(UNITS);
        let mut pace = Pace::from_interval(used, report.burst);
        let mut hash = report.hash;
        if report.burst & SUM != 0 {
            // So once one node reports a client, all do.
            self.meter(hash, used, nodes, now_micros);
            hash = meter_hash(hash);
            pace.tolerance = u64::from(report.burst & !SUM) * 1000 * UNITS;
        }
        self.charge(hash, pace.counted_by(nodes), now_micros);
    }

    /// Moves the time of a client up to the ceiling, and returns how far it is ahead.
    fn charge(&self, hash: u64, pace: Pace, now_micros: u64) -> u64 {
        self.advance(hash, pace, now_micros, |next| Ok(next.min(pace.ceiling)))
            .unwrap_or_default()
    }

    /// Checks whether the client with this hash may send a request, without counting one.
    ///
    /// # Errors
    /// As [`RateTable::take`].
    pub(super) fn check(&self, hash: u64, pace: Pace, now_micros: u64) -> Result<(), Duration> {
        let found = self.select_set(hash).find(hash, to_units(now_micros));
        pace.admit(pace.advance(found.ahead)).map(drop)
    }

    /// Returns how many requests the client with this hash may send at once.
    pub(super) fn remaining(&self, hash: u64, pace: Pace, now_micros: u64) -> u64 {
        let found = self.select_set(hash).find(hash, to_units(now_micros));
        (pace.tolerance + pace.interval).saturating_sub(pace.advance(found.ahead)) / pace.interval
    }

    /// Forgets the requests of the client with this hash.
    pub(super) fn clear(&self, hash: u64) {
        let set = self.select_set(hash);
        for (way, word) in set.words.iter().enumerate() {
            let _ = word.fetch_update(Ordering::Release, Ordering::Acquire, |value| {
                set.belongs_to(hash, way, value).then_some(0)
            });
        }
    }

    /// Moves the time of a client. `decide` gets how far it would be ahead after one more request,
    /// and returns how far it shall be.
    #[inline]
    fn advance(
        &self,
        hash: u64,
        pace: Pace,
        now_micros: u64,
        decide: impl Fn(u64) -> Result<u64, Duration>,
    ) -> Result<u64, Duration> {
        let (set, now) = (self.select_set(hash), to_units(now_micros));
        // `replace` fails only if another worker has changed the word, so some worker always makes
        // progress.
        loop {
            let found = set.find(hash, now);
            let ahead = decide(pace.advance(found.ahead))?;
            if set.replace(&found, hash, now + ahead) {
                return Ok(ahead);
            }
        }
    }

    fn select_set(&self, hash: u64) -> &Set {
        &self.sets[hash as usize & (self.sets.len() - 1)]
    }
}

impl Set {
    fn find(&self, hash: u64, now: u64) -> FoundWord {
        let mut values = [0; WAYS];
        let mut free = None;
        for (way, word) in self.words.iter().enumerate() {
            let value = word.load(Ordering::Acquire);
            let ahead = units_ahead(value, now);
            if ahead == 0 {
                free = free.or(Some(way));
            } else if self.belongs_to(hash, way, value) {
                return FoundWord { way, value, ahead };
            }
            values[way] = value;
        }
        let way = free.unwrap_or_else(|| self.way_to_evict(&values, now));
        FoundWord {
            way,
            value: values[way],
            ahead: 0,
        }
    }

    fn belongs_to(&self, hash: u64, way: usize, value: u64) -> bool {
        value & !TIME == hash & !TIME && self.owner(way) == RateOwner::from_hash(hash)
    }

    fn owner(&self, way: usize) -> RateOwner {
        RateOwner(self.owners[way].load(Ordering::Relaxed))
    }

    /// Of the largest limit of the largest tenant, returns the word that would be free first.
    #[cold]
    fn way_to_evict(&self, values: &[u64; WAYS], now: u64) -> usize {
        let owners: [RateOwner; WAYS] = std::array::from_fn(|way| self.owner(way));
        let rank = |&way: &usize| {
            let owner = owners[way];
            let of_tenant = owners
                .iter()
                .filter(|other| other.tenant() == owner.tenant());
            let of_limit = owners.iter().filter(|other| **other == owner);
            let ahead = units_ahead(values[way], now);
            (of_tenant.count(), of_limit.count(), Reverse(ahead))
        };
        (0..WAYS).max_by_key(rank).unwrap_or(0)
    }

    /// Writes the time of a client. Returns `false` if the word has changed since it was found.
    fn replace(&self, found: &FoundWord, hash: u64, time: u64) -> bool {
        // The owner comes first, so that another worker with the same client recognises the word.
        // If clients of two limits race for it, the winner can lose its count.
        if found.ahead == 0 {
            self.owners[found.way].store(RateOwner::from_hash(hash).0, Ordering::Relaxed);
        }
        let value = (hash & !TIME) | (time & TIME);
        self.words[found.way]
            .compare_exchange(found.value, value, Ordering::Release, Ordering::Relaxed)
            .is_ok()
    }
}

fn to_units(micros: u64) -> u64 {
    micros.wrapping_mul(UNITS) & TIME
}

fn units_ahead(value: u64, now: u64) -> u64 {
    match value.wrapping_sub(now) & TIME {
        ahead if value != 0 && ahead <= AHEAD_MAX => ahead,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weir_hashing::hash_key;

    const SECOND: u64 = 1_000_000;
    /// The current time in microseconds.
    const NOW: u64 = 1_798_000_000 * SECOND;

    fn pace(requests: u32, burst: u32) -> Pace {
        Pace::new(requests, Duration::from_secs(1), burst)
    }

    /// Sends `count` requests evenly within `micros`, and returns how many pass.
    fn passed(table: &RateTable, hash: u64, pace: Pace, (count, micros): (u64, u64)) -> u64 {
        let times = (0..count).map(|number| NOW + number * micros / count);
        times
            .filter(|now| table.take(hash, pace, *now).is_ok())
            .count() as u64
    }

    #[test]
    fn client_gets_its_burst_and_then_its_rate() {
        let table = RateTable::new();
        assert_eq!(passed(&table, 1, pace(10, 20), (1000, 1)), 20);
        let wait = table.take(1, pace(10, 20), NOW).unwrap_err();
        assert_eq!(wait, Duration::from_millis(100));
        assert!(table.take(1, pace(10, 20), NOW + 100_001).is_ok());
        assert!(table.take(2, pace(10, 20), NOW).is_ok());
        for rate in [1, 3, 7_777, 300_000, 1_000_000] {
            let micros = 2000 * SECOND / u64::from(rate);
            let count = passed(&table, rate.into(), pace(rate, 2), (8000, micros));
            assert!(count.abs_diff(2000) <= 20, "{rate}: {count}");
        }
    }

    #[test]
    fn nodes_divide_a_rate() {
        let table = RateTable::new();
        let shared = pace(100, 50).shared_by(4);
        assert_eq!(passed(&table, 1, shared, (10_000, 4 * SECOND)), 12 + 100);
        // A burst smaller than the number of nodes leaves one request for each of them.
        assert_eq!(passed(&table, 2, pace(1, 1).shared_by(3), (10, 1)), 1);
    }

    #[test]
    fn clock_that_is_set_back_locks_nobody_out() {
        let table = RateTable::new();
        assert!(table.take(1, pace(1, 1), NOW).is_ok());
        assert!(table.take(1, pace(1, 1), NOW - 3600 * SECOND).is_ok());
        // No client is locked out when the time bits wrap around, either.
        let end = (TIME / UNITS) * 6;
        let rest = |now| passed_at(&table, now);
        assert_eq!(
            [rest(end - SECOND), rest(end), rest(end + SECOND)],
            [1, 1, 1]
        );
    }

    fn passed_at(table: &RateTable, now: u64) -> usize {
        let pace = pace(1, 1);
        let tries = (0..3).filter(|_| table.take(7, pace, now).is_ok());
        tries.count()
    }

    /// A million clients stay within their limit, so their requests should pass. Some others send
    /// five times as much as they may.
    #[test]
    #[ignore = "takes a while"]
    fn limit_of_one_client_among_a_million_is_exact() {
        const CLIENTS: u64 = 1_000_000;
        let table = RateTable::new();
        let hash_of = |client: u64| RateOwner::new(1, 1).claim(hash_key(1, &client.to_le_bytes()));
        let (slow, fast) = (pace(1, 2), pace(200, 20));
        let greedy: Vec<u64> = (0..100).map(|client| hash_of(CLIENTS + client)).collect();
        let mut passed = vec![0_u64; greedy.len()];
        let mut rejected = std::collections::BTreeSet::new();
        for turn in 0..2 * CLIENTS {
            let now = NOW + turn * SECOND / CLIENTS;
            if table.take(hash_of(turn % CLIENTS), slow, now).is_err() {
                rejected.insert(turn % CLIENTS);
            }
            if turn % 1000 == 0 {
                for (hash, passed) in greedy.iter().zip(&mut passed) {
                    *passed += u64::from(table.take(*hash, fast, now).is_ok());
                }
            }
        }
        let expected = 20 + 2 * 200;
        let inexact = passed
            .iter()
            .filter(|passed| passed.abs_diff(expected) > expected / 20);
        let inexact = inexact.count();
        eprintln!(
            "{} of a million refused, {inexact} of 100 inexact",
            rejected.len()
        );
        assert!(rejected.len() as u64 <= CLIENTS / 100);
        assert!(inexact <= 2, "{passed:?}");
    }

    #[test]
    fn flood_of_keys_evicts_no_client_of_another_tenant_or_limit() {
        let hours = |hours: u64| Pace::new(1, Duration::from_secs(hours * 3600), 1);
        // All in one set. The flood uses the marks of the victims, too.
        let client = |owner: RateOwner, mark: u64| owner.claim(mark << 52);
        let floods: [fn(u64) -> RateOwner; 3] = [
            |_| RateOwner::new(2, 1),
            |key| RateOwner::new(2, key),
            |_| RateOwner::new(1, 2),
        ];
        let table = RateTable::new();
        for (set, owner_of) in (0..).zip(floods) {
            let flood = || {
                for key in 0..100 {
                    let _ = table.take(client(owner_of(key), key) | set, hours(24), NOW);
                }
            };
            let passed = || {
                let victims = (0..7).map(|mark| client(RateOwner::new(1, 1), mark) | set);
                victims
                    .filter(|hash| table.take(*hash, hours(1), NOW).is_ok())
                    .count()
            };
            flood();
            assert_eq!(passed(), 7, "flood {set}");
            flood();
            assert_eq!(passed(), 0, "flood {set}");
        }
    }

    #[test]
    fn workers_share_a_limit() {
        let table = RateTable::new();
        let passed = || passed(&table, 1, pace(1, 1000), (5000, 1));
        let total = std::thread::scope(|scope| {
            let workers: Vec<_> = (0..4).map(|_| scope.spawn(passed)).collect();
            workers
                .into_iter()
                .map(|worker| worker.join().unwrap())
                .sum::<u64>()
        });
        assert_eq!(total, 1000);
    }
}
