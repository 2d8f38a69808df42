//! Tests of the queue on one thread; `queue_model` runs it on several.

use std::iter::from_fn;
use std::sync::Arc;
use std::task::Waker;

use weir_base::id::GroupSlot;
use weir_base::slab::Key;
use weir_config::{Priority, QueueOrder};

use crate::backends::limit::{LimitCounter, Limited};
use crate::backends::queue::claim::Claim;
use crate::backends::queue::{
    Call, Calls, FreedCapacity, LineId, Ticket, TicketRequest, WaitQueue, Waiter,
};

pub(super) const LINE: LineId = (GroupSlot(0), false, None);

/// Returns the request of a client without a key.
pub(super) fn request(line: LineId, client: u32) -> TicketRequest {
    TicketRequest {
        line,
        waiter: Waiter::Client(Key::new(client, 0)),
        claim: Claim::anonymous(Priority::Normal),
        order: QueueOrder::Auto,
        now_micros: 0,
    }
}

struct Worker {
    queue: WaitQueue,
    calls: Calls,
}

impl Worker {
    fn new() -> Worker {
        Worker {
            queue: WaitQueue::default(),
            calls: Calls::new(Waker::noop().clone()),
        }
    }

    /// Adds a ticket that found no capacity.
    fn wait(&self, line: LineId, client: u32) -> Ticket {
        let ticket = self.enter(line, client);
        for call in self.called() {
            ticket.wait_again(&call);
        }
        ticket
    }

    fn enter(&self, line: LineId, client: u32) -> Ticket {
        let ticket = self.queue.enter(request(line, client), &self.calls, 4);
        ticket.expect("room")
    }

    fn called(&self) -> Vec<Call> {
        from_fn(|| self.calls.pop()).collect()
    }

    fn called_clients(&self) -> Vec<u32> {
        let client = |call: &Call| match call.waiter {
            Waiter::Client(key) => key.index(),
            Waiter::Listener(_) => unreachable!(),
        };
        self.called().iter().map(client).collect()
    }
}

#[test]
fn released_capacity_goes_to_the_oldest_ticket() {
    let worker = Worker::new();
    let tickets = [1, 2, 3].map(|client| worker.wait(LINE, client));
    worker.queue.release(FreedCapacity::Request);
    assert_eq!(worker.called_clients(), [1]);
    worker.queue.release(FreedCapacity::Request);
    assert_eq!(worker.called_clients(), [2]);
    drop(tickets);
    assert!(worker.queue.is_empty() && !worker.queue.has_line(LINE));
}

#[test]
fn first_ticket_looks_for_capacity_that_was_free_before() {
    let worker = Worker::new();
    let first = worker.enter(LINE, 1);
    let _second = worker.enter(LINE, 2);
    let calls = worker.called();
    assert_eq!(calls.len(), 2, "nothing is known about the capacity");
    first.wait_again(&calls[0]);
    let _third = worker.enter(LINE, 3);
    assert!(worker.called().is_empty(), "there is none");
}

#[test]
fn capacity_of_a_called_ticket_that_leaves_goes_to_the_next() {
    let worker = Worker::new();
    let mut tickets = [1, 2].map(|client| Some(worker.wait(LINE, client)));
    worker.queue.release(FreedCapacity::Request);
    assert_eq!(worker.called_clients(), [1]);
    tickets[0] = None;
    assert_eq!(worker.called_clients(), [2]);
    tickets[1].take().expect("a ticket").served(0);
    assert!(worker.called().is_empty());
}

#[test]
fn place_that_a_ticket_cannot_use_goes_to_the_next_when_it_leaves() {
    let worker = Worker::new();
    let [first, _second, third] = [1, 2, 3].map(|client| worker.wait(LINE, client));
    worker.queue.release(FreedCapacity::Request);
    first.wait_again(&worker.called()[0]);
    drop(third);
    assert!(worker.called().is_empty());
    drop(first);
    assert_eq!(worker.called_clients(), [2]);
}

#[test]
fn call_is_repeated_if_capacity_was_released_meanwhile() {
    let worker = Worker::new();
    let ticket = worker.wait(LINE, 1);
    worker.queue.release(FreedCapacity::Request);
    let first = worker.called();
    worker.queue.release(FreedCapacity::Request);
    ticket.wait_again(&first[0]);
    let second = worker.called();
    assert!(ticket.is_called(&second[0]));
    ticket.wait_again(&second[0]);
    assert!(worker.called().is_empty());
}

#[test]
fn spare_capacity_goes_to_the_next_ticket() {
    let worker = Worker::new();
    let _first = worker.wait(LINE, 1);
    worker.queue.release(FreedCapacity::Request);
    worker.queue.release(FreedCapacity::Request);
    assert_eq!(worker.called_clients(), [1]);
    let _second = worker.enter(LINE, 2);
    let _third = worker.enter(LINE, 3);
    assert_eq!(worker.called_clients(), [2]);
}

#[test]
fn new_capacity_of_unknown_size_is_offered_to_all() {
    let worker = Worker::new();
    let _tickets = [1, 2, 3].map(|client| worker.wait(LINE, client));
    worker.queue.open();
    assert_eq!(worker.called_clients(), [1, 2, 3]);
}

#[test]
fn requests_of_another_line_do_not_wait_behind() {
    let worker = Worker::new();
    let subset = (GroupSlot(1), false, None);
    let ticket = worker.wait(subset, 1);
    assert!(worker.queue.has_line(subset) && !worker.queue.has_line(LINE));
    let _other = worker.wait(LINE, 2);
    worker.queue.release(FreedCapacity::Request);
    let [call] = worker.called()[..] else {
        panic!("one place, one call");
    };
    ticket.wait_again(&call);
    assert_eq!(worker.called_clients(), [2]);
}

#[test]
fn releases_of_different_kinds_are_offered_one_after_the_other() {
    let worker = Worker::new();
    let [first, second, _third] = [1, 2, 3].map(|client| worker.wait(LINE, client));
    worker.queue.release(FreedCapacity::Request);
    worker.queue.release(FreedCapacity::Connection);
    assert_eq!(worker.called_clients(), [1]);
    first.served(0);
    assert_eq!(worker.called_clients(), [2], "there may be two places");
    second.served(0);
    assert_eq!(worker.called_clients(), [3]);
}

#[test]
fn queue_is_bounded() {
    let worker = Worker::new();
    let mut tickets = Vec::from([1, 2, 3, 4].map(|client| worker.wait(LINE, client)));
    let enter = || worker.queue.enter(request(LINE, 5), &worker.calls, 4);
    assert!(enter().is_err());
    tickets.pop();
    assert!(enter().is_ok());
}

#[test]
fn returned_permit_calls_the_oldest_ticket() {
    let worker = Worker::new();
    let gate = Arc::new(LimitCounter::of_backend(&worker.queue));
    let permit = gate.take(Limited::Requests, 1).expect("a permit");
    let _ticket = worker.wait(LINE, 7);
    assert!(gate.take(Limited::Requests, 1).is_err());
    drop(permit);
    assert_eq!(worker.called_clients(), [7]);
    assert!(gate.take(Limited::Requests, 1).is_ok());
}

#[test]
fn call_from_one_queue_is_not_for_a_ticket_of_another() {
    let previous = Worker::new();
    let ticket = previous.enter(LINE, 1);
    let call = previous.called()[0];
    assert!(ticket.is_called(&call));
    assert!(!Worker::new().enter(LINE, 1).is_called(&call));
}
