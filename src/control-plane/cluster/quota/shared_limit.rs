//! One limit, as the assigning node knows it: the slots of each node, and those that no node has.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::super::Moment;
use super::ASK_AGAIN;
use super::division::divide;
use super::messages::{SlotAssignment, SlotReport, UNKNOWN};
use super::scarce::{SlotContender, divide_scarce, is_scarce};

/// A node that has not reported a limit for this long may have removed it, and is asked for a
/// report.
const REPEATS_WITHIN: Duration = Duration::from_secs(15);

/// Minimum time from an assignment to one that says that the rest of the limit is in use. Each
/// assignment is acknowledged by a report, so nodes whose use fluctuates could keep each other
/// busy.
const REST_USED_AFTER: Duration = Duration::from_millis(50);

pub(super) struct SharedLimit {
    /// Slots that no node holds. They may be assigned.
    free: u32,
    quotas: BTreeMap<Arc<str>, Quota>,
    /// The time at which to request a report from nodes that have not reported this limit.
    ask_at: Moment,
    /// True if the free slots have been counted.
    pub(super) is_counted: bool,
    /// True if every node has the slots that it needs, and has confirmed them.
    pub(super) is_settled: bool,
}

/// The slots of one node.
struct Quota {
    /// The follower's number. A node gets a new one when it restarts or starts following again.
    follower: u64,
    sequence: u64,
    report: SlotReport,
    /// The time of the node's last report on this limit.
    heard_at: Moment,
    /// Number of the last assignment.
    number: u32,
    /// The slots of the last assignment; `None` before the first one.
    slots: Option<u32>,
    /// True if the last assignment said that the other nodes use all the rest.
    is_rest_used: bool,
    /// The largest number of slots in assignments that the node has not confirmed.
    unconfirmed: u32,
    sent_at: Moment,
    /// When its slots last changed, or it began to wait for more.
    since: Moment,
    /// When it last needed a slot.
    needed_at: Option<Moment>,
}

impl Quota {
    /// Returns an upper bound for the number of slots that the node holds now.
    fn bound(&self) -> u32 {
        self.report.held.max(self.unconfirmed)
    }

    fn is_confirmed(&self) -> bool {
        self.report.number >= self.number
    }

    fn contender(&self, name: &str) -> SlotContender {
        SlotContender {
            needed: self.report.needed,
            assigned: self.slots.unwrap_or(self.report.held),
            held: self.bound(),
            since: self.since,
            needed_at: self.needed_at,
            rank: xxh3_64_with_seed(name.as_bytes(), self.report.key),
        }
    }

    /// Returns the slots that the node should get: a quarter more than it needs, and at least the
    /// reserve.
    fn wanted(&self, reserve: u32) -> u32 {
        let needed = self.report.needed;
        needed.saturating_add(needed / 4).max(reserve)
    }
}

/// The slots that may be assigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Supply {
    /// Those that the nodes hold, and those that are free.
    Known,
    /// The share of the nodes that are present, because others are missing.
    Part {
        /// The number of nodes that are present.
        active: u32,
        /// The number of all nodes.
        all: u32,
        /// True if the current nodes get no more than this share; otherwise they get at least this
        /// share.
        is_most: bool,
    },
}

impl SharedLimit {
    pub(super) fn new(now: Moment) -> SharedLimit {
        SharedLimit {
            free: 0,
            quotas: BTreeMap::new(),
            ask_at: now + ASK_AGAIN,
            is_counted: false,
            is_settled: false,
        }
    }

    /// Processes the report of a node. Returns whether it contains news.
    pub(super) fn reported(
        &mut self,
        name: &Arc<str>,
        follower: u64,
        sequence: u64,
        report: SlotReport,
        now: Moment,
    ) -> bool {
        let known = self.quotas.get_mut(name);
        let Some(quota) = known.filter(|quota| quota.follower == follower) else {
            let quota = Quota {
                follower,
                sequence,
                report,
                heard_at: now,
                number: report.number,
                slots: None,
                is_rest_used: false,
                unconfirmed: 0,
                sent_at: Moment::ZERO,
                since: now,
                needed_at: None,
            };
            self.quotas.insert(Arc::clone(name), quota);
            return true;
        };
        if sequence <= quota.sequence {
            return false;
        }
        let before = quota.bound();
        let previous = quota.report;
        (quota.sequence, quota.report, quota.heard_at) = (sequence, report, now);
        if quota.is_confirmed() {
            quota.unconfirmed = 0;
        }
        let after = quota.bound();
        self.free = self.free.saturating_add(before).saturating_sub(after);
        if after != before || previous.needed <= before && report.needed > after {
            quota.since = now;
        }
        if previous.needed > 0 || report.needed > 0 {
            quota.needed_at = Some(now);
        }
        report != previous
    }

