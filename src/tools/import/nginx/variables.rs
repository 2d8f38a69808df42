//! Evaluates the variables in a word.
//!
//! A variable has cases, and the first one whose condition holds gives its value. That describes
//! `map`, `geo` and a `set` inside an `if` alike.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use weir_nginx::{RequestVariable, WordPiece, pcre, pieces};

use super::access;
use super::condition::{self, ValueTest};
use super::parse::UNREAD_INCLUDE;
use super::scope::NginxScope;
use super::value::{ValuePart, WordValue};
use crate::directive::OldDirective;
use crate::keys::has_group;
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Predicate};
use crate::report::DirectiveId;

/// A value and its condition. The last case of a list has the condition `true`.
#[derive(Clone)]
pub(super) struct ValueCase {
    pub(super) when: Predicate,
    pub(super) value: WordValue,
}

/// The variables at one point of a request's way through a server.
#[derive(Clone)]
pub(super) struct ScopeVariables<'a> {
    /// The `map` and `geo` blocks, by the name of their variable.
    maps: Rc<HashMap<String, &'a OldDirective>>,
    assigned: Rc<HashMap<String, Rc<AssignedValue>>>,
    /// The values of `$1` and so on; `None` if they are unknown.
    groups: Option<Rc<[WordValue]>>,
    /// Whether a block around this point uses a `map` with a regex, whose match replaces `$1`.
    has_regex_map: bool,
    /// `$uri`.
    path: WordValue,
    query: QueryState,
}

/// The effect of `rewrite` on the query.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum QueryState {
    Original,
    /// These parameters precede those of the client.
    Extended(WordValue),
    Replaced(WordValue),
}

struct AssignedValue {
    cases: Vec<ValueCase>,
    /// The directives that contribute to the value.
    sources: Vec<DirectiveId>,
}

struct WordEvaluation<'s, 'a> {
    scope: &'s NginxScope<'a>,
    /// The directive that has the word.
    from: DirectiveId,
    sources: Vec<DirectiveId>,
    /// The number of maps that are being evaluated.
    depth: usize,
    /// The number of cases that may still be created. Maps can multiply each other.
    room: usize,
}

/// The order in which nginx tries the keys of a `map` or `geo`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum KeyRank {
    Exact,
    /// A network or a leading wildcard. The number is lower for a more specific one.
    Range(usize),
    TrailingWildcard(usize),
    Regex,
    Default,
}

const CASES_MAX: usize = 20_000;
const ASSIGNED_CASES_MAX: usize = 64;
const VALUE_BYTES_MAX: usize = 64 << 10;
const MAPS_DEPTH_MAX: usize = 4;
/// A key that ignores case needs a regex, and weir limits the total size of those.
const CASELESS_KEYS_MAX: usize = 1000;

impl<'a> ScopeVariables<'a> {
    pub(super) fn new(block: &'a [OldDirective]) -> ScopeVariables<'a> {
        let maps = block
            .iter()
            .filter(|directive| matches!(directive.name(), "map" | "geo"))
            .filter_map(|map| Some((variable_name(map.words.last()?), map)));
        ScopeVariables {
            maps: Rc::new(maps.collect()),
            assigned: Rc::default(),
            groups: None,
            has_regex_map: false,
            path: RequestVariable::Path.into(),
            query: QueryState::Original,
        }
    }

    /// Notes which maps the directives of a block use.
    pub(super) fn enter(&mut self, block: &[OldDirective]) {
        let own = block
            .iter()
            .filter(|directive| !matches!(directive.name(), "server" | "location" | "map"));
        self.has_regex_map = self.has_regex_map || self.reach_regex_map(own.collect());
    }

    fn reach_regex_map<'d>(&'d self, mut directives: Vec<&'d OldDirective>) -> bool {
        let mut seen = HashSet::new();
        while let Some(directive) = directives.pop() {
            directives.extend(&directive.block);
            for name in directive.words.iter().flat_map(|word| variable_names(word)) {
                if let Some(&map) = self.maps.get(&name)
                    && seen.insert(name)
                {
                    if map.block.iter().any(|key| key.name().starts_with('~')) {
                        return true;
                    }
                    directives.push(map);
                }
            }
        }
        false
    }

