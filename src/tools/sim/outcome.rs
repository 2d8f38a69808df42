//! The results of one run.

use hdrhistogram::Histogram;
use strum::{IntoStaticStr, VariantArray};
use weir_base::fault::Fault;

/// The reason why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Failed {
    /// The client stopped waiting.
    ClientLeft,
    /// The circuit breaker of the group was open, or a limit of the group was reached.
    #[strum(serialize = "breaker")]
    Closed,
    /// The response was an error.
    Error,
    /// The queue of the group was full, or the request waited there for too long.
    #[strum(serialize = "group_full")]
    Full,
    /// No backend could be chosen.
    #[strum(serialize = "no_backend")]
    NoBackend,
    /// The node that handled the request was lost.
    NodeLost,
    /// No connection could be established.
    Refused,
    /// The response timed out.
    #[strum(serialize = "timeout")]
    TimedOut,
}

impl Failed {
    /// Converts a fault of weir to a reason.
    pub(super) fn from_fault(fault: Fault) -> Failed {
        match fault {
            Fault::BreakerOpen | Fault::BreakerOverflow => Failed::Closed,
            Fault::ConnectFailed => Failed::Refused,
            Fault::UpstreamTimeout => Failed::TimedOut,
            Fault::UpstreamBadResponse => Failed::Error,
            _ => Failed::NoBackend,
        }
    }

    /// Returns the name used in output.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A finished request, for detailed output.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FinishedRequest {
    /// Number of the request, from 0, in the order of arrival.
    pub number: u64,
    /// Index of its kind in the scenario.
    pub kind: usize,
    /// Time of arrival in seconds.
    pub arrived: f64,
    /// The balancer that handled the request, usually a node.
    pub balancer: u32,
    /// The last backend that the request was sent to.
    pub backend: Option<u32>,
    pub retries: u8,
    /// Seconds until it was sent to that backend.
    pub waited: f64,
    /// Seconds until the head of the response.
    pub took: f64,
    /// The reason, if the request failed.
    pub failed: Option<Failed>,
    /// True if its client has left, and weir counts that as not served.
    pub is_abandoned: bool,
}

/// The results of one kind of requests in the measured interval.
pub struct KindOutcome {
    pub name: String,
    pub requests: u64,
    /// Durations in microseconds of the requests that succeeded.
    pub times: Histogram<u64>,
}

impl KindOutcome {
    pub(super) fn new(name: &str) -> KindOutcome {
        KindOutcome {
            name: name.to_owned(),
            requests: 0,
            times: histogram(),
        }
    }

    pub(super) fn note(&mut self, took: f64, failed: Option<Failed>) {
        self.requests += 1;
        if failed.is_none() {
            self.times.saturating_record(micros(took));
        }
    }

    /// Returns the share of successful requests.
    #[must_use]
    pub fn availability(&self) -> f64 {
        self.times.len() as f64 / self.requests.max(1) as f64
    }

    /// Returns the duration, in seconds, that this share of the successful requests did not exceed.
    #[must_use]
    pub fn quantile(&self, share: f64) -> f64 {
        self.times.value_at_quantile(share) as f64 / 1e6
    }
}

/// The results of a run. Except for `kinds`, they cover only the kinds that are measured.
pub struct RunResult {
    pub seed: u64,
    /// Requests in the measured interval.
    pub requests: u64,
    /// Successful requests.
    pub responded: u64,
    /// Failed requests, by [`Failed`].
    pub failed: [u64; Failed::VARIANTS.len()],
    /// Attempts beyond the first.
    pub retries: u64,
    /// Attempts, the first included.
    pub attempts: u64,
    /// Attempts at a backend in another zone than the node.
    pub across_zones: u64,
    /// Durations in microseconds of requests that succeeded, timed out or were given up.
    pub times: Histogram<u64>,
    sum: f64,
    timed: u64,
    /// Length of the measured interval in seconds.
    pub seconds: f64,
    /// Attempts by backend.
    pub picks: Vec<u64>,
    /// Attempts by backend in the current window.
    window: Vec<u64>,
    /// Finished windows in which a backend had less than a fifth of its share.
    lopsided_windows: u64,
    /// The results of each kind of requests.
    pub kinds: Vec<KindOutcome>,
    /// Share of its own cores that each backend used.
    pub utilisation: Vec<f64>,
    pub weights: Vec<u16>,
    /// The last time at which a node had an adaptive limit.
    pub limited_until: Option<f64>,
    /// The first time at which a node held requests back, and when the backends had finished those
    /// from before.
    pub held_since: Option<f64>,
    pub drained_at: f64,
}

/// The longest duration that is recorded exactly: an hour, in microseconds.
const LONGEST: u64 = 3_600_000_000;

