//! Divides the slots of a node between its processes. After an upgrade the old process finishes its
//! requests while the new one serves, and both together use no more than the node's slots.
//!
//! The old process gives up what it does not need, and reports what it still holds. The new one
//! replies with the slots that the old one may use from now on. Each takes slots only after the
//! other has reported that it no longer holds them. There is always one report or reply on its way,
//! so neither needs a number. Several old processes form a chain: each divides its slots with the
//! one before it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::super::Moment;
use super::LimitedSlots;
use super::division::divide;
use super::recent_need::RecentNeed;

/// A process's usage of one limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotUse {
    /// Slots that it may use, or those in use if these are more.
    pub held: u32,
    /// The most slots that it has needed recently.
    pub needed: u32,
    pub needed_now: u32,
}

/// The share of one limit that an old process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotGrant {
    slots: u32,
    /// True if newer processes and other nodes use all the rest.
    is_rest_used: bool,
}

/// The slots of this process and of those before it, by limit.
#[derive(Default)]
pub struct ProcessSlots {
    limits: BTreeMap<u64, ProcessLimit>,
    /// Number of replies to the previous process.
    replies: usize,
}

#[derive(Default)]
struct ProcessLimit {
    slots: u32,
    /// The previous process's usage of these slots.
    before: SlotUse,
    /// The key that the limit had before it was renamed, which the previous process may still use.
    first_key: Option<u64>,
    /// True if newer processes and other nodes use all the other slots of the limit.
    is_rest_used: bool,
    needed: RecentNeed,
}

impl ProcessLimit {
    /// Returns the slots that this process may use.
    fn own(&self) -> u32 {
        self.slots.saturating_sub(self.before.held)
    }

    /// Returns whether all slots but those of this process are in use.
    fn are_others_busy(&self) -> bool {
        self.is_rest_used && self.before.needed_now >= self.before.held
    }
}

impl ProcessSlots {
    /// Returns the use of each limit by all of these processes. Slots that are set are divided
    /// between them.
    pub fn with<'a>(&'a mut self, own: &'a mut dyn LimitedSlots) -> impl LimitedSlots + 'a {
        AllProcesses { all: self, own }
    }

    /// Returns whether slots of this limit were set.
    #[must_use]
    pub fn knows(&self, key: u64) -> bool {
        self.limits.contains_key(&key)
    }

    /// Forgets the limits for which `exists` is false.
    pub fn keep(&mut self, exists: impl Fn(u64) -> bool) {
        self.limits.retain(|key, _| exists(*key));
    }

    /// Moves the slots of a limit to another key.
    pub fn rename(&mut self, from: u64, to: u64) {
        if let Some(mut limit) = self.limits.remove(&from) {
            limit.first_key.get_or_insert(from);
            self.limits.insert(to, limit);
        }
    }

    /// Records what the previous process uses when this one takes over.
    pub fn take_over(&mut self, uses: &BTreeMap<u64, SlotUse>) {
        for (key, before) in uses {
            self.limits.entry(*key).or_default().before = *before;
        }
    }

    /// Processes a further report of the previous process. Returns the slots that it may use from
    /// now on.
    pub fn lend(
        &mut self,
        uses: &BTreeMap<u64, SlotUse>,
        own: &mut dyn LimitedSlots,
    ) -> BTreeMap<u64, SlotGrant> {
        self.replies += 1;
        let mut granted = BTreeMap::new();
        for (key, limit) in &mut self.limits {
            let was_lent = limit.before != SlotUse::default();
            let first_key = limit.first_key.filter(|first| uses.contains_key(first));
            let reported_key = first_key.unwrap_or(*key);
            limit.before = uses.get(&reported_key).copied().unwrap_or_default();
            if limit.before == SlotUse::default() {
                if was_lent {
                    own.set(*key, limit.slots);
                }
                continue;
            }
            let needs = [own.needed(*key), limit.before.needed];
            let parts = divide(limit.slots, &needs, self.replies);
            let part = parts[1].min(with_reserve(limit.before.needed));
            own.set(*key, limit.own().min(limit.slots - part));
            // Requests in progress may still use more than that.
            let free = limit.slots.saturating_sub(own.taken(*key));
            let part = part.min(free);
            limit.before.held = limit.before.held.max(part);
            own.set_rest_used(*key, limit.are_others_busy());
            let grant = SlotGrant {
                slots: part,
                is_rest_used: limit.is_rest_used && needs[0] >= limit.own(),
            };
            granted.insert(reported_key, grant);
        }
        granted
    }

    /// Gives up the slots that this process does not need. Returns what it and those before it
    /// still use.
    pub fn report(&mut self, own: &mut dyn LimitedSlots, now: Moment) -> BTreeMap<u64, SlotUse> {
        let mut uses = BTreeMap::new();
        for (key, limit) in &mut self.limits {
            let needed_now = own.needed(*key) + limit.before.needed_now;
            let needed = limit.needed.record(needed_now, now);
            if limit.slots > with_reserve(needed) {
                limit.slots = with_reserve(needed);
                limit.is_rest_used = false;
                own.set(*key, limit.own());
                own.set_rest_used(*key, false);
            }
            let taken = own.taken(*key) + limit.before.held;
            let held = limit.slots.max(taken);
            if held > 0 || needed > 0 {
                uses.insert(
                    *key,
                    SlotUse {
                        held,
                        needed,
                        needed_now,
                    },
                );
            }
        }
        uses
    }

    /// Applies the reply to a report.
    pub fn granted(&mut self, granted: &BTreeMap<u64, SlotGrant>, own: &mut dyn LimitedSlots) {
        for (key, grant) in granted {
            if let Some(limit) = self.limits.get_mut(key) {
                limit.slots = grant.slots;
                limit.is_rest_used = grant.is_rest_used;
                own.set(*key, limit.own());
                own.set_rest_used(*key, limit.are_others_busy());
            }
        }
    }
}

/// Returns a quarter more slots than are needed.
fn with_reserve(needed: u32) -> u32 {
    needed.saturating_add(needed.div_ceil(4))
}

struct AllProcesses<'a> {
    all: &'a mut ProcessSlots,
    own: &'a mut dyn LimitedSlots,
}

impl AllProcesses<'_> {
    fn before(&self, key: u64) -> SlotUse {
        let limit = self.all.limits.get(&key);
        limit.map(|limit| limit.before).unwrap_or_default()
    }
}

impl LimitedSlots for AllProcesses<'_> {
    fn taken(&self, key: u64) -> u32 {
        self.own.taken(key) + self.before(key).held
    }

    fn needed(&mut self, key: u64) -> u32 {
        self.own.needed(key) + self.before(key).needed_now
    }

    fn set(&mut self, key: u64, slots: u32) {
        let limit = self.all.limits.entry(key).or_default();
        limit.slots = slots;
        self.own.set(key, limit.own());
    }

    fn set_rest_used(&mut self, key: u64, is_rest_used: bool) {
        if let Some(limit) = self.all.limits.get_mut(&key) {
            limit.is_rest_used = is_rest_used;
            self.own.set_rest_used(key, limit.are_others_busy());
        }
    }
}