    /// Reports whether a word has a `map` of several request values, which no route can test.
    pub(super) fn has_compound_map(&self, word: &str) -> bool {
        let mut maps = variable_names(word).filter_map(|name| self.maps.get(&name));
        maps.any(|map| {
            let sources = variable_names(map.word(1)).map(|name| RequestVariable::named(&name));
            sources
                .filter(|source| *source != RequestVariable::Unknown)
                .count()
                > 1
        })
    }

    pub(super) fn path(&self) -> &WordValue {
        &self.path
    }

    pub(super) fn has_original_path(&self) -> bool {
        self.path.variable() == Some(&RequestVariable::Path)
    }

    pub(super) fn query(&self) -> &QueryState {
        &self.query
    }

    pub(super) fn rewrite(&mut self, path: WordValue, query: QueryState) {
        self.path = path;
        self.query = query;
    }

    /// Returns true if a word is a variable that `set` or the like has given a value.
    pub(super) fn is_assigned(&self, word: &str) -> bool {
        word.starts_with('$') && self.assigned.contains_key(&variable_name(word))
    }

    /// Gives a variable one value for all requests.
    pub(super) fn define(&mut self, name: &str, value: WordValue, source: Option<DirectiveId>) {
        let assigned = AssignedValue {
            cases: only(value),
            sources: Vec::from_iter(source),
        };
        Rc::make_mut(&mut self.assigned).insert(variable_name(name), Rc::new(assigned));
    }

    /// Sets the numbered and named groups after a regex has matched the current path.
    pub(super) fn capture(&mut self, regex: &str, ignores_case: bool) {
        let flag = if ignores_case { "(?i)" } else { "" };
        let text: Rc<str> = format!("{flag}{}", pcre::translate(regex)).into();
        self.groups = None;
        let Ok(compiled) = weir_config::compile_regex(&text) else {
            return;
        };
        let mut groups = Vec::new();
        for (number, name) in compiled.capture_names().enumerate() {
            let value = if let Some(path) = self.path.constant() {
                let found = compiled.captures(path.as_bytes());
                let group = found.and_then(|found| path.get(found.get(number)?.range()));
                group.unwrap_or_default().into()
            } else if self.has_original_path() && number < 10 {
                let regex = Rc::clone(&text);
                WordValue::from_iter([ValuePart::Group { regex, number }])
            } else {
                RequestVariable::Unknown.into()
            };
            if let Some(name) = name {
                self.define(name, value.clone(), None);
            }
            groups.push(value);
        }
        self.groups = Some(groups.into());
    }

    /// Forgets the numbered groups, which every further regex overwrites even if it fails.
    pub(super) fn forget_groups(&mut self) {
        self.groups = None;
    }
}

/// Returns the values of a word of the directive `from`.
pub(super) fn cases(scope: &NginxScope<'_>, word: &str, from: DirectiveId) -> Vec<ValueCase> {
    let mut evaluation = WordEvaluation::new(scope, from);
    let cases = evaluation.word(word);
    for source in evaluation.sources {
        scope.report.carried(source);
        scope.report.used_by(source, from);
    }
    cases
}

/// Returns the value of a word if it does not depend on conditions.
pub(super) fn value(scope: &NginxScope<'_>, word: &str, from: DirectiveId) -> Option<WordValue> {
    let [case] = <[ValueCase; 1]>::try_from(cases(scope, word, from)).ok()?;
    Some(case.value)
}

/// Returns the value of a word if it is the same for all requests.
pub(super) fn constant(scope: &NginxScope<'_>, word: &str, from: DirectiveId) -> Option<String> {
    Some(value(scope, word, from)?.constant()?.to_owned())
}

