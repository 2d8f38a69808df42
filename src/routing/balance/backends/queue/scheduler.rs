//! The state of a queue, which decides whose turn it is. It has no locks and reads no clock;
//! [`wait_queue`](super::wait_queue) shares it between workers.
//!
//! **There are several subqueues**, so that a request never waits behind others for capacity that
//! only it could use. The requests to each subset of a group have a subqueue of their own, and so
//! do those that need a new connection: retries and relayed connections. For backends with HTTP/2
//! the requests of each worker have their own subqueue, too, because only that worker can open
//! streams on its connections. Sticky clients wait in a subqueue for their backend, which the
//! slots at other backends do not wake.
//!
//! **One wakeup is sent for each free slot**, to the next ticket of all subqueues. More wakeups
//! would race for the slot, and the worker that has freed it would win whatever the order says. A
//! subqueue whose wakeup finds no capacity is *blocked* until the next release, and the slot goes
//! to another subqueue.
//!
//! **No slot is lost.** A request that ends releases several kinds of [`FreedCapacity`], which
//! usually make one slot together. Whenever there may be more slots than were counted, further
//! tickets are woken one at a time, until all subqueues are blocked.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weir_base::id::{BackendSlot, GroupSlot, WorkerId};
use weir_config::{Priority, QueueOrder};

use super::adaptive_caps::AdaptiveCaps;
use super::caps::{Caps, Scarcity};
use super::claim::{Claim, KeyIndex, UrlName};
use super::fair_order::{FairOrder, Longest, NextEntry, Rank, Turn};
use super::loads::KeyLoads;
use super::losses::{GivingUp, Losses};

const PRIORITIES: usize = Priority::ALL.len();
/// Number of slots that a priority gets for each slot of the lower ones.
const SLOTS_BEFORE_LOWER: u32 = 9;
/// Number of keys in each URL class whose waits are looked at for the caps.
const KEYS_REVIEWED: usize = 16;

/// What the requests in a subqueue have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubqueueId {
    /// Their group or subset.
    pub group: GroupSlot,
    pub needs_new_connection: bool,
    /// Their worker, if the backends speak HTTP/2.
    pub worker: Option<WorkerId>,
    /// The only backend that they can use.
    pub backend: Option<BackendSlot>,
}

impl SubqueueId {
    /// Returns the subqueue of requests that can use any slot in a group.
    #[must_use]
    pub const fn new(group: GroupSlot) -> SubqueueId {
        SubqueueId {
            group,
            needs_new_connection: false,
            worker: None,
            backend: None,
        }
    }

    #[must_use]
    pub fn can_use(self, backend: BackendSlot) -> bool {
        self.backend.is_none_or(|own| own == backend)
    }
}

/// Something that waiting requests may need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FreedCapacity {
    /// Room for a request at a backend.
    Request,
    /// An idle connection to a backend, a stream, or room for a connection.
    Connection,
    /// Room for a request within the limit of the group.
    GroupRequest,
    /// Room for a connection within the limit of the group.
    GroupConnection,
}

/// The state of a queue that has not been empty for half a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Congestion {
    pub lasted: Duration,
    /// True if the newest requests of the longest key go first.
    pub is_newest_first: bool,
    /// The claim of a request of the key with the most waiting requests.
    pub longest: Claim,
    /// The number of waiting requests with that key.
    pub waiting: u32,
    /// The number of requests in flight with that key.
    pub in_flight: u32,
    /// The URL class with the most waiting requests, and their number.
    pub url: UrlName,
    pub url_waiting: u32,
}

/// A ticket, as the scheduler knows it. `H` is the means to wake its holder.
#[derive(Clone)]
pub(crate) struct QueueEntry<H> {
    pub(crate) subqueue: SubqueueId,
    pub(crate) number: u64,
    pub(crate) claim: Claim,
    pub(crate) url: UrlName,
    pub(crate) since_micros: u64,
    pub(crate) holder: H,
}

