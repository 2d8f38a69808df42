//! Decides which version of each route and Ingress is served.
//!
//! A version is served if it is valid by itself, and fits into the budget of its namespace. If the
//! current one is not, the first of these that is takes its place:
//!
//! 1. The previous version, unless the edit adds protection.
//! 2. The current version with 500 for all its requests, so that no wider route serves them.
//! 3. Nothing. If the resource has protection, its namespace then serves none of its hosts.
//!
//! Each resource is judged before it joins the others, so an error costs neither a validation of
//! the whole configuration nor a route of another namespace.

pub(crate) mod claims;
pub(crate) mod references;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::budget::{Commodity, Ledger, Overdraft, RouteCost, Usage};
use crate::kinds::{ResourceId, ResourceKind};
use crate::specs::{ApiResource, IngressSpec, RouteSpec};
use crate::status::{Objection, Reason};
use crate::translate::TranslationInputs;
use crate::translate::gateway::gateways::ListenerParents;
use crate::translate::gateway::routes::{RoutePlan, RouteTreatment};
use crate::translate::ingress::ingresses;
use crate::translate::ingress::ingresses::IngressPlan;
use crate::translate::ingress::servers;
use crate::translate::ingress::servers::HostUsages;
use crate::translate::plan::filters;
use crate::translate::plan::review::{CostMeter, IsolatedConfig, RegexSizes, Unfit};

/// The part of the text of a resource that costs nothing. The rest is charged, because nothing else
/// limits the previous versions that are kept.
const FREE_TEXT_BYTES: usize = 4096;

/// The bytes charged for each item of `tls`, and for each comparison of a Secret with a host.
const TLS_ITEM_BYTES: usize = 256;
const TLS_COMPARISON_BYTES: usize = 4;

/// Number of resources that are validated together. Even an empty configuration takes as long as
/// several routes, so they are validated one by one only if one of them has an error.
const BATCH_MAX: usize = 128;

#[derive(Default)]
pub(crate) struct RouteAdmission {
    all: BTreeMap<ResourceId, JudgedRoute>,
    /// The resources that must be judged again.
    due: BTreeSet<ResourceId>,
    /// The costs of deleted resources, until they are refunded.
    freed: Vec<(Arc<str>, RouteCost)>,
    /// The resources that lack room, with what they need.
    waiting: BTreeMap<ResourceId, Usage>,
    /// The namespaces whose `waiting` resources are not tried at the moment.
    paused: BTreeSet<Arc<str>>,
    /// The resources whose edits were accepted in the last round. The node may still reject them.
    unconfirmed: Vec<ResourceId>,
}

/// A route or an Ingress.
pub(crate) struct JudgedRoute {
    text: Arc<str>,
    uid: String,
    pub(crate) created: String,
    /// The last version that was served, as long as it may be needed.
    previous: Option<Arc<str>>,
    version: ServedVersion,
    /// The best version that the node has not rejected, and its reason.
    rejection: Option<(ServedVersion, String)>,
    pub(crate) plan: ServedPlan,
    cost: RouteCost,
    pub(crate) problems: Vec<Objection>,
    /// The hosts that its namespace must not serve; an empty one stands for all.
    pub(crate) withheld: Vec<String>,
}

/// The best comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ServedVersion {
    Current,
    Previous,
    Closed,
    None,
}

#[derive(Default)]
pub(crate) enum ServedPlan {
    #[default]
    None,
    Route(RoutePlan),
    Ingress(Arc<IngressPlan>, HostUsages),
}

enum ParsedRoute {
    Route(ApiResource<RouteSpec>),
    Ingress(ApiResource<IngressSpec>),
}

/// A version that may be served.
#[derive(Default)]
struct AcceptedVersion {
    plan: ServedPlan,
    cost: RouteCost,
    problems: Vec<Objection>,
}

/// One round of judgements.
pub(crate) struct RouteJudge<'j, 't> {
    pub(crate) inputs: TranslationInputs<'t>,
    pub(crate) parents: &'j ListenerParents<'t>,
    pub(crate) ledger: &'j mut Ledger,
    pub(crate) sizes: &'j RegexSizes,
    pub(crate) efforts: BTreeMap<Arc<str>, NamespaceEffort>,
    /// The plans that were accepted on condition that they are valid; `None` while each is
    /// validated at once.
    pub(crate) unchecked: Option<IsolatedConfig>,
}

