//! Tests of what is reported, and of the order and length of the list.

use weir_state::{Group, Member, ObjectChange, Overload, RecentChange, Store, Trial};

use super::groups::{GroupAvailability, availability};
use super::*;

#[test]
fn thousands_of_problems_are_counted_behind_the_worst() {
    let mut list = AttentionList::default();
    for number in 0..5000 {
        let down = match number {
            4000 => 4,
            3000 => 3,
            2000 => 2,
            _ => 1,
        };
        add_group(&mut list, &format!("g{number}"), 4 - down, down);
        assert!(list.0.len() <= FOUND_MAX);
    }
    let items = list.into_items();
    assert_eq!(
        lines(&items),
        [
            "critical: group g4000: no backend is up: b (refused), b (refused) and 2 more",
            "warning: group g3000: 3 of 4 backends down: b (refused), b (refused) and 1 more",
            "warning: group g2000: 2 of 4 backends down: b (refused), b (refused)",
            "warning: 4997 more groups have backends that are down",
        ]
    );
    assert_eq!(items[0].advice, "weir ctl backend list g4000");
    assert_eq!(items[3].subject, None);
}

#[test]
fn drained_backends_are_reported_only_if_none_is_left() {
    let mut list = AttentionList::default();
    add_group(&mut list, "some", 1, 0);
    add_group(&mut list, "none", 0, 0);
    assert_eq!(
        lines(&list.into_items()),
        ["warning: group none: no backend is in service"]
    );
}

#[test]
fn breaker_is_reported_until_it_closes() {
    let severities = ["open", "half_open", "closed"].map(|breaker| {
        let group = Group {
            breaker: breaker.into(),
            ..Group::default()
        };
        let mut list = AttentionList::default();
        groups::limits(&mut list, &group);
        list.into_items().first().map(|item| item.severity)
    });
    let expected = [Some(Severity::Critical), Some(Severity::Warning), None];
    assert_eq!(severities, expected);
}

#[test]
fn advice_for_a_backlog_does_not_replace_a_fixed_limit() {
    for requests_max in [None, Some(500)] {
        let group = Group {
            backlog: Some(weir_state::GroupBacklog {
                phase: weir_state::LimitPhase::Behind,
                usual_micros: 50_000,
                delay_micros: 900_000,
                requests_max,
            }),
            ..Group::default()
        };
        let mut list = AttentionList::default();
        groups::limits(&mut list, &group);
        let items = format!("{:?}", list.into_items());
        assert_eq!(items.contains("requests_max=auto"), requests_max.is_none());
    }
}

#[test]
fn floods_are_named_but_not_all_of_many() {
    for (floods, names, expected) in [
        (1, "", "a client or URL that may be a flood"),
        (2, "/a ::1", "2 clients or URLs that may be floods: /a, ::1"),
        (4, "/a /b /c /d", "floods, such as /a and /b"),
    ] {
        let group = Group {
            auto_limit: Some(weir_state::GroupAutoLimit {
                floods,
                flood_names: names.split_whitespace().map(String::from).collect(),
                ..Default::default()
            }),
            ..Group::default()
        };
        let mut list = AttentionList::default();
        groups::limits(&mut list, &group);
        let lines = lines(&list.into_items());
        assert!(lines[0].ends_with(expected), "{lines:?}");
    }
}

#[test]
fn list_of_many_kinds_is_cut_without_losing_a_count_or_a_critical_item() {
    use AttentionKind as Kind;
    let mut list = AttentionList::default();
    for kind in [
        Kind::GroupDown,
        Kind::BackendsDown,
        Kind::GroupOverloaded,
        Kind::RequestsHang,
        Kind::BackendImpaired,
        Kind::Certificate,
        Kind::Store,
        Kind::Node,
    ] {
        for _ in 0..10 {
            list.add(Severity::Warning, kind, String::new());
        }
    }
    list.add(Severity::Critical, Kind::Node, "worst".to_owned());
    let items = list.into_items();
    assert_eq!(items.len(), ITEMS_MAX);
    assert_eq!(items[0].text, "worst");
    assert_eq!(items.iter().map(|item| item.count).sum::<usize>(), 81);
}

#[test]
fn node_store_cluster_and_trial_are_reported_worst_first() {
    let member = |node: &str, standing: &'static str| Member {
        node: node.to_owned(),
        standing: standing.into(),
        ..Member::default()
    };
    let mut status = Status {
        at_ms: 10_000,
        overload: Overload {
            pressure: [("descriptors".into(), 0.96), ("memory".into(), 0.2)].into(),
            actions: [("close_idle".into(), true), ("reject".into(), true)].into(),
            ..Overload::default()
        },
        store: Some(Store {
            sight: weir_state::StoreSight::Away,
            why: Some("timed out".to_owned()),
            ..Store::default()
        }),
        cluster: vec![
            member("a", "alive"),
            member("b", "dead"),
            member("c", "left"),
        ],
        trial: Some(Trial {
            state: weir_state::TrialState::Running,
            until_ms: 70_000,
            share: 10,
            changes: vec!["sites/shop".to_owned()],
            ..Trial::default()
        }),
        ..Status::default()
    };
    let found = |status: &Status| {
        let mut list = AttentionList::default();
        node::in_status(&mut list, status);
        lines(&list.into_items())
    };
    assert_eq!(
        found(&status),
        [
            "critical: this node rejects new connections: descriptors at 96 % of the limit",
            "warning: the store is unreachable: timed out",
            "warning: node b is dead",
            "notice: a change is on trial for 10 % of the clients, with 60 s left: sites/shop",
        ]
    );
    status.trial.as_mut().unwrap().state = weir_state::TrialState::Reverted;
    assert!(found(&status)[3].contains("the trial of sites/shop was reverted"));
    status.at_ms += 3_600_000;
    assert_eq!(found(&status).len(), 3);
}

#[test]
fn change_is_mentioned_only_if_it_is_recent_and_there_are_problems() {
    let change = RecentChange {
        id: "7".to_owned(),
        author: "ann".to_owned(),
        objects: vec![ObjectChange {
            path: "groups/app".to_owned(),
            ..ObjectChange::default()
        }],
        ..RecentChange::default()
    };
    let found = |down, minutes: u64| {
        let mut list = AttentionList::default();
        add_group(&mut list, "app", 4 - down, down);
        recent_change::add(&mut list, &change, minutes * 60_000);
        lines(&list.into_items())
    };
    assert_eq!(
        found(1, 10)[1],
        "notice: ann changed groups/app 10 min ago (epoch 7)"
    );
    assert_eq!(found(1, 60).len(), 1);
    assert!(found(0, 10).is_empty());
}

#[test]
fn arguments_of_commands_are_safe_to_paste() {
    assert_eq!(quoted("app@trial/10.0.0.1:80"), "app@trial/10.0.0.1:80");
    assert_eq!(quoted("app/[::1]:80"), "'app/[::1]:80'");
    assert_eq!(quoted("a'; rm b"), "'a'\\''; rm b'");
}

/// Adds a group of four backends.
fn add_group(list: &mut AttentionList, name: &str, in_rotation: usize, down: usize) {
    let group = GroupAvailability {
        name,
        backends: 4,
        in_rotation,
        down: vec![("b", "refused"); down],
        panics: false,
    };
    availability(list, &group);
}

fn lines(items: &[AttentionItem]) -> Vec<String> {
    let lines = items
        .iter()
        .map(|item| format!("{}: {}", item.severity.name(), item.text));
    lines.collect()
}
