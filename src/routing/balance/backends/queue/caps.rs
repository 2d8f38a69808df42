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
//! Under the adaptive limit that is not enough, because the backends have long queues at first.
//! There the limit's [`ClassVerdicts`] come first. Its slow classes share one cap, so that many of
//! them take no more workers than one.

use std::collections::BTreeMap;

use super::claim::KeyIndex;
use super::loads::{IntervalLoad, KeyLoads};
use super::scheduler::QueueEntry;
use crate::backends::auto_limit::ClassVerdicts;
use crate::backends::judgement::ClassSet;

/// Interval of the reviews. A request that is in flight for a whole interval is long, and one that
/// waits for as long is held up.
const REVIEW_MICROS: u64 = 500_000;

/// Some places stay free for this many times as long as others were held up.
const REST_FACTOR: u64 = 8;
const REST_MICROS_MAX: u64 = 60_000_000;

/// Slow classes that have sent nothing for this many reviews may send one request. So a class that
/// was wrongly found slow is not blocked by a request that hangs.
const BLOCKED_REVIEWS_MAX: u32 = 20;

/// Which places of a group are scarce.
#[derive(Clone, Copy, Default)]
pub(crate) struct Scarcity {
    /// The classes under the adaptive limit. If there are any, the others use no scarce place.
    pub(super) throttled: ClassSet,
    pub(super) verdicts: ClassVerdicts,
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
    client: Option<(KeyIndex, Cap)>,
    urls: BTreeMap<KeyIndex, Cap>,
    verdicts: ClassVerdicts,
    /// The requests in flight of each blocked class when the verdicts came.
    blocked: BTreeMap<KeyIndex, u32>,
    /// The cap of all slow classes together, and the reviews since one of them has sent a request.
    slow: Option<Cap>,
    blocked_reviews: u32,
    /// The slow classes that have had a turn, the latest last.
    slow_turns: Vec<KeyIndex>,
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
    for_slow: u64,
}

/// The key with the most long requests.
struct Heaviest {
    key: Option<KeyIndex>,
    /// True if those are a sixth of all requests in flight.
    is_major: bool,
}

impl Caps {
    pub(super) fn is_empty(&self) -> bool {
        self.client.is_none()
            && self.urls.is_empty()
            && self.slow.is_none()
            && self.verdicts.unproven.is_empty()
            && !self.is_starving
    }

    pub(super) fn is_starving(&self) -> bool {
        self.is_starving
    }

    /// Reports whether a client or URL class may have no further request in flight.
    pub(super) fn is_reached(&self, key: KeyIndex, loads: &KeyLoads) -> bool {
        if key.is_in(self.verdicts.unproven) {
            return loads.get(key) > self.blocked.get(&key).copied().unwrap_or(0);
        }
        let held = if key.is_in(self.verdicts.slow) {
            loads.joint_usage(self.verdicts.slow).in_flight
        } else {
            loads.get(key)
        };
        self.find(key)
            .is_some_and(|cap| held >= cap.in_flight_max as u32)
    }

    /// Returns the load by which a URL class waits for its turn. Slow classes take turns. Otherwise
    /// one with parked long polls could never show that its other requests are quick.
    pub(super) fn url_load(&self, url: KeyIndex, loads: &KeyLoads) -> u32 {
        if !self.is_slow(url) {
            return loads.get(url);
        }
        let position = self.slow_turns.iter().position(|other| *other == url);
        position.map_or(0, |position| position as u32 + 1)
    }

    pub(super) fn is_slow(&self, url: KeyIndex) -> bool {
        url.is_in(self.verdicts.slow)
    }

