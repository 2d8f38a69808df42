//! Tests what a new table leaves unchanged, and what it changes.

use super::*;

/// Returns the configuration of a group: backends at these ports, each with its own lines, and
/// `rules` for the group.
fn group(members: &[(u16, &str)], rules: &str) -> String {
    let member = |(port, more): &(u16, &str)| {
        format!("[[group.backend]]\naddress = \"127.0.0.1:{port}\"\n{more}\n")
    };
    members.iter().map(member).chain([rules.into()]).collect()
}

#[test]
fn panic_mode_is_evaluated_when_membership_changes() {
    let two = [(9001, ""), (9002, "")];
    let mut world = World::new(&group(&two, TCP));
    world.eject(0, EjectionCause::ServerFailures);
    for (members, panics) in [
        (&two[..1], true),
        (&two[..], false),
        (&[(9001, ""), (9002, "weight = 0")], true),
        (&two[..], false),
        (&[(9001, ""), (9002, "state = 'drain'")], true),
    ] {
        world.publish(&group(members, TCP));
        world.pass(TICK, |_| true);
        assert_eq!(
            world.group().standing().is_panicking(),
            panics,
            "{members:?}"
        );
        assert_eq!(world.is_ejected(0), !panics);
    }
}

#[test]
fn unchanged_backend_keeps_its_check_schedule() {
    let rules = format!("{TCP}heartbeat_timeout = \"5s\"\n");
    let mut world = World::new(&group(&[(9001, ""), (9002, ""), (9003, "")], &rules));
    world.accept_heartbeat(1, 50.0).unwrap();
    world.pass(3 * SECOND, |_| true);
    // The backend at port 9001 only changes its position; the others are changed or removed.
    world.publish(&group(&[(9003, "weight = 7"), (9001, "")], &rules));
    assert_eq!(world.standing(1).capacity, Some(50));
    assert_eq!(
        world.pass(SECOND, |_| true),
        2,
        "both are asked each second"
    );
    world.pass(2 * SECOND, |_| true);
    assert_eq!(world.status(1), HealthStatus::Down, "no heartbeat came");
    world.pass(4 * SECOND, |address| address.port() == 9001);
    assert_eq!(world.status(0), HealthStatus::Down, "its checks failed");
}

#[test]
fn operator_state_applies_to_its_backend_only() {
    let all = |state: &str| group(&[(9001, ""), (9002, state), (9003, "")], TCP);
    let mut world = World::new(&all(""));
    for (state, expected) in [
        ("state = \"drain\"", HealthStatus::Drain),
        ("state = \"maint\"", HealthStatus::Maint),
        ("", HealthStatus::Up),
        ("state = \"maint\"", HealthStatus::Maint),
        ("state = \"maint\"\nweight = 3", HealthStatus::Maint),
        ("weight = 3", HealthStatus::Up),
    ] {
        world.publish(&all(state));
        assert_eq!(world.status(1), expected, "{state}");
        assert_eq!([world.status(0), world.status(2)], [HealthStatus::Up; 2]);
    }
}

#[test]
fn state_that_was_set_without_a_table_ends_with_a_table_that_has_another() {
    let all = |own: &str, other: &str| group(&[(9001, other), (9002, own)], TCP);
    for (in_table, expected) in [
        ("", HealthStatus::Up),
        ("state = \"drain\"", HealthStatus::Drain),
    ] {
        // The group is either the same in both tables, or only the backend is.
        for other in ["", "weight = 2"] {
            let mut world = World::new(&all(in_table, ""));
            let maint = DeclaredState {
                state: OperatorState::Maint,
                ..DeclaredState::default()
            };
            let (id, terms) = (
                "127.0.0.1:9002",
                world.group().backends()[1].withdrawal.drain,
            );
            world.tracker.set_state("app", id, &maint, terms, world.now);
            world.tracker.withdraw(world.now);
            assert_eq!(world.status(1), HealthStatus::Maint);
            world.publish(&all(in_table, other));
            assert_eq!(world.status(1), expected, "{in_table} {other}");
        }
    }
}

