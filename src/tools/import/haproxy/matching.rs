//! Translates the comparison in an ACL, such as `path_beg -i /api`, into a predicate.
//!
//! HAProxy compares the bytes that the client sent, and tries each element of a header, cookie or
//! query. A literal path becomes `path` or `path_prefix`, which weir compares decoded; the report
//! lists that. Everything else becomes an expression on the raw bytes that means the same.

use weir_config::has_outer_alternative;

use super::fetch::{Conversion, Fetch, LetterCase, Sample};
use crate::pattern::{Pattern, escape};
use crate::predicate::{Attribute, Predicate, RawPart};
use crate::report::{DirectiveId, ImportReport};

/// The argument of `-m`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MatchMethod {
    Exact,
    Prefix,
    Suffix,
    Substring,
    /// A part between slashes.
    Directory,
    /// A part between dots.
    Domain,
    Regex,
    Found,
    /// The number of occurrences, as in `hdr_cnt`.
    Count,
    /// An address within networks.
    Address,
    Integer,
    Boolean,
    Other,
}

/// A comparison with any of several values.
#[derive(Clone)]
pub(super) struct AclComparison {
    pub(super) method: MatchMethod,
    pub(super) ignores_case: bool,
    pub(super) values: Vec<String>,
}

/// The context of an ACL.
pub(super) struct AclPlace<'r> {
    pub(super) is_tcp: bool,
    /// True if HAProxy normalizes paths before it compares them.
    pub(super) is_normalized: bool,
    pub(super) from: DirectiveId,
    pub(super) report: &'r ImportReport,
}

/// Expressions that find one element in a list.
struct ListSyntax {
    /// Matches what precedes the value of an element.
    start: String,
    /// Matches what must follow for the element to be found.
    found: &'static str,
    /// Matches any beginning of a value.
    inside: &'static str,
    end: &'static str,
    separators: &'static [char],
}

/// Maximum number of values in one expression.
const VALUES_PER_EXPRESSION: usize = 20;

pub(super) const DECODED_PATH: &str = "weir matches the decoded path, with \"//\" and \"/./\" \
    resolved, so /%61pi counts as /api; the backend still gets the path as it was sent";

const QUOTED_SEPARATORS: &str =
    "conditions on headers and cookies also split at a comma or semicolon inside quotes";

const ABSOLUTE_TARGETS: &str =
    "weir tests and forwards a target such as http://a.test/b without its scheme and host";

impl MatchMethod {
    /// Returns the method of an ACL without `-m`.
    pub(super) fn default_for(sample: &Sample) -> MatchMethod {
        if sample.fetch == Fetch::ClientAddress && sample.converters.is_empty() {
            MatchMethod::Address
        } else {
            MatchMethod::Exact
        }
    }

    pub(super) fn named(name: &str) -> MatchMethod {
        match name {
            "str" => MatchMethod::Exact,
            "ip" => MatchMethod::Address,
            "int" => MatchMethod::Integer,
            "bool" => MatchMethod::Boolean,
            "beg" => MatchMethod::Prefix,
            "end" => MatchMethod::Suffix,
            "sub" => MatchMethod::Substring,
            "dir" => MatchMethod::Directory,
            "dom" => MatchMethod::Domain,
            "reg" => MatchMethod::Regex,
            "found" => MatchMethod::Found,
            "cnt" => MatchMethod::Count,
            _ => MatchMethod::Other,
        }
    }
}

impl AclComparison {
    pub(super) fn new(method: MatchMethod, values: Vec<String>) -> AclComparison {
        AclComparison {
            method,
            ignores_case: false,
            values,
        }
    }

