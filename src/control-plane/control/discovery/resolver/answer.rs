//! The result of a lookup.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weir_planner::discovered::SrvTarget;

/// The records of a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DnsAnswer {
    /// Addresses of a host: sorted, because servers rotate them and a rotation is not a change.
    Addresses(Vec<SocketAddr>),
    /// Targets of a service: sorted by name and port.
    Targets(Vec<SrvTarget>),
}

/// A result and its time to live.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CachedAnswer {
    pub found: DnsAnswer,
    /// The time to live, if the resolver reports one.
    pub ttl: Option<Duration>,
    /// True if the response had no address. `found` may have earlier ones.
    pub is_denied: bool,
    /// The name with its search domain, if DNS has records for it.
    pub full_name: Option<String>,
}

impl CachedAnswer {
    pub(crate) fn new(found: DnsAnswer, ttl: Option<Duration>) -> CachedAnswer {
        CachedAnswer {
            is_denied: found.addresses().is_empty(),
            found,
            ttl,
            full_name: None,
        }
    }

    pub(super) fn expire_within(&mut self, time: Duration) {
        self.ttl = Some(self.ttl.map_or(time, |ttl| ttl.min(time)));
    }
}

impl DnsAnswer {
    pub(super) fn addresses(&self) -> BTreeSet<SocketAddr> {
        match self {
            DnsAnswer::Addresses(addresses) => addresses.iter().copied().collect(),
            DnsAnswer::Targets(targets) => super::target_addresses(targets).collect(),
        }
    }

    /// Returns the addresses of the targets that the `next` answer lists without any.
    pub(super) fn addresses_of_targets_denied_in(&self, next: &DnsAnswer) -> BTreeSet<SocketAddr> {
        let (DnsAnswer::Targets(targets), DnsAnswer::Targets(next)) = (self, next) else {
            return BTreeSet::new();
        };
        let denied: HashSet<_> = next
            .iter()
            .filter(|target| target.addresses.is_empty())
            .map(target_key)
            .collect();
        targets
            .iter()
            .filter(|target| denied.contains(&target_key(target)))
            .flat_map(|target| target.addresses.iter().copied())
            .collect()
    }

    /// Adds the addresses of `before` that are kept, with their SRV records.
    pub(super) fn keep(&mut self, before: &DnsAnswer, is_kept: impl Fn(&SocketAddr) -> bool) {
        let add = |addresses: &mut Vec<SocketAddr>, earlier: &[SocketAddr]| {
            addresses.extend(earlier.iter().copied().filter(&is_kept));
            addresses.sort_unstable();
        };
        match (self, before) {
            (DnsAnswer::Addresses(addresses), DnsAnswer::Addresses(before)) => {
                add(addresses, before)
            }
            (DnsAnswer::Targets(targets), DnsAnswer::Targets(before)) => {
                let mut all: BTreeMap<_, _> = targets
                    .drain(..)
                    .map(|target| (target_key(&target), target))
                    .collect();
                for earlier in before
                    .iter()
                    .filter(|target| target.addresses.iter().any(&is_kept))
                {
                    let target = all.entry(target_key(earlier)).or_insert_with(|| SrvTarget {
                        addresses: Vec::new(),
                        ..earlier.clone()
                    });
                    add(&mut target.addresses, &earlier.addresses);
                }
                targets.extend(all.into_values());
            }
            _ => {}
        }
    }
}

pub(super) fn target_key(target: &SrvTarget) -> (String, u16) {
    (target.host.clone(), target.port)
}
