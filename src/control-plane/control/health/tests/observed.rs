//! Tests backends whose checks are shared by nodes: which node checks them, and which result
//! counts.

use weir_cluster::NodeIdentity as Node;
use weir_cluster::shared_checks::{Finding, FindingsMessage};

use super::*;
use crate::cluster::CheckSharing;

const CHECK: &str = "[group.check]\nkind = \"tcp\"\ninterval = \"100ms\"\ntimeout = \"100ms\"\n";

impl World {
    /// Creates a node `me` that shares checks, with `seats` nodes for each backend.
    pub(super) fn sharing(seats: usize) -> (World, CheckSharing) {
        World::sharing_of(seats, &format!("{THREE}{CHECK}"))
    }

    /// Same as `sharing`, with these configuration lines for the group.
    pub(super) fn sharing_of(seats: usize, group: &str) -> (World, CheckSharing) {
        let observing = CheckSharing::new(&Arc::from("me"), seats);
        let mut world = World::new(group);
        let exchange: Option<Arc<dyn CheckExchange>> = Some(Arc::new(observing.clone()));
        world.tracker = HealthTracker::new(Arc::default(), UNIX, exchange);
        world.publish(group);
        (world, observing)
    }

    pub(super) fn keys(&self) -> Vec<u64> {
        let backends = self.group().backends().iter();
        let seat = |slot| {
            self.tracker.table.backends[&slot]
                .check
                .as_ref()
                .unwrap()
                .assignment
                .unwrap()
                .key
        };
        backends.map(|backend| seat(backend.slot)).collect()
    }

    fn page(&self, at: usize) -> serde_json::Value {
        let member = &self.tracker.table.backends[&self.group().backends()[at].slot];
        serde_json::to_value(pages::observers(&self.tracker, member)).unwrap()
    }
}

pub(super) fn node(name: &str) -> Node {
    Node {
        name: name.into(),
        generation: 1,
        address: ([127, 0, 0, 1], 7946).into(),
    }
}

/// Returns the first message of a node, with the same finding for all keys.
pub(super) fn says(keys: &[u64], finding: &Finding) -> FindingsMessage {
    FindingsMessage::Page {
        from: 0,
        to: keys.len() as u64,
        entries: keys
            .iter()
            .map(|key| (*key, Some(finding.clone())))
            .collect(),
    }
}

#[test]
fn single_node_checks_all_backends_itself() {
    let (mut world, _) = World::sharing(3);
    world.pass(3 * SECOND, |address| !is_second(address));
    assert_eq!(world.status(0), HealthStatus::Up);
    assert_eq!(world.status(1), HealthStatus::Down);
    let reason = world.tracker.table.backends[&world.group().backends()[1].slot]
        .record
        .judgement();
    assert_eq!(reason.reason, HealthReason::REFUSED);
    assert_eq!(world.page(1)["quorum"], 1);
    assert_eq!(world.page(1)["items"][0]["node"], "me");
    world.pass(40 * SECOND, |_| true);
    assert_eq!(world.status(1), HealthStatus::Up);
}

#[test]
fn majority_of_checking_nodes_decides_and_dissent_is_flagged() {
    let (mut world, observing) = World::sharing(3);
    let others = [node("a"), node("b")];
    let keys = world.keys();
    world.pass(SECOND, |_| true);
    let rejected = Finding::Down("refused".into());
    observing.hear_in_test(
        &others,
        &[says(&keys[..1], &rejected), says(&keys, &Finding::Up)],
    );
    world.pass(SECOND, |_| true);
    assert_eq!(
        world.status(0),
        HealthStatus::Up,
        "two of three found it well"
    );
    let page = world.page(0);
    assert_eq!((&page["quorum"], &page["here"]), (&2.into(), &true.into()));
    let flagged = |page: &serde_json::Value| -> Vec<String> {
        let seats = page["items"].as_array().unwrap().iter();
        let seats = seats.filter(|seat| seat["contradicts"] == true);
        seats.map(|seat| seat["node"].to_string()).collect()
    };
    let begun = std::time::Instant::now();
    while flagged(&world.page(0)).is_empty() {
        assert!(begun.elapsed() < 10 * SECOND, "{}", world.page(0));
        std::thread::sleep(SECOND / 50);
    }
    assert_eq!(flagged(&world.page(0)), ["\"a\""]);
    assert!(flagged(&world.page(1)).is_empty());
    // A second node agrees, so the backend is down although its check here passes.
    let more = FindingsMessage::Page {
        from: 3,
        to: 4,
        entries: vec![(keys[0], Some(rejected))],
    };
    observing.hear_in_test(&others, &[FindingsMessage::Pull { version: 9 }, more]);
    world.pass(SECOND, |_| true);
    assert_eq!(world.status(0), HealthStatus::Down);
    let judged = world.tracker.table.backends[&world.group().backends()[0].slot]
        .record
        .judgement();
    assert_eq!(judged.reason.text, "refused (2 of 3 observers)");
}

#[test]
fn backend_checked_by_other_nodes_is_known_without_a_check() {
    let (mut world, observing) = World::sharing(1);
    let others: Vec<Node> = (0..30).map(|number| node(&format!("n{number}"))).collect();
    let keys = world.keys();
    let rejected = Finding::Down("refused".into());
    let words: Vec<FindingsMessage> = others.iter().map(|_| says(&keys, &rejected)).collect();
    observing.hear_in_test(&others, &words);
    let mine = world.keys().len();
    assert_eq!(
        world.pass(3 * SECOND, |_| true),
        0,
        "other nodes check all {mine} backends"
    );
    for at in 0..3 {
        assert_eq!(world.status(at), HealthStatus::Down);
        assert_eq!(world.page(at)["here"], false);
    }
    // A node that is alone again checks all backends, and keeps the known state until it has
    // results.
    observing.hear_in_test(&[], &[]);
    world.pass(SECOND / 20, |_| true);
    assert_eq!(world.status(0), HealthStatus::Down);
    assert!(world.pass(10 * SECOND, |_| true) > 10);
    assert_eq!(world.status(0), HealthStatus::Up);
}

