//! The paths of one host, in the order in which nginx tries the locations of ingress-nginx.
//!
//! If no Ingress of the host uses expressions, exact paths come first, then the longest prefix.
//! Otherwise every path of the host is an expression that ignores case and is anchored only at its
//! start, and the longest text comes first. The locations of a server snippet precede both.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use weir_document::Section;
use weir_nginx::pcre::{literal, translate, with_pcre_ends};

use super::annotations::PathSettings;
use super::authentication::{ClientVerification, IngressAuthentication, PublishedService};
use super::ingresses::{IngressPathKind, IngressPlan, PlannedPath};
use super::snippets::{LocationModifier, NginxSnippet};
use crate::kinds::ResourceId;
use crate::objects::{LocationRank, PathCondition};
use crate::specs::IngressBackend;
use crate::status::{Objection, Reason};
use crate::translate::plan::matches::decoded;
use crate::translate::plan::patterns::{PathComparer, PathOverlap, PathSet, has_known_syntax};

/// Maximum length of a plain path in the configuration.
const PATH_BYTES_MAX: usize = 1024;

/// Maximum length of the beginning by which an expression is closed. A long one could be too large
/// for the node as well.
const CLOSED_BYTES_MAX: usize = 64;

/// The Ingresses of one host, and their locations.
pub(crate) struct HostLocations {
    pub(crate) host: String,
    /// The oldest first.
    pub(crate) members: Vec<Arc<IngressPlan>>,
    /// The first that matches a path gets it.
    pub(crate) all: Vec<HostLocation>,
    /// The position of the Ingress whose server snippet applies.
    snippet_owner: Option<usize>,
    /// The wildcard whose `tls` applies, if the host has none.
    wildcard: Option<String>,
}

pub(crate) struct HostLocation {
    /// The position of its Ingress in [`HostLocations::members`].
    pub(crate) member: usize,
    pub(crate) pattern: PathCondition,
    pub(crate) rank: LocationRank,
    pub(crate) target: LocationTarget,
}

pub(crate) enum LocationTarget {
    /// The position of a path among those that the Ingress has for the host.
    Path(usize),
    /// The keys of a route that responds itself.
    Reply(Section),
    Closed,
}

/// The location for some paths.
pub(crate) enum LocationLookup<'l> {
    Found(&'l HostLocation),
    Absent,
    /// They may belong to several locations.
    Ambiguous,
}

/// A path with its place in the Ingresses of a host.
#[derive(Clone, Copy)]
struct MemberPath<'p> {
    member: usize,
    position: usize,
    plan: &'p IngressPlan,
    path: &'p PlannedPath,
}

/// The Ingress that has each path of a host, by its text and by whether it is exact.
type PathOwners<'p> = BTreeMap<(&'p str, bool), &'p ResourceId>;

impl HostLocations {
    pub(crate) fn new(
        host: &str,
        members: Vec<Arc<IngressPlan>>,
        problems: &mut Vec<(ResourceId, Objection)>,
    ) -> HostLocations {
        let mut owners = PathOwners::new();
        let (paths, default) = distinct_paths(host, &members, &mut owners, problems);
        let has_regexes = paths.iter().any(|own| own.plan.needs_regex(own.path));
        let mut all = if has_regexes {
            regex_locations(paths, &owners, problems)
        } else {
            problems.extend(widened_paths(&paths));
            plain_locations(paths, &owners)
        };
        all.extend(default.map(|own| own.location(PathCondition::Rest, LocationRank::Last)));
        let snippet_owner = find_snippet(&members).map(|(member, snippet)| {
            add_snippet(&mut all, member, snippet, has_regexes);
            member
        });
        let lacks_tls = !host.starts_with('*') && !members.iter().any(|plan| plan.has_tls);
        let parent = if lacks_tls {
            host.split_once('.')
        } else {
            None
        };
        HostLocations {
            host: host.to_owned(),
            wildcard: parent.map(|(_, parent)| format!("*.{parent}")),
            members,
            all,
            snippet_owner,
        }
    }

    /// Returns the server snippet that applies, with the position of its Ingress.
    pub(crate) fn snippet(&self) -> Option<(usize, &NginxSnippet)> {
        let member = self.snippet_owner?;
        Some((member, self.members[member].host()?.snippet.as_ref()?))
    }

