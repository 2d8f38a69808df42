//! Records the course of each attempt: for trust, for ejections, and for the policy's load.

use weir_base::cold::unlikely;
use weir_base::decision::SelectionReason;
use weir_base::id::{BackendIndex, WorkerId};
use weir_config::PolicyKind;
use weir_telemetry::outcome::{FailureKind, Outcome};

use super::atomics::MilliStamp;
use super::backlog::{BackendPace, EndedWait};
use super::ejection::Measure;
use super::history::{BackendHistory, Milestone, MissKind, SETTLE_MILLIS};
use super::norm::Observation;
use super::url_class::{LATE_MIN, OVERDUE_MILLIS_MIN, RequestProfile, SampleResult};
use crate::backends::load::Period;
use crate::table::{Backend, Group};

/// A shorter wait for a backend may be the time that it takes to connect.
const CONNECT_MILLIS: u32 = 100;

/// Requests that are cancelled early count as overdue once their misses weigh this much, each at
/// least [`SURPRISE_MIN`]. Type-ahead has short runs of such requests all the time.
const STUCK: f32 = 6.0;
const SURPRISE_MIN: f32 = 0.5;

/// The time that a probed backend reports is used only if this node has not observed the backend
/// for this long. Its own observations are better, because a report derives from few requests.
const SELDOM_MILLIS: u32 = 100;

/// The course of one attempt of an HTTP request. Only the worker that has sent it may use it, and
/// must call [`end`](Self::end).
#[derive(Debug)]
pub struct AttemptProgress {
    profile: RequestProfile,
    worker: WorkerId,
    sent: MilliStamp,
    stage: ResponseStage,
    /// Set while it counts as load for the adaptive policy.
    period: Option<Period>,
    /// False if the client has chosen the backend, and so could discredit any of them.
    affects_trust: bool,
    /// True if it is the sample of its class.
    is_sample: bool,
    is_miss: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResponseStage {
    /// It is the client's turn to send, so the backend owes nothing.
    Sending,
    Awaiting,
    /// Like `Awaiting`, and it counts in the pace of its backend.
    Paced,
    /// A good response has begun.
    Responding(Observation),
    /// The outcome is recorded.
    Concluded,
}

/// The load that a backend reports when it is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbedLoad {
    /// The backend's requests in flight.
    pub in_flight: u32,
    /// The expected response time of one more request, if the backend knows it.
    pub latency_micros: Option<u64>,
}

impl AttemptProgress {
    /// Records that `worker` sends a request to a backend.
    #[inline(always)]
    #[must_use]
    pub fn begin(
        group: &Group,
        index: BackendIndex,
        worker: WorkerId,
        profile: RequestProfile,
        reason: SelectionReason,
        now_micros: u64,
    ) -> AttemptProgress {
        let now = MilliStamp::from_micros(now_micros);
        let Backend { load, stats, .. } = &group.backends()[index.index()];
        stats.for_worker(worker).sent.inc();
        let period = group.is_adaptive().then(|| {
            // If requests counted until their clients leave, the first backend to catch up would be
            // filled until its own clients leave too.
            let history = group.history();
            let patience = if unlikely(history.overload().lasts_for(profile.class, now)) {
                let overdue = history.class(profile.class).overdue_millis();
                let proven = history.overload().proven_wait_max_millis(now);
                u64::from(proven.unwrap_or(overdue.max(SETTLE_MILLIS))) * 1000
            } else {
                group.norm().for_worker(worker).patience_micros()
            };
            load.add_recent(worker, now_micros, patience)
        });
        AttemptProgress {
            profile,
            worker,
            sent: now,
            stage: ResponseStage::Sending,
            period,
            affects_trust: reason != SelectionReason::Sticky
                && (group.is_adaptive() || !group.needs_key() && group.judge().is_enabled()),
            is_sample: false,
            is_miss: false,
        }
    }

    #[inline]
    pub(crate) fn profile(&self) -> RequestProfile {
        self.profile
    }

    /// Records that the client waits for the backend. Further calls have no effect.
    #[inline(always)]
    pub fn await_response(&mut self, group: &Group, index: BackendIndex, now_micros: u64) {
        if self.stage != ResponseStage::Sending {
            return;
        }
        let now = group.history().advance(now_micros);
        self.stage = ResponseStage::Awaiting;
        self.sent = now;
        let class = self.profile.class;
        let reputation = group.backends()[index.index()].load.reputation();
        let history = reputation.history_or_new();
        if group.history().class(class).is_prompt() {
            reputation.expect_prompt_response(now);
        }
        if unlikely(group.history().overload().is_recent(now))
            && group.history().class(class).is_usually_quick()
        {
            history.pace.begin_wait();
            self.stage = ResponseStage::Paced;
        }
        group.history().count_request(class, now_micros);
        let progress = history.class(class);
        self.is_sample = progress.sent(now) && group.history().class(class).begin_sample(now);
        self.is_miss = unlikely(progress.is_behind(now))
            && history.add_miss(self.profile, MissKind::Outstanding, now, now);
        if self.is_miss {
            group.history().request_review();
        }
    }

