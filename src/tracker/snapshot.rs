//! Health state for a process that takes over, so that it sends nothing to backends known to be
//! down, accepts no heartbeat twice, and can show what happened before it started.
//!
//! Times are on the clock of the old process, which the new one continues. State that the new
//! process soon finds out by itself is not included: consecutive failures, response times, slow
//! starts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weir_base::address::Address;
use weir_cluster::shared_checks::{AgentTopics, Finding};
use weir_health::Moment;
use weir_health::breaker::Breaker;
use weir_health::heartbeat::{AcceptedHeartbeat, HeartbeatReport, HeartbeatState, Receiver};
use weir_health::probe::Probe;
use weir_health::report::BackendReport;
use weir_health::rotation::Rotation;
use weir_health::status::{
    HealthRecord, HealthSource, HealthStatus, OperatorState, Opinion, Transition,
};

use crate::HealthTracker;
use crate::agents::PolledAgent;
use crate::member::{StepContext, TrackedBackend};
use crate::outlier_inputs::EjectionReason;
use crate::rules::GroupRules;
use crate::shared_checks::CheckExchange;

/// The state of one backend that is handed over.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BackendSnapshot {
    group: String,
    id: String,
    address: Address,
    /// Why the health checks report the backend as down, if they do.
    check: Option<String>,
    ejection: Option<EjectionSnapshot>,
    heartbeat: Option<HeartbeatSnapshot>,
    #[serde(default)]
    agent: Option<AgentSnapshot>,
    /// When an operator began to drain the backend, as the time since 1970.
    #[serde(default)]
    drained_since: Option<Duration>,
    /// The state set for this node only, if there is one.
    #[serde(default)]
    node_state: Option<String>,
    /// The failure of an external check that applies to this node only.
    #[serde(default)]
    node_failure: Option<String>,
    /// When the backend's status last changed.
    since: Moment,
    history: Vec<Changed>,
}

/// Past ejections of a backend; `until` is set while it is ejected.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct EjectionSnapshot {
    times: u32,
    until: Option<Moment>,
    cause: String,
    opened: EjectionReason,
}

/// The state of the agent at a port: the change count and the text of each topic.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct AgentSnapshot {
    port: u16,
    topics: Vec<(u64, String)>,
}

/// The last accepted heartbeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct HeartbeatSnapshot {
    incarnation: u64,
    sequence: u64,
    #[serde(flatten)]
    load: BackendReport,
    sent: Option<Duration>,
    healthy: bool,
    at: Moment,
    sender: Option<IpAddr>,
    discounted: bool,
    /// True if another node has received the heartbeat.
    #[serde(default)]
    relayed: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Changed {
    at: Moment,
    from: String,
    to: String,
    source: String,
    reason: String,
}

impl HealthTracker {
    /// Returns the state of every backend that has any to hand over.
    pub fn known(&self) -> Vec<BackendSnapshot> {
        let members = self.members.values();
        let known = members.filter_map(|member| member.known(self.observing.as_deref()));
        known.collect()
    }

    /// Lets the backends of these groups on trial begin with the state that they have in the
    /// present groups. Otherwise clients on trial would be sent to backends that are down.
    pub fn begin_trial(&mut self, groups: &[Arc<str>], now: Moment) {
        let mut known = self.known();
        for backend in &mut known {
            backend.group = weir_config::trial_name(&backend.group).to_string();
        }
        known.retain(|backend| groups.iter().any(|group| **group == backend.group));
        self.restore(&known, now);
    }

    /// Restores the state of the backends that still exist.
    pub fn restore(&mut self, known: &[BackendSnapshot], now: Moment) {
        let keyed: BTreeMap<_, _> = known
            .iter()
            .map(|known| ((&*known.group, &*known.id, &known.address), known))
            .collect();
        let mut found = Vec::new();
        for (slot, member) in &self.members {
            let key = (&*member.group_name, &*member.id, &member.address);
            found.extend(keyed.get(&key).map(|known| (*slot, *known)));
        }
        for (slot, known) in found {
            self.with(slot, now, |member, rules, scene| {
                member.restore(known, rules, scene);
            });
            let seat = self.members.get(&slot).and_then(|member| member.seat);
            if let (Some(observing), Some(seat), Some(why)) = (&self.observing, seat, &known.check)
            {
                observing.restore(seat.key, Finding::Down((&**why).into()));
            }
            if let (Some(observing), Some(asked)) = (&self.observing, self.agent_of(slot))
                && let (Some(seat), Some(word)) = (asked.seat, known.word_of(asked.port))
            {
                observing.restore(seat.key, Finding::Said(Arc::new(word)));
            }
        }
        self.follow_observers(now);
        self.queue_checks();
        self.judge_panic();
    }
}

impl BackendSnapshot {
    /// Returns the state of the agent at this port.
    fn word_of(&self, port: u16) -> Option<AgentTopics> {
        let said = self.agent.as_ref().filter(|said| said.port == port)?;
        let topics = said.topics.iter();
        Some(AgentTopics::of(
            topics.map(|(count, text)| (*count, &**text)),
        ))
    }
}

impl AgentSnapshot {
    fn of(asked: &PolledAgent, observing: Option<&dyn CheckExchange>) -> Option<AgentSnapshot> {
        let word = asked.word(observing);
        let topics = word.topics().map(|(count, text)| (count, text.to_owned()));
        (*word != AgentTopics::default()).then(|| AgentSnapshot {
            port: asked.port,
            topics: topics.collect(),
        })
    }
}