    /// Returns the position of an Ingress that closes the whole host.
    pub(crate) fn closed_by(&self) -> Option<usize> {
        self.members.iter().position(|plan| plan.host().is_none())
    }

    /// Returns the verification of clients that applies, with the position of its Ingress.
    pub(crate) fn verification(&self) -> Option<(usize, &ClientVerification)> {
        let mut members = self.members.iter().enumerate();
        members.find_map(|(member, plan)| Some((member, plan.host()?.verification.as_ref()?)))
    }

    /// Reports whether an Ingress has `tls` for the host, or for its wildcard.
    ///
    /// A wildcard of another namespace is only reported, since it could send the clients to a
    /// certificate that they reject.
    pub(crate) fn has_tls(
        &self,
        consulted: &[Arc<HostLocations>],
        problems: &mut Vec<(ResourceId, Objection)>,
    ) -> bool {
        let wildcards = consulted
            .iter()
            .filter(|other| Some(&other.host) == self.wildcard.as_ref());
        let plans = wildcards.flat_map(|wildcard| &wildcard.members);
        let mut foreign = None;
        for plan in plans.chain(&self.members).filter(|plan| plan.has_tls) {
            let mut members = self.members.iter();
            if members.any(|own| own.id.namespace == plan.id.namespace) {
                return true;
            }
            foreign = Some(&plan.id);
        }
        if let Some((other, own)) = foreign.zip(self.members.first()) {
            let host = &self.host;
            let message = format!("the tls of {other} does not redirect {host} to https; add tls");
            problems.push((own.id.clone(), Reason::DifferentBehaviour.because(message)));
        }
        false
    }

    /// Returns the other hosts that its routes depend on: its wildcard, and those whose services
    /// the Ingresses ask for authentication.
    pub(crate) fn consulted_hosts(&self) -> impl Iterator<Item = &str> {
        let settings = self.members.iter().filter_map(|plan| plan.paths());
        let asked = settings.filter_map(|settings| match &settings.authentication {
            Some(IngressAuthentication::ThroughIngress(service)) => service.host.as_deref(),
            Some(IngressAuthentication::Ready(_)) | None => None,
        });
        asked.chain(self.wildcard.as_deref())
    }

    /// Returns the path of a location and its settings, unless it is closed or responds itself.
    pub(crate) fn served_path(
        &self,
        location: &HostLocation,
    ) -> Option<(&PlannedPath, &PathSettings)> {
        let LocationTarget::Path(position) = location.target else {
            return None;
        };
        let plan = &self.members[location.member];
        Some((&plan.rules[&self.host][position], plan.paths()?))
    }

    /// Returns the backend behind the `auth-url` of one of its Ingresses.
    ///
    /// Anyone can write an Ingress for a name that points elsewhere, and would then control access.
    /// On another host, therefore, only Ingresses in the same namespace are considered.
    pub(crate) fn find_backend<'l>(
        &'l self,
        member: usize,
        service: &PublishedService,
        consulted: &'l [Arc<HostLocations>],
        comparer: &PathComparer,
    ) -> Option<(&'l IngressPlan, &'l IngressBackend)> {
        let Some(host) = service.host.as_ref().filter(|host| **host != self.host) else {
            return self.open_backend(&service.target, comparer);
        };
        let other = consulted.iter().find(|other| other.host == *host)?;
        let found = other.open_backend(&service.target, comparer);
        found.filter(|(plan, _)| plan.id.namespace == self.members[member].id.namespace)
    }

    /// Returns the backend that gets a request for `target` unchanged, by plain HTTP/1.1 and
    /// without authentication. A protected application, asked as the service, would admit all.
    fn open_backend(
        &self,
        target: &str,
        comparer: &PathComparer,
    ) -> Option<(&IngressPlan, &IngressBackend)> {
        let LocationLookup::Found(location) = self.find(&PathSet::from_target(target), comparer)
        else {
            return None;
        };
        let plan = &*self.members[location.member];
        let (path, settings) = self.served_path(location)?;
        let is_open = settings.authentication.is_none()
            && self.closed_by().is_none()
            && settings.reaches_backends()
            && settings.rewrites.is_empty()
            && settings.redirects.is_empty()
            && plan.rewrite_target(path).is_none()
            && !settings.connection.contains_key(key!("group", "tls"))
            && !settings.connection.contains_key(key!("group", "protocol"));
        is_open.then_some((plan, &path.backend))
    }

    pub(crate) fn find(&self, paths: &PathSet, comparer: &PathComparer) -> LocationLookup<'_> {
        for location in &self.all {
            let has_exceptions = match &location.target {
                LocationTarget::Reply(keys) => keys.contains_key(key!("site.route", "not")),
                _ => false,
            };
            match comparer.overlap(&location.pattern, paths) {
                PathOverlap::None => {}
                PathOverlap::All if !has_exceptions => return LocationLookup::Found(location),
                PathOverlap::All | PathOverlap::Unknown => return LocationLookup::Ambiguous,
            }
        }
        LocationLookup::Absent
    }
}

