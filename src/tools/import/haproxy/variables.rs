//! Finds the values that a variable can have when a rule reads it.
//!
//! Only the rules that a request has passed count: those of its frontend and then those of its
//! backend, in the order of execution, without the ones that `allow` has skipped. A value that
//! depends on anything else, such as a script or an earlier request, is unknown.

use std::collections::{HashMap, HashSet};

use super::acl::{AclReader, action_index, arguments};
use super::fetch::{Fetch, Sample};
use super::rules::REQUEST_STEPS;
use super::{ProxySection, access, matches_any_keyword};
use crate::directive::OldDirective;
use crate::key::MessageSide;
use crate::predicate::{Attribute, Predicate};
use crate::report::{DirectiveId, is_among};

/// A change of a variable. A later one replaces the value of an earlier one.
pub(super) struct Assignment {
    /// The requests for which the rule runs.
    pub(super) when: Predicate,
    /// The requests in which its expression has a value. For others, the old value stays.
    pub(super) is_found: Predicate,
    pub(super) value: StoredValue,
}

pub(super) enum StoredValue {
    Sample(Sample),
    /// The value of a header that a rule has changed since. Routes would test the new value.
    PreviousHeader(Sample),
    Unset,
    Unknown,
}

/// The lines of a configuration that change variables.
#[derive(Default)]
pub(super) struct VariableWriters<'a> {
    by_name: HashMap<&'a str, Vec<VariableWriter<'a>>>,
    /// The variables that change as a side effect of an expression, or in `tcp-response`.
    untraceable: HashSet<&'a str>,
}

struct VariableWriter<'a> {
    section: &'a OldDirective,
    line: &'a OldDirective,
}

/// A rule that can affect what a later rule reads from a variable.
#[derive(Clone, Copy)]
pub(super) struct VariableEvent<'a> {
    /// The position of its keyword in [`REQUEST_STEPS`].
    step: usize,
    line: &'a OldDirective,
    kind: EventKind<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EventKind<'a> {
    Write(&'a str),
    /// Skips the remaining rules of its step.
    Skip,
    HeaderChange(&'a str),
    Script,
}

/// The events that precede a rule.
struct PassedEvents<'r, 'a, 'f> {
    /// The reader of the rule.
    acls: &'r AclReader<'a, 'f>,
    rule: DirectiveId,
    step: usize,
    /// Each event with the reader of its proxy.
    events: Vec<(&'r AclReader<'a, 'f>, VariableEvent<'a>)>,
    /// For the name of a header in lower case, the position of its last change.
    header_changes: HashMap<String, usize>,
}

/// The beginnings of the actions and converters whose first argument is a variable to change.
const WRITING_CALLS: [&str; 3] = ["set-var(", "set-var-fmt(", "do-resolve("];

const ASSIGNMENTS_MAX: usize = 64;

/// Returns the changes of a variable that precede a rule, the earliest first.
pub(super) fn assignments(
    acls: &AclReader<'_, '_>,
    name: &str,
    rule: DirectiveId,
) -> Vec<Assignment> {
    let variables = &acls.file.variables;
    // The variables of an SPOE agent have its name as a second prefix.
    let is_external = name.matches('.').count() > 1 && acls.file.has(&["filter:spoe"]);
    let writers = match variables.by_name.get(name) {
        Some(writers) if !is_external && !variables.untraceable.contains(name) => writers,
        _ => return unknown(),
    };
    let passed = PassedEvents::before(acls, rule);
    let is_response = acls.side == MessageSide::Response;
    if is_response && writers.iter().any(|writer| passed.may_lack(writer)) {
        return unknown();
    }
    let mut lines = writers.iter().map(|writer| writer.line);
    let is_set_per_request = !acls.is_tcp && !lines.all(is_per_connection);
    let initial = match name.split('.').next() {
        Some("proc") => return for_process(acls, writers, rule),
        // Out of its scope, HAProxy 3.2 gives a variable not even its default.
        Some("req") if is_response => return unknown(),
        // An earlier request on the connection may have left a value.
        Some("sess") if is_set_per_request => unknown(),
        Some("sess" | "txn" | "req") => Vec::new(),
        _ => return unknown(),
    };
    passed.assignments(name, initial)
}

/// Returns the events among the request rules of a proxy, in the order of execution.
pub(super) fn events<'a>(proxy: &ProxySection<'a>, is_tcp: bool) -> Vec<VariableEvent<'a>> {
    let lines = proxy.lines.iter();
    let mut events: Vec<VariableEvent<'a>> = lines
        .filter(|(keyword, _)| !is_tcp || keyword.starts_with("tcp-"))
        .filter_map(|(keyword, line)| {
            Some(VariableEvent {
                step: request_step(keyword)?,
                line,
                kind: EventKind::from_directive(line)?,
            })
        })
        .collect();
    events.sort_by_key(|event| event.step);
    events
}

