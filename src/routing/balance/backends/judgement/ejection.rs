//! The one state in which a backend gets only probes.
//!
//! An ejection reaches as far as its evidence. A *partial* one consists of findings about some URL
//! classes or one client, and [`super::filter`] applies it to each request. A *total* one also
//! takes the backend out of rotation, by a bit in its availability.
//!
//! A good response ends it: for the class of that response, or as a whole if it is total. Until
//! then the backend gets [probes](super::probes), so there are such responses once it works.

use std::fmt::{self, Display, Formatter};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use strum::{EnumString, IntoStaticStr, VariantArray};

use super::atomics::{AtomicStamp, MilliStamp};
use super::history::{BackendHistory, GroupHistory, Milestone, MissKind};
use super::probes::ProbeSchedule;
use super::review::EXPIRY_MILLIS;
use super::unserved::UnservedClients;
use super::url_class::{ClassSet, RequestProfile, UrlClass};
use crate::backends::availability::{BreakerState, ClientMark};

/// A partial ejection ends when half of the classes with misses are served again, or this many. One
/// is not enough, because it may mix static files with a URL that hangs.
const RECOVERED_CLASSES: usize = 5;

/// A response that has lasted this long without breaking off is as good as a complete one.
const STREAM_MILLIS: u32 = 3000;

/// Maximum number of findings about single clients. Picks search the findings of a backend.
const CLIENT_FINDINGS_MAX: usize = 32;

/// How the requests of an ejected backend have ended. Nodes exchange the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumString, IntoStaticStr, VariantArray)]
pub enum EjectionCause {
    #[strum(serialize = "consecutive_broken_responses")]
    BrokenResponses,
    #[strum(serialize = "consecutive_connect_failures")]
    ConnectFailures,
    #[strum(serialize = "consecutive_no_response")]
    NoResponses,
    /// With a status of 500 and above, or some of them without a response.
    #[strum(serialize = "consecutive_5xx")]
    ServerFailures,
    #[strum(serialize = "consecutive_stalled_responses")]
    StalledResponses,
}

impl EjectionCause {
    /// Returns the label in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl Display for EjectionCause {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            EjectionCause::BrokenResponses => "its responses break off",
            EjectionCause::ConnectFailures => "connections to it fail",
            EjectionCause::NoResponses => {
                "it does not respond to requests that other backends serve"
            }
            EjectionCause::ServerFailures => "it fails requests that other backends serve",
            EjectionCause::StalledResponses => "its responses stall",
        })
    }
}

impl From<MissKind> for EjectionCause {
    fn from(kind: MissKind) -> EjectionCause {
        match kind {
            MissKind::Outstanding | MissKind::GivenUp => EjectionCause::NoResponses,
            MissKind::Failed(Milestone::Head) => EjectionCause::ServerFailures,
            MissKind::Failed(Milestone::End) => EjectionCause::BrokenResponses,
            MissKind::Stalled => EjectionCause::StalledResponses,
        }
    }
}

/// The requests that an ejected backend does not get.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EjectionScope {
    /// Those of single clients.
    Clients,
    /// Those of some URL classes.
    Urls,
    /// All, but sessions and hashed keys may still stay.
    Requests,
    /// All. The backend is out of rotation.
    Total,
}

/// What happens to the requests that a finding covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Measure {
    /// Requests that may go to any backend pass over this one.
    Divert,
    /// So do requests with session affinity or a hashed key.
    Move,
    /// A few requests go to another backend, to find out whether that would serve them. Without
    /// this, nothing could be confirmed while the others are backups, or one key has all traffic.
    Compare,
}

/// The conclusion that a backend does not serve certain requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct BackendFinding {
    pub(super) measure: Measure,
    /// `None` for all clients.
    pub(super) client: Option<ClientMark>,
    /// It applies to these classes, to each until the backend serves that class again.
    pub(super) classes: ClassSet,
    /// The classes of its misses.
    pub(super) missed: ClassSet,
    /// The kind and time of the latest of its misses.
    pub(super) kind: MissKind,
    pub(super) time: MilliStamp,
}

impl BackendFinding {
    /// Reports whether the finding covers a request for the backend with this history.
    pub(super) fn applies_to(
        &self,
        profile: RequestProfile,
        history: &BackendHistory,
        now: MilliStamp,
    ) -> bool {
        self.client.is_none_or(|client| client == profile.client)
            && self.classes.contains(profile.class)
            && !self.is_refuted_in(profile.class, history, now)
    }

