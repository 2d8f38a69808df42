//! The blocks around a directive, from which it inherits, and the variables that hold there.
//!
//! A variable has cases, of which the first whose condition holds gives its value. That describes
//! `map`, `geo` and `set` inside of `if` alike.

use std::collections::HashMap;
use std::rc::Rc;

use crate::directive::{OldDirective, WordPiece, pieces};
use crate::keys::{has_group, has_only, without_variables};
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Predicate};
use crate::report::{DirectiveId, ImportReport, is_among};

/// A value with weir's variables, and its condition. The last case of a list has none.
#[derive(Clone)]
pub(super) struct ValueCase {
    pub(super) when: Predicate,
    pub(super) text: String,
}

/// A comparison of a value.
#[derive(Clone, Copy)]
pub(super) enum ValueTest<'t> {
    Equals(&'t str),
    Matches {
        expression: &'t str,
        ignores_case: bool,
    },
    /// A key of a `map` with `hostnames`.
    Wildcard(&'t str),
}

const CASES_MAX: usize = 20_000;
const VALUE_BYTES_MAX: usize = 64 << 10;
const MAPS_DEPTH_MAX: usize = 4;
/// The value of a variable that could not be followed.
const UNKNOWN: &str = "{unknown}";

#[derive(Clone)]
pub(super) struct NginxScope<'a> {
    pub(super) report: &'a ImportReport,
    /// The settings of each block, the outermost first.
    levels: Vec<Rc<[&'a OldDirective]>>,
    /// The blocks `map` and `geo` by the names of their variables.
    maps: Rc<HashMap<&'a str, &'a OldDirective>>,
    variables: Rc<HashMap<String, Rc<[ValueCase]>>>,
    /// The expression for the path whose groups `$1` and so on stand for.
    pub(super) groups_of: Option<String>,
}

impl<'a> NginxScope<'a> {
    /// Creates the scope of `http` or `stream`.
    pub(super) fn new(block: &'a [OldDirective], report: &'a ImportReport) -> NginxScope<'a> {
        let maps = block.iter().filter(|it| is_among(it.name(), "map geo"));
        let named = maps.filter_map(|it| Some((it.words.last()?.strip_prefix('$')?, it)));
        let outside = NginxScope {
            report,
            levels: Vec::new(),
            maps: Rc::new(named.collect()),
            variables: Rc::default(),
            groups_of: None,
        };
        outside.enter(block)
    }

    pub(super) fn enter(&self, block: &'a [OldDirective]) -> NginxScope<'a> {
        let mut inner = self.clone();
        let settings = block.iter().filter(|it| it.block.is_empty());
        inner.levels.push(settings.collect());
        inner
    }

    /// Returns the directives with one of some names in the innermost block that has any.
    pub(super) fn all(&self, names: &str) -> Vec<&'a OldDirective> {
        let lists = self.levels.iter().rev().map(|level| {
            let named = level.iter().filter(|it| is_among(it.name(), names));
            named.copied().collect::<Vec<_>>()
        });
        let mut lists = lists.filter(|list| !list.is_empty());
        lists.next().unwrap_or_default()
    }

    /// Returns the directives with one of some names in all blocks, the outermost first.
    pub(super) fn at_all_levels(&self, names: &str) -> Vec<&'a OldDirective> {
        let all = self.levels.iter().flat_map(|level| level.iter().copied());
        all.filter(|it| is_among(it.name(), names)).collect()
    }

    /// Returns the directive with a name that is in force, and marks it as carried over.
    pub(super) fn setting(&self, name: &str) -> Option<&'a OldDirective> {
        let mut all = self.levels.iter().flat_map(|level| level.iter().copied());
        let found = all.rfind(|it| it.name() == name)?;
        self.report.carried(found.id);
        Some(found)
    }

    /// Returns a directive that is in force and not `off`.
    pub(super) fn enabled(&self, name: &str) -> Option<&'a OldDirective> {
        self.setting(name).filter(|it| it.word(1) != "off")
    }

    /// Reports whether a directive stands in a location, and not in a server or above.
    pub(super) fn is_in_location(&self, directive: &OldDirective) -> bool {
        let mut inner = self.levels.iter().skip(2).flat_map(|level| level.iter());
        inner.any(|it| it.id == directive.id)
    }

    /// Gives a variable a value for the requests that meet a condition.
    pub(super) fn set(&mut self, name: &str, when: &Predicate, cases: Vec<ValueCase>) {
        let narrowed = cases.into_iter().map(|case| ValueCase {
            when: Predicate::all([when.clone(), case.when]).bounded(),
            text: case.text,
        });
        let mut cases: Vec<ValueCase> = narrowed.collect();
        match self.variables.get(name) {
            _ if when.value() == Some(true) => {}
            Some(earlier) => cases.extend(earlier.iter().cloned()),
            None => cases.extend(fixed("")),
        }
        if cases.len() > 64 && when.value() != Some(true) {
            cases = fixed(UNKNOWN);
        }
        Rc::make_mut(&mut self.variables).insert(name.to_owned(), cases.into());
    }

    /// Takes over what an inner block has set.
    pub(super) fn adopt_variables(&mut self, inner: &NginxScope<'a>) {
        self.variables = Rc::clone(&inner.variables);
    }

    /// Makes the groups of an expression for the path available, by number and by name.
    pub(super) fn capture(&mut self, expression: &str, ignores_case: bool) {
        let text = format!("{}{expression}", if ignores_case { "(?i)" } else { "" });
        if let Ok(regex) = weir_config::compile_regex(&text) {
            for (number, name) in regex.capture_names().enumerate().take(10) {
                if let Some(name) = name {
                    self.set(
                        name,
                        &Predicate::constant(true),
                        fixed(&format!("${number}")),
                    );
                }
            }
        }
        self.groups_of = Some(text);
    }

    /// Returns the values of a word.
    pub(super) fn cases(&self, word: &str) -> Vec<ValueCase> {
        self.cases_at(word, 0, &mut (10 * CASES_MAX))
    }

    /// Returns the value of a word if it does not depend on conditions.
    pub(super) fn text(&self, word: &str) -> Option<String> {
        let mut cases = self.cases(word);
        cases.pop().filter(|_| cases.is_empty()).map(|it| it.text)
    }

    /// `room` is the number of cases that may still be made, since maps can multiply each other.
    fn cases_at(&self, word: &str, depth: usize, room: &mut usize) -> Vec<ValueCase> {
        let queries = [
            "$is_args$args",
            "$is_args$query_string",
            "?$args",
            "?$query_string",
        ];
        let word = queries
            .iter()
            .fold(word.to_owned(), |word, it| word.replace(it, "${query}"));
        let mut result = fixed("");
        for piece in pieces(&word) {
            let next = match piece {
                WordPiece::Text(text) => fixed(&without_variables(text)),
                WordPiece::Variable(name, _) => self.variable(name, depth, room),
            };
            let count = result.len() * next.len();
            let mut all = result.iter().chain(&next);
            if count > CASES_MAX.min(*room) || all.any(|it| it.text.len() > VALUE_BYTES_MAX) {
                return fixed(UNKNOWN);
            }
            *room -= count;
            let pairs = result
                .iter()
                .flat_map(|one| next.iter().map(move |it| (one, it)));
            let joined = pairs.map(|(one, other)| ValueCase {
                when: Predicate::all([one.when.clone(), other.when.clone()]),
                text: format!("{}{}", one.text, other.text),
            });
            result = joined.collect();
        }
        result
    }

    fn variable(&self, name: &str, depth: usize, room: &mut usize) -> Vec<ValueCase> {
        if let Some(cases) = self.variables.get(name) {
            return cases.to_vec();
        }
        let name = match (self.maps.get(name), name) {
            (Some(_), _) if depth >= MAPS_DEPTH_MAX || *room == 0 => return fixed(UNKNOWN),
            (Some(map), _) => return self.map(map, depth + 1, room),
            (_, "remote_addr" | "binary_remote_addr" | "proxy_protocol_addr") => "client_address",
            (_, "proxy_add_x_forwarded_for") => "client_address",
            // weir accepts no early data.
            (_, "ssl_early_data") => return fixed(""),
            (_, "remote_port") => "client_port",
            (_, "uri" | "document_uri") => "path",
            (_, "ssl_preread_server_name") => "host",
            (_, "ssl_client_s_dn") => "client_subject",
            (_, "upstream_addr") => "backend",
            _ if name.starts_with(|it: char| it.is_ascii_digit()) => {
                return fixed(&format!("${name}"));
            }
            _ if name.starts_with("arg_") || name.starts_with("cookie_") => name,
            _ if name.starts_with(|it: char| it.is_ascii_lowercase()) => &name.to_lowercase(),
            _ => return fixed(UNKNOWN),
        };
        fixed(&format!("{{{name}}}"))
    }

    /// Returns the cases of a `map` or `geo` in the order in which nginx tries them.
    fn map(&self, map: &OldDirective, depth: usize, room: &mut usize) -> Vec<ValueCase> {
        let is_geo = map.name() == "geo";
        let has = |name| map.children(name).next().is_some();
        let is_of_client = map.words.len() == 2 || map.word(1).ends_with("remote_addr");
        if has(super::parse::UNREAD_INCLUDE) || is_geo && (!is_of_client || has("ranges")) {
            self.report
                .missing(map.id, "this variable cannot be followed");
            return fixed(UNKNOWN);
        }
        self.report.carried(map.id);
        let source = if is_geo {
            Vec::new()
        } else {
            self.cases_at(map.word(1), depth, room)
        };
        let has_host_names = has("hostnames");
        let mut entries = Vec::new();
        for entry in map.block.iter().filter(|it| it.words.len() == 2) {
            *room = room.saturating_sub(source.len());
            let key = entry.name();
            let (rank, when) = match (key, key.strip_prefix('~')) {
                _ if *room == 0 => return fixed(UNKNOWN),
                ("default", _) => continue,
                _ if is_geo => match Pattern::network(key) {
                    Some(network @ Pattern::Network(_, bits)) => (
                        128 - bits as usize,
                        Predicate::test(Attribute::Client, vec![network]),
                    ),
                    _ => (0, Predicate::Unknown),
                },
                (_, Some(expression)) => {
                    let test = ValueTest::Matches {
                        expression: expression.trim_start_matches('*'),
                        ignores_case: expression.starts_with('*'),
                    };
                    (usize::MAX, self.holds(&source, test, map.id))
                }
                _ if has_host_names && key.starts_with(['*', '.']) => {
                    let test = ValueTest::Wildcard(key);
                    (usize::MAX - key.len(), self.holds(&source, test, map.id))
                }
                _ => (0, self.holds(&source, ValueTest::Equals(key), map.id)),
            };
            entries.push((rank, when, entry.word(1)));
        }
        entries.sort_by_key(|(rank, ..)| *rank);
        let default = map.children("default").last().map_or("", |it| it.word(1));
        entries.push((0, Predicate::constant(true), default));
        // Long lists mostly have one value, so that their keys fit into one test.
        let runs = entries.chunk_by(|one, next| one.2 == next.2);
        let mut cases = Vec::new();
        for run in runs {
            let when = Predicate::any(run.iter().map(|(_, when, _)| when.clone()));
            for case in self.cases_at(run[0].2, depth, room) {
                // The groups are those of the key.
                let text = if has_group(&case.text) {
                    UNKNOWN.to_owned()
                } else {
                    case.text
                };
                let when = Predicate::all([when.clone(), case.when]);
                cases.push(ValueCase { when, text });
            }
        }
        cases
    }

    /// Returns the condition under which a value passes a test.
    pub(super) fn holds(
        &self,
        cases: &[ValueCase],
        test: ValueTest<'_>,
        from: DirectiveId,
    ) -> Predicate {
        let mut result = Predicate::constant(false);
        for case in cases.iter().rev() {
            let passes = self.passes(&case.text, test, from);
            result = match passes.value() {
                Some(true) => Predicate::any([case.when.clone(), result]),
                Some(false) => Predicate::all([case.when.clone().not(), result]),
                None => Predicate::any([
                    Predicate::all([case.when.clone(), passes]),
                    Predicate::all([case.when.clone().not(), result]),
                ]),
            }
            .bounded();
        }
        result
    }

    fn passes(&self, value: &str, test: ValueTest<'_>, from: DirectiveId) -> Predicate {
        let pattern = test.pattern();
        if has_only(value, "") && !has_group(value) {
            return pattern.map_or(Predicate::Unknown, |it| {
                Predicate::constant(it.matches(value))
            });
        }
        let name = value
            .strip_prefix('{')
            .and_then(|it| it.strip_suffix('}'))
            .filter(|it| !it.contains('{'))
            .unwrap_or_default();
        let attribute = match (name, name.split_once('_')) {
            ("host" | "http_host", _) => return test.of_host(),
            ("https", _) => return test.of_https(),
            ("client_address", _) => return test.of_client(),
            ("scheme", _) => Attribute::Scheme,
            ("server_port", _) => Attribute::Port,
            ("request_method", _) => Attribute::Method,
            ("path", _) => Attribute::Path,
            ("request_uri", _) if test.is_for_paths() => {
                let text = "weir compares the path here, decoded and without the query";
                self.report.different(from, text);
                Attribute::Path
            }
            (_, Some(("http", header))) => Attribute::Header(header.replace('_', "-")),
            (_, Some(("arg", parameter))) => Attribute::Query(parameter.to_owned()),
            (_, Some(("cookie", cookie))) => return test.of_cookie(cookie),
            _ => return Predicate::Unknown,
        };
        // A header or parameter that is absent has the empty value.
        let is_optional = !attribute.is_single();
        let absent = Predicate::test(attribute.clone(), vec![Pattern::Prefix(String::new())]).not();
        match (test, pattern) {
            (ValueTest::Equals(""), _) if is_optional => {
                Predicate::regex(&attribute, ".", false).not()
            }
            (_, Some(pattern)) if is_optional && pattern.matches("") => {
                Predicate::any([Predicate::test(attribute, vec![pattern]), absent])
            }
            (_, Some(pattern)) => Predicate::test(attribute, vec![pattern]),
            (
                ValueTest::Matches {
                    expression,
                    ignores_case,
                },
                None,
            ) if !is_optional => Predicate::regex(&attribute, expression, ignores_case),
            _ => Predicate::Unknown,
        }
    }
}

