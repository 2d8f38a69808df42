//! Keeps places free from a client or URL whose requests take long.
//!
//! The order of the queue is not enough against those. They take every place that is free for a
//! moment, and the next quick request then waits until one of them ends. So when others have to
//! wait, the client and the URL class with the most long requests each get a cap below what they
//! hold. A cap rises again while no others wait, and ends when it is no longer reached.
//!
//! Requests that wait behind costly ones in a backend are long too. So a URL class gets a cap only
//! in favour of one whose requests have lately been much shorter, and keeps it when another
//! gets one.
//!
//! Under the adaptive limit, the [`causes`](super::causes) of waits get the caps instead. The
//! others may then wait in the backends, because each of many nodes sends one long request. So a
//! cause sends nothing during such a delay. Its cap is below one afterwards, which leaves pauses
//! between its requests.
//!
//! A flood keeps its cap even while it does not use it. Otherwise one that leaves at once loses it
//! between two requests, and 5 of 24 such runs relapse.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::causes::CauseFinder;
use super::claim::KeyIndex;
use super::loads::{IntervalLoad, KeyLoads};
use super::scheduler::QueueEntry;

/// Interval of the reviews. A request that is in flight for a whole interval is long, and one that
/// waits for as long is held up.
const REVIEW_MICROS: u64 = 500_000;

/// Some places stay free for this many times as long as others were held up.
const REST_FACTOR: u64 = 8;
const REST_MICROS_MAX: u64 = 60_000_000;

/// After a stop, a cap rests as if others had been held up for this long.
const STOPPED_MICROS: u64 = 5 * REVIEW_MICROS;

/// Without a fixed limit, caps relax this many times as fast. The requests that wait for a cap keep
/// the adaptive limit in force, which must end soon after its cause.
const ADAPTIVE_SPEEDUP: u64 = 4;

/// The speedup for a client or a paused URL that is a cause. Each time that its cap rises too far,
/// the backends are full for as long as its requests take.
const CAUTIOUS_SPEEDUP: u64 = 2;

/// The lowest cap: all nodes together have a request at each backend for this share of the time.
const PAUSED_LOAD: f32 = 0.25;
const PAUSED_CAPS: RangeInclusive<f32> = 1.0 / 16.0..=0.75;

/// After others were held up, a cap rests at this share of what was too much.
const CEILING_SHARE: f32 = 7.0 / 8.0;

/// The longest pause, in reviews. The time of a request in the queue of a backend counts too, so
/// no request counts for longer than [`EXCESS_MAX`].
const PAUSE_MAX: f32 = 80.0;
const EXCESS_MAX: f32 = 8.0;

/// Clients share their pauses if they are this many, and their work differs by less than this.
const SHARING_CLIENTS_MIN: usize = 3;
const SIMILAR_WORK: f32 = 2.0;

/// Which places of a group are scarce.
#[derive(Clone, Copy, Default)]
pub(crate) struct Scarcity {
    /// Requests at backends that get no traffic. They may hang, but take no place from others.
    pub(super) stranded: u32,
    /// True if most backends have room, so that a session only waits for its own.
    pub(super) is_local: bool,
    /// The number of places under the fixed limits; 0 if there are none.
    pub(super) places: u32,
}

/// What the adaptive limit knows about the queue in the backends.
#[derive(Clone, Copy, Default)]
pub(crate) struct BackendPressure {
    /// True if responses of the quickest URL class have just been late.
    pub(crate) is_late: bool,
    /// The same for any class that is usually prompt.
    pub(crate) is_any_late: bool,
    /// True if requests wait behind those of other nodes, and the windows of this node cannot
    /// shrink any further.
    pub(crate) is_delayed: bool,
    pub(crate) loss: ClientLoss,
    /// True if the limit is proved, and its windows can hardly shrink any further.
    pub(crate) has_small_windows: bool,
    /// How long clients wait before they give up.
    pub(crate) patience: Duration,
    /// The number of backends that the limit applies to.
    pub(crate) backends: u32,
}

/// How many clients give up on the late requests of a URL class that is usually served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClientLoss {
    #[default]
    Rare,
    /// Several in a row.
    Repeated,
    /// Nearly all.
    Total,
}

/// What the adaptive limit must know about causes that are being held back.
#[derive(Clone, Copy)]
pub(crate) struct Restraint {
    /// True if a client or URL class is holding up others.
    pub(crate) is_contested: bool,
    /// True if a pause has yet to take effect, because earlier requests are in flight.
    pub(crate) has_pending_pause: bool,
}

