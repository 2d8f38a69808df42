//! Suspends a backend that serves none of the requests that other backends serve.
//!
//! A hung backend accepts connections and passes the default check, and its clients leave before
//! any timeout. What gives it away is its [strikes](super::history). A strike counts once it is
//! late or has failed, and another backend has served a later request of its class. It weighs as
//! much as a miss is surprising in that class, so the sum is the negative logarithm of the
//! probability that the strikes are chance (a sequential test, as in Wald, 1945). Long polls and
//! broken URLs weigh nothing.
//!
//! A finding reaches only as far as its evidence: to some classes while the backend serves others,
//! and to one client until `outlier.clients_min` clients agree. So a client can move only its own
//! requests, and traffic that all comes from one address is still protected. Sessions need more:
//! see [`super::victims`].
//!
//! A class returns with its first good response, and the suspension ends when a few have returned.
//! Suspensions have no effect while every backend of the group is in trouble.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use arc_swap::ArcSwapOption;

use super::atomics::{AtomicStamp, MilliStamp};
use super::avoidance::Avoidance;
use super::history::{BackendHistory, Milestone, STRIKES_MAX, Strike, StrikeKind};
use super::url_class::{CLASSES, ClassSet, RequestProfile, UrlClass};
use super::victims::Victims;
use crate::backends::availability::ClientMark;
use crate::table::{Backend, Group};

/// The greatest weight of one strike, however rare misses have been.
const WEIGHT_MAX: f32 = 2.5;

/// The weight that each class may have for free while the backend serves others. Among many
/// classes, some have just had a miss by chance.
const CLASS_ALLOWANCE: f32 = 2.0;

/// Strikes in this many classes speak against all classes that the backend has not served since.
const CLASSES_MIN: usize = 3;

/// A suspension ends when half of the classes with strikes are served again, or this many. One is
/// not enough, because it may mix static files with a URL that hangs.
const RECOVERED_CLASSES: usize = 5;

/// A client with this many strikes could have provoked a finding.
const WITNESS_STRIKES: usize = 3;

/// Findings about a backend that serves other requests end after this long without a strike.
const EXPIRY_MILLIS: u32 = 30_000;

/// A backend is in trouble if the weights of its recent strikes, confirmed or not, add up to this.
const TROUBLE: f32 = 4.0;

/// For how long a strike is recent after it is due. After that, it makes room for new ones.
const RECENT_MILLIS: u32 = 7000;
const KEPT_MILLIS: u32 = 300_000;

/// A response that has lasted this long without breaking off is as good as a complete one.
const STREAM_MILLIS: u32 = 3000;

/// The bounds of the time between two probes, which is half of the suspension so far.
const PROBE_MILLIS_MIN: u32 = 1000;
const PROBE_MILLIS_MAX: u32 = 4000;
const LOSSY_PROBE_MILLIS_MAX: u32 = 60_000;

/// For how long other backends must have responded before a clogged one loses its sessions.
const CLOGGED_ALONE_MILLIS: u32 = 4000;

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
            Measure::Avoid => (11.0, 500, Some(0)),
            Measure::Move => (20.0, 5000, Some(1000)),
            Measure::Compare => (12.0, 5000, None),
        };
        Threshold {
            weight,
            age_millis,
            lag_millis,
        }
    }
}

/// The conclusion that a backend does not serve certain requests.
#[derive(Clone, Copy, Debug, PartialEq)]
struct BackendFinding {
    measure: Measure,
    /// `None` for all clients.
    client: Option<ClientMark>,
    /// It applies to these classes, to each until the backend serves that class again.
    classes: ClassSet,
    /// The classes of its strikes.
    struck: ClassSet,
    /// The kind and time of the latest of its strikes.
    kind: StrikeKind,
    time: MilliStamp,
}

impl BackendFinding {
    fn is_refuted_in(&self, class: UrlClass, history: &BackendHistory, now: MilliStamp) -> bool {
        let head_age = history.age(Milestone::Head, Some(class), now);
        let is_streaming = self.kind == StrikeKind::Failed(Milestone::End)
            && (STREAM_MILLIS..history.broken_response_age(now)).contains(&head_age);
        is_streaming || history.age(self.kind.milestone(), Some(class), now) <= self.time.age(now)
    }
}

