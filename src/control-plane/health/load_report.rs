//! The load that a backend reports about itself, and what it means for the requests that weir sends
//! there.
//!
//! Each source has an adapter that returns a [`LoadReport`]:
//!
//! | source | adapter |
//! |---|---|
//! | a heartbeat, also one that another node passes on | [`super::heartbeat::HeartbeatReport`] |
//! | a metrics page | [`super::metrics::MetricsReader::take`] |
//! | the response to a load probe | [`super::orca::parse`] |
//! | an agent | [`super::agent::AgentState::load_report`] |
//!
//! A report counts the requests of all clients. weir counts its own requests itself, because the
//! requests in a report may have ended long before the next report. Only what exceeds weir's count
//! is taken from the report: the requests of direct clients. They use capacity that weir cannot
//! use, and are part of the load by which backends are compared.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Moment;

/// Maximum response time that a backend may report: a day, in milliseconds. Sums of greater times
/// could exceed the range of numbers.
pub(super) const LATENCY_MAX: f64 = 86_400_000.0;

/// The load that a backend reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LoadReport {
    /// Requests in flight at the backend.
    pub active: Option<f64>,
    /// Number of requests that the backend can have in flight; with more, it is overloaded.
    pub capacity: Option<f64>,
    /// Mean response time, in milliseconds.
    pub latency_ms: Option<f64>,
    /// Processor use: a share, or the number of processors in use.
    pub cpu: Option<f64>,
    /// Memory use: a share, or bytes.
    pub memory: Option<f64>,
}

impl LoadReport {
    /// Adds the figures that only `other` has.
    #[must_use]
    pub fn or(self, other: LoadReport) -> LoadReport {
        LoadReport {
            active: self.active.or(other.active),
            capacity: self.capacity.or(other.capacity),
            latency_ms: self.latency_ms.or(other.latency_ms),
            cpu: self.cpu.or(other.cpu),
            memory: self.memory.or(other.memory),
        }
    }
}

/// The effect of a report on weir's requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReportedLoad {
    /// Number of requests that weir may have in flight at the backend.
    pub room: Option<u32>,
    /// Requests of direct clients in flight at the backend.
    pub others: u32,
}

/// The last report from one source.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LastReport {
    pub report: LoadReport,
    load: ReportedLoad,
    at: Moment,
    valid_for: Duration,
}

impl LastReport {
    /// Records a report that is valid for this time. `own` is the number of requests that weir had
    /// in flight at the backend lately.
    #[must_use]
    pub fn new(mut report: LoadReport, own: u32, at: Moment, valid_for: Duration) -> LastReport {
        report.latency_ms = report.latency_ms.filter(|millis| *millis <= LATENCY_MAX);
        let active = report.active.unwrap_or(0.0) as u32;
        let others = active.saturating_sub(own);
        let room = report.capacity.map(|capacity| match capacity as u32 {
            // Direct clients fill the backend. If weir replaced each of its requests that ends, the
            // backend would stay full.
            capacity if active >= capacity && others > own => 0,
            capacity => capacity.saturating_sub(others),
        });
        LastReport {
            report,
            load: ReportedLoad { room, others },
            at,
            valid_for,
        }
    }

    /// Returns whether the report is still valid.
    #[must_use]
    pub fn is_valid(&self, now: Moment) -> bool {
        now < self.at + self.valid_for
    }

    /// Returns the load while the report is valid. The older the report, the less the requests of
    /// direct clients count.
    #[must_use]
    pub fn load(&self, now: Moment) -> Option<ReportedLoad> {
        let left = (self.at + self.valid_for).saturating_sub(now);
        let weight = left.as_secs_f64() / self.valid_for.as_secs_f64();
        self.is_valid(now).then(|| ReportedLoad {
            others: (f64::from(self.load.others) * weight.min(1.0)).round() as u32,
            ..self.load
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn load(active: f64, capacity: f64, own: u32) -> ReportedLoad {
        let report = LoadReport {
            active: Some(active),
            capacity: Some(capacity),
            ..LoadReport::default()
        };
        let last = LastReport::new(report, own, SECOND, 10 * SECOND);
        last.load(SECOND).unwrap()
    }

    #[test]
    fn requests_of_other_clients_take_room_and_own_ones_do_not() {
        for (active, capacity, own, room, others) in [
            (0.0, 100.0, 0, 100, 0),
            (30.0, 100.0, 30, 100, 0),
            (30.0, 100.0, 10, 80, 20),
            (20.0, 100.0, 30, 100, 0),
            (100.0, 100.0, 0, 0, 100),
            (100.0, 100.0, 8, 0, 92),
            (12.0, 10.0, 0, 0, 12),
            (100.0, 100.0, 100, 100, 0),
            (12.0, 10.0, 12, 10, 0),
            (100.0, 100.0, 80, 80, 20),
            (0.0, 0.0, 0, 0, 0),
        ] {
            let expected = ReportedLoad {
                room: Some(room),
                others,
            };
            assert_eq!(load(active, capacity, own), expected, "{active} {own}");
        }
    }

    #[test]
    fn impossible_response_times_are_ignored() {
        for (latency, expected) in [(5.0, Some(5.0)), (1e308, None), (f64::NAN, None)] {
            let report = LoadReport {
                latency_ms: Some(latency),
                ..LoadReport::default()
            };
            let last = LastReport::new(report, 0, SECOND, SECOND);
            assert_eq!(last.report.latency_ms, expected);
        }
    }

    #[test]
    fn load_of_other_clients_counts_less_with_age_and_ends_with_the_report() {
        let report = LoadReport {
            active: Some(100.0),
            capacity: Some(100.0),
            ..LoadReport::default()
        };
        let last = LastReport::new(report, 0, SECOND, 10 * SECOND);
        let at = |seconds| last.load(seconds * SECOND);
        let full = |others| {
            Some(ReportedLoad {
                room: Some(0),
                others,
            })
        };
        assert_eq!([at(1), at(6), at(10)], [full(100), full(50), full(10)]);
        assert_eq!(at(11), None);
    }
}
