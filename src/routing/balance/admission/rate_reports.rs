//! The requests that small rate limits have admitted, on their way from the workers to the other
//! nodes of the cluster.
//!
//! The queue is short, because a late report is of little use. While it is full, workers divide
//! limits among the nodes instead, so a flood neither takes memory nor lifts a limit.

use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use weir_base::counted_request::CountedRequest;

/// Number of reports at which the queue is full. Workers that add one at the same instant exceed it
/// by one each.
pub(super) const REPORTS_MAX: usize = 256;

/// A queue of reports, from all workers to one reader.
#[derive(Default)]
pub struct RateReports {
    queue: Mutex<ReportQueue>,
    /// Read without the lock, so that rejected requests never take it.
    is_full: AtomicBool,
}

#[derive(Default)]
struct ReportQueue {
    reports: Vec<CountedRequest>,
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
        let reader = queue.reader.take();
        drop(queue);
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    /// Removes and returns the oldest reports, at most `max`. If there are none, the next one wakes
    /// the task.
    pub fn poll_take(&self, context: &mut Context<'_>, max: usize) -> Poll<Vec<CountedRequest>> {
        let mut queue = self.queue.lock();
        let count = queue.reports.len().min(max);
        if count == 0 {
            queue.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        self.is_full.store(false, Ordering::Relaxed);
        Poll::Ready(queue.reports.drain(..count).collect())
    }
}
