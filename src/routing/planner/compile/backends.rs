//! Resolves a configured backend to its members: itself, one for each address of its name, or the
//! targets of its SRV records.
//!
//! Of the SRV records whose targets have an address, only those with the lowest priority number are
//! used; the others are a fallback. Backends get the weights of their records, except that 0 counts
//! as 1: RFC 2782 gives such a record a small chance, but here a weight of 0 would mean no traffic.

use std::iter;
use std::net::SocketAddr;
use std::sync::Arc;

use weir_base::address::Address;
use weir_config::{
    AddressRejection, BackendAddress, BackendConfig, GroupConfig, HostAddress, OwnInterfaces,
};

use super::super::discovered::SrvTarget;
use super::super::registry::Registry;
use super::{ADDRESSES_MAX, PlanWarning, RejectedBackend, Resolved};

/// A resolved backend.
pub(super) struct PlannedBackend {
    pub(super) id: Arc<str>,
    pub(super) address: Address,
    pub(super) weight: u16,
}

/// Appends the members of a backend to a list. It does not return a list of its own, because that
/// would be an allocation for each of ten thousand backends, most of which have a single member.
pub(super) fn find(
    backend: &BackendConfig,
    group: &GroupConfig,
    resolved: &Resolved,
    registry: &mut Registry,
    members: &mut Vec<PlannedBackend>,
    warnings: &mut Vec<PlanWarning>,
) {
    let member = |address| PlannedBackend {
        id: Arc::clone(&backend.id),
        address,
        weight: backend.weight,
    };
    match &backend.address {
        BackendAddress::Host(HostAddress::Name { host, port }) => {
            let addresses =
                sorted_addresses(backend, group, host, *port, resolved, registry, warnings);
            members.extend(addresses.into_iter().map(Address::Ip).map(member));
        }
        BackendAddress::Service(name) => {
            let targets = resolved.service(name);
            members.extend(service_backends(backend, group, targets, warnings));
        }
        BackendAddress::Host(HostAddress::Socket(address)) => members.push(member(address.clone())),
    }
}

/// Returns the addresses of a name, sorted, because DNS servers rotate their responses and the
/// table should not change with them.
fn sorted_addresses(
    backend: &BackendConfig,
    group: &GroupConfig,
    host: &Arc<str>,
    port: u16,
    resolved: &Resolved,
    registry: &mut Registry,
    warnings: &mut Vec<PlanWarning>,
) -> Vec<SocketAddr> {
    let key = (Arc::clone(host), port);
    let mut addresses = resolved.addresses(host, port).to_vec();
    if addresses.is_empty() {
        let kept = registry.known.get(&key).cloned().unwrap_or_default();
        warnings.push(PlanWarning::NameUnresolved {
            group: Arc::clone(&group.name),
            backend: Arc::clone(&backend.id),
            kept: kept.len(),
        });
        return kept;
    }
    addresses.sort_unstable();
    addresses.dedup();
    if addresses.len() > ADDRESSES_MAX {
        addresses.truncate(ADDRESSES_MAX);
        warnings.push(cut(backend, group));
    }
    registry.known.insert(key, addresses.clone());
    addresses
}

fn service_backends(
    backend: &BackendConfig,
    group: &GroupConfig,
    targets: &[SrvTarget],
    warnings: &mut Vec<PlanWarning>,
) -> Vec<PlannedBackend> {
    let mut members = Vec::new();
    let mut preferred: Vec<&SrvTarget> = preferred(targets).collect();
    preferred.sort_by_key(|target| (&target.host, target.port));
    for target in preferred {
        let id: Arc<str> = format!("{}:{}", target.host, target.port).into();
        let mut addresses = target.addresses.clone();
        addresses.sort_unstable();
        addresses.dedup();
        members.extend(addresses.into_iter().map(|address| PlannedBackend {
            id: Arc::clone(&id),
            address: address.into(),
            weight: target.weight.max(1),
        }));
    }
    if members.is_empty() {
        warnings.push(PlanWarning::NameUnresolved {
            group: Arc::clone(&group.name),
            backend: Arc::clone(&backend.id),
            kept: 0,
        });
    }
    if members.len() > ADDRESSES_MAX {
        members.truncate(ADDRESSES_MAX);
        warnings.push(cut(backend, group));
    }
    members
}

/// Returns those targets with the lowest priority number among all that have an address.
fn preferred(targets: &[SrvTarget]) -> impl Iterator<Item = &SrvTarget> {
    let found = targets.iter().filter(|target| !target.addresses.is_empty());
    let lowest = found.clone().map(|target| target.priority).min();
    found.filter(move |target| Some(target.priority) == lowest)
}

/// Returns why a backend must not be used at this address, if that is so: it would reach an
/// interface of weir or a unix socket that the author of the address may not name. The ports of
/// checks and agents are compared too, because their requests are configurable and could make
/// changes there.
pub(super) fn rejected(
    backend: &BackendConfig,
    group: &GroupConfig,
    position: usize,
    address: &Address,
    own: &OwnInterfaces,
) -> Option<RejectedBackend> {
    let ports = [
        backend.agent_port.or(group.agent.port),
        group.check.port,
        group.probe.as_ref().and_then(|probe| probe.port),
        group.scrape.as_ref().and_then(|scrape| scrape.port),
    ];
    let others = ports.into_iter().flatten().map(|port| {
        let mut other = address.clone();
        other.set_port(port);
        other
    });
    let mut asked = iter::once(address.clone()).chain(others);
    let reached = asked.find_map(|address| {
        let interface = own.reached_at(&address)?;
        Some((address, interface))
    });
    // The configuration may lead one listener to another on purpose; DNS and backends files may
    // not.
    let is_from_file = group.backends.is_from_file(position);
    let is_configured = matches!(
        backend.address,
        BackendAddress::Host(HostAddress::Socket(_))
    ) && !is_from_file;
    let (address, rejection) = match reached {
        Some((address, interface)) => (address, AddressRejection::Own(interface)),
        None if !is_configured && own.listens_at(address) => {
            (address.clone(), AddressRejection::Own("listener"))
        }
        None if matches!(address, Address::Unix(_)) && own.rejects_sockets(is_from_file) => {
            (address.clone(), AddressRejection::ForeignSocket)
        }
        None => return None,
    };
    Some(RejectedBackend {
        group: Arc::clone(&group.name),
        backend: Arc::clone(&backend.id),
        address,
        rejection,
    })
}

fn cut(backend: &BackendConfig, group: &GroupConfig) -> PlanWarning {
    PlanWarning::NameCut {
        group: Arc::clone(&group.name),
        backend: Arc::clone(&backend.id),
    }
}
