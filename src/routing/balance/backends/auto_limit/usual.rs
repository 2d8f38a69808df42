//! What is usual for each URL class on this node, and for its largest clients. Times are in
//! seconds.
//!
//! Counts pass through two exponential filters, so the first seconds of a flood hardly count, even
//! before it is detected.

use std::collections::BTreeMap;

use super::counts::RequestCounts;
use super::requests::{FlowId, FlowSample, UrlId};

/// A request begins to count after about this long, and then counts for about as long.
const LAG: f32 = 60.0;

/// The counts of a URL class are incomplete for at least this long.
const SETTLING: f32 = 6.0;

/// All is forgotten after a pause of this length.
const PAUSE_MAX: f64 = 600.0;

/// The number of flows of single clients that outlast a review.
const CLIENT_FLOWS_MAX: usize = 32;

#[derive(Default)]
pub(super) struct UsualTraffic {
    /// The counts in the first filter, and in the second.
    flows: BTreeMap<FlowId, [RequestCounts; 2]>,
    /// The seconds that each filter covers.
    seconds: [f32; 2],
    /// For how long each URL class has been learned.
    ages: BTreeMap<UrlId, f32>,
    /// Since when no requests have been counted, because the key was removed.
    paused: Option<f64>,
}

impl UsualTraffic {
    pub(super) fn is_empty(&self) -> bool {
        self.flows.is_empty()
    }

    /// Reports whether it has learned so little that an incident may have become usual.
    pub(super) fn is_young(&self) -> bool {
        self.seconds[0] < LAG / 2.0
    }

    /// Reports whether it has learned for over two minutes, so that even long polls are known.
    pub(super) fn is_mature(&self) -> bool {
        self.seconds[0] >= 0.9 * LAG
    }

    /// Returns the usual requests in a second. A client has a flow of its own if it sends a good
    /// part of those to a URL class.
    pub(super) fn per_second(&self) -> BTreeMap<FlowId, RequestCounts> {
        let mut totals = BTreeMap::<UrlId, f32>::new();
        for (id, [_, usual]) in &self.flows {
            *totals.entry(id.url).or_default() += usual.sent;
        }
        let scale = self.seconds[1].max(f32::EPSILON).recip();
        let mut flows = BTreeMap::<FlowId, RequestCounts>::new();
        for (&id, &[recent, usual]) in &self.flows {
            let is_large = usual.sent > totals[&id.url] / 8.0 && recent.sent.max(usual.sent) > 2.5;
            if totals[&id.url] < 0.3 * (self.seconds[1] / LAG).min(1.0) {
                continue;
            }
            let mut counts = usual * scale;
            // Clients need time to leave, so the second filter would understate these for long.
            let shares = recent * (counts.sent / recent.sent.max(f32::EPSILON));
            counts.prompt = shares.prompt;
            counts.late = shares.late;
            counts.lost = shares.lost;
            if self.ages.get(&id.url).is_some_and(|age| *age < SETTLING) {
                counts.ended = 0.0;
            }
            *flows
                .entry(if is_large { id } else { id.shared() })
                .or_default() += counts;
        }
        flows
    }

    pub(super) fn pause(&mut self, now: f64) {
        self.paused.get_or_insert(now);
    }

    pub(super) fn resume(&mut self, now: f64) {
        if self
            .paused
            .take()
            .is_some_and(|time| now > time + PAUSE_MAX)
        {
            *self = UsualTraffic::default();
        }
    }

    /// Takes these requests a second as usual for a flow.
    pub(super) fn assume(&mut self, flow: FlowId, counts: RequestCounts) {
        if self.flows.is_empty() {
            self.seconds = [LAG; 2];
        }
        self.flows
            .insert(flow, self.seconds.map(|seconds| counts * seconds));
    }

    /// Takes this `time` as usual for the flows that were `learned` in a queue.
    pub(super) fn shorten(&mut self, learned: impl Fn(FlowId) -> bool, time: f32) {
        let flows = self.flows.iter_mut().filter(|(id, _)| learned(**id));
        for counts in flows.flat_map(|(_, filters)| filters) {
            *counts = RequestCounts::steady(counts.sent, time, 0.0);
        }
        self.ages.clear();
    }

    /// Learns from the `new` requests of some `seconds`, with a `weight` of up to one.
    pub(super) fn learn(&mut self, new: &BTreeMap<FlowId, FlowSample>, seconds: f32, weight: f32) {
        if self.paused.is_some() {
            return;
        }
        for (id, flow) in new {
            let mut known = self.flows.range(id.shared()..);
            if known.next().is_none_or(|(other, _)| other.url != id.url) {
                self.ages.insert(id.url, 0.0);
            }
            self.flows.entry(*id).or_default()[0] += flow.new * weight;
        }
        self.merge_small_clients();
        self.ages.retain(|_, age| {
            *age += seconds;
            *age < 2.0 * LAG
        });
        let step = 1.0 - (-seconds * weight / LAG).exp();
        self.seconds[0] += seconds * weight;
        self.seconds[1] += (self.seconds[0] - self.seconds[1]) * step;
        self.seconds[0] *= 1.0 - step;
        self.flows.retain(|_, [recent, usual]| {
            *usual = *usual * (1.0 - step);
            *usual += *recent * step;
            *recent = *recent * (1.0 - step);
            recent.sent + recent.busy + usual.sent > 0.001
        });
    }

    fn merge_small_clients(&mut self) {
        let clients = self.flows.iter().filter(|(id, _)| id.client.is_some());
        let mut sizes: Vec<_> = clients
            .map(|(id, [recent, _])| (*id, recent.sent))
            .collect();
        sizes.sort_by(|(_, one), (_, other)| other.total_cmp(one));
        for (id, _) in sizes.into_iter().skip(CLIENT_FLOWS_MAX) {
            let filters = self.flows.remove(&id).unwrap_or_default();
            let shared = self.flows.entry(id.shared()).or_default();
            for (sum, counts) in shared.iter_mut().zip(filters) {
                *sum += counts;
            }
        }
    }
}
