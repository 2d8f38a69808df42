//! The ACLs of HAProxy as predicates.

use std::collections::HashMap;

use super::matching::{MatchMethod, cookie, names};
use super::{HaproxyFile, ProxySection};
use crate::directive::OldDirective;
use crate::files;
use crate::pattern::Pattern;
use crate::predicate::{Attribute, Predicate};
use crate::report::{DirectiveId, is_among};

/// A test that is a key of its own in weir, and no condition of a route.
#[derive(Clone, PartialEq)]
pub(super) enum StatefulTest {
    /// `http_auth` with its userlist, or `http_auth_group` with the groups as well.
    Authenticated { list: String, groups: Vec<String> },
    /// A counter of a stick table, such as `sc_http_req_rate(0)`, is above a number.
    Exceeds {
        fetch: String,
        argument: String,
        limit: Option<u32>,
    },
}

/// A sample fetch with its converters.
pub(super) struct SampleFetch {
    pub(super) name: String,
    pub(super) argument: String,
    pub(super) converters: Vec<(String, String)>,
}

struct MapFile {
    /// The name of its match method.
    kind: String,
    /// Keys and values, in the order in which they are tried.
    entries: Vec<(String, String)>,
    default: String,
}

const COUNTERS: &str = "sc_* sc0_* sc1_* sc2_* src_http_* src_conn_* src_sess_* src_bytes_* \
                        src_kbytes_* src_get_* src_inc_* src_clr_* table_* fe_sess_rate \
                        fe_req_rate be_sess_rate fe_conn be_conn";

const BUILT_IN: [(&str, &str); 18] = [
    ("TRUE", "always_true"),
    ("FALSE", "always_false"),
    ("HTTP", "always_true"),
    ("WAIT_END", "always_true"),
    ("REQ_CONTENT", "always_true"),
    ("HTTP_URL_SLASH", "always_true"),
    ("HTTP_URL_STAR", "always_false"),
    ("HTTP_URL_ABS", "always_false"),
    ("LOCALHOST", "src 127.0.0.0/8 ::1"),
    ("METH_GET", "method GET HEAD"),
    ("METH_HEAD", "method HEAD"),
    ("METH_POST", "method POST"),
    ("METH_PUT", "method PUT"),
    ("METH_DELETE", "method DELETE"),
    ("METH_OPTIONS", "method OPTIONS"),
    ("METH_TRACE", "method TRACE"),
    ("METH_CONNECT", "method CONNECT"),
    ("METH_PATCH", "method PATCH"),
];

pub(super) struct AclReader<'a, 'f> {
    pub(super) file: &'f HaproxyFile<'a>,
    pub(super) proxy: &'f ProxySection<'a>,
    pub(super) is_tcp: bool,
    /// True while rules for responses are read, in which `hdr` is a header of the response.
    pub(super) is_response: bool,
    acls: HashMap<&'a str, Vec<&'a OldDirective>>,
    known: HashMap<(&'a str, bool), Predicate>,
    /// The value that stateful tests get, and those that the last condition had.
    assumption: bool,
    pub(super) stateful: Vec<StatefulTest>,
}

impl<'a, 'f> AclReader<'a, 'f> {
    pub(super) fn new(
        file: &'f HaproxyFile<'a>,
        proxy: &'f ProxySection<'a>,
        is_tcp: bool,
    ) -> Self {
        let mut acls: HashMap<_, Vec<_>> = HashMap::new();
        for acl in proxy.all("acl") {
            acls.entry(acl.word(1)).or_default().push(acl);
        }
        AclReader {
            file,
            proxy,
            is_tcp,
            is_response: false,
            acls,
            known: HashMap::new(),
            assumption: false,
            stateful: Vec::new(),
        }
    }

