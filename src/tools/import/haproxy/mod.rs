//! Translates haproxy.cfg: each frontend becomes one list of rules, which continues with those of
//! its backends, and each backend becomes a group.

mod access;
mod acl;
mod actions;
mod backend;
mod bind;
mod check;
mod errorfile;
mod fetch;
mod format;
mod headers;
mod matching;
mod parse;
mod rewrite;
mod rules;
mod server;
mod table;
mod userlist;
mod variables;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;

use weir_nginx::{bytes, milliseconds};

use crate::directive::{EnvironmentLookup, OldDirective};
use crate::document::{SectionKind, TomlKeys};
use crate::files::ConfigDirectory;
use crate::key::Key;
use crate::keys::{HEAD_BYTES, HEAD_BYTES_MAX, head_bytes};
use crate::model::Translation;
use crate::report::{ImportReport, matches_wildcard};
use parse::HaproxyParser;
pub(crate) use parse::is_section;
use variables::VariableWriters;

/// The sections of a configuration.
struct HaproxyFile<'a> {
    sections: &'a [OldDirective],
    global: ProxySection<'a>,
    proxies: Vec<ProxySection<'a>>,
    /// The positions of the backends among the proxies, by name.
    backends: HashMap<&'a str, usize>,
    /// The keywords that any proxy has.
    keywords: BTreeSet<String>,
    /// The names of the headers that conditions test, in lower case.
    tested_headers: BTreeSet<String>,
    variables: VariableWriters<'a>,
    directory: ConfigDirectory,
    report: &'a ImportReport,
}

/// A frontend, backend or `listen` with its defaults.
struct ProxySection<'a> {
    section: &'a OldDirective,
    /// The lines of the defaults, then its own, each with its keyword.
    lines: Vec<(String, &'a OldDirective)>,
    report: &'a ImportReport,
}

/// Translates files, in the order in which HAProxy gets them with `-f`.
///
/// # Errors
/// A syntax error, with its line.
pub(crate) fn translate(
    files: &[(PathBuf, String)],
    environment: EnvironmentLookup<'_>,
    report: &ImportReport,
) -> Result<Translation, String> {
    let mut parser = HaproxyParser::new(environment, report);
    for (path, text) in files {
        parser.file(&path.display().to_string(), text)?;
    }
    let mut translation = Translation::default();
    let Some(((path, _), first)) = files.first().zip(parser.sections.first()) else {
        return Ok(translation);
    };
    let file = HaproxyFile::new(
        &parser.sections,
        first,
        ConfigDirectory::for_file(path),
        report,
    )?;
    if let Some(limit) = file.global.setting(&["maxconn"])
        && let Some(number) = report.read(limit.id, limit.word(1).parse::<u32>().ok())
    {
        report.routine(
            limit.id,
            "near this limit weir rejects new connections; see [overload]",
        );
        translation.section(SectionKind::Overload, limit.id).set(
            Key::ConnectionsMax,
            number,
            limit.id,
        );
    }
    if let Some(user) = file.global.setting(&["user", "uid"]) {
        let group = file
            .global
            .setting(&["group", "gid"])
            .map(|line| line.word(1));
        translation.set_user(user.word(1), group, user.id, report);
    }
    rules::add_proxies(&file, &mut translation);
    for section in &parser.sections {
        note_others(section, report);
    }
    Ok(translation)
}

/// Returns the keyword of a line, without a `no` before it.
fn keyword(line: &OldDirective) -> String {
    let start = usize::from(line.name() == "no");
    match line.word(start) {
        first @ ("option"
        | "timeout"
        | "stats"
        | "compression"
        | "filter"
        | "tcp-request"
        | "tcp-response"
        | "http-request"
        | "http-response"
        | "http-after-response") => {
            format!("{first}:{}", line.word(start + 1))
        }
        only => only.to_owned(),
    }
}

fn with_keywords(section: &OldDirective) -> impl Iterator<Item = (String, &OldDirective)> {
    section.block.iter().map(|line| (keyword(line), line))
}

/// Returns true if a keyword matches one of `patterns`, which may end with `*`.
fn matches_any_keyword(keyword: &str, patterns: &[&str]) -> bool {
    patterns
        .iter()
        .any(|pattern| matches_wildcard(keyword, pattern))
}

/// Gives the lines that the translation has not met their entries in the report.
fn note_others(section: &OldDirective, report: &ImportReport) {
    let is_proxy = matches!(
        section.name(),
        "global" | "defaults" | "frontend" | "backend" | "listen"
    );
    if is_proxy {
        report.carried(section.id);
    }
    for line in [section].into_iter().chain(&section.block) {
        if !report.is_marked(line.id) {
            let name = if is_proxy {
                keyword(line)
            } else {
                section.name().to_owned()
            };
            report.look_up(line, &name, table::ENTRIES);
        }
    }
}

