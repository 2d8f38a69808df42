//! Decides whether the clients on trial see more errors or higher latency than the others.
//!
//! Each cell of clients gives one value for each measure, however many requests it has made. The
//! change does harm if the cells on trial rank higher than chance explains, and the difference is
//! large enough to matter.

use std::fmt;
use std::time::Duration;

use strum::VariantArray;

use crate::rank_test::p_value;

/// The highest probability that a change without any effect is found to do harm, over all looks,
/// measures, sites, groups and nodes of a trial.
const FALSE_ALARM: f64 = 0.01;

/// Interval between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Number of early looks that together get half as much of [`FALSE_ALARM`] as all interim looks.
const EARLY_LOOKS: f64 = 6.0;

/// Minimum number of clients on each side, for a change to be found harmless.
pub const CLIENTS_MIN: usize = 10;

/// Minimum number of requests on each side, for a change to be found harmless.
pub const REQUESTS_MIN: u64 = 300;

/// Maximum number of requests of one cell that count towards [`REQUESTS_MIN`].
const REQUESTS_PER_CELL_MAX: u64 = 50;

/// The rise in the share of errors or rejections that is tolerated: 0.1 percentage points.
const SHARE_TOLERANCE: f64 = 0.001;

/// The same for unanswered requests. It is larger, because their share rises with the latency.
const UNANSWERED_TOLERANCE: f64 = 0.01;

/// The factor by which latency may rise.
const LATENCY_TOLERANCE: f64 = 1.25;

/// Added to each latency, so that differences of microseconds do not count.
const LATENCY_OFFSET_MICROS: f64 = 1000.0;

/// The score of a latency is its logarithm in steps of this many for each factor of e.
const SCORE_STEPS: f64 = 1024.0;

/// A figure by which both sides are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum TrialMeasure {
    Errors,
    Rejections,
    /// Requests whose clients left before the response, or have waited long for it.
    Unanswered,
    Latency,
}

/// One examination of everything that has been counted since the trial began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrialLook {
    /// During the trial; the first has the number 1.
    Interim(u32),
    Last,
}

/// The result of one look at one site or group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrialFinding {
    Harmless,
    /// No harm has shown, but with so few clients or requests it might not.
    TooLittleTraffic,
    Worse(TrialMeasure),
}

/// The requests of one site or group: the cells that have any.
#[derive(Clone, Debug, Default)]
pub struct TrialSample {
    pub(crate) on_trial: Vec<CellCounts>,
    pub(crate) others: Vec<CellCounts>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CellCounts {
    pub(crate) requests: u64,
    pub(crate) errors: u64,
    pub(crate) rejections: u64,
    pub(crate) unanswered: u64,
    pub(crate) latency_scores: u64,
}

/// The figures of one side. Every cell of clients weighs the same, like in the test.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ClientFigures {
    /// The number of cells with requests; there are at least as many clients.
    pub clients: usize,
    pub requests: u64,
    /// From 0 to 1.
    pub errors: f64,
    /// From 0 to 1.
    pub rejections: f64,
    /// From 0 to 1.
    pub unanswered: f64,
    /// The geometric mean, in microseconds.
    pub latency_micros: f64,
}

impl TrialLook {
    /// Returns the looks of a trial, each with its time since the start.
    pub fn schedule(duration: Duration) -> impl Iterator<Item = (Duration, TrialLook)> {
        (1..)
            .map(|number| (LOOK_EVERY * number, TrialLook::Interim(number)))
            .take_while(move |(at, _)| *at < duration)
            .chain([(duration, TrialLook::Last)])
    }

    /// Returns the p-value below which one measure counts as worse, if this many sites and groups
    /// are compared on all nodes together.
    ///
    /// The last look gets half of the permitted false alarms. The interim looks get less and less
    /// of the other half, so that it lasts for a trial of any length.
    #[must_use]
    pub fn significance(self, comparisons: usize) -> f64 {
        let part = match self {
            TrialLook::Interim(number) => {
                let step = f64::from(number) + EARLY_LOOKS;
                EARLY_LOOKS / ((step - 1.0) * step)
            }
            TrialLook::Last => 1.0,
        };
        FALSE_ALARM / 2.0 * part / (comparisons.max(1) * TrialMeasure::VARIANTS.len()) as f64
    }
}

