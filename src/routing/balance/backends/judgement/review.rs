//! Ejects a backend that serves none of the requests that other backends serve, and ends ejections.
//!
//! A hung backend accepts connections and passes the default check, and its clients leave before
//! any timeout. What gives it away is its [misses](super::history). A miss counts once it is
//! overdue or has failed, and another backend has served a later request of its class. It weighs as
//! much as a miss is surprising in that class, so the sum is the negative logarithm of the
//! probability that the misses are chance (a sequential test, as in Wald, 1945). Long polls and
//! broken URLs weigh nothing.
//!
//! A finding reaches only as far as its evidence: to some classes while the backend serves others,
//! and to one client until `outlier.clients_min` clients agree. So a client can move only its own
//! requests, and traffic that all comes from one address is still protected. Sessions need more:
//! see [`super::unserved`].
//!
//! Ejections have no effect while no backend of the group works.

use std::collections::BTreeMap;

use weir_base::id::BackendSlot;

use super::atomics::MilliStamp;
use super::backlog::{find_overload, is_only_behind};
use super::classifier::similar_shared_classes;
use super::ejection::{BackendFinding, EjectionCause, EjectionScope, Measure};
use super::flood::find_floods;
use super::history::{BackendHistory, MISSES_MAX, Milestone, MissKind, MissedRequest};
use super::url_class::{CLASSES, ClassSet};
use crate::backends::availability::{ClientMark, ConsecutiveLimits};
use crate::table::{Backend, Group};

/// The greatest weight of one miss, however rare misses have been.
const WEIGHT_MAX: f32 = 2.5;

/// The weight that each class may have for free while the backend serves others. Among many
/// classes, some have just had a miss by chance.
const CLASS_ALLOWANCE: f32 = 2.0;

/// Misses in this many classes speak against all classes that the backend has not served since.
const CLASSES_MIN: usize = 3;

/// A fault is over after this long without a miss. Findings about a backend that serves other
/// requests end then, and a new ejection does not count as a repetition.
pub(super) const EXPIRY_MILLIS: u32 = 30_000;

/// A backend is in trouble if the weights of its recent misses, confirmed or not, add up to this.
const TROUBLE: f32 = 4.0;

/// For how long a miss is recent after it is due. After that, it makes room for new ones.
pub(super) const RECENT_MILLIS: u32 = 7000;

/// The age at which evidence lapses, whatever the backend does, and an idle class is free again.
pub(super) const EVIDENCE_MILLIS: u32 = 300_000;

/// For how long other backends must have responded before a clogged one loses its sessions.
const CLOGGED_ALONE_MILLIS: u32 = 4000;

/// The evidence that a measure needs.
struct Threshold {
    weight: f32,
    /// Younger misses do not count.
    age_millis: u32,
    /// For how long the backend must have gone on missing after others were seen to serve. When an
    /// outage of all backends ends, they do not all recover in the same moment.
    lag_millis: Option<u32>,
}

