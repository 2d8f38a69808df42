//! The hosts of all Ingresses, on two ports that they share with Gateways.
//!
//! As in nginx, much belongs to a host and not to one Ingress: the order of paths, the certificate,
//! the verification of clients. The plan of a host is kept until one of its Ingresses changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::{Value, json};
use weir_document::ObjectPath;

use super::annotations::nginx_annotations;
use super::host_routes::{HostRoutes, SHORT_BYTES_MAX};
use super::ingresses::{COPIED_BYTES_MAX, IngressPlan, NamedCertificate, default_certificate};
use super::locations::HostLocations;
use crate::budget::{Commodity, Ledger, Overdraft, RouteCost, Usage};
use crate::kinds::{ResourceId, ResourceKind};
use crate::objects::{NeededObject, PlannedObject, object_name, section};
use crate::specs::{ApiResource, IngressSpec};
use crate::status::{Objection, Reason, WantedStatuses};
use crate::translate::TranslationInputs;
use crate::translate::plan::addresses::AddressBook;
use crate::translate::plan::listeners::ListenerMode;
use crate::translate::plan::review::{CostMeter, IsolatedConfig, RegexSizes, Unfit};
use crate::translate::plan::sites::IngressSite;
use crate::translate::plan::sockets::{PlannedSocket, PlannedSockets};
use crate::translate::tenancy::rights::HostRights;

/// The bytes charged for each name in a certificate. The node keeps an entry for each.
const NAME_BYTES: usize = 32;

/// The cost of an Ingress on each of its hosts, assuming that it is the only Ingress there.
pub(crate) type HostUsages = BTreeMap<String, Usage>;

/// Charges what the Ingresses of a host cost together beyond their own costs. One that uses
/// expressions turns the paths of all others into expressions, for example.
pub(crate) struct HostAccounting<'a> {
    /// Returns what an Ingress was charged for a host.
    pub(crate) host_usage: &'a dyn Fn(&ResourceId, &str) -> Usage,
    pub(crate) ledger: &'a mut Ledger,
    pub(crate) sizes: &'a RegexSizes,
    /// Gets the namespaces of large hosts that were planned again, however small the change was.
    pub(crate) costly: &'a mut BTreeSet<Arc<str>>,
}

#[derive(Default)]
pub(crate) struct Servers {
    all: BTreeMap<String, IngressServer>,
    /// The Secret of `default_certificate`.
    default: Option<NamedCertificate>,
    self_signed: Option<NeededObject>,
}

struct IngressServer {
    locations: Arc<HostLocations>,
    /// The other hosts that its routes depend on.
    consulted: Vec<Arc<HostLocations>>,
    /// `None` until they are planned.
    routes: Option<HostRoutes>,
    /// The problems of its locations, and those of its routes.
    problems: [Vec<(ResourceId, Objection)>; 2],
    /// Charged to the namespace of its oldest Ingress.
    surplus: RouteCost,
    /// The capacity that it needs, if it was closed for lack of room.
    needed: Option<Usage>,
}

/// The ports of Ingresses, while their hosts are added.
struct IngressPorts<'s, 't> {
    inputs: TranslationInputs<'t>,
    rights: &'s HostRights<'s>,
    sockets: &'s mut PlannedSockets<'t>,
    /// The names of the ports that can be used.
    http: Option<Arc<str>>,
    https: Option<Arc<str>>,
    /// True if hosts that do not need TLS are served with it as well.
    serves_all_over_tls: bool,
    /// The Ingresses that a Gateway keeps from a host.
    excluded: BTreeSet<ResourceId>,
}

