//! Tests agents whose polls are shared by nodes: which node polls them, and which reply counts.

use super::observed::{node, says};
use super::*;
use weir_cluster::NodeIdentity as Node;
use weir_cluster::shared_checks::{AgentTopics, Finding};

const AGENT: &str = "[group.agent]\nport = 9777\ninterval = \"100ms\"\n";

impl World {
    fn asking(seats: usize) -> (World, CheckSharing) {
        World::sharing_of(seats, &format!("{THREE}{AGENT}"))
    }

    fn member(&self, at: usize) -> &TrackedBackend {
        &self.tracker.table.backends[&self.group().backends()[at].slot]
    }

    fn agent_keys(&self) -> Vec<u64> {
        let seat = |at| self.member(at).agent.as_ref().unwrap().assignment;
        (0..3).map(|at| seat(at).unwrap().key).collect()
    }

    fn pollers(&self, at: usize) -> serde_json::Value {
        let agent = self.member(at).agent.as_ref().unwrap();
        serde_json::to_value(pages::pollers(&self.tracker, agent)).unwrap()
    }

    fn statuses(&self) -> [HealthStatus; 3] {
        [0, 1, 2].map(|at| self.status(at))
    }
}

/// Returns the finding of another node, with a topic that has changed `count` times.
fn said(count: u64, text: &str) -> Finding {
    Finding::Said(Arc::new(AgentTopics::from_topics([(count, text)])))
}

#[test]
fn single_node_polls_all_agents_and_applies_their_replies() {
    let (mut world, _) = World::asking(3);
    world.agents = Some("drain 50%\n");
    world.pass(SECOND, |_| true);
    assert!(world.questions >= 24, "{}", world.questions);
    assert_eq!(world.statuses(), [HealthStatus::Drain; 3]);
    world.agents = Some("ready");
    world.pass(SECOND, |_| true);
    assert_eq!(world.statuses(), [HealthStatus::Up; 3]);
    assert_eq!(world.member(0).agent_percent(), 50, "it was not taken back");
    let page = world.pollers(0);
    assert_eq!(page["items"][0]["node"], "me");
    assert_eq!(
        page["items"][0]["heard"],
        serde_json::json!(["ready", "50%"])
    );
}

#[test]
fn agent_replies_of_other_nodes_apply_and_survive_a_takeover() {
    let (mut world, observing) = World::asking(1);
    let others: Vec<Node> = (0..30).map(|number| node(&format!("n{number}"))).collect();
    let keys = world.agent_keys();
    world.agents = Some("ready\n");
    world.pass(SECOND, |_| true);
    let words: Vec<_> = others
        .iter()
        .map(|_| says(&keys, &said(5, "drain")))
        .collect();
    observing.hear_in_test(&others, &words);
    world.questions = 0;
    world.pass(SECOND, |_| true);
    assert_eq!(world.questions, 0, "one of 30 others has each seat");
    assert_eq!(world.statuses(), [HealthStatus::Drain; 3]);
    let page = world.pollers(0);
    assert_eq!(page["here"], false);
    assert_eq!(page["items"][0]["heard"], serde_json::json!(["drain"]));
    // A node that is alone again polls all agents within a second; an unreachable agent keeps its
    // state.
    observing.hear_in_test(&[], &[]);
    world.agents = None;
    world.pass(SECOND, |_| true);
    assert!(world.questions >= 3, "{}", world.questions);
    assert_eq!(world.statuses(), [HealthStatus::Drain; 3]);
    world.agents = Some("ready\n");
    world.pass(SECOND, |_| true);
    assert_eq!(world.statuses(), [HealthStatus::Up; 3]);
}

