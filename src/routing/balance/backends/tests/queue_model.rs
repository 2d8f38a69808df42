//! Model checking (`loom`) of the queue: runs its real code over instrumented locks and atomics,
//! through the possible interleavings of several workers.
//!
//! A waiting worker sleeps without a time limit, so a unit of capacity that is not offered to it
//! causes a deadlock, which `loom` reports.

use std::task::{Wake, Waker};

use loom::sync;
use loom::sync::Arc;
use loom::sync::atomic::{AtomicU32, Ordering};
use loom::thread;
use weir_base::id::{GroupSlot, WorkerId};
use weir_base::slab::Key;
use weir_config::{Priority, QueueOrder};

use crate::backends::queue::FreedCapacity;
use crate::backends::queue::SubqueueId;
use crate::backends::queue::claim::{Claim, UrlName};

// The real source file, compiled with the types of `loom` instead of those of `std`.
#[expect(
    clippy::duplicate_mod,
    reason = "the same code, with the atomics of loom"
)]
#[path = "../queue/wait_queue.rs"]
#[expect(dead_code, unreachable_pub, reason = "the model uses a part of it")]
mod queue;

use queue::{InFlightGuard, Ticket, TicketRequest, WaitQueue, Waiter, Wakeups};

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

    /// Ends a request, which releases two kinds of capacity.
    fn give_back(&self, in_flight: InFlightGuard) {
        drop(in_flight);
        self.taken.fetch_sub(1, Ordering::AcqRel);
        self.queue.release(FreedCapacity::Request);
        self.queue.release(FreedCapacity::Connection);
    }

    /// Serves one request as a worker does, in a queue with room for `max`. Returns false if the
    /// request is rejected.
    fn serve(&self, request: TicketRequest, max: u32) -> bool {
        let is_first = self.queue.is_empty() || !self.queue.has_subqueue(request.subqueue);
        if is_first && self.take() {
            self.give_back(self.queue.count_in_flight(&request.claim));
            return true;
        }
        let sleep = std::sync::Arc::new(Sleep(sync::Notify::new()));
        let wakeups = Wakeups::new(Waker::from(std::sync::Arc::clone(&sleep)));
        let Ok(ticket) = self.queue.enter(request, &wakeups, max) else {
            return false;
        };
        loop {
            while let Some(wakeup) = wakeups.pop() {
                if wakeup.is_displaced {
                    return false;
                }
                if self.take() {
                    let in_flight = self.queue.count_in_flight(&request.claim);
                    ticket.served(0);
                    self.give_back(in_flight);
                    return true;
                }
                ticket.wait_again(&wakeup);
            }
            if wakeups.may_sleep() {
                sleep.0.wait();
            }
        }
    }

    /// Adds a ticket that has found no capacity.
    fn wait(&self, request: TicketRequest) -> (Ticket, Wakeups) {
        let wakeups = Wakeups::new(Waker::noop().clone());
        let ticket = self.queue.enter(request, &wakeups, 9).expect("room");
        while let Some(wakeup) = wakeups.pop() {
            ticket.wait_again(&wakeup);
        }
        (ticket, wakeups)
    }
}

/// Returns the request of a worker with a key of its own, in the subqueue of `subqueue_of`.
fn request(worker: u16, subqueue_of: u16, priority: Priority) -> TicketRequest {
    TicketRequest {
        subqueue: SubqueueId {
            worker: Some(WorkerId(subqueue_of)),
            ..SubqueueId::new(GroupSlot(0))
        },
        waiter: Waiter::Client(Key::new(worker.into(), 0)),
        claim: Claim::from_hash(worker.into(), priority),
        url: UrlName::default(),
        order: QueueOrder::Newest,
        now_micros: 0,
    }
}

fn check(model: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(2);
    // Three threads have more interleavings than a test has time for.
    builder.max_permutations = Some(5_000);
    builder.checkpoint_interval = 1_000;
    builder.check(model);
}

/// Lets three workers share one unit of capacity; returns whether each request was served.
fn serve_together(requests: [TicketRequest; 3], max: u32) -> [bool; 3] {
    let node = Arc::new(Node::default());
    let [first, second] = [requests[1], requests[2]].map(|request| {
        let node = Arc::clone(&node);
        thread::spawn(move || node.serve(request, max))
    });
    let own = node.serve(requests[0], max);
    let [first, second] = [first, second].map(|worker| worker.join().expect("no panic"));
    assert_eq!(node.queue.len(), 0);
    [own, first, second]
}

#[test]
#[ignore = "takes a while"]
fn every_worker_gets_the_capacity_that_others_release() {
    for last_subqueue in [0, 1] {
        check(move || {
            let requests = [
                request(0, 0, Priority::Normal),
                request(1, 0, Priority::Low),
                request(2, last_subqueue, Priority::Normal),
            ];
            assert_eq!(serve_together(requests, 9), [true; 3]);
        });
    }
}

#[test]
#[ignore = "takes a while"]
fn displaced_request_learns_of_it_and_takes_no_capacity_with_it() {
    check(|| {
        let requests = [
            request(0, 0, Priority::Low),
            request(1, 0, Priority::Normal),
            request(2, 0, Priority::High),
        ];
        let served = serve_together(requests, 1);
        assert!(served.contains(&true));
    });
}

#[test]
fn worker_that_frees_a_place_cannot_take_it_from_a_key_with_fewer_requests() {
    check(|| {
        let node = Arc::new(Node::default());
        let [busy, other] = [0, 1].map(|worker| request(worker, worker, Priority::Normal));
        assert!(node.take());
        let [ending, _staying] = [(); 2].map(|()| node.queue.count_in_flight(&busy.claim));
        let (other_ticket, other_wakeups) = node.wait(other);
        let (busy_ticket, busy_wakeups) = node.wait(busy);

        let shared = Arc::clone(&node);
        let other_worker = thread::spawn(move || {
            if other_wakeups.pop().is_none() {
                return Some(other_ticket);
            }
            assert!(shared.take());
            other_ticket.served(0);
            None
        });
        node.give_back(ending);
        while let Some(wakeup) = busy_wakeups.pop() {
            assert!(!node.take(), "the place belongs to the other key");
            busy_ticket.wait_again(&wakeup);
        }
        other_worker.join().expect("no panic");
    });
}