impl BackendHistory {
    /// Removes from the findings the classes that are served again, and has the others probed at
    /// once. Returns whether the backend has recovered.
    fn release_served_classes(&self, now: MilliStamp) -> bool {
        let Some(before) = self.suspension.findings.load_full() else {
            return false;
        };
        let mut findings = Vec::clone(&before);
        let mut has_recovered = false;
        for finding in &mut findings {
            let classes = finding.classes.iter();
            finding.classes = classes
                .filter(|class| !finding.is_refuted_in(*class, self, now))
                .collect();
            let served = finding
                .struck
                .iter()
                .filter(|class| !finding.classes.contains(*class));
            has_recovered |= served.count()
                >= finding
                    .struck
                    .iter()
                    .count()
                    .div_ceil(2)
                    .min(RECOVERED_CLASSES);
        }
        if findings != *before {
            self.suspension.findings.store(Some(Arc::new(findings)));
            self.suspension.hasten_probe();
        }
        has_recovered
    }

    fn needs_review(&self) -> bool {
        self.suspension.has_findings()
            || self.suspension.is_in_trouble()
            || !self.strikes().is_empty()
    }

    /// Reports whether a measure applies to a request for this backend.
    pub(super) fn is_subject_to(
        &self,
        measure: Measure,
        profile: RequestProfile,
        now: MilliStamp,
    ) -> bool {
        let applies = |finding: &BackendFinding| {
            finding.measure == measure
                && finding.client.is_none_or(|client| client == profile.client)
                && finding.classes.contains(profile.class)
                && !finding.is_refuted_in(profile.class, self, now)
        };
        self.suspension.find(applies).is_some()
    }

    /// Returns whether this request is to be diverted for a comparison, and records that it is.
    /// Between two comparisons, the backend itself must have had a request.
    pub(super) fn take_comparison(&self, profile: RequestProfile, now: MilliStamp) -> bool {
        let compared = &self.suspension.compared;
        self.is_subject_to(Measure::Compare, profile, now)
            && self.class(profile.class).strike_age(now) < compared.age(now)
            && compared.renew(now, COMPARISON_MILLIS)
    }

    /// Reports whether the backend is worth a comparison. If it has only just recovered, the others
    /// may be about to recover as well.
    pub(super) fn may_serve(&self, class: UrlClass, now: MilliStamp) -> bool {
        !self.suspension.is_in_trouble() && self.class(class).strike_age(now) >= SETTLE_MILLIS
    }
}

/// The findings about one backend. The health tracker writes them, and picks read them.
#[derive(Default)]
pub(super) struct Suspension {
    findings: ArcSwapOption<Vec<BackendFinding>>,
    is_in_trouble: AtomicBool,
    began: AtomicStamp,
    probed: AtomicStamp,
    /// A bit for each client that could have provoked the findings, and when one of these clients
    /// last sent a probe. They must not use up the probes by which others would clear the backend.
    witnesses: AtomicU64,
    probed_by_witness: AtomicStamp,
    compared: AtomicStamp,
    victims: Victims,
    /// Since when the backend has been clogged while others respond.
    clogged_alone: AtomicStamp,
}

impl Suspension {
    /// Records that the backend has not served a client.
    pub(super) fn note_victim(&self, client: ClientMark) {
        if self.has_findings() {
            self.victims.insert(client);
        }
    }

    pub(super) fn has_failed(&self, client: ClientMark) -> bool {
        self.victims.contains(client)
    }

    /// Reports whether comparisons are made because responses are missing, and not for errors.
    pub(super) fn compares_silence(&self) -> bool {
        let finding = self.find(|finding| finding.measure == Measure::Compare);
        finding.is_some_and(|finding| !matches!(finding.kind, StrikeKind::Failed(_)))
    }

    /// Reports whether the backend has lately served nothing, whatever the others do.
    pub(super) fn is_in_trouble(&self) -> bool {
        self.is_in_trouble.load(Relaxed)
    }

    /// Returns why the backend is suspended, if it is.
    pub(super) fn reason(&self) -> Option<Avoidance> {
        let finding = self.find(|finding| finding.measure == Measure::Avoid)?;
        Some(match finding.kind {
            StrikeKind::Outstanding | StrikeKind::GivenUp | StrikeKind::Stalled => {
                Avoidance::Unresponsive
            }
            StrikeKind::Failed(_) => Avoidance::Failing,
        })
    }

