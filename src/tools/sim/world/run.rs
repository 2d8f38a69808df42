//! The main loop of a run: handles the next event and applies it to the fleet.

use std::time::Duration;

use weir_balance::backends::availability::ExchangeResult as Shown;
use weir_base::fault::Fault;
use weir_base::id::BackendIndex;
use weir_health::tracker::TICK;
use weir_telemetry::outcome::FailureKind;

use super::propagation::sums;
use super::{Event, World, balancer_count};
use crate::backend::Behaviour;
use crate::balancer::Balancer;
use crate::outcome::Failed;
use crate::scenario::{LoadView, OutageKind, ResponseShape, Who};

/// Duration of a health check that passes.
const CHECK: Duration = Duration::from_millis(1);

/// Interval at which the speed of a warming backend is updated, in seconds.
const WARM: f64 = 0.5;

#[derive(Clone, Copy)]
enum Next {
    Arrival,
    Deadline,
    Event,
    Response(u32),
}

impl World<'_> {
    pub(super) fn begin(&mut self) {
        for backend in 0..self.backends.len() {
            if let Some(contention) = self.backends[backend].like.contention {
                if self.antagonists.share() < contention.share {
                    self.contend(backend);
                }
                self.plan_antagonist(backend);
            }
        }
        for failure in 0..self.scenario.failures.len() {
            let at = self.scenario.failures[failure].at;
            self.events.add(at, Event::Fails(failure));
        }
        self.events.add(self.scenario.warmup, Event::Measure);
        let end = self.scenario.warmup + self.scenario.duration;
        self.events.add(end, Event::Measured);
        self.events.add(TICK.as_secs_f64(), Event::Tick);
        if let Some(period) = self.entrant.nodes.mesh {
            self.events.add(period, Event::Mesh);
        }
        if let LoadView::Snapshot { period } = self.entrant.nodes.view {
            self.events.add(period, Event::Snapshot);
        }
        self.begin_propagation();
        self.begin_kinds();
        self.plan_arrival();
    }

    /// Handles the next event; returns false when the run is over.
    pub(super) fn step(&mut self) -> bool {
        while let Some((_, job)) = self.deadlines.front()
            && !World::is_alive(&self.requests, *job)
        {
            self.deadlines.pop_front();
        }
        let mut at = self.next_arrival;
        let mut next = Next::Arrival;
        if let Some((moment, backend)) = self.moments.first()
            && moment < at
        {
            at = moment;
            next = Next::Response(backend);
        }
        if let Some((moment, _)) = self.deadlines.front()
            && *moment < at
        {
            at = *moment;
            next = Next::Deadline;
        }
        if let Some(moment) = self.events.first()
            && moment <= at
        {
            at = moment;
            next = Next::Event;
        }
        let end = self.scenario.warmup + self.scenario.duration;
        if !self.measuring && self.missing == 0 && self.now >= end {
            return false;
        }
        self.now = self.now.max(at);
        match next {
            Next::Arrival => self.arrive(),
            Next::Deadline => {
                if let Some((_, job)) = self.deadlines.pop_front() {
                    self.too_late(job);
                }
            }
            Next::Event => {
                if let Some(event) = self.events.take() {
                    self.happen(event);
                }
            }
            Next::Response(backend) => self.finish_request(backend as usize),
        }
        self.follow_wakeups();
        true
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Response(job, status) => {
                if World::is_alive(&self.requests, job) {
                    self.responded(job.request, status);
                }
            }
            Event::Antagonist(backend) => {
                self.contend(backend as usize);
                self.plan_antagonist(backend as usize);
            }
            Event::Upkeep => self.run_upkeep(),
            Event::WorkExpires(id, number) => self.expire_work(id, number),
            Event::Computes(job, work) => self.compute(job, work),
            Event::Closes(job) => {
                if World::is_alive(&self.requests, job) {
                    self.complete(job.request);
                }
            }
            Event::Fails(failure) => self.fails(failure),
            Event::Gossip => self.gossip(),
            Event::Gossiped(counts) => self.gossiped(&counts),
            Event::LosesPatience(id, number) => self.lose_patience(id, number),
            Event::MeshArrived(counts) => self.apply_mesh(&counts),
            Event::Measure => self.measure(true),
            Event::Measured => self.measure(false),
            Event::Mends(failure, who) => self.mends(failure, &who),
            Event::Mesh => self.mesh(),
            Event::Probe => self.probe(),
            Event::Reconnects(id) => {
                let node = self.places.below(self.up.len());
                self.enter(id, node);
            }
            Event::Resends(submission) => self.submit(&submission),
            Event::Sends(kind, client) => self.send(kind, client),
            Event::Snapshot => {
                for balancer in &self.balancers {
                    balancer.set_remote_loads(self.present.iter().copied());
                }
                if let LoadView::Snapshot { period } = self.entrant.nodes.view {
                    self.events.add(self.now + period, Event::Snapshot);
                }
            }
            Event::Tick => self.tick(),
            Event::WaitEnds(id, number) => self.end_wait(id, number),
            Event::Warms(backend) => self.warms(backend as usize),
        }
    }

    /// Handles the end of the next job of a backend, or of its part before the head.
    fn finish_request(&mut self, backend: usize) {
        let Some(job) = self.backends[backend].server.first() else {
            return;
        };
        let id = job.request;
        let now_micros = self.micros();
        let kind = self.request_kind(id);
        let request = &mut self.requests[id as usize];
        let server = &mut self.backends[backend].server;
        match kind.response {
            ResponseShape::Stream { head } if !request.has_head => {
                server.extend(self.now, (request.work - head).max(0.0));
            }
            _ => {
                server.finish(self.now);
                request.working = false;
            }
        }
        let held_since = self.outcome.held_since;
        if held_since.is_some_and(|time| request.handed <= time) {
            self.outcome.drained_at = self.now;
        }
        let is_awaited = request.open;
        let has_head = request.has_head;
        if !is_awaited {
            // No client gets the response. Only the work on it goes on.
            request.has_head = true;
            if let Some(work) = request.abandoned.take() {
                work.responded(now_micros);
            }
            if !request.working {
                self.free_entry(id);
            }
        }
        self.reschedule(backend);
        if is_awaited && has_head {
            self.complete(id);
        } else if is_awaited {
            self.responded(id, kind.status);
        }
    }

    /// Starts or ends contention on a backend.
    fn contend(&mut self, backend: usize) {
        let Some(contention) = self.backends[backend].like.contention else {
            return;
        };
        let left = self.antagonists.between(contention.low, contention.high);
        let one = &mut self.backends[backend];
        one.contended = match one.contended {
            Some(_) => None,
            None => Some(left),
        };
        one.apply_factors(self.now);
        self.reschedule(backend);
    }

    fn plan_antagonist(&mut self, backend: usize) {
        let Some(contention) = self.backends[backend].like.contention else {
            return;
        };
        let mean = match self.backends[backend].contended {
            Some(_) => contention.lasts,
            None => contention.lasts * (1.0 - contention.share) / contention.share,
        };
        let wait = self.antagonists.wait(mean);
        let event = Event::Antagonist(backend as u32);
        self.events.add(self.now + wait, event);
    }

    /// Starts or ends the measured interval.
    fn measure(&mut self, begins: bool) {
        self.measuring = begins;
        let now = self.now;
        let done: Vec<f64> = self
            .backends
            .iter_mut()
            .map(|backend| backend.server.done(now))
            .collect();
        if begins {
            self.outcome.utilisation = done;
            return;
        }
        let seconds = self.scenario.duration;
        let each = self.outcome.utilisation.iter_mut().zip(done);
        for ((before, after), backend) in each.zip(&self.backends) {
            *before = (after - *before) / (seconds * backend.like.capacity);
        }
    }

    fn tick(&mut self) {
        let now = self.moment();
        let now_micros = self.micros();
        for balancer in &mut self.balancers {
            let group = balancer.group();
            let status = group.auto_limit().status(now_micros);
            if status.is_some_and(|status| status.enforced_size().is_some()) {
                self.outcome.limited_until = Some(self.now);
                self.outcome.held_since.get_or_insert(self.now);
            }
            for check in balancer.tracker.turn(now) {
                // A new registry numbers the backends in their order, so a slot is an index here.
                let result = match self.backends[check.slot.index()].behaviour {
                    Behaviour::Well => Ok(CHECK),
                    _ => Err("failed".into()),
                };
                let slot = check.slot;
                let address = check.address;
                balancer.tracker.checked(slot, address, &result, now);
            }
        }
        if (self.now - TICK.as_secs_f64()).floor() < self.now.floor() {
            self.report_limits();
        }
        self.divide_among_zones();
        self.events.add(self.now + TICK.as_secs_f64(), Event::Tick);
    }

    fn mesh(&mut self) {
        let Some(period) = self.entrant.nodes.mesh else {
            return;
        };
        let own = self.balancers.iter().map(|one| one.own().to_vec());
        let counts: Vec<Vec<u32>> = own.collect();
        let delay = self.entrant.nodes.delay;
        if delay > 0.0 {
            self.events
                .add(self.now + delay, Event::MeshArrived(counts));
        } else {
            self.apply_mesh(&counts);
        }
        self.events.add(self.now + period, Event::Mesh);
    }

    fn apply_mesh(&mut self, counts: &[Vec<u32>]) {
        let all = sums(counts, self.backends.len());
        for (balancer, own) in self.balancers.iter().zip(counts) {
            balancer.set_remote_loads(all.iter().zip(own).map(|(all, own)| all - own));
        }
    }

    fn warms(&mut self, backend: usize) {
        if self.backends[backend].warm_up(self.now) {
            let event = Event::Warms(backend as u32);
            self.events.add(self.now + WARM, event);
        }
        self.reschedule(backend);
    }

    fn fails(&mut self, number: usize) {
        let failure = &self.scenario.failures[number];
        let is_node = failure.kind == OutageKind::Node;
        let all = if is_node {
            self.up.len()
        } else {
            self.backends.len()
        };
        let who = match &failure.who {
            Who::These(these) => these.clone(),
            Who::Any(count) => self.any(all, *count),
        };
        if let Some(every) = failure.every {
            self.events.add(self.now + every, Event::Fails(number));
        }
        for &one in &who {
            match failure.kind {
                OutageKind::Crash => self.crash(one),
                OutageKind::Delay(delay) => self.backends[one].delay = Some((delay, self.now)),
                OutageKind::Errors {
                    status,
                    after,
                    portion,
                } => {
                    self.backends[one].behaviour = Behaviour::Errors {
                        status,
                        after,
                        portion,
                    };
                }
                OutageKind::Hang => {
                    self.backends[one].behaviour = Behaviour::Hung;
                    // Its current jobs get no response either.
                    self.drop_jobs(one);
                    self.reschedule(one);
                }
                OutageKind::Node => self.lose_node(one),
                OutageKind::Shrink { factor } => {
                    self.backends[one].shrunk = factor;
                    self.backends[one].apply_factors(self.now);
                    self.reschedule(one);
                }
                OutageKind::Slow { factor } => {
                    self.backends[one].slow = factor;
                    self.backends[one].apply_factors(self.now);
                    self.reschedule(one);
                }
            }
        }
        if failure.lasts.is_finite() {
            let at = self.now + failure.lasts;
            self.events.add(at, Event::Mends(number, who));
        }
    }

    fn mends(&mut self, number: usize, who: &[usize]) {
        for &one in who {
            match self.scenario.failures[number].kind {
                OutageKind::Crash => {
                    self.backends[one].restart(self.now);
                    self.warms(one);
                }
                OutageKind::Delay(_) => self.backends[one].delay = None,
                OutageKind::Errors { .. } | OutageKind::Hang => {
                    self.backends[one].behaviour = Behaviour::Well;
                }
                OutageKind::Node => self.up[one] = true,
                OutageKind::Shrink { .. } => {
                    self.backends[one].shrunk = 1.0;
                    self.backends[one].apply_factors(self.now);
                    self.reschedule(one);
                }
                OutageKind::Slow { .. } => {
                    self.backends[one].slow = 1.0;
                    self.backends[one].apply_factors(self.now);
                    self.reschedule(one);
                }
            }
        }
    }

    /// Returns `count` different random indices below `all`.
    fn any(&mut self, all: usize, count: usize) -> Vec<usize> {
        let mut left: Vec<usize> = (0..all).collect();
        let chosen = (0..count.min(all)).map(|_| {
            let at = self.failures.below(left.len());
            left.swap_remove(at)
        });
        chosen.collect()
    }

    /// Makes a backend refuse connections. Its open connections are reset; since they had been used
    /// before, each request is first retried on the same backend, which shows that it is down.
    fn crash(&mut self, backend: usize) {
        self.backends[backend].behaviour = Behaviour::Crashed;
        self.drop_jobs(backend);
        let index = BackendIndex(backend as u32);
        let lost: Vec<u32> = (0..)
            .zip(&self.requests)
            .filter(|(_, request)| request.open && request.backend == Some(index))
            .map(|(id, _)| id)
            .collect();
        for id in lost {
            self.judge_attempt(id, FailureKind::Broken);
            self.leave(id);
            if self.requests[id as usize].has_head {
                self.over(id, None);
                continue;
            }
            self.show(id, index, Shown::ConnectFailed);
            self.retry(id, index, Fault::ConnectFailed);
        }
        self.reschedule(backend);
    }

    /// Drops all jobs of a backend.
    fn drop_jobs(&mut self, backend: usize) {
        self.backends[backend].server.clear(self.now);
        let here = Some(BackendIndex(backend as u32));
        for request in &mut self.requests {
            request.working &= request.backend != here;
        }
    }

    /// Removes a node; its requests fail, and its state is lost.
    fn lose_node(&mut self, node: usize) {
        if self.up.iter().filter(|up| **up).count() < 2 || !self.up[node] {
            return;
        }
        self.up[node] = false;
        self.noticed[node] = self.now + self.entrant.nodes.reconnect;
        let at = node as u32;
        let lost: Vec<u32> = (0..)
            .zip(&self.requests)
            .filter(|(_, request)| request.open && request.node == at)
            .map(|(id, _)| id)
            .collect();
        for id in lost {
            self.leave(id);
            self.over(id, Some(Failed::NodeLost));
        }
        if self.entrant.nodes.view == LoadView::Node {
            debug_assert_eq!(balancer_count(self.entrant), self.up.len());
            let workers = super::workers_per_balancer(self.entrant);
            let config = self.config;
            let entrant = self.entrant;
            let now = self.moment();
            self.balancers[node] = Balancer::new(config, entrant, workers, self.seed, node, now);
        }
    }
}
