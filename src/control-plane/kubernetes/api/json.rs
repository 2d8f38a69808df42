//! Parses responses, whose shape anyone with a namespace can choose.

use serde_json::Value;

/// Deeper values are replaced by null. weir reads none of them.
const DEPTH_MAX: usize = 64;

/// About the memory that a parsed value takes beyond its text, and an object beyond that.
pub(super) const VALUE_BYTES: usize = 64;
const OBJECT_BYTES: usize = 512;

/// Parses JSON of any depth. The API server keeps `managedFields` that are nested deeper than
/// serde_json permits, and one such resource must not make its whole list unreadable.
pub(super) fn parse(json: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(json).or_else(|_| serde_json::from_slice(&without_deep_values(json)))
}

/// Returns about the number of values. Commas in strings count too, since they separate the items
/// of annotations.
pub(super) fn count_values(json: &[u8]) -> usize {
    let separators = json.iter().filter(|byte| matches!(byte, b',' | b'{'));
    separators.count()
}

/// Returns about the memory that [`parse`] needs, which can be 50 times the size of the text.
pub(super) fn parsed_bytes(json: &[u8]) -> usize {
    let objects = json.iter().filter(|byte| **byte == b'{').count();
    json.len() + count_values(json) * VALUE_BYTES + objects * OBJECT_BYTES
}

fn without_deep_values(json: &[u8]) -> Vec<u8> {
    let mut kept = Vec::with_capacity(json.len());
    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for &byte in json {
        let before = depth;
        match (is_in_string, std::mem::take(&mut is_escaped), byte) {
            (true, false, b'\\') => is_escaped = true,
            (_, false, b'"') => is_in_string = !is_in_string,
            (false, _, b'{' | b'[') => depth += 1,
            (false, _, b'}' | b']') => depth = depth.saturating_sub(1),
            _ => {}
        }
        if before.max(depth) <= DEPTH_MAX {
            kept.push(byte);
        } else if before == DEPTH_MAX {
            kept.extend_from_slice(b"null");
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deeply_nested_resource_leaves_its_list_readable() {
        let open = r#"{"f:\"}\\":"#.repeat(5000);
        let close = "}".repeat(5000);
        let list = format!(r#"{{"items":[{open}[1]{close},{{"name":"[\"next"}}]}}"#);
        let parsed = parse(list.as_bytes()).unwrap();
        assert_eq!(parsed["items"][1]["name"], "[\"next");
        assert!(parse(&list.as_bytes()[..list.len() - 1]).is_err());
    }
}
