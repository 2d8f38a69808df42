//! `weir import`: translates configurations of nginx and HAProxy, and tests the result.
#![doc = include_str!("README.md")]

mod command;
mod compare;
mod directive;
mod document;
mod files;
mod haproxy;
mod key;
mod keys;
mod log;
mod model;
mod nginx;
mod overlap;
mod pattern;
mod predicate;
mod repair;
mod replay;
mod report;
mod routes;
mod sites;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use weir_config::Config;

pub use command::run;
use directive::EnvironmentLookup;
use document::{PrintedSections, SectionKind, TomlSection};
use key::Key;
use model::{LogHints, UniqueNames};
use report::ImportReport;

/// The result of an import.
struct Imported {
    /// Valid sections; none if no listener could be carried over.
    sections: Vec<TomlSection>,
    config: Option<Config>,
    report: ImportReport,
    log_hints: LogHints,
    /// The configuration of the nginx behind weir, if the result needs one.
    nginx_config: Option<String>,
}

impl Imported {
    /// Translates one file of nginx, or the files of HAProxy.
    ///
    /// # Errors
    /// Why a file cannot be read, or a syntax error with its line.
    fn new(paths: &[PathBuf], environment: EnvironmentLookup<'_>) -> Result<Imported, String> {
        let mut strings = Vec::new();
        for path in paths {
            let text = files::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
            strings.push((path.clone(), text));
        }
        let report = ImportReport::default();
        let mut translation = match &strings[..] {
            [(_, text), ..] if is_of_haproxy(text) => {
                haproxy::translate(&strings, environment, &report)
            }
            [(path, text)] => nginx::translate(path, text, environment, &report),
            _ => Err("name only the main file of nginx, which includes the others".to_owned()),
        }?;
        overlap::add_placeholders(&mut translation.frontends, &report);
        let mut sections = sites::sections(&translation, &report);
        let config = repair::repair(&mut sections, &report);
        report.settle_parts();
        let mut log_hints = translation.log_hints;
        for listener in config.iter().flat_map(|config| &config.listeners) {
            let ports = listener
                .addresses
                .first()
                .map(|address| (listener.name.to_string(), address.port()));
            log_hints.listener_ports.extend(ports);
        }
        Ok(Imported {
            sections,
            config,
            report,
            log_hints,
            nginx_config: translation.nginx_config,
        })
    }

    /// Returns the configuration as one file.
    fn text(&self) -> String {
        self.main_file("", &self.sections)
    }

    /// Returns the main file, and one in `sites` for each site with its routes.
    fn split(&self) -> (String, Vec<(PathBuf, String)>) {
        let mut others = Vec::new();
        let mut sites = Vec::new();
        let mut names = UniqueNames::default();
        for object in self.sections.chunk_by(|_, next| next.kind.is_inner()) {
            match object[0].keys.find(Key::Name) {
                Some(name) if object[0].kind == SectionKind::Site => {
                    let file = format!("{}.toml", names.claim(&name.value));
                    let text = self.print(object).trim_start().to_owned();
                    sites.push((Path::new("sites").join(file), text));
                }
                _ => others.extend_from_slice(object),
            }
        }
        let include = if sites.is_empty() {
            ""
        } else {
            "\ninclude = [\"sites/*.toml\"]\n"
        };
        (self.main_file(include, &others), sites)
    }

    fn main_file(&self, keys: &str, sections: &[TomlSection]) -> String {
        format!(
            "# Written by weir import. Each section has the line that it comes from.\n\
             # {}.\n{keys}{}",
            self.report.summary(),
            self.print(sections)
        )
    }

    fn print(&self, sections: &[TomlSection]) -> String {
        PrintedSections::with_comments(sections, &self.report).text
    }
}

/// Returns true if the first directive of a file begins a section of HAProxy.
fn is_of_haproxy(text: &str) -> bool {
    let mut lines = text
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default().trim());
    lines.find(|line| !line.is_empty()).is_some_and(|line| {
        let name = line.split_whitespace().next().unwrap_or_default();
        (haproxy::is_section(name) || name.starts_with('.')) && !line.ends_with([';', '{'])
    })
}
