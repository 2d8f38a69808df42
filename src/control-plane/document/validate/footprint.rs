//! Estimates of the memory that work on objects takes, for the budgets of admin requests.
//!
//! The size of a text says little: an object of seven bytes takes a hundred times that once it is
//! parsed, and each site gets a copy of the defaults. The estimates are meant to be too high.

use std::cell::Cell;
use std::sync::Arc;

use serde_json::Value;
use weir_base::limits::REGEX_BYTES_MAX;
use weir_config::{ALL_REGEX_BYTES_MAX, Config, SITE_DEFAULTS, compiled_regex_bytes};

use super::{Differing, ObjectError, changes, object_errors};
use crate::secrets::hiding::hidden;
use crate::shards::moved_keys::as_list;
use crate::shards::shared_map::SharedMap;
use crate::{Document, Entry, Family, ObjectPath, Operation, Section, child_list};

/// The memory for the parts of a section, without their text.
struct PartSizes {
    section: u64,
    /// A key or a value.
    slot: u64,
    /// An entry of a map, or a backend that is written as an address.
    item: u64,
}

/// A section has the first node of its tree, and a slot has the spare room around it.
const PARSED: PartSizes = PartSizes {
    section: 640,
    slot: 64,
    item: 1024,
};

const PRINTED: PartSizes = PartSizes {
    section: 32,
    slot: 8,
    item: 0,
};

/// An object that an undo restores or removes.
const UNDONE_BYTES: u64 = 4096;

/// A record without its content, and the number of its copies while all are written to etcd.
const RECORD_BYTES: u64 = 64;
const RECORD_COPIES: u64 = 6;

/// The tables that count all clients, each with the keys whose first use allocates it.
const CLIENT_TABLES: [(u64, &[&str]); 2] = [
    (24 << 20, &["basic_auth", "rate_limit"]),
    (16 << 20, &["connections_max_per_client"]),
];

/// A host or route of a site in the index of one listener.
const INDEX_BYTES: u64 = 128;

/// A byte of a regular expression while that is parsed, without and with classes of Unicode.
const SYNTAX_BYTES: u64 = 512;
const UNICODE_SYNTAX_BYTES: u64 = 8 * 1024;

/// The memory for validating some objects, and for compiling them without hash tables.
#[derive(Default)]
pub struct Footprint<'d> {
    config_bytes: u64,
    table_bytes: u64,
    expressions: Vec<&'d str>,
}

/// The memory that some work may take. Each of its steps is charged before it is taken.
#[derive(Clone, Default)]
pub struct MemoryAllowance {
    /// `None` if the work may take any amount.
    spare: Option<u64>,
    charged: Cell<u64>,
}

/// The error for work that exceeds its [`MemoryAllowance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "may need {} MiB of memory or more, but this node can spare only {} MiB",
    needed.div_ceil(1 << 20),
    spare >> 20
)]
pub struct MemoryShortfall {
    pub needed: u64,
    pub spare: u64,
}

impl MemoryAllowance {
    #[must_use]
    pub fn new(spare: Option<u64>) -> MemoryAllowance {
        MemoryAllowance {
            spare,
            charged: Cell::new(0),
        }
    }

    #[must_use]
    pub fn charged(&self) -> u64 {
        self.charged.get()
    }

    /// Charges the memory that `estimate` returns. Without a limit, it is not called.
    ///
    /// # Errors
    /// As for [`check`](Self::check).
    pub fn charge(&self, estimate: impl FnOnce() -> u64) -> Result<(), MemoryShortfall> {
        if self.spare.is_some() {
            self.charged.set(self.charged().saturating_add(estimate()));
        }
        self.check()
    }

    /// Checks that the work may continue.
    ///
    /// # Errors
    /// If more has been charged than is allowed.
    pub fn check(&self) -> Result<(), MemoryShortfall> {
        let needed = self.charged();
        match self.spare {
            Some(spare) if needed > spare => Err(MemoryShortfall { needed, spare }),
            _ => Ok(()),
        }
    }

