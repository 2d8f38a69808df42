//! The queueing model of a backend: jobs, cores, and changes of capacity.
//!
//! There are two disciplines. *Sharing*: all jobs run, each at most at the speed of one core, and
//! together they have `capacity` cores (processor sharing). *Queue*: as many jobs run as there are
//! cores, the others wait in order of arrival (M/M/c if the work is exponential). Either way all
//! running jobs progress at the same rate, so one number, `given`, describes the progress of all: a
//! job is done when `given` has grown by the work of the job since it started. If the rate changes,
//! because of an arrival or contention, no job has to be updated.

use std::collections::{BinaryHeap, VecDeque};

use strum::{EnumString, VariantNames};

use crate::event_queue::Scheduled;

/// The scheduling of jobs on the cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, EnumString, VariantNames)]
#[strum(serialize_all = "lowercase")]
pub enum Discipline {
    /// All jobs run and share the cores.
    Sharing,
    /// Jobs wait until a core is free.
    Queue,
}

/// A job: an attempt of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Job {
    pub(super) request: u32,
    pub(super) generation: u32,
}

/// The cores and jobs of one backend.
pub(super) struct SimulatedServer {
    discipline: Discipline,
    /// Number of cores currently available.
    capacity: f64,
    /// Current speed of one core.
    speed: f64,
    /// Work given to each running job so far, in seconds of one core.
    given: f64,
    /// Time of the last update of `given`.
    at: f64,
    /// Running jobs, each scheduled at the value of `given` at which it is done.
    running: BinaryHeap<Scheduled<Job>>,
    /// Number of jobs in `running` that were abandoned.
    abandoned: usize,
    waiting: VecDeque<(Job, f64)>,
    numbers: u64,
    /// Work done so far, in seconds of one core.
    done: f64,
}

impl SimulatedServer {
    pub(super) fn new(discipline: Discipline, capacity: f64, speed: f64) -> SimulatedServer {
        SimulatedServer {
            discipline,
            capacity,
            speed,
            given: 0.0,
            at: 0.0,
            running: BinaryHeap::new(),
            abandoned: 0,
            waiting: VecDeque::new(),
            numbers: 0,
            done: 0.0,
        }
    }

    /// Returns the number of jobs, waiting ones included.
    pub(super) fn present(&self) -> usize {
        self.busy() + self.waiting.len()
    }

    /// Returns the work done until `now`, in seconds of one core.
    pub(super) fn done(&mut self, now: f64) -> f64 {
        self.advance(now);
        self.done
    }

    /// Sets capacity and speed from now on.
    pub(super) fn set(&mut self, now: f64, capacity: f64, speed: f64) {
        self.advance(now);
        self.capacity = capacity;
        self.speed = speed;
        self.start_waiting();
    }

    pub(super) fn add(&mut self, now: f64, job: Job, work: f64) {
        self.advance(now);
        if self.discipline == Discipline::Queue && self.busy() >= self.places() {
            self.waiting.push_back((job, work));
        } else {
            self.start(job, work);
        }
    }

    /// Abandons a running or waiting job whose result is no longer needed.
    pub(super) fn abandon(&mut self, now: f64, job: Job) {
        self.advance(now);
        match self.waiting.iter().position(|(waiting, _)| *waiting == job) {
            Some(at) => {
                self.waiting.remove(at);
            }
            None => self.abandoned += 1,
        }
        self.start_waiting();
    }

    pub(super) fn clear(&mut self, now: f64) {
        self.advance(now);
        self.running.clear();
        self.waiting.clear();
        self.abandoned = 0;
    }

    /// Returns when the next job is done. `is_alive` reports whether the result of a job is still
    /// needed.
    pub(super) fn next(&mut self, is_alive: impl Fn(Job) -> bool) -> Option<f64> {
        while let Some(first) = self.running.peek()
            && !is_alive(first.event)
        {
            self.running.pop();
            self.abandoned -= 1;
        }
        let first = self.running.peek()?;
        let rate = self.rate();
        (rate > 0.0).then(|| self.at + (first.at - self.given).max(0.0) / rate)
    }

    /// Returns the job that is done next, after a call of [`SimulatedServer::next`].
    pub(super) fn first(&self) -> Option<Job> {
        self.running.peek().map(|first| first.event)
    }

