//! Replays an operator's own traffic from the JSON access log: derives arrival times, the work of
//! each request, and the properties of the backends.
//!
//! A log contains how long each backend took, not how much work a request was: a busy backend takes
//! longer for the same work. So each backend is fitted first. Its *speed* is how fast it responds
//! with little load, relative to the median backend. Its *capacity* is the number of concurrent
//! requests above which it becomes slower. It is derived from the levels of concurrency at which
//! latency was at least 1.5 times as high as with little load: each level is divided by the
//! slowdown measured there, and the median of the results is the capacity. If there are no such
//! levels, the capacity is the highest number of concurrent requests in the log. The work of a
//! request is then its duration, corrected for the concurrent requests. Results are only as good as
//! this model; for comparison, the output shows the percentiles in the log, which the policy in use
//! should reproduce.
//!
//! Lines are skipped and counted if they are not JSON, belong to another group, or name no backend.

use std::collections::BTreeMap;

use serde::Deserialize;
use weir_base::time::date;

use super::scenario::BackendBatch;
use super::world::ReplayedRequest;

/// The traffic and backends derived from a log.
#[derive(Clone, Debug, PartialEq)]
pub struct Replay {
    pub group: String,
    /// Requests in order of arrival.
    pub replayed: Vec<ReplayedRequest>,
    /// Backends, sorted by id.
    pub backends: Vec<BackendBatch>,
    /// Ids of the backends.
    pub ids: Vec<String>,
    /// Logged durations of all requests in seconds, sorted.
    pub took: Vec<f64>,
    /// Number of lines that were skipped.
    pub skipped: usize,
}

/// The relevant fields of a log line.
#[derive(Deserialize)]
struct Line {
    time: String,
    group: Option<String>,
    backend: Option<String>,
    duration_ms: f64,
    upstream_ms: Option<f64>,
}

/// A logged request.
struct LoggedRequest {
    group: Option<String>,
    backend: Option<String>,
    /// Seconds since 1970.
    arrived: f64,
    /// Seconds until its backend responded, if it had one.
    took: Option<f64>,
}

/// A request of the selected group.
struct Entry {
    backend: usize,
    arrived: f64,
    took: f64,
    /// Mean number of concurrent requests at its backend, itself included.
    met: u32,
}

/// The fitted properties of a backend.
struct Fit {
    base: f64,
    capacity: f64,
}

/// Reads an access log. If `group` is `None`, the group with the most lines is used.
///
/// # Errors
/// What the log lacks.
pub fn read(bytes: &[u8], group: Option<&str>) -> Result<Replay, String> {
    let (known, skipped) = parse_requests(&String::from_utf8_lossy(bytes));
    fitted(&known, skipped, group)
}

/// Returns the requests of the log, and the number of skipped lines.
fn parse_requests(text: &str) -> (Vec<LoggedRequest>, usize) {
    let mut known = Vec::new();
    let mut skipped = 0;
    for line in text.lines() {
        let line = serde_json::from_str::<Line>(line).ok();
        let request = line.and_then(|line| {
            Some(LoggedRequest {
                group: line.group,
                backend: line.backend,
                arrived: parse_timestamp(&line.time)? - line.duration_ms / 1000.0,
                took: line.upstream_ms.map(|millis| millis / 1000.0),
            })
        });
        match request {
            Some(request) => known.push(request),
            None => skipped += 1,
        }
    }
    (known, skipped)
}

