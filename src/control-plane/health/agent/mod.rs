//! The agent of one backend, in HAProxy's protocol: a line of words, polled over TCP.
//!
//! An agent sets two things: what the backend should get (`ready`, `drain`, `maint`, a share, a
//! number of requests) and whether it serves (`up`, `down`). A setting that a line does not mention
//! stays as it was, and only the agent can undo it. If the agent cannot be reached, its last reply
//! stays in force; that does not count as a failure of the backend, because finding failures is up
//! to the checks.

mod line;

use std::time::Duration;

pub use line::{AgentLine, AgentWeight, LINE_BYTES_MAX, UnknownAgentLine, parse};

use super::load_report::LoadReport;
use super::probe::TAKE_OVER_WITHIN;
use super::status::{HealthReason, OperatorState, Opinion};
use super::{Moment, scattered, share};

/// Everything an agent has set so far and not taken back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentState {
    /// The administrative state that the agent has set.
    pub requested: OperatorState,
    /// Whether the backend serves.
    pub opinion: Opinion,
    /// The share of its weight that the backend should get.
    pub share: Option<AgentWeight>,
    /// Maximum number of requests that the backend can have in flight.
    pub capacity: Option<u32>,
}

impl AgentState {
    /// Returns the state after these words of an agent; unknown words are skipped.
    pub fn by<'a>(words: impl IntoIterator<Item = &'a str>) -> AgentState {
        let mut state = AgentState::default();
        for line in words
            .into_iter()
            .filter_map(|word| parse(word.as_bytes()).ok())
        {
            state.apply(&line);
        }
        state
    }

    /// Returns the words that produce this state.
    #[must_use]
    pub fn words(&self) -> [Option<String>; 4] {
        let line = AgentLine {
            requested: (self.requested != OperatorState::Ready).then_some(self.requested),
            opinion: self.opinion.clone(),
            share: self.share,
            capacity: self.capacity,
        };
        line.words()
    }

    /// Returns the administrative state: a backend with a share of 0 drains, as in HAProxy.
    #[must_use]
    pub fn admin_state(&self) -> OperatorState {
        match (self.requested, self.share) {
            (OperatorState::Ready, Some(AgentWeight::Percent(0) | AgentWeight::Weight(0))) => {
                OperatorState::Drain
            }
            (requested, _) => requested,
        }
    }

    /// Returns the percentage of the configured `weight` that the agent asks for, from 1 to 100: an
    /// agent can only lower the weight.
    #[must_use]
    pub fn percent(&self, weight: u16) -> u8 {
        let percent = match self.share {
            None => 100,
            Some(AgentWeight::Percent(percent)) => u32::from(percent),
            Some(AgentWeight::Weight(wanted)) => u32::from(wanted) * 100 / u32::from(weight.max(1)),
        };
        u8::try_from(percent.clamp(1, 100)).unwrap_or(100)
    }

    /// Returns what the agent has reported about the backend's load: at most its capacity.
    #[must_use]
    pub fn load_report(&self) -> LoadReport {
        LoadReport {
            capacity: self.capacity.map(f64::from),
            ..LoadReport::default()
        }
    }

    fn apply(&mut self, line: &AgentLine) {
        if let Some(requested) = line.requested {
            self.requested = requested;
        }
        if line.opinion != Opinion::Unknown {
            self.opinion = line.opinion.clone();
        }
        if line.share.is_some() {
            self.share = line.share;
        }
        match line.capacity {
            None => {}
            Some(0) => self.capacity = None,
            Some(most) => self.capacity = Some(most),
        }
    }
}

/// The result of one poll.
#[derive(Clone, Debug)]
pub enum AgentPoll {
    Responded,
    /// There was no reply that could be parsed, for this reason.
    Failed(HealthReason),
}

/// The polling of one agent.
#[derive(Clone, Debug, Default)]
pub struct Agent {
    seed: u64,
    polls: u64,
    due: Moment,
    state: AgentState,
    replied: Option<Moment>,
    trouble: Option<HealthReason>,
}

impl Agent {
    /// Creates an agent that is first polled within the first interval, at a time that depends on
    /// `identity`.
    #[must_use]
    pub fn new(identity: u64, interval: Duration, now: Moment) -> Agent {
        // The seed differs from that of the backend's checks, so that polls and checks come at
        // different times.
        let seed = scattered(identity, 1);
        Agent {
            seed,
            due: now + interval.mul_f64(share(seed, 0)),
            ..Agent::default()
        }
    }

    /// Returns when the agent is polled next.
    #[must_use]
    pub fn due(&self) -> Moment {
        self.due
    }

    /// Returns what the agent has set.
    #[must_use]
    pub fn state(&self) -> &AgentState {
        &self.state
    }

    /// Returns when the agent last responded.
    #[must_use]
    pub fn replied_at(&self) -> Option<Moment> {
        self.replied
    }

    /// Returns why the last poll failed, if it did.
    #[must_use]
    pub fn trouble(&self) -> Option<&HealthReason> {
        self.trouble.as_ref()
    }

