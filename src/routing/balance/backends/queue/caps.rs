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
//! Under the adaptive limit, the others may wait in the backends instead, because each of many
//! nodes sends one long request. A cap then falls below one, and leaves pauses between requests.

use std::collections::BTreeMap;

use super::claim::KeyIndex;
use super::loads::{IntervalLoad, KeyLoads};
use super::scheduler::QueueEntry;
use crate::backends::judgement::ClassSet;

/// Interval of the reviews. A request that is in flight for a whole interval is long, and one that
/// waits for as long is held up.
const REVIEW_MICROS: u64 = 500_000;

/// Some places stay free for this many times as long as others were held up.
const REST_FACTOR: u64 = 8;
const REST_MICROS_MAX: u64 = 60_000_000;

/// Without a fixed limit, caps relax this many times as fast. The requests that wait for a cap keep
/// the adaptive limit in force, which must end soon after its cause.
const ADAPTIVE_SPEEDUP: u64 = 4;

/// The lowest cap: a request in flight for this share of the time.
const CAP_MIN: f32 = 1.0 / 16.0;

/// After others were held up, a cap rests at this share of what was too much.
const CEILING_SHARE: f32 = 7.0 / 8.0;

/// A delay divides a cap of one by this, because many nodes may have many times too much in flight.
const BACK_OFF: f32 = 4.0;

/// The longest pause, in reviews. The time of a request in the queue of a backend counts too.
const PAUSE_MAX: f32 = 80.0;

/// Requests that take this many reviews longer than those of the quickest URL may be long polls.
const POLL_REVIEWS: f32 = 20.0;

/// Requests are costly if they take this many times as long as others.
const COSTLY_FACTOR: f32 = 1.5;

/// A delay pauses the slowest URL class, and those that take this share of its time.
const SLOWEST_SHARE: f32 = 0.6;

/// Which places of a group are scarce.
#[derive(Clone, Copy, Default)]
pub(crate) struct Scarcity {
    /// The classes that get no cap, because their long requests are usual, or may be polls.
    pub(super) exempt: ClassSet,
    /// The classes that are known to take far longer than others, even if a backlog hides it.
    pub(super) costly: ClassSet,
    /// The classes that may get pauses, because they could be the cause of a delay.
    pub(super) slower: ClassSet,
    /// Requests at backends that get no traffic. They may hang, but take no place from others.
    pub(super) stranded: u32,
    /// True if most backends have room, so that a session only waits for its own.
    pub(super) is_local: bool,
    /// The number of places under the fixed limits; 0 if there are none.
    pub(super) places: u32,
    /// True if requests wait in backends that other nodes use too, and the adaptive limit of this
    /// node cannot fall any further.
    pub(super) is_delayed: bool,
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

/// The requests of a client or URL class in about the last 20 reviews.
#[derive(Clone, Copy, Default)]
struct KeyCost {
    in_flight: f32,
    begun: f32,
}

#[derive(Clone, Copy, Default)]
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
    /// True if no request has begun since it was lowered for a delay.
    is_untried: bool,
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

impl Caps {
    pub(super) fn is_empty(&self) -> bool {
        self.by_key.is_empty() && !self.is_starving
    }

    pub(super) fn is_starving(&self) -> bool {
        self.is_starving
    }

    /// Reports whether a client or URL class may have no further request in flight.
    pub(super) fn is_reached(&self, key: KeyIndex, loads: &KeyLoads) -> bool {
        self.by_key.get(&key).is_some_and(|cap| {
            loads.get(key) >= (cap.in_flight_max as u32).max(1) || cap.excess > 0.0
        })
    }

    /// Reports whether a client or URL class is holding up others.
    pub(super) fn is_contested(&self, key: KeyIndex) -> bool {
        self.by_key.get(&key).is_some_and(|cap| cap.is_contested)
    }

    pub(super) fn is_any_contested(&self) -> bool {
        self.by_key.values().any(|cap| cap.is_contested)
    }

    /// Reports whether a client or URL class is holding up others with nearly all places.
    pub(super) fn is_monopoly(&self, key: KeyIndex, loads: &KeyLoads) -> bool {
        self.is_contested(key) && self.has_nearly_all(key, loads)
    }

