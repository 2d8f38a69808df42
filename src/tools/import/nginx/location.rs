//! The way of a request through a server: `set`, `if`, `rewrite` and `return`, the choice of a
//! location, the same directives there, and then its access rules and its content.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::rc::Rc;

use super::scope::{NginxScope, ValueTest};
use super::{NginxImport, access, proxy, response, table};
use crate::directive::OldDirective;
use crate::document::TomlKeys;
use crate::keys::{self, CLOSED, answer, has_group, has_only};
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Predicate};
use crate::report::{DirectiveId, is_among};
use crate::routes::{ProxyRule, RuleEffect};

pub(super) const NO_FILES: &str = "weir serves no files, so these requests get 404; keep a web \
                                   server for them on another port, and give the route its group";

/// Maximum number of internal redirects of a request.
const JUMPS_MAX: usize = 3;

/// A location with the condition under which it is chosen, if no earlier one is.
#[derive(Clone)]
struct LocationChoice<'a> {
    when: Predicate,
    /// The location after those around it.
    path: Vec<&'a OldDirective>,
    /// True for the path that lacks only the final slash, to which nginx redirects.
    adds_slash: bool,
}

/// The blocks that a request has entered.
#[derive(Clone)]
pub(super) struct RequestPlace<'a> {
    pub(super) scope: NginxScope<'a>,
    /// The server, the locations, and the `if` or `limit_except`.
    pub(super) blocks: Vec<&'a OldDirective>,
    /// True after a `rewrite` with `break`.
    pub(super) is_rewritten: bool,
    jumps: usize,
}

struct ServerRules<'a, 'i> {
    import: &'i mut NginxImport<'a>,
    /// The place in the server itself.
    start: RequestPlace<'a>,
    choices: Rc<[LocationChoice<'a>]>,
}

pub(super) fn server_rules<'a>(
    import: &mut NginxImport<'a>,
    server: &'a OldDirective,
    scope: NginxScope<'a>,
) -> Vec<ProxyRule> {
    let (early, late) = choices(server);
    let mut place = RequestPlace {
        scope,
        blocks: vec![server],
        is_rewritten: false,
        jumps: 0,
    };
    let mut own = ServerRules {
        import,
        start: place.clone(),
        choices: [early, late].concat().into(),
    };
    let mut rules = Vec::new();
    own.steps(
        &server.block,
        &Predicate::constant(true),
        &mut place,
        &mut rules,
    );
    own.start = place;
    for choice in own.choices.clone().iter() {
        let from = choice.path[choice.path.len() - 1].id;
        let inner = own.location(choice, 0);
        rules.push(ProxyRule::guard(
            choice.when.clone(),
            RuleEffect::Enter(inner.into()),
            from,
        ));
    }
    if !rules
        .iter()
        .any(|it| it.is_guard && it.when.value() == Some(true))
    {
        rules.extend(own.content(&own.start.clone()));
    }
    rules
}

/// Returns the modifier and the pattern of a location.
pub(super) fn pattern_of(location: &OldDirective) -> (&str, &str) {
    if location.words.len() > 2 {
        return (location.word(1), location.word(2));
    }
    let word = location.word(1);
    let modifier = ["=", "^~", "~*", "~", "@"]
        .into_iter()
        .find(|it| word.starts_with(it));
    word.split_at(modifier.map_or(0, str::len))
}

