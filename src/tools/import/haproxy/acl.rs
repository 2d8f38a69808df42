//! Reads the conditions of rules: named and inline ACLs, pattern files and maps.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::HashMap;

use super::fetch::{Fetch, Sample, SampleCall};
use super::matching::{AclComparison, AclPlace, MatchMethod};
use super::variables::{self, Assignment, StoredValue, VariableEvent};
use super::{HaproxyFile, ProxySection, rewrite};
use crate::directive::OldDirective;
use crate::files;
use crate::key::MessageSide;
use crate::pattern::Pattern;
use crate::predicate::Predicate;
use crate::report::{DirectiveId, ImportReport};

/// A test that is a key of its own in weir instead of a route condition.
#[derive(Clone, PartialEq)]
pub(super) enum StatefulTest {
    /// `http_auth` with its userlist, or `http_auth_group` with the groups as well.
    Authenticated { list: String, groups: Vec<String> },
    /// A stick table counter, such as `sc_http_req_rate(0)`, is above a limit.
    Exceeds {
        counter: String,
        argument: String,
        limit: Option<u32>,
    },
}

/// The condition of a rule.
pub(super) struct RuleCondition {
    /// The condition while all stateful tests fail: no valid password, no limit exceeded.
    pub(super) usual: Predicate,
    /// The condition while all of them pass.
    pub(super) otherwise: Predicate,
    pub(super) stateful: Vec<StatefulTest>,
}

/// The state of reading one condition.
struct Evaluation {
    rule: DirectiveId,
    /// The result that stateful tests are assumed to have.
    assumption: bool,
    stateful: Vec<StatefulTest>,
    /// The number of tests of variables so far. Their results hold only for this rule.
    variable_tests: usize,
}

struct MapFile {
    method: MatchMethod,
    /// Keys and values, in the order in which they are tried.
    entries: Vec<(String, String)>,
    default: String,
    /// False if the values are numbers or addresses, as with `map_str_int`.
    yields_text: bool,
}

/// The name of an ACL, and whether it is defined in the proxy rather than in `defaults`.
type AclName<'a> = (&'a str, bool);

pub(super) struct AclReader<'a, 'f> {
    pub(super) file: &'f HaproxyFile<'a>,
    pub(super) proxy: &'f ProxySection<'a>,
    pub(super) is_tcp: bool,
    /// The message that the rules apply to. It decides what `hdr` refers to.
    pub(super) side: MessageSide,
    /// The reader of the rules that run before those of this one.
    pub(super) earlier: Option<&'f AclReader<'a, 'f>>,
    pub(super) events: Vec<VariableEvent<'a>>,
    acls: HashMap<AclName<'a>, Vec<&'a OldDirective>>,
    acl_cache: RefCell<HashMap<AclName<'a>, Predicate>>,
    /// The conditions of the rules on which variables depend.
    condition_cache: RefCell<HashMap<DirectiveId, Predicate>>,
    /// The number of such conditions that are being read.
    depth: Cell<usize>,
}

const DEPTH_MAX: usize = 16;

impl RuleCondition {
    /// Returns the condition for a rule that has no key for stateful tests. Counters count as below
    /// their limits, and passwords cannot be tested.
    pub(super) fn stateless(self, rule: DirectiveId, report: &ImportReport) -> Predicate {
        if self.stateful.is_empty() {
            return self.usual;
        }
        if self.has_only_counters() {
            let text = "routes cannot test counters, so these count as below their limits; see \
                        rate_limit";
            report.missing(rule, text);
            return self.usual;
        }
        let possible = Predicate::any([self.usual, self.otherwise]);
        Predicate::all([possible, Predicate::Unknown])
    }

    pub(super) fn has_only_counters(&self) -> bool {
        let mut tests = self.stateful.iter();
        !self.stateful.is_empty() && tests.all(|test| matches!(test, StatefulTest::Exceeds { .. }))
    }
}

