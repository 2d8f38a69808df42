//! The requests at a backend in all processes and nodes, for a drain that waits until it is idle.
//!
//! A figure that is not known never counts as zero.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weir_base::address::Address;
use weir_cluster::Moment;
use weir_link::carrying::CarryProgress;
use weir_store::HoldReport;

use super::Monitor;

/// The requests and tunnels of the processes from before an upgrade.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct OldRequests {
    /// By group and id, without the idle backends.
    backends: BTreeMap<String, BTreeMap<String, u32>>,
    /// True while one of the processes has not reported.
    is_incomplete: bool,
    #[serde(default)]
    pub(crate) holds: HoldReport,
    /// `None` from weir 0.10, which cannot carry connections.
    #[serde(default)]
    pub carrying: Option<CarryProgress>,
}

impl OldRequests {
    pub(crate) fn unknown() -> OldRequests {
        OldRequests {
            is_incomplete: true,
            ..OldRequests::default()
        }
    }

    /// Returns the number at a backend, if it is known.
    #[must_use]
    pub fn at(&self, group: &str, id: &str) -> Option<u32> {
        let count = self.backends.get(group).and_then(|ids| ids.get(id));
        (!self.is_incomplete).then(|| count.copied().unwrap_or(0))
    }

    /// Reports whether there may be any at the backends that `selects` accepts by group and id.
    pub fn may_exist(&self, selects: impl Fn(&str, &str) -> bool) -> bool {
        let mut groups = self.backends.iter();
        self.is_incomplete || groups.any(|(group, ids)| ids.keys().any(|id| selects(group, id)))
    }
}

impl Monitor {
    #[must_use]
    pub fn old_requests(&self) -> OldRequests {
        self.state().measuring.old_requests.clone()
    }

    pub(crate) fn set_old_requests(&self, requests: OldRequests) {
        self.state().measuring.old_requests = requests;
    }

    /// Returns the requests of this process and those before it, for the one that has replaced it.
    pub(crate) fn remaining_requests(&self) -> OldRequests {
        self.requests_at(None)
    }

    /// Does the same for one address, if there is one. Old processes do not tell the addresses of a
    /// name apart, so all their requests count.
    fn requests_at(&self, address: Option<&Address>) -> OldRequests {
        let sampler = &self.state().measuring;
        let mut all = sampler.old_requests.clone();
        for (key, counted) in &sampler.backends {
            let count = counted.load.in_flight();
            if count > 0
                && let Some(place) = sampler.find_backend(*key)
                && address.is_none_or(|address| *address == place.address)
            {
                let ids = all.backends.entry(place.group.to_string()).or_default();
                let sum = ids.entry(place.id.to_string()).or_default();
                *sum = sum.saturating_add(count);
            }
        }
        all
    }

    /// Returns the requests that this node and the `others` have at the backends that `selects`
    /// accepts by group and id, or at one `address` of them. The figure of a node that has not
    /// reported `since` then is `None`.
    pub fn in_flight_by_node(
        &self,
        selects: impl Fn(&str, &str) -> bool,
        address: Option<&Address>,
        others: &[Arc<str>],
        since: Moment,
    ) -> Vec<(Arc<str>, Option<u32>)> {
        let own = self.requests_at(address);
        let counts = own.backends.iter().flat_map(|(group, ids)| {
            ids.iter()
                .filter(|(id, _)| selects(group, id))
                .map(|(_, count)| *count)
        });
        let here = (!own.is_incomplete).then(|| counts.fold(0, u32::saturating_add));
        let state = self.state();
        let backends = state.book.backends.values();
        let selected: Vec<_> = backends
            .filter(|backend| selects(&backend.place.group, &backend.place.id))
            .filter(|backend| address.is_none_or(|address| *address == backend.place.address))
            .collect();
        let elsewhere = others.iter().map(|node| {
            let counts = selected
                .iter()
                .map(|backend| backend.in_flight_at(node, since));
            (Arc::clone(node), counts.sum())
        });
        elsewhere.chain([(Arc::clone(&state.me), here)]).collect()
    }
}
