//! The evidence and the active limit of one group. It has no lock and reads no clock.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use weir_base::id::BackendSlot;
use weir_state::LimitPhase;

use super::active::ActiveLimit;
use super::detector::{Detector, Evidence, PAGE_MAX};
use super::peers::{LimitReport, PeerLimits};
use super::starvation::TOTAL_TIME;
use super::window::SentRequest;
use super::{ResponseWait, WaitOutcome};
use crate::backends::availability::ClientMark;
use crate::backends::judgement::{ClassSet, LATE_MIN, UrlClass};
use crate::backends::queue::caps::ClientLoss;
use crate::backends::queue::demand::WorkSample;
use crate::table::Group;

/// The time between two tests.
const TEST_PAUSE: Duration = Duration::from_secs(5);

/// For this long after a limit, a sudden delay can start it again. It may be the queue that it had
/// cured, or one that its release has caused, such as a retry storm that would never end.
const RELAPSE_TIME: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct LimitState {
    /// The time of the latest event.
    now: Duration,
    /// One for the group, or one for each backend if its requests can go to no other.
    detectors: BTreeMap<Option<BackendSlot>, Detector>,
    /// The client of the latest response in each class, which outlasts the detectors.
    last_served: BTreeMap<UrlClass, ClientMark>,
    active: Option<Box<ActiveLimit>>,
    peers: PeerLimits,
    next_test: Duration,
    /// A delay that need not grow to start the limit, and until when that holds.
    relapse: Option<(Duration, Duration)>,
    /// By when the requests that had waited for the last limit were sent. They went out together,
    /// so their responses come in the order of their delays, which would look like a rise.
    flushed: Duration,
    /// The name of the group, once the limit has been logged.
    logged_as: Option<Arc<str>>,
}

/// Why a limit is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Conclusion {
    /// The backends were slow without a queue, or did not show in time that they had one.
    Refuted,
    Recovered,
    TurnedOff,
}

/// What the queue must know about a request that has ended.
pub(super) struct SlotEnd {
    /// How many more requests its backend may get; `None` if that is no longer limited.
    pub(super) room: Option<usize>,
    pub(super) work: WorkSample,
}

impl LimitState {
    pub(super) fn now(&self) -> Duration {
        self.now
    }

    pub(super) fn active(&self) -> Option<&ActiveLimit> {
        self.active.as_deref()
    }

    pub(super) fn active_mut(&mut self) -> Option<&mut ActiveLimit> {
        self.active.as_deref_mut()
    }

    pub(super) fn activate(&mut self, active: ActiveLimit) {
        if active.phase() != LimitPhase::Testing {
            self.peers.note_start();
        }
        self.active = Some(Box::new(active));
    }

    pub(super) fn report(&mut self) -> Option<LimitReport> {
        let delays = self.detectors.values_mut().filter_map(Detector::take_delay);
        let delay = delays.max().map(LimitReport::Delay);
        let need = self.active().and_then(|active| active.need(self.now));
        need.map(LimitReport::Need)
            .or(self.peers.refutation(self.now))
            .or(delay)
    }

    /// Returns true if the report has ended the limit.
    pub(super) fn receive(&mut self, report: LimitReport) -> bool {
        match report {
            LimitReport::Refutation => {
                if self
                    .active()
                    .is_some_and(|active| active.is_slower_too(self.now))
                {
                    self.deactivate(Conclusion::Refuted);
                    return true;
                }
            }
            LimitReport::Need(need) => {
                self.peers.receive(need, self.now);
                if let Some((active, usual)) = self.active.as_mut().zip(need.undelayed) {
                    active.note_undelayed_peer(usual, self.now);
                }
            }
            LimitReport::Delay(delay) => {
                for detector in self.detectors.values_mut() {
                    detector.record_peer_delay(delay, self.now);
                }
            }
        }
        false
    }

    pub(super) fn note_follower(&mut self) {
        self.peers.note_follower(self.now);
    }

