//! Makes listeners, sites and routes of the frontends of a translation.
//!
//! The rules are walked once for each listener and each host that a server or a condition names.
//! Hosts and listeners with the same result share a site, and what all routes of a site have in
//! common moves to the site.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use crate::document::{SectionKind, TomlKey, TomlKeys, TomlSection};
use crate::key::Key;
use crate::model::{ImportedFrontend, Translation, UniqueNames, VirtualServer};
use crate::pattern::{CONTROL_CHARACTERS, Pattern};
use crate::predicate::Attribute;
use crate::report::{DirectiveId, ImportReport};
use crate::routes::{FlatRoute, ProxyRule, RouteWalk, RuleEffect, RuleUsage, SiteFacts};

/// Limits the work for hostile files. 5,000 hosts in one frontend of HAProxy take half of it.
const STEPS_MAX: usize = 100_000_000;

/// The keys of routes that a site can have as well.
const SITE_KEYS: [Key; 24] = [
    Key::Allow,
    Key::Deny,
    Key::RateLimit,
    Key::BasicAuth,
    Key::ForwardAuth,
    Key::ErrorPage,
    Key::Compression,
    Key::LimitsBodyBytes,
    Key::TimeoutsBody,
    Key::RequestHost,
    Key::RequestRemoveHeader,
    Key::RequestSetHeader,
    Key::RequestAddHeader,
    Key::ResponseRemoveHeader,
    Key::ResponseSetHeader,
    Key::ResponseAddHeader,
    Key::ResponseRule,
    Key::ResponseReplaceLocation,
    Key::ResponseReplaceCookiePath,
    Key::ResponseReplaceCookieDomain,
    Key::RequestBuffering,
    Key::ResponseBuffering,
    Key::IgnoreClientAbort,
    Key::Priority,
];

/// The keys that move to `[site_defaults]` if all sites agree on them.
const DEFAULT_KEYS: [Key; 6] = [
    Key::ErrorPage,
    Key::Compression,
    Key::LimitsBodyBytes,
    Key::TimeoutsBody,
    Key::RequestBuffering,
    Key::ResponseBuffering,
];

struct ImportedSite {
    server: Rc<VirtualServer>,
    /// Empty for the site that gets all other hosts.
    hosts: Vec<Pattern>,
    listeners: Vec<String>,
    routes: Vec<FlatRoute>,
    behavior: Rc<SiteBehavior>,
}

/// The behavior of a site. Hosts and listeners for which this is equal share a site.
#[derive(PartialEq, Eq, Hash)]
struct SiteBehavior {
    server: DirectiveId,
    keys: TomlKeys,
    /// The conditions and the other keys of each route.
    routes: Vec<(TomlKeys, TomlKeys)>,
}

struct SiteAssembly<'a> {
    translation: &'a Translation,
    report: &'a ImportReport,
    usage: RuleUsage,
    steps: usize,
    site_names: UniqueNames,
}

/// Returns all sections of the new configuration.
pub(crate) fn sections(translation: &Translation, report: &ImportReport) -> Vec<TomlSection> {
    let mut assembly = SiteAssembly {
        translation,
        report,
        usage: RuleUsage::default(),
        steps: STEPS_MAX,
        site_names: UniqueNames::default(),
    };
    let mut sections = translation.settings.clone();
    let mut listener_names = UniqueNames::default();
    let mut sites: Vec<ImportedSite> = Vec::new();
    let mut relayed = Vec::new();
    let mut positions = HashMap::new();
    for frontend in &translation.frontends {
        let name = listener_names.claim(&frontend.name);
        let mut keys = TomlKeys::default();
        keys.set_text(Key::Name, &name, frontend.from);
        keys.extend(&frontend.keys);
        let own = assembly.listener_sites(frontend, &name);
        if frontend.is_tcp {
            keys.set_text(Key::Protocol, "tcp", frontend.from);
            relayed.extend(assembly.relay(own, &mut keys));
        } else {
            for site in own {
                let hosts: Vec<String> = site.hosts.iter().map(Pattern::text).collect();
                let identity = (hosts, Rc::clone(&site.behavior));
                match *positions.entry(identity).or_insert(sites.len()) {
                    at if at < sites.len() => sites[at].listeners.push(name.clone()),
                    _ => sites.push(site),
                }
            }
        }
        sections.push(TomlSection::new(SectionKind::Listener, keys, frontend.from));
    }
    let mut all: Vec<TomlSection> = sites
        .into_iter()
        .flat_map(|site| assembly.site(site))
        .collect();
    assembly.usage.settle(report);
    sections.extend(defaults(&mut all));
    sections.extend(all.into_iter().chain(relayed));
    sections.extend(translation.groups.iter().cloned());
    sections
}

