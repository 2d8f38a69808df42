//! The small parts. `tests/incidents` has the judgement as a whole, as clients experience it.

use std::collections::BTreeSet;

use super::atomics::MilliStamp;
use super::history::{BackendHistory, STRIKES_MAX, StrikeKind};
use super::{GroupHistory, RequestProfile};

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
fn strikes_are_bounded_and_one_class_cannot_crowd_out_another() {
    let history = BackendHistory::default();
    let add = |class: u64, second: u64| {
        let profile = RequestProfile {
            class: class.into(),
            client: second.into(),
            is_repeatable: true,
        };
        let now = MilliStamp::from_micros(second * 1_000_000);
        history.add_strike(profile, StrikeKind::Outstanding, now, now)
    };
    assert_eq!(
        (1..1000).filter(|second| add(0, *second)).count(),
        STRIKES_MAX
    );
    assert!(add(1, 1000));
}