    /// Reports whether this request may be the next probe. A request that cannot be repeated is
    /// lost if the probe fails, so it is used only if no other has come for much longer. Each node
    /// probes by itself, so in a cluster these losses add up.
    pub(super) fn is_probe_due(&self, profile: RequestProfile, now: MilliStamp) -> bool {
        let half = self.began.age(now) / 2;
        let interval = half.clamp(PROBE_MILLIS_MIN, PROBE_MILLIS_MAX);
        let wait = if profile.is_repeatable {
            interval
        } else {
            half.clamp(interval * 5 / 2, LOSSY_PROBE_MILLIS_MAX)
        };
        if !self.is_witness(profile.client) {
            return self.probed.age(now) >= wait;
        }
        // Other clients go first, so that there is usually only one probe.
        self.probed.age(now).min(self.probed_by_witness.age(now)) >= wait + interval / 4
    }

    pub(super) fn hasten_probe(&self) {
        self.probed.set(MilliStamp::NEVER);
        self.probed_by_witness.set(MilliStamp::NEVER);
    }

    pub(super) fn note_probe(&self, client: ClientMark, now: MilliStamp) {
        if self.is_witness(client) {
            self.probed_by_witness.set(now);
        } else {
            self.probed.set(now);
        }
    }

    fn is_witness(&self, client: ClientMark) -> bool {
        self.witnesses.load(Relaxed) & witness_bit(client) != 0
    }

    pub(super) fn lift(&self) {
        self.began.set(MilliStamp::NEVER);
        self.findings.store(None);
        self.witnesses.store(0, Relaxed);
        self.victims.clear();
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

    /// Adds a finding, or widens the one with the same measure and client.
    fn add(&self, new: BackendFinding, now: MilliStamp) {
        let before = self.findings.load_full().unwrap_or_default();
        let mut findings = Vec::clone(&before);
        let known = findings
            .iter_mut()
            .find(|known| known.measure == new.measure && known.client == new.client);
        if let Some(known) = known {
            let struck = known.struck.union(new.struck);
            if struck != known.struck {
                *known = BackendFinding {
                    struck,
                    classes: new.classes.union(known.classes),
                    ..new
                };
            }
        } else if new.client.is_none() || before.len() < CLIENT_FINDINGS_MAX {
            findings.push(new);
        }
        if before.is_empty() {
            self.began.set(now);
            self.probed.set(MilliStamp::NEVER);
            self.probed_by_witness.set(now);
        }
        if findings != *before {
            self.findings.store(Some(Arc::new(findings)));
        }
    }
}

fn witness_bit(client: ClientMark) -> u64 {
    1 << client.bucket(u64::BITS as usize)
}

impl Group {
    pub(super) fn may_wait_beside_idle_backends(&self) -> bool {
        self.policy.has_backups() || self.keeps_sessions()
    }

    /// Weighs the strikes of the backends, and begins and ends suspensions. Takes constant time
    /// while there are none. Workers must not call it.
    pub fn review_suspensions(&self) {
        let Some(now) = self.history.begin_review() else {
            return;
        };
        let mut has_findings = false;
        for backend in &self.backends {
            if let Some(history) = backend.load.reputation().history()
                && (self.may_wait_beside_idle_backends() || history.needs_review())
            {
                let review = BackendReview {
                    group: self,
                    backend,
                    history,
                    now,
                    ages: [
                        history.age(Milestone::Head, None, now),
                        history.age(Milestone::End, None, now),
                    ],
                };
                review.run();
                has_findings |= history.suspension.has_findings();
            }
        }
        let works = |backend: &Backend| backend.is_in_rotation() && !backend.is_in_trouble();
        let was_filtering = self.history.is_filtering();
        self.history
            .set_filtering(has_findings && self.backends.iter().any(works));
        if was_filtering || has_findings {
            // Requests that wait for room may have other backends to choose from now.
            self.queue.waiting.open();
        }
    }
}

/// One review of one backend.
struct BackendReview<'r> {
    group: &'r Group,
    backend: &'r Backend,
    history: &'r BackendHistory,
    now: MilliStamp,
    /// The milliseconds since the backend has reached each milestone in any class.
    ages: [u32; 2],
}

