//! The requests that this node has in the backends. Times are in seconds.

use std::collections::{BTreeMap, BTreeSet};

use super::counts::RequestCounts;
use crate::backends::judgement::LATE_MIN;

/// Each of them keeps a connection to its backend.
const ABANDONED_MAX: usize = 1024;

/// An upload that takes longer does not use up the cap of a page.
const SLOW_UPLOAD: f64 = 0.5;

/// With affinity, one late request of a URL class is parked in this time, even if none has
/// overtaken it. Otherwise a slow backend would soon have all slots. Each parked request adds this
/// to the wait of the next, or the probes would keep a queue alive by themselves.
const PARKING_INTERVAL: f64 = 3.0;

/// That wait stops growing at this many, or a client with slow requests could prolong it at will.
const PARKING_STEPS: u32 = 6;

/// The number by which all nodes and processes know a URL class.
pub(super) type UrlId = u32;

/// The requests of one client to one URL class, or those of all clients without a flow of their
/// own.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub(super) struct FlowId {
    pub(super) url: UrlId,
    /// The counter of the client in the queue.
    pub(super) client: Option<u16>,
}

/// What a flow has done since the last review, and what it has in flight.
#[derive(Clone, Copy, Default)]
pub(super) struct FlowSample {
    pub(super) new: RequestCounts,
    pub(super) in_flight: f32,
    /// Those of them that were sent before the current drain.
    pub(super) backlog: f32,
    /// Those of the others that need not use up the cap of a page: slow uploads, and with affinity
    /// the requests that are stuck at one backend. Only known for this node.
    pub(super) parked: f32,
}

#[derive(Default)]
pub(super) struct SentRequests {
    requests: BTreeMap<u64, SentRequest>,
    /// Those whose responses may be awaited although their clients have left.
    abandoned: BTreeSet<u64>,
    newest: u64,
    /// The newest request from before the last drain. It and the earlier ones are not judged.
    backlog_end: u64,
    new: BTreeMap<FlowId, RequestCounts>,
    /// The newest request of each URL class that has been prompt since the last review.
    newest_prompt: BTreeMap<UrlId, u64>,
    /// When one that was not overtaken was last parked.
    last_parked: BTreeMap<UrlId, f64>,
}

struct SentRequest {
    flow: FlowId,
    /// The number of requests that it stands for.
    weight: f32,
    /// The time that its URL class takes without a queue, if that is known.
    base: Option<f32>,
    sent: f64,
    /// Since when the client has been waiting; `None` during an upload.
    awaited: Option<f64>,
    /// Until when its time has been counted.
    counted: f64,
    is_late: bool,
    /// True if it seems to wait for one backend, while the others have room.
    is_stuck: bool,
}

impl FlowId {
    pub(super) fn shared(self) -> FlowId {
        FlowId {
            client: None,
            ..self
        }
    }
}

impl FlowSample {
    pub(super) fn add(&mut self, other: FlowSample) {
        self.new += other.new;
        self.in_flight += other.in_flight;
        self.backlog += other.backlog;
        self.parked += other.parked;
    }
}

impl SentRequests {
    /// Returns the number of the request.
    pub(super) fn send(&mut self, flow: FlowId, weight: f32, base: Option<f32>, now: f64) -> u64 {
        self.new.entry(flow).or_default().sent += weight;
        self.newest += 1;
        let request = SentRequest {
            flow,
            weight,
            base,
            sent: now,
            awaited: Some(now),
            counted: now,
            is_late: false,
            is_stuck: false,
        };
        self.requests.insert(self.newest, request);
        self.newest
    }

    /// Sets since when the client has been waiting for the backend, or that it is not.
    pub(super) fn set_awaited(&mut self, number: u64, since: Option<f64>) {
        if let Some(request) = self.requests.get_mut(&number) {
            request.awaited = since;
        }
    }

    /// Records that a client has left. Returns false if too many have for its response to be
    /// awaited.
    pub(super) fn abandon(&mut self, number: u64, now: f64) -> bool {
        let Some(request) = self.requests.get_mut(&number) else {
            return false;
        };
        let counts = self.new.entry(request.flow).or_default();
        if request.waited(now) > LATE_MIN.as_secs_f32() {
            counts.lost += request.weight;
            // Some clients leave before their requests would count as late.
            let is_overdue = request.waited(now) > request.base.unwrap_or(0.0);
            if is_overdue && !request.is_late && number > self.backlog_end {
                request.count_as_late(counts);
            }
        }
        self.abandoned.len() < ABANDONED_MAX && self.abandoned.insert(number)
    }