impl<'a, 'f> AclReader<'a, 'f> {
    /// Creates the reader for the request rules of a frontend.
    pub(super) fn new(
        file: &'f HaproxyFile<'a>,
        proxy: &'f ProxySection<'a>,
        is_tcp: bool,
    ) -> Self {
        let mut acls: HashMap<_, Vec<_>> = HashMap::new();
        for acl in proxy.all(&["acl"]) {
            let name = (acl.word(1), acl.id > proxy.section.id);
            acls.entry(name).or_default().push(acl);
        }
        AclReader {
            file,
            proxy,
            is_tcp,
            side: MessageSide::Request,
            earlier: None,
            events: variables::events(proxy, is_tcp),
            acls,
            acl_cache: RefCell::default(),
            condition_cache: RefCell::default(),
            depth: Cell::new(0),
        }
    }

    /// Creates the reader for rules that run after those of this one.
    pub(super) fn followed_by(&'f self, proxy: &'f ProxySection<'a>, side: MessageSide) -> Self {
        let mut next = AclReader::new(self.file, proxy, self.is_tcp);
        next.side = side;
        next.earlier = Some(self);
        if side == MessageSide::Response {
            next.events.clear();
        }
        next
    }

    /// Returns the condition of a rule on which a variable depends. It may test other variables, so
    /// reading it for each use would take exponential time.
    pub(super) fn remembered_condition(&self, rule: &'a OldDirective) -> Predicate {
        if let Some(known) = self.condition_cache.borrow().get(&rule.id) {
            return known.clone();
        }
        let depth = self.depth.get();
        if depth == DEPTH_MAX {
            return Predicate::Unknown;
        }
        self.depth.set(depth + 1);
        let when = self.condition(rule).stateless(rule.id, self.file.report);
        self.depth.set(depth);
        self.condition_cache
            .borrow_mut()
            .insert(rule.id, when.clone());
        when
    }

    pub(super) fn condition(&self, rule: &'a OldDirective) -> RuleCondition {
        let mut evaluation = Evaluation {
            rule: rule.id,
            assumption: false,
            stateful: Vec::new(),
            variable_tests: 0,
        };
        let usual = self.evaluate(rule, &mut evaluation);
        let mut stateful = std::mem::take(&mut evaluation.stateful);
        stateful.dedup();
        evaluation.assumption = true;
        let otherwise = if stateful.is_empty() {
            usual.clone()
        } else {
            self.evaluate(rule, &mut evaluation)
        };
        RuleCondition {
            usual,
            otherwise,
            stateful,
        }
    }

    fn evaluate(&self, rule: &'a OldDirective, evaluation: &mut Evaluation) -> Predicate {
        let Some((kind, words)) = rule.rest(arguments(rule).len()).split_first() else {
            return Predicate::constant(true);
        };
        let mut alternatives = Vec::new();
        let mut terms = Vec::new();
        let mut is_negated = false;
        let mut words = words.iter().map(String::as_str);
        while let Some(word) = words.next() {
            let bare = word.trim_start_matches('!');
            is_negated ^= (word.len() - bare.len()) % 2 == 1;
            let term = match bare {
                "" => continue,
                "or" | "OR" | "||" => {
                    alternatives.push(Predicate::all(std::mem::take(&mut terms)));
                    continue;
                }
                "{" => {
                    let inner: Vec<&str> = words.by_ref().take_while(|word| *word != "}").collect();
                    self.test(&inner, rule.id, evaluation)
                }
                name => self.named(name, evaluation),
            };
            terms.push(if std::mem::take(&mut is_negated) {
                term.not()
            } else {
                term
            });
        }
        alternatives.push(Predicate::all(terms));
        let result = Predicate::any(alternatives).bounded();
        if kind == "unless" {
            result.not()
        } else {
            result
        }
    }

