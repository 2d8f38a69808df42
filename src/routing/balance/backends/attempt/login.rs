//! The login of an MQTT or PostgreSQL client, which is a request for the adaptive limit.
//!
//! A login can take several rounds, and only the turns of the backend count for its time. A client
//! that is slow to answer a challenge loses its slot, so silent ones keep no other out. Rejected:
//! returning the slot with the challenge. A backend that sends it at once then gets all waiting
//! logins within one round trip, and 294 of 400 clients were still out after 45 seconds.
//!
//! Logins eject no backend: after a storm, that would move devices away from their sessions.

use std::time::Duration;

use weir_base::id::BackendIndex;

use super::HeldClaim;
use crate::backends::auto_limit::needed_worker;
use crate::backends::availability::ClientMark;
use crate::backends::judgement::{RequestProfile, UrlClass, late_after};
use crate::route::startup::LoginReply;
use crate::table::Group;

/// The course of one login at one backend.
#[derive(Clone, Copy, Debug)]
pub struct LoginProgress {
    profile: RequestProfile,
    /// When the turn of the backend began; `None` while it is that of the client.
    awaited_since: Option<u64>,
    /// The sum of the earlier turns of the backend.
    earlier_micros: u64,
    has_client_left: bool,
}

/// Where a login takes place. A new table may change these while it lasts.
pub struct LoginTarget<'a> {
    pub group: &'a Group,
    pub backend: BackendIndex,
    pub claim: Option<&'a mut HeldClaim>,
}

impl LoginProgress {
    /// Returns the profile of a login. Of one that is encrypted, only the first round is visible,
    /// so it has a class of its own.
    #[must_use]
    pub fn profile(client: ClientMark, is_encrypted: bool) -> RequestProfile {
        RequestProfile {
            class: UrlClass::from(u64::from(is_encrypted)),
            client,
            is_repeatable: false,
        }
    }

    /// Begins a login whose first message is being sent.
    #[must_use]
    pub fn begin(profile: RequestProfile, now_micros: u64) -> LoginProgress {
        LoginProgress {
            profile,
            awaited_since: Some(now_micros),
            earlier_micros: 0,
            has_client_left: false,
        }
    }

    /// Records bytes from the client. A late answer takes a slot again, without waiting.
    pub fn client_sent(&mut self, target: LoginTarget<'_>, now_micros: u64) {
        if self.awaited_since.is_some() {
            return;
        }
        self.awaited_since = Some(now_micros);
        let Some(claim) = target.claim else {
            return;
        };
        if claim.has_slot(target.group) {
            claim.await_response(now_micros);
        } else {
            claim.count_in_flight(target.group, Some(self.profile));
            claim.note_sent(target.group, now_micros);
        }
    }

    /// Returns for how long it keeps its slot, if it has one and waits for its client.
    #[must_use]
    pub fn reply_time(&self, target: &LoginTarget<'_>) -> Option<Duration> {
        let has_slot = target.claim.as_ref()?.has_slot(target.group);
        let usual = target.group.history().usual_time(self.profile.class);
        (has_slot && self.awaited_since.is_none()).then(|| late_after(usual.unwrap_or_default()))
    }

    /// Returns its slot if the client has not answered in that time.
    pub fn reply_due(&self, target: LoginTarget<'_>) {
        if let (None, Some(claim)) = (self.awaited_since, target.claim) {
            drop(claim.take_sample(target.group));
        }
    }

    /// Records that the client has closed its connection. The backend may still work on the login.
    pub fn client_left(&mut self, target: LoginTarget<'_>, now_micros: u64) {
        let LoginTarget {
            group,
            backend,
            claim,
        } = target;
        if self.awaited_since.is_some() && !std::mem::replace(&mut self.has_client_left, true) {
            let micros = self.micros(now_micros);
            group
                .history()
                .note_abandoned_login(self.profile.class, now_micros);
            let watch = group.auto_limit().watch();
            watch.record_departure(group, backend, self.profile, micros, now_micros);
            if let Some(claim) = claim {
                claim.abandon(now_micros);
            }
        }
    }

    /// Records bytes from the backend, and returns true if the login is over. One that is rejected
    /// was served too.
    pub fn backend_sent(
        &mut self,
        reply: LoginReply,
        target: LoginTarget<'_>,
        now_micros: u64,
    ) -> bool {
        let LoginTarget {
            group,
            backend,
            claim,
        } = target;
        let micros = self.micros(now_micros);
        match reply {
            LoginReply::Partial => return false,
            LoginReply::Challenge if !self.has_client_left => {
                self.awaited_since = None;
                self.earlier_micros = micros;
                if let Some(claim) = claim {
                    claim.note_uploading();
                }
                return false;
            }
            LoginReply::Challenge | LoginReply::Final => {}
        }
        let watch = group.auto_limit().watch();
        watch.record_response(group, backend, self.profile, true, micros, now_micros);
        group
            .history()
            .note_login(self.profile.class, micros, now_micros);
        if let Some(sample) = claim.and_then(|claim| claim.take_sample(group))
            && needed_worker(group, self.profile.class, true, micros)
        {
            sample.responded(micros, now_micros);
        }
        true
    }

    fn micros(&self, now_micros: u64) -> u64 {
        let since = self.awaited_since.unwrap_or(now_micros);
        self.earlier_micros + now_micros.saturating_sub(since)
    }
}
