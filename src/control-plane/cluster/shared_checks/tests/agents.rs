//! Tests of agents whose polls are shared by several nodes: which nodes poll, which reply counts,
//! and that a reply outlives the node that received it.

use super::*;

/// Ticks between two requests to an agent.
const INTERVAL: u64 = 40;

/// Time within which all nodes use an agent's new reply: it is polled, the reply is distributed,
/// and what was lost is requested again.
const WITHIN: Duration = Duration::from_secs(6);

/// A reply of an agent, on its way to the node that asked.
pub(super) struct ReplyInFlight {
    agent: usize,
    /// The replies that were known when the request was sent.
    known: Arc<AgentTopics>,
    text: &'static str,
}

pub(super) fn key(agent: usize) -> u64 {
    super::key(1_000_000 + agent)
}

impl Node {
    /// Processes the replies of agents, and polls those that are due; a reply takes a tick.
    pub(super) fn ask(&mut self, says: &[&'static str], ticks: u64, now: Moment) {
        for reply in std::mem::take(&mut self.replies) {
            let before = self.word(reply.agent);
            let strings = [Some(reply.text.to_owned()), None, None, None];
            let word = before.after(&reply.known, &strings);
            if word != *before {
                let finding = Finding::Said(Arc::new(word));
                self.observers.found(key(reply.agent), finding, now);
            }
        }
        for (agent, text) in says.iter().enumerate() {
            let mine = self.observers.case(key(agent)).unwrap().mine;
            if mine && (ticks + agent as u64).is_multiple_of(INTERVAL) {
                self.questions += 1;
                let known = self.word(agent);
                let reply = ReplyInFlight { agent, known, text };
                self.replies.extend((!self.is_cut).then_some(reply));
            }
        }
    }

    fn word(&self, agent: usize) -> Arc<AgentTopics> {
        let verdict = self.observers.case(key(agent)).unwrap().verdict;
        verdict.word().map(Arc::clone).unwrap_or_default()
    }

    fn goes_by(&self, agent: usize) -> Option<String> {
        let word = self.word(agent);
        word.strings().next().map(str::to_owned)
    }
}

impl World {
    /// True if all nodes use the current reply of each agent.
    fn hear_all(&self) -> bool {
        let heard = |node: &Node| {
            let mut agents = self.says.iter().enumerate();
            agents.all(|(agent, text)| node.goes_by(agent).as_deref() == Some(text))
        };
        self.running().all(heard)
    }

    fn questions(&self) -> u64 {
        self.running().map(|node| node.questions).sum()
    }

    /// Returns the nodes that poll an agent.
    fn askers(&self, agent: usize) -> Vec<usize> {
        let nodes = self.nodes.iter().enumerate();
        let asks = |node: &Option<Node>| {
            let node = node.as_ref()?;
            node.observers
                .case(key(agent))
                .filter(|case| case.mine)
                .map(|_| ())
        };
        nodes
            .filter(|(_, node)| asks(node).is_some())
            .map(|(index, _)| index)
            .collect()
    }

