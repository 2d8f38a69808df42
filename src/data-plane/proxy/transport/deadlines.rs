//! When the connections of a worker time out.

use std::time::Duration;

use weir_base::limits::DEADLINES_MAX;
use weir_base::slab::{Key, Slab};
use weir_base::time::ticks::{noticed_at, ticks, until};
use weir_base::time::timer_wheel::TimerWheel;

use super::conn::{Conn, ConnTimer, NEVER};

pub(super) struct Deadlines {
    wheel: TimerWheel,
    /// Expired entries of the timer wheel in reverse order: the earliest is last.
    due: Vec<(u64, Key)>,
}

impl Default for Deadlines {
    fn default() -> Deadlines {
        Deadlines {
            wheel: TimerWheel::new(0),
            due: Vec::new(),
        }
    }
}

impl Deadlines {
    /// Borrows the deadline of the connection with this timer and key, at the tick `now`.
    #[inline(always)]
    pub(super) fn for_conn<'a>(
        &'a mut self,
        timer: &'a mut ConnTimer,
        key: Key,
        now: u64,
    ) -> ConnDeadline<'a> {
        ConnDeadline {
            wheel: &mut self.wheel,
            timer,
            key,
            now,
        }
    }

    /// Collects deadlines that have passed, for [`Deadlines::next_due`]. Those beyond
    /// [`DEADLINES_MAX`] are left for the next iterations.
    pub(super) fn collect_due(&mut self, now: u64) {
        if self.due.is_empty() {
            self.wheel.advance(now, &mut self.due, DEADLINES_MAX);
            self.due.reverse();
        }
    }

    /// Returns the next connection whose deadline has passed.
    pub(super) fn next_due(&mut self, conns: &mut Slab<Conn>, now: u64) -> Option<Key> {
        while let Some((tick, key)) = self.due.pop() {
            // The entry may belong to a connection that is gone, or to an earlier deadline.
            let Some(conn) = conns.find_mut(key) else {
                continue;
            };
            if conn.timer.fires != tick || conn.state.is_closed() {
                continue;
            }
            conn.timer.fires = NEVER;
            if conn.timer.deadline == NEVER {
                continue;
            }
            if conn.timer.deadline > now {
                conn.timer.fires = self.wheel.insert(conn.timer.deadline, key);
                continue;
            }
            conn.timer.deadline = NEVER;
            return Some(key);
        }
        None
    }

    /// Returns the time until the next deadline may pass, at most `most`.
    pub(super) fn time_to_next(&self, most: Duration, now_micros: u64) -> Duration {
        if !self.due.is_empty() {
            return Duration::ZERO;
        }
        let next = self.wheel.next_within(ticks(most));
        next.map_or(most, |tick| most.min(until(tick, now_micros)))
    }
}

/// The deadline of one connection.
pub(super) struct ConnDeadline<'a> {
    wheel: &'a mut TimerWheel,
    timer: &'a mut ConnTimer,
    key: Key,
    now: u64,
}

impl ConnDeadline<'_> {
    /// Moves the deadline to `wait` ticks from now. Usually that is later than before, so the
    /// existing entry in the timer wheel suffices.
    #[inline(always)]
    pub(super) fn set(&mut self, wait: u64) {
        let tick = noticed_at(self.now.saturating_add(wait), self.now);
        self.timer.deadline = tick;
        if tick < self.timer.fires {
            self.timer.fires = self.wheel.insert(tick, self.key);
        }
    }

    pub(super) fn clear(&mut self) {
        self.timer.deadline = NEVER;
    }
}
