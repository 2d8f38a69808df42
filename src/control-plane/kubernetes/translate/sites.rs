//! The sites of a port: one for each host name that a listener or a route has.
//!
//! A request belongs to the listener with the most specific host name, and only its routes count.
//! Among them, those for the most specific host come first. A request that none of these matches
//! goes on to the routes for wider hosts. Sites never pass requests on, so each site gets a copy of
//! those routes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::iter;
use std::sync::Arc;

use serde_json::{Value, json};
use weir_document::{ObjectPath, Section};

use super::listeners::ListenerMode;
use crate::kinds::ResourceId;
use crate::objects::{
    MatchEntry, NeededObject, PathCondition, PlannedObject, PlannedObjects, RequestConditions,
    object_name, section,
};
use crate::resources::Resources;
use crate::specs::AllowedNamespaces;

/// Maximum number of routes that the sites of a port copy from wider hosts. A thousand routes for
/// all hosts would otherwise become a million beside a thousand hosts.
const COPIED_MAX: usize = 100_000;

/// The listeners of a port, by their host names; empty for all hosts.
#[derive(Default)]
pub(super) struct HostScopes<'t>(BTreeMap<&'t str, HostScope<'t>>);

/// The routes of one listener.
pub(super) struct HostScope<'t> {
    mode: ListenerMode,
    owner: Option<&'t ResourceId>,
    /// The namespaces that the listener of the owner admits.
    allowed: Option<&'t AllowedNamespaces>,
    hosts: BTreeMap<&'t str, Vec<&'t Arc<MatchEntry>>>,
}

/// The sites that a port had in the last translation, by host. Building thousands of them again
/// would take most of the time of a change.
#[derive(Default)]
pub(super) struct SiteCache(HashMap<Box<str>, CachedSite>);

struct CachedSite {
    entries: Vec<Arc<MatchEntry>>,
    site: NeededObject,
}

impl CachedSite {
    /// Reports whether this is the HTTP site of these entries. Without any, it depends on more.
    fn is_made_of(&self, entries: &[&Arc<MatchEntry>]) -> bool {
        let own = self.entries.iter().map(Arc::as_ptr);
        !self.site.object.routes.is_empty() && own.eq(entries.iter().copied().map(Arc::as_ptr))
    }
}

impl<'t> HostScope<'t> {
    pub(super) fn new(
        mode: ListenerMode,
        owner: Option<&'t ResourceId>,
        allowed: Option<&'t AllowedNamespaces>,
    ) -> HostScope<'t> {
        HostScope {
            mode,
            owner,
            allowed,
            hosts: BTreeMap::new(),
        }
    }

    /// Returns the entries for a host in their order, and counts those of wider hosts in `copied`.
    fn entries_for(&self, host: &str, copied: &mut usize) -> Vec<&'t Arc<MatchEntry>> {
        let mut entries = self.hosts.get(host).cloned().unwrap_or_default();
        // All hosts and wildcards sort first. Mostly there are none.
        let first = self.hosts.keys().next();
        if first.is_some_and(|host| !host.is_empty() && !host.starts_with('*')) {
            return entries;
        }
        let wider = wider_hosts(host).filter(|wider| wider != host);
        for more in wider.filter_map(|wider| self.hosts.get(&*wider)) {
            let takes_all = entries
                .last()
                .is_some_and(|entry| entry.conditions.match_all());
            if takes_all || *copied + more.len() > COPIED_MAX {
                break;
            }
            *copied += more.len();
            entries.extend(more);
        }
        entries
    }

    fn site(&self, entries: &[&Arc<MatchEntry>], objects: &mut PlannedObjects) -> PlannedObject {
        let owner = entries.first().map(|entry| &entry.owner).or(self.owner);
        let mut site = PlannedObject::new(Value::Null, owner);
        if !self.mode.is_http() {
            site.settings = destination(entries.first().copied(), objects);
        } else if entries.is_empty() {
            site.settings = section(json!({"return": {"status": 404}}));
        } else {
            site.routes = reachable(entries);
        }
        site
    }
}

impl<'t> HostScopes<'t> {
    pub(super) fn has(&self, hostname: &str) -> bool {
        self.0.contains_key(hostname)
    }