    fn named(&self, name: &'a str, evaluation: &mut Evaluation) -> Predicate {
        // The proxy's own ACL shadows one in `defaults`, except for the rules in `defaults`.
        let is_own =
            evaluation.rule > self.proxy.section.id && self.acls.contains_key(&(name, true));
        let key = (name, is_own);
        let Some(lines) = self.acls.get(&key) else {
            return self.test(predefined(name), evaluation.rule, evaluation);
        };
        for line in lines {
            self.file.report.used_by(line.id, evaluation.rule);
        }
        if let Some(known) = self.acl_cache.borrow().get(&key) {
            return known.clone();
        }
        let before = (evaluation.stateful.len(), evaluation.variable_tests);
        let result = Predicate::any(lines.iter().map(|line| {
            let words: Vec<&str> = line.rest(2).iter().map(String::as_str).collect();
            self.test(&words, line.id, evaluation)
        }));
        // A part that is missing has to be reported for each rule that uses it.
        let is_complete = lines
            .iter()
            .all(|line| !self.file.report.is_missing(line.id));
        if is_complete && (evaluation.stateful.len(), evaluation.variable_tests) == before {
            self.acl_cache.borrow_mut().insert(key, result.clone());
        }
        result
    }

    /// Returns the test for a fetch with its flags and patterns.
    fn test(&self, words: &[&str], from: DirectiveId, evaluation: &mut Evaluation) -> Predicate {
        let report = self.file.report;
        report.carried(from);
        let predicate = words.split_first().and_then(|(expression, words)| {
            let (sample, method) = acl_sample(expression);
            let comparison = self.comparison(method, words, from)?;
            if sample.fetch == Fetch::Variable {
                self.test_variable(&sample, &comparison, from, evaluation)
            } else {
                self.test_sample(sample, comparison, from, evaluation)
            }
        });
        predicate.unwrap_or_else(|| {
            if !report.is_missing(from) {
                report.missing(from, "weir has no such condition");
            }
            Predicate::Unknown
        })
    }

    fn test_variable(
        &self,
        variable: &Sample,
        comparison: &AclComparison,
        from: DirectiveId,
        evaluation: &mut Evaluation,
    ) -> Option<Predicate> {
        evaluation.variable_tests += 1;
        let mut arguments = variable.call.argument.splitn(2, ',');
        let assignments = variables::assignments(self, arguments.next()?, evaluation.rule);
        let mut test = |value: &Sample| {
            self.test_sample(
                variable.reading(value),
                comparison.clone(),
                from,
                evaluation,
            )
            .unwrap_or(Predicate::Unknown)
        };
        let unset = match arguments.next() {
            Some(default) => test(&Sample::text(default)),
            None => Predicate::constant(false),
        };
        let mut result = unset.clone();
        for assignment in assignments {
            let passes = match &assignment.value {
                StoredValue::Sample(value) => test(value),
                StoredValue::Unset => unset.clone(),
                StoredValue::PreviousHeader(_) | StoredValue::Unknown => Predicate::Unknown,
            };
            if passes.value() != Some(true) {
                let applies = Predicate::all([assignment.when.clone(), assignment.is_found]);
                result = Predicate::all([applies.not(), result]);
            }
            result = Predicate::any([Predicate::all([assignment.when, passes]), result]).bounded();
        }
        if matches!(result, Predicate::Unknown) {
            let text = "weir cannot tell what this variable holds here";
            self.file.report.missing(from, text);
        }
        Some(result)
    }

    fn test_sample(
        &self,
        sample: Sample,
        comparison: AclComparison,
        from: DirectiveId,
        evaluation: &mut Evaluation,
    ) -> Option<Predicate> {
        match self.stateful(&sample, &comparison.values, from, evaluation) {
            Some(value) => Some(Predicate::constant(value)),
            None => self.test_message(sample, comparison, from),
        }
    }

