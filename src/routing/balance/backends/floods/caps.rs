//! The caps of all floods of a group.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::cap::FloodCap;
use super::counts::Demand;
use super::flows::{CountedFlow, CountedFlowId, CountedFlows, FloodSource};
use super::suspects::FloodKind;

pub(super) const CAPS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct FloodCaps(BTreeMap<FloodSource, FloodCap>);

/// A cap for the next process, in thousandths of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HandedCap {
    source: FloodSource,
    kind: FloodKind,
    least: u32,
    size: u32,
    #[serde(default)]
    is_confirmed: bool,
}

impl FloodCaps {
    /// Includes the caps that are only remembered.
    pub(super) fn iter(&self) -> impl Iterator<Item = (FloodSource, FloodCap)> {
        self.0.iter().map(|(source, cap)| (*source, *cap))
    }

    pub(super) fn get(&self, source: FloodSource) -> Option<&FloodCap> {
        self.0.get(&source)
    }

    pub(super) fn in_force(&self) -> impl Iterator<Item = (FloodSource, FloodCap)> {
        self.iter().filter(|(_, cap)| cap.is_in_force())
    }

    /// Returns the floods whose requests have lately waited.
    pub(super) fn in_use(&self) -> impl Iterator<Item = (FloodSource, FloodCap)> {
        self.iter().filter(|(_, cap)| cap.is_in_use())
    }

    /// Returns the sources that an isolation has capped, and not cleared.
    pub(super) fn isolated(&self) -> impl Iterator<Item = FloodSource> {
        self.floods().filter(|source| self.0[source].is_isolated())
    }

    /// Returns the URL classes that have a cap without clear evidence. An isolation retests them.
    pub(super) fn doubtful_urls(&self) -> impl Iterator<Item = FloodSource> {
        let urls = self.floods().filter(|source| source.client().is_none());
        urls.filter(|source| self.0[source].is_doubtful())
    }

    pub(super) fn capped_clients(&self) -> Vec<u16> {
        self.floods().filter_map(FloodSource::client).collect()
    }

    pub(super) fn has_floods(&self) -> bool {
        self.floods().next().is_some()
    }

    /// Reports whether an isolation has yet to decide about any of them.
    pub(super) fn has_unconfirmed(&self) -> bool {
        self.0.values().any(FloodCap::is_unconfirmed)
    }

    pub(super) fn is_lifting(&self) -> bool {
        self.0.values().any(FloodCap::is_lifting)
    }

    pub(super) fn is_flood(&self, source: FloodSource) -> bool {
        self.get(source).is_some_and(FloodCap::is_enforced)
    }

    pub(super) fn is_capped(&self, id: CountedFlowId) -> bool {
        id.sources().any(|source| self.is_flood(source))
    }

    /// Reports whether a flow counts against the cap of a `source`. A client with a cap of its own
    /// does not count for its URL class.
    pub(super) fn counts_for(&self, id: CountedFlowId, source: FloodSource) -> bool {
        let has_cap = |client| {
            self.get(FloodSource::Client(client))
                .is_some_and(FloodCap::is_in_force)
        };
        id.is_from(source) && (source.client().is_some() || !id.client.is_some_and(has_cap))
    }

    /// Returns the `flows` that count against the cap of a `source`.
    pub(super) fn flows_of<'f>(
        &self,
        flows: &'f CountedFlows,
        source: FloodSource,
    ) -> impl Iterator<Item = &'f CountedFlow> {
        let flows = flows.iter();
        flows.filter_map(move |(id, flow)| self.counts_for(id, source).then_some(flow))
    }

    /// Returns the requests of a `period` in those flows.
    pub(super) fn demand(
        &self,
        flows: &CountedFlows,
        source: FloodSource,
        period: fn(&CountedFlow) -> Demand,
    ) -> Demand {
        self.flows_of(flows, source).map(period).sum()
    }

    /// Adds or replaces a cap. If there are too many, it displaces one that is not in use, or else
    /// that of a client: a flood from ever more addresses must not keep its URL from getting one.
    pub(super) fn set(&mut self, source: FloodSource, cap: FloodCap) {
        if self.0.len() >= CAPS_MAX && self.get(source).is_none() {
            let unused = self.0.iter().find(|(_, cap)| !cap.is_in_use());
            if let Some((&old, _)) = unused.or(self.0.last_key_value()) {
                self.0.remove(&old);
            }
        }
        self.0.insert(source, cap);
    }

    /// Lifts the caps of the `cleared` sources. If there are any, confirms all other caps.
    pub(super) fn lift(&mut self, cleared: &[FloodSource]) {
        for source in cleared {
            self.0.entry(*source).and_modify(FloodCap::clear);
        }
        if !cleared.is_empty() {
            self.0.values_mut().for_each(FloodCap::confirm);
        }
    }

    /// Lets the caps that are in use grow quickly from equal shares of this `size`.
    pub(super) fn relax(&mut self, size: f32) {
        let share = size / self.in_use().count() as f32;
        for cap in self.0.values_mut().filter(|cap| cap.is_in_use()) {
            cap.relax(share);
        }
    }

    /// Removes the caps of an isolation that has failed.
    pub(super) fn end_isolation(&mut self) {
        self.0.retain(|_, cap| !cap.is_unconfirmed());
    }

    pub(super) fn remove_forgotten(&mut self) {
        self.0.retain(|_, cap| !cap.is_forgotten());
    }

    pub(super) fn hand_over(&self) -> Vec<HandedCap> {
        let handed = self.floods().map(|source| {
            let (kind, least, size) = self.0[&source].to_parts();
            HandedCap {
                source,
                kind,
                least: (least * 1e3).ceil() as u32,
                size: (size * 1e3) as u32,
                is_confirmed: !self.0[&source].is_unconfirmed(),
            }
        });
        handed.collect()
    }

    pub(super) fn take_over(&mut self, handed: &[HandedCap]) {
        for old in handed {
            // The previous process still has requests in flight.
            let size = old.size as f32 / 1e3 / 2.0;
            let mut cap = FloodCap::new(old.kind, old.least as f32 / 1e3, size);
            if old.is_confirmed {
                cap.confirm();
            }
            self.set(old.source, cap);
        }
    }

    fn floods(&self) -> impl Iterator<Item = FloodSource> {
        let enforced = self.iter().filter(|(_, cap)| cap.is_enforced());
        enforced.map(|(source, _)| source)
    }
}
