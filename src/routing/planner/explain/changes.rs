//! What rules change in a request and in its response.

use weir_balance::rules::{
    MessageRules, RequestChanges, ResponseChanges, RuleError, Variables, edit_request,
    edit_response, webdav,
};
use weir_state::RuleLines;

use super::HypotheticalRequest;

pub(super) const EMPTY_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\n\r\n";

/// Returns what the rules of each level change, in the order in which they apply to the request.
pub(super) fn changes<'r>(
    identity_headers: Option<&RequestChanges>,
    levels: impl Iterator<Item = (String, &'r MessageRules)>,
    all_rules: &[&MessageRules],
    sketch: &HypotheticalRequest,
    variables: &Variables<'_>,
) -> Vec<RuleLines> {
    let HypotheticalRequest {
        method,
        target,
        host,
        fields,
        ..
    } = sketch;
    let mut head = format!("{method} {target} HTTP/1.1\r\nHost: {host}\r\n");
    for (name, value) in fields {
        head += &format!("{name}: {value}\r\n");
    }
    let mut head = (head + "\r\n").into_bytes();
    let mut removal = None;
    if let Some(identity_headers) = identity_headers
        && let Ok(after) = edit_request(&head, &[identity_headers], variables)
    {
        removal = (after != head).then(|| RuleLines {
            by: "the protection of identity headers".to_owned(),
            request: difference(&head, &after),
            response: Vec::new(),
        });
        head = after;
    }
    let request = match webdav::edit_request(&head, all_rules) {
        Ok(None) => Vec::new(),
        Ok(Some(after)) => {
            let before = std::mem::replace(&mut head, after);
            difference(&before, &head)
        }
        Err(RuleError) => vec!["too many addresses: 400".to_owned()],
    };
    let addresses = (!request.is_empty()).then(|| RuleLines {
        by: "the replacement of addresses".to_owned(),
        request,
        response: Vec::new(),
    });
    let changes = levels.map(|(by, rules)| {
        let request = match edit_request(&head, &[&rules.request], variables) {
            Ok(after) => {
                let before = std::mem::replace(&mut head, after);
                difference(&before, &head)
            }
            Err(RuleError) => vec!["a rule cannot be carried out: 400".to_owned()],
        };
        let response = rules.response.iter();
        RuleLines {
            by,
            request,
            response: response
                .flat_map(|changes| describe_changes(changes, variables))
                .collect(),
        }
    });
    removal
        .into_iter()
        .chain(addresses)
        .chain(changes)
        .collect()
}

/// Returns the lines that a rule removes from a response and adds to it, with its condition.
fn describe_changes(changes: &ResponseChanges, variables: &Variables<'_>) -> Vec<String> {
    let ranges = changes.when.as_ref().map_or(&[][..], |when| &when.status);
    let variables = Variables {
        status: ranges.first().map_or(variables.status, |range| range.0),
        ..*variables
    };
    let Ok(added) = edit_response(EMPTY_RESPONSE, &[&changes.fields], &variables) else {
        return vec!["a rule cannot be carried out: 500".to_owned()];
    };
    let removed = changes.fields.removed().map(|name| format!("- {name}"));
    let lines = removed
        .chain(difference(EMPTY_RESPONSE, &added))
        .chain(changes.fields.describe_replacements());
    if ranges.is_empty() {
        return lines.collect();
    }
    let ranges: Vec<String> = ranges.iter().map(ToString::to_string).collect();
    let ranges = ranges.join(", ");
    lines
        .map(|line| format!("{line} (for status {ranges})"))
        .collect()
}

/// Returns the lines that are only in one of two heads.
pub(super) fn difference(before: &[u8], after: &[u8]) -> Vec<String> {
    let before: Vec<_> = String::from_utf8_lossy(before)
        .lines()
        .map(str::to_owned)
        .collect();
    let after: Vec<_> = String::from_utf8_lossy(after)
        .lines()
        .map(str::to_owned)
        .collect();
    let removed = before.iter().filter(|line| !after.contains(line));
    let added = after.iter().filter(|line| !before.contains(line));
    removed
        .map(|line| format!("- {line}"))
        .chain(added.map(|line| format!("+ {line}")))
        .collect()
}
