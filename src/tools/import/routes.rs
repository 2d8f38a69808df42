//! Turns rules that are passed one after the other into routes of which the first match wins.
//!
//! Both proxies let a request pass several rules, each of which may change it or end the search. A
//! route must know everything at once. So the rules are walked with a partial route. Where a rule
//! applies to only some of its requests, the walk first goes on with those, and then with the rest,
//! which needs no negation because the routes of the former come earlier.

use std::rc::Rc;

use crate::document::{TomlKey, TomlKeys, quoted};
use crate::keys::{CLOSED, FORBIDDEN, answer, apply};
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Criterion, Predicate};
use crate::report::{DirectiveId, ImportReport, is_among};

#[derive(Clone)]
pub(crate) struct ProxyRule {
    pub(crate) when: Predicate,
    pub(crate) effect: RuleEffect,
    /// True if the rule keeps requests out. Where weir cannot test its condition, it refuses the
    /// requests that may match; other rules are skipped.
    pub(crate) is_guard: bool,
    pub(crate) from: DirectiveId,
}

#[derive(Clone)]
pub(crate) enum RuleEffect {
    /// Adds keys to the route and goes on.
    Change(TomlKeys),
    /// Adds keys that include a destination.
    Finish(TomlKeys),
    /// Goes on with other rules, the last of which takes all requests.
    Enter(Rc<[ProxyRule]>),
}

impl ProxyRule {
    pub(crate) fn new(when: Predicate, effect: RuleEffect, from: DirectiveId) -> ProxyRule {
        ProxyRule {
            when,
            effect,
            is_guard: false,
            from,
        }
    }

    pub(crate) fn guard(when: Predicate, effect: RuleEffect, from: DirectiveId) -> ProxyRule {
        ProxyRule {
            is_guard: true,
            ..ProxyRule::new(when, effect, from)
        }
    }

    pub(crate) fn change(keys: TomlKeys, from: DirectiveId) -> ProxyRule {
        ProxyRule::new(Predicate::constant(true), RuleEffect::Change(keys), from)
    }

    pub(crate) fn finish(keys: TomlKeys, from: DirectiveId) -> ProxyRule {
        ProxyRule::new(Predicate::constant(true), RuleEffect::Finish(keys), from)
    }

    /// Creates a rule that answers with a status.
    pub(crate) fn refuse(when: Predicate, status: u16, from: DirectiveId) -> ProxyRule {
        ProxyRule::guard(when, RuleEffect::Finish(answer(status, from)), from)
    }
}

/// A test and the result that a request must have.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RouteTest {
    pub(crate) criterion: Rc<Criterion>,
    pub(crate) passes: bool,
}

#[derive(Clone)]
pub(crate) struct FlatRoute {
    pub(crate) tests: Vec<RouteTest>,
    pub(crate) keys: TomlKeys,
    pub(crate) from: DirectiveId,
}

#[derive(Clone)]
struct PartialRoute {
    route: FlatRoute,
    /// Tests that pass although the route does not have them: earlier routes took the others.
    implied: Vec<Rc<Criterion>>,
    /// Number of conditional changes. Each can double the number of routes.
    changes: usize,
    depth: usize,
}

/// The values that all requests to a site on a listener share.
pub(crate) struct SiteFacts<'a> {
    /// `None` for the hosts that no site has.
    pub(crate) host: Option<&'a Pattern>,
    pub(crate) is_tls: bool,
    pub(crate) port: u16,
}

/// The keys that a route with a redirect or a fixed response has no use for.
pub(crate) const FOR_BACKENDS: &str =
    "request.* timeouts.* *_buffering response.replace_* mirror ignore_client_abort priority";

const CHANGES_MAX: usize = 4;
const DEPTH_MAX: usize = 48;
const ALTERNATIVES_MAX: usize = 256;
const ROUTES_MAX: usize = 16_000;

pub(crate) struct RouteWalk<'a> {
    facts: &'a SiteFacts<'a>,
    report: &'a ImportReport,
    /// The work that is left for the whole import, in tests.
    steps: &'a mut usize,
    routes: Vec<FlatRoute>,
    /// True if a route has closed the site because a limit was reached.
    is_over: bool,
    /// Whether the present condition has met a part that weir cannot test.
    met_unknown: bool,
}

