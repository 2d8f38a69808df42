//! Which clients and URL classes are found to be causes.

use weir_base::key_load::DEMAND_REPORTS_MAX;
use weir_config::Priority;

use super::*;
use crate::backends::judgement::{GroupHistory, UrlClass};
use crate::backends::queue::caps::ClientLoss;
use crate::backends::queue::demand::WorkSample;

const FILES: u64 = 0;
const PAGES: u64 = 1;
const SEARCH: u64 = 2;
const POLLS: u64 = 3;
const OTHER_FILES: u64 = 4;
const MILLIS: [u64; 5] = [20, 200, 1000, 4000, 20];
const PRESSURE: BackendPressure = BackendPressure {
    is_any_late: false,
    loss: ClientLoss::Rare,
    is_late: false,
    is_delayed: false,
    has_small_windows: false,
    patience: Duration::from_secs(4),
    backends: 2,
};
const END: u64 = 120_000_000;

/// The requests of each second.
#[derive(Clone, Copy)]
struct Traffic {
    url: u64,
    /// `None` if each comes from another client.
    client: Option<u64>,
    count: u64,
    millis: u64,
}

fn usual(url: u64, count: u64) -> Traffic {
    Traffic {
        url,
        client: None,
        count,
        millis: MILLIS[url as usize],
    }
}

fn url(url: u64) -> KeyIndex {
    UrlClass::from(url).into()
}

fn claim(client: u64, url: u64) -> Claim {
    Claim::from_hash(client, Priority::Normal).with_class(url.into())
}

/// Returns a request that has needed `millis` after a `delay`. A page that was sent just after it
/// has overtaken it, if it was slower.
fn sample(url: u64, millis: u64, delay: u64) -> WorkSample {
    WorkSample {
        took: Duration::from_millis(millis + delay),
        overtaken: Duration::from_millis(millis.saturating_sub(MILLIS[PAGES as usize])),
        usual: Some(Duration::from_millis(MILLIS[url as usize])),
        has_response: true,
        is_unqueued: false,
        was_behind_backlog: false,
    }
}

/// Returns a finder that knows the usual requests a second of each URL.
fn with_rates(rates: [f32; 5]) -> CauseFinder {
    let mut causes = CauseFinder::default();
    causes
        .demand
        .set_usual_rates(rates.map(|rate| rate..rate + 0.1).into());
    causes
}

/// Returns the causes after 20 seconds of a site with `more` traffic, in which every request
/// has waited for `delay` milliseconds.
fn find(causes: &mut CauseFinder, more: &[Traffic], delay: u64) -> Vec<KeyIndex> {
    let mut others = 100..;
    for second in 100..120 {
        for kind in [usual(FILES, 10), usual(PAGES, 5)].iter().chain(more) {
            for other in others.by_ref().take(kind.count as usize) {
                let sample = sample(kind.url, kind.millis, delay);
                let client = kind.client.unwrap_or(100 + other % 3900);
                causes
                    .demand
                    .record(&claim(client, kind.url), sample, second * 1_000_000);
            }
        }
    }
    causes.find(ClassSet::default(), PRESSURE, |_| false, END)
}

#[test]
fn causes_are_the_slowest_clients_or_urls_with_most_of_the_weight() {
    let from = |client, traffic| Traffic {
        client: Some(client),
        ..traffic
    };
    let costly = Traffic {
        millis: 4000,
        ..usual(PAGES, 1)
    };
    let key = |client| claim(client, PAGES).key();
    let cases: [(&str, &[Traffic], &[KeyIndex]); 7] = [
        (
            "one client on the URL of the pages",
            &[from(7, costly)],
            &[key(7)],
        ),
        (
            "one that only sends many",
            &[from(7, usual(PAGES, 50))],
            &[key(7)],
        ),
        (
            "the only user of a URL that is as quick as the others",
            &[from(7, usual(OTHER_FILES, 2000))],
            &[key(7)],
        ),
        (
            "many clients on a slow URL",
            &[usual(SEARCH, 10)],
            &[url(SEARCH)],
        ),
        (
            "beside the users behind one address",
            &[usual(SEARCH, 10), from(7, usual(PAGES, 10))],
            &[url(SEARCH)],
        ),
        (
            "all through a proxy",
            &[
                from(7, usual(SEARCH, 10)),
                usual(SEARCH, 1),
                from(7, usual(FILES, 10)),
            ],
            &[url(SEARCH)],
        ),
        (
            "a flood of the quickest URL",
            &[usual(SEARCH, 1), usual(FILES, 100)],
            &[],
        ),
    ];
    for (name, traffic, expected) in cases {
        for delay in [0, 500] {
            let found = find(&mut CauseFinder::default(), traffic, delay);
            assert_eq!(found, expected, "{name}, {delay} ms");
        }
    }
}