    /// Returns the test for a sample that depends on the request or the response alone.
    fn test_message(
        &self,
        mut sample: Sample,
        comparison: AclComparison,
        from: DirectiveId,
    ) -> Option<Predicate> {
        match self.take_map(&mut sample, from) {
            Some(map) => self.test_map(&sample, map, &comparison, from),
            None => self.compare(&sample, comparison, from),
        }
    }

    /// Returns the test for requests in which a whole expression yields a value.
    pub(super) fn has_value(&self, sample: &Sample, from: DirectiveId) -> Predicate {
        let found = AclComparison::new(MatchMethod::Found, Vec::new());
        self.test_message(sample.clone(), found, from)
            .unwrap_or(Predicate::Unknown)
    }

    /// Parses a sample expression of a rule. A variable stands for its expression if that is the
    /// same for all requests.
    pub(super) fn sample(&self, expression: &str, rule: DirectiveId) -> Sample {
        let sample = Sample::parse(expression);
        if sample.fetch != Fetch::Variable {
            return sample;
        }
        match &variables::assignments(self, &sample.call.argument, rule)[..] {
            [
                Assignment {
                    when,
                    value: StoredValue::Sample(value) | StoredValue::PreviousHeader(value),
                    ..
                },
            ] if when.value() == Some(true) => sample.reading(value),
            _ => sample,
        }
    }

