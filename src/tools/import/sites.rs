//! Makes listeners, sites and routes of the frontends of a translation.
//!
//! The rules are walked once for each listener and each host that a server or a condition names.
//! Hosts and listeners with the same result share a site, and what all routes of a site have in
//! common moves to the site.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use crate::document::{SectionKind, TomlKey, TomlKeys, TomlSection};
use crate::model::{ImportedFrontend, Translation, UniqueNames, VirtualServer};
use crate::pattern::Pattern;
use crate::predicate::Attribute;
use crate::report::{DirectiveId, ImportReport, is_among};
use crate::routes::{FOR_BACKENDS, FlatRoute, ProxyRule, RouteWalk, RuleEffect, SiteFacts};

/// Limits the work for hostile files. 5,000 hosts in one frontend of HAProxy take half of it.
const STEPS_MAX: usize = 100_000_000;

/// The keys of routes that a site can have as well.
const SITE_KEYS: [&str; 24] = [
    "allow",
    "deny",
    "rate_limit",
    "basic_auth",
    "forward_auth",
    "error_page",
    "compression",
    "limits.body_bytes",
    "timeouts.body",
    "request.host",
    "request.remove_header",
    "request.set_header",
    "request.add_header",
    "response.remove_header",
    "response.set_header",
    "response.add_header",
    "response.rule",
    "response.replace_location",
    "response.replace_cookie_path",
    "response.replace_cookie_domain",
    "request_buffering",
    "response_buffering",
    "ignore_client_abort",
    "priority",
];

struct ImportedSite {
    server: Rc<VirtualServer>,
    /// Empty for the site that gets all other hosts.
    hosts: Vec<Pattern>,
    listeners: Vec<String>,
    keys: TomlKeys,
    routes: Vec<FlatRoute>,
    /// A text that is the same for sites that do the same.
    fingerprint: String,
}

struct SiteAssembly<'a> {
    translation: &'a Translation,
    report: &'a ImportReport,
    steps: usize,
    site_names: UniqueNames,
}

/// Returns all sections of the new configuration.
pub(crate) fn sections(translation: &Translation, report: &ImportReport) -> Vec<TomlSection> {
    let mut assembly = SiteAssembly {
        translation,
        report,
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
        keys.set_text("name", &name, frontend.from);
        keys.extend(&frontend.keys);
        let own = assembly.sites_of(frontend, &name);
        if frontend.is_tcp {
            keys.set_text("protocol", "tcp", frontend.from);
            relayed.extend(assembly.relay(own, &mut keys));
        } else {
            for site in own {
                let hosts: Vec<String> = site.hosts.iter().map(Pattern::text).collect();
                let identity = (hosts, site.fingerprint.clone());
                match *positions.entry(identity).or_insert(sites.len()) {
                    at if at < sites.len() => sites[at].listeners.push(name.clone()),
                    _ => sites.push(site),
                }
            }
        }
        sections.push(TomlSection::new(SectionKind::Listener, keys, frontend.from));
    }
    let mut all: Vec<TomlSection> = sites.into_iter().flat_map(|it| assembly.site(it)).collect();
    sections.extend(defaults(&mut all));
    sections.extend(all.into_iter().chain(relayed));
    sections.extend(translation.groups.iter().cloned());
    sections
}