    pub(super) fn scope(&self) -> EjectionScope {
        if self.client.is_some() {
            EjectionScope::Clients
        } else if self.classes == ClassSet::ALL {
            EjectionScope::Requests
        } else {
            EjectionScope::Urls
        }
    }

    fn is_refuted_in(&self, class: UrlClass, history: &BackendHistory, now: MilliStamp) -> bool {
        let head_age = history.age(Milestone::Head, Some(class), now);
        let is_streaming = self.kind == MissKind::Failed(Milestone::End)
            && (STREAM_MILLIS..history.broken_response_age(now)).contains(&head_age);
        is_streaming || history.age(self.kind.milestone(), Some(class), now) <= self.time.age(now)
    }

    fn is_over(&self) -> bool {
        let missed = self.missed.iter().count();
        let served = self
            .missed
            .iter()
            .filter(|class| !self.classes.contains(*class));
        served.count() >= missed.div_ceil(2).min(RECOVERED_CLASSES)
    }
}

/// Whether one backend is ejected, and for which requests.
///
/// Any worker may make an ejection total. Only the health tracker writes findings, and ends it.
#[derive(Default)]
pub struct Ejection {
    /// One more than the position of the cause of a total ejection; 0 without one.
    total: AtomicU8,
    /// True if a probe of a total ejection has been served.
    has_passed: AtomicBool,
    /// When a good response to such a probe began, unless one has failed since.
    probe_responded: AtomicStamp,
    /// Number of total ejections that have closely followed each other, and when the last ended.
    count: AtomicU32,
    ended: AtomicStamp,
    findings: ArcSwapOption<Vec<BackendFinding>>,
    has_findings: AtomicBool,
    is_ejected_elsewhere: AtomicBool,
    pub(super) probes: ProbeSchedule,
    pub(super) unserved: UnservedClients,
}

impl Ejection {
    /// Returns the widest scope for which the backend is ejected, with its cause.
    #[must_use]
    pub fn state(&self) -> Option<(EjectionScope, EjectionCause)> {
        if let Some(cause) = self.total_cause() {
            return Some((EjectionScope::Total, cause));
        }
        if !self.has_findings() {
            return None;
        }
        let findings = self.findings.load();
        let widest = findings
            .as_ref()?
            .iter()
            .filter(|finding| finding.measure == Measure::Divert)
            .max_by_key(|finding| finding.scope())?;
        Some((widest.scope(), widest.kind.into()))
    }

    /// Returns the state in the terms of a circuit breaker. A partial ejection is half-open.
    #[must_use]
    pub fn breaker(&self) -> BreakerState {
        match self.state() {
            None => BreakerState::Closed,
            Some((EjectionScope::Total, _)) => BreakerState::Open,
            Some(_) => BreakerState::HalfOpen,
        }
    }

    /// Returns the cause of a total ejection.
    #[inline]
    #[must_use]
    pub fn total_cause(&self) -> Option<EjectionCause> {
        let position = self.total.load(SeqCst).checked_sub(1)?;
        EjectionCause::VARIANTS.get(usize::from(position)).copied()
    }

    #[inline]
    pub(super) fn is_total(&self) -> bool {
        self.total.load(Relaxed) != 0
    }

