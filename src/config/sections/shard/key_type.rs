//! The types of shard keys, and the entries of a rule that do not fit the type of its key.
//!
//! Such an entry keeps its meaning and gets a warning, because an upgrade must move no key. A
//! command must not add one.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::{IpNet, IpSubnets, Ipv4Subnets, Ipv6Subnets};
use weir_base::address::{ShownClient, UNIX};

use super::ranges::{Bound, KeyRange};
use super::{KEY_SEPARATOR, ShardConfig, ShardFunction, ShardKey, ShardKeySource};
use crate::reader::problem::{ProblemKind, Reader};
use crate::reader::value::Value;
use crate::sections::network::Country;
use crate::sections::node::kubernetes::KUBERNETES_PREFIX;
use crate::sections::tls::CertificateField;

/// Maximum number of entries of one rule that are reported.
const REPORTED_MAX: usize = 3;

/// Maximum length of a name in PostgreSQL, in bytes.
const IDENTIFIER_BYTES_MAX: usize = 63;

/// The strings that a source can yield.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyType {
    Address,
    Cookie,
    Country,
    Fingerprint,
    Header,
    Host,
    Identifier,
    Method,
    Number,
    Path,
    Segment,
    Text,
    Url,
}

/// An entry of a shard rule that does not fit the type of its key.
pub struct MistypedEntry {
    /// The key of the list that has the entry, such as `map` or `hash.moved`.
    pub list: &'static str,
    pub what: String,
    pub fix: String,
    position: usize,
    /// The key, the prefix or the range as it is written.
    text: String,
}

/// A problem and its fix.
type Misfit = (String, String);

impl From<&ShardKey> for KeyType {
    fn from(key: &ShardKey) -> KeyType {
        match &key.source {
            ShardKeySource::ClientAddress(_) => KeyType::Address,
            ShardKeySource::ClientCertificate(CertificateField::Fingerprint) => {
                KeyType::Fingerprint
            }
            ShardKeySource::Cookie(_) => KeyType::Cookie,
            ShardKeySource::Country(_) => KeyType::Country,
            ShardKeySource::GrpcMetadata(name) if name.ends_with("-bin") => KeyType::Text,
            ShardKeySource::GrpcMetadata(_) | ShardKeySource::Header(_) => KeyType::Header,
            ShardKeySource::Host(_) | ShardKeySource::Sni(_) => KeyType::Host,
            ShardKeySource::Method(_) => KeyType::Method,
            ShardKeySource::Path(_) => KeyType::Path,
            ShardKeySource::PathSegment(_) => KeyType::Segment,
            ShardKeySource::Postgresql(_) => KeyType::Identifier,
            ShardKeySource::Random(_) => KeyType::Number,
            ShardKeySource::Url(_) => KeyType::Url,
            ShardKeySource::ClientCertificate(_)
            | ShardKeySource::Form(_)
            | ShardKeySource::Json(_)
            | ShardKeySource::Mqtt(_)
            | ShardKeySource::Query(_) => KeyType::Text,
        }
    }
}

impl KeyType {
    pub(super) fn can_be_address(self) -> bool {
        self != KeyType::Method && self.can_be("192.0.2.1")
    }

    /// Reports whether a key can begin with this string.
    fn can_begin(self, text: &str) -> bool {
        let consists_of = |is_valid: fn(u8) -> bool| text.bytes().all(is_valid);
        let is_absolute = text.is_empty() || text.starts_with('/');
        match self {
            KeyType::Address => {
                UNIX.starts_with(text)
                    || consists_of(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'.' | b':'))
            }
            KeyType::Cookie => !text.contains(';'),
            KeyType::Country => text.len() <= 2 && consists_of(|byte| byte.is_ascii_uppercase()),
            KeyType::Fingerprint => consists_of(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')),
            KeyType::Header => text == text.trim_ascii_start(),
            KeyType::Host => consists_of(|byte| {
                byte.is_ascii_graphic() && !matches!(byte, b'A'..=b'Z' | b'/' | b'*' | b'[')
            }),
            KeyType::Identifier => text.len() <= IDENTIFIER_BYTES_MAX,
            KeyType::Method => {
                consists_of(|byte| byte.is_ascii_graphic() && !byte.is_ascii_lowercase())
            }
            KeyType::Number => consists_of(|byte| byte.is_ascii_digit()),
            KeyType::Path => {
                is_absolute && !["//", "/./", "/../"].iter().any(|dots| text.contains(dots))
            }
            KeyType::Segment => !text.contains('/'),
            KeyType::Text => true,
            KeyType::Url => is_absolute,
        }
    }