    pub fn record(&mut self, poll: AgentPoll, interval: Duration, now: Moment) {
        self.polls += 1;
        self.due = now + self.wavering(interval);
        match poll {
            AgentPoll::Responded => {
                self.replied = Some(now);
                self.trouble = None;
            }
            AgentPoll::Failed(trouble) => self.trouble = Some(trouble),
        }
    }

    /// Applies a reply directly. This is for agents that only this node polls.
    pub fn apply(&mut self, line: &AgentLine) {
        self.state.apply(line);
    }

    /// Replaces the state with one from the cluster or from an earlier process.
    pub fn set_state(&mut self, state: AgentState) {
        self.state = state;
    }

    /// Takes over polling from another node: the first poll comes soon.
    pub fn take_over(&mut self, interval: Duration, now: Moment) {
        let within = interval.min(TAKE_OVER_WITHIN);
        self.due = now + within.mul_f64(share(self.seed, self.polls));
    }

    pub fn change_interval(&mut self, interval: Duration, now: Moment) {
        self.due = self.due.min(now + self.wavering(interval));
    }

    /// Returns the interval with a jitter of 10 percent in both directions.
    fn wavering(&self, interval: Duration) -> Duration {
        interval.mul_f64(0.9 + 0.2 * share(self.seed, self.polls + 1))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(2);

    fn after(lines: &[&str]) -> AgentState {
        let mut agent = Agent::new(7, INTERVAL, Moment::ZERO);
        for line in lines {
            let line = parse(line.as_bytes()).unwrap();
            agent.record(AgentPoll::Responded, INTERVAL, Moment::ZERO);
            agent.apply(&line);
        }
        let state = agent.state().clone();
        let words = state.words();
        assert_eq!(
            AgentState::by(words.iter().flatten().map(String::as_str)),
            state
        );
        state
    }

    #[test]
    fn settings_that_a_line_does_not_mention_stay_in_force() {
        let state = after(&["drain", "75%", "down#disk full", "maxconn:30"]);
        assert_eq!(
            (state.admin_state(), state.percent(4)),
            (OperatorState::Drain, 75)
        );
        assert_eq!(state.opinion, Opinion::Down("disk full".into()));
        assert_eq!(state.capacity, Some(30));
        let state = after(&["drain", "down", "up"]);
        assert_eq!(
            (state.admin_state(), state.opinion),
            (OperatorState::Drain, Opinion::Up)
        );
        let state = after(&["maint", "down", "ready"]);
        assert_eq!(state.admin_state(), OperatorState::Ready);
        assert_eq!(
            state.opinion,
            Opinion::Down("its agent reports down".into())
        );
        assert_eq!(after(&["maxconn:5", "maxconn:0"]).capacity, None);
    }

    #[test]
    fn share_is_relative_to_the_weight_and_zero_drains() {
        let percent = |line| after(&[line]).percent(50);
        assert_eq!(
            ["1%", "100%", "250%", "weight:25", "weight:1", "weight:99"].map(percent),
            [1, 100, 100, 50, 2, 100]
        );
        assert_eq!(after(&["0%"]).admin_state(), OperatorState::Drain);
        assert_eq!(after(&["weight:0"]).admin_state(), OperatorState::Drain);
        assert_eq!(after(&["maint 0%"]).admin_state(), OperatorState::Maint);
        assert_eq!(after(&["0%", "10%"]).admin_state(), OperatorState::Ready);
    }

    #[test]
    fn unreachable_agent_changes_nothing() {
        let mut agent = Agent::new(1, INTERVAL, Moment::ZERO);
        let down = parse(b"down\n").unwrap();
        agent.record(AgentPoll::Responded, INTERVAL, INTERVAL);
        agent.apply(&down);
        let state = agent.state().clone();
        let refused = AgentPoll::Failed("connection refused".into());
        agent.record(refused, INTERVAL, 2 * INTERVAL);
        assert_eq!(
            (agent.state(), agent.replied_at()),
            (&state, Some(INTERVAL))
        );
        assert_eq!(
            agent.trouble().map(|why| &*why.text),
            Some("connection refused")
        );
        agent.record(AgentPoll::Responded, INTERVAL, 3 * INTERVAL);
        assert_eq!(agent.trouble(), None);
    }

    proptest! {
        #[test]
        fn polls_are_about_one_interval_apart(
            identity: u64,
            now in 0_u64..100_000,
            millis in 10_u64..100_000,
        ) {
            let (now, interval) = (Duration::from_millis(now), Duration::from_millis(millis));
            let mut agent = Agent::new(identity, interval, now);
            prop_assert!(agent.due() >= now && agent.due() < now + interval);
            for _ in 0..5 {
                let polled = agent.due();
                agent.record(AgentPoll::Failed("silent".into()), interval, polled);
                let wait = agent.due() - polled;
                prop_assert!(wait >= interval.mul_f64(0.89) && wait <= interval.mul_f64(1.11));
            }
            let soon = interval / 4;
            agent.change_interval(soon, now);
            prop_assert!(agent.due() <= now + soon.mul_f64(1.11));
            agent.take_over(interval, now);
            prop_assert!(agent.due() >= now && agent.due() <= now + interval.min(TAKE_OVER_WITHIN));
        }
    }
}
