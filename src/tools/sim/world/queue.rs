//! Requests that wait for a backend, in weir's own queue.

use std::net::Ipv4Addr;

use weir_balance::backends::attempt::{Affinity, HeldClaim};
use weir_balance::backends::queue::claim::{Claim, UrlName};
use weir_balance::backends::queue::{SubqueueId, TicketRequest, Waiter};
use weir_balance::table::Group;
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_config::{Priority, QueueOrder};

use super::{Event, Request, World};
use crate::outcome::Failed;

/// Seconds between two runs of the timers of limits.
const UPKEEP_EVERY: f64 = 0.02;

impl Request {
    /// Returns the claim of a client whose address stands for the key of the request.
    pub(super) fn claim(&self, group: &Group) -> Claim {
        let client = Ipv4Addr::from_bits(self.key as u32).into();
        let fairness = &group.queue().fairness;
        let claim = fairness.claim_of_client(Some(client), Priority::Normal);
        claim.classified(group, self.attempts.profile())
    }

    pub(super) fn affinity(&self) -> Affinity {
        Affinity {
            preferred: None,
            place: Some(self.key),
        }
    }

    fn subqueue(&self, group: &Group) -> SubqueueId {
        SubqueueId {
            backend: self.attempts.awaited_backend(group, &self.affinity()),
            ..SubqueueId::new(group.slot())
        }
    }
}

impl World<'_> {
    /// Returns whether a new request must wait because others do.
    pub(super) fn must_wait(&self, id: u32) -> bool {
        let request = &self.requests[id as usize];
        let group = self.balancers[request.balancer as usize].group();
        let queue = &group.queue().waiting;
        queue.is_contended()
            && (queue.has_subqueue(request.subqueue(group))
                || queue.is_capped(&request.claim(group)))
    }

    /// Queues a request, or rejects it if the queue is full.
    pub(super) fn enqueue(&mut self, id: u32) {
        let now_micros = self.micros();
        let request = &mut self.requests[id as usize];
        let group = self.balancers[request.balancer as usize].group();
        let limits = &group.queue().limits;
        let ticket_request = TicketRequest {
            subqueue: request.subqueue(group),
            url: UrlName::default(),
            waiter: Waiter::Client(Key::new(id, 0)),
            claim: request.claim(group),
            order: limits.order.unwrap_or(QueueOrder::Auto),
            now_micros,
        };
        let queue = &group.queue().waiting;
        let length_max = group.queue_length_max(request.attempts.profile());
        let timeout = if group.waits_patiently(request.attempts.profile()) {
            self.timeout
        } else {
            limits.timeout.as_secs_f64()
        };
        let Ok(ticket) = queue.enter(ticket_request, &self.wakeups, length_max) else {
            return self.over(id, Some(Failed::Full));
        };
        request.ticket = Some(ticket);
        request.claim = Some(HeldClaim::new(ticket_request.claim));
        request.attempts.wait();
        let end = self.now + timeout;
        self.events.add(end, Event::WaitEnds(id, request.number));
        let balancer = &mut self.balancers[request.balancer as usize];
        let table = balancer.table();
        balancer.upkeep.watch(&table.groups[0]);
        self.plan_upkeep();
    }

    /// Lets a request whose client has left keep its places, as a worker does. A backend that is
    /// working on it responds in the end; any other closes the connection.
    pub(super) fn keep_slots(&mut self, id: u32) {
        let keeps_working = self.keeps_working(id);
        let now_micros = self.micros();
        let request = &mut self.requests[id as usize];
        let balancer = &mut self.balancers[request.balancer as usize];
        let micros = ((self.now - request.handed) * 1e6) as u64;
        let Some(mut work) = request.attempt.as_mut().and_then(|attempt| {
            attempt.take_work(
                balancer.group(),
                &mut request.attempts,
                request.claim.as_mut(),
                micros,
                now_micros,
            )
        }) else {
            return;
        };
        if let Some(permits) = work.take_trusted_permits() {
            balancer.upkeep.hold(permits);
        }
        if keeps_working {
            let end = self.now + work.wait_max().as_secs_f64();
            request.abandoned = Some(work);
            self.events.add(end, Event::WorkExpires(id, request.number));
        } else {
            balancer.upkeep.hold(work);
        }
        self.plan_upkeep();
    }

    pub(super) fn expire_work(&mut self, id: u32, number: u64) {
        let request = &mut self.requests[id as usize];
        if request.number == number {
            request.abandoned = None;
        }
    }

    /// Passes the reports of the adaptive limit between the nodes, as in a cluster.
    pub(super) fn report_limits(&self) {
        let now_micros = self.micros();
        let groups = self.balancers.iter().map(|balancer| balancer.group());
        let groups = groups.filter(|group| group.has_auto_limit()).enumerate();
        for (sender, group) in groups.clone() {
            let controller = group.auto_limit().controller();
            if controller.must_report(now_micros) {
                let report = controller.take_report(sender as u64);
                for (_, other) in groups.clone().filter(|(at, _)| *at != sender) {
                    let controller = other.auto_limit().controller();
                    controller.receive(report.clone(), now_micros);
                }
            }
        }
    }

    pub(super) fn run_upkeep(&mut self) {
        let now_micros = self.micros();
        for balancer in &mut self.balancers {
            balancer.upkeep.run(now_micros);
        }
        self.is_upkeep_planned = false;
        if self
            .balancers
            .iter()
            .any(|balancer| !balancer.upkeep.is_idle())
        {
            self.plan_upkeep();
        }
    }

    fn plan_upkeep(&mut self) {
        if !std::mem::replace(&mut self.is_upkeep_planned, true) {
            self.events.add(self.now + UPKEEP_EVERY, Event::Upkeep);
        }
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
            let Some(mut ticket) = held.take_if(|ticket| ticket.is_woken_by(&wakeup)) else {
                continue;
            };
            if wakeup.is_displaced {
                self.over(id, Some(Failed::Full));
                continue;
            }
            match self.try_dispatch(id) {
                Ok(()) => ticket.served(self.micros()),
                Err(Fault::GroupFull) => {
                    let request = &mut self.requests[id as usize];
                    let group = self.balancers[request.balancer as usize].group();
                    let backend = request.attempts.awaited_backend(group, &request.affinity());
                    ticket.wait_for(backend, &wakeup);
                    request.attempts.wait();
                    request.ticket = Some(ticket);
                }
                Err(fault) => self.over(id, Some(Failed::from_fault(fault))),
            }
        }
    }
}
