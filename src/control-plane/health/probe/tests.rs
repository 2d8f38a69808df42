//! The states that follow from results, and the times of checks.

use proptest::prelude::*;

use super::*;

const MILLI: Duration = Duration::from_millis(1);

const PACE: CheckInterval = CheckInterval {
    interval: Duration::from_secs(2),
    fast: Duration::from_millis(500),
    stable: Duration::from_secs(6),
    down_max: Duration::from_secs(30),
    jitter_percent: 10,
    rise: 2,
    fall: 3,
};

fn probe() -> Probe {
    Probe::new(7, &PACE, Duration::ZERO)
}

/// Records results, each at its due time; returns how often the state changed.
fn run(probe: &mut Probe, results: &[bool]) -> usize {
    let mut changes = 0;
    for passed in results {
        let now = probe.due();
        changes += usize::from(probe.record(passed.then_some(MILLI), &PACE, now));
    }
    changes
}

#[test]
fn first_result_decides_and_later_changes_need_fall_or_rise() {
    let mut probe = probe();
    assert_eq!(probe.opinion(), CheckState::Unknown);
    assert_eq!(run(&mut probe, &[true]), 1);
    assert_eq!(run(&mut probe, &[false, false]), 0);
    assert_eq!(probe.opinion(), CheckState::Up);
    assert_eq!(run(&mut probe, &[false]), 1);
    assert_eq!(probe.opinion(), CheckState::Down);
    assert_eq!(run(&mut probe, &[true]), 0);
    assert_eq!(run(&mut probe, &[true]), 1);
    assert_eq!(probe.opinion(), CheckState::Up);
    let mut dead = self::probe();
    run(&mut dead, &[false]);
    assert_eq!(dead.opinion(), CheckState::Down);
}

#[test]
fn dead_backend_is_down_within_fall_intervals() {
    let mut probe = probe();
    run(&mut probe, &[true; 3]);
    let killed = probe.due() - PACE.interval;
    run(&mut probe, &[false; 2]);
    let last = probe.due();
    run(&mut probe, &[false]);
    assert_eq!(probe.opinion(), CheckState::Down);
    assert!(last - killed < PACE.interval * PACE.fall);
}

#[test]
fn hanging_backend_is_down_within_fall_intervals_and_a_timeout() {
    let pace = CheckInterval {
        fast: PACE.interval,
        ..PACE
    };
    for timeout in [pace.interval / 4, pace.interval] {
        let mut probe = probe();
        let mut now = probe.due();
        probe.record(Some(MILLI), &pace, now);
        let stopped = now + MILLI;
        while probe.opinion() == CheckState::Up {
            let begins = now.max(probe.due());
            now = begins + timeout;
            probe.record(None, &pace, now);
        }
        let most = pace.interval * pace.fall + timeout;
        assert!(now - stopped <= most, "{:?} > {most:?}", now - stopped);
        assert!(
            probe.due() >= now,
            "the next check waits for the end of this one"
        );
    }
}

#[test]
fn checks_of_a_backend_that_stays_down_back_off_to_the_maximum() {
    let mut probe = probe();
    run(&mut probe, &[false]);
    let mut longest = Duration::ZERO;
    for _ in 0..40 {
        let now = probe.due();
        probe.record(None, &PACE, now);
        let wait = probe.due() - now;
        assert!(wait <= PACE.down_max);
        longest = longest.max(wait);
    }
    assert!(longest > PACE.down_max.mul_f64(0.85), "{longest:?}");
    let now = probe.due();
    probe.record(Some(MILLI), &PACE, now);
    assert!(
        probe.due() - now < PACE.interval,
        "a contrary result is checked again soon"
    );
}

#[test]
fn backend_returns_within_rise_intervals_after_a_short_outage() {
    let mut probe = probe();
    run(&mut probe, &[true; 3]);
    run(&mut probe, &[false; 9]);
    let returned = probe.due() - PACE.interval;
    run(&mut probe, &[true; PACE.rise as usize - 1]);
    let up = probe.due();
    run(&mut probe, &[true]);
    assert_eq!(probe.opinion(), CheckState::Up);
    assert!(up - returned <= PACE.interval * PACE.rise);
}

