//! Limits the log lines about an output that fails and recovers, perhaps with every other request.

use std::time::Instant;

use weir_base::time::throttle::Throttle;

/// Decides which failures and recoveries of one output are logged.
#[derive(Default)]
pub struct OutageLog {
    warnings: Throttle<Instant>,
    /// True if the last line was a warning.
    is_failing: bool,
}

impl OutageLog {
    /// Records a failure; returns whether to log it.
    pub fn failed(&mut self, now: Instant) -> bool {
        if self.is_failing || !self.warnings.admit(now) {
            return false;
        }
        self.is_failing = true;
        true
    }

    /// Records a success; returns whether to log that the output has recovered.
    pub fn succeeded(&mut self) -> bool {
        std::mem::take(&mut self.is_failing)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn output_that_fails_every_other_time_causes_two_lines_a_minute() {
        let mut log = OutageLog::default();
        let start = Instant::now();
        let mut lines = 0;
        for second in 0..180 {
            lines += usize::from(log.failed(start + Duration::from_secs(second)));
            lines += usize::from(log.succeeded());
        }
        assert_eq!(lines, 6);
    }

    #[test]
    fn lasting_outage_soon_after_a_short_one_is_logged_once() {
        let mut log = OutageLog::default();
        let start = Instant::now();
        assert!(log.failed(start) && log.succeeded());
        let logged = (1..300).filter(|second| log.failed(start + Duration::from_secs(*second)));
        assert!(logged.eq([60]));
    }
}