impl SiteAssembly<'_> {
    /// Returns the sites of one listener; the last one has no hosts.
    fn listener_sites(&mut self, frontend: &ImportedFrontend, listener: &str) -> Vec<ImportedSite> {
        let owners = owners(frontend);
        let rest = self.walk(frontend, &frontend.fallback, None, listener);
        let wildcards: Vec<&Pattern> = owners
            .iter()
            .map(|(host, _)| host)
            .filter(|host| matches!(host, Pattern::Suffix(_)))
            .collect();
        let mut sites: Vec<ImportedSite> = Vec::new();
        let mut positions = HashMap::new();
        for (host, server) in &owners {
            let site = self.walk(frontend, server, Some(host), listener);
            // The site without hosts serves it, unless a wildcard or the handshake needs the name.
            if site.behavior == rest.behavior
                && !wildcards
                    .iter()
                    .any(|wildcard| *wildcard != host && wildcard.covers(host))
                && !site.behavior.keys.0.iter().any(|key| key.name.is_tls())
            {
                continue;
            }
            match *positions
                .entry(Rc::clone(&site.behavior))
                .or_insert(sites.len())
            {
                at if at < sites.len() => sites[at].hosts.push(host.clone()),
                _ => sites.push(site),
            }
        }
        sites.push(rest);
        sites
    }

    fn walk(
        &mut self,
        frontend: &ImportedFrontend,
        server: &Rc<VirtualServer>,
        host: Option<&Pattern>,
        listener: &str,
    ) -> ImportedSite {
        let facts = SiteFacts {
            host,
            is_tls: frontend.is_tls(),
            port: frontend.port,
            has_trusted_proxies: frontend.keys.has(Key::TrustedProxies),
            tests_original_request: self.translation.tests_original_request,
        };
        self.usage.register(&server.rules);
        let mut routes = RouteWalk::routes(
            &server.rules,
            server.from,
            &facts,
            self.report,
            &mut self.usage,
            &mut self.steps,
        );
        // The last route takes all requests, so one before it that does the same is of no use.
        while let [.., before, last] = &routes[..]
            && before.keys == last.keys
        {
            routes.remove(routes.len() - 2);
        }
        let mut keys = server.keys.clone();
        keys.0
            .retain(|key| facts.is_tls || !frontend.is_tcp && !key.name.is_tls());
        // Otherwise weir would not serve the site over TLS.
        if let Some(name) = &frontend.default_certificate
            && host.is_some_and(|host| !self.translation.is_certified(&host.text()))
        {
            keys.set_text(Key::Certificate, name, frontend.from);
        }
        let behavior = SiteBehavior {
            server: server.from,
            keys,
            routes: routes
                .iter()
                .map(|route| (route.conditions(), route.keys.clone()))
                .collect(),
        };
        let written = behavior
            .routes
            .iter()
            .flat_map(|(conditions, keys)| conditions.0.iter().chain(&keys.0));
        let bytes = written
            .map(|key| key.name.as_str().len() + key.value.len())
            .sum();
        self.steps = self.steps.saturating_sub(bytes);
        ImportedSite {
            server: Rc::clone(server),
            hosts: host.into_iter().cloned().collect(),
            listeners: vec![listener.to_owned()],
            routes,
            behavior: Rc::new(behavior),
        }
    }

    /// Returns the section of a site with its name, hosts and listeners.
    fn head(&mut self, site: &ImportedSite) -> TomlSection {
        let from = site.server.from;
        let mut name = site
            .hosts
            .first()
            .map_or(site.server.name.clone(), Pattern::text);
        if self.site_names.has(&name) {
            name = format!("{name}-{}", site.listeners[0]);
        }
        let mut keys = TomlKeys::default();
        keys.set_text(Key::Name, &self.site_names.claim(&name), from);
        for host in &site.hosts {
            keys.push_text(Key::Hosts, &host.text(), from);
        }
        for listener in &site.listeners {
            keys.push_text(Key::Listeners, listener, from);
        }
        keys.extend(&site.behavior.keys);
        let mut section = TomlSection::new(SectionKind::Site, keys, from);
        if site.hosts.is_empty() {
            let comment =
                "The default of its listeners: it gets every host that no other site has.";
            section.comments.push(comment.to_owned());
        }
        section
    }

    /// Returns the sections of a site on http listeners and of its routes.
    fn site(&mut self, mut site: ImportedSite) -> Vec<TomlSection> {
        let mut head = self.head(&site);
        for name in SITE_KEYS {
            let shared = shared_keys(&site.routes, name);
            for route in &mut site.routes {
                route.keys.0.retain(|key| !shared.contains(key));
            }
            head.keys.0.extend(shared);
        }
        if let Some(last) = site.routes.pop_if(|last| last.keys.0.len() == 1) {
            head.keys.extend(&last.keys);
        }
        let routes = site.routes.into_iter().map(|mut route| {
            let mut keys = route.conditions();
            route.keys.0.sort_by_key(|key| !key.name.is_action());
            keys.0.append(&mut route.keys.0);
            let kind = if route.is_placeholder {
                SectionKind::Placeholder
            } else {
                SectionKind::Route
            };
            let mut section = TomlSection::new(kind, keys, route.from);
            let regex = section.keys.find(Key::PathRegex);
            if regex.is_some_and(|key| key.value.contains(CONTROL_CHARACTERS)) {
                let comment = "nginx rejects %00, and its regexes treat %0A differently.";
                section.comments.push(comment.to_owned());
            }
            section
        });
        [head].into_iter().chain(routes).collect()
    }

    /// Completes the keys of a tcp listener, and returns the sections of its sites.
    fn relay(&mut self, mut sites: Vec<ImportedSite>, listener: &mut TomlKeys) -> Vec<TomlSection> {
        let Some(rest) = sites.pop() else {
            return Vec::new();
        };
        let default = self.relay_keys(&rest.routes).unwrap_or_default();
        listener.extend(&default);
        if !sites.is_empty()
            && let Some(key) = default.find(Key::Allow).or(default.find(Key::Deny))
        {
            let text = "the access rules for other names apply to all names on this listener";
            self.report.different(key.from, text);
        }
        let mut sections = Vec::new();
        for site in &sites {
            // Without a site, a rejected name would reach the group of the listener.
            let rejecting = default.find(Key::Group).map(|group| {
                let mut keys = TomlKeys(vec![group.clone()]);
                deny_all(&mut keys, group.from);
                keys
            });
            if let Some(keys) = self.relay_keys(&site.routes).or(rejecting) {
                let mut head = self.head(site);
                head.keys.extend(&keys);
                sections.push(head);
            }
        }
        sections
    }

    /// Returns the group and the access rules for relayed connections, which have no routes.
    /// Returns `None` if all are rejected.
    fn relay_keys(&self, routes: &[FlatRoute]) -> Option<TomlKeys> {
        let mut keys = TomlKeys::default();
        for (index, route) in routes.iter().enumerate() {
            if route.is_placeholder {
                let text = "on a tcp listener, the placeholder is a deny list with all addresses";
                self.report.missing(route.from, text);
                deny_all(&mut keys, route.from);
                continue;
            }
            let group = route.keys.find(Key::Group);
            let mut later = routes[index + 1..].iter();
            let is_rest_rejected = later.all(|route| !route.keys.has(Key::Group));
            match &route.tests[..] {
                [] => {
                    group?;
                }
                [test] if group.is_none() || is_rest_rejected => {
                    let list = if test.passes == group.is_some() {
                        Key::Allow
                    } else {
                        Key::Deny
                    };
                    if test.criterion.attribute != Attribute::Client
                        || list == Key::Allow && keys.has(list)
                    {
                        return self.reject_relay(&routes[index..]);
                    }
                    for network in &test.criterion.patterns {
                        keys.push_text(list, &network.text(), route.from);
                    }
                }
                _ => return self.reject_relay(&routes[index..]),
            }
            if let Some(group) = group {
                keys.insert(group.clone());
                let limits = route.keys.named(Key::RateLimit);
                keys.0.extend(limits.into_iter().cloned());
                break;
            }
        }
        Some(keys)
    }

    fn reject_relay(&self, routes: &[FlatRoute]) -> Option<TomlKeys> {
        let text = "a tcp listener routes by server name, and has one list each for allow and \
                    deny, so these connections are rejected; see [[shard]] for routing by address";
        for route in routes {
            self.report.missing(route.from, text);
        }
        None
    }
}

