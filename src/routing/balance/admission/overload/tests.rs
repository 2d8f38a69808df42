//! Thresholds, hysteresis and amounts.

use std::time::Duration;

use proptest::prelude::*;
use strum::VariantArray;
use weir_config::Bytes;

use super::*;

const LIMITS: Overload = Overload {
    connections_max: Some(1000),
    memory_max: Some(Bytes(1 << 30)),
    memory_pressure_max: Some(20),
    disable_keepalive_at: Some(85),
    close_idle_at: Some(90),
    reject_at: Some(95),
    hysteresis: 5,
    idle_min: Duration::from_secs(1),
    reject_with: RejectWith::Unavailable,
};

fn connections(count: u64) -> ResourceReading {
    ResourceReading {
        connections: count,
        descriptors: 2 * count,
        descriptors_max: 100_000,
        ..ResourceReading::default()
    }
}

fn after(readings: &[u64]) -> OverloadState {
    let mut overload = OverloadState::default();
    for count in readings {
        overload.judge(&LIMITS, &connections(*count).pressures(&LIMITS));
    }
    overload
}

fn actions(overload: &OverloadState) -> Vec<&'static str> {
    let on = OverloadAction::VARIANTS
        .iter()
        .copied()
        .filter(|action| overload.does(*action));
    on.map(OverloadAction::name).collect()
}

#[test]
fn actions_begin_one_after_the_other() {
    assert!(actions(&after(&[849])).is_empty());
    assert_eq!(actions(&after(&[850])), ["disable_keepalive"]);
    assert_eq!(actions(&after(&[900])), ["disable_keepalive", "close_idle"]);
    assert_eq!(actions(&after(&[950])).len(), 3);
    assert_eq!(after(&[949]).admission(), Admission::Admitted);
    assert_eq!(after(&[950]).admission(), Admission::Responded);
    assert_eq!(after(&[975]).admission(), Admission::Reset);
}

#[test]
fn actions_end_below_their_threshold_and_begin_only_once() {
    assert_eq!(actions(&after(&[950, 901])).len(), 3);
    assert_eq!(actions(&after(&[950, 900])).len(), 2);
    assert_eq!(actions(&after(&[950, 851])).len(), 2);
    assert_eq!(actions(&after(&[950, 850])).len(), 1);
    assert_eq!(actions(&after(&[950, 800])).len(), 0);
    assert_eq!(actions(&after(&[899, 899])).len(), 1, "it never began");
    let mut overload = OverloadState::default();
    let pressures = connections(905).pressures(&LIMITS);
    assert_eq!(overload.judge(&LIMITS, &pressures), [true, true, false]);
    assert_eq!(overload.judge(&LIMITS, &pressures), [false; 3]);
}

#[test]
fn what_is_nearest_to_its_end_decides() {
    let memory = ResourceReading {
        memory: 1 << 30,
        ..connections(1)
    };
    assert_eq!(memory.pressures(&LIMITS), [1, 0, 1000, 0]);
    let cgroup = ResourceReading {
        cgroup: (960, 1000),
        stall: 100,
        ..connections(500)
    };
    assert_eq!(cgroup.pressures(&LIMITS), [500, 10, 960, 500]);
    let mut overload = OverloadState::default();
    overload.judge(&LIMITS, &cgroup.pressures(&LIMITS));
    assert!(overload.does(OverloadAction::Reject));
}

#[test]
fn without_limits_nothing_is_pressed() {
    let limits = Overload {
        connections_max: None,
        memory_max: None,
        memory_pressure_max: None,
        ..LIMITS
    };
    let reading = ResourceReading {
        descriptors_max: 0,
        memory: u64::MAX,
        stall: 1000,
        ..connections(u64::MAX / 2)
    };
    assert_eq!(reading.pressures(&limits), [0; 4]);
    assert_eq!(reading.room(&limits, Admission::Admitted), u64::MAX);
    assert_eq!(reading.excess(&limits), Excess::Nothing);
}

#[test]
fn an_action_without_a_threshold_never_happens() {
    let limits = Overload {
        disable_keepalive_at: None,
        close_idle_at: None,
        reject_at: None,
        ..LIMITS
    };
    let mut overload = OverloadState::default();
    overload.judge(&limits, &[5000; 4]);
    assert!(actions(&overload).is_empty());
    assert_eq!(overload.admission(), Admission::Admitted);
    assert_eq!(
        connections(5000).room(&limits, Admission::Admitted),
        u64::MAX
    );
    assert_eq!(connections(5000).excess(&limits), Excess::Nothing);
}