impl Servers {
    /// Adds all Ingresses to their ports on these addresses. Returns the problems of their hosts.
    pub(crate) fn attach<'t>(
        &'t mut self,
        inputs: TranslationInputs<'t>,
        mut served: Vec<&Arc<IngressPlan>>,
        addresses: &[IpAddr],
        rights: &HostRights<'_>,
        mut accounting: HostAccounting<'_>,
        sockets: &mut PlannedSockets<'t>,
    ) -> Vec<(ResourceId, Objection)> {
        if addresses.is_empty() {
            self.follow(inputs, BTreeMap::new(), &mut accounting);
            return Vec::new();
        }
        served.sort_by_key(|plan| plan.seniority());
        let mut ports = IngressPorts::open(inputs, addresses, rights, sockets);
        let members = ports.members_by_host(&served);
        self.follow(inputs, members, &mut accounting);
        // Otherwise a client could evade the protection of a host by asking for it over TLS.
        ports.serves_all_over_tls |= self.all.values().any(IngressServer::has_wildcard_with_tls);
        let mut problems = Vec::from_iter(self.load_fallback(inputs).err());
        problems.extend(
            self.all
                .values()
                .flat_map(|server| &server.problems)
                .flatten()
                .cloned(),
        );
        let fallback = self.default.as_ref().map(|default| &default.object);
        let certificates = FallbackCertificate {
            default: self.default.as_ref(),
            object: fallback.or(self.self_signed.as_ref()),
        };
        for (host, server) in &self.all {
            if let Some(routes) = &server.routes {
                ports.add(host, server, [&routes.plain, &routes.secure], certificates);
            }
        }
        let mut taken = BTreeSet::new();
        for server in self.all.values() {
            for (name, sites) in server.other_names() {
                let mut members = server.locations.members.iter();
                let http = ports.http.as_ref();
                if !self.all.contains_key(name)
                    && members
                        .all(|plan| rights.admit(&plan.id, name) && ports.admits(http, plan, name))
                    && taken.insert(name)
                {
                    ports.add(name, server, sites, certificates);
                }
            }
        }
        ports.offer_default(certificates);

        problems.extend(ports.excluded.into_iter().map(|id| {
            let message = "it is not served where a Gateway has its host or port";
            (id, Reason::HostConflict.because(message))
        }));
        problems
    }

    /// Plans the hosts whose Ingresses have changed, and those that ask them for authentication.
    fn follow(
        &mut self,
        inputs: TranslationInputs<'_>,
        members: BTreeMap<&str, Vec<&Arc<IngressPlan>>>,
        accounting: &mut HostAccounting<'_>,
    ) {
        self.all.retain(|host, server| {
            let before = server.locations.members.iter().map(Arc::as_ptr);
            let now = members.get(&**host);
            let is_kept = now.is_some_and(|now| before.eq(now.iter().copied().map(Arc::as_ptr)));
            if !is_kept {
                accounting.ledger.refund(server.payer(), &server.surplus);
            }
            is_kept
        });
        for (host, members) in members {
            if !self.all.contains_key(host) {
                let members = members.into_iter().cloned().collect();
                let mut problems = Vec::new();
                let locations = HostLocations::new(host, members, &mut problems);
                problems.extend(lack_of_certificate(inputs, &locations));
                let server = IngressServer {
                    locations: Arc::new(locations),
                    consulted: Vec::new(),
                    routes: None,
                    problems: [problems, Vec::new()],
                    surplus: RouteCost::default(),
                    needed: None,
                };
                self.all.insert(host.to_owned(), server);
            }
        }
        let consulted = self.all.values().map(|server| {
            let hosts: BTreeSet<&str> = server.locations.consulted_hosts().collect();
            let others = hosts.into_iter().filter_map(|host| self.all.get(host));
            others.map(|other| Arc::clone(&other.locations)).collect()
        });
        let consulted: Vec<Vec<_>> = consulted.collect();
        for (server, consulted) in self.all.values_mut().zip(consulted) {
            let before = server.consulted.iter().map(Arc::as_ptr);
            let has_room = server.needed.is_some_and(|needed| {
                needed
                    .beyond(&accounting.ledger.room(server.payer(), Overdraft::None))
                    .is_none()
            });
            if server.routes.is_none() || has_room || before.ne(consulted.iter().map(Arc::as_ptr)) {
                server.consulted = consulted;
                server.plan(inputs, accounting);
            }
        }
    }

    /// Reads the default certificate. Without one, makes a self-signed one if a host needs TLS.
    fn load_fallback(
        &mut self,
        inputs: TranslationInputs<'_>,
    ) -> Result<(), (ResourceId, Objection)> {
        let found = default_certificate(inputs.settings).map(|secret| {
            NamedCertificate::from_secret(inputs.resources, &secret)
                .map_err(|objection| (secret, objection))
        });
        self.default = found
            .as_ref()
            .and_then(|found| found.as_ref().ok())
            .cloned();
        if self.default.is_none()
            && self.self_signed.is_none()
            && (found.is_some() || self.all.values().any(IngressServer::needs_tls))
            && let Ok((certificate, key)) = weir_tls::self_signed(&["weir.invalid"])
        {
            let settings = table!("certificate", {"certificate": certificate, "private_key": key});
            let path = ObjectPath::Certificate(object_name(&["self-signed"], "of Ingresses"));
            self.self_signed = Some(PlannedObject::new(settings, None).at(path));
        }
        found.transpose().map(drop)
    }
}

/// The certificate for hosts without one of their own.
#[derive(Clone, Copy)]
struct FallbackCertificate<'t> {
    default: Option<&'t NamedCertificate>,
    /// That of `default`, or else a self-signed one.
    object: Option<&'t NeededObject>,
}

