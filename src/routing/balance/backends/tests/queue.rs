//! Tests of the queue on one thread; `queue_model` runs it on several.

use std::iter::from_fn;
use std::sync::Arc;
use std::task::Waker;

use weir_base::id::{BackendSlot, GroupSlot};
use weir_base::slab::Key;
use weir_config::{Priority, QueueOrder};

use crate::backends::limit::{LimitCounter, Limited};
use crate::backends::queue::claim::{Claim, UrlName};
use crate::backends::queue::{
    FreedCapacity, SubqueueId, Ticket, TicketRequest, WaitQueue, Waiter, Wakeup, Wakeups,
};

pub(super) const SUBQUEUE: SubqueueId = SubqueueId::new(GroupSlot(0));

/// Returns the request of a client without a key.
pub(super) fn request(subqueue: SubqueueId, client: u32) -> TicketRequest {
    TicketRequest {
        subqueue,
        waiter: Waiter::Client(Key::new(client, 0)),
        claim: Claim::anonymous(Priority::Normal),
        url: UrlName::default(),
        order: QueueOrder::Auto,
        now_micros: 0,
    }
}

struct Worker {
    queue: WaitQueue,
    wakeups: Wakeups,
}

impl Worker {
    fn new() -> Worker {
        Worker {
            queue: WaitQueue::default(),
            wakeups: Wakeups::new(Waker::noop().clone()),
        }
    }

    /// Adds a ticket that found no capacity.
    fn wait(&self, subqueue: SubqueueId, client: u32) -> Ticket {
        let ticket = self.enter(subqueue, client);
        for wakeup in self.woken() {
            ticket.wait_again(&wakeup);
        }
        ticket
    }

    fn enter(&self, subqueue: SubqueueId, client: u32) -> Ticket {
        let ticket = self
            .queue
            .enter(request(subqueue, client), &self.wakeups, 4);
        ticket.expect("room")
    }

    fn woken(&self) -> Vec<Wakeup> {
        from_fn(|| self.wakeups.pop()).collect()
    }

    fn woken_clients(&self) -> Vec<u32> {
        let client = |wakeup: &Wakeup| match wakeup.waiter {
            Waiter::Client(key) => key.index(),
            Waiter::Listener(_) => unreachable!(),
        };
        self.woken().iter().map(client).collect()
    }
}

#[test]
fn released_capacity_goes_to_the_oldest_ticket() {
    let worker = Worker::new();
    let tickets = [1, 2, 3].map(|client| worker.wait(SUBQUEUE, client));
    worker.queue.release(FreedCapacity::Request);
    assert_eq!(worker.woken_clients(), [1]);
    worker.queue.release(FreedCapacity::Request);
    assert_eq!(worker.woken_clients(), [2]);
    drop(tickets);
    assert!(worker.queue.is_empty() && !worker.queue.has_subqueue(SUBQUEUE));
}

#[test]
fn first_ticket_looks_for_capacity_that_was_free_before() {
    let worker = Worker::new();
    let first = worker.enter(SUBQUEUE, 1);
    let _second = worker.enter(SUBQUEUE, 2);
    let wakeups = worker.woken();
    assert_eq!(wakeups.len(), 2, "nothing is known about the capacity");
    first.wait_again(&wakeups[0]);
    let _third = worker.enter(SUBQUEUE, 3);
    assert!(worker.woken().is_empty(), "there is none");
}

#[test]
fn capacity_of_a_woken_ticket_that_leaves_goes_to_the_next() {
    let worker = Worker::new();
    let mut tickets = [1, 2].map(|client| Some(worker.wait(SUBQUEUE, client)));
    worker.queue.release(FreedCapacity::Request);
    assert_eq!(worker.woken_clients(), [1]);
    tickets[0] = None;
    assert_eq!(worker.woken_clients(), [2]);
    tickets[1].take().expect("a ticket").served(0);
    assert!(worker.woken().is_empty());
}

#[test]
fn place_that_a_ticket_cannot_use_goes_to_the_next_when_it_leaves() {
    let worker = Worker::new();
    let [first, _second, third] = [1, 2, 3].map(|client| worker.wait(SUBQUEUE, client));
    worker.queue.release(FreedCapacity::Request);
    first.wait_again(&worker.woken()[0]);
    drop(third);
    assert!(worker.woken().is_empty());
    drop(first);
    assert_eq!(worker.woken_clients(), [2]);
}