#[test]
fn stable_backend_is_checked_less_often_until_it_responds_slowly() {
    let mut probe = probe();
    run(&mut probe, &[true; STEADY_AFTER as usize]);
    let now = probe.due();
    probe.record(Some(MILLI), &PACE, now);
    assert!(probe.due() - now > PACE.stable.mul_f64(0.85));
    let now = probe.due();
    assert!(!probe.record(Some(50 * MILLI), &PACE, now));
    assert!(probe.due() - now <= PACE.fast, "fifty times as slow");
    let now = probe.due();
    probe.record(Some(MILLI), &PACE, now);
    let wait = probe.due() - now;
    assert!(wait > PACE.fast * 2 && wait <= PACE.interval);
}

#[test]
fn traffic_postpones_checks_unless_a_failure_is_suspected() {
    let mut probe = probe();
    run(&mut probe, &[true]);
    let due = probe.due();
    probe.relieve(&PACE, due - MILLI);
    assert!(probe.due() >= due - MILLI + PACE.interval.mul_f64(0.9));
    let now = probe.due() - MILLI * 1500;
    probe.suspect(&PACE, now);
    let due = probe.due();
    assert!(due <= now + PACE.fast);
    probe.relieve(&PACE, due - MILLI);
    assert_eq!(probe.due(), due);
    run(&mut probe, &[false]);
    let due = probe.due();
    probe.relieve(&PACE, due - MILLI);
    assert_eq!(probe.due(), due, "nor after a contrary result");
}

#[test]
fn first_checks_are_spread_over_the_interval() {
    let slots = 100;
    let mut counts = vec![0_u32; slots];
    for identity in 0..10_000_u64 {
        let due = Probe::new(identity, &PACE, Duration::ZERO).due();
        assert!(due < PACE.interval);
        let share = due.as_secs_f64() / PACE.interval.as_secs_f64();
        counts[(share * slots as f64) as usize] += 1;
    }
    // 100 expected in each hundredth; six standard deviations are 60.
    let (least, most) = (counts.iter().min(), counts.iter().max());
    assert!(least > Some(&40) && most < Some(&160), "{least:?} {most:?}");
}

#[test]
fn jitter_is_the_configured_percentage() {
    for jitter_percent in [0, 50] {
        let pace = CheckInterval {
            jitter_percent,
            ..PACE
        };
        let waits = (0..1000).map(|identity| {
            let mut probe = Probe::new(identity, &pace, Duration::ZERO);
            let now = probe.due();
            probe.record(Some(MILLI), &pace, now);
            probe.due() - now
        });
        let (least, most) = (waits.clone().min().unwrap(), waits.max().unwrap());
        let shortest = pace.interval * (100 - jitter_percent) / 100;
        assert!(
            least >= shortest && least < shortest + MILLI * 10,
            "{least:?}"
        );
        assert!(
            most <= pace.interval && most > pace.interval - MILLI * 10,
            "{most:?}"
        );
    }
}

#[test]
fn backends_checked_at_the_same_time_drift_apart() {
    let mut dues: Vec<Duration> = (0..10_000_u64)
        .map(|identity| {
            let mut probe = Probe::new(identity, &PACE, Duration::ZERO);
            let now = PACE.interval * 4;
            probe.record(Some(MILLI), &PACE, now);
            probe.due() - now
        })
        .collect();
    dues.sort();
    let (first, last) = (dues[0], dues[9999]);
    assert!(first >= PACE.interval.mul_f64(0.9) && last <= PACE.interval);
    assert!(last - first > PACE.interval.mul_f64(0.095));
}

proptest! {
    #[test]
    fn alternating_results_do_not_change_the_state(first in any::<bool>(), count in 1_usize..200) {
        let mut probe = probe();
        run(&mut probe, &[first]);
        let results: Vec<bool> = (0..count).map(|at| first ^ (at % 2 == 0)).collect();
        prop_assert_eq!(run(&mut probe, &results), 0);
    }

    #[test]
    fn state_changes_only_after_rise_or_fall_consecutive_results(
        results in prop::collection::vec(any::<bool>(), 1..300),
    ) {
        let mut probe = probe();
        let mut row = 0;
        let mut last = None;
        for (at, passed) in results.iter().enumerate() {
            row = if last == Some(*passed) { row + 1 } else { 1 };
            last = Some(*passed);
            let now = probe.due();
            let changed = probe.record(passed.then_some(MILLI), &PACE, now);
            let needed = if *passed { PACE.rise } else { PACE.fall };
            prop_assert!(!changed || at == 0 || row >= needed);
            prop_assert!(probe.due() > now, "never twice at once");
            prop_assert!(row < needed || (probe.opinion() == CheckState::Up) == *passed);
        }
    }
}