    /// Reports whether a key can be this string.
    fn can_be(self, text: &str) -> bool {
        let is_address = || shown_address(text).is_some_and(|shown| shown == text);
        let is_complete = match self {
            KeyType::Address => text == UNIX || is_address(),
            KeyType::Cookie | KeyType::Header => text == text.trim_ascii_end(),
            KeyType::Country => text.len() == 2 && Country::spelling(text) == text,
            KeyType::Fingerprint => text.len() == 64,
            KeyType::Host => !text.ends_with('.') && (!text.contains(':') || is_address()),
            KeyType::Path | KeyType::Segment => {
                !matches!(text.rsplit('/').next(), Some("." | ".."))
            }
            _ => true,
        };
        !text.is_empty() && is_complete && self.can_begin(text)
    }

    /// Describes the keys of this type.
    fn description(self) -> &'static str {
        match self {
            KeyType::Address => "an IP address",
            KeyType::Cookie => "a cookie without \";\" and without a space at its end",
            KeyType::Country => "a country code in upper case, such as \"DE\"",
            KeyType::Fingerprint => "64 hexadecimal digits in lower case",
            KeyType::Header => "a header without spaces around it",
            KeyType::Host => "one ASCII host name in lower case, without a port or a final dot",
            KeyType::Identifier => "a name of at most 63 bytes",
            KeyType::Method => "a method in upper case",
            KeyType::Number => "a random number",
            KeyType::Path => "a path that begins with \"/\", without \"//\" and \"..\"",
            KeyType::Segment => "a segment of the path, without \"/\"",
            KeyType::Text => "not empty",
            KeyType::Url => "a path and a query, which begin with \"/\"",
        }
    }

    /// Returns what a string probably stands for; `None` for types whose keys may be secrets.
    fn spelling(self, text: &str) -> Option<String> {
        Some(match self {
            KeyType::Address => shown_address(text).unwrap_or_else(|| text.to_ascii_lowercase()),
            KeyType::Country => Country::spelling(text),
            KeyType::Fingerprint => text.replace(':', "").to_ascii_lowercase(),
            KeyType::Host => shown_address(text.trim_matches(['[', ']'])).unwrap_or_else(|| {
                let host = text.split(':').next().unwrap_or_default();
                host.trim_end_matches('.').to_ascii_lowercase()
            }),
            KeyType::Method => text.to_ascii_uppercase(),
            KeyType::Path => format!("/{}", text.trim_start_matches('/')),
            KeyType::Segment => text.trim_matches('/').to_owned(),
            _ => return None,
        })
    }

    /// Returns the problem of a string that does not pass `fits`.
    fn misfit(self, text: &str, fits: fn(KeyType, &str) -> bool) -> Option<Misfit> {
        if fits(self, text) {
            return None;
        }
        let what = format!("can never match, because the key is {}", self.description());
        let fix = "correct it; `weir explain` shows the key of a request".to_owned();
        let Some(meant) = self.spelling(text) else {
            return Some((what, fix));
        };
        let fix = if let (KeyType::Address, Ok(network)) = (self, text.parse()) {
            networks_fix([network])
        } else if fits(self, &meant) {
            format!("write {meant:?}")
        } else {
            fix
        };
        Some((format!("{text:?} {what}"), fix))
    }
}

impl ShardConfig {
    /// Reports whether a request can have this key.
    #[must_use]
    pub fn can_have_key(&self, key: &str) -> bool {
        misfit(self, key, KeyType::can_be).is_none()
    }

