//! Finds routes that can never match because earlier routes of their site take all of their
//! requests: such a route is in the wrong place, or a leftover.
//!
//! That is an error. It is only a warning if the earlier route is a `return`, or one of the
//! defaults of all sites: that may be a maintenance page.

use std::collections::HashMap;
use std::hash::Hash;
use std::iter;
use std::sync::Arc;

use crate::reader::problem::{ProblemKind, Reader};
use crate::reader::value::{Place, Value};
use crate::sections::network::NetworkEntry;
use crate::sections::site::SiteConfig;
use crate::sections::site::route::{
    CertificateCondition, ExcludedRequests, HeaderCondition, HostPattern, QueryCondition,
    RouteAction, RouteConfig, TargetCondition,
};

/// Maximum number of lookups to compare the routes of a configuration; further routes are not
/// compared. Ten thousand routes need a few hundred thousand, but a single one with thousands of
/// hosts and paths could need billions.
pub(crate) const LOOKUPS_MAX: usize = 1 << 22;

/// A pattern for the path of a request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum PathPattern {
    Exact(String),
    Prefix(String),
    Regex(String),
}

/// A condition of a route besides host, path and method.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum OtherCondition {
    Header(HeaderCondition),
    Query(QueryCondition),
    Target(TargetCondition),
    Certificate(CertificateCondition),
    Not(Box<ExcludedRequests>),
    Clients(Vec<NetworkEntry>),
    Names(Vec<HostPattern>),
}

/// Numbers for the values of a condition, in the order in which they were first seen.
struct Numbers<T>(HashMap<Option<T>, u32>);

/// One host, path and method of a route, and its other conditions together.
type Combination = [u32; 4];

/// The combinations that earlier routes match, each with its route.
///
/// A route is compared only with earlier routes whose patterns are equal to its own or wider, and
/// whose other conditions are the same or none. So a route that can still match is never rejected.
/// Two regular expressions are known to match the same requests only if they are equal.
#[derive(Default)]
struct EarlierMatches {
    hosts: Numbers<HostPattern>,
    paths: Numbers<PathPattern>,
    methods: Numbers<Arc<str>>,
    single_others: Numbers<OtherCondition>,
    /// The numbers of all other conditions of a route, sorted because their order does not matter.
    others: Numbers<Vec<u32>>,
    combinations: HashMap<Combination, Taker>,
}

/// A route that takes all requests of some combinations.
#[derive(Clone, Copy)]
struct Taker {
    place: Place,
    /// True for one of the defaults of all sites.
    is_default: bool,
    /// True if the route may be a maintenance page, in which case matching all requests is not an
    /// error.
    may_be_temporary: bool,
}

/// Checks the routes of a site, which are `written` in this list.
pub(crate) fn check(site: &SiteConfig, written: &Value<'_>, reader: &mut Reader<'_>) {
    let mut seen = EarlierMatches::default();
    for (route, written) in site.routes.iter().zip(written.items()) {
        if !reader.noted(written.place)
            && let Some(by) = seen.add(site, route, written.place, false, reader)
        {
            report(written.place, by, reader);
        }
    }
    let Some(defaults) = reader.site_defaults.clone() else {
        return;
    };
    if defaults.routes().next().is_none() {
        return;
    }
    let mut seen = EarlierMatches::default();
    for (route, place) in defaults.routes() {
        seen.add(site, route, place, true, reader);
    }
    for (route, written) in site.routes.iter().zip(written.items()) {
        let by = seen.add(site, route, written.place, false, reader);
        // One of them may take the requests of thousands of routes.
        if let Some(by) = by.filter(|by| by.is_default && !reader.has_warning(by.place)) {
            let what = format!(
                "takes all requests of other routes, such as the one {}",
                reader.place(written.place)
            );
            let fix = "give it more conditions, or remove it when it is no longer needed";
            reader.warning(by.place, what, fix);
        }
    }
}

/// Notes that the route at `place` can never match because `by` takes its requests.
fn report(place: Place, by: Taker, reader: &mut Reader<'_>) {
    let what = format!(
        "can never match: earlier routes, such as the one {}, take all of its requests",
        reader.place(by.place)
    );
    let fix = "move it before that route, or remove it";
    if by.may_be_temporary {
        reader.warning_of_kind(ProblemKind::UnreachableRoute, place, what, fix);
    } else {
        reader.error_of_kind(ProblemKind::UnreachableRoute, place, what, fix);
    }
}

impl<T> Default for Numbers<T> {
    fn default() -> Self {
        Numbers(HashMap::new())
    }
}

impl<T: Clone + Eq + Hash> Numbers<T> {
    /// Returns the number of each pattern of a route, with the numbers of the patterns of earlier
    /// routes that match at least as much. Without patterns a route matches everything.
    fn number_patterns(&mut self, patterns: &[T], wider: fn(&T) -> Vec<T>) -> Vec<(u32, Vec<u32>)> {
        let patterns: Vec<Option<&T>> = match patterns {
            [] => vec![None],
            patterns => patterns.iter().map(Some).collect(),
        };
        let numbered = patterns.into_iter().map(|pattern| {
            let wider = pattern.map(wider).unwrap_or_default();
            let asked = iter::once(None).chain(wider.into_iter().map(Some));
            let known = asked
                .filter_map(|pattern| self.0.get(&pattern).copied())
                .collect();
            (self.number(pattern.cloned()), known)
        });
        numbered.collect()
    }