    pub(super) fn count_served(&mut self, url: KeyIndex) {
        let slow = self.verdicts.slow;
        if url.is_in(slow) {
            self.slow_turns
                .retain(|other| *other != url && other.is_in(slow));
            self.slow_turns.push(url);
        }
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
            _ if key.is_in(self.verdicts.slow) => self.slow.as_ref(),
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
        let is_throttled = !scarcity.throttled.is_empty();
        if std::mem::replace(&mut self.was_throttled, is_throttled) && !is_throttled {
            // The limit for which they were set has ended.
            *self = Caps::default();
            return;
        }
        self.adopt(scarcity.verdicts, loads);
        let interval = now_micros.abs_diff(self.reviewed_micros);
        if interval < REVIEW_MICROS {
            return;
        }
        self.reviewed_micros = now_micros;
        let stranded = scarcity.stranded;
        let slow = loads.joint_usage(self.verdicts.slow);
        self.relax(loads, slow, stranded);
        self.total = KeyIndex::clients().map(|key| loads.get(key)).sum();
        let classes = if is_throttled {
            scarcity.throttled
        } else {
            ClassSet::ALL
        };
        // After a long interval, the counters cover the whole time since the queue was last in use.
        if interval > 4 * REVIEW_MICROS || self.verdicts.is_draining {
            self.costs.clear();
        } else {
            for key in classes.iter().map(KeyIndex::from) {
                self.costs.entry(key).or_default().add(loads.usage(key));
            }
        }
        let client = Heaviest::find(KeyIndex::clients(), loads, stranded);
        let url = Heaviest::find(classes.iter().map(KeyIndex::from), loads, stranded);
        let waits = self.measure_waits(waiting, &client, &url, loads, scarcity);
        if let Some(key) = client.key
            && waits.for_client >= REVIEW_MICROS
        {
            let cap = self.tighten(self.find(key), loads.get(key), waits.for_client);
            self.client = Some((key, cap));
        }
        if let Some(key) = url.key
            && waits.for_url >= REVIEW_MICROS
            && !key.is_in(self.verdicts.quick)
        {
            let cap = self.tighten(self.urls.get(&key), loads.get(key), waits.for_url);
            self.urls.insert(key, cap);
        }
        self.review_slow(slow, waits.for_slow);
        // Others have waited for a restart, or backends have joined since.
        if !is_throttled && !scarcity.is_local {
            let is_outgrown = |cap: &Cap| scarcity.places > 2 * cap.total;
            self.client.take_if(|(_, cap)| is_outgrown(cap));
            self.urls.retain(|_, cap| !is_outgrown(cap));
        }
    }

    /// Frees the classes that have proved quick, and caps those that have proved slow.
    fn adopt(&mut self, verdicts: ClassVerdicts, loads: &KeyLoads) {
        let before = std::mem::replace(&mut self.verdicts, verdicts);
        let blocked = verdicts.blocked.iter().map(KeyIndex::from);
        self.blocked = blocked.map(|key| (key, loads.get(key))).collect();
        self.urls.retain(|key, _| !key.is_in(verdicts.quick));
        self.costs.retain(|key, _| !key.is_in(verdicts.quick));
        if verdicts.slow.is_empty() {
            self.slow = None;
            return;
        }
        let held = loads.joint_usage(verdicts.slow).in_flight;
        let all = verdicts.slow.union(before.slow);
        if all != before.slow {
            self.slow = Some(self.tighten(self.slow.as_ref(), held, REVIEW_MICROS));
        } else if all != verdicts.slow
            && let Some(cap) = &mut self.slow
        {
            // The others must not inherit the places of a class that had only parked requests.
            cap.in_flight_max = cap.in_flight_max.min(held.max(1) as f32);
            cap.ceiling = cap.ceiling.min(cap.in_flight_max);
        }
    }

    fn relax(&mut self, loads: &KeyLoads, slow: IntervalLoad, stranded: u32) {
        let now_micros = self.reviewed_micros;
        self.client
            .take_if(|(key, cap)| !cap.relax(loads.usage(*key), stranded, now_micros));
        self.urls
            .retain(|key, cap| cap.relax(loads.usage(*key), stranded, now_micros));
        self.slow
            .take_if(|cap| !cap.relax(slow, stranded, now_micros));
    }