    /// Returns the predicate for a sample, or `None` if weir cannot test it.
    pub(super) fn predicate(mut self, sample: &Sample, place: &AclPlace<'_>) -> Option<Predicate> {
        if sample.fetch == Fetch::Constant {
            return self.for_constant(sample).map(Predicate::constant);
        }
        let conversion = sample.conversion()?;
        self.follow_case(&conversion)?;
        if self.method == MatchMethod::Count {
            let is_present = self.tests_presence()?;
            let found =
                AclComparison::new(MatchMethod::Found, Vec::new()).predicate(sample, place)?;
            return Some(if is_present { found } else { found.not() });
        }
        match sample.fetch {
            Fetch::IsTls | Fetch::ClientAddress | Fetch::ListenerPort
                if self.method == MatchMethod::Found =>
            {
                Some(Predicate::constant(true))
            }
            Fetch::IsHttp => {
                if place.is_tcp {
                    let text = "weir does not detect HTTP, so every connection counts as HTTP";
                    place.report.missing(place.from, text);
                }
                Some(Predicate::constant(true))
            }
            Fetch::IsTls
                if self.values.is_empty()
                    && matches!(self.method, MatchMethod::Exact | MatchMethod::Boolean) =>
            {
                let https = vec![Pattern::Exact("https".to_owned())];
                Some(Predicate::test(Attribute::Scheme, https))
            }
            // As a string, no address equals a network.
            Fetch::ClientAddress if self.method == MatchMethod::Exact && self.has_any(&['/']) => {
                None
            }
            Fetch::ClientAddress
                if matches!(self.method, MatchMethod::Exact | MatchMethod::Address) =>
            {
                let networks = self.values.iter().map(|value| Pattern::network(value));
                Some(Predicate::test(
                    Attribute::Client,
                    networks.collect::<Option<_>>()?,
                ))
            }
            Fetch::ListenerPort
                if matches!(self.method, MatchMethod::Exact | MatchMethod::Integer) =>
            {
                let numbers = self.values.iter().filter(|value| *value != "eq");
                let ports =
                    numbers.map(|port| Some(Pattern::Exact(port.parse::<u16>().ok()?.to_string())));
                Some(Predicate::test(
                    Attribute::Port,
                    ports.collect::<Option<_>>()?,
                ))
            }
            _ => {
                if place.is_tcp {
                    self.for_handshake(sample, place)
                } else {
                    self.for_request(sample, &conversion, place)
                }
            }
        }
    }

    fn for_constant(&self, sample: &Sample) -> Option<bool> {
        let text = sample.constant()?;
        // Without `-m`, the type of the fetch decides.
        let method = match (self.method, &*sample.call.name) {
            (MatchMethod::Exact, "int") if !sample.is_stored => MatchMethod::Integer,
            (MatchMethod::Exact, name) if self.values.is_empty() => {
                (!sample.is_stored && name != "str").then_some(MatchMethod::Boolean)?
            }
            (method, _) => method,
        };
        match method {
            MatchMethod::Found => Some(true),
            MatchMethod::Boolean => Some(text.parse::<i64>().ok()? != 0),
            MatchMethod::Integer => self.for_number(text.parse().ok()?),
            _ => self.values.iter().try_fold(false, |found, value| {
                let pattern = Pattern::regex(&self.expression(value)?, self.ignores_case)?;
                Some(found || pattern.matches(&text))
            }),
        }
    }

    fn for_number(&self, number: i64) -> Option<bool> {
        if let [operator, limit] = &self.values[..]
            && operator.starts_with(char::is_alphabetic)
        {
            let limit: i64 = limit.parse().ok()?;
            return match &**operator {
                "eq" => Some(number == limit),
                "ge" => Some(number >= limit),
                "gt" => Some(number > limit),
                "le" => Some(number <= limit),
                "lt" => Some(number < limit),
                _ => None,
            };
        }
        let mut values = self.values.iter();
        values.try_fold(false, |found, value| {
            Some(value.parse::<i64>().ok()? == number || found)
        })
    }

    /// Compares without case if a converter has changed it. Values in the other case never match.
    /// Returns `None` if an expression has letters of that case, which would then match.
    fn follow_case(&mut self, conversion: &Conversion) -> Option<()> {
        let is_other = match conversion.case {
            Some(LetterCase::Lower) => char::is_uppercase,
            Some(LetterCase::Upper) => char::is_lowercase,
            None => return Some(()),
        };
        if !self.ignores_case {
            if self.method != MatchMethod::Regex {
                self.values.retain(|value| !value.contains(is_other));
            } else if self.values.iter().any(|regex| has_letter(regex, is_other)) {
                return None;
            }
        }
        self.ignores_case = true;
        Some(())
    }

    /// Returns whether a count must be at least one or must be zero, or `None` for other tests.
    fn tests_presence(&self) -> Option<bool> {
        let words: Vec<&str> = self.values.iter().map(String::as_str).collect();
        match words[..] {
            ["gt", "0"] | ["ge", "1"] => Some(true),
            ["eq" | "le", "0"] | ["0"] | ["lt", "1"] => Some(false),
            _ => None,
        }
    }

