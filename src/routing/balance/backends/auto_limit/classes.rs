//! Tells the URL classes that have become slow from those that only wait behind them.
//!
//! In a full backend all requests take long, so their times show nothing. The difference is that a
//! victim gets a quick response as soon as it finds a free worker, and a slow class never does.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::backends::attempt::AbandonedWork;
use crate::backends::judgement::{ClassSet, UrlClass};

/// The bounds of [`ClassRecord::score`].
const SCORE_MIN: i8 = -6;
const SCORE_MAX: i8 = 4;

/// What a limit has found out about its classes, for the caps of the queue.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClassVerdicts {
    /// These have had no timely response yet, and get one request at a time.
    pub(crate) unproven: ClassSet,
    /// These keep workers for long, and share one cap.
    pub(crate) slow: ClassSet,
    /// These have mostly had quick responses of late, and need no cap.
    pub(crate) quick: ClassSet,
    /// True while the backends work off their queues, so that all classes seem costly.
    pub(crate) is_draining: bool,
}

#[derive(Default)]
pub(super) struct ClassRecords(BTreeMap<UrlClass, ClassRecord>);

#[derive(Default)]
struct ClassRecord {
    stage: ClassStage,
    /// Quick responses raise it by two, and others lower it by one.
    score: i8,
    /// When it last got a place.
    sent: Duration,
    /// True if it takes long even on a good day. That is no sign of trouble.
    is_usually_long: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum ClassStage {
    #[default]
    Unproven,
    Proven,
    Slow,
}

impl ClassRecords {
    pub(super) fn count_sent(&mut self, class: UrlClass, is_usually_long: bool, now: Duration) {
        let record = self.0.entry(class).or_default();
        record.sent = now;
        record.is_usually_long = is_usually_long;
    }

    /// Counts a response that came before its place expired.
    pub(super) fn count_timely(&mut self, class: UrlClass, is_quick: bool) {
        let record = self.0.entry(class).or_default();
        record.add_score(if is_quick { 2 } else { -1 });
        if is_quick || record.stage == ClassStage::Unproven {
            record.stage = ClassStage::Proven;
        }
    }

    /// Counts a request that is overdue although it has not waited behind others.
    pub(super) fn count_overdue(&mut self, class: UrlClass) {
        let record = self.0.entry(class).or_default();
        record.add_score(-1);
        if record.score < 0 && !record.is_usually_long {
            record.stage = ClassStage::Slow;
        }
    }

    pub(super) fn has_slow(&self) -> bool {
        self.0
            .values()
            .any(|record| record.stage == ClassStage::Slow)
    }

    pub(super) fn verdicts(&self, is_draining: bool, now: Duration) -> ClassVerdicts {
        // A single class has no others to harm. And a request that hangs must not block its class.
        let is_on_trial = |record: &ClassRecord| {
            self.0.len() > 1
                && !record.is_usually_long
                && now < record.sent + AbandonedWork::HELD_MAX
        };
        ClassVerdicts {
            unproven: self
                .select(|record| record.stage == ClassStage::Unproven && is_on_trial(record)),
            slow: self.select(|record| record.stage == ClassStage::Slow),
            quick: self.select(|record| record.score > 0),
            is_draining,
        }
    }

    fn select(&self, condition: impl Fn(&ClassRecord) -> bool) -> ClassSet {
        let selected = self.0.iter().filter(|(_, record)| condition(record));
        selected.map(|(class, _)| *class).collect()
    }
}

impl ClassRecord {
    fn add_score(&mut self, step: i8) {
        self.score = (self.score + step).clamp(SCORE_MIN, SCORE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns records in which three classes have each sent a request. The last is usually long.
    fn three_classes() -> (ClassRecords, [UrlClass; 3]) {
        let classes = [0, 1, 2].map(|index| ClassSet::ALL.iter().nth(index).unwrap());
        let mut records = ClassRecords::default();
        for class in classes {
            records.count_sent(class, class == classes[2], SECOND);
        }
        (records, classes)
    }

    #[test]
    fn class_is_on_trial_until_it_responds_or_has_hung_for_long() {
        let (mut records, [page, other, _]) = three_classes();
        records.count_timely(other, false);
        let unproven = |now| Vec::from_iter(records.verdicts(true, now).unproven.iter());
        assert_eq!(unproven(2 * SECOND), [page]);
        assert_eq!(unproven(11 * SECOND), []);
    }

    #[test]
    fn only_a_class_without_quick_responses_becomes_slow() {
        let (mut records, classes @ [page, search, _]) = three_classes();
        records.count_timely(page, true);
        for class in classes {
            records.count_overdue(class);
        }
        let slow = records.verdicts(false, SECOND).slow;
        assert_eq!(Vec::from_iter(slow.iter()), [search]);
        records.count_timely(search, true);
        assert!(!records.has_slow());
    }
}