    /// Returns the condition of a rule, in which stateful tests have the value `assumption`.
    pub(super) fn condition(&mut self, rule: &'a OldDirective, assumption: bool) -> Predicate {
        self.assumption = assumption;
        self.stateful.clear();
        let Some((kind, words)) = rule.rest(arguments(rule).len()).split_first() else {
            return Predicate::constant(true);
        };
        let (mut alternatives, mut terms, mut is_negated) = (Vec::new(), Vec::new(), false);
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
                    let inner: Vec<&str> = words.by_ref().take_while(|it| *it != "}").collect();
                    self.test(&inner, rule.id)
                }
                name => self.named(name, rule.id),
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

    fn named(&mut self, name: &'a str, from: DirectiveId) -> Predicate {
        if let Some(known) = self.known.get(&(name, self.is_response)) {
            return known.clone();
        }
        let Some(lines) = self.acls.get(name).cloned() else {
            let built_in = BUILT_IN.iter().find(|(it, _)| *it == name);
            let words = built_in.map_or(name, |(_, words)| words).split(' ');
            return self.test(&words.collect::<Vec<_>>(), from);
        };
        let before = self.stateful.len();
        let result = Predicate::any(lines.iter().map(|line| {
            let words: Vec<&str> = line.rest(2).iter().map(String::as_str).collect();
            self.test(&words, line.id)
        }));
        if self.stateful.len() == before {
            self.known.insert((name, self.is_response), result.clone());
        }
        result
    }

    /// Returns the test for a fetch with its flags and patterns.
    fn test(&mut self, words: &[&str], from: DirectiveId) -> Predicate {
        let report = self.file.report;
        report.carried(from);
        let Some((fetch, words)) = words.split_first() else {
            return Predicate::Unknown;
        };
        let mut fetch = self.fetch(fetch);
        let (name, suffix) = match fetch.name.rsplit_once('_') {
            Some((name, it)) if is_among(it, "beg end sub dir dom reg len cnt") => (name, it),
            _ => (&*fetch.name, "str"),
        };
        let (name, suffix) = (name.to_owned(), suffix.to_owned());
        let mut method = MatchMethod {
            name: &suffix,
            ignores_case: false,
        };
        let mut values: Vec<String> = Vec::new();
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            match word {
                "-i" => method.ignores_case = true,
                "-m" if suffix != "cnt" => method.name = words.next().unwrap_or_default(),
                "-m" | "-u" => drop(words.next()),
                "-n" => {}
                "-f" => match self.lines_of(words.next().unwrap_or_default(), from) {
                    Some(lines) => values.extend(lines),
                    None => return Predicate::Unknown,
                },
                _ => values.extend(
                    [word]
                        .into_iter()
                        .filter(|it| *it != "--")
                        .chain(words.by_ref())
                        .map(str::to_owned),
                ),
            }
        }
        if let Some(value) = self.stateful(&fetch, &values, from) {
            return Predicate::constant(value);
        }
        fetch.name = name;
        let result = match self.map_of(&mut fetch, from) {
            Some(MapFile { kind, entries, .. }) => {
                let is_wanted = |value: &String| method.name == "found" || values.contains(value);
                let keys = entries
                    .into_iter()
                    .filter(|(_, it)| is_wanted(it))
                    .map(|(key, _)| key);
                let can_tell = is_among(method.name, "found str");
                let method = MatchMethod {
                    name: &kind,
                    ignores_case: false,
                };
                self.compare(&fetch, method, &keys.collect::<Vec<_>>(), from)
                    .filter(|_| can_tell)
            }
            None => self.compare(&fetch, method, &values, from),
        };
        result.unwrap_or_else(|| {
            report.missing(from, "routes of weir have no such condition");
            Predicate::Unknown
        })
    }