    /// Returns the first entries that do not fit the key, except those that did not `before`.
    #[must_use]
    pub fn new_mistyped_entries(&self, before: Option<&ShardConfig>) -> Vec<MistypedEntry> {
        let before = before.filter(|before| before.has_same_keys(self));
        let previous = before
            .into_iter()
            .flat_map(|before| mistyped(before, Some(self)));
        let known: HashSet<_> = previous.map(|entry| (entry.list, entry.text)).collect();
        mistyped(self, before)
            .filter(|entry| !known.contains(&(entry.list, entry.text.clone())))
            .take(REPORTED_MAX)
            .collect()
    }
}

/// Warns about the first entries that do not fit the key.
pub(super) fn check_entries(shard: &ShardConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    for entry in shard.new_mistyped_entries(None) {
        let list = entry.list.split('.').try_fold(keys, Value::get);
        if let Some(written) = list.and_then(|list| list.as_list().get(entry.position)) {
            reader.warning_of_kind(
                ProblemKind::MistypedEntry,
                written.place,
                entry.what,
                &entry.fix,
            );
        }
    }
    // Such a prefix can match, but "10.1" does so for 10.100.0.1 too.
    if let (ShardFunction::Prefix(entries), Some(list)) = (&shard.function, keys.get("prefix"))
        && matches!(&shard.key[..], [only] if KeyType::from(only) == KeyType::Address)
        && let Some(prefix) = entries.iter().flat_map(|entry| &entry.keys).next()
        && KeyType::Address.can_begin(prefix)
    {
        let fix = networks_fix(dotted_network(prefix));
        reader.doubt(list.place, "compares addresses as text", fix);
    }
}

/// Returns the entries that do not fit the key. Those that a map shares with `other` are not read.
fn mistyped<'s>(
    shard: &'s ShardConfig,
    other: Option<&'s ShardConfig>,
) -> Box<dyn Iterator<Item = MistypedEntry> + 's> {
    let entry = |list, position, text: &str, (what, fix)| MistypedEntry {
        list,
        what,
        fix,
        position,
        text: text.to_owned(),
    };
    let listed = move |list, position, keys: &'s [Arc<str>], fits| {
        keys.iter()
            .filter_map(move |key| Some(entry(list, position, key, misfit(shard, key, fits)?)))
    };
    // The authors of Kubernetes resources have written other keys, and get no warnings.
    if shard.key.is_empty() || shard.name.starts_with(KUBERNETES_PREFIX) {
        return Box::new(std::iter::empty());
    }
    match &shard.function {
        ShardFunction::Hash(hash) => {
            // Rebalancing has taken the others from requests.
            let pinned = hash
                .moved
                .iter()
                .enumerate()
                .filter(|(_, key)| key.at.is_none());
            Box::new(pinned.flat_map(move |(at, moved)| {
                listed(
                    "hash.moved",
                    at,
                    std::slice::from_ref(&moved.key),
                    KeyType::can_be,
                )
            }))
        }
        ShardFunction::Map(map) => {
            let entries = map.entries();
            let positions: Vec<usize> = match other.and_then(|other| other.function.map()) {
                Some(other) => entries.unequal_positions(other.entries()).collect(),
                None => (0..entries.end()).collect(),
            };
            let changed = positions
                .into_iter()
                .filter_map(|at| Some((at, entries.get(at)?)));
            Box::new(changed.flat_map(move |(at, to)| listed("map", at, &to.keys, KeyType::can_be)))
        }
        ShardFunction::Prefix(entries) => {
            let entries = entries.iter().enumerate();
            Box::new(
                entries
                    .flat_map(move |(at, to)| listed("prefix", at, &to.keys, KeyType::can_begin)),
            )
        }
        ShardFunction::Ranges(ranges) => {
            Box::new(ranges.iter().enumerate().filter_map(move |(at, range)| {
                Some(entry(
                    "ranges",
                    at,
                    &range.text(),
                    range_misfit(shard, range)?,
                ))
            }))
        }
        ShardFunction::Modulo(_) | ShardFunction::Networks(_) => Box::new(std::iter::empty()),
    }
}

