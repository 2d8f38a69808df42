//! A timing wheel: sets and fires deadlines of many keys in constant time.
//!
//! Time is counted in ticks. A key may be in the wheel more than once; the owner of the key
//! remembers which tick is valid and ignores the other firings. So postponing a deadline, which
//! happens on every request, costs nothing at that moment: the old entry fires at its time, and the
//! owner then sets a new one. Bringing a deadline forward costs one insertion. Deadlines beyond the
//! horizon fire at the horizon, and their owner sets them again. See Varghese and Lauck 1987,
//! scheme 4.

use crate::slab::Key;

const SLOTS: usize = 8192;

/// The horizon is a multiple of this many ticks. So distant deadlines share few slots, each of
/// which has an allocation.
const HORIZON_STEP: u64 = 64;

/// Keys by the tick at which they fire.
pub struct TimerWheel {
    slots: Vec<Vec<Key>>,
    /// The last tick that was fired.
    now: u64,
    len: usize,
}

impl TimerWheel {
    /// Creates an empty wheel at tick `now`.
    #[must_use]
    pub fn new(now: u64) -> TimerWheel {
        TimerWheel {
            slots: vec![Vec::new(); SLOTS],
            now,
            len: 0,
        }
    }

    /// Sets `key` to fire at `tick`. If that is past, it fires at the next tick; if it is beyond
    /// the horizon, at the horizon. Returns the tick at which it will fire.
    #[cold]
    pub fn insert(&mut self, tick: u64, key: Key) -> u64 {
        let horizon = (self.now + SLOTS as u64 - 1) / HORIZON_STEP * HORIZON_STEP;
        let tick = tick.clamp(self.now + 1, horizon);
        self.slots[tick as usize % SLOTS].push(key);
        self.len += 1;
        tick
    }

    /// Advances to tick `now`, and appends the tick and key of expired entries to `due`, until that
    /// has `count_max` of them. The next call continues with the rest.
    pub fn advance(&mut self, now: u64, due: &mut Vec<(u64, Key)>, count_max: usize) {
        if self.len == 0 {
            self.now = self.now.max(now);
            return;
        }
        while self.now < now {
            let tick = self.now + 1;
            let slot = &mut self.slots[tick as usize % SLOTS];
            let count = slot.len().min(count_max.saturating_sub(due.len()));
            self.len -= count;
            due.extend(slot.drain(slot.len() - count..).map(|key| (tick, key)));
            if !slot.is_empty() {
                return;
            }
            // If slots kept their memory, each would grow to its busiest tick ever. Thousands of
            // small allocations would also keep the pages of past bursts from being returned.
            *slot = Vec::new();
            self.now = tick;
        }
    }

    /// Returns the tick of the first entry among the next `within` ticks.
    #[must_use]
    pub fn next_within(&self, within: u64) -> Option<u64> {
        if self.len == 0 {
            return None;
        }
        let ahead = self.now + 1..=self.now + within.min(SLOTS as u64 - 1);
        ahead
            .into_iter()
            .find(|tick| !self.slots[*tick as usize % SLOTS].is_empty())
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(index: u32) -> Key {
        Key::new(index, 0)
    }

    #[test]
    fn keys_fire_in_order_at_their_ticks() {
        let mut wheel = TimerWheel::new(100);
        assert_eq!(wheel.insert(103, key(3)), 103);
        assert_eq!(wheel.insert(101, key(1)), 101);
        assert_eq!(wheel.insert(50, key(0)), 101, "a past tick fires next");
        let mut due = Vec::new();
        wheel.advance(102, &mut due, usize::MAX);
        assert_eq!(due, vec![(101, key(1)), (101, key(0))]);
        due.clear();
        wheel.advance(103, &mut due, usize::MAX);
        assert_eq!(due, vec![(103, key(3))]);
        assert!(wheel.is_empty());
    }

    #[test]
    fn deadline_beyond_the_horizon_fires_at_the_horizon() {
        let mut wheel = TimerWheel::new(0);
        let at = wheel.insert(1_000_000, key(1));
        assert_eq!(at, SLOTS as u64 - HORIZON_STEP);
        let mut due = Vec::new();
        wheel.advance(at - 1, &mut due, usize::MAX);
        assert!(due.is_empty());
        wheel.advance(at, &mut due, usize::MAX);
        assert_eq!(due.len(), 1);
    }

    #[test]
    fn next_within_returns_the_earliest_tick() {
        let mut wheel = TimerWheel::new(7);
        assert_eq!(wheel.next_within(10), None);
        wheel.insert(20, key(0));
        wheel.insert(15, key(1));
        assert_eq!(wheel.next_within(7), None);
        assert_eq!(wheel.next_within(8), Some(15));
        wheel.advance(15, &mut Vec::new(), usize::MAX);
        assert_eq!(wheel.next_within(u64::MAX), Some(20));
    }

    #[test]
    fn crowded_tick_fires_in_parts() {
        let mut wheel = TimerWheel::new(0);
        for index in 0..25 {
            wheel.insert(3, key(index));
        }
        for (count, next) in [(10, Some(3)), (10, Some(3)), (5, None)] {
            let mut due = Vec::new();
            wheel.advance(9, &mut due, 10);
            assert_eq!((due.len(), wheel.next_within(1)), (count, next));
        }
    }

    #[test]
    fn memory_follows_the_entries_and_not_the_age_of_the_wheel() {
        let mut wheel = TimerWheel::new(0);
        for now in 0..2 * SLOTS as u64 {
            wheel.advance(now, &mut Vec::new(), usize::MAX);
            wheel.insert(now + 10, key(0));
        }
        let allocated = wheel.slots.iter().filter(|slot| slot.capacity() > 0);
        assert_eq!((allocated.count(), wheel.len()), (10, 10));
    }

    #[test]
    fn every_key_fires_once_after_a_long_sleep() {
        let mut wheel = TimerWheel::new(0);
        for index in 0..500 {
            wheel.insert(u64::from(index) + 1, key(index));
        }
        let mut due = Vec::new();
        wheel.advance(100_000, &mut due, usize::MAX);
        assert_eq!(due.len(), 500);
        assert!(due.is_sorted_by_key(|(tick, _)| *tick));
    }
}
