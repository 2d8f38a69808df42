//! The life of one request: its node, its backend, its response, and what is learned from it.
//!
//! Attempts are weir's own (`balance::backends::attempt`); what follows a response is done in the
//! order of `proxy::response_head`, without the sockets.

use weir_balance::backends::attempt::{Affinity, Attempt, AttemptRequest, BackendPermits};
use weir_balance::backends::availability::{ClientMark, ExchangeResult as Shown};
use weir_balance::backends::policy::NoPick;
use weir_balance::backends::policy::response_observer::ResponseSample;
use weir_balance::table::Group;
use weir_base::fault::Fault;
use weir_base::id::{BackendIndex, WorkerId};
use weir_hashing::hash_key;

use super::{Event, Request, World, place_of};
use crate::backend::Behaviour;
use crate::outcome::{Failed, FinishedRequest};
use crate::rivals::Sight;
use crate::server::Job;

/// Time in which a full backend rejects a request, in seconds.
const FULL: f64 = 0.0005;

impl World<'_> {
    /// Determines when the next request arrives.
    pub(super) fn plan_arrival(&mut self) {
        if let Some(requests) = &mut self.replayed {
            self.next_arrival = requests
                .as_slice()
                .first()
                .map_or(f64::INFINITY, |one| one.at);
            return;
        }
        let traffic = &self.scenario.traffic;
        let most = traffic.rate_max();
        let mut at = self.now;
        // Thinning: draw from a process with the highest rate, and accept in proportion to the
        // current rate.
        loop {
            at += self.arrivals.wait(1.0 / most);
            let rate = traffic.rate(at);
            if rate >= most || self.arrivals.share() * most < rate {
                break;
            }
        }
        self.next_arrival = at;
    }

    /// Handles the arrival of a request.
    pub(super) fn arrive(&mut self) {
        let work = match &mut self.replayed {
            Some(requests) => requests.next().map_or(0.0, |one| one.work),
            None => self.scenario.work.draw(&mut self.work),
        };
        let key = self.draw_key();
        let id = self.free.pop().unwrap_or_else(|| {
            self.requests.push(Request::default());
            (self.requests.len() - 1) as u32
        });
        let request = &mut self.requests[id as usize];
        *request = Request {
            number: self.number,
            generation: request.generation,
            counts: self.measuring,
            arrived: self.now,
            handed: self.now,
            work,
            key,
            ..Request::default()
        };
        self.number += 1;
        self.outcome.simulated += 1;
        self.missing += u64::from(self.measuring);
        let node = self.places.below(self.up.len());
        if self.up[node] || self.noticed[node] <= self.now {
            self.enter(id, node);
        } else {
            self.events.add(self.noticed[node], Event::Reconnects(id));
        }
        self.plan_arrival();
    }

    /// Hands a request to `node`, or to another node if `node` is down.
    pub(super) fn enter(&mut self, id: u32, mut node: usize) {
        while !self.up[node] {
            node = self.places.below(self.up.len());
        }
        let worker = self.places.below(self.entrant.nodes.workers);
        let (balancer, worker) = place_of(self.entrant, node, worker);
        let request = &mut self.requests[id as usize];
        request.open = true;
        request.node = node as u32;
        request.balancer = balancer as u32;
        request.worker = worker as u16;
        self.dispatch(id);
    }

    /// Returns the hash of a random key. With a Zipf distribution some keys are drawn more often.
    fn draw_key(&mut self) -> u64 {
        let traffic = &self.scenario.traffic;
        let number = if traffic.zipf > 0.0 {
            self.keys.zipf(traffic.keys, traffic.zipf)
        } else {
            self.keys.below(traffic.keys) as u64
        };
        hash_key(1, &number.to_le_bytes())
    }

    /// Sends a request to a backend: for the first time, or again after a failure.
    pub(super) fn dispatch(&mut self, id: u32) {
        let balancer = self.requests[id as usize].balancer as usize;
        let table = self.balancers[balancer].table();
        let group = &table.groups[0];
        loop {
            let attempt = match self.next_attempt(id, group) {
                Ok(attempt) => attempt,
                Err(fault) => return self.over(id, Some(Failed::of(fault))),
            };
            let index = attempt.backend;
            let micros = self.micros();
            let request = &mut self.requests[id as usize];
            if request.counts {
                self.outcome.picks[index.index()] += 1;
                self.outcome.attempts += 1;
                self.outcome.retries += u64::from(request.attempts.has_failed());
            }
            let local = &mut self.balancers[balancer].workers[usize::from(request.worker)];
            request.attempts.sent(group, local, &attempt, micros);
            request.permits = attempt.permits;
            if self.backends[index.index()].behaviour == Behaviour::Crashed {
                let stats = &group.backends[index.index()].stats;
                stats.of(WorkerId(request.worker)).connect_failures.inc();
                request.attempts.failed(index, Fault::ConnectFailed);
                self.show(id, index, Shown::ConnectFailed);
                continue;
            }
            request.backend = Some(index);
            request.last = Some(index.0);
            request.handed = self.now;
            request.met = self.present[index.index()];
            group.succeeded(index, Shown::Connected);
            return self.hand(id, index.index());
        }
    }

    /// Returns the next attempt, chosen by the policy of the group or by a model.
    fn next_attempt(&mut self, id: u32, group: &Group) -> Result<Attempt, Fault> {
        let now_micros = self.micros();
        let request = &mut self.requests[id as usize];
        let balancer = &mut self.balancers[request.balancer as usize];
        let local = &mut balancer.workers[usize::from(request.worker)];
        let ask = AttemptRequest {
            group,
            now_micros,
            retries_max: group.retries_max,
            affinity: Affinity {
                preferred: None,
                place: Some(request.key),
            },
            has_idle: &|_| false,
        };
        let Some(rival) = &mut balancer.rival else {
            return request.attempts.next(&ask, local);
        };
        request.attempts.next_by(&ask, local, |tried| {
            let sight = Sight {
                group,
                tried,
                present: &self.present,
            };
            let found = rival.pick(&sight, &mut self.draws);
            found.map(BackendIndex).ok_or(NoPick::Nobody)
        })
    }

    /// Hands a request to its backend.
    fn hand(&mut self, id: u32, backend: usize) {
        let request = &self.requests[id as usize];
        let work = request.work;
        let worker = request.worker;
        let job = Job {
            request: id,
            generation: request.generation,
        };
        let balancer = request.balancer as usize;
        let index = BackendIndex(backend as u32);
        self.balancers[balancer].enter(index, worker);
        if let Some(prober) = self.probers.get_mut(balancer) {
            prober.requests += 1;
        }
        let micros = self.micros();
        let bucket = self.balancers[balancer]
            .group()
            .concurrency_bucket(index, micros);
        self.requests[id as usize].bucket = bucket;
        self.deadlines.push_back((self.now + self.timeout, job));
        let there = &mut self.backends[backend];
        match there.behaviour {
            Behaviour::Errors {
                status,
                after,
                portion,
            } if self.failures.share() < portion => {
                self.events
                    .add(self.now + after, Event::Answer(job, status));
            }
            Behaviour::Hung | Behaviour::Crashed => {}
            Behaviour::Well | Behaviour::Errors { .. } if there.is_full() => {
                self.events.add(self.now + FULL, Event::Answer(job, 503));
            }
            Behaviour::Well | Behaviour::Errors { .. } => {
                there.server.add(self.now, job, work);
                self.requests[id as usize].working = true;
                self.reschedule(backend);
            }
        }
    }

    /// Handles the response of a backend.
    pub(super) fn answered(&mut self, id: u32, status: u16) {
        let micros = self.micros();
        let request = &self.requests[id as usize];
        let balancer = request.balancer as usize;
        let worker = WorkerId(request.worker);
        let request_bucket = request.bucket;
        let Some(index) = request.backend else { return };
        let took = self.now - request.handed;
        let latency = (took * 1e6) as u64;
        self.reports.note(index.index(), request.met, took);
        let table = self.balancers[balancer].table();
        let group = &table.groups[0];
        if self.balancers[balancer].counts {
            let stats = group.backends[index.index()].stats.of(worker);
            stats.requests.inc(status);
            stats.latency.record_micros(latency);
        }
        self.leave(id);
        if group.retry.retries_status(status) {
            self.show(id, index, Shown::of_status(status));
            return self.retry(id, index, Fault::UpstreamBadResponse);
        }
        let answer = ResponseSample {
            micros: latency,
            bucket: request_bucket,
            status,
        };
        group.answered(index, worker, answer, micros);
        self.show(id, index, Shown::of_status(status));
        self.over(id, (status >= 500).then_some(Failed::Error));
    }

    /// Handles the timeout of an attempt.
    pub(super) fn too_late(&mut self, job: Job) {
        let id = job.request;
        let request = &self.requests[id as usize];
        let balancer = request.balancer as usize;
        let worker = WorkerId(request.worker);
        let Some(index) = request.backend else { return };
        let table = self.balancers[balancer].table();
        let group = &table.groups[0];
        let stats = group.backends[index.index()].stats.of(worker);
        stats.faults[Fault::UpstreamTimeout as usize].inc();
        self.leave(id);
        self.show(id, index, Shown::NoAnswer);
        if group.retry.retries_after_reset() && group.retry.per_try_timeout.is_some() {
            self.retry(id, index, Fault::UpstreamTimeout)
        } else {
            self.over(id, Some(Failed::TimedOut))
        }
    }

    /// Sends a request to another backend after a failure.
    pub(super) fn retry(&mut self, id: u32, failed: BackendIndex, fault: Fault) {
        let request = &mut self.requests[id as usize];
        request.attempts.failed(failed, fault);
        self.dispatch(id);
    }

    /// Removes a request from its backend: events of this attempt become invalid, and a backend
    /// that works on it stops.
    pub(super) fn leave(&mut self, id: u32) {
        let request = &mut self.requests[id as usize];
        let job = Job {
            request: id,
            generation: request.generation,
        };
        request.generation = request.generation.wrapping_add(1);
        request.permits.request = None;
        let working = std::mem::take(&mut request.working);
        if let Some(index) = request.backend.take() {
            let balancer = request.balancer as usize;
            let worker = request.worker;
            self.balancers[balancer].leave(index, worker);
            if working {
                self.backends[index.index()].server.abandon(self.now, job);
                self.reschedule(index.index());
            }
        }
    }

    /// Records what an attempt has shown about a backend.
    pub(super) fn show(&mut self, id: u32, index: BackendIndex, shown: Shown) {
        let now = self.moment();
        let micros = self.micros();
        let request = &mut self.requests[id as usize];
        let worker = WorkerId(request.worker);
        let balancer = &mut self.balancers[request.balancer as usize];
        if let Some(rival) = &mut balancer.rival {
            let took = self.now - request.handed;
            rival.learn(index, shown.is_success().then_some(took));
        }
        let table = balancer.table();
        let group = &table.groups[0];
        // Each request has a client of its own.
        let probe = &mut request.permits.probe;
        if let Some(report) = group.record_result(
            index,
            worker,
            shown,
            || ClientMark::from(request.number),
            probe,
            micros,
        ) {
            balancer.tracker.reported(report, now);
        }
    }

    /// Finishes a request.
    pub(super) fn over(&mut self, id: u32, failed: Option<Failed>) {
        let request = &mut self.requests[id as usize];
        let took = self.now - request.arrived;
        request.permits = BackendPermits::default();
        let attempts = std::mem::take(&mut request.attempts);
        request.generation = request.generation.wrapping_add(1);
        request.open = false;
        self.free.push(id);
        if !request.counts {
            return;
        }
        self.missing -= 1;
        self.outcome.note(took, failed);
        if let Some(watch) = &mut self.watch {
            watch(&FinishedRequest {
                number: request.number,
                arrived: request.arrived,
                balancer: request.balancer,
                backend: request.last,
                retries: attempts.retries(),
                took,
                failed,
            });
        }
    }
}