impl BackendReview<'_> {
    fn run(&self) {
        let BackendReview { history, now, .. } = *self;
        let suspension = &history.suspension;
        let has_recovered = history.release_served_classes(now);
        if has_recovered {
            self.backend.load.reputation().forget_errors();
        }
        if has_recovered || !self.group.judges_backends() {
            return history.forget();
        }
        let strikes = self.due_strikes();
        let clogging = self.clogging_classes();
        if let Some(struck) = clogging {
            self.suspend_entirely(struck);
        } else if strikes
            .iter()
            .any(|strike| self.due_millis(strike) < Some(EXPIRY_MILLIS))
        {
            for measure in [Measure::Avoid, Measure::Move, Measure::Compare] {
                self.conclude(measure, &strikes);
            }
        } else if suspension.has_findings()
            && (strikes.is_empty() || self.ages[Milestone::End as usize] < EXPIRY_MILLIS)
        {
            suspension.lift();
        }
        suspension
            .is_in_trouble
            .store(self.is_in_trouble(&strikes), Relaxed);
        if suspension.has_findings() {
            let victims = &suspension.victims;
            for strike in &strikes {
                let class = self.group.history.class(strike.profile.class);
                if strike.kind != StrikeKind::Outstanding || class.is_usually_served() {
                    victims.insert(strike.profile.client);
                }
            }
            victims.set_all(clogging.is_some() || suspension.is_in_trouble() && victims.are_many());
            self.group.history.request_review();
        }
    }

    fn has_served_nothing_since(&self, strike: &Strike) -> bool {
        strike.time.age(self.now) < self.ages[strike.kind.milestone() as usize]
    }

    /// Reports whether the backend seems to serve nothing at all.
    fn is_in_trouble(&self, strikes: &[Strike]) -> bool {
        let is_suspended = self.history.suspension.reason().is_some();
        let weights = strikes
            .iter()
            .filter(|strike| self.has_served_nothing_since(strike))
            .filter(|strike| is_suspended || self.due_millis(strike) < Some(RECENT_MILLIS))
            .map(|strike| self.weight(Measure::Compare, strike));
        weights.sum::<f32>() >= TROUBLE
    }

    /// Returns the classes whose hanging requests fill the backend's limit, in a group with
    /// backups or sessions. It then gets no further strikes, and requests would wait for it while
    /// others are idle.
    fn clogging_classes(&self) -> Option<ClassSet> {
        let least = Measure::Move.threshold().age_millis;
        let hangs = |&class: &UrlClass| {
            let usual = self.group.history.class(class);
            usual.is_prompt()
                && self.history.class(class).silence_millis(self.now)
                    >= least.max(usual.late_millis())
        };
        let is_clogged = self.group.may_wait_beside_idle_backends()
            && self.ages[Milestone::Head as usize] >= least
            && self
                .backend
                .is_full(&|_| self.backend.load.in_flight() == 0);
        if !is_clogged || !self.group.policy.has_backups() && !self.is_clogged_alone(least) {
            return None;
        }
        let classes: ClassSet = ClassSet::ALL.iter().filter(hangs).collect();
        (classes != ClassSet::default()).then_some(classes)
    }

    /// Reports whether other backends have worked for a while, although this one has been silent
    /// for `silence_millis`. After an outage of all, they do not recover in the same moment.
    fn is_clogged_alone(&self, silence_millis: u32) -> bool {
        let since = &self.history.suspension.clogged_alone;
        if self.group.history.silence_millis(self.now) >= silence_millis {
            since.set(MilliStamp::NEVER);
            return false;
        }
        since.renew(self.now, self.ages[Milestone::Head as usize]);
        since.age(self.now) >= CLOGGED_ALONE_MILLIS
    }

    fn suspend_entirely(&self, struck: ClassSet) {
        for measure in [Measure::Avoid, Measure::Move] {
            let finding = BackendFinding {
                measure,
                client: None,
                classes: ClassSet::ALL,
                struck,
                kind: StrikeKind::Outstanding,
                time: self.now,
            };
            self.history.suspension.add(finding, self.now);
        }
    }

    /// Removes the strikes that are void or old, confirms others, and returns those that are due.
    fn due_strikes(&self) -> Vec<Strike> {
        let now = self.now;
        let mut strikes = self.history.strikes();
        strikes.retain(|strike| {
            let class = Some(strike.profile.class);
            strike.time.age(now) < self.history.age(strike.kind.milestone(), class, now)
                && self.due_millis(strike) < Some(KEPT_MILLIS)
        });
        let surplus = strikes.len().saturating_sub(STRIKES_MAX / 2);
        strikes
            .extract_if(.., |strike| self.due_millis(strike) >= Some(RECENT_MILLIS))
            .take(surplus)
            .for_each(drop);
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
            StrikeKind::Failed(_) | StrikeKind::Stalled => Some(age),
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
    fn conclude(&self, measure: Measure, strikes: &[Strike]) {
        // Most reviews end here.
        if self.weigh(measure, strikes, |_| 1.0).is_none() {
            return;
        }
        let mut by_client = BTreeMap::<ClientMark, (f32, Vec<Strike>)>::new();
        for strike in strikes {
            let (weight, own) = by_client.entry(strike.profile.client).or_default();
            *weight += self.weight(measure, strike);
            own.push(*strike);
        }
        let suspension = &self.history.suspension;
        for (client, (_, own)) in &by_client {
            if own.len() >= WITNESS_STRIKES {
                suspension.witnesses.fetch_or(witness_bit(*client), Relaxed);
            }
        }

        // The few clients with most strikes count only as much as the next one.
        let mut weights = Vec::from_iter(by_client.values().map(|(weight, _)| *weight));
        weights.sort_by(|left, right| right.total_cmp(left));
        let next = weights.get(self.group.outlier.clients_min as usize - 1);
        let most = next.copied().unwrap_or(0.0);
        let factor = |client| (most / by_client[&client].0).min(1.0);
        if let Some(finding) = self.weigh(measure, strikes, factor) {
            return suspension.add(finding, self.now);
        }
        for (client, (_, own)) in by_client {
            // A session is not given up because of requests that might fail anywhere.
            if let Some(finding) = self.weigh(measure, &own, |_| 1.0)
                && (measure != Measure::Move || self.is_served_elsewhere(client, &own))
            {
                let client = Some(client);
                suspension.add(BackendFinding { client, ..finding }, self.now);
            }
        }
    }

    /// Returns a finding if these strikes reach the threshold of a measure. Those of each client
    /// are multiplied by its `factor`.
    fn weigh(
        &self,
        measure: Measure,
        strikes: &[Strike],
        factor: impl Fn(ClientMark) -> f32,
    ) -> Option<BackendFinding> {
        let now = self.now;
        let threshold = measure.threshold();
        let mut allowances = [CLASS_ALLOWANCE; CLASSES];
        let mut struck = ClassSet::default();
        let mut sum = 0.0;
        for strike in strikes {
            let mut weight = self.weight(measure, strike) * factor(strike.profile.client);
            if !self.has_served_nothing_since(strike) {
                let allowance = &mut allowances[strike.profile.class.index()];
                let free = weight.min(*allowance);
                *allowance -= free;
                weight -= free;
            }
            if weight > 0.0 {
                struck = struck.with(strike.profile.class);
            }
            if strike.time.age(now) >= threshold.age_millis {
                sum += weight;
            }
        }
        if sum < threshold.weight {
            return None;
        }
        let mut strikes = Vec::from_iter(
            strikes
                .iter()
                .filter(|strike| struck.contains(strike.profile.class)),
        );
        strikes.sort_by_key(|strike| strike.time.age(now));
        let latest = strikes.first()?;
        if let Some(lag) = threshold.lag_millis {
            let mut confirmations = strikes.iter().filter_map(|strike| strike.confirmed);
            if !confirmations.any(|time| time.age(now) > latest.time.age(now) + lag) {
                return None;
            }
        }
        let median_age = strikes[strikes.len() / 2].time.age(now);
        let unserved: ClassSet = ClassSet::ALL
            .iter()
            .filter(|class| {
                self.history.age(latest.kind.milestone(), Some(*class), now) > median_age
            })
            .collect();
        let is_general = measure != Measure::Compare
            && (unserved == ClassSet::ALL || struck.iter().count() >= CLASSES_MIN);
        Some(BackendFinding {
            measure,
            client: None,
            classes: if is_general {
                struck.union(unserved)
            } else {
                struck
            },
            struck,
            kind: latest.kind,
            time: latest.time,
        })
    }

    /// Reports whether another backend has just served `client` a request like one of its strikes.
    fn is_served_elsewhere(&self, client: ClientMark, strikes: &[Strike]) -> bool {
        strikes.iter().any(|strike| {
            let class = self.group.history.class(strike.profile.class);
            strike.confirmed.is_some() && class.was_last_served_to(client)
        })
    }
}