    pub(super) fn insert(&mut self, hostname: &'t str, mut scope: HostScope<'t>) {
        if !hostname.is_empty() {
            scope.hosts.insert(hostname, Vec::new());
        }
        self.0.insert(hostname, scope);
    }

    pub(super) fn modes(&self) -> impl Iterator<Item = ListenerMode> {
        self.0.values().map(|scope| scope.mode)
    }

    /// Returns the host name and the mode of the listener that gets the requests for a host.
    pub(super) fn listener_for(&self, host: &str) -> Option<(&'t str, ListenerMode)> {
        let found = wider_hosts(host).find_map(|wider| self.0.get_key_value(&*wider));
        found.map(|(hostname, scope)| (*hostname, scope.mode))
    }

    /// Reports whether the Ingresses of a namespace may join the listener with this `hostname`. One
    /// for all hosts admits all, or a single Gateway would keep every Ingress from its port.
    pub(super) fn admits(&self, resources: &Resources, hostname: &str, namespace: &str) -> bool {
        let scope = self.0.get(hostname).filter(|_| !hostname.is_empty());
        let limit = scope.and_then(|scope| scope.owner.zip(scope.allowed));
        limit.is_none_or(|(owner, allowed)| resources.admits(owner, allowed, "Same", namespace))
    }

    pub(super) fn attach(&mut self, hostname: &str, host: &'t str, entries: &'t [Arc<MatchEntry>]) {
        if let Some(scope) = self.0.get_mut(hostname) {
            scope.hosts.entry(host).or_default().extend(entries);
        }
    }

    /// Returns where a tcp listener without sites sends its connections.
    pub(super) fn tcp_destination(&self, objects: &mut PlannedObjects) -> Section {
        let scope = self
            .0
            .get("")
            .filter(|scope| scope.mode == ListenerMode::Tcp);
        let entries = scope
            .and_then(|scope| scope.hosts.get(""))
            .into_iter()
            .flatten();
        destination(entries.copied().min_by_key(|entry| rank(entry)), objects)
    }

    /// Adds the sites of a listener to `objects`; returns false if it has none.
    pub(super) fn add_sites(
        &mut self,
        objects: &mut PlannedObjects,
        listener: &str,
        terminates_tls: bool,
        cache: &mut SiteCache,
    ) -> bool {
        for entries in self
            .0
            .values_mut()
            .flat_map(|scope| scope.hosts.values_mut())
        {
            // The sort is stable, so the rules of a route stay in their order.
            entries.sort_by_key(|entry| rank(entry));
        }
        let next = HashMap::with_capacity(cache.0.len());
        let mut before = std::mem::replace(&mut cache.0, next);
        let mut copied = 0;
        for (hostname, scope) in &self.0 {
            for host in scope.hosts.keys() {
                let is_own = self.0.len() == 1
                    || self
                        .listener_for(host)
                        .is_some_and(|(listener, _)| listener == *hostname);
                if !is_own || host.is_empty() && !scope.mode.is_http() {
                    continue;
                }
                let entries = scope.entries_for(host, &mut copied);
                // Without routes, a site only keeps its host from those of a wider listener.
                if entries.is_empty() && !wider_hosts(host).skip(1).any(|wider| self.has(&wider)) {
                    continue;
                }
                let known = before
                    .remove_entry(*host)
                    .filter(|(_, cached)| scope.mode.is_http() && cached.is_made_of(&entries));
                let (key, cached) = known.unwrap_or_else(|| {
                    let mut site = scope.site(&entries, objects);
                    if terminates_tls && scope.mode == ListenerMode::TlsPassthrough {
                        site.settings.insert("tls".into(), "passthrough".into());
                    }
                    let entries = entries.into_iter().cloned().collect();
                    let site = place_site(site, listener, host);
                    (Box::from(*host), CachedSite { entries, site })
                });
                let needs = cached
                    .site
                    .object
                    .routes
                    .iter()
                    .flat_map(|route| &route.needs);
                needs.for_each(|needed| needed.add_to(objects));
                objects.insert(cached.site.path.clone(), Arc::clone(&cached.site.object));
                cache.0.insert(key, cached);
            }
        }
        !cache.0.is_empty()
    }
}