/// The length of a window, in attempts for each backend.
const WINDOW_TURNS: u64 = 45;

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LONGEST, 3).expect("the bounds are sound")
}

fn micros(seconds: f64) -> u64 {
    (seconds * 1e6).round().max(1.0) as u64
}

impl RunResult {
    pub(super) fn new(seed: u64, seconds: f64, weights: Vec<u16>) -> RunResult {
        RunResult {
            seed,
            requests: 0,
            responded: 0,
            failed: [0; Failed::VARIANTS.len()],
            retries: 0,
            attempts: 0,
            across_zones: 0,
            times: histogram(),
            sum: 0.0,
            timed: 0,
            seconds,
            picks: vec![0; weights.len()],
            window: vec![0; weights.len()],
            lopsided_windows: 0,
            kinds: Vec::new(),
            utilisation: Vec::new(),
            weights,
            limited_until: None,
            held_since: None,
            drained_at: 0.0,
        }
    }

    pub(super) fn note(&mut self, took: f64, failed: Option<Failed>) {
        self.requests += 1;
        match failed {
            None => self.responded += 1,
            Some(failed) => self.failed[failed as usize] += 1,
        }
        if matches!(failed, None | Some(Failed::TimedOut | Failed::ClientLeft)) {
            self.times.saturating_record(micros(took));
            self.sum += took;
            self.timed += 1;
        }
    }

    /// Returns the duration, in seconds, that this share of the requests did not exceed.
    #[must_use]
    pub(crate) fn quantile(&self, share: f64) -> f64 {
        self.times.value_at_quantile(share) as f64 / 1e6
    }

    pub(super) fn count_attempt(&mut self, backend: usize) {
        self.attempts += 1;
        self.picks[backend] += 1;
        self.window[backend] += 1;
        if self.attempts.is_multiple_of(self.window_length()) {
            let is_lopsided = shares(&self.window, &self.weights).any(|share| share < 0.2);
            self.lopsided_windows += u64::from(is_lopsided);
            self.window.fill(0);
        }
    }

    fn window_length(&self) -> u64 {
        WINDOW_TURNS * self.picks.len() as u64
    }

    /// Returns the share of the windows in which a backend had less than a fifth of its fair share.
    /// Totals hide it if backends take all traffic in turns.
    #[must_use]
    pub fn lopsided(&self) -> f64 {
        self.lopsided_windows as f64 / (self.attempts / self.window_length()).max(1) as f64
    }

    /// Returns the share of the least used backend, as a multiple of its fair share.
    #[must_use]
    pub(crate) fn share_min(&self) -> f64 {
        self.shares().fold(f64::INFINITY, f64::min)
    }

    /// Returns the longest duration in seconds.
    #[must_use]
    pub(crate) fn longest(&self) -> f64 {
        self.times.max() as f64 / 1e6
    }

    /// Returns the mean duration in seconds.
    #[must_use]
    pub(crate) fn mean(&self) -> f64 {
        self.sum / self.timed.max(1) as f64
    }

    /// Returns the share of successful requests.
    #[must_use]
    pub fn availability(&self) -> f64 {
        self.responded as f64 / self.requests.max(1) as f64
    }

    /// Returns the successful requests per second.
    #[must_use]
    pub fn throughput(&self) -> f64 {
        self.responded as f64 / self.seconds
    }

    /// Returns the share of the busiest backend, as a multiple of its fair share.
    #[must_use]
    pub(crate) fn imbalance(&self) -> f64 {
        self.shares().fold(0.0, f64::max)
    }

    /// Returns the share of each backend, as a multiple of its fair share.
    pub fn shares(&self) -> impl Iterator<Item = f64> {
        shares(&self.picks, &self.weights)
    }

    /// Returns the highest utilisation of a backend.
    #[must_use]
    pub(crate) fn utilisation_max(&self) -> f64 {
        self.utilisation.iter().copied().fold(0.0, f64::max)
    }

    /// Returns the mean utilisation of the backends.
    #[must_use]
    pub fn utilisation_mean(&self) -> f64 {
        let sum: f64 = self.utilisation.iter().sum();
        sum / self.utilisation.len().max(1) as f64
    }
}

fn shares(picks: &[u64], weights: &[u16]) -> impl Iterator<Item = f64> {
    let all: u64 = picks.iter().sum();
    let weight_total: u64 = weights.iter().map(|weight| u64::from(*weight)).sum();
    let fair = all.max(1) as f64 / weight_total.max(1) as f64;
    let each = picks.iter().zip(weights);
    each.map(move |(picks, weight)| *picks as f64 / (fair * f64::from(*weight).max(1.0)))
}
