//! The agent of one backend: when this node polls it, and what its replies change.
//!
//! Nodes share agent polls as they share health checks: the assigned nodes poll an agent, and each
//! reply is merged into the state that all nodes use (`weir_cluster::shared_checks`). An agent
//! that is unreachable or sends an invalid line is counted and shown; nothing else changes.

use std::sync::Arc;

use crate::Moment;
use crate::agent::{Agent, AgentPoll, AgentState, parse};
use crate::status::HealthReason;
use weir_balance::table::Backend;
use weir_cluster::shared_checks::{AgentTopics, Finding, SharedCheckState};

use super::StepContext;
use crate::tracker::group::TrackedGroup;
use crate::tracker::shared_checks::{CheckAssignment, CheckExchange};

/// The reply of an agent, or the reason why there is none.
pub type AgentReply = Result<Vec<u8>, HealthReason>;

pub struct PolledAgent {
    pub port: u16,
    /// The schedule of polls, and the agent's opinion.
    pub machine: Agent,
    pub is_in_flight: bool,
    /// The assignment of the polls to nodes, if nodes share them.
    pub assignment: Option<CheckAssignment>,
    /// The agent's state as it was known when the last poll was sent.
    known: Arc<AgentTopics>,
}

impl PolledAgent {
    /// Returns `None` if the backend has no agent.
    pub(super) fn new(backend: &Backend, context: StepContext<'_>) -> Option<PolledAgent> {
        let config = context.group.agent();
        Some(PolledAgent {
            port: backend.checks.agent_port.or(config.port)?,
            machine: Agent::new(
                backend.identity ^ context.group.salt,
                config.interval,
                context.now,
            ),
            is_in_flight: false,
            assignment: None,
            known: Arc::default(),
        })
    }

    /// Applies a new table. An agent at another port is a new agent.
    pub(super) fn carry_over(
        old: Option<PolledAgent>,
        backend: &Backend,
        before: &TrackedGroup,
        context: StepContext<'_>,
    ) -> Option<PolledAgent> {
        let new = PolledAgent::new(backend, context)?;
        let interval = context.group.agent().interval;
        let Some(mut agent) = old.filter(|old| old.port == new.port) else {
            return Some(new);
        };
        if before.agent().interval != interval {
            agent.machine.change_interval(interval, context.now);
        }
        Some(agent)
    }

    /// Reports whether this node polls the agent.
    #[must_use]
    pub fn is_polled_here(&self) -> bool {
        self.assignment.is_none_or(|assignment| assignment.mine)
    }

    /// Returns when this node polls the agent next; `None` while a poll is in flight.
    pub(super) fn due(&self) -> Option<Moment> {
        (!self.is_in_flight && self.is_polled_here()).then(|| self.machine.due())
    }

    /// Returns the agent's state in the form that nodes exchange.
    pub(super) fn topics(&self, exchange: Option<&dyn CheckExchange>) -> Arc<AgentTopics> {
        match exchange.zip(self.assignment) {
            Some((exchange, assignment)) => exchange.agent_topics(assignment.key),
            None => {
                let nothing = AgentTopics::default();
                Arc::new(nothing.after(&nothing, &self.machine.state().words()))
            }
        }
    }

    pub(crate) fn begin_poll(&mut self, exchange: Option<&dyn CheckExchange>) {
        self.is_in_flight = true;
        // Only other nodes can change the state while the poll is in flight.
        if let Some((exchange, assignment)) = exchange.zip(self.assignment) {
            self.known = exchange.agent_topics(assignment.key);
        }
    }

    /// Records the result of a poll. Returns whether it has set the agent's state; if polls are
    /// shared, it is passed to `exchange` instead.
    pub(crate) fn record(
        &mut self,
        reply: AgentReply,
        exchange: Option<&dyn CheckExchange>,
        context: StepContext<'_>,
    ) -> bool {
        self.is_in_flight = false;
        let (result, poll, line) = match reply.map(|bytes| parse(&bytes)) {
            Ok(Ok(line)) => ("ok", AgentPoll::Responded, Some(line)),
            Ok(Err(_)) => (
                "not_understood",
                AgentPoll::Failed("invalid response".into()),
                None,
            ),
            Err(why) => ("unreachable", AgentPoll::Failed(why), None),
        };
        context.stats.agents.inc(result);
        self.machine
            .record(poll, context.group.agent().interval, context.now);
        let Some(line) = line else { return false };
        let Some((exchange, assignment)) = exchange.zip(self.assignment) else {
            self.machine.apply(&line);
            return true;
        };
        let before = exchange.agent_topics(assignment.key);
        let topics = before.after(&self.known, &line.words());
        if topics != *before {
            exchange.found(assignment.key, Finding::Said(Arc::new(topics)));
        }
        false
    }

    /// Applies the agent's state as known to all nodes, and notes whether this node polls it.
    /// Returns whether the state has changed.
    pub(crate) fn apply_shared(
        &mut self,
        shared: &SharedCheckState,
        context: StepContext<'_>,
    ) -> bool {
        if self
            .assignment
            .as_mut()
            .is_some_and(|assignment| assignment.takes_over(shared))
        {
            self.machine
                .take_over(context.group.agent().interval, context.now);
        }
        let state = shared
            .verdict
            .word()
            .map(|word| AgentState::by(word.strings()));
        let changed = state.filter(|state| state != self.machine.state());
        changed.map(|state| self.machine.set_state(state)).is_some()
    }

    /// Publishes the state that the agent reported before its polls were shared, or before the
    /// request to it changed.
    pub(crate) fn share_state(&self, exchange: &dyn CheckExchange) {
        if let Some(assignment) = self.assignment
            && *self.machine.state() != AgentState::default()
        {
            exchange.restore(assignment.key, Finding::Said(self.topics(None)));
        }
    }
}
