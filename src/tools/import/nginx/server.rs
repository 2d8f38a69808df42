//! Follows a request through a server: its `set`, `if`, `rewrite` and `return`, the choice of a
//! location, the same directives there, and then the access rules and the content.
//!
//! A `rewrite` does not change the route at once. The new path becomes the value of `$uri`, later
//! tests are translated back into tests of the client's path, and only `proxy_pass` writes it.

use weir_nginx::RequestVariable;

use super::condition::{self, IfCondition, ValueTest};
use super::location::{self, LocationBlock, LocationChoice};
use super::place::{PlaceContent, RequestPlace};
use super::response::{self, OwnResponse};
use super::scope::has_unknown;
use super::value::{ValuePart, WordValue};
use super::variables::{self, QueryState};
use super::{NginxImport, access, proxy, table};
use crate::directive::OldDirective;
use crate::keys::{CLOSED, fixed_response};
use crate::pattern::CONTROL_CHARACTERS;
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Predicate};
use crate::report::DirectiveId;
use crate::routes::{ProxyRule, RuleEffect};

/// Maximum number of rewrites and internal redirects of a request.
const REDIRECTS_MAX: usize = 4;

/// Maximum number of paths from one named location to another in a server. Each is translated
/// separately.
const FURTHER_JUMPS_MAX: usize = 256;

/// A directive of nginx's rewrite module, in the order of execution.
#[derive(Clone, Copy)]
enum RewriteStep<'a> {
    If(&'a OldDirective),
    EndIf,
    Set(&'a OldDirective),
    Rewrite(&'a OldDirective),
    Return(&'a OldDirective),
    Break(&'a OldDirective),
}

/// An `if` block with its condition at the time when it was evaluated.
#[derive(Clone)]
struct IfBranch<'a> {
    block: &'a OldDirective,
    when: Predicate,
}

/// A request on its way through the steps.
#[derive(Clone)]
struct RequestProgress<'a> {
    place: RequestPlace<'a>,
    /// The `if` whose steps are running.
    current: Option<IfBranch<'a>>,
    /// The `if` blocks of this location that the request has left again.
    passed: Vec<IfBranch<'a>>,
    /// Whether the path has changed since the location was chosen.
    needs_location: bool,
    /// Whether a `break` has followed a rewrite, so that `proxy_pass` ignores its own path.
    is_path_final: bool,
    redirects: usize,
}

struct ServerRules<'a, 'i> {
    import: &'i mut NginxImport<'a>,
    jumps_left: usize,
}

/// Returns the rules for all requests to a server.
pub(super) fn rules<'a>(import: &mut NginxImport<'a>, place: &RequestPlace<'a>) -> Vec<ProxyRule> {
    let progress = RequestProgress {
        place: place.clone(),
        current: None,
        passed: Vec::new(),
        needs_location: true,
        is_path_final: false,
        redirects: 0,
    };
    let mut server = ServerRules {
        import,
        jumps_left: FURTHER_JUMPS_MAX,
    };
    let mut rules = server.run(&steps(place.server()), progress);
    if place.scope.server().depends_on_newlines.get() {
        rules.insert(0, newline_rule(import, place));
    }
    rules
}

/// In PCRE, `$` matches before a final newline and `.` matches none. Keeping such paths out is
/// easier to read than a different spelling of every regex.
fn newline_rule<'a>(import: &NginxImport<'a>, place: &RequestPlace<'a>) -> ProxyRule {
    let from = place.id();
    let when = Predicate::regex(&Attribute::Path, CONTROL_CHARACTERS, false);
    let rules = response::respond(import, place, OwnResponse::Status(400), from);
    place.scope.guard(when, rules, from)
}

fn steps(block: &OldDirective) -> Vec<RewriteStep<'_>> {
    let mut all = Vec::new();
    for directive in &block.block {
        match directive.name() {
            "if" if block.name() != "if" => {
                all.push(RewriteStep::If(directive));
                all.extend(steps(directive));
                all.push(RewriteStep::EndIf);
            }
            "set" => all.push(RewriteStep::Set(directive)),
            "rewrite" => all.push(RewriteStep::Rewrite(directive)),
            "return" => all.push(RewriteStep::Return(directive)),
            "break" => all.push(RewriteStep::Break(directive)),
            _ => {}
        }
    }
    all
}

