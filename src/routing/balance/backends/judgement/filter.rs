//! Applies [suspensions](super::suspension) to the choice of a backend, whatever the policy.

use std::time::Duration;

use weir_base::cold::unlikely;
use weir_base::id::BackendIndex;

use super::atomics::MilliStamp;
use super::avoidance::Avoidance;
use super::suspension::{Measure, Suspension};
use super::url_class::RequestProfile;
use crate::backends::attempt::AttemptRequest;
use crate::backends::availability::ClientMark;
use crate::backends::policy::{Exclusion, NoPick};
use crate::backends::sticky::Sticky;
use crate::table::{Backend, Group};

/// What the first attempt of a request is meant to find out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AttemptPurpose {
    #[default]
    Ordinary,
    /// Whether a suspended backend works again.
    Probe,
    /// Whether another backend serves what the client's own backend does not.
    Comparison,
}

/// The suspensions of a group, as they apply to one request.
pub(in crate::backends) struct SuspensionFilter<'s> {
    request: &'s AttemptRequest<'s>,
    profile: RequestProfile,
    now: MilliStamp,
}

impl<'s> SuspensionFilter<'s> {
    /// Returns `None` if no backend is suspended, or for a relayed connection.
    #[inline]
    pub(in crate::backends) fn new(
        request: &'s AttemptRequest<'s>,
        profile: Option<RequestProfile>,
    ) -> Option<SuspensionFilter<'s>> {
        if !unlikely(request.group.history.is_filtering()) {
            return None;
        }
        Some(SuspensionFilter {
            request,
            profile: profile?,
            now: MilliStamp::from_micros(request.now_micros),
        })
    }

    /// Calls `pick` without the suspended backends, and with them if no other is left. Only the
    /// first attempt of a request can be a probe or a comparison.
    pub(in crate::backends) fn choose(
        &self,
        is_first: bool,
        mut pick: impl FnMut(Option<Exclusion<'_>>) -> Result<BackendIndex, NoPick>,
    ) -> Result<(BackendIndex, AttemptPurpose), NoPick> {
        let SuspensionFilter { profile, now, .. } = *self;
        let backends = &self.request.group.backends;
        let is_excluded = |index| {
            // No request waits in the queue in order to be a probe.
            self.suspension(index).is_some_and(|suspension| {
                if self.is_unproven(index, suspension) {
                    return false;
                }
                !is_first
                    || !suspension.is_probe_due(profile, now)
                    || backends[index.index()].is_full(self.request.has_idle)
            })
        };
        let chosen = match pick(Some(&is_excluded)) {
            Ok(chosen) => chosen,
            Err(NoPick::Nobody) => return Ok((pick(None)?, AttemptPurpose::Ordinary)),
            Err(NoPick::Full) => return Err(NoPick::Full),
        };
        if let Some(suspension) = self.suspension(chosen) {
            // A hedge would overtake a long poll, and so end its session.
            let class = self.request.group.history.class(profile.class);
            if self.is_unproven(chosen, suspension) && !class.is_usually_served() {
                return Ok((chosen, AttemptPurpose::Ordinary));
            }
            suspension.note_probe(profile.client, now);
            return Ok((chosen, AttemptPurpose::Probe));
        }
        let is_no_better = |index: BackendIndex| {
            let history = backends[index.index()].load.reputation().history();
            index == chosen
                || history.is_some_and(|history| !history.may_serve(profile.class, now))
                || is_excluded(index)
        };
        if is_first
            && let Some(history) = backends[chosen.index()].load.reputation().history()
            && self.may_compare(chosen, &history.suspension)
            && history.take_comparison(profile, now)
            && let Ok(other) = pick(Some(&is_no_better))
        {
            return Ok((other, AttemptPurpose::Comparison));
        }
        Ok((chosen, AttemptPurpose::Ordinary))
    }

    /// Reports whether the request has a session at a backend that has only failed other clients.
    fn is_unproven(&self, index: BackendIndex, suspension: &Suspension) -> bool {
        self.request.is_bound_to(index) && !suspension.has_failed(self.profile.client)
    }

    /// Reports whether the request may be diverted for a comparison. That can end a session, and
    /// proves little: a backend that does not know the session responds with its login page.
    fn may_compare(&self, own: BackendIndex, suspension: &Suspension) -> bool {
        let group = self.request.group;
        if !self.request.is_bound_to(own) {
            return true;
        }
        // With source addresses there are no requests without a session, which could be compared.
        let is_needed = matches!(group.sticky, Some(Sticky::Source(_)))
            || suspension.compares_silence()
                && (suspension.is_in_trouble() || group.policy.has_backups());
        is_needed && suspension.has_failed(self.profile.client)
    }

    /// Returns the suspension of a backend, if it applies to this request.
    fn suspension(&self, index: BackendIndex) -> Option<&Suspension> {
        let AttemptRequest {
            group, affinity, ..
        } = self.request;
        let history = group.backends[index.index()].load.reputation().history()?;
        let is_hashed = group.needs_key() || group.sticky.is_some();
        let is_tied = affinity.preferred == Some(index) || is_hashed && affinity.place.is_some();
        let measure = if is_tied {
            Measure::Move
        } else {
            Measure::Avoid
        };
        history
            .is_subject_to(measure, self.profile, self.now)
            .then_some(&history.suspension)
    }
}