/// The work for one namespace in a round.
#[derive(Default)]
pub(crate) struct NamespaceEffort {
    /// The versions that were accepted, and the long strings that were read.
    work: Usage,
    /// The work on versions that were rejected. It may be as much as the budget; further changes
    /// wait for the next round.
    wasted: Usage,
    has_rejection: bool,
}

impl RouteAdmission {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ResourceId, &JudgedRoute)> {
        self.all.iter()
    }

    /// Adds or replaces a resource.
    pub(crate) fn put(&mut self, id: &ResourceId, text: &Arc<str>, uid: String, created: String) {
        if self.all.get(id).is_some_and(|known| known.uid != uid) {
            self.remove(id);
        }
        self.due.insert(id.clone());
        let Some(known) = self.all.get_mut(id) else {
            let new = JudgedRoute {
                text: Arc::clone(text),
                uid,
                created,
                previous: None,
                version: ServedVersion::None,
                rejection: None,
                plan: ServedPlan::None,
                cost: RouteCost::default(),
                problems: Vec::new(),
                withheld: Vec::new(),
            };
            self.all.insert(id.clone(), new);
            return;
        };
        let replaced = std::mem::replace(&mut known.text, Arc::clone(text));
        if known.version == ServedVersion::Current && known.rejection.is_none() {
            known.previous = (known.cost != RouteCost::default()).then_some(replaced);
        }
        known.version = known.version.max(ServedVersion::Previous);
        known.rejection = None;
    }

    pub(crate) fn remove(&mut self, id: &ResourceId) {
        self.due.remove(id);
        self.waiting.remove(id);
        let removed = self.all.remove(id);
        self.freed
            .extend(removed.map(|route| (Arc::clone(&id.namespace), route.cost)));
    }

    /// Has the resources judged again whose plans may differ now.
    pub(crate) fn outdate(&mut self, is_affected: impl Fn(&ResourceId, &ServedPlan) -> bool) {
        for (id, route) in &mut self.all {
            if is_affected(id, &route.plan) {
                route.rejection = None;
                self.due.insert(id.clone());
            }
        }
    }

    /// Notes that the node has rejected the version that is served. Returns false if there is none.
    pub(crate) fn reject(&mut self, id: &ResourceId, why: String) -> bool {
        let Some(route) = self.all.get_mut(id) else {
            return false;
        };
        let next = match route.version {
            ServedVersion::Current => ServedVersion::Previous,
            ServedVersion::Previous => ServedVersion::Closed,
            ServedVersion::Closed => ServedVersion::None,
            ServedVersion::None => return false,
        };
        let first = route.rejection.take().map(|(_, why)| why);
        route.rejection = Some((next, first.unwrap_or(why)));
        self.due.insert(id.clone());
        true
    }

    /// Returns what an Ingress was charged for a host.
    pub(crate) fn host_usage(&self, ingress: &ResourceId, host: &str) -> Usage {
        match self.all.get(ingress).map(|route| &route.plan) {
            Some(ServedPlan::Ingress(_, usages)) => usages.get(host).copied().unwrap_or_default(),
            _ => Usage::default(),
        }
    }

    /// Returns the previous versions that may be served.
    pub(crate) fn previous_versions(&self) -> impl Iterator<Item = (&ResourceId, &str)> {
        let all = self.all.iter();
        all.filter_map(|(id, route)| Some((id, route.previous.as_deref()?)))
    }

    /// Returns a line with the previous version of each rejected resource. If not all fit, the
    /// namespaces that need the most room lose theirs.
    pub(crate) fn record(&self, bytes_max: usize) -> String {
        let mut used: BTreeMap<&str, usize> = BTreeMap::new();
        let mut lines = Vec::new();
        for (id, route) in &self.all {
            let Some(text) = route.previous.as_deref() else {
                continue;
            };
            let used = used.entry(&id.namespace).or_default();
            if route.version != ServedVersion::Current && *used + text.len() < bytes_max {
                let line = format!("{id} {}\t{text}\n", route.uid);
                *used += line.len();
                lines.push((*used, line));
            }
        }
        lines.sort_unstable();
        let mut record = String::new();
        for (_, line) in lines {
            if record.len() + line.len() <= bytes_max {
                record += &line;
            }
        }
        record
    }

    /// Takes over the previous versions that this replica lacks. Returns false if there are none.
    pub(crate) fn follow_record(&mut self, record: &str) -> bool {
        let texts: BTreeMap<_, _> = record
            .lines()
            .filter_map(|line| line.split_once('\t'))
            .collect();
        let mut is_new = false;
        for (id, route) in &mut self.all {
            if route.version != ServedVersion::Current
                && route.previous.is_none()
                && let Some(&text) = texts.get(&*format!("{id} {}", route.uid))
            {
                route.previous = Some(text.into());
                route.rejection = None;
                self.due.insert(id.clone());
                is_new = true;
            }
        }
        is_new
    }

    /// Reports whether there is room now for a resource that has lacked it.
    pub(crate) fn has_room(&self, ledger: &Ledger) -> bool {
        self.waiting.keys().any(|id| self.fits(id, ledger))
    }

    /// Returns true if these are other namespaces than before.
    pub(crate) fn set_paused(&mut self, namespaces: BTreeSet<Arc<str>>) -> bool {
        std::mem::replace(&mut self.paused, namespaces) != self.paused
    }

    fn fits(&self, id: &ResourceId, ledger: &Ledger) -> bool {
        !self.paused.contains(&id.namespace)
            && ledger.would_fit(&id.namespace, &self.waiting[id], self.all[id].cost.own)
    }

    /// Judges all resources that are due, the oldest first. Returns true if the previous version of
    /// an Ingress had references of its own, which are no longer needed.
    pub(crate) fn judge(&mut self, judge: &mut RouteJudge<'_, '_>) -> bool {
        let mut has_fewer_references = false;
        for (namespace, cost) in self.freed.drain(..) {
            judge.ledger.refund(&namespace, &cost);
        }
        for id in self.unconfirmed.drain(..) {
            if let Some(route) = self.all.get_mut(&id)
                && route.version == ServedVersion::Current
                && route.rejection.is_none()
            {
                let references = |text: &str| match ParsedRoute::parse(&id, text)? {
                    ParsedRoute::Ingress(ingress) => Some(ingresses::references(&ingress)),
                    ParsedRoute::Route(_) => None,
                };
                let before = route.previous.take().and_then(|text| references(&text));
                has_fewer_references |= before != references(&route.text);
            }
        }
        let mut due = std::mem::take(&mut self.due);
        due.extend(
            self.waiting
                .keys()
                .filter(|id| self.fits(id, judge.ledger))
                .cloned(),
        );
        let mut due = Vec::from_iter(due);
        due.sort_by_key(|id| &self.all[id].created);
        for batch in due.chunks(BATCH_MAX) {
            judge.unchecked = Some(IsolatedConfig::default());
            batch.iter().for_each(|id| self.judge_one(id, judge));
            if judge
                .unchecked
                .take()
                .is_some_and(|together| together.check().is_err())
            {
                batch.iter().for_each(|id| self.judge_one(id, judge));
            }
        }
        has_fewer_references
    }

    fn judge_one(&mut self, id: &ResourceId, judge: &mut RouteJudge<'_, '_>) {
        let Some(route) = self.all.get_mut(id) else {
            return;
        };
        match judge.decide(id, route) {
            Some(Unfit::TooLarge(needed)) => self.waiting.insert(id.clone(), needed),
            _ => self.waiting.remove(id),
        };
        if route.version == ServedVersion::Current && route.previous.is_some() {
            self.unconfirmed.push(id.clone());
        }
    }
}