pub(crate) struct QueueScheduler<H> {
    subqueues: BTreeMap<SubqueueId, Subqueue<H>>,
    loads: KeyLoads,
    /// The tickets that were woken, with the turn that their key had.
    woken: BTreeMap<u64, Turn>,
    woken_by_priority: [u32; PRIORITIES],
    /// Released units that no ticket has used yet, for each kind of [`FreedCapacity`].
    free: [u32; 4],
    /// True if there may be more slots than `free` shows.
    may_have_more: bool,
    /// Counts releases of capacity.
    releases: u64,
    /// Counts the turns that were given out.
    steps: u64,
    /// For each priority, the slots that it got while a lower one waited, and has not made up for.
    lead: [u32; PRIORITIES],
    losses: Losses,
    giving_up: GivingUp,
    caps: Caps,
    adaptive_caps: AdaptiveCaps,
    /// The URL class that was served last. It yields to others, even with nothing in flight.
    last_url: Option<KeyIndex>,
}

/// Tickets that wait for the same capacity.
struct Subqueue<H> {
    /// The tickets that were not woken, by priority.
    waiting: [FairOrder<QueueEntry<H>>; PRIORITIES],
    woken: u32,
    state: SubqueueState,
    /// The number of the latest release that could be of use.
    last_release: u64,
    order: QueueOrder,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SubqueueState {
    /// The free capacity is unknown, so every ticket is woken at once.
    Open,
    /// Tickets are woken for the slots that are free.
    Ready,
    /// The wakeup of the ticket with this number has found no capacity, and none was released
    /// since.
    Blocked { by: u64 },
}

impl<H> QueueScheduler<H> {
    pub(crate) fn new(loads: KeyLoads) -> QueueScheduler<H> {
        QueueScheduler {
            subqueues: BTreeMap::new(),
            loads,
            woken: BTreeMap::new(),
            woken_by_priority: [0; PRIORITIES],
            free: [0; 4],
            may_have_more: false,
            releases: 0,
            steps: 0,
            lead: [0; PRIORITIES],
            losses: Losses::default(),
            giving_up: GivingUp::Few,
            caps: Caps::default(),
            adaptive_caps: AdaptiveCaps::default(),
            last_url: None,
        }
    }

    pub(crate) fn contains(&self, subqueue: SubqueueId) -> bool {
        self.subqueues.contains_key(&subqueue)
    }

    pub(crate) fn subqueues(&self) -> impl Iterator<Item = SubqueueId> {
        self.subqueues.keys().copied()
    }

    pub(crate) fn releases(&self) -> u64 {
        self.releases
    }

    /// Counts a request that wants a ticket.
    pub(crate) fn count_arrival(&mut self, claim: &Claim, now_micros: u64) {
        if self.subqueues.is_empty() {
            self.losses = Losses::new(now_micros);
        }
        self.losses.count_arrival(claim.key(), now_micros);
        self.update_order(now_micros);
    }

    /// Counts a request whose client has left, or for which there is no room.
    pub(crate) fn count_loss(&mut self, claim: &Claim, now_micros: u64) {
        self.losses.count_loss(claim.key(), now_micros);
        self.update_order(now_micros);
    }

    /// Returns the ticket whose slot in a full queue goes to `newcomer`: the oldest of the longest
    /// key in the lowest priority that has more than a tenth of the queue. Returns `None` if that
    /// would not be fairer than to reject the newcomer, whose client has not waited yet.
    pub(crate) fn displaced_by(
        &self,
        newcomer: &Claim,
        order: QueueOrder,
    ) -> Option<&QueueEntry<H>> {
        let own_priority = newcomer.priority() as usize;
        let reserved = (0..PRIORITIES)
            .map(|priority| self.priority_length(priority))
            .sum::<usize>()
            .div_ceil(SLOTS_BEFORE_LOWER as usize + 1);
        let priority = (0..PRIORITIES)
            .rev()
            .find(|priority| {
                self.priority_length(*priority) + usize::from(*priority == own_priority) > reserved
            })
            .or_else(|| {
                (own_priority..PRIORITIES).rfind(|priority| self.priority_length(*priority) > 0)
            })?;
        let longest = self.longest(priority)?;
        let gives_way = longest.oldest.claim.priority() != newcomer.priority()
            || self.is_newest_first(order, longest.oldest.claim.key())
            || longest.length > self.key_length(newcomer.key(), own_priority) + 1;
        gives_way.then_some(longest.oldest)
    }