/// Returns true if no request gets past the last rule.
fn is_complete(rules: &[ProxyRule]) -> bool {
    rules.last().is_some_and(|rule| {
        rule.when.value() == Some(true)
            && !matches!(
                rule.effect,
                RuleEffect::Placeholder(_) | RuleEffect::Change(_)
            )
    })
}

impl<'a> RequestProgress<'a> {
    fn when(&self) -> Predicate {
        let current = self.current.as_ref();
        current.map_or(Predicate::constant(true), |branch| branch.when.clone())
    }

    /// Returns the directive to blame for the condition of a step.
    fn origin(&self, step: &OldDirective) -> DirectiveId {
        let current = self.current.as_ref();
        current.map_or(step.id, |branch| branch.block.id)
    }

    fn open(&mut self, block: &'a OldDirective) {
        let scope = &mut self.place.scope;
        let condition = IfCondition::parse(block);
        let when = condition.predicate(scope, block.id);
        if let IfCondition::Value {
            variable,
            test:
                ValueTest::Matches {
                    regex,
                    ignores_case,
                },
            is_negated,
        } = condition
        {
            if variable == "$uri" && !is_negated {
                scope.variables.capture(regex, ignores_case);
            } else {
                scope.variables.forget_groups();
            }
        }
        self.current = Some(IfBranch { block, when });
    }

    fn close(&mut self) {
        let Some(branch) = self.current.take() else {
            return;
        };
        if branch.block.words.iter().any(|word| word.contains('~')) {
            self.place.scope.variables.forget_groups();
        }
        let can_be_left = branch.block.children("return").next().is_none();
        if can_be_left && branch.when.value() != Some(false) && self.place.location().is_some() {
            self.passed.push(branch);
        }
    }