impl JudgedRoute {
    /// Returns the part of the text of a version that its namespace pays for.
    fn charged_bytes(&self, version: ServedVersion) -> usize {
        let text = match version {
            ServedVersion::Current => Some(&self.text),
            ServedVersion::Previous => self.previous.as_ref(),
            ServedVersion::Closed | ServedVersion::None => None,
        };
        text.map_or(0, |text| text.len().saturating_sub(FREE_TEXT_BYTES))
    }
}

impl ParsedRoute {
    fn parse(id: &ResourceId, text: &str) -> Option<ParsedRoute> {
        match id.kind {
            ResourceKind::Ingress => ApiResource::read(id, text).ok().map(ParsedRoute::Ingress),
            _ => ApiResource::read(id, text).ok().map(ParsedRoute::Route),
        }
    }

    /// Reports whether it may keep out a request that the previous version, or no version, serves.
    fn adds_protection(&self, inputs: TranslationInputs<'_>, before: Option<&ParsedRoute>) -> bool {
        match (self, before) {
            (ParsedRoute::Route(route), _) => {
                filters::adds_protection(route) || inputs.policies.protects(&route.id)
            }
            (ParsedRoute::Ingress(ingress), Some(ParsedRoute::Ingress(before))) => {
                ingresses::adds_protection(before, ingress)
            }
            (ParsedRoute::Ingress(ingress), _) => {
                let empty = ApiResource {
                    id: ingress.id.clone(),
                    metadata: Default::default(),
                    spec: IngressSpec::default(),
                };
                ingresses::adds_protection(&empty, ingress)
            }
        }
    }

