//! Everything that is known about the health of one backend.

use std::time::Duration;

use weir_base::id::{BackendSlot, GroupSlot};
use weir_cluster::shared_checks::{Finding, quorum};
use weir_health::agent::AgentWeight;
use weir_health::breaker::Breaker;
use weir_health::heartbeat::AcceptedHeartbeat;
use weir_health::report::BackendReport;
use weir_health::status::{HealthSource, OperatorState, Opinion};
use weir_state::{
    self as state, AgentState, BackendDetails, BreakerState, BreakerTries, CheckState, DrainState,
    EjectionState, Heartbeat, LoadFigures, Observer, Observers, Pollers,
};
use weir_tracker::HealthTracker;
use weir_tracker::agents::PolledAgent;
use weir_tracker::member::TrackedBackend;
use weir_tracker::reports::ReportSource;
use weir_tracker::rules::GroupRules;

use crate::health::HealthHandle;

impl HealthHandle {
    /// Returns all details of the backend in a slot, without its configuration and figures.
    #[must_use]
    pub fn details(&self, slot: BackendSlot) -> Option<BackendDetails> {
        let tracker = self.tracker();
        let member = tracker.members.get(&slot)?;
        Some(self.details_of(&tracker, member))
    }

    /// Reports whether a group is in panic mode, because too few of its backends are healthy.
    #[must_use]
    pub fn is_panicking(&self, group: GroupSlot) -> bool {
        let tracker = self.tracker();
        tracker
            .groups
            .get(&group)
            .is_some_and(|rules| rules.panicking)
    }

    fn details_of(&self, tracker: &HealthTracker, member: &TrackedBackend) -> BackendDetails {
        let rules = tracker.groups.get(&member.group);
        let now = self.now();
        let history = member.record.history().rev();
        let metrics = member.reports.of(ReportSource::Metrics, now);
        BackendDetails {
            ramp_percent: rules.map(|rules| member.ramp(rules, now)),
            dynamic_percent: member.weighing.percent(),
            group_panics: rules.is_some_and(|rules| rules.panicking),
            sources: opinions(member),
            check: member.probe.as_ref().map(|probe| CheckState {
                against: probe.against(),
                next_ms: member.is_checked_here().then(|| self.unix_ms(probe.due())),
            }),
            observers: observers(tracker, member),
            agent: member
                .agent
                .as_ref()
                .map(|agent| self.agent(tracker, agent)),
            breaker: breaker(member, rules),
            ejection: EjectionState {
                breaker: breaker_name(member.rotation.breaker()).into(),
                times: member.rotation.ejection().count(),
                disputed: member.shared_ejection.disputed().map(Into::into),
            },
            drain: drain(member, self.0.unix + now),
            heartbeat: member.heartbeat.last().map(|last| self.heartbeat(last)),
            metrics: metrics.map(load),
            history: history.map(|was| self.transition(was)).collect(),
            ..BackendDetails::default()
        }
    }

    /// Returns the state of the agent, whichever node polled it, and the nodes that poll it.
    fn agent(&self, tracker: &HealthTracker, agent: &PolledAgent) -> AgentState {
        let reported = agent.machine.state();
        AgentState {
            port: agent.port,
            at_ms: agent.machine.replied_at().map(|at| self.unix_ms(at)),
            trouble: agent.machine.trouble().map(ToString::to_string),
            state: reported.admin_state().name().into(),
            weight: reported.share.map(|share| match share {
                AgentWeight::Percent(percent) => format!("{percent}%"),
                AgentWeight::Weight(weight) => weight.to_string(),
            }),
            capacity: reported.capacity,
            next_ms: agent
                .is_polled_here()
                .then(|| self.unix_ms(agent.machine.due())),
            pollers: pollers(tracker, agent),
        }
    }

    fn heartbeat(&self, last: &AcceptedHeartbeat) -> Heartbeat {
        let report = &last.report;
        Heartbeat {
            at_ms: self.unix_ms(last.at),
            sender: last.sender.map(|sender| sender.to_string()),
            incarnation: report.incarnation,
            sequence: report.sequence,
            healthy: report.healthy,
            discounted: last.discounted,
            load: load(&report.load),
        }
    }
}

