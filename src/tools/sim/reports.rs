//! What simulated backends report to weir's load probes about their latency.

use std::collections::VecDeque;

/// Number of ranges of concurrency: 1, 2 to 3, 4 to 7 requests and so on, and 64 or more.
const CONCURRENCY_BUCKETS: usize = 7;
/// Number of samples kept per backend.
const SAMPLES: usize = 64;
/// Share of a new sample in the mean of its range, once there are several.
const SAMPLE_SHARE: f64 = 0.1;

/// The responses of backends to probes.
#[derive(Default)]
pub(super) struct Reports {
    samples: Vec<VecDeque<(u32, f64)>>,
}

impl Reports {
    pub(super) fn new(backends: usize) -> Reports {
        Reports {
            samples: vec![VecDeque::new(); backends],
        }
    }

    /// Records a finished request that found `met` others at its backend when it arrived.
    pub(super) fn note(&mut self, backend: usize, met: u32, took: f64) {
        let Some(samples) = self.samples.get_mut(backend) else {
            return;
        };
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back((met, took));
    }

    /// Estimates the latency of one more request: the mean of requests that found a similar number
    /// of others. If there are none, uses the nearest range of concurrency with samples; if that
    /// range is higher, the estimate is lowered, to no less than half.
    pub(super) fn latency(&self, backend: usize, in_flight: u32) -> f64 {
        let mut means = [(0.0, 0_u32); CONCURRENCY_BUCKETS];
        for (met, took) in &self.samples[backend] {
            let (mean, count) = &mut means[bucket_index(met + 1)];
            *count += 1;
            *mean += (took - *mean) * SAMPLE_SHARE.max(1.0 / f64::from(*count));
        }
        let wanted = bucket_index(in_flight + 1);
        let seen = (0..CONCURRENCY_BUCKETS).filter(|bucket| means[*bucket].1 > 0);
        let nearest = seen.min_by_key(|bucket| bucket.abs_diff(wanted));
        nearest.map_or(0.0, |nearest| {
            let (mean, _) = means[nearest];
            let fewer = f64::from(in_flight + 1) / f64::from(1_u32 << nearest);
            if nearest > wanted {
                mean * fewer.max(0.5)
            } else {
                mean
            }
        })
    }
}

fn bucket_index(requests: u32) -> usize {
    (requests.max(1).ilog2() as usize).min(CONCURRENCY_BUCKETS - 1)
}
