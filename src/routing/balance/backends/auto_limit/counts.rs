//! What is counted about requests. Times are in seconds.

use std::iter::Sum;
use std::ops::{AddAssign, Mul};

use weir_base::key_load::DEMAND_COUNTS;

use super::harm::Tolerance;

/// Reports count in thousandths.
pub(super) const REPORT_SCALE: f32 = 1000.0;

/// Times are measured in this unit before their logarithm is taken, so that it is never negative.
const TIME_UNIT: f32 = 0.001;

/// The requests of some period. Counts of several clients, URL classes or nodes can be added up.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestCounts {
    pub(super) sent: f32,
    pub(super) ended: f32,
    /// The time that they have spent in the backends, even after their clients had left.
    pub(super) busy: f32,
    pub(super) prompt: f32,
    pub(super) late: f32,
    /// Those whose clients have left, unless they did so at once.
    pub(super) lost: f32,
    /// The responses that are no cache hits, and the sum of the logarithms of their times.
    pub(super) responses: f32,
    log_time: f32,
    log_time_squared: f32,
}

impl RequestCounts {
    /// Returns the counts of `rate` requests a second that each take this `time`.
    pub(super) fn steady(rate: f32, time: f32, late_share: f32) -> RequestCounts {
        let mut one = RequestCounts {
            sent: 1.0,
            ended: 1.0,
            busy: time,
            prompt: 1.0 - late_share,
            late: late_share,
            ..RequestCounts::default()
        };
        one.add_response(time, 1.0);
        one * rate
    }

    pub(super) fn add_response(&mut self, time: f32, weight: f32) {
        self.responses += weight;
        let log_time = (time / TIME_UNIT).max(1.0).ln();
        self.log_time += weight * log_time;
        self.log_time_squared += weight * log_time * log_time;
    }

    /// Returns the geometric mean of the response times, which a few long polls hardly change.
    pub(super) fn typical_time(self) -> Option<f32> {
        (self.responses > 1e-6)
            .then(|| TIME_UNIT * (self.log_time / self.responses).min(20.0).exp())
    }

    /// Returns the variance of the logarithms of the response times.
    pub(super) fn spread(self) -> f32 {
        let responses = self.responses.max(1e-6);
        self.log_time_squared / responses - (self.log_time / responses).powi(2)
    }

    /// Returns the mean time in a backend, by Little's law.
    pub(super) fn mean_time(self) -> f32 {
        self.busy / self.sent.max(self.ended).max(1e-6)
    }

    pub(super) fn judged(self) -> f32 {
        self.prompt + self.late
    }

    pub(super) fn late_share(self) -> f32 {
        self.late / self.judged().max(1e-6)
    }

    pub(super) fn tolerance(self) -> Tolerance {
        Tolerance {
            late: self.late_share(),
            lost: self.lost / self.sent.max(1e-6),
        }
    }

    pub(super) fn to_report(self) -> [u32; DEMAND_COUNTS] {
        self.to_array()
            .map(|count| (count * REPORT_SCALE).round() as u32)
    }

    pub(super) fn from_report(counts: [u32; DEMAND_COUNTS]) -> RequestCounts {
        let mut counts = RequestCounts::from_array(counts.map(|count| count as f32 / REPORT_SCALE));
        // Rounding must not leave times without their responses.
        if counts.responses == 0.0 {
            counts.log_time = 0.0;
            counts.log_time_squared = 0.0;
        }
        counts
    }

    fn to_array(self) -> [f32; DEMAND_COUNTS] {
        [
            self.sent,
            self.ended,
            self.busy,
            self.prompt,
            self.late,
            self.lost,
            self.responses,
            self.log_time,
            self.log_time_squared,
        ]
    }

    fn from_array(counts: [f32; DEMAND_COUNTS]) -> RequestCounts {
        let [
            sent,
            ended,
            busy,
            prompt,
            late,
            lost,
            responses,
            log_time,
            log_time_squared,
        ] = counts;
        RequestCounts {
            sent,
            ended,
            busy,
            prompt,
            late,
            lost,
            responses,
            log_time,
            log_time_squared,
        }
    }
}

impl AddAssign for RequestCounts {
    fn add_assign(&mut self, other: RequestCounts) {
        let mut sums = self.to_array();
        for (sum, count) in sums.iter_mut().zip(other.to_array()) {
            *sum += count;
        }
        *self = RequestCounts::from_array(sums);
    }
}

impl Mul<f32> for RequestCounts {
    type Output = RequestCounts;

    fn mul(self, factor: f32) -> RequestCounts {
        RequestCounts::from_array(self.to_array().map(|count| count * factor))
    }
}

impl Sum for RequestCounts {
    fn sum<I: Iterator<Item = RequestCounts>>(parts: I) -> RequestCounts {
        let mut sum = RequestCounts::default();
        for part in parts {
            sum += part;
        }
        sum
    }
}
