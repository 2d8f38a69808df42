//! Conditions on requests, as ACLs of HAProxy and locations, `if` and `map` of nginx have them.

use std::rc::Rc;

use weir_config::{has_outer_alternative, literal_beginning};

use crate::pattern::Pattern;

/// The part of a request that is tested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Attribute {
    /// The host without its port, by exact names and wildcards. It is decided by the site.
    Host,
    /// "http" or "https", decided by the listener.
    Scheme,
    /// The port of the listener.
    Port,
    /// The decoded path with resolved segments.
    Path,
    Method,
    Client,
    Sni,
    /// A header, by its name in lower case.
    Header(String),
    /// A query parameter, by its name. Name and value are compared decoded.
    Query(String),
    /// A part of the request target, exactly as the client sent it.
    Raw(RawPart),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RawPart {
    /// Path and query.
    Target,
    Path,
    /// What follows the `?`; absent if the target has none.
    Query,
}

/// A test that passes if one of the patterns matches.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Criterion {
    pub(crate) attribute: Attribute,
    pub(crate) patterns: Vec<Pattern>,
}

#[derive(Clone, Debug)]
pub(crate) enum Predicate {
    Test(Rc<Criterion>),
    Not(Rc<Predicate>),
    All(Rc<[Predicate]>),
    Any(Rc<[Predicate]>),
    /// A condition that weir cannot test.
    Unknown,
}

/// The methods against which an expression is matched, since routes have only lists of methods.
const METHODS: [&str; 22] = [
    "GET",
    "HEAD",
    "POST",
    "PUT",
    "DELETE",
    "OPTIONS",
    "PATCH",
    "TRACE",
    "TRACK",
    "CONNECT",
    "PURGE",
    "BAN",
    "DEBUG",
    "PROPFIND",
    "PROPPATCH",
    "MKCOL",
    "COPY",
    "MOVE",
    "LOCK",
    "UNLOCK",
    "REPORT",
    "SEARCH",
];

/// Maximum length of a list of paths or networks in a route.
pub(crate) const LIST_MAX: usize = 4096;

impl Attribute {
    /// Returns how many patterns fit into one test. Those of a header become one expression.
    fn patterns_max(&self) -> usize {
        if self.is_matched_by_table() {
            100
        } else {
            LIST_MAX
        }
    }

    /// Returns true if a route tests the attribute with a list of tables, all of which must match.
    /// For other attributes it has one list of alternatives.
    pub(crate) fn is_matched_by_table(&self) -> bool {
        matches!(
            self,
            Attribute::Header(_) | Attribute::Query(_) | Attribute::Raw(_)
        )
    }

    /// Whether a request has one value at most. Headers and parameters can be repeated.
    pub(crate) fn is_single(&self) -> bool {
        match self {
            Attribute::Header(name) => name == "host",
            Attribute::Query(_) => false,
            _ => true,
        }
    }
}

impl Criterion {
    pub(crate) fn matches(&self, value: &str) -> bool {
        self.patterns.iter().any(|pattern| pattern.matches(value))
    }

    /// Returns true if this certainly passes if `other` does.
    pub(crate) fn covers(&self, other: &Criterion) -> bool {
        let mut theirs = other.patterns.iter();
        self.attribute == other.attribute
            && theirs.all(|pattern| self.patterns.iter().any(|own| own.covers(pattern)))
    }

    /// Returns the test that passes if both do, for two tests of one single value; `None` if no
    /// list of patterns says that.
    pub(crate) fn and(&self, other: &Criterion) -> Option<Criterion> {
        let mut patterns = Vec::new();
        for (narrow, wide) in [(self, other), (other, self)] {
            for pattern in &narrow.patterns {
                let mut others = wide.patterns.iter();
                if others.clone().any(|other| other.covers(pattern)) {
                    if !patterns.contains(pattern) {
                        patterns.push(pattern.clone());
                    }
                } else if !others.all(|other| other.excludes(pattern) || pattern.covers(other)) {
                    return None;
                }
            }
        }
        Some(Criterion {
            attribute: self.attribute.clone(),
            patterns,
        })
    }
}

impl Predicate {
    pub(crate) fn constant(value: bool) -> Predicate {
        if value {
            Predicate::All([].into())
        } else {
            Predicate::Any([].into())
        }
    }