fn deny_all(keys: &mut TomlKeys, from: DirectiveId) {
    keys.push_text(Key::Deny, "0.0.0.0/0", from);
    keys.push_text(Key::Deny, "::/0", from);
}

/// Returns the values of a key that the site can have in place of all routes that it concerns.
fn shared_keys(routes: &[FlatRoute], name: Key) -> Vec<TomlKey> {
    let mut lists = routes
        .iter()
        .filter(|route| !name.needs_backend() || route.keys.has(Key::Group))
        .map(|route| route.keys.named(name));
    let mut shared = lists.next().unwrap_or_default();
    // Two changes of one header must stay together, or their order would change.
    let entangled: Vec<_> = routes
        .iter()
        .flat_map(|route| &route.keys.0)
        .filter(|key| key.name != name)
        .filter_map(TomlKey::changed_header)
        .collect();
    let is_free = |key: &&TomlKey| {
        key.changed_header()
            .is_none_or(|header| !entangled.contains(&header))
    };
    if name.overwrites_header() {
        // Each item is for another header, so it can move alone.
        for list in lists {
            shared.retain(|key| list.contains(key));
        }
        shared.retain(is_free);
    } else if !shared.iter().all(is_free) || lists.any(|list| list != shared) {
        shared.clear();
    }
    shared.into_iter().cloned().collect()
}

