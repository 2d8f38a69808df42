//! The active limit, from the evidence of a queue until it is refuted or no longer needed.
//!
//! From the first response that reaches its client until the queue is proved, the limit has a
//! deadline that only a long backlog extends, while it shrinks. After that, a window stays small
//! only while responses are later than those of a backend without a queue.

use std::time::Duration;

use weir_base::id::BackendSlot;
use weir_state::LimitPhase;

use super::ResponseWait;
use super::class_times::ClassTimes;
use super::classes::LimitedClasses;
use super::detector::Evidence;
use super::peers::{LimitNeed, NODES_MAX, PeerLimits, REPORT_INTERVAL};
use super::proof::{Proof, VERDICT_LENGTH};
use super::state::Conclusion;
use super::traffic::{TrafficSample, TrafficTimes};
use super::window::{PendingRequest, SentRequest};
use super::windows::BackendWindows;
use crate::backends::judgement::{CLASSES, ClassSet, UrlClass, late_after};
use crate::backends::queue::caps::{BackendPressure, ClientLoss, Restraint};
use crate::backends::queue::causes::TrafficLevel;
use crate::backends::queue::demand::WorkSample;

/// How long a response from behind a backlog is awaited.
pub(super) const DRAIN_MAX: Duration = Duration::from_secs(45);

/// The least time that is allowed from that response until the proof, also in usual times.
const PROOF_TIME_MIN: Duration = Duration::from_secs(10);
const PROOF_ROUNDS: u32 = 20;

/// The limit ends when no request has waited for this long.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(5);

/// It lasts this long after slow requests have held up others. A flood of those needs many seconds
/// to fill the backends again, and no request waits in the meantime. Brief waits count for as long,
/// because a small window causes them even without an overload.
pub(super) const HARM_MEMORY: Duration = Duration::from_secs(25);

/// Even a tolerable delay counts after this time, because only its end shows that it was a queue.
const LASTING_DELAY: Duration = Duration::from_secs(5);

/// A backend without room gets a request at most this often.
const PROBE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// A class is far slower than another if its requests take this many times as long.
const FAR_SLOWER: u32 = 3;

pub(super) struct ActiveLimit {
    evidence: Evidence,
    phase: LimitPhase,
    began: Duration,
    deadline: Duration,
    /// When the waits were last more than brief.
    congested: Duration,
    classes: LimitedClasses,
    windows: BackendWindows,
    /// The number of the newest request.
    newest: u64,
    proof: Proof,
    traffic: TrafficTimes,
    /// The number of other nodes that need the limit too. A request can meet their queue.
    peers: u32,
}

impl ActiveLimit {
    /// Begins a limit for one `backend`, or else for all.
    pub(super) fn new(
        evidence: Evidence,
        phase: LimitPhase,
        backend: Option<BackendSlot>,
        usual_time: impl Fn(UrlClass) -> Option<Duration>,
        now: Duration,
    ) -> ActiveLimit {
        let mut active = ActiveLimit {
            evidence,
            phase,
            began: now,
            deadline: now + DRAIN_MAX,
            congested: now,
            classes: LimitedClasses::at_start(evidence, usual_time, now),
            windows: BackendWindows::default(),
            // So the requests of an earlier limit have lower numbers.
            newest: now.as_nanos() as u64,
            proof: Proof::default(),
            traffic: TrafficTimes::new(now),
            peers: 0,
        };
        active.windows.cover(backend);
        active
    }

    /// Continues the limit of a previous process, whose backends had windows of this `size`.
    pub(super) fn resume(
        evidence: Evidence,
        classes: ClassSet,
        size: f32,
        now: Duration,
    ) -> ActiveLimit {
        let times = [ClassTimes::new(None, now); CLASSES];
        ActiveLimit {
            classes: LimitedClasses::new(classes, times, evidence),
            windows: BackendWindows::resume(size),
            deadline: now + IDLE_MAX,
            ..ActiveLimit::new(evidence, LimitPhase::Limiting, None, |_| None, now)
        }
    }

    pub(super) fn phase(&self) -> LimitPhase {
        self.phase
    }

    /// Reports whether a previous process has found it, so that it knows no usual times or delay.
    pub(super) fn is_resumed(&self) -> bool {
        self.evidence.delay.is_zero()
    }

    pub(super) fn evidence(&self) -> Evidence {
        self.evidence
    }