    /// Returns the value of a predicate that is the same for all requests.
    pub(crate) fn value(&self) -> Option<bool> {
        match self {
            Predicate::All(parts) if parts.is_empty() => Some(true),
            Predicate::Any(parts) if parts.is_empty() => Some(false),
            _ => None,
        }
    }

    /// Returns the test for patterns, in a form that routes can have.
    pub(crate) fn test(attribute: Attribute, mut patterns: Vec<Pattern>) -> Predicate {
        let are_exact = patterns
            .iter()
            .all(|pattern| matches!(pattern, Pattern::Exact(_)));
        if patterns.contains(&Pattern::Prefix(String::new()))
            && attribute.is_single()
            && !matches!(attribute, Attribute::Sni | Attribute::Raw(RawPart::Query))
        {
            return Predicate::constant(true);
        }
        match attribute {
            Attribute::Method if !are_exact => {
                patterns = matching_methods(&patterns);
            }
            Attribute::Path if patterns.contains(&Pattern::Prefix("/".to_owned())) => {
                return Predicate::constant(true);
            }
            Attribute::Path => {
                for pattern in &patterns {
                    let (Pattern::Exact(path) | Pattern::Prefix(path)) = pattern else {
                        continue;
                    };
                    // weir compares decoded paths with resolved segments.
                    if ["%", "//", "/./", "/../", "${"]
                        .iter()
                        .any(|part| path.contains(part))
                    {
                        return Predicate::Unknown;
                    }
                }
                patterns.retain(|pattern| match pattern {
                    Pattern::Exact(path) | Pattern::Prefix(path) => {
                        path.starts_with('/') && !path.contains(['?', '#']) && !path.ends_with('*')
                    }
                    _ => true,
                });
            }
            _ => {}
        }
        Predicate::any(patterns.chunks(attribute.patterns_max()).map(|patterns| {
            Predicate::Test(Rc::new(Criterion {
                attribute: attribute.clone(),
                patterns: patterns.to_vec(),
            }))
        }))
    }

    pub(crate) fn path(pattern: Pattern) -> Predicate {
        Predicate::test(Attribute::Path, vec![pattern])
    }

    /// Returns the test for a regular expression. If weir cannot compile it because it looks
    /// around, it excludes at least the requests that do not match without those parts.
    pub(crate) fn regex(attribute: &Attribute, text: &str, ignores_case: bool) -> Predicate {
        let test = |text: &str| match Pattern::regex(text, ignores_case) {
            Some(pattern) => Predicate::test(attribute.clone(), vec![pattern]),
            None => Predicate::Unknown,
        };
        let Some((before, excluded, after)) = split_at_look_ahead(text) else {
            return test(text);
        };
        let wider = test(&format!("{before}{after}"));
        let anchored = format!("^{}", before.trim_start_matches('^'));
        let (literal, rest) = literal_beginning(&anchored);
        if !rest.is_empty() || literal.is_empty() && before != "^" || has_outer_alternative(text) {
            return Predicate::all([wider, Predicate::Unknown]);
        }
        let is_excluded = test(&format!("{before}(?:{excluded})"));
        let once = Predicate::all([wider, is_excluded.not()]);
        if before.starts_with('^') {
            return once;
        }
        // The text may occur again where the look-ahead lets it pass.
        Predicate::any([once, test(&format!("{before}.*{before}"))])
    }

    pub(crate) fn not(self) -> Predicate {
        match (self.value(), self) {
            (Some(value), _) => Predicate::constant(!value),
            (_, Predicate::Not(inner)) => (*inner).clone(),
            (_, other) => Predicate::Not(Rc::new(other)),
        }
    }

    pub(crate) fn all(parts: impl IntoIterator<Item = Predicate>) -> Predicate {
        let parts: Vec<Predicate> = parts
            .into_iter()
            .filter(|part| part.value() != Some(true))
            .collect();
        if parts.iter().any(|part| part.value() == Some(false)) {
            return Predicate::constant(false);
        }
        match &parts[..] {
            [only] => only.clone(),
            _ => Predicate::All(parts.into()),
        }
    }