    fn for_handshake(&self, sample: &Sample, place: &AclPlace<'_>) -> Option<Predicate> {
        match sample.fetch {
            Fetch::HelloVersion if self.tests_presence() != Some(true) => None,
            Fetch::HelloType | Fetch::HelloVersion => {
                let text = "weir treats connections without TLS like those with an unknown name";
                place.report.different(place.from, text);
                Some(Predicate::constant(true))
            }
            Fetch::Sni | Fetch::RelayedSni => self.host_names(Attribute::Host).or_else(|| {
                if !matches!(self.method, MatchMethod::Suffix | MatchMethod::Domain) {
                    return None;
                }
                let domains = self
                    .values
                    .iter()
                    .flat_map(|name| [Pattern::host(name), Pattern::host(&format!("*.{name}"))]);
                let patterns = domains.collect::<Option<_>>()?;
                let text = "weir matches this domain and the names below it";
                place.report.different(place.from, text);
                Some(Predicate::test(Attribute::Host, patterns))
            }),
            _ => None,
        }
    }

    fn for_request(
        &self,
        sample: &Sample,
        conversion: &Conversion,
        place: &AclPlace<'_>,
    ) -> Option<Predicate> {
        // Routes compare only text.
        if matches!(
            self.method,
            MatchMethod::Address | MatchMethod::Integer | MatchMethod::Boolean | MatchMethod::Other
        ) {
            return None;
        }
        if sample.fetch == Fetch::Url {
            place.report.different_everywhere(ABSOLUTE_TARGETS);
        }
        if sample.fetch == Fetch::Method && (self.ignores_case || self.method != MatchMethod::Exact)
        {
            let text = "weir compares the method with a list of names in upper case, so a method \
                        such as \"post\" does not match";
            place.report.different(place.from, text);
        }
        let argument = &sample.call.argument;
        // A second argument selects one occurrence or another separator.
        let name = Some(argument).filter(|name| !name.is_empty() && !name.contains(','));
        match sample.fetch {
            Fetch::Sni => self.host_names(Attribute::Sni),
            Fetch::Method if self.method == MatchMethod::Exact => {
                let methods = self.values.iter().map(|method| {
                    Pattern::Exact(if self.ignores_case {
                        method.to_ascii_uppercase()
                    } else {
                        method.clone()
                    })
                });
                Some(Predicate::test(Attribute::Method, methods.collect()))
            }
            Fetch::Method => self.whole(&Attribute::Method),
            Fetch::Base if self.method == MatchMethod::Found => Some(Predicate::constant(true)),
            Fetch::Base => self.base(place),
            Fetch::Path => self.path(conversion.decodes, place),
            Fetch::Url if self.method == MatchMethod::Prefix && !self.has_any(&['?']) => {
                self.path(false, place)
            }
            Fetch::Url => self.whole(&Attribute::Raw(RawPart::Target)),
            Fetch::Query => self.whole(&Attribute::Raw(RawPart::Query)),
            Fetch::Parameter if conversion.decodes => {
                let text = "weir separates parameters only by \"&\", and decodes their names too";
                place.report.different(place.from, text);
                self.whole(&Attribute::Query(name?.clone()))
            }
            Fetch::Parameter => {
                let syntax = ListSyntax::query(name?);
                self.element(&Attribute::Raw(RawPart::Query), &syntax, place)
            }
            Fetch::Cookie => {
                place.report.different_everywhere(QUOTED_SEPARATORS);
                let cookie = Attribute::Header("cookie".to_owned());
                self.element(&cookie, &ListSyntax::cookie(name?), place)
            }
            Fetch::HeaderValue | Fetch::HeaderLine if sample.is_host() => self.host(place),
            Fetch::HeaderLine => self.whole(&Attribute::Header(name?.to_ascii_lowercase())),
            Fetch::HeaderValue if sample.call.name.ends_with("_ip") => None,
            Fetch::HeaderValue => self.header_value(&name?.to_ascii_lowercase(), place),
            _ => None,
        }
    }

    fn has_any(&self, characters: &[char]) -> bool {
        self.values.iter().any(|value| value.contains(characters))
    }

    fn path(&self, decodes: bool, place: &AclPlace<'_>) -> Option<Predicate> {
        let is_literal = matches!(self.method, MatchMethod::Exact | MatchMethod::Prefix)
            && !self.ignores_case
            && self.values.iter().all(|path| is_normal(path));
        if !is_literal && !decodes && !place.is_normalized {
            return self.whole(&Attribute::Raw(RawPart::Path));
        }
        let predicate = self.whole(&Attribute::Path)?;
        if predicate.value().is_none() {
            place.report.routine(place.from, DECODED_PATH);
        }
        Some(predicate)
    }

    fn header_value(&self, name: &str, place: &AclPlace<'_>) -> Option<Predicate> {
        let attribute = Attribute::Header(name.to_owned());
        let cannot_span = self.method == MatchMethod::Found
            || self.method == MatchMethod::Substring && !self.has_any(&[',']);
        if cannot_span {
            return self.whole(&attribute);
        }
        place.report.different_everywhere(QUOTED_SEPARATORS);
        self.element(&attribute, &ListSyntax::header(), place)
    }

