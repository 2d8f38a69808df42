//! What the other nodes of a cluster have lately reported about a group. Times are in seconds.

use std::collections::BTreeMap;

use weir_base::key_load::{DemandReport, LimitAlert, LimitReport};

use super::counts::{REPORT_SCALE, RequestCounts};
use super::requests::{FlowId, FlowSample};
use super::sources::LoadSource;
use super::traffic::NodeFlows;

/// Nodes report once a second, so two reports in a row may be lost.
const VALID_FOR: f64 = 3.5;

#[derive(Default)]
pub(super) struct PeerReports {
    /// The latest report of each node, and when it came.
    latest: BTreeMap<u64, (LimitReport, f64)>,
    /// The number of this node.
    own: u64,
}

impl PeerReports {
    pub(super) fn set_own(&mut self, node: u64) {
        self.own = node;
    }

    pub(super) fn receive(&mut self, report: LimitReport, now: f64) {
        self.latest.insert(report.node, (report, now));
    }

    pub(super) fn expire(&mut self, now: f64) {
        self.latest.retain(|_, (_, time)| now < *time + VALID_FOR);
    }

    /// Returns how long it takes until this node knows what the others have seen.
    pub(super) fn lag(&self) -> f32 {
        f32::from(!self.latest.is_empty())
    }

    pub(super) fn count(&self) -> f32 {
        self.latest.len() as f32
    }

    pub(super) fn alert(&self) -> LimitAlert {
        let alerts = self.latest.values().map(|(report, _)| report.alert);
        alerts.max().unwrap_or(LimitAlert::None)
    }

    /// Returns the sums of their flows. The new requests of a report are returned only once.
    pub(super) fn take_flows(&mut self) -> NodeFlows {
        let mut sums = NodeFlows::default();
        for flow in self
            .latest
            .values_mut()
            .flat_map(|(report, _)| &mut report.flows)
        {
            sums.samples
                .entry(flow_id(flow))
                .or_default()
                .add(FlowSample {
                    new: RequestCounts::from_report(std::mem::take(&mut flow.new)),
                    in_flight: flow.in_flight as f32 / REPORT_SCALE,
                    backlog: flow.backlog as f32 / REPORT_SCALE,
                    parked: 0.0,
                });
            *sums.usual.entry(flow_id(flow)).or_default() += RequestCounts::from_report(flow.usual);
        }
        sums
    }

    /// Reports whether requests of a source wait on another node.
    pub(super) fn holds(&self, source: LoadSource) -> bool {
        self.flows()
            .any(|flow| flow.is_held && source == flow_id(flow).into())
    }

    /// Returns the median size of their caps for a source.
    pub(super) fn cap(&self, source: LoadSource) -> Option<f32> {
        let caps = self
            .flows()
            .filter(|flow| flow.cap > 0 && source == flow_id(flow).into());
        let mut sizes: Vec<_> = caps.map(|flow| flow.cap).collect();
        sizes.sort_unstable();
        Some(*sizes.get(sizes.len() / 2)? as f32 / REPORT_SCALE)
    }

    /// Returns the clients whose requests wait on another node, with the sizes of their caps.
    pub(super) fn held_clients(&self) -> impl Iterator<Item = (LoadSource, f32)> {
        let held = self.flows().filter(|flow| flow.is_held);
        held.filter_map(|flow| {
            let client = LoadSource::Client(flow.client?);
            Some((client, self.cap(client)?))
        })
    }

    pub(super) fn hold_any(&self) -> bool {
        self.flows().any(|flow| flow.is_held)
    }

    /// Returns this node's part of some `slots`. The nodes on which the `source` waits share them,
    /// and take turns with the remainder.
    pub(super) fn share(&self, slots: u32, source: LoadSource, is_slow: bool, now: f64) -> u32 {
        let holds = |flow: &DemandReport| flow.is_held && source == flow_id(flow).into();
        let rivals = self
            .latest
            .iter()
            .filter(|(_, (report, _))| report.flows.iter().any(holds));
        let nodes = rivals.clone().count() as u64 + 1;
        let rank = rivals.filter(|(node, _)| **node < self.own).count() as u64;
        let turn = match (is_slow && nodes > 1, (now / 2.0).fract() < 0.3) {
            (false, _) => (rank + now as u64) % nodes,
            (true, true) => (rank + now as u64 / 2) % nodes,
            (true, false) => 0,
        };
        ((u64::from(slots) + turn) / nodes) as u32
    }

    fn flows(&self) -> impl Iterator<Item = &DemandReport> {
        self.latest.values().flat_map(|(report, _)| &report.flows)
    }
}

fn flow_id(report: &DemandReport) -> FlowId {
    FlowId {
        url: report.url,
        client: report.client,
    }
}