impl<'a> HaproxyFile<'a> {
    fn new(
        sections: &'a [OldDirective],
        first: &'a OldDirective,
        directory: ConfigDirectory,
        report: &'a ImportReport,
    ) -> Result<HaproxyFile<'a>, String> {
        /// Each proxy has a copy of its defaults.
        const LINES_MAX: usize = 5_000_000;
        let globals = sections.iter().filter(|section| section.name() == "global");
        let mut file = HaproxyFile {
            sections,
            global: ProxySection {
                section: first,
                lines: globals.flat_map(with_keywords).collect(),
                report,
            },
            proxies: Vec::new(),
            backends: HashMap::new(),
            keywords: BTreeSet::new(),
            tested_headers: headers::tested(sections),
            variables: VariableWriters::from_sections(sections),
            directory,
            report,
        };
        let mut defaults: Vec<ProxySection<'a>> = Vec::new();
        let mut count = 0;
        for section in sections {
            let inherited = match (section.name(), section.after("from")) {
                ("defaults" | "frontend" | "backend" | "listen", Some(name)) => {
                    defaults.iter().rfind(|known| known.name() == name)
                }
                ("defaults", None) => None,
                ("frontend" | "backend" | "listen", None) => defaults.last(),
                _ => continue,
            };
            let mut lines = inherited.map_or(Vec::new(), |parent| parent.lines.clone());
            lines.extend(with_keywords(section));
            let proxy = ProxySection {
                section,
                lines,
                report,
            };
            count += proxy.lines.len();
            if count > LINES_MAX {
                return Err(format!(
                    "{}: too many lines with the defaults",
                    report.place(section.id)
                ));
            }
            if section.name() == "defaults" {
                defaults.push(proxy);
                continue;
            }
            file.keywords
                .extend(proxy.lines.iter().map(|(keyword, _)| keyword.clone()));
            if proxy.is_backend() {
                file.backends.insert(section.word(1), file.proxies.len());
            }
            file.proxies.push(proxy);
        }
        Ok(file)
    }

    /// Returns true if any proxy has one of the keywords.
    fn has(&self, keywords: &[&str]) -> bool {
        self.keywords
            .iter()
            .any(|keyword| matches_any_keyword(keyword, keywords))
    }

    /// Returns a section that is not a proxy, and marks it as carried over.
    fn section(&self, kind: &str, name: &str) -> Option<&'a OldDirective> {
        let mut sections = self.sections.iter();
        let found = sections.find(|section| section.name() == kind && section.word(1) == name)?;
        self.report.carried(found.id);
        Some(found)
    }

    /// Sets the limit for heads, which must fit into one buffer of HAProxy. Returns that limit.
    fn limit_heads(&self, keys: &mut TomlKeys) -> u64 {
        let Some(line) = self.global.setting(&["tune.bufsize"]) else {
            return HEAD_BYTES;
        };
        let size = self.report.read(line.id, bytes(line.word(1))).unwrap_or(0);
        head_bytes(keys, size, line.id, self.report);
        size.clamp(HEAD_BYTES, HEAD_BYTES_MAX)
    }

    fn backend(&self, name: &str) -> Option<&ProxySection<'a>> {
        self.backends.get(name).map(|at| &self.proxies[*at])
    }

    /// Returns the path of a file, which may start at the directory of a keyword such as
    /// `crt-base`.
    fn path(&self, base: &str, path: &str) -> PathBuf {
        match self.global.setting(&[base]) {
            Some(base) if !path.starts_with('/') => {
                self.directory.find(&format!("{}/{path}", base.word(1)))
            }
            _ => self.directory.find(path),
        }
    }
}

impl<'a> ProxySection<'a> {
    fn name(&self) -> &'a str {
        self.section.word(1)
    }

    /// Returns the lines with one of some keywords, in their order.
    fn all(&self, keywords: &[&str]) -> Vec<&'a OldDirective> {
        let named = self
            .lines
            .iter()
            .filter(|(keyword, _)| matches_any_keyword(keyword, keywords));
        named.map(|(_, line)| *line).collect()
    }

    /// Returns the last line with one of some keywords unless it begins with `no`, and marks it as
    /// carried over.
    fn setting(&self, keywords: &[&str]) -> Option<&'a OldDirective> {
        let (_, line) = self
            .lines
            .iter()
            .rfind(|(keyword, _)| matches_any_keyword(keyword, keywords))?;
        self.report.carried(line.id);
        Some(*line).filter(|line| line.name() != "no")
    }

    fn is_frontend(&self) -> bool {
        self.section.name() != "backend"
    }

    fn is_backend(&self) -> bool {
        self.section.name() != "frontend"
    }

    fn is_disabled(&self) -> bool {
        !self.all(&["disabled"]).is_empty()
    }

    /// Returns the names of the request headers that the proxy captures, in their order.
    fn captured_headers(&self) -> Vec<&'a str> {
        let lines = self.all(&["capture"]).into_iter();
        let of_requests = lines.filter(|line| line.word(1) == "request");
        of_requests.map(|line| line.word(3)).collect()
    }

    fn is_http(&self) -> bool {
        self.setting(&["mode"])
            .is_some_and(|mode| mode.word(1) == "http")
    }

    /// Returns the milliseconds of a timeout, with its line.
    fn timeout(&self, keywords: &[&str]) -> Option<(Option<u64>, &'a OldDirective)> {
        let line = self.setting(keywords)?;
        Some((milliseconds(line.words.last()?, 1), line))
    }
}
