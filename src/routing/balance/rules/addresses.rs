//! Changes the addresses in a backend's response: Location, Content-Location, Refresh, and Path
//! and Domain of cookies.
//!
//! A backend that gets another path or Host than the client has sent names addresses that the
//! client cannot use. So by default these changes are reversed, but only those that were made to
//! this request. A replacement by a regular expression cannot be reversed.
//!
//! An application that knows its public prefix names public paths. These stay as they are.

use weir_config::{Replacements, ResponseRules};

use super::head::{FieldEdit, HeadText};
use super::path::write_encoded;
use super::substitution::Substitution;
use super::{MessageRules, RuleError, Variables, is_field_value};
use crate::expression::MatchBudget;
use crate::rules::redirect::without_port;

/// The replacements of one level, in the order of [`AddressKind`]; `None` where it has no key.
#[derive(Clone, Debug)]
pub(super) struct AddressRules([Option<AddressRule>; 3]);

#[derive(Clone, Debug)]
enum AddressRule {
    Automatic,
    Listed(Box<[Substitution]>),
}

#[derive(Clone, Copy, Debug)]
enum AddressKind {
    Location,
    CookiePath,
    CookieDomain,
}

/// The way in which the backend of a request was reached.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackendOrigin {
    pub is_tls: bool,
    pub port: Option<u16>,
}

/// The changes to the addresses in the response to one request.
pub struct AddressChanges<'c> {
    /// The rules of site, route and group.
    levels: &'c [&'c MessageRules],
    variables: &'c Variables<'c>,
    backend: BackendOrigin,
    /// The Host that the backend got, if that differs from the client's.
    inner_host: Option<&'c [u8]>,
    /// The prefixes that were replaced, with their replacements, the last first.
    prefixes: Vec<(Vec<u8>, &'c [u8])>,
    /// Shared by all addresses of the response.
    budget: MatchBudget,
}

impl AddressRules {
    pub(super) fn new(rules: &ResponseRules) -> AddressRules {
        let keys = [
            &rules.replace_location,
            &rules.replace_cookie_path,
            &rules.replace_cookie_domain,
        ];
        AddressRules(keys.map(|key| {
            key.as_ref().map(|replacements| match replacements {
                Replacements::Automatic => AddressRule::Automatic,
                Replacements::Listed(list) => {
                    let list = list
                        .iter()
                        .map(|rule| Substitution::new(&rule.from, &rule.with));
                    AddressRule::Listed(list.collect())
                }
            })
        }))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(Option::is_none)
    }
}

