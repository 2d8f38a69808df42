//! Whether a group copes without its ejected backends.
//!
//! A group is *strained* if the backends that remain fail, hang or are full. Most backends have no
//! configured limit, so a full one shows only in its response times. A wrong verdict is cheap: it
//! sends one request a second to each ejected backend.

use std::collections::BTreeMap;
use std::time::Duration;

use weir_balance::backends::breaker::Overflow;
use weir_balance::table::{Backend, Group};
use weir_base::fault::Fault;
use weir_base::id::BackendSlot;

use crate::Moment;
use crate::tracker::outlier_inputs::BackendTotals;

/// Time between two readings of the counters.
const READ_EVERY: Duration = Duration::from_millis(400);

/// Number of requests that a verdict needs. Until then, the previous one stays.
const REQUESTS_MIN: u64 = 5;

/// The backends fail if more than this percentage of their attempts does.
const FAILED_PERCENT_MAX: u64 = 20;

/// The backends are full if responses take twice the usual time, and this much more.
const DELAY_MICROS_MAX: f64 = 250_000.0;

/// The traffic of a group since one of its backends was ejected.
pub(crate) struct GroupStrain {
    /// The mean response time before the ejection, if there was a response.
    usual_micros: Option<f64>,
    read_at: Moment,
    /// The counters of the backends that were in rotation at the last reading.
    readings: BTreeMap<BackendSlot, StrainReading>,
    /// The number of requests that had found no place in the queue by then.
    overflows: u64,
    window: StrainWindow,
    is_strained: bool,
}

struct StrainReading {
    totals: BackendTotals,
    /// The requests in flight, plus all whose clients have left.
    unfinished: u64,
}

/// The traffic since the last verdict.
#[derive(Default)]
struct StrainWindow {
    attempts: u64,
    failures: u64,
    responses: u64,
    micros: f64,
    /// The change of [`StrainReading::unfinished`].
    unfinished: i64,
}

impl GroupStrain {
    pub(crate) fn new(group: &Group, now: Moment) -> GroupStrain {
        let readings = read_backends(group);
        let mut history = StrainWindow::default();
        for reading in readings.values() {
            history.add(reading.totals, BackendTotals::default());
        }
        GroupStrain {
            usual_micros: history.mean_micros(),
            read_at: now,
            readings,
            overflows: group.breaker.overflows.read(Overflow::Pending),
            window: StrainWindow::default(),
            is_strained: false,
        }
    }

    /// Adds the latest traffic, and reports whether the group is strained.
    pub(crate) fn judge(&mut self, group: &Group, now: Moment) -> bool {
        if now < self.read_at + READ_EVERY {
            return self.is_strained;
        }
        self.read_at = now;
        for (slot, before) in std::mem::replace(&mut self.readings, read_backends(group)) {
            if let Some(reading) = self.readings.get(&slot) {
                self.window.add(reading.totals, before.totals);
                self.window.unfinished += reading
                    .unfinished
                    .wrapping_sub(before.unfinished)
                    .cast_signed();
            }
        }
        if let Some(is_strained) = self.window.verdict(self.usual_micros) {
            self.is_strained = is_strained;
            self.usual_micros = self.usual_micros.or(self.window.mean_micros());
            self.window = StrainWindow::default();
        }
        let overflows = group.breaker.overflows.read(Overflow::Pending);
        self.is_strained |= overflows > self.overflows || !group.queue.waiting.is_empty();
        self.overflows = overflows;
        self.is_strained
    }
}

impl StrainWindow {
    fn add(&mut self, totals: BackendTotals, before: BackendTotals) {
        let sample = totals.since(before);
        let (responses, micros) = totals.responses_since(before);
        self.attempts += sample.requests;
        self.failures += sample.failures;
        self.responses += responses;
        self.micros += micros;
    }

    fn mean_micros(&self) -> Option<f64> {
        (self.responses > 0).then(|| self.micros / self.responses as f64)
    }

    /// Returns whether this traffic shows strain; `None` if there is too little of it.
    fn verdict(&self, usual_micros: Option<f64>) -> Option<bool> {
        let unfinished = u64::try_from(self.unfinished).unwrap_or(0);
        if self.attempts.max(unfinished) < REQUESTS_MIN {
            return None;
        }
        let fails = self.failures * 100 > self.attempts * FAILED_PERCENT_MAX;
        let hangs = unfinished > self.attempts;
        let is_full = self
            .mean_micros()
            .zip(usual_micros)
            .is_some_and(|(mean, usual)| mean > 2.0 * usual + DELAY_MICROS_MAX);
        Some(fails || hangs || is_full)
    }
}

impl From<&Backend> for StrainReading {
    fn from(backend: &Backend) -> StrainReading {
        let mut unfinished = u64::from(backend.load.in_flight());
        for worker in backend.stats.iter() {
            unfinished += worker.faults[Fault::ClientAborted as usize].read();
            unfinished += worker.faults[Fault::DeadlineExceeded as usize].read();
        }
        StrainReading {
            totals: BackendTotals::from_stats(&backend.stats),
            unfinished,
        }
    }
}

fn read_backends(group: &Group) -> BTreeMap<BackendSlot, StrainReading> {
    group
        .backends
        .iter()
        .filter(|backend| backend.is_in_rotation())
        .map(|backend| (backend.slot, backend.into()))
        .collect()
}