    /// Adds a ticket. Its subqueue uses `order` from now on.
    pub(crate) fn push(&mut self, entry: QueueEntry<H>, order: QueueOrder) {
        self.adaptive_caps
            .note_waiting(&entry.claim, entry.url, &self.loads);
        self.steps += 1;
        let turn = if self.is_newest_key_first(order) {
            Turn::Newest(Reverse(self.steps))
        } else {
            Turn::Since {
                step: self.steps,
                was_served: false,
            }
        };
        let key = entry.claim.key();
        let in_flight = self.loads.get(key);
        let subqueue = self.subqueues.entry(entry.subqueue).or_insert_with(|| {
            // Releases are not counted for a subqueue that does not exist.
            self.may_have_more = true;
            Subqueue {
                waiting: Default::default(),
                woken: 0,
                state: SubqueueState::Open,
                last_release: 0,
                order,
            }
        });
        subqueue.order = order;
        let waiting = &mut subqueue.waiting[entry.claim.priority() as usize];
        waiting.push(
            key,
            entry.claim.url(),
            Rank { in_flight, turn },
            entry.number,
            entry,
        );
    }

    /// Returns the next ticket to wake, if there may be a slot for it.
    pub(crate) fn next_wakeup(&mut self) -> Option<QueueEntry<H>> {
        let counted = self.free.into_iter().max().unwrap_or(0);
        let has_slot = self.woken.len() < counted.max(self.may_have_more.into()) as usize;
        let mut next = None;
        for priority in 0..PRIORITIES {
            let Some((entry, id)) = self.next_entry(priority, has_slot) else {
                continue;
            };
            next = Some((priority, entry, id));
            if !self.yields_to_lower(priority) {
                break;
            }
        }
        let (priority, next, id) = next?;
        let subqueue = self.subqueues.get_mut(&id)?;
        self.steps += 1;
        let (entry, turn) = subqueue.waiting[priority].pop(next, self.steps)?;
        subqueue.woken += 1;
        self.woken.insert(entry.number, turn);
        self.woken_by_priority[priority] += 1;
        // Otherwise one key would get all slots that become free together.
        self.loads.count_woken(&entry.claim);
        self.rank_again(entry.claim.key());
        Some(entry)
    }

    /// Puts a ticket back after a wakeup that has found no capacity. `releases` is the number of
    /// releases before that wakeup.
    pub(crate) fn put_back(&mut self, entry: QueueEntry<H>, releases: u64) {
        let Some(turn) = self.end_wakeup(&entry) else {
            return;
        };
        let key = entry.claim.key();
        let in_flight = self.loads.get(key);
        if let Some(subqueue) = self.subqueues.get_mut(&entry.subqueue) {
            if releases >= subqueue.last_release {
                subqueue.state = SubqueueState::Blocked { by: entry.number };
            }
            let waiting = &mut subqueue.waiting[entry.claim.priority() as usize];
            waiting.put_back(
                key,
                entry.claim.url(),
                Rank { in_flight, turn },
                entry.number,
                entry,
            );
        }
        self.forget_useless_capacity();
    }

