//! The descriptors and the memory of the node, as known to a worker.
//!
//! The control thread samples them once a second for all workers, so a worker whose node has enough
//! of everything needs no system call besides those of its ring. A worker takes a sample itself
//! where the next one would come too late: close to a limit, with many more connections than at the
//! last sample, or when the control thread is silent.

use std::sync::Arc;

use weir_base::time::ticks::TICK_MILLIS;
use weir_runtime::process::resource_usage::{ResourceSample, ResourceSampler};

/// Number of new connections after which a worker takes a sample itself. Each connection may hold a
/// whole request head, so a memory limit of a few dozen MiB can be reached within a second.
const RUSH: usize = 64;

/// Number of ticks until a worker stops waiting for the sample that the control thread takes every
/// second.
const SILENCE: u64 = 3000 / TICK_MILLIS;

/// The latest sample known to a worker.
pub(crate) struct ResourceUsage {
    gauges: Arc<ResourceSampler>,
    sample: ResourceSample,
    /// The tick at which the sample was received; `conns` is this worker's connection count at that
    /// time.
    tick: u64,
    conns: Option<usize>,
}

impl ResourceUsage {
    pub(crate) fn new(gauges: Arc<ResourceSampler>) -> ResourceUsage {
        ResourceUsage {
            gauges,
            sample: ResourceSample::default(),
            tick: 0,
            conns: None,
        }
    }

    /// Returns the current resource usage for a worker with `conns` connections. If the worker is
    /// `near` a limit, the value is exact.
    pub(crate) fn sample(&mut self, tick: u64, conns: usize, near: bool) -> ResourceSample {
        let is_rush = self.conns.is_none_or(|before| conns >= before + RUSH);
        let latest = self.gauges.latest();
        let is_new = latest.number != self.sample.number;
        let sample = if near || is_rush || (!is_new && tick >= self.tick + SILENCE) {
            self.gauges.read()
        } else if is_new {
            latest
        } else {
            return self.estimate(conns);
        };
        (self.sample, self.tick, self.conns) = (sample, tick, Some(conns));
        sample
    }

    /// Returns the last sample, adjusted by the connections this worker has opened and closed
    /// since.
    fn estimate(&self, conns: usize) -> ResourceSample {
        let before = self.conns.unwrap_or(conns);
        let (open, most) = self.sample.descriptors;
        let open = (open + conns as u64).saturating_sub(before as u64);
        ResourceSample {
            descriptors: (open, most),
            ..self.sample
        }
    }

    pub(crate) fn counts_sockets(&self) -> bool {
        self.gauges.counts_sockets()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gauging() -> (Arc<ResourceSampler>, ResourceUsage) {
        let gauges = Arc::new(ResourceSampler::open());
        (Arc::clone(&gauges), ResourceUsage::new(gauges))
    }

    #[test]
    fn a_worker_with_enough_reads_nothing_itself() {
        let (gauges, mut gauging) = gauging();
        assert_eq!(
            gauging.sample(0, 0, false).number,
            1,
            "nobody has read before"
        );
        for second in 1..100 {
            let read = gauges.read();
            for tick in 0..10 {
                let seen = gauging.sample(second * 100 + tick * 10, 50, false);
                assert_eq!(seen.number, read.number);
            }
            assert_eq!(gauges.latest(), read);
        }
    }

    #[test]
    fn it_reads_when_the_others_would_be_late() {
        let (gauges, mut gauging) = gauging();
        gauging.sample(0, 10, false);
        assert_eq!(gauging.sample(10, 10, true).number, 2, "near an end");
        assert_eq!(gauging.sample(20, 10 + RUSH - 1, false).number, 2);
        assert_eq!(gauging.sample(20, 10 + RUSH, false).number, 3, "a rush");
        assert_eq!(gauging.sample(20 + SILENCE - 1, 80, false).number, 3);
        assert_eq!(gauging.sample(20 + SILENCE, 80, false).number, 4, "silence");
        assert_eq!(gauges.latest().number, 4);
    }

    #[test]
    fn what_it_opened_since_counts() {
        let (_, mut gauging) = gauging();
        let (open, most) = gauging.sample(0, 10, false).descriptors;
        assert_eq!(gauging.sample(1, 40, false).descriptors, (open + 30, most));
        assert_eq!(gauging.sample(2, 9, false).descriptors, (open - 1, most));
    }
}
