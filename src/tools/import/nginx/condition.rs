//! Translates tests of variables, as `if` and `map` make them, into conditions on the request.

use weir_nginx::pcre::{self, Enclosure};
use weir_nginx::{RequestVariable, condition_words};

use super::scope::NginxScope;
use super::value::WordValue;
use super::variables::{self, ValueCase};
use super::{access, listen, table};
use crate::directive::OldDirective;
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Predicate, RawPart};
use crate::report::DirectiveId;

#[derive(Clone, Copy)]
pub(super) enum ValueTest<'t> {
    /// The value is neither empty nor "0".
    IsTrue,
    Equals(&'t str),
    EqualsIgnoringCase(&'t str),
    Matches {
        regex: &'t str,
        ignores_case: bool,
    },
    /// A host name such as `*.example.org`, `.example.org` or `www.*`.
    Wildcard(&'t str),
}

/// The condition of an `if` block as it is written.
pub(super) enum IfCondition<'w> {
    Value {
        variable: &'w str,
        test: ValueTest<'w>,
        is_negated: bool,
    },
    /// A test such as `-f`.
    File {
        path: &'w str,
        is_negated: bool,
    },
    Unknown,
}

const HOST: Enclosure = Enclosure {
    separator: ':',
    end: r"\.?(?::\d*)?$",
};
const PARAMETER: Enclosure = Enclosure {
    separator: '&',
    end: "(?:&|$)",
};
const COOKIE: Enclosure = Enclosure {
    separator: ';',
    end: "(?:;|$)",
};

impl<'w> IfCondition<'w> {
    pub(super) fn parse(block: &'w OldDirective) -> IfCondition<'w> {
        let (variable, operator, test) = match condition_words(block.rest(1))[..] {
            [variable] => (variable, "", ValueTest::IsTrue),
            [operator, path] => {
                let is_negated = operator.starts_with('!');
                return IfCondition::File { path, is_negated };
            }
            [variable, operator @ ("=" | "!="), value] => {
                (variable, operator, ValueTest::Equals(value))
            }
            [variable, operator @ ("~" | "~*" | "!~" | "!~*"), regex] => {
                let ignores_case = operator.ends_with('*');
                let test = ValueTest::Matches {
                    regex,
                    ignores_case,
                };
                (variable, operator, test)
            }
            _ => return IfCondition::Unknown,
        };
        IfCondition::Value {
            variable,
            test,
            is_negated: operator.starts_with('!'),
        }
    }

    /// Returns true if the condition looks for the file that the request asks for.
    pub(super) fn tests_requested_file(&self) -> bool {
        const VARIABLES: [&str; 4] = ["$uri", "_uri", "request_filename", "script_name"];
        matches!(self, IfCondition::File { path, .. }
            if VARIABLES.iter().any(|name| path.contains(name)))
    }

    pub(super) fn predicate(&self, scope: &NginxScope<'_>, from: DirectiveId) -> Predicate {
        match *self {
            IfCondition::Value {
                variable,
                test,
                is_negated,
            } => {
                let cases = variables::cases(scope, variable, from);
                let result = match test {
                    ValueTest::Equals(word) => match variables::constant(scope, word, from) {
                        Some(text) => holds(scope, &cases, ValueTest::Equals(&text), from),
                        None => Predicate::Unknown,
                    },
                    other => holds(scope, &cases, other, from),
                };
                if is_negated { result.not() } else { result }
            }
            // Usually a switch for maintenance, which is no reason to send everything to nginx.
            IfCondition::File { is_negated, .. } if !self.tests_requested_file() => {
                let text = "weir does not look for files, and assumes that this one does not exist";
                scope.report.missing(from, text);
                Predicate::constant(is_negated)
            }
            IfCondition::File { .. } | IfCondition::Unknown => Predicate::Unknown,
        }
    }
}

impl<'t> ValueTest<'t> {
    /// Parses what follows the `~` in the key of a map.
    pub(super) fn regex_with_flag(text: &'t str) -> ValueTest<'t> {
        ValueTest::Matches {
            regex: text.strip_prefix('*').unwrap_or(text),
            ignores_case: text.starts_with('*'),
        }
    }

    /// Returns the test as a pattern; `None` if weir cannot compile its regex.
    pub(super) fn pattern(self) -> Option<Pattern> {
        if let ValueTest::Equals(text) = self {
            return Some(Pattern::Exact(text.to_owned()));
        }
        Pattern::regex(&pcre::translate(&self.regex()), self.ignores_case())
    }

    fn regex(self) -> String {
        match self {
            ValueTest::IsTrue => "^(?:[^0]|0.)".to_owned(),
            ValueTest::Equals(text) | ValueTest::EqualsIgnoringCase(text) => {
                Pattern::Exact(text.to_owned()).expression()
            }
            ValueTest::Matches { regex, .. } => regex.to_owned(),
            ValueTest::Wildcard(name) => match name.strip_prefix('.') {
                Some(domain) => format!(r"^(?:.+\.)?{}$", regex::escape(domain)),
                None => format!("^{}$", regex::escape(name).replace(r"\*", ".+")),
            },
        }
    }

    fn ignores_case(self) -> bool {
        match self {
            ValueTest::IsTrue | ValueTest::Equals(_) => false,
            ValueTest::EqualsIgnoringCase(_) | ValueTest::Wildcard(_) => true,
            ValueTest::Matches { ignores_case, .. } => ignores_case,
        }
    }

    /// Returns the test of an attribute that every request has.
    fn for_attribute(self, attribute: Attribute) -> Predicate {
        match self.pattern() {
            Some(pattern) => Predicate::test(attribute, vec![pattern]),
            None => {
                let regex = pcre::translate(&self.regex());
                Predicate::regex(&attribute, &regex, self.ignores_case())
            }
        }
    }

    /// Returns the test of an attribute that counts as empty if it is absent.
    fn for_optional(self, attribute: Attribute) -> Predicate {
        let Some(pattern) = self.pattern() else {
            return Predicate::Unknown;
        };
        if pattern == Pattern::Exact(String::new()) {
            return Predicate::regex(&attribute, ".", false).not();
        }
        let is_absent = if pattern.matches("") {
            Predicate::test(attribute.clone(), vec![Pattern::Prefix(String::new())]).not()
        } else {
            Predicate::constant(false)
        };
        Predicate::any([Predicate::test(attribute, vec![pattern]), is_absent])
    }

    /// Returns the test of a value that follows a match of `before` in an attribute.
    fn for_enclosed(self, attribute: &Attribute, before: &str, enclosure: &Enclosure) -> Predicate {
        let Some((pattern, value)) = self.pattern().zip(pcre::enclose(&self.regex(), enclosure))
        else {
            return Predicate::Unknown;
        };
        if pattern == Pattern::Exact(String::new()) {
            let filled = format!("{before}[^{}]", enclosure.separator);
            return Predicate::regex(attribute, &filled, false).not();
        }
        let flag = if self.ignores_case() { "(?i)" } else { "" };
        let is_absent = if pattern.matches("") {
            Predicate::regex(attribute, before, false).not()
        } else {
            Predicate::constant(false)
        };
        let matches = Predicate::regex(attribute, &format!("{before}{flag}{value}"), false);
        Predicate::any([matches, is_absent])
    }

    pub(super) fn for_host(self) -> Predicate {
        let names = match self {
            ValueTest::IsTrue => return Predicate::constant(true),
            // The variable is in lower case.
            ValueTest::Equals(name) if name.contains(char::is_uppercase) => {
                return Predicate::constant(false);
            }
            ValueTest::Equals(name) | ValueTest::EqualsIgnoringCase(name) => {
                let exact = Pattern::host(name).filter(|host| matches!(host, Pattern::Exact(_)));
                Some(Vec::from_iter(exact))
            }
            ValueTest::Wildcard(name) => listen::host_patterns(name),
            ValueTest::Matches { .. } => None,
        };
        if let Some(names) = names {
            return Predicate::test(Attribute::Host, names);
        }
        match pcre::enclose(&self.regex(), &HOST) {
            Some(regex) => {
                let header = Attribute::Header("host".to_owned());
                Predicate::regex(&header, &format!("^{regex}"), true)
            }
            None => Predicate::Unknown,
        }
    }

    /// Returns the network for a whole address, or for the first numbers of an IPv4 address.
    fn network(self) -> Option<Pattern> {
        match self.pattern()? {
            Pattern::Exact(address) if !address.contains('/') => Pattern::network(&address),
            Pattern::Prefix(start) if start.ends_with('.') => {
                let known = start.matches('.').count();
                let zeros = vec!["0"; 4_usize.checked_sub(known)?].join(".");
                Pattern::network(&format!("{start}{zeros}/{}", 8 * known))
            }
            _ => None,
        }
    }
}

/// Returns the condition under which a word with these cases passes a test.
pub(super) fn holds(
    scope: &NginxScope<'_>,
    cases: &[ValueCase],
    test: ValueTest<'_>,
    from: DirectiveId,
) -> Predicate {
    let mut result = Predicate::constant(false);
    for case in cases.iter().rev() {
        let passes = passes(scope, &case.value, test, from);
        let when = case.when.clone();
        result = match passes.value() {
            Some(true) => Predicate::any([when, result]),
            Some(false) => Predicate::all([when.not(), result]),
            None => Predicate::any([
                Predicate::all([when.clone(), passes]),
                Predicate::all([when.not(), result]),
            ]),
        }
        .bounded();
    }
    result
}

/// Returns the condition under which a value passes a test.
pub(super) fn passes(
    scope: &NginxScope<'_>,
    value: &WordValue,
    test: ValueTest<'_>,
    from: DirectiveId,
) -> Predicate {
    if value.has_decoded_path()
        && !matches!(test, ValueTest::Equals(_))
        && pcre::depends_on_newlines(&test.regex())
    {
        scope.server().depends_on_newlines.set(true);
        let text = "paths with %0A get 400, because regexes treat a newline differently in weir";
        scope.report.routine(from, text);
    }
    let Some(variable) = value.variable() else {
        if matches!(test, ValueTest::IsTrue) && !matches!(value.beginning(), "" | "0") {
            return Predicate::constant(true);
        }
        let pattern = test.pattern();
        return pattern.map_or(Predicate::Unknown, |pattern| value.matching(&pattern));
    };
    let query = Attribute::Raw(RawPart::Query);
    match (variable, test) {
        (RequestVariable::Host, _) => test.for_host(),
        (RequestVariable::Args, _) => test.for_optional(query),
        (RequestVariable::Arg(name), _) => {
            test.for_enclosed(&query, &pcre::before_first_value(name), &PARAMETER)
        }
        (RequestVariable::Cookie(name), _) => {
            let text = "if a cookie is repeated, nginx tests the first one and weir each; weir may \
                        count a space after the \"=\" as a part of the value";
            scope.report.different(from, text);
            let before = format!("(?:^|[;,] *)(?i:{name}) *= *");
            test.for_enclosed(&Attribute::Header("cookie".to_owned()), &before, &COOKIE)
        }
        (RequestVariable::Header(name), _) => header_test(scope, name, test, from),
        (
            RequestVariable::Scheme
            | RequestVariable::Port
            | RequestVariable::Method
            | RequestVariable::Path
            | RequestVariable::Target
            | RequestVariable::ClientAddress,
            ValueTest::IsTrue | ValueTest::Equals("") | ValueTest::EqualsIgnoringCase(""),
        ) => Predicate::constant(matches!(test, ValueTest::IsTrue)),
        (RequestVariable::Scheme, _) => test.for_attribute(Attribute::Scheme),
        (RequestVariable::Port, _) => test.for_attribute(Attribute::Port),
        (RequestVariable::Method, ValueTest::EqualsIgnoringCase(method)) => {
            ValueTest::Equals(&method.to_ascii_uppercase()).for_attribute(Attribute::Method)
        }
        (RequestVariable::Method, _) => test.for_attribute(Attribute::Method),
        (RequestVariable::Path, _) => test.for_attribute(Attribute::Path),
        (RequestVariable::Target, _) => test.for_attribute(Attribute::Raw(RawPart::Target)),
        (RequestVariable::ClientAddress, _) => match test.network() {
            Some(network) => access::client_test(scope, network, from),
            None => Predicate::Unknown,
        },
        _ => Predicate::Unknown,
    }
}

fn header_test(
    scope: &NginxScope<'_>,
    name: &str,
    test: ValueTest<'_>,
    from: DirectiveId,
) -> Predicate {
    if name != "host" {
        scope.report.different(from, table::REPEATED_HEADER);
    }
    let with_hyphens = test.for_optional(Attribute::Header(name.to_owned()));
    if !name.contains('-') || !scope.is_set_to("underscores_in_headers", "on") {
        return with_hyphens;
    }
    let text = "weir finds this header with only hyphens or only underscores in its name";
    scope.report.different(from, text);
    let both = [
        with_hyphens,
        test.for_optional(Attribute::Header(name.replace('-', "_"))),
    ];
    // At most one spelling is present, and the other one counts as empty.
    if test.pattern().is_some_and(|pattern| pattern.matches("")) {
        Predicate::all(both)
    } else {
        Predicate::any(both)
    }
}