#[test]
fn polls_are_no_cause_if_there_were_as_many_before() {
    for (before, expected) in [(10, SEARCH), (1, POLLS)] {
        let mut causes = CauseFinder::default();
        for number in 0..80 * before {
            let (took, now) = (Duration::from_secs(4), number * 1_000_000 / before);
            causes.usual_polls().record(url(POLLS), took, now);
        }
        let found = find(&mut causes, &[usual(POLLS, 10), usual(SEARCH, 10)], 0);
        assert_eq!(found, [url(expected)], "{before} a second");
    }
}

#[test]
fn only_the_heaviest_clients_are_remembered() {
    let mut causes = CauseFinder::default();
    find(&mut causes, &[usual(SEARCH, 200)], 0);
    assert!(causes.demand.is_full());
}

#[test]
fn slow_url_is_found_beside_a_capped_flood_once_others_stay_held_up() {
    let flood = Traffic {
        client: Some(7),
        millis: 900,
        ..usual(PAGES, 12)
    };
    let client = claim(7, PAGES).key();
    let mut causes = CauseFinder::default();
    let mut found = find(&mut causes, &[flood, usual(SEARCH, 1)], 0);
    for _ in 0..HELD_UP_REVIEWS {
        assert_eq!(found, [client]);
        causes.review(true, BackendPressure::default());
        found = causes.find(ClassSet::default(), PRESSURE, |key| key == client, END);
    }
    assert_eq!(found, [client, url(SEARCH)]);
}

#[test]
fn nodes_find_a_cause_that_each_of_them_sees_too_rarely() {
    // The classes differ between the nodes, because their URLs came in another order.
    let mut paths: Vec<_> = (b'a'..=b'z').map(|letter| [b'/', letter]).collect();
    let mut nodes = Vec::new();
    for _ in 0..4 {
        let history = GroupHistory::default();
        paths.reverse();
        for path in &paths {
            _ = history.classify(b"", path, 0);
        }
        nodes.push((CauseFinder::default(), history));
    }
    let class = |history: &GroupHistory, path: &[u8]| history.classify(b"", path, 0).index() as u64;
    let is_moved = |path: &&[u8; 2]| class(&nodes[0].1, *path) != class(&nodes[1].1, *path);
    let path = paths.iter().find(is_moved).unwrap();
    let client = claim(7, PAGES).key();
    for sender in 0..nodes.len() {
        let (causes, history) = &mut nodes[sender];
        let page = class(history, path);
        for (client, millis) in (100..120).map(|other| (other, 200)).chain([(7, 6000)]) {
            let sample = sample(PAGES, millis, 0);
            causes.demand.record(&claim(client, page), sample, END);
        }
        let found = causes.find(ClassSet::default(), PRESSURE, |_| false, END);
        assert_eq!(found.contains(&client), sender > 0, "node {sender}");
        let reports = causes.demand.take_reports(history);
        assert!(reports.len() <= DEMAND_REPORTS_MAX);
        let of_class = reports.iter().find(|one| one.client.is_none()).unwrap();
        assert_eq!(of_class.ended, 21, "it repeats the reports of others");
        for (causes, history) in &mut nodes[sender + 1..] {
            causes.demand.add_reports(&reports, history, END);
            let classes: Vec<_> = causes.demand.urls().map(|(url, _)| url).collect();
            assert_eq!(classes, [url(class(history, path))]);
        }
    }
}

#[test]
fn few_costly_requests_count_for_a_url_while_others_are_late_and_no_flood_is_larger() {
    let costly = Traffic {
        millis: 8000,
        ..usual(FILES, 1)
    };
    let late = BackendPressure {
        is_late: true,
        ..PRESSURE
    };
    for (more, is_cause) in [(usual(PAGES, 1), true), (usual(SEARCH, 20), false)] {
        let mut causes = CauseFinder::default();
        let found = find(&mut causes, &[usual(FILES, 100), costly, more], 0);
        assert!(!found.contains(&url(FILES)));
        let found = causes.find(ClassSet::default(), late, |_| false, END);
        assert_eq!(found.contains(&url(FILES)), is_cause);
        for _ in 0..HELD_UP_REVIEWS {
            causes.review(true, late);
        }
        let found = causes.find(ClassSet::default(), late, |_| false, END);
        assert!(found.contains(&url(FILES)), "others stay held up");
    }
}