    /// Records that an incomplete request has moved on, so the wait that
    /// [`await_response`](Self::await_response) has begun is over. That is no sign of life, because
    /// the kernel of a hung backend takes bytes too.
    #[cold]
    pub fn resume_sending(&mut self, group: &Group, index: BackendIndex, now_micros: u64) {
        self.end_wait(group, index);
        if self.stage != ResponseStage::Awaiting {
            return;
        }
        self.stage = ResponseStage::Sending;
        let class = self.profile.class;
        let reputation = group.backends()[index.index()].load.reputation();
        reputation.withdraw_expectation(self.sent);
        let history = reputation.history_or_new();
        history.class(class).withdraw(self.sent);
        if std::mem::take(&mut self.is_miss) {
            history.withdraw_miss(class, self.sent);
        }
        if std::mem::take(&mut self.is_sample) {
            let now = MilliStamp::from_micros(now_micros);
            group.history().class(class).withdraw_sample(self.sent, now);
        }
    }

    /// Records the head of a response, for which the backend has taken `micros`.
    #[inline(always)]
    pub fn responded(
        &mut self,
        group: &Group,
        index: BackendIndex,
        outcome: Outcome,
        micros: u64,
        now_micros: u64,
    ) {
        let backend = &group.backends()[index.index()];
        self.observe_peak(group, backend, micros, now_micros);
        let norm = group.norm().for_worker(self.worker);
        norm.count_response();
        if unlikely(outcome != Outcome::Served) {
            return self.failed(group, index, outcome, now_micros);
        }
        let now = group.history().advance(now_micros);
        let class = group.history().class(self.profile.class);
        // Quicker responses, such as static files, may have bypassed the queue of the backend.
        if unlikely(micros > LATE_MIN.as_micros() as u64) {
            let pace = &backend.load.reputation().history_or_new().pace;
            if self.stage == ResponseStage::Paced {
                pace.add_responses(1.0, now);
            }
            self.note_wait(group, Some(pace), now);
        }
        self.end_wait(group, index);
        class.observe_time(micros, now);
        class.served(Milestone::Head, self.profile.client, self.sent, now);
        let is_in_time = self.note_head(group, backend, now);

        let reputation = backend.load.reputation();
        let is_prompt = micros <= norm.patience_micros();
        reputation.note_good_response(is_prompt, now);
        // Otherwise it was a long poll or a slow URL, which says nothing about the backend's speed.
        let shows_speed =
            is_prompt || !is_in_time && reputation.is_lagging(norm.patience_micros(), now_micros);
        let time = (shows_speed && group.is_adaptive()).then_some(micros);
        self.stage = ResponseStage::Responding(self.observe(group, backend, false, time, now));
    }

    /// Reports whether all backends are behind with its class. Neither a wait nor a lost client
    /// costs trust then, or the first backend to catch up would get all requests.
    #[inline]
    fn meets_overload(&self, group: &Group, now: MilliStamp) -> bool {
        let overload = group.history().overload();
        overload.lasts_for(self.profile.class, now)
    }

    fn note_wait(&self, group: &Group, responder: Option<&BackendPace>, now: MilliStamp) {
        let wait = EndedWait {
            class: self.profile.class,
            sent: self.sent,
            responder,
        };
        let history = group.history();
        history.overload().note_wait(history, &wait, now);
    }

    #[inline(always)]
    fn end_wait(&mut self, group: &Group, index: BackendIndex) {
        if unlikely(self.stage == ResponseStage::Paced) {
            self.stage = ResponseStage::Awaiting;
            let reputation = group.backends()[index.index()].load.reputation();
            reputation.history_or_new().pace.end_wait();
        }
    }

