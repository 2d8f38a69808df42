//! A tracker that looks only into changed groups, beside one that looks into all of them.

use weir_fixtures::simulated::{SeededRng, for_seeds};

use super::*;
use crate::tests::changing_tables::{ChangingConfig, share_unchanged};

/// Returns a tracker's view of the backends of a table, and the time at which it next has work.
fn state_of(world: &World) -> (Vec<String>, Moment) {
    let table = world.table.as_ref().unwrap();
    let backends = table.whole_groups().flat_map(|group| {
        let panicking = group.standing().is_panicking();
        group
            .backends()
            .iter()
            .map(move |it| (group, it, panicking))
    });
    let states = backends.map(|(group, backend, panicking)| {
        let member = &world.tracker.table.backends[&backend.slot];
        let (word, status) = (backend.standing.get(), member.shown_status());
        let due = member.check.as_ref().map(|check| check.probe.due());
        let (group, id) = (group.name(), &backend.id);
        format!("{group}/{id} {word:?} {status:?} {due:?} panic: {panicking}")
    });
    (states.collect(), world.tracker.next())
}

#[test]
fn simulated_changes_have_the_same_effect_if_only_changed_groups_are_looked_into() {
    for_seeds("looked_into", 20, |seed| {
        let mut rng = SeededRng::new(seed);
        let mut config = ChangingConfig::new(&mut rng);
        let mut worlds = [(); 2].map(|()| World::new(THREE));
        for _ in 0..30 {
            config.change(&mut rng);
            let text = config.text();
            let [all, changed] = &mut worlds;
            all.publish_text(&text, |_, _| ());
            changed.publish_text(&text, share_unchanged);
            assert_eq!(state_of(all), state_of(changed), "{text}");
            let (time, down) = (rng.below(8000), rng.below(64));
            let eject = rng.percent(20);
            let checks = worlds.each_mut().map(|world| {
                if eject {
                    world.eject(0, EjectionCause::ServerFailures);
                }
                let is_up = |address: &Address| down >> (address.port() - 9001) & 1 == 0;
                world.pass(Duration::from_millis(time), is_up)
            });
            assert_eq!(checks[0], checks[1], "{text}");
            assert_eq!(state_of(&worlds[0]), state_of(&worlds[1]), "{text}");
            let table = worlds[1].table.as_ref().unwrap();
            let backends: usize = table
                .whole_groups()
                .map(|group| group.backends().len())
                .sum();
            assert_eq!(worlds[1].tracker.table.backends.len(), backends);
        }
    });
}