    /// Charges the validation of a change, as [`charge_change`] does. Returns the memory for
    /// compiling the change.
    ///
    /// # Errors
    /// As for [`check`](Self::check).
    pub fn charge_change(
        &self,
        before: &Document,
        config: &Config,
        after: &Document,
    ) -> Result<u64, Unaffordable<MemoryShortfall>> {
        if self.spare.is_none() {
            return Ok(0);
        }
        charge_change(before, config, after, &mut |bytes| self.charge(|| bytes))
    }

    /// Charges the validation of all objects.
    ///
    /// # Errors
    /// As for [`check`](Self::check).
    pub fn charge_document(&self, document: &Document) -> Result<(), MemoryShortfall> {
        if self.spare.is_none() {
            return Ok(());
        }
        Footprint::new(document).charge(&mut |bytes| self.charge(|| bytes))
    }
}

/// The reason why a change cannot be validated within a budget.
pub struct Unaffordable<E> {
    pub reason: E,
    /// The errors that were found before, in the objects that the change touches.
    pub errors: Vec<ObjectError>,
}

impl<E> From<E> for Unaffordable<E> {
    fn from(reason: E) -> Unaffordable<E> {
        Unaffordable {
            reason,
            errors: Vec::new(),
        }
    }
}

/// Calls `charge` with the memory for each step of validating a change, before that step is taken.
/// `config` must be the one that `before` describes. Returns the memory for compiling the change.
///
/// # Errors
/// The first error of `charge`.
pub fn charge_change<E>(
    before: &Document,
    config: &Config,
    after: &Document,
    charge: &mut dyn FnMut(u64) -> Result<(), E>,
) -> Result<u64, Unaffordable<E>> {
    // Plans and the history copy the previous values.
    let replaced = after.differences_from(before).filter_map(|(_, old, new)| {
        Some(section_bytes(&old?.value) + differing_map_bytes(old?, new.map(AsRef::as_ref)))
    });
    charge(replaced.sum())?;
    let mut table_bytes = new_client_table_bytes(before, after);
    let on_trial = after.on_trial();
    for next in [after].into_iter().chain(&on_trial) {
        let mut errors = Vec::new();
        if let Some(differing) = Differing::between(before, next) {
            let touched = Footprint::touched(before, next, &differing);
            touched.charge(charge)?;
            match changes(before, next).map(|changes| config.try_change(&changes)) {
                Some(Ok(_)) => {
                    table_bytes += touched.table_bytes;
                    continue;
                }
                Some(Err(Some(found))) => errors = object_errors(found),
                Some(Err(None)) | None => {}
            }
        }
        let whole = Footprint::new(next);
        whole
            .charge(charge)
            .map_err(|reason| Unaffordable { reason, errors })?;
        // What the version on trial has in common with the other one is not kept twice.
        return Ok(table_bytes + whole.table_bytes);
    }
    Ok(table_bytes)
}

fn new_client_table_bytes(before: &Document, after: &Document) -> u64 {
    let new = CLIENT_TABLES.iter().filter(|(_, keys)| {
        let needs_table =
            |entry: &Arc<Entry>| keys.iter().any(|key| entry.value.contains_key(*key));
        let mut written = after.differences_from(before).filter_map(|(.., new)| new);
        written.any(needs_table) && !before.entries.values().any(needs_table)
    });
    new.map(|(bytes, _)| bytes).sum()
}

impl<'d> Footprint<'d> {
    /// Returns the footprint of all objects.
    #[must_use]
    pub fn new(document: &'d Document) -> Footprint<'d> {
        let mut footprint = Footprint::default();
        let sites = document.family_entries(&Family::Sites);
        footprint.add_sites(document, sites.map(|(path, _)| path));
        for (path, entry) in &document.entries {
            if !matches!(path, ObjectPath::Site(_) | ObjectPath::Route { .. }) {
                footprint.add(entry, map_bytes(entry), 1);
            }
        }
        footprint
    }

    /// Returns the footprint of the objects that are read if no others have to be.
    fn touched(before: &Document, after: &'d Document, differing: &Differing<'d>) -> Footprint<'d> {
        let mut footprint = Footprint::default();
        if !differing.sites.is_empty() {
            footprint.add_sites(after, differing.sites.iter());
        }
        let backends = differing.backends.values().flatten();
        let others = differing.groups.iter().chain(&differing.certificates);
        for path in backends.map(|(path, ..)| *path).chain(others) {
            for entry in with_parts(after, path) {
                footprint.add(entry, 0, 1);
            }
        }
        for path in &differing.shards {
            if let Some(rule) = after.entries.get(path) {
                let map = differing_map_bytes(rule, before.entries.get(path).map(AsRef::as_ref));
                footprint.add(rule, map, 1);
            }
        }
        footprint
    }