impl<'a> RouteWalk<'a> {
    /// Returns the routes for rules. The last one has no conditions.
    pub(crate) fn routes(
        rules: &[ProxyRule],
        from: DirectiveId,
        facts: &'a SiteFacts<'a>,
        report: &'a ImportReport,
        steps: &'a mut usize,
    ) -> Vec<FlatRoute> {
        let mut walk = RouteWalk {
            facts,
            report,
            steps,
            routes: Vec::new(),
            is_over: false,
            met_unknown: false,
        };
        let start = PartialRoute {
            route: FlatRoute {
                tests: Vec::new(),
                keys: TomlKeys::default(),
                from,
            },
            implied: Vec::new(),
            changes: 0,
            depth: 0,
        };
        walk.walk(rules, start);
        walk.routes
    }

    /// Adds routes for all requests that match `partial`.
    fn walk(&mut self, rules: &[ProxyRule], mut partial: PartialRoute) {
        partial.depth += 1;
        for (at, rule) in rules.iter().enumerate() {
            *self.steps = self.steps.saturating_sub(1);
            if partial.depth > DEPTH_MAX || self.routes.len() > ROUTES_MAX || *self.steps == 0 {
                self.give_up(rule.from);
            }
            if self.is_over {
                return;
            }
            let certain = self.alternatives(rule, &partial, false);
            let is_uncertain = std::mem::take(&mut self.met_unknown);
            if !certain.iter().any(Vec::is_empty) {
                if self.branch(&rules[at..], &certain, &partial, &rule.effect)
                    || is_uncertain && self.handle_unknown(&rules[at..], &certain, &partial)
                {
                    return;
                }
            } else if !self.take(&rule.effect, rule.from, &mut partial) {
                return;
            }
        }
        let from = partial.route.from;
        self.finish(&answer(CLOSED, from), partial.route);
    }

    /// Applies an effect to all requests of `partial`. Returns true if they pass further rules.
    fn take(&mut self, effect: &RuleEffect, from: DirectiveId, partial: &mut PartialRoute) -> bool {
        match effect {
            RuleEffect::Change(keys) => match apply(&mut partial.route.keys, keys) {
                Ok(()) => return true,
                Err(name) => {
                    let text = format!(
                        "a route can have only one {name}; requests that need two get {CLOSED}"
                    );
                    self.report.missing(from, text);
                    self.finish(&answer(CLOSED, from), partial.route.clone());
                }
            },
            RuleEffect::Finish(keys) => self.finish(keys, partial.route.clone()),
            RuleEffect::Enter(rules) => self.walk(rules, partial.clone()),
        }
        false
    }

    /// Adds routes for the requests of `partial` that meet the condition of the first rule. Returns
    /// true if no requests are left.
    fn branch(
        &mut self,
        rules: &[ProxyRule],
        alternatives: &[Vec<RouteTest>],
        partial: &PartialRoute,
        effect: &RuleEffect,
    ) -> bool {
        let rule = &rules[0];
        let is_change = matches!(effect, RuleEffect::Change(_));
        if is_change && !rule.is_guard && partial.changes >= CHANGES_MAX {
            if !alternatives.is_empty() {
                let text = "is left out for requests that many other conditional rules change";
                self.report.missing(rule.from, text);
            }
            return false;
        }
        for tests in alternatives {
            let Some((mut narrow, conflict)) = partial.with(tests) else {
                continue;
            };
            narrow.route.from = rule.from;
            let is_all = narrow.route.tests == partial.route.tests;
            if let Some(criterion) = conflict {
                // A route has one list of paths. So the requests that fail the second test go
                // first, and the others need not be tested.
                let mut failing = narrow.clone();
                failing.route.from = partial.route.from;
                failing.route.tests.push(RouteTest {
                    criterion: Rc::clone(&criterion),
                    passes: false,
                });
                self.walk(rules, failing);
                narrow.implied.push(criterion);
                self.walk(rules, narrow);
            } else {
                narrow.changes += usize::from(is_change);
                if self.take(effect, rule.from, &mut narrow) {
                    self.walk(&rules[1..], narrow);
                }
            }
            if is_all {
                return true;
            }
        }
        false
    }