/// Returns each host that needs a walk of its own, with its server.
fn owners(frontend: &ImportedFrontend) -> Vec<(Pattern, &Rc<VirtualServer>)> {
    let mut owners = Vec::new();
    let mut seen = HashSet::new();
    for server in &frontend.servers {
        let new = server.hosts.iter().filter(|host| seen.insert(host.text()));
        owners.extend(new.map(|host| (host.clone(), server)));
    }
    let wildcards: Vec<_> = owners
        .iter()
        .filter(|(host, _)| matches!(host, Pattern::Suffix(_)))
        .cloned()
        .collect();
    for server in [&frontend.fallback].into_iter().chain(&frontend.servers) {
        let mut tested = Vec::new();
        collect_hosts(&server.rules, &mut HashSet::new(), &mut tested);
        for host in tested {
            let covering = wildcards
                .iter()
                .filter(|(wildcard, _)| wildcard.covers(&host));
            let longest = covering.max_by_key(|(wildcard, _)| wildcard.text().len());
            let owner = longest.map_or(&frontend.fallback, |(_, owner)| owner);
            if owner.from == server.from && seen.insert(host.text()) {
                owners.push((host, server));
            }
        }
    }
    owners
}

fn collect_hosts(
    rules: &Rc<[ProxyRule]>,
    visited: &mut HashSet<*const ProxyRule>,
    hosts: &mut Vec<Pattern>,
) {
    if !visited.insert(rules.as_ptr()) {
        return;
    }
    for rule in rules.iter() {
        rule.when.each_test(&mut |test| {
            if test.attribute == Attribute::Host {
                hosts.extend(test.patterns.iter().cloned());
            }
        });
        if let RuleEffect::Enter(inner) = &rule.effect {
            collect_hosts(inner, visited, hosts);
        }
    }
}

/// Returns `[site_defaults]`, and moves there what is long and the same in all sites.
fn defaults(sections: &mut [TomlSection]) -> Option<TomlSection> {
    let mut sites: Vec<&mut TomlSection> = sections
        .iter_mut()
        .filter(|section| section.kind == SectionKind::Site)
        .collect();
    let from = sites.first()?.from;
    let mut keys = TomlKeys::one(Key::Certificate, false, from);
    for name in DEFAULT_KEYS {
        let first = sites[0].keys.named(name);
        if sites.iter().all(|site| site.keys.named(name) == first) {
            keys.0.extend(first.into_iter().cloned());
            for site in &mut sites {
                site.keys.0.retain(|key| key.name != name);
            }
        }
    }
    let mut section = TomlSection::new(SectionKind::SiteDefaults, keys, from);
    let comment = "Without certificate = false, weir orders certificates for hosts that have none.";
    section.comments.push(comment.to_owned());
    Some(section)
}