    fn host(&self, place: &AclPlace<'_>) -> Option<Predicate> {
        let names = self
            .values
            .iter()
            .map(|value| match value.rsplit_once(':') {
                Some((name, port)) if port.parse::<u16>().is_ok() => name.to_owned(),
                _ => value.clone(),
            });
        let without_ports = AclComparison::new(self.method, names.collect());
        let Some(by_site) = without_ports.host_names(Attribute::Host) else {
            return self.whole(&Attribute::Header("host".to_owned()));
        };
        let text = "weir ignores the port, the letter case and a final dot of a host";
        place.report.routine(place.from, text);
        Some(by_site)
    }

    /// Returns the test for host names, if they are exact names or suffixes that begin with a dot.
    fn host_names(&self, attribute: Attribute) -> Option<Predicate> {
        let patterns = self.values.iter().map(|value| match self.method {
            MatchMethod::Exact if !value.contains('*') => Pattern::host(value),
            MatchMethod::Suffix if value.starts_with('.') => Pattern::host(&format!("*{value}")),
            _ => None,
        });
        let patterns: Vec<Pattern> = patterns.collect::<Option<_>>()?;
        (!patterns.is_empty()).then(|| Predicate::test(attribute, patterns))
    }

    fn base(&self, place: &AclPlace<'_>) -> Option<Predicate> {
        if !matches!(self.method, MatchMethod::Exact | MatchMethod::Prefix) {
            return None;
        }
        let tests = self.values.iter().map(|value| {
            let Some(slash) = value.find('/') else {
                let host = self.with_value(value);
                return (self.method == MatchMethod::Prefix).then(|| host.host(place))?;
            };
            let host = AclComparison {
                method: MatchMethod::Exact,
                ..self.with_value(&value[..slash])
            };
            let path = self.with_value(&value[slash..]);
            Some(Predicate::all([
                host.host(place)?,
                path.path(false, place)?,
            ]))
        });
        tests.collect::<Option<Vec<_>>>().map(Predicate::any)
    }

    fn with_value(&self, value: &str) -> AclComparison {
        AclComparison {
            method: self.method,
            ignores_case: self.ignores_case,
            values: vec![value.to_owned()],
        }
    }

    /// Returns the test for the whole value of an attribute.
    fn whole(&self, attribute: &Attribute) -> Option<Predicate> {
        if self.method == MatchMethod::Found {
            let anything = vec![Pattern::Prefix(String::new())];
            return Some(Predicate::test(attribute.clone(), anything));
        }
        let tests = self.values.iter().map(|value| {
            let expression = self.expression(value)?;
            // weir decodes the escapes in a path.
            if *attribute == Attribute::Path && value.contains('%') {
                return None;
            }
            let ignores_case = self.ignores_case && value.contains(char::is_alphabetic);
            Some(if self.method == MatchMethod::Suffix && !ignores_case {
                Predicate::test(attribute.clone(), vec![Pattern::Suffix(value.clone())])
            } else {
                Predicate::regex(attribute, &expression, ignores_case)
            })
        });
        tests.collect::<Option<Vec<_>>>().map(Predicate::any)
    }

    /// Returns the expression for the strings that match one value.
    fn expression(&self, value: &str) -> Option<String> {
        // An environment variable that is not set.
        if value.contains("${") {
            return None;
        }
        let text = escape(value);
        Some(match self.method {
            MatchMethod::Exact => format!("^{text}$"),
            MatchMethod::Prefix => format!("^{text}"),
            MatchMethod::Suffix => format!("{text}$"),
            MatchMethod::Substring => text,
            MatchMethod::Directory => between(value, "/?"),
            MatchMethod::Domain => between(value, "/?.:"),
            MatchMethod::Regex => value.to_owned(),
            _ => return None,
        })
    }