    /// Deals with the requests for which weir cannot tell whether the first rule applies. Returns
    /// true if no requests are left.
    fn handle_unknown(
        &mut self,
        rules: &[ProxyRule],
        certain: &[Vec<RouteTest>],
        partial: &PartialRoute,
    ) -> bool {
        let rule = &rules[0];
        let possible = self.alternatives(rule, partial, true);
        self.met_unknown = false;
        if possible == certain {
            return false;
        }
        if !rule.is_guard {
            let text = "weir cannot test this condition, so the rule is left out";
            self.report.missing(rule.from, text);
            return false;
        }
        let text = format!(
            "weir cannot test this condition, so all requests that may match get {FORBIDDEN}; \
             edit the route, or let a service decide (forward_auth)"
        );
        self.report.missing(rule.from, text);
        let refusal = RuleEffect::Finish(answer(FORBIDDEN, rule.from));
        self.branch(rules, &possible, partial, &refusal)
    }

    fn finish(&mut self, keys: &TomlKeys, mut route: FlatRoute) {
        if self.is_over {
            return;
        }
        route.keys.extend(keys);
        if !route.keys.has("group") {
            route.keys.0.retain(|key| !is_among(key.name, FOR_BACKENDS));
        }
        // A list of replacements takes the place of `false`.
        if route.keys.named("response.replace_location").len() > 1 {
            route
                .keys
                .0
                .retain(|key| key.name != "response.replace_location" || key.item.is_some());
        }
        for key in &mut route.keys.0 {
            if key.value.contains("{server_port}") {
                let port = self.facts.port.to_string();
                key.value = key.value.replace("{server_port}", &port);
            }
            if key.name == "redirect" {
                key.value = self.facts.shortened_redirect(&key.value);
            }
        }
        self.routes.push(route);
    }

    fn give_up(&mut self, from: DirectiveId) {
        let text = format!(
            "the rules are too many or too intertwined; from here on requests get {CLOSED}"
        );
        if !self.is_over {
            self.report.missing(from, text);
            self.routes.push(FlatRoute {
                tests: Vec::new(),
                keys: answer(CLOSED, from),
                from,
            });
        }
        self.is_over = true;
    }

    /// Returns the condition of a rule as alternatives, without the tests that are decided already.
    /// Parts that weir cannot test count as `unknown`.
    fn alternatives(
        &mut self,
        rule: &ProxyRule,
        partial: &PartialRoute,
        unknown: bool,
    ) -> Vec<Vec<RouteTest>> {
        let found = self.expand(&rule.when, true, rule, partial, unknown);
        found.unwrap_or_else(|| {
            self.met_unknown = true;
            constant(unknown)
        })
    }

    /// Returns the alternatives under which a predicate is `wanted`; `None` if they are too many.
    fn expand(
        &mut self,
        predicate: &Predicate,
        wanted: bool,
        rule: &ProxyRule,
        partial: &PartialRoute,
        unknown: bool,
    ) -> Option<Vec<Vec<RouteTest>>> {
        *self.steps = self.steps.saturating_sub(1);
        let (parts, needs_all) = match predicate {
            Predicate::Not(inner) => return self.expand(inner, !wanted, rule, partial, unknown),
            Predicate::All(parts) => (parts, wanted),
            Predicate::Any(parts) => (parts, !wanted),
            Predicate::Test(criterion) if !self.is_obscured(criterion, rule, partial) => {
                // Each pattern is compared with each of those that the route has.
                let known = partial
                    .route
                    .tests
                    .iter()
                    .map(|it| it.criterion.patterns.len());
                let work = criterion.patterns.len() * (1 + known.sum::<usize>()) / 8;
                *self.steps = self.steps.checked_sub(work)?;
                let decided = self.facts.decide(criterion);
                return Some(match decided.or_else(|| partial.decide(criterion)) {
                    Some(value) => constant(value == wanted),
                    None => vec![vec![RouteTest {
                        criterion: Rc::clone(criterion),
                        passes: wanted,
                    }]],
                });
            }
            Predicate::Test(_) | Predicate::Unknown => {
                self.met_unknown = true;
                return Some(constant(unknown));
            }
        };
        let mut result = constant(needs_all);
        for part in parts.iter() {
            let next = self.expand(part, wanted, rule, partial, unknown)?;
            if needs_all {
                let pairs = result
                    .iter()
                    .flat_map(|one| next.iter().map(move |it| (one, it)));
                result = pairs
                    .map(|(one, other)| [&one[..], other].concat())
                    .collect();
                if result.is_empty() {
                    break;
                }
            } else if next.iter().any(Vec::is_empty) {
                return Some(constant(true));
            } else {
                result.extend(next);
            }
            if result.len() > ALTERNATIVES_MAX {
                return None;
            }
        }
        Some(result)
    }