    /// Ends a request. It has a response if it `took` some time.
    pub(super) fn end(&mut self, number: u64, took: Option<f32>, now: f64) {
        let Some(mut request) = self.requests.remove(&number) else {
            return;
        };
        self.abandoned.remove(&number);
        let counts = self.new.entry(request.flow).or_default();
        counts.ended += request.weight;
        request.count_time(counts, now);
        let Some(took) = took else {
            return;
        };
        counts.add_response(took, request.weight);
        if request.is_late || number <= self.backlog_end {
            return;
        }
        if request.base.is_some_and(|base| took > late_after(base)) {
            request.count_as_late(counts);
        } else {
            counts.prompt += request.weight;
            let newest = self.newest_prompt.entry(request.flow.url).or_default();
            *newest = number.max(*newest);
        }
    }

    /// Makes all requests in flight the backlog of a drain.
    pub(super) fn mark_backlog(&mut self) {
        self.backlog_end = self.newest;
    }

    /// Finds the requests that are stuck at one backend of a group with affinity.
    pub(super) fn find_stuck(&mut self, now: f64) {
        self.last_parked
            .retain(|_, time| (*time..*time + PARKING_INTERVAL).contains(&now));
        let mut stuck = BTreeMap::<UrlId, u32>::new();
        for (&number, request) in self.requests.range_mut(self.backlog_end + 1..) {
            let url = request.flow.url;
            let earlier = stuck.entry(url).or_default();
            let wait = PARKING_INTERVAL * f64::from((*earlier).clamp(1, PARKING_STEPS));
            *earlier += u32::from(request.is_stuck && request.is_late);
            request.is_stuck |= self.newest_prompt.get(&url) > Some(&number);
            if request.is_late
                && !request.is_stuck
                && f64::from(request.waited(now)) > wait
                && !self.last_parked.contains_key(&url)
            {
                self.last_parked.insert(url, now);
                request.is_stuck = true;
            }
        }
    }

    /// Returns what has happened since the last call. A drain leaves uploads out, because a client
    /// could otherwise prolong it, or take the place of a probe.
    pub(super) fn review(&mut self, is_draining: bool, now: f64) -> BTreeMap<FlowId, FlowSample> {
        self.newest_prompt.clear();
        let mut flows = BTreeMap::<FlowId, FlowSample>::new();
        for (flow, new) in std::mem::take(&mut self.new) {
            flows.entry(flow).or_default().new = new;
        }
        for (&number, request) in &mut self.requests {
            let flow = flows.entry(request.flow).or_default();
            request.count_time(&mut flow.new, now);
            if is_draining && request.awaited.is_none() {
                continue;
            }
            flow.in_flight += request.weight;
            if number <= self.backlog_end {
                flow.backlog += request.weight;
            } else if request.is_slow_upload(now) || request.is_late && request.is_stuck {
                flow.parked += request.weight;
            } else if !request.is_late
                && request
                    .base
                    .is_some_and(|base| request.waited(now) > late_after(base))
            {
                request.count_as_late(&mut flow.new);
            }
        }
        flows
    }
}

impl SentRequest {
    fn waited(&self, now: f64) -> f32 {
        self.awaited.map_or(0.0, |since| (now - since) as f32)
    }

    fn is_slow_upload(&self, now: f64) -> bool {
        self.awaited.is_none() && now > self.sent + SLOW_UPLOAD
    }

    fn count_time(&mut self, counts: &mut RequestCounts, now: f64) {
        counts.busy += self.weight * (now - self.counted).max(0.0) as f32;
        self.counted = now;
    }

    fn count_as_late(&mut self, counts: &mut RequestCounts) {
        self.is_late = true;
        counts.late += self.weight;
    }
}

/// Returns the time after which a request is late, if it takes `base` without a queue.
pub(super) fn late_after(base: f32) -> f32 {
    2.0 * base + LATE_MIN.as_secs_f32()
}