/// Gives a site its listener, its host and its name.
fn place_site(mut site: PlannedObject, listener: &str, host: &str) -> NeededObject {
    site.settings.insert("listeners".into(), listener.into());
    if !host.is_empty() {
        site.settings.insert("hosts".into(), host.into());
    }
    let readable = if host.is_empty() { "default" } else { host };
    let name = object_name(&[readable], &format!("{listener}/{host}"));
    site.at(ObjectPath::Site(name))
}

/// Returns the keys that lead relayed connections to the backends of an entry; without one, they
/// are reset.
fn destination(entry: Option<&Arc<MatchEntry>>, objects: &mut PlannedObjects) -> Section {
    let Some(entry) = entry else {
        let unresolved = NeededObject::unresolved();
        unresolved.add_to(objects);
        return unresolved.as_destination();
    };
    entry.needs.iter().for_each(|needed| needed.add_to(objects));
    entry.settings.clone()
}

/// Returns a host and all patterns that match it, the most specific first. The last is empty.
pub(super) fn wider_hosts(host: &str) -> impl Iterator<Item = String> {
    let name = host.strip_prefix("*.").unwrap_or(host);
    let wildcards = name
        .match_indices('.')
        .map(move |(at, _)| format!("*{}", &name[at..]));
    let all = (!host.is_empty()).then(String::new);
    iter::once(host.to_owned()).chain(wildcards).chain(all)
}

/// Returns a key that sorts entries by the precedence of the Gateway API.
fn rank(entry: &MatchEntry) -> impl Ord {
    let conditions = &entry.conditions;
    let (class, length) = match &conditions.path {
        PathCondition::Exact(path) => (0, path.len()),
        PathCondition::Regex(pattern) => (1, pattern.len()),
        PathCondition::Prefix(prefix) if !prefix.is_empty() => (2, prefix.len()),
        PathCondition::AnyService(pattern) => (3, pattern.len()),
        PathCondition::Prefix(_) => (4, 0),
        PathCondition::Rest => (5, 0),
    };
    let headers = conditions.headers.len();
    let query = conditions.query.len();
    let specific = (length, conditions.method.is_some(), headers, query);
    let owner = &entry.owner;
    let seniority = (&entry.created, &owner.namespace, &owner.name);
    (class, Reverse(specific), seniority)
}

/// Returns the entries without those whose requests earlier ones take. The Gateway API permits
/// them, and a site does not.
fn reachable(entries: &[&Arc<MatchEntry>]) -> Vec<Arc<MatchEntry>> {
    if let [only] = entries[..] {
        return vec![Arc::clone(only)];
    }
    let mut taken = HashSet::new();
    let mut kept = Vec::new();
    for &entry in entries {
        let conditions = &entry.conditions;
        let method = conditions.method.as_deref();
        let others = conditions.others();
        let mut paths = wider_paths(&conditions.path);
        let is_taken = paths.clone().any(|path| {
            [None, method].into_iter().any(|method| {
                let mut wider = [(&[][..], &[][..]), others].into_iter();
                wider.any(|others| taken.contains(&(path, method, others)))
            })
        });
        if let Some(path) = paths.next().filter(|_| !is_taken) {
            taken.insert((path, method, others));
            kept.push(Arc::clone(entry));
        }
    }
    kept
}

/// Returns a path condition and all that match at least its paths, each as a sign for its kind and
/// a text.
fn wider_paths(path: &PathCondition) -> impl Iterator<Item = (char, &str)> + Clone {
    let (own, plain) = match path {
        PathCondition::Exact(path) => (('=', &**path), &**path),
        PathCondition::Prefix(prefix) => (('/', &**prefix), &**prefix),
        PathCondition::Regex(pattern) | PathCondition::AnyService(pattern) => {
            (('~', &**pattern), "")
        }
        PathCondition::Rest => (('/', ""), ""),
    };
    let ends = plain.match_indices('/').map(|(at, _)| at);
    let prefixes = ends
        .chain([plain.len()])
        .map(move |end| ('/', &plain[..end]));
    iter::once(own).chain(prefixes)
}

impl RequestConditions {
    /// Returns the conditions on headers and on the query.
    fn others(&self) -> (&[Value], &[Value]) {
        (&self.headers, &self.query)
    }

    fn match_all(&self) -> bool {
        wider_paths(&self.path).next() == Some(('/', ""))
            && self.method.is_none()
            && self.headers.is_empty()
            && self.query.is_empty()
    }
}
