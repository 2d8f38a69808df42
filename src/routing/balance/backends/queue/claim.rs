//! What the queue knows about a request: its priority, and the key and URL class by which it shares
//! the backends with other requests.
//!
//! Keys are hashed into [`KEYS`] counters, so their number affects neither memory nor time. Two
//! keys with the same counter share one share. Clients do not know the seed, so they cannot choose
//! a key that collides with that of another client.
//!
//! Hashing flows into a fixed number of queues is from McKenney, "Stochastic Fairness Queueing",
//! 1990.

use std::net::IpAddr;

use weir_base::client::ClientPrefix;
use weir_base::limits::SHARD_KEY_BYTES_MAX;
use weir_config::Priority;
use weir_hashing::hash_key;

use crate::admission::client_limits::{ClientLimits, hash_of_customer};
use crate::backends::judgement::{CLASSES, RequestProfile, UrlClass, significant_segments};
use crate::route::shard::key::{Extracted, KeyRoom, KeySource, RequestView};
use crate::table::Group;

/// Number of keys that the queue of a group can distinguish.
pub const KEYS: usize = 4096;

/// The counters of the keys are followed by those of the URL classes, and one for claims without.
pub(super) const COUNTERS: usize = KEYS + CLASSES + 1;
const NO_URL: KeyIndex = KeyIndex(COUNTERS as u16 - 1);

/// Maximum length of a key that is shown.
const SHOWN_BYTES_MAX: usize = 40;
/// The same for a key that may be a credential. A token of 128 bits is longer, even in base64.
const SHOWN_VALUE_BYTES_MAX: usize = 20;

/// The priority and the key of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    priority: Priority,
    hash: u64,
    client: Option<IpAddr>,
    name: KeyName,
    url: KeyIndex,
}

/// The part of a path by which its URL class is shown to operators; padded with zeros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UrlName([u8; 32]);

/// The form in which a key is shown to operators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyName {
    None,
    Address,
    Fingerprint,
    /// Printable ASCII, padded with zeros.
    Text([u8; SHOWN_BYTES_MAX]),
}

/// The number of the counter of a key or a URL class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyIndex(u16);

/// The rules that assign claims to a group's requests. By default they all have the same key.
#[derive(Clone, Debug, Default)]
pub struct Fairness {
    /// `None` if all requests have the same key.
    source: Option<KeySource>,
    seed: u64,
    shown_bytes_max: usize,
    is_limited: bool,
}

impl Claim {
    /// Returns the claim of a request without a key.
    #[must_use]
    pub fn anonymous(priority: Priority) -> Claim {
        Claim {
            name: KeyName::None,
            ..Claim::from_hash(0, priority)
        }
    }

    /// Returns the claim of a request whose key has this hash.
    #[must_use]
    pub fn from_hash(hash: u64, priority: Priority) -> Claim {
        Claim {
            priority,
            hash,
            client: None,
            name: KeyName::Fingerprint,
            url: NO_URL,
        }
    }

    #[must_use]
    pub fn priority(&self) -> Priority {
        self.priority
    }

    /// Returns the address of the request's client.
    #[must_use]
    pub fn client(&self) -> Option<IpAddr> {
        self.client
    }

    /// Returns the key in a form that is safe to show. A key that may be a secret, or has unusual
    /// characters, is replaced by a fingerprint such as `#3fa2c19b`.
    #[must_use]
    pub fn shown_key(&self) -> Option<String> {
        Some(match self.name {
            KeyName::None => return None,
            KeyName::Address => ClientPrefix::customer(self.client?).to_string(),
            KeyName::Fingerprint => format!("#{:08x}", self.hash >> 32),
            KeyName::Text(padded) => {
                let bytes = padded.into_iter().take_while(|byte| *byte != 0);
                bytes.map(char::from).collect()
            }
        })
    }

    #[must_use]
    pub fn with_class(mut self, class: UrlClass) -> Claim {
        self.url = class.into();
        self
    }