#[derive(Default)]
pub(super) struct Caps {
    reviewed_micros: u64,
    /// True if a client with nothing in flight was held up at the last review.
    is_starving: bool,
    /// All requests in flight at the last review.
    total: u32,
    by_key: BTreeMap<KeyIndex, Cap>,
    costs: BTreeMap<KeyIndex, KeyCost>,
}

/// The requests of a URL class in about the last 20 reviews.
#[derive(Clone, Copy, Default)]
struct KeyCost {
    in_flight: f32,
    begun: f32,
}

#[derive(Clone, Copy)]
struct Cap {
    in_flight_max: f32,
    /// It rises no higher than this for `rest_micros` from `changed_micros`.
    ceiling: f32,
    /// All requests in flight when it was set.
    total: u32,
    /// True if others were held up at the last review.
    is_contested: bool,
    changed_micros: u64,
    rest_micros: u64,
    /// By how many reviews its requests have exceeded a cap below one. It pauses until that is 0.
    excess: f32,
    /// True while the backends have a delay, which even a rare request would prolong.
    is_stopped: bool,
    /// True if it remains only because its flood could need it again.
    is_idle: bool,
    /// The seconds that a request needs, if it is from a client that may be part of a flood.
    work: Option<f32>,
}

/// The longest waits of the requests for whose sake each cap would be lowered.
#[derive(Default)]
struct Waits {
    for_client: u64,
    for_url: u64,
}

/// The key with the most long requests.
struct Heaviest {
    key: Option<KeyIndex>,
    /// True if those are a sixth of all requests in flight.
    is_major: bool,
}

impl BackendPressure {
    pub(super) fn harms_clients(self) -> bool {
        self.is_any_late || self.loss > ClientLoss::Rare
    }
}