    /// Finds how long requests have waited for the heaviest client and URL class, and for the slow
    /// classes.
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
            // A class on trial waits for its own request.
            let is_on_trial = is_capped && claim.url().is_in(self.verdicts.unproven);
            if !is_on_trial && url.is_major && url.key.is_some_and(outweighs) {
                waits.for_url = waits.for_url.max(waited);
            }
            if !is_capped && !claim.url().is_in(self.verdicts.slow) {
                waits.for_slow = waits.for_slow.max(waited);
            }
        }
        waits
    }

    /// Adjusts the cap of the slow classes, for which others have `waited`.
    fn review_slow(&mut self, usage: IntervalLoad, waited: u64) {
        let is_in_the_way = waited >= REVIEW_MICROS || self.verdicts.is_crowded;
        if is_in_the_way && !self.verdicts.slow.is_empty() {
            let waited = waited.max(REVIEW_MICROS);
            self.slow = Some(self.tighten(self.slow.as_ref(), usage.in_flight, waited));
        }
        self.blocked_reviews = match (usage.begun, self.slow) {
            (0, Some(_)) => self.blocked_reviews + 1,
            _ => 0,
        };
        if let Some(cap) = &mut self.slow
            && self.blocked_reviews >= BLOCKED_REVIEWS_MAX
        {
            cap.in_flight_max = cap.in_flight_max.max((usage.in_flight + 1) as f32);
        }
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
    fn relax(&mut self, usage: IntervalLoad, stranded: u32, now_micros: u64) -> bool {
        let is_resting = now_micros.abs_diff(self.changed_micros) < self.rest_micros;
        let is_unused = 2 * usage.in_flight < self.in_flight_max as u32;
        let is_quick =
            usage.begun > 2 * usage.in_flight.max(1) || (1..=stranded).contains(&usage.long());
        if is_unused && !is_resting || is_quick {
            return false;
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

#[cfg(test)]
mod tests {
    use weir_base::id::GroupSlot;
    use weir_config::{Priority, QueueOrder};

    use super::*;
    use crate::backends::judgement::UrlClass;
    use crate::backends::queue::claim::{Claim, UrlName};
    use crate::backends::queue::scheduler::{QueueScheduler, SubqueueId};

    fn claim(client: u64, class: UrlClass) -> Claim {
        Claim::from_hash(client, Priority::ALL[0]).with_class(class)
    }

    fn found_slow(classes: &[UrlClass]) -> ClassVerdicts {
        ClassVerdicts {
            slow: classes.iter().copied().collect(),
            ..ClassVerdicts::default()
        }
    }

    #[test]
    fn newest_request_of_a_slow_class_goes_first() {
        let class = UrlClass::from(0);
        let mut scheduler = QueueScheduler::new(KeyLoads::default());
        let scarcity = Scarcity {
            verdicts: found_slow(&[class]),
            ..Scarcity::default()
        };
        scheduler.review_caps(scarcity, 0);
        for number in 0..3 {
            let entry = QueueEntry {
                subqueue: SubqueueId::new(GroupSlot(0)),
                number,
                claim: claim(number, class),
                url: UrlName::default(),
                since_micros: 0,
                holder: (),
            };
            scheduler.push(entry, QueueOrder::Auto);
        }
        assert_eq!(scheduler.next_wakeup().unwrap().number, 2);
    }

    #[test]
    fn blocked_class_on_trial_sends_only_one_more_request() {
        let class = UrlClass::from(0);
        let loads = KeyLoads::default();
        loads.count_sent(&claim(0, class));
        let verdicts = ClassVerdicts {
            unproven: ClassSet::ALL,
            blocked: ClassSet::ALL,
            ..ClassVerdicts::default()
        };
        let mut caps = Caps::default();
        caps.adopt(verdicts, &loads);
        assert!(!caps.is_reached(class.into(), &loads));
        loads.count_sent(&claim(1, class));
        assert!(caps.is_reached(class.into(), &loads));
    }

    #[test]
    fn parked_requests_cost_a_slow_class_no_turn_and_give_others_no_places() {
        let classes = [0, 1].map(UrlClass::from);
        let [polled, costly] = classes.map(KeyIndex::from);
        let loads = KeyLoads::default();
        for client in 0..10 {
            loads.count_sent(&claim(client, classes[0]));
        }
        let mut caps = Caps::default();
        caps.adopt(found_slow(&classes), &loads);
        for (served, next) in [(costly, polled), (polled, costly), (costly, polled)] {
            caps.count_served(served);
            assert!(caps.url_load(next, &loads) < caps.url_load(served, &loads));
        }
        caps.adopt(found_slow(&classes[1..]), &loads);
        loads.count_sent(&claim(10, classes[1]));
        assert!(caps.is_reached(costly, &loads));
    }
}