impl Measure {
    /// A pause of a few seconds must not cost clients their sessions, so moving them takes more.
    fn threshold(self) -> Threshold {
        let (weight, age_millis, lag_millis) = match self {
            Measure::Divert => (11.0, 500, Some(0)),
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

/// Weighs the misses of the backends of a group, and begins and ends ejections. Returns the
/// backends whose total ejection has begun or ended. Workers must not call it.
pub fn review_ejections(group: &Group) -> Vec<BackendSlot> {
    let mut changed = Vec::new();
    find_floods(group);
    let Some(now) = group
        .history()
        .begin_review(group.standing().is_panicking())
    else {
        return changed;
    };
    find_overload(group, now);
    for backend in group.backends() {
        if let Some(history) = backend.load.reputation().history()
            && (group.judge().may_wait_beside_idle_backends() || history.needs_review())
        {
            let was_total = history.ejection.is_total();
            let review = BackendReview {
                group,
                backend,
                history,
                now,
                is_behind: is_only_behind(backend),
                ages: [
                    history.age(Milestone::Head, None, now),
                    history.age(Milestone::End, None, now),
                ],
            };
            review.run();
            changed.extend((history.ejection.is_total() != was_total).then_some(backend.slot));
        }
    }
    publish(group);
    changed
}

/// Has picks apply the ejections of a group, or ignore them if none of its backends works.
fn publish(group: &Group) {
    let limits = ConsecutiveLimits::from(group.outlier());
    let mut has_ejections = false;
    let mut is_needed = false;
    let mut any_works = false;
    for backend in group.backends() {
        let is_total = backend.is_ejected_totally();
        let history = backend.load.reputation().history();
        has_ejections |= is_total || history.is_some_and(|history| history.ejection.has_findings());
        if backend.weight > 0 && !backend.is_out() && !backend.is_withdrawn() {
            is_needed |= is_total;
            any_works |= !is_total
                && !history.is_some_and(BackendHistory::is_in_trouble)
                && !backend.standing.is_unresponsive(&limits);
        }
    }
    let is_panicking = is_needed && !any_works;
    group.standing().set_panicking(is_panicking);
    for backend in group.backends() {
        let is_out = backend.is_ejected_totally() && !is_panicking;
        backend.standing.set_ejected(is_out);
    }
    if has_ejections {
        group.history().request_review();
    }
    if group.history().is_filtering() || has_ejections {
        group.history().set_filtering(has_ejections && any_works);
        // Requests that wait for room may have other backends to choose from now.
        group.queue().waiting.open();
    }
}

/// One review of one backend.
struct BackendReview<'r> {
    group: &'r Group,
    backend: &'r Backend,
    history: &'r BackendHistory,
    now: MilliStamp,
    /// True if a backlog explains its silence.
    is_behind: bool,
    /// The milliseconds since the backend has reached each milestone in any class.
    ages: [u32; 2],
}

impl BackendReview<'_> {
    fn run(&self) {
        let BackendReview { history, now, .. } = *self;
        let ejection = &history.ejection;
        let reputation = self.backend.load.reputation();
        // A backend that is down for another reason starts afresh when it returns.
        let is_judged = self.group.judge().is_enabled() && !self.backend.is_out();
        if ejection.is_total() && (ejection.has_passed(now) || !is_judged) {
            ejection.end_total(now);
            self.backend.standing.readmit();
            reputation.restore_trust();
        }
        let has_recovered = ejection.release_served_classes(history, now);
        if has_recovered {
            reputation.forget_errors();
        }
        if has_recovered || !is_judged {
            return history.forget_misses();
        }
        let has_lost_evidence = self.withdraw_confirmations();
        let misses = self.due_misses();
        if has_lost_evidence && self.weigh(Measure::Divert, &misses, |_| 1.0).is_none() {
            if ejection.total_cause() == Some(EjectionCause::NoResponses) {
                ejection.end_total(now);
                self.backend.standing.readmit();
            }
            ejection.clear_findings();
            reputation.restore_trust();
        }
        if misses
            .iter()
            .any(|miss| self.due_millis(miss) < Some(EXPIRY_MILLIS))
        {
            for measure in [Measure::Divert, Measure::Move, Measure::Compare] {
                self.conclude(measure, &misses);
            }
        } else if ejection.has_findings()
            && (misses.is_empty() || self.ages[Milestone::End as usize] < EXPIRY_MILLIS)
        {
            ejection.clear_findings();
        }
        history.set_in_trouble(self.is_in_trouble(&misses));
        if ejection.has_findings() {
            for miss in &misses {
                let class = self.group.history().class(miss.profile.class);
                if miss.kind != MissKind::Outstanding || class.is_usually_served() {
                    ejection.unserved.insert(miss.profile.client);
                }
            }
        }
        if !ejection.is_total()
            && let Some(cause) = self.total_cause()
        {
            ejection.make_total(cause, self.group.outlier().max_ejection_time, now);
        }
    }

    /// Returns why the backend must lose all its traffic, even its sessions, if it must.
    fn total_cause(&self) -> Option<EjectionCause> {
        if self.is_clogged() {
            return Some(EjectionCause::NoResponses);
        }
        let ejection = &self.history.ejection;
        let finding = ejection.find(|finding| {
            finding.measure == Measure::Move && finding.scope() == EjectionScope::Requests
        })?;
        let is_agreed = !self.group.sessions().are_kept() || ejection.unserved.are_many();
        (is_agreed && self.history.is_in_trouble()).then(|| finding.kind.into())
    }

    fn has_served_nothing_since(&self, miss: &MissedRequest) -> bool {
        miss.time.age(self.now) < self.ages[miss.kind.milestone() as usize]
    }

    /// Reports whether the backend seems to serve nothing at all.
    fn is_in_trouble(&self, misses: &[MissedRequest]) -> bool {
        let is_ejected = self.history.ejection.state().is_some();
        let weights = misses
            .iter()
            .filter(|miss| self.has_served_nothing_since(miss))
            .filter(|miss| is_ejected || self.due_millis(miss) < Some(RECENT_MILLIS))
            .map(|miss| self.weight(Measure::Compare, miss));
        weights.sum::<f32>() >= TROUBLE
    }

    /// Reports whether hanging requests fill the backend's limit, in a group with backups or
    /// sessions. It then gets no further misses, and requests would wait for it while others are
    /// idle.
    fn is_clogged(&self) -> bool {
        let least = Measure::Move.threshold().age_millis;
        self.group.judge().may_wait_beside_idle_backends()
            && self.ages[Milestone::Head as usize] >= least
            && !self.is_behind
            && self
                .backend
                .is_full(&|_| self.backend.load.in_flight() == 0)
            && (self.group.policy().has_backups() || self.is_clogged_alone(least))
            && ClassSet::ALL.iter().any(|class| {
                let usual = self.group.history().class(class);
                usual.is_prompt()
                    && self.history.class(class).silence_millis(self.now)
                        >= least.max(usual.overdue_millis())
            })
    }

    /// Reports whether other backends have worked for a while, although this one has been silent
    /// for `silence_millis`. After an outage of all, they do not recover in the same moment.
    fn is_clogged_alone(&self, silence_millis: u32) -> bool {
        let since = &self.history.clogged_alone;
        if self.group.history().silence_millis(self.now) >= silence_millis {
            since.set(MilliStamp::NEVER);
            return false;
        }
        since.renew(self.now, self.ages[Milestone::Head as usize]);
        since.age(self.now) >= CLOGGED_ALONE_MILLIS
    }

    /// Takes back the confirmations of the misses that an overload of the group explains. Returns
    /// whether there were any.
    fn withdraw_confirmations(&self) -> bool {
        let mut were_any = false;
        for miss in self.history.misses().iter_mut() {
            were_any |= self.is_due_to_overload(miss) && miss.confirmed.take().is_some();
        }
        were_any
    }

    fn is_due_to_overload(&self, miss: &MissedRequest) -> bool {
        let overload = self.group.history().overload();
        miss.kind.is_silence() && overload.lasts_for(miss.profile.class, self.now)
    }

    /// Removes the misses that are void or old, confirms others, and returns those that are due.
    fn due_misses(&self) -> Vec<MissedRequest> {
        let now = self.now;
        let mut misses = self.history.misses();
        misses.retain(|miss| !self.is_void(miss) && self.due_millis(miss) < Some(EVIDENCE_MILLIS));
        let surplus = misses.len().saturating_sub(MISSES_MAX / 2);
        misses
            .extract_if(.., |miss| self.due_millis(miss) >= Some(RECENT_MILLIS))
            .take(surplus)
            .for_each(drop);
        if misses.is_empty() {
            misses.shrink_to_fit();
            return Vec::new();
        }
        self.group.history().request_review();
        for miss in misses.iter_mut() {
            let class = self.group.history().class(miss.profile.class);
            if class.was_served_since(miss.kind.milestone(), miss.time, now)
                && !self.is_due_to_overload(miss)
            {
                miss.confirmed.get_or_insert(now);
            }
        }
        let all = misses.iter().copied();
        all.filter(|miss| self.due_millis(miss).is_some()).collect()
    }

    /// Reports whether the backend has since served a similar request, or is only behind. In a
    /// class that unrelated URLs share, another backend may confirm a miss by serving any of them.
    /// So there the backend must have served nothing of that kind.
    fn is_void(&self, miss: &MissedRequest) -> bool {
        let MissedRequest { kind, time, .. } = *miss;
        let class = miss.profile.class;
        let mut similar = similar_shared_classes(class).with(class).iter();
        self.is_behind && kind.is_silence()
            || similar.any(|class| {
                self.history.age(kind.milestone(), Some(class), self.now) <= time.age(self.now)
            })
    }

    /// Returns for how long a miss has been due; `None` if its response may still be in time.
    fn due_millis(&self, miss: &MissedRequest) -> Option<u32> {
        let age = miss.time.age(self.now);
        match miss.kind {
            MissKind::Failed(_) | MissKind::Stalled => Some(age),
            MissKind::Outstanding | MissKind::GivenUp => {
                let class = self.group.history().class(miss.profile.class);
                age.checked_sub(class.overdue_millis())
            }
        }
    }

    fn weight(&self, measure: Measure, miss: &MissedRequest) -> f32 {
        let class = self.group.history().class(miss.profile.class);
        let surprise = class.surprise().min(WEIGHT_MAX);
        match (measure, miss.kind) {
            (Measure::Compare, MissKind::Outstanding) => surprise,
            // A backend that has failed from the start has taught nothing about its classes.
            (Measure::Compare, _) => surprise.max(1.0),
            (Measure::Divert | Measure::Move, _) => miss.confirmed.map_or(0.0, |_| surprise),
        }
    }

    /// Adds the findings that these misses justify: one for all clients, or some for single ones.
    fn conclude(&self, measure: Measure, misses: &[MissedRequest]) {
        // Most reviews end here.
        if self.weigh(measure, misses, |_| 1.0).is_none() {
            return;
        }
        let mut by_client = BTreeMap::<ClientMark, (f32, Vec<MissedRequest>)>::new();
        for miss in misses {
            let (weight, own) = by_client.entry(miss.profile.client).or_default();
            *weight += self.weight(measure, miss);
            own.push(*miss);
        }
        let ejection = &self.history.ejection;

        // The few clients with most misses count only as much as the next one.
        let mut weights = Vec::from_iter(by_client.values().map(|(weight, _)| *weight));
        weights.sort_by(|left, right| right.total_cmp(left));
        let next = weights.get(self.group.outlier().clients_min as usize - 1);
        let most = next.copied().unwrap_or(0.0);
        let factor = |client| (most / by_client[&client].0).min(1.0);
        if let Some(finding) = self.weigh(measure, misses, factor) {
            return ejection.add(finding, self.now);
        }
        for (client, (_, own)) in by_client {
            // A session is not given up because of requests that might fail anywhere.
            if let Some(finding) = self.weigh(measure, &own, |_| 1.0)
                && (measure != Measure::Move || self.is_served_elsewhere(client, &own))
            {
                let client = Some(client);
                ejection.add(BackendFinding { client, ..finding }, self.now);
            }
        }
    }

    /// Returns a finding if these misses reach the threshold of a measure. Those of each client
    /// are multiplied by its `factor`.
    fn weigh(
        &self,
        measure: Measure,
        misses: &[MissedRequest],
        factor: impl Fn(ClientMark) -> f32,
    ) -> Option<BackendFinding> {
        let now = self.now;
        let threshold = measure.threshold();
        let mut allowances = [CLASS_ALLOWANCE; CLASSES];
        let mut missed = ClassSet::default();
        let mut sum = 0.0;
        for miss in misses {
            let mut weight = self.weight(measure, miss) * factor(miss.profile.client);
            if !self.has_served_nothing_since(miss) {
                let allowance = &mut allowances[miss.profile.class.index()];
                let free = weight.min(*allowance);
                *allowance -= free;
                weight -= free;
            }
            if weight > 0.0 {
                missed = missed.with(miss.profile.class);
            }
            if miss.time.age(now) >= threshold.age_millis {
                sum += weight;
            }
        }
        if sum * (self.history.ejection.evidence_factor() as f32) < threshold.weight {
            return None;
        }
        let mut misses = Vec::from_iter(
            misses
                .iter()
                .filter(|miss| missed.contains(miss.profile.class)),
        );
        misses.sort_by_key(|miss| miss.time.age(now));
        let latest = misses.first()?;
        if let Some(lag) = threshold.lag_millis {
            let mut confirmations = misses.iter().filter_map(|miss| miss.confirmed);
            if !confirmations.any(|time| time.age(now) > latest.time.age(now) + lag) {
                return None;
            }
        }
        let median_age = misses[misses.len() / 2].time.age(now);
        let unserved: ClassSet = ClassSet::ALL
            .iter()
            .filter(|class| {
                self.history.age(latest.kind.milestone(), Some(*class), now) > median_age
            })
            .collect();
        let is_general = measure != Measure::Compare
            && (unserved == ClassSet::ALL || missed.iter().count() >= CLASSES_MIN);
        Some(BackendFinding {
            measure,
            client: None,
            classes: if is_general {
                missed.union(unserved)
            } else {
                missed
            },
            missed,
            kind: latest.kind,
            time: latest.time,
        })
    }

    /// Reports whether another backend has just served `client` a request like one of its misses.
    fn is_served_elsewhere(&self, client: ClientMark, misses: &[MissedRequest]) -> bool {
        misses.iter().any(|miss| {
            let class = self.group.history().class(miss.profile.class);
            miss.confirmed.is_some() && class.was_last_served_to(client)
        })
    }
}