    /// Joins alternatives. Those that test the same attribute become one test.
    pub(crate) fn any(alternatives: impl IntoIterator<Item = Predicate>) -> Predicate {
        let mut parts: Vec<Predicate> = Vec::new();
        for part in alternatives {
            match (part.value(), parts.last_mut(), &part) {
                (Some(true), ..) => return part,
                (Some(false), ..) => {}
                (_, Some(Predicate::Test(last)), Predicate::Test(next))
                    if last.attribute == next.attribute
                        && last.patterns.len() + next.patterns.len()
                            <= next.attribute.patterns_max() =>
                {
                    let patterns = &mut Rc::make_mut(last).patterns;
                    patterns.extend(next.patterns.iter().cloned());
                }
                _ => parts.push(part),
            }
        }
        match &parts[..] {
            [only] => only.clone(),
            _ => Predicate::Any(parts.into()),
        }
    }

    /// Returns the value for all paths that match a pattern, if that is certain.
    pub(crate) fn value_for_paths(&self, paths: &Pattern) -> Option<bool> {
        let (parts, decisive) = match self {
            Predicate::Test(test) if test.attribute == Attribute::Path => {
                if test.patterns.iter().any(|pattern| pattern.covers(paths)) {
                    return Some(true);
                }
                let mut patterns = test.patterns.iter();
                return patterns
                    .all(|pattern| pattern.excludes(paths))
                    .then_some(false);
            }
            Predicate::Test(_) | Predicate::Unknown => return None,
            Predicate::Not(inner) => return inner.value_for_paths(paths).map(|value| !value),
            Predicate::All(parts) => (parts, false),
            Predicate::Any(parts) => (parts, true),
        };
        let values: Vec<_> = parts
            .iter()
            .map(|part| part.value_for_paths(paths))
            .collect();
        if values.contains(&Some(decisive)) {
            Some(decisive)
        } else {
            (!values.contains(&None)).then_some(!decisive)
        }
    }

    /// Calls `visit` for each test.
    pub(crate) fn each_test(&self, visit: &mut dyn FnMut(&Criterion)) {
        match self {
            Predicate::Test(test) => visit(test),
            Predicate::Not(inner) => inner.each_test(visit),
            Predicate::All(parts) | Predicate::Any(parts) => {
                parts.iter().for_each(|part| part.each_test(visit));
            }
            Predicate::Unknown => {}
        }
    }

    /// Returns `Unknown` in place of a predicate that is too large or too deep to work with.
    /// Variables that refer to each other can double its size with each line.
    pub(crate) fn bounded(self) -> Predicate {
        if self.fits(32, &mut 20_000) {
            self
        } else {
            Predicate::Unknown
        }
    }

    fn fits(&self, depth: usize, room: &mut usize) -> bool {
        if depth == 0 || *room == 0 {
            return false;
        }
        *room -= 1;
        match self {
            Predicate::Test(_) | Predicate::Unknown => true,
            Predicate::Not(inner) => inner.fits(depth - 1, room),
            Predicate::All(parts) | Predicate::Any(parts) => {
                parts.iter().all(|part| part.fits(depth - 1, room))
            }
        }
    }
}

/// Returns the methods that match, among the usual ones and those that the patterns name.
fn matching_methods(patterns: &[Pattern]) -> Vec<Pattern> {
    let strings: Vec<String> = patterns.iter().map(Pattern::text).collect();
    let is_separator = |c: char| !c.is_ascii_uppercase() && c != '-' && c != '_';
    let words = strings.iter().flat_map(|text| text.split(is_separator));
    let mut others: Vec<&str> = words
        .filter(|word| !word.is_empty() && !METHODS.contains(word))
        .collect();
    others.sort_unstable();
    others.dedup();
    let methods = METHODS.into_iter().chain(others);
    methods
        .filter(|method| patterns.iter().any(|pattern| pattern.matches(method)))
        .map(|method| Pattern::Exact(method.to_owned()))
        .collect()
}

/// Splits an expression at its first `(?!...)`: what is before, in and after it.
fn split_at_look_ahead(expression: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = expression.split_once("(?!")?;
    let mut depth = 1;
    let mut letters = rest.char_indices();
    while let Some((at, letter)) = letters.next() {
        match letter {
            '\\' => drop(letters.next()),
            '(' => depth += 1,
            ')' if depth == 1 => return Some((before, &rest[..at], &rest[at + 1..])),
            ')' => depth -= 1,
            _ => {}
        }
    }
    None
}