    /// Frees the slots that a node had as this `follower`, except for those that it still holds.
    pub(super) fn release(&mut self, name: &str, follower: u64, held: u32) {
        if let Some(quota) = self.quotas.get(name)
            && quota.follower == follower
        {
            self.free = self.free.saturating_add(quota.bound()).saturating_sub(held);
        }
    }

    /// Recounts the free slots: the limit less what the nodes hold. `followers` must contain every
    /// node that can hold slots, and each must just have confirmed that it follows this node.
    pub(super) fn recount(&mut self, followers: &BTreeMap<Arc<str>, u64>) {
        self.quotas.retain(|name, _| followers.contains_key(name));
        if self.unknown_to(followers).next().is_none() {
            let held = sum(self.quotas.values().map(Quota::bound));
            self.free = lowest_max(self.quotas.values()).saturating_sub(held);
            self.is_counted = true;
        }
    }

    /// Forgets the free slots until the next recount.
    pub(super) fn discard_free(&mut self) {
        self.free = 0;
    }

    /// Reports whether a node has said that it does not know this limit.
    pub(super) fn is_partly_unknown(&self) -> bool {
        self.quotas
            .values()
            .any(|quota| quota.report.max == UNKNOWN)
    }

    /// True if no node knows this limit any more.
    pub(super) fn is_gone(&self) -> bool {
        lowest_max(self.quotas.values()) == UNKNOWN
    }

    /// Returns the assignments to send now. `followers` are the nodes that respond.
    pub(super) fn assign(
        &mut self,
        followers: &BTreeMap<Arc<str>, u64>,
        supply: Supply,
        now: Moment,
    ) -> Vec<(Arc<str>, SlotAssignment)> {
        let mut assigned = self.ask_unknown(followers, now);
        let is_known_to_all = self.unknown_to(followers).next().is_none();
        let quotas = self.quotas.iter_mut();
        let mut quotas: Vec<(&Arc<str>, &mut Quota)> = quotas
            .filter(|(name, quota)| followers.get(*name) == Some(&quota.follower))
            .filter(|(_, quota)| quota.report.max != UNKNOWN)
            .collect();
        if quotas.is_empty() {
            self.is_settled = is_known_to_all;
            return assigned;
        }
        let max = lowest_max(quotas.iter().map(|(_, quota)| &**quota));
        let held = sum(quotas.iter().map(|(_, quota)| quota.bound()));
        let mut total = held.saturating_add(self.free).min(max);
        if let Supply::Part {
            active,
            all,
            is_most,
        } = supply
            && is_known_to_all
        {
            let part = u32::try_from(u64::from(max) * u64::from(active) / u64::from(all.max(1)))
                .unwrap_or(u32::MAX)
                .max(1)
                .min(max);
            total = if is_most { part } else { total.max(part) };
        }
        self.free = total.saturating_sub(held);
        let needed = sum(quotas.iter().map(|(_, quota)| quota.report.needed));
        let is_scarce = is_scarce(max, quotas.len());
        let (parts, lacks) = if is_scarce {
            // A slot that is free goes to the node that has waited longest.
            quotas.sort_by_key(|(_, quota)| quota.since);
            let nodes = Vec::from_iter(quotas.iter().map(|(name, quota)| quota.contender(name)));
            let lacks = nodes.iter().any(|node| node.needed > node.held);
            (divide_scarce(total, &nodes, now), lacks)
        } else {
            let wanted = wanted_slots(quotas.iter().map(|(_, quota)| &**quota), max, total);
            let mut pairs = wanted.iter().zip(&quotas);
            let lacks = pairs.any(|(wanted, (_, quota))| *wanted > quota.bound());
            (divide(total, &wanted, 0), lacks)
        };
        // A reserve is taken from a node only if another node lacks slots, or if all together hold
        // too many.
        let excess = held.saturating_sub(total);
        let lowers = is_scarce || lacks || excess > 0;
        let not_busy = quotas
            .iter()
            .filter(|(_, quota)| !quota.report.is_busy)
            .count();
        for ((name, quota), part) in quotas.iter_mut().zip(parts) {
            let bound = quota.bound();
            if quota.slots.is_none() && !self.is_counted && total == 0 {
                // The node would believe that others use the whole limit.
                continue;
            }
            // While the nodes hold too many, a request that ends does not free a slot.
            let kept = bound.saturating_sub(excess).max(quota.slots.unwrap_or(0));
            let most = kept.min(bound).saturating_add(self.free);
            let part = if lowers {
                part.min(most)
            } else {
                part.clamp(bound, most)
            };
            let are_others_busy = not_busy == usize::from(!quota.report.is_busy);
            // Scarce slots are often on their way from one waiting node to the next.
            let is_used_up = if is_scarce {
                total >= max && needed > max
            } else {
                held >= max && are_others_busy
            };
            let is_rest_used = is_used_up && quota.report.needed > part;
            if let Some(assignment) = quota.assign(part, is_rest_used, now) {
                self.free -= quota.bound() - bound;
                assigned.push((Arc::clone(name), assignment));
            }
        }
        let are_confirmed = quotas.iter().all(|(_, quota)| quota.is_confirmed());
        self.is_settled = are_confirmed && !lacks && is_known_to_all;
        assigned
    }