/// Returns the problem of a key or a prefix. `fits` tests its last value; the others are complete.
fn misfit(shard: &ShardConfig, text: &str, fits: fn(KeyType, &str) -> bool) -> Option<Misfit> {
    if text.len() > shard.key_bytes_max {
        let what = format!(
            "can never match, because a key has at most {} bytes",
            shard.key_bytes_max
        );
        return Some((what, "raise key_bytes_max".to_owned()));
    }
    if let [only] = &shard.key[..] {
        return KeyType::from(only).misfit(text, fits);
    }
    let values: Vec<&str> = text.split(char::from(KEY_SEPARATOR)).collect();
    // Only a prefix may be empty, and only a prefix may lack values.
    let is_prefix = fits(KeyType::Text, "");
    if values.len() > shard.key.len() || values.len() < shard.key.len() && !is_prefix {
        let what = format!(
            "can never match, because the key has {} values",
            shard.key.len()
        );
        return Some((what, "write it like \"eu|acme\"".to_owned()));
    }
    let mut pairs = shard.key.iter().zip(&values).zip(1..);
    pairs.find_map(|((key, value), number)| {
        let value = value.replace("%7C", "|").replace("%25", "%");
        let fits = if number == values.len() {
            fits
        } else {
            KeyType::can_be
        };
        KeyType::from(key).misfit(&value, fits)
    })
}

fn range_misfit(shard: &ShardConfig, range: &KeyRange) -> Option<Misfit> {
    let key = KeyType::from(shard.key.first()?);
    let from = range.from.as_ref().and_then(Bound::as_str);
    let to = range.to.as_ref().and_then(Bound::as_str);
    if key == KeyType::Address && shard.key.len() == 1 {
        let fix = networks_fix(
            from.zip(to)
                .and_then(|(from, to)| subnets(from, to))
                .into_iter()
                .flatten(),
        );
        return Some(("does not compare addresses as addresses".to_owned(), fix));
    }
    let can_match = if range.has_string_bounds() {
        let first = from.and_then(|from| from.chars().next()).unwrap_or('\0');
        let last = to.and_then(|to| to.chars().next()).unwrap_or(char::MAX);
        // No type that restricts its first character permits one beyond ASCII.
        (first..=last)
            .take(128)
            .any(|letter| key.can_begin(letter.encode_utf8(&mut [0; 4])))
    } else {
        key != KeyType::Method && key.can_be("1")
    };
    (!can_match).then(|| {
        let what = format!("can never match, because the key is {}", key.description());
        (what, "write the bounds like such a key".to_owned())
    })
}

/// Returns an address as it is written in a key.
fn shown_address(text: &str) -> Option<String> {
    Some(ShownClient(text.parse().ok()?).to_string())
}

/// Returns the networks that have the addresses between two bounds, both included.
fn subnets(from: &str, to: &str) -> Option<IpSubnets> {
    match (from.parse().ok()?, to.parse().ok()?) {
        (IpAddr::V4(from), IpAddr::V4(to)) => Some(Ipv4Subnets::new(from, to, 0).into()),
        (IpAddr::V6(from), IpAddr::V6(to)) => Some(Ipv6Subnets::new(from, to, 0).into()),
        _ => None,
    }
}

/// Returns the network that a prefix such as "10.1." stands for.
fn dotted_network(prefix: &str) -> Option<IpNet> {
    let known = prefix.trim_end_matches('.');
    let count = known.split('.').count();
    let rest = ".0".repeat(4_usize.checked_sub(count)?);
    format!("{known}{rest}/{}", 8 * count).parse().ok()
}

fn networks_fix(networks: impl IntoIterator<Item = IpNet>) -> String {
    let quoted: Vec<String> = networks
        .into_iter()
        .map(|network| format!("\"{network}\""))
        .collect();
    let list = match &quoted[..] {
        [] => "\"10.0.0.0/8\"".to_owned(),
        [only] => only.clone(),
        several => format!("[{}]", several.join(", ")),
    };
    format!("write networks = [{{ network = {list}, group = ... }}] instead of this function")
}
