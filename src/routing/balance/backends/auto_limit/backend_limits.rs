//! Limits single backends, for the requests that a session or a key ties to them.
//!
//! The limit of the group is not enough for those. A flood that is tied to one backend would keep
//! that full, while the quick responses of the others raise the limit.
//!
//! A backend that is only slow looks the same at first. So a limit holds requests back only while
//! its backend gets more of them than the others do.

use std::collections::BTreeMap;
use std::time::Duration;

use weir_base::id::BackendSlot;

use super::controller::size_step;

/// The time constant with which the requests that were sent are forgotten.
const SENT_MEMORY: Duration = Duration::from_secs(4);

/// A backend may always get this many times the requests of the others.
const SHARE_MIN: f32 = 1.125;

/// A backend is slower than its group if a minimal limit has not made it quick within this time.
const PROVING_TIME: Duration = Duration::from_secs(5);

/// How long that counts. The finding may be due to a backlog.
const SLOW_MEMORY: Duration = Duration::from_secs(30);

/// Requests count as waiting for this long after one was held back. They are woken more often.
const WAITING_TIME: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct BackendLimits {
    backends: BTreeMap<BackendSlot, BackendLimit>,
    /// The sum of `sent`, and the number of backends that have lately been sent anything.
    sent: f32,
    in_use: u32,
    advanced: Duration,
    /// `None` until a request has been held back.
    waiting_until: Option<Duration>,
}

#[derive(Default)]
struct BackendLimit {
    size: f32,
    places: u32,
    /// The recent requests, divided by its weight.
    sent: f32,
    sent_at: Duration,
    waiting_until: Duration,
    /// Since when the size is minimal although clients get their responses.
    minimal_since: Option<Duration>,
    /// Its response time without a queue, if that was found to be longer than in the group.
    base: Duration,
    slow_until: Duration,
}

/// The times by which a response adjusts the limit of its backend.
#[derive(Clone, Copy)]
pub(super) struct LimitFeedback {
    pub(super) took: Duration,
    /// That of the backend's last responses.
    pub(super) typical: Duration,
    /// That of the group.
    pub(super) base: Duration,
    pub(super) patience: Duration,
}

impl BackendLimits {
    /// The first place at a backend sets its limit to `size`.
    pub(super) fn take_place(
        &mut self,
        backend: BackendSlot,
        weight: u32,
        size: f32,
        now: Duration,
    ) {
        let limit = self.backends.entry(backend).or_insert(BackendLimit {
            size,
            ..BackendLimit::default()
        });
        let step = 1.0 / weight.max(1) as f32;
        limit.places += 1;
        limit.sent += step;
        limit.sent_at = now;
        self.sent += step;
    }

    pub(super) fn return_place(&mut self, backend: BackendSlot) {
        if let Some(limit) = self.backends.get_mut(&backend) {
            limit.places -= 1;
        }
    }

    /// Counts a place that has expired before any later request had a response.
    pub(super) fn count_overdue(&mut self, backend: BackendSlot) {
        if let Some(limit) = self.backends.get_mut(&backend) {
            limit.size = (limit.size - 0.5).max(1.0);
        }
    }