    /// Adjusts the caps, if that is due.
    pub(super) fn review<'w, H: 'w>(
        &mut self,
        loads: &KeyLoads,
        waiting: impl Iterator<Item = &'w QueueEntry<H>>,
        scarcity: Scarcity,
        now_micros: u64,
    ) {
        self.by_key.retain(|key, cap| {
            let may_pause = key.is_in(scarcity.slower);
            if cap.has_pauses() {
                may_pause || key.is_client()
            } else {
                may_pause && scarcity.is_delayed || !key.is_in(scarcity.exempt)
            }
        });
        let interval = now_micros.abs_diff(self.reviewed_micros);
        if interval < REVIEW_MICROS {
            return;
        }
        self.reviewed_micros = now_micros;
        let stranded = scarcity.stranded;
        self.by_key
            .retain(|key, cap| cap.relax(loads.usage(*key), scarcity, now_micros));
        self.total = KeyIndex::clients().map(|key| loads.get(key)).sum();
        // After a long interval, the counters cover the whole time since the queue was last in use.
        if interval > 4 * REVIEW_MICROS {
            self.costs.clear();
        } else {
            self.add_costs(loads, scarcity);
        }
        let client = Heaviest::find(KeyIndex::clients(), loads, stranded);
        let classes = ClassSet::ALL
            .iter()
            .filter(|class| !scarcity.exempt.contains(*class));
        let url = Heaviest::find(classes.map(KeyIndex::from), loads, stranded);
        let waits = self.measure_waits(waiting, &client, &url, loads, scarcity);
        if let Some(key) = client.key
            && waits.for_client >= REVIEW_MICROS
        {
            // Under the adaptive limit, a delay can make any client look heavy for a moment.
            if scarcity.places > 0 {
                self.by_key
                    .retain(|other, _| *other == key || !other.is_client());
            }
            self.tighten(key, loads.get(key), waits.for_client);
        }
        if let Some(key) = url.key
            && waits.for_url >= REVIEW_MICROS
        {
            self.tighten(key, loads.get(key), waits.for_url);
        }
        if scarcity.is_delayed {
            self.relieve_backends(scarcity);
        }
        // Others have waited for a restart, or backends have joined since.
        if !scarcity.is_local {
            self.by_key
                .retain(|_, cap| scarcity.places <= 2 * cap.total);
        }
    }

    fn add_costs(&mut self, loads: &KeyLoads, scarcity: Scarcity) {
        let mut keys: Vec<_> = ClassSet::ALL.iter().map(KeyIndex::from).collect();
        // Only the adaptive limit compares the costs of clients.
        if scarcity.places == 0 {
            keys.extend(KeyIndex::clients().filter(|key| loads.get(*key) > 0));
        }
        for key in keys {
            self.costs.entry(key).or_default();
        }
        self.costs.retain(|key, cost| {
            cost.add(loads.usage(*key));
            !key.is_client() || cost.in_flight > 0.3
        });
    }

    /// Lowers the caps of the likely causes of a delay in the backends. Their requests in flight
    /// would not tell, because all requests are long meanwhile.
    fn relieve_backends(&mut self, scarcity: Scarcity) {
        let client = self.costly_client();
        let mut causes = self.costly_urls(client, scarcity);
        causes.extend(client);
        // A pause makes its cause look harmless.
        let paused = self.by_key.iter().filter(|(_, cap)| cap.excess > 0.0);
        causes.extend(paused.map(|(key, _)| *key));
        for key in causes {
            let cap = self.by_key.entry(key).or_insert(Cap {
                in_flight_max: 1.0,
                ..Cap::default()
            });
            cap.back_off(self.reviewed_micros);
        }
    }

    /// Returns the slowest URL classes that are in use, unless the requests of a costly `client` or
    /// a paused one are far slower.
    fn costly_urls(&self, client: Option<KeyIndex>, scarcity: Scarcity) -> Vec<KeyIndex> {
        let costs = || self.costs.iter().map(|(key, cost)| (*key, *cost));
        let urls = || costs().filter(|(key, cost)| !key.is_client() && cost.in_flight > 1.0);
        let quickest = urls()
            .map(|(_, url)| url.duration())
            .fold(f32::MAX, f32::min);
        let is_work = |key: KeyIndex, cost: KeyCost| {
            !key.is_in(scarcity.exempt) || cost.duration() < quickest + POLL_REVIEWS
        };
        let slower =
            || urls().filter(|(key, url)| key.is_in(scarcity.slower) && is_work(*key, *url));
        let is_suspect =
            |key: KeyIndex| key.is_client() && (client == Some(key) || self.is_paused(key));
        let suspects = slower().chain(costs().filter(|(key, _)| is_suspect(*key)));
        // Pausing polls frees no worker, so they must not draw the blame away from a flood.
        let may_be_polls = |key: KeyIndex, cost: KeyCost| {
            let is_busy_client = key.is_client() && cost.begun > 1.0;
            !is_busy_client && cost.duration() >= quickest + POLL_REVIEWS / 2.0
        };
        let slowest = suspects
            .filter(|(key, cost)| !may_be_polls(*key, *cost))
            .map(|(_, cost)| cost.duration())
            .fold(0.0, f32::max);
        let work = urls().filter(|(key, url)| is_work(*key, *url));
        let busiest = work.map(|(_, url)| url.in_flight).fold(0.0, f32::max);
        // If its clients leave early, the requests of a costly class look short here.
        let is_cause = |key: KeyIndex, url: KeyCost| {
            url.duration() >= SLOWEST_SHARE * slowest
                && (url.duration() > COSTLY_FACTOR * quickest
                    || url.in_flight >= busiest
                    || key.is_in(scarcity.costly))
        };
        slower()
            .filter_map(|(key, url)| is_cause(key, url).then_some(key))
            .collect()
    }

    fn is_paused(&self, key: KeyIndex) -> bool {
        self.by_key.get(&key).is_some_and(Cap::has_pauses)
    }