#[test]
fn renamed_group_shares_checks_with_a_node_that_has_just_started() {
    let (mut world, _) = World::sharing(3);
    let mut fresh = World::sharing_of(3, "backends = '127.0.0.1:1'").0;
    let text = format!("{LISTENER}[[group]]\nname = \"app\"\n{THREE}{CHECK}");
    for node in [&mut world, &mut fresh] {
        node.publish_text(&text.replace("\"app\"", "\"shop\""), |_, _| ());
    }
    assert_eq!(world.keys(), fresh.keys());
}

#[test]
fn check_verdict_survives_a_takeover() {
    let (mut world, _) = World::sharing(3);
    world.pass(3 * SECOND, |address| !is_second(address));
    let known = world.tracker.known();
    let (mut next, _) = World::sharing(3);
    next.tracker.restore(&known, next.now);
    assert_eq!(next.status(1), HealthStatus::Down);
    next.pass(SECOND, |address| !is_second(address));
    assert_eq!(next.status(1), HealthStatus::Down);
    next.pass(40 * SECOND, |_| true);
    assert_eq!(next.status(1), HealthStatus::Up);
}

#[test]
fn ejection_by_another_node_is_evidence_but_never_copied() {
    let (mut world, observing) = World::sharing_of(3, &format!("{THREE}check = false\n"));
    let slot = world.group().backends()[0].slot;
    let key = world.tracker.table.backends[&slot]
        .passive
        .assignment
        .unwrap()
        .key;
    let failed = Finding::Down("consecutive_connect_failures".into());
    observing.hear_in_test(&[node("a")], &[says(&[key], &failed)]);
    world.pass(5 * SECOND, |_| true);
    assert_eq!(world.status(0), HealthStatus::Up);
    let disputed = world.tracker.table.backends[&slot].passive.disputed();
    assert_eq!(disputed.unwrap().text, "consecutive_connect_failures on a");
    assert_eq!(observing.own(key), Finding::Unknown);
    for is_ejected in [false, true] {
        world.serve(0, ExchangeResult::ConnectFailed, 1);
        assert_eq!(world.is_ejected(0), is_ejected, "two instead of three");
    }
    world.pass(SECOND, |_| true);
    assert_eq!(observing.own(key), failed);
    world.serve(0, ExchangeResult::Connected, 1);
    world.pass(SECOND, |_| true);
    assert_eq!(world.status(0), HealthStatus::Up);
    assert_eq!(observing.own(key), Finding::Unknown);
}

/// Returns the backends of the relayed heartbeats, and whether each is reported as silent.
fn relayed(world: &mut World) -> Vec<(serde_json::Value, bool)> {
    let relayed = world.tracker.take_relayed(world.now);
    let pages = relayed.iter().map(|it| serde_json::to_value(it).unwrap());
    pages
        .map(|page| (page["id"].clone(), page["silent"] == true))
        .collect()
}

#[test]
fn node_that_receives_no_heartbeats_at_all_does_not_call_the_backends_silent() {
    let lines = "[group.check]\nkind = \"none\"\nheartbeat_timeout = \"2s\"\n";
    let (mut world, _) = World::sharing_of(3, &format!("{THREE}{lines}"));
    let hear = |world: &mut World, sequence, ports: &[u16]| {
        for port in ports {
            let claim = Heartbeat {
                server_id: format!("127.0.0.1:{port}"),
                ..claim(sequence, 9.0)
            };
            world.hear_claim(&claim).unwrap();
        }
    };
    hear(&mut world, 1, &[9001, 9002, 9003]);
    assert_eq!(relayed(&mut world).len(), 3);
    world.pass(4 * SECOND, |_| true);
    assert_eq!(world.status(0), HealthStatus::Down, "for this node");
    assert_eq!(relayed(&mut world), []);
    for sequence in 2..8 {
        hear(&mut world, sequence, &[9001, 9003]);
        world.pass(SECOND / 2, |_| true);
    }
    let silent: Vec<_> = relayed(&mut world).into_iter().filter(|it| it.1).collect();
    assert_eq!(silent, [("127.0.0.1:9002".into(), true)]);
}

#[test]
fn many_heartbeats_are_passed_on_in_turns() {
    let backends = (0..300).map(|at| format!("\"127.0.{}.{}:80\"", at / 250, 1 + at % 250));
    let backends: Vec<String> = backends.collect();
    let group = format!("backends = [{}]\n", backends.join(", "));
    let (mut world, _) = World::sharing_of(3, &group);
    for backend in &backends {
        let claim = Heartbeat {
            server_id: backend.trim_matches('"').into(),
            ..claim(1, 9.0)
        };
        world.hear_claim(&claim).unwrap();
    }
    let rounds: Vec<_> = (0..4).map(|_| relayed(&mut world)).collect();
    let counts: Vec<usize> = rounds.iter().map(Vec::len).collect();
    assert_eq!(counts, [128, 128, 44, 0]);
    let mut ids: Vec<String> = rounds.concat().iter().map(|it| it.0.to_string()).collect();
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), 300);
}
