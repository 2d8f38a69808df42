//! Default checks of groups behind tcp listeners, and the addresses that DNS is asked about.

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

/// Returns a configuration whose tcp listener relays to the group `app`, which has these keys.
fn relayed(keys: &str) -> String {
    format!(
        "[[listener]]\nname = \"db\"\naddress = \"127.0.0.1:3306\"\nprotocol = \"tcp\"\n\
         group = \"app\"\n[[group]]\nname = \"app\"\n{THREE}{keys}"
    )
}

fn world_of(text: &str) -> World {
    let mut world = World::new(THREE);
    world.publish_text(text, |_, _| ());
    world
}

fn fail_to_connect(world: &World, at: usize) {
    let stats = &world.group().backends()[at].stats;
    stats.for_worker(WorkerId(0)).connect_failures.inc();
}

#[test]
fn relayed_backend_is_checked_only_from_a_failed_connection_until_it_is_up() {
    let mut world = world_of(&relayed(""));
    for _ in 0..2 {
        assert_eq!(world.pass(MINUTE, |_| true), 0);
        fail_to_connect(&world, 1);
        world.pass(2 * SECOND, |address| !is_second(address));
        assert!(!world.standing(1).available);
        world.pass(MINUTE, |address| !is_second(address));
        assert_eq!(world.pass(MINUTE, |_| true), 2, "rise");
        assert!(world.standing(1).available);
    }
    fail_to_connect(&world, 1);
    assert_eq!(world.pass(MINUTE, |_| true), 1);
}

#[test]
fn relayed_backend_is_checked_until_an_ejection_for_failed_connects_ends() {
    let mut world = world_of(&relayed(""));
    world.eject(1, EjectionCause::ConnectFailures);
    world.pass(2 * SECOND, |_| true);
    assert!(!world.is_ejected(1));
    world.pass(3 * SECOND, |_| true);
    world.eject(1, EjectionCause::ServerFailures);
    assert_eq!(world.pass(MINUTE, |_| true), 0);
}

#[test]
fn relayed_backend_that_is_down_returns_after_an_upgrade() {
    let mut old = world_of(&relayed(""));
    fail_to_connect(&old, 1);
    old.pass(2 * SECOND, |_| false);
    let mut new = world_of(&relayed(""));
    new.tracker.restore(&old.tracker.known(), new.now);
    assert!(!new.standing(1).available);
    assert_eq!(new.pass(MINUTE, |_| true), 2, "rise");
    assert!(new.standing(1).available);
}

#[test]
fn dead_backend_stays_out_when_http_requests_begin_or_cease_to_reach_its_group() {
    let web = "[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:80\"\n\
               [[site]]\ngroup = \"app\"\n";
    let mut world = world_of(&relayed(web));
    world.pass(MINUTE, |address| !is_second(address));
    for more in ["", web, ""] {
        world.publish_text(&relayed(more), |_, _| ());
        assert!(!world.standing(1).available, "{more}");
    }
    assert_eq!(world.pass(MINUTE, |_| true), 2, "rise");
    assert!(world.standing(1).available);
}

#[test]
fn relayed_backend_that_passes_is_not_marked_as_refusing_while_it_is_ejected() {
    let mut world = world_of(&relayed(""));
    world.group().backends()[1].standing.begin_refusing(1);
    world.eject(1, EjectionCause::ServerFailures);
    fail_to_connect(&world, 1);
    assert_eq!(world.pass(2 * SECOND, |_| true), 1);
    assert!(world.is_ejected(1));
    assert_eq!(world.group().backends()[1].standing.refusing_since(), None);
}

#[test]
fn regular_checks_follow_whether_http_requests_can_reach_the_group() {
    let web = "[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:80\"\n[[site]]\n";
    let shard = "shard = \"s\"\n[[shard]]\nname = \"s\"\nkey = { header = \"x\" }\n\
                 map = [{ key = \"a\", group = \"app\" }]\n";
    let subset = "[[group.backend]]\naddress = \"127.0.0.1:9004\"\nlabels = [\"gpu\"]\n";
    let local = "return = { status = 200 }\n";
    let standby = "[[group]]\nname = \"standby\"\nbackends = [\"127.0.0.1:9005\"]\n";
    let mut world = world_of(&relayed(""));
    for more in [
        format!("{web}group = \"app\"\n"),
        format!("{web}{shard}"),
        format!("{subset}{web}{local}{TO_A_PART}"),
        "check = { kind = \"tcp\" }\n".to_owned(),
    ] {
        world.publish_text(&relayed(&more), |_, _| ());
        assert!(world.pass(10 * SECOND, |_| true) >= 15, "{more}");
        world.publish_text(&relayed(&format!("{standby}{web}{local}")), |_, _| ());
        assert_eq!(world.pass(10 * SECOND, |_| true), 0, "{more}");
    }
}

#[test]
fn requests_wait_for_a_backend_whose_address_has_become_silent() {
    for (check, waits) in [("", true), ("check = { path = \"/\" }\n", false)] {
        let mut world = World::new(&format!("{THREE}{check}"));
        world.now += 2 * SECOND;
        for due in world.tracker.turn(world.now) {
            let result = Err(HealthReason::TIMED_OUT);
            world
                .tracker
                .checked(due.slot, due.address, &result, world.now);
        }
        let standing = &world.group().backends()[0].standing;
        assert_eq!(standing.refusing_since().is_some(), waits);
    }
}

#[test]
fn address_of_a_failed_check_is_reported_once() {
    let mut world = World::new(THREE);
    world.pass(2 * SECOND, |address| !is_second(address));
    let second = SocketAddr::from(([127, 0, 0, 1], 9002));
    assert_eq!(world.tracker.take_failing_addresses(), [second].into());
    assert!(!world.tracker.has_failing_addresses());
}
