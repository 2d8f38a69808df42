//! Adds up the requests of all nodes, and finds the clients that count by themselves. Times are in
//! seconds.

use std::collections::{BTreeMap, BTreeSet};

use weir_base::key_load::{DEMAND_REPORTS_MAX, DemandReport};

use super::cap::SourceCap;
use super::caps::SourceCaps;
use super::counts::{REPORT_SCALE, RequestCounts};
use super::requests::{FlowId, FlowSample, UrlId};
use super::sources::{LoadSource, RECENT, Sources};

/// The number of clients that count by themselves, apart from those with a cap.
const HEAVY_CLIENTS: usize = 4;

/// A client does so once it has more requests in flight than this, or sends more in a second.
const HEAVY_LOAD: f32 = 1.2;

/// The number of clients among which the busiest ordinary user is looked for.
const BUSIEST_CLIENTS: usize = 64;

#[derive(Default)]
pub(super) struct CountedFlows {
    flows: BTreeMap<FlowId, CountedFlow>,
    busiest: BusiestClients,
}

/// The recent requests of the busiest clients of this node.
#[derive(Default)]
struct BusiestClients(BTreeMap<u16, RequestCounts>);

#[derive(Clone, Copy, Default)]
struct CountedFlow {
    local: FlowSample,
    all: FlowSample,
    recent: RequestCounts,
    /// The recent requests of this node that the others do not know yet.
    unreported: RequestCounts,
    /// The usual requests in a second: of this node, and of all.
    local_usual: RequestCounts,
    usual: RequestCounts,
}

/// The flows of one node, or the sums of several.
#[derive(Default)]
pub(super) struct NodeFlows {
    pub(super) samples: BTreeMap<FlowId, FlowSample>,
    pub(super) usual: BTreeMap<FlowId, RequestCounts>,
}

impl CountedFlows {
    /// Adds the `local` requests of the last `seconds`, and those that were `reported`.
    pub(super) fn review(
        &mut self,
        local: &NodeFlows,
        reported: &NodeFlows,
        caps: &SourceCaps,
        seconds: f32,
    ) {
        let now = local
            .samples
            .iter()
            .map(|(id, flow)| (*id, flow.in_flight + flow.new.sent / RECENT));
        let before = self
            .flows
            .iter()
            .map(|(id, flow)| (*id, flow.recent_weight()));
        let mut named: BTreeSet<_> = heaviest(now.chain(before), 0.0).collect();
        named.extend(caps.clients());
        named.extend(
            local
                .usual
                .keys()
                .chain(reported.samples.keys())
                .filter_map(|id| id.client),
        );
        let counted = |id: FlowId| match id.client {
            Some(client) if named.contains(&client) => id,
            _ => id.shared(),
        };
        let kept = (-seconds / RECENT).exp();
        self.busiest.record(&local.samples, kept);
        for (id, old) in std::mem::take(&mut self.flows) {
            if old.recent.sent + old.recent.busy + old.recent.responses > 0.001 {
                let flow = self.flows.entry(counted(id)).or_default();
                flow.recent += old.recent * kept;
                flow.unreported += old.unreported * kept.sqrt();
            }
        }
        for (&id, &sample) in &local.samples {
            let flow = self.flows.entry(counted(id)).or_default();
            flow.local.add(sample);
            flow.unreported += sample.new;
            flow.add(sample);
        }
        for (&id, &sample) in &reported.samples {
            self.flows.entry(id).or_default().add(sample);
        }
        for (&id, &usual) in &local.usual {
            self.flows.entry(id).or_default().local_usual = usual;
        }
        for (&id, &usual) in local.usual.iter().chain(&reported.usual) {
            self.flows.entry(id).or_default().usual += usual;
        }
    }

    /// Returns the requests that this node has sent in each URL class before the last review.
    pub(super) fn local_requests(&self) -> BTreeMap<UrlId, f32> {
        self.by_url(|flow| flow.local.new.sent)
    }

    pub(super) fn sources(&self, caps: &SourceCaps) -> Sources {
        let totals = self.by_url(CountedFlow::weight);
        let loads = self.flows.iter().map(|(id, flow)| (*id, flow.weight()));
        let loads = loads.filter(|(id, load)| *load > totals[&id.url] / 16.0);
        let regulars = self.flows.iter().filter(|(_, flow)| flow.usual.sent > 0.0);
        let mut heavy: BTreeSet<_> = heaviest(loads, HEAVY_LOAD)
            .filter(|client| self.exceeds_users(*client))
            .collect();
        heavy.extend(regulars.filter_map(|(id, _)| id.client));
        heavy.retain(|client| !self.is_proxy(*client));
        heavy.extend(caps.clients());

        let mut sources = Sources::default();
        let mut flows: Vec<_> = self.flows.iter().collect();
        // So the URL class of a client is that of its last flow.
        flows.sort_by(|(_, one), (_, other)| one.weight().total_cmp(&other.weight()));
        for (&id, flow) in flows {
            let is_heavy = id.client.is_some_and(|client| heavy.contains(&client));
            let own = sources.entry(if is_heavy { id } else { id.shared() });
            own.all.add(flow.all);
            own.local.add(flow.local);
            own.recent += flow.recent;
            own.usual += flow.usual;
        }
        sources.set_bases();
        sources
    }