    fn number(&mut self, value: Option<T>) -> u32 {
        let next = u32::try_from(self.0.len()).unwrap_or(u32::MAX);
        *self.0.entry(value).or_insert(next)
    }
}

impl EarlierMatches {
    /// Adds a route. Returns an earlier one if earlier ones take all of its requests.
    fn add(
        &mut self,
        site: &SiteConfig,
        route: &RouteConfig,
        place: Place,
        is_default: bool,
        reader: &mut Reader<'_>,
    ) -> Option<Taker> {
        let mut written: Vec<u32> = other_conditions(route)
            .into_iter()
            .map(|condition| self.single_others.number(Some(condition)))
            .collect();
        written.sort_unstable();
        let others = if written.is_empty() {
            vec![]
        } else {
            vec![written]
        };
        let conditions = [
            self.hosts.number_patterns(&route.hosts, wider_hosts),
            self.paths
                .number_patterns(&path_patterns(route), wider_paths),
            self.methods
                .number_patterns(&route.methods, |method| vec![method.clone()]),
            self.others
                .number_patterns(&others, |others| vec![others.clone()]),
        ];
        let lookups = conditions.iter().map(|patterns| {
            let wider = patterns.iter().map(|(_, wider)| wider.len().max(1));
            wider.sum::<usize>()
        });
        reader.route_lookups = lookups
            .fold(1, usize::saturating_mul)
            .saturating_add(reader.route_lookups);
        if reader.route_lookups > LOOKUPS_MAX {
            return None;
        }
        let [hosts, paths, methods, others] = &conditions;
        let mut by: Option<Taker> = None;
        let mut open = Vec::new();
        for host in hosts {
            for path in paths {
                for method in methods {
                    match self.covered([host, path, method, &others[0]]) {
                        // Without that one, the route would match something.
                        Some(taker)
                            if by.is_none_or(|by| {
                                !by.may_be_temporary && taker.may_be_temporary
                            }) =>
                        {
                            by = Some(taker);
                        }
                        Some(_) => {}
                        None => open.push([host.0, path.0, method.0, others[0].0]),
                    }
                }
            }
        }
        let by = if open.is_empty() { by } else { None };
        let is_return = match site.route_action(route) {
            // It leaves the requests that are already at its target to later routes.
            Some(RouteAction::Redirect(redirect)) if !redirect.always => return by,
            action => matches!(action, Some(RouteAction::Return(_))),
        };
        let taker = Taker {
            place,
            is_default,
            may_be_temporary: is_default || is_return,
        };
        for one in open {
            self.combinations.entry(one).or_insert(taker);
        }
        by
    }

    /// Returns an earlier route that matches every request of this combination.
    fn covered(&self, [hosts, paths, methods, others]: [&(u32, Vec<u32>); 4]) -> Option<Taker> {
        for host in &hosts.1 {
            for path in &paths.1 {
                for method in &methods.1 {
                    for other in &others.1 {
                        let wider = [*host, *path, *method, *other];
                        if let Some(taker) = self.combinations.get(&wider) {
                            return Some(*taker);
                        }
                    }
                }
            }
        }
        None
    }
}

fn path_patterns(route: &RouteConfig) -> Vec<PathPattern> {
    let exact = route.path.iter().cloned().map(PathPattern::Exact);
    let prefixes = route.path_prefix.iter().cloned().map(PathPattern::Prefix);
    let expressions = route
        .path_regex
        .iter()
        .map(|text| PathPattern::Regex(text.to_string()));
    exact.chain(prefixes).chain(expressions).collect()
}

/// Returns the conditions of a route besides host, path and method.
pub(crate) fn other_conditions(route: &RouteConfig) -> Vec<OtherCondition> {
    use OtherCondition::{Certificate, Clients, Header, Names, Not, Query, Target};
    let mut all = Vec::new();
    all.extend(route.headers.iter().cloned().map(Header));
    all.extend(route.query.iter().cloned().map(Query));
    all.extend(route.target.iter().cloned().map(Target));
    all.extend(route.client_certificate.iter().cloned().map(Certificate));
    all.extend(route.not.iter().cloned().map(Box::new).map(Not));
    if !route.client_address.is_empty() {
        all.push(Clients(route.client_address.clone()));
    }
    if !route.sni.is_empty() {
        all.push(Names(route.sni.clone()));
    }
    all
}

/// Returns every host pattern that matches all that `host` matches, including `host` itself.
fn wider_hosts(host: &HostPattern) -> Vec<HostPattern> {
    let (HostPattern::Exact(name) | HostPattern::Wildcard(name)) = host;
    let dots = name.match_indices('.').map(|(dot, _)| &name[dot + 1..]);
    let wider = dots.map(|rest| HostPattern::Wildcard(rest.to_owned()));
    iter::once(host.clone()).chain(wider).collect()
}

/// Returns every path pattern that matches all that `path` matches, including `path` itself.
fn wider_paths(path: &PathPattern) -> Vec<PathPattern> {
    let (PathPattern::Exact(text) | PathPattern::Prefix(text)) = path else {
        return vec![path.clone()];
    };
    let ends = text
        .char_indices()
        .map(|(at, letter)| at + letter.len_utf8());
    let wider = ends.map(|end| PathPattern::Prefix(text[..end].to_owned()));
    iter::once(path.clone()).chain(wider).collect()
}
