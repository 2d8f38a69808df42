//! Keeps places free from a client or URL whose requests take long.
//!
//! The order of the queue is not enough against those. They take every place that is free for a
//! moment, and the next quick request then waits until one of them ends. So when others have to
//! wait, the client and the URL class with the most long requests each get a cap below what they
//! hold. A cap rises again while no others wait, and ends when it is no longer reached.

use super::claim::KeyIndex;
use super::loads::KeyLoads;
use super::scheduler::QueueEntry;
use crate::backends::judgement::ClassSet;

/// Interval of the reviews. A request that is in flight for a whole interval is long, and one that
/// waits for as long is held up.
const REVIEW_MICROS: u64 = 500_000;

/// Some places stay free for this many times as long as others were held up.
const REST_FACTOR: u64 = 8;
const REST_MICROS_MAX: u64 = 60_000_000;

/// Which places of a group are scarce.
#[derive(Clone, Copy, Default)]
pub(crate) struct Scarcity {
    /// The classes under the adaptive limit. If there are any, the others use no scarce place.
    pub(super) throttled: ClassSet,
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
    was_throttled: bool,
    /// True if a client with nothing in flight was held up at the last review.
    is_starving: bool,
    /// All requests in flight at the last review.
    total: u32,
    client: Option<Cap>,
    url: Option<Cap>,
}

#[derive(Clone, Copy)]
struct Cap {
    key: KeyIndex,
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

/// The key with the most long requests.
struct Heaviest {
    key: Option<KeyIndex>,
    /// True if those are a sixth of all requests in flight.
    is_major: bool,
}

impl Caps {
    pub(super) fn is_empty(&self) -> bool {
        self.client.is_none() && self.url.is_none() && !self.is_starving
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
        self.is_contested(key) && 4 * loads.get(key) > 3 * self.total
    }

    fn find(&self, key: KeyIndex) -> Option<&Cap> {
        self.client
            .iter()
            .chain(&self.url)
            .find(|cap| cap.key == key)
    }

    /// Adjusts the caps, if that is due.
    pub(super) fn review<'w, H: 'w>(
        &mut self,
        loads: &KeyLoads,
        waiting: impl Iterator<Item = &'w QueueEntry<H>>,
        scarcity: Scarcity,
        now_micros: u64,
    ) {
        let is_throttled = !scarcity.throttled.is_empty();
        if std::mem::replace(&mut self.was_throttled, is_throttled) && !is_throttled {
            // The limit for which they were set has ended.
            *self = Caps::default();
            return;
        }
        if now_micros.abs_diff(self.reviewed_micros) < REVIEW_MICROS {
            return;
        }
        self.reviewed_micros = now_micros;
        let stranded = scarcity.stranded;
        self.client = self
            .client
            .and_then(|cap| cap.relax(loads, stranded, now_micros));
        self.url = self
            .url
            .and_then(|cap| cap.relax(loads, stranded, now_micros));
        self.total = KeyIndex::clients().map(|key| loads.get(key)).sum();
        let classes = if is_throttled {
            scarcity.throttled
        } else {
            ClassSet::ALL
        };
        let client = Heaviest::find(KeyIndex::clients(), loads, stranded);
        let url = Heaviest::find(classes.iter().map(KeyIndex::from), loads, stranded);
        self.is_starving = false;
        let mut wait_for_client = 0;
        let mut wait_for_url = 0;
        for entry in waiting {
            let claim = &entry.claim;
            let waited = now_micros.saturating_sub(entry.since_micros);
            let is_local = scarcity.is_local && entry.subqueue.backend.is_some();
            // A flood must not get others capped. But all clients may be behind one address.
            let has_nothing = loads.get(claim.key()) == 0;
            self.is_starving |= has_nothing && waited >= REVIEW_MICROS;
            let is_proxy = client.is_major && client.key == Some(claim.key());
            if has_nothing && (client.is_major || is_local) && !self.is_reached(claim.url(), loads)
            {
                wait_for_client = wait_for_client.max(waited);
            }
            if (has_nothing || is_proxy)
                && url.is_major
                && !is_local
                && url.key != Some(claim.url())
            {
                wait_for_url = wait_for_url.max(waited);
            }
        }
        for (cap, heaviest, waited) in [
            (&mut self.client, client, wait_for_client),
            (&mut self.url, url, wait_for_url),
        ] {
            if let Some(key) = heaviest.key
                && waited >= REVIEW_MICROS
            {
                let held = loads.get(key);
                let earlier = cap
                    .filter(|cap| cap.key == key)
                    .map_or(1.0, |cap| cap.ceiling);
                *cap = Some(Cap {
                    key,
                    in_flight_max: (held / 2).max(1) as f32,
                    ceiling: earlier.max((held * 7 / 8) as f32),
                    total: self.total,
                    is_contested: true,
                    changed_micros: now_micros,
                    rest_micros: (waited * REST_FACTOR).min(REST_MICROS_MAX),
                });
            }
            // Others have waited for a restart, or backends have joined since.
            if !is_throttled && !scarcity.is_local {
                cap.take_if(|cap| scarcity.places > 2 * cap.total);
            }
        }
    }
}

impl Cap {
    /// Raises the cap by a part of the requests that have begun, so the longer they take, the
    /// slower it rises.
    fn relax(mut self, loads: &KeyLoads, stranded: u32, now_micros: u64) -> Option<Cap> {
        let usage = loads.usage(self.key);
        let is_resting = now_micros.abs_diff(self.changed_micros) < self.rest_micros;
        let is_unused = 2 * usage.in_flight < self.in_flight_max as u32;
        let is_quick =
            usage.begun > 2 * usage.in_flight.max(1) || (1..=stranded).contains(&usage.long());
        if is_unused && !is_resting || is_quick {
            return None;
        }
        self.is_contested = false;
        self.in_flight_max += usage.begun as f32 / 8.0;
        if !is_resting {
            self.in_flight_max += self.in_flight_max / 64.0;
        } else if usage.begun <= usage.in_flight {
            self.in_flight_max = self.in_flight_max.min(self.ceiling);
        } else {
            self.ceiling = self.ceiling.max(self.in_flight_max);
        }
        Some(self)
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
