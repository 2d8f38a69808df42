//! Collects the hosts and ports that all resources claim, and has them decided.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use super::{RouteAdmission, ServedPlan};
use crate::kinds::{ResourceId, ResourceKind};
use crate::translate::TranslationInputs;
use crate::translate::gateway::gateways::ListenerParents;
use crate::translate::plan::listeners::ListenerMode;
use crate::translate::plan::sites::wider_hosts;
use crate::translate::tenancy::owners::{Claimed, HostClaim, HostOwners};
use crate::translate::tenancy::rights::{HostRights, ingress_claims};

/// Maximum number of hosts and wildcards that are withheld one by one. Beyond it, nothing of their
/// namespace is served.
const WITHHELD_MAX: usize = 32_768;

/// Decides about all claims. Nothing is served of the `suspended` namespaces.
pub(crate) fn decide<'t>(
    inputs: TranslationInputs<'t>,
    parents: &ListenerParents<'t>,
    admission: &'t RouteAdmission,
    suspended: &BTreeSet<Arc<str>>,
    owners: &'t mut HostOwners,
) -> HostRights<'t> {
    let mut claims = Vec::new();
    parents.add_claims(&mut claims);
    let mut silenced: HashSet<&str> = suspended.iter().map(|namespace| &**namespace).collect();
    // With the wider hosts, which would get their requests instead.
    let mut withheld: HashMap<&str, HashSet<String>> = HashMap::new();
    let mut counts: HashMap<&str, usize> = HashMap::new();
    for (id, route) in admission.iter() {
        for host in &route.withheld {
            let count = counts.entry(&id.namespace).or_default();
            *count += host.split('.').count();
            if host.is_empty() || *count > WITHHELD_MAX {
                silenced.insert(&id.namespace);
                break;
            }
            let hosts = withheld.entry(&id.namespace).or_default();
            hosts.extend(wider_hosts(host));
        }
        match &route.plan {
            ServedPlan::None => {}
            ServedPlan::Route(plan) => plan.add_claims(id, &route.created, parents, &mut claims),
            ServedPlan::Ingress(plan, _) => {
                let claimed = plan.hosts().flat_map(|host| ingress_claims(inputs, host));
                claims.extend(claimed.map(|claimed| HostClaim {
                    claimed,
                    by: id,
                    created: &route.created,
                    listener: None,
                }));
            }
        }
    }
    claims.extend(ports_of_ingresses(inputs, admission));
    let closed: Vec<(&ResourceId, Claimed<'_>)> = if withheld.is_empty() && silenced.is_empty() {
        Vec::new()
    } else {
        claims
            .iter()
            .filter(|claim| is_withheld(claim, &silenced, &withheld))
            .map(|claim| (claim.by, claim.claimed))
            .collect()
    };
    if inputs.settings.address_pool.is_some() {
        // Each Gateway has an address of its own.
        claims.retain(|claim| claim.by.kind == ResourceKind::Ingress);
    }
    let mut denials = owners.decide(inputs, claims);
    for (id, claimed) in closed {
        let why = "a resource of this namespace that may protect the host is not served";
        denials
            .0
            .entry(id)
            .or_default()
            .insert(claimed, why.to_owned());
    }
    HostRights::new(inputs, owners, denials)
}

/// Returns the claims of the oldest Ingresses that use each of their two ports.
fn ports_of_ingresses<'t>(
    inputs: TranslationInputs<'t>,
    admission: &'t RouteAdmission,
) -> Vec<HostClaim<'t>> {
    let settings = inputs.settings;
    let mut claims = Vec::new();
    for (port, mode) in [
        (settings.ingress_http_port, ListenerMode::Http),
        (settings.ingress_https_port, ListenerMode::Https),
    ] {
        let is_used_by_all = mode == ListenerMode::Http || settings.default_certificate.is_some();
        let users = admission.iter().filter(|(_, route)| {
            let ServedPlan::Ingress(plan, _) = &route.plan else {
                return false;
            };
            is_used_by_all || plan.needs_tls()
        });
        if let Some((by, route)) = users.min_by_key(|(_, route)| &route.created) {
            claims.extend(Claimed::for_port(port, mode).map(|claimed| HostClaim {
                claimed,
                by,
                created: &route.created,
                listener: None,
            }));
        }
    }
    claims
}

fn is_withheld(
    claim: &HostClaim<'_>,
    silenced: &HashSet<&str>,
    withheld: &HashMap<&str, HashSet<String>>,
) -> bool {
    let host = match claim.claimed {
        Claimed::Host(host) => host,
        Claimed::OtherHosts(_) => "",
        _ => return false,
    };
    let namespace = &*claim.by.namespace;
    !claim.is_of_listener()
        && (silenced.contains(namespace)
            || withheld
                .get(namespace)
                .is_some_and(|hosts| hosts.contains(host)))
}