    /// Records that a ticket has got a slot. It must be removed next.
    pub(crate) fn count_served(&mut self, claim: &Claim, now_micros: u64) {
        // Units of different kinds may have belonged to different slots.
        self.may_have_more |= self.free.iter().filter(|units| **units > 0).count() > 1;
        self.free = self.free.map(|units| units.saturating_sub(1));

        self.last_url = Some(claim.url());
        let priority = claim.priority() as usize;
        for lead in &mut self.lead[..priority] {
            *lead = lead.saturating_sub(SLOTS_BEFORE_LOWER);
        }
        let is_lower_waiting = (priority + 1..PRIORITIES)
            .any(|lower| self.woken_by_priority[lower] > 0 || self.longest(lower).is_some());
        // The cap matters if the lower priority waits in a subqueue that cannot use these slots.
        let lead = (self.lead[priority] + 1).min(2 * SLOTS_BEFORE_LOWER);
        self.lead[priority] = if is_lower_waiting { lead } else { 0 };
        self.update_order(now_micros);
    }

    /// Passes on the wakeup of a ticket that leaves without having looked for capacity, or that has
    /// blocked its subqueue. Others may have use for a slot that it could not take: they may ask
    /// for another server name, or have failed at another backend.
    pub(crate) fn pass_on_wakeup(&mut self, entry: &QueueEntry<H>) {
        let blocked = SubqueueState::Blocked { by: entry.number };
        if let Some(subqueue) = self.subqueues.get_mut(&entry.subqueue)
            && (subqueue.state == blocked || self.woken.contains_key(&entry.number))
        {
            subqueue.unblock();
            self.may_have_more = true;
        }
    }

    /// Removes a ticket. Returns false if it has already been removed.
    pub(crate) fn remove(&mut self, entry: &QueueEntry<H>) -> bool {
        let was_present = self.take_out(entry);
        self.remove_if_empty(entry.subqueue);
        was_present
    }

    fn remove_if_empty(&mut self, id: SubqueueId) {
        if self.subqueues.get(&id).is_some_and(|subqueue| {
            subqueue.woken == 0 && subqueue.waiting.iter().all(FairOrder::is_empty)
        }) {
            self.subqueues.remove(&id);
        }
        self.forget_useless_capacity();
    }

    /// Gives a ticket another claim or subqueue, unless it has been removed.
    pub(crate) fn replace(&mut self, old: &QueueEntry<H>, new: QueueEntry<H>) {
        self.pass_on_wakeup(old);
        if self.take_out(old)
            && let Some(subqueue) = self.subqueues.get(&old.subqueue)
        {
            self.push(new, subqueue.order);
            self.remove_if_empty(old.subqueue);
        }
    }

    /// Counts capacity that has become free at one `backend`, or for all of them.
    pub(crate) fn release(&mut self, capacity: FreedCapacity, backend: Option<BackendSlot>) {
        self.releases += 1;
        let mut is_of_use = false;
        for (id, subqueue) in &mut self.subqueues {
            if backend.is_none_or(|backend| id.can_use(backend)) {
                subqueue.unblock();
                subqueue.last_release = self.releases;
                is_of_use = true;
            }
        }
        if is_of_use {
            let free = &mut self.free[capacity as usize];
            *free = free.saturating_add(1);
        }
    }

    pub(crate) fn open(&mut self) {
        self.releases += 1;
        self.may_have_more = true;
        for subqueue in self.subqueues.values_mut() {
            subqueue.state = SubqueueState::Open;
            subqueue.last_release = self.releases;
        }
    }

    /// Updates the rank of a key whose number of requests in flight has changed.
    pub(crate) fn rank_again(&mut self, key: KeyIndex) {
        let in_flight = self.loads.get(key);
        for waiting in self
            .subqueues
            .values_mut()
            .flat_map(|subqueue| &mut subqueue.waiting)
        {
            waiting.set_in_flight(key, in_flight);
        }
    }

    /// Adjusts the caps, or removes them if there is no `scarcity`. Only the highest priority that
    /// waits can get others capped.
    pub(crate) fn review_caps(&mut self, scarcity: Option<Scarcity>, now_micros: u64) {
        let Some(scarcity) = scarcity else {
            self.caps = Caps::default();
            return;
        };
        let priority = (0..PRIORITIES)
            .find(|priority| self.longest(*priority).is_some())
            .unwrap_or(0);
        let waiting = self
            .subqueues
            .values()
            .flat_map(|subqueue| subqueue.waiting[priority].fronts(KEYS_REVIEWED));
        self.caps.review(&self.loads, waiting, scarcity, now_micros);
    }

