//! Makes the new configuration valid. It is run through weir's own checks, and anything they reject
//! is removed and reported at the directive that it came from.
//!
//! The translators therefore need not know the range and rules of every key. If a rejected key
//! controls access or routing, a placeholder rejects the affected requests.

use std::collections::{BTreeMap, HashSet};

use weir_config::{Config, Problem, ProblemKind, RouteConfig, Source};

use crate::document::{
    InlineTable, PrintedSections, SectionKind, TomlKey, TomlKeys, TomlSection, quoted,
};
use crate::files;
use crate::key::Key;
use crate::keys::{CLOSED, fixed_response};
use crate::report::{DirectiveId, ImportReport};

/// A check reports at most 100 errors, so a large file may need many rounds.
const ROUNDS_MAX: usize = 500;

const OTHER_SPELLING: &str = "where a condition tests a header such as X-A, weir responds with 400 \
    if a header X_A would change the result";

/// The action taken to resolve an error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Remedy {
    RemoveKey,
    /// Removes a key that protects requests, and adds a placeholder for them.
    AddPlaceholder,
    /// Replaces the action with an error response.
    ReplaceAction,
    /// Replaces a route or site with one that only rejects requests.
    Close,
    RemoveSection,
}

/// Errors by the position of their section and of the key in it.
type PlacedProblems = BTreeMap<(usize, Option<usize>), Problem>;

/// Changes the sections until they are valid, and returns their configuration. Returns `None` if no
/// listener is left.
pub(crate) fn repair(sections: &mut Vec<TomlSection>, report: &ImportReport) -> Option<Config> {
    let mut translated = source_directives(sections);
    let mut unreachable = HashSet::new();
    for _ in 0..ROUNDS_MAX {
        if !has_kind(sections, SectionKind::Listener) {
            break;
        }
        let problems = match check(sections) {
            Ok(config) => {
                let kept = source_directives(sections);
                for id in translated.difference(&kept) {
                    if !report.is_missing(*id) {
                        report.missing(*id, "belongs to a section that weir rejects");
                    }
                }
                for section in sections.iter() {
                    unreachable.remove(&section.from);
                }
                for id in unreachable.difference(&kept) {
                    report.without_effect(*id, "earlier rules take all of its requests");
                }
                if tests_compound_header(&config) {
                    report.different_everywhere(OTHER_SPELLING);
                }
                return Some(config);
            }
            Err(problems) => problems,
        };
        // From the end, so that a change does not move the errors that are still to come.
        let mut finished = None;
        for ((index, position), problem) in problems.into_iter().rev() {
            if finished == Some(index) {
                continue;
            }
            if is_unreachable(&problem) {
                // The old proxy did not reach this route either.
                unreachable.insert(sections[index].from);
                let removed = source_directives(&[sections.remove(index)]);
                translated.retain(|id| !removed.contains(id));
                finished = Some(index);
            } else if mend(sections, index, position, &problem, report) != Remedy::RemoveKey {
                finished = Some(index);
            }
        }
    }
    None
}

/// Checks the sections without and with their placeholders, since both must be valid.
fn check(sections: &[TomlSection]) -> Result<Config, PlacedProblems> {
    let printed = PrintedSections::for_check(sections, |kind| kind != SectionKind::Placeholder);
    let config = load(&printed)?;
    // A route behind a `return` only causes a warning.
    let warnings = config.warnings.iter();
    let unreachable = place(&printed, warnings.filter(|problem| is_unreachable(problem)));
    if !unreachable.is_empty() {
        Err(unreachable)
    } else if has_kind(sections, SectionKind::Placeholder) {
        check_placeholders_are_reached(sections)?;
        load(&PrintedSections::for_check(sections, |_| true))
    } else {
        Ok(config)
    }
}

/// Finds the placeholders whose requests all go to earlier routes. Behind another placeholder they
/// only cause a warning, but deleting that one would make the configuration invalid.
fn check_placeholders_are_reached(sections: &[TomlSection]) -> Result<(), PlacedProblems> {
    let mut narrowed = sections.to_vec();
    for (index, section) in narrowed.iter_mut().enumerate() {
        // With a condition of its own, a placeholder covers no other route.
        if section.kind == SectionKind::Placeholder {
            let name = format!("placeholder-{index}");
            let table = InlineTable::new("name", quoted(&name)).with("present", true);
            section.keys.put(Key::Query, &name, table, section.from);
        }
    }
    let Err(mut problems) = load(&PrintedSections::for_check(&narrowed, |_| true)) else {
        return Ok(());
    };
    problems.retain(|_, problem| is_unreachable(problem));
    if problems.is_empty() {
        Ok(())
    } else {
        Err(problems)
    }
}

