//! The small parts. `tests/incidents` has the judgement as a whole, as clients experience it.

use std::collections::BTreeSet;
use std::time::Duration;

use super::atomics::MilliStamp;
use super::history::{BackendHistory, MISSES_MAX, MissKind};
use super::probes::ProbeSchedule;
use super::{GroupHistory, RequestProfile};
use crate::backends::availability::ClientMark;

#[test]
fn ids_and_later_segments_do_not_change_the_class() {
    let group = GroupHistory::default();
    let class = |path: &str| group.classify(b"h", path.as_bytes(), 0);
    assert_eq!(class("/api/v1/users/17"), class("/api//users/anna/orders"));
    assert_ne!(class("/api/v1/users"), class("/api/v1/events"));
}

#[test]
fn urls_share_no_class_with_files_or_each_other_once_a_scan_is_over() {
    let group = GroupHistory::default();
    let classes = |pattern: &str, count: u8, start: u64| -> BTreeSet<_> {
        let class = |number: u8| {
            let path = pattern.replace('*', &"x".repeat(number.into()));
            let second = start + u64::from(number);
            group.classify(b"h", path.as_bytes(), second * 1_000_000)
        };
        (1..=count).map(class).collect()
    };
    let files = classes("/images/*.png", 200, 0);
    assert!(classes("/invented/*", 200, 0).is_disjoint(&files));
    let pages = classes("/api/*", 40, 600);
    assert_eq!(pages.len(), 40);
    assert_eq!(classes("/api/*", 40, 700), pages);
}

#[test]
fn ages_survive_the_wrap_and_a_clock_that_is_set_back() {
    let at = |millis: u64| MilliStamp::from_micros(millis * 1000);
    assert_eq!(at((1 << 32) - 5).age(at((1 << 32) + 5)), 10);
    assert_eq!(at(5010).age(at(5000)), 0);
    assert!(at(3_600_000).age(at(5000)) > 1 << 31);
    assert_eq!(MilliStamp::NEVER.age(at(5000)), u32::MAX);
}

#[test]
fn misses_are_bounded_and_one_class_cannot_crowd_out_another() {
    let history = BackendHistory::default();
    let add = |class: u64, second: u64| {
        let profile = RequestProfile {
            class: class.into(),
            client: second.into(),
            is_repeatable: true,
        };
        let now = MilliStamp::from_micros(second * 1_000_000);
        history.add_miss(profile, MissKind::Outstanding, now, now)
    };
    assert_eq!(
        (1..1000).filter(|second| add(0, *second)).count(),
        MISSES_MAX
    );
    assert!(add(1, 1000));
}

/// Offers a request of each client every 50 ms. Returns the times and clients of four probes.
fn probes(repeats: u32, is_repeatable: bool, clients: &[u64]) -> Vec<(u64, u64)> {
    let at = |millis: u64| MilliStamp::from_micros((1 + millis) * 1000);
    let schedule = ProbeSchedule::default();
    schedule.restart(repeats, Duration::from_secs(20), at(0));
    let offers = (0..).flat_map(|step| clients.iter().map(move |client| (50 * step, *client)));
    let taken = offers.filter(|(millis, client)| {
        let client = ClientMark::from(*client);
        let is_due = schedule.is_due(client, is_repeatable, at(*millis));
        if is_due {
            schedule.note(client, at(*millis));
        }
        is_due
    });
    taken.take(4).collect()
}

#[test]
fn probes_become_rarer_and_no_client_can_take_them_all() {
    let clients = [1, 2, 3, 4];
    let usual = [(1000, 1), (3000, 2), (7000, 3), (11_000, 4)];
    assert_eq!(probes(0, true, &clients), usual);
    let alone = [(1000, 1), (3500, 1), (8500, 1), (13_500, 1)];
    assert_eq!(probes(0, true, &[1]), alone);
    let lossy = [(2500, 1), (7500, 2), (17_500, 3), (35_000, 4)];
    assert_eq!(probes(0, false, &clients), lossy);
    let first = [1, 2, 3, 40].map(|repeats| probes(repeats, true, &clients)[0].0);
    assert_eq!(first, [2000, 4000, 8000, 20_000]);
}