    /// Reports whether a guard tests what an earlier rule has changed. The old proxy would see the
    /// new value, and routes see what the client sent.
    fn is_obscured(&self, criterion: &Criterion, rule: &ProxyRule, partial: &PartialRoute) -> bool {
        let keys = &partial.route.keys;
        let is_changed = match &criterion.attribute {
            Attribute::Path | Attribute::Query(_) => keys.has("request.replace_path"),
            Attribute::Host => keys.has("request.host"),
            Attribute::Header(name) if name == "host" => keys.has("request.host"),
            Attribute::Header(name) => {
                let headers = keys.named("request.set_header");
                let mut set = headers.iter().filter(|key| key.item.as_ref() == Some(name));
                return set.any(|key| key.value.contains('{'));
            }
            _ => false,
        };
        if is_changed && !rule.is_guard {
            let text = "weir tests the request as the client sent it, not as earlier rules left it";
            self.report.different(rule.from, text);
        }
        is_changed && rule.is_guard
    }
}

fn constant(value: bool) -> Vec<Vec<RouteTest>> {
    if value { vec![Vec::new()] } else { Vec::new() }
}

impl SiteFacts<'_> {
    fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }

    /// Returns a redirect without the host if that is its default on this listener: the host of
    /// the request, without its port if the scheme changes.
    fn shortened_redirect(&self, table: &str) -> String {
        let own = quoted(self.scheme());
        let table = table.replace(&quoted("{scheme}"), &own);
        let keeps_scheme = table.contains(&format!("scheme = {own}"));
        let has_usual_port = matches!(self.port, 80 | 443);
        let mut defaults = vec![if keeps_scheme {
            "{http_host}"
        } else {
            "{host}"
        }];
        defaults.extend(["{http_host}", "{host}"].iter().filter(|_| has_usual_port));
        defaults.iter().fold(table, |table, host| {
            table.replace(&format!(", host = {}", quoted(host)), "")
        })
    }

    fn decide(&self, criterion: &Criterion) -> Option<bool> {
        let mut patterns = criterion.patterns.iter();
        Some(match (&criterion.attribute, self.host) {
            (Attribute::Host, None) => false,
            (Attribute::Host, Some(host)) => patterns.any(|it| it.covers(host)),
            (Attribute::Header(name), Some(Pattern::Exact(host))) if name == "host" => {
                patterns.any(|it| it.matches(host))
            }
            (Attribute::Scheme, _) => patterns.any(|it| it.matches(self.scheme())),
            (Attribute::Port, _) => patterns.any(|it| it.matches(&self.port.to_string())),
            (Attribute::Sni, _) if !self.is_tls => false,
            _ => return None,
        })
    }
}

impl PartialRoute {
    /// Returns the result of a test if it is the same for all requests of the route.
    fn decide(&self, criterion: &Criterion) -> Option<bool> {
        if let Attribute::Header(name) = &criterion.attribute {
            let mut changes = self.route.keys.0.iter();
            let change = changes.find(|key| {
                is_among(key.name, "request.set_header request.remove_header")
                    && key.item.as_ref() == Some(name)
            });
            if let Some(key) = change {
                let value = key.value.trim_matches(['"', '\'']).split_once(": ");
                let mut patterns = criterion.patterns.iter();
                return Some(value.is_some_and(|(_, value)| patterns.any(|it| it.matches(value))));
            }
        }
        let tests = self.route.tests.iter().map(|it| (&it.criterion, it.passes));
        let all = tests.chain(self.implied.iter().map(|it| (it, true)));
        for (known, passes) in all.filter(|(it, _)| it.attribute == criterion.attribute) {
            if passes && criterion.covers(known) {
                return Some(true);
            }
            let excludes = || {
                known
                    .and(criterion)
                    .is_some_and(|it| it.patterns.is_empty())
            };
            if passes && known.attribute.is_single() && excludes()
                || !passes && known.covers(criterion)
            {
                return Some(false);
            }
        }
        None
    }

