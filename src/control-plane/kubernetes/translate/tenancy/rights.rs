//! Says which of the hosts and ports that it claims each resource may use.

use super::owners::{Claimed, Denials, HostOwners};
use crate::kinds::{ResourceId, ResourceKind};
use crate::status::{Problems, Reason};
use crate::translate::TranslationInputs;

/// The outcome of all claims.
pub(crate) struct HostRights<'t> {
    inputs: TranslationInputs<'t>,
    owners: &'t HostOwners,
    denials: Denials<'t>,
}

impl<'t> HostRights<'t> {
    pub(crate) fn new(
        inputs: TranslationInputs<'t>,
        owners: &'t HostOwners,
        denials: Denials<'t>,
    ) -> HostRights<'t> {
        HostRights {
            inputs,
            owners,
            denials,
        }
    }

    /// Returns the reason why a resource may not have something.
    pub(crate) fn denial<'d>(&'d self, id: &ResourceId, claimed: Claimed<'d>) -> Option<&'d str> {
        self.denials.find(id, claimed)
    }

    /// Reports whether an Ingress may have any effect on a host.
    pub(crate) fn admit(&self, ingress: &ResourceId, host: &str) -> bool {
        ingress_claims(self.inputs, host).all(|claimed| self.denial(ingress, claimed).is_none())
    }

    /// Reports whether a namespace may choose the certificate of a host.
    pub(crate) fn is_owner(&self, namespace: &str, host: &str) -> bool {
        self.owners.is_owner(host, namespace)
    }

    pub(crate) fn add_problems(&self, problems: &mut Problems) {
        for (id, denied) in &self.denials.0 {
            // The ports of Ingresses are claimed by one of them for all, and each reports the loss.
            let own = denied
                .iter()
                .filter(|(claimed, _)| !(claimed.is_port() && id.kind == ResourceKind::Ingress));
            for (_, why) in own.take(4) {
                let problem = Reason::HostConflict.because(&**why);
                problems.entry((*id).clone()).or_default().push(problem);
            }
        }
    }
}

/// Returns the claims of an Ingress for a host, which is empty for all.
pub(crate) fn ingress_claims<'h>(
    inputs: TranslationInputs<'_>,
    host: &'h str,
) -> impl Iterator<Item = Claimed<'h>> + use<'h> {
    let ports = [
        inputs.settings.ingress_http_port,
        inputs.settings.ingress_https_port,
    ];
    let count = if host.is_empty() { 2 } else { 1 };
    ports
        .into_iter()
        .take(count)
        .map(move |port| Claimed::for_route(host, port))
}