    /// Returns what the other nodes must know. It never repeats their own reports, with which the
    /// nodes could keep each other limited for good.
    pub(super) fn need(&self, now: Duration) -> Option<LimitNeed> {
        let is_own = match self.phase {
            LimitPhase::Draining => !self.evidence.is_from_peer && !self.evidence.is_starved,
            LimitPhase::Limiting => true,
            LimitPhase::Behind | LimitPhase::Testing => false,
        };
        // A delay that matters to clients would not show in a slow class.
        let undelayed = |class| {
            let times = self.classes[class];
            let usual = times
                .usual()
                .filter(|usual| *usual < self.evidence.patience / 4);
            usual.filter(|_| times.queued_for(now) < REPORT_INTERVAL)
        };
        (is_own && now < self.deadline && !self.is_refuted(now)).then_some(LimitNeed {
            is_proved: self.is_proved() && self.proof.is_quick(now),
            undelayed: self.classes.reference(now).and_then(undelayed),
            patience: self.evidence.patience,
        })
    }

    pub(super) fn classes(&self) -> ClassSet {
        self.classes.all()
    }

    /// Returns the classes that need a backend with room. In a test these are all, because the
    /// policy would send the others to the tested backend, which looks idle, and keep it full.
    pub(super) fn routed_classes(&self) -> ClassSet {
        if self.phase == LimitPhase::Testing {
            ClassSet::ALL
        } else {
            self.classes.all()
        }
    }

    /// Returns the state of the backends, if caps are needed. Before the proof, that is the case
    /// only in a cluster, where one slow request from each node can prevent the drain.
    pub(super) fn pressure(&self, loss: ClientLoss, now: Duration) -> Option<BackendPressure> {
        let is_delayed = self.is_shared_drain() || self.is_delayed(now);
        let reference = self.classes.reference_times(now);
        (self.is_proved() || is_delayed).then_some(BackendPressure {
            is_late: reference.is_some_and(|times| times.is_too_late(now)),
            is_any_late: self.classes.is_any_too_late(now),
            is_delayed,
            // One backend of a hash must not stop a URL at all of them.
            loss: if self.windows.covers_all() {
                loss
            } else {
                loss.min(ClientLoss::Repeated)
            },
            patience: self.evidence.patience,
            backends: self.windows.count() as u32,
            has_small_windows: self.is_proved() && self.windows.are_small(),
        })
    }

    /// Returns what a request that has ended shows about its work.
    pub(super) fn take_work_sample(
        &mut self,
        request: SentRequest,
        took: Option<Duration>,
        now: Duration,
    ) -> WorkSample {
        let times = self.classes[request.class];
        let window = self.windows.window_mut(request.backend);
        let overtaken = window.map(|window| window.take_overtaken_time(request.number, now));
        WorkSample {
            took: took.unwrap_or(now.saturating_sub(request.sent)),
            overtaken: overtaken.unwrap_or_default(),
            usual: if self.is_resumed() {
                times.base()
            } else {
                times.usual()
            },
            has_response: took.is_some(),
            is_unqueued: self.classes.is_unqueued(request.class),
            was_behind_backlog: request.is_behind_backlog,
        }
    }

    /// Returns the sum of the windows of these backends.
    pub(super) fn size(&self, backends: impl Iterator<Item = BackendSlot>) -> usize {
        let windows = backends.filter_map(|backend| self.windows.window(backend));
        windows.map(|window| window.size(self.is_proved())).sum()
    }

    pub(super) fn windows(&self) -> &BackendWindows {
        &self.windows
    }

    /// Applies the limit to one more backend, or to all.
    pub(super) fn cover(&mut self, backend: Option<BackendSlot>) {
        self.windows.cover(backend);
    }

    /// Returns true if it has ended the limit for a backend that has become slower.
    pub(super) fn release_if_slower(&mut self, backend: BackendSlot, now: Duration) -> bool {
        !self.traffic.is_flooded(now) && self.windows.release_if_slower(backend, now)
    }

    pub(super) fn classes_mut(&mut self) -> &mut LimitedClasses {
        &mut self.classes
    }