impl MemberPath<'_> {
    fn location(self, pattern: PathCondition, rank: LocationRank) -> HostLocation {
        HostLocation {
            member: self.member,
            pattern,
            rank,
            target: LocationTarget::Path(self.position),
        }
    }

    /// Reports whether it also matches as a prefix of bytes.
    ///
    /// ingress-nginx reads `ImplementationSpecific` as `Prefix`, but its manual suggests a location
    /// of nginx, by which `/admin` also has `/admin.php`. A protected path gets the wider meaning.
    fn is_widened(self) -> bool {
        self.path.kind == IngressPathKind::ImplementationSpecific
            && self.plan.paths().is_none_or(PathSettings::restricts)
    }
}

/// Returns the paths of a host without duplicates, and its default backend.
fn distinct_paths<'p>(
    host: &str,
    members: &'p [Arc<IngressPlan>],
    owners: &mut PathOwners<'p>,
    problems: &mut Vec<(ResourceId, Objection)>,
) -> (Vec<MemberPath<'p>>, Option<MemberPath<'p>>) {
    let mut paths = Vec::new();
    let mut default = None;
    let stable = members.iter().enumerate();
    for (member, plan) in stable.filter(|(_, plan)| !plan.is_canary()) {
        let mut conflict = None;
        for (position, path) in plan.rules[host].iter().enumerate() {
            let own = MemberPath {
                member,
                position,
                plan,
                path,
            };
            let key = (&*path.text, path.kind == IngressPathKind::Exact);
            match (path.kind, owners.get(&key)) {
                (IngressPathKind::Default, _) => default = default.or(Some(own)),
                (IngressPathKind::Summary(_), _) => paths.push(own),
                (_, Some(older)) if **older == plan.id => {}
                (_, Some(older)) => {
                    let message = format!("the older {older} has the path {host}{}", path.text);
                    conflict = Some(Reason::PathConflict.because(message));
                }
                (_, None) => {
                    owners.insert(key, &plan.id);
                    paths.push(own);
                }
            }
        }
        problems.extend(conflict.map(|conflict| (plan.id.clone(), conflict)));
    }
    (paths, default)
}

