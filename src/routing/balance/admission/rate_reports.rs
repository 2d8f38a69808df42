//! The requests that rate limits have admitted, on their way from the workers to the other
//! nodes of the cluster.
//!
//! The queue is short, because a late report is of little use. While it is full, workers divide
//! limits among the nodes instead, so a flood neither takes memory nor lifts a limit.
//!
//! Requests at high rates are summed up for each client, and the largest sums are sent first.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::{Mutex, MutexGuard};
use weir_base::counted_request::CountedRequest;

/// Number of reports at which the queue is full. Workers that add one at the same instant exceed it
/// by one each.
pub(super) const REPORTS_MAX: usize = 256;

/// The same for sums.
const SUMS_MAX: usize = 8192;

/// A queue of reports, from all workers to one reader.
#[derive(Default)]
pub struct RateReports {
    queue: Mutex<ReportQueue>,
    /// Read without the lock, so that rejected requests never take it.
    is_full: AtomicBool,
    are_sums_full: AtomicBool,
}

#[derive(Default)]
struct ReportQueue {
    reports: Vec<CountedRequest>,
    sums: BTreeMap<u64, CountedRequest>,
    reader: Option<Waker>,
}

impl RateReports {
    pub(super) fn has_room(&self) -> bool {
        !self.is_full.load(Ordering::Relaxed)
    }

    pub(super) fn push(&self, report: CountedRequest) {
        let mut queue = self.queue.lock();
        queue.reports.push(report);
        let is_full = queue.reports.len() >= REPORTS_MAX;
        self.is_full.store(is_full, Ordering::Relaxed);
        wake_reader(queue);
    }

    pub(super) fn has_room_for_sums(&self) -> bool {
        !self.are_sums_full.load(Ordering::Relaxed)
    }

    pub(super) fn add_to_sum(&self, report: CountedRequest) {
        let mut queue = self.queue.lock();
        queue
            .sums
            .entry(report.hash)
            .and_modify(|sum| sum.interval_micros += report.interval_micros)
            .or_insert(report);
        if queue.sums.len() >= SUMS_MAX {
            self.are_sums_full.store(true, Ordering::Relaxed);
        }
        wake_reader(queue);
    }

    /// Removes and returns at most `max` reports and sums. If there are none, the next one wakes
    /// the task.
    pub fn poll_take(&self, context: &mut Context<'_>, max: usize) -> Poll<Vec<CountedRequest>> {
        let mut queue = self.queue.lock();
        if queue.reports.is_empty() && queue.sums.is_empty() {
            queue.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let count = queue.reports.len().min(max - queue.sums.len().min(max / 2));
        let mut taken: Vec<_> = queue.reports.drain(..count).collect();
        taken.extend(queue.take_largest_sums(max - count));
        self.is_full.store(false, Ordering::Relaxed);
        self.are_sums_full.store(false, Ordering::Relaxed);
        Poll::Ready(taken)
    }
}

impl ReportQueue {
    /// Also drops the smallest sums if they pile up. Those clients are the furthest from their
    /// limits, and must not cause the limits of all to be divided.
    fn take_largest_sums(&mut self, count: usize) -> Vec<CountedRequest> {
        let mut sums: Vec<_> = self.sums.values().copied().collect();
        if sums.len() > SUMS_MAX / 2 {
            sums.select_nth_unstable_by_key(SUMS_MAX / 2, |sum| Reverse(sum.interval_micros));
            for sum in sums.drain(SUMS_MAX / 2..) {
                self.sums.remove(&sum.hash);
            }
        }
        if sums.len() > count {
            sums.select_nth_unstable_by_key(count, |sum| Reverse(sum.interval_micros));
            sums.truncate(count);
        }
        for sum in &sums {
            self.sums.remove(&sum.hash);
        }
        sums
    }
}

fn wake_reader(mut queue: MutexGuard<'_, ReportQueue>) {
    let reader = queue.reader.take();
    drop(queue);
    if let Some(reader) = reader {
        reader.wake();
    }
}