    /// Records that a client has left early. Its class may be what fills the backends, and each of
    /// many nodes would have to wait for the whole backlog to see that it is late.
    pub(super) fn note_early_departure(&mut self, class: UrlClass) {
        // A quicker class may bypass the queue, and its responses would acknowledge the flood.
        if self.is_shared_drain() && self.classes.usual_or_max(class) >= self.evidence.usual {
            self.classes.add(ClassSet::default().with(class));
        }
    }

    /// Reports whether it drains only because clients are starved, and so must hold no others back.
    pub(super) fn drains_starved(&self) -> bool {
        self.phase == LimitPhase::Draining && self.evidence.is_starved
    }

    /// Reports whether the delay grows in spite of such a drain, so that other classes cause it.
    pub(super) fn is_outgrown(&self) -> bool {
        let first = self.classes.first_delay().max(self.evidence.patience);
        self.drains_starved() && self.evidence.delay > FAR_SLOWER * first
    }

    /// Reports whether a backend is the one that a test compares with the others.
    pub(super) fn tests(&self, backend: BackendSlot) -> bool {
        self.phase == LimitPhase::Testing && self.windows.covers(backend)
    }

    /// Reports whether a backlog is the likely reason if a backend is silent while others respond.
    pub(super) fn has_backlog(&self, backend: BackendSlot, now: Duration) -> bool {
        (self.phase == LimitPhase::Testing || self.windows.is_draining(backend))
            && now < self.began + DRAIN_MAX
    }

    pub(super) fn has_room(&self, backend: BackendSlot, class: UrlClass, now: Duration) -> bool {
        let can_show_queue =
            || self.classes.all().contains(class) && self.quick_time(class).is_some();
        // One slow request from each node of a cluster could keep the backend from draining.
        let has_joined =
            self.evidence.is_from_peer && !self.is_proved() && self.windows.covers(backend);
        let is_reserved = self.tests(backend) || has_joined;
        (!is_reserved || can_show_queue())
            && (self.room(backend, now) > 0 || self.would_overtake(backend, class, now))
    }

    /// Returns how many more requests a backend may get, or 1 if it has no window.
    pub(super) fn room(&self, backend: BackendSlot, now: Duration) -> usize {
        let window = self.windows.window(backend);
        window.map_or(1, |window| window.room(self.is_proved(), now))
    }

    pub(super) fn total_room(&self, now: Duration) -> usize {
        self.windows.total_room(self.is_proved(), now)
    }

    /// Counts a request. Returns `None` if the limit does not apply to it.
    pub(super) fn send(
        &mut self,
        backend: BackendSlot,
        class: UrlClass,
        now: Duration,
    ) -> Option<SentRequest> {
        if !self.classes.all().contains(class) {
            return None;
        }
        let is_proved = self.is_proved();
        let times = self.classes[class];
        let may_be_poll = self.classes.may_be_poll(class);
        let time = match times.base() {
            Some(base) if !may_be_poll => base,
            _ => self.evidence.usual,
        };
        // A probe every second from each of many nodes could be enough to keep a long queue full.
        let is_risky = may_be_poll || !is_proved || self.is_delayed(now);
        let nodes = if is_risky { self.peers + 1 } else { 1 };
        // Nodes that have only joined a drain are not counted, and have not seen its delay.
        let spacing = if self.is_shared_drain() && self.windows.is_draining(backend) {
            let delay = self.evidence.delay.max(now.saturating_sub(self.began));
            (delay / 2).clamp(PROBE_INTERVAL_MIN, NODES_MAX * PROBE_INTERVAL_MIN)
        } else {
            (self.evidence.delay / 2).clamp(PROBE_INTERVAL_MIN, nodes * PROBE_INTERVAL_MIN)
        };
        let window = self.windows.open(backend)?;
        // Before the proof, only a few probes can be ahead of it.
        let is_first = window.is_empty();
        let met_no_queue = window.is_drained() && (is_first || !is_proved);
        self.newest += 1;
        let pending = PendingRequest {
            number: self.newest,
            expected: times.expected().unwrap_or_default(),
            probe_interval: spacing.max(2 * time),
        };
        window.push(pending, is_proved, now);
        if !is_first {
            self.extend_drain(backend, now);
        }
        let request = SentRequest {
            backend,
            class,
            number: self.newest,
            met_no_queue,
            sent: now,
            is_behind_backlog: self.windows.is_draining(backend) || self.is_delayed(now),
        };
        if met_no_queue && let Some(time) = self.quick_time(class) {
            // Other nodes may have begun to drain later, so their backlog needs more time.
            let grace = if is_proved {
                Duration::ZERO
            } else {
                self.evidence.delay / 2
            };
            self.proof.add_check(request, now + time + grace);
        }
        Some(request)
    }