/// Reports the Ingresses whose protected paths may take requests from other paths.
fn widened_paths(paths: &[MemberPath<'_>]) -> BTreeMap<ResourceId, Objection> {
    // The cert-manager solver has an allow list, but a longer token is never requested.
    let widened = paths.iter().filter(|own| {
        let is_open_ended = !own.path.text.ends_with('/') && !own.path.is_challenge();
        paths.len() > 1 && is_open_ended && own.is_widened() && own.plan.paths().is_some()
    });
    let problems = widened.map(|own| {
        let text = &own.path.text;
        let message = format!("{text} also protects {text}x and the like; Prefix would not");
        (
            own.plan.id.clone(),
            Reason::DifferentBehaviour.because(message),
        )
    });
    problems.collect()
}

fn plain_locations(mut paths: Vec<MemberPath<'_>>, owners: &PathOwners<'_>) -> Vec<HostLocation> {
    // Paths of equal rank never overlap, so those that can share a route may be neighbours.
    paths.sort_by_key(|own| (own.member, &own.path.backend));
    let mut all = Vec::new();
    let mut redirects = BTreeMap::new();
    for own in paths {
        let text = &*own.path.text;
        let (pattern, rank) = match own.path.kind {
            IngressPathKind::Exact => (exact(text), LocationRank::First),
            IngressPathKind::Summary(length) => (beginning(text), LocationRank::Length(length + 1)),
            IngressPathKind::Prefix
            | IngressPathKind::ImplementationSpecific
            | IngressPathKind::Default => {
                if own.is_widened() && !text.ends_with('/') {
                    all.push(own.location(beginning(text), location_rank(text)));
                }
                if text.ends_with('/') {
                    (beginning(text), location_rank(text))
                } else if owners.contains_key(&(text, true)) {
                    let below = format!("{text}/");
                    (beginning(&below), location_rank(&below))
                } else {
                    (segments(text), LocationRank::Length(text.len() + 1))
                }
            }
        };
        all.push(own.location(pattern, rank));
        // nginx redirects /a to /a/ if only the latter has a location.
        if let Some(bare) = text.strip_suffix('/').filter(|bare| is_plain(bare))
            && !bare.ends_with('/')
            && !matches!(own.path.kind, IngressPathKind::Summary(_))
            && !owners.contains_key(&(bare, true))
            && !owners.contains_key(&(bare, false))
        {
            redirects.entry(bare).or_insert(own.member);
        }
    }
    all.extend(redirects.into_iter().map(|(bare, member)| {
        let with = format!("{bare}/").replace('$', "%24").replace('{', "%7B");
        let replacement = table!("site.request.replace_path", {
            "prefix": bare, "with": with.replace(' ', "%20"),
        });
        let redirect = table!("site.redirect", {
            "status": 301, "replace_path": replacement, "always": true,
        });
        HostLocation {
            member,
            pattern: PathCondition::Exact(bare.to_owned()),
            rank: LocationRank::First,
            target: LocationTarget::Reply(draft!("site.route", {"redirect": redirect})),
        }
    }));
    all.sort_by_key(|location| Reverse(location.rank));
    all
}

fn regex_locations(
    mut paths: Vec<MemberPath<'_>>,
    owners: &PathOwners<'_>,
    problems: &mut Vec<(ResourceId, Objection)>,
) -> Vec<HostLocation> {
    let rank = |own: &MemberPath<'_>| match own.path.kind {
        IngressPathKind::Summary(length) => LocationRank::Length(length + 1),
        _ => location_rank(&own.path.text),
    };
    paths.sort_by_key(|own| {
        let is_exact_root = own.path.text == "/" && own.path.kind == IngressPathKind::Exact;
        (Reverse((rank(own), &own.path.text)), is_exact_root)
    });
    let locations = paths.into_iter().map(|own| {
        let text = &*own.path.text;
        let is_exact = own.path.kind == IngressPathKind::Exact;
        let leaves_exact = !is_exact
            && !text.ends_with('/')
            && !own.plan.needs_regex(own.path)
            && owners.contains_key(&(text, true));
        let regex = format!("(?i)^{text}{}", if leaves_exact { "/" } else { "" });
        let regex = translate(&regex);
        if text == "/" {
            let pattern = if is_exact {
                exact(text)
            } else {
                beginning(text)
            };
            return own.location(pattern, rank(&own));
        }
        if !own.plan.is_rejected && has_known_syntax(&regex) {
            let regex = match own.plan.paths() {
                Some(settings) if !settings.restricts() && settings.reaches_backends() => regex,
                _ => with_pcre_ends(&regex),
            };
            return own.location(PathCondition::Regex(regex), rank(&own));
        }
        let mut start = literal(text).0;
        start.truncate(start.floor_char_boundary(CLOSED_BYTES_MAX));
        if !own.plan.is_rejected {
            let message =
                format!("weir lacks the syntax of {text}; paths that begin with {start:?} get 500");
            problems.push((own.plan.id.clone(), Reason::Closed.because(message)));
        }
        let pattern = match &*start {
            "" | "/" => PathCondition::Prefix(String::new()),
            _ => PathCondition::Regex(format!("(?i)^{}", regex::escape(&start))),
        };
        HostLocation {
            target: LocationTarget::Closed,
            ..own.location(pattern, rank(&own))
        }
    });
    locations.collect()
}

