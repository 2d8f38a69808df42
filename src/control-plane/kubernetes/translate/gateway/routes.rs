//! Routes: the listeners that they attach to, and their statuses.

use std::collections::BTreeSet;
use std::iter;
use std::sync::Arc;

use serde_json::{Value, json};
use weir_document::Section;

use super::gateways::{ListenerParent, ListenerParents};
use super::rules::{RuleTranslator, protection, service_port};
use crate::kinds::{ResourceId, ResourceKind};
use crate::objects::MatchEntry;
use crate::specs::{ApiResource, ObjectReference, RouteSpec};
use crate::status::{Objection, Reason, condition};
use crate::translate::TranslationInputs;
use crate::translate::plan::backends::TrafficSource;
use crate::translate::plan::filters;
use crate::translate::plan::listeners::{GatewayListener, ListenerMode};
use crate::translate::plan::review::{CostMeter, IsolatedConfig, Unfit};
use crate::translate::plan::sites::wider_hosts;
use crate::translate::plan::sockets::PlannedSockets;
use crate::translate::tenancy::owners::{Claimed, HostClaim};
use crate::translate::tenancy::rights::HostRights;

/// The translation of a route.
#[derive(Default)]
pub(crate) struct RoutePlan {
    pub(crate) status: Arc<Value>,
    attachments: Vec<RouteAttachment>,
    /// The Services that it refers to, whether they exist or not.
    pub(crate) services: Vec<ResourceId>,
    /// The same for Gateways and ListenerSets.
    pub(crate) parents: Vec<ResourceId>,
    /// The Gateways that have accepted it.
    pub(crate) gateways: BTreeSet<ResourceId>,
}

/// A route on one listener.
#[derive(PartialEq)]
struct RouteAttachment {
    parent: ResourceId,
    /// The position of the listener in its parent.
    listener: usize,
    is_http: bool,
    hosts: BTreeSet<String>,
    entries: Vec<Arc<MatchEntry>>,
}

/// The translation mode for the rules of a route.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RouteTreatment {
    Served,
    /// All their requests get 500.
    Closed,
}

