//! The page of the admin API, from its OpenAPI description.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{sentence, table};

const INTRODUCTION: &str = "\
# API

The admin API reads and changes a running node, in JSON over HTTP. It is served on the unix socket
and on the TCP address of [`[admin]`](keys.md#admin). Over TCP, every request needs the header
`Authorization: Bearer TOKEN`. [The command line and the API](../operate/admin.md) has examples.

Each change is a transaction that creates an epoch, and weir responds when it is stored and
published. Objects have the same [keys](keys.md) as in the configuration file.

A node serves the complete description at `/v1/openapi.json`, from which clients can be generated.
";

const METHODS: [&str; 5] = ["get", "put", "patch", "post", "delete"];

/// The bodies whose fields are on the page of the keys, with their anchors there.
const SECTIONS: [(&str, &str); 9] = [
    ("Backend", "group.backend"),
    ("CertificateSource", "certificate"),
    ("Configuration", "sections"),
    ("Group", "group"),
    ("Listener", "listener"),
    ("Route", "site.route"),
    ("Settings", "sections"),
    ("Shard", "shard"),
    ("Site", "site"),
];

/// Number of levels of a body that are listed. The OpenAPI description has the deeper ones.
const LEVELS: usize = 2;

struct Endpoint<'d> {
    /// The method and the path.
    name: String,
    operation: &'d Value,
}

pub(crate) fn page() -> String {
    let description = weir_admin::description();
    let mut text = INTRODUCTION.to_owned();
    let tags = elements(&description["tags"]);
    let rows: Vec<String> = tags
        .iter()
        .map(|tag| {
            let name = string(&tag["name"]);
            format!("[{}](#{name}) | {}", title(name), about(tag))
        })
        .collect();
    text += &table(&["part", "content"], &rows);
    write_shared(&description, &mut text);
    let mut endpoints = endpoints(&description);
    for tag in tags {
        text += &format!("\n## {}\n\n{}\n", title(string(&tag["name"])), about(tag));
        let tagged = |endpoint: &mut Endpoint<'_>| endpoint.operation["tags"][0] == tag["name"];
        for endpoint in endpoints.extract_if(.., tagged) {
            write_endpoint(&endpoint, &description["components"], &mut text);
        }
    }
    let left: Vec<&str> = endpoints.iter().map(|endpoint| &*endpoint.name).collect();
    assert!(left.is_empty(), "these have no declared tag: {left:?}");
    write_bodies(&description["components"]["schemas"], &mut text);
    text
}

fn write_bodies(schemas: &Value, text: &mut String) {
    *text +=
        "\n## Bodies\n\nA field marked with \\* is always present, or required in a request.\n";
    for (name, schema) in entries(schemas) {
        // The sections inside objects.
        if name.ends_with("Config") {
            continue;
        }
        *text += &format!("\n<a id=\"body.{name}\"></a>\n\n### {name} body\n");
        if let Some((_, anchor)) = SECTIONS.iter().find(|(section, _)| section == name) {
            *text += &format!("\nIt has the [keys](keys.md#{anchor}) of the configuration file.\n");
            continue;
        }
        if schema.get("description").is_some() {
            *text += &format!("\n{}\n", about(schema));
        }
        *text += &table(&["field", "type", "meaning"], &fields(schema, "", LEVELS));
    }
}

fn endpoints(description: &Value) -> Vec<Endpoint<'_>> {
    let mut endpoints = Vec::new();
    for (path, item) in entries(&description["paths"]) {
        endpoints.extend(METHODS.iter().filter_map(|method| {
            Some(Endpoint {
                name: format!("{} {path}", method.to_uppercase()),
                operation: item.get(method)?,
            })
        }));
    }
    endpoints
}

/// Writes the parameters and the errors that many endpoints have.
fn write_shared(description: &Value, text: &mut String) {
    let components = &description["components"];
    *text += "\n## Shared parameters\n\nEach endpoint lists those that it accepts.\n";
    let rows: Vec<String> = entries(&components["parameters"])
        .map(|(_, parameter)| parameter_row(parameter))
        .collect();
    *text += &table(&["parameter", "in", "meaning"], &rows);
    *text += "\n## Errors\n\nAn error has a [Problem](#body.Problem) as its body.\n";
    let mut rows = BTreeSet::new();
    for endpoint in endpoints(description) {
        for (status, response) in entries(&endpoint.operation["responses"]) {
            if let Some(name) = referenced(response) {
                rows.insert(format!(
                    "{status} | {}",
                    about(&components["responses"][name])
                ));
            }
        }
    }
    *text += &table(&["status", "meaning"], &Vec::from_iter(rows));
}

