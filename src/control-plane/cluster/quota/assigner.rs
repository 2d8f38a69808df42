//! Assigns the slots of all limits to the nodes that follow this one.
//!
//! Slots are conserved: a node gets only what another has given back. New slots are created only by
//! a *round*. A round begins whenever a node comes or goes, and regularly. It ends when every node
//! that may hold slots has responded, and still follows this node. All slots that no node holds are
//! then free. So the slots of a dead node return when it is neither present nor registered in the
//! store any more.
//!
//! While nodes are missing, no round can end. After a second the others therefore use at least
//! their part of each limit. If the missing nodes are alive and use more than their part, the limit
//! is exceeded. That is better than requests that wait for a node that may never return.
//!
//! The key of a limit changes with the name of its group, at each node at another moment. Meanwhile
//! a node that does not know one of the two keys holds its slots under the other, so they are not
//! free.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::super::Moment;
use super::messages::{LIMITS_MAX, QuotaMessage, Round, SlotAssignment, SlotReport, UNKNOWN};
use super::shared_limit::{SharedLimit, Supply};
use super::{ASK_AGAIN, LIMITS_SHARED_MAX, NodeKey};

/// Interval between two rounds; twice as long while there are no limits.
const ROUND_EVERY: Duration = Duration::from_millis(500);

/// A limit without news is counted again in one of this many rounds.
const RECOUNT_EVERY: u64 = 32;

/// Interval at which limits that are not settled are divided again, even without news.
const RETRY_EVERY: Duration = Duration::from_millis(50);

/// Time after which a silent follower gets no more slots.
const RESPONDS_WITHIN: Duration = Duration::from_secs(2);

/// Time after which an assigning node that cannot read the registered nodes from the store assumes
/// that it sees all nodes.
const ALONE_AFTER: Duration = Duration::from_secs(1);

/// Time for which nodes may be missing before the others use at least their share of each limit.
const RAISE_AFTER: Duration = Duration::from_secs(1);

/// Time for which nodes may be missing before the others use at most their share. The registration
/// of a dead node expires sooner, so a node that is missing for longer is alive.
const LOWER_AFTER: Duration = Duration::from_secs(40);

/// Time within which all nodes follow a rename. One that takes longer is no longer ready.
const RENAMED_WITHIN: Duration = Duration::from_secs(5);

/// The state of the assigning node.
pub(super) struct SlotAssigner {
    begun: Moment,
    /// The nodes that may hold slots, including this node.
    expected: BTreeSet<Arc<str>>,
    followers: BTreeMap<Arc<str>, QuotaFollower>,
    /// The number of followers that respond.
    responding: usize,
    /// The number that the newest follower was given.
    last: u64,
    round: u64,
    /// The start time of the current round.
    round_at: Moment,
    /// When the current series of rounds began: a round that is not completed may be restarted,
    /// which does not change this time.
    open_at: Moment,
    /// True until the current round is completed.
    is_open: bool,
    /// The time of the last request to the followers to confirm this round; `None` if one is due.
    asked_at: Option<Moment>,
    limits: BTreeMap<u64, SharedLimit>,
    agenda: LimitAgenda,
    supply: Supply,
    /// The first round after the last suspension of this node. Until a follower has confirmed it,
    /// it may hold slots that another node has assigned.
    resumed_in: u64,
    /// The time until which nodes may hold slots of one limit under different keys.
    renaming_until: Moment,
}

/// The limits that need work, which few of thousands do.
#[derive(Default)]
struct LimitAgenda {
    /// Those that may need assignments now.
    due: BTreeSet<u64>,
    /// Those that are due again at `retry_at`.
    unsettled: BTreeSet<u64>,
    retry_at: Moment,
    /// Those with news since the last complete round.
    changed: BTreeSet<u64>,
    /// The followers in that round.
    counted_among: BTreeMap<Arc<str>, u64>,
}

struct QuotaFollower {
    generation: u64,
    session: u64,
    number: u64,
    /// Its number in the previous session, if only this node has assigned slots to it since then.
    previous: Option<u64>,
    /// The last round that it has confirmed.
    confirmed: u64,
    heard_at: Moment,
}

impl QuotaFollower {
    fn responds(&self, now: Moment) -> bool {
        now < self.heard_at + RESPONDS_WITHIN
    }
}

impl SlotAssigner {
    /// Creates the state of a node that has assigned slots since `begun`. Its own `session` keeps
    /// the numbers of its followers apart from those that it has given before.
    pub(super) fn new(session: u64, begun: Moment) -> SlotAssigner {
        SlotAssigner {
            begun,
            expected: BTreeSet::new(),
            followers: BTreeMap::new(),
            responding: 0,
            last: session << 32,
            round: 1,
            round_at: begun,
            open_at: begun,
            is_open: true,
            asked_at: None,
            limits: BTreeMap::new(),
            agenda: LimitAgenda::default(),
            supply: Supply::Known,
            resumed_in: 0,
            renaming_until: Moment::ZERO,
        }
    }

