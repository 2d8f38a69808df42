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

/// A class is costly in part after this many long responses with no more than [`LONG_MEMORY`]
/// between them.
const LONG_RESPONSES_MIN: u8 = 3;
const LONG_MEMORY: Duration = Duration::from_secs(60);

/// What a limit has found out about its classes, for the caps of the queue.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClassVerdicts {
    /// These have had no timely response yet, and get one request at a time.
    pub(crate) unproven: ClassSet,
    /// These have sent nothing for long. One more request may go, so that a request that hangs does
    /// not block its class.
    pub(crate) blocked: ClassSet,
    /// These keep workers for long, and share one cap.
    pub(crate) slow: ClassSet,
    /// These have mostly had quick responses of late and are not costly in part, so they need no
    /// cap.
    pub(crate) quick: ClassSet,
    /// True while the backends work off their queues, so that all classes seem costly.
    pub(crate) is_draining: bool,
    /// True if other requests are late at a backend that works for slow classes. They then wait
    /// there instead of in the queue.
    pub(crate) is_crowded: bool,
}

#[derive(Default)]
pub(super) struct ClassRecords(BTreeMap<UrlClass, ClassRecord>);

#[derive(Default)]
struct ClassRecord {
    stage: ClassStage,
    /// Quick responses raise it by two, and others lower it by one unless they may have waited.
    score: i8,
    /// When it last got a place.
    sent: Duration,
    /// True if it takes long even on a good day. That is no sign of trouble.
    is_usually_long: bool,
    /// Its recent long responses, and the time of the last.
    long_responses: u8,
    long_at: Duration,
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
    pub(super) fn count_timely(&mut self, class: UrlClass, is_quick: bool, may_have_waited: bool) {
        let record = self.0.entry(class).or_default();
        if is_quick {
            record.add_score(2);
        } else if !may_have_waited {
            record.add_score(-1);
        }
        if is_quick || record.stage == ClassStage::Unproven {
            record.stage = ClassStage::Proven;
        }
    }

    /// Counts all classes as active. Under a small limit, some have had no turn for long.
    pub(super) fn renew(&mut self, now: Duration) {
        self.0.values_mut().for_each(|record| record.sent = now);
    }

    pub(super) fn is_slow(&self, class: UrlClass) -> bool {
        self.0
            .get(&class)
            .is_some_and(|record| record.stage == ClassStage::Slow)
    }

    /// Ends the suspicion against a class.
    pub(super) fn clear(&mut self, class: UrlClass) {
        self.0.entry(class).or_default().stage = ClassStage::Proven;
    }

    /// Counts a request that is overdue although it has not waited behind others.
    pub(super) fn count_overdue(&mut self, class: UrlClass) {
        let record = self.0.entry(class).or_default();
        record.add_score(-1);
        if record.score < 0 && !record.is_usually_long {
            record.stage = ClassStage::Slow;
        }
    }

    /// Counts the response to an overdue request. One that took very long may be a long poll, which
    /// keeps no worker.
    pub(super) fn count_long(&mut self, class: UrlClass, took: Duration, now: Duration) {
        self.count_overdue(class);
        if took <= AbandonedWork::HELD_MAX {
            let record = self.0.entry(class).or_default();
            record.long_responses = record.recent_long_responses(now).saturating_add(1);
            record.long_at = now;
        }
    }

    /// Returns the classes that are slow, or may still turn out to be.
    pub(super) fn suspects(&self, now: Duration) -> ClassSet {
        self.select(|record| {
            self.is_on_trial(record, now)
                || record.stage == ClassStage::Slow && record.is_active(now)
        })
    }

    /// A single class has no others to harm, so it needs no trial.
    fn is_on_trial(&self, record: &ClassRecord, now: Duration) -> bool {
        record.stage == ClassStage::Unproven
            && self.0.len() > 1
            && !record.is_usually_long
            && record.is_active(now)
    }

    pub(super) fn verdicts(&self, is_draining: bool, now: Duration) -> ClassVerdicts {
        ClassVerdicts {
            unproven: self.select(|record| self.is_on_trial(record, now)),
            blocked: self.select(|record| now >= record.sent + AbandonedWork::HELD_MAX),
            slow: self.select(|record| record.stage == ClassStage::Slow),
            quick: self.select(|record| {
                record.score > 0 && record.recent_long_responses(now) < LONG_RESPONSES_MIN
            }),
            is_draining,
            is_crowded: false,
        }
    }

    /// Returns verdicts that give each suspect one request at a time, and the others any number.
    pub(super) fn trials_of_suspects(&self, now: Duration) -> ClassVerdicts {
        let suspects = self.suspects(now);
        ClassVerdicts {
            unproven: suspects,
            slow: ClassSet::default(),
            quick: ClassSet::from_bits(!suspects.to_bits()),
            ..self.verdicts(true, now)
        }
    }

    fn select(&self, condition: impl Fn(&ClassRecord) -> bool) -> ClassSet {
        let selected = self.0.iter().filter(|(_, record)| condition(record));
        selected.map(|(class, _)| *class).collect()
    }
}

impl ClassRecord {
    /// A class with requests gets a place at the latest when it is [`ClassVerdicts::blocked`].
    fn is_active(&self, now: Duration) -> bool {
        now < self.sent + 2 * AbandonedWork::HELD_MAX
    }

    fn recent_long_responses(&self, now: Duration) -> u8 {
        if now < self.long_at + LONG_MEMORY {
            self.long_responses
        } else {
            0
        }
    }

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
    fn class_is_on_trial_until_it_responds() {
        let (mut records, [page, other, _]) = three_classes();
        records.count_timely(other, false, false);
        for (now, is_blocked) in [(2 * SECOND, false), (11 * SECOND, true)] {
            let verdicts = records.verdicts(true, now);
            assert_eq!(Vec::from_iter(verdicts.unproven.iter()), [page]);
            assert_eq!(verdicts.blocked.contains(page), is_blocked);
        }
    }

    #[test]
    fn only_a_class_without_quick_responses_becomes_slow() {
        let (mut records, classes @ [page, search, _]) = three_classes();
        records.count_timely(page, true, false);
        for _ in 0..5 {
            records.count_timely(page, false, true);
        }
        for class in classes {
            records.count_overdue(class);
        }
        let slow = records.verdicts(false, SECOND).slow;
        assert_eq!(Vec::from_iter(slow.iter()), [search]);
        records.count_timely(search, true, false);
        assert!(records.verdicts(false, SECOND).slow.is_empty());
    }

    #[test]
    fn quick_responses_excuse_long_polls_but_not_costly_requests() {
        let (mut records, [page, search, _]) = three_classes();
        for (class, took) in [(page, 30 * SECOND), (search, 8 * SECOND)].repeat(3) {
            records.count_long(class, took, SECOND);
            records.count_timely(class, true, false);
        }
        let quick = |now| Vec::from_iter(records.verdicts(false, now).quick.iter());
        assert_eq!(quick(2 * SECOND), [page]);
        assert_eq!(quick(SECOND + LONG_MEMORY), [page, search]);
    }
}