#[test]
fn agent_is_polled_at_its_own_port() {
    let agents = "[group.agent]\nport = 9777\ninterval = \"1s\"\n";
    let with = |port: &str| group(&[(9001, ""), (9002, port)], agents);
    let mut world = World::new(&with(""));
    for (said, expected) in [("agent_port = 9778", 9778), ("", 9777)] {
        world.publish(&with(said));
        world.now += 2 * SECOND;
        let asked = world.tracker.turn(world.now);
        let second = asked.iter().find(|due| due.address.port() == 9002);
        assert_eq!(second.unwrap().asked.port(), expected, "{said}");
        for due in &asked {
            let (address, port) = (due.address.clone(), due.asked.port());
            let response = Ok(b"up\n".to_vec());
            world
                .tracker
                .responded(due.slot, address, port, response, world.now);
        }
    }
}

#[test]
fn result_of_a_check_is_forgotten_when_its_path_changes() {
    let check = |path| {
        format!("{THREE}[group.check]\nkind = \"http\"\npath = \"{path}\"\ninterval = \"1s\"\n")
    };
    let mut world = World::new(&check("/old"));
    world.pass(5 * SECOND, |address| !is_second(address));
    assert_eq!(world.status(1), HealthStatus::Down);
    world.publish(&check("/old"));
    assert_eq!(world.status(1), HealthStatus::Down);
    world.publish(&check("/new"));
    assert_eq!(world.status(1), HealthStatus::Up);
}

#[test]
fn checks_of_new_backends_have_their_settings() {
    let lines = "[group.check]\nkind = \"http\"\nbody = \"[ab]{1,400}ok\"\n";
    let text = format!("{LISTENER}[[group]]\nname = \"app\"\n{THREE}{lines}");
    let config = weir_config::load(&text, "weir.toml").unwrap_or_else(|errors| panic!("{errors}"));
    let document = split(&text).unwrap().document;
    let mut registry = Registry::new(1);
    let table = plan(&config, &Resolved::default(), Epoch(1), &mut registry).table;
    let health = HealthHandle::new(&Arc::default());
    // As the thread that runs the checks does.
    let wait = || loop {
        let tracker = health.tracker();
        if tracker.table.routing.is_some() {
            return health.runner.check_count();
        }
        drop(tracker);
        std::thread::yield_now();
    };
    let known = std::thread::scope(|scope| {
        let waiting = scope.spawn(wait);
        health.adopt(&table, &document);
        waiting.join().unwrap()
    });
    assert_eq!(known, 1);
}

#[test]
fn state_for_this_node_applies_to_a_new_address_of_the_backend() {
    let at = |port: u16| format!("[[group.backend]]\nid = \"a\"\naddress = \"127.0.0.1:{port}\"\n");
    let mut world = World::new(&at(1));
    let set = |world: &mut World, state| {
        let known = world.tracker.set_node_state("app", "a", state, world.now);
        assert_eq!(known, Some(OperatorState::Ready));
    };
    set(&mut world, OperatorState::Maint);
    world.publish(&at(2));
    assert_eq!(world.status(0), HealthStatus::Maint);
    set(&mut world, OperatorState::Ready);
    world.publish(&at(1));
    assert_eq!(world.status(0), HealthStatus::Up);
}

#[test]
fn health_and_node_state_follow_a_renamed_group() {
    let group = format!("{THREE}{TCP}");
    for mut world in [World::new(&group), World::sharing_of(3, &group).0] {
        let maint = OperatorState::Maint;
        let id = "127.0.0.1:9003";
        world.tracker.set_node_state("app", id, maint, world.now);
        world.pass(10 * SECOND, |address| !is_second(address));
        let text = format!("{LISTENER}[[group]]\nname = \"app\"\n{group}");
        world.publish_text(&text.replace("\"app\"", "\"shop\""), |_, _| ());
        for _ in 0..2 {
            let expected = [HealthStatus::Up, HealthStatus::Down, HealthStatus::Maint];
            assert_eq!([0, 1, 2].map(|at| world.status(at)), expected);
            world.pass(SECOND, |address| !is_second(address));
        }
        assert_eq!(world.tracker.table.local_state("shop", id).state, maint);
        world.pass(40 * SECOND, |_| true);
        assert_eq!(world.status(1), HealthStatus::Up, "it is still checked");
    }
}
