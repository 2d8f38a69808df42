//! Suspends a backend that serves none of the requests that other backends serve.
//!
//! A hung backend accepts connections and passes the default check, and its clients leave before
//! any timeout. What gives it away is its [strikes](super::history). A strike counts once it is
//! late or has failed, and another backend has served a later request of its class. It weighs as
//! much as a miss is surprising in that class, so the sum is the negative logarithm of the
//! probability that the strikes are chance (a sequential test, as in Wald, 1945). Long polls and
//! broken URLs weigh nothing.
//!
//! A finding reaches only as far as its evidence: to one class while the backend serves others, and
//! to one client until `outlier.clients_min` clients agree. So a client can move only its own
//! requests, and traffic that all comes from one address is still protected.
//!
//! The first response that contradicts a finding ends the suspension. Suspensions have no effect
//! while every backend of the group is in trouble.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use arc_swap::ArcSwapOption;

use super::atomics::{AtomicStamp, MilliStamp};
use super::avoidance::Avoidance;
use super::history::{BackendHistory, Milestone, STRIKES_MAX, Strike, StrikeKind};
use super::url_class::{RequestProfile, UrlClass};
use crate::backends::availability::ClientMark;
use crate::table::{Backend, Group};

/// The greatest weight of one strike, however rare misses have been.
const WEIGHT_MAX: f32 = 2.5;

/// A backend is in trouble if the weights of its recent strikes, confirmed or not, add up to this.
const TROUBLE: f32 = 4.0;

/// For how long a strike is recent after it is due. Only quiet backends keep it any longer.
const RECENT_MILLIS: u32 = 7000;
const KEPT_MILLIS: u32 = 300_000;

/// A response that has lasted this long without breaking off is as good as a complete one.
const STREAM_MILLIS: u32 = 3000;

/// The bounds of the time between two probes, which is half of the suspension so far.
const PROBE_MILLIS_MIN: u32 = 1000;
const PROBE_MILLIS_MAX: u32 = 4000;

/// The time between two requests that are diverted for a comparison.
const COMPARISON_MILLIS: u32 = 250;

/// The time within which backends are expected to recover from an outage of all of them.
const SETTLE_MILLIS: u32 = 2000;

/// Maximum number of findings about single clients. Picks search the findings of a backend.
const CLIENT_FINDINGS_MAX: usize = 32;

/// What happens to the requests that a finding covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Measure {
    /// Requests that may go to any backend avoid this one.
    Avoid,
    /// So do requests that a session or a hash ties to it.
    Move,
    /// A few requests go to another backend, to find out whether that would serve them. Without
    /// this, nothing could be confirmed while the others are backups, or one key has all traffic.
    Compare,
}

/// The evidence that a measure needs.
struct Threshold {
    weight: f32,
    /// Younger strikes do not count.
    age_millis: u32,
    /// For how long the backend must have gone on missing after others were seen to serve. When an
    /// outage of all backends ends, they do not all recover in the same moment.
    lag_millis: Option<u32>,
}

impl Measure {
    /// A pause of a few seconds must not cost clients their sessions, so moving them takes more.
    fn threshold(self) -> Threshold {
        let (weight, age_millis, lag_millis) = match self {
            Measure::Avoid => (12.0, 500, Some(0)),
            Measure::Move => (25.0, 5000, Some(1000)),
            Measure::Compare => (15.0, 5000, None),
        };
        Threshold {
            weight,
            age_millis,
            lag_millis,
        }
    }
}

/// The conclusion that a backend does not serve certain requests.
#[derive(Clone, Copy, Debug)]
struct BackendFinding {
    measure: Measure,
    /// `None` for all classes.
    class: Option<UrlClass>,
    /// `None` for all clients.
    client: Option<ClientMark>,
    /// The kind and time of the latest strike behind it.
    kind: StrikeKind,
    time: MilliStamp,
}

impl BackendFinding {
    fn covers(
        &self,
        measure: Measure,
        class: Option<UrlClass>,
        client: Option<ClientMark>,
    ) -> bool {
        self.measure == measure
            && (self.class.is_none() || self.class == class)
            && (self.client.is_none() || self.client == client)
    }

    fn is_refuted(&self, history: &BackendHistory, now: MilliStamp) -> bool {
        let head_age = history.age(Milestone::Head, self.class, now);
        let is_streaming = self.kind.milestone() == Milestone::End
            && (STREAM_MILLIS..history.broken_response_age(now)).contains(&head_age);
        is_streaming || history.age(self.kind.milestone(), self.class, now) <= self.time.age(now)
    }
}

/// The findings about one backend. The health tracker writes them, and picks read them.
#[derive(Default)]
pub(super) struct Suspension {
    findings: ArcSwapOption<Vec<BackendFinding>>,
    is_in_trouble: AtomicBool,
    last_trouble: AtomicStamp,
    began: AtomicStamp,
    probed: AtomicStamp,
    compared: AtomicStamp,
}

impl Suspension {
    /// Reports whether a measure applies to a request.
    pub(super) fn applies(&self, measure: Measure, profile: RequestProfile) -> bool {
        let class = Some(profile.class);
        let client = Some(profile.client);
        self.find(|finding| finding.covers(measure, class, client))
            .is_some()
    }