    fn hosts(&self) -> Vec<String> {
        let mut hosts = match self {
            ParsedRoute::Route(route) => route.spec.hostnames.clone(),
            ParsedRoute::Ingress(ingress) => ingress
                .spec
                .rules
                .iter()
                .map(|rule| rule.host.clone())
                .collect(),
        };
        hosts.extend(hosts.is_empty().then(String::new));
        hosts
    }
}

impl RouteJudge<'_, '_> {
    /// Returns the namespaces that have caused much work, or work for nothing.
    pub(crate) fn into_costly(self) -> BTreeSet<Arc<str>> {
        let efforts = self.efforts.into_iter();
        let costly = efforts
            .filter(|(_, effort)| effort.has_rejection || self.ledger.is_costly(&effort.work));
        costly.map(|(namespace, _)| namespace).collect()
    }

    /// Chooses the version of a resource. Returns why that is not the current one.
    fn decide(&mut self, id: &ResourceId, route: &mut JudgedRoute) -> Option<Unfit> {
        self.ledger.refund(&id.namespace, &route.cost);
        // It was read before, when it arrived.
        let current = ParsedRoute::parse(id, &route.text)?;
        route.withheld.clear();
        let attempt = match &route.rejection {
            Some((_, why)) => Err(Unfit::Invalid(why.clone())),
            None => self.attempt(id, &current, ServedVersion::Current, "", route),
        };
        let (accepted, unfit) = match attempt {
            Ok(accepted) => {
                route.version = ServedVersion::Current;
                (accepted, None)
            }
            Err(unfit) => (self.replace(id, route, &current, &unfit), Some(unfit)),
        };
        self.ledger.charge(&id.namespace, &accepted.cost);
        route.plan = accepted.plan;
        route.cost = accepted.cost;
        route.problems = accepted.problems;
        if route.version > ServedVersion::Previous {
            route.previous.take_if(|text| text.len() > FREE_TEXT_BYTES);
        }
        unfit
    }

    /// Returns what is served in the place of a rejected version.
    fn replace(
        &mut self,
        id: &ResourceId,
        route: &mut JudgedRoute,
        current: &ParsedRoute,
        unfit: &Unfit,
    ) -> AcceptedVersion {
        let why = match unfit {
            Unfit::Invalid(why) => why.clone(),
            Unfit::TooLarge(needed) => self.ledger.shortage(&id.namespace, needed),
        };
        self.efforts
            .entry(Arc::clone(&id.namespace))
            .or_default()
            .has_rejection = true;
        let previous = route
            .previous
            .as_ref()
            .and_then(|text| ParsedRoute::parse(id, text));
        let previous =
            previous.filter(|previous| !current.adds_protection(self.inputs, Some(previous)));
        let is_protected = current.adds_protection(self.inputs, None);
        let closed = (is_protected || id.kind == ResourceKind::Ingress).then_some(current);
        let best = route
            .rejection
            .as_ref()
            .map_or(ServedVersion::Previous, |(best, _)| *best);
        let candidates = [
            (ServedVersion::Previous, previous.as_ref()),
            (ServedVersion::Closed, closed),
        ];
        let found = candidates.into_iter().find_map(|(version, parsed)| {
            if version < best {
                return None;
            }
            let parsed = parsed?;
            Some((
                version,
                self.attempt(id, parsed, version, &why, route).ok()?,
            ))
        });
        let (version, mut accepted) =
            found.unwrap_or((ServedVersion::None, AcceptedVersion::default()));
        route.version = version;
        let (reason, outcome) = match version {
            ServedVersion::Current | ServedVersion::Previous => {
                (Reason::Rejected, "its previous version is still served")
            }
            ServedVersion::Closed => (Reason::Closed, "it responds with 500"),
            ServedVersion::None if is_protected => {
                route.withheld = current.hosts();
                (Reason::Closed, "its namespace serves nothing on its hosts")
            }
            ServedVersion::None => (Reason::Closed, "it is not served"),
        };
        let message = format!("{outcome}: {why}");
        if let ParsedRoute::Route(spec) = current {
            let served = match accepted.plan {
                ServedPlan::Route(plan) => plan,
                _ => RoutePlan::default(),
            };
            accepted.plan =
                ServedPlan::Route(served.rejected(self.inputs, spec, self.parents, &message));
        }
        accepted.problems.insert(0, reason.because(message));
        accepted
    }

