//! The seeds and the simulated network of `tests/fixtures`, on which other tests rely.

use std::time::Duration;

use weir_fixtures::simulated::{NetworkFaults, SeededRng, SimulatedNetwork, for_seeds};

#[test]
fn seed_determines_the_faults_of_the_network() {
    let story = |seed: u64| {
        let (mut chance, mut network) = (
            SeededRng::new(seed),
            SimulatedNetwork::new(3, NetworkFaults::FOUL),
        );
        network.part(vec![0, 0, 1]);
        let mut arrived = Vec::new();
        for number in 0..1000_u32 {
            let now = Duration::from_millis(u64::from(number));
            let to = 1 + number as usize % 2;
            network.send(&mut chance, (0, to), number, now);
            arrived.extend(std::iter::from_fn(|| network.arrived(now)));
        }
        arrived
    };
    let arrived = story(3);
    assert_eq!(arrived, story(3), "the same seed");
    assert_ne!(arrived, story(4));
    assert!(
        arrived.iter().all(|(to, _)| *to == 1),
        "node 2 is on the other side of the partition"
    );
    let mut numbers: Vec<u32> = arrived.iter().map(|(_, number)| *number).collect();
    assert!(!numbers.is_sorted(), "some messages overtake others");
    numbers.sort_unstable();
    let all = numbers.len();
    numbers.dedup();
    assert!(
        (420..480).contains(&numbers.len()),
        "about a tenth is lost, {} of 500 arrived",
        numbers.len()
    );
    assert!(all > numbers.len() + 20, "about a tenth arrives twice");
}

#[test]
fn all_seeds_run_and_a_failing_one_fails_the_test() {
    let count = std::cell::Cell::new(0);
    for_seeds("all_seeds", 5, |_| count.set(count.get() + 1));
    assert!(count.get() >= 1);
    let failed = std::panic::catch_unwind(|| for_seeds("all_seeds", 30, |seed| assert!(seed < 1)));
    assert!(failed.is_err() || std::env::var("WEIR_SEED").is_ok());
}