    fn cut(&mut self, node: usize, is_cut: bool) {
        self.nodes[node].as_mut().unwrap().is_cut = is_cut;
    }
}

#[test]
#[ignore = "takes a while"]
fn agent_is_polled_as_often_by_fifty_nodes_as_by_three() {
    for (nodes, seats) in [(1, 3), (3, 3), (5, 3), (50, 3), (50, 1)] {
        let mut world = World::with_agents(nodes, 0, vec!["ready"; 20], seats, 1);
        world.until("heard", seconds(20), World::hear_all);
        world.run(seconds(5));
        let before = world.questions();
        world.run(seconds(20));
        let polls = world.questions() - before;
        let expected = (20 * seats.min(nodes) * 10) as u64;
        assert_eq!(polls, expected, "{nodes} nodes");
        let sums = world.running().map(|node| node.observers.sums(world.now));
        let (agents, held) =
            sums.fold((0, 0), |all, sums| (all.0 + sums.agents, all.1 + sums.held));
        assert_eq!((agents, held), (20 * seats.min(nodes) as u64, 0));
    }
}

#[test]
fn newest_agent_response_reaches_all_nodes_despite_network_faults() {
    for_seeds(|seed| {
        let mut world = World::with_agents(7, 3, vec!["ready"; 10], 2, seed);
        (world.lost_percent, world.delay_ms_max) = (20, 400);
        world.until("heard", seconds(20), World::hear_all);
        for round in 0..8 {
            for agent in 0..10 {
                world.says[agent] = ["ready", "drain", "maint"][world.draw(3) as usize];
            }
            let node = world.draw(7) as usize;
            match round % 4 {
                0 => world.nodes[node] = None,
                1 => world.sides = (0..7).map(|node| u8::from(node < 3)).collect(),
                _ => {}
            }
            world.run(seconds(7));
            world.sides = vec![0; 7];
            for node in 0..7 {
                if world.nodes[node].is_none() {
                    world.start(node, 10 + round);
                }
            }
            world.until("heard again", 2 * WITHIN, World::hear_all);
        }
        world.lost_percent = 0;
        world.delay_ms_max = 2;
        world.run(seconds(5));
        world.says[4] = "down#disk full";
        let took = world.until("heard at once", seconds(4), World::hear_all);
        // The interval, a tick until the reply arrives, and the time to distribute it.
        assert!(took <= seconds(2) + 5 * TICK, "{took:?}");
    });
}

/// No node can reach the agent any more, and the nodes that received its reply stop one after
/// another.
#[test]
fn agent_response_outlives_the_nodes_that_received_it() {
    for_seeds(|seed| {
        for seats in [1, 2, 5] {
            let mut world = World::with_agents(5, 0, vec!["ready"], seats, seed);
            world.until("heard", seconds(20), World::hear_all);
            world.run(seconds(4));
            world.says[0] = "drain";
            world.until("heard", WITHIN, World::hear_all);
            world.run(seconds(1));
            for round in 0..8 {
                (0..5).for_each(|node| world.cut(node, true));
                let askers = world.askers(0);
                let dies = askers[round as usize % askers.len()];
                world.nodes[dies] = None;
                let died = world.now;
                while world.askers(0).len() < seats.min(4) {
                    world.tick();
                    assert!(world.hear_all(), "no node forgets the answer");
                    let bound = SILENT_AFTER + 3 * TICK;
                    assert!(world.now <= died + bound, "not taken over within {bound:?}");
                }
                world.start(dies, 2 + round);
                world.cut(dies, true);
                world.until("known to the restarted node", seconds(3), World::hear_all);
            }
        }
    });
}

#[test]
fn node_that_cannot_reach_an_agent_does_not_delay_its_new_response() {
    for_seeds(|seed| {
        let mut world = World::with_agents(5, 0, vec!["ready"], 3, seed);
        world.until("heard", seconds(20), World::hear_all);
        world.run(seconds(4));
        let askers = world.askers(0);
        for text in ["drain", "maint", "ready", "drain"] {
            world.cut(askers[0], true);
            world.cut(askers[1], true);
            world.says[0] = text;
            world.until("heard by all", WITHIN, World::hear_all);
            // A node that reaches the agent again receives the same reply.
            world.cut(askers[0], false);
            world.run(seconds(4));
            assert!(world.hear_all());
        }
    });
}

/// One side of a partition receives several new replies from the agent and then loses contact with
/// it; the other side receives only the next one. Each new reply raises a counter (see
/// [`AgentTopics`]), so when the partition heals, the outdated reply of the first side wins until
/// the agent is polled again.
#[test]
fn agent_responses_converge_after_a_partition_heals() {
    for_seeds(|seed| {
        let mut world = World::with_agents(6, 0, vec!["ready"], 3, seed);
        world.until("heard", seconds(20), World::hear_all);
        world.sides = (0..6).map(|node| u8::from(node < 3)).collect();
        world.run(seconds(5));
        let cut = |world: &mut World, nodes: std::ops::Range<usize>, is_cut| {
            nodes.for_each(|node| world.cut(node, is_cut));
        };
        cut(&mut world, 0..3, true);
        for text in ["drain", "maint", "ready", "maint"] {
            world.says[0] = text;
            world.run(seconds(4));
        }
        cut(&mut world, 0..3, false);
        cut(&mut world, 3..6, true);
        world.says[0] = "drain";
        world.run(seconds(4));
        world.sides = vec![0; 6];
        cut(&mut world, 3..6, false);
        world.until("heard by all nodes", seconds(2) + WITHIN, World::hear_all);
    });
}

#[test]
fn next_response_of_an_agent_replaces_a_forged_one() {
    let mut world = World::with_agents(3, 0, vec!["ready"], 3, 1);
    world.until("heard", seconds(20), World::hear_all);
    for count in [u64::MAX, world.now.as_micros() as u64] {
        let forged = Finding::Said(Arc::new(AgentTopics::from_topics([(count, "maint")])));
        let page = FindingsMessage::Page {
            from: 0,
            to: world.nodes[1]
                .as_ref()
                .unwrap()
                .observers
                .findings
                .version(),
            entries: vec![(key(0), Some(forged))],
        };
        world.send(1, 0, Packet::Words(page.bytes()));
        world.run(2 * TICK);
        assert_eq!(world.hear_all(), count == u64::MAX);
        world.run(WITHIN);
        assert!(world.hear_all(), "{count}");
    }
}

#[test]
fn new_process_restores_the_agent_responses_of_the_old_one() {
    let mut world = World::with_agents(1, 0, vec!["drain"], 3, 1);
    world.until("heard", seconds(5), World::hear_all);
    let known = world.nodes[0].as_ref().unwrap().word(0);
    world.start(0, 2);
    world.cut(0, true);
    world.run(seconds(5));
    assert!(!world.hear_all(), "the new process has no answer yet");
    let now = world.now;
    let node = world.nodes[0].as_mut().unwrap();
    node.observers.restore(key(0), Finding::Said(known), now);
    assert!(world.hear_all());
    // State that is restored late does not undo newer replies.
    let old = Finding::Said(Arc::new(AgentTopics::from_topics([(0, "")])));
    let node = world.nodes[0].as_mut().unwrap();
    node.observers.restore(key(0), old, now);
    assert!(world.hear_all());
}