    /// Returns the value of a test for what changes over time.
    fn stateful(
        &mut self,
        fetch: &SampleFetch,
        values: &[String],
        from: DirectiveId,
    ) -> Option<bool> {
        let is_above = values.first().is_some_and(|it| is_among(it, "gt ge"));
        let is_below = values.first().is_some_and(|it| is_among(it, "lt le"));
        if is_among(&fetch.name, "nbsrv srv_is_up connslots") {
            let text = "routes do not depend on health, so the servers count as up; see backup";
            self.file.report.missing(from, text);
            return Some(is_above || values.is_empty());
        }
        if is_among(&fetch.name, "http_auth http_auth_group") {
            self.stateful.push(StatefulTest::Authenticated {
                list: fetch.argument.clone(),
                groups: values.to_vec(),
            });
            return Some(self.assumption);
        }
        let mut names = [&fetch.name]
            .into_iter()
            .chain(fetch.converters.iter().map(|(it, _)| it));
        names.find(|it| is_among(it, COUNTERS))?;
        let number = values.get(1).and_then(|it| it.parse::<u32>().ok());
        let includes = values.first().is_some_and(|it| is_among(it, "ge lt"));
        self.stateful.push(StatefulTest::Exceeds {
            fetch: fetch.name.clone(),
            argument: fetch.argument.clone(),
            limit: number
                .and_then(|it| it.checked_sub(includes.into()))
                .filter(|_| is_above || is_below),
        });
        Some(self.assumption != is_below)
    }

    /// Parses a fetch. A variable that is set once, for all requests, stands for its expression.
    pub(super) fn fetch(&self, text: &str) -> SampleFetch {
        let mut parts = calls(text).into_iter();
        let (mut name, mut argument) = parts.next().unwrap_or_default();
        let mut converters: Vec<_> = parts.collect();
        if name == "var"
            && let [setter] = self.proxy.all(&format!("http-request:set-var({argument})"))[..]
            && setter.words.len() == 3
        {
            self.file.report.carried(setter.id);
            let mut parts = calls(setter.word(2)).into_iter();
            (name, argument) = parts.next().unwrap_or_default();
            converters.splice(..0, parts);
        }
        let name = match name.strip_prefix("req.").or(name.strip_prefix("req_")) {
            Some(rest) => rest,
            None if self.is_response && is_among(&name, "hdr* cook*") => "res",
            None => &name,
        };
        SampleFetch {
            name: name.replace("fhdr", "hdr"),
            argument,
            converters,
        }
    }

    fn lines_of(&self, path: &str, from: DirectiveId) -> Option<Vec<String>> {
        let path = self.file.directory.find(path);
        let text = files::read(&path).inspect_err(|error| {
            self.file
                .report
                .missing(from, format!("{}: {error}", path.display()));
        });
        let text = text.ok()?;
        let lines = text
            .lines()
            .map(str::trim)
            .filter(|it| !it.is_empty() && !it.starts_with('#'));
        Some(lines.map(str::to_owned).collect())
    }

    /// Takes a map from the end of the converters.
    fn map_of(&self, fetch: &mut SampleFetch, from: DirectiveId) -> Option<MapFile> {
        let (name, argument) = fetch
            .converters
            .last()
            .filter(|(it, _)| it.starts_with("map"))?;
        let (path, default) = argument.split_once(',').unwrap_or((argument, ""));
        let lines = self.lines_of(path, from)?;
        let pairs = lines
            .iter()
            .map(|it| it.split_once([' ', '\t']).unwrap_or((it, "")));
        let mut entries: Vec<_> = pairs
            .map(|(key, it)| (key.to_owned(), it.trim().to_owned()))
            .collect();
        let kind = name.split('_').nth(1).unwrap_or("str").to_owned();
        // The longest prefix or network wins.
        entries.sort_by_key(|(key, _)| match (&*kind, Pattern::network(key)) {
            ("beg", _) => usize::MAX - key.len(),
            ("ip", Some(Pattern::Network(_, bits))) => 128 - bits as usize,
            _ => 0,
        });
        let default = default.to_owned();
        fetch.converters.pop();
        Some(MapFile {
            kind,
            entries,
            default,
        })
    }