    /// Adds sites with their routes, and a copy of the defaults for each.
    fn add_sites<'p>(
        &mut self,
        document: &'d Document,
        sites: impl Iterator<Item = &'p ObjectPath>,
    ) {
        let listeners = document.family_entries(&Family::Listeners).count() as u64;
        let mut copies = 0;
        for path in sites {
            for entry in with_parts(document, path) {
                let hosts = entry.value.get("hosts").map_or(&[][..], as_list);
                self.table_bytes += listeners * INDEX_BYTES * (1 + hosts.len() as u64);
                self.add(entry, 0, 1);
            }
            copies += 1;
        }
        for entry in with_parts(document, &Family::Sites.member(SITE_DEFAULTS)) {
            self.add(entry, 0, copies);
        }
    }

    /// Adds an object, and entries of its maps that take `map_bytes` as JSON.
    fn add(&mut self, entry: &'d Entry, map_bytes: u64, copies: u64) {
        let bytes = section_bytes(&entry.value);
        self.config_bytes += copies * 2 * (bytes + map_bytes);
        self.table_bytes += copies * (bytes * 5 / 4 + map_bytes / 4);
        self.find_expressions(&entry.value, false);
    }

    #[must_use]
    pub fn config_bytes(&self) -> u64 {
        self.config_bytes
    }

    #[must_use]
    pub fn table_bytes(&self) -> u64 {
        self.table_bytes
    }

    /// Charges the configuration. Its expressions are measured only if they can be parsed.
    fn charge<E>(&self, charge: &mut dyn FnMut(u64) -> Result<(), E>) -> Result<(), E> {
        charge(self.config_bytes + self.parsing_bytes())?;
        charge(self.expression_bytes())
    }

    /// Returns the memory for parsing the longest regular expression.
    fn parsing_bytes(&self) -> u64 {
        let parsing = self.expressions.iter().map(|text| {
            // Only a flag turns Unicode on.
            let mut groups = text.split("(?").skip(1);
            let has_unicode = groups.any(|group| {
                let flags = group.split([':', ')', '<']).next();
                flags.is_some_and(|flags| flags.contains('u'))
            });
            let factor = if has_unicode {
                UNICODE_SYNTAX_BYTES
            } else {
                SYNTAX_BYTES
            };
            factor * text.len() as u64
        });
        parsing.max().unwrap_or(0)
    }

    /// Compiles the regular expressions one at a time, and returns their memory.
    fn expression_bytes(&self) -> u64 {
        let mut sum = 0;
        for text in &self.expressions {
            // The validation stops there, too.
            if sum > ALL_REGEX_BYTES_MAX {
                break;
            }
            sum += compiled_regex_bytes(text).unwrap_or(REGEX_BYTES_MAX);
        }
        // An expression has an automaton for each direction, and tables for its literals.
        3 * sum as u64
    }

    fn find_expressions(&mut self, section: &'d Section, is_check: bool) {
        for (key, value) in section {
            let is_expression =
                key.ends_with("regex") || is_check && ["body", "expect"].contains(&key.as_str());
            for item in as_list(value) {
                match item {
                    Value::Object(inner) => {
                        self.find_expressions(inner, is_check || key == "check")
                    }
                    Value::String(text) if is_expression => self.expressions.push(text),
                    _ => {}
                }
            }
        }
    }
}

/// Returns the memory of one copy of a section, when it is split into objects.
#[must_use]
pub fn section_bytes(section: &Section) -> u64 {
    PARSED.nested_bytes(section, 0)
}

/// Returns the memory that showing an object with its parts takes.
#[must_use]
pub fn object_bytes(document: &Document, path: &ObjectPath) -> u64 {
    with_parts(document, path).map(entry_bytes).sum()
}

/// Returns the memory for the objects that these operations take back, if they are an undo.
#[must_use]
pub fn undo_bytes(document: &Document, ops: &[Operation]) -> u64 {
    let undone = document.history().undone_by(ops);
    undone.map_or(0, |change| {
        UNDONE_BYTES * (change.objects.len() + change.left_out) as u64
    })
}