#[test]
fn agent_is_polled_within_a_second_of_a_takeover() {
    let rarely = AGENT.replace("100ms", "30s");
    let (mut world, observing) = World::sharing_of(1, &format!("{THREE}{rarely}"));
    let others: Vec<Node> = (0..30).map(|number| node(&format!("n{number}"))).collect();
    let keys = world.agent_keys();
    let words: Vec<_> = others
        .iter()
        .map(|_| says(&keys, &said(5, "drain")))
        .collect();
    observing.hear_in_test(&others, &words);
    world.pass(SECOND / 10, |_| true);
    let of_others = world.questions;
    observing.hear_in_test(&[], &[]);
    world.pass(SECOND, |_| true);
    assert_eq!(world.questions - of_others, 3);
    world.pass(20 * SECOND, |_| true);
    assert_eq!(
        world.questions - of_others,
        3,
        "and then as rarely as before"
    );
}

#[test]
fn reply_to_an_older_poll_is_ignored() {
    let (mut world, observing) = World::asking(3);
    let others = [node("a"), node("b")];
    let keys = world.agent_keys();
    world.agents = Some("ready\n");
    world.pass(SECOND, |_| true);
    // The poll is in flight while another node receives a newer reply.
    world.now = world.tracker.next().max(world.now);
    let due = loop {
        let mut due = world.tracker.turn(world.now);
        match due.pop() {
            Some(due) => break due,
            None => world.now += SECOND / 100,
        }
    };
    let pages = [says(&keys, &said(9, "drain")), says(&[], &Finding::Up)];
    observing.hear_in_test(&others, &pages);
    world.tracker.turn(world.now);
    assert_eq!(world.statuses(), [HealthStatus::Drain; 3]);
    let (address, port) = (due.address, due.asked.port());
    let late = Ok(b"ready\n".to_vec());
    world
        .tracker
        .responded(due.slot, address, port, late, world.now);
    assert_eq!(world.statuses(), [HealthStatus::Drain; 3]);
    // The reply to the next poll is newer, so it counts.
    world.pass(SECOND, |_| true);
    assert_eq!(world.statuses(), [HealthStatus::Up; 3]);
}

#[test]
fn agent_state_survives_a_takeover() {
    for shared in [true, false] {
        let group = format!("{THREE}{AGENT}");
        let begin = || {
            if shared {
                World::asking(3).0
            } else {
                World::new(&group)
            }
        };
        let mut world = begin();
        world.agents = Some("drain 30% maxconn:7 down#disk\n");
        world.pass(SECOND, |_| true);
        let known = world.tracker.known();
        let mut next = begin();
        next.tracker.restore(&known, next.now);
        next.pass(SECOND, |_| true);
        assert_eq!(next.statuses(), [HealthStatus::Down; 3]);
        let member = next.member(1);
        assert_eq!(
            (member.agent_percent(), member.agent_capacity()),
            (30, Some(7))
        );
        assert_eq!(member.opinions().agent, Opinion::Down("disk".into()));
        // An agent at another port is a different agent.
        let mut other = begin();
        other.publish(&format!("{THREE}{}", AGENT.replace("9777", "9778")));
        other.tracker.restore(&known, other.now);
        other.pass(SECOND, |_| true);
        assert_eq!(other.member(1).agent_percent(), 100);
    }
}

#[test]
fn changed_agent_request_keeps_the_agent_state() {
    let (mut world, _) = World::asking(3);
    world.agents = Some("drain\n");
    world.pass(SECOND, |_| true);
    let keys = world.agent_keys();
    world.agents = None;
    world.publish(&format!("{THREE}{AGENT}send = \"who\\n\"\n"));
    assert_ne!(
        world.agent_keys(),
        keys,
        "findings are of the same question only"
    );
    world.pass(SECOND, |_| true);
    assert_eq!(world.statuses(), [HealthStatus::Drain; 3]);
    world.publish(&format!("{THREE}{}", AGENT.replace("9777", "9778")));
    world.pass(SECOND, |_| true);
    assert_eq!(
        world.statuses(),
        [HealthStatus::Up; 3],
        "it is another agent"
    );
}
