//! Tests that the description of the API is complete and consistent.

use std::collections::BTreeSet;

use serde_json::Value;

use super::sections;
use crate::description;

#[test]
fn every_key_of_the_configuration_is_described() {
    let file: Value = serde_json::from_str(&weir_config::schema()).unwrap();
    let api = description();
    let declared = keys(&file, &file);
    let described = keys(&api, &api["components"]["schemas"]["Configuration"]);
    assert!(declared.len() > 500 && declared.contains("group.check.path"));
    let only_in_files: Vec<&String> = declared.difference(&described).collect();
    assert_eq!(only_in_files, ["include", "site.backends"]);
    let only_in_api: Vec<&String> = described.difference(&declared).collect();
    assert_eq!(only_in_api, ["group.backend.health"]);
}

#[test]
fn settings_have_the_keys_that_belong_to_no_object() {
    let api = description();
    let settings = keys(&api, &api["components"]["schemas"]["Settings"]);
    let sections: Vec<&String> = settings.iter().filter(|key| !key.contains('.')).collect();
    assert_eq!(
        sections,
        [
            "acme",
            "dns",
            "geoip",
            "hash_seed",
            "overload",
            "shutdown",
            "tls"
        ]
    );
}

#[test]
fn no_body_has_the_name_of_a_section() {
    let api = description();
    for (name, schema) in sections::schemas() {
        assert_eq!(api["components"]["schemas"][&name], schema, "{name}");
    }
}

#[test]
fn every_parameter_has_a_description() {
    let api = description();
    let items = api["paths"].as_object().unwrap().values();
    for operation in items.flat_map(|item| item.as_object().unwrap().values()) {
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            let is_shared = parameter.get("$ref").is_some();
            assert!(
                is_shared || parameter["description"].is_string(),
                "{parameter}"
            );
        }
    }
}

#[test]
fn every_reference_leads_somewhere_and_every_component_is_used() {
    let description = description();
    let mut used = BTreeSet::new();
    references(&description, &mut used);
    for reference in &used {
        let pointer = reference.strip_prefix('#').expect("a local reference");
        assert!(
            description.pointer(pointer).is_some(),
            "{reference} leads nowhere"
        );
    }
    for kind in ["parameters", "responses", "schemas"] {
        for name in description["components"][kind].as_object().unwrap().keys() {
            let reference = format!("#/components/{kind}/{name}");
            assert!(used.contains(&reference), "{reference} is not used");
        }
    }
}

#[test]
fn path_parameters_and_names_of_operations_are_sound() {
    let description = description();
    let mut names = BTreeSet::new();
    for (path, item) in description["paths"].as_object().unwrap() {
        let parameters = item["parameters"].as_array().into_iter().flatten();
        let told: Vec<String> = parameters
            .map(|parameter| format!("{{{}}}", parameter["name"].as_str().unwrap()))
            .collect();
        let wanted: Vec<&str> = path
            .split('/')
            .filter(|word| word.starts_with('{'))
            .collect();
        assert_eq!(told, wanted, "{path}");
        for (method, operation) in item.as_object().unwrap() {
            if method != "parameters" {
                let name = operation["operationId"].as_str().unwrap();
                assert!(names.insert(name.to_owned()), "{name} twice");
            }
        }
    }
}

fn references(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Array(list) => list.iter().for_each(|value| references(value, found)),
        Value::Object(map) => {
            for (key, value) in map {
                match value.as_str() {
                    Some(reference) if key == "$ref" => drop(found.insert(reference.to_owned())),
                    _ => references(value, found),
                }
            }
        }
        _ => {}
    }
}

/// Returns the keys below a schema, such as `group.check.path`.
fn keys(document: &Value, schema: &Value) -> BTreeSet<String> {
    if let Some(reference) = schema["$ref"].as_str() {
        return keys(document, document.pointer(&reference[1..]).unwrap());
    }
    let branches = ["allOf", "anyOf"]
        .iter()
        .filter_map(|keyword| schema[keyword].as_array());
    let inner = branches.flatten().chain(schema.get("items"));
    let mut found: BTreeSet<String> = inner.flat_map(|inner| keys(document, inner)).collect();
    for (name, key) in schema["properties"].as_object().into_iter().flatten() {
        found.extend(
            keys(document, key)
                .iter()
                .map(|inner| format!("{name}.{inner}")),
        );
        found.insert(name.clone());
    }
    found
}
