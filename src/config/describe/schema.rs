//! The JSON Schema of the configuration file, with which editors complete and check it.
//!
//! The schema must accept every file that weir accepts, so it has only the rules that the
//! declarations state: names, types, ranges, and keys that are required or exclude each other. It
//! is written in draft 7, which editors support best.
//!
//! Its shape is the one that Taplo completes well. A key with several forms has one schema with a
//! list of types, because Taplo suggests a key once for each branch of an `anyOf`. Sections have no
//! `allOf` of their own, because Taplo then suggests none of their keys.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde_json::{Map, Value, json};

use super::{DescribedKey, DescribedTable, ExclusiveKeys, markdown};
use crate::Config;
use crate::reader::declare::{Field as _, Table};
use crate::reader::form::ValueForm;
use crate::reader::units::{DURATION_PATTERN, SIZE_PATTERN};

/// Matches a string with `${NAME}`, whose value is not known until weir reads the file.
const VARIABLE: &str = r"\$\{";

/// Returns the JSON Schema of the configuration file.
#[must_use]
pub fn schema() -> String {
    let mut definitions = Definitions::default();
    let mut root = Config::TABLE.map_or(Value::Null, |table| definitions.table(table));
    root["$schema"] = "http://json-schema.org/draft-07/schema#".into();
    root["type"] = "object".into();
    root["title"] = "weir.toml".into();
    root["definitions"] = definitions.schemas.into();
    format!("{root:#}\n")
}

/// The schemas of the sections, by the names of their types.
#[derive(Default)]
struct Definitions {
    schemas: Map<String, Value>,
}

impl Definitions {
    fn table(&mut self, table: &'static Table) -> Value {
        let described = DescribedTable::from_table(table);
        let mut properties = Map::new();
        let mut required = Vec::new();
        for entry in &described.keys {
            properties.insert(entry.key.name.to_owned(), self.key(entry));
            if entry.is_required {
                required.push(entry.key.name);
            }
        }
        // The keys that refer to it state the type, because they may also accept others.
        let mut schema = json!({
            "description": markdown(table.about),
            "properties": properties,
            "additionalProperties": false,
        });
        if !required.is_empty() {
            schema["required"] = required.into();
        }
        for keys in &described.exclusive {
            add_exclusion(&mut schema, keys);
        }
        schema
    }

    fn key(&mut self, entry: &DescribedKey) -> Value {
        let mut schema = self.value(&(entry.key.forms)());
        if let Some(max) = entry.key.distinct {
            schema["maxItems"] = max.into();
        }
        let shown = match schema.get_mut("anyOf") {
            Some(branches) => &mut branches[0],
            None => &mut schema,
        };
        shown["description"] = description(entry).into();
        if entry.key.deprecated.is_some() {
            shown["deprecated"] = true.into();
        }
        if let Some(default) = &entry.default {
            shown["default"] = json!(default);
        }
        if let Some(Ok(example)) = entry.key.like.map(str::parse::<toml::Value>) {
            shown["examples"] = json!([example]);
        }
        schema
    }

    /// Returns the schema of a value that has one of these forms.
    fn value(&mut self, forms: &[ValueForm]) -> Value {
        let mut schema = json!({});
        let mut words = Vec::new();
        let mut patterns = Vec::new();
        for form in forms {
            match form {
                ValueForm::Aliases(aliases) => patterns.extend_from_slice(aliases),
                ValueForm::Boolean(None) | ValueForm::String => {}
                ValueForm::Boolean(Some(only)) => schema["not"] = json!({ "const": !only }),
                ValueForm::Duration => patterns.push(DURATION_PATTERN),
                ValueForm::Integer(min, max) => {
                    // Editors compute with floats, which cannot hold the bounds of the type.
                    if *min > i64::MIN {
                        schema["minimum"] = json!(min);
                    }
                    if *max < i64::MAX {
                        schema["maximum"] = json!(max);
                    }
                }
                ValueForm::List(elements) => schema["items"] = self.value(elements),
                ValueForm::Map => {
                    let types = ["boolean", "integer", "string"];
                    schema["additionalProperties"] = json!({"type": types});
                }
                ValueForm::Number(min, max) => {
                    schema["minimum"] = json!(min);
                    schema["maximum"] = json!(max);
                }
                ValueForm::Size => {
                    patterns.push(SIZE_PATTERN);
                    schema["minimum"] = 0.into();
                }
                // Draft 7 ignores the keywords beside a reference.
                ValueForm::Table(table) => schema["allOf"] = json!([self.reference(table)]),
                ValueForm::Words(known) => words.extend(known.iter().map(|(word, _)| *word)),
            }
        }
        let types: BTreeSet<&str> = forms.iter().flat_map(types).copied().collect();
        schema["type"] = match types.first() {
            Some(only) if types.len() == 1 => json!(only),
            _ => json!(types),
        };
        patterns.extend(&words);
        if !patterns.is_empty() && !forms.iter().any(|form| matches!(form, ValueForm::String)) {
            schema["pattern"] = format!("^({})$|{VARIABLE}", patterns.join("|")).into();
        }
        // Editors suggest only the values of an `enum`, which cannot include variables.
        if forms
            .iter()
            .all(|form| matches!(form, ValueForm::Aliases(_) | ValueForm::Words(_)))
        {
            return json!({ "anyOf": [{ "enum": words }, schema] });
        }
        schema
    }

    fn reference(&mut self, table: &'static Table) -> Value {
        if !self.schemas.contains_key(table.name) {
            let schema = self.table(table);
            self.schemas.insert(table.name.to_owned(), schema);
        }
        json!({ "$ref": format!("#/definitions/{}", table.name) })
    }
}

/// Returns the types of JSON that a form has.
fn types(form: &ValueForm) -> &'static [&'static str] {
    match form {
        ValueForm::Aliases(_) | ValueForm::Duration | ValueForm::String | ValueForm::Words(_) => {
            &["string"]
        }
        ValueForm::Boolean(_) => &["boolean"],
        ValueForm::Integer(..) => &["integer"],
        ValueForm::List(_) => &["array"],
        ValueForm::Number(..) => &["number"],
        ValueForm::Size => &["integer", "string"],
        ValueForm::Map | ValueForm::Table(_) => &["object"],
    }
}

/// Adds to the schema of a section that it has at most one of these keys, or exactly one.
fn add_exclusion(schema: &mut Value, keys: &ExclusiveKeys) {
    let absent = |except: &str| {
        let others = keys.names.iter().filter(|name| **name != except);
        let properties: BTreeMap<&str, bool> = others.map(|name| (*name, false)).collect();
        json!({ "properties": properties })
    };
    for name in &keys.names {
        schema["dependencies"][name] = absent(name);
    }
    if !keys.is_required {
        return;
    }
    let mut rule = schema;
    while rule.get("if").is_some() {
        rule = &mut rule["else"];
    }
    rule["if"] = absent("");
    rule["then"] = json!({ "required": keys.names.first().as_slice() });
}

/// Returns what an editor shows about a key: its documentation, and that of its words or its range.
fn description(entry: &DescribedKey) -> String {
    let mut text = entry.about();
    let allowed = (entry.key.allowed)();
    if entry.key.words.is_empty() && !allowed.is_empty() {
        let _ = write!(text, "\n\nAllowed: {allowed}.");
    }
    for (word, about) in entry.key.words {
        if !about.is_empty() {
            let _ = write!(text, "\n\n`{word:?}`: {}", markdown(about));
        }
    }
    text
}
