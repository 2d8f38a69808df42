//! Finds the size of a limit that is in force.
//!
//! It begins with a few places, so that the backends can work off their queues. If responses then
//! get quicker, the backends were full. From there on the limit keeps responses at about twice the
//! *base*, which is their time without a queue, much as FAST TCP does (Wei et al., 2006). If they
//! do not, the backends seem to be only slow. The limit then *opens* for every URL class that
//! responds in about that time, and ends when none is left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weir_base::id::BackendSlot;

use super::backend_limits::{BackendLimits, LimitFeedback};
use super::classes::{ClassRecords, ClassVerdicts};
use super::detector::{LATE_MIN, OverloadEvidence, WORK_MIN};
use super::proof::Proof;
use super::slowdown::SlowdownSigns;
use crate::backends::judgement::{ClassSet, UrlClass};

/// The fewest responses in a [`ControlPeriod`].
const SAMPLES: u32 = 4;

/// The most places that a limit begins with.
const SMALL: f32 = 6.0;

/// A place is free again after this many base times, so that long polls, uploads and hung requests
/// do not use the limit up.
const HELD_BASES: u32 = 8;
const HELD_MIN: Duration = Duration::from_secs(1);

/// An open limit has more places than its requests can take.
const OPEN_PLACES: u32 = 1 << 20;

/// An open limit holds back a class that takes this many times as long as the backends seem to.
const SUSPECT_FACTOR: u32 = 10;

/// A response within this many base times is quick.
const QUICK_BASES: u32 = 3;

/// How long a backend counts as crowded after a late response: until the caps are reviewed.
const CROWDED_MIN: Duration = Duration::from_millis(500);

/// The time that other nodes may need to start their limits.
const PROVING_MIN: Duration = Duration::from_millis(1500);

/// The shortest [`ControlPeriod`].
const PERIOD_MIN: Duration = Duration::from_secs(3);

/// The limit ends when it has hardly been reached for this long.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// The time that backends may need to work off their queues.
const DRAINING_MAX: Duration = Duration::from_secs(15);

pub(super) struct LimitController {
    size: f32,
    first_size: f32,
    base: Duration,
    /// It bounds a limit without `evidence`.
    first_base: Duration,
    /// `None` if a previous process has started the limit.
    evidence: Option<OverloadEvidence>,
    stage: ControlStage,
    /// The earliest time at which it may open.
    due: Duration,
    /// Until then, suspect classes explain a limit that is minimal or serves few.
    excused_until: Duration,
    places: BTreeSet<PlaceId>,
    next_number: u64,
    backends: BTreeMap<BackendSlot, BackendProgress>,
    backend_limits: BackendLimits,
    classes: ClassRecords,
    /// Until then, slow classes count as holding up others within a backend.
    crowded_until: Duration,
    slowdown: SlowdownSigns,
    /// The share of recent samples in which it was reached, and when that share was last high.
    reached: f32,
    was_reached_at: Duration,
}

/// Identifies a place. The first in order is the next to expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PlaceId {
    expires: Duration,
    number: u64,
    backend: BackendSlot,
    class: UrlClass,
}

#[derive(Default)]
struct BackendProgress {
    /// The number of its newest place that has had a response.
    responded: u64,
    /// The number of its newest place that has had a quick response.
    quick: u64,
    /// The number of its newest place that has expired.
    expired: u64,
    /// When it last got a place.
    sent: Duration,
    /// Until then, it may be working for a slow class.
    burdened_until: Duration,
    /// The geometric mean of its last eight or so response times, without those of slow classes.
    typical: Option<Duration>,
}

enum ControlStage {
    /// No request with a place has had a response yet.
    Draining,
    Proving(Proof),
    Steady(ControlPeriod),
    /// The backends seem to take this `time` even without a queue. Only the classes that take far
    /// longer are held back: backends that share a CPU need minutes to work off their requests.
    Open {
        time: Duration,
        period: ControlPeriod,
    },
}

/// The responses of a few seconds.
struct ControlPeriod {
    began: Duration,
    first_size: f32,
    largest_size: f32,
    responses: u32,
    /// The sum of the logarithms of their times in seconds.
    log_sum: f32,
}

impl LimitController {
    /// `is_repeated` is true if a limit has lately seemed useless, and things got worse without it.
    pub(super) fn new(
        evidence: OverloadEvidence,
        is_repeated: bool,
        now: Duration,
    ) -> LimitController {
        // A node with few requests may be one of many.
        let size = (evidence.rate / 4.0).clamp(1.0, SMALL);
        LimitController {
            evidence: Some(evidence),
            due: now
                + if is_repeated {
                    DRAINING_MAX
                } else {
                    PROVING_MIN
                },
            stage: ControlStage::Draining,
            ..LimitController::resume(size as u32, evidence.usual, now)
        }
    }

