//! The life of one request: its node, its backend, its response, and what is learned from it.
//!
//! Attempts and their counts are weir's own (`balance::backends::attempt`). What follows a response
//! is done in the same order as in a worker, without the sockets.

use weir_balance::backends::attempt::{Attempt, AttemptGuard, AttemptRequest, Attempts, HeldClaim};
use weir_balance::backends::availability::{ClientMark, ExchangeResult as Shown};
use weir_balance::backends::judgement::{RequestProfile, UrlClass};
use weir_balance::backends::policy::NoPick;
use weir_balance::table::Group;
use weir_base::fault::Fault;
use weir_base::id::{BackendIndex, WorkerId};
use weir_telemetry::outcome::{FailureKind, Outcome};

use super::{Event, World, locate_worker};
use crate::backend::Behaviour;
use crate::outcome::{Failed, FinishedRequest};
use crate::rivals::Sight;
use crate::scenario::{Arrivals, ResponseShape};
use crate::server::{Discipline, Job};

impl World<'_> {
    /// Hands a request to `node`, or to another node if `node` is down.
    pub(super) fn enter(&mut self, id: u32, mut node: usize) {
        while !self.up[node] {
            node = self.places.below(self.up.len());
        }
        let worker = self.places.below(self.entrant.nodes.workers);
        let (balancer, worker) = locate_worker(self.entrant, node, worker);
        let profile = self.profile(id);
        let request = &mut self.requests[id as usize];
        request.attempts.set_profile(profile);
        request.open = true;
        request.node = node as u32;
        request.balancer = balancer as u32;
        request.worker = worker as u16;
        if self.must_wait(id) {
            self.enqueue(id);
        } else {
            self.dispatch(id);
        }
    }

    /// Sends a request to a backend, for the first time or again after a failure. If all are full,
    /// it waits.
    pub(super) fn dispatch(&mut self, id: u32) {
        match self.try_dispatch(id) {
            Ok(()) => {}
            Err(Fault::GroupFull) => self.enqueue(id),
            Err(fault) => self.over(id, Some(Failed::from_fault(fault))),
        }
    }

    pub(super) fn try_dispatch(&mut self, id: u32) -> Result<(), Fault> {
        let balancer = self.requests[id as usize].balancer as usize;
        let table = self.balancers[balancer].table();
        let group = &table.groups[0];
        let profile = self.profile(id);
        loop {
            let attempt = self.next_attempt(id, group)?;
            let is_measured = self.request_kind(id).measured;
            let index = attempt.backend;
            let micros = self.micros();
            let request = &mut self.requests[id as usize];
            request.last = Some(index.0);
            if request.counts && is_measured {
                self.outcome.count_attempt(index.index());
                let zone = request.node as usize % self.entrant.nodes.zones;
                self.outcome.across_zones +=
                    u64::from(zone != self.backends[index.index()].like.zone);
                self.outcome.retries += u64::from(request.attempts.has_failed());
            }
            let local = &mut self.balancers[balancer].workers[usize::from(request.worker)];
            request.attempts.sent(group, local, &attempt, micros);
            let worker = WorkerId(request.worker);
            if self.backends[index.index()].behaviour == Behaviour::Crashed {
                let stats = &group.backends()[index.index()].stats;
                stats.for_worker(worker).connect_failures.inc();
                let mut guard = AttemptGuard::for_request(attempt, group, worker, profile, micros);
                guard.failed(group, Outcome::Failed(FailureKind::Connect), micros);
                guard.end(group, None);
                request.attempt = Some(guard);
                request.attempts.failed(index, Fault::ConnectFailed);
                self.show(id, index, Shown::ConnectFailed);
                continue;
            }
            request.backend = Some(index);
            request.handed = self.now;
            let guard = AttemptGuard::for_request(attempt, group, worker, profile, micros);
            request.attempt.insert(guard).await_response(group, micros);
            if group.needs_claims() {
                let claim = HeldClaim::new(request.claim(group));
                let held = request.claim.get_or_insert(claim);
                held.note_sent(group, micros);
                held.count_in_flight(group, Some(profile));
            }
            request.met = self.present[index.index()];
            group.judge().succeeded(index, Shown::Connected);
            self.hand(id, index.index());
            return Ok(());
        }
    }

    /// Returns the profile of a request. By default, each kind of the scenario is a URL class.
    pub(super) fn profile(&self, id: u32) -> RequestProfile {
        let request = &self.requests[id as usize];
        let kind = self.request_kind(id);
        let has_few_keys = self.scenario.scoreboard.is_some();
        let client = if kind.keys.is_some() || kind.proxied || has_few_keys {
            request.key
        } else if let Arrivals::Clients { .. } = kind.arrivals {
            !((request.kind as u64) << 32 | request.client as u64)
        } else {
            // Each request has a client of its own.
            request.number
        };
        RequestProfile {
            class: UrlClass::from(kind.url.unwrap_or(request.kind) as u64),
            client: ClientMark::from(client),
            // The simulator sends no hedges.
            is_repeatable: false,
        }
    }

    /// Returns the next attempt, chosen by the policy of the group or by a model.
    fn next_attempt(&mut self, id: u32, group: &Group) -> Result<Attempt, Fault> {
        let now_micros = self.micros();
        let prescribed = self.prescribed_backend(id);
        let request = &mut self.requests[id as usize];
        let balancer = &mut self.balancers[request.balancer as usize];
        let local = &mut balancer.workers[usize::from(request.worker)];
        let ask = AttemptRequest {
            group,
            now_micros,
            retries_max: group.attempts().retries_max,
            text: None,
            affinity: request.affinity(),
            has_idle: &|_| false,
        };
        if let Some(index) = prescribed {
            return request.attempts.next_by(&ask, local, |tried| {
                (!tried.contains(index))
                    .then_some(index)
                    .ok_or(NoPick::Full)
            });
        }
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
            found.map(BackendIndex).ok_or(NoPick::Unavailable)
        })
    }

    /// Hands a request to its backend.
    fn hand(&mut self, id: u32, backend: usize) {
        let kind = self.request_kind(id);
        let request = &self.requests[id as usize];
        let work = match kind.response {
            ResponseShape::Stream { head } => head.min(request.work),
            _ => request.work,
        };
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
        self.deadlines.push_back((self.now + self.timeout, job));
        let there = &mut self.backends[backend];
        match there.behaviour {
            Behaviour::Errors {
                status,
                after,
                portion,
            } if self.failures.share() < portion => {
                self.events
                    .add(self.now + after, Event::Response(job, status));
            }
            Behaviour::Hung | Behaviour::Crashed => {}
            Behaviour::Well | Behaviour::Errors { .. } => {
                if let ResponseShape::Poll { wait } = kind.response {
                    let at = self.now + self.kinds.between(0.0, wait);
                    return self.events.add(at, Event::Response(job, kind.status));
                }
                let request = &mut self.requests[id as usize];
                request.working = true;
                let delay =
                    there.delay_for(kind.url.unwrap_or(request.kind), request.key, self.now)
                        * (request.work / kind.work.mean()).sqrt();
                if delay > 0.0 && there.like.discipline == Discipline::Sharing {
                    request.is_delayed = true;
                    return self
                        .events
                        .add(self.now + delay, Event::Computes(job, work));
                }
                there.server.add(self.now, job, work + delay);
                self.reschedule(backend);
            }
        }
    }

    /// Begins the work on a request whose delay is over.
    pub(super) fn compute(&mut self, job: Job, work: f64) {
        let request = &mut self.requests[job.request as usize];
        if let Some(backend) = request.last
            && request.generation == job.generation
            && request.working
        {
            request.is_delayed = false;
            self.backends[backend as usize]
                .server
                .add(self.now, job, work);
            self.reschedule(backend as usize);
        }
    }

    /// Handles the head of a response.
    pub(super) fn responded(&mut self, id: u32, status: u16) {
        let micros = self.micros();
        let response = self.request_kind(id).response;
        let request = &mut self.requests[id as usize];
        let balancer = request.balancer as usize;
        let worker = WorkerId(request.worker);
        let (Some(index), Some(attempt)) = (request.backend, &mut request.attempt) else {
            return;
        };
        let took = self.now - request.handed;
        let latency = (took * 1e6) as u64;
        self.reports.note(index.index(), request.met, took);
        let table = self.balancers[balancer].table();
        let group = &table.groups[0];
        let stats = group.backends()[index.index()].stats.for_worker(worker);
        stats.requests.inc(status);
        stats.latency.record_micros(latency);
        if group.retry().retries_status(status) {
            attempt.failed(group, Outcome::from_status(status), micros);
            self.leave(id);
            self.show(id, index, Shown::from_status(status));
            return self.retry(id, index, Fault::UpstreamBadResponse);
        }
        let is_upgrade = matches!(response, ResponseShape::Upgrade { .. }) && status < 400;
        let sent_status = if is_upgrade { 101 } else { status };
        let claim = request.claim.as_mut();
        attempt.responded(group, claim, sent_status, latency, micros);
        self.show(id, index, Shown::from_status(status));
        self.record(id, (status >= 400).then_some(Failed::Error));
        let request = &mut self.requests[id as usize];
        request.has_head = true;
        if let (ResponseShape::Upgrade { open }, ..400) = (response, status) {
            let job = Job {
                request: id,
                generation: request.generation,
            };
            self.events.add(self.now + open, Event::Closes(job));
        } else if !request.working {
            self.complete(id);
        }
    }

    /// Handles the end of a response.
    pub(super) fn complete(&mut self, id: u32) {
        let request = &self.requests[id as usize];
        let took = ((self.now - request.handed) * 1e6) as u64;
        let group = self.balancers[request.balancer as usize].group();
        if let Some(attempt) = &request.attempt {
            attempt.completed(group, took, self.micros());
        }
        self.leave(id);
        self.over(id, None);
    }

    /// Handles the timeout of an attempt.
    pub(super) fn too_late(&mut self, job: Job) {
        let id = job.request;
        if !self.requests[id as usize].has_head {
            self.judge_attempt(id, FailureKind::Timeout);
        }
        self.abandon_attempt(id);
        let request = &self.requests[id as usize];
        let balancer = request.balancer as usize;
        let worker = WorkerId(request.worker);
        if request.has_head {
            return;
        }
        let Some(index) = request.backend else {
            return;
        };
        let table = self.balancers[balancer].table();
        let group = &table.groups[0];
        let stats = group.backends()[index.index()].stats.for_worker(worker);
        stats.faults[Fault::UpstreamTimeout as usize].inc();
        self.leave(id);
        self.show(id, index, Shown::NoResponse);
        if group.retry().retries_after_reset() && group.retry().per_try_timeout.is_some() {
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
        let working = std::mem::take(&mut request.working);
        let is_delayed = std::mem::take(&mut request.is_delayed);
        if let Some(index) = self.release_backend(id)
            && working
            && !is_delayed
        {
            self.backends[index.index()].server.abandon(self.now, job);
            self.reschedule(index.index());
        }
    }

    /// Ends the attempt of a request as far as its node is concerned; returns its backend.
    pub(super) fn release_backend(&mut self, id: u32) -> Option<BackendIndex> {
        let request = &mut self.requests[id as usize];
        let index = request.backend.take()?;
        let balancer = &mut self.balancers[request.balancer as usize];
        balancer.leave(index, request.worker);
        let attempt = request.attempt.as_mut()?;
        attempt.end(balancer.group(), request.claim.take().as_mut());
        Some(index)
    }

    /// Records for the judgement of its backend that the attempt of a request has failed.
    pub(super) fn judge_attempt(&mut self, id: u32, kind: FailureKind) {
        let micros = self.micros();
        let request = &mut self.requests[id as usize];
        if let Some(attempt) = &mut request.attempt {
            let group = self.balancers[request.balancer as usize].group();
            attempt.failed(group, Outcome::Failed(kind), micros);
        }
    }

    /// Records what an attempt has shown about a backend.
    pub(super) fn show(&mut self, id: u32, index: BackendIndex, shown: Shown) {
        let now = self.moment();
        let micros = self.micros();
        let client = self.profile(id).client;
        let request = &mut self.requests[id as usize];
        let worker = WorkerId(request.worker);
        let balancer = &mut self.balancers[request.balancer as usize];
        if let Some(rival) = &mut balancer.rival {
            let took = self.now - request.handed;
            rival.learn(index, shown.is_success().then_some(took));
        }
        let table = balancer.table();
        let group = &table.groups[0];
        if request.attempt.is_none() {
            return;
        }
        let report = group
            .judge()
            .record_result(index, worker, shown, || client, micros);
        if let Some(report) = report {
            balancer.tracker.reported(report, now);
        }
    }

    /// Finishes a request. `failed` is ignored if the client has the head of a response.
    pub(super) fn over(&mut self, id: u32, failed: Option<Failed>) {
        self.record(id, failed);
        self.close(id);
        self.free_entry(id);
    }

    /// Records the result that the client of a request sees, once.
    pub(super) fn record(&mut self, id: u32, failed: Option<Failed>) {
        if failed.is_some() {
            self.resend(id);
        }
        let is_measured = self.request_kind(id).measured;
        let request = &mut self.requests[id as usize];
        if !std::mem::take(&mut request.counts) {
            return;
        }
        let took = self.now - request.arrived;
        self.missing -= 1;
        self.outcome.kinds[request.kind].note(took, failed);
        if is_measured {
            self.outcome.note(took, failed);
        }
        if let Some(watch) = &mut self.watch {
            watch(&FinishedRequest {
                number: request.number,
                kind: request.kind,
                arrived: request.arrived,
                balancer: request.balancer,
                backend: request.last,
                retries: request.attempts.retries(),
                waited: request.handed - request.arrived,
                took,
                failed,
                is_abandoned: request.is_abandoned,
            });
        }
    }

    /// Returns all that a request holds at its node.
    pub(super) fn close(&mut self, id: u32) {
        let request = &mut self.requests[id as usize];
        request.ticket = None;
        request.claim = None;
        request.attempt = None;
        request.attempts = Attempts::default();
        request.open = false;
        self.continue_client(id);
    }

    pub(super) fn free_entry(&mut self, id: u32) {
        let request = &mut self.requests[id as usize];
        request.generation = request.generation.wrapping_add(1);
        self.free.push(id);
    }
}
