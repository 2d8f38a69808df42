//! Turns rules that run in sequence into routes of which the first match wins.
//!
//! In both proxies a request passes several rules, each of which may change it or end the search,
//! whereas a route has to describe everything at once. So the rules are walked with a partial
//! route. Where a rule applies to only some of its requests, the walk continues with those first
//! and then with the rest, which needs no negation because the earlier routes take precedence.
//!
//! A rule that cannot be translated becomes a placeholder: an extra route that rejects the requests
//! in question. The walk then continues as if the rule did not exist, so deleting the placeholder
//! leaves every other rule in force.

mod conditions;
mod new_path;
mod usage;

use std::rc::Rc;

use crate::document::{TomlKeys, quoted};
use crate::key::Key;
use crate::keys::{self, CLOSED, FORBIDDEN, fixed_response};
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Criterion, Predicate};
use crate::report::{DirectiveId, ImportReport};
pub(crate) use new_path::NewPath;
pub(crate) use usage::RuleUsage;

#[derive(Clone)]
pub(crate) struct ProxyRule {
    pub(crate) when: Predicate,
    pub(crate) effect: RuleEffect,
    /// True if the rule keeps requests out. If weir cannot test its condition, a placeholder
    /// rejects the requests that may match. Other rules are left out in that case.
    pub(crate) is_guard: bool,
    pub(crate) from: DirectiveId,
}

#[derive(Clone)]
pub(crate) enum RuleEffect {
    /// Adds keys to the route and continues.
    Change(TomlKeys),
    /// Like `Change`, for keys that replace the path. Later rules test the new path.
    Rewrite(TomlKeys, NewPath),
    /// Adds keys that include an action.
    Finish(TomlKeys),
    /// Like `Finish`, but discards the keys of earlier rules: another proxy applies them again.
    Delegate(TomlKeys),
    /// Continues with other rules, the last of which takes all requests.
    Enter(Rc<[ProxyRule]>),
    /// Adds a route that responds with this status, and continues behind it.
    Placeholder(u16),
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

    /// Creates a rule that responds with a status, as the old proxy does.
    pub(crate) fn reject(when: Predicate, status: u16, from: DirectiveId) -> ProxyRule {
        ProxyRule::guard(when, RuleEffect::Finish(fixed_response(status, from)), from)
    }

    /// Creates the stand-in for a directive that cannot be translated. The caller reports the
    /// directive as missing, and still translates the rules that follow it.
    pub(crate) fn placeholder(when: Predicate, status: u16, from: DirectiveId) -> ProxyRule {
        ProxyRule::guard(when, RuleEffect::Placeholder(status), from)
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
    pub(crate) is_placeholder: bool,
    pub(crate) from: DirectiveId,
}

#[derive(Clone)]
struct PartialRoute {
    route: FlatRoute,
    /// Tests that pass although the route does not have them: earlier routes took the others.
    implied: Vec<Rc<Criterion>>,
    /// Number of conditional changes. Each can double the number of routes.
    changes: usize,
    new_path: NewPath,
    tests_original_request: bool,
    depth: usize,
}

/// The values that all requests to a site on a listener share.
pub(crate) struct SiteFacts<'a> {
    /// `None` for the hosts that no site has.
    pub(crate) host: Option<&'a Pattern>,
    pub(crate) is_tls: bool,
    pub(crate) port: u16,
    pub(crate) has_trusted_proxies: bool,
    pub(crate) tests_original_request: bool,
}

/// A condition in disjunctive form: it holds if all tests of one alternative do.
type Alternatives = Vec<Vec<RouteTest>>;

const CHANGES_MAX: usize = 6;
const DEPTH_MAX: usize = 48;
const ALTERNATIVES_MAX: usize = 256;
const ROUTES_MAX: usize = 16_000;

pub(crate) struct RouteWalk<'a> {
    facts: &'a SiteFacts<'a>,
    report: &'a ImportReport,
    usage: &'a mut RuleUsage,
    /// The work that is left for the whole import, in tests.
    steps: &'a mut usize,
    routes: Vec<FlatRoute>,
    /// True if a route has closed the site because a limit was reached.
    is_over: bool,
    /// Whether the current condition has a part that weir cannot test.
    met_unknown: bool,
}

impl<'a> RouteWalk<'a> {
    /// Returns the routes for `rules`. The last one has no conditions.
    pub(crate) fn routes(
        rules: &[ProxyRule],
        from: DirectiveId,
        facts: &'a SiteFacts<'a>,
        report: &'a ImportReport,
        usage: &'a mut RuleUsage,
        steps: &'a mut usize,
    ) -> Vec<FlatRoute> {
        let mut walk = RouteWalk {
            facts,
            report,
            usage,
            steps,
            routes: Vec::new(),
            is_over: false,
            met_unknown: false,
        };
        let start = PartialRoute {
            route: FlatRoute::unconditional(TomlKeys::default(), from),
            implied: Vec::new(),
            changes: 0,
            new_path: NewPath::Unknown,
            tests_original_request: facts.tests_original_request,
            depth: 0,
        };
        walk.usage.wrote(from);
        walk.walk(rules, start);
        if walk.is_over {
            walk.usage.cut_off(rules);
        }
        walk.routes
    }