    /// Reports whether the backend has lately served nothing, whatever the others do.
    pub(super) fn is_in_trouble(&self) -> bool {
        self.is_in_trouble.load(Relaxed)
    }

    /// Reports whether the backend is in trouble, or has only just recovered. Others may be about
    /// to recover as well, so it is too early for a comparison.
    pub(super) fn was_in_trouble(&self, now: MilliStamp) -> bool {
        self.is_in_trouble() || self.last_trouble.age(now) < SETTLE_MILLIS
    }

    /// Returns why the backend is suspended, if it is.
    pub(super) fn reason(&self) -> Option<Avoidance> {
        let finding = self.find(|finding| finding.measure == Measure::Avoid)?;
        Some(match finding.kind {
            StrikeKind::Outstanding | StrikeKind::GivenUp => Avoidance::Unresponsive,
            StrikeKind::Failed(_) => Avoidance::Failing,
        })
    }

    /// Reports whether this request may be the next probe. A request that cannot be repeated is
    /// lost if the probe fails, so it is used only if no other has come for twice as long.
    pub(super) fn is_probe_due(&self, profile: RequestProfile, now: MilliStamp) -> bool {
        let interval = (self.began.age(now) / 2).clamp(PROBE_MILLIS_MIN, PROBE_MILLIS_MAX);
        let factor = if profile.is_repeatable { 1 } else { 2 };
        self.probed.age(now) >= interval * factor
    }

    pub(super) fn hasten_probe(&self) {
        self.probed.set(MilliStamp::NEVER);
    }

    pub(super) fn note_probe(&self, now: MilliStamp) {
        self.probed.set(now);
    }

    /// Returns whether this request is to be diverted for a comparison, and records that it is.
    pub(super) fn take_comparison(&self, profile: RequestProfile, now: MilliStamp) -> bool {
        self.applies(Measure::Compare, profile) && self.compared.renew(now, COMPARISON_MILLIS)
    }

    pub(super) fn lift(&self) {
        self.began.set(MilliStamp::NEVER);
        self.findings.store(None);
        self.is_in_trouble.store(false, Relaxed);
    }

    fn has_findings(&self) -> bool {
        self.began.get() != MilliStamp::NEVER
    }

    fn find(&self, matches: impl Fn(&BackendFinding) -> bool) -> Option<BackendFinding> {
        if !self.has_findings() {
            return None;
        }
        self.findings.load().as_ref()?.iter().copied().find(matches)
    }

    /// Adds a finding, unless an earlier one covers it.
    fn add(&self, new: BackendFinding, now: MilliStamp) {
        let known = self.find(|finding| finding.covers(new.measure, new.class, new.client));
        if known.is_some() {
            return;
        }
        let mut findings = Arc::unwrap_or_clone(self.findings.load_full().unwrap_or_default());
        if new.client.is_some() && findings.len() >= CLIENT_FINDINGS_MAX {
            return;
        }
        if findings.is_empty() {
            self.began.set(now);
            self.probed.set(now);
        }
        findings.push(new);
        self.findings.store(Some(Arc::new(findings)));
    }
}

impl Group {
    /// Weighs the strikes of the backends, and begins and ends suspensions. Takes constant time
    /// while there are none. Workers must not call it.
    pub fn review_suspensions(&self) {
        let Some(now) = self.history.begin_review() else {
            return;
        };
        let mut has_findings = false;
        for backend in &self.backends {
            if let Some(history) = backend.load.reputation().history() {
                let review = BackendReview {
                    group: self,
                    backend,
                    history,
                    now,
                };
                review.run();
                has_findings |= history.suspension.has_findings();
            }
        }
        let works = |backend: &Backend| backend.is_in_rotation() && !backend.is_in_trouble();
        self.history
            .set_filtering(has_findings && self.backends.iter().any(works));
    }
}

/// One review of one backend.
struct BackendReview<'r> {
    group: &'r Group,
    backend: &'r Backend,
    history: &'r BackendHistory,
    now: MilliStamp,
}