fn fitted(
    known: &[LoggedRequest],
    mut skipped: usize,
    group: Option<&str>,
) -> Result<Replay, String> {
    let group = match group {
        Some(group) => group.to_owned(),
        None => most_frequent(known).ok_or("no group in the log; a JSON access log is needed")?,
    };
    let (mut entries, ids) = group_entries(known, &group);
    skipped += known.len() - entries.len();
    if entries.is_empty() {
        return Err(format!("the log has no requests for group {group:?}"));
    }
    entries.sort_by(|left, right| left.arrived.total_cmp(&right.arrived));
    let most = count_others(&mut entries, ids.len());
    let each = most.into_iter().enumerate();
    let fits: Vec<Fit> = each.map(|(at, most)| fit(&entries, at, most)).collect();
    let typical = median(fits.iter().map(|fit| fit.base).collect());
    let backends = fits.iter().map(|fit| like(fit, typical)).collect();
    let origin = entries[0].arrived;
    let replayed = entries
        .iter()
        .map(|entry| {
            let fit = &fits[entry.backend];
            let bucket = (f64::from(entry.met) / fit.capacity).max(1.0);
            ReplayedRequest {
                at: entry.arrived - origin,
                work: (entry.took / bucket * typical / fit.base).max(1e-6),
            }
        })
        .collect();
    let mut took: Vec<f64> = entries.iter().map(|entry| entry.took).collect();
    took.sort_by(f64::total_cmp);
    Ok(Replay {
        group,
        replayed,
        backends,
        ids,
        took,
        skipped,
    })
}

fn most_frequent(lines: &[LoggedRequest]) -> Option<String> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for group in lines.iter().filter_map(|line| line.group.as_deref()) {
        *counts.entry(group).or_default() += 1;
    }
    let most = counts.into_iter().max_by_key(|(_, count)| *count);
    most.map(|(group, _)| group.to_owned())
}

fn group_entries(lines: &[LoggedRequest], group: &str) -> (Vec<Entry>, Vec<String>) {
    let ours = lines
        .iter()
        .filter(|line| line.group.as_deref() == Some(group));
    let mut numbers: BTreeMap<&str, usize> = BTreeMap::new();
    for backend in ours.clone().filter_map(|line| line.backend.as_deref()) {
        numbers.insert(backend, 0);
    }
    for (number, at) in numbers.values_mut().enumerate() {
        *at = number;
    }
    let entries = ours
        .filter_map(|line| {
            Some(Entry {
                backend: *numbers.get(line.backend.as_deref()?)?,
                arrived: line.arrived,
                took: line.took?.max(1e-6),
                met: 1,
            })
        })
        .collect();
    (entries, numbers.keys().map(|id| (*id).to_owned()).collect())
}

/// Parses a log timestamp such as `2026-01-31T23:59:59.123Z` to seconds since 1970.
fn parse_timestamp(text: &str) -> Option<f64> {
    let (whole, fraction) = text.strip_suffix('Z')?.split_at_checked(19)?;
    let seconds = date::parse_timestamp(&format!("{whole}Z"))?.as_secs_f64();
    Some(seconds + format!("0{fraction}").parse::<f64>().ok()?)
}

impl Entry {
    fn ended(&self) -> f64 {
        self.arrived + self.took
    }
}

/// Sets the mean number of concurrent requests of each entry; returns the maximum of each backend.
///
/// Later arrivals slow a request as much as earlier ones, so both count.
fn count_others(entries: &mut [Entry], backends: usize) -> Vec<u32> {
    let mut there: Vec<Vec<usize>> = vec![Vec::new(); backends];
    let mut most = vec![0; backends];
    let mut shared = vec![0.0; entries.len()];
    for (at, entry) in entries.iter().enumerate() {
        let there = &mut there[entry.backend];
        there.retain(|other| entries[*other].ended() > entry.arrived);
        for other in there.iter().copied() {
            let both = entries[other].ended().min(entry.ended()) - entry.arrived;
            shared[at] += both;
            shared[other] += both;
        }
        there.push(at);
        most[entry.backend] = most[entry.backend].max(there.len() as u32);
    }
    for (entry, shared) in entries.iter_mut().zip(shared) {
        entry.met = 1 + (shared / entry.took).round() as u32;
    }
    most
}

/// Minimum slowdown, as a ratio, that is not taken for chance.
const LONGER: f64 = 1.5;

/// Number of requests needed for a reliable latency at one level of concurrency.
const ENOUGH: usize = 20;

