//! The names of headers, parameters and fields that hold credentials.

/// Parts of the names of headers, cookies and fields that hold credentials, without punctuation.
const CREDENTIAL_NAMES: [&str; 10] = [
    "accesskey",
    "apikey",
    "authorization",
    "cookie",
    "credential",
    "jwt",
    "passw",
    "secret",
    "sess",
    "token",
];

/// Parts of names that harmless values have too, such as `x-cache-key` and `author`.
const DOUBTFUL_NAMES: [&str; 6] = ["auth", "cred", "key", "pass", "pw", "sig"];

/// Headers with such names whose values are no credentials.
const PUBLIC_HEADERS: [&str; 2] = ["access-control-allow-credentials", "www-authenticate"];

/// Reports whether the values of a header, parameter or field with this name should be hidden.
#[must_use]
pub fn may_name_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    names_credential(&name) || DOUBTFUL_NAMES.iter().any(|part| name.contains(part))
}

pub(crate) fn names_credential(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let words: Vec<&str> = name.split(['-', '_', '.']).collect();
    let joined = words.concat();
    words.contains(&"sid") || CREDENTIAL_NAMES.iter().any(|part| joined.contains(part))
}

/// Reports whether a query, or a pattern for one, has a parameter that may be a credential.
/// A pattern also matches inside a name or a value, so the text before every `=` counts.
#[must_use]
pub fn has_secret_parameter(target: &str) -> bool {
    target
        .split(['?', '&'])
        .filter_map(|parameter| parameter.rsplit_once('='))
        .flat_map(|(names, _)| names.split(['=', '^', ')', ']']))
        .any(|name| {
            name.contains('%')
                || may_name_secret(name)
                || name.to_ascii_lowercase().ends_with("sid")
        })
}

/// Returns the name and the value of a header that is encrypted in a store. These names are a part
/// of its format: an earlier version would send any other header as it is stored.
#[must_use]
pub fn credential(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once(':')?;
    let value = value.trim_matches([' ', '\t']);
    (is_encrypted_header(name) && !value.is_empty()).then_some((name, value))
}

fn is_encrypted_header(name: &str) -> bool {
    const ENDS: [&str; 4] = ["-key", "-password", "-secret", "-token"];
    let plain = name.to_ascii_lowercase().replace('_', "-");
    ["authorization", "cookie"].contains(&&*plain) || ENDS.iter().any(|end| plain.ends_with(end))
}

/// Reports whether the name of a header makes this value a secret.
pub(super) fn is_secret_header(name: &str, value: &str) -> bool {
    let is_public = PUBLIC_HEADERS
        .iter()
        .any(|public| name.eq_ignore_ascii_case(public));
    let has_text = value.contains("{{")
        || value
            .trim_end()
            .split_terminator('}')
            .any(|part| !part.starts_with('{'));
    is_encrypted_header(name) || may_name_secret(name) && has_text && !is_public
}