    /// Returns the route with further tests, and one of them that does not fit into it; `None` if
    /// no request can pass them.
    fn with(&self, tests: &[RouteTest]) -> Option<(PartialRoute, Option<Rc<Criterion>>)> {
        let mut narrow = self.clone();
        let mut conflict = None;
        for test in tests {
            match narrow.decide(&test.criterion) {
                Some(value) if value == test.passes => continue,
                Some(_) => return None,
                None => {}
            }
            let attribute = &test.criterion.attribute;
            let has_one_list = !matches!(attribute, Attribute::Header(_) | Attribute::Query(_));
            let mut known = narrow.route.tests.iter_mut();
            match known.find(|it| it.passes && it.criterion.attribute == *attribute) {
                Some(known) if test.passes && has_one_list => {
                    match known.criterion.and(&test.criterion) {
                        Some(both) => known.criterion = Rc::new(both),
                        None => conflict = Some(Rc::clone(&test.criterion)),
                    }
                }
                _ => narrow.route.tests.push(test.clone()),
            }
        }
        Some((narrow, conflict))
    }
}

impl FlatRoute {
    /// Returns the keys for the tests.
    pub(crate) fn conditions(&self) -> TomlKeys {
        let mut keys = TomlKeys::default();
        for test in &self.tests {
            let values = condition_values(&test.criterion);
            if test.passes {
                for (name, value) in values {
                    let item = Some(value.clone());
                    keys.0.push(TomlKey {
                        name,
                        value,
                        item,
                        from: self.from,
                    });
                }
                continue;
            }
            let mut names: Vec<&str> = values.iter().map(|(name, _)| *name).collect();
            names.sort_unstable();
            names.dedup();
            let lists = names.iter().map(|name| {
                let own = values.iter().filter(|(it, _)| it == name);
                let own: Vec<&str> = own.map(|(_, value)| &**value).collect();
                format!("{name} = [{}]", own.join(", "))
            });
            let table = format!("{{ {} }}", lists.collect::<Vec<_>>().join(", "));
            keys.put("not", &table.clone(), table, self.from);
        }
        keys
    }
}

/// Returns the keys of a route for a test, each with one item of its list.
fn condition_values(criterion: &Criterion) -> Vec<(&'static str, String)> {
    let (key, name) = match &criterion.attribute {
        Attribute::Header(name) => ("header", name),
        Attribute::Query(name) => ("query", name),
        attribute => {
            let mut seen = std::collections::HashSet::new();
            let values = criterion.patterns.iter().map(|it| match (attribute, it) {
                (Attribute::Path, Pattern::Exact(path)) => ("path", quoted(path)),
                (Attribute::Path, Pattern::Prefix(path)) => ("path_prefix", quoted(path)),
                (Attribute::Path, _) => ("path_regex", quoted(&it.expression())),
                (Attribute::Method, _) => ("method", quoted(&it.text())),
                (Attribute::Client, _) => ("client_address", quoted(&it.text())),
                _ => ("sni", quoted(&it.text())),
            });
            return values.filter(|it| seen.insert(it.clone())).collect();
        }
    };
    let test = match &criterion.patterns[..] {
        [Pattern::Prefix(prefix)] if prefix.is_empty() => "present = true".to_owned(),
        [Pattern::Prefix(prefix)] => format!("prefix = {}", quoted(prefix)),
        [Pattern::Exact(value)] if !value.is_empty() => format!("value = {}", quoted(value)),
        [only] => format!("regex = {}", quoted(&only.expression())),
        patterns => {
            let groups = patterns.iter().map(|it| match it.expression() {
                text if text.starts_with("(?i)") => format!("(?i:{})", &text[4..]),
                text => format!("(?:{text})"),
            });
            format!("regex = {}", quoted(&groups.collect::<Vec<_>>().join("|")))
        }
    };
    vec![(key, format!("{{ name = {}, {test} }}", quoted(name)))]
}