#[test]
fn slow_page_that_has_not_changed_is_no_cause_beside_a_flood() {
    for (flood, before, is_cause) in [(0, 8.0, true), (300, 8.0, false), (300, 2.0, true)] {
        let mut causes = with_rates([10.0, 5.0, before, 0.0, 0.0]);
        let quick = Traffic {
            millis: 100,
            ..usual(OTHER_FILES, flood)
        };
        let found = find(&mut causes, &[usual(SEARCH, 8), quick], 0);
        assert_eq!(found.contains(&url(SEARCH)), is_cause, "{flood}, {before}");
    }
}

#[test]
fn flood_that_leaves_at_once_does_not_make_the_pages_look_harmful() {
    let impatient = BackendPressure {
        patience: Duration::from_millis(100),
        ..PRESSURE
    };
    let mut causes = CauseFinder::default();
    find(&mut causes, &[usual(SEARCH, 20)], 0);
    let found = causes.find(ClassSet::default(), impatient, |_| false, END);
    assert_eq!(found, [url(SEARCH)]);
}

#[test]
fn occasional_slow_clients_do_not_excuse_their_url() {
    let mut causes = CauseFinder::default();
    find(&mut causes, &[], 0);
    for (client, millis) in (1..40).map(|client| (client, if client < 9 { 6000 } else { 20 })) {
        for _ in 0..2 {
            let sample = sample(OTHER_FILES, millis, 0);
            causes
                .demand
                .record(&claim(client, OTHER_FILES), sample, END);
        }
    }
    let mut suspects = Suspects::new();
    let class = causes.demand.url(url(OTHER_FILES)).unwrap();
    causes.add_suspects(url(OTHER_FILES), class, |_| false, &mut suspects);
    assert_eq!(suspects.keys().filter(|key| key.is_client()).count(), 8);
    assert!(suspects[&url(OTHER_FILES)].kind == SuspectKind::SlowedUrl);
}

#[test]
fn url_with_most_requests_is_not_taken_for_the_main_page_after_an_upgrade() {
    for (mut causes, is_cause) in [
        (with_rates([10.0, 105.0, 0.0, 0.0, 0.0]), false),
        (CauseFinder::default(), true),
    ] {
        let found = find(&mut causes, &[usual(PAGES, 100)], 0);
        assert_eq!(found.contains(&url(PAGES)), is_cause);
    }
}

#[test]
fn quick_url_is_a_flood_only_if_it_has_surged() {
    let flooded = TrafficLevel::Flooded(ClassSet::default().with(OTHER_FILES.into()), 0);
    for (before, traffic) in [(20.0, flooded), (200.0, TrafficLevel::Usual)] {
        for delay in [0, 3000] {
            let mut causes = with_rates([10.0, 5.0, 0.0, 0.0, before]);
            find(&mut causes, &[usual(OTHER_FILES, 200)], delay);
            let crowded = BackendPressure {
                is_delayed: true,
                has_small_windows: true,
                ..PRESSURE
            };
            let found = causes.find(ClassSet::default(), crowded, |_| false, END);
            assert_eq!(found.contains(&url(OTHER_FILES)), traffic == flooded);
            assert_eq!(
                causes.traffic(|_| 0),
                traffic,
                "{before} a second, {delay} ms"
            );
        }
    }
}

#[test]
fn busy_client_is_no_cause_if_its_url_has_the_usual_rate() {
    let busy = Traffic {
        client: Some(7),
        ..usual(PAGES, 50)
    };
    for (before, is_cause) in [(5.0, true), (55.0, false)] {
        let found = find(&mut with_rates([10.0, before, 0.0, 0.0, 0.0]), &[busy], 0);
        assert_eq!(found.contains(&claim(7, PAGES).key()), is_cause, "{before}");
    }
}

#[test]
fn costly_requests_of_a_client_are_found_among_its_cheap_ones_also_on_a_url_of_its_own() {
    for url in [PAGES, OTHER_FILES] {
        let from_client = |count, millis| Traffic {
            client: Some(7),
            millis,
            ..usual(url, count)
        };
        let cheap = from_client(100, MILLIS[url as usize]);
        let traffic = [usual(PAGES, 100), cheap, from_client(3, 6000)];
        let found = find(&mut CauseFinder::default(), &traffic, 0);
        assert_eq!(found, [claim(7, url).key()], "URL {url}");
    }
}