    /// Plans, measures and checks one version. `why` is the reason if it is closed.
    fn attempt(
        &mut self,
        id: &ResourceId,
        parsed: &ParsedRoute,
        version: ServedVersion,
        why: &str,
        route: &JudgedRoute,
    ) -> Result<AcceptedVersion, Unfit> {
        let closure = (version == ServedVersion::Closed).then_some(why);
        let overdraft = closure.map_or(Overdraft::None, |_| Overdraft::ForClosing);
        let room = self.ledger.room(&id.namespace, overdraft);
        let effort = self.efforts.entry(Arc::clone(&id.namespace)).or_default();
        let mut allowance = self.ledger.budget();
        if version == ServedVersion::Current {
            allowance -= effort.wasted;
        }
        let mut meter = CostMeter::new(self.sizes, room.least(&allowance));
        let mut isolated = IsolatedConfig::default();
        let mut problems = Vec::new();
        let planned = match parsed {
            ParsedRoute::Route(route) => {
                let treatment = closure.map_or(RouteTreatment::Served, |_| RouteTreatment::Closed);
                let plan =
                    RoutePlan::compile(self.inputs, route, self.parents, treatment, &mut meter);
                plan.inspect(|plan| plan.add_to(&mut isolated))
                    .map(ServedPlan::Route)
            }
            ParsedRoute::Ingress(ingress) => {
                let inputs = self.inputs;
                let copied = closure.map_or_else(|| copied_bytes(inputs, ingress), |_| 0);
                meter.add(Commodity::Bytes, copied).and_then(|()| {
                    let Some(plan) = IngressPlan::compile(inputs, ingress, closure, &mut problems)
                    else {
                        return Ok(ServedPlan::None);
                    };
                    let plan = Arc::new(plan);
                    servers::review_alone(inputs, ingress, &plan, &mut meter, &mut isolated)
                        .map(|usages| ServedPlan::Ingress(plan, usages))
                })
            }
        };
        if let (Ok(ServedPlan::Route(plan)), ServedPlan::Route(served)) = (&planned, &route.plan)
            && self.unchecked.is_some()
            && plan.serves_like(served)
        {
            // A change of a Gateway leaves most of its routes as they are.
            isolated = IsolatedConfig::default();
        }
        let text_bytes = route.charged_bytes(version);
        let mut cost = meter.cost;
        if cost == RouteCost::default() {
            // It is for another controller.
            effort.work[Commodity::Bytes] += text_bytes;
        } else {
            cost.own[Commodity::Bytes] += text_bytes;
        }
        let checked = planned.and_then(|plan| {
            let needed = self.ledger.increase(&id.namespace, &cost);
            if needed.beyond(&room).is_some() {
                return Err(Unfit::TooLarge(needed));
            }
            match &mut self.unchecked {
                Some(together) => together.extend(isolated),
                None => isolated.check()?,
            }
            Ok(plan)
        });
        match &checked {
            Ok(_) => effort.work += cost.own,
            Err(_) => effort.wasted += cost.own,
        }
        checked.map(|plan| AcceptedVersion {
            plan,
            cost,
            problems,
        })
    }
}

/// Returns the cost of the Secrets and ConfigMaps that the plan of an Ingress reads and copies.
fn copied_bytes(inputs: TranslationInputs<'_>, ingress: &ApiResource<IngressSpec>) -> usize {
    let class = ingresses::ingress_class(ingress);
    if !ingresses::is_own_class(inputs.settings, inputs.resources, class) {
        return 0;
    }
    let references = ingresses::annotated_references(ingress);
    let copied: usize = references
        .map(|id| inputs.resources.resource_size(&id))
        .sum();
    let spec = &ingress.spec;
    let secrets: BTreeSet<_> = spec.tls.iter().map(|item| &item.secret_name).collect();
    let comparisons = secrets.len() * spec.rules.len();
    copied + spec.tls.len() * TLS_ITEM_BYTES + comparisons * TLS_COMPARISON_BYTES
}
