//! The byte vectors of tests/fixtures/vectors, replayed through the proxy: backends get canonical
//! requests, clients get well-formed responses, and neither side waits forever.

mod attacks;
mod requests;
mod responses;

use base64::Engine as _;

/// Reads the cases of one file.
fn load(file: &str) -> Vec<serde_json::Value> {
    let path = format!(
        "{}/tests/fixtures/vectors/{file}",
        env!("CARGO_MANIFEST_DIR")
    );
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

/// Decodes the bytes of a case.
fn bytes(value: &serde_json::Value) -> Vec<u8> {
    base64::engine::general_purpose::STANDARD
        .decode(value.as_str().unwrap())
        .unwrap()
}

fn text<'a>(case: &'a serde_json::Value, key: &str) -> &'a str {
    case[key].as_str().unwrap_or_default()
}
