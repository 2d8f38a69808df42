//! The time series of a family: sets of labels, each with the objects whose values it adds up.

use std::collections::BTreeMap;

use strum::VariantArray;
use weir_base::fault::Fault;
use weir_state::Word;

use crate::exposition::page::MetricsWriter;
use crate::totals::sum_by_key;

/// Bounds for listeners: 0.5 ms to 67 s, doubling.
pub(super) const LISTENER_BOUNDS: [u64; 18] = powers_of_two(9, 1);

/// Bounds for backends: 1 ms to 67 s, each four times the previous one. There are half as many as
/// for listeners, because there are many backends.
pub(super) const BACKEND_BOUNDS: [u64; 9] = powers_of_two(10, 2);

/// Bounds for the time that a worker itself takes: 4 us to 66 ms, each four times the previous one.
pub(super) const ADDED_BOUNDS: [u64; 8] = powers_of_two(2, 2);

const fn powers_of_two<const N: usize>(first: u32, step: u32) -> [u64; N] {
    let mut bounds = [0; N];
    let mut exponent = first;
    let mut index = 0;
    while index < N {
        bounds[index] = 1 << exponent;
        exponent += step;
        index += 1;
    }
    bounds
}

/// Objects by their formatted labels. Objects with the same labels are added up.
pub(super) type SeriesByLabels<'a, T> = BTreeMap<String, Vec<&'a T>>;

impl MetricsWriter {
    /// Writes a sample for each series.
    pub(super) fn sums<T>(&mut self, series: &SeriesByLabels<'_, T>, value: impl Fn(&T) -> u64) {
        self.known(series, MetricsWriter::sample, |object| Some(value(object)));
    }

    /// Writes a sample, with `write`, for each series in which some object has a value.
    pub(super) fn known<T>(
        &mut self,
        series: &SeriesByLabels<'_, T>,
        write: fn(&mut MetricsWriter, &str, u64),
        value: impl Fn(&T) -> Option<u64>,
    ) {
        for (labels, objects) in series {
            let values = objects.iter().filter_map(|object| value(object));
            if let Some(sum) = values.reduce(|sum, value| sum + value) {
                write(self, labels, sum);
            }
        }
    }

    /// Writes a sample for each series and status code.
    pub(super) fn codes<T>(
        &mut self,
        series: &SeriesByLabels<'_, T>,
        counts: fn(&T) -> &BTreeMap<u16, u64>,
    ) {
        for (labels, objects) in series {
            let counts = objects.iter().flat_map(|object| counts(object));
            for (code, count) in sum_by_key(counts.map(|(code, count)| (*code, *count))) {
                self.sample_with_code(&[labels], code, count);
            }
        }
    }

    /// Writes a sample for each series and each fault that has occurred at least `least` times.
    pub(super) fn faults<T>(
        &mut self,
        series: &SeriesByLabels<'_, T>,
        least: u64,
        counts: fn(&T) -> &BTreeMap<Word, u64>,
    ) {
        for (labels, objects) in series {
            for fault in Fault::VARIANTS {
                let sum = objects
                    .iter()
                    .filter_map(|object| counts(object).get(fault.name()))
                    .sum();
                if sum >= least {
                    self.sample_by(labels, "fault", fault.name(), sum);
                }
            }
        }
    }
}