    /// Returns the classes whose prompt responses must be recorded.
    pub(super) fn watched(&self) -> ClassSet {
        let watched = self.detectors.values().map(Detector::watched);
        watched.fold(ClassSet::default(), ClassSet::union)
    }

    pub(super) fn loss(&self) -> ClientLoss {
        self.detectors
            .values()
            .map(Detector::loss)
            .max()
            .unwrap_or_default()
    }

    /// Returns the usual time of the class of a request, from before that class was late.
    pub(super) fn usual_time(&self, sample: &ResponseWait) -> Option<Duration> {
        let detector = self.detectors.get(&sample.scope());
        let before = detector.and_then(|detector| detector.usual_time(sample.class));
        before.or(sample.usual)
    }

    pub(super) fn may_be_behind(&self) -> bool {
        self.active.is_some() || self.detectors.values().any(Detector::has_late_page)
    }

    /// Returns the evidence of a growing queue.
    pub(super) fn growing_queue(&self) -> Option<Evidence> {
        self.detectors
            .values()
            .filter_map(Detector::evidence)
            .find(|evidence| evidence.has_grown)
    }

    /// Returns the evidence of a queue that has grown, and is still growing.
    pub(super) fn rising_queue(&self) -> Option<Evidence> {
        self.detectors
            .values()
            .filter(|detector| detector.is_collapsing(self.now))
            .filter_map(Detector::evidence)
            .find(|evidence| evidence.has_grown)
    }

    /// Reports whether the response to an abandoned request could show a growing delay.
    pub(super) fn awaits_response(&self, sample: &ResponseWait, has_key: bool) -> bool {
        let detector = self.detectors.get(&sample.scope());
        detector.is_some_and(|detector| detector.awaits_responses(has_key))
    }

    /// Lets time pass. Returns true if that has ended the limit.
    pub(super) fn advance(&mut self, now: Duration) -> bool {
        // The clocks of workers differ a little. A larger step means that the time was set back.
        if now + Duration::from_secs(2) < self.now {
            *self = LimitState::default();
            self.now = now;
            return true;
        }
        if now.as_secs() > self.now.as_secs() {
            self.detectors.retain(|_, detector| {
                detector.expire(now);
                !detector.is_empty()
            });
            // No sample would end a test whose evidence has expired.
            if let Some(active) = &mut self.active {
                let group = self.detectors.get(&None);
                let class = active.evidence().class;
                active.compare(group.and_then(|group| group.newest_late(class)), now);
            }
        }
        self.now = self.now.max(now);
        if let Some(active) = &mut self.active {
            active.follow(&self.peers, self.now);
        }
        let Some(conclusion) = self.active().and_then(|active| active.conclusion(self.now)) else {
            return false;
        };
        self.deactivate(conclusion);
        true
    }