impl IngressServer {
    fn payer(&self) -> &Arc<str> {
        &self.locations.members[0].id.namespace
    }

    /// Plans its routes, or closes the host if its Ingresses do not fit together.
    fn plan(&mut self, inputs: TranslationInputs<'_>, accounting: &mut HostAccounting<'_>) {
        let payer = Arc::clone(self.payer());
        accounting
            .ledger
            .refund(&payer, &std::mem::take(&mut self.surplus));
        self.needed = None;
        let members = &self.locations.members;
        let mut problems = Vec::new();
        let mut routes =
            HostRoutes::compile(inputs, &self.locations, &self.consulted, &mut problems);
        if members.len() > 1 || !self.consulted.is_empty() {
            match accounting.surplus_cost(&payer, &self.locations, &routes) {
                Ok(surplus) => self.surplus = surplus,
                Err(unfit) => {
                    let why = match unfit {
                        Unfit::Invalid(why) => why,
                        Unfit::TooLarge(needed) => accounting
                            .ledger
                            .shortage(&payer, self.needed.insert(needed)),
                    };
                    let host = &self.locations.host;
                    let message =
                        format!("{host} responds with 500, because with all its Ingresses {why}");
                    let closed = members
                        .iter()
                        .map(|plan| (plan.id.clone(), Reason::Closed.because(&*message)));
                    problems = closed.collect();
                    routes = HostRoutes::closed(&members[0]);
                }
            }
        }
        accounting.ledger.charge(&payer, &self.surplus);
        self.problems[1] = problems;
        self.routes = Some(routes);
    }

    fn needs_tls(&self) -> bool {
        self.locations.members.iter().any(|plan| plan.needs_tls())
    }

    fn has_wildcard_with_tls(&self) -> bool {
        let others = self.other_names().map(|(name, _)| name);
        let mut names = others.chain([&*self.locations.host]);
        names.any(|name| name.is_empty() || name.starts_with('*')) && self.needs_tls()
    }

    /// Returns the names of `server-alias` and `from-to-www-redirect`, with their sites.
    fn other_names(&self) -> impl Iterator<Item = (&str, [&IngressSite; 2])> {
        let members = self.locations.members.iter();
        let lists = members.filter_map(|plan| Some(&plan.host()?.aliases));
        let aliases = lists
            .filter(|aliases| !aliases.is_empty())
            .take(1)
            .flatten()
            .filter_map(|alias| {
                let routes = self.routes.as_ref()?;
                Some((&**alias, [&routes.plain, &routes.secure]))
            });
        let www = self.routes.iter().flat_map(|routes| &routes.www);
        aliases.chain(www.map(|(name, site)| (&**name, [site, site])))
    }
}

impl<'s, 't> IngressPorts<'s, 't> {
    fn open(
        inputs: TranslationInputs<'t>,
        addresses: &[IpAddr],
        rights: &'s HostRights<'s>,
        sockets: &'s mut PlannedSockets<'t>,
    ) -> IngressPorts<'s, 't> {
        let http = sockets
            .open(
                addresses,
                inputs.settings.ingress_http_port,
                ListenerMode::Http,
            )
            .ok()
            .map(|opened| opened.0);
        let https = sockets
            .open(
                addresses,
                inputs.settings.ingress_https_port,
                ListenerMode::Https,
            )
            .ok()
            .map(|opened| opened.0);
        IngressPorts {
            inputs,
            rights,
            sockets,
            http,
            https,
            serves_all_over_tls: inputs.settings.default_certificate.is_some(),
            excluded: BTreeSet::new(),
        }
    }

    /// Returns the Ingresses that may use each host, the oldest first.
    fn members_by_host<'p>(
        &mut self,
        served: &[&'p Arc<IngressPlan>],
    ) -> BTreeMap<&'p str, Vec<&'p Arc<IngressPlan>>> {
        let mut members: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for plan in served {
            for host in plan
                .rules
                .keys()
                .filter(|host| self.rights.admit(&plan.id, host))
            {
                members.entry(host).or_default().push(*plan);
            }
        }
        members.retain(|host, plans| {
            let needs_tls = plans.iter().any(|plan| plan.needs_tls());
            plans.retain(|plan| {
                let is_admitted = self.admits(self.http.as_ref(), plan, host)
                    && (!needs_tls || self.admits(self.https.as_ref(), plan, host));
                if !is_admitted {
                    self.excluded.insert(plan.id.clone());
                }
                is_admitted
            });
            !plans.is_empty()
        });
        members
    }