/// Runs a `set` for the requests that meet the condition of the `if` block around it.
pub(super) fn assign(
    scope: &mut NginxScope<'_>,
    set: &OldDirective,
    when: &Predicate,
    block: Option<DirectiveId>,
) {
    let name = variable_name(set.word(1));
    let mut evaluation = WordEvaluation::new(scope, set.id);
    let mut cases = evaluation.word(set.word(2));
    if when.value() != Some(true) {
        for case in &mut cases {
            case.when = Predicate::all([when.clone(), case.when.clone()]).bounded();
        }
        if scope.variables.assigned.contains_key(&name) || scope.variables.maps.contains_key(&name)
        {
            cases.extend(evaluation.variable(&name));
        } else {
            cases.extend(only(WordValue::default()));
        }
        if cases.len() > ASSIGNED_CASES_MAX {
            cases = unknown();
        }
    }
    let mut sources = evaluation.sources;
    sources.extend(block.into_iter().chain([set.id]));
    sources.sort_unstable();
    sources.dedup();
    let assigned = Rc::new(AssignedValue { cases, sources });
    Rc::make_mut(&mut scope.variables.assigned).insert(name, assigned);
}

/// Returns the cases with conditions that exclude each other.
pub(super) fn exclusive(cases: &[ValueCase]) -> Vec<ValueCase> {
    let mut earlier = Predicate::constant(false);
    let mut result = Vec::new();
    for case in cases {
        result.push(ValueCase {
            when: Predicate::all([case.when.clone(), earlier.clone().not()]),
            value: case.value.clone(),
        });
        earlier = Predicate::any([earlier, case.when.clone()]);
    }
    result
}

impl<'s, 'a> WordEvaluation<'s, 'a> {
    fn new(scope: &'s NginxScope<'a>, from: DirectiveId) -> WordEvaluation<'s, 'a> {
        WordEvaluation {
            scope,
            from,
            sources: Vec::new(),
            depth: 0,
            room: 10 * CASES_MAX,
        }
    }

    fn word(&mut self, word: &str) -> Vec<ValueCase> {
        let mut result = only(WordValue::default());
        let mut pieces = pieces(word).into_iter().peekable();
        while let Some(piece) = pieces.next() {
            let before_query = match piece {
                WordPiece::Text(text) => text.strip_suffix('?'),
                WordPiece::Variable(name, _) => (name == "is_args").then_some(""),
            };
            let next = match (before_query, piece) {
                (Some(text), _) if pieces.next_if(is_args).is_some() => {
                    only(WordValue::from(text).join(&self.built_in(RequestVariable::Query)))
                }
                (_, WordPiece::Text(text)) => only(text.into()),
                (_, WordPiece::Variable(name, _)) => self.variable(&variable_name(name)),
            };
            let count = result.len() * next.len();
            let mut all = result.iter().chain(&next);
            if count > CASES_MAX.min(self.room)
                || all.any(|case| case.value.size() > VALUE_BYTES_MAX)
            {
                return unknown();
            }
            self.room -= count;
            result = result
                .iter()
                .flat_map(|left| {
                    next.iter().map(move |right| ValueCase {
                        when: Predicate::all([left.when.clone(), right.when.clone()]),
                        value: left.value.join(&right.value),
                    })
                })
                .collect();
        }
        result
    }