    /// Returns the number of total ejections that have closely followed each other.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count.load(Relaxed)
    }

    /// Returns the time until the next probe is due.
    #[must_use]
    pub fn next_probe(&self, now_micros: u64) -> Duration {
        let now = MilliStamp::from_micros(now_micros);
        Duration::from_millis(self.probes.remaining_millis(now).into())
    }

    pub(super) fn set_ejected_elsewhere(&self, is_ejected: bool) {
        self.is_ejected_elsewhere.store(is_ejected, Relaxed);
    }

    /// Returns how many times this node's own evidence counts. An ejection by another node is half
    /// of the evidence, and never all of it, because the network of that node may be at fault.
    pub(super) fn evidence_factor(&self) -> u32 {
        1 + u32::from(self.is_ejected_elsewhere.load(Relaxed))
    }

    /// Makes the ejection total. Its first probe is due within `longest_wait`.
    pub(super) fn make_total(&self, cause: EjectionCause, longest_wait: Duration, now: MilliStamp) {
        let repeats = if self.ended.age(now) < EXPIRY_MILLIS {
            self.count()
        } else {
            0
        };
        self.count.store(repeats.saturating_add(1), Relaxed);
        self.probes.restart(repeats, longest_wait, now);
        self.has_passed.store(false, Relaxed);
        self.probe_responded.set(MilliStamp::NEVER);
        self.total.store(cause as u8 + 1, SeqCst);
    }

    /// Records that the backend has served a request up to a milestone. One that was `sent` before
    /// a total ejection shows nothing, because a broken backend may still finish its old work.
    #[cold]
    pub(super) fn note_served(&self, milestone: Milestone, sent: MilliStamp, now: MilliStamp) {
        if sent.age(now) >= self.probes.ejected_millis(now) {
            return;
        }
        if milestone == Milestone::End {
            self.has_passed.store(true, Relaxed);
        } else if self.probe_responded.get() == MilliStamp::NEVER {
            self.probe_responded.set(now);
        }
    }

    /// Records a relayed connection or a passing check, which are probes after failed connects.
    /// They count only after the first wait, because a backend may accept and close connections.
    pub fn note_reachable(&self, group: &GroupHistory, now_micros: u64) {
        if self.total_cause() == Some(EjectionCause::ConnectFailures)
            && self.probes.has_waited(group.advance(now_micros))
        {
            self.has_passed.store(true, Relaxed);
        }
    }

    /// Records that the backend has not served a client.
    pub(super) fn note_unserved(&self, client: ClientMark) {
        self.probe_responded.set(MilliStamp::NEVER);
        if self.has_findings() {
            self.unserved.insert(client);
        }
    }

    /// Reports whether a probe has shown that a total ejection can end.
    pub(super) fn has_passed(&self, now: MilliStamp) -> bool {
        let responded = self.probe_responded.get();
        self.has_passed.load(Relaxed)
            || self.total_cause() != Some(EjectionCause::StalledResponses)
                && responded != MilliStamp::NEVER
                && responded.age(now) >= STREAM_MILLIS
    }

    /// Ends a total ejection. Findings stay until their own classes are served.
    pub(super) fn end_total(&self, now: MilliStamp) {
        if self.total.swap(0, SeqCst) != 0 {
            self.ended.set(now);
            self.probes.restart(0, Duration::ZERO, now);
            self.probes.hasten();
        }
    }

    /// Forgets all ejections.
    pub(super) fn reset(&self) {
        self.total.store(0, SeqCst);
        self.count.store(0, Relaxed);
        self.clear_findings();
    }

    pub(super) fn has_findings(&self) -> bool {
        self.has_findings.load(Relaxed)
    }

    pub(super) fn find(&self, matches: impl Fn(&BackendFinding) -> bool) -> Option<BackendFinding> {
        if !self.has_findings() {
            return None;
        }
        self.findings.load().as_ref()?.iter().copied().find(matches)
    }

    /// Adds a finding, or widens the one with the same measure and client.
    pub(super) fn add(&self, new: BackendFinding, now: MilliStamp) {
        if new.measure == Measure::Divert && self.state().is_none() {
            self.probes.restart(0, Duration::ZERO, now);
        }
        let before = self.findings.load_full().unwrap_or_default();
        let mut findings = Vec::clone(&before);
        let known = findings
            .iter_mut()
            .find(|known| known.measure == new.measure && known.client == new.client);
        if let Some(known) = known {
            let missed = known.missed.union(new.missed);
            if missed != known.missed {
                *known = BackendFinding {
                    missed,
                    classes: new.classes.union(known.classes),
                    ..new
                };
            }
        } else if new.client.is_none() || before.len() < CLIENT_FINDINGS_MAX {
            findings.push(new);
        }
        if findings != *before {
            self.findings.store(Some(Arc::new(findings)));
            self.has_findings.store(true, Relaxed);
        }
    }

    /// Removes from the findings the classes that are served again, and has the others probed at
    /// once. Returns whether the backend has recovered.
    pub(super) fn release_served_classes(&self, history: &BackendHistory, now: MilliStamp) -> bool {
        let Some(before) = self.findings.load_full() else {
            return false;
        };
        let mut findings = Vec::clone(&before);
        for finding in &mut findings {
            let classes = finding.classes.iter();
            finding.classes = classes
                .filter(|class| !finding.is_refuted_in(*class, history, now))
                .collect();
        }
        let has_recovered = findings.iter().any(BackendFinding::is_over);
        if findings != *before {
            self.findings.store(Some(Arc::new(findings)));
            self.probes.hasten();
        }
        has_recovered
    }

    pub(super) fn clear_findings(&self) {
        self.has_findings.store(false, Relaxed);
        self.findings.store(None);
        self.unserved.clear();
    }
}