    /// Reports whether the listener that has a host on a port admits the namespace of an Ingress.
    fn admits(&self, port: Option<&Arc<str>>, plan: &IngressPlan, host: &str) -> bool {
        let socket = port.and_then(|name| self.sockets.named(name));
        socket.is_none_or(|socket| {
            let scopes = &socket.scopes;
            scopes.listener_for(host).is_none_or(|(hostname, _)| {
                scopes.admits(self.inputs.resources, hostname, &plan.id.namespace)
            })
        })
    }

    /// Adds the sites of a host, without and with TLS. If the second fails, the first still
    /// redirects: a host that needs TLS is never served without it.
    fn add(
        &mut self,
        host: &'t str,
        server: &'t IngressServer,
        sites: [&'t IngressSite; 2],
        fallback: FallbackCertificate<'t>,
    ) {
        let [plain, secure] = sites;
        let members = &server.locations.members;
        let has_plain = socket_mut(self.sockets, self.http.as_ref())
            .is_some_and(|socket| socket.scopes.join(host, ListenerMode::Http, plain));
        let needs_tls = server.needs_tls();
        let has_default = self.inputs.settings.default_certificate.is_some();
        let mut has_secure = false;
        if (needs_tls || self.serves_all_over_tls)
            && members
                .iter()
                .all(|plan| self.admits(self.https.as_ref(), plan, host))
            && let Some(socket) = socket_mut(self.sockets, self.https.as_ref())
            && let Some(fallback_object) = fallback.object
        {
            let has_gateway = socket.scopes.has_gateway_for(host);
            has_secure = socket.scopes.join(host, ListenerMode::Https, secure);
            // The certificate for all other names is the operator's choice, if there is one.
            let own = if host.is_empty() && has_default {
                None
            } else {
                members
                    .iter()
                    .filter(|plan| self.rights.is_owner(&plan.id.namespace, host))
                    .find_map(|plan| plan.certificate_for(host))
            };
            // Named for the host, it cannot be replaced by a certificate that merely has the name.
            let is_needed = fallback.default.is_some_and(|default| default.covers(host))
                || needs_tls && !has_gateway;
            let certificate = own.map(|own| &own.object);
            if has_secure && let Some(chosen) = certificate.or(is_needed.then_some(fallback_object))
            {
                socket.offer(host, &[chosen]);
            }
        }
        if !has_plain || needs_tls && !has_secure {
            self.excluded
                .extend(members.iter().map(|plan| plan.id.clone()));
        }
    }

    /// Gives the port with TLS a certificate for all other names, if Ingresses use it.
    fn offer_default(&mut self, fallback: FallbackCertificate<'t>) {
        if let Some(socket) = socket_mut(self.sockets, self.https.as_ref())
            && let Some(object) = fallback.object
            && socket.scopes.has_ingresses()
        {
            socket.offer("", &[object]);
        }
    }
}

impl HostAccounting<'_> {
    fn surplus_cost(
        &mut self,
        payer: &Arc<str>,
        locations: &HostLocations,
        routes: &HostRoutes,
    ) -> Result<RouteCost, Unfit> {
        let mut paid = Usage::default();
        for plan in &locations.members {
            paid += (self.host_usage)(&plan.id, &locations.host);
        }
        if self.ledger.is_costly(&paid) {
            self.costly.insert(Arc::clone(payer));
        }
        let room = self.ledger.room(payer, Overdraft::None);
        let mut limit = room;
        limit += paid;
        let mut meter = CostMeter::new(self.sizes, limit);
        if let Err(Unfit::Invalid(why)) = measure(locations, routes, &mut meter) {
            return Err(Unfit::Invalid(why));
        }
        let mut surplus = meter.cost;
        surplus.own -= paid;
        let needed = self.ledger.increase(payer, &surplus);
        needed
            .beyond(&room)
            .map_or(Ok(surplus), |_| Err(Unfit::TooLarge(needed)))
    }
}

/// Gives the Ingresses their statuses. Returns the addresses on which they listen.
pub(crate) fn assign_addresses(
    served: &[&Arc<IngressPlan>],
    book: &mut AddressBook,
    statuses: &mut WantedStatuses,
) -> Vec<IpAddr> {
    let all = ResourceKind::Ingress.id("", "");
    let Some(Ok(addresses)) = (!served.is_empty()).then(|| book.assign(&all, &[])) else {
        return Vec::new();
    };
    let status = status_with(&addresses.shown);
    let own = served
        .iter()
        .map(|plan| (plan.id.clone(), Arc::clone(&status)));
    statuses.append(&mut own.collect());
    addresses.bound
}