/// Returns the nodes that check the backend, with the finding of each; none if checks are not
/// shared.
pub(super) fn observers(tracker: &HealthTracker, member: &TrackedBackend) -> Option<Observers> {
    let (observing, seat) = (tracker.observing.as_ref()?, member.seat?);
    let seats = observing.seats(seat.key);
    let quorum = quorum(seats.len());
    let items = seats.into_iter().map(|(observer, against)| Observer {
        node: observer.node.to_string(),
        says: observer.finding.name().into(),
        reason: match &observer.finding {
            Finding::Down(reason) => reason.to_string(),
            Finding::Said(_) | Finding::Unknown | Finding::Up => String::new(),
        },
        contradicts: observer.contradicts,
        against_ms: against.map(millis),
    });
    Some(Observers {
        here: seat.mine,
        quorum,
        items: items.collect(),
    })
}

/// Returns the nodes that poll the agent, with the state known to each; none if polls are not
/// shared.
pub(super) fn pollers(tracker: &HealthTracker, agent: &PolledAgent) -> Option<Pollers> {
    let (observing, seat) = (tracker.observing.as_ref()?, agent.seat?);
    let items = observing
        .seats(seat.key)
        .into_iter()
        .map(|(poller, _)| state::AgentQuery {
            node: poller.node.to_string(),
            heard: match poller.finding.word() {
                Some(word) => word.texts().map(str::to_owned).collect(),
                None => Vec::new(),
            },
        });
    Some(Pollers {
        here: seat.mine,
        items: items.collect(),
    })
}

/// Returns the opinion of every source, the one with the highest precedence first.
fn opinions(member: &TrackedBackend) -> Vec<state::Opinion> {
    let opinions = HealthSource::RANK.into_iter().map(|source| {
        let requested = member.opinions.admin_state_of(source);
        let (says, reason) = match (requested, member.opinions.of(source)) {
            _ if source == HealthSource::Operator => (requested.name(), ""),
            (OperatorState::Maint, _) => ("maint", ""),
            (OperatorState::Drain, Opinion::Unknown | Opinion::Up) => ("drain", ""),
            (_, Opinion::Down(reason)) => ("down", &**reason),
            (_, Opinion::Unknown) => ("unknown", ""),
            (_, Opinion::Up) => ("up", ""),
        };
        state::Opinion {
            source: source.name().into(),
            says: says.into(),
            reason: reason.to_owned(),
        }
    });
    opinions.collect()
}

/// Returns the circuit breakers of a backend and of its group, if the group has any.
fn breaker(member: &TrackedBackend, rules: Option<&GroupRules>) -> Option<BreakerState> {
    let watch = rules?.watch.as_ref()?;
    let tries = |breaker: Breaker, [tries, failures]: [u64; 2], opens_at_percent| BreakerTries {
        state: breaker_name(breaker).into(),
        tries,
        failures,
        opens_at_percent,
    };
    let limits = &watch.limits;
    Some(BreakerState {
        backend: tries(
            member.rotation.breaker(),
            member.tried_lately,
            limits.error_percent,
        ),
        group: tries(
            watch.rotation.breaker(),
            watch.tried_lately,
            limits.group_error_percent,
        ),
    })
}

fn breaker_name(breaker: Breaker) -> &'static str {
    match breaker {
        Breaker::Closed => "closed",
        Breaker::HalfOpen { .. } => "half_open",
        Breaker::Open => "open",
    }
}

/// Returns the drain that ends first.
fn drain(member: &TrackedBackend, now: Duration) -> Option<DrainState> {
    let (source, drain) = member.drains.first()?;
    Some(DrainState {
        source: source.name().into(),
        since_ms: millis(drain.since),
        until_ms: drain.until.map(millis),
        over: drain.is_over(now),
    })
}

fn load(report: &BackendReport) -> LoadFigures {
    LoadFigures {
        active: report.active,
        capacity: report.capacity,
        cpu: report.cpu,
        memory: report.memory,
        latency_ms: report.latency_ms,
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