    /// Sets the nodes that may hold slots.
    pub(super) fn expect(&mut self, expected: BTreeSet<Arc<str>>, now: Moment) {
        let before = self.followers.len();
        self.followers.retain(|name, _| expected.contains(name));
        if expected != self.expected || self.followers.len() != before {
            self.expected = expected;
            self.begin_round(now);
        }
    }

    /// Continues after a `pause` of this node, in which another may have assigned the slots. The
    /// pause does not count as time for which others have been missing.
    pub(super) fn resume(&mut self, pause: Duration, now: Moment) {
        self.open_at = now.min(self.open_at + pause);
        self.begin_round(now);
        self.resumed_in = self.round;
    }

    fn begin_round(&mut self, now: Moment) {
        self.round += 1;
        if !self.is_open {
            self.open_at = now;
        }
        (self.round_at, self.is_open) = (now, true);
        self.asked_at = None;
    }

    /// Processes the reports of a node.
    pub(super) fn reported(
        &mut self,
        from: &NodeKey,
        session: u64,
        sequence: u64,
        round: Round,
        limits: Vec<SlotReport>,
        now: Moment,
    ) {
        let (name, generation) = from;
        if !self.expected.contains(name) {
            return;
        }
        let known = self.followers.get_mut(name);
        // A node that others considered dead gets a later generation, but continues its session, in
        // which assignments may be on their way to it.
        let continued = known
            .filter(|follower| follower.session == session && follower.generation <= *generation);
        if let Some(follower) = continued {
            follower.generation = *generation;
        } else {
            let known = self.followers.get(name);
            if known.is_some_and(|follower| {
                (follower.generation, follower.session) > (*generation, session)
            }) {
                return;
            }
            // This is how a node returns from a suspension.
            let previous = known
                .filter(|known| known.generation == *generation && known.session + 1 == session)
                .filter(|known| known.confirmed > 0)
                .map(|known| known.number);
            self.last += 1;
            let follower = QuotaFollower {
                generation: *generation,
                session,
                number: self.last,
                previous,
                confirmed: 0,
                heard_at: now,
            };
            self.followers.insert(Arc::clone(name), follower);
            self.begin_round(now);
        }
        let Some(follower) = self.followers.get_mut(name) else {
            return;
        };
        if round.is_foreign_to(follower.number) {
            // The next assignment makes the follower begin a new session.
            return;
        }
        // A follower that reports round 0 has received nothing from this node.
        if round.number > 0 {
            follower.heard_at = now;
        }
        follower.confirmed = follower.confirmed.max(round.number);
        let mut is_new = false;
        for report in limits {
            if report.is_renamed() {
                self.renaming_until = now + RENAMED_WITHIN;
            }
            let is_full = self.limits.len() >= LIMITS_SHARED_MAX;
            if !self.limits.contains_key(&report.key) && (is_full || report.max == UNKNOWN) {
                continue;
            }
            let limit = self
                .limits
                .entry(report.key)
                .or_insert_with(|| SharedLimit::new(now));
            if let Some(previous) = follower.previous {
                limit.release(name, previous, report.held);
            }
            if !limit.reported(name, follower.number, sequence, report, now) {
                continue;
            }
            if limit.is_gone() {
                self.limits.remove(&report.key);
                self.agenda.due.remove(&report.key);
                self.agenda.unsettled.remove(&report.key);
                self.agenda.changed.remove(&report.key);
                continue;
            }
            if report.max == UNKNOWN && now < self.renaming_until {
                limit.discard_free();
            }
            is_new |= !limit.is_counted;
            self.agenda.due.insert(report.key);
            self.agenda.changed.insert(report.key);
        }
        if is_new && !self.is_open {
            self.begin_round(now);
        }
    }

    /// Completes the round if all nodes have confirmed it, and begins a new one when that is due.
    /// `store_read_at` is when the registered nodes were last read.
    pub(super) fn step(&mut self, store_read_at: Option<Moment>, now: Moment) {
        let followers = self.followers.values();
        let responding = followers.filter(|follower| follower.responds(now)).count();
        let pause = ROUND_EVERY * if self.limits.is_empty() { 2 } else { 1 };
        if responding != std::mem::replace(&mut self.responding, responding) {
            self.begin_round(now);
        }
        let knows_all = store_read_at.is_some() || now >= self.begun + ALONE_AFTER;
        let is_there = responding == self.expected.len();
        if self.is_open
            && knows_all
            && is_there
            && self.expected.iter().all(|name| {
                let follower = self.followers.get(name);
                follower.is_some_and(|follower| follower.confirmed >= self.round)
            })
        {
            self.is_open = false;
            self.recount(now);
        } else if !self.is_open && now >= self.round_at + pause {
            self.begin_round(now);
        }
    }

