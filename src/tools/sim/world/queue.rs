//! Requests that wait for a backend, in weir's own queue.

use std::net::Ipv4Addr;

use weir_balance::backends::queue::claim::Claim;
use weir_balance::backends::queue::{SubqueueId, TicketRequest, Waiter};
use weir_balance::table::Group;
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_config::{Priority, QueueOrder};

use super::{Event, Request, World};
use crate::outcome::Failed;

impl Request {
    /// Returns the claim of a client whose address stands for the key of the request.
    pub(super) fn claim(&self, group: &Group) -> Claim {
        let client = Ipv4Addr::from_bits(self.key as u32).into();
        let fairness = &group.queue.fairness;
        fairness.claim_of_client(Some(client), Priority::Normal)
    }
}

impl World<'_> {
    /// Returns whether a new request must wait because others do.
    pub(super) fn must_wait(&self, id: u32) -> bool {
        let balancer = &self.balancers[self.requests[id as usize].balancer as usize];
        !balancer.group().queue.waiting.is_empty()
    }

    /// Queues a request, or rejects it if the queue is full.
    pub(super) fn enqueue(&mut self, id: u32) {
        let now_micros = self.micros();
        let request = &mut self.requests[id as usize];
        let group = self.balancers[request.balancer as usize].group();
        let limits = &group.queue.limits;
        let ticket_request = TicketRequest {
            subqueue: SubqueueId::new(group.slot),
            waiter: Waiter::Client(Key::new(id, 0)),
            claim: request.claim(group),
            order: limits.order.unwrap_or(QueueOrder::Auto),
            now_micros,
        };
        let queue = &group.queue.waiting;
        let Ok(ticket) = queue.enter(ticket_request, &self.wakeups, limits.length_max) else {
            return self.over(id, Some(Failed::Full));
        };
        request.ticket = Some(ticket);
        request.attempts.wait();
        let end = self.now + limits.timeout.as_secs_f64();
        self.events.add(end, Event::WaitEnds(id, request.number));
    }

    /// Rejects the request with this number, if it is still in the queue.
    pub(super) fn end_wait(&mut self, id: u32, number: u64) {
        let request = &self.requests[id as usize];
        if request.number == number && request.ticket.is_some() {
            self.over(id, Some(Failed::Full));
        }
    }

    /// Lets the requests that a queue has woken look for a backend again.
    pub(super) fn follow_wakeups(&mut self) {
        while self.wakeups.are_expected()
            && let Some(wakeup) = self.wakeups.pop()
        {
            let Waiter::Client(key) = wakeup.waiter else {
                continue;
            };
            let id = key.index();
            let held = &mut self.requests[id as usize].ticket;
            let Some(ticket) = held.take_if(|ticket| ticket.is_woken_by(&wakeup)) else {
                continue;
            };
            if wakeup.is_displaced {
                self.over(id, Some(Failed::Full));
                continue;
            }
            match self.try_dispatch(id) {
                Ok(()) => ticket.served(self.micros()),
                Err(Fault::GroupFull) => {
                    ticket.wait_again(&wakeup);
                    let request = &mut self.requests[id as usize];
                    request.attempts.wait();
                    request.ticket = Some(ticket);
                }
                Err(fault) => self.over(id, Some(Failed::from_fault(fault))),
            }
        }
    }
}