fn write_endpoint(endpoint: &Endpoint<'_>, components: &Value, text: &mut String) {
    let operation = endpoint.operation;
    let purpose = [sentence(string(&operation["summary"])), about(operation)].join(" ");
    let role = string(&operation["x-role"]);
    *text += &format!(
        "\n<a id=\"op.{}\"></a>\n\n### `{}`\n\n{} Role: `{role}`.\n",
        string(&operation["operationId"]),
        endpoint.name,
        purpose.trim_end()
    );
    let mut own = Vec::new();
    let mut shared = Vec::new();
    for parameter in elements(&operation["parameters"]) {
        match referenced(parameter) {
            Some(name) => shared.push(string(&components["parameters"][name]["name"])),
            None => own.push(parameter_row(parameter)),
        }
    }
    *text += &table(&["parameter", "in", "meaning"], &own);
    let body = &operation["requestBody"];
    *text += "\n";
    if let Some(name) = referenced(content(body)) {
        *text += &format!("- Request: {}\n", link(name));
    }
    if !shared.is_empty() {
        *text += &format!(
            "- [Shared parameters](#shared-parameters): `{}`\n",
            shared.join("`, `")
        );
    }
    let mut errors = Vec::new();
    for (status, response) in entries(&operation["responses"]) {
        if referenced(response).is_some() {
            errors.push(status.as_str());
            continue;
        }
        let body = referenced(content(response)).map(|name| format!(" ({})", link(name)));
        *text += &format!(
            "- {status}{}: {}\n",
            body.unwrap_or_default(),
            about(response)
        );
    }
    if !errors.is_empty() {
        *text += &format!("- [Errors](#errors): {}\n", errors.join(", "));
    }
}

fn parameter_row(parameter: &Value) -> String {
    let schema = &parameter["schema"];
    let mut meaning = about(parameter);
    if schema.get("enum").is_some() {
        meaning += &format!(" Values: {}.", type_name(schema));
    }
    if let Some(default) = schema.get("default") {
        meaning += &format!(" Default: `{default}`.");
    }
    let name = string(&parameter["name"]);
    format!("`{name}` | {} | {meaning}", string(&parameter["in"]))
}

/// Returns a row for each field of an object, and of the objects inside it.
fn fields(schema: &Value, prefix: &str, levels: usize) -> Vec<String> {
    let mut rows = Vec::new();
    for (name, field) in entries(&schema["properties"]) {
        let is_required = elements(&schema["required"]).iter().any(|key| key == name);
        let mark = if is_required { " \\*" } else { "" };
        rows.push(format!(
            "`{prefix}{name}`{mark} | {} | {}",
            type_name(field),
            about(field)
        ));
        if levels > 1 {
            rows.extend(fields(field, &format!("{prefix}{name}."), levels - 1));
            rows.extend(fields(
                &field["items"],
                &format!("{prefix}{name}[]."),
                levels - 1,
            ));
        }
    }
    rows
}

fn type_name(schema: &Value) -> String {
    if let Some(name) = referenced(schema) {
        return link(name);
    }
    let mut names: Vec<String> = Vec::new();
    if let Some(value) = schema.get("const") {
        names.push(format!("`{value}`"));
    }
    names.extend(
        elements(&schema["enum"])
            .iter()
            .map(|value| format!("`{value}`")),
    );
    for key in ["anyOf", "oneOf"] {
        names.extend(elements(&schema[key]).iter().map(type_name));
    }
    if names.is_empty() {
        let types = schema["type"].as_array();
        let types = types.map_or(std::slice::from_ref(&schema["type"]), Vec::as_slice);
        names.extend(types.iter().map(|name| match name.as_str() {
            Some("array") => format!("list of {}", type_name(&schema["items"])),
            Some(name) => name.to_owned(),
            None => "any".to_owned(),
        }));
    }
    names.dedup();
    names.join(", ")
}

/// Returns the schema of the body of a request or a response.
fn content(message: &Value) -> &Value {
    let first = entries(&message["content"]).next();
    first.map_or(&Value::Null, |(_, media)| &media["schema"])
}

/// Returns the name of the component to which a value refers.
fn referenced(value: &Value) -> Option<&str> {
    value["$ref"].as_str()?.rsplit('/').next()
}

fn link(body: &str) -> String {
    format!("[{body}](#body.{body})")
}

fn title(tag: &str) -> String {
    match tag {
        "rpc" => "RPC".to_owned(),
        _ => tag[..1].to_uppercase() + &tag[1..],
    }
}

fn about(value: &Value) -> String {
    sentence(string(&value["description"]))
}

fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