    /// Returns the test for any one element of a list.
    fn element(
        &self,
        attribute: &Attribute,
        syntax: &ListSyntax,
        place: &AclPlace<'_>,
    ) -> Option<Predicate> {
        let ListSyntax {
            start,
            found,
            inside,
            end,
            separators,
        } = syntax;
        if self.values.iter().any(|value| value.contains("${")) {
            return None;
        }
        let flags = if self.ignores_case { "i" } else { "" };
        let mut expressions = Vec::new();
        match self.method {
            MatchMethod::Found => expressions.push(format!("{start}{found}")),
            MatchMethod::Regex => {
                let text = "a match of the expression may span several elements of a list in weir";
                place.report.different(place.from, text);
                for value in &self.values {
                    expressions.push(syntax.embed(value, flags)?);
                }
            }
            MatchMethod::Count | MatchMethod::Other => return None,
            _ => {
                let possible = self
                    .values
                    .iter()
                    .filter(|value| !value.contains(*separators));
                let literals: Vec<String> = possible
                    .map(|value| match self.method {
                        MatchMethod::Directory => escape(value.trim_matches(['/', '?'])),
                        MatchMethod::Domain => escape(value.trim_matches(['/', '?', '.', ':'])),
                        _ => escape(value),
                    })
                    .collect();
                for chunk in literals.chunks(VALUES_PER_EXPRESSION) {
                    let any = match chunk {
                        [only] if flags.is_empty() => only.clone(),
                        _ => format!("(?{flags}:{})", chunk.join("|")),
                    };
                    expressions.push(match self.method {
                        MatchMethod::Exact => format!("{start}{any}{end}"),
                        MatchMethod::Prefix => format!("{start}{any}"),
                        MatchMethod::Suffix => format!("{start}{inside}{any}{end}"),
                        MatchMethod::Directory => {
                            format!("{start}(?:{inside}[/?])?{any}(?:[/?]|{end})")
                        }
                        MatchMethod::Domain => {
                            format!("{start}(?:{inside}[/?.:])?{any}(?:[/?.:]|{end})")
                        }
                        _ => format!("{start}{inside}{any}"),
                    });
                }
            }
        }
        let tests = expressions.iter();
        Some(Predicate::any(tests.map(|expression| {
            Predicate::regex(attribute, expression, false)
        })))
    }
}

impl ListSyntax {
    fn header() -> ListSyntax {
        ListSyntax {
            start: r"(?:^|,)\s*".to_owned(),
            found: "",
            inside: "[^,]*",
            end: r"\s*(?:,|$)",
            separators: &[','],
        }
    }

    fn cookie(name: &str) -> ListSyntax {
        ListSyntax {
            start: format!(r"(?:^|[;,])\s*{}\s*=\s*", escape(name)),
            // HAProxy overlooks an empty cookie at the end of the line.
            found: ".",
            inside: "[^;,]*",
            end: r"\s*(?:[;,]|$)",
            separators: &[';', ','],
        }
    }

    fn query(name: &str) -> ListSyntax {
        ListSyntax {
            start: format!("(?:^|[&;?]){}=", escape(name)),
            found: "",
            inside: "[^&;?]*",
            end: "(?:[&;?]|$)",
            separators: &['&', ';', '?'],
        }
    }

    /// Makes an expression apply to one element. Returns `None` if its anchors are not at its ends.
    fn embed(&self, expression: &str, flags: &str) -> Option<String> {
        let after_start = expression.strip_prefix('^');
        let rest = after_start.unwrap_or(expression);
        let before_end = rest.strip_suffix('$').filter(|core| !core.ends_with('\\'));
        let core = before_end.unwrap_or(rest);
        let is_anchored = core.len() < expression.len();
        let has_inner_anchor = ["[^", r"\^", r"\$"]
            .iter()
            .fold(core.to_owned(), |text, harmless| text.replace(harmless, ""))
            .contains(['^', '$']);
        if has_inner_anchor || is_anchored && has_outer_alternative(expression) {
            return None;
        }
        let skipped = if after_start.is_some() {
            ""
        } else {
            self.inside
        };
        let end = if before_end.is_some() { self.end } else { "" };
        Some(format!("{}{skipped}(?{flags}:{core}){end}", self.start))
    }
}

/// Returns true if a path is in the form in which weir compares paths.
pub(super) fn is_normal(path: &str) -> bool {
    path.starts_with('/')
        && path.is_ascii()
        && !path.contains(['%', '?', '#', '*', ' '])
        && !path.ends_with('.')
        && !["//", "/./", "/../"].iter().any(|part| path.contains(part))
}

/// Returns an expression for `value` between two of the `delimiters`.
fn between(value: &str, delimiters: &str) -> String {
    let word = escape(value.trim_matches(|c| delimiters.contains(c)));
    format!("(?:^|[{delimiters}]){word}(?:[{delimiters}]|$)")
}

/// Returns true if an expression matches some letter only in the case that `is_case` accepts.
fn has_letter(regex: &str, is_case: fn(char) -> bool) -> bool {
    let text = regex.replace("a-zA-Z", "").replace("A-Za-z", "");
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character == '\\' {
            characters.next();
        } else if is_case(character) {
            return !regex.starts_with("(?i)");
        }
    }
    false
}
