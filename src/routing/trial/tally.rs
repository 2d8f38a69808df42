//! Counts the requests of one site or group during a trial, for each cell of clients.
//!
//! All workers add to the same counters, so that the memory does not grow with their number: 26 KB
//! from the first request on. They seldom meet, because clients are spread over hundreds of cells.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use strum::VariantArray;
use weir_telemetry::outcome::OutcomeKind;

use crate::judge::{CellCounts, TrialMeasure, TrialSample, latency_score};
use crate::split::{CELLS_MAX, CELLS_ON_TRIAL, ClientCell};

/// A request, as far as it is judged.
#[derive(Clone, Copy, Debug)]
pub struct JudgedRequest {
    pub result: OutcomeKind,
    /// Time until the response began.
    pub micros: u64,
}

/// The requests of one site or group.
#[derive(Default)]
pub struct TrialTally {
    cells: OnceLock<Box<[CellCounters]>>,
    /// The longest time that a request on trial has taken, in microseconds.
    slowest: AtomicU64,
    /// For each measure, a request on trial that shows it.
    examples: Mutex<[Option<String>; TrialMeasure::VARIANTS.len()]>,
}

#[derive(Default)]
struct CellCounters {
    requests: AtomicU64,
    errors: AtomicU64,
    rejections: AtomicU64,
    unanswered: AtomicU64,
    latency_scores: AtomicU64,
}

impl TrialTally {
    /// Counts a request. `describe` is called if the request is kept as an example.
    pub fn count(&self, cell: ClientCell, request: JudgedRequest, describe: impl Fn() -> String) {
        let cells = self
            .cells
            .get_or_init(|| (0..CELLS_MAX).map(|_| CellCounters::default()).collect());
        let counters = &cells[cell.0];
        counters.requests.fetch_add(1, Relaxed);
        let score = latency_score(request.micros);
        counters.latency_scores.fetch_add(score, Relaxed);
        let harm = match request.result {
            OutcomeKind::Served => None,
            OutcomeKind::Failed | OutcomeKind::Shed => {
                Some((&counters.errors, TrialMeasure::Errors))
            }
            OutcomeKind::ClientError | OutcomeKind::Rejected => {
                Some((&counters.rejections, TrialMeasure::Rejections))
            }
            // The sides may differ in what a usual wait is, so every client that leaves counts.
            OutcomeKind::Cancelled | OutcomeKind::Abandoned => {
                Some((&counters.unanswered, TrialMeasure::Unanswered))
            }
        };
        if let Some((counter, _)) = harm {
            counter.fetch_add(1, Relaxed);
        }
        if !cell.is_on_trial() {
            return;
        }
        if let Some((_, measure)) = harm {
            self.keep_example(measure, &describe);
        }
        if request.micros > self.slowest.load(Relaxed) {
            self.slowest.store(request.micros, Relaxed);
            self.keep_example(TrialMeasure::Latency, &describe);
        }
    }

    fn keep_example(&self, measure: TrialMeasure, describe: &dyn Fn() -> String) {
        // A worker never waits: another request will do as well.
        if let Some(mut examples) = self.examples.try_lock() {
            examples[measure as usize] = Some(describe());
        }
    }

    /// Returns the last request on trial that failed or was rejected, or the slowest one.
    #[must_use]
    pub fn example(&self, measure: TrialMeasure) -> Option<String> {
        self.examples.lock()[measure as usize].clone()
    }

    /// Returns what has been counted so far.
    #[must_use]
    pub fn sample(&self) -> TrialSample {
        let Some(cells) = self.cells.get() else {
            return TrialSample::default();
        };
        let (on_trial, others) = cells.split_at(CELLS_ON_TRIAL);
        let on_trial = on_trial.iter().filter_map(CellCounters::read).collect();
        let others = others.iter().filter_map(CellCounters::read).collect();
        TrialSample { on_trial, others }
    }
}

impl CellCounters {
    /// Returns the counts; `None` without requests.
    fn read(&self) -> Option<CellCounts> {
        let requests = self.requests.load(Relaxed);
        (requests > 0).then(|| CellCounts {
            requests,
            errors: self.errors.load(Relaxed),
            rejections: self.rejections.load(Relaxed),
            unanswered: self.unanswered.load(Relaxed),
            latency_scores: self.latency_scores.load(Relaxed),
        })
    }
}