    /// Adds a response or a lost client to the evidence. Returns false if there is none left where
    /// the sample comes from.
    pub(super) fn record(&mut self, sample: &ResponseWait) -> bool {
        // A test compares its backend with the others.
        if self
            .active()
            .is_some_and(|active| active.tests(sample.backend))
        {
            return true;
        }
        if sample.has_response() && self.now.saturating_sub(sample.took) < self.flushed {
            return true;
        }
        let mut entry = match self.detectors.entry(sample.scope()) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) if sample.is_late() => entry.insert_entry(Detector::default()),
            Entry::Vacant(_) => return true,
        };
        let detector = entry.get_mut();
        // A flood can add quick requests of its own.
        if sample.end == WaitOutcome::Served
            && self.last_served.insert(sample.class, sample.client) == Some(sample.client)
            && detector.is_served_alone(sample)
        {
            return true;
        }
        detector.record(sample, self.now);
        if let Some(active) = &mut self.active {
            match sample.end {
                // Long polls are given up even while the backends are idle.
                WaitOutcome::Left if sample.is_reliable || sample.is_mostly_served => {
                    active.note_lost_client(sample.backend, self.now);
                }
                WaitOutcome::Left => {}
                WaitOutcome::Served | WaitOutcome::Wasted => {
                    active.note_late_response(sample, self.now)
                }
            }
            // One late request may be chance, unless it is very late. A class must not join just
            // because a client has left: if it is prompt, its responses would acknowledge a flood.
            let is_very_late = sample.is_late() && sample.took > active.evidence().patience / 2;
            let mut late = detector.late_classes(2);
            if active.drains_starved() {
                late = detector.unserved_classes();
                if is_very_late && !sample.is_mostly_served {
                    late = late.with(sample.class);
                }
            } else if is_very_late {
                late = late.with(sample.class);
            }
            active.classes_mut().add_late(late);
            if let Some(others) = detector.classes_that_bypass(sample.class) {
                active
                    .classes_mut()
                    .note_bypassing(sample.class, others, self.now);
            }
            active.classes_mut().note_overtaking(detector);
            active.compare(detector.newest_late(active.evidence().class), self.now);
        }
        if detector.is_empty() {
            entry.remove();
            return false;
        }
        true
    }

    /// Begins or widens the limit, if there is evidence where the `sample` comes from.
    pub(super) fn act(&mut self, sample: &ResponseWait, group: &Group) {
        let scope = sample.scope();
        let now_micros = self.now.as_micros() as u64;
        let Some(detector) = self.detectors.get_mut(&scope) else {
            return;
        };
        detector.check_surge(|| group.history().has_surge(now_micros), self.now);
        let detector = &self.detectors[&scope];
        let own = detector.evidence();
        // A backend that was slow without a queue is limited again only if its delay grows.
        let is_released = |active: &ActiveLimit| active.windows().has_released(sample.backend);
        if self.active().is_some_and(is_released) && !own.is_some_and(|own| own.has_grown) {
            return;
        }
        let confirmed = || detector.confirm(self.peers.need(self.now)?, sample.class);
        let Some(mut evidence) = own.filter(|own| own.has_grown).or_else(confirmed).or(own) else {
            return;
        };
        // A backend that is silent while others respond is ejected instead.
        let silence = |usual_max| group.history().silence(usual_max, now_micros);
        let is_silent = detector.is_unanswered(silence);
        // A queue that was just cured, or a flood that has moved on to another backend, need not
        // be seen to grow again.
        let is_limiting = self
            .active()
            .is_some_and(|active| active.phase() == LimitPhase::Limiting);
        let is_relapse = |(delay, end)| evidence.delay >= delay && self.now < end;
        evidence.has_grown |= (is_limiting || self.relapse.is_some_and(is_relapse))
            && detector.has_late_responses(evidence.class);
        evidence.has_grown |= self.active().is_some_and(ActiveLimit::is_outgrown);
        evidence.is_starved &= !(evidence.has_grown || is_silent || is_limiting)
            && is_drain_free(group, scope, detector, now_micros);
        let must_drain = evidence.needs_drain() || is_silent;
        let may_test = scope.is_none() && self.now >= self.next_test;
        let (phase, backend) = match &mut self.active {
            Some(active) if active.drains_starved() && evidence.has_grown => {
                (LimitPhase::Draining, scope)
            }
            Some(active) if active.phase() != LimitPhase::Testing => {
                if must_drain {
                    active.cover(scope);
                }
                return self.log_start(group);
            }
            Some(_) | None if must_drain => (LimitPhase::Draining, scope),
            None if may_test => match spare_backend(group) {
                Some(spare) => (LimitPhase::Testing, Some(spare)),
                None => return,
            },
            Some(_) | None => return,
        };
        let usual_time = |class| {
            let before = detector.usual_time(class);
            before.or_else(|| group.history().usual_time(class))
        };
        let mut active = ActiveLimit::new(evidence, phase, backend, usual_time, self.now);
        active.classes_mut().add_late(if evidence.is_starved {
            detector.unserved_classes()
        } else {
            detector.late_classes(1)
        });
        active.classes_mut().note_overtaking(detector);
        let is_reliable = |class: &UrlClass| group.history().is_prompt(*class);
        let reliable = ClassSet::ALL.iter().filter(is_reliable).collect();
        active
            .classes_mut()
            .set_history(reliable, detector.longest_times());
        let rates = group.history().usual_rates(now_micros);
        let queue = &group.queue().waiting;
        queue.with_demand(|table| table.set_usual_rates(rates));
        self.activate(active);
        self.log_start(group);
    }

    /// Ends a request under the limit, whose response `took` this long if it has needed a worker.
    pub(super) fn end_request(
        &mut self,
        request: SentRequest,
        took: Option<Duration>,
        has_client: bool,
    ) -> Option<SlotEnd> {
        let active = self.active.as_mut()?;
        if has_client && took.is_some() {
            active.note_served(request);
        }
        match took {
            Some(took) => active.record_response(request, took, self.now),
            None => active.withdraw(request, self.now),
        }
        let work = active.take_work_sample(request, took, self.now);
        if took.is_none() || !active.release_if_slower(request.backend, self.now) {
            let room = Some(active.room(request.backend, self.now));
            return Some(SlotEnd { room, work });
        }
        if active.windows().count() == 0 {
            self.deactivate(Conclusion::Refuted);
        }
        self.detectors.remove(&Some(request.backend));
        self.flushed = self.now + LATE_MIN;
        Some(SlotEnd { room: None, work })
    }

    pub(super) fn deactivate(&mut self, conclusion: Conclusion) {
        let Some(active) = self.active.take() else {
            return;
        };
        if active.phase() == LimitPhase::Testing {
            self.next_test = self.now + TEST_PAUSE;
            return;
        }
        if conclusion == Conclusion::Refuted {
            self.peers
                .note_refutation(active.phase() == LimitPhase::Limiting, self.now);
        }
        let delay = active.relapse_delay(conclusion, self.now);
        self.relapse = delay.map(|delay| (delay, self.now + RELAPSE_TIME));
        self.detectors.clear();
        self.flushed = self.now + LATE_MIN;
        if let Some(name) = self.logged_as.take() {
            let reason = match conclusion {
                Conclusion::Refuted => "has not become quicker with few requests",
                Conclusion::Recovered => "no longer holds requests back",
                Conclusion::TurnedOff => "no longer has requests_max = \"auto\"",
            };
            tracing::info!("group {name} {reason}: the adaptive limit has ended");
        }
    }

    pub(super) fn log_start(&mut self, group: &Group) {
        if let Some(active) = &self.active
            && active.phase() != LimitPhase::Testing
            && self.logged_as.is_none()
        {
            let state = if active.is_resumed() {
                "was falling behind before the upgrade: the adaptive limit continues".to_owned()
            } else {
                let delay = active.evidence().delay.as_millis();
                format!("is falling behind by {delay} ms: the adaptive limit has started")
            };
            tracing::warn!(
                "group {} {state}; to turn it off, remove requests_max = \"auto\"",
                group.name(),
            );
            self.logged_as = Some(Arc::clone(group.shared_name()));
        }
    }
}

/// Reports whether no page is served, and no other backend could take the clients of this `scope`.
fn is_drain_free(
    group: &Group,
    scope: Option<BackendSlot>,
    detector: &Detector,
    now_micros: u64,
) -> bool {
    let served = group
        .history()
        .served_pages(PAGE_MAX, TOTAL_TIME, now_micros);
    let unserved = detector.unserved_classes();
    served.iter().all(|class| unserved.contains(class))
        && (scope.is_none() || spare_backend(group).is_none())
}

/// Returns a backend whose requests others can take. All nodes choose the same.
fn spare_backend(group: &Group) -> Option<BackendSlot> {
    let mut backends = group.tiers().backends_in_use();
    let first = backends.next()?;
    backends.next().map(|_| first.slot)
}
