//! Limits the log lines about changes of status in one group: a name may have thousands of
//! addresses, and a backend can report another status with each heartbeat.

use std::cell::Cell;
use std::time::Duration;

use crate::Moment;

/// Time in which a group may have [`LINES_MAX`] lines.
const WINDOW: Duration = Duration::from_secs(10);

const LINES_MAX: u32 = 50;

/// The log lines of a group in the current window.
#[derive(Clone, Default)]
pub(crate) struct TransitionLog {
    ends: Cell<Moment>,
    written: Cell<u32>,
    left_out: Cell<u32>,
}

impl TransitionLog {
    /// Counts a line; returns whether it may be written.
    pub(crate) fn admits(&self, now: Moment) -> bool {
        if now >= self.ends.get() && self.left_out.get() == 0 {
            self.ends.set(now + WINDOW);
            self.written.set(0);
        }
        let is_admitted = self.written.get() < LINES_MAX;
        let count = if is_admitted {
            &self.written
        } else {
            &self.left_out
        };
        count.set(count.get().saturating_add(1));
        is_admitted
    }

    pub(crate) fn has_left_out(&self) -> bool {
        self.left_out.get() > 0
    }

    /// Returns the number of lines that were left out, once their window has ended.
    fn take_left_out(&self, now: Moment) -> Option<u32> {
        let left_out = self.left_out.get();
        let is_due = left_out > 0 && now >= self.ends.get();
        is_due.then(|| self.left_out.take())
    }

    /// Logs how often `subject` has changed without a line of its own.
    pub(crate) fn log_left_out(&self, group: &str, subject: &str, now: Moment) {
        if let Some(count) = self.take_left_out(now) {
            tracing::warn!(
                "group {group}: {subject} has changed {count} more times; see weir ctl backend list"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_of_changes_are_some_lines_and_a_number() {
        let log = TransitionLog::default();
        let at = Duration::from_secs;
        let admitted = |now| (0..4000).filter(|_| log.admits(at(now))).count();
        assert_eq!([1, 2, 3].map(admitted), [50, 0, 0]);
        assert_eq!(log.take_left_out(at(10)), None);
        assert_eq!(log.take_left_out(at(11)), Some(11_950));
        assert_eq!(log.take_left_out(at(12)), None);
        assert_eq!(admitted(12), 50);
    }
}
