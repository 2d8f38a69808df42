//! Deterministic simulation of the control plane: nodes that gossip, follow a store, publish to
//! their workers and lend quota slots. The network loses, delays and repeats messages, and splits
//! into partitions. Members of the store are behind, unreachable or broken, and an operator
//! restores an old backup of it. Nodes are upgraded, or stop and are killed, and start again (some
//! with an older generation), machines stall, and clocks are wrong and run at different speeds. One
//! seed determines all of it.
//!
//! After every event, these conditions hold:
//!
//! * epochs: no worker ever serves an older table than before; a node never reports a newer epoch
//!   than its workers serve; two nodes that serve a revision serve the same content; an
//!   acknowledged change is never lost, nor is one acknowledged that an operator must undo; and
//!   when a node reports that all nodes serve a revision (`?wait=cluster`), they do, whether it
//!   knows them or not, and also for the connections from before their upgrades;
//! * quotas: all nodes together never have more requests in flight than the maximum, unless some
//!   do not hear from each other or from the store;
//! * health: the check assignments and findings of a node are consistent.
//!
//! After a while without faults, all nodes see each other, serve the newest revision on every
//! worker, and own all slots between them. Each backend is checked by the configured number of
//! nodes, and all nodes know its true state.
//!
//! `WEIR_SEEDS=1000 cargo test --release -p weir-control cluster_keeps` runs more seeds than the
//! few of every test run; a seed that fails is printed with the command to run it again.

mod node;
mod process;
mod world;

use std::cell::Cell;

use self::world::World;
use weir_fixtures::simulated::{for_seeds, is_second_stage};

const NAME: &str = "cluster_keeps";

/// Numbers of events in a run. A test verifies that enough of them occur.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tally {
    commits: u64,
    conflicts: u64,
    restarts: u64,
    upgrades: u64,
    splits: u64,
    stalls: u64,
    waited: u64,
    borrowed: u64,
    rejected_reads: u64,
    backups: u64,
    /// Hash of all events in their order.
    story: u64,
}

fn storm(seed: u64) -> Tally {
    let mut world = World::new(3 + seed as usize % 3, seed);
    world.storm(40);
    world.settle();
    world.tally()
}

#[test]
fn cluster_keeps_its_invariants_under_random_faults() {
    let sum = Cell::new(Tally::default());
    for_seeds(NAME, 6, |seed| {
        let (one, all) = (storm(seed), sum.get());
        sum.set(Tally {
            commits: all.commits + one.commits,
            conflicts: all.conflicts + one.conflicts,
            restarts: all.restarts + one.restarts,
            upgrades: all.upgrades + one.upgrades,
            splits: all.splits + one.splits,
            stalls: all.stalls + one.stalls,
            waited: all.waited + one.waited,
            borrowed: all.borrowed + one.borrowed,
            rejected_reads: all.rejected_reads + one.rejected_reads,
            backups: all.backups + one.backups,
            story: 0,
        });
    });
    let all = sum.get();
    eprintln!("{all:?}");
    // A sweep without events would always pass.
    if is_second_stage() && std::env::var("WEIR_SEED").is_err() {
        assert!(
            all.commits > 15 && all.waited > 8 && all.restarts > 10,
            "{all:?}"
        );
        assert!(
            all.splits > 10 && all.stalls > 3 && all.borrowed > 15,
            "{all:?}"
        );
        assert!(
            all.rejected_reads > 5 && all.backups > 3 && all.upgrades > 5,
            "{all:?}"
        );
    }
}

#[test]
#[ignore = "takes a while"]
fn same_seed_repeats_the_same_run() {
    let told = storm(3);
    assert_eq!(told, storm(3));
    assert_ne!(told.story, storm(4).story);
}