    /// Adds routes for all requests that match `partial`.
    fn walk(&mut self, rules: &[ProxyRule], mut partial: PartialRoute) {
        partial.depth += 1;
        for (index, rule) in rules.iter().enumerate() {
            *self.steps = self.steps.saturating_sub(1);
            if partial.depth > DEPTH_MAX || self.routes.len() > ROUTES_MAX || *self.steps == 0 {
                self.give_up(rule.from);
            }
            if self.is_over {
                return;
            }
            let certain = self.alternatives(rule, &partial, false);
            let is_uncertain = std::mem::take(&mut self.met_unknown);
            let remaining = &rules[index..];
            let takes_all = certain.iter().any(Vec::is_empty);
            let decides = matches!(rule.effect, RuleEffect::Finish(_) | RuleEffect::Enter(_));
            if decides && !is_uncertain && self.report.is_missing(rule.from) {
                // The translator may have assumed the result of a test.
                let affected = if takes_all {
                    remaining
                } else {
                    &remaining[..1]
                };
                self.usage.cut_off_once(affected);
            }
            if takes_all {
                if !self.take(&rule.effect, rule.from, &mut partial) {
                    return;
                }
            } else if self.branch(remaining, &certain, &partial, &rule.effect)
                || is_uncertain && self.handle_unknown(remaining, &certain, &partial)
            {
                return;
            }
        }
        let from = partial.route.from;
        self.finish(&fixed_response(CLOSED, from), partial.route);
    }