/// Measures the sites that an Ingress has without any other, and adds them to `isolated`.
///
/// # Errors
/// If an expression is invalid, or as soon as it is larger than the `meter` permits.
pub(crate) fn review_alone(
    inputs: TranslationInputs<'_>,
    ingress: &ApiResource<IngressSpec>,
    plan: &Arc<IngressPlan>,
    meter: &mut CostMeter<'_>,
    isolated: &mut IsolatedConfig,
) -> Result<HostUsages, Unfit> {
    // Each path gets a copy of these, so their product must fit before anything is made of it.
    let paths: usize = plan.rules.values().map(Vec::len).sum();
    let annotations = nginx_annotations(ingress);
    let copied = ["configuration-snippet", "rewrite-target"].map(|name| annotations.get(name));
    let copied: usize = if plan.is_rejected {
        0
    } else {
        copied.into_iter().flatten().map(|text| text.len()).sum()
    };
    let settings = match plan.route_bytes {
        bytes @ ..=SHORT_BYTES_MAX => paths * bytes,
        bytes => COPIED_BYTES_MAX.min(paths * bytes),
    };
    meter.expect(Commodity::Routes, paths.max(plan.rules.len()))?;
    meter.expect(Commodity::Bytes, paths * copied + settings)?;
    plan.hosts().try_for_each(|host| meter.add_host(host))?;
    for certificate in &plan.certificates {
        let usage = Usage::new(Commodity::Bytes, certificate.names.len() * NAME_BYTES);
        let path = certificate.object.path.clone();
        meter.cost.shared.insert(path, usage);
    }
    let mut usages = HostUsages::new();
    for host in plan.rules.keys() {
        let locations = HostLocations::new(host, vec![Arc::clone(plan)], &mut Vec::new());
        let routes = HostRoutes::compile(inputs, &locations, &[], &mut Vec::new());
        let before = meter.cost.own;
        measure(&locations, &routes, meter)?;
        let mut usage = meter.cost.own;
        usage -= before;
        usages.insert(host.clone(), usage);
        let site = if routes.secure.is_relayed {
            &routes.plain
        } else {
            &routes.secure
        };
        isolated.add_site(&site.entries, site.settings.clone());
    }
    isolated.add_hosts(plan.rules.keys());
    Ok(usages)
}

/// Adds the sites of a host and of its other names to a `meter`.
fn measure(
    locations: &HostLocations,
    routes: &HostRoutes,
    meter: &mut CostMeter<'_>,
) -> Result<(), Unfit> {
    let members = &locations.members;
    let aliases = members
        .iter()
        .filter_map(|plan| Some(plan.host()?.aliases.len()));
    let names = 1 + aliases.max().unwrap_or(0);
    let entries = routes.plain.entries.len().max(routes.secure.entries.len());
    meter.add(Commodity::Routes, entries * names)?;
    // Any Ingress may cause all hosts to be served over TLS as well.
    for site in [&routes.plain, &routes.secure] {
        meter.add(Commodity::Sites, names + usize::from(routes.www.is_some()))?;
        meter.add_keys(&site.settings, names)?;
        meter.add_entries(&site.entries, names)?;
    }
    Ok(())
}

fn socket_mut<'s, 't>(
    sockets: &'s mut PlannedSockets<'t>,
    name: Option<&Arc<str>>,
) -> Option<&'s mut PlannedSocket<'t>> {
    sockets.named_mut(name?)
}

fn lack_of_certificate(
    inputs: TranslationInputs<'_>,
    locations: &HostLocations,
) -> Option<(ResourceId, Objection)> {
    let host = &locations.host;
    let mut members = locations.members.iter();
    if members.clone().any(|plan| {
        plan.certificate_for(host).is_some()
            || plan.host().is_some_and(|host| host.is_passed_through)
    }) {
        return None;
    }
    let has_default = inputs.settings.default_certificate.is_some();
    let plan =
        members.find(|plan| plan.has_tls && !(has_default && plan.certificates.is_empty()))?;
    let other = if has_default {
        "the default"
    } else {
        "a self-signed"
    };
    let message =
        format!("no Secret in tls has a certificate for {host:?}, so it gets {other} one");
    Some((plan.id.clone(), Reason::NoCertificate.because(message)))
}

fn status_with(addresses: &[String]) -> Arc<Value> {
    let shown = addresses
        .iter()
        .map(|address| match address.parse::<IpAddr>() {
            Ok(_) => json!({"ip": address}),
            Err(_) => json!({"hostname": address}),
        });
    let balancer = section(json!({"ingress": shown.collect::<Value>()}));
    Arc::new(json!({"loadBalancer": balancer}))
}