    /// Records that a request has ended without a response that needed a worker.
    pub(super) fn withdraw(&mut self, request: SentRequest, now: Duration) {
        if let Some(window) = self.windows.window_mut(request.backend) {
            window.withdraw(request.number);
        }
        self.proof.end_check(request, now);
    }

    pub(super) fn record_response(&mut self, request: SentRequest, took: Duration, now: Duration) {
        if request.number <= self.began.as_nanos() as u64 {
            return;
        }
        let window = self.windows.window(request.backend);
        let is_next = window.is_some_and(|window| window.is_next(request.number));
        if self.classes.is_unqueued(request.class)
            || self.classes.may_bypass_queue(request.class, took, now) && !is_next
        {
            return self.withdraw(request, now);
        }
        let usual = self.classes[request.class].usual();
        let is_prompt = usual.is_some_and(|usual| took <= late_after(usual));
        if !self.is_proved() {
            if !self.windows.has_response() {
                // Silent backends that have no backlog had only hung, and have recovered.
                if is_prompt && self.phase == LimitPhase::Draining && !self.evidence.needs_drain() {
                    self.phase = LimitPhase::Limiting;
                    return self.cancel();
                }
                let time = (3 * took).max(PROOF_ROUNDS * self.evidence.usual);
                self.deadline = now + time.clamp(PROOF_TIME_MIN, DRAIN_MAX);
            }
            let is_shrinking = took > PROOF_TIME_MIN && self.proof.note_backlog(took);
            // Other nodes may have begun later, and their slow requests have yet to get pauses.
            if is_shrinking || self.is_shared_drain() && self.windows.is_draining(request.backend) {
                self.deadline = self.deadline.max(now + DRAIN_MAX.min(4 * took));
            }
            if (self.windows.is_draining(request.backend) || self.is_free())
                && self.quick_time(request.class).is_some()
                && let Some(usual) = usual
            {
                // It has waited behind the whole backlog, which the evidence may have understated.
                self.evidence.delay = self.evidence.delay.max(took.saturating_sub(usual));
            }
        }
        if self
            .proving_time(request.class)
            .is_some_and(|time| took < time)
        {
            self.proof.count_quick(now.saturating_sub(took), now);
            if self.phase == LimitPhase::Draining && self.proof.is_quick(now) {
                self.begin_limiting(now);
            }
        }
        self.proof.end_check(request, now);
        self.classes.record_response(request, took, is_prompt, now);
        let is_tolerable = self.is_tolerable(request.class, took);
        self.classes[request.class].record_tolerance(took, is_tolerable, now);
        self.adjust(request, took, now);
    }

    /// Records that the response to a request has reached its client.
    pub(super) fn note_served(&mut self, request: SentRequest) {
        if request.number > self.began.as_nanos() as u64 {
            self.proof.note_served();
        }
    }

    /// Records any late response. A backend that shares its CPU responds to checks long before it
    /// has finished the costly requests of its backlog, so those checks have met a queue.
    pub(super) fn note_late_response(&mut self, sample: &ResponseWait, now: Duration) {
        self.classes.note_time(sample.class, sample.took);
        let is_backlog = now < self.began + sample.took
            && sample.took > FAR_SLOWER * self.evidence.delay
            && !self.classes.may_be_poll(sample.class);
        if is_backlog && self.phase == LimitPhase::Draining && self.windows.covers(sample.backend) {
            self.proof.forget_checks();
            self.deadline = self.deadline.max(now + PROOF_TIME_MIN);
        }
    }

    /// Compares the backend of a test with the others, whose newest late request was sent at
    /// `late_sent`. The test succeeds if it was quick while they were late, and is pointless once
    /// they respond promptly.
    pub(super) fn compare(&mut self, late_sent: Option<Duration>, now: Duration) {
        if self.phase != LimitPhase::Testing {
            return;
        }
        let Some(late_sent) = late_sent else {
            return self.cancel();
        };
        if self.proof.was_quick_by(late_sent) {
            self.cover(None);
            self.begin_limiting(now);
        }
    }