    /// Asks nodes for a report if they have not reported this limit, or not for a long time.
    fn ask_unknown(
        &mut self,
        followers: &BTreeMap<Arc<str>, u64>,
        now: Moment,
    ) -> Vec<(Arc<str>, SlotAssignment)> {
        if now < self.ask_at {
            return Vec::new();
        }
        self.ask_at = now + ASK_AGAIN;
        let Some(key) = self.quotas.values().next().map(|quota| quota.report.key) else {
            return Vec::new();
        };
        let request = SlotAssignment {
            key,
            number: 0,
            slots: None,
            is_rest_used: false,
        };
        let silent = followers.keys().filter(|name| {
            let quota = self.quotas.get(*name);
            quota.is_some_and(|quota| quota.is_silent(now))
        });
        self.unknown_to(followers)
            .chain(silent)
            .map(|name| (Arc::clone(name), request))
            .collect()
    }

    /// Returns the nodes that have not reported this limit.
    fn unknown_to<'f>(
        &self,
        followers: &'f BTreeMap<Arc<str>, u64>,
    ) -> impl Iterator<Item = &'f Arc<str>> {
        followers
            .iter()
            .filter(|(name, follower)| {
                let quota = self.quotas.get(*name);
                quota.is_none_or(|quota| quota.follower != **follower)
            })
            .map(|(name, _)| name)
    }
}

impl Quota {
    fn is_silent(&self, now: Moment) -> bool {
        self.report.max != UNKNOWN && now >= self.heard_at + REPEATS_WITHIN
    }

    /// Returns the assignment of `slots`, unless the node has confirmed it or it was sent a moment
    /// ago.
    fn assign(&mut self, slots: u32, is_rest_used: bool, now: Moment) -> Option<SlotAssignment> {
        let is_rest_used = is_rest_used
            && (self.is_rest_used || now >= self.sent_at.max(self.since) + REST_USED_AFTER);
        let is_told = self.slots == Some(slots) && self.is_rest_used == is_rest_used;
        if is_told && (self.is_confirmed() || now < self.sent_at + ASK_AGAIN) {
            return None;
        }
        if !is_told {
            self.number += 1;
            self.slots = Some(slots);
            self.is_rest_used = is_rest_used;
        }
        if slots > self.bound() {
            self.since = now;
        }
        self.unconfirmed = self.unconfirmed.max(slots);
        self.sent_at = now;
        Some(SlotAssignment {
            key: self.report.key,
            number: self.number,
            slots: Some(slots),
            is_rest_used,
        })
    }
}

/// Returns the slots that each node should get. It has a slot in reserve, and a quarter on top of
/// its need, only if no other node needs them.
fn wanted_slots<'q>(
    quotas: impl ExactSizeIterator<Item = &'q Quota> + Clone,
    max: u32,
    total: u32,
) -> Vec<u32> {
    let needs = quotas.clone().map(|quota| quota.report.needed);
    let reserve = u32::from(sum(needs.clone()) as usize + quotas.len() <= max as usize);
    let wanted = quotas.map(|quota| quota.wanted(reserve));
    if sum(wanted.clone()) <= total {
        wanted.collect()
    } else {
        needs.map(|needed| needed.max(reserve)).collect()
    }
}

/// Returns the lowest maximum that a node reports, because nodes learn of a change at different
/// times.
fn lowest_max<'q>(quotas: impl Iterator<Item = &'q Quota>) -> u32 {
    quotas
        .map(|quota| quota.report.max)
        .min()
        .unwrap_or(UNKNOWN)
}

fn sum(slots: impl Iterator<Item = u32>) -> u32 {
    slots.fold(0, u32::saturating_add)
}
