//! The addresses on which Gateways listen, and those that their statuses show.
//!
//! With a pool, every replica must give a Gateway the same address without asking the others. So a
//! Gateway keeps the one in its status, and a new one gets the first free address after the hash of
//! its name.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use sha2::{Digest as _, Sha256};
use weir_config::{KubernetesConfig, Network};

use crate::kinds::{ResourceId, ResourceKind};
use crate::resources::Resources;
use crate::specs::{ApiResource, GatewayAddress, GatewaySpec};
use crate::status::{Objection, Reason};
use crate::translate::TranslationInputs;

/// Maximum number of addresses in a status.
const SHOWN_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(crate) struct GatewayAddresses {
    pub(crate) bound: Vec<IpAddr>,
    /// IP addresses or host names.
    pub(crate) shown: Vec<String>,
}

pub(crate) struct AddressBook {
    /// The addresses of all Gateways, if there is no pool.
    shared: GatewayAddresses,
    pool: Option<Network>,
    /// The addresses of the pool that are in use.
    holders: BTreeMap<IpAddr, ResourceId>,
}

impl AddressBook {
    pub(crate) fn new(inputs: TranslationInputs<'_>) -> AddressBook {
        let settings = inputs.settings;
        let specific = settings.bind.iter().filter(|ip| !ip.is_unspecified());
        let choices = [
            settings.addresses.iter().map(IpAddr::to_string).collect(),
            service_addresses(settings, inputs.resources).unwrap_or_default(),
            specific.map(IpAddr::to_string).collect(),
        ];
        let mut shown = choices
            .into_iter()
            .find(|choice| !choice.is_empty())
            .unwrap_or_default();
        shown.sort_unstable();
        shown.dedup();
        shown.truncate(SHOWN_MAX);
        let bound = settings.bind.clone();
        AddressBook {
            shared: GatewayAddresses { bound, shown },
            pool: settings.address_pool,
            holders: BTreeMap::new(),
        }
    }

    /// Reserves the address in the status of a Gateway for that Gateway.
    pub(crate) fn reserve(&mut self, gateway: &ApiResource<GatewaySpec>) {
        for address in gateway.spec.assigned.iter().filter_map(parse_ip) {
            if self.is_free(address, &gateway.id) {
                self.holders.insert(address, gateway.id.clone());
            }
        }
    }

    /// Returns the addresses of a Gateway that asks for `wanted` ones, or for any. Without a pool
    /// it is served in any case, because the addresses of the Service in front come and go.
    ///
    /// # Errors
    /// If the pool does not have them.
    pub(crate) fn assign(
        &mut self,
        holder: &ResourceId,
        wanted: &[GatewayAddress],
    ) -> Result<GatewayAddresses, Objection> {
        let wanted: Vec<_> = wanted
            .iter()
            .filter(|address| !address.value.is_empty())
            .collect();
        let Some(pool) = self.pool else {
            let mut addresses = self.shared.clone();
            if !wanted
                .iter()
                .all(|address| addresses.shown.contains(&address.value))
            {
                addresses.shown.clear();
            } else if !wanted.is_empty() {
                addresses.shown = wanted.iter().map(|address| address.value.clone()).collect();
            }
            return Ok(addresses);
        };
        let bound: Option<Vec<IpAddr>> = if wanted.is_empty() {
            self.choose(pool, holder).map(|address| vec![address])
        } else {
            wanted
                .iter()
                .map(|wanted| parse_ip(wanted).filter(|ip| self.is_free(*ip, holder)))
                .collect()
        };
        let bound = bound.ok_or_else(|| lack_of_address(!wanted.is_empty()))?;
        self.holders
            .extend(bound.iter().map(|address| (*address, holder.clone())));
        let shown = bound.iter().map(IpAddr::to_string).collect();
        Ok(GatewayAddresses { bound, shown })
    }

    fn choose(&self, pool: Network, holder: &ResourceId) -> Option<IpAddr> {
        if let Some((reserved, _)) = self.holders.iter().find(|(_, owner)| *owner == holder) {
            return Some(*reserved);
        }
        let (first, count) = usable_range(pool);
        let digest = Sha256::digest(holder.to_string());
        let start = u128::from(u64::from_be_bytes(*digest.first_chunk()?));
        let numbers =
            (start..=start + self.holders.len() as u128).map(|offset| first + offset % count);
        let mut addresses = numbers.map(|number| match pool.address {
            IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::from(number as u32)),
            IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from(number)),
        });
        addresses.find(|address| !self.holders.contains_key(address))
    }

    /// Reports whether an address is in the pool, and has no other holder.
    fn is_free(&self, address: IpAddr, holder: &ResourceId) -> bool {
        let pool = self
            .pool
            .filter(|pool| pool.address.is_ipv4() == address.is_ipv4());
        pool.map(usable_range)
            .is_some_and(|(first, count)| address_to_number(address).wrapping_sub(first) < count)
            && self
                .holders
                .get(&address)
                .is_none_or(|owner| owner == holder)
    }
}

/// Returns why a Gateway has no address. `is_specific` is true if it has asked for certain ones.
pub(crate) fn lack_of_address(is_specific: bool) -> Objection {
    if is_specific {
        let message = "weir does not have these addresses, or another Gateway has one of them";
        Reason::AddressNotUsable.because(message)
    } else {
        let message = "weir has no address for it: see service, addresses and address_pool in \
                       [kubernetes]";
        Reason::AddressNotAssigned.because(message)
    }
}

/// Returns the first address of a pool and their number. As in any subnet of more than two, the
/// lowest and the highest are not used.
fn usable_range(pool: Network) -> (u128, u128) {
    let all_bits = if pool.address.is_ipv4() { 32 } else { 128 };
    let count = 1_u128 << (all_bits - pool.bits).min(64);
    let first = address_to_number(pool.address) & !(count - 1);
    if count > 2 {
        (first + 1, count - 2)
    } else {
        (first, count)
    }
}

fn address_to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn parse_ip(address: &GatewayAddress) -> Option<IpAddr> {
    address.value.parse().ok()
}

/// Returns the Service in front of the replicas.
pub(crate) fn own_service(settings: &KubernetesConfig) -> Option<ResourceId> {
    Some(ResourceKind::Service.id(&settings.namespace, settings.service.as_ref()?))
}

fn service_addresses(settings: &KubernetesConfig, resources: &Resources) -> Option<Vec<String>> {
    let id = own_service(settings)?;
    let service = &resources.services.get(&id)?.spec;
    let assigned = service
        .assigned
        .iter()
        .filter_map(|address| address.ip.clone().or(address.hostname.clone()));
    let outer: Vec<String> = assigned.chain(service.external_ips.clone()).collect();
    Some(if !outer.is_empty() || service.r#type == "LoadBalancer" {
        outer
    } else if service.cluster_ip == "None" {
        resources
            .slices
            .for_service(&id)
            .flat_map(|slice| &slice.endpoints)
            .filter(|endpoint| endpoint.conditions.ready != Some(false))
            .filter_map(|endpoint| endpoint.addresses.first().cloned())
            .collect()
    } else {
        vec![service.cluster_ip.clone()]
    })
}
