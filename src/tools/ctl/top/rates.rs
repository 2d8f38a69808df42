//! Computes rates from two overviews.

use std::collections::HashMap;
use std::time::Duration;

use weir_state::{Backend, Status, Worker};
use weir_telemetry::traffic::{Rates, Reading, RequestVolume};

use super::draw::is_used;

/// The activity of a whole node between two responses.
#[derive(Clone, Debug)]
pub(super) struct NodeRates {
    pub traffic: Rates,
    /// Requests per second.
    pub requests: f64,
    /// Number of CPUs in use.
    pub cpus: f64,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct BackendRates {
    pub group: String,
    pub name: String,
    pub state: String,
    pub reason: String,
    /// True if it is down, ejected or avoided.
    pub is_impaired: bool,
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

pub(super) fn whole(now: &Status, before: &Status) -> Option<NodeRates> {
    let over = seconds(now, before)?;
    let start = Duration::from_millis(before.at_ms);
    let listeners = now.listeners.iter().map(|is| {
        let was = before
            .listeners
            .iter()
            .find(|was| (&was.name, &was.address) == (&is.name, &is.address))
            .map_or(Reading::zero(start), |was| Reading::from_status(was, start));
        Reading::from_status(is, Duration::from_millis(now.at_ms)).since(&was)
    });
    let traffic: Rates = listeners.sum();
    Some(NodeRates {
        requests: traffic.per_second(traffic.statuses.values().sum()),
        cpus: ((now.node.cpu_seconds - before.node.cpu_seconds) / over).max(0.0),
        traffic,
    })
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
        let volume = RequestVolume {
            requests: more(|of| of.requests.values().sum()),
            failures: more(|of| of.unserved),
        };
        let attempts = volume.attempts(
            more(|of| of.retries) as u64,
            more(|of| of.connect_failures) as u64,
        );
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
            is_impaired: is.status == "down" || is.ejected || avoided.is_some(),
            since_ms: is.since_ms,
            weight: is.weight.into(),
            in_flight: is.in_flight.into(),
            connections: is.connections,
            requests: volume.requests / over,
            failures: attempts.failures / over,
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