impl Caps {
    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty() && !self.is_starving
    }

    pub(super) fn are_in_use(&self) -> bool {
        self.is_starving || self.by_key.values().any(|cap| !cap.is_idle)
    }

    pub(super) fn is_starving(&self) -> bool {
        self.is_starving
    }

    /// Reports whether a client or URL class may have no further request in flight. Similar clients
    /// share their pauses, or a flood could multiply its share by using more addresses.
    pub(super) fn is_reached(&self, key: KeyIndex, loads: &KeyLoads) -> bool {
        let Some(cap) = self.by_key.get(&key) else {
            return false;
        };
        let mut similar = self.by_key.iter().filter(|(_, one)| cap.is_similar(one));
        if cap.is_similar(cap) && similar.clone().count() >= SHARING_CLIENTS_MIN {
            return similar.any(|(other, theirs)| theirs.is_reached(loads.get(*other)));
        }
        cap.is_reached(loads.get(key))
    }

    /// Reports whether a client or URL class is holding up others.
    pub(super) fn is_contested(&self, key: KeyIndex) -> bool {
        self.by_key.get(&key).is_some_and(|cap| cap.is_contested)
    }

    pub(super) fn is_any_pause_pending(&self, loads: &KeyLoads) -> bool {
        let mut caps = self.by_key.iter();
        caps.any(|(key, cap)| cap.has_pauses() && loads.get(*key) > 1)
    }

    pub(super) fn is_any_contested(&self) -> bool {
        self.by_key.values().any(|cap| cap.is_contested)
    }

    /// Reports whether a client or URL class is holding up others with nearly all places.
    pub(super) fn is_monopoly(&self, key: KeyIndex, loads: &KeyLoads) -> bool {
        self.is_contested(key) && self.has_nearly_all(key, loads)
    }

    /// Adjusts the caps of a group without an active adaptive limit, if that is due.
    pub(super) fn review<'w, H: 'w>(
        &mut self,
        loads: &KeyLoads,
        waiting: impl Iterator<Item = &'w QueueEntry<H>>,
        scarcity: Scarcity,
        now_micros: u64,
    ) {
        let interval = now_micros.abs_diff(self.reviewed_micros);
        if !self.is_due(now_micros) {
            return;
        }
        let speed = match scarcity.places {
            0 => ADAPTIVE_SPEEDUP,
            _ => 1,
        };
        // A key whose requests have become quick needs no cap.
        self.by_key.retain(|key, _| {
            let usage = loads.usage(*key);
            usage.begun <= 2 * usage.in_flight.max(1)
                && !(1..=scarcity.stranded).contains(&usage.long())
        });
        self.relax(loads, |_, _| speed, now_micros);
        self.by_key.retain(|_, cap| !cap.is_idle);
        // After a long interval, the counters cover the whole time since the queue was last in use.
        if interval > 4 * REVIEW_MICROS {
            self.costs.clear();
        } else {
            for url in KeyIndex::urls() {
                self.costs.entry(url).or_default().add(loads.usage(url));
            }
        }
        let client = Heaviest::find(KeyIndex::clients(), loads, scarcity.stranded);
        let url = Heaviest::find(KeyIndex::urls(), loads, scarcity.stranded);
        let waits = self.measure_waits(waiting, &client, &url, loads, scarcity);
        if let Some(key) = client.key
            && waits.for_client >= REVIEW_MICROS
        {
            self.by_key
                .retain(|other, _| *other == key || !other.is_client());
            self.tighten(key, loads.get(key), waits.for_client);
        }
        if let Some(key) = url.key
            && waits.for_url >= REVIEW_MICROS
        {
            self.tighten(key, loads.get(key), waits.for_url);
        }
        // Others have waited for a restart, or backends have joined since.
        if !scarcity.is_local {
            self.by_key
                .retain(|_, cap| scarcity.places <= 2 * cap.total);
        }
    }

    /// Adjusts the caps under the adaptive limit, where only the causes of waits have one.
    /// Returns true if others are held up.
    pub(super) fn review_causes<'w, H: 'w>(
        &mut self,
        finder: &CauseFinder,
        loads: &KeyLoads,
        waiting: impl Iterator<Item = &'w QueueEntry<H>>,
        pressure: BackendPressure,
        now_micros: u64,
    ) -> bool {
        let causes = &finder.causes();
        self.by_key.retain(|key, _| causes.contains(key));
        let least = PAUSED_LOAD * pressure.backends as f32 / finder.nodes() as f32;
        let least = least.clamp(*PAUSED_CAPS.start(), *PAUSED_CAPS.end());
        let speed = |key: KeyIndex, cap: &Cap| {
            if key.is_client() || cap.has_pauses() {
                CAUTIOUS_SPEEDUP
            } else {
                ADAPTIVE_SPEEDUP
            }
        };
        self.relax(loads, speed, now_micros);
        self.by_key
            .retain(|key, cap| !cap.is_idle || finder.is_flood(*key));
        let held: Vec<_> = causes.iter().map(|key| (*key, loads.usage(*key))).collect();
        let client = Heaviest::find(KeyIndex::clients(), loads, 0);
        for url in KeyIndex::urls() {
            loads.take_usage(url);
        }
        let waited = self.longest_wait_of_others(waiting, causes, &client, loads);
        let are_others_lost = Duration::from_micros(waited) > pressure.patience / 2;
        let are_long = held.iter().any(|(_, usage)| usage.long() > 0);
        for (key, IntervalLoad { in_flight, .. }) in held {
            self.restrain(key, finder, in_flight, pressure);
            let is_holding = are_long && in_flight > 0;
            if is_holding && waited >= REVIEW_MICROS {
                self.tighten(key, in_flight, waited);
            } else if let Some(cap) = self.by_key.get_mut(&key)
                && is_holding
                && pressure.is_late
                && in_flight as f32 <= cap.in_flight_max
            {
                // Otherwise it would rise until the windows are too small for the others.
                cap.lower(in_flight, REVIEW_MICROS, now_micros);
            }
            let is_paused = self.by_key.get(&key).is_some_and(Cap::has_pauses);
            if pressure.is_delayed || is_paused && are_others_lost {
                let cap = self.by_key.entry(key).or_insert(Cap::ONE);
                cap.work = finder.flooder_work(key);
                cap.is_stopped |= pressure.is_delayed;
                cap.back_off(least, now_micros);
            }
        }
        waited >= REVIEW_MICROS
    }

    /// Stops a flood while other clients give up, and the holder already while they are late. Such
    /// clients get a cap even if nobody waits, because the windows of a shared CPU are never full.
    fn restrain(
        &mut self,
        key: KeyIndex,
        finder: &CauseFinder,
        held: u32,
        pressure: BackendPressure,
    ) {
        let (is_flood, is_holder) = (finder.is_flood(key), finder.holder() == Some(key));
        let is_total = pressure.loss == ClientLoss::Total;
        if !is_holder && !(is_flood && (key.is_client() || is_total)) {
            return;
        }
        let cap = self.by_key.entry(key).or_insert(Cap {
            in_flight_max: held.max(1) as f32,
            ..Cap::ONE
        });
        if is_holder {
            cap.is_stopped = pressure.harms_clients();
        } else if pressure.loss > ClientLoss::Rare {
            cap.lower(0, STOPPED_MICROS, self.reviewed_micros);
            cap.is_stopped = true;
        }
    }

    /// Returns how long requests have waited that are not those of the `causes`.
    fn longest_wait_of_others<'w, H: 'w>(
        &mut self,
        waiting: impl Iterator<Item = &'w QueueEntry<H>>,
        causes: &[KeyIndex],
        client: &Heaviest,
        loads: &KeyLoads,
    ) -> u64 {
        self.is_starving = false;
        let mut longest = 0;
        for entry in waiting {
            let claim = &entry.claim;
            let waited = self.reviewed_micros.saturating_sub(entry.since_micros);
            let has_nothing = loads.get(claim.key()) == 0;
            self.is_starving |= has_nothing && waited >= REVIEW_MICROS;
            let is_cause = causes.iter().any(|cause| claim.has(*cause));
            if (has_nothing || client.may_be_proxy(claim.key())) && !is_cause {
                longest = longest.max(waited);
            }
        }
        longest
    }

    pub(super) fn is_due(&self, now_micros: u64) -> bool {
        now_micros.abs_diff(self.reviewed_micros) >= REVIEW_MICROS
    }

    pub(super) fn contains(&self, key: KeyIndex) -> bool {
        self.by_key.contains_key(&key)
    }

    /// Begins a review: raises the caps, and marks those that are no longer needed.
    fn relax(&mut self, loads: &KeyLoads, speed: impl Fn(KeyIndex, &Cap) -> u64, now_micros: u64) {
        self.reviewed_micros = now_micros;
        for (key, cap) in &mut self.by_key {
            cap.relax(loads.usage(*key), speed(*key, cap), now_micros);
        }
        self.total = KeyIndex::clients().map(|key| loads.get(key)).sum();
    }

    /// Finds how long requests have waited for the heaviest client and URL class.
    fn measure_waits<'w, H: 'w>(
        &mut self,
        waiting: impl Iterator<Item = &'w QueueEntry<H>>,
        client: &Heaviest,
        url: &Heaviest,
        loads: &KeyLoads,
        scarcity: Scarcity,
    ) -> Waits {
        self.is_starving = false;
        let mut waits = Waits::default();
        for entry in waiting {
            let claim = &entry.claim;
            let waited = self.reviewed_micros.saturating_sub(entry.since_micros);
            let is_local = scarcity.is_local && entry.subqueue.backend.is_some();
            let is_capped = self.is_reached(claim.url(), loads);
            // A flood must not get others capped.
            let has_nothing = loads.get(claim.key()) == 0;
            self.is_starving |= has_nothing && waited >= REVIEW_MICROS;
            if has_nothing && (client.is_major || is_local) && !is_capped {
                waits.for_client = waits.for_client.max(waited);
            }
            // Otherwise two caps could keep each other low.
            let waits_for_own_cap = scarcity.places == 0 && self.is_reached(claim.key(), loads);
            if !(has_nothing || client.may_be_proxy(claim.key())) || is_local || waits_for_own_cap {
                continue;
            }
            let outweighs = |key| self.outweighs(key, claim.url(), loads);
            if url.is_major && url.key.is_some_and(outweighs) {
                waits.for_url = waits.for_url.max(waited);
            }
        }
        waits
    }

    /// Reports whether the requests of a URL class take much longer than those of an `other`, or
    /// have nearly all places.
    fn outweighs(&self, url: KeyIndex, other: KeyIndex, loads: &KeyLoads) -> bool {
        let duration = |key| self.costs.get(&key).map_or(0.0, |cost| cost.duration());
        url != other && (duration(url) > 2.0 * duration(other) || self.has_nearly_all(url, loads))
    }

    fn has_nearly_all(&self, key: KeyIndex, loads: &KeyLoads) -> bool {
        4 * loads.get(key) > 3 * self.total
    }

    /// Lowers the cap of a key, after others have `waited` for the requests that it has `held`.
    fn tighten(&mut self, key: KeyIndex, held: u32, waited: u64) {
        let cap = self.by_key.entry(key).or_insert(Cap::ONE);
        cap.is_contested = true;
        cap.total = self.total;
        cap.lower(held, waited, self.reviewed_micros);
    }
}

