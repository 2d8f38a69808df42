//! Makes the new configuration valid: weir's own checks judge it, and what they refuse is taken out
//! and reported at the directive that it comes from.
//!
//! So the translators need not know the ranges and rules of every key. If a refused key decides who
//! gets where, its route or site is closed, or its listener removed.

use std::collections::BTreeMap;

use weir_config::{Config, Problem, ProblemKind, Source};

use crate::document::{PrintedSections, SectionKind, TomlKey, TomlSection};
use crate::files;
use crate::keys::{CLOSED, answer};
use crate::report::{ImportReport, is_among};

/// A check reports at most 100 mistakes.
const ROUNDS_MAX: usize = 500;

const CONDITIONS: &str = "path path_prefix path_regex method header query client_address sni not";

/// Keys without which requests would be let through, or reach another place.
const GUARDS: &str = "allow deny basic_auth forward_auth group redirect return protocol \
                      request.replace_path tls.* proxy_protocol*";

/// The change of a section after a mistake.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Remedy {
    RemoveKey,
    Close,
    RemoveSection,
}

/// Changes the sections until they are valid, and returns their configuration; `None` if no
/// listener is left.
pub(crate) fn repair(sections: &mut Vec<TomlSection>, report: &ImportReport) -> Option<Config> {
    for _ in 0..ROUNDS_MAX {
        if !sections.iter().any(|it| it.kind == SectionKind::Listener) {
            break;
        }
        let printed = PrintedSections::new(sections, None);
        let source =
            Source::new("weir.toml", &printed.text).complete(variable, &|_, _| Ok(Vec::new()));
        let problems = match weir_config::load_source(&source) {
            Ok(config) if !config.warnings.iter().any(is_unreachable) => return Some(config),
            // A route behind a `return` only causes a warning.
            Ok(config) => config
                .warnings
                .iter()
                .filter(|warning| is_unreachable(warning))
                .cloned()
                .collect(),
            Err(errors) => errors.errors,
        };
        // From the end, so that removals leave the positions of the other mistakes as they are.
        let by_place: BTreeMap<_, _> = problems
            .iter()
            .filter_map(|it| Some((*printed.lines.get(it.line.checked_sub(1)?)?, it)))
            .collect();
        let mut finished = None;
        for ((at, key), problem) in by_place.into_iter().rev() {
            if finished != Some(at) && mend(sections, at, key, problem, report) != Remedy::RemoveKey
            {
                finished = Some(at);
            }
        }
    }
    None
}

fn is_unreachable(problem: &Problem) -> bool {
    problem.kind == ProblemKind::UnreachableRoute
}

/// Returns the value of `${NAME}` in a configuration.
fn variable(name: &str) -> Option<String> {
    let Some(path) = name.strip_prefix("file:") else {
        return std::env::var(name).ok();
    };
    let text = files::read(path.as_ref()).ok()?;
    Some(text.strip_suffix('\n').unwrap_or(&text).to_owned())
}

fn mend(
    sections: &mut Vec<TomlSection>,
    at: usize,
    position: Option<usize>,
    problem: &Problem,
    report: &ImportReport,
) -> Remedy {
    let section = &mut sections[at];
    // The old proxy did not reach this route either.
    if is_unreachable(problem) {
        sections.remove(at);
        return Remedy::RemoveSection;
    }
    let key = position.map(|position| section.keys.0[position].clone());
    let remedy = remedy(section, key.as_ref());
    let reason = if matches!(problem.kind, ProblemKind::UnknownName { .. }) {
        "what it leads to is missing".to_owned()
    } else {
        let name = key.as_ref().map_or("the section", |key| key.name);
        format!("weir refuses {name}: {}; {}", problem.what, problem.fix)
    };
    let from = key.as_ref().map_or(section.from, |key| key.from);
    match remedy {
        Remedy::RemoveKey => {
            report.missing(from, reason);
            let key = position.map(|position| section.keys.0.remove(position));
            // Otherwise the backend would get the header of the client.
            if let Some(key) = key.filter(|key| key.name == "request.set_header") {
                let name = key.item.unwrap_or_default();
                section.keys.push_text("request.remove_header", &name, from);
            }
        }
        Remedy::Close => {
            report.missing(from, format!("{reason}; its requests get {CLOSED}"));
            let refused = key.map_or("", |key| key.name);
            section.keys.0.retain(|key| {
                is_among(key.name, "name hosts listeners certificate")
                    || is_among(key.name, CONDITIONS) && key.name != refused && !refused.is_empty()
            });
            section.keys.extend(&answer(CLOSED, from));

            remove_inner(sections, at);
        }
        Remedy::RemoveSection => {
            report.missing(from, reason);
            remove_inner(sections, at);
            sections.remove(at);
        }
    }
    remedy
}

fn remedy(section: &TomlSection, key: Option<&TomlKey>) -> Remedy {
    let name = key.map_or("", |key| key.name);
    if is_among(name, "name address srv hosts listeners cert_file") {
        let is_last = section.keys.named(name).len() == 1;
        return if is_last {
            Remedy::RemoveSection
        } else {
            Remedy::RemoveKey
        };
    }
    if key.is_some() && !is_among(name, GUARDS) && !is_among(name, CONDITIONS) {
        return Remedy::RemoveKey;
    }
    let is_closed = section.keys.find("return") == answer(CLOSED, section.from).0.first();
    match section.kind {
        SectionKind::Route => Remedy::Close,
        SectionKind::Site if !is_closed => Remedy::Close,
        _ => Remedy::RemoveSection,
    }
}

/// Removes the routes of a site, or the backends of a group.
fn remove_inner(sections: &mut Vec<TomlSection>, at: usize) {
    if !sections[at].kind.is_inner() {
        let following = sections[at + 1..].iter();
        let count = following.take_while(|it| it.kind.is_inner()).count();
        sections.drain(at + 1..at + 1 + count);
    }
}