    /// Records that the backend is responsive, and returns whether it has responded in time.
    #[inline(always)]
    fn note_head(&mut self, group: &Group, backend: &Backend, now: MilliStamp) -> bool {
        let class = group.history().class(self.profile.class);
        let is_in_time = self.sent.age(now) < class.overdue_millis();
        if unlikely(self.is_sample) {
            let result = if is_in_time {
                SampleResult::Hit
            } else {
                SampleResult::Overdue
            };
            class.end_sample(self.sent, result);
            self.is_sample = is_in_time;
        }
        let history = backend.load.reputation().history_or_new();
        history.class(self.profile.class).responded(is_in_time, now);
        if unlikely(!is_in_time) && class.is_prompt() {
            history.flood.note_overdue_response(now);
        }
        self.note_served(history, Milestone::Head, now);
        group.history().note_response(now);
        is_in_time
    }

    /// Records an outcome other than a good response, unless the attempt already has one. A 4xx
    /// status costs trust like a failure, but shows that the backend is responsive.
    #[cold]
    pub fn failed(
        &mut self,
        group: &Group,
        index: BackendIndex,
        outcome: Outcome,
        now_micros: u64,
    ) {
        let backend = &group.backends()[index.index()];
        let now = group.history().advance(now_micros);
        let was_paced = self.stage == ResponseStage::Paced;
        self.end_wait(group, index);
        let stage = std::mem::replace(&mut self.stage, ResponseStage::Concluded);
        let overdue = group.history().class(self.profile.class).overdue_millis();
        let has_left = matches!(outcome, Outcome::Abandoned | Outcome::Cancelled);
        if has_left && self.is_miss && self.sent.age(now) >= overdue {
            let history = backend.load.reputation().history_or_new();
            history
                .class(self.profile.class)
                .note_departure(self.sent, now);
        }
        if has_left && was_paced {
            let pace = &backend.load.reputation().history_or_new().pace;
            group
                .history()
                .overload()
                .note_departure(pace, self.sent, now);
        }
        if outcome == Outcome::Cancelled {
            return;
        }
        match stage {
            ResponseStage::Concluded => return,
            // An early error replaces the observation of the head. A later one is an observation of
            // its own, so that many streams that break together count only once.
            ResponseStage::Responding(observation) if self.sent.age(now) < overdue => {
                if observation != Observation::Skipped {
                    group.norm().for_worker(self.worker).amend(observation);
                    backend.load.reputation().amend(now);
                }
            }
            _ => {
                if !is_given_up(outcome) || !self.meets_overload(group, now) {
                    self.observe(group, backend, true, None, now);
                }
            }
        }
        if outcome.is_unserved() {
            backend.load.reputation().note_failure(now);
            backend.note_unserved(self.profile.client);
        }
        match (stage, outcome.is_unserved()) {
            (ResponseStage::Responding(_), true) => {
                self.miss_end(group, backend, MissKind::Failed(Milestone::End), now);
            }
            (ResponseStage::Responding(_), false) => {}
            (_, true) => self.miss_head(group, backend, outcome, now),
            (_, false) => {
                self.note_head(group, backend, now);
                let history = backend.load.reputation().history_or_new();
                self.note_served(history, Milestone::End, now);
            }
        }
    }

    fn miss_head(&self, group: &Group, backend: &Backend, outcome: Outcome, now: MilliStamp) {
        let class = group.history().class(self.profile.class);
        if self.is_sample {
            let result = if self.sent.age(now) < class.overdue_millis() {
                SampleResult::Failed
            } else {
                SampleResult::Overdue
            };
            class.end_sample(self.sent, result);
        }
        if outcome == Outcome::Abandoned {
            class.note_abandoned(now);
        }
        let kind = match outcome {
            // These eject a backend by their number alone.
            Outcome::Failed(FailureKind::Connect) => None,
            Outcome::Failed(FailureKind::ServerError) if group.outlier().consecutive_5xx == 0 => {
                None
            }
            Outcome::Abandoned | Outcome::Failed(FailureKind::Timeout) => Some(MissKind::GivenUp),
            _ => Some(MissKind::Failed(Milestone::Head)),
        };
        let history = backend.load.reputation().history_or_new();
        if is_given_up(outcome) {
            self.note_wait(group, None, now);
            let silence = history.age(Milestone::Head, Some(self.profile.class), now);
            if self.is_miss
                && silence > self.sent.age(now)
                && !class.was_served_since(Milestone::Head, self.sent, now)
            {
                history.deserted.set(now);
            }
        }
        if self.is_miss {
            history.settle_miss(self.profile.class, self.sent, kind);
        } else if let Some(kind) = kind
            && history.add_miss(self.profile, kind, self.sent, now)
        {
            group.history().request_review();
        }
    }