    /// Adds the class of a request to `group`, unless fairness is off and no cap needs the class.
    #[must_use]
    pub fn classified(self, group: &Group, profile: Option<RequestProfile>) -> Claim {
        match profile {
            Some(profile) if self.name != KeyName::None || group.has_auto_limit() => {
                self.with_class(profile.class)
            }
            _ => self,
        }
    }

    pub(crate) fn url(&self) -> KeyIndex {
        self.url
    }

    pub(crate) fn key(&self) -> KeyIndex {
        KeyIndex((self.hash % KEYS as u64) as u16)
    }
}

impl UrlName {
    /// Takes the segments of a request target that decide its class, as far as they are short and
    /// plain. Others may be secrets, and are shown as `...`.
    #[must_use]
    pub fn new(target: &[u8]) -> UrlName {
        let path = target
            .split(|byte| *byte == b'?')
            .next()
            .unwrap_or_default();
        let is_plain = |byte: &u8| byte.is_ascii_alphabetic() || b"-._".contains(byte);
        let mut is_shown = true;
        let bytes = significant_segments(path).take(2).flat_map(|segment| {
            is_shown &= segment.len() <= SHOWN_VALUE_BYTES_MAX && segment.iter().all(is_plain);
            b"/".iter().chain(if is_shown { segment } else { b"..." })
        });
        let mut name = UrlName::default();
        name.0[0] = b'/';
        for (to, byte) in name.0.iter_mut().zip(bytes) {
            *to = *byte;
        }
        name
    }

    /// Returns `None` for a connection, which has no URL.
    #[must_use]
    pub fn shown(&self) -> Option<&str> {
        let name = str::from_utf8(&self.0).ok()?.trim_end_matches('\0');
        (!name.is_empty()).then_some(name)
    }
}

impl From<UrlClass> for KeyIndex {
    fn from(class: UrlClass) -> KeyIndex {
        KeyIndex((KEYS + class.index()) as u16)
    }
}

impl KeyIndex {
    pub(super) fn clients() -> impl Iterator<Item = KeyIndex> {
        (0..KEYS as u16).map(KeyIndex)
    }

    pub(crate) fn client_from_bits(bits: u16) -> Option<KeyIndex> {
        (usize::from(bits) < KEYS).then_some(KeyIndex(bits))
    }

    pub(crate) fn to_bits(self) -> u16 {
        self.0
    }

    pub(crate) fn class(self) -> Option<UrlClass> {
        let index = self.index().checked_sub(KEYS)?;
        (index < CLASSES).then(|| UrlClass::from(index as u64))
    }