    /// Returns the names that a format with one fetch can give, each with its condition.
    pub(super) fn backend_names(
        &self,
        format: &str,
        from: DirectiveId,
    ) -> Option<Vec<(Predicate, String)>> {
        let (before, rest) = format.split_once("%[")?;
        let (fetch, after) = rest.rsplit_once(']')?;
        let mut fetch = self.fetch(fetch);
        let MapFile {
            kind,
            entries,
            default,
        } = self.map_of(&mut fetch, from).unwrap_or_else(|| {
            let names = self
                .file
                .proxies
                .iter()
                .filter(|it| it.section.name() != "frontend");
            let keys = names.filter_map(|it| it.name().strip_prefix(before)?.strip_suffix(after));
            MapFile {
                kind: "str".to_owned(),
                entries: keys.map(|it| (it.to_owned(), it.to_owned())).collect(),
                default: String::new(),
            }
        });
        let method = MatchMethod {
            name: &kind,
            ignores_case: false,
        };
        let mut names = Vec::new();
        for run in entries.chunk_by(|one, next| one.1 == next.1) {
            let keys: Vec<String> = run.iter().map(|(key, _)| key.clone()).collect();
            names.push((
                self.compare(&fetch, method, &keys, from)?,
                format!("{before}{}{after}", run[0].1),
            ));
        }
        names.push((
            Predicate::constant(true),
            format!("{before}{default}{after}"),
        ));
        Some(names)
    }

    fn compare(
        &self,
        fetch: &SampleFetch,
        mut method: MatchMethod<'_>,
        values: &[String],
        from: DirectiveId,
    ) -> Option<Predicate> {
        let header = fetch.argument.to_ascii_lowercase();
        method.ignores_case |= fetch.changes_case()?;
        let https = || Predicate::test(Attribute::Scheme, vec![Pattern::Exact("https".to_owned())]);
        let attribute = match &*fetch.name {
            "always_true" | "wait_end" | "proto_http" => return Some(Predicate::constant(true)),
            "always_false" => return Some(Predicate::constant(false)),
            "ssl_hello_type" if self.is_tcp => {
                self.file.report.different(
                    from,
                    "weir does not tell connections without TLS from those with an unknown name",
                );
                return Some(Predicate::constant(true));
            }
            "ssl_fc" if values.is_empty() => return Some(https()),
            "src" => {
                let networks: Option<_> = values.iter().map(|it| Pattern::network(it)).collect();
                return Some(Predicate::test(Attribute::Client, networks?));
            }
            "dst_port" => {
                let ports = values.iter().filter(|it| *it != "eq");
                let ports: Option<_> = ports
                    .map(|it| Some(Pattern::Exact(it.parse::<u16>().ok()?.to_string())))
                    .collect();
                return Some(Predicate::test(Attribute::Port, ports?));
            }
            "ssl_sni" | "ssl_fc_sni" if self.is_tcp => {
                return self.server_names(method, values, from);
            }
            "ssl_fc_sni" => return names(Attribute::Sni, method, values),
            _ if self.is_tcp => return None,
            "hdr" if header == "host" => return self.host(method, values, from),
            "base" => return self.base(method, values, from),
            "cook" | "cookie" => return cookie(&fetch.argument, method, values),
            "hdr" if !header.is_empty() && !header.contains(',') => Attribute::Header(header),
            "urlp" | "url_param" if !header.is_empty() => Attribute::Query(fetch.argument.clone()),
            "method" => {
                let methods = values.iter().map(|it| it.to_ascii_uppercase());
                return MatchMethod {
                    ignores_case: false,
                    ..method
                }
                .test(&Attribute::Method, &methods.collect::<Vec<_>>());
            }
            "path" => Attribute::Path,
            "url" | "pathq"
                if values
                    .iter()
                    .all(|it| it.starts_with(['/', '^', '.']) && !it.contains(['?', '=', '&'])) =>
            {
                if method.name != "beg" {
                    self.file
                        .report
                        .different(from, "weir compares the path here, without the query");
                }
                Attribute::Path
            }
            _ => return None,
        };
        method.test(&attribute, values)
    }

