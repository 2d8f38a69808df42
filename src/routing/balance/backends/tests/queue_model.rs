//! Model checking (`loom`) of the queue: runs its real code over instrumented locks and atomics,
//! through the possible interleavings of several workers.
//!
//! The workers share one unit of capacity, and each needs it once. A waiting worker sleeps without
//! a time limit, so a unit that is not offered to it causes a deadlock, which `loom` reports.

use std::task::{Wake, Waker};

use loom::sync;
use loom::sync::Arc;
use loom::sync::atomic::{AtomicU32, Ordering};
use loom::thread;
use weir_base::id::GroupSlot;
use weir_base::slab::Key;

use crate::backends::limit;

// The real source file, compiled with the types of `loom` instead of those of `std`.
#[expect(
    clippy::duplicate_mod,
    reason = "the same code, with the atomics of loom"
)]
#[path = "../queue.rs"]
#[expect(dead_code, unreachable_pub, reason = "the model uses a part of it")]
mod queue;

use queue::{Calls, WaitQueue, Waiter};

/// Lets a worker sleep until it is woken.
struct Sleep(sync::Notify);

impl Wake for Sleep {
    fn wake(self: std::sync::Arc<Self>) {
        self.0.notify();
    }
}

/// The state that the workers share.
#[derive(Default)]
struct Node {
    queue: WaitQueue,
    /// Units of capacity in use.
    taken: AtomicU32,
}

impl Node {
    fn take(&self) -> bool {
        let take = |taken: u32| (taken == 0).then_some(1);
        let taken = self
            .taken
            .fetch_update(Ordering::AcqRel, Ordering::Relaxed, take);
        taken.is_ok()
    }

    fn give_back(&self) {
        self.taken.fetch_sub(1, Ordering::AcqRel);
        self.queue.release();
    }

    /// Serves one request, as a worker does.
    fn serve(&self, worker: u32) {
        let line = (GroupSlot(0), false, None);
        let is_first = self.queue.is_empty() || !self.queue.has_line(line);
        if is_first && self.take() {
            return self.give_back();
        }
        let sleep = std::sync::Arc::new(Sleep(sync::Notify::new()));
        let calls = Calls::new(Waker::from(std::sync::Arc::clone(&sleep)));
        let waiter = Waiter::Client(Key::new(worker, 0));
        let ticket = self.queue.enter(line, waiter, &calls, 9);
        let ticket = ticket.expect("room");
        loop {
            while let Some(call) = calls.pop() {
                if self.take() {
                    ticket.served();
                    return self.give_back();
                }
                ticket.wait_again(&call);
            }
            if calls.may_sleep() {
                sleep.0.wait();
            }
        }
    }
}

#[test]
fn every_worker_gets_the_capacity_that_others_release() {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(2);
    // Three threads have more interleavings than a test has time for.
    model.max_permutations = Some(20_000);
    model.check(|| {
        let node = Arc::new(Node::default());
        let others = (1..3).map(|worker| {
            let node = Arc::clone(&node);
            thread::spawn(move || node.serve(worker))
        });
        let others: Vec<_> = others.collect();
        node.serve(0);
        for other in others {
            other.join().expect("no panic");
        }
        assert_eq!(node.queue.len(), 0);
    });
}