fn load(printed: &PrintedSections) -> Result<Config, PlacedProblems> {
    let source = Source::new("weir.toml", &printed.text).complete(variable, &|_, _| Ok(Vec::new()));
    weir_config::load_source(&source).map_err(|errors| place(printed, errors.errors.iter()))
}

fn place<'p>(
    printed: &PrintedSections,
    problems: impl Iterator<Item = &'p Problem>,
) -> PlacedProblems {
    problems
        .filter_map(|problem| Some((printed.origin(problem.line)?, problem.clone())))
        .collect()
}

/// Reports whether a route tests a header whose name has several spellings.
fn tests_compound_header(config: &Config) -> bool {
    let routes = config.sites.iter().flat_map(|site| &site.routes);
    routes
        .flat_map(RouteConfig::tested_headers)
        .any(|name| name.contains(['-', '_']))
}

fn has_kind(sections: &[TomlSection], kind: SectionKind) -> bool {
    sections.iter().any(|section| section.kind == kind)
}

fn source_directives(sections: &[TomlSection]) -> HashSet<DirectiveId> {
    let keys = sections.iter().flat_map(|section| &section.keys.0);
    keys.map(|key| key.from).collect()
}

fn is_unreachable(problem: &Problem) -> bool {
    problem.kind == ProblemKind::UnreachableRoute
}

/// Returns the value of `${NAME}` in a configuration.
pub(crate) fn variable(name: &str) -> Option<String> {
    let Some(path) = name.strip_prefix("file:") else {
        return std::env::var(name).ok();
    };
    let text = files::read(path.as_ref()).ok()?;
    Some(text.strip_suffix('\n').unwrap_or(&text).to_owned())
}

fn mend(
    sections: &mut Vec<TomlSection>,
    index: usize,
    position: Option<usize>,
    problem: &Problem,
    report: &ImportReport,
) -> Remedy {
    let section = &mut sections[index];
    let key = position.map(|position| section.keys.0[position].clone());
    let name = key.as_ref().map(|key| key.name);
    let from = key.as_ref().map_or(section.from, |key| key.from);
    let remedy = remedy(section, name);
    let reason = if matches!(problem.kind, ProblemKind::UnknownName { .. }) {
        "its destination is missing".to_owned()
    } else if section.kind == SectionKind::Listener
        && name.is_none()
        && section.keys.has(Key::Protocol)
        && !section.keys.has(Key::Group)
    {
        "the port is not opened, because no rule that is carried over leads to a backend".to_owned()
    } else {
        let subject = name.map_or("the section", Key::as_str);
        format!("weir rejects {subject}: {}; {}", problem.what, problem.fix)
    };
    match remedy {
        Remedy::RemoveKey | Remedy::RemoveSection => report.missing(from, reason),
        Remedy::ReplaceAction => report.missing(from, format!("{reason}; requests get {CLOSED}")),
        Remedy::AddPlaceholder | Remedy::Close => {
            let text = format!("{reason}; a placeholder responds with {CLOSED}");
            report.missing(from, text);
        }
    }
    match (remedy, key.zip(position)) {
        (Remedy::RemoveKey, Some((key, position))) => {
            section.keys.0.remove(position);
            // Otherwise the backend would get the client's header.
            if let (Key::RequestSetHeader, Some(header)) = (key.name, &key.item) {
                let keys = &mut section.keys;
                keys.push_text(Key::RequestRemoveHeader, header, from);
            }
        }
        (Remedy::AddPlaceholder, Some((key, _))) => add_placeholder(sections, index, &key),
        (Remedy::ReplaceAction, _) => {
            let keys = &mut section.keys;
            keys.0
                .retain(|key| !key.name.is_action() && !key.name.needs_backend());
            keys.extend(&fixed_response(CLOSED, from));
        }
        (Remedy::Close, _) => {
            close(section, name, from);
            remove_inner(sections, index);
        }
        _ => {
            // A site that cannot even have a placeholder must not serve without it.
            let is_placeholder = section.kind == SectionKind::Placeholder;
            let owner = sections[..index]
                .iter()
                .rposition(|other| !other.kind.is_inner());
            if let Some(site) = owner
                && is_placeholder
            {
                sections[site].keys.push_text(Key::Deny, "0.0.0.0/0", from);
                sections[site].keys.push_text(Key::Deny, "::/0", from);
            }
            remove_inner(sections, index);
            sections.remove(index);
        }
    }
    remedy
}