impl TrialSample {
    /// Compares both sides; `significance` is that of the look.
    #[must_use]
    pub fn judge(&self, significance: f64) -> TrialFinding {
        let mut measures = TrialMeasure::VARIANTS.iter().copied();
        match measures.find(|measure| self.is_worse(*measure, significance)) {
            Some(measure) => TrialFinding::Worse(measure),
            None if self.has_enough_traffic() => TrialFinding::Harmless,
            None => TrialFinding::TooLittleTraffic,
        }
    }

    fn is_worse(&self, measure: TrialMeasure, significance: f64) -> bool {
        let on_trial = measure.values(&self.on_trial);
        let others = measure.values(&self.others);
        mean(&on_trial) - mean(&others) > measure.tolerance()
            && p_value(&on_trial, &others) < significance
    }

    /// Reports whether a change that is not found to do harm may be accepted.
    #[must_use]
    pub fn has_enough_traffic(&self) -> bool {
        [&self.on_trial, &self.others].iter().all(|cells| {
            let requests = cells
                .iter()
                .map(|cell| cell.requests.min(REQUESTS_PER_CELL_MAX));
            cells.len() >= CLIENTS_MIN && requests.sum::<u64>() >= REQUESTS_MIN
        })
    }

    /// Returns the figures of the clients on trial, and those of the others.
    #[must_use]
    pub fn figures(&self) -> [ClientFigures; 2] {
        [&self.on_trial, &self.others].map(|cells| {
            let latency = mean(&TrialMeasure::Latency.values(cells));
            ClientFigures {
                clients: cells.len(),
                requests: cells.iter().map(|cell| cell.requests).sum(),
                errors: mean(&TrialMeasure::Errors.values(cells)),
                rejections: mean(&TrialMeasure::Rejections.values(cells)),
                unanswered: mean(&TrialMeasure::Unanswered.values(cells)),
                latency_micros: (latency.exp() - LATENCY_OFFSET_MICROS).max(0.0),
            }
        })
    }

    /// Returns a sentence that compares both sides by one measure.
    #[must_use]
    pub fn describe(&self, measure: TrialMeasure) -> String {
        let [on_trial, others] = self.figures();
        let ours = measure.text(&on_trial);
        let theirs = measure.text(&others);
        format!("{measure} {ours} on trial ({on_trial}), {theirs} for the others ({others})")
    }
}

impl TrialMeasure {
    /// Returns the value of each cell: a share, or the mean logarithm of its latencies.
    fn values(self, cells: &[CellCounts]) -> Vec<f64> {
        let values = cells.iter().map(|cell| {
            let sum = match self {
                TrialMeasure::Errors => cell.errors as f64,
                TrialMeasure::Rejections => cell.rejections as f64,
                TrialMeasure::Unanswered => cell.unanswered as f64,
                TrialMeasure::Latency => cell.latency_scores as f64 / SCORE_STEPS,
            };
            sum / cell.requests as f64
        });
        values.collect()
    }

    /// Returns the difference between mean values that does not matter, however certain it is.
    fn tolerance(self) -> f64 {
        match self {
            TrialMeasure::Errors | TrialMeasure::Rejections => SHARE_TOLERANCE,
            TrialMeasure::Unanswered => UNANSWERED_TOLERANCE,
            TrialMeasure::Latency => LATENCY_TOLERANCE.ln(),
        }
    }

    fn text(self, figures: &ClientFigures) -> String {
        match self {
            TrialMeasure::Errors => format!("{:.1} %", 100.0 * figures.errors),
            TrialMeasure::Rejections => format!("{:.1} %", 100.0 * figures.rejections),
            TrialMeasure::Unanswered => format!("{:.1} %", 100.0 * figures.unanswered),
            TrialMeasure::Latency => format!("{:.1} ms", figures.latency_micros / 1000.0),
        }
    }
}

impl fmt::Display for ClientFigures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} requests from {} clients",
            self.requests, self.clients
        )
    }
}

/// Returns the score of a latency, which is added up for each cell.
pub(crate) fn latency_score(micros: u64) -> u64 {
    ((micros as f64 + LATENCY_OFFSET_MICROS).ln() * SCORE_STEPS) as u64
}

/// Returns the mean; 0 without values.
fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len().max(1) as f64
}
