//! Generates requests from the description of the API.

use serde_json::{Map, Value, json};

/// The values of the parameters in paths. They specify objects that exist.
const NAMES: [(&str, &str); 9] = [
    ("{backend}", "b1"),
    ("{certificate}", "own"),
    ("{group}", "app"),
    ("{key}", "acme"),
    ("{list}", "routes"),
    ("{listener}", "web"),
    ("{route}", "set"),
    ("{shard}", "tenants"),
    ("{site}", "shop"),
];

/// Hostile values for a path or a query.
const WORDS: [&str; 5] = ["0", "-1", "18446744073709551615", "%00%0A%FF", "..%2F"];

/// An operation of the API.
pub struct DescribedOperation<'d> {
    description: &'d Value,
    pub method: String,
    pub path: &'d str,
    operation: &'d Value,
}

/// Returns all operations in a description.
pub fn operations(description: &Value) -> Vec<DescribedOperation<'_>> {
    let mut all = Vec::new();
    for (path, item) in description["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            if method != "parameters" {
                all.push(DescribedOperation {
                    description,
                    method: method.to_uppercase(),
                    path,
                    operation,
                });
            }
        }
    }
    all
}

impl<'d> DescribedOperation<'d> {
    /// Returns a target whose objects exist.
    pub fn target(&self) -> String {
        with_names(self.path)
    }

    /// Returns targets with one hostile parameter each.
    pub fn hostile_targets(&self) -> Vec<String> {
        let long = "x".repeat(5000);
        let mut targets = Vec::new();
        for word in WORDS.into_iter().chain([&*long]) {
            for name in self.path.split('/').filter(|part| part.starts_with('{')) {
                targets.push(with_names(&self.path.replace(name, word)));
            }
            for name in self.query_names() {
                targets.push(format!("{}?{name}={word}", self.target()));
            }
        }
        targets
    }

    pub fn query_names(&self) -> impl Iterator<Item = &'d str> {
        let parameters = self.operation["parameters"]
            .as_array()
            .into_iter()
            .flatten();
        parameters
            .map(|parameter| self.resolved(parameter))
            .filter(|parameter| parameter["in"] == "query")
            .map(|parameter| parameter["name"].as_str().unwrap())
    }

    /// Returns the schema of the body, if the operation has one.
    pub fn body(&self) -> Option<&'d Value> {
        let content = self.resolved(&self.operation["requestBody"])["content"].as_object()?;
        Some(self.resolved(&content.values().next()?["schema"]))
    }

    /// Returns the keys of a schema. Those of a merge patch are the keys of its object.
    pub fn keys(&self) -> Map<String, Value> {
        let replacing = &self.description["paths"][self.path]["put"];
        let operation = DescribedOperation {
            operation: if self.method == "PATCH" {
                replacing
            } else {
                self.operation
            },
            method: String::new(),
            ..*self
        };
        let keys = operation
            .body()
            .and_then(|body| body["properties"].as_object());
        keys.cloned().unwrap_or_default()
    }

    fn resolved(&self, value: &'d Value) -> &'d Value {
        match value["$ref"].as_str() {
            Some(reference) => self.resolved(self.description.pointer(&reference[1..]).unwrap()),
            None => value,
        }
    }
}

/// Returns each of the named values in a schema.
pub fn words(schema: &Value) -> Vec<Value> {
    match schema {
        Value::Array(schemas) => schemas.iter().flat_map(words).collect(),
        Value::Object(_) => {
            let mut found = schema["enum"].as_array().cloned().unwrap_or_default();
            found.extend(schema.get("const").cloned());
            found.extend(words(&schema["anyOf"]));
            found.extend(words(&schema["oneOf"]));
            found
        }
        _ => Vec::new(),
    }
}

/// Returns values of all types that are wrong or extreme.
pub fn hostile_values() -> [Value; 9] {
    [
        // As deep as a body may be.
        (1..126).fold(json!([]), |inner, _| json!([inner])),
        json!("nonsense\0\n\"${HOME}"),
        json!("x".repeat(20_000)),
        json!("9999-12-31T23:59:59Z"),
        json!("18446744073709551615s"),
        json!(u16::MAX),
        json!(u64::MAX),
        json!({"": [{}, -1e300]}),
        Value::Null,
    ]
}

/// Returns `body` with another value for one key.
pub fn with(body: &Value, key: &str, value: Value) -> Value {
    let mut body = body.clone();
    body[key] = value;
    body
}

fn with_names(path: &str) -> String {
    NAMES
        .iter()
        .fold(path.to_owned(), |path, (name, value)| {
            path.replace(name, value)
        })
        .replace(['{', '}'], "")
}