#[test]
fn new_limits_hold_from_the_next_judgement() {
    let mut overload = after(&[950]);
    let limits = Overload {
        reject_with: RejectWith::Reset,
        ..LIMITS
    };
    overload.judge(&limits, &connections(950).pressures(&limits));
    assert_eq!(overload.admission(), Admission::Reset);
    let wider = Overload {
        connections_max: Some(10_000),
        ..LIMITS
    };
    overload.judge(&wider, &connections(950).pressures(&wider));
    assert_eq!(overload, OverloadState::default());
}

#[test]
fn room_and_excess_are_counted_by_what_is_scarcer() {
    assert_eq!(connections(900).room(&LIMITS, Admission::Admitted), 50);
    assert_eq!(connections(951).room(&LIMITS, Admission::Admitted), 0);
    assert_eq!(connections(951).room(&LIMITS, Admission::Responded), 24);
    assert_eq!(connections(951).room(&LIMITS, Admission::Reset), u64::MAX);
    assert_eq!(connections(900).excess(&LIMITS), Excess::Connections(50));
    assert_eq!(connections(850).excess(&LIMITS), Excess::Nothing);
    let few = ResourceReading {
        descriptors: 190,
        descriptors_max: 200,
        ..connections(90)
    };
    assert_eq!(few.room(&LIMITS, Admission::Admitted), 0);
    assert_eq!(few.excess(&LIMITS), Excess::Connections(20));
}

#[test]
fn a_worker_sheds_its_part() {
    assert_eq!(Excess::Connections(100).share(4, 1000), 25);
    assert_eq!(Excess::Connections(101).share(4, 1000), 26);
    assert_eq!(Excess::Connections(100).share(1, 7), 7);
    assert_eq!(Excess::Unknown.share(4, 64_000), 2000);
    assert_eq!(Excess::Unknown.share(4, 100), 32);
    assert_eq!(Excess::Unknown.share(4, 0), 0);
    assert_eq!(Excess::Nothing.share(4, 100), 0);
}

#[test]
fn memory_excess_is_unknown() {
    let short = ResourceReading {
        memory: 950 << 20,
        ..connections(10)
    };
    assert_eq!(short.excess(&LIMITS), Excess::Unknown);
    let both = ResourceReading {
        memory: 950 << 20,
        ..connections(900)
    };
    assert_eq!(both.excess(&LIMITS), Excess::Connections(50));
}

proptest! {
    /// Whatever the readings, an action is on when its threshold is reached and off below the end
    /// of its hysteresis.
    #[test]
    fn between_end_and_threshold_it_stays_as_it_was(
        pressures in proptest::collection::vec(0_u32..1100, 1..50),
    ) {
        let mut overload = OverloadState::default();
        for pressure in pressures {
            let before = overload;
            overload.judge(&LIMITS, &[0, pressure, 0, 0]);
            for &action in OverloadAction::VARIANTS {
                let from = threshold(&LIMITS, action).unwrap();
                let expected = match pressure {
                    pressure if pressure >= from => true,
                    pressure if pressure <= from - thousandths(LIMITS.hysteresis) => false,
                    _ => before.does(action),
                };
                prop_assert_eq!(overload.does(action), expected);
            }
        }
    }

    /// Connections within `room` are not rejected, and after `excess` connections are closed the
    /// pressure is low enough to stop closing.
    #[test]
    fn room_is_not_rejected_and_closing_the_excess_ends_it(
        used in 0_u64..3000,
        descriptors_max in 1_u64..5000,
    ) {
        let reading = ResourceReading {
            descriptors_max,
            descriptors: used,
            ..ResourceReading::default()
        };
        let room = reading.room(&LIMITS, Admission::Admitted);
        if room > 0 {
            let grown = ResourceReading {
                descriptors: used + room - 1,
                connections: room - 1,
                ..reading
            };
            let mut overload = OverloadState::default();
            overload.judge(&LIMITS, &grown.pressures(&LIMITS));
            prop_assert!(!overload.does(OverloadAction::Reject));
        }
        let excess = match reading.excess(&LIMITS) {
            Excess::Connections(count) => count,
            _ => 0,
        };
        let rest = ResourceReading { descriptors: used - excess, ..reading };
        let pressures = rest.pressures(&LIMITS);
        prop_assert!(pressures[1] <= 850);
    }
}