    /// Returns the client that has lately had twice as much in flight as any other, unless it only
    /// sends many ordinary requests, as the users behind one address do.
    fn costly_client(&self) -> Option<KeyIndex> {
        let (mut clients, urls): (Vec<_>, Vec<_>) =
            self.costs.iter().partition(|(key, _)| key.is_client());
        clients.sort_unstable_by(|one, other| other.1.in_flight.total_cmp(&one.1.in_flight));
        let [(&key, &cost), (_, second), ..] = clients[..] else {
            return None;
        };
        let rest = KeyCost {
            in_flight: urls.iter().map(|(_, url)| url.in_flight).sum::<f32>() - cost.in_flight,
            begun: (urls.iter().map(|(_, url)| url.begun).sum::<f32>() - cost.begun).max(0.0),
        };
        (rest.begun > 2.0
            && cost.in_flight > 2.0 * second.in_flight
            && cost.duration() > COSTLY_FACTOR * rest.duration())
        .then_some(key)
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
            // A flood must not get others capped. But all clients may be behind one address.
            let has_nothing = loads.get(claim.key()) == 0;
            self.is_starving |= has_nothing && waited >= REVIEW_MICROS;
            let is_proxy = client.is_major && client.key == Some(claim.key());
            let is_costly = |key: KeyIndex| key.is_in(scarcity.costly);
            let is_suspect = is_capped || url.key == Some(claim.url()) && is_costly(claim.url());
            if has_nothing && (client.is_major || is_local) && !is_suspect {
                waits.for_client = waits.for_client.max(waited);
            }
            // Otherwise two caps could keep each other low, and the adaptive limit in force.
            let waits_for_own_cap = self.is_paused(claim.url())
                || scarcity.places == 0 && self.is_reached(claim.key(), loads)
                || self.is_paused(claim.key());
            if !(has_nothing || is_proxy) || is_local || waits_for_own_cap {
                continue;
            }
            let outweighs = |key| {
                is_costly(key) && !is_costly(claim.url()) || self.outweighs(key, claim.url(), loads)
            };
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
        let cap = self.by_key.entry(key).or_insert(Cap {
            in_flight_max: 1.0,
            ceiling: 1.0,
            ..Cap::default()
        });
        cap.is_contested = true;
        if cap.has_pauses() {
            return;
        }
        cap.in_flight_max = (held / 2).max(1) as f32;
        cap.ceiling = cap.ceiling.max((held as f32 * CEILING_SHARE).floor());
        cap.total = self.total;
        cap.changed_micros = self.reviewed_micros;
        cap.rest_micros = (waited * REST_FACTOR).min(REST_MICROS_MAX);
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
    fn has_pauses(&self) -> bool {
        self.in_flight_max < 1.0
    }

    /// Lowers the cap below one, unless the last decrease has yet to show an effect, and lets it
    /// rest.
    fn back_off(&mut self, now_micros: u64) {
        self.changed_micros = now_micros;
        self.rest_micros = self.rest_micros.max(REST_MICROS_MAX / 3);
        if !std::mem::replace(&mut self.is_untried, true) {
            let share = self.in_flight_max.min(1.0);
            self.ceiling = (share * CEILING_SHARE).max(CAP_MIN);
            self.in_flight_max = (share / BACK_OFF).max(CAP_MIN);
        }
    }

    /// Raises the cap by a part of the requests that have begun, so the longer they take, the
    /// slower it rises. Returns false if it is no longer needed.
    fn relax(&mut self, usage: IntervalLoad, scarcity: Scarcity, now_micros: u64) -> bool {
        let speed = match scarcity.places {
            0 => ADAPTIVE_SPEEDUP,
            _ => 1,
        };
        let is_resting = now_micros.abs_diff(self.changed_micros) < self.rest_micros / speed;
        let is_unused = 2 * usage.in_flight < self.in_flight_max as u32;
        let is_quick = usage.begun > 2 * usage.in_flight.max(1)
            || (1..=scarcity.stranded).contains(&usage.long());
        if is_unused && !is_resting || is_quick {
            return false;
        }
        self.is_contested = false;
        self.is_untried &= usage.begun == 0;
        let has_pauses = self.has_pauses();
        self.excess = if has_pauses {
            let excess = self.excess + usage.in_flight.min(1) as f32 - self.in_flight_max;
            excess.clamp(0.0, PAUSE_MAX * self.in_flight_max)
        } else {
            0.0
        };
        self.in_flight_max += usage.begun as f32 / 8.0 * self.in_flight_max.min(1.0);
        if !is_resting {
            // Between rare requests, it takes longer to notice that there are too many.
            let steps = if has_pauses { 128.0 } else { 64.0 };
            self.in_flight_max += self.in_flight_max * speed as f32 / steps;
        } else if usage.begun <= usage.in_flight {
            self.in_flight_max = self.in_flight_max.min(self.ceiling);
        } else {
            self.ceiling = self.ceiling.max(self.in_flight_max);
        }
        true
    }
}

impl Heaviest {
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