/// Returns the memory for an export: its text, copies of the objects with secrets, and the object
/// that is being printed.
#[must_use]
pub fn export_bytes(document: &Document) -> u64 {
    let mut bytes = printed_bytes(document);
    let mut largest = 0;
    for (path, entry) in &document.entries {
        if hidden(&entry.value, &entry.secrets).is_some() {
            bytes += section_bytes(&entry.value);
        }
        let parts = with_parts(document, path).map(|part| section_bytes(&part.value));
        largest = largest.max(parts.sum::<u64>() + map_text_bytes(entry));
        bytes += PARSED.slot;
    }
    bytes + largest
}

/// Returns the memory for writing all records to etcd, which takes several copies of each.
#[must_use]
pub fn restore_bytes(document: &Document) -> u64 {
    let keys = RECORD_BYTES * document.entries.len() as u64;
    RECORD_COPIES * (keys + printed_bytes(document) + document.history().stored_bytes())
}

/// Returns the length of the document as a file.
pub(crate) fn printed_bytes(document: &Document) -> u64 {
    let each = document.entries.iter().map(|(path, entry)| {
        let name = path.name().map_or(0, |name| name.len() as u64);
        name + PRINTED.nested_bytes(&entry.value, 0) + map_text_bytes(entry)
    });
    each.sum()
}

fn with_parts<'d>(
    document: &'d Document,
    path: &ObjectPath,
) -> impl Iterator<Item = &'d Entry> + use<'d> {
    let mut entries = Vec::from_iter(document.entries.get(path).map(AsRef::as_ref));
    if let Some((_, family)) = child_list(path) {
        entries.extend(document.family_entries(&family).map(|(_, part)| part));
    }
    entries.into_iter()
}

fn entry_bytes(entry: &Entry) -> u64 {
    section_bytes(&entry.value) + map_bytes(entry)
}

fn map_bytes(entry: &Entry) -> u64 {
    let items: usize = entry.maps.iter().map(SharedMap::len).sum();
    PARSED.item * items as u64
}

/// Returns the memory for the entries of a rule's map that its `other` version does not share.
fn differing_map_bytes(rule: &Entry, other: Option<&Entry>) -> u64 {
    match (rule.map(), other.and_then(Entry::map)) {
        (Some(map), Some(other)) => PARSED.item * map.differences(other).count() as u64,
        _ => map_bytes(rule),
    }
}

fn map_text_bytes(entry: &Entry) -> u64 {
    let maps = entry.maps.iter();
    let texts = maps.flat_map(|map| (0..map.len()).map(|position| map.text(position)));
    texts.map(|text| PRINTED.slot + text.len() as u64).sum()
}

impl PartSizes {
    /// Errors and differences repeat the keys around a value, whose length is `prefix`.
    fn nested_bytes(&self, section: &Section, prefix: u64) -> u64 {
        let members = section.iter().map(|(key, value)| {
            let name = prefix + key.len() as u64;
            let backends = if key == "backends" {
                as_list(value).len() as u64
            } else {
                0
            };
            name + self.value_bytes(value, name) + backends * self.item
        });
        self.section + members.sum::<u64>()
    }

    fn value_bytes(&self, value: &Value, prefix: u64) -> u64 {
        self.slot
            + match value {
                Value::Array(items) => items
                    .iter()
                    .map(|item| self.value_bytes(item, prefix))
                    .sum(),
                Value::Object(section) => self.nested_bytes(section, prefix),
                Value::String(text) => text.len() as u64,
                Value::Bool(_) | Value::Null | Value::Number(_) => 0,
            }
    }
}

/// Returns the memory that parsing a JSON text takes.
#[must_use]
pub fn parsed_bytes(json: &[u8]) -> u64 {
    let mut bytes = json.len() as u64;
    let mut is_in_string = false;
    let mut text = json.iter();
    while let Some(byte) = text.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => drop(text.next()),
            b'{' if !is_in_string => bytes += PARSED.section,
            b'[' if !is_in_string => bytes += 3 * PARSED.slot,
            b',' | b':' if !is_in_string => bytes += PARSED.slot,
            _ => {}
        }
    }
    bytes
}
