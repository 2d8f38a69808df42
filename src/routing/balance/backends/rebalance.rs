//! Decides which long connections of a group are at the wrong backend, and when each has to go.
//!
//! **By key.** With a hashing policy, a connection is wrong if its key leads to another backend.
//! Its time is a phase of the key within periods that count from 1970, so all nodes agree on it.
//!
//! **By share.** With the other policies, a round begins when a backend is far from its share at
//! two checks in a row. Each connection of a backend above its share is then chosen with the
//! probability `excess / count`.
//!
//! Every worker has its own [`ConnectionRebalancer`]. They need no messages, because all read the
//! counts of the whole node, and each closes the same fraction of its connections.
//!
//! Nothing is closed while the node is overloaded, requests wait for the group, or a backend is in
//! slow start or has just returned. Clients would land on that backend, which may fail again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weir_base::fault::Fault;
use weir_base::id::BackendSlot;
use weir_base::time::closing_window::ClosingWindow;
use weir_base::time::micros;
use weir_hashing::hash_key;

use super::availability::RAMP_FULL;
use super::policy::pick_by_key;
use crate::table::{Backend, BackendState, Group};

const SECOND: u64 = 1_000_000;

/// Interval at which the counts are compared with the shares.
const CHECK_EVERY: u64 = 10 * SECOND;

/// A backend is far from its share if the difference exceeds this many connections, and this many
/// percent.
const TOLERANCE: u64 = 10;

/// Time for which a backend must be back before connections are moved again.
const SETTLED_AFTER: u64 = 60 * SECOND;

/// Time after which a backend that has left counts as a new one.
const FORGOTTEN_AFTER: u64 = 3600 * SECOND;

/// Time that a client gets to connect again, before it counts as lost.
const RETURN_WITHIN: u64 = 5 * SECOND;

/// Number of windows without a round, after one whose clients did not arrive.
const FUTILE_WINDOWS: u64 = 10;

/// Time by which a worker may miss the phase of a key. After that, the key waits for its next one.
const PHASE_SLACK: u64 = 2 * SECOND;

/// The rebalancing of one group on one worker. All times are microseconds since 1970.
#[derive(Default)]
pub struct ConnectionRebalancer {
    /// The backends that serve or have served, by identity.
    presences: BTreeMap<u64, Presence>,
    /// The sum of the identities that serve, which shows a change without a comparison of each.
    fingerprint: u64,
    /// The time from which all backends that serve are settled.
    settled_at: u64,
    /// The time since which nothing has changed; `None` while nothing may be closed.
    calm_since: Option<u64>,
    next_check: u64,
    was_uneven: bool,
    round: Option<RebalanceRound>,
}

#[derive(Clone, Copy)]
enum Presence {
    Serving { settled_at: u64 },
    Away { left_at: u64 },
}

struct RebalanceRound {
    window: ClosingWindow,
    /// The backends above their share, as they were when the round began.
    givers: BTreeMap<BackendSlot, BackendShare>,
    receivers: BTreeSet<BackendSlot>,
    at_start: RoundTotals,
    /// The number of connections that had been closed at the last check.
    closed: u64,
    next_check: u64,
}

struct RoundTotals {
    /// The long connections of the receivers.
    received: u64,
    /// The connections that were ever moved from the other backends.
    moved: u64,
}

#[derive(Clone, Copy)]
struct BackendShare {
    count: u64,
    share: u64,
}

/// A long connection, as far as rebalancing depends on it.
pub struct HeldConnection<'c> {
    pub backend: &'c Backend,
    /// The hash of its key, with a hashing policy.
    pub key: Option<u64>,
    /// A number that no other connection of the worker has.
    pub id: u64,
    /// The time from which it has been a long connection.
    pub long_since: u64,
}

/// Reports whether a backend is up, ready and not failing. The others neither give nor receive
/// connections.
fn serves(backend: &Backend) -> bool {
    let word = backend.standing.word();
    word.is_up() && word.state() == BackendState::Ready && !backend.is_failing()
}