impl KeyCost {
    fn add(&mut self, usage: IntervalLoad) {
        const KEPT: f32 = 0.95;
        self.in_flight = self.in_flight * KEPT + usage.in_flight as f32;
        self.begun = self.begun * KEPT + usage.begun as f32;
    }

    /// Returns the mean duration of a request in reviews, by Little's law.
    fn duration(self) -> f32 {
        self.in_flight / (self.begun + 0.5)
    }
}

impl Cap {
    const ONE: Cap = Cap {
        in_flight_max: 1.0,
        ceiling: 1.0,
        total: 0,
        is_contested: false,
        changed_micros: 0,
        rest_micros: 0,
        excess: 0.0,
        is_stopped: false,
        is_idle: false,
        work: None,
    };

    fn has_pauses(&self) -> bool {
        self.in_flight_max < 1.0
    }

    /// Reports whether both have pauses, and are for clients that may be part of the same flood.
    fn is_similar(&self, other: &Cap) -> bool {
        let both = self.work.zip(other.work);
        self.has_pauses()
            && other.has_pauses()
            && both.is_some_and(|(own, other)| own.max(other) < SIMILAR_WORK * own.min(other))
    }

    fn is_reached(&self, in_flight: u32) -> bool {
        in_flight >= (self.in_flight_max as u32).max(1) || self.excess > 0.0 || self.is_stopped
    }