/// Returns the locations of a block in the order of nginx: those that end the search (exact ones,
/// `^~`, expressions), and those that count only if no expression further out matches.
fn choices<'a>(block: &'a OldDirective) -> (Vec<LocationChoice<'a>>, Vec<LocationChoice<'a>>) {
    let of_kind = |kinds: &[&str]| -> Vec<&'a OldDirective> {
        let all = block.children("location");
        all.filter(|it| kinds.contains(&pattern_of(it).0)).collect()
    };
    let choice = |when, location| LocationChoice {
        when,
        path: vec![location],
        adds_slash: false,
    };
    let inside = |outer: &'a OldDirective, when: &Predicate, inner: Vec<LocationChoice<'a>>| {
        let wrapped = inner.into_iter().map(|it| LocationChoice {
            when: Predicate::all([when.clone(), it.when]),
            path: [&[outer], &it.path[..]].concat(),
            adds_slash: it.adds_slash,
        });
        wrapped.collect::<Vec<_>>()
    };
    let prefix = |it: &OldDirective| Predicate::path(Pattern::Prefix(pattern_of(it).1.to_owned()));
    let (mut early, mut late) = (exact_choices(&of_kind(&["=", "", "^~"])), Vec::new());
    let (mut prefixes, expressions) = (of_kind(&["", "^~"]), of_kind(&["~", "~*"]));
    prefixes.sort_by_key(|it| Reverse(pattern_of(it).1.len()));
    // Inside a location, `^~` stops only the expressions beside it.
    let mut stoppers = Vec::new();
    for (at, location) in prefixes.iter().enumerate() {
        let (modifier, text) = pattern_of(location);
        let is_chosen = || {
            let longer = prefixes[..at]
                .iter()
                .filter(|it| pattern_of(it).1.starts_with(text));
            Predicate::all([
                prefix(location),
                Predicate::any(longer.map(|it| prefix(it))).not(),
            ])
        };
        let (mut first, mut rest) = choices(location);
        rest = inside(location, &Predicate::constant(true), rest);
        rest.push(choice(Predicate::constant(true), location));
        first = inside(location, &Predicate::constant(true), first);
        if modifier == "^~" && !expressions.is_empty() {
            if block.name() == "server" {
                first.append(&mut rest);
            } else {
                stoppers.push(is_chosen());
            }
        }
        let within = |when: &Predicate, it: LocationChoice<'a>| LocationChoice {
            when: Predicate::all([when.clone(), it.when]),
            ..it
        };
        if !first.is_empty() {
            let when = is_chosen();
            early.extend(first.into_iter().map(|it| within(&when, it)));
        }
        late.extend(rest.into_iter().map(|it| within(&prefix(location), it)));
    }
    for location in expressions {
        let (modifier, text) = pattern_of(location);
        let matches = Predicate::regex(&Attribute::Path, text, modifier == "~*");
        let when = Predicate::all([matches, Predicate::any(stoppers.clone()).not()]);
        early.extend(inside(location, &when, choices(location).0));
        early.push(choice(when, location));
    }
    (early, late)
}

/// Returns the choices for whole paths among locations without expressions.
fn exact_choices<'a>(locations: &[&'a OldDirective]) -> Vec<LocationChoice<'a>> {
    let paths: HashSet<&str> = locations.iter().map(|it| pattern_of(it).1).collect();
    let mut choices = Vec::new();
    for location in locations {
        let mut add = |path: &str, adds_slash| {
            choices.push(LocationChoice {
                when: Predicate::path(Pattern::Exact(path.to_owned())),
                path: vec![location],
                adds_slash,
            })
        };
        let (modifier, path) = pattern_of(location);
        if modifier == "=" {
            add(path, false);
        }
        if let Some(bare) = path.strip_suffix('/')
            && !bare.is_empty()
            && !paths.contains(bare)
            && location
                .block
                .iter()
                .any(|it| is_among(it.name(), "*_pass"))
        {
            add(bare, true);
        }
    }
    choices
}

impl<'a> RequestPlace<'a> {
    fn enter(&self, block: &'a OldDirective) -> RequestPlace<'a> {
        let mut inner = self.clone();
        inner.scope = self.scope.enter(&block.block);
        inner.blocks.push(block);
        self.scope.report.carried(block.id);
        if let ("location", (modifier @ ("~" | "~*"), text)) = (block.name(), pattern_of(block)) {
            inner.scope.capture(text, modifier == "~*");
        }
        inner
    }

    pub(super) fn server(&self) -> &'a OldDirective {
        self.blocks[0]
    }

    pub(super) fn location(&self) -> Option<&'a OldDirective> {
        self.blocks
            .iter()
            .copied()
            .rfind(|it| it.name() == "location")
    }

    pub(super) fn id(&self) -> DirectiveId {
        self.blocks[self.blocks.len() - 1].id
    }

    /// Returns a directive that inner locations do not inherit.
    fn own(&self, names: &str) -> Option<&'a OldDirective> {
        let start = self.blocks.iter().rposition(|it| it.name() == "location");
        let mut all = self.blocks[start.unwrap_or(0)..]
            .iter()
            .flat_map(|it| &it.block);
        all.rfind(|it| is_among(it.name(), names))
    }
}