fn fit(entries: &[Entry], backend: usize, most: u32) -> Fit {
    let mut by_crowd: BTreeMap<u32, Vec<f64>> = BTreeMap::new();
    for entry in entries.iter().filter(|entry| entry.backend == backend) {
        by_crowd.entry(entry.met).or_default().push(entry.took);
    }
    let quiet = by_crowd.values().find(|times| times.len() >= ENOUGH);
    let base = median(
        quiet
            .cloned()
            .unwrap_or_else(|| by_crowd.values().flatten().copied().collect()),
    )
    .max(1e-6);
    let crowded = by_crowd.iter().filter(|(_, times)| times.len() >= ENOUGH);
    let capacities: Vec<f64> = crowded
        .map(|(met, times)| (f64::from(*met), median(times.clone()) / base))
        .filter(|(_, longer)| *longer >= LONGER)
        .map(|(met, longer)| met / longer)
        .collect();
    let capacity = if capacities.is_empty() {
        f64::from(most)
    } else {
        median(capacities)
    };
    Fit {
        base,
        capacity: capacity.max(1.0),
    }
}

/// Returns a simulated backend with the fitted properties. `typical` is the latency that a backend
/// of speed 1 has with little load.
fn like(fit: &Fit, typical: f64) -> BackendBatch {
    let speed = typical / fit.base;
    BackendBatch {
        capacity: fit.capacity * speed,
        speed,
        ..BackendBatch::default()
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(at_millis: u32, backend: &str, took: f64) -> String {
        let ended = f64::from(at_millis) + took;
        let second = ended / 1000.0;
        format!(
            "{{\"time\":\"2026-11-29T15:00:{second:06.3}Z\",\"group\":\"app\",\
             \"backend\":\"{backend}\",\"duration_ms\":{took},\"upstream_ms\":{took}}}"
        )
    }

    #[test]
    fn times_are_seconds_since_1970() {
        assert_eq!(parse_timestamp("1970-01-01T00:00:00.000Z"), Some(0.0));
        assert_eq!(
            parse_timestamp("2000-03-01T00:00:01.500Z"),
            Some(951_868_801.5)
        );
        assert_eq!(
            parse_timestamp("2024-02-29T12:00:00Z"),
            Some(1_709_208_000.0)
        );
        assert_eq!(parse_timestamp("yesterday"), None);
    }

    #[test]
    fn a_backend_that_takes_twice_as_long_is_half_as_fast() {
        let mut log = Vec::new();
        for at in 0..200 {
            log.push(line(at * 100, "fast", 10.0));
            log.push(line(at * 100 + 50, "slow", 20.0));
        }
        log.push("not JSON".to_owned());
        let replay = read(log.join("\n").as_bytes(), None).unwrap();
        assert_eq!((replay.ids.len(), replay.replayed.len()), (2, 400));
        assert_eq!(replay.skipped, 1);
        let speeds: Vec<f64> = replay.backends.iter().map(|one| one.speed).collect();
        assert!((speeds[0] / speeds[1] - 2.0).abs() < 1e-6, "{speeds:?}");
        let works: Vec<f64> = replay.replayed.iter().map(|one| one.work).collect();
        assert!(
            (works[0] - works[1]).abs() < 1e-6,
            "the same work: {works:?}"
        );
    }

    #[test]
    fn a_backend_whose_requests_take_longer_together_has_a_capacity() {
        let mut log = Vec::new();
        for round in 0..60 {
            let at = round * 900;
            log.push(line(at, "one", 100.0));
            // Four concurrent requests on two cores take twice as long.
            (1..5).for_each(|more| log.push(line(at + 400 + more, "one", 200.0)));
        }
        let replay = read(log.join("\n").as_bytes(), Some("app")).unwrap();
        let capacity = replay.backends[0].capacity;
        assert!((1.4..=2.1).contains(&capacity), "{capacity}");
        assert!(read(log.join("\n").as_bytes(), Some("web")).is_err());
    }
}