impl TrackedBackend {
    fn known(&self, observing: Option<&dyn CheckExchange>) -> Option<BackendSnapshot> {
        let reason = |opinion: &Opinion| match opinion {
            Opinion::Down(reason) => Some(reason.clone().into_owned()),
            Opinion::Unknown | Opinion::Up => None,
        };
        let ejection = (self.rotation.ejection().count() > 0).then(|| EjectionSnapshot {
            times: self.rotation.ejection().count(),
            // A backend with half-open probes in flight gets new ones.
            until: match self.rotation.breaker() {
                // This ejection was reported by another node, which will report it to the new
                // process as well.
                _ if self.shared_ejection.follows() => None,
                Breaker::Closed => None,
                Breaker::HalfOpen { .. } => Some(Moment::ZERO),
                Breaker::Open => self.rotation.ejection().until(),
            },
            cause: reason(&self.opinions.ejection).unwrap_or_default(),
            opened: self.opened,
        });
        let known = BackendSnapshot {
            group: self.group_name.to_string(),
            id: self.id.to_string(),
            address: self.address.clone(),
            check: reason(&self.opinions.check),
            ejection,
            heartbeat: self.heartbeat.last().map(HeartbeatSnapshot::of),
            agent: self
                .agent
                .as_ref()
                .and_then(|asked| AgentSnapshot::of(asked, observing)),
            drained_since: self.drains.operator.map(|drain| drain.since),
            node_state: (self.opinions.node_state != OperatorState::Ready)
                .then(|| self.opinions.node_state.name().to_owned()),
            node_failure: reason(&self.opinions.node),
            since: self.record.since(),
            history: self.record.history().map(Changed::of).collect(),
        };
        let says_something = known.check.is_some()
            || known.ejection.is_some()
            || known.heartbeat.is_some()
            || known.agent.is_some()
            || known.drained_since.is_some()
            || known.node_state.is_some()
            || known.node_failure.is_some()
            || !known.history.is_empty();
        says_something.then_some(known)
    }

    fn restore(&mut self, known: &BackendSnapshot, rules: &GroupRules, scene: StepContext<'_>) {
        if let Some(reason) = &known.check
            && self.probe.is_some()
        {
            self.probe = Some(Probe::of_one_down(
                self.identity ^ rules.salt,
                &rules.pace,
                scene.now,
            ));
            self.opinions.check = Opinion::Down(reason.clone().into());
        }
        let node_state = known.node_state.as_deref().and_then(OperatorState::named);
        self.opinions.node_state = node_state.unwrap_or_default();
        if let Some(reason) = &known.node_failure {
            self.opinions.node = Opinion::Down(reason.clone().into());
        }
        if let Some(ejected) = &known.ejection {
            self.rotation = Rotation::after(ejected.times, ejected.until, scene.now);
            if ejected.until.is_some() {
                self.opened = ejected.opened;
                self.opinions.ejection = Opinion::Down(ejected.cause.clone().into());
                self.standing.eject();
                if ejected.opened == EjectionReason::Connects {
                    self.standing.set_unreachable();
                }
            }
        }
        if let Some(spoken) = &known.heartbeat {
            self.heartbeat = HeartbeatState::after(spoken.heard());
            if !spoken.discounted {
                self.restore_report(spoken.load, spoken.at, rules.check.heartbeat_timeout);
            }
        }
        let port = self.agent.as_ref().map(|asked| asked.port);
        if let Some(word) = port.and_then(|port| known.word_of(port)) {
            self.restore_agent(&word);
        }
        self.listen(rules, scene);
        let history = known.history.iter().filter_map(Changed::transition);
        self.record = HealthRecord::restored(&self.opinions, known.since, history.collect());
        self.follow_drains(rules, scene);
        if let Some(since) = known.drained_since {
            self.restore_drain(since, rules, scene);
        }
        self.publish_availability(rules, scene);
    }
}

impl HeartbeatSnapshot {
    fn of(heard: &AcceptedHeartbeat) -> HeartbeatSnapshot {
        let report = &heard.report;
        HeartbeatSnapshot {
            incarnation: report.incarnation,
            sequence: report.sequence,
            load: report.load,
            sent: report.sent,
            healthy: report.healthy,
            at: heard.at,
            sender: heard.sender,
            discounted: heard.discounted,
            relayed: heard.receiver != Receiver::Here,
        }
    }

    fn heard(&self) -> AcceptedHeartbeat {
        AcceptedHeartbeat {
            report: HeartbeatReport {
                incarnation: self.incarnation,
                sequence: self.sequence,
                load: self.load,
                sent: self.sent,
                healthy: self.healthy,
            },
            at: self.at,
            sender: self.sender,
            discounted: self.discounted,
            receiver: if self.relayed {
                Receiver::elsewhere(false, self.at)
            } else {
                Receiver::Here
            },
        }
    }
}

impl Changed {
    fn of(was: &Transition) -> Changed {
        Changed {
            at: was.at,
            from: was.from.name().to_owned(),
            to: was.to.name().to_owned(),
            source: was.source.name().to_owned(),
            reason: was.reason.clone().into_owned(),
        }
    }

    /// Returns `None` if this version does not know one of the names.
    fn transition(&self) -> Option<Transition> {
        let status = |name: &str| {
            HealthStatus::ALL
                .into_iter()
                .find(|status| status.name() == name)
        };
        let mut sources = HealthSource::RANK.into_iter();
        Some(Transition {
            at: self.at,
            from: status(&self.from)?,
            to: status(&self.to)?,
            source: sources.find(|source| source.name() == self.source)?,
            reason: self.reason.clone().into(),
        })
    }
}
