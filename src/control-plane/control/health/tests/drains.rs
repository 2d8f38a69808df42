//! Tests how long a draining backend keeps its sticky sessions.

use super::*;

const STICKY: &str = "[group.sticky]\nsource = true\ndrain_timeout = \"1m\"\n";

fn at(second: u64) -> Duration {
    Duration::from_secs(second)
}

/// Returns the configuration of two backends; `lines` are added to the first one.
fn two(lines: &str) -> String {
    format!(
        "{STICKY}[[group.backend]]\nid = \"a\"\naddress = \"127.0.0.1:1\"\n{lines}\
         [[group.backend]]\nid = \"b\"\naddress = \"127.0.0.1:2\"\n"
    )
}

impl World {
    fn is_released(&self, at: usize) -> bool {
        self.standing(at).released
    }
}

#[test]
fn sticky_clients_are_released_after_the_drain_timeout() {
    let mut world = World::new(&two(""));
    world.publish(&two("state = \"drain\"\n"));
    for _ in 0..5 {
        world.pass(at(10), |_| true);
        world.publish(&two("state = \"drain\"\n"));
        assert!(!world.is_released(0));
    }
    world.pass(at(11), |_| true);
    assert!(world.is_released(0) && !world.is_released(1));
    world.publish(&two("state = \"drain\"\n"));
    assert!(world.is_released(0));
    world.publish(&two(""));
    assert!(!world.is_released(0), "it is ready");
    world.publish(&two("state = \"drain\"\n"));
    assert!(!world.is_released(0), "another drain");
}

#[test]
fn configured_drain_applies_to_a_new_backend() {
    // The world begins at second 1,000,000, which is 1970-01-12T13:46:40Z.
    let begun = "state = \"drain\"\ndrain_since = \"1970-01-12T13:46:10Z\"\n";
    let mut world = World::new(&two(begun));
    assert!(!world.is_released(0));
    world.pass(at(29), |_| true);
    assert!(!world.is_released(0));
    world.pass(at(2), |_| true);
    assert!(world.is_released(0));
    let endless = format!("{begun}drain_until = \"never\"\n");
    world.publish(&two(&endless));
    assert!(!world.is_released(0));
    world.pass(at(1000), |_| true);
    assert!(!world.is_released(0));
    let past = "state = \"drain\"\ndrain_until = \"1970-01-01T00:00:00Z\"\n";
    assert!(
        World::new(&two(past)).is_released(0),
        "before any worker picks"
    );
}

#[test]
fn drain_continues_after_a_takeover() {
    let mut old = World::new(&two("state = \"drain\"\n"));
    old.pass(at(40), |_| true);
    let known = old.tracker.known();
    let mut new = World::new(&two(""));
    new.now = old.now;
    new.publish(&two("state = \"drain\"\n"));
    new.tracker.restore(&known, new.now);
    new.pass(at(19), |_| true);
    assert!(!new.is_released(0));
    new.pass(at(2), |_| true);
    assert!(new.is_released(0));
}

#[test]
fn an_agent_that_drains_its_backend_lets_go_in_time_too() {
    let group = format!("{}[group.agent]\nport = 9\n", two(""));
    let mut world = World::new(&group);
    world.pass(at(1), |_| true);
    let says = |world: &mut World, line: &str| {
        let backend = &world.group().backends()[0];
        let (slot, address) = (backend.slot, backend.address.clone());
        let asking =
            |member: &mut TrackedBackend| member.agent.as_mut().unwrap().is_in_flight = true;
        world
            .tracker
            .table
            .backends
            .get_mut(&slot)
            .map(Box::as_mut)
            .map(asking);
        let response = Ok(line.as_bytes().to_vec());
        world
            .tracker
            .responded(slot, address, 9, response, world.now);
    };
    says(&mut world, "drain\n");
    world.pass(at(59), |_| true);
    assert_eq!(world.standing(0).state, BackendState::Drain);
    assert!(!world.is_released(0));
    world.pass(at(2), |_| true);
    assert!(world.is_released(0));
    says(&mut world, "ready\n");
    assert!(!world.is_released(0));
}

#[test]
fn drain_for_this_node_has_an_end_after_a_takeover() {
    let group = format!("{}[group.check]\nkind = \"none\"\n", two(""));
    let mut old = World::new(&group);
    let now = old.now;
    old.tracker
        .set_node_state("app", "a", OperatorState::Drain, now);
    let known = old.tracker.known();
    let mut new = World::new(&group);
    new.tracker.restore(&known, new.now);
    new.pass(at(59), |_| true);
    assert!(!new.is_released(0));
    new.pass(at(2), |_| true);
    assert!(new.is_released(0));
}
