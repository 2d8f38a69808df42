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

/// Without a fixed limit, requests wait only for a restart or a reported capacity, so caps relax
/// this many times as fast.
const UNLIMITED_SPEEDUP: u64 = 4;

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

#[derive(Default)]
pub(super) struct Caps {
    reviewed_micros: u64,
    /// True if a client with nothing in flight was held up at the last review.
    is_starving: bool,
    /// All requests in flight at the last review.
    total: u32,
    client: Option<(KeyIndex, Cap)>,
    urls: BTreeMap<KeyIndex, Cap>,
    costs: BTreeMap<KeyIndex, UrlCost>,
}

/// The requests of a URL class in about the last 20 reviews.
#[derive(Clone, Copy, Default)]
struct UrlCost {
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
        self.client.is_none() && self.urls.is_empty() && !self.is_starving
    }

    pub(super) fn is_starving(&self) -> bool {
        self.is_starving
    }

    /// Reports whether a client or URL class may have no further request in flight.
    pub(super) fn is_reached(&self, key: KeyIndex, loads: &KeyLoads) -> bool {
        self.find(key)
            .is_some_and(|cap| loads.get(key) >= cap.in_flight_max as u32)
    }

    /// Reports whether a client or URL class is holding up others.
    pub(super) fn is_contested(&self, key: KeyIndex) -> bool {
        self.find(key).is_some_and(|cap| cap.is_contested)
    }

    /// Reports whether a client or URL class is holding up others with nearly all places.
    pub(super) fn is_monopoly(&self, key: KeyIndex, loads: &KeyLoads) -> bool {
        self.is_contested(key) && self.has_nearly_all(key, loads)
    }

    fn find(&self, key: KeyIndex) -> Option<&Cap> {
        match &self.client {
            Some((client, cap)) if *client == key => Some(cap),
            _ => self.urls.get(&key),
        }
    }

    /// Adjusts the caps, if that is due.
    pub(super) fn review<'w, H: 'w>(
        &mut self,
        loads: &KeyLoads,
        waiting: impl Iterator<Item = &'w QueueEntry<H>>,
        scarcity: Scarcity,
        now_micros: u64,
    ) {
        let interval = now_micros.abs_diff(self.reviewed_micros);
        if interval < REVIEW_MICROS {
            return;
        }
        self.reviewed_micros = now_micros;
        let stranded = scarcity.stranded;
        self.relax(loads, scarcity);
        self.total = KeyIndex::clients().map(|key| loads.get(key)).sum();
        // After a long interval, the counters cover the whole time since the queue was last in use.
        if interval > 4 * REVIEW_MICROS {
            self.costs.clear();
        } else {
            for key in ClassSet::ALL.iter().map(KeyIndex::from) {
                self.costs.entry(key).or_default().add(loads.usage(key));
            }
        }
        let client = Heaviest::find(KeyIndex::clients(), loads, stranded);
        let classes = ClassSet::ALL.iter();
        let url = Heaviest::find(classes.map(KeyIndex::from), loads, stranded);
        let waits = self.measure_waits(waiting, &client, &url, loads, scarcity);
        if let Some(key) = client.key
            && waits.for_client >= REVIEW_MICROS
        {
            let cap = self.tighten(self.find(key), loads.get(key), waits.for_client);
            self.client = Some((key, cap));
        }
        if let Some(key) = url.key
            && waits.for_url >= REVIEW_MICROS
        {
            let cap = self.tighten(self.urls.get(&key), loads.get(key), waits.for_url);
            self.urls.insert(key, cap);
        }
        // Others have waited for a restart, or backends have joined since.
        if !scarcity.is_local {
            let is_outgrown = |cap: &Cap| scarcity.places > 2 * cap.total;
            self.client.take_if(|(_, cap)| is_outgrown(cap));
            self.urls.retain(|_, cap| !is_outgrown(cap));
        }
    }

    fn relax(&mut self, loads: &KeyLoads, scarcity: Scarcity) {
        let now_micros = self.reviewed_micros;
        self.client
            .take_if(|(key, cap)| !cap.relax(loads.usage(*key), scarcity, now_micros));
        self.urls
            .retain(|key, cap| cap.relax(loads.usage(*key), scarcity, now_micros));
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
            if has_nothing && (client.is_major || is_local) && !is_capped {
                waits.for_client = waits.for_client.max(waited);
            }
            if !(has_nothing || is_proxy) || is_local {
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

    /// Returns the cap that replaces an `earlier` one, after others have `waited` for the requests
    /// that are `held`.
    fn tighten(&self, earlier: Option<&Cap>, held: u32, waited: u64) -> Cap {
        let earlier = earlier.map_or(1.0, |cap| cap.ceiling);
        Cap {
            in_flight_max: (held / 2).max(1) as f32,
            ceiling: earlier.max((held * 7 / 8) as f32),
            total: self.total,
            is_contested: true,
            changed_micros: self.reviewed_micros,
            rest_micros: (waited * REST_FACTOR).min(REST_MICROS_MAX),
        }
    }
}

impl UrlCost {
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
    /// Raises the cap by a part of the requests that have begun, so the longer they take, the
    /// slower it rises. Returns false if it is no longer needed.
    fn relax(&mut self, usage: IntervalLoad, scarcity: Scarcity, now_micros: u64) -> bool {
        let speed = match scarcity.places {
            0 => UNLIMITED_SPEEDUP,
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
        self.in_flight_max += usage.begun as f32 / 8.0;
        if !is_resting {
            self.in_flight_max += self.in_flight_max * speed as f32 / 64.0;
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