#[test]
fn wakeup_is_repeated_if_capacity_was_released_meanwhile() {
    let worker = Worker::new();
    let ticket = worker.wait(SUBQUEUE, 1);
    worker.queue.release(FreedCapacity::Request);
    let first = worker.woken();
    worker.queue.release(FreedCapacity::Request);
    ticket.wait_again(&first[0]);
    let second = worker.woken();
    assert!(ticket.is_woken_by(&second[0]));
    ticket.wait_again(&second[0]);
    assert!(worker.woken().is_empty());
}

#[test]
fn spare_capacity_goes_to_the_next_ticket() {
    let worker = Worker::new();
    let _first = worker.wait(SUBQUEUE, 1);
    worker.queue.release(FreedCapacity::Request);
    worker.queue.release(FreedCapacity::Request);
    assert_eq!(worker.woken_clients(), [1]);
    let _second = worker.enter(SUBQUEUE, 2);
    let _third = worker.enter(SUBQUEUE, 3);
    assert_eq!(worker.woken_clients(), [2]);
}

#[test]
fn new_capacity_of_unknown_size_is_offered_to_all() {
    let worker = Worker::new();
    let _tickets = [1, 2, 3].map(|client| worker.wait(SUBQUEUE, client));
    worker.queue.open();
    assert_eq!(worker.woken_clients(), [1, 2, 3]);
}

#[test]
fn requests_of_another_subqueue_do_not_wait_behind() {
    let worker = Worker::new();
    let subset = SubqueueId::new(GroupSlot(1));
    let ticket = worker.wait(subset, 1);
    assert!(worker.queue.has_subqueue(subset) && !worker.queue.has_subqueue(SUBQUEUE));
    let _other = worker.wait(SUBQUEUE, 2);
    worker.queue.release(FreedCapacity::Request);
    let [wakeup] = worker.woken()[..] else {
        panic!("one place, one wakeup");
    };
    ticket.wait_again(&wakeup);
    assert_eq!(worker.woken_clients(), [2]);
}

#[test]
fn releases_of_different_kinds_are_offered_one_after_the_other() {
    let worker = Worker::new();
    let [first, second, _third] = [1, 2, 3].map(|client| worker.wait(SUBQUEUE, client));
    worker.queue.release(FreedCapacity::Request);
    worker.queue.release(FreedCapacity::Connection);
    assert_eq!(worker.woken_clients(), [1]);
    first.served(0);
    assert_eq!(worker.woken_clients(), [2], "there may be two places");
    second.served(0);
    assert_eq!(worker.woken_clients(), [3]);
}

#[test]
fn queue_is_bounded() {
    let worker = Worker::new();
    let mut tickets = Vec::from([1, 2, 3, 4].map(|client| worker.wait(SUBQUEUE, client)));
    let enter = || worker.queue.enter(request(SUBQUEUE, 5), &worker.wakeups, 4);
    assert!(enter().is_err());
    tickets.pop();
    assert!(enter().is_ok());
}

#[test]
fn returned_permit_wakes_the_oldest_ticket() {
    let worker = Worker::new();
    let gate = Arc::new(LimitCounter::for_group(&worker.queue));
    let permit = gate.take(Limited::Requests, 1).expect("a permit");
    let _ticket = worker.wait(SUBQUEUE, 7);
    assert!(gate.take(Limited::Requests, 1).is_err());
    drop(permit);
    assert_eq!(worker.woken_clients(), [7]);
    assert!(gate.take(Limited::Requests, 1).is_ok());
}

#[test]
fn wakeup_from_one_queue_is_not_for_a_ticket_of_another() {
    let previous = Worker::new();
    let ticket = previous.enter(SUBQUEUE, 1);
    let wakeup = previous.woken()[0];
    assert!(ticket.is_woken_by(&wakeup));
    assert!(!Worker::new().enter(SUBQUEUE, 1).is_woken_by(&wakeup));
}

#[test]
fn place_at_a_backend_wakes_only_those_who_can_use_it() {
    let at = |slot| SubqueueId {
        backend: Some(BackendSlot(slot)),
        ..SUBQUEUE
    };
    let worker = Worker::new();
    let _first = worker.wait(at(1), 1);
    let mut second = worker.wait(at(2), 2);
    worker
        .queue
        .release_at(FreedCapacity::Request, BackendSlot(3));
    assert_eq!(worker.woken(), []);
    worker
        .queue
        .release_at(FreedCapacity::Request, BackendSlot(2));
    let woken = worker.woken();
    assert!(woken.len() == 1 && second.is_woken_by(&woken[0]));

    // Its backend has gone down, so any other will do.
    second.wait_for(None, &woken[0]);
    second.wait_again(&worker.woken()[0]);
    assert!(!worker.queue.has_subqueue(at(2)));
    worker
        .queue
        .release_at(FreedCapacity::Request, BackendSlot(3));
    assert_eq!(worker.woken_clients(), [2]);
}