    /// Continues with a size and a base that are known.
    pub(super) fn resume(size: u32, base: Duration, now: Duration) -> LimitController {
        // The places of an earlier limit may still be returned, and must have lower numbers.
        let first = now.as_nanos() as u64;
        LimitController {
            size: size.max(1) as f32,
            base: base.max(LATE_MIN / 2),
            first_base: base.max(LATE_MIN / 2),
            first_size: size as f32,
            evidence: None,
            // The backends may still be working off their queues.
            due: now + DRAINING_MAX,
            excused_until: now + 2 * DRAINING_MAX,
            stage: ControlStage::Steady(ControlPeriod::new(size as f32, now)),
            places: BTreeSet::new(),
            next_number: first + 1,
            backends: BTreeMap::new(),
            backend_limits: BackendLimits::default(),
            classes: ClassRecords::default(),
            crowded_until: Duration::ZERO,
            slowdown: SlowdownSigns::default(),
            reached: 1.0,
            was_reached_at: now,
        }
    }

    pub(super) fn size(&self) -> u32 {
        self.size.round() as u32
    }

    pub(super) fn base(&self) -> Duration {
        self.base
    }

    pub(super) fn patience(&self) -> Option<Duration> {
        Some(self.evidence?.patience)
    }

    pub(super) fn free_places(&self) -> u32 {
        if self.is_open() {
            return OPEN_PLACES;
        }
        self.size().saturating_sub(self.places.len() as u32)
    }