    /// Gives more work to the job that is done at `now`, which keeps its core.
    pub(super) fn extend(&mut self, now: f64, work: f64) {
        self.advance(now);
        if let Some(mut first) = self.running.peek_mut() {
            first.at += work;
        }
    }

    /// Removes the job that is done at `now`, as returned by [`SimulatedServer::next`].
    pub(super) fn finish(&mut self, now: f64) -> Option<Job> {
        self.advance(now);
        let first = self.running.pop()?;
        self.given = self.given.max(first.at);
        self.start_waiting();
        Some(first.event)
    }

    fn busy(&self) -> usize {
        self.running.len() - self.abandoned
    }

    fn places(&self) -> usize {
        (self.capacity as usize).max(1)
    }

    fn rate(&self) -> f64 {
        match self.discipline {
            Discipline::Queue => self.speed,
            Discipline::Sharing => self.speed.min(self.capacity / self.busy().max(1) as f64),
        }
    }

    fn advance(&mut self, now: f64) {
        let passed = (now - self.at).max(0.0);
        let rate = self.rate();
        self.given += passed * rate;
        self.done += passed * rate * self.busy() as f64;
        self.at = now;
        if self.running.is_empty() {
            // Restarting at 0 keeps the number small, and so precise.
            self.given = 0.0;
        }
    }

    fn start_waiting(&mut self) {
        while self.busy() < self.places()
            && let Some((job, work)) = self.waiting.pop_front()
        {
            self.start(job, work);
        }
    }

    fn start(&mut self, job: Job, work: f64) {
        self.numbers += 1;
        self.running.push(Scheduled {
            at: self.given + work,
            number: self.numbers,
            event: job,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(request: u32) -> Job {
        Job {
            request,
            generation: 0,
        }
    }

    fn ends(server: &mut SimulatedServer) -> Vec<(u32, f64)> {
        let mut ends = Vec::new();
        while let Some(at) = server.next(|_| true) {
            let job = server.finish(at).unwrap();
            ends.push((job.request, (at * 1e6).round() / 1e6));
        }
        ends
    }

    #[test]
    fn shared_requests_slow_down_beyond_the_capacity() {
        let mut server = SimulatedServer::new(Discipline::Sharing, 1.0, 1.0);
        server.add(0.0, job(1), 1.0);
        server.add(0.5, job(2), 1.0);
        assert_eq!(server.present(), 2);
        assert_eq!(ends(&mut server), [(1, 1.5), (2, 2.0)]);
        assert!((server.done(9.0) - 2.0).abs() < 1e-9);
    }

    #[test]
    fn one_job_is_never_faster_than_a_core() {
        let mut server = SimulatedServer::new(Discipline::Sharing, 13.0, 1.0);
        server.add(0.0, job(1), 1.0);
        server.add(0.0, job(2), 2.0);
        assert_eq!(ends(&mut server), [(1, 1.0), (2, 2.0)]);
    }

    #[test]
    fn an_antagonist_slows_what_runs() {
        let mut server = SimulatedServer::new(Discipline::Sharing, 1.0, 1.0);
        server.add(0.0, job(1), 1.0);
        server.set(0.5, 0.5, 0.5);
        assert_eq!(ends(&mut server), [(1, 1.5)]);
    }

    #[test]
    fn queue_serves_in_order_and_skips_cancelled_requests() {
        let mut server = SimulatedServer::new(Discipline::Queue, 1.0, 1.0);
        (1..=4).for_each(|number| server.add(0.0, job(number), 1.0));
        server.abandon(0.5, job(3));
        assert_eq!(server.present(), 3);
        assert_eq!(ends(&mut server), [(1, 1.0), (2, 2.0), (4, 3.0)]);
    }

    #[test]
    fn the_room_of_one_that_left_while_it_ran_is_for_the_others() {
        let mut server = SimulatedServer::new(Discipline::Sharing, 1.0, 1.0);
        server.add(0.0, job(1), 1.0);
        server.add(0.0, job(2), 1.0);
        server.abandon(1.0, job(1));
        assert_eq!(server.present(), 1);
        let next = server.next(|job| job.request != 1);
        assert_eq!(next, Some(1.5));
        assert_eq!(server.finish(1.5), Some(job(2)));
        assert_eq!(server.present(), 0);
    }
}