    /// Records that a request waits for the limit, and whether the queue is full or never empties.
    pub(super) fn note_waiting(&mut self, is_congested: bool, now: Duration) {
        if self.is_free() {
            self.deadline = self.deadline.max(now + IDLE_MAX);
        }
        if is_congested {
            self.congested = now;
        }
        if now < self.congested + HARM_MEMORY {
            self.prolong(now);
        }
    }

    /// Records that the causes of the overload are being held back.
    pub(super) fn note_restraint(&mut self, restraint: Restraint, now: Duration) {
        self.prolong(now);
        if restraint.is_contested || self.is_delayed(now) {
            self.congested = now;
            self.last_until(now + HARM_MEMORY);
        }
        // The cause of a delay is still in the backends, so its length does not count yet.
        if restraint.has_pending_pause {
            self.classes.restart_delays(now);
        }
    }

    pub(super) fn note_traffic(&mut self, traffic: TrafficSample, now: Duration) {
        if self.phase == LimitPhase::Testing {
            return;
        }
        self.traffic.record(traffic, self.windows.covers_all(), now);
        let TrafficLevel::Flooded(classes, _) = traffic.level else {
            return;
        };
        self.classes.set_flooded(classes);
        if self.traffic.has_waited_lately(now) {
            self.prolong(now);
        }
        // The slow requests of a flood can prevent the proof, but it must not be released.
        let may_end = !self.is_shared() || self.traffic.fills(self.windows.count(), now);
        let is_ending = may_end && now + REPORT_INTERVAL >= self.deadline;
        if is_ending && !self.is_proved() && self.windows.has_response() && self.blames_flood(now) {
            self.begin_limiting(now);
        }
    }

    /// Counts a lost client as a brief wait, because a backend can be full before its window is.
    pub(super) fn note_lost_client(&mut self, backend: BackendSlot, now: Duration) {
        self.note_waiting(false, now);
        self.extend_drain(backend, now);
    }

    /// Takes note of the reports of the other nodes. One that has the proof fills the backends
    /// again, so this node could no longer get its own.
    pub(super) fn follow(&mut self, peers: &PeerLimits, now: Duration) {
        // Those that have only joined its drain report no need, but their requests delay its own.
        let leads = self.phase == LimitPhase::Draining
            && peers.has_follower(now)
            && self.need(now).is_some();
        self.peers = peers.count(now).max(leads.into());
        let has_proof = peers.need(now).is_some_and(|need| need.is_proved);
        if has_proof && self.phase == LimitPhase::Draining {
            self.begin_limiting(now);
        }
    }

    /// Records that another node has had a response in about its `usual` time.
    pub(super) fn note_undelayed_peer(&mut self, usual: Duration, now: Duration) {
        if let Some(class) = self.classes.reference(now) {
            self.classes[class].note_undelayed_peer(usual, now);
        }
    }

    /// Reports whether other nodes need the limit too, and leave only small windows to this one.
    /// Larger ones can still shrink, so the rules for many nodes would only do harm.
    pub(super) fn is_crowded(&self) -> bool {
        self.is_shared() && self.windows.are_small()
    }

    /// Reports whether its responses confirm another node that has found the backends slower.
    pub(super) fn is_slower_too(&self, now: Duration) -> bool {
        let reference = self.classes.reference_times(now);
        let is_slow = reference.is_some_and(|times| times.has_long_delay(now));
        self.is_proved() && is_slow && !self.traffic.is_flooded(now)
    }

    /// Returns the least delay that would show a queue after this `conclusion`, even if it came at
    /// once. After a refutation, that is twice the delay of the drained backends.
    pub(super) fn relapse_delay(&self, conclusion: Conclusion, now: Duration) -> Option<Duration> {
        let reference = self.classes.reference_times(now);
        let has_slowed = reference.is_some_and(ClassTimes::has_slowed);
        let has_cured_queue =
            self.evidence.needs_drain() && !has_slowed && !self.windows.has_released_any();
        match conclusion {
            Conclusion::Recovered => has_cured_queue.then_some(Duration::ZERO),
            Conclusion::Refuted => Some(2 * reference?.least_delay()?),
            Conclusion::TurnedOff => None,
        }
    }

    pub(super) fn cancel(&mut self) {
        self.deadline = Duration::ZERO;
    }