impl<'a> VariableWriters<'a> {
    pub(super) fn from_sections(sections: &'a [OldDirective]) -> VariableWriters<'a> {
        let mut writers = VariableWriters::default();
        for section in sections {
            for line in &section.block {
                writers.add(section, line);
            }
        }
        writers
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    fn add(&mut self, section: &'a OldDirective, line: &'a OldDirective) {
        let mut names = Vec::new();
        if matches!(line.name(), "set-var" | "set-var-fmt") {
            names.push(line.word(1));
        }
        for (index, word) in line.words.iter().enumerate() {
            if index == action_index(line) && line.name() != "tcp-response" {
                names.extend(written_names(word));
            } else {
                self.untraceable.extend(written_names(word));
            }
        }
        for name in names {
            let writer = VariableWriter { section, line };
            self.by_name.entry(name).or_default().push(writer);
        }
    }
}

impl<'a> EventKind<'a> {
    fn from_directive(line: &'a OldDirective) -> Option<EventKind<'a>> {
        let index = action_index(line);
        let action = line.word(index);
        if let Some(name) = written_names(action).next() {
            return Some(EventKind::Write(name));
        }
        if is_among(action, "*-header reqadd reqdel reqidel reqrep reqirep") {
            let pattern = line.word(index + 1).trim_start_matches('^');
            let name = pattern.split([':', '.', ' ']).next()?;
            return Some(EventKind::HeaderChange(name));
        }
        match action {
            "allow" | "accept" => Some(EventKind::Skip),
            "lua.cors" => None,
            other => other.starts_with("lua.").then_some(EventKind::Script),
        }
    }
}

impl<'r, 'a, 'f> PassedEvents<'r, 'a, 'f> {
    fn before(acls: &'r AclReader<'a, 'f>, rule: DirectiveId) -> Self {
        let lines = &acls.proxy.lines;
        let position = lines.binary_search_by_key(&rule, |(_, line)| line.id);
        let step = position
            .ok()
            .and_then(|index| request_step(&lines[index].0));
        let step = step.unwrap_or(REQUEST_STEPS.len());
        let readers: Vec<_> =
            std::iter::successors(acls.earlier, |reader| reader.earlier).collect();
        let mut events = Vec::new();
        for reader in readers.into_iter().rev() {
            events.extend(reader.events.iter().map(|event| (reader, *event)));
        }
        let own = acls.events.iter();
        let own = own.take_while(|event| (event.step, event.line.id) < (step, rule));
        events.extend(own.map(|event| (acls, *event)));

        let mut kinds: Vec<EventKind<'a>> = events.iter().map(|(_, event)| event.kind).collect();
        if acls.side == MessageSide::Response && acls.proxy.is_frontend() {
            let proxies = acls.file.proxies.iter();
            let backends = proxies.filter(|proxy| !proxy.is_frontend());
            let rules = backends.flat_map(|backend| backend.all(&["http-request:*"]));
            kinds.extend(rules.filter_map(EventKind::from_directive));
        }
        let mut header_changes = HashMap::new();
        for (index, kind) in kinds.into_iter().enumerate() {
            if let EventKind::HeaderChange(name) = kind {
                header_changes.insert(name.to_ascii_lowercase(), index);
            }
        }
        // A change of the host does not affect the choice of the site.
        header_changes.remove("host");
        PassedEvents {
            acls,
            rule,
            step,
            events,
            header_changes,
        }
    }

    /// Returns true if a line may run before a rule for responses without being among the events.
    /// The rules of a frontend are translated once for all of its backends.
    fn may_lack(&self, writer: &VariableWriter<'_>) -> bool {
        let mut events = self.events.iter();
        writer.line.name().ends_with("-response")
            || self.acls.proxy.is_frontend()
                && writer.section.name() != "global"
                && writer.section.children("bind").next().is_none()
                && events.all(|(_, event)| event.line.id != writer.line.id)
    }

    fn assignments(&self, name: &str, mut all: Vec<Assignment>) -> Vec<Assignment> {
        let mut skips = Vec::new();
        let mut count = 0;
        for (index, &(reader, event)) in self.events.iter().enumerate() {
            if let Some(&first) = skips.first()
                && !self.is_in_step(first, reader, event.step)
            {
                skips.clear();
            }
            let value = match event.kind {
                EventKind::Write(written) if written == name => self.value(index, name),
                // A constant before a script is usually the default for what the script decides.
                EventKind::Script if all.iter().all(Assignment::is_constant) => {
                    StoredValue::Unknown
                }
                // Requests that skip the step of the rule do not get to the rule.
                EventKind::Skip if !self.is_in_step(index, self.acls, self.step) => {
                    skips.push(index);
                    continue;
                }
                _ => continue,
            };
            count += 1 + skips.len();
            if count > ASSIGNMENTS_MAX {
                return unknown();
            }
            let stays = skips.iter().map(|skip| self.condition(*skip).not());
            let when = Predicate::all(stays.chain([self.condition(index)])).bounded();
            let is_found = match &value {
                StoredValue::Sample(sample) => reader.has_value(sample, self.rule),
                StoredValue::PreviousHeader(_) => Predicate::Unknown,
                StoredValue::Unset | StoredValue::Unknown => Predicate::constant(true),
            };
            if when.value() == Some(true) && is_found.value() == Some(true) {
                all.clear();
            }
            if event.kind != EventKind::Script {
                reader.file.report.carried(event.line.id);
                reader.file.report.used_by(event.line.id, self.rule);
            }
            all.push(Assignment {
                when,
                is_found,
                value,
            });
        }
        all
    }

    fn is_in_step(&self, index: usize, reader: &AclReader<'a, 'f>, step: usize) -> bool {
        let (own, event) = self.events[index];
        std::ptr::eq(own, reader) && event.step == step
    }

    /// Returns the condition of an event, as far as it can still be tested at the rule.
    fn condition(&self, index: usize) -> Predicate {
        let (reader, event) = self.events[index];
        let when = reader.remembered_condition(event.line);
        let mut is_outdated = access::tests_proxy_address(reader, event.line, &when);
        when.each_test(&mut |test| {
            if let Attribute::Header(name) = &test.attribute {
                is_outdated |= self.is_changed_after(index, name);
            }
        });
        if is_outdated {
            Predicate::Unknown
        } else {
            when
        }
    }

    fn value(&self, index: usize, name: &str) -> StoredValue {
        let (reader, event) = self.events[index];
        let line = event.line;
        // A connection has no other scope yet.
        if is_per_connection(line) && !name.starts_with("sess.") {
            return StoredValue::Unknown;
        }
        let action = action_index(line);
        let call = line.word(action).strip_suffix(&format!("({name})"));
        let sample = match (call, arguments(line).get(action + 1..)) {
            (Some("unset-var"), _) => return StoredValue::Unset,
            (Some("set-var"), Some([expression])) => Sample::parse(expression),
            (Some("set-var-fmt"), Some([text])) if !text.contains('%') => Sample::text(text),
            _ => return StoredValue::Unknown,
        };
        let header = sample.header_name().map(str::to_ascii_lowercase);
        if sample.fetch == Fetch::ClientAddress && access::sees_proxy_address(reader, line) {
            StoredValue::Unknown
        } else if header.is_some_and(|header| self.is_changed_after(index, &header)) {
            StoredValue::PreviousHeader(sample)
        } else {
            StoredValue::Sample(sample)
        }
    }

    fn is_changed_after(&self, index: usize, header: &str) -> bool {
        let last = self.header_changes.get(header);
        last.is_some_and(|last| *last > index)
    }
}

impl Assignment {
    fn always(value: StoredValue) -> Assignment {
        Assignment {
            when: Predicate::constant(true),
            is_found: Predicate::constant(true),
            value,
        }
    }

    fn is_constant(&self) -> bool {
        match &self.value {
            StoredValue::Sample(sample) => sample.fetch == Fetch::Constant,
            StoredValue::Unset => true,
            StoredValue::PreviousHeader(_) | StoredValue::Unknown => false,
        }
    }
}

/// Returns the value of a variable that all requests share. It is known only if it is a constant
/// from the `global` section.
fn for_process(
    acls: &AclReader<'_, '_>,
    writers: &[VariableWriter<'_>],
    rule: DirectiveId,
) -> Vec<Assignment> {
    let [writer] = writers else {
        return unknown();
    };
    let sample = Sample::parse(writer.line.word(2));
    if writer.line.name() != "set-var" || sample.fetch != Fetch::Constant {
        return unknown();
    }
    acls.file.report.carried(writer.line.id);
    acls.file.report.used_by(writer.line.id, rule);
    vec![Assignment::always(StoredValue::Sample(sample))]
}

fn unknown() -> Vec<Assignment> {
    vec![Assignment::always(StoredValue::Unknown)]
}

fn request_step(keyword: &str) -> Option<usize> {
    let mut steps = REQUEST_STEPS.iter();
    steps.position(|step| matches_any_keyword(keyword, &[step]))
}

fn is_per_connection(line: &OldDirective) -> bool {
    line.name() == "tcp-request" && line.word(1) != "content"
}

fn written_names(word: &str) -> impl Iterator<Item = &str> {
    let calls = WRITING_CALLS.into_iter();
    let rests = calls.flat_map(move |call| word.split(call).skip(1));
    rests.filter_map(|rest| rest.split([',', ')']).next())
}