    /// Returns the time of responses without a queue, if that is too long for the limit to help.
    pub(super) fn slow_time(&self) -> Option<Duration> {
        match self.stage {
            ControlStage::Open { time, .. } => Some(time),
            _ => None,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.slow_time().is_some()
    }

    pub(super) fn suspects(&self, now: Duration) -> ClassSet {
        self.classes.suspects(now)
    }

    pub(super) fn verdicts(&self, now: Duration) -> ClassVerdicts {
        if self.is_open() {
            // A cap for slow classes would rise without end, because no others wait.
            return self.classes.trials_of_suspects(now);
        }
        let is_steady = matches!(self.stage, ControlStage::Steady(_));
        ClassVerdicts {
            is_crowded: now < self.crowded_until,
            ..self.classes.verdicts(!is_steady, now)
        }
    }

    pub(super) fn is_idle(&self, now: Duration) -> bool {
        now >= self.was_reached_at + IDLE_MAX.max(2 * self.base)
    }

    /// Reports whether at least half of the places are taken.
    fn is_used(&self) -> bool {
        2 * self.places.len() as u32 >= self.size()
    }

    /// Looks whether requests are held back, by the limit or by the caps of its queue.
    pub(super) fn sample_demand(&mut self, has_caps: bool, is_waiting: bool, now: Duration) {
        self.backend_limits.advance(now);
        let is_reached = has_caps || self.free_places() == 0 || self.backend_limits.is_reached(now);
        self.reached += (f32::from(is_reached) - self.reached) / 16.0;
        if matches!(self.stage, ControlStage::Steady(_)) {
            self.slowdown.count_sample(is_waiting);
        }
        if is_reached && self.reached > 0.25 {
            self.was_reached_at = now;
        }
    }

    /// `usual` is the usual response time of the class.
    pub(super) fn take_place(
        &mut self,
        class: UrlClass,
        usual: Option<Duration>,
        backend: BackendSlot,
        weight: u32,
        now: Duration,
    ) -> PlaceId {
        let held = HELD_MIN.max(self.base * HELD_BASES);
        let place = PlaceId {
            expires: now + held,
            number: self.next_number,
            backend,
            class,
        };
        let is_usually_long = usual.is_some_and(|usual| usual > held / 2);
        self.classes.count_sent(class, is_usually_long, now);
        let progress = self.backends.entry(backend).or_default();
        progress.sent = now;
        if self.classes.is_slow(class) {
            progress.burdened_until = now + DRAINING_MAX;
        }
        self.backend_limits
            .take_place(backend, weight, self.size, now);
        self.next_number += 1;
        self.places.insert(place);
        place
    }

    pub(super) fn return_place(&mut self, place: PlaceId) {
        if self.places.remove(&place) {
            self.backend_limits.return_place(place.backend);
        }
    }

    /// Reports whether a request that is tied to a backend has to wait for it.
    pub(super) fn holds_back_at(
        &mut self,
        backend: BackendSlot,
        has_waited: bool,
        now: Duration,
    ) -> bool {
        !self.is_open() && self.backend_limits.holds_back(backend, has_waited, now)
    }

    /// Reports whether requests may be waiting for single backends.
    pub(super) fn limits_backends(&self) -> bool {
        self.backend_limits.has_held_back()
    }

    /// Frees the places that have expired. Each counts as a late response unless a later request
    /// was served by its backend, because that may never respond.
    pub(super) fn expire_places(&mut self, now: Duration) {
        while let Some(&place) = self.places.first()
            && place.expires <= now
        {
            self.return_place(place);
            if self.is_open() {
                continue;
            }
            // With costly requests, even the first few places keep the backends full. But the proof
            // needs its samples soon.
            let may_shrink = !matches!(self.stage, ControlStage::Proving(_));
            let backend = self.backends.entry(place.backend).or_default();
            // Once one request is stuck at a backend, the later ones may only wait behind it.
            if backend.quick > place.number.min(backend.expired) {
                self.classes.count_overdue(place.class);
            }
            backend.expired = place.number;
            if place.number > backend.responded {
                self.backend_limits.count_overdue(place.backend);
                if may_shrink {
                    self.size = (self.size - 0.5).max(1.0);
                }
            }
        }
    }

    /// Reports whether a backend has a long queue: a place has expired there, and no later request
    /// has had a response. It still gets a request every few seconds.
    pub(super) fn is_backlogged(&self, backend: BackendSlot, now: Duration) -> bool {
        self.backends.get(&backend).is_some_and(|backend| {
            backend.expired > backend.responded && now < backend.sent + 2 * PERIOD_MIN
        })
    }

    pub(super) fn is_late(&self, took: Duration) -> bool {
        took > 2 * self.base
    }

    /// Adjusts the limit to the time of a response, before its place is returned.
    pub(super) fn record_response(&mut self, place: PlaceId, took: Duration, now: Duration) {
        let is_cache_hit = took < WORK_MIN
            && self
                .evidence
                .is_some_and(|evidence| evidence.usual >= WORK_MIN.max(4 * took));
        if is_cache_hit && self.places.first() != Some(&place) {
            // It has bypassed the queue of its backend, so it shows nothing about that.
            return;
        }
        if self.is_open() {
            return self.record_open_response(place, took, now);
        }
        let backend = self.backends.entry(place.backend).or_default();
        let is_timely = self.places.contains(&place);
        let was_overtaken = place.number < backend.responded && !is_timely;
        let is_quick = took <= QUICK_BASES * self.base;
        let may_have_waited = place.number >= backend.quick;
        if is_timely {
            self.classes
                .count_timely(place.class, is_quick, may_have_waited);
            // A node that began with fewer places may be one of so many that no response is quick.
            if let Some(evidence) = self.evidence
                && self.first_size >= SMALL
            {
                self.slowdown
                    .count_response(took <= QUICK_BASES * evidence.usual);
            }
        } else if !may_have_waited {
            self.classes.count_long(place.class, took, now);
        }
        if is_quick {
            backend.quick = backend.quick.max(place.number);
        }
        backend.responded = backend.responded.max(place.number);
        if !was_overtaken {
            self.record_backend_response(place, took, now);
        }
        let patience = self.patience().unwrap_or(HELD_BASES * self.first_base);
        match &mut self.stage {
            ControlStage::Draining => {
                let proof = Proof::new(took.max(patience), self.next_number);
                self.stage = ControlStage::Proving(proof);
            }
            ControlStage::Proving(proof) if took < (proof.before() / 2).max(self.base) => {
                // The usual time may have been learned during the overload.
                self.base = self.base.min(3 * took).max(LATE_MIN / 2);
                self.size = self.size.max(self.first_size);
                // Other backends may still be working off their queues.
                self.due = self.due.max(now + DRAINING_MAX);
                self.stage = ControlStage::Steady(ControlPeriod::new(self.size, now));
            }
            ControlStage::Proving(proof) => {
                let Some(quickest) = proof.add(place.class, place.number, took, self.next_number)
                else {
                    return;
                };
                // Without the limit these clients would not be served either, so it can try longer.
                let is_hopeless = quickest > 2 * patience && now < self.due + 2 * DRAINING_MAX;
                if quickest > proof.before() * 3 / 2 || now < self.due || is_hopeless {
                    // The queues are long, or other nodes have not begun to limit yet.
                    *proof = Proof::new(quickest.max(proof.before()), self.next_number);
                } else {
                    self.open(quickest, now);
                }
            }
            // A request that others have overtaken was slow for a reason of its own.
            ControlStage::Steady(period) if !was_overtaken => {
                period.add(took, self.size);
                self.resize(took);
                self.review_period(patience, now);
            }
            _ => {}
        }
    }

    /// Adjusts the limit of a single backend, and looks whether slow classes take its workers.
    fn record_backend_response(&mut self, place: PlaceId, took: Duration, now: Duration) {
        let base = self.backend_limits.base(place.backend, self.base);
        let backend = self.backends.entry(place.backend).or_default();
        if !self.classes.is_slow(place.class)
            && backend.add_time(took) > 2 * base
            && now < backend.burdened_until
        {
            self.crowded_until = now + CROWDED_MIN;
        }
        let times = LimitFeedback {
            took,
            typical: backend.typical.unwrap_or(took),
            base: self.base,
            patience: self
                .patience()
                .unwrap_or_default()
                .max(HELD_BASES * self.first_base),
        };
        self.backend_limits
            .record_response(place.backend, times, now);
    }

    fn open(&mut self, time: Duration, now: Duration) {
        self.base = self.first_base;
        self.backends.clear();
        self.classes.renew(now);
        let period = ControlPeriod::new(self.size, now);
        self.stage = ControlStage::Open { time, period };
    }

    /// Clears a class that is no slower than the others, and closes the limit again if holding back
    /// the suspects has made the backends quick.
    fn record_open_response(&mut self, place: PlaceId, took: Duration, now: Duration) {
        let ControlStage::Open { time, period } = &mut self.stage else {
            return;
        };
        // Its backend may have become quicker since.
        let backend = self.backends.entry(place.backend).or_default();
        if took > SUSPECT_FACTOR * backend.typical.map_or(*time, |typical| typical.min(*time)) {
            return;
        }
        backend.add_time(took);
        self.classes.clear(place.class);
        period.add(took, self.size);
        if now < period.began + PERIOD_MIN || period.responses < SAMPLES {
            return;
        }
        if period.typical() < (*time / 2).min(QUICK_BASES * self.base) {
            self.size = self.first_size.max(self.places.len() as f32);
            self.due = now + DRAINING_MAX;
            self.stage = ControlStage::Steady(ControlPeriod::new(self.size, now));
        } else {
            *period = ControlPeriod::new(self.size, now);
        }
    }

    fn resize(&mut self, took: Duration) {
        let step = size_step(self.size, self.base, took);
        if step < 0.0 || self.is_used() {
            self.size = (self.size + step).max(1.0);
        }
        // A limit far below the demand may mean that the base is too low, or lower than that of
        // other nodes. Raising it is harmless as long as clients wait far longer.
        if let Some(OverloadEvidence {
            usual,
            patience,
            rate,
            ..
        }) = self.evidence
            && step < 0.0
            && self.size < (rate * usual.max(LATE_MIN / 2).as_secs_f32() * 0.75).max(SMALL)
            && self.base < (3 * usual).min(patience.max(HELD_MIN) / 8)
        {
            self.base = self.base.mul_f32(1.0 + 0.1 / self.size.max(SMALL));
        }
    }

    /// Checks at the end of a period whether the backends have become slower.
    fn review_period(&mut self, patience: Duration, now: Duration) {
        let ControlStage::Steady(period) = &self.stage else {
            return;
        };
        let length = now.saturating_sub(period.began);
        if length < PERIOD_MIN.max(self.base * HELD_BASES) || period.responses < SAMPLES {
            return;
        }
        let typical = period.typical();
        let is_minimal = period.largest_size < 1.5;
        let is_large = period.largest_size >= 2.0 * SMALL;
        let is_stuck = self.free_places() == 0 && self.size < 1.5 * period.first_size;
        let throughput = period.responses as f32 / length.as_secs_f32();
        let serves_fewer = is_stuck
            && self
                .evidence
                .is_some_and(|evidence| 3.0 * throughput < evidence.throughput);
        let stays_slow = is_minimal && 2 * typical > patience.max(4 * self.base);
        if !is_minimal && !serves_fewer {
            self.excused_until = now + 2 * DRAINING_MAX;
        }
        let is_excused = now < self.excused_until && !self.suspects(now).is_empty();
        if (is_minimal || serves_fewer) && is_excused {
            // That may be the doing of slow classes, whose cap needs time to free the workers.
            self.due = self.due.max(self.excused_until.min(now + DRAINING_MAX));
        } else if serves_fewer || stays_slow {
            if now >= self.due {
                return self.open(typical, now);
            }
        } else {
            // One bad period may be the doing of another node.
            self.due = self.due.max(now + 2 * PERIOD_MIN);
            self.slowdown.count_period(is_large);
            // A base that is too long for the clients would lose them all, and never fall again.
            let is_slower = !is_large
                && is_stuck
                && typical > 2 * self.base
                && 2 * typical <= patience
                && self.slowdown.take();
            if is_slower {
                self.size = self.size.max(self.first_size);
            }
            if is_minimal || is_slower {
                self.base = self.base.max(typical * 2 / 3);
            } else if let Some(evidence) = self.evidence {
                self.base = self.base.min(typical.max(evidence.usual));
            }
        }
        self.stage = ControlStage::Steady(ControlPeriod::new(self.size, now));
    }
}

/// Returns how much a response changes a limit. The second term favours small limits, so nodes that
/// know nothing of each other end up with equal shares.
pub(super) fn size_step(size: f32, base: Duration, took: Duration) -> f32 {
    let headroom = (2 * base).div_duration_f32(took) - 1.0;
    (headroom.clamp(-0.5, 1.0) + 0.5 / size) / 2.0
}

impl BackendProgress {
    /// Adds a response time, and returns the new typical time.
    fn add_time(&mut self, took: Duration) -> Duration {
        let took = took.max(LATE_MIN / 2);
        let typical = self.typical.unwrap_or(took);
        *self
            .typical
            .insert(typical.mul_f32(took.div_duration_f32(typical).powf(0.125)))
    }
}

impl ControlPeriod {
    fn new(size: f32, now: Duration) -> ControlPeriod {
        ControlPeriod {
            began: now,
            first_size: size,
            largest_size: size,
            responses: 0,
            log_sum: 0.0,
        }
    }

