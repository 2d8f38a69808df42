//! The values that workers, the control thread and other nodes exchange about a group with
//! `requests_max = "auto"`.

use std::ops::AddAssign;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Shorter response times count as this long. They vary by large factors for reasons other than
/// overload, and no client gives up because of them.
const TIME_MIN_MICROS: u64 = 5_000;

/// Logarithms are stored as multiples of the inverse of this number.
const LOG_SCALE: f64 = 256.0;

/// Number of bits for the sum of logarithms. The count has the others.
const SUM_BITS: u32 = 38;

/// A number of durations and their geometric mean.
///
/// Both fit into one word, and two sets are joined by adding their words. So a worker records a
/// response with one atomic addition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeSamples(u64);

impl TimeSamples {
    /// Returns a set of one duration.
    #[must_use]
    pub fn from_micros(micros: u64) -> TimeSamples {
        let log = (micros.max(TIME_MIN_MICROS) as f64).ln() * LOG_SCALE;
        TimeSamples(1 << SUM_BITS | (log + 0.5) as u64)
    }

    #[must_use]
    pub fn from_bits(bits: u64) -> TimeSamples {
        TimeSamples(bits)
    }

    #[must_use]
    pub fn to_bits(self) -> u64 {
        self.0
    }

    #[must_use]
    pub fn count(self) -> u32 {
        (self.0 >> SUM_BITS) as u32
    }

    /// Returns the geometric mean, or `None` if the set is empty.
    #[must_use]
    pub fn typical(self) -> Option<Duration> {
        let sum = self.0 & ((1 << SUM_BITS) - 1);
        let count = Some(self.count()).filter(|count| *count > 0)?;
        let micros = (sum as f64 / f64::from(count) / LOG_SCALE).exp() as u64;
        // The bits may come from another node.
        let micros = micros.clamp(TIME_MIN_MICROS, u32::MAX.into());
        Some(Duration::from_micros(micros))
    }
}

impl AddAssign for TimeSamples {
    fn add_assign(&mut self, other: TimeSamples) {
        self.0 = self.0.wrapping_add(other.0);
    }
}

/// The usage observed by one node, or by all nodes together, since the previous reading.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LimitUsage {
    /// Requests that a backend has now, without having sent a response head.
    pub in_flight: u32,
    /// Requests that wait because of the limit.
    pub waiting: u32,
    /// The times until the heads of responses arrived.
    pub responded: TimeSamples,
    /// The times after which the client or a timeout ended requests that had no response.
    pub abandoned: TimeSamples,
}

impl AddAssign for LimitUsage {
    fn add_assign(&mut self, other: LimitUsage) {
        self.in_flight = self.in_flight.saturating_add(other.in_flight);
        self.waiting = self.waiting.saturating_add(other.waiting);
        self.responded += other.responded;
        self.abandoned += other.abandoned;
    }
}

/// The state of the controller. Another node or process can resume from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitState {
    /// The limit for all nodes together; `None` while the backends keep up.
    pub limit: Option<u32>,
    /// The typical response time of backends that have no queue.
    pub base: Option<Duration>,
    /// The last `base` that a probe has confirmed.
    pub confirmed_base: Option<Duration>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typical_time_is_the_geometric_mean() {
        let mut times = TimeSamples::default();
        assert_eq!(times.typical(), None);
        for micros in [10_000, 1_000_000, 0, 2_000_000] {
            times += TimeSamples::from_micros(micros);
        }
        assert_eq!(times.count(), 4);
        let typical = times.typical().unwrap().as_secs_f64();
        assert!((typical - 0.1).abs() < 0.001, "{typical}");
    }
}