fn remedy(section: &TomlSection, rejected: Option<Key>) -> Remedy {
    let is_closed =
        section.keys.find(Key::Return) == fixed_response(CLOSED, section.from).0.first();
    let last_resort = match section.kind {
        SectionKind::Route => Remedy::Close,
        SectionKind::Placeholder if section.keys.0.len() > 1 => Remedy::Close,
        SectionKind::Site if !is_closed => Remedy::Close,
        _ => Remedy::RemoveSection,
    };
    let Some(key) = rejected else {
        return last_resort;
    };
    if identifies(key) {
        let is_last = section.keys.named(key).len() == 1;
        return if is_last {
            Remedy::RemoveSection
        } else {
            Remedy::RemoveKey
        };
    }
    match section.kind {
        SectionKind::Route | SectionKind::Site if key.is_action() && !is_closed => {
            Remedy::ReplaceAction
        }
        SectionKind::Route | SectionKind::Site if protects(key) => Remedy::AddPlaceholder,
        SectionKind::Placeholder if protects(key) => Remedy::RemoveKey,
        _ => {
            if protects(key) || key.is_action() || key.is_condition() {
                last_resort
            } else {
                Remedy::RemoveKey
            }
        }
    }
}

/// Returns true for the keys without which a section makes no sense.
fn identifies(key: Key) -> bool {
    matches!(
        key,
        Key::Name | Key::Address | Key::Srv | Key::Hosts | Key::Listeners | Key::CertFile
    )
}

/// Returns true for the keys without which requests would be admitted, or reach another place.
fn protects(key: Key) -> bool {
    key.is_authentication()
        || key.is_tls()
        || matches!(
            key,
            Key::Allow
                | Key::Deny
                | Key::Protocol
                | Key::RequestReplacePath
                | Key::ProxyProtocol
                | Key::ProxyProtocolFrom
        )
}

/// Turns a rejected key of a route or site into a comment, and puts a placeholder in front.
fn add_placeholder(sections: &mut Vec<TomlSection>, index: usize, rejected: &TomlKey) {
    let section = &mut sections[index];
    let removed = section.keys.0.extract_if(.., |key| {
        key.name == rejected.name || key.name.is_tls() && rejected.name.is_tls()
    });
    let comments = removed.map(|key| format!("Rejected: {} = {}", key.name, key.value));
    section.comments.extend(comments);
    let mut keys = TomlKeys::default();
    let conditions = section.keys.0.iter().filter(|key| key.name.is_condition());
    keys.0.extend(conditions.cloned());
    keys.extend(&fixed_response(CLOSED, rejected.from));
    let position = index + usize::from(section.kind == SectionKind::Site);
    let placeholder = TomlSection::new(SectionKind::Placeholder, keys, rejected.from);
    sections.insert(position, placeholder);
}

/// Makes a route or site reject all of its requests, and those that a rejected condition excluded.
fn close(section: &mut TomlSection, rejected: Option<Key>, from: DirectiveId) {
    section.keys.0.retain(|key| {
        let is_valid_condition = rejected.is_some_and(|rejected| {
            let are_alternatives = rejected.is_path_condition() && key.name.is_path_condition();
            key.name.is_condition() && key.name != rejected && !are_alternatives
        });
        is_valid_condition || identifies(key.name) || key.name == Key::Certificate
    });
    section.keys.extend(&fixed_response(CLOSED, from));
    if section.kind == SectionKind::Route {
        section.kind = SectionKind::Placeholder;
    }
}

/// Removes the routes of a site, or the backends of a group.
fn remove_inner(sections: &mut Vec<TomlSection>, index: usize) {
    if !sections[index].kind.is_inner() {
        let following = sections[index + 1..].iter();
        let count = following.take_while(|next| next.kind.is_inner()).count();
        sections.drain(index + 1..index + 1 + count);
    }
}
