//! Information that nodes get besides their own traffic: from backends by probes, and from each
//! other by gossip.
//!
//! The schedule of probes and the handling of results are weir's own: [`LoadProbeSchedule`],
//! `record_probe` and `record_remote_load` of `BackendJudge`. Only what lies between is simulated:
//! a backend responds to a probe with its load at that time, and a gossip message has a delay.

use weir_balance::backends::judgement::ProbedLoad;
use weir_base::id::BackendIndex;
use weir_health::load_probe_schedule::LoadProbeSchedule;

use super::{Event, World};

/// Interval at which probes are sent, in seconds, as in the control thread.
const PROBE_TURN: f64 = 0.01;

/// The probe schedule of one node.
pub(super) struct Prober {
    asking: LoadProbeSchedule,
    /// Requests that this node has sent to backends.
    pub(super) requests: u64,
}

impl World<'_> {
    /// Starts probes and gossip, if configured.
    pub(super) fn begin_propagation(&mut self) {
        if let Some(probe) = &self.config.groups[0].probe {
            let asking = LoadProbeSchedule::new(probe.rate, f64::from(probe.rate_max));
            let probers = self.balancers.iter().map(|_| Prober {
                asking: asking.clone(),
                requests: 0,
            });
            self.probers = probers.collect();
            self.events.add(PROBE_TURN, Event::Probe);
        }
        if let Some(period) = self.entrant.nodes.gossip {
            self.events.add(period, Event::Gossip);
        }
    }

    /// Sends the probes that are due on every node.
    pub(super) fn probe(&mut self) {
        let now = self.moment();
        let micros = self.micros();
        let count = self.backends.len();
        let World {
            probers,
            balancers,
            present,
            reports,
            probing,
            ..
        } = self;
        for (prober, balancer) in probers.iter_mut().zip(balancers) {
            let due = prober.asking.due(prober.requests, now);
            for _ in 0..due.min(u32::try_from(count).unwrap_or(u32::MAX)) {
                let Some(backend) = prober.asking.next(count, || probing.bits()) else {
                    continue;
                };
                let in_flight = present[backend as usize];
                let latency = reports.latency(backend as usize, in_flight);
                let load = ProbedLoad {
                    in_flight,
                    latency_micros: (latency > 0.0).then_some((latency * 1e6) as u64),
                };
                balancer
                    .group()
                    .judge()
                    .record_probe(BackendIndex(backend), load, micros);
            }
        }
        self.events.add(self.now + PROBE_TURN, Event::Probe);
    }

    /// Sends the requests in flight of every node to the others.
    pub(super) fn gossip(&mut self) {
        let Some(period) = self.entrant.nodes.gossip else {
            return;
        };
        let own = self.balancers.iter().map(|one| one.own().to_vec());
        let counts: Vec<Vec<u32>> = own.collect();
        let at = self.now + self.entrant.nodes.delay;
        self.events.add(at, Event::Gossiped(counts));
        self.events.add(self.now + period, Event::Gossip);
    }

    /// Handles the arrival of gossip messages.
    pub(super) fn gossiped(&mut self, counts: &[Vec<u32>]) {
        let all = sums(counts, self.backends.len());
        let micros = self.micros();
        for (balancer, own) in self.balancers.iter().zip(counts) {
            let indices = (0..).map(BackendIndex);
            for (index, (all, own)) in indices.zip(all.iter().zip(own)) {
                balancer
                    .group()
                    .judge()
                    .record_remote_load(index, all - own, micros);
            }
        }
    }
}

/// Returns the requests in flight of all nodes, by backend.
pub(super) fn sums(counts: &[Vec<u32>], backends: usize) -> Vec<u32> {
    let mut all = vec![0; backends];
    for one in counts {
        all.iter_mut()
            .zip(one)
            .for_each(|(sum, count)| *sum += count);
    }
    all
}