fn find_snippet(members: &[Arc<IngressPlan>]) -> Option<(usize, &NginxSnippet)> {
    let stable = members.iter().enumerate();
    stable
        .filter(|(_, plan)| !plan.is_canary())
        .find_map(|(member, plan)| Some((member, plan.host()?.snippet.as_ref()?)))
}

/// Adds the locations of a server snippet to those of the paths.
fn add_snippet(
    all: &mut Vec<HostLocation>,
    member: usize,
    snippet: &NginxSnippet,
    has_regexes: bool,
) {
    let mut own = Vec::new();
    if !snippet.locations.is_empty() {
        for location in &*all {
            // The prefix /a is `= /a` and `/a/` in nginx, and the first precedes the snippet.
            if let (PathCondition::Prefix(path), LocationTarget::Path(position)) =
                (&location.pattern, &location.target)
                && !path.is_empty()
            {
                let exact = HostLocation {
                    member: location.member,
                    pattern: PathCondition::Exact(path.clone()),
                    rank: LocationRank::First,
                    target: LocationTarget::Path(*position),
                };
                own.push((1, Reverse(0), exact));
            }
        }
    }
    for location in &snippet.locations {
        let text = &*location.pattern;
        let mut keys = location.keys.clone().ok();
        let (step, pattern, rank) = match location.modifier {
            LocationModifier::Exact => (0, exact(text), LocationRank::First),
            LocationModifier::PrefixBeforeRegexes => {
                // It precedes the expressions only where it is the longest prefix. nginx has no
                // location for the wider meaning of a protected path.
                let longer = all.iter().filter_map(|other| match &other.pattern {
                    PathCondition::Beginning(prefix) | PathCondition::Prefix(prefix)
                        if other.rank > location_rank(text)
                            && other.rank
                                == location_rank(&format!("{}/", prefix.trim_end_matches('/')))
                            && prefix.starts_with(text) =>
                    {
                        Some(other.pattern.keys())
                    }
                    _ => None,
                });
                // A route has at most 16 exceptions.
                let not = draft!("site.route", {"not": longer.take(16).collect::<Vec<_>>()});
                keys.iter_mut().for_each(|keys| keys.extend(not.clone()));
                (2, beginning(text), LocationRank::First)
            }
            LocationModifier::Regex => {
                let pattern = PathCondition::Regex(with_pcre_ends(text));
                (3, pattern, LocationRank::First)
            }
            // Such a host has an expression for `/`, so nginx never uses a plain prefix.
            LocationModifier::Prefix if has_regexes => continue,
            LocationModifier::Prefix => (0, beginning(text), location_rank(text)),
        };
        let location = HostLocation {
            member,
            pattern,
            rank,
            target: keys.map_or(LocationTarget::Closed, LocationTarget::Reply),
        };
        let length = if step == 2 { text.len() } else { 0 };
        own.push((step, Reverse(length), location));
    }
    own.extend(all.drain(..).map(|location| (1, Reverse(0), location)));
    own.sort_by_key(|(step, length, location)| (Reverse(location.rank), *step, *length));
    all.extend(own.into_iter().map(|(_, _, location)| location));
}

fn location_rank(text: &str) -> LocationRank {
    LocationRank::Length(if text == "/" { 0 } else { text.len() })
}

fn exact(text: &str) -> PathCondition {
    plain_or_regex(text, PathCondition::Exact, "$")
}

fn segments(text: &str) -> PathCondition {
    plain_or_regex(text, PathCondition::Prefix, "(/|$)")
}

fn beginning(text: &str) -> PathCondition {
    match text {
        "" | "/" => PathCondition::Prefix(String::new()),
        _ => plain_or_regex(text, PathCondition::Beginning, ""),
    }
}

/// Returns a plain condition, or an expression with this `end` if the node would reject that.
fn plain_or_regex(text: &str, plain: fn(String) -> PathCondition, end: &str) -> PathCondition {
    let path = decoded(text);
    if is_plain(&path) {
        plain(path)
    } else {
        PathCondition::Regex(format!("^{}{end}", regex::escape(&path)))
    }
}

fn is_plain(path: &str) -> bool {
    path.starts_with('/')
        && path.len() < PATH_BYTES_MAX
        && !path.contains(|letter: char| "?#%*".contains(letter) || letter.is_control())
        && !path.contains("//")
        && !path.split('/').any(|segment| matches!(segment, "." | ".."))
}
