//! The slots that a process has recently needed.

use std::time::Duration;

use super::super::Moment;

/// If this were longer, requests elsewhere would wait for slots that are no longer in use. If it
/// were shorter, slots would be lost in each pause of the traffic.
const INTERVAL: Duration = Duration::from_millis(300);

/// The most slots that were needed in the previous interval and in the current one.
#[derive(Default)]
pub(super) struct RecentNeed {
    intervals: [u32; 2],
    ends: Moment,
}

impl RecentNeed {
    /// Records the current demand and returns the recent maximum.
    pub(super) fn record(&mut self, needed: u32, now: Moment) -> u32 {
        if now >= self.ends {
            self.intervals = [self.intervals[1], 0];
            self.ends = now + INTERVAL;
        }
        self.intervals[1] = self.intervals[1].max(needed);
        self.intervals[0].max(self.intervals[1])
    }
}