impl<'a> ServerRules<'a, '_> {
    fn location(&mut self, choice: &LocationChoice<'a>, jumps: usize) -> Vec<ProxyRule> {
        let mut place = RequestPlace {
            jumps,
            ..self.start.clone()
        };
        for location in &choice.path {
            place = place.enter(location);
        }
        let location = choice.path[choice.path.len() - 1];
        let (from, report) = (location.id, place.scope.report);
        if choice.adds_slash {
            let url = format!("{}{{query}}", pattern_of(location).1);
            let keys = keys::redirect(301, &url, None, from, report);
            return response::finish(
                self.import,
                &place,
                keys.unwrap_or_else(|| answer(CLOSED, from)),
            );
        }
        if let Some(internal) = place.scope.setting("internal").filter(|_| jumps == 0) {
            report.different(
                internal.id,
                "clients get 404; weir does not follow X-Accel-Redirect",
            );
            for directive in &location.block {
                report.not_needed(directive.id, "clients cannot reach this location");
            }
            return response::finish(self.import, &place, answer(404, internal.id));
        }
        let mut rules = Vec::new();
        // Requests with other methods pass no `rewrite`, `if` or `return` of the location.
        for block in location.children("limit_except") {
            let head = block.has("GET").then_some("HEAD".to_owned());
            let methods = block
                .rest(1)
                .iter()
                .map(|it| it.to_ascii_uppercase())
                .chain(head);
            let when =
                Predicate::test(Attribute::Method, methods.map(Pattern::Exact).collect()).not();
            let inner = RuleEffect::Enter(self.content(&place.enter(block)).into());
            rules.push(ProxyRule::guard(when, inner, block.id));
        }
        self.steps(
            &location.block,
            &Predicate::constant(true),
            &mut place,
            &mut rules,
        );
        if !rules.iter().any(|it| it.when.value() == Some(true)) {
            rules.extend(self.after_steps(&place));
        }
        rules
    }

    /// Returns the rules for requests that stay in a location. Of its `if` blocks with settings,
    /// the last whose condition holds applies.
    fn after_steps(&mut self, place: &RequestPlace<'a>) -> Vec<ProxyRule> {
        let mut rules = Vec::new();
        let innermost = place.blocks.last().filter(|it| it.name() == "location");
        for block in innermost.iter().flat_map(|it| it.block.iter().rev()) {
            let has_settings = block
                .block
                .iter()
                .any(|it| !is_among(it.name(), "set rewrite break"));
            if block.name() != "if" || !has_settings || block.children("return").next().is_some() {
                continue;
            }
            let when = condition(block, &place.scope);
            let inner = RuleEffect::Enter(self.content(&place.enter(block)).into());
            rules.push(ProxyRule {
                is_guard: block
                    .block
                    .iter()
                    .any(|it| !is_among(it.name(), "add_header expires access_log set")),
                ..ProxyRule::new(when, inner, block.id)
            });
        }
        rules.extend(self.content(place));
        rules
    }

    /// Adds the rules for `set`, `if`, `rewrite`, `return` and `break`.
    fn steps(
        &mut self,
        block: &'a [OldDirective],
        when: &Predicate,
        place: &mut RequestPlace<'a>,
        rules: &mut Vec<ProxyRule>,
    ) {
        let report = place.scope.report;
        for directive in block {
            let from = directive.id;
            let enter = |when, inner: Vec<ProxyRule>| {
                ProxyRule::guard(when, RuleEffect::Enter(inner.into()), from)
            };
            match directive.name() {
                "set" => {
                    report.carried(from);
                    let cases = place.scope.cases(directive.word(2));
                    place
                        .scope
                        .set(directive.word(1).trim_start_matches('$'), when, cases);
                }
                "if" if when.value() == Some(true) => {
                    let when = condition(directive, &place.scope);
                    let mut inner = place.enter(directive);
                    inner.scope.groups_of = inner
                        .scope
                        .groups_of
                        .filter(|_| !directive.words.iter().any(|it| it.contains('~')));
                    self.steps(&directive.block, &when, &mut inner, rules);
                    place.scope.adopt_variables(&inner.scope);
                }
                "return" => rules.push(enter(
                    when.clone(),
                    response::returned(self.import, place, directive),
                )),
                "rewrite" => {
                    let matches = Predicate::regex(&Attribute::Path, directive.word(1), false);
                    let mut rule = enter(
                        Predicate::all([when.clone(), matches]),
                        self.rewritten(directive, place),
                    );
                    // replace_path leaves other paths alone, so one route does for all.
                    if is_only_rewrite(directive, place) {
                        rule.when = when.clone();
                    }
                    rules.push(rule);
                }
                "break" if place.location().is_some() => {
                    report.carried(from);
                    rules.push(enter(when.clone(), self.after_steps(place)));
                }
                _ => {}
            }
        }
    }

    /// Returns the rules for the requests that a `rewrite` matches.
    fn rewritten(&mut self, rewrite: &OldDirective, place: &RequestPlace<'a>) -> Vec<ProxyRule> {
        let (from, pattern, flag) = (rewrite.id, rewrite.word(1), rewrite.word(3));
        let mut place = place.clone();
        let report = place.scope.report;
        place.scope.capture(pattern, false);
        let target = place.scope.text(rewrite.word(2).trim_end_matches('?'));
        let is_url = target
            .as_ref()
            .is_some_and(|it| is_among(it, "http://* https://* {scheme}*"));
        let rules = target.and_then(|target| {
            if is_url || is_among(flag, "redirect permanent") {
                let status = if flag == "permanent" { 301 } else { 302 };
                let has_query =
                    rewrite.word(2).ends_with('?') || is_among(&target, "*{query} *{request_uri}");
                let url = if has_query {
                    target
                } else {
                    target + "{query}"
                };
                let keys = keys::redirect(status, &url, Some(pattern), from, report)?;
                return Some(response::finish(self.import, &place, keys));
            }
            let with = target.trim_end_matches("{query}");
            if !has_only(with, "") || place.jumps >= JUMPS_MAX {
                return None;
            }
            let mut rules = vec![ProxyRule::change(
                keys::replace_path(pattern, with, from),
                from,
            )];
            if flag == "break" && place.location().is_some() {
                place.is_rewritten = true;
                rules.extend(self.after_steps(&place));
            } else {
                rules.extend(self.jump(with, place.jumps + 1)?);
            }
            report.carried(from);
            if rewrite.word(2).ends_with('?') || flag.is_empty() {
                report.different(from, "weir keeps the query, and changes a path only once");
            }
            Some(rules)
        });
        rules.unwrap_or_else(|| {
            let text = format!(
                "weir cannot make this address, or tell its location; these requests get {CLOSED}; \
                 write a route with request.replace_path or redirect"
            );
            report.missing(from, text);
            vec![ProxyRule::finish(answer(CLOSED, from), from)]
        })
    }

    /// Returns the rules of the location for a new path; `None` if that depends on its groups.
    fn jump(&mut self, target: &str, jumps: usize) -> Option<Vec<ProxyRule>> {
        let path = target.split('?').next()?;
        let paths = match path.split_once('$').filter(|_| has_group(path)) {
            Some((beginning, _)) => Pattern::Prefix(beginning.to_owned()),
            None => Pattern::Exact(path.to_owned()),
        };
        for choice in self.choices.clone().iter() {
            if choice.when.value_for_paths(&paths)? {
                return self.has_room().then(|| self.location(choice, jumps));
            }
        }
        Some(self.content(&self.start.clone()))
    }

    fn has_room(&mut self) -> bool {
        self.import.blocks_left = self.import.blocks_left.saturating_sub(1);
        self.import.blocks_left > 0
    }

    /// Returns the access rules of a place, and those for its content.
    fn content(&mut self, place: &RequestPlace<'a>) -> Vec<ProxyRule> {
        let (scope, from) = (&place.scope, place.id());
        if !self.has_room() {
            scope.report.missing(
                from,
                format!("too many locations; this one answers {CLOSED}"),
            );
            return Vec::new();
        }
        let mut rules = access::rules(self.import, place);
        if rules
            .iter()
            .any(|it| matches!(it.effect, RuleEffect::Finish(_)) && it.when.value() == Some(true))
            && place.own("proxy_pass grpc_pass").is_none()
        {
            return rules;
        }
        let files = place.own("try_files");
        if let Some(files) = files {
            let text = "weir serves no files, so all requests go where the last argument leads; \
                        keep a web server on another port for the files";
            scope.report.missing(files.id, text);
            let last = files.words.last().map_or("", |it| it);
            let mut named = place
                .server()
                .children("location")
                .filter(|it| it.word(1) == last);
            if let Some(location) = named
                .next()
                .filter(|_| last.starts_with('@') && place.jumps < JUMPS_MAX)
            {
                let choice = LocationChoice {
                    when: Predicate::constant(true),
                    path: vec![location],
                    adds_slash: false,
                };
                rules.extend(self.location(&choice, place.jumps + 1));
                return rules;
            }
        }
        if let Some(pass) = place
            .own("proxy_pass grpc_pass")
            .filter(|_| files.is_none())
        {
            rules.extend(proxy::rules(self.import, place, pass));
            return rules;
        }
        let keys = without_backend(place);
        rules.extend(response::finish(self.import, place, keys));
        rules
    }
}

