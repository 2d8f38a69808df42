//! The requests in flight of each client and each URL class.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};

use super::claim::{COUNTERS, Claim, KeyIndex};

/// The lower half of a counter has the requests in flight. The upper half has those that began
/// since [`KeyLoads::take_usage`].
const IN_FLIGHT: u64 = u32::MAX as u64;
const BEGUN: u64 = 1 << 32;

/// The counters of a group; woken tickets count as well. They are allocated at their first use, and
/// a clone has the same ones.
#[derive(Clone, Default)]
pub(crate) struct KeyLoads(Arc<OnceLock<Box<[AtomicU64]>>>);

/// The requests of a key in an interval.
#[derive(Clone, Copy)]
pub(super) struct IntervalLoad {
    pub(super) in_flight: u32,
    pub(super) begun: u32,
}

impl From<u64> for IntervalLoad {
    fn from(counts: u64) -> IntervalLoad {
        IntervalLoad {
            in_flight: counts as u32,
            begun: (counts / BEGUN) as u32,
        }
    }
}

impl IntervalLoad {
    /// Returns how many requests must have been in flight for the whole interval.
    pub(super) fn long(self) -> u32 {
        self.in_flight.saturating_sub(self.begun)
    }
}

impl KeyLoads {
    pub(crate) fn count_sent(&self, claim: &Claim) {
        self.add(claim, BEGUN + 1);
    }

    pub(crate) fn count_woken(&self, claim: &Claim) {
        self.add(claim, 1);
    }

    pub(crate) fn down(&self, client: KeyIndex, url: KeyIndex) {
        self.counter(client).fetch_sub(1, SeqCst);
        self.counter(url).fetch_sub(1, SeqCst);
    }

    pub(crate) fn get(&self, key: KeyIndex) -> u32 {
        self.counter(key).load(SeqCst) as u32
    }

    pub(super) fn usage(&self, key: KeyIndex) -> IntervalLoad {
        IntervalLoad::from(self.counter(key).load(SeqCst))
    }

    /// Returns the usage of a key, and begins the next interval.
    pub(super) fn take_usage(&self, key: KeyIndex) -> IntervalLoad {
        let counter = self.counter(key);
        let mut counts = counter.load(SeqCst);
        if counts >= BEGUN {
            counts = counter.fetch_and(IN_FLIGHT, SeqCst);
        }
        IntervalLoad::from(counts)
    }

    fn add(&self, claim: &Claim, amount: u64) {
        self.counter(claim.key()).fetch_add(amount, SeqCst);
        self.counter(claim.url()).fetch_add(amount, SeqCst);
    }

    fn counter(&self, key: KeyIndex) -> &AtomicU64 {
        let counters = self
            .0
            .get_or_init(|| (0..COUNTERS).map(|_| AtomicU64::new(0)).collect());
        &counters[key.index()]
    }
}