impl ConnectionRebalancer {
    /// Looks at the group; to be called once a second. Returns true if connections may have got a
    /// time.
    pub fn observe(&mut self, group: &Group, is_overloaded: bool, now: u64) -> bool {
        let has_changed = self.follow_backends(group, now);
        let is_ramping = |backend: &Backend| backend.standing.word().ramp() < RAMP_FULL;
        let is_calm = !is_overloaded
            && group.queue().waiting.is_empty()
            && now >= self.settled_at
            && !serving(group).any(is_ramping);
        if has_changed || !is_calm {
            self.calm_since = None;
            self.was_uneven = false;
            self.round = None;
        }
        if !is_calm {
            return false;
        }
        let Some(length) = group.config().rebalance else {
            return false;
        };
        let is_new = self.calm_since.is_none();
        self.calm_since.get_or_insert(now);
        if group.policy().kind().needs_key() {
            return is_new;
        }
        self.follow_round(group, length, now);
        self.round.is_none() && now >= self.next_check && self.check(group, length, now)
    }

    /// Records that the settings of the group have changed, so that keys may lead elsewhere.
    pub fn reconfigured(&mut self) {
        self.calm_since = None;
    }

    /// Returns the time at which a connection has to go, if it is at the wrong backend.
    #[must_use]
    pub fn closing_time(&self, group: &Group, held: &HeldConnection<'_>, now: u64) -> Option<u64> {
        if !group.policy().kind().needs_key() {
            return self.round.as_ref()?.closing_time(held);
        }
        let earliest = self.calm_since?.max(now.saturating_sub(PHASE_SLACK));
        let key = held.key?;
        if !serves(held.backend) {
            return None;
        }
        let home = &group.backends()[pick_by_key(group, key, now)?.index()];
        if home.slot == held.backend.slot || !serves(home) {
            return None;
        }
        let window = ClosingWindow::new(earliest.max(held.long_since), group.config().rebalance?);
        // The key is hashed again, because a ring gives each backend whole ranges of keys.
        Some(window.closing_phase(hash_key(0, &key.to_le_bytes())))
    }

    /// Notes the backends that have come or gone, and returns whether there are any.
    fn follow_backends(&mut self, group: &Group, now: u64) -> bool {
        let identities = serving(group).map(|backend| backend.identity);
        let fingerprint = identities.clone().fold(0, u64::wrapping_add);
        if std::mem::replace(&mut self.fingerprint, fingerprint) == fingerprint {
            return false;
        }
        let mut before = std::mem::take(&mut self.presences);
        self.settled_at = 0;
        for identity in identities {
            let settled_at = match before.remove(&identity) {
                Some(Presence::Serving { settled_at }) => settled_at,
                Some(Presence::Away { .. }) => now + SETTLED_AFTER,
                None => now,
            };
            self.settled_at = self.settled_at.max(settled_at);
            let presence = Presence::Serving { settled_at };
            self.presences.insert(identity, presence);
        }
        for (identity, presence) in before {
            let left_at = match presence {
                Presence::Serving { .. } => now,
                Presence::Away { left_at } => left_at,
            };
            if now < left_at + FORGOTTEN_AFTER {
                self.presences.insert(identity, Presence::Away { left_at });
            }
        }
        true
    }

    /// Compares the counts with the shares, and returns whether a round has begun.
    fn check(&mut self, group: &Group, length: Duration, now: u64) -> bool {
        self.next_check = (now / CHECK_EVERY + 1) * CHECK_EVERY;
        let shares = shares(group, |backend| backend.long_connections().into());
        let has_room = shares
            .iter()
            .any(|(backend, held)| held.count < held.share && !backend.is_full(&|_| false));
        let is_uneven = has_room && is_uneven(&shares);
        if !(std::mem::replace(&mut self.was_uneven, is_uneven) && is_uneven) {
            return false;
        }
        let round = RebalanceRound::new(group, &shares, ClosingWindow::new(now, length));
        self.was_uneven = false;
        self.next_check = round.window.end();
        self.round = Some(round);
        true
    }

    /// Ends a round that is over or futile, and spares the backends that have reached their share.
    fn follow_round(&mut self, group: &Group, length: Duration, now: u64) {
        let Some(round) = &mut self.round else {
            return;
        };
        for (backend, held) in shares(group, |backend| backend.long_connections().into()) {
            if held.count <= held.share {
                round.givers.remove(&backend.slot);
            }
        }
        if now < round.next_check {
            return;
        }
        let totals = RoundTotals::measure(group, &round.receivers);
        let gained = totals.received.saturating_sub(round.at_start.received);
        if round.closed > TOLERANCE && gained < round.closed / 2 {
            self.next_check = now + FUTILE_WINDOWS * micros(length);
            self.round = None;
        } else if now >= round.window.end() + RETURN_WITHIN {
            self.round = None;
        } else {
            round.closed = totals.moved.saturating_sub(round.at_start.moved);
            round.next_check = now + RETURN_WITHIN;
        }
    }
}