    pub(super) fn advance(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.advanced, now));
        let kept = (-elapsed.div_duration_f32(SENT_MEMORY)).exp();
        (self.sent, self.in_use) = (0.0, 0);
        self.backends.retain(|_, limit| {
            limit.sent *= kept;
            self.sent += limit.sent;
            self.in_use += u32::from(now < limit.sent_at + SENT_MEMORY);
            limit.places > 0 || now < limit.sent_at + SLOW_MEMORY
        });
    }

    pub(super) fn record_response(
        &mut self,
        backend: BackendSlot,
        times: LimitFeedback,
        now: Duration,
    ) {
        let Some(limit) = self.backends.get_mut(&backend) else {
            return;
        };
        if now >= limit.slow_until {
            limit.base = Duration::ZERO;
        }
        let step = size_step(limit.size, times.base.max(limit.base), times.took);
        if step < 0.0 || 2.0 * limit.places as f32 >= limit.size {
            limit.size = (limit.size + step).max(1.0);
        }
        if limit.size >= 2.0 || times.typical > times.patience {
            limit.minimal_since = None;
        } else if now >= *limit.minimal_since.get_or_insert(now) + PROVING_TIME {
            // If the finding is wrong, clients must still get their responses in time.
            limit.base = times.typical.min(times.patience / 3);
            limit.slow_until = now + SLOW_MEMORY;
        }
    }

    /// Returns the response time of a backend without a queue. `base` is that of the group.
    pub(super) fn base(&self, backend: BackendSlot, base: Duration) -> Duration {
        let limit = self.backends.get(&backend);
        limit.map_or(base, |limit| limit.base.max(base))
    }

    /// Reports whether a request has to wait for the backend to which it is tied. Unless it
    /// `has_waited`, it does not overtake those that wait.
    pub(super) fn holds_back(
        &mut self,
        backend: BackendSlot,
        has_waited: bool,
        now: Duration,
    ) -> bool {
        let Some(limit) = self.backends.get_mut(&backend) else {
            return false;
        };
        let others = self.in_use.saturating_sub(1) as f32;
        let is_above_share = limit.sent * others > SHARE_MIN * (self.sent - limit.sent);
        if is_above_share && limit.places as f32 >= limit.size.round() {
            limit.waiting_until = now + WAITING_TIME;
            self.waiting_until = Some(limit.waiting_until);
            return true;
        }
        !has_waited && now < limit.waiting_until
    }

    pub(super) fn has_held_back(&self) -> bool {
        self.waiting_until.is_some()
    }

    pub(super) fn is_reached(&self, now: Duration) -> bool {
        self.waiting_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: Duration = Duration::from_millis(200);
    const HOT: BackendSlot = BackendSlot(0);

    /// Returns limits of one place, after two backends with these weights have got these requests.
    fn after(requests: [(u32, u32); 2]) -> BackendLimits {
        let mut limits = BackendLimits::default();
        for (backend, (weight, count)) in [HOT, BackendSlot(1)].into_iter().zip(requests) {
            for _ in 0..count {
                limits.take_place(backend, weight, 1.0, Duration::ZERO);
            }
        }
        limits.advance(Duration::ZERO);
        limits
    }

    #[test]
    fn only_a_backend_that_gets_more_than_its_share_is_limited() {
        for (requests, is_limited) in [
            ([(1, 11), (1, 10)], false),
            ([(1, 12), (1, 10)], true),
            ([(2, 20), (1, 10)], false),
            ([(1, 10), (2, 10)], true),
            ([(1, 10), (1, 0)], false),
        ] {
            let is_held_back = after(requests).holds_back(HOT, false, Duration::ZERO);
            assert_eq!(is_held_back, is_limited, "{requests:?}");
        }
    }

    #[test]
    fn new_request_does_not_overtake_one_that_was_held_back() {
        let mut limits = after([(1, 2), (1, 1)]);
        assert!(limits.holds_back(HOT, false, Duration::ZERO));
        (0..2).for_each(|_| limits.return_place(HOT));
        assert!(limits.holds_back(HOT, false, Duration::ZERO));
        assert!(!limits.holds_back(HOT, true, Duration::ZERO));
        assert!(!limits.holds_back(HOT, false, WAITING_TIME));
    }

    #[test]
    fn slow_backend_gets_more_places_again_unless_its_clients_give_up() {
        for (took, stays_limited) in [(5 * BASE, false), (20 * BASE, true)] {
            let mut limits = after([(1, 2), (1, 1)]);
            let times = LimitFeedback {
                took,
                typical: took,
                base: BASE,
                patience: 15 * BASE,
            };
            let end = 2 * PROVING_TIME;
            for number in 0..10 {
                limits.record_response(HOT, times, end * number / 10);
            }
            assert_eq!(limits.holds_back(HOT, true, end), stays_limited);
        }
    }
}