    fn variable(&mut self, name: &str) -> Vec<ValueCase> {
        let scope = self.scope;
        if let Some(assigned) = scope.variables.assigned.get(name) {
            self.sources.extend(&assigned.sources);
            return assigned.cases.clone();
        }
        if let Some(map) = scope.variables.maps.get(name) {
            if self.depth >= MAPS_DEPTH_MAX || self.room == 0 {
                return unknown();
            }
            self.depth += 1;
            let cases = self.map(map);
            self.depth -= 1;
            return cases;
        }
        if let Ok(number) = name.parse::<usize>() {
            if scope.variables.has_regex_map && scope.variables.groups.is_some() {
                let text = "in nginx, a map whose regex matches first replaces or empties $1 to \
                            $9; weir keeps the groups of the path";
                scope.report.different(self.from, text);
            }
            return match &scope.variables.groups {
                Some(groups) => only(groups.get(number).cloned().unwrap_or_default()),
                None => unknown(),
            };
        }
        let is_tls = Predicate::test(Attribute::Scheme, vec![Pattern::Exact("https".to_owned())]);
        match name {
            "https" => or_empty(is_tls, "on".into()),
            "ssl_protocol" => {
                let version = WordValue::from("TLSv1.").join(&RequestVariable::Unknown.into());
                or_empty(is_tls, version)
            }
            // weir accepts no early data.
            "ssl_early_data" => only(WordValue::default()),
            "is_args" => {
                let args = only(self.built_in(RequestVariable::Args));
                let is_empty = condition::holds(scope, &args, ValueTest::Equals(""), self.from);
                or_empty(is_empty.not(), "?".into())
            }
            "invalid_referer" => or_empty(access::invalid_referer(scope, self.from), "1".into()),
            _ => only(self.built_in(RequestVariable::named(name))),
        }
    }

    fn built_in(&self, variable: RequestVariable) -> WordValue {
        let variables = &self.scope.variables;
        match variable {
            RequestVariable::Path => variables.path.clone(),
            RequestVariable::Args | RequestVariable::Query | RequestVariable::Arg(_)
                if variables.query != QueryState::Original =>
            {
                match &variables.query {
                    QueryState::Replaced(query) if query.is_empty() => WordValue::default(),
                    _ => RequestVariable::Unknown.into(),
                }
            }
            other => other.into(),
        }
    }

    /// Returns the cases of a `map` or `geo`.
    fn map(&mut self, map: &OldDirective) -> Vec<ValueCase> {
        let Some(mut entries) = self.entries(map) else {
            let text = "weir cannot evaluate this variable";
            if self.scope.server().delegate.is_none() {
                self.scope.report.missing(map.id, text);
            }
            return unknown();
        };
        self.sources.push(map.id);
        let default = map.children("default").last();
        let fallback = default.map_or("", |entry| entry.word(1));
        entries.push((KeyRank::Default, Predicate::constant(true), fallback));
        entries.sort_by(|left, right| left.0.cmp(&right.0));
        let mut cases = Vec::new();
        // The keys of a long list mostly have one value, and then fit into one test.
        for run in entries.chunk_by(|left, right| left.2 == right.2) {
            let when = Predicate::any(run.iter().map(|(_, when, _)| when.clone()));
            let word = run[0].2;
            // Such groups are those of the key.
            let values = if has_group(word) {
                unknown()
            } else {
                self.word(word)
            };
            cases.extend(values.into_iter().map(|case| ValueCase {
                when: Predicate::all([when.clone(), case.when]),
                value: case.value,
            }));
        }
        cases
    }