    /// Sets the cap to half of the requests that its key has `held`, unless it has pauses.
    fn lower(&mut self, held: u32, waited: u64, now_micros: u64) {
        if self.has_pauses() {
            return;
        }
        self.in_flight_max = (held / 2).max(1) as f32;
        self.ceiling = self.ceiling.max((held as f32 * CEILING_SHARE).floor());
        self.changed_micros = now_micros;
        self.rest_micros = (waited * REST_FACTOR).min(REST_MICROS_MAX);
    }

    /// Lowers the cap to the `least`, because many nodes may have many times too much in flight.
    fn back_off(&mut self, least: f32, now_micros: u64) {
        self.changed_micros = now_micros;
        self.rest_micros = self.rest_micros.max(REST_MICROS_MAX / 3);
        if self.in_flight_max > least {
            self.ceiling = (self.in_flight_max.min(1.0) * CEILING_SHARE).max(least);
            self.in_flight_max = least;
        }
    }

    /// Raises the cap by a part of the requests that have begun, so the longer they take, the
    /// slower it rises.
    fn relax(&mut self, usage: IntervalLoad, speed: u64, now_micros: u64) {
        let is_resting = now_micros.abs_diff(self.changed_micros) < self.rest_micros / speed;
        let is_unused = 2 * usage.in_flight < self.in_flight_max as u32;
        self.is_idle = is_unused && !is_resting;
        self.is_contested = false;
        self.is_stopped = false;
        let has_pauses = self.has_pauses();
        self.excess = if has_pauses {
            let excess = self.excess + usage.in_flight.min(1) as f32 - self.in_flight_max;
            excess.clamp(0.0, EXCESS_MAX.min(PAUSE_MAX * self.in_flight_max))
        } else {
            0.0
        };
        if self.is_idle {
            return;
        }
        self.in_flight_max += usage.begun as f32 / 8.0 * self.in_flight_max.min(1.0);
        if !is_resting {
            self.in_flight_max += self.in_flight_max * speed as f32 / 64.0;
        } else if usage.begun <= usage.in_flight {
            self.in_flight_max = self.in_flight_max.min(self.ceiling);
        } else {
            self.ceiling = self.ceiling.max(self.in_flight_max);
        }
    }
}

impl Heaviest {
    /// Reports whether all clients may be behind this key.
    fn may_be_proxy(&self, key: KeyIndex) -> bool {
        self.is_major && self.key == Some(key)
    }

    fn find(keys: impl Iterator<Item = KeyIndex>, loads: &KeyLoads, stranded: u32) -> Heaviest {
        let mut total = 0;
        let mut most = stranded;
        let mut heaviest = None;
        for key in keys {
            let usage = loads.take_usage(key);
            total += usage.in_flight;
            if usage.long() > most {
                most = usage.long();
                heaviest = Some(key);
            }
        }
        Heaviest {
            key: heaviest,
            is_major: 6 * (most - stranded) + stranded >= total,
        }
    }
}