/// Returns the answer for a place whose content weir cannot make.
fn without_backend(place: &RequestPlace<'_>) -> TomlKeys {
    let (scope, from, files) = (&place.scope, place.id(), place.own("try_files"));
    let (mut status, mut cause) = (404, from);
    if let Some(handler) = place.own(table::HANDLERS) {
        scope
            .report
            .look_up(handler, handler.name(), table::ENTRIES);
        scope
            .report
            .missing(handler.id, format!("these requests get {CLOSED}"));
        (status, cause) = (CLOSED, handler.id);
    } else if let Some(page) = place.own("stub_status") {
        scope.report.different(
            page.id,
            "weir has /metrics and a dashboard in [admin]; this path gets 404",
        );
    } else {
        let root = scope.all("root alias");
        for directive in root.iter().chain(&scope.all("index")).chain(&files) {
            scope.report.missing(directive.id, NO_FILES);
            cause = directive.id;
        }
        if root.is_empty() && place.location().is_some() {
            scope.report.missing(from, NO_FILES);
        }
    }
    answer(status, cause)
}

/// Reports whether a `rewrite` with `break` is all that decides about the path in its location.
fn is_only_rewrite(rewrite: &OldDirective, place: &RequestPlace<'_>) -> bool {
    let own = place.location().map_or(&[][..], |it| &it.block);
    let mut steps = own
        .iter()
        .filter(|it| is_among(it.name(), "rewrite return if"));

    steps.all(|it| it.id == rewrite.id)
        && rewrite.word(3) == "break"
        && rewrite.word(2).starts_with(['/', '$'])
        && !rewrite.word(2).starts_with("$scheme")
        && place
            .own("proxy_pass")
            .is_some_and(|it| it.word(1).matches('/').count() == 2)
}