    /// Returns why the limit is over, if it is.
    pub(super) fn conclusion(&self, now: Duration) -> Option<Conclusion> {
        // A node that left alone would release its flood, and the others could prove nothing.
        let follows = self.is_shared() && self.phase != LimitPhase::Testing;
        let has_lost_cause = self.is_proved() && self.traffic.has_flood_ended();
        let is_expired = now >= self.deadline && !follows || has_lost_cause;
        if self.is_refuted(now) && !self.is_shared_drain() || is_expired && !self.is_proved() {
            Some(Conclusion::Refuted)
        } else {
            is_expired.then_some(Conclusion::Recovered)
        }
    }

    fn is_proved(&self) -> bool {
        self.phase == LimitPhase::Limiting
    }

    /// Reports whether it drains the backends, and they have served no client since. Then the
    /// waiting requests would be lost anyway, and only add to the backlog.
    fn is_free(&self) -> bool {
        // In a cluster, a class that could be served may be paused.
        let is_alone =
            self.phase == LimitPhase::Draining && !self.is_shared() && !self.evidence.is_from_peer;
        (is_alone || self.drains_starved()) && !self.proof.has_served()
    }

    /// Lets the backends drain for longer while they have a backlog, or serve nobody.
    fn extend_drain(&mut self, backend: BackendSlot, now: Duration) {
        let is_silent = self.phase == LimitPhase::Draining && !self.windows.has_response();
        if self.windows.covers(backend) && (is_silent || self.is_free()) {
            self.deadline = now + DRAIN_MAX;
        }
    }

    fn prolong(&mut self, now: Duration) {
        self.last_until(now + IDLE_MAX);
    }

    fn last_until(&mut self, end: Duration) {
        if self.is_proved() {
            self.deadline = self.deadline.max(end);
        }
    }

    fn is_shared(&self) -> bool {
        self.peers > 0
    }

    fn is_shared_drain(&self) -> bool {
        self.is_shared() && self.phase == LimitPhase::Draining && !self.evidence.is_starved
    }

    /// Reports whether a response would acknowledge the requests in a window long before they end.
    fn would_overtake(&self, backend: BackendSlot, class: UrlClass, now: Duration) -> bool {
        let expected = self.classes[class].expected();
        let both = self.windows.window(backend).zip(expected);
        self.phase != LimitPhase::Testing
            && !self.classes[class].has_stale_base(now)
            && both.is_some_and(|(window, time)| window.has_only_slower_than(FAR_SLOWER * time))
    }

    /// Reports whether requests seem to wait behind those of other nodes.
    fn is_delayed(&self, now: Duration) -> bool {
        if !self.is_crowded() {
            return false;
        }
        let Some(class) = self.classes.reference(now) else {
            return false;
        };
        let is_lasting = self.classes.late().contains(class)
            && self.quick_time(class).is_some()
            && self.classes[class].queued_for(now) >= LASTING_DELAY;
        let has_slow_check = self.proof.slow_checks(now).any(|slow| slow == class);
        self.blames_other_nodes(class, !has_slow_check, now)
            && !self.classes.has_slowed_alone(class, now)
            && (is_lasting || has_slow_check)
    }

    fn is_tolerable(&self, class: UrlClass, took: Duration) -> bool {
        self.quick_time(class).is_none_or(|time| took < time)
    }

    /// Reports whether a delay of a class that has met no queue here is put down to other nodes.
    fn blames_other_nodes(&self, class: UrlClass, is_tolerable: bool, now: Duration) -> bool {
        self.is_shared()
            && self.is_proved()
            && self.classes[class].may_have_foreign_queue(is_tolerable, now)
    }

    /// The slow checks must be of several classes if several were late, because one that has become
    /// slow by itself may be what fills the backends.
    fn is_refuted(&self, now: Duration) -> bool {
        let is_in_vain = || {
            self.classes
                .reference_times(now)
                .is_some_and(|times| times.is_in_vain(now))
        };
        if self.is_proved() && self.traffic.is_usual() && is_in_vain() {
            return true;
        }
        let checks = || {
            let slow = self.proof.slow_checks(now);
            slow.filter(|class| !self.blames_other_nodes(*class, false, now))
        };
        if checks().count() < VERDICT_LENGTH || self.is_free() || self.blames_flood(now) {
            return false;
        }
        let slow: ClassSet = checks().collect();
        // The class of a flood that has ended will never show anything.
        let is_in_use = |class| !self.is_proved() || self.classes[class].silence(now) < HARM_MEMORY;
        let late = self.classes.late().iter();
        let telling = late.filter(|class| self.quick_time(*class).is_some() && is_in_use(*class));
        slow.iter().count() >= telling.count().min(VERDICT_LENGTH)
    }

