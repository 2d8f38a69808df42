//! Keeps the names of backends resolved while the node runs: looks them up again when a result
//! expires, or when one of its addresses fails.
//!
//! Lookups run concurrently, up to a limit, so that a slow server delays no other name. Results
//! that arrive together are returned together, because each return may create an epoch.

use std::future::pending;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use weir_config::Config;
use weir_config::Dns;
use weir_planner::discovered::Resolved;

use super::schedule::{LookupOutcome, Schedule};
use super::{Asker, LOOKUPS_MAX, Resolutions, ResolvedQuestion, questions};
use crate::health::HealthHandle;

/// Time for which the first result waits for others, to be returned together with them.
const COMPANY: Duration = Duration::from_millis(5);

/// Time until the next lookup of a name for each address that was new in its result. A new backend
/// costs memory, a table and checks, so a name whose addresses change all the time is followed more
/// slowly.
const REST_PER_ADDRESS: Duration = Duration::from_millis(5);

/// The names to resolve for the current configuration, with their schedule and the lookups in
/// flight.
pub(crate) struct Follower {
    dns: Dns,
    asker: Asker,
    schedule: Schedule,
    health: HealthHandle,
    running: JoinSet<ResolvedQuestion>,
    /// Results to return together, and when.
    gathered: Vec<ResolvedQuestion>,
    until: Option<Instant>,
}

impl Follower {
    /// Creates a follower without names.
    #[must_use]
    pub(crate) fn new(dns: &Dns, health: HealthHandle) -> Self {
        Follower {
            dns: dns.clone(),
            asker: Asker::new(dns),
            schedule: Schedule::new(dns),
            health,
            running: JoinSet::new(),
            gathered: Vec::new(),
            until: None,
        }
    }

    /// Returns the resolver, for lookups outside the schedule.
    #[must_use]
    pub(crate) fn asker(&self) -> Asker {
        self.asker.clone()
    }

    /// Follows the names of this configuration and no others, with its DNS settings.
    pub(crate) fn follow(&mut self, config: &Config) {
        if self.dns != config.dns {
            self.dns = config.dns.clone();
            self.asker = Asker::new(&self.dns);
        }
        self.schedule
            .follow(&questions(config), &self.dns, Instant::now());
    }

    /// Records the results of lookups that were made outside the schedule.
    pub(crate) fn note(&mut self, round: &Resolutions) {
        for (question, answer) in &round.answers {
            let outcome = match answer {
                Ok(answer) => LookupOutcome::Answered(answer.ttl),
                Err(_) => LookupOutcome::Failed,
            };
            self.schedule.answered(question, outcome, Instant::now());
        }
    }

    /// Returns the next results; waits forever while there is no name to resolve. If a lookup
    /// succeeds only in part, earlier results in `known` complete it. This method is cancel safe.
    pub(crate) async fn next(&mut self, known: &Resolved) -> Resolutions {
        loop {
            let room = LOOKUPS_MAX - self.running.len();
            for question in self.schedule.take_due(room, Instant::now()) {
                let asking = self.asker.ask(&question, known);
                self.running.spawn(async move { (question, asking.await) });
            }
            let due = (self.running.len() < LOOKUPS_MAX).then(|| self.schedule.next_due());
            tokio::select! {
                Some(answered) = self.running.join_next() => match answered {
                    Ok(answered) => self.gather(answered, known),
                    // The schedule repeats the lookup.
                    Err(error) => tracing::error!(%error, "lookup ended early"),
                },
                () = at(due.flatten()) => {}
                failing = self.health.failing_addresses() => {
                    self.schedule.hasten(|question| question.has_any_address(&failing, known));
                }
                () = at(self.until) => {
                    self.until = None;
                    return Resolutions::from_answers(std::mem::take(&mut self.gathered));
                }
            }
        }
    }

    fn gather(&mut self, (question, answer): ResolvedQuestion, known: &Resolved) {
        let (outcome, rest) = match &answer {
            Ok(answer) => {
                let new = question.count_new(&answer.found, known);
                let rest = REST_PER_ADDRESS * u32::try_from(new).unwrap_or(u32::MAX);
                let ttl = answer.ttl.map(|ttl| ttl.max(rest));
                (LookupOutcome::Answered(ttl), rest)
            }
            Err(_) => (LookupOutcome::Failed, Duration::ZERO),
        };
        if self.schedule.answered(&question, outcome, Instant::now()) {
            self.schedule.rest(&question, Instant::now() + rest);
            self.gathered.push((question, answer));
            self.until.get_or_insert(Instant::now() + COMPANY);
        }
    }
}

async fn at(time: Option<Instant>) {
    match time {
        Some(time) => sleep_until(time).await,
        None => pending().await,
    }
}