    pub(crate) fn set_adaptive_caps(&mut self, caps: BTreeMap<KeyIndex, u32>) {
        self.adaptive_caps.set(caps);
    }

    pub(crate) fn take_adaptive_waits(&mut self) -> BTreeSet<KeyIndex> {
        let orders = self
            .subqueues
            .values()
            .flat_map(|subqueue| &subqueue.waiting);
        for entry in orders.flat_map(|order| order.fronts(KEYS_REVIEWED)) {
            self.adaptive_caps
                .note_waiting(&entry.claim, entry.url, &self.loads);
        }
        self.adaptive_caps.take_waits()
    }

    pub(crate) fn dominant_clients(&self) -> Vec<KeyIndex> {
        let orders = self
            .subqueues
            .values()
            .flat_map(|subqueue| &subqueue.waiting);
        orders.filter_map(FairOrder::dominant_key).collect()
    }

    pub(crate) fn waits_for_adaptive_cap(&self, claim: &Claim) -> bool {
        self.adaptive_caps.is_reached(claim.key(), &self.loads)
            || self.adaptive_caps.is_reached(claim.url(), &self.loads)
    }

    pub(crate) fn capped_name(&self, key: KeyIndex) -> Option<String> {
        self.adaptive_caps.name(key)
    }

    pub(crate) fn is_starving(&self) -> bool {
        self.caps.is_starving()
    }

    pub(crate) fn has_caps(&self) -> bool {
        !self.caps.is_empty()
    }

    pub(crate) fn is_capped(&self, claim: &Claim) -> bool {
        self.is_at_cap(claim.key()) || self.is_at_cap(claim.url())
    }

    pub(crate) fn holds_up_others(&self, claim: &Claim) -> bool {
        self.caps.is_contested(claim.key()) || self.caps.is_contested(claim.url())
    }

    pub(crate) fn locks_out_others(&self, claim: &Claim) -> bool {
        self.caps.is_monopoly(claim.key(), &self.loads)
            || self.caps.is_monopoly(claim.url(), &self.loads)
    }

    pub(crate) fn congestion(&self, now_micros: u64) -> Option<Congestion> {
        let lasted = self.losses.congested_for(now_micros)?;
        let longest = (0..PRIORITIES)
            .filter_map(|priority| self.longest(priority))
            .max_by_key(|longest| longest.length)?;
        let claim = longest.oldest.claim;
        let lengths = (0..PRIORITIES).map(|priority| self.key_length(claim.key(), priority));
        let mut subqueues = self.subqueues.values();
        let (url_waiting, url) = self.longest_url()?;
        Some(Congestion {
            url,
            url_waiting: url_waiting as u32,
            lasted,
            is_newest_first: subqueues
                .any(|subqueue| self.is_newest_first(subqueue.order, claim.key())),
            longest: claim,
            waiting: lengths.sum::<usize>() as u32,
            in_flight: self.loads.get(claim.key()),
        })
    }

    /// Returns the next ticket of a priority and its subqueue, among those that may be woken.
    fn next_entry(&self, priority: usize, has_slot: bool) -> Option<(NextEntry, SubqueueId)> {
        let wakeable = self
            .subqueues
            .iter()
            .filter(|(_, subqueue)| match subqueue.state {
                SubqueueState::Open => true,
                SubqueueState::Ready => has_slot,
                SubqueueState::Blocked { .. } => false,
            });
        wakeable
            .filter_map(|(id, subqueue)| {
                let next = subqueue.waiting[priority].next(
                    |url| self.loads.get(url) + u32::from(self.last_url == Some(url)),
                    |key| self.is_at_cap(key),
                    |key| self.is_newest_first(subqueue.order, key),
                );
                Some((next?, *id))
            })
            .min()
    }

    fn is_at_cap(&self, key: KeyIndex) -> bool {
        self.adaptive_caps.is_reached(key, &self.loads) || self.caps.is_reached(key, &self.loads)
    }

