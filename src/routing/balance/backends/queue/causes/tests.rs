//! Which clients and URL classes are found to be causes.

use weir_config::Priority;

use super::*;
use crate::backends::judgement::UrlClass;

const FILES: u64 = 0;
const PAGES: u64 = 1;
const SEARCH: u64 = 2;
const POLLS: u64 = 3;
const OTHER_FILES: u64 = 4;
const MILLIS: [u64; 5] = [20, 200, 1000, 4000, 20];
const PRESSURE: BackendPressure = BackendPressure {
    is_late: false,
    is_delayed: false,
    has_small_windows: false,
    patience: Duration::from_secs(4),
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
        was_behind_backlog: false,
    }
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
                causes.record(&claim(client, kind.url), sample, second * 1_000_000);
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
    assert_eq!(causes.clients.len(), CLIENTS_MAX);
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
fn report_of_another_node_counts_only_for_a_client_that_waits_here() {
    let costly = Traffic {
        client: Some(7),
        millis: 4000,
        ..usual(PAGES, 1)
    };
    let mut other = CauseFinder::default();
    let client = find(&mut other, &[costly], 0);
    let report = other.take_report().unwrap();
    assert_eq!(other.take_report(), None);
    for waiting in [0, 3] {
        let mut causes = CauseFinder::default();
        find(&mut causes, &[], 0);
        for _ in 0..waiting {
            causes.count_waiting(&claim(7, PAGES), END);
        }
        causes.record_report(report);
        causes.record_report(CauseReport {
            counter: u16::MAX,
            ..report
        });
        let found = causes.find(ClassSet::default(), PRESSURE, |_| false, END);
        assert_eq!(found.contains(&client[0]), waiting > 0);
    }
}

#[test]
fn few_costly_requests_count_for_a_url_only_while_it_is_flooded() {
    let costly = Traffic {
        millis: 8000,
        ..usual(FILES, 1)
    };
    let mut causes = CauseFinder::default();
    let found = find(&mut causes, &[usual(FILES, 100), costly], 0);
    assert!(!found.contains(&url(FILES)));
    for number in 0..8000 {
        causes.count_waiting(&claim(number % 100, FILES), END);
    }
    let found = causes.find(ClassSet::default(), PRESSURE, |_| false, END);
    assert_eq!(found, [url(FILES)]);
}

#[test]
fn heaviest_url_is_a_cause_only_during_a_long_delay_among_other_nodes() {
    for (delay, is_delayed, is_cause) in [
        (3000, true, true),
        (3000, false, false),
        (1000, true, false),
    ] {
        let mut causes = CauseFinder::default();
        find(&mut causes, &[usual(OTHER_FILES, 2000)], delay);
        let pressure = BackendPressure {
            is_delayed,
            ..PRESSURE
        };
        let found = causes.find(ClassSet::default(), pressure, |_| false, END);
        assert_eq!(found.contains(&url(OTHER_FILES)), is_cause, "{delay} ms");
        assert!(!found.contains(&url(FILES)));
    }
}

#[test]
fn costly_requests_of_a_client_are_found_among_its_cheap_ones_and_reported() {
    let from_client = |count, millis| Traffic {
        client: Some(7),
        millis,
        ..usual(PAGES, count)
    };
    let traffic = [
        usual(PAGES, 100),
        from_client(20, 200),
        from_client(1, 6000),
    ];
    let mut causes = CauseFinder::default();
    let client = claim(7, PAGES).key();
    assert_eq!(find(&mut causes, &traffic, 0), [client]);
    let report = causes.take_report().unwrap();
    assert_eq!(report.counter, client.to_bits());
    assert_eq!(report.work, Duration::from_millis(5800));
}
