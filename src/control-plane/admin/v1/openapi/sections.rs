//! Converts the JSON Schema of the configuration file to the schemas of the API's objects.
//!
//! That schema is shaped for editors, and this one for generators of clients:
//!
//! - A key with several types has a branch for each.
//! - A default is only mentioned in the description. Generated clients would send it, which
//!   overrides `site_defaults` and sets keys that do not apply.
//! - Unknown keys are permitted, so that a client keeps those of a newer node when it writes an
//!   object back.
//! - Keys that exclude each other are left to the node to check.

use serde_json::{Map, Value, json};
use weir_config::SITE_DEFAULTS;
use weir_document::{HANDOVER_KEY, HEALTH_KEY, PROCESS_KEYS};

use super::reference;

/// The sections that are objects of the API: the name of the type, that of the schema, and an
/// example.
const OBJECTS: [(&str, &str, &str); 8] = [
    (
        "BackendConfig",
        "Backend",
        r#"{"address": "127.0.0.1:9002", "weight": 2}"#,
    ),
    (
        "CertificateConfig",
        "CertificateSource",
        r#"{"names": ["www.example.org"]}"#,
    ),
    (
        "GroupConfig",
        "Group",
        r#"{"policy": "round_robin", "backends": ["127.0.0.1:9001"]}"#,
    ),
    (
        "ListenerConfig",
        "Listener",
        r#"{"address": "127.0.0.1:38080"}"#,
    ),
    (
        "NetworkConfig",
        "Network",
        r#"{"addresses": ["192.0.2.0/24"]}"#,
    ),
    (
        "RouteConfig",
        "Route",
        r#"{"path_prefix": "/api/", "group": "app"}"#,
    ),
    (
        "ShardConfig",
        "Shard",
        r#"{"key": {"header": "x-tenant"}, "modulo": ["app"]}"#,
    ),
    (
        "SiteConfig",
        "Site",
        r#"{"hosts": ["shop.example.org"], "group": "app"}"#,
    ),
];

/// The end of each pattern. It permits variables, which only files have.
const OR_VARIABLE: &str = r"|\$\{";

/// Returns the schemas of all sections by their names.
pub(super) fn schemas() -> Map<String, Value> {
    let file: Value = serde_json::from_str(&weir_config::schema()).unwrap_or_default();
    let mut schemas = Map::new();
    for (name, definition) in entries(&file["definitions"]) {
        schemas.insert(schema_name(name), section(definition));
    }
    for (_, name, example) in OBJECTS {
        schemas[name]["examples"] = json!([serde_json::from_str::<Value>(example).ok()]);
    }

    let mut configuration = section(&file);
    configuration["description"] = "A configuration file, given as JSON.".into();
    remove_key(&mut configuration, "include");
    schemas.insert("Settings".to_owned(), settings(&configuration));
    schemas.insert("Configuration".to_owned(), configuration);

    // Objects differ from the sections of a file in these keys.
    remove_key(&mut schemas["Site"], "backends");
    schemas["Backend"]["properties"][HEALTH_KEY] = json!({
        "description": "Set while an external health check reports the backend as failed.",
        "type": "string",
        "enum": ["failed"],
    });
    schemas["Shard"]["properties"][HANDOVER_KEY] = json!({
        "description": "Length of the handover window, such as \"10m\", set together with new \
            keys: during it the previous owner of a key is its second choice. Returned with the \
            previous rule and the start time.",
        "anyOf": [{"type": "string"}, reference("schemas", "HandoverConfig")],
    });
    schemas
}

/// Returns the schema of the top-level keys that belong neither to the process nor to an object.
fn settings(configuration: &Value) -> Value {
    let keys: Map<String, Value> = entries(&configuration["properties"])
        .filter(|(name, _)| *name != SITE_DEFAULTS && !PROCESS_KEYS.contains(&name.as_str()))
        .filter(|(_, key)| key["type"] != "array")
        .map(|(name, key)| (name.clone(), key.clone()))
        .collect();
    json!({
        "description": "Sections that exist once, as in the file. Settings of the process, such as \
            workers and admin, are read only from the file.",
        "type": "object",
        "properties": keys,
        "examples": [{"shutdown": {"drain_timeout": "30s"}}],
    })
}

fn section(definition: &Value) -> Value {
    let mut schema = json!({"description": definition["description"], "type": "object"});
    for (name, key) in entries(&definition["properties"]) {
        let shown = key.pointer("/anyOf/0").unwrap_or(key);
        let about = shown["description"].as_str().unwrap_or_default();
        let property = &mut schema["properties"][name];
        *property = value(key);
        property["description"] = match shown.get("default") {
            Some(default) => format!("{about}\n\nDefault: `{default}`.").into(),
            None => about.into(),
        };
        if shown["deprecated"] == true {
            property["deprecated"] = true.into();
        }
    }
    if let Some(required) = definition["required"].as_array() {
        // The path of an object has its name.
        schema["required"] = required
            .iter()
            .filter(|key| *key != "name")
            .cloned()
            .collect();
    }
    schema
}

/// Converts the schema of a key, or of the elements of a list.
fn value(schema: &Value) -> Value {
    if let Some(words) = schema.pointer("/anyOf/0/enum") {
        return json!({"type": "string", "enum": words});
    }
    match &schema["type"] {
        Value::Array(types) => {
            let branches: Value = types.iter().map(|name| branch(schema, name)).collect();
            json!({"anyOf": branches})
        }
        name => branch(schema, name),
    }
}

/// Returns the part of a schema that applies to the values of one type.
fn branch(schema: &Value, json_type: &Value) -> Value {
    let mut branch = json!({"type": json_type});
    let keywords: &[&str] = match json_type.as_str().unwrap_or_default() {
        "array" => {
            branch["items"] = value(&schema["items"]);
            &["maxItems"]
        }
        "boolean" => &["not"],
        "object" if schema.get("additionalProperties").is_some() => {
            branch["additionalProperties"] = value(&schema["additionalProperties"]);
            &[]
        }
        "object" => {
            let target = schema["allOf"][0]["$ref"].as_str().unwrap_or_default();
            let name = target.trim_start_matches("#/definitions/");
            return reference("schemas", &schema_name(name)).into();
        }
        "string" => {
            if let Some(pattern) = schema["pattern"].as_str() {
                branch["pattern"] = pattern.trim_end_matches(OR_VARIABLE).into();
            }
            &[]
        }
        _ => &["minimum", "maximum"],
    };
    for keyword in keywords {
        if let Some(limit) = schema.get(keyword) {
            branch[keyword] = limit.clone();
        }
    }
    branch
}

/// Returns the name of a section's schema. Its suffix keeps it apart from the names of bodies, also
/// where generators append the name of a key.
fn schema_name(type_name: &str) -> String {
    match OBJECTS.iter().find(|(name, ..)| *name == type_name) {
        Some((_, name, _)) => (*name).to_owned(),
        None => format!("{}Config", type_name.trim_end_matches("Config")),
    }
}

fn remove_key(section: &mut Value, name: &str) {
    if let Value::Object(keys) = &mut section["properties"] {
        keys.remove(name);
    }
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