impl BackendReview<'_> {
    fn run(&self) {
        let BackendReview { history, now, .. } = *self;
        let suspension = &history.suspension;
        let refuted = suspension.find(|finding| finding.is_refuted(history, now));
        if refuted.is_some() {
            self.backend.load.reputation().forget_errors();
        }
        if refuted.is_some() || !self.group.judges_backends() {
            return history.forget();
        }
        let mut strikes = self.due_strikes();

        // These show that the backend serves nothing at all.
        let head_age = history.age(Milestone::Head, None, now);
        let end_age = history.age(Milestone::End, None, now);
        let mut run = strikes.clone();
        run.retain(|strike| match strike.kind.milestone() {
            Milestone::Head => strike.time.age(now) < head_age,
            Milestone::End => strike.time.age(now) < end_age,
        });
        for measure in [Measure::Avoid, Measure::Move, Measure::Compare] {
            self.conclude(measure, None, &run);
        }
        strikes.sort_by_key(|strike| strike.profile.class);
        for similar in strikes.chunk_by(|left, right| left.profile.class == right.profile.class) {
            for measure in [Measure::Avoid, Measure::Move] {
                self.conclude(measure, Some(similar[0].profile.class), similar);
            }
        }

        run.retain(|strike| self.due_millis(strike) < Some(RECENT_MILLIS));
        let weights = run
            .iter()
            .map(|strike| self.weight(Measure::Compare, strike));
        let is_out = suspension.find(|finding| finding.covers(Measure::Avoid, None, None));
        let is_in_trouble = is_out.is_some() || weights.sum::<f32>() >= TROUBLE;
        suspension.is_in_trouble.store(is_in_trouble, Relaxed);
        if is_in_trouble {
            suspension.last_trouble.set(now);
        }
        if suspension.has_findings() {
            self.group.history.request_review();
        }
    }

    /// Removes the strikes that are void or old, confirms others, and returns those that are due.
    fn due_strikes(&self) -> Vec<Strike> {
        let now = self.now;
        let mut strikes = self.history.strikes();
        let kept_millis = if strikes.len() > STRIKES_MAX / 2 {
            RECENT_MILLIS
        } else {
            KEPT_MILLIS
        };
        strikes.retain(|strike| {
            let class = Some(strike.profile.class);
            strike.time.age(now) < self.history.age(strike.kind.milestone(), class, now)
                && self.due_millis(strike) < Some(kept_millis)
        });
        if strikes.is_empty() {
            strikes.shrink_to_fit();
            return Vec::new();
        }
        self.group.history.request_review();
        for strike in strikes.iter_mut() {
            let class = self.group.history.class(strike.profile.class);
            if class.was_served_since(strike.kind.milestone(), strike.time, now) {
                strike.confirmed.get_or_insert(now);
            }
        }
        let all = strikes.iter().copied();
        all.filter(|strike| self.due_millis(strike).is_some())
            .collect()
    }

    /// Returns for how long a strike has been due; `None` if its response may still be in time.
    fn due_millis(&self, strike: &Strike) -> Option<u32> {
        let age = strike.time.age(self.now);
        match strike.kind {
            StrikeKind::Failed(_) => Some(age),
            StrikeKind::Outstanding | StrikeKind::GivenUp => {
                age.checked_sub(self.group.history.class(strike.profile.class).late_millis())
            }
        }
    }

    fn weight(&self, measure: Measure, strike: &Strike) -> f32 {
        let class = self.group.history.class(strike.profile.class);
        let surprise = class.surprise().min(WEIGHT_MAX);
        match (measure, strike.kind) {
            (Measure::Compare, StrikeKind::Outstanding) => surprise,
            // A backend that has failed from the start has taught nothing about its classes.
            (Measure::Compare, _) => surprise.max(1.0),
            (Measure::Avoid | Measure::Move, _) => strike.confirmed.map_or(0.0, |_| surprise),
        }
    }

    /// Adds the findings that these strikes justify: one for all clients, or some for single ones.
    fn conclude(&self, measure: Measure, class: Option<UrlClass>, strikes: &[Strike]) {
        let now = self.now;
        let threshold = measure.threshold();
        let Some(latest) = strikes.iter().min_by_key(|strike| strike.time.age(now)) else {
            return;
        };
        if let Some(lag) = threshold.lag_millis {
            let mut confirmations = strikes.iter().filter_map(|strike| strike.confirmed);
            if !confirmations.any(|time| time.age(now) > latest.time.age(now) + lag) {
                return;
            }
        }
        let mut by_client = BTreeMap::<ClientMark, f32>::new();
        for strike in strikes {
            if strike.time.age(now) >= threshold.age_millis {
                *by_client.entry(strike.profile.client).or_default() +=
                    self.weight(measure, strike);
            }
        }
        let mut by_client = Vec::from_iter(by_client);
        by_client.sort_by(|left, right| right.1.total_cmp(&left.1));
        // The few clients with most strikes count only as much as the next one.
        let next = by_client.get(self.group.outlier.clients_min as usize - 1);
        let most = next.map_or(0.0, |(_, weight)| *weight);
        let shared: f32 = by_client.iter().map(|(_, weight)| weight.min(most)).sum();
        let finding = BackendFinding {
            measure,
            class,
            client: None,
            kind: latest.kind,
            time: latest.time,
        };
        if shared >= threshold.weight {
            return self.history.suspension.add(finding, now);
        }
        for (client, weight) in by_client {
            // A session is not given up because of requests that might fail anywhere.
            if weight >= threshold.weight
                && (measure != Measure::Move || self.is_served_elsewhere(client, strikes))
            {
                let client = Some(client);
                let finding = BackendFinding { client, ..finding };
                self.history.suspension.add(finding, now);
            }
        }
    }

    /// Reports whether another backend has just served `client` a request like one of its strikes.
    fn is_served_elsewhere(&self, client: ClientMark, strikes: &[Strike]) -> bool {
        strikes.iter().any(|strike| {
            let class = self.group.history.class(strike.profile.class);
            strike.profile.client == client
                && strike.confirmed.is_some()
                && class.was_last_served_to(client)
        })
    }
}
