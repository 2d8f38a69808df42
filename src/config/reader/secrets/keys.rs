//! The keys whose values can be secrets, and the part of a value that is hidden.

use std::ops::Range;

use super::SecretSet;
use super::names::{has_secret_parameter, is_secret_header, may_name_secret};
use crate::is_secret;
use crate::reader::fields::HIDDEN;

/// The path at which a collector takes traces, unless it has a token in its URL.
const TRACES_PATH: &str = "v1/traces";

/// The kinds of keys whose values can be secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SensitiveKey {
    /// A key of the type `Secret`.
    Declared,
    /// A header with its value.
    Header,
    /// The text that a route compares with a header.
    HeaderTest,
    /// The text that a route compares with a parameter, or with the whole query.
    QueryTest,
    /// A part of a replacement in a header.
    Replacement,
    /// Other text that weir sends or expects.
    Text,
    /// A URL or a path. Its scheme, host and port are shown.
    Url,
    /// The URL of the collector of traces.
    CollectorUrl,
}

/// The offsets in a string at which its secret may begin. It reaches to the end.
#[derive(Clone, Copy)]
pub(crate) struct Sensitivity {
    /// The offset if the string is a secret by its origin.
    pub(super) start: usize,
    /// The offset of a secret that its key or its name shows.
    pub(super) known: Option<usize>,
}

impl SensitiveKey {
    /// Returns the kind of a key in the table that is the value of `parent`.
    pub(crate) fn new(parent: &str, key: &str) -> Option<SensitiveKey> {
        Some(match (parent, key) {
            ("request" | "response" | "rule", "add_header" | "set_header")
            | ("forward_auth" | "jwt", "send_header" | "set_header")
            | ("check", "header") => SensitiveKey::Header,
            ("header", "value" | "prefix" | "regex") => SensitiveKey::HeaderTest,
            ("query" | "target", "value" | "prefix" | "regex") => SensitiveKey::QueryTest,
            (
                "replace_cookie_domain"
                | "replace_cookie_path"
                | "replace_header"
                | "replace_location",
                "prefix" | "regex" | "with",
            ) => SensitiveKey::Replacement,
            ("check" | "return", "body") | ("agent" | "dialogue", "send" | "expect") => {
                SensitiveKey::Text
            }
            ("check" | "forward_auth" | "probe" | "scrape", "path")
            | ("forward_auth", "login" | "url")
            | ("replace_path", "with")
            | ("store", "etcd")
            | (_, "keys_url") => SensitiveKey::Url,
            ("tracing", "otlp") => SensitiveKey::CollectorUrl,
            _ => return is_secret(key).then_some(SensitiveKey::Declared),
        })
    }

    /// Returns where a value of this key can have a secret. `name` is the value of the key `name`
    /// beside it.
    pub(crate) fn sensitivity(self, name: &str, text: &str) -> Option<Sensitivity> {
        let start = self.start(text);
        let rest = &text[start..];
        let name = self.name(name, text);
        let is_known = match self {
            SensitiveKey::Declared => true,
            SensitiveKey::Header => is_secret_header(name, rest) || has_secret_value(rest),
            SensitiveKey::HeaderTest | SensitiveKey::QueryTest => {
                may_name_secret(name) || text == HIDDEN || has_secret_parameter(text)
            }
            // Replacements in Set-Cookie change the attributes of cookies.
            SensitiveKey::Replacement => {
                is_secret_header(name, rest) && !name.eq_ignore_ascii_case("set-cookie")
                    || has_secret_value(rest)
            }
            SensitiveKey::Text => false,
            SensitiveKey::Url => text[..start].ends_with("://"),
            SensitiveKey::CollectorUrl => rest != TRACES_PATH,
        };
        let known = if is_known {
            Some(start)
        } else if self == SensitiveKey::Url && has_secret_value(text) {
            text.find('?').map(|mark| mark + 1)
        } else {
            None
        };
        (!rest.is_empty()).then_some(Sensitivity { start, known })
    }

    /// Reports whether a value of a file belongs in its [`SecretSet`]. `inserted` is the last part
    /// of it that a variable has inserted. A placeholder counts too, so that it is rejected.
    pub(crate) fn is_secret_by_origin(self, text: &str, inserted: Option<Range<usize>>) -> bool {
        let start = self.start(text);
        let is_inserted = inserted.is_some_and(|part| part.end > start || part.start == start);
        self != SensitiveKey::Declared && (is_inserted || self.is_placeholder(text))
    }

    /// Returns the name of the header or parameter that a value belongs to.
    pub(super) fn name<'t>(self, beside: &'t str, text: &'t str) -> &'t str {
        match self {
            SensitiveKey::Header => text.split_once(':').map_or("", |(name, _)| name),
            SensitiveKey::HeaderTest | SensitiveKey::QueryTest | SensitiveKey::Replacement => {
                beside
            }
            _ => "",
        }
    }

    /// Reports whether a value has [`HIDDEN`] in place of its secret.
    pub(crate) fn is_placeholder(self, text: &str) -> bool {
        match self {
            SensitiveKey::Header | SensitiveKey::Url | SensitiveKey::CollectorUrl => {
                text.contains(HIDDEN)
            }
            _ => text == HIDDEN,
        }
    }

    /// Returns the length of the beginning of a value that is always shown.
    fn start(self, text: &str) -> usize {
        let rest = match self {
            SensitiveKey::Header => text
                .split_once(':')
                .map_or(text, |(_, value)| value.trim_start_matches([' ', '\t'])),
            SensitiveKey::Url | SensitiveKey::CollectorUrl => after_origin(text),
            _ => text,
        };
        text.len() - rest.len()
    }
}

impl Sensitivity {
    pub(crate) fn secret_start(self, text: &str, secrets: &SecretSet) -> Option<usize> {
        secrets.contains(text).then_some(self.start).or(self.known)
    }
}

/// Returns what follows the first slash of the path, or all after the scheme if there is a user.
fn after_origin(url: &str) -> &str {
    if let Some(path) = url.strip_prefix('/') {
        return path;
    }
    let Some((scheme, rest)) = url.split_once("://") else {
        return url;
    };
    if scheme.contains('?') {
        return url;
    }
    let (authority, path) = rest.split_once(['/', '?']).unwrap_or((rest, ""));
    if authority.contains('@') { rest } else { path }
}

/// Reports whether a query gives a credential a fixed value, and not that of a variable or group.
fn has_secret_value(text: &str) -> bool {
    let query = text.split_once('?').map_or("", |(_, query)| query);
    query.split('&').any(|parameter| {
        let is_copied = matches!(
            parameter.split_once('=').map(|(_, value)| value.as_bytes()),
            Some([] | [b'$', b'0'..=b'9'] | [b'{', .., b'}'])
        );
        !is_copied && has_secret_parameter(parameter)
    })
}