impl Backend {
    pub(super) fn suspension(&self) -> Option<&Suspension> {
        Some(&self.load.reputation().history()?.suspension)
    }

    pub(super) fn note_victim(&self, client: ClientMark) {
        if let Some(suspension) = self.suspension() {
            suspension.note_victim(client);
        }
    }

    /// Reports whether the backend has lately served none of its requests.
    pub(super) fn is_in_trouble(&self) -> bool {
        self.suspension().is_some_and(Suspension::is_in_trouble)
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.suspension().and_then(Suspension::reason).is_some()
    }

    pub(crate) fn is_suspended_for_errors(&self) -> bool {
        self.suspension().and_then(Suspension::reason) == Some(Avoidance::Failing)
    }

    /// Reports whether the backend is suspended, or evidently has more errors than its group.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.is_suspended() || self.load.reputation().is_evidently_failing()
    }
}

impl Group {
    /// Reports whether a session leaves a backend if that does not serve this request.
    pub(crate) fn is_suspected(&self, index: BackendIndex, profile: RequestProfile) -> bool {
        let history = self.backends[index.index()].load.reputation().history();
        self.history.is_filtering()
            && history.is_some_and(|history| {
                history.is_subject_to(Measure::Move, profile, self.history.now())
            })
    }

    /// Reports whether a session leaves a backend without trying it again.
    pub(crate) fn diverts_session(&self, index: BackendIndex, profile: RequestProfile) -> bool {
        let suspension = self.backends[index.index()].suspension();
        self.is_suspected(index, profile)
            && suspension.is_some_and(|suspension| suspension.has_failed(profile.client))
    }

    /// Returns the time after which the response to a request is late.
    #[must_use]
    pub fn late_after(&self, profile: RequestProfile) -> Duration {
        Duration::from_millis(self.history.class(profile.class).late_millis().into())
    }

    /// Reports whether requests like this one nearly always get their responses in time.
    #[must_use]
    pub fn expects_prompt_response(&self, profile: RequestProfile) -> bool {
        self.history.is_prompt(profile.class)
    }

    /// Reports whether another backend is likely to serve what this one has just failed.
    #[must_use]
    pub fn has_more_trusted_than(&self, index: BackendIndex) -> bool {
        let failed = self.backends[index.index()].load.reputation();
        self.judges_backends()
            && self.backends.iter().any(|other| {
                other
                    .load
                    .reputation()
                    .is_more_reliable_than(failed, self.history.now())
                    && !other.tier.is_backup()
                    && other.is_in_rotation()
                    && !other.is_failing()
            })
    }
}
