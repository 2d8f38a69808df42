//! Detects that clients give up while requests wait in a queue.
//!
//! The oldest request is then the one whose client leaves next, so serving it wastes the backend.
//! Rejected: serving the newest first whenever a queue persists, because patient clients then run
//! into the queue's timeout. For the same reason that timeout does not count as a loss.

use std::time::Duration;

/// A queue that has not been empty for this long is congested.
const CONGESTED_AFTER: Duration = Duration::from_millis(500);
/// Arrivals and losses are counted in this many periods, which together last a second.
const PERIODS: u64 = 4;
const PERIOD_MICROS: u64 = 1_000_000 / PERIODS;
/// Clients give up if more than one in this many requests is lost.
const LOST_ONE_IN: u64 = 10;

/// The recent arrivals and losses of a queue, since it was last empty.
#[derive(Default)]
pub(super) struct Losses {
    since_micros: u64,
    periods: [Period; PERIODS as usize],
}

#[derive(Clone, Copy, Default)]
struct Period {
    number: u64,
    arrived: u64,
    lost: u64,
}

impl Losses {
    /// Starts counting for a queue that was empty until now.
    pub(super) fn new(now_micros: u64) -> Losses {
        Losses {
            since_micros: now_micros,
            ..Losses::default()
        }
    }

    pub(super) fn count_arrival(&mut self, now_micros: u64) {
        self.period(now_micros).arrived += 1;
    }

    /// Counts a request whose client has left, or for which the queue had no room.
    pub(super) fn count_loss(&mut self, now_micros: u64) {
        self.period(now_micros).lost += 1;
    }

    /// Returns how long the queue has not been empty, if it is congested.
    pub(super) fn congested_for(&self, now_micros: u64) -> Option<Duration> {
        let lasted = Duration::from_micros(now_micros.saturating_sub(self.since_micros));
        (lasted >= CONGESTED_AFTER).then_some(lasted)
    }

    pub(super) fn clients_give_up(&self, now_micros: u64) -> bool {
        let current = now_micros / PERIOD_MICROS;
        let mut arrived = 0;
        let mut lost = 0;
        for period in &self.periods {
            // The clock of another worker may be slightly ahead.
            if period.number.abs_diff(current) < PERIODS {
                arrived += period.arrived;
                lost += period.lost;
            }
        }
        self.congested_for(now_micros).is_some() && lost * LOST_ONE_IN > arrived
    }

    fn period(&mut self, now_micros: u64) -> &mut Period {
        let number = now_micros / PERIOD_MICROS;
        let period = &mut self.periods[(number % PERIODS) as usize];
        if period.number != number {
            *period = Period {
                number,
                ..Period::default()
            };
        }
        period
    }
}