    fn add(&mut self, took: Duration, size: f32) {
        self.largest_size = self.largest_size.max(size);
        self.responses += 1;
        self.log_sum += took.max(LATE_MIN / 2).as_secs_f32().ln();
    }

    /// Returns the geometric mean of the times.
    fn typical(&self) -> Duration {
        Duration::from_secs_f32((self.log_sum / self.responses as f32).exp())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_class_does_not_keep_a_minimal_limit_for_good() {
        let [page, search] = [0, 1].map(UrlClass::from);
        let mut now = Duration::ZERO;
        let mut controller = LimitController::resume(1, Duration::from_millis(200), now);
        controller.classes.count_overdue(search);
        // The backends have become slow, but are not full.
        let took = Duration::from_millis(1200);
        while now < 3 * DRAINING_MAX {
            controller.classes.count_sent(search, false, now);
            let place = controller.take_place(page, None, BackendSlot(0), 1, now);
            now += took;
            controller.record_response(place, took, now);
            controller.return_place(place);
            assert!(controller.slow_time().is_none() || now >= 2 * DRAINING_MAX);
        }
        assert!(controller.slow_time().is_some());
    }

    #[test]
    fn open_limit_holds_back_only_what_takes_far_longer_until_the_backends_are_quick() {
        let [page, search] = [0, 1].map(UrlClass::from);
        let base = Duration::from_millis(200);
        let mut now = Duration::ZERO;
        let mut controller = LimitController::resume(1, base, now);
        controller.take_place(search, None, BackendSlot(0), 1, now);
        controller.open(10 * base, now);
        for (took, stays_open) in [(10 * base, true), (4 * base, true), (base, false)] {
            let end = now + 2 * PERIOD_MIN;
            while now < end {
                let place = controller.take_place(page, None, BackendSlot(0), 1, now);
                now += took;
                controller.record_response(place, took, now);
                controller.return_place(place);
            }
            assert_eq!(controller.is_open(), stays_open, "{took:?}");
            let held_back = controller.verdicts(now).unproven;
            assert_eq!(Vec::from_iter(held_back.iter()), [search]);
        }
    }

    #[test]
    fn limit_that_resumes_during_a_backlog_does_not_adopt_its_times() {
        let base = Duration::from_millis(200);
        let mut now = Duration::ZERO;
        let mut controller = LimitController::resume(2, base, now);
        for _ in 0..40 {
            controller.sample_demand(false, false, now);
        }
        let mut took = 4 * base;
        while controller.slow_time().is_none() && now < 8 * DRAINING_MAX {
            let place = controller.take_place(UrlClass::from(0), None, BackendSlot(0), 1, now);
            now += took;
            controller.record_response(place, took, now);
            controller.return_place(place);
            assert!(controller.base() < 4 * base, "{:?}", controller.base());
            took = 7 * controller.base();
        }
        assert!(controller.slow_time().is_some());
    }
}