    fn update_order(&mut self, now_micros: u64) {
        self.giving_up = self.losses.giving_up(now_micros);
    }

    /// Returns whether the newest request of a key goes before its others.
    fn is_newest_first(&self, order: QueueOrder, key: KeyIndex) -> bool {
        self.is_newest_key_first(order)
            || order == QueueOrder::Auto && self.giving_up == GivingUp::Key(key)
    }

    fn is_newest_key_first(&self, order: QueueOrder) -> bool {
        match order {
            QueueOrder::Auto => self.giving_up == GivingUp::Many,
            QueueOrder::Oldest => false,
            QueueOrder::Newest => true,
        }
    }

    /// Returns whether the next slot is due to a lower priority, if all wakeups find capacity.
    fn yields_to_lower(&self, priority: usize) -> bool {
        let lower: u32 = self.woken_by_priority[priority + 1..].iter().sum();
        self.lead[priority] + self.woken_by_priority[priority] >= SLOTS_BEFORE_LOWER * (lower + 1)
    }

    fn longest(&self, priority: usize) -> Option<Longest<'_, QueueEntry<H>>> {
        let subqueues = self.subqueues.values();
        subqueues
            .filter_map(|subqueue| subqueue.waiting[priority].longest())
            .max_by_key(|longest| (longest.length, Reverse(longest.number)))
    }

    /// Returns the most tickets that one URL class has, and its name.
    fn longest_url(&self) -> Option<(usize, UrlName)> {
        let mut urls = BTreeMap::new();
        let orders = self
            .subqueues
            .values()
            .flat_map(|subqueue| &subqueue.waiting);
        for (length, entry) in orders.flat_map(FairOrder::urls) {
            urls.entry(entry.claim.url()).or_insert((0, entry.url)).0 += length;
        }
        urls.into_values().max_by_key(|(length, _)| *length)
    }

    fn priority_length(&self, priority: usize) -> usize {
        self.subqueues
            .values()
            .map(|subqueue| subqueue.waiting[priority].len())
            .sum()
    }

    fn key_length(&self, key: KeyIndex, priority: usize) -> usize {
        let subqueues = self.subqueues.values();
        subqueues
            .map(|subqueue| subqueue.waiting[priority].key_length(key))
            .sum()
    }

    /// Takes a ticket out of its subqueue, whether it waits or was woken.
    fn take_out(&mut self, entry: &QueueEntry<H>) -> bool {
        self.end_wakeup(entry).is_some()
            || self
                .subqueues
                .get_mut(&entry.subqueue)
                .is_some_and(|subqueue| {
                    let waiting = &mut subqueue.waiting[entry.claim.priority() as usize];
                    waiting
                        .remove(entry.claim.key(), entry.claim.url(), entry.number)
                        .is_some()
                })
    }

    /// Ends the wakeup of a ticket, if it was woken, and returns the turn that its key had.
    fn end_wakeup(&mut self, entry: &QueueEntry<H>) -> Option<Turn> {
        let turn = self.woken.remove(&entry.number)?;
        self.subqueues.get_mut(&entry.subqueue)?.woken -= 1;
        self.woken_by_priority[entry.claim.priority() as usize] -= 1;
        self.loads.down(entry.claim.key(), entry.claim.url());
        self.rank_again(entry.claim.key());
        Some(turn)
    }

    fn forget_useless_capacity(&mut self) {
        let mut subqueues = self.subqueues.values();
        if subqueues.all(Subqueue::is_blocked) {
            self.free = [0; 4];
            self.may_have_more = false;
        }
        if self.subqueues.is_empty() {
            self.lead = [0; PRIORITIES];
        }
    }
}

impl<H> Subqueue<H> {
    fn is_blocked(&self) -> bool {
        matches!(self.state, SubqueueState::Blocked { .. })
    }

    fn unblock(&mut self) {
        if self.is_blocked() {
            self.state = SubqueueState::Ready;
        }
    }
}
