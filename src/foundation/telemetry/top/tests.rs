//! Tests which clients are shown, the bounds of their counts, and the memory of the sketches.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use weir_state::RankBy;
use xxhash_rust::xxh3::xxh3_64;

use super::*;

const ONE: RequestSums = RequestSums {
    requests: 1,
    errors: 0,
    bytes: 100,
    micros: 1000,
};

fn random(number: u64) -> u64 {
    xxh3_64(&number.to_le_bytes())
}

/// Returns one of ten million clients, by the inverse of a Zipf distribution with exponent 1.1.
fn zipf_client(number: u64) -> u32 {
    let uniform = (random(number) >> 11) as f64 / (1_u64 << 53) as f64;
    let (first, last) = (0.5_f64.powf(-0.1), 10_000_000.5_f64.powf(-0.1));
    (first + uniform * (last - first)).powi(-10).round() as u32
}

fn clients(history: &TopHistory, by: RankBy, minutes: usize) -> Vec<weir_state::RankedName> {
    let summary = history.summary(TopKind::Client, minutes);
    summary.ranked(by, 0, |key| client_of_key(key).map(client_name))
}

/// `WEIR_TEST_REQUESTS=100000000` runs it at the size of a busy node.
#[test]
fn every_client_above_half_a_percent_of_a_zipf_distribution_is_shown_with_its_error() {
    let requests = std::env::var("WEIR_TEST_REQUESTS").map_or(400_000, |it| it.parse().unwrap());
    let mut workers = [TopCounts::new(1), TopCounts::new(2)];
    let mut history = TopHistory::new(3, Duration::ZERO);
    let mut truth = HashMap::<u32, RequestSums>::new();
    let mut memory_max = 0;
    for turn in 0..70 {
        for number in requests * turn / 70..requests * (turn + 1) / 70 {
            let client = zipf_client(number);
            let sums = RequestSums {
                errors: u64::from(client % 7 == 3),
                bytes: random(!number) % 10_000,
                micros: random(number << 1) % 10_000,
                ..ONE
            };
            *truth.entry(client).or_default() += sums;
            workers[number as usize % 2].count_client(Ipv4Addr::from(client).into(), sums);
        }
        let taken = workers.each_mut().map(|worker| worker.take(turn));
        history.add(taken.iter(), Duration::from_secs(5 * (turn + 1)));
        let sketches = workers.iter().chain([&history.current]);
        let minutes = history.minutes.iter().flat_map(|(_, counts)| &counts.0);
        let sketches: usize = sketches
            .flat_map(|it| &it.0)
            .map(Sketch::memory_bytes)
            .sum();
        let minutes: usize = minutes.map(SketchSummary::memory_bytes).sum();
        memory_max = memory_max.max(sketches + minutes);
    }
    eprintln!("{} clients in {memory_max} bytes", truth.len());
    assert!(memory_max < 10_000_000);
    let total = history.summary(TopKind::Client, MINUTES_MAX).total();
    assert_eq!(total.requests, requests);
    for by in [
        RankBy::Requests,
        RankBy::Errors,
        RankBy::Bytes,
        RankBy::Time,
    ] {
        let mut large: HashMap<String, u64> = truth
            .iter()
            .filter(|(_, sums)| by.select(sums) > by.select(&total) / 200)
            .map(|(client, sums)| (Ipv4Addr::from(*client).to_string(), by.select(sums)))
            .collect();
        assert!(large.len() > 10, "{large:?}");
        for row in clients(&history, by, MINUTES_MAX) {
            let exact = by.select(&truth[&row.name.parse::<Ipv4Addr>().unwrap().to_bits()]);
            let (least, error) = (by.select(&row.counted), by.select(&row.uncounted_max));
            assert!((least..=least + error).contains(&exact), "{row:?}: {exact}");
            assert!(error <= by.select(&total) / 257, "{row:?}");
            large.remove(&row.name);
        }
        assert!(large.is_empty(), "by {by:?} these are missing: {large:?}");
    }
}

/// The figures are those of `docs/operate/troubleshooting.md`.
#[test]
fn memory_of_a_worker_and_of_the_history_is_bounded_when_every_table_is_full() {
    let (mut worker, mut history) = (TopCounts::new(1), TopHistory::new(2, Duration::ZERO));
    for minute in 1..=6 {
        for sketch in &mut worker.0 {
            // The most keys that the history keeps of a minute; in the last one, a full table.
            let keys: u32 = if minute < 6 { 1024 } else { 2048 };
            (0..keys).for_each(|key| sketch.count(&key.to_le_bytes(), ONE));
        }
        let taken = worker.take(minute);
        let tables: usize = worker.0.iter().map(Sketch::memory_bytes).sum();
        let copy: usize = taken.0.iter().map(SketchSummary::memory_bytes).sum();
        assert!(tables + copy <= 3_400_000, "{tables} + {copy}");
        history.add([taken].iter(), Duration::from_secs(60 * minute));
        let tables: usize = history.current.0.iter().map(Sketch::memory_bytes).sum();
        let minutes = history.minutes.iter().flat_map(|(_, counts)| &counts.0);
        let minutes: usize = minutes.map(SketchSummary::memory_bytes).sum();
        assert!(tables + minutes <= 5_900_000, "{tables} + {minutes}");
    }
}

#[test]
fn client_that_hides_among_new_ones_is_shown() {
    let mut counts = TopCounts::new(1);
    for number in 0..100_000 {
        // Just above 0.5 %, and never twice in a row.
        let client = if number % 199 == 0 { 1 } else { 2 + number };
        counts.count_client(Ipv4Addr::from(client).into(), ONE);
    }
    let mut history = TopHistory::new(2, Duration::ZERO);
    history.add([counts.take(1)].iter(), Duration::ZERO);
    let shown = clients(&history, RankBy::Requests, 1);
    assert_eq!(shown.len(), 1);
    assert_eq!(shown[0].name, "0.0.0.1");
}

#[test]
fn minutes_leave_the_history() {
    let (mut counts, mut history) = (TopCounts::new(1), TopHistory::new(2, Duration::ZERO));
    for minute in 1..=7 {
        counts.count_client(Ipv4Addr::from(minute).into(), ONE);
        let now = Duration::from_secs(60 * u64::from(minute));
        history.add([counts.take(1)].iter(), now);
    }
    let names = |minutes| -> Vec<String> {
        let rows = clients(&history, RankBy::Requests, minutes);
        rows.into_iter().map(|row| row.name).collect()
    };
    assert_eq!(names(1), ["0.0.0.7"]);
    assert_eq!(names(99).len(), MINUTES_MAX);
    assert_eq!(history.since(2), Duration::from_secs(300));
}

#[test]
fn addresses_of_one_ipv6_network_are_one_client() {
    let name = |text: &str| client_of_key(&client_key(text.parse().unwrap())).map(client_name);
    assert_eq!(name("2001:db8::1:2").unwrap(), "2001:db8::/64");
    assert_eq!(name("::ffff:192.0.2.1").unwrap(), "192.0.2.1");
}
