//! Estimates of the memory that work on objects takes, for the budgets of admin requests.
//!
//! The size of a text says little: an object of seven bytes takes a hundred times that once it is
//! parsed, and each site gets a copy of the defaults. The estimates are meant to be too high.

use serde_json::Value;
use weir_base::limits::REGEX_BYTES_MAX;
use weir_config::{ALL_REGEX_BYTES_MAX, SITE_DEFAULTS, compiled_regex_bytes};

use crate::shards::moved_keys::as_list;
use crate::shards::shared_map::SharedMap;
use crate::{Document, Entry, Family, ObjectPath, Section, child_list};

/// The first node of a section's tree.
const SECTION_BYTES: u64 = 640;

/// A key or a value without its text, with the spare room in its section or list.
const SLOT_BYTES: u64 = 64;

/// An entry of a map, or a backend that is written as an address, as a section.
const ITEM_BYTES: u64 = 1024;

/// An object in a configuration and in its routing table.
const COMPILED_BYTES: u64 = 3 * 1024;

/// A host or route of a site in the index of one listener.
const INDEX_BYTES: u64 = 128;

/// A byte of a regular expression while that is parsed, without and with classes of Unicode.
const SYNTAX_BYTES: u64 = 512;
const UNICODE_SYNTAX_BYTES: u64 = 8 * 1024;

/// The memory that validating a document and compiling its table takes, without hash tables.
pub struct Footprint<'d> {
    bytes: u64,
    expressions: Vec<&'d str>,
}

impl<'d> Footprint<'d> {
    #[must_use]
    pub fn new(document: &'d Document) -> Footprint<'d> {
        let sites = document.family_entries(&Family::Sites).count() as u64;
        let listeners = document.family_entries(&Family::Listeners).count() as u64;
        let mut footprint = Footprint {
            bytes: 0,
            expressions: Vec::new(),
        };
        for (path, entry) in &document.entries {
            let owner = path.parent().unwrap_or_else(|| path.clone());
            let mut bytes = COMPILED_BYTES + 2 * entry_bytes(entry);
            if let ObjectPath::Site(name) = &owner {
                let hosts = entry.value.get("hosts").map_or(&[][..], as_list);
                bytes += listeners * INDEX_BYTES * (1 + hosts.len() as u64);
                if **name == *SITE_DEFAULTS {
                    bytes = bytes.saturating_mul(sites);
                }
            }
            footprint.bytes = footprint.bytes.saturating_add(bytes);
            footprint.find_expressions(&entry.value, false);
        }
        footprint
    }

    /// Returns the memory without compiled regular expressions.
    #[must_use]
    pub fn bytes(&self) -> u64 {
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
        self.bytes.saturating_add(parsing.max().unwrap_or(0))
    }

    /// Compiles the regular expressions one at a time, and returns their memory.
    #[must_use]
    pub fn expression_bytes(&self) -> u64 {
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
    nested_bytes(section, 0)
}

/// Returns the memory that showing an object with its parts takes.
#[must_use]
pub fn object_bytes(document: &Document, path: &ObjectPath) -> u64 {
    let own = document.entries.get(path).map_or(0, |own| entry_bytes(own));
    let parts = child_list(path).map_or(0, |(_, family)| {
        let parts = document.family_entries(&family);
        parts.map(|(_, part)| entry_bytes(part)).sum()
    });
    own + parts
}

/// Returns the memory that showing all objects takes.
#[must_use]
pub fn document_bytes(document: &Document) -> u64 {
    let entries = document.entries.values();
    entries.map(|entry| entry_bytes(entry)).sum()
}

fn entry_bytes(entry: &Entry) -> u64 {
    let items: usize = entry.maps.iter().map(SharedMap::len).sum();
    section_bytes(&entry.value) + ITEM_BYTES * items as u64
}

/// Errors and differences repeat the keys around a value, whose length is `prefix`.
fn nested_bytes(section: &Section, prefix: u64) -> u64 {
    let members = section.iter().map(|(key, value)| {
        let name = prefix + key.len() as u64;
        let backends = if key == "backends" {
            as_list(value).len() as u64
        } else {
            0
        };
        name + value_bytes(value, name) + backends * ITEM_BYTES
    });
    SECTION_BYTES + members.sum::<u64>()
}

fn value_bytes(value: &Value, prefix: u64) -> u64 {
    SLOT_BYTES
        + match value {
            Value::Array(items) => items.iter().map(|item| value_bytes(item, prefix)).sum(),
            Value::Object(section) => nested_bytes(section, prefix),
            Value::String(text) => text.len() as u64,
            Value::Bool(_) | Value::Null | Value::Number(_) => 0,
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
            b'{' if !is_in_string => bytes += SECTION_BYTES,
            b'[' if !is_in_string => bytes += 3 * SLOT_BYTES,
            b',' | b':' if !is_in_string => bytes += SLOT_BYTES,
            _ => {}
        }
    }
    bytes
}