impl<'c> AddressChanges<'c> {
    #[must_use]
    pub fn new(
        levels: &'c [&'c MessageRules],
        variables: &'c Variables<'c>,
        backend: BackendOrigin,
    ) -> AddressChanges<'c> {
        let mut target = variables.request.target().to_vec();
        let mut prefixes = Vec::new();
        for change in levels
            .iter()
            .filter_map(|level| level.request.path.as_ref())
        {
            let Some(changed) = change.apply(&target) else {
                continue;
            };
            target = changed;
            match change.prefixes() {
                Some((prefix, with)) => {
                    let mut encoded = Vec::new();
                    write_encoded(&mut encoded, prefix.as_bytes(), b"-._~!$&'()*+,=:@/");
                    prefixes.insert(0, (encoded, with.as_bytes()));
                }
                // No path of the backend leads back through an expression.
                None => prefixes.clear(),
            }
        }
        let host = levels
            .iter()
            .rev()
            .find_map(|level| level.request.host.as_deref());
        let inner_host = host.map(str::as_bytes);
        let outer_host = variables.request.value("host").unwrap_or_default();
        AddressChanges {
            levels,
            variables,
            backend,
            inner_host: inner_host
                .filter(|host| !outer_host.is_empty() && !is_same_name(host, outer_host)),
            prefixes,
            budget: MatchBudget::new(),
        }
    }

    /// Reports whether the head of a response has an address.
    #[must_use]
    pub fn concern(head: &[u8]) -> bool {
        let names = ["location", "set-cookie", "refresh", "content-location"];
        names
            .iter()
            .any(|name| HeadText(head).value(name).is_some())
    }

    /// Returns the head of a response with the addresses that the client can use. `own_cookies` are
    /// the sticky cookies that weir has set, whose path and domain are already those of the client.
    ///
    /// # Errors
    /// If a rule cannot be carried out.
    pub fn apply(&self, head: &[u8], own_cookies: &[Vec<u8>]) -> Result<Vec<u8>, RuleError> {
        let edited = HeadText(head).edit(|name, value| {
            let changed = match name {
                b"location" | b"content-location" => self.change(AddressKind::Location, value),
                b"refresh" => self.change_refresh(value),
                b"set-cookie" if own_cookies.iter().all(|own| own != value) => {
                    Some(self.change_cookie(value))
                }
                _ => None,
            };
            match changed {
                Some(new) if is_field_value(new.trim_ascii()) => {
                    FieldEdit::Replace(new.trim_ascii().to_vec())
                }
                Some(new) if !new.trim_ascii().is_empty() => {
                    self.budget.give_up();
                    FieldEdit::Remove
                }
                _ => FieldEdit::Keep,
            }
        });
        if self.budget.is_spent() {
            Err(RuleError)
        } else {
            Ok(edited)
        }
    }

    /// Describes the changes, one in each line.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let hosts = self
            .inner_host
            .map(|host| (text(host), text(self.outer_host())));
        let domain = text(without_port(self.outer_host()));
        let domains = self
            .inner_host
            .map(|host| (text(without_port(host)), domain));
        let paths = self
            .prefixes
            .iter()
            .map(|(prefix, with)| (text(with), text(prefix)));
        let mut lines = Vec::new();
        for (kind, name) in [
            (
                AddressKind::Location,
                "Location, Content-Location and Refresh",
            ),
            (AddressKind::CookiePath, "Path of cookies"),
            (AddressKind::CookieDomain, "Domain of cookies"),
        ] {
            let pairs: Vec<_> = match (self.rule(kind), kind) {
                (AddressRule::Listed(list), _) => list.iter().map(Substitution::strings).collect(),
                (_, AddressKind::Location) => hosts.iter().cloned().chain(paths.clone()).collect(),
                (_, AddressKind::CookiePath) => paths.clone().collect(),
                (_, AddressKind::CookieDomain) => domains.iter().cloned().collect(),
            };
            lines.extend(
                pairs
                    .iter()
                    .map(|(from, to)| format!("{name}: {from} becomes {to}")),
            );
        }
        lines
    }

    fn rule(&self, kind: AddressKind) -> &AddressRule {
        effective_rule(self.levels, kind)
    }

    fn outer_host(&self) -> &[u8] {
        self.variables.request.value("host").unwrap_or_default()
    }

    /// Returns an address as the client gets it; `None` if it stays as it is.
    fn change(&self, kind: AddressKind, text: &[u8]) -> Option<Vec<u8>> {
        match (self.rule(kind), kind) {
            (AddressRule::Listed(list), AddressKind::Location) => list
                .iter()
                .find_map(|rule| rule.apply_to_url(text, self.variables, &self.budget)),
            (AddressRule::Listed(list), _) => list
                .iter()
                .find_map(|rule| rule.apply(text, self.variables, &self.budget)),
            (_, AddressKind::Location) => self.restore_url(text),
            (_, AddressKind::CookiePath) => self.restore_cookie_path(text),
            (_, AddressKind::CookieDomain) => {
                is_same_name(text, self.inner_host?).then(|| without_port(self.outer_host()).into())
            }
        }
    }

    /// Changes a value such as `5; url=/next`.
    fn change_refresh(&self, value: &[u8]) -> Option<Vec<u8>> {
        let mut windows = value.windows(4);
        let start = windows.position(|window| window.eq_ignore_ascii_case(b"url="))? + 4;
        let (quote, url) = match &value[start..] {
            [quote @ (b'\'' | b'"'), url @ .., end] if end == quote => (&value[start..=start], url),
            url => (&b""[..], url),
        };
        let url = self.change(AddressKind::Location, url)?;
        Some([&value[..start], quote, &url, quote].concat())
    }

    fn change_cookie(&self, value: &[u8]) -> Vec<u8> {
        let mut parts = value.split(|byte| *byte == b';');
        let mut out = parts.next().unwrap_or_default().to_vec();
        // Browsers reject such a cookie unless its path is "/".
        let is_for_host = out.starts_with(b"__Host-");
        for part in parts {
            let start = memchr::memchr(b'=', part).map_or(part.len(), |at| at + 1);
            let name = &part[..start];
            let text = part[start..].trim_ascii();
            let changed = match &name.trim_ascii().to_ascii_lowercase()[..] {
                b"path=" if !is_for_host => self.change(AddressKind::CookiePath, text),
                b"domain=" => {
                    let text = text.strip_prefix(b".").unwrap_or(text);
                    self.change(AddressKind::CookieDomain, text)
                }
                _ => None,
            };
            out.push(b';');
            // A variable must not add attributes.
            match changed.filter(|text| !text.contains(&b';')) {
                Some(text) => out.extend([name, &text].concat()),
                None => out.extend_from_slice(part),
            }
        }
        out
    }

    fn restore_url(&self, url: &[u8]) -> Option<Vec<u8>> {
        let Some((scheme, authority, path)) = split_url(url) else {
            // Browsers would take "//x" and "/\x" for another host.
            let path = self.restore_path(url)?;
            return (!matches!(path[..], [_, b'/' | b'\\' | b'\t', ..])).then_some(path);
        };
        if authority.contains(&b'@') {
            return None;
        }
        let origin = if self.is_inner(authority) {
            self.outer_origin(scheme)
        } else if self.is_outer(authority) {
            url[..url.len() - path.len()].to_vec()
        } else {
            return None;
        };
        let slash: &[u8] = if path.starts_with(b"/") { b"" } else { b"/" };
        let restored = self.restore_path(&[slash, path].concat());
        Some([&origin, restored.as_deref().unwrap_or(path)].concat())
    }

    /// Reports whether a URI authority refers to the backend by the Host that it received. Many
    /// backends add their own port.
    fn is_inner(&self, authority: &[u8]) -> bool {
        self.inner_host.is_some_and(|host| {
            let port = parse_port(authority);
            is_same_name(authority, host)
                && (port.is_none() || port == parse_port(host) || port == self.backend.port)
        })
    }

    fn is_outer(&self, authority: &[u8]) -> bool {
        let host = self.outer_host();
        let port = parse_port(authority);
        is_same_name(authority, host) && (port.is_none() || port == parse_port(host))
    }

    /// Returns the scheme and authority for the client, for a URL of the backend with this scheme.
    fn outer_origin(&self, scheme: &str) -> Vec<u8> {
        let own = self.variables.scheme;
        let host = self.outer_host();
        // The backend demands TLS. With the client's scheme the redirect would never end.
        if scheme == "https://" && own == "http" && !self.backend.is_tls {
            return [scheme.as_bytes(), without_port(host)].concat();
        }
        [own.as_bytes(), b"://", host].concat()
    }

    fn restore_path(&self, path: &[u8]) -> Option<Vec<u8>> {
        let mut restored: Option<Vec<u8>> = None;
        for (prefix, with) in &self.prefixes {
            let path = restored.as_deref().unwrap_or(path);
            let rest = path.strip_prefix(*with);
            let is_public = prefix.len() > with.len() && is_below(path, prefix);
            if is_public {
                continue;
            }
            let Some(rest) = rest else {
                continue;
            };
            let lacks_slash = with.ends_with(b"/") && !prefix.ends_with(b"/");
            let slash: &[u8] = if lacks_slash { b"/" } else { b"" };
            restored = Some([prefix, slash, rest].concat());
        }
        restored
    }

    /// Returns the path without a trailing slash, so that a cookie for `/` also applies to `/app`.
    fn restore_cookie_path(&self, path: &[u8]) -> Option<Vec<u8>> {
        let slash: &[u8] = if path.ends_with(b"/") { b"" } else { b"/" };
        let mut restored = self.restore_path(&[path, slash].concat())?;
        if restored.len() > 1 && (path == b"/" || !slash.is_empty()) {
            restored.pop();
        }
        Some(restored)
    }
}