    /// Returns the rank, the condition and the value of each key of a `map` or `geo`.
    fn entries<'m>(&mut self, map: &'m OldDirective) -> Option<Vec<(KeyRank, Predicate, &'m str)>> {
        let mut keys = map.block.iter();
        if keys.any(|entry| entry.name() == UNREAD_INCLUDE) {
            return None;
        }
        let mut entries: Vec<&OldDirective> = map.block.iter().collect();
        entries.retain(|entry| entry.name() != "default");
        if map.name() == "geo" {
            if map.words.len() > 2 && map.word(1) != "$remote_addr" {
                return None;
            }
            // Of two entries for one network, the later one applies.
            let networks = entries.iter().rev().map(|entry| {
                let pattern @ Pattern::Network(network) = Pattern::network(entry.name())? else {
                    return None;
                };
                let when = access::client_test(self.scope, pattern, map.id);
                Some((
                    KeyRank::Range(128 - usize::from(network.prefix_len())),
                    when,
                    entry.word(1),
                ))
            });
            return networks.collect();
        }
        // nginx keeps the value from the first use, which may have been before a rewrite.
        let variables = &self.scope.variables;
        let is_rewritten =
            !variables.has_original_path() || variables.query != QueryState::Original;
        if is_rewritten && pieces(map.word(1)).iter().any(is_changed_by_rewrite) {
            return None;
        }
        let source = self.word(map.word(1));
        let mut result = Vec::new();
        for entry in entries.iter().filter(|entry| entry.words.len() == 2) {
            self.room = self.room.checked_sub(source.len())?;
            let (rank, when) = self.key(map, entry.name(), &source);
            result.push((rank, when, entry.word(1)));
        }
        Some(result)
    }

    fn key(&self, map: &OldDirective, key: &str, source: &[ValueCase]) -> (KeyRank, Predicate) {
        let scope = self.scope;
        if let Some(regex) = key.strip_prefix('~') {
            let test = ValueTest::regex_with_flag(regex);
            let mut when = condition::holds(scope, source, test, map.id);
            // nginx tries no regex on an empty value.
            if test.pattern().is_some_and(|pattern| pattern.matches("")) {
                let is_empty = condition::holds(scope, source, ValueTest::Equals(""), map.id);
                when = Predicate::all([when, is_empty.not()]);
            }
            return (KeyRank::Regex, when);
        }
        let key = key.strip_prefix('\\').unwrap_or(key);
        // The directive must precede the keys.
        let mut options = map.block.iter().take(3);
        let has_hostnames = options.any(|entry| entry.name() == "hostnames");
        let specificity = usize::MAX - key.trim_start_matches('*').len();
        let (rank, test) = if has_hostnames && key.starts_with(['*', '.']) {
            (KeyRank::Range(specificity), ValueTest::Wildcard(key))
        } else if has_hostnames && key.ends_with(".*") {
            let rank = KeyRank::TrailingWildcard(specificity);
            (rank, ValueTest::Wildcard(key))
        } else if map.block.len() > CASELESS_KEYS_MAX {
            let text = "nginx ignores the case of these keys; in a list this long, weir does not";
            scope.report.different(map.id, text);
            (KeyRank::Exact, ValueTest::Equals(key))
        } else {
            (KeyRank::Exact, ValueTest::EqualsIgnoringCase(key))
        };
        (rank, condition::holds(scope, source, test, map.id))
    }
}

/// Returns the name of a variable as nginx compares it.
fn variable_name(word: &str) -> String {
    word.trim_start_matches('$').to_ascii_lowercase()
}

fn variable_names(word: &str) -> impl Iterator<Item = String> {
    pieces(word).into_iter().filter_map(|piece| match piece {
        WordPiece::Variable(name, _) => Some(variable_name(name)),
        WordPiece::Text(_) => None,
    })
}

fn is_changed_by_rewrite(piece: &WordPiece<'_>) -> bool {
    matches!(piece, WordPiece::Variable(name, _) if matches!(
        RequestVariable::named(name),
        RequestVariable::Path | RequestVariable::Args | RequestVariable::Arg(_)
    ))
}

fn is_args(piece: &WordPiece<'_>) -> bool {
    matches!(piece, WordPiece::Variable("args" | "query_string", _))
}

fn only(value: WordValue) -> Vec<ValueCase> {
    let when = Predicate::constant(true);
    vec![ValueCase { when, value }]
}

fn or_empty(when: Predicate, value: WordValue) -> Vec<ValueCase> {
    let mut cases = vec![ValueCase { when, value }];
    cases.extend(only(WordValue::default()));
    cases
}

fn unknown() -> Vec<ValueCase> {
    only(RequestVariable::Unknown.into())
}