impl RoutePlan {
    /// Plans a route.
    ///
    /// # Errors
    /// As soon as the plan is larger than the `meter` permits.
    pub(crate) fn compile<'t>(
        inputs: TranslationInputs<'t>,
        route: &'t ApiResource<RouteSpec>,
        parents: &ListenerParents<'t>,
        treatment: RouteTreatment,
        meter: &mut CostMeter<'_>,
    ) -> Result<RoutePlan, Unfit> {
        let mut plan = RoutePlan::default();
        let mut rejections = Vec::new();
        for (reference, parent) in own_parents(route, parents) {
            let selected = selected_listeners(inputs, route, reference, parent);
            for (position, hosts) in selected.iter().flatten() {
                plan.join(parent, *position, hosts, |mode, port| {
                    hosts.iter().try_for_each(|host| meter.add_host(host))?;
                    let identity = parent.identity(inputs);
                    let source = TrafficSource {
                        route: &route.id,
                        mode,
                        identity: identity.as_ref(),
                    };
                    RuleTranslator {
                        inputs,
                        route,
                        source,
                        port,
                    }
                    .entries(treatment, hosts.len(), meter)
                })?;
            }
            rejections.push(selected.err());
        }
        plan.set_status(inputs, route, parents, rejections);
        Ok(plan)
    }

    /// Gives the plan that is served in the place of a rejected `route` the status of that route.
    pub(crate) fn rejected(
        mut self,
        inputs: TranslationInputs<'_>,
        route: &ApiResource<RouteSpec>,
        parents: &ListenerParents<'_>,
        why: &str,
    ) -> RoutePlan {
        let rejection = Some(Reason::UnsupportedValue.because(why));
        self.set_status(inputs, route, parents, iter::repeat(rejection));
        self
    }

    /// Notes what a route refers to, and makes its status from the rejection of each parent.
    fn set_status(
        &mut self,
        inputs: TranslationInputs<'_>,
        route: &ApiResource<RouteSpec>,
        parents: &ListenerParents<'_>,
        rejections: impl IntoIterator<Item = Option<Objection>>,
    ) {
        let references = route.spec.parent_refs.iter();
        self.parents.extend(
            references.filter_map(|parent| parent.target(&route.id, ResourceKind::Gateway)),
        );
        let unresolved = self.follow_references(inputs, route);
        let generation = route.metadata.generation;
        let statuses =
            own_parents(route, parents)
                .zip(rejections)
                .map(|((reference, _), rejection)| {
                    json!({
                        "parentRef": reference,
                        "controllerName": &*inputs.settings.controller_name,
                        "conditions": [
                            condition("Accepted", rejection.as_ref(), generation),
                            condition("ResolvedRefs", unresolved.as_ref(), generation),
                        ],
                    })
                });
        self.status = Arc::new(json!({"parents": statuses.collect::<Value>()}));
    }

    /// Notes the Services of a route, and returns its first reference that cannot be resolved.
    fn follow_references(
        &mut self,
        inputs: TranslationInputs<'_>,
        route: &ApiResource<RouteSpec>,
    ) -> Option<Objection> {
        let mut first = None;
        for rule in &route.spec.rules {
            first = first.or(protection(inputs, route, rule).err());
            let filters = rule
                .filters
                .iter()
                .filter(|filter| filter.r#type == "ExternalAuth");
            self.services.extend(filters.filter_map(|filter| {
                let service = &filter.external_auth.backend_ref;
                service.target(&route.id, ResourceKind::Service)
            }));
            for backend in &rule.backend_refs {
                first = first.or(filters::check(&backend.filters, &[]).err());
            }
            let mirrors = rule
                .filters
                .iter()
                .filter_map(|filter| filter.request_mirror.as_ref());
            let backends = rule.backend_refs.iter().map(|backend| &backend.target);
            for reference in backends.chain(mirrors.map(|mirror| &mirror.backend_ref)) {
                self.services
                    .extend(reference.target(&route.id, ResourceKind::Service));
                first = first.or(service_port(inputs, &route.id, reference).err());
            }
        }
        first
    }

    /// Attaches a route to a listener, unless it is attached already.
    fn join(
        &mut self,
        parent: &ListenerParent<'_>,
        position: usize,
        hosts: &BTreeSet<String>,
        entries_for: impl FnOnce(ListenerMode, u16) -> Result<Vec<Arc<MatchEntry>>, Unfit>,
    ) -> Result<(), Unfit> {
        let listener = &parent.listeners[position];
        let mut attachments = self.attachments.iter();
        let is_attached =
            attachments.any(|other| other.parent == *parent.id && other.listener == position);
        if let Some(mode) = listener.mode
            && !is_attached
        {
            self.gateways.insert(parent.gateway.id.clone());
            self.attachments.push(RouteAttachment {
                parent: parent.id.clone(),
                listener: position,
                is_http: mode.is_http(),
                hosts: hosts.clone(),
                entries: entries_for(mode, listener.spec.port)?,
            });
        }
        Ok(())
    }

    /// Reports whether both have the same entries on the same listeners and hosts.
    pub(crate) fn serves_like(&self, other: &RoutePlan) -> bool {
        self.attachments == other.attachments
    }

    /// Adds its sites to a configuration that checks them.
    pub(crate) fn add_to(&self, isolated: &mut IsolatedConfig) {
        for (position, attachment) in self.attachments.iter().enumerate() {
            isolated.add_hosts(&attachment.hosts);
            // Mostly the listeners with and without TLS have the same entries.
            if position > 0 && self.attachments[position - 1].entries == attachment.entries {
                continue;
            }
            if attachment.is_http {
                isolated.add_site(&attachment.entries, Section::new());
            } else {
                isolated.add_needs(&attachment.entries);
            }
        }
    }

    pub(crate) fn add_claims<'t>(
        &'t self,
        id: &'t ResourceId,
        created: &'t str,
        parents: &ListenerParents<'t>,
        claims: &mut Vec<HostClaim<'t>>,
    ) {
        for attachment in &self.attachments {
            if let Some(parent) = parents
                .all
                .get(&attachment.parent)
                .filter(|parent| parent.has_addresses())
                && let Some(listener) = parent.listeners.get(attachment.listener)
            {
                claims.extend(attachment.hosts.iter().map(|host| HostClaim {
                    claimed: Claimed::for_route(host, listener.spec.port),
                    by: id,
                    created,
                    listener: Some(parent.sharing(listener)),
                }));
            }
        }
    }

    /// Counts the route at its listeners, and adds its entries to their ports. Returns its status.
    pub(crate) fn attach<'t>(
        &'t self,
        id: &ResourceId,
        rights: &HostRights<'_>,
        parents: &mut ListenerParents<'_>,
        sockets: &mut PlannedSockets<'t>,
    ) -> Arc<Value> {
        let mut denial = None;
        let mut has_host = false;
        for attachment in &self.attachments {
            let parent = parents.all.get_mut(&attachment.parent);
            let Some(listener) =
                parent.and_then(|parent| parent.listeners.get_mut(attachment.listener))
            else {
                continue;
            };
            let mut is_attached = false;
            for host in &attachment.hosts {
                if let Some(why) = rights.denial(id, Claimed::for_route(host, listener.spec.port)) {
                    denial = Some(why);
                    continue;
                }
                is_attached = true;
                if let Some(socket) = &listener.socket {
                    sockets.attach(socket, &listener.spec.hostname, host, &attachment.entries);
                }
            }
            listener.attached += usize::from(is_attached);
            has_host |= is_attached;
        }
        match denial {
            Some(why) if !has_host => Arc::new(denied(&self.status, why)),
            _ => Arc::clone(&self.status),
        }
    }
}