/// Reports whether the addresses in headers follow the path and the Host that these rules give a
/// request.
pub(super) fn follow_request(levels: &[&MessageRules]) -> bool {
    matches!(
        effective_rule(levels, AddressKind::Location),
        AddressRule::Automatic
    )
}

fn effective_rule<'r>(levels: &[&'r MessageRules], kind: AddressKind) -> &'r AddressRule {
    let mut levels = levels.iter().rev();
    let written = levels.find_map(|level| level.addresses.0[kind as usize].as_ref());
    written.unwrap_or(&AddressRule::Automatic)
}

/// Splits a URL into its scheme with the slashes, its authority, and the rest. Returns `None` if it
/// has no authority.
pub(super) fn split_url(url: &[u8]) -> Option<(&'static str, &[u8], &[u8])> {
    let schemes = ["http://", "https://", "//"];
    let scheme = schemes
        .into_iter()
        .find(|scheme| begins_with(url, scheme))?;
    let rest = &url[scheme.len()..];
    let end = rest.iter().position(|byte| b"/?#".contains(byte));
    let (authority, path) = rest.split_at(end.unwrap_or(rest.len()));
    Some((scheme, authority, path))
}

fn begins_with(text: &[u8], start: &str) -> bool {
    let first = text.get(..start.len());
    first.is_some_and(|first| first.eq_ignore_ascii_case(start.as_bytes()))
}

/// Whether a path is that of a directory, or inside it.
fn is_below(path: &[u8], directory: &[u8]) -> bool {
    let rest = path.strip_prefix(directory.strip_suffix(b"/").unwrap_or(directory));
    matches!(rest, Some([] | [b'/' | b'?' | b'#', ..]))
}

pub(super) fn is_same_name(one: &[u8], other: &[u8]) -> bool {
    without_port(one).eq_ignore_ascii_case(without_port(other))
}

pub(super) fn parse_port(authority: &[u8]) -> Option<u16> {
    let digits = authority.get(without_port(authority).len() + 1..)?;
    str::from_utf8(digits).ok()?.parse().ok()
}