    /// Counts the free slots at the end of a round.
    fn recount(&mut self, now: Moment) {
        let followers = self.responding(now);
        let changed = std::mem::take(&mut self.agenda.changed);
        let are_others = followers != self.agenda.counted_among;
        self.limits.retain(|key, limit| {
            let has_turn = key % RECOUNT_EVERY == self.round % RECOUNT_EVERY;
            if now < self.renaming_until && limit.is_partly_unknown() {
                self.agenda.changed.insert(*key);
            } else if are_others || has_turn || changed.contains(key) {
                limit.recount(&followers);
                if limit.is_gone() {
                    return false;
                }
                self.agenda.due.insert(*key);
            }
            true
        });
        self.agenda.counted_among = followers;
    }

    /// Returns the messages that are due.
    pub(super) fn assignments(&mut self, now: Moment) -> Vec<(Arc<str>, QuotaMessage)> {
        let supply = self.supply(self.responding, now);
        if supply != std::mem::replace(&mut self.supply, supply) {
            self.agenda.due.extend(self.limits.keys());
            self.agenda.changed.extend(self.limits.keys());
        }
        if now >= self.agenda.retry_at {
            self.agenda.retry_at = now + RETRY_EVERY;
            self.agenda.due.append(&mut self.agenda.unsettled);
        }
        let mut all: BTreeMap<Arc<str>, Vec<SlotAssignment>> = BTreeMap::new();
        if self.is_open && self.asked_at.is_none_or(|at| now >= at + ASK_AGAIN) {
            self.asked_at = Some(now);
            all.extend(
                self.followers
                    .keys()
                    .map(|name| (Arc::clone(name), Vec::new())),
            );
        }
        let mut followers = self.followers.values();
        let is_outdated = followers.any(|follower| follower.confirmed < self.resumed_in);
        if !is_outdated && self.followers.len() == self.expected.len() {
            self.resumed_in = 0;
        }
        let due = if self.resumed_in > 0 && supply == Supply::Known {
            BTreeSet::new()
        } else {
            std::mem::take(&mut self.agenda.due)
        };
        let responding = if due.is_empty() {
            BTreeMap::new()
        } else {
            self.responding(now)
        };
        for key in due {
            let Some(limit) = self.limits.get_mut(&key) else {
                continue;
            };
            for (name, assignment) in limit.assign(&responding, supply, now) {
                all.entry(name).or_default().push(assignment);
            }
            if !limit.is_settled {
                self.agenda.unsettled.insert(key);
            }
        }
        let messages = all.into_iter().flat_map(|(name, assignments)| {
            let known = self.followers.get(&name);
            let (session, follower) =
                known.map_or((0, 0), |follower| (follower.session, follower.number));
            let round = Round {
                follower,
                number: self.round,
            };
            let parts = assignments
                .chunks(LIMITS_MAX)
                .map(<[_]>::to_vec)
                .chain(assignments.is_empty().then(Vec::new));
            parts
                .map(|limits| {
                    let assign = QuotaMessage::Assign {
                        session,
                        round,
                        limits,
                    };
                    (Arc::clone(&name), assign)
                })
                .collect::<Vec<_>>()
        });
        messages.collect()
    }

    /// Returns the slots that may be assigned now.
    fn supply(&self, active: usize, now: Moment) -> Supply {
        let is_missing_some = self.is_open && active < self.expected.len();
        if is_missing_some && now >= self.open_at + RAISE_AFTER {
            Supply::Part {
                active: active as u32,
                all: self.expected.len() as u32,
                is_most: now >= self.round_at + LOWER_AFTER,
            }
        } else {
            Supply::Known
        }
    }

    /// Returns whether limits may be exceeded, because nodes are missing.
    pub(super) fn is_missing_nodes(&self) -> bool {
        self.supply != Supply::Known
    }

    /// Returns the numbers of the followers that respond.
    fn responding(&self, now: Moment) -> BTreeMap<Arc<str>, u64> {
        let followers = self.followers.iter();
        let responding = followers.filter(|(_, follower)| follower.responds(now));
        let numbers = responding.map(|(name, it)| (Arc::clone(name), it.number));
        numbers.collect()
    }

    pub(super) fn check(&self) {
        assert!(self.limits.len() <= LIMITS_SHARED_MAX);
        assert!(self.followers.len() <= self.expected.len());
        assert!(self.agenda.due.len() <= self.limits.len() + 1);
    }
}
