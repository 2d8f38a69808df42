//! Decides when requests stop waiting for slots that are in use elsewhere.
//!
//! This process's view of the others can be one report out of date. A client whose request has just
//! ended elsewhere may send its next one here, and must not be rejected because of its own previous
//! request. So a limit counts as exhausted only when a shortage has outlasted the next report.

use std::time::Duration;

use tokio::time::Instant;

/// Time in which a report of every other node or process arrives. They are sent every 100 ms.
const CONFIRMED_AFTER: Duration = Duration::from_millis(180);

/// A time in which this process lacks slots while all the others are in use.
#[derive(Default)]
pub(super) struct SlotShortage {
    /// The first and the last time at which slots were short.
    span: Option<(Instant, Instant)>,
}

impl SlotShortage {
    /// Records whether slots were lacking since the last call, and returns whether the shortage is
    /// confirmed. Calls may follow each other closely, so a single one without a lack does not end
    /// it.
    pub(super) fn lasts(&mut self, is_short: bool, now: Instant) -> bool {
        if is_short {
            let first = self.span.map_or(now, |(first, _)| first);
            self.span = Some((first, now));
        } else {
            self.span
                .take_if(|(_, last)| now >= *last + CONFIRMED_AFTER);
        }
        self.is_confirmed()
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.span
            .is_some_and(|(first, last)| last >= first + CONFIRMED_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortage_counts_after_it_has_outlasted_a_report_and_until_it_has_paused() {
        let start = Instant::now();
        let mut shortage = SlotShortage::default();
        for (millis, is_short, lasts) in [
            (0, true, false),
            (100, true, false),
            (200, true, true),
            (201, false, true),
            (400, false, false),
            (500, true, false),
        ] {
            let now = start + Duration::from_millis(millis);
            assert_eq!(shortage.lasts(is_short, now), lasts, "at {millis} ms");
        }
    }
}