    /// Parses the flags and patterns of an ACL. Returns `None` if a file cannot be read.
    fn comparison(
        &self,
        method: MatchMethod,
        words: &[&str],
        from: DirectiveId,
    ) -> Option<AclComparison> {
        let mut comparison = AclComparison::new(method, Vec::new());
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            match word {
                // The flag does not apply to the files before it.
                "-i" if !comparison.ignores_case && !comparison.values.is_empty() => return None,
                "-i" => comparison.ignores_case = true,
                "-m" if method != MatchMethod::Count => {
                    comparison.method = MatchMethod::named(words.next()?);
                }
                "-m" | "-u" => drop(words.next()),
                "-n" => {}
                "-M" => return None,
                "-f" => comparison
                    .values
                    .extend(self.read_lines(words.next()?, from)?),
                _ => {
                    let first = (word != "--").then_some(word);
                    let values = first.into_iter().chain(words.by_ref());
                    comparison.values.extend(values.map(str::to_owned));
                }
            }
        }
        Some(comparison)
    }

    fn compare(
        &self,
        sample: &Sample,
        comparison: AclComparison,
        from: DirectiveId,
    ) -> Option<Predicate> {
        let report = self.file.report;
        if self.side == MessageSide::Response && !sample.is_stored {
            match sample.fetch {
                Fetch::HeaderValue | Fetch::HeaderLine | Fetch::Cookie => return None,
                // HAProxy no longer has the request when it sees the response.
                Fetch::Base | Fetch::Path | Fetch::Query | Fetch::Url | Fetch::Parameter => {
                    return Some(Predicate::constant(false));
                }
                _ => {}
            }
        }
        let is_list =
            sample.is_header() || matches!(sample.fetch, Fetch::Cookie | Fetch::Parameter);
        let compares_values = comparison.method != MatchMethod::Found;
        if sample.is_stored && is_list && compares_values && !sample.is_host() {
            report.different(from, MULTIPLE_VALUES);
        }
        let place = AclPlace {
            is_tcp: self.is_tcp,
            is_normalized: self.file.has(&["http-request:normalize-uri"]),
            from,
            report,
        };
        comparison.predicate(sample, &place)
    }

    /// Returns the value of a test for something that changes over time.
    fn stateful(
        &self,
        sample: &Sample,
        values: &[String],
        from: DirectiveId,
        evaluation: &mut Evaluation,
    ) -> Option<bool> {
        let operator = values.first().map_or("", String::as_str);
        let is_above = matches!(operator, "gt" | "ge");
        let is_below = matches!(operator, "lt" | "le");
        match sample.fetch {
            Fetch::Health => {
                let text = "routes do not depend on health, so the servers count as up; see backup";
                self.file.report.missing(from, text);
                self.file.report.missing(evaluation.rule, text);
                Some(is_above || values.is_empty())
            }
            Fetch::Authenticated => {
                evaluation.stateful.push(StatefulTest::Authenticated {
                    list: sample.call.argument.clone(),
                    groups: values.to_vec(),
                });
                Some(evaluation.assumption)
            }
            Fetch::Counter => {
                let number = values.get(1).and_then(|value| value.parse::<u32>().ok());
                let is_inclusive = matches!(operator, "ge" | "lt");
                let limit = match number {
                    Some(number) if is_above || is_below => number.checked_sub(is_inclusive.into()),
                    _ => None,
                };
                evaluation.stateful.push(StatefulTest::Exceeds {
                    counter: sample.call.name.clone(),
                    argument: sample.call.argument.clone(),
                    limit,
                });
                Some(evaluation.assumption != is_below)
            }
            _ => None,
        }
    }

    /// Returns true if a request may have passed another rule that changes its path.
    pub(super) fn may_follow_rewrite(&self, rule: DirectiveId) -> bool {
        self.rules_in_reach(rewrite::KEYWORDS)
            .any(|other| other.id != rule)
    }

    /// Returns true if a message may have passed another rule that changes a header.
    pub(super) fn may_follow_header_change(&self, name: &str, rule: DirectiveId) -> bool {
        self.rules_in_reach(&["*-header"])
            .any(|other| other.id != rule && other.word(2).eq_ignore_ascii_case(name))
    }

    /// Returns the rules of this proxy and, for a backend, those of all frontends.
    fn rules_in_reach(&self, keywords: &[&str]) -> impl Iterator<Item = &'a OldDirective> {
        let mut rules = self.proxy.all(keywords);
        if self.proxy.is_backend() {
            for frontend in self.file.proxies.iter().filter(|proxy| proxy.is_frontend()) {
                rules.extend(frontend.all(keywords));
            }
        }
        rules.into_iter()
    }

    fn read_lines(&self, path: &str, from: DirectiveId) -> Option<Vec<String>> {
        let path = self.file.directory.find(path);
        match files::read(&path) {
            Ok(text) => {
                let lines = text.lines().map(str::trim);
                let entries = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
                Some(entries.map(str::to_owned).collect())
            }
            Err(error) => {
                let text = format!("{}: {error}", path.display());
                self.file.report.missing(from, text);
                None
            }
        }
    }

    /// Removes a map from the end of the converters, and reads its file.
    fn take_map(&self, sample: &mut Sample, from: DirectiveId) -> Option<MapFile> {
        let SampleCall { name, argument } = sample.converters.last()?;
        let mut parts = name.split('_');
        if parts.next() != Some("map") {
            return None;
        }
        let method = parts.next().map_or(MatchMethod::Exact, MatchMethod::named);
        let yields_text = parts.next().is_none_or(|output| output == "str");
        let (path, default) = argument.split_once(',').unwrap_or((argument, ""));
        let mut entries = Vec::new();
        for line in self.read_lines(path, from)? {
            let (key, value) = line.split_once([' ', '\t']).unwrap_or((&line, ""));
            entries.push((key.to_owned(), value.trim().to_owned()));
        }
        // The longest prefix or network wins.
        entries.sort_by_key(|(key, _)| match (method, Pattern::network(key)) {
            (MatchMethod::Prefix, _) => Reverse(key.len()),
            (MatchMethod::Address, Some(Pattern::Network(network))) => {
                Reverse(network.prefix_len().into())
            }
            _ => Reverse(0),
        });
        let default = default.to_owned();
        sample.converters.pop();
        // A converter sees one value of a list, like a variable.
        sample.is_stored |= self.side == MessageSide::Request;
        Some(MapFile {
            method,
            entries,
            default,
            yields_text,
        })
    }

    /// Returns the test for the value that a map yields.
    fn test_map(
        &self,
        sample: &Sample,
        map: MapFile,
        comparison: &AclComparison,
        from: DirectiveId,
    ) -> Option<Predicate> {
        let cases = self.map_cases(sample, &map, from)?;
        if comparison.method == MatchMethod::Found {
            return Some(if map.default.is_empty() {
                Predicate::any(cases.into_iter().map(|(when, _)| when))
            } else {
                self.exists(sample, from)
            });
        }
        let mut values = comparison.values.iter();
        let is_equality = match comparison.method {
            MatchMethod::Exact if map.yields_text => !comparison.ignores_case,
            MatchMethod::Exact | MatchMethod::Integer => {
                values.len() > 0
                    && values.all(|value| value == "eq" || value.parse::<i64>().is_ok())
            }
            _ => false,
        };
        if !is_equality {
            return None;
        }
        // The first case that matches decides, so the result is built from the last one.
        let is_default_wanted = comparison.values.contains(&map.default);
        let mut result = if is_default_wanted {
            self.exists(sample, from)
        } else {
            Predicate::constant(false)
        };
        let are_disjoint = map.method == MatchMethod::Exact && sample.fetch != Fetch::ClientAddress;
        for (when, value) in cases.into_iter().rev() {
            if comparison.values.contains(&value) {
                result = Predicate::any([when, result]).bounded();
            } else if is_default_wanted || !are_disjoint {
                result = Predicate::all([when.not(), result]).bounded();
            }
        }
        Some(result)
    }

    /// Returns the test for requests in which a fetch finds a value.
    fn exists(&self, sample: &Sample, from: DirectiveId) -> Predicate {
        let found = AclComparison::new(MatchMethod::Found, Vec::new());
        match sample.fetch {
            Fetch::HeaderValue
            | Fetch::HeaderLine
            | Fetch::Cookie
            | Fetch::Parameter
            | Fetch::Query => self
                .compare(sample, found, from)
                .unwrap_or(Predicate::Unknown),
            _ => Predicate::constant(true),
        }
    }

    /// Returns the values of a map in their order, each with the test for its keys.
    fn map_cases(
        &self,
        sample: &Sample,
        map: &MapFile,
        from: DirectiveId,
    ) -> Option<Vec<(Predicate, String)>> {
        let runs = map.entries.chunk_by(|(_, value), (_, next)| value == next);
        runs.map(|run| {
            let keys = run.iter().map(|(key, _)| key.clone()).collect();
            let when = self.compare(sample, AclComparison::new(map.method, keys), from)?;
            Some((when, run[0].1.clone()))
        })
        .collect()
    }

    /// Returns the names that a format with one expression can yield, each with its condition.
    pub(super) fn backend_names(
        &self,
        format: &str,
        from: DirectiveId,
    ) -> Option<Vec<(Predicate, String)>> {
        let (before, rest) = format.split_once("%[")?;
        let (expression, after) = rest.rsplit_once(']')?;
        let sample = Sample::parse(expression);
        let mut cases = Vec::new();
        if sample.fetch == Fetch::Variable {
            let assignments = variables::assignments(self, &sample.call.argument, from);
            for (index, assignment) in assignments.into_iter().enumerate().rev() {
                let values = match &assignment.value {
                    StoredValue::Sample(value) => {
                        self.name_parts(sample.reading(value), before, after, from)?
                    }
                    StoredValue::Unset => vec![(Predicate::constant(true), String::new())],
                    StoredValue::PreviousHeader(_) | StoredValue::Unknown => return None,
                };
                let mut applies = assignment.when;
                // Without an earlier value, it makes no difference whether one is found.
                if index > 0 {
                    applies = Predicate::all([applies, assignment.is_found]);
                }
                for (when, value) in values {
                    cases.push((Predicate::all([applies.clone(), when]), value));
                }
            }
        } else {
            cases = self.name_parts(sample, before, after, from)?;
        }
        cases.push((Predicate::constant(true), String::new()));
        cases.retain(|(when, _)| when.value() != Some(false));
        for (_, name) in &mut cases {
            *name = format!("{before}{name}{after}");
        }
        Some(cases)
    }

    /// Returns the values that a sample can put between `before` and `after` in a backend's name.
    fn name_parts(
        &self,
        mut sample: Sample,
        before: &str,
        after: &str,
        from: DirectiveId,
    ) -> Option<Vec<(Predicate, String)>> {
        let map = self.take_map(&mut sample, from).unwrap_or_else(|| {
            let proxies = self.file.proxies.iter();
            let names = proxies
                .filter(|proxy| proxy.is_backend())
                .map(ProxySection::name);
            let keys = names.filter_map(|name| name.strip_prefix(before)?.strip_suffix(after));
            MapFile {
                method: MatchMethod::Exact,
                entries: keys.map(|key| (key.to_owned(), key.to_owned())).collect(),
                default: String::new(),
                yields_text: true,
            }
        });
        sample.is_stored = true;
        let mut cases = self.map_cases(&sample, &map, from)?;
        // Without a sample, the map is not consulted and yields nothing.
        cases.push((self.exists(&sample, from), map.default));
        Some(cases)
    }
}