    /// Records that the client has left a response of which nothing had arrived for `micros`. Quiet
    /// streams end like that too. So it counts only if another backend has completed a later
    /// response of its class while this one has completed none, and it costs no trust.
    #[cold]
    pub fn left_unfinished(
        &self,
        group: &Group,
        index: BackendIndex,
        micros: u64,
        now_micros: u64,
    ) {
        let backend = &group.backends()[index.index()];
        let now = group.history().advance(now_micros);
        let class = group.history().class(self.profile.class);
        let history = backend.load.reputation().history_or_new();
        if matches!(self.stage, ResponseStage::Responding(_))
            && micros / 1000 >= class.overdue_millis().into()
            && class.was_served_since(Milestone::End, self.sent, now)
            && history.age(Milestone::End, Some(self.profile.class), now) > self.sent.age(now)
        {
            backend.note_unserved(self.profile.client);
            self.miss_end(group, backend, MissKind::Stalled, now);
        }
    }

    fn miss_end(&self, group: &Group, backend: &Backend, kind: MissKind, now: MilliStamp) {
        let history = backend.load.reputation().history_or_new();
        // Like other misses, it shows what is normal only if the backend has worked until now.
        let completed_age = history.age(Milestone::End, Some(self.profile.class), now);
        if self.is_sample && completed_age <= history.broken_response_age(now) {
            group.history().class(self.profile.class).retract_hit();
        }
        history.note_broken_response(now);
        if group.outlier().consecutive_broken_responses > 0
            && history.add_miss(self.profile, kind, now, now)
        {
            group.history().request_review();
        }
    }

    /// Records that a hedge has won against this attempt, which had taken `micros` by then.
    #[cold]
    pub fn overtaken(&self, group: &Group, index: BackendIndex, micros: u64, now_micros: u64) {
        let backend = &group.backends()[index.index()];
        backend.note_unserved(self.profile.client);
        self.observe_peak(group, backend, micros, now_micros);
        if group.is_adaptive() {
            let now = MilliStamp::from_micros(now_micros);
            self.observe(group, backend, false, Some(micros), now);
        }
    }

    /// Records that the response is complete, `micros` after its request was sent.
    #[inline(always)]
    pub fn completed(&self, group: &Group, index: BackendIndex, micros: u64, now_micros: u64) {
        if !matches!(self.stage, ResponseStage::Responding(_)) {
            return;
        }
        let now = group.history().advance(now_micros);
        self.note_end(group, index, now);
        if group.is_adaptive() {
            let norm = group.norm().for_worker(self.worker);
            norm.observe_duration(micros, now);
        }
    }

    /// Records that the connection is a tunnel now, which completes the response and is no load.
    pub fn upgraded(&mut self, group: &Group, index: BackendIndex, now_micros: u64) {
        self.note_end(group, index, MilliStamp::from_micros(now_micros));
        self.end(group, index);
    }

    #[inline(always)]
    fn note_end(&self, group: &Group, index: BackendIndex, now: MilliStamp) {
        let RequestProfile { class, client, .. } = self.profile;
        let reputation = group.backends()[index.index()].load.reputation();
        let history = reputation.history_or_new();
        history.class(class).completed(now);
        self.note_served(history, Milestone::End, now);
        group
            .history()
            .class(class)
            .served(Milestone::End, client, self.sent, now);
    }

    #[inline(always)]
    fn note_served(&self, history: &BackendHistory, milestone: Milestone, now: MilliStamp) {
        if unlikely(history.ejection.is_total()) {
            history.ejection.note_served(milestone, self.sent, now);
        }
    }

    /// Stops counting the attempt as load.
    #[inline(always)]
    pub fn end(&mut self, group: &Group, index: BackendIndex) {
        self.end_wait(group, index);
        if let Some(period) = self.period.take() {
            let load = &group.backends()[index.index()].load;
            load.remove_recent(self.worker, period);
        }
    }

    #[inline(always)]
    fn observe_peak(&self, group: &Group, backend: &Backend, micros: u64, now_micros: u64) {
        if group.policy().kind() == PolicyKind::PeakEwma {
            backend.load.observe(self.worker, micros, now_micros);
        }
    }