/// Returns the parents of a route that are of this controller.
fn own_parents<'r, 't>(
    route: &'r ApiResource<RouteSpec>,
    parents: &'r ListenerParents<'t>,
) -> impl Iterator<Item = (&'r ObjectReference, &'r ListenerParent<'t>)> {
    route.spec.parent_refs.iter().filter_map(|reference| {
        let target = reference.target(&route.id, ResourceKind::Gateway)?;
        Some((reference, parents.all.get(&target)?))
    })
}

/// Returns the positions of the listeners that take a route, each with the hosts for it.
///
/// # Errors
/// If none of them takes it: the reason of the one that came closest.
fn selected_listeners(
    inputs: TranslationInputs<'_>,
    route: &ApiResource<RouteSpec>,
    reference: &ObjectReference,
    parent: &ListenerParent<'_>,
) -> Result<Vec<(usize, BTreeSet<String>)>, Objection> {
    let mut allowed = parent
        .listeners
        .iter()
        .enumerate()
        .filter(|(_, listener)| is_selected(reference, listener))
        .collect::<Vec<_>>();
    if allowed.is_empty() {
        let message = "no listener has this sectionName and port";
        return Err(Reason::NoMatchingParent.because(message));
    }
    allowed.retain(|(_, listener)| {
        let namespaces = &listener.spec.allowed_routes.namespaces;
        listener.kinds.contains(&route.id.kind)
            && inputs
                .resources
                .admits(parent.id, namespaces, "Same", &route.id.namespace)
    });
    if allowed.is_empty() {
        let message = "no listener admits this kind of route from this namespace";
        return Err(Reason::NotAllowedByListeners.because(message));
    }
    let selected: Vec<_> = allowed
        .into_iter()
        .map(|(position, listener)| {
            (
                position,
                shared_hosts(&listener.spec.hostname, &route.spec.hostnames),
            )
        })
        .filter(|(_, hosts)| !hosts.is_empty())
        .collect();
    if selected.is_empty() {
        let message = "the route has no host name in common with a listener";
        return Err(Reason::NoMatchingListenerHostname.because(message));
    }
    Ok(selected)
}

/// Returns a status in which no parent has accepted the route.
fn denied(status: &Value, why: &str) -> Value {
    let mut status = status.clone();
    for parent in status["parents"].as_array_mut().into_iter().flatten() {
        let accepted = &mut parent["conditions"][0];
        if accepted["status"] == "True" {
            let generation = accepted["observedGeneration"].as_u64().unwrap_or(0);
            *accepted = Reason::NotAllowedByListeners
                .because(why)
                .as_condition("Accepted", false, generation);
        }
    }
    status
}

fn is_selected(reference: &ObjectReference, listener: &GatewayListener<'_>) -> bool {
    reference
        .section_name
        .as_ref()
        .is_none_or(|name| *name == listener.spec.name)
        && reference.port.is_none_or(|port| port == listener.spec.port)
}

/// Returns the hosts that both a listener and a route match; an empty one stands for all.
fn shared_hosts(for_listener: &str, for_route: &[String]) -> BTreeSet<String> {
    if for_route.is_empty() {
        return BTreeSet::from([for_listener.to_owned()]);
    }
    // The schema of the API forbids capitals. With them, a route would claim another one's site.
    let is_lowercase = |host: &&String| !host.contains(char::is_uppercase);
    let shared = for_route.iter().filter(is_lowercase).filter_map(|host| {
        if for_listener.is_empty() || wider_hosts(host).any(|wider| wider == for_listener) {
            Some(host.clone())
        } else {
            let is_wider = wider_hosts(for_listener).any(|wider| wider == *host);
            is_wider.then(|| for_listener.to_owned())
        }
    });
    shared.collect()
}
