//! Collects the responses that show whether backends are full or only slow.
//!
//! A few slow responses show nothing, because they may all have waited behind the same work. But a
//! request that is sent after the response to another finds that work gone. So the evidence for
//! slow backends is a *series*: requests of one URL class, each sent after the previous response.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::backends::judgement::UrlClass;

/// A series is complete with this many responses. Two may still come from different backlogs.
const SERIES_LENGTH: u32 = 3;

pub(super) struct Proof {
    before: Duration,
    /// The number of the first place that counts.
    first: u64,
    quickest: Duration,
    series: BTreeMap<UrlClass, RequestSeries>,
}

#[derive(Default)]
struct RequestSeries {
    length: u32,
    /// The number of the first place that can continue it.
    next: u64,
}

impl Proof {
    pub(super) fn new(before: Duration, first: u64) -> Proof {
        Proof {
            before,
            first,
            quickest: Duration::MAX,
            series: BTreeMap::new(),
        }
    }

    /// The time that responses took when it began.
    pub(super) fn before(&self) -> Duration {
        self.before
    }

    /// Adds the response for the place with this `number`; `next` is the number of the next place
    /// to be taken. Returns the quickest of all times once a series is complete.
    pub(super) fn add(
        &mut self,
        class: UrlClass,
        number: u64,
        took: Duration,
        next: u64,
    ) -> Option<Duration> {
        if number < self.first {
            return None;
        }
        self.quickest = self.quickest.min(took);
        let series = self.series.entry(class).or_default();
        if number >= series.next {
            series.length += 1;
            series.next = next;
        }
        (series.length >= SERIES_LENGTH).then_some(self.quickest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_successive_requests_of_one_class_complete_it() {
        let [page, search] = [0, 1].map(UrlClass::from);
        let seconds = Duration::from_secs;
        let mut proof = Proof::new(seconds(5), 1);
        // The first is from before the proof, and the others were sent together.
        for number in 0..6 {
            assert_eq!(proof.add(page, number, seconds(2 + number), 6), None);
        }
        assert_eq!(proof.add(search, 6, seconds(8), 7), None);
        assert_eq!(proof.add(page, 7, seconds(4), 8), None);
        assert_eq!(proof.add(page, 8, seconds(4), 9), Some(seconds(3)));
    }
}
