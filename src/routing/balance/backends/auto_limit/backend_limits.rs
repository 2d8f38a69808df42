//! Limits single backends, for the requests that a session or a key ties to them.
//!
//! The limit of the group is not enough for those. A flood that is tied to one backend would keep
//! that full, while the quick responses of the others raise the limit.
//!
//! A backend that is only slow looks the same at first. So its limit holds back only those who may
//! be the cause: clients that have a place there already, and a URL class that crowds only there.

use std::collections::BTreeMap;
use std::time::Duration;

use weir_base::id::BackendSlot;

use super::controller::{PlaceId, size_step};
use super::proof::Proof;
use crate::backends::availability::ClientMark;
use crate::backends::judgement::{RequestProfile, UrlClass};

/// How long a backend counts as slower than its group. The finding may be due to a backlog.
const SLOW_MEMORY: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct BackendLimits {
    backends: BTreeMap<BackendSlot, BackendLimit>,
    /// The places at all backends.
    classes: PlaceCounts<UrlClass>,
    next_number: u64,
}

#[derive(Default)]
struct BackendLimit {
    size: f32,
    clients: PlaceCounts<ClientMark>,
    classes: PlaceCounts<UrlClass>,
    /// Runs while the size is minimal.
    proof: Option<Proof>,
    /// Its response time without a queue, if that was found to be longer than in the group.
    base: Duration,
    slow_until: Duration,
}

/// Numbers of places by their holder.
struct PlaceCounts<K> {
    held: BTreeMap<K, u32>,
    total: u32,
}

impl BackendLimits {
    /// The first place at a backend sets its limit to `size`.
    pub(super) fn take_place(&mut self, place: PlaceId, size: f32) {
        let limit = self.backends.entry(place.backend).or_insert(BackendLimit {
            size,
            ..BackendLimit::default()
        });
        limit.clients.add(place.client);
        limit.classes.add(place.class);
        self.classes.add(place.class);
        self.next_number = place.number + 1;
    }

    pub(super) fn return_place(&mut self, place: PlaceId) {
        if let Some(limit) = self.backends.get_mut(&place.backend) {
            limit.clients.remove(place.client);
            limit.classes.remove(place.class);
            self.classes.remove(place.class);
        }
    }

    /// Counts a place that has expired before any later request had a response.
    pub(super) fn count_overdue(&mut self, backend: BackendSlot) {
        if let Some(limit) = self.backends.get_mut(&backend) {
            limit.size = (limit.size - 0.5).max(1.0);
        }
    }

    /// Adjusts the limit of a backend to the time of a response. `base` is that of the group.
    pub(super) fn record_response(
        &mut self,
        place: PlaceId,
        took: Duration,
        base: Duration,
        now: Duration,
    ) {
        let Some(limit) = self.backends.get_mut(&place.backend) else {
            return;
        };
        limit.base = if now < limit.slow_until {
            limit.base.min(3 * took)
        } else {
            Duration::ZERO
        };
        let step = size_step(limit.size, base.max(limit.base), took);
        if step < 0.0 || 2.0 * limit.classes.total as f32 >= limit.size {
            limit.size = (limit.size + step).max(1.0);
        }
        if limit.size >= 2.0 {
            limit.proof = None;
            return;
        }
        let next = self.next_number;
        let proof = limit.proof.get_or_insert_with(|| Proof::new(took, next));
        if let Some(quickest) = proof.add(place.class, place.number, took, next) {
            limit.proof = None;
            limit.base = quickest;
            limit.slow_until = now + SLOW_MEMORY;
        }
    }

    /// Returns the response time of a backend without a queue. `base` is that of the group.
    pub(super) fn base(&self, backend: BackendSlot, base: Duration) -> Duration {
        let limit = self.backends.get(&backend);
        limit.map_or(base, |limit| limit.base.max(base))
    }

    /// Reports whether a request has to wait for the backend to which it is tied.
    pub(super) fn holds_back(&self, backend: BackendSlot, profile: RequestProfile) -> bool {
        let Some(limit) = self.backends.get(&backend) else {
            return false;
        };
        let (here, all_here) = (limit.classes.get(profile.class), limit.classes.total);
        let elsewhere = self.classes.get(profile.class) - here;
        let crowds_only_here = 2 * here > all_here && 4 * elsewhere < self.classes.total - all_here;
        all_here as f32 >= limit.size.round()
            && (limit.clients.get(profile.client) > 0 || crowds_only_here)
    }
}

impl<K: Ord> PlaceCounts<K> {
    fn get(&self, holder: K) -> u32 {
        self.held.get(&holder).copied().unwrap_or(0)
    }

    fn add(&mut self, holder: K) {
        *self.held.entry(holder).or_default() += 1;
        self.total += 1;
    }

    fn remove(&mut self, holder: K) {
        match self.held.get_mut(&holder) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(self.held.remove(&holder)),
        }
        self.total -= 1;
    }
}

impl<K> Default for PlaceCounts<K> {
    fn default() -> PlaceCounts<K> {
        PlaceCounts {
            held: BTreeMap::new(),
            total: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: Duration = Duration::from_millis(200);
    const HOT: BackendSlot = BackendSlot(0);

    fn request(class: u64, client: u64) -> RequestProfile {
        RequestProfile {
            class: class.into(),
            client: client.into(),
            is_repeatable: true,
        }
    }

    fn send(limits: &mut BackendLimits, backend: BackendSlot, profile: RequestProfile) -> PlaceId {
        let place = PlaceId {
            expires: Duration::MAX,
            number: limits.next_number,
            backend,
            class: profile.class,
            client: profile.client,
        };
        limits.take_place(place, 2.0);
        place
    }

    #[test]
    fn full_backend_holds_back_only_its_own_clients_and_a_url_that_crowds_there() {
        let mut limits = BackendLimits::default();
        let other = send(&mut limits, BackendSlot(1), request(1, 10));
        let first = send(&mut limits, HOT, request(0, 11));
        assert!(!limits.holds_back(HOT, request(0, 11)));
        send(&mut limits, HOT, request(0, 12));
        let are_held_back = |limits: &BackendLimits| {
            [request(1, 11), request(0, 13), request(1, 13)].map(|it| limits.holds_back(HOT, it))
        };
        assert_eq!(are_held_back(&limits), [true, true, false]);
        limits.return_place(other);
        send(&mut limits, BackendSlot(1), request(0, 10));
        assert_eq!(are_held_back(&limits), [true, false, false]);
        limits.return_place(first);
        assert_eq!(are_held_back(&limits), [false; 3]);
    }

    #[test]
    fn backend_that_is_slow_with_one_request_gets_more_again() {
        let mut limits = BackendLimits::default();
        let mut now = Duration::ZERO;
        let mut were_held_back = Vec::new();
        for _ in 0..8 {
            let place = send(&mut limits, HOT, request(0, 1));
            now += 10 * BASE;
            limits.record_response(place, 10 * BASE, BASE, now);
            were_held_back.push(limits.holds_back(HOT, request(0, 1)));
            limits.return_place(place);
        }
        assert!(were_held_back.contains(&true));
        assert_eq!(were_held_back.last(), Some(&false));
    }
}