const MULTIPLE_VALUES: &str = "if the request has several values for this header, cookie or \
    parameter, the condition matches when any of them does; HAProxy tests only one";

/// Parses the expression of an ACL, whose fetch may end with a match method, as `path_beg` does.
fn acl_sample(expression: &str) -> (Sample, MatchMethod) {
    let sample = Sample::parse(expression);
    if sample.fetch == Fetch::Other
        && let Some((name, suffix)) = sample.call.name.rsplit_once('_')
        && matches!(
            suffix,
            "beg" | "end" | "sub" | "dir" | "dom" | "reg" | "cnt"
        )
    {
        let call = SampleCall {
            name: name.to_owned(),
            argument: sample.call.argument.clone(),
        };
        let method = MatchMethod::named(suffix);
        return (Sample::new(call, sample.converters), method);
    }
    let method = MatchMethod::default_for(&sample);
    (sample, method)
}

/// Returns the definition of one of HAProxy's predefined ACLs.
fn predefined(name: &str) -> &'static [&'static str] {
    match name {
        "TRUE" | "WAIT_END" | "REQ_CONTENT" => &["always_true"],
        "FALSE" | "HTTP_URL_STAR" => &["always_false"],
        "HTTP" => &["req.proto_http"],
        "HTTP_URL_SLASH" => &["url_beg", "/"],
        "HTTP_URL_ABS" => &["url_reg", "^[^/:]*://"],
        "LOCALHOST" => &["src", "127.0.0.0/8", "::1"],
        "METH_GET" => &["method", "GET", "HEAD"],
        "METH_HEAD" => &["method", "HEAD"],
        "METH_POST" => &["method", "POST"],
        "METH_PUT" => &["method", "PUT"],
        "METH_DELETE" => &["method", "DELETE"],
        "METH_OPTIONS" => &["method", "OPTIONS"],
        "METH_TRACE" => &["method", "TRACE"],
        "METH_CONNECT" => &["method", "CONNECT"],
        "METH_PATCH" => &["method", "PATCH"],
        _ => &[],
    }
}

/// Returns the words of a rule before its condition.
pub(super) fn arguments(rule: &OldDirective) -> &[String] {
    let mut words = rule.rest(1).iter();
    let end = words.position(|word| word == "if" || word == "unless");
    &rule.words[..end.map_or(rule.words.len(), |index| index + 1)]
}

/// Returns the position of the action among the words of a rule.
pub(super) fn action_index(rule: &OldDirective) -> usize {
    match rule.name() {
        "tcp-request" | "tcp-response" => 2,
        name => usize::from(name.starts_with("http-")),
    }
}
