//! Tests that checks run faster after a failure and slower on stable backends, within bounds.

use weir_balance::backends::availability::ExchangeResult;
use weir_base::id::WorkerId;

use super::*;

const PACES: &str = "[group.check]\nkind = \"http\"\ninterval = \"4s\"\ninterval_fast = \"1s\"\n\
                     interval_stable = \"16s\"\ninterval_down_max = \"8s\"\ntimeout = \"1s\"\n";

/// Returns the number of checks of the second backend within `time`, each of which takes `took`.
fn checks(world: &mut World, time: Duration, took: Duration) -> usize {
    let until = world.now + time;
    let mut count = 0;
    while world.now < until {
        world.now = world.tracker.next().max(world.now).min(until);
        for due in world.tracker.turn(world.now) {
            count += usize::from(is_second(&due.address));
            let took = if is_second(&due.address) { took } else { MILLI };
            world
                .tracker
                .checked(due.slot, due.address, &Ok(took), world.now);
        }
    }
    count
}

const MILLI: Duration = Duration::from_millis(1);

#[test]
fn steady_backend_is_checked_rarely_until_it_slows_down() {
    let mut world = World::new(&format!("{THREE}{PACES}"));
    checks(&mut world, 60 * SECOND, MILLI);
    let steady = checks(&mut world, 160 * SECOND, MILLI);
    assert!((9..=12).contains(&steady), "{steady}: each 16 s");
    // Within 16 s, one response takes 200 times as long as usual. The next two checks follow after
    // 1 s and after 4 s.
    let slow = checks(&mut world, 22 * SECOND, 200 * MILLI);
    assert!(slow >= 3, "{slow}");
    assert_eq!(world.status(1), HealthStatus::Up, "slow is not down");
    // The new response time has become the usual one, and the backend is stable again.
    checks(&mut world, 120 * SECOND, 200 * MILLI);
    let settled = checks(&mut world, 160 * SECOND, 200 * MILLI);
    assert!((9..=12).contains(&settled), "{settled}");
}

#[test]
fn a_failed_connect_of_traffic_is_looked_into_at_once() {
    let mut world = World::new(&format!("{THREE}{PACES}"));
    checks(&mut world, 220 * SECOND, MILLI);
    let due = |world: &World| {
        let slot = world.group().backends()[1].slot;
        world.tracker.table.backends[&slot]
            .check
            .as_ref()
            .unwrap()
            .probe
            .due()
    };
    while due(&world) < world.now + 5 * SECOND {
        checks(&mut world, SECOND, MILLI);
    }
    let stats = world.group().backends()[1].stats.clone();
    stats
        .for_worker(weir_base::id::WorkerId(0))
        .connect_failures
        .inc();
    world
        .group()
        .standing()
        .count(WorkerId(0), ExchangeResult::ConnectFailed);
    checks(&mut world, TICK, MILLI);
    assert!(due(&world) <= world.now + SECOND);
}

#[test]
fn down_backend_is_checked_less_often_up_to_the_maximum() {
    let mut world = World::new(&format!("{THREE}{PACES}"));
    world.pass(40 * SECOND, |address| !is_second(address));
    assert_eq!(world.status(1), HealthStatus::Down);
    let all = world.pass(80 * SECOND, |address| !is_second(address));
    // The two healthy backends are checked every 4 s until they are stable, then every 16 s.
    let of_second = all.saturating_sub(2 * 80 / 16);
    assert!((8..=24).contains(&of_second), "{of_second}: each 8 s");
}

#[test]
fn a_group_without_a_healthy_backend_is_checked_often() {
    let mut world = World::new(&format!("{THREE}{PACES}"));
    world.pass(20 * SECOND, |_| true);
    world.pass(60 * SECOND, |address| !is_second(address));
    let rare = world.pass(80 * SECOND, |address| !is_second(address));
    world.pass(30 * SECOND, |_| false);
    let often = world.pass(80 * SECOND, |_| false);
    assert!(
        (300..=1000).contains(&often),
        "{often}: up to four a second"
    );
    assert!(rare < 25, "{rare}: one each 8 s, two each 16 s");
}