impl SiteAssembly<'_> {
    /// Returns the sites of one listener; the last one has no hosts.
    fn sites_of(&mut self, frontend: &ImportedFrontend, listener: &str) -> Vec<ImportedSite> {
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
            if site.fingerprint == rest.fingerprint
                && !wildcards.iter().any(|it| *it != host && it.covers(host))
                && !site.keys.0.iter().any(|key| key.name.starts_with("tls."))
            {
                continue;
            }
            match *positions
                .entry(site.fingerprint.clone())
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
        };
        let (rules, steps) = (&server.rules, &mut self.steps);
        let mut routes = RouteWalk::routes(rules, server.from, &facts, self.report, steps);
        // The last route takes all requests, so one before it that does the same is of no use.
        while let [.., before, last] = &routes[..]
            && before.keys == last.keys
        {
            routes.remove(routes.len() - 2);
        }
        let mut keys = server.keys.clone();
        keys.0
            .retain(|key| facts.is_tls || !frontend.is_tcp && !key.name.starts_with("tls."));
        // Otherwise weir would not serve the site over TLS.
        if let Some(name) = &frontend.default_certificate
            && host.is_some_and(|it| !self.translation.is_certified(&it.text()))
        {
            keys.set_text("certificate", name, frontend.from);
        }
        let mut fingerprint = format!("{:?}{}", server.from, keys.fingerprint());
        for route in &routes {
            fingerprint += &(route.conditions().fingerprint() + &route.keys.fingerprint() + "\n");
        }
        self.steps = self.steps.saturating_sub(fingerprint.len());
        ImportedSite {
            server: Rc::clone(server),
            hosts: host.into_iter().cloned().collect(),
            listeners: vec![listener.to_owned()],
            keys,
            routes,
            fingerprint,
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
        keys.set_text("name", &self.site_names.claim(&name), from);
        for host in &site.hosts {
            keys.push_text("hosts", &host.text(), from);
        }
        for listener in &site.listeners {
            keys.push_text("listeners", listener, from);
        }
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
        head.keys.extend(&site.keys);
        for name in SITE_KEYS {
            if let Some(shared) = shared_keys(&site.routes, name) {
                head.keys.0.extend(shared);
                for route in &mut site.routes {
                    route.keys.0.retain(|key| key.name != name);
                }
            }
        }
        if let Some(last) = site.routes.pop_if(|last| last.keys.0.len() == 1) {
            head.keys.extend(&last.keys);
        }
        let routes = site.routes.iter().map(|route| {
            let mut keys = route.conditions();

            let (action, others) = route
                .keys
                .0
                .iter()
                .cloned()
                .partition(|it| is_among(it.name, "group redirect return"));
            keys.0.extend::<Vec<_>>(action);
            keys.0.extend::<Vec<_>>(others);
            TomlSection::new(SectionKind::Route, keys, route.from)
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
            && let Some(key) = default.find("allow").or(default.find("deny"))
        {
            let text = "the access rules for other names hold for all names on this listener";
            self.report.different(key.from, text);
        }
        let mut sections = Vec::new();
        for site in &sites {
            // Without a site, a refused name would reach the group of the listener.
            let refusing = default.find("group").map(|group| {
                let mut keys = TomlKeys(vec![group.clone()]);
                keys.push_text("deny", "0.0.0.0/0", group.from);
                keys.push_text("deny", "::/0", group.from);
                keys
            });
            if let Some(keys) = self.relay_keys(&site.routes).or(refusing) {
                let mut head = self.head(site);
                head.keys.extend(&site.keys);
                head.keys.extend(&keys);
                sections.push(head);
            }
        }
        sections
    }

    /// Returns the group and the access rules for relayed connections, which have no routes; `None`
    /// if all are refused.
    fn relay_keys(&self, routes: &[FlatRoute]) -> Option<TomlKeys> {
        let mut keys = TomlKeys::default();
        for (at, route) in routes.iter().enumerate() {
            let group = route.keys.find("group");
            let is_rest_refused = routes[at + 1..].iter().all(|it| !it.keys.has("group"));
            let (name, test) = match (&route.tests[..], group) {
                ([], None) => return None,
                ([], Some(_)) => ("", None),
                ([test], None) if test.passes => ("deny", Some(test)),
                ([test], None) => ("allow", Some(test)),
                ([test], Some(_)) if is_rest_refused && test.passes => ("allow", Some(test)),
                ([test], Some(_)) if is_rest_refused => ("deny", Some(test)),
                _ => return self.refuse_relay(route.from),
            };
            if let Some(test) = test {
                if test.criterion.attribute != Attribute::Client
                    || name == "allow" && keys.has(name)
                {
                    return self.refuse_relay(route.from);
                }
                for network in &test.criterion.patterns {
                    keys.push_text(name, &network.text(), route.from);
                }
            }
            if let Some(group) = group {
                keys.insert(group.clone());
                keys.0
                    .extend(route.keys.named("rate_limit").into_iter().cloned());
                break;
            }
        }
        Some(keys)
    }

    fn refuse_relay(&self, from: DirectiveId) -> Option<TomlKeys> {
        let text = "a tcp listener routes by server name, and has one list each for allow and \
            deny; these connections are refused; see [[shard]] for routing by address";
        self.report.missing(from, text);
        None
    }
}

/// Returns the value of a key if the site can have it in place of all routes that it concerns.
fn shared_keys(routes: &[FlatRoute], name: &str) -> Option<Vec<TomlKey>> {
    let is_for_all = !is_among(name, FOR_BACKENDS);
    let concerned = routes
        .iter()
        .filter(|it| is_for_all || it.keys.has("group"));
    let mut lists = concerned.map(|it| it.keys.named(name));
    let first = lists.next()?;
    // Two changes of one header must stay together, or their order would change.
    let header = |key: &TomlKey| {
        let item = key
            .item
            .as_ref()
            .filter(|_| is_among(key.name, "*_header *.rule"))?;
        Some((
            key.name.split('.').next()?,
            item.split(':').next()?.to_owned(),
        ))
    };
    let headers: Vec<_> = first.iter().filter_map(|key| header(key)).collect();
    let mut others = routes
        .iter()
        .flat_map(|it| &it.keys.0)
        .filter(|key| key.name != name);
    let is_entangled = others.any(|key| header(key).is_some_and(|it| headers.contains(&it)));
    (!is_entangled && lists.all(|list| list == first)).then(|| first.into_iter().cloned().collect())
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
        .filter(|(it, _)| matches!(it, Pattern::Suffix(_)))
        .cloned()
        .collect();
    for server in [&frontend.fallback].into_iter().chain(&frontend.servers) {
        let mut tested = Vec::new();
        collect_hosts(&server.rules, &mut HashSet::new(), &mut tested);
        for host in tested {
            let covering = wildcards.iter().filter(|(it, _)| it.covers(&host));
            let longest = covering.max_by_key(|(it, _)| it.text().len());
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
        .filter(|it| it.kind == SectionKind::Site)
        .collect();
    let from = sites.first()?.from;
    let mut keys = TomlKeys::one("certificate", false, from);
    for name in [
        "error_page",
        "compression",
        "limits.body_bytes",
        "timeouts.body",
        "request_buffering",
        "response_buffering",
    ] {
        let first = sites[0].keys.named(name);
        if sites.iter().all(|site| site.keys.named(name) == first) {
            keys.0.extend(first.into_iter().cloned());
            for site in &mut sites {
                site.keys.0.retain(|key| key.name != name);
            }
        }
    }
    let mut section = TomlSection::new(SectionKind::Single("site_defaults"), keys, from);
    let comment = "Without certificate = false, weir orders certificates for hosts that have none.";
    section.comments.push(comment.to_owned());
    Some(section)
}