    /// Compares a result with those of the group, unless the backend was observed in this
    /// millisecond.
    #[inline]
    fn observe(
        &self,
        group: &Group,
        backend: &Backend,
        is_error: bool,
        micros: Option<u64>,
        now: MilliStamp,
    ) -> Observation {
        let reputation = backend.load.reputation();
        if !self.affects_trust || reputation.unobserved_millis(now) == 0 {
            return Observation::Skipped;
        }
        // The quick heads of a failing backend may be followed by errors, and must not make the
        // others look slow.
        let meets_overload = self.meets_overload(group, now);
        let micros = micros.filter(|_| !reputation.is_evidently_failing() && !meets_overload);
        let norm = group.norm().for_worker(self.worker);
        let (mut deviation, observation) = norm.compare(backend.slot, is_error, micros);
        if unlikely(meets_overload) && !is_error {
            // Otherwise it would keep the distrust from the start of the overload, and a backend
            // that never responds would be preferred.
            deviation.time = Some(0.0);
        }
        let class = group.history().class(self.profile.class);
        reputation.observe(
            deviation,
            micros.map_or(1.0, |micros| class.pace(micros)),
            now,
        );
        observation
    }
}

fn is_given_up(outcome: Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Abandoned | Outcome::Failed(FailureKind::Timeout)
    )
}

/// Records what happens at the backends of a group, and ejects those that fail.
#[derive(Clone, Copy)]
pub struct BackendJudge<'a> {
    pub(crate) group: &'a Group,
}

impl BackendJudge<'_> {
    /// Reports whether the outcomes of requests may take traffic from a backend.
    #[inline]
    pub(super) fn is_enabled(self) -> bool {
        self.group.outlier().max_ejection_percent > 0
    }

    pub(super) fn may_wait_beside_idle_backends(self) -> bool {
        self.group.policy().has_backups() || self.group.sessions().are_kept()
    }

    /// Records that a request has to wait, because no backend has room for it.
    pub fn note_waiting(self, now_micros: u64) {
        if self.may_wait_beside_idle_backends() {
            self.group.history().advance(now_micros);
            self.group.history().request_review();
        }
    }

    /// Reports whether it is unusual that a request has waited for `micros`: for its response from
    /// `backend`, or without one, for any backend to take it.
    #[must_use]
    pub fn is_overdue(
        self,
        backend: Option<BackendIndex>,
        profile: RequestProfile,
        micros: u64,
        now_micros: u64,
    ) -> bool {
        let now = MilliStamp::from_micros(now_micros);
        let waited = u32::try_from(micros / 1000).unwrap_or(u32::MAX);
        let class = self.group.history().class(profile.class);
        let overdue = class.overdue_millis();
        let is_longer_than_usual = waited > class.usual_millis();
        let Some(backend) = backend else {
            return waited >= OVERDUE_MILLIS_MIN
                || waited >= CONNECT_MILLIS
                    && is_longer_than_usual
                    && self.group.history().silence_millis(now) >= overdue;
        };
        let reputation = self.group.backends()[backend.index()].load.reputation();
        let history = reputation.history_or_new();
        let progress = history.class(profile.class);
        // With short deadlines no single request is overdue, but the backend is.
        let is_stuck = is_longer_than_usual
            && progress.silence_millis(now) >= overdue
            && progress.miss_count() as f32 * class.surprise().max(SURPRISE_MIN) >= STUCK;
        if waited < overdue && !is_stuck {
            false
        } else if class.is_prompt() {
            // A request that similar ones have overtaken is a long poll among them.
            progress.prompt_response_age(now) > waited.saturating_sub(class.usual_millis())
        } else {
            self.group.history().silence_millis(now) >= waited.max(overdue)
                || progress.is_deserted(now)
                || history.is_subject_to(Measure::Divert, profile, now)
        }
    }

    /// Records the load a probed backend reports. Workers must not call it.
    pub fn record_probe(self, index: BackendIndex, load: ProbedLoad, now_micros: u64) {
        let Some(backend) = self.group.backends().get(index.index()) else {
            return;
        };
        let others = load.in_flight.saturating_sub(backend.load.in_flight());
        self.record_others(index, others, true, now_micros);
        let reputation = backend.load.reputation();
        if let Some(micros) = load.latency_micros
            && reputation.unobserved_millis(MilliStamp::from_micros(now_micros)) >= SELDOM_MILLIS
            && let Some(pace) = self.group.norm().busiest().relative_pace(micros)
        {
            reputation.observe_pace(pace, now_micros);
        }
    }

    /// Records the requests in flight at a backend from other nodes, as those nodes report them.
    /// Workers must not call it.
    pub fn record_remote_load(self, index: BackendIndex, others: u32, now_micros: u64) {
        self.record_others(index, others, false, now_micros);
    }

    fn record_others(self, index: BackendIndex, others: u32, probed: bool, now_micros: u64) {
        if let Some(backend) = self.group.backends().get(index.index()) {
            backend.load.others().set(others, now_micros);
            let own = backend.load.in_flight();
            self.group
                .policy()
                .record_load(index, own, others, probed, now_micros);
        }
    }
}
