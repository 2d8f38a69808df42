//! Computes rates from two overviews.

use std::collections::{BTreeMap, HashMap};

use weir_state::{Backend, Status, Worker};

use super::draw::is_used;

/// Rates per second of a whole node between two responses; unknown values are absent.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Rates {
    pub requests: f64,
    /// Responses by the first digit of their status.
    pub codes: [f64; 6],
    /// Errors by kind, the most frequent first.
    pub faults: Vec<(String, f64)>,
    pub received: f64,
    pub sent: f64,
    /// Latencies in microseconds, at the percentiles [`SHARES`].
    pub latency: Option<[f64; SHARES.len()]>,
    /// Number of CPUs in use.
    pub cpus: f64,
}

/// The percentiles that are shown.
pub(super) const SHARES: [f64; 4] = [0.5, 0.9, 0.99, 0.999];

#[derive(Clone, Debug, PartialEq)]
pub(super) struct BackendRates {
    pub group: String,
    pub name: String,
    pub state: String,
    pub reason: String,
    pub since_ms: u64,
    pub weight: u64,
    pub in_flight: u64,
    pub connections: u64,
    pub requests: f64,
    pub failures: f64,
    /// Mean latency in microseconds.
    pub mean: Option<f64>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct WorkerRates {
    pub worker: usize,
    pub state: String,
    pub epoch: u64,
    pub connections: u64,
    pub requests: f64,
    /// Completions per loop iteration.
    pub batch: Option<f64>,
    pub starved: f64,
}

/// Returns the seconds between two responses; `None` if the node restarted in between.
fn seconds(now: &Status, before: &Status) -> Option<f64> {
    let is = &now.node;
    let was = &before.node;
    let between = now.at_ms.checked_sub(before.at_ms)?;
    (is.uptime_ms >= was.uptime_ms && between > 0).then(|| between as f64 / 1e3)
}

/// Returns the growth of a counter, which starts at 0 after a restart.
fn grown(now: u64, before: u64) -> u64 {
    now.checked_sub(before).unwrap_or(now)
}

pub(super) fn whole(now: &Status, before: &Status) -> Option<Rates> {
    let over = seconds(now, before)?;
    let mut rates = Rates::default();
    let mut faults = BTreeMap::<&str, u64>::new();
    let mut buckets = BTreeMap::<u64, (u64, u64)>::new();
    for is in &now.listeners {
        let mut listeners = before.listeners.iter();
        let was = listeners.find(|was| (&was.name, &was.address) == (&is.name, &is.address));
        for (code, count) in &is.requests {
            let known = was.and_then(|was| was.requests.get(code));
            let more = grown(*count, known.copied().unwrap_or(0)) as f64 / over;
            rates.codes[usize::from(code / 100).min(5)] += more;
            rates.requests += more;
        }
        for (fault, count) in &is.faults {
            let known = was.and_then(|was| was.faults.get(fault));
            *faults.entry(&**fault).or_default() += grown(*count, known.copied().unwrap_or(0));
        }
        let bytes = was.map_or((0, 0), |was| (was.bytes_received, was.bytes_sent));
        rates.received += grown(is.bytes_received, bytes.0) as f64 / over;
        rates.sent += grown(is.bytes_sent, bytes.1) as f64 / over;
        add_difference(
            &mut buckets,
            &is.buckets,
            was.map_or(&[], |was| &was.buckets),
        );
    }
    let faults = faults
        .into_iter()
        .filter(|(_, count)| *count > 0)
        .map(|(name, count)| (name.to_owned(), count as f64 / over));
    rates.faults = faults.collect();
    rates.faults.sort_by(|a, b| b.1.total_cmp(&a.1));
    rates.latency = percentiles(&buckets);
    let used = now.node.cpu_seconds - before.node.cpu_seconds;
    rates.cpus = (used / over).max(0.0);
    Some(rates)
}

/// Adds the growth of each bucket between two responses. The lists contain three numbers for each
/// bucket: its lowest value, its highest value, and its count.
fn add_difference(to: &mut BTreeMap<u64, (u64, u64)>, now: &[u64], before: &[u64]) {
    let (before, _) = before.as_chunks();
    let known: HashMap<u64, u64> = before
        .iter()
        .map(|[low, _, count]| (*low, *count))
        .collect();
    let (now, _) = now.as_chunks();
    for &[low, high, count] in now {
        let more = grown(count, known.get(&low).copied().unwrap_or(0));
        if more > 0 {
            to.entry(low).or_insert((high, 0)).1 += more;
        }
    }
}

/// Returns the middle of the buckets that contain the percentiles.
fn percentiles(buckets: &BTreeMap<u64, (u64, u64)>) -> Option<[f64; SHARES.len()]> {
    let whole: u64 = buckets.values().map(|(_, count)| count).sum();
    if whole == 0 {
        return None;
    }
    Some(SHARES.map(|share| {
        let mut left = ((share * whole as f64).ceil() as u64).max(1);
        for (low, (high, count)) in buckets {
            if *count >= left {
                return (low + high) as f64 / 2.0;
            }
            left -= count;
        }
        0.0
    }))
}

pub(super) fn backends(now: &Status, before: Option<&Status>) -> Vec<BackendRates> {
    let over = before.and_then(|before| seconds(now, before));
    let known: HashMap<Option<u32>, &Backend> = match (over, before) {
        (Some(_), Some(before)) => before.backends.iter().map(|was| (was.slot, was)).collect(),
        _ => HashMap::new(),
    };
    let rates = now.backends.iter().map(|is| {
        // The slot may belong to another backend now.
        let was = (known.get(&is.slot).copied())
            .filter(|was| (&was.id, &was.address) == (&is.id, &is.address));
        let more = |of: fn(&Backend) -> u64| was.map_or(0, |was| grown(of(is), of(was))) as f64;
        let over = over.unwrap_or(1.0);
        let responded = more(|of| of.response_ms.count);
        let took_ms = was.map_or(0.0, |was| total_ms(is) - total_ms(was));
        let avoided = is.avoided.as_ref().map(|why| format!("avoided: {why}"));
        let is_hidden = is.ejected && is_used(&is.status);
        BackendRates {
            group: is.group.clone(),
            name: is.id.clone(),
            state: if is_hidden { "down" } else { &is.status }.to_owned(),
            reason: match is_used(&is.status) {
                true if is.ejected => "ejected by a worker",
                true if is.backup => "backup",
                true => avoided.as_deref().unwrap_or_default(),
                false => &is.reason,
            }
            .to_owned(),
            since_ms: is.since_ms,
            weight: is.weight.into(),
            in_flight: is.in_flight.into(),
            connections: is.connections,
            requests: more(|of| of.requests.values().sum()) / over,
            failures: more(Backend::failures) / over,
            mean: (responded > 0.0).then(|| 1e3 * took_ms / responded),
        }
    });
    rates.collect()
}

/// Returns the sum of all response times.
fn total_ms(backend: &Backend) -> f64 {
    backend.response_ms.mean * backend.response_ms.count as f64
}

pub(super) fn workers(now: &Status, before: Option<&Status>) -> Vec<WorkerRates> {
    let over = before.and_then(|before| seconds(now, before));
    let known = if over.is_some() { before } else { None };
    let each = now.workers.iter().enumerate().map(|(index, is)| {
        let was = known.and_then(|before| before.workers.get(index));
        let more = |of: fn(&Worker) -> u64| was.map_or(0, |was| grown(of(is), of(was))) as f64;
        let over = over.unwrap_or(1.0);
        let turns = more(|of| of.turns);
        WorkerRates {
            worker: is.worker,
            state: is.state.to_string(),
            epoch: is.epoch,
            connections: is.connections,
            requests: more(|of| of.requests) / over,
            batch: (turns > 0.0).then(|| more(|of| of.completions) / turns),
            starved: more(|of| of.buffer_starved) / over,
        }
    });
    each.collect()
}

/// Returns the load of the busiest worker relative to the mean; `None` without load.
pub(super) fn imbalance(workers: &[WorkerRates]) -> Option<f64> {
    let whole: f64 = workers.iter().map(|worker| worker.requests).sum();
    let most = workers
        .iter()
        .map(|worker| worker.requests)
        .fold(0.0, f64::max);
    (whole > 0.0).then(|| most * workers.len() as f64 / whole)
}