    pub(crate) fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl Fairness {
    /// Creates the settings of the group with this name. Without a `source`, all requests have the
    /// same key. `is_limited` is true if the group or one of its backends has a configured limit.
    #[must_use]
    pub fn new(
        group: &str,
        source: Option<KeySource>,
        is_limited: bool,
        clients: &ClientLimits,
    ) -> Fairness {
        Fairness {
            shown_bytes_max: source.as_ref().map_or(0, shown_bytes_max),
            source,
            seed: clients.limit_seed(&format!("queue/{group}")),
            is_limited,
        }
    }

    /// Returns whether the group or one of its backends has a configured limit.
    #[inline]
    #[must_use]
    pub fn is_limited(&self) -> bool {
        self.is_limited
    }

    /// Returns the claim of a request. Without a usable key, its client's address is the key.
    #[must_use]
    pub fn claim_of_request(&self, request: &impl RequestView, priority: Priority) -> Claim {
        let by_address = self.claim_of_client(request.client(), priority);
        let source = match &self.source {
            None | Some(KeySource::ClientAddress) => return by_address,
            Some(source) => source,
        };
        let mut room = KeyRoom::default();
        let Extracted::Key(key) = source.extract(request, SHARD_KEY_BYTES_MAX, &mut room) else {
            return by_address;
        };
        // The value from authentication gets another counter than the same value from a client of a
        // site without that authentication. Their fingerprints stay equal.
        let is_identity = source
            .header()
            .is_some_and(|name| request.is_identity(name));
        Claim {
            // Another seed, so that a key of four bytes cannot pose as an address.
            hash: hash_key(!self.seed, key) ^ u64::from(is_identity),
            name: self.key_name(key),
            ..by_address
        }
    }

    /// Returns the claim of a relayed connection.
    #[must_use]
    pub fn claim_of_connection(&self, connection: &impl RequestView, priority: Priority) -> Claim {
        match &self.source {
            Some(source) if source.applies_to(connection) => {
                self.claim_of_request(connection, priority)
            }
            _ => self.claim_of_client(connection.client(), priority),
        }
    }

    /// Returns the claim of a client that has no key but its address.
    #[must_use]
    pub fn claim_of_client(&self, client: Option<IpAddr>, priority: Priority) -> Claim {
        if self.source.is_none() {
            return Claim::anonymous(priority);
        }
        let Some(client) = client else {
            return Claim::anonymous(priority);
        };
        Claim {
            priority,
            hash: hash_of_customer(self.seed, client),
            client: Some(client.to_canonical()),
            name: KeyName::Address,
            url: NO_URL,
        }
    }

    fn key_name(&self, key: &[u8]) -> KeyName {
        let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b" +,-./:=@_".contains(byte);
        if key.len() > self.shown_bytes_max || !key.iter().all(is_plain) {
            return KeyName::Fingerprint;
        }
        let mut padded = [0; SHOWN_BYTES_MAX];
        padded[..key.len()].copy_from_slice(key);
        KeyName::Text(padded)
    }
}

/// Returns the maximum length of the keys from `source` that are shown as they are.
fn shown_bytes_max(source: &KeySource) -> usize {
    match source {
        KeySource::ClientCertificate(_) | KeySource::Host | KeySource::Method => SHOWN_BYTES_MAX,
        KeySource::Path | KeySource::PathSegment(_) | KeySource::Startup(..) => {
            SHOWN_VALUE_BYTES_MAX
        }
        KeySource::GrpcMetadata(_) | KeySource::Header(_) | KeySource::Query(_)
            if !source.may_be_secret() =>
        {
            SHOWN_VALUE_BYTES_MAX
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::shard::key::Plain;

    fn fairness(source: Option<KeySource>) -> Fairness {
        Fairness::new("app", source, true, &ClientLimits::new(7))
    }

    fn shown(parameter: &str, value: &str) -> String {
        let target = format!("/?{parameter}={value}");
        let request = Plain {
            host: b"",
            path: target.as_bytes(),
        };
        let fairness = fairness(Some(KeySource::Query(parameter.into())));
        let claim = fairness.claim_of_request(&request, Priority::Normal);
        claim.shown_key().expect("a key")
    }

    #[test]
    fn secrets_and_hostile_bytes_are_shown_as_fingerprints() {
        assert_eq!(shown("tenant", "acme"), "acme");
        for (parameter, value) in [
            ("API_Key", "acme"),
            ("tenant", "c2VjcmV0c2VjcmV0c2VjcmV0"),
            ("tenant", "%1b[2J"),
            ("tenant", "%3Cb%3E"),
            ("tenant", "%ff%00"),
        ] {
            let shown = shown(parameter, value);
            assert!(shown.starts_with('#') && shown.len() == 9, "{shown}");
        }
        assert_ne!(shown("token", "a"), shown("token", "b"));
    }

    #[test]
    fn url_is_shown_without_ids_secrets_and_hostile_bytes() {
        for (target, shown) in [
            ("/api/v2/search/all?q=a", "/api/search"),
            ("/reset/abcdefghijklmnopqrstuvwxyz", "/reset/..."),
            ("/\x1b[J/secret", "/.../..."),
        ] {
            assert_eq!(UrlName::new(target.as_bytes()).shown(), Some(shown));
        }
    }

    #[test]
    fn an_ipv6_network_is_one_client() {
        let by_address = fairness(Some(KeySource::ClientAddress));
        let [first, second, other] = ["2001:db8::1", "2001:db8:0:1::2", "2001:db8:1::1"]
            .map(|address| by_address.claim_of_client(address.parse().ok(), Priority::Normal));
        assert_eq!(first.hash, second.hash);
        assert_ne!(first.hash, other.hash);
        assert_eq!(first.shown_key().as_deref(), Some("2001:db8::/48"));
    }
}