    /// Reports whether slow responses are put down to a flood. It is harmless, like a crawler in a
    /// slowdown, if the delay has outlasted its requests and no other node can be the reason.
    fn blames_flood(&self, now: Duration) -> bool {
        let least = self
            .classes
            .reference_times(now)
            .and_then(ClassTimes::least_delay);
        let is_in_vain =
            least > Some(self.evidence.delay / 4) && !self.traffic.fills(self.windows.count(), now);
        self.traffic.is_flooded(now) && (!is_in_vain || self.is_proved() || self.is_shared())
    }

    fn begin_limiting(&mut self, now: Duration) {
        self.phase = LimitPhase::Limiting;
        // A backlog that took long to drain may take as long to return.
        self.deadline = now + now.saturating_sub(self.began).clamp(IDLE_MAX, HARM_MEMORY);
        self.classes.restart_delays(now);
    }

    /// Acknowledges a request, and resizes the window of its backend.
    fn adjust(&mut self, request: SentRequest, took: Duration, now: Duration) {
        let is_proved = self.is_proved();
        let is_delayed = self.is_delayed(now);
        let is_tolerable = self.is_tolerable(request.class, took);
        let may_be_queued = self.blames_other_nodes(request.class, is_tolerable, now)
            || self.traffic.fills(self.windows.count(), now);
        let Some(window) = self.windows.window_mut(request.backend) else {
            return;
        };
        let Some(acknowledgement) = window.acknowledge(request.number, now) else {
            // On a shared CPU, quicker requests overtake nearly all pages.
            let is_telling = is_proved && !self.classes.is_flooded(request.class);
            let times = &mut self.classes[request.class];
            let is_late = times
                .base()
                .is_some_and(|base| took > self.evidence.time_max(base, 1));
            if is_late && is_telling && !request.is_behind_backlog {
                times.note_too_late(took, Duration::ZERO, now);
            }
            return;
        };
        // The backends are slower only if no smaller window could make responses quicker.
        let may_rise = window.size(true) == 1 && !may_be_queued;
        // Otherwise the other classes could keep the window from ever being empty.
        let awaits_base = may_rise && self.classes.has_stale_base(request.class, now);
        let times = &mut self.classes[request.class];
        let patience = self.evidence.patience;
        if is_proved && let Some(usual) = times.usual().filter(|usual| *usual < patience / 2) {
            window.note_time(took, usual + patience / 8, now);
        }
        if request.met_no_queue {
            times.update_base(took, may_rise);
        }
        let Some(base) = times.base().filter(|_| is_proved) else {
            return;
        };
        let lateness = took.div_duration_f32(self.evidence.time_max(base, window.size(true)));
        // In a cluster, this node would only make room for the others.
        let must_measure = self.peers == 0 && times.has_standing_delay(now);
        if lateness > 1.0 {
            times.note_too_late(took, patience, now);
        }
        if lateness > 1.0 || must_measure {
            window.decrease(lateness, request.number, self.newest);
        } else if !is_delayed && !awaits_base {
            window.increase(acknowledgement);
        }
    }

    /// Returns the quick time of a class, unless it was that quick before the drain too.
    fn proving_time(&self, class: UrlClass) -> Option<Duration> {
        let time = self.quick_time(class)?;
        (self.is_proved() || self.classes.longest(class) >= time).then_some(time)
    }

    /// Returns the time within which a response shows that the delay has gone. `None` if the delay
    /// is too small to show in the response times of this class.
    fn quick_time(&self, class: UrlClass) -> Option<Duration> {
        let times = self.classes[class];
        let (usual, delay) = (times.usual()?, self.evidence.delay);
        let mut time = 2 * usual + delay / 4;
        if self.is_proved()
            && self.is_shared()
            && let Some(base) = times.base()
        {
            // The other nodes must be held to a delay that clients tolerate.
            time = time.min(self.evidence.time_max(base, 1));
        }
        (class == self.evidence.class || usual < delay / 2).then_some(time)
    }
}