    /// Applies an effect to all requests of `partial`. Returns true if the walk continues with the
    /// next rule.
    fn take(&mut self, effect: &RuleEffect, from: DirectiveId, partial: &mut PartialRoute) -> bool {
        self.usage.took(effect, from);
        match effect {
            RuleEffect::Change(change) | RuleEffect::Rewrite(change, _) => {
                if let Err(key) = keys::apply(&mut partial.route.keys, change) {
                    let text = format!(
                        "a route can have only one {key}; a placeholder responds with {CLOSED} to \
                         requests that need two and pass the first"
                    );
                    self.report.missing(from, text);
                    self.add_placeholder(CLOSED, from, partial);
                } else if let RuleEffect::Rewrite(_, new_path) = effect {
                    partial.new_path = new_path.clone();
                }
                true
            }
            RuleEffect::Placeholder(status) => {
                self.add_placeholder(*status, from, partial);
                true
            }
            RuleEffect::Finish(action) => {
                self.finish(action, partial.route.clone());
                false
            }
            RuleEffect::Delegate(action) => {
                partial.route.keys = TomlKeys::default();
                self.finish(action, partial.route.clone());
                false
            }
            RuleEffect::Enter(rules) => {
                self.walk(rules, partial.clone());
                false
            }
        }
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
        let is_change = matches!(effect, RuleEffect::Change(_) | RuleEffect::Rewrite(..));
        if is_change && !rule.is_guard && partial.changes >= CHANGES_MAX {
            if !alternatives.is_empty() {
                let text = "left out for requests that many other conditional rules change";
                self.report.missing(rule.from, text);
            }
            return false;
        }
        for tests in alternatives {
            let Some((mut narrow, conflict)) = partial.with(tests) else {
                continue;
            };
            let is_all = narrow.route.tests == partial.route.tests;
            if let Some(criterion) = conflict {
                // A route has one list of paths. So the requests that fail the second test go
                // first, and the others need not be tested.
                let mut failing = narrow.clone();
                failing.route.tests.push(RouteTest {
                    criterion: Rc::clone(&criterion),
                    passes: false,
                });
                self.walk(rules, failing);
                narrow.route.from = rule.from;
                narrow.implied.push(criterion);
                self.walk(rules, narrow);
            } else if let RuleEffect::Placeholder(_) = effect {
                self.take(effect, rule.from, &mut narrow);
                continue;
            } else {
                narrow.route.from = rule.from;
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

    /// Handles the requests for which weir cannot tell whether the first rule applies. Returns true
    /// if no requests are left.
    fn handle_unknown(
        &mut self,
        rules: &[ProxyRule],
        certain: &[Vec<RouteTest>],
        partial: &PartialRoute,
    ) -> bool {
        let rule = &rules[0];
        let mut possible = self.alternatives(rule, partial, true);
        self.met_unknown = false;
        possible.retain(|tests| !certain.contains(tests));
        if possible.is_empty() {
            return false;
        }
        self.usage.cut_off(&rules[..1]);
        if !rule.is_guard {
            let text = "weir cannot test this condition, so the rule is left out";
            self.report.missing(rule.from, text);
            return false;
        }
        if let RuleEffect::Placeholder(_) = rule.effect {
            return self.branch(rules, &possible, partial, &rule.effect);
        }
        let text = format!(
            "weir cannot test this condition, so a placeholder responds with {FORBIDDEN} to all \
             requests that may match; narrow it, or let a service decide (forward_auth)"
        );
        self.report.missing(rule.from, text);
        let placeholder = RuleEffect::Placeholder(FORBIDDEN);
        self.branch(rules, &possible, partial, &placeholder)
    }

    fn add_placeholder(&mut self, status: u16, from: DirectiveId, partial: &PartialRoute) {
        let route = FlatRoute {
            is_placeholder: true,
            from,
            ..partial.route.clone()
        };
        self.finish(&fixed_response(status, from), route);
    }

    fn finish(&mut self, action: &TomlKeys, mut route: FlatRoute) {
        if self.is_over {
            return;
        }
        let keys = &mut route.keys;
        keys.extend(action);
        if !keys.has(Key::Group) {
            keys.0.retain(|key| !key.name.needs_backend());
        }
        // A list of replacements takes the place of `false`.
        if keys.named(Key::ResponseReplaceLocation).len() > 1 {
            keys.0
                .retain(|key| key.name != Key::ResponseReplaceLocation || key.item.is_some());
        }
        if !self.facts.has_trusted_proxies {
            keys.0.retain(|key| !keys::is_forwarding_default(key));
        }
        for key in &mut keys.0 {
            if key.value.contains("{server_port}") {
                let port = self.facts.port.to_string();
                key.value = key.value.replace("{server_port}", &port);
            }
            if key.name == Key::Redirect {
                key.value = self.facts.shortened_redirect(&key.value);
            }
            // The old proxies mean the scheme of the listener, whatever a trusted proxy claims.
            if self.facts.has_trusted_proxies && key.value.contains("{scheme}") {
                let parts = key.value.split("{{");
                let filled = parts.map(|part| part.replace("{scheme}", self.facts.scheme()));
                key.value = Vec::from_iter(filled).join("{{");
            }
            self.report.carried(key.from);
            self.usage.wrote(key.from);
        }
        self.routes.push(route);
    }

    fn give_up(&mut self, from: DirectiveId) {
        if !self.is_over {
            let text = format!(
                "the rules are too many or too intertwined; from here on, requests get {CLOSED}"
            );
            self.report.missing(from, text);
            let route = FlatRoute::unconditional(fixed_response(CLOSED, from), from);
            self.routes.push(route);
        }
        self.is_over = true;
    }

    /// Returns the condition of a rule without the tests that are already decided. Parts that weir
    /// cannot test count as `unknown`.
    fn alternatives(
        &mut self,
        rule: &ProxyRule,
        partial: &PartialRoute,
        unknown: bool,
    ) -> Alternatives {
        let found = self.expand(&rule.when, true, rule, partial, unknown);
        found.unwrap_or_else(|| {
            self.met_unknown = true;
            constant(unknown)
        })
    }

    /// Returns the alternatives under which a predicate is `wanted`, or `None` if there are too
    /// many.
    fn expand(
        &mut self,
        predicate: &Predicate,
        wanted: bool,
        rule: &ProxyRule,
        partial: &PartialRoute,
        unknown: bool,
    ) -> Option<Alternatives> {
        *self.steps = self.steps.saturating_sub(1);
        let (parts, needs_all) = match predicate {
            Predicate::Not(inner) => return self.expand(inner, !wanted, rule, partial, unknown),
            Predicate::All(parts) => (parts, wanted),
            Predicate::Any(parts) => (parts, !wanted),
            Predicate::Test(criterion) => match partial.new_path.original_test(criterion) {
                Some(Predicate::Test(original)) => return self.test(&original, wanted, partial),
                Some(original) if let Some(value) = original.value() => {
                    return Some(constant(value == wanted));
                }
                None if self.facts.tests_original_request
                    || !self.is_obscured(criterion, rule, partial) =>
                {
                    return self.test(criterion, wanted, partial);
                }
                _ => return self.expand(&Predicate::Unknown, wanted, rule, partial, unknown),
            },
            Predicate::Unknown => {
                self.met_unknown = true;
                return Some(constant(unknown));
            }
        };
        let mut result = constant(needs_all);
        for part in parts.iter() {
            let next = self.expand(part, wanted, rule, partial, unknown)?;
            if needs_all {
                result = result
                    .iter()
                    .flat_map(|left| next.iter().map(move |right| [&left[..], right].concat()))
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

    /// Returns the alternatives under which a single test is `wanted`.
    fn test(
        &mut self,
        criterion: &Rc<Criterion>,
        wanted: bool,
        partial: &PartialRoute,
    ) -> Option<Alternatives> {
        // Each pattern is compared with each of those that the route has.
        let tests = partial.route.tests.iter();
        let known: usize = tests.map(|test| test.criterion.patterns.len()).sum();
        let work = criterion.patterns.len() * (1 + known) / 8;
        *self.steps = self.steps.checked_sub(work)?;
        let decided = partial
            .decide(criterion)
            .or_else(|| self.facts.decide(criterion));
        Some(match decided {
            Some(value) => constant(value == wanted),
            None => vec![vec![RouteTest {
                criterion: Rc::clone(criterion),
                passes: wanted,
            }]],
        })
    }

    /// Returns true if a rule tests what an earlier rule has changed. The old proxy sees the new
    /// value, whereas routes see what the client sent.
    fn is_obscured(&self, criterion: &Criterion, rule: &ProxyRule, partial: &PartialRoute) -> bool {
        let keys = &partial.route.keys;
        let is_changed = match &criterion.attribute {
            Attribute::Path | Attribute::Query(_) | Attribute::Raw(_) => {
                keys.has(Key::RequestReplacePath)
            }
            Attribute::Host => keys.has(Key::RequestHost),
            Attribute::Header(name) if name == "host" => keys.has(Key::RequestHost),
            Attribute::Header(name) => {
                return keys.request_header_changes(name).any(|key| match key.name {
                    Key::RequestRemoveHeader => false,
                    Key::RequestSetHeader => key.value.contains('{'),
                    _ => true,
                });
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

fn constant(value: bool) -> Alternatives {
    if value { vec![Vec::new()] } else { Vec::new() }
}

impl FlatRoute {
    fn unconditional(keys: TomlKeys, from: DirectiveId) -> FlatRoute {
        FlatRoute {
            tests: Vec::new(),
            keys,
            is_placeholder: false,
            from,
        }
    }
}

impl SiteFacts<'_> {
    fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }

    /// Removes the host from a redirect if it is the default on this listener: the host of the
    /// request, without its port if the scheme changes.
    fn shortened_redirect(&self, table: &str) -> String {
        let own = quoted(self.scheme());
        let table = table.replace(&quoted("{scheme}"), &own);
        // A trusted proxy can claim another scheme, and with it change the default.
        if self.has_trusted_proxies {
            return table;
        }
        let default = if table.contains(&format!("scheme = {own}")) {
            "{http_host}"
        } else {
            "{host}"
        };
        table.replace(&format!(", host = {}", quoted(default)), "")
    }

    fn decide(&self, criterion: &Criterion) -> Option<bool> {
        Some(match (&criterion.attribute, self.host) {
            (Attribute::Host, None) => false,
            (Attribute::Host, Some(host)) => {
                let mut patterns = criterion.patterns.iter();
                patterns.any(|pattern| pattern.covers(host))
            }
            (Attribute::Header(name), Some(Pattern::Exact(host)))
                if name == "host" && !self.tests_original_request =>
            {
                criterion.matches(host)
            }
            (Attribute::Scheme, _) => criterion.matches(self.scheme()),
            (Attribute::Port, _) => criterion.matches(&self.port.to_string()),
            (Attribute::Sni, _) if !self.is_tls => false,
            _ => return None,
        })
    }
}

impl PartialRoute {
    /// Returns the result of a test if it is the same for all requests of the route.
    fn decide(&self, criterion: &Criterion) -> Option<bool> {
        if let Attribute::Header(name) = &criterion.attribute
            && !self.tests_original_request
            && let Some(key) = self.route.keys.request_header_changes(name).next()
        {
            let line = key.value.trim_matches(['"', '\'']).split_once(": ");
            return Some(line.is_some_and(|(_, value)| criterion.matches(value)));
        }
        let tests = self.route.tests.iter();
        let written = tests.map(|test| (&test.criterion, test.passes));
        let implied = self.implied.iter().map(|known| (known, true));
        for (known, passes) in written.chain(implied) {
            if known.attribute != criterion.attribute {
                continue;
            }
            if passes && criterion.covers(known) {
                return Some(true);
            }
            let is_excluded = if passes {
                known.attribute.is_single()
                    && known
                        .and(criterion)
                        .is_some_and(|both| both.patterns.is_empty())
            } else {
                known.covers(criterion)
            };
            if is_excluded {
                return Some(false);
            }
        }
        None
    }

    /// Returns the route with further tests, and one of them that does not fit into it. Returns
    /// `None` if no request can pass them.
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
            let mut known = narrow.route.tests.iter_mut();
            match known.find(|known| known.passes && known.criterion.attribute == *attribute) {
                Some(known) if test.passes && !attribute.is_matched_by_table() => {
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