    /// Ends the steps as `break` does.
    fn stop(mut self) -> RequestProgress<'a> {
        let is_in_location = self.place.location().is_some();
        self.is_path_final |= self.redirects > 0 && self.needs_location;
        self.needs_location = !is_in_location;
        self
    }

    /// Records that the request leaves out `steps`.
    fn skip(&mut self, steps: &[RewriteStep<'_>]) {
        let mut steps = steps.iter();
        self.place.scope.history.has_skipped_steps |= self.place.location().is_none()
            && steps.any(|step| matches!(step, RewriteStep::Return(_) | RewriteStep::Set(_)));
    }

    fn at(&self, choice: &LocationChoice<'a>) -> RequestProgress<'a> {
        RequestProgress {
            place: self.place.at(choice),
            current: None,
            passed: Vec::new(),
            needs_location: false,
            ..*self
        }
    }

    /// Returns the condition under which the regex of a `rewrite` matches.
    fn matches(&self, rewrite: &OldDirective) -> Predicate {
        let scope = &self.place.scope;
        let test = ValueTest::Matches {
            regex: rewrite.word(1),
            ignores_case: false,
        };
        let matches = condition::passes(scope, scope.variables.path(), test, rewrite.id);
        let location = if self.redirects == 0 {
            self.place.location()
        } else {
            None
        };
        let known = location.and_then(|location| matches.value_for_paths(&location.paths()?));
        known.map_or(matches, Predicate::constant)
    }
}

impl<'a> ServerRules<'a, '_> {
    /// Returns the rules for requests that still have to pass `steps`.
    fn run(
        &mut self,
        steps: &[RewriteStep<'a>],
        mut progress: RequestProgress<'a>,
    ) -> Vec<ProxyRule> {
        let mut rules = Vec::new();
        for (index, step) in steps.iter().enumerate() {
            if !self.import.spend(1, &progress.place) {
                return rules;
            }
            let when = progress.when();
            if when.value() == Some(false) && !matches!(step, RewriteStep::EndIf) {
                continue;
            }
            let report = progress.place.scope.report;
            let (directive, inner) = match *step {
                RewriteStep::If(block) => {
                    progress.open(block);
                    continue;
                }
                RewriteStep::EndIf => {
                    progress.close();
                    continue;
                }
                RewriteStep::Set(set) => {
                    rules.extend(assign(set, &mut progress));
                    (set, Vec::new())
                }
                RewriteStep::Rewrite(rewrite) => {
                    rules.extend(self.rewrite(rewrite, &steps[index + 1..], &progress));
                    progress.place.scope.variables.forget_groups();
                    (rewrite, Vec::new())
                }
                RewriteStep::Return(directive) => {
                    let inner = self.in_branches(&progress, &|rules, progress| {
                        rules.returned(directive, progress)
                    });
                    (directive, inner)
                }
                RewriteStep::Break(directive) => {
                    report.carried(directive.id);
                    let mut stopped = progress.clone().stop();
                    stopped.skip(&steps[index + 1..]);
                    (directive, self.after_steps(&stopped))
                }
            };
            if !inner.is_empty() {
                let from = progress.origin(directive);
                report.carried(from);
                rules.push(progress.place.scope.guard(when, inner, from));
            }
            if is_complete(&rules) {
                return rules;
            }
        }
        rules.extend(self.after_steps(&progress));
        rules
    }

    fn after_steps(&mut self, progress: &RequestProgress<'a>) -> Vec<ProxyRule> {
        if !progress.needs_location {
            return self.in_branches(progress, &Self::content);
        }
        let place = &progress.place;
        let choices = location::choices(place.server(), &place.scope);
        let mut rules = Vec::new();
        if !self.import.spend(place.server().block.len(), place) {
            return rules;
        }
        for choice in choices {
            let from = choice.location.block.id;
            let scope = &place.scope;
            rules.push(
                scope
                    .delegate_if_unknown(&choice.when, from)
                    .unwrap_or_else(|| {
                        let inner = self.location(&choice, progress);
                        scope.guard(choice.when.clone(), inner, from)
                    }),
            );
        }
        if !is_complete(&rules) {
            let outside = RequestProgress {
                place: place.outside(),
                ..progress.clone()
            };
            rules.extend(self.content(&outside));
        }
        rules
    }

    /// Applies `rules_for` with the settings of the last `if` whose condition held, as nginx does.
    fn in_branches(
        &mut self,
        progress: &RequestProgress<'a>,
        rules_for: &dyn Fn(&mut Self, &RequestProgress<'a>) -> Vec<ProxyRule>,
    ) -> Vec<ProxyRule> {
        let place = &progress.place;
        let mut branches = &progress.passed[..];
        // Any branch turns `try_files` off. Otherwise only those with settings make a difference.
        while let [first, rest @ ..] = branches
            && place.block().children("try_files").next().is_none()
            && first.block.block.len() == steps(first.block).len()
        {
            branches = rest;
        }
        let mut inside = progress.clone();
        if let Some(current) = &progress.current {
            if place.location().is_some() {
                inside.place = place.in_branch(current.block);
            }
            return rules_for(self, &inside);
        }
        let mut rules = Vec::new();
        for IfBranch { block, when } in branches.iter().rev() {
            inside.place = place.in_branch(block);
            place.scope.report.carried(block.id);
            let inner = rules_for(self, &inside);
            let mut rule = place.scope.guard(when.clone(), inner, block.id);
            rule.is_guard = block.block.iter().any(|directive| {
                !matches!(
                    directive.name(),
                    "add_header" | "expires" | "access_log" | "set"
                )
            });
            rules.push(rule);
        }
        rules.extend(rules_for(self, progress));
        rules
    }

    fn location(
        &mut self,
        choice: &LocationChoice<'a>,
        before: &RequestProgress<'a>,
    ) -> Vec<ProxyRule> {
        let mut progress = before.at(choice);
        progress.place.scope.history.body_limit = Some(response::body_limit(&progress.place));
        let place = &progress.place;
        let block = choice.location.block;
        for location in choice.parents.iter().chain([&choice.location]) {
            place.scope.report.carried(location.block.id);
        }
        if let Some(internal) = place.scope.setting("internal")
            && progress.redirects == 0
        {
            let all = Predicate::constant(true);
            return match place.scope.delegate(&all, internal.id, "") {
                Some(rule) => vec![rule],
                None => {
                    response::respond(self.import, place, OwnResponse::Status(404), internal.id)
                }
            };
        }
        if choice.adds_slash {
            let query = variables::value(&place.scope, "$is_args$args", block.id);
            let url = WordValue::from(choice.location.pattern).join(&query.unwrap_or_default());
            let redirect = OwnResponse::Redirect(301, &url);
            return response::respond(self.import, place, redirect, block.id);
        }
        let mut rules = Vec::new();
        // Requests with other methods skip the steps of the location.
        for limit in block.children("limit_except") {
            let mut methods: Vec<String> = limit.rest(1).to_vec();
            methods
                .iter_mut()
                .for_each(|name| name.make_ascii_uppercase());
            if methods.iter().any(|name| name == "GET") {
                methods.push("HEAD".to_owned());
            }
            let patterns = methods.into_iter().map(Pattern::Exact).collect();
            let when = Predicate::test(Attribute::Method, patterns).not();
            let limited = RequestProgress {
                place: place.in_branch(limit),
                ..progress.clone()
            };
            place.scope.report.carried(limit.id);
            rules.push(place.scope.guard(when, self.content(&limited), limit.id));
        }
        rules.extend(self.run(&steps(block), progress.clone()));
        rules
    }

    /// Returns the rules of a named location; `None` after too many redirects.
    fn jump(
        &mut self,
        location: LocationBlock<'a>,
        before: &RequestProgress<'a>,
    ) -> Option<Vec<ProxyRule>> {
        if before.place.is_named() {
            self.jumps_left = self.jumps_left.checked_sub(1)?;
        }
        let progress = RequestProgress {
            redirects: before.redirects + 1,
            ..before.clone()
        };
        let choice = LocationChoice::new(Predicate::constant(true), location);
        (before.redirects < REDIRECTS_MAX).then(|| self.location(&choice, &progress))
    }

    fn returned(
        &mut self,
        directive: &OldDirective,
        progress: &RequestProgress<'a>,
    ) -> Vec<ProxyRule> {
        let place = &progress.place;
        let report = place.scope.report;
        report.carried(directive.id);
        // `error_page 418 = @other; return 418;` is the usual way to enter another location.
        let pages = place.scope.error_pages();
        let mut redirected = progress.clone();
        let history = &mut redirected.place.scope.history;
        history.has_error_page = !place.scope.is_set_to("recursive_error_pages", "on");
        let mut matching = pages.iter().filter(|page| page.has(directive.word(1)));
        // nginx sends a lower status as it is, and closes the connection for these three.
        let status = directive.word(1).parse::<u16>().unwrap_or(0);
        let is_error = status >= 400 && ![408, 444, 499].contains(&status);
        if let Some(page) = matching.next()
            && is_error
            && directive.words.len() == 2
            && let [.., equals, name] = &page.words[..]
            && equals == "="
            && let Some(location) = LocationBlock::named(place.server(), name)
            && let Some(rules) = self.jump(location, &redirected)
        {
            report.carried(page.id);
            return rules;
        }
        response::returned(self.import, place, directive)
    }

    /// Returns the rules for the requests that a `rewrite` matches.
    fn rewrite(
        &mut self,
        rewrite: &OldDirective,
        later: &[RewriteStep<'a>],
        before: &RequestProgress<'a>,
    ) -> Option<ProxyRule> {
        let when = Predicate::all([before.when(), before.matches(rewrite)]);
        if when.value() == Some(false) {
            return None;
        }
        let scope = &before.place.scope;
        let from = if has_unknown(&before.when()) {
            before.origin(rewrite)
        } else {
            rewrite.id
        };
        if let Some(rule) = scope.delegate_if_unknown(&when, from) {
            return Some(rule);
        }
        let mut progress = before.clone();
        let variables = &mut progress.place.scope.variables;
        variables.capture(rewrite.word(1), false);
        let Some(rules) = self.rewritten(rewrite, later, progress) else {
            let why = "weir cannot build this path, or cannot tell which location matches it";
            return Some(scope.untranslatable(&when, CLOSED, rewrite.id, why));
        };
        scope.report.carried(rewrite.id);
        if let Some(branch) = &before.current {
            scope.report.carried(branch.block.id);
            scope.report.used_by(branch.block.id, rewrite.id);
        }
        Some(scope.guard(when, rules, from))
    }

    fn rewritten(
        &mut self,
        rewrite: &OldDirective,
        later: &[RewriteStep<'a>],
        mut progress: RequestProgress<'a>,
    ) -> Option<Vec<ProxyRule>> {
        let from = rewrite.id;
        let scope = &progress.place.scope;
        let word = rewrite.word(2);
        let keeps_query = !word.ends_with('?');
        let target = variables::value(scope, word.strip_suffix('?').unwrap_or(word), from)?;
        let mut schemes = ["http://", "https://", "$scheme"].into_iter();
        let flag = rewrite.word(3);
        if matches!(flag, "redirect" | "permanent") || schemes.any(|url| word.starts_with(url)) {
            let status = if flag == "permanent" { 301 } else { 302 };
            let url = redirect_url(&progress.place, target, keeps_query, from)?;
            response::redirect(&progress.place.scope, status, &url, from)?;
            return Some(self.in_branches(&progress, &|rules, progress| {
                let redirect = OwnResponse::Redirect(status, &url);
                response::respond(rules.import, &progress.place, redirect, from)
            }));
        }
        let (path, query) = new_target(&target, keeps_query, scope.variables.query())?;
        if progress.redirects >= REDIRECTS_MAX {
            return None;
        }
        let report = scope.report;
        let drops_query = matches!(query, QueryState::Replaced(_));
        progress.place.scope.variables.rewrite(path, query);
        progress.redirects += 1;
        progress.needs_location = true;
        if flag == "break" {
            progress = progress.stop();
        }
        if !flag.is_empty() {
            progress.skip(later);
        }
        let place = &progress.place;
        if progress.needs_location {
            let choices = location::choices(place.server(), &place.scope);
            if choices.iter().any(|choice| has_unknown(&choice.when)) {
                return None;
            }
        }
        report.routine(from, table::DECODED_PATH);
        if drops_query {
            report.different(from, table::QUERY_STAYS);
        }
        Some(if flag.is_empty() {
            self.run(later, progress)
        } else {
            self.after_steps(&progress)
        })
    }

    /// Returns the access rules of a place, and the rules for its content.
    fn content(&mut self, progress: &RequestProgress<'a>) -> Vec<ProxyRule> {
        let place = &progress.place;
        let scope = &place.scope;
        let content = place.content();
        if let Some(rule) = scope.server().delegate.as_ref().and_then(|delegate| {
            let (from, why) = delegate.reason(place, &content)?;
            scope.delegate_all(from, why)
        }) {
            return vec![rule];
        }
        let (status, from) = match content {
            PlaceContent::Proxy(pass) => {
                return proxy::rules(self.import, place, pass, progress.is_path_final);
            }
            PlaceContent::Jump(files, location) => {
                scope.report.carried(files.id);
                let passed = RequestProgress {
                    place: access::after_passing(place, location),
                    ..progress.clone()
                };
                let destination = passed.place.outside().enter(location);
                let mut rules = access::rules_before_jump(self.import, place, &destination.scope);
                if !rules.is_empty() {
                    let text = "rejections here have the response headers of the named location, \
                                or none; address rules of both locations precede authentication";
                    scope.report.different(files.id, text);
                }
                rules.extend(self.jump(location, &passed).unwrap_or_else(|| {
                    let text = format!("too many internal redirects; these requests get {CLOSED}");
                    scope.report.missing(files.id, text);
                    vec![ProxyRule::finish(
                        fixed_response(CLOSED, files.id),
                        files.id,
                    )]
                }));
                return rules;
            }
            PlaceContent::Files(_) | PlaceContent::Handler(_) | PlaceContent::Nothing
                if place.denies_all() =>
            {
                (403, place.id())
            }
            PlaceContent::Files(directive) | PlaceContent::Handler(directive) => {
                (404, without_nginx(place, directive))
            }
            PlaceContent::StatusPage(page) => {
                let text = "weir has /metrics and a dashboard in [admin]; this path gets 404";
                scope.report.different(page.id, text);
                (404, page.id)
            }
            PlaceContent::Nothing => {
                let text = "without a root, nginx serves its built-in directory; weir responds \
                            with 404";
                if place.location().is_some() {
                    scope.report.different(place.id(), text);
                } else {
                    scope.report.different_everywhere(text);
                }
                (404, place.id())
            }
        };
        let mut rules = response::changes(self.import, place, Some(status));
        rules.extend(access::rules(self.import, place));
        rules.push(ProxyRule::finish(fixed_response(status, from), from));
        rules
    }
}

/// Reports content that is not worth keeping nginx for, and returns the directive to blame.
fn without_nginx(place: &RequestPlace<'_>, directive: &OldDirective) -> DirectiveId {
    let report = place.scope.report;
    match place.location() {
        Some(location) if place.is_error_page() => {
            let text = "weir sends this file only as an error page; requests for it get 404";
            report.different(location.block.id, text);
            location.block.id
        }
        _ => {
            let text = "weir serves no files and runs no scripts, so these requests get 404";
            report.missing(directive.id, text);
            directive.id
        }
    }
}

/// Runs a `set`. Returns a rule if the variable changes the request itself.
fn assign(set: &OldDirective, progress: &mut RequestProgress<'_>) -> Option<ProxyRule> {
    let when = progress.when();
    let scope = &mut progress.place.scope;
    if set.word(1) == "$args" {
        let why = "weir cannot change the query";
        return Some(scope.untranslatable(&when, CLOSED, set.id, why));
    }
    let block = progress.current.as_ref().map(|branch| branch.block.id);
    variables::assign(scope, set, &when, block);
    None
}

/// Returns the URL to which a `rewrite` redirects.
fn redirect_url(
    place: &RequestPlace<'_>,
    target: WordValue,
    keeps_query: bool,
    from: DirectiveId,
) -> Option<WordValue> {
    if !keeps_query {
        return Some(target);
    }
    if target.has(&RequestVariable::Target) || target.has(&RequestVariable::Query) {
        let text = "nginx appends the query a second time, and weir does not";
        place.scope.report.different(from, text);
        return Some(target);
    }
    Some(target.join(&variables::value(&place.scope, "$is_args$args", from)?))
}

/// Returns the path and the query after a `rewrite`; `None` if weir cannot build them.
fn new_target(
    target: &WordValue,
    keeps_query: bool,
    before: &QueryState,
) -> Option<(WordValue, QueryState)> {
    let copied = target.strip_suffix(&RequestVariable::Query);
    let own = copied.as_ref().unwrap_or(target);
    own.replacement()?;
    let (path, parameters) = own.split_query();
    let begins_well = path.beginning().starts_with('/')
        || matches!(
            path.parts().first(),
            Some(ValuePart::Group { .. } | ValuePart::Variable(_))
        );
    let query = match (parameters, keeps_query || copied.is_some(), before) {
        (None, true, before) => before.clone(),
        (parameters, false, _) => QueryState::Replaced(parameters.unwrap_or_default()),
        (Some(parameters), true, QueryState::Original) => QueryState::Extended(parameters),
        (Some(_), true, _) => return None,
    };
    let repeats_query = keeps_query && copied.is_some();
    (begins_well && !repeats_query).then_some((path, query))
}
