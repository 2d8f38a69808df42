//! Which reports are accepted.

use proptest::prelude::*;

use super::*;

const UNIX: Duration = Duration::from_secs(1_800_000_000);

const fn second(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn report(incarnation: u64, sequence: u64) -> HeartbeatReport {
    HeartbeatReport {
        incarnation,
        sequence,
        load: LoadReport {
            active: Some(3.0),
            capacity: Some(100.0),
            latency_ms: Some(1.5),
            cpu: Some(0.25),
            memory: Some(0.5),
        },
        sent: None,
        healthy: true,
    }
}

fn at(now: Duration) -> HeartbeatContext {
    HeartbeatContext {
        now,
        unix: UNIX + now,
        sender: "10.0.0.1".parse().ok(),
        receiver: Receiver::Here,
        in_flight: 0,
        timeout: second(10),
    }
}

#[test]
fn reports_are_believed_in_their_order_only() {
    let mut machine = HeartbeatState::default();
    let mut hear = |incarnation, sequence| {
        let heard = machine.accept(&report(incarnation, sequence), &at(second(1)));
        heard.map(|_| ())
    };
    assert_eq!(hear(5, 1), Ok(()));
    assert_eq!(hear(5, 1), Err(HeartbeatRejection::Replayed));
    assert_eq!(hear(5, 4), Ok(()));
    assert_eq!(hear(5, 3), Err(HeartbeatRejection::OutOfOrder));
    assert_eq!(hear(5, 3), Err(HeartbeatRejection::Replayed));
    assert_eq!(hear(4, 9), Err(HeartbeatRejection::Stale));
    assert_eq!(hear(6, 0), Ok(()));
}

#[test]
fn what_cannot_be_true_is_rejected_and_no_sign_of_life() {
    type Change = fn(&mut LoadReport);
    let changes: [Change; 8] = [
        |load| load.active = Some(f64::NAN),
        |load| load.active = Some(-1.0),
        |load| load.active = Some(1e12),
        |load| load.capacity = Some(f64::INFINITY),
        |load| load.capacity = Some(-5.0),
        |load| load.latency_ms = Some(-0.1),
        |load| load.cpu = Some(1.01),
        |load| load.memory = Some(f64::NAN),
    ];
    let mut machine = HeartbeatState::default();
    for change in changes {
        let mut false_report = report(1, 1);
        change(&mut false_report.load);
        let heard = machine.accept(&false_report, &at(second(1)));
        assert_eq!(
            heard,
            Err(HeartbeatRejection::Impossible),
            "{false_report:?}"
        );
    }
    assert!(machine.last().is_none());
    assert_eq!(machine.is_alive(second(10), second(1)), None);
    let mut overloaded = report(1, 1);
    overloaded.load.active = Some(101.0);
    assert!(machine.accept(&overloaded, &at(second(1))).is_ok());
}

#[test]
fn the_future_and_the_far_past_are_rejected() {
    let sent = |ago: i64| {
        let mut report = report(1, 1);
        let unix = UNIX.as_secs().cast_signed() + 100 - ago;
        report.sent = Some(second(unix.cast_unsigned()));
        let heard = HeartbeatState::default().accept(&report, &at(second(100)));
        heard.map(|_| ())
    };
    assert_eq!(sent(-6), Err(HeartbeatRejection::Future));
    assert_eq!(sent(-5), Ok(()));
    assert_eq!(sent(15), Ok(()));
    assert_eq!(sent(16), Err(HeartbeatRejection::Stale));
}

#[test]
fn a_second_address_is_believed_only_after_a_silence_and_a_restart() {
    let mut machine = HeartbeatState::default();
    let other = |now| HeartbeatContext {
        sender: "10.0.0.2".parse().ok(),
        ..at(now)
    };
    machine.accept(&report(1, 1), &at(second(0))).unwrap();
    let early = machine.accept(&report(2, 1), &other(second(5)));
    assert_eq!(early, Err(HeartbeatRejection::Contradictory));
    let same = machine.accept(&report(1, 2), &other(second(11)));
    assert_eq!(same, Err(HeartbeatRejection::Contradictory));
    let moved = machine.accept(&report(2, 1), &other(second(11))).unwrap();
    assert_eq!(moved.sender, "10.0.0.2".parse().ok());
    let back = machine.accept(&report(3, 1), &at(second(12)));
    assert_eq!(back, Err(HeartbeatRejection::Contradictory));
}

#[test]
fn a_forged_incarnation_is_forgotten_after_a_long_silence() {
    let mut machine = HeartbeatState::default();
    machine.accept(&report(1000, 1), &at(second(0))).unwrap();
    let stale = machine.accept(&report(1, 1), &at(second(99)));
    assert_eq!(stale, Err(HeartbeatRejection::Stale));
    assert!(machine.accept(&report(1, 2), &at(second(100))).is_ok());
}

#[test]
fn an_incarnation_rises_by_counting_or_as_a_time_and_no_further() {
    let now = UNIX.as_secs();
    let cases = [
        (7, 8, true),
        (7, 1007, true),
        (7, 1008, false),
        (7, now, false),
        (7, u64::MAX, false),
        (now - 9_000_000, now, true),
        (now - 9_000_000, now + 100, false),
        (now - 9_000_000, now * 1000, false),
        (now * 1000 - 9_000_000_000, now * 1000, true),
        ((now - 9_000_000) * 1_000_000_000, now * 1_000_000_000, true),
        ((now - 9_000_000) * 1_000_000_000, u64::MAX, false),
    ];
    for (before, incarnation, is_taken) in cases {
        let mut machine = HeartbeatState::default();
        machine.accept(&report(before, 1), &at(second(0))).unwrap();
        let heard = machine.accept(&report(incarnation, 1), &at(second(1)));
        let wanted = if is_taken {
            Ok(())
        } else {
            Err(HeartbeatRejection::Impossible)
        };
        assert_eq!(heard.map(|_| ()), wanted, "{before}, {incarnation}");
        // True reports are still accepted.
        if !is_taken {
            assert!(machine.accept(&report(before, 2), &at(second(1))).is_ok());
        }
    }
    let first = HeartbeatState::default().accept(&report(u64::MAX, 1), &at(second(0)));
    assert_eq!(first, Err(HeartbeatRejection::Impossible));
}

#[test]
fn figures_at_odds_with_ours_are_discounted_and_life_is_not() {
    let mut machine = HeartbeatState::default();
    let busy = |now| HeartbeatContext {
        in_flight: 100,
        ..at(now)
    };
    for (sequence, discounted) in [(1, false), (2, false), (3, true), (4, true)] {
        let now = second(sequence);
        let heard = machine.accept(&report(1, sequence), &busy(now)).unwrap();
        assert_eq!(heard.discounted, discounted);
        let is_alive = |after| machine.is_alive(second(10), now + after);
        assert_eq!(
            [second(9), second(10)].map(is_alive),
            [Some(true), Some(false)]
        );
    }
    let honest = machine.accept(&report(1, 5), &at(second(5))).unwrap();
    assert!(!honest.discounted);
}

#[test]
fn only_the_node_that_receives_heartbeats_knows_that_they_are_missing() {
    let mut machine = HeartbeatState::default();
    let elsewhere = |now| HeartbeatContext {
        receiver: Receiver::elsewhere(false, now),
        ..at(now)
    };
    machine
        .accept(&report(1, 1), &elsewhere(second(1)))
        .unwrap();
    let is_alive = |machine: &HeartbeatState, now| machine.is_alive(second(10), second(now));
    assert_eq!(
        [2, 11].map(|now| is_alive(&machine, now)),
        [Some(true), None]
    );
    assert!(machine.fall_silent(&report(1, 1), second(11)));
    assert_eq!(
        [12, 16].map(|now| is_alive(&machine, now)),
        [Some(false), None],
        "the other node has to repeat it"
    );
    machine.accept(&report(1, 2), &at(second(12))).unwrap();
    let is_last = machine.fall_silent(&report(1, 1), second(13));
    assert!(!is_last);
    assert_eq!(
        [13, 23].map(|now| is_alive(&machine, now)),
        [Some(true), Some(false)]
    );
}

#[test]
fn heartbeat_that_another_node_has_passed_on_first_is_accepted_once_from_the_backend() {
    let mut machine = HeartbeatState::default();
    let relayed = HeartbeatContext {
        receiver: Receiver::elsewhere(false, second(1)),
        ..at(second(1))
    };
    machine.accept(&report(1, 1), &relayed).unwrap();
    let heard = machine.accept(&report(1, 1), &at(second(1))).unwrap();
    assert_eq!(heard.receiver, Receiver::Here);
    for around in [relayed, at(second(1))] {
        let again = machine.accept(&report(1, 1), &around);
        assert_eq!(again, Err(HeartbeatRejection::Replayed));
    }
}

proptest! {
    #[test]
    fn nothing_believed_is_impossible_and_nothing_sent_panics(
        figures in prop::array::uniform5(prop::num::f64::ANY),
        incarnation in any::<u64>(),
        sequence in any::<u64>(),
        sent in prop::option::of(any::<u32>()),
    ) {
        let [active, capacity, latency, cpu, memory] = figures;
        let report = HeartbeatReport {
            incarnation,
            sequence,
            load: LoadReport {
                active: Some(active),
                capacity: Some(capacity),
                latency_ms: Some(latency),
                cpu: Some(cpu),
                memory: Some(memory),
            },
            sent: sent.map(|sent| Duration::from_secs(sent.into())),
            healthy: true,
        };
        let mut machine = HeartbeatState::default();
        if machine.accept(&report, &at(second(1))).is_ok() {
            prop_assert!([active, capacity, latency].iter().all(|it| *it >= 0.0 && it.is_finite()));
            prop_assert!((0.0..=1.0).contains(&cpu) && (0.0..=1.0).contains(&memory));
        }
    }

    #[test]
    fn what_is_believed_rises_in_order(
        reports in prop::collection::vec((0_u64..3, 0_u64..80), 1..200),
    ) {
        let mut machine = HeartbeatState::default();
        let mut newest = None;
        for (incarnation, sequence) in reports {
            let heard = machine.accept(&report(incarnation, sequence), &at(second(1)));
            prop_assert_eq!(heard.is_ok(), newest < Some((incarnation, sequence)));
            newest = newest.max(Some((incarnation, sequence)));
        }
    }
}
