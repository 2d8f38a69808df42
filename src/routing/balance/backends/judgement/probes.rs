//! When an ejected backend gets its next probe.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::atomics::{AtomicStamp, MilliStamp};
use crate::backends::availability::ClientMark;

/// The wait before the first probe. It doubles with each probe, up to the second value.
const FIRST_WAIT_MILLIS: u32 = 1000;
const WAIT_MILLIS_MAX: u32 = 4000;

/// The longest wait before a request that cannot be repeated is a probe.
const LOSSY_WAIT_MILLIS_MAX: u32 = 60_000;

/// Number of clients that are remembered to have sent a probe.
const CLIENTS_MAX: u32 = 8;

/// The probes of one backend since it was ejected.
#[derive(Default)]
pub(super) struct ProbeSchedule {
    began: AtomicStamp,
    /// When the last probe was sent, or else when the ejection began.
    last: AtomicStamp,
    /// The least wait, in milliseconds.
    first_wait: AtomicU32,
    count: AtomicU32,
    /// A bit for each client that has lately sent a probe.
    clients: AtomicU64,
}

impl ProbeSchedule {
    /// Begins the schedule of an ejection that closely follows `repeats` others.
    pub(super) fn restart(&self, repeats: u32, longest: Duration, now: MilliStamp) {
        let doubled = FIRST_WAIT_MILLIS.saturating_mul(2_u32.saturating_pow(repeats));
        let longest = u32::try_from(longest.as_millis()).unwrap_or(u32::MAX);
        self.first_wait.store(doubled.min(longest), Relaxed);
        self.began.set(now);
        self.last.set(now);
        self.count.store(0, Relaxed);
        self.clients.store(0, Relaxed);
    }

    /// Reports whether a request of `client` may be the next probe.
    ///
    /// One that cannot be repeated is lost if the probe fails, so it is used only if no other has
    /// come for much longer. Clients that have sent a probe leave the next to others, or one that
    /// asks for a failing URL could keep the backend ejected.
    pub(super) fn is_due(&self, client: ClientMark, is_repeatable: bool, now: MilliStamp) -> bool {
        let mut wait = self.wait_millis();
        if !is_repeatable {
            let by_duration = (self.began.age(now) / 2).min(LOSSY_WAIT_MILLIS_MAX);
            wait = wait.max(by_duration).max(self.backoff_millis() * 5 / 2);
        }
        if self.clients.load(Relaxed) & bit(client) != 0 {
            wait = wait.saturating_add(wait / 4);
        }
        self.last.age(now) >= wait
    }

    /// Records that a request of `client` is a probe.
    pub(super) fn note(&self, client: ClientMark, now: MilliStamp) {
        self.last.set(now);
        self.count.fetch_add(1, Relaxed);
        if self.clients.fetch_or(bit(client), Relaxed).count_ones() >= CLIENTS_MAX {
            self.clients.store(bit(client), Relaxed);
        }
    }

    /// Makes the next probe due at once.
    pub(super) fn hasten(&self) {
        self.last.set(MilliStamp::NEVER);
    }

    /// Returns the time until the next probe is due.
    pub(super) fn remaining_millis(&self, now: MilliStamp) -> u32 {
        self.wait_millis().saturating_sub(self.last.age(now))
    }

    /// Reports whether the wait before the first probe is over.
    pub(super) fn has_waited(&self, now: MilliStamp) -> bool {
        self.ejected_millis(now) >= self.first_wait.load(Relaxed)
    }

    /// Returns for how long the backend has been ejected.
    pub(super) fn ejected_millis(&self, now: MilliStamp) -> u32 {
        self.began.age(now)
    }

    fn wait_millis(&self) -> u32 {
        self.backoff_millis().max(self.first_wait.load(Relaxed))
    }

    fn backoff_millis(&self) -> u32 {
        let factor = 2_u32.saturating_pow(self.count.load(Relaxed));
        FIRST_WAIT_MILLIS
            .saturating_mul(factor)
            .min(WAIT_MILLIS_MAX)
    }
}

fn bit(client: ClientMark) -> u64 {
    1 << client.bucket(u64::BITS as usize)
}