/// Returns the condition of an `if`.
fn condition(block: &OldDirective, scope: &NginxScope<'_>) -> Predicate {
    let mut words: Vec<&str> = block.rest(1).iter().map(String::as_str).collect();
    if let Some(last) = words.pop().map(|it| it.strip_suffix(')').unwrap_or(it)) {
        words.extend(Some(last).filter(|it| !it.is_empty()));
    }
    if let Some(first) = words.first_mut() {
        *first = first.strip_prefix('(').unwrap_or(first);
    }
    let words = words.strip_prefix(&[""]).unwrap_or(&words);
    let holds = |variable: &str, test| scope.holds(&scope.cases(variable), test, block.id);
    let (operator, result) = match *words {
        ["$invalid_referer"] => return access::invalid_referer(scope),
        [variable] if variable.starts_with("$http_") => {
            ("!", holds(variable, ValueTest::Equals("")))
        }
        [variable] => {
            let is_false = ["", "0"].map(|it| holds(variable, ValueTest::Equals(it)));
            ("!", Predicate::any(is_false))
        }
        [operator, _] if is_among(operator, "-* !-*") => {
            scope
                .report
                .missing(block.id, "weir looks at no files; none counts as present");
            (operator, Predicate::constant(false))
        }
        [variable, operator @ ("=" | "!="), value] => match scope.text(value) {
            Some(value) if has_only(&value, "") => {
                let test = ValueTest::Equals(&value);
                (
                    operator,
                    scope.holds(&scope.cases(variable), test, block.id),
                )
            }
            _ => return Predicate::Unknown,
        },
        [variable, operator @ ("~" | "~*" | "!~" | "!~*"), expression] => {
            let ignores_case = operator.ends_with('*');
            (
                operator,
                holds(
                    variable,
                    ValueTest::Matches {
                        expression,
                        ignores_case,
                    },
                ),
            )
        }
        _ => return Predicate::Unknown,
    };
    if operator.starts_with('!') {
        result.not()
    } else {
        result
    }
}
