//! Everything that is known about the health of one backend.

use std::time::Duration;

use weir_balance::backends::judgement::Ejection;
use weir_base::id::BackendSlot;
use weir_base::time::millis;
use weir_cluster::shared_checks::{Finding, quorum};
use weir_health::Moment;
use weir_health::agent::AgentWeight;
use weir_health::heartbeat::AcceptedHeartbeat;
use weir_health::load_report::LoadReport;
use weir_health::status::{HealthSource, OperatorState, Opinion, Opinions, Transition};
use weir_health::tracker::HealthTracker;
use weir_health::tracker::backend::TrackedBackend;
use weir_health::tracker::backend::agent::PolledAgent;
use weir_health::tracker::backend::load_reports::ReportSource;
use weir_state::{
    self as state, AgentState, BackendDetails, BreakerState, BreakerTries, CheckState, DrainState,
    EjectionState, Heartbeat, LoadFigures, Observer, Observers, Pollers,
};

pub(super) fn details(
    tracker: &HealthTracker,
    slot: BackendSlot,
    now: Moment,
) -> Option<BackendDetails> {
    let backend = tracker.table.backends.get(&slot)?;
    let group = tracker.table.groups.get(&backend.entry.group)?;
    let origin = tracker.table.origin;
    let ejection = backend.entry.ejection();
    let state = ejection.map_or("closed", |ejection| ejection.breaker().name());
    Some(BackendDetails {
        ramp_percent: Some(backend.slow_start_percent(group, now)),
        dynamic_percent: backend.dynamic_weight.percent(),
        group_panics: group.is_panicking,
        sources: sources(&backend.opinions()),
        check: backend.check.as_ref().map(|check| CheckState {
            against: check.probe.against(),
            next_ms: check
                .runs_here()
                .then(|| millis(origin + check.probe.due())),
        }),
        observers: observers(tracker, backend),
        agent: backend.agent.as_ref().map(|state| agent(tracker, state)),
        breaker: group.breaker.as_ref().map(|breaker| BreakerState {
            backend: BreakerTries {
                state: state.into(),
                ..BreakerTries::default()
            },
            group: BreakerTries {
                state: group.compiled.standing().breaker().name().into(),
                tries: breaker.recent[0],
                failures: breaker.recent[1],
                opens_at_percent: breaker.limits.group_error_percent,
            },
        }),
        ejection: EjectionState {
            breaker: state.into(),
            times: ejection.map_or(0, Ejection::count),
            disputed: backend.passive.disputed().map(ToString::to_string),
        },
        drain: drain(backend, origin + now),
        heartbeat: backend
            .heartbeats
            .state
            .last()
            .map(|last| heartbeat(last, origin)),
        metrics: backend
            .reports
            .for_source(ReportSource::Metrics, now)
            .map(load),
        history: backend
            .record
            .history()
            .rev()
            .map(|change| transition(change, origin))
            .collect(),
        ..BackendDetails::default()
    })
}

/// Returns the state of the agent, whichever node polled it, and the nodes that poll it.
fn agent(tracker: &HealthTracker, agent: &PolledAgent) -> AgentState {
    let reported = agent.machine.state();
    let origin = tracker.table.origin;
    AgentState {
        port: agent.port,
        at_ms: agent.machine.replied_at().map(|at| millis(origin + at)),
        trouble: agent.machine.trouble().map(ToString::to_string),
        state: reported.admin_state().name().into(),
        weight: reported.share.map(|share| match share {
            AgentWeight::Percent(percent) => format!("{percent}%"),
            AgentWeight::Weight(weight) => weight.to_string(),
        }),
        capacity: reported.capacity,
        next_ms: agent
            .is_polled_here()
            .then(|| millis(origin + agent.machine.due())),
        pollers: pollers(tracker, agent),
    }
}

fn heartbeat(last: &AcceptedHeartbeat, origin: Duration) -> Heartbeat {
    let report = &last.report;
    Heartbeat {
        at_ms: millis(origin + last.at),
        sender: last.sender.map(|sender| sender.to_string()),
        incarnation: report.incarnation,
        sequence: report.sequence,
        healthy: report.healthy,
        load_ignored: last.discounted,
        load: load(&report.load),
    }
}

pub(super) fn transition(change: &Transition, origin: Duration) -> state::Transition {
    state::Transition {
        at_ms: millis(origin + change.at),
        from: change.from.name().into(),
        to: change.to.name().into(),
        source: change.source.name().into(),
        reason: change.reason.to_string(),
    }
}

/// Returns the nodes that check the backend, with the finding of each; none if checks are not
/// shared.
pub(super) fn observers(tracker: &HealthTracker, backend: &TrackedBackend) -> Option<Observers> {
    let assignment = backend.check.as_ref()?.assignment?;
    let observers = tracker.exchange()?.observers(assignment.key);
    let quorum = quorum(observers.len());
    let items = observers.into_iter().map(|(observer, against)| Observer {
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
        here: assignment.mine,
        quorum,
        items: items.collect(),
    })
}

/// Returns the nodes that poll the agent, with the state known to each; none if polls are not
/// shared.
pub(super) fn pollers(tracker: &HealthTracker, agent: &PolledAgent) -> Option<Pollers> {
    let assignment = agent.assignment?;
    let items = tracker
        .exchange()?
        .observers(assignment.key)
        .into_iter()
        .map(|(poller, _)| state::AgentQuery {
            node: poller.node.to_string(),
            heard: match poller.finding.word() {
                Some(word) => word.strings().map(str::to_owned).collect(),
                None => Vec::new(),
            },
        });
    Some(Pollers {
        here: assignment.mine,
        items: items.collect(),
    })
}

/// Returns the opinion of every source, the one with the highest precedence first.
fn sources(opinions: &Opinions) -> Vec<state::Opinion> {
    let sources = HealthSource::RANK.into_iter().map(|source| {
        let requested = opinions.admin_state_from(source);
        let (says, reason) = if source == HealthSource::Operator {
            (requested.name(), "")
        } else {
            match (requested, opinions.for_source(source)) {
                (OperatorState::Maint, _) => ("maint", ""),
                (OperatorState::Drain, Opinion::Unknown | Opinion::Up) => ("drain", ""),
                (_, Opinion::Down(reason)) => ("down", &*reason.text),
                (_, Opinion::Unknown) => ("unknown", ""),
                (_, Opinion::Up) => ("up", ""),
            }
        };
        state::Opinion {
            source: source.name().into(),
            says: says.into(),
            reason: reason.to_owned(),
        }
    });
    sources.collect()
}

/// Returns the drain that ends first.
fn drain(backend: &TrackedBackend, now: Duration) -> Option<DrainState> {
    let (source, drain) = backend.drains.first()?;
    Some(DrainState {
        source: source.name().into(),
        since_ms: millis(drain.started_at),
        until_ms: drain.until.map(millis),
        over: drain.is_over(now),
    })
}

fn load(report: &LoadReport) -> LoadFigures {
    LoadFigures {
        active: report.active,
        capacity: report.capacity,
        cpu: report.cpu,
        memory: report.memory,
        latency_ms: report.latency_ms,
    }
}
