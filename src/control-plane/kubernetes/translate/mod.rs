//! Translates resources into objects of the configuration and into statuses. Pure.
//!
//! Gateways are few, and are translated every time. The plan of each route is kept until something
//! that it depends on changes. Endpoints are not part of any plan.

mod admission;
mod gateway;
mod ingress;
mod plan;
mod tenancy;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use weir_config::KubernetesConfig;
use weir_document::{ObjectError, ObjectPath};

use self::admission::references::SecretReferences;
use self::admission::{RouteAdmission, RouteJudge, ServedPlan, claims};
use self::gateway::gateways::ListenerParents;
use self::gateway::policies::Policies;
use self::ingress::servers;
use self::ingress::servers::{HostAccounting, Servers};
use self::plan::addresses::AddressBook;
use self::plan::review::{RegexSizes, error_reason};
use self::plan::sites::{CopyBudget, SiteCache};
use self::plan::sockets::PlannedSockets;
use self::tenancy::owners::HostOwners;
use crate::budget::Ledger;
use crate::kinds::{ResourceId, ResourceKind};
use crate::known::is_dropped;
use crate::objects::PlannedObjects;
use crate::resources::Resources;
use crate::specs::{ApiResource, IngressSpec, RouteSpec};
use crate::status::{Problems, Reason, WantedStatuses};

pub(crate) use self::ingress::annotations::PREFIX as ANNOTATION_PREFIX;
#[cfg(test)]
pub(crate) use self::ingress::ingresses::adds_protection as ingress_adds_protection;
pub(crate) use self::ingress::ingresses::references as ingress_references;
pub(crate) use self::plan::addresses::own_service;
#[cfg(test)]
pub(crate) use self::plan::filters::adds_protection as route_adds_protection;

#[derive(Default)]
pub(crate) struct ClusterPlan {
    pub(crate) objects: PlannedObjects,
    pub(crate) statuses: WantedStatuses,
    pub(crate) problems: Problems,
    /// The number of resources whose current version is not served, or not for all of its hosts.
    pub(crate) rejected: usize,
    /// The namespaces whose changes were rejected, or have taken much work.
    pub(crate) costly: BTreeSet<Arc<str>>,
}

pub(crate) struct Translator {
    settings: KubernetesConfig,
    resources: Resources,
    /// The resources, other than routes and Ingresses, that have changed since the last round.
    changed: BTreeSet<ResourceId>,
    /// The resources whose content was dropped, because their namespace has too many.
    dropped: BTreeSet<ResourceId>,
    references: SecretReferences,
    policies: Option<Policies>,
    admission: RouteAdmission,
    ledger: Ledger,
    regex_sizes: RegexSizes,
    owners: HostOwners,
    servers: Servers,
    /// By the name of the `[[listener]]`.
    sites: BTreeMap<Arc<str>, SiteCache>,
    rejections: Rejections,
    /// True if the next translation may differ from the last.
    is_outdated: bool,
}

/// The parts that the node has rejected, with the reasons. They are left out of the next
/// translation.
#[derive(Default)]
struct Rejections {
    /// Gateways and ListenerSets.
    parents: BTreeMap<ResourceId, String>,
    listeners: BTreeMap<Arc<str>, String>,
}

/// The inputs that all parts of a translation share.
#[derive(Clone, Copy)]
struct TranslationInputs<'t> {
    settings: &'t KubernetesConfig,
    resources: &'t Resources,
    policies: &'t Policies,
    rejections: &'t Rejections,
}