impl ValueTest<'_> {
    fn pattern(self) -> Option<Pattern> {
        match self {
            ValueTest::Equals(text) => Some(Pattern::Exact(text.to_owned())),
            ValueTest::Matches {
                expression,
                ignores_case,
            } => Pattern::regex(expression, ignores_case),
            ValueTest::Wildcard(name) => Some(Pattern::Suffix(name.replace('*', ""))),
        }
    }

    /// Whether a test of the path with the query is plainly meant for the path.
    fn is_for_paths(self) -> bool {
        let (ValueTest::Equals(text)
        | ValueTest::Wildcard(text)
        | ValueTest::Matches {
            expression: text, ..
        }) = self;
        (text.starts_with(['^', '/']) || text.starts_with(r"\."))
            && !text.contains(['=', '&', '%'])
            && !text.contains(r"\?")
            && !(matches!(self, ValueTest::Equals(_)) && text.contains('?'))
    }

    pub(super) fn of_host(self) -> Predicate {
        let names = match self {
            ValueTest::Equals("") => return Predicate::constant(false),
            ValueTest::Equals(name) if name.contains(':') => {
                let pattern = Pattern::Exact(name.to_owned());
                return Predicate::test(Attribute::Header("host".to_owned()), vec![pattern]);
            }
            ValueTest::Equals(name) | ValueTest::Wildcard(name) => host_patterns(name),
            ValueTest::Matches { expression, .. } => {
                let with_port = expression
                    .strip_suffix('$')
                    .map(|it| format!(r"{it}\.?(?::\d*)?$"));
                let host = Attribute::Header("host".to_owned());
                return Predicate::regex(&host, with_port.as_deref().unwrap_or(expression), true);
            }
        };
        names.map_or(Predicate::Unknown, |it| {
            Predicate::test(Attribute::Host, it)
        })
    }

    fn of_https(self) -> Predicate {
        self.pattern().map_or(Predicate::Unknown, |pattern| {
            let schemes = [("on", "https"), ("", "http")].into_iter();
            let matching = schemes.filter(|(value, _)| pattern.matches(value));
            let patterns = matching.map(|(_, it)| Pattern::Exact(it.to_owned()));
            Predicate::test(Attribute::Scheme, patterns.collect())
        })
    }

    fn of_client(self) -> Predicate {
        let network = match self {
            ValueTest::Equals("" | "0") => return Predicate::constant(false),
            ValueTest::Equals(address) => Pattern::network(address),
            _ => None,
        };
        network.map_or(Predicate::Unknown, |it| {
            Predicate::test(Attribute::Client, vec![it])
        })
    }

    fn of_cookie(self, name: &str) -> Predicate {
        match self {
            ValueTest::Equals("") => Predicate::cookie(name, "[^;]").not(),
            ValueTest::Equals(value) => {
                Predicate::cookie(name, &format!("{}(?:;|$)", regex::escape(value)))
            }
            _ => Predicate::Unknown,
        }
    }
}

/// Returns the patterns for a name as `server_name` has it: ".example.org" stands for two.
pub(super) fn host_patterns(name: &str) -> Option<Vec<Pattern>> {
    match name.strip_prefix('.') {
        Some(bare) => Some(vec![
            Pattern::host(bare)?,
            Pattern::host(&format!("*{name}"))?,
        ]),
        None => Some(vec![Pattern::host(name)?]),
    }
}

pub(super) fn fixed(text: &str) -> Vec<ValueCase> {
    vec![ValueCase {
        when: Predicate::constant(true),
        text: text.to_owned(),
    }]
}

/// Returns the cases whose value is not empty, with conditions that exclude each other.
pub(super) fn exclusive(cases: &[ValueCase]) -> Vec<ValueCase> {
    let filled = cases
        .iter()
        .enumerate()
        .filter(|(_, it)| !it.text.is_empty());
    filled
        .map(|(at, case)| {
            let earlier = Predicate::any(cases[..at].iter().map(|it| it.when.clone()));
            ValueCase {
                when: Predicate::all([case.when.clone(), earlier.not()]),
                text: case.text.clone(),
            }
        })
        .collect()
}