impl RebalanceRound {
    fn new(group: &Group, shares: &[(&Backend, BackendShare)], window: ClosingWindow) -> Self {
        let mut givers = BTreeMap::new();
        let mut receivers = BTreeSet::new();
        for (backend, held) in shares {
            if held.count > held.share {
                givers.insert(backend.slot, *held);
            } else {
                receivers.insert(backend.slot);
            }
        }
        RebalanceRound {
            window,
            givers,
            at_start: RoundTotals::measure(group, &receivers),
            receivers,
            closed: 0,
            next_check: window.start() + RETURN_WITHIN,
        }
    }

    fn closing_time(&self, held: &HeldConnection<'_>) -> Option<u64> {
        let giver = self.givers.get(&held.backend.slot)?;
        let hash = hash_key(self.window.start(), &held.id.to_le_bytes());
        // The low bits choose the connection, and the high ones its time.
        let is_chosen = hash % giver.count >= giver.share;
        (is_chosen && held.long_since < self.window.start()).then(|| self.window.closing_time(hash))
    }
}

impl RoundTotals {
    fn measure(group: &Group, receivers: &BTreeSet<BackendSlot>) -> RoundTotals {
        let mut totals = RoundTotals {
            received: 0,
            moved: 0,
        };
        for backend in group.backends() {
            if receivers.contains(&backend.slot) {
                totals.received += u64::from(backend.long_connections());
            } else {
                let workers = backend.stats.iter();
                let moved = workers.map(|worker| worker.faults[Fault::Moved as usize].read());
                totals.moved += moved.sum::<u64>();
            }
        }
        totals
    }
}

/// Returns the number of connections that a round would close, if the backends had these counts.
pub fn excess(group: &Group, count_of: impl Fn(&Backend) -> u64) -> u64 {
    let shares = shares(group, count_of);
    if !is_uneven(&shares) {
        return 0;
    }
    let each = shares.iter();
    each.map(|(_, held)| held.count.saturating_sub(held.share))
        .sum()
}

fn serving(group: &Group) -> impl Iterator<Item = &Backend> + Clone {
    group.backends().iter().filter(|backend| serves(backend))
}

/// Divides the connections of the backends that serve by their weights. Returns nothing while only
/// backups take connections, because those are chosen by the policy.
///
/// With zones, each zone keeps its connections: a client that was closed would return to it.
fn shares(group: &Group, count_of: impl Fn(&Backend) -> u64) -> Vec<(&Backend, BackendShare)> {
    let weight_of =
        |backend: &Backend| u64::from(backend.weight) * u64::from(!backend.tier.is_backup());
    let counts: Vec<_> = serving(group)
        .map(|backend| (backend, count_of(backend)))
        .collect();
    let weights: u64 = counts.iter().map(|(backend, _)| weight_of(backend)).sum();
    if weights == 0 {
        return Vec::new();
    }
    let mut of_backups = 0;
    let mut zones = BTreeMap::<_, (u64, u64)>::new();
    for (backend, count) in &counts {
        if weight_of(backend) == 0 {
            of_backups += count;
        } else {
            let zone = zones.entry(group.policy().has_zones().then(|| backend.zone()));
            let (total, weight) = zone.or_default();
            *total += count;
            *weight += weight_of(backend);
        }
    }
    let shares = counts.into_iter().map(|(backend, count)| {
        let zone = zones.get(&group.policy().has_zones().then(|| backend.zone()));
        let share = zone.map_or(0, |(total, weight)| {
            ((total + of_backups * weight / weights) * weight_of(backend)).div_ceil(*weight)
        });
        (backend, BackendShare { count, share })
    });
    shares.collect()
}

fn is_uneven(shares: &[(&Backend, BackendShare)]) -> bool {
    shares.iter().any(|(_, held)| {
        let difference = held.count.abs_diff(held.share);
        difference > TOLERANCE && difference * 100 > held.share * TOLERANCE
    })
}