impl Translator {
    pub(crate) fn new(settings: KubernetesConfig) -> Translator {
        let mut references = SecretReferences::default();
        references.is_outdated = true;
        Translator {
            ledger: Ledger::new(&settings),
            settings,
            resources: Resources::default(),
            changed: BTreeSet::new(),
            dropped: BTreeSet::new(),
            references,
            policies: None,
            admission: RouteAdmission::default(),
            regex_sizes: RegexSizes::default(),
            owners: HostOwners::default(),
            servers: Servers::default(),
            sites: BTreeMap::new(),
            rejections: Rejections::default(),
            is_outdated: true,
        }
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Reports whether a GatewayClass or an IngressClass names this controller.
    pub(crate) fn has_class(&self) -> bool {
        let mut classes = self.resources.classes.values();
        classes.any(|class| class.spec.is_own(&self.settings))
    }

    /// Replaces a resource, or removes it if there is no `text`.
    ///
    /// # Errors
    /// If the text does not have the shape of the kind. The resource then counts as removed.
    pub(crate) fn set(
        &mut self,
        id: &ResourceId,
        text: Option<&Arc<str>>,
    ) -> serde_json::Result<()> {
        self.is_outdated |= self.dropped.remove(id);
        if text.is_some_and(|text| is_dropped(text)) {
            self.is_outdated |= self.dropped.insert(id.clone());
        }
        let text = text.filter(|text| !is_dropped(text));
        if id.kind.is_route() {
            self.is_outdated = true;
            return self.set_route(id, text);
        }
        let service_before = self.resources.slices.owning_service(id);
        let result = self.resources.set(id, text.map(|text| &**text));
        if id.kind == ResourceKind::EndpointSlice {
            let own = own_service(&self.settings);
            let services = [service_before, self.resources.slices.owning_service(id)];
            self.is_outdated |= own.is_some() && services.contains(&own);
            return result;
        }
        self.is_outdated = true;
        self.references.is_outdated |= !id.kind.is_read_on_demand()
            && !matches!(id.kind, ResourceKind::Namespace | ResourceKind::Service);
        self.rejections.parents.remove(id);
        self.changed.insert(id.clone());
        result
    }

    fn set_route(&mut self, id: &ResourceId, text: Option<&Arc<str>>) -> serde_json::Result<()> {
        let read = text.map(|text| match id.kind {
            ResourceKind::Ingress => ApiResource::<IngressSpec>::read(id, text).map(|ingress| {
                self.references.set_ingress(id, Some(&ingress));
                ingress.metadata
            }),
            _ => ApiResource::<RouteSpec>::read(id, text).map(|route| route.metadata),
        });
        match text.zip(read) {
            Some((text, Ok(metadata))) => {
                self.admission
                    .put(id, text, metadata.uid, metadata.creation_timestamp);
                Ok(())
            }
            other => {
                self.references.set_ingress(id, None);
                self.admission.remove(id);
                other.map_or(Ok(()), |(_, read)| read.map(drop))
            }
        }
    }

    /// Returns the Secrets and ConfigMaps that are needed, if they may have changed.
    pub(crate) fn take_references(&mut self) -> Option<BTreeSet<ResourceId>> {
        let is_outdated = std::mem::take(&mut self.references.is_outdated);
        is_outdated.then(|| {
            self.references
                .all(&self.settings, &self.resources, &self.admission)
        })
    }

    /// Sets the time, on which only the owners of hosts depend.
    pub(crate) fn set_time(&mut self, now: Duration) {
        self.is_outdated |= self.owners.set_time(now);
    }

    /// Names the namespaces whose rejected resources must wait before they are tried again.
    pub(crate) fn set_paused(&mut self, namespaces: BTreeSet<Arc<str>>) {
        if self.admission.set_paused(namespaces) {
            self.is_outdated |= self.admission.has_room(&self.ledger);
        }
    }

    /// Takes over the owners of hosts that another replica has recorded.
    pub(crate) fn follow_host_record(&mut self, record: String) {
        self.is_outdated |= self.owners.follow_record(record);
    }

    /// Returns the owners of hosts for other replicas; `None` if the last record is still right and
    /// `is_known` to the caller.
    pub(crate) fn take_host_record(&mut self, is_known: bool) -> Option<String> {
        self.owners.take_record(is_known)
    }

    /// Returns the last good versions of rejected resources, for other replicas.
    pub(crate) fn previous_versions(&self, bytes_max: usize) -> String {
        self.admission.record(bytes_max)
    }

    pub(crate) fn follow_previous_versions(&mut self, record: &str) {
        let is_new = self.admission.follow_record(record);
        self.is_outdated |= is_new;
        self.references.is_outdated |= is_new;
    }

    pub(crate) fn translate(&mut self) -> ClusterPlan {
        self.outdate();
        let resources = &self.resources;
        let inputs = TranslationInputs {
            settings: &self.settings,
            resources,
            policies: self
                .policies
                .get_or_insert_with(|| Policies::from_resources(resources)),
            rejections: &self.rejections,
        };
        let mut plan = ClusterPlan::default();
        let mut book = AddressBook::new(inputs);
        let mut parents = ListenerParents::read(inputs, &mut book);
        let mut judge = RouteJudge {
            inputs,
            parents: &parents,
            ledger: &mut self.ledger,
            sizes: &self.regex_sizes,
            efforts: BTreeMap::new(),
            unchecked: None,
        };
        self.references.is_outdated |= self.admission.judge(&mut judge);
        plan.costly = judge.into_costly();

        let admission = &self.admission;
        let suspended = add_dropped(&self.dropped, &mut plan.problems);
        let rights = claims::decide(inputs, &parents, admission, &suspended, &mut self.owners);
        rights.add_problems(&mut plan.problems);
        let mut sockets = PlannedSockets::new(inputs);
        parents.open(&rights, &mut sockets);
        let mut routes = Vec::new();
        let mut ingresses = Vec::new();
        let mut statuses = Vec::new();
        for (id, route) in admission.iter() {
            match &route.plan {
                ServedPlan::None => {}
                ServedPlan::Route(route) => {
                    let status = route.attach(id, &rights, &mut parents, &mut sockets);
                    statuses.push((id.clone(), status));
                    routes.push((id, route));
                }
                ServedPlan::Ingress(ingress, _) => ingresses.push(ingress),
            }
            if !route.problems.is_empty() {
                let problems = plan.problems.entry(id.clone()).or_default();
                problems.extend_from_slice(&route.problems);
            }
        }
        plan.statuses = statuses.into_iter().collect();
        let accounting = HostAccounting {
            host_usage: &|ingress, host| admission.host_usage(ingress, host),
            ledger: &mut self.ledger,
            sizes: &self.regex_sizes,
            costly: &mut plan.costly,
        };
        let addresses = servers::assign_addresses(&ingresses, &mut book, &mut plan.statuses);
        let problems = self.servers.attach(
            inputs,
            ingresses,
            &addresses,
            &rights,
            accounting,
            &mut sockets,
        );
        parents.add_statuses(inputs, &mut plan.statuses);
        inputs
            .policies
            .add_statuses(inputs.settings, &routes, &mut plan.statuses);
        let mut copies = CopyBudget::new(&self.ledger, &self.regex_sizes);
        plan.objects = sockets.into_objects(&mut self.sites, &mut copies);
        for (id, problem) in problems.into_iter().chain(copies.into_problems()) {
            plan.problems.entry(id).or_default().push(problem);
        }
        let rejected = plan.problems.values().filter(|problems| {
            let mut reasons = problems.iter().map(|problem| problem.reason);
            reasons.any(|reason| {
                matches!(
                    reason,
                    Reason::Closed | Reason::HostConflict | Reason::Rejected
                )
            })
        });
        plan.rejected = rejected.count();
        self.is_outdated = self.admission.has_room(&self.ledger);
        plan
    }

    /// Has the routes and Ingresses judged again that may depend on a changed resource.
    fn outdate(&mut self) {
        let changed = std::mem::take(&mut self.changed);
        if changed.is_empty() {
            return;
        }
        let resources = &self.resources;
        let gateways = resources.gateways.values();
        let identities: Vec<ResourceId> = gateways
            .filter_map(|gateway| {
                let reference = gateway.spec.tls.backend.client_certificate_ref.as_ref()?;
                reference.target(&gateway.id, ResourceKind::Secret)
            })
            .collect();
        let mut affects_routes = false;
        let mut affects_ingresses = false;
        let mut affects_sets = false;
        // Their own routes are affected, and those that refer to something in them.
        let mut namespaces = BTreeSet::new();
        for id in &changed {
            match id.kind {
                ResourceKind::GatewayClass => affects_routes = true,
                ResourceKind::IngressClass => affects_ingresses = true,
                ResourceKind::Gateway => affects_sets = true,
                ResourceKind::Secret => affects_routes |= identities.contains(id),
                ResourceKind::Namespace => {
                    let mut sets = resources.listener_sets.keys();
                    affects_sets |= sets.any(|set| set.namespace == id.name);
                    namespaces.insert(&*id.name);
                }
                ResourceKind::ReferenceGrant => {
                    affects_routes |= identities
                        .iter()
                        .any(|secret| secret.namespace == id.namespace);
                    namespaces.insert(&*id.namespace);
                }
                ResourceKind::ConfigMap if !resources.is_backend_ca(id) => {}
                ResourceKind::BackendTlsPolicy
                | ResourceKind::ConfigMap
                | ResourceKind::TrafficPolicy => {
                    self.policies = None;
                    namespaces.insert(&*id.namespace);
                }
                _ => {}
            }
        }
        let is_affected =
            |id: &ResourceId| changed.contains(id) || namespaces.contains(&*id.namespace);
        self.admission.outdate(|id, plan| {
            namespaces.contains(&*id.namespace)
                || match plan {
                    // An Ingress of another class, or one that is rejected.
                    ServedPlan::None => affects_ingresses,
                    ServedPlan::Route(plan) => {
                        affects_routes
                            || plan.services.iter().any(is_affected)
                            || plan.parents.iter().any(|parent| {
                                changed.contains(parent)
                                    || affects_sets && parent.kind == ResourceKind::ListenerSet
                            })
                    }
                    ServedPlan::Ingress(plan, _) => {
                        affects_ingresses || plan.references.iter().any(is_affected)
                    }
                }
        });
    }

    /// Excludes whatever caused these errors in `objects`. Returns false if the causes are unknown.
    pub(crate) fn reject(&mut self, errors: &[ObjectError], objects: &PlannedObjects) -> bool {
        let mut is_narrowed = false;
        let mut owners = BTreeSet::new();
        for error in errors {
            let why = error_reason(error);
            if let Some(ObjectPath::Listener(name)) = &error.object {
                tracing::warn!("listener {name} is not served: {why}");
                is_narrowed |= self.reject_listener(name, why);
                continue;
            }
            let owner = error
                .object
                .as_ref()
                .and_then(|path| find_owner(path, objects));
            let Some(owner) = owner.filter(|owner| owners.insert(*owner)) else {
                continue;
            };
            is_narrowed |= if owner.kind.is_route() {
                self.admission.reject(owner, why)
            } else {
                self.changed.insert(owner.clone());
                self.rejections.parents.insert(owner.clone(), why).is_none()
            };
        }
        self.is_outdated |= is_narrowed;
        is_narrowed
    }

    /// Leaves out a listener that cannot be opened. Returns false if it was left out already.
    pub(crate) fn reject_listener(&mut self, name: &Arc<str>, why: String) -> bool {
        self.is_outdated = true;
        let before = self.rejections.listeners.insert(Arc::clone(name), why);
        before.is_none()
    }

    /// Lets the next translation try the listeners again that could not be opened.
    pub(crate) fn retry_listeners(&mut self) {
        self.is_outdated |= !self.rejections.listeners.is_empty();
        self.rejections.listeners.clear();
    }
}

/// Reports the resources whose content was dropped. Returns the namespaces in which one of them may
/// protect something.
fn add_dropped(dropped: &BTreeSet<ResourceId>, problems: &mut Problems) -> BTreeSet<Arc<str>> {
    let mut suspended = BTreeSet::new();
    for id in dropped {
        let may_protect = id.kind.is_route()
            || matches!(
                id.kind,
                ResourceKind::BackendTlsPolicy | ResourceKind::TrafficPolicy
            );
        let outcome = if may_protect {
            suspended.insert(Arc::clone(&id.namespace));
            "nothing of its namespace is served"
        } else {
            "it counts as missing"
        };
        let message =
            format!("{outcome}: the resources of the namespace are too large (namespace_share)");
        problems.insert(id.clone(), vec![Reason::Closed.because(message)]);
    }
    suspended
}

fn find_owner<'o>(path: &ObjectPath, objects: &'o PlannedObjects) -> Option<&'o ResourceId> {
    let ObjectPath::Route { site, name } = path else {
        return objects.get(path)?.owner.as_ref();
    };
    let site = objects.get(&ObjectPath::Site(Arc::clone(site)))?;
    let route = site
        .routes
        .iter()
        .find(|route| route.settings[key!("site.route", "name")] == **name);
    route.map(|route| &route.owner)
}