    /// Returns the largest flows of this node, with the requests that the others do not know yet.
    pub(super) fn take_reports(&mut self, caps: &SourceCaps) -> Vec<DemandReport> {
        let size = |id: FlowId, flow: &CountedFlow| {
            let new = flow.unreported;
            let cap = f32::from(caps.contains(id.into()));
            flow.local.in_flight
                + new.sent
                + new.ended
                + new.late
                + flow.local_usual.sent
                + 2.0 * cap
        };
        let mut flows: Vec<_> = self
            .flows
            .iter_mut()
            .map(|(id, flow)| (size(*id, flow), *id, flow))
            .collect();
        flows.retain(|(size, ..)| *size > 0.0);
        flows.sort_by(|(one, ..), (other, ..)| other.total_cmp(one));
        flows.truncate(DEMAND_REPORTS_MAX);
        let reports = flows.into_iter().map(|(_, id, flow)| {
            let cap = caps.get(LoadSource::from(id));
            // Parked requests must not use up the slots of a page on the other nodes.
            let is_page = id.client.is_none() && cap.is_some_and(|cap| !cap.is_flood());
            let parked = if is_page { flow.local.parked } else { 0.0 };
            DemandReport {
                url: id.url,
                client: id.client,
                is_held: cap.is_some_and(SourceCap::is_held_here),
                cap: cap.map_or(0, |cap| (cap.size() * REPORT_SCALE) as u32),
                in_flight: ((flow.local.in_flight - parked) * REPORT_SCALE) as u32,
                backlog: (flow.local.backlog * REPORT_SCALE) as u32,
                new: std::mem::take(&mut flow.unreported).to_report(),
                usual: flow.local_usual.to_report(),
            }
        });
        reports.collect()
    }

    fn by_url(&self, count: impl Fn(&CountedFlow) -> f32) -> BTreeMap<UrlId, f32> {
        let mut urls = BTreeMap::new();
        for (id, flow) in &self.flows {
            *urls.entry(id.url).or_default() += count(flow);
        }
        urls
    }

    /// Reports whether a client has far more requests than any ordinary user. On a site with few
    /// users, or behind one slow backend, each of them has several.
    fn exceeds_users(&self, client: u16) -> bool {
        let flows = self
            .flows
            .iter()
            .filter(|(id, _)| id.client == Some(client));
        let in_flight: f32 = flows.clone().map(|(_, flow)| flow.all.in_flight).sum();
        let recent: RequestCounts = flows.map(|(_, flow)| flow.recent).sum();
        let load = recent.busy / RECENT;
        let user_load = self.busiest.ordinary(|recent| recent.busy / RECENT);
        let exceeds = |count: f32, user: f32| count > 2.0 * user + 3.0 * user.sqrt();
        exceeds(recent.sent, self.busiest.ordinary(|recent| recent.sent))
            || exceeds(in_flight.max(load) - 1.0, user_load)
            || load > HEAVY_LOAD.max(4.0 * user_load)
    }

    /// Reports whether a client carries the requests of others: it is the only one, or usually
    /// sends a good part of all, to several URL classes.
    pub(super) fn is_proxy(&self, client: u16) -> bool {
        let rate = |flow: &CountedFlow| flow.usual.sent;
        let all: f32 = self.flows.values().map(rate).sum();
        let (own, others): (Vec<_>, Vec<_>) = self
            .flows
            .iter()
            .partition(|(id, _)| id.client == Some(client));
        let others: f32 = others
            .iter()
            .map(|(_, flow)| flow.recent.sent / RECENT)
            .sum();
        let rates = own.iter().map(|(_, flow)| rate(flow));
        let largest = rates.clone().fold(0.0, f32::max);
        let usual: f32 = rates.sum();
        others.max(all - usual) < all / 50.0 || usual - largest > all / 4.0
    }
}

impl BusiestClients {
    /// Adds the `new` requests, and keeps this share of the earlier ones.
    fn record(&mut self, new: &BTreeMap<FlowId, FlowSample>, kept: f32) {
        for recent in self.0.values_mut() {
            *recent = *recent * kept;
        }
        for (id, flow) in new {
            if let Some(client) = id.client {
                *self.0.entry(client).or_default() += flow.new;
            }
        }
        let size = |recent: &RequestCounts| recent.busy.max(recent.sent);
        let mut clients: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
        clients.sort_by(|(_, one), (_, other)| size(other).total_cmp(&size(one)));
        self.0.extend(clients.into_iter().take(BUSIEST_CLIENTS));
    }

    /// Returns the largest `count` of any client, apart from as many as can be heavy.
    fn ordinary(&self, count: impl Fn(&RequestCounts) -> f32) -> f32 {
        let mut counts: Vec<_> = self.0.values().map(count).collect();
        counts.sort_by(|one, other| other.total_cmp(one));
        counts.get(HEAVY_CLIENTS).copied().unwrap_or(0.0)
    }
}

impl CountedFlow {
    /// Returns its requests in flight, now or lately, or those of a second if they are more.
    fn weight(&self) -> f32 {
        self.all.in_flight.max(self.recent_weight())
    }

    fn recent_weight(&self) -> f32 {
        self.recent.busy.max(self.recent.sent) / RECENT
    }

    fn add(&mut self, sample: FlowSample) {
        self.all.add(sample);
        self.recent += sample.new;
    }
}

/// Returns the clients with the largest loads, if those exceed `least`.
fn heaviest(flows: impl Iterator<Item = (FlowId, f32)>, least: f32) -> impl Iterator<Item = u16> {
    let mut loads = BTreeMap::<u16, f32>::new();
    for (id, load) in flows {
        if let Some(client) = id.client {
            *loads.entry(client).or_default() += load;
        }
    }
    let mut loads: Vec<_> = loads
        .into_iter()
        .filter(|(_, load)| *load > least)
        .collect();
    loads.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    loads
        .into_iter()
        .take(HEAVY_CLIENTS)
        .map(|(client, _)| client)
}