    fn host(
        &self,
        method: MatchMethod<'_>,
        values: &[String],
        from: DirectiveId,
    ) -> Option<Predicate> {
        let bare = values.iter().map(|value| match value.rsplit_once(':') {
            Some((name, port)) if port.parse::<u16>().is_ok() => name.to_owned(),
            _ => value.clone(),
        });
        let by_site = names(Attribute::Host, method, &bare.collect::<Vec<_>>());
        if by_site.is_some() {
            self.file
                .report
                .different(from, "weir ignores the port and the letter case of a host");
        }
        by_site.or_else(|| method.test(&Attribute::Header("host".to_owned()), values))
    }

    /// Returns the test for the name in a TLS handshake that is relayed.
    fn server_names(
        &self,
        method: MatchMethod<'_>,
        values: &[String],
        from: DirectiveId,
    ) -> Option<Predicate> {
        names(Attribute::Host, method, values).or_else(|| {
            let domains = values
                .iter()
                .filter(|_| is_among(method.name, "end dom"))
                .flat_map(|it| [Pattern::host(it), Pattern::host(&format!("*.{it}"))]);
            let domains: Vec<Pattern> = domains.collect::<Option<_>>()?;
            self.file
                .report
                .different(from, "weir matches this domain and the names below it");
            (!domains.is_empty()).then(|| Predicate::test(Attribute::Host, domains))
        })
    }

    /// Returns the test for the host followed by the path.
    fn base(
        &self,
        method: MatchMethod<'_>,
        values: &[String],
        from: DirectiveId,
    ) -> Option<Predicate> {
        let tests = values
            .iter()
            .filter(|_| is_among(method.name, "str beg"))
            .map(|value| {
                let (host, path) = value.split_at(value.find('/')?);
                let host = self.host(
                    MatchMethod {
                        name: "str",
                        ..method
                    },
                    &[host.to_owned()],
                    from,
                )?;
                Some(Predicate::all([
                    host,
                    method.test(&Attribute::Path, &[path.to_owned()])?,
                ]))
            });
        let tests: Vec<Predicate> = tests.collect::<Option<_>>()?;
        (!tests.is_empty()).then(|| Predicate::any(tests))
    }
}

impl SampleFetch {
    /// Reports whether the converters change the letter case; `None` if one has another effect that
    /// matters to weir.
    fn changes_case(&self) -> Option<bool> {
        let mut changes_case = false;
        for (name, argument) in &self.converters {
            let drops_port = name == "host_only"
                || is_among(name, "field word") && argument == "1,:"
                || name == "regsub" && argument.starts_with(':');
            match &**name {
                "lower" | "upper" => changes_case = true,
                _ if drops_port && self.argument.eq_ignore_ascii_case("host") => {}
                "url_dec" if self.name == "path" => {}
                _ => return None,
            }
        }
        Some(changes_case)
    }
}

/// Returns the words of a rule before its condition.
pub(super) fn arguments(rule: &OldDirective) -> &[String] {
    let end = rule
        .words
        .iter()
        .skip(1)
        .position(|it| it == "if" || it == "unless");
    &rule.words[..end.map_or(rule.words.len(), |at| at + 1)]
}

/// Splits `name(argument),name` at the commas outside of brackets.
pub(super) fn calls(text: &str) -> Vec<(String, String)> {
    let mut calls = vec![(String::new(), String::new())];
    let mut depth = 0_usize;
    for letter in text.chars() {
        let last = calls.len() - 1;
        match (letter, depth) {
            (',', 0) => calls.push(Default::default()),
            ('(', 0) | (')', 1) => {}
            (_, 0) => calls[last].0.push(letter),
            _ => calls[last].1.push(letter),
        }
        depth = (depth + usize::from(letter == '(')).saturating_sub(usize::from(letter == ')'));
    }
    calls
}
