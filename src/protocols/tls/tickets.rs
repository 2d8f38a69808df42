//! Session tickets: the state of a session, encrypted with a key that the client does not have, and
//! kept by the client (RFC 5077, RFC 8446 section 4.6.1).
//!
//! All listeners and workers share the keys, so that a ticket outlives its connection, its worker
//! and a reload. The nodes of a cluster derive the same keys from a secret that they share. A
//! ticket is bound to the settings under which it was issued: it is accepted only where the
//! certificates and the lowest version are the same, and never where clients are verified.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use chacha20poly1305::aead::{Aead as _, Payload};
use chacha20poly1305::{KeyInit as _, XChaCha20Poly1305};
use rustls::server::ProducesTickets;
use sha2::{Digest as _, Sha256};

use crate::call;
use crate::server::provider;

/// Time for which a key encrypts new tickets.
const SEALS_FOR: Duration = Duration::from_secs(12 * 3600);

/// Time after which a key is forgotten, and with it all of its tickets.
const OPENS_FOR: Duration = Duration::from_secs(36 * 3600);

const NAME_BYTES: usize = 8;
const NONCE_BYTES: usize = 24;

/// The keys of a node's tickets. Clones share them.
#[derive(Clone, Default)]
pub struct TicketKeys(Arc<TicketKeySource>);

#[derive(Default)]
struct TicketKeySource {
    /// Secrets from which the nodes of a cluster derive their keys. The first one encrypts.
    secrets: Vec<[u8; 32]>,
    /// Without secrets: random keys, the newest one first.
    random: ArcSwap<Vec<TicketKey>>,
}

#[derive(Clone)]
struct TicketKey {
    /// Each ticket begins with the name of its key. The name of a derived key is the number of its
    /// period.
    name: [u8; NAME_BYTES],
    key: [u8; 32],
    /// When the key was made, since 1970.
    made: Duration,
}

impl fmt::Debug for TicketKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TicketKeys").finish_non_exhaustive()
    }
}

/// Equal if both share the same keys.
impl PartialEq for TicketKeys {
    fn eq(&self, other: &TicketKeys) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for TicketKeys {}

impl TicketKeys {
    /// Returns keys that are derived from secrets and change with time. The first secret encrypts
    /// tickets, and every node that has it among its secrets can open them.
    #[must_use]
    pub fn derived_from(secrets: Vec<[u8; 32]>) -> TicketKeys {
        TicketKeys(Arc::new(TicketKeySource {
            secrets,
            random: ArcSwap::default(),
        }))
    }

    /// Returns the newest key; makes one if that is too old.
    fn newest(&self) -> Option<TicketKey> {
        let now = call::now();
        if let Some(secret) = self.0.secrets.first() {
            let period = now.as_secs() / SEALS_FOR.as_secs();
            return Some(TicketKey::derived(secret, period));
        }
        // A key from the future was made while the clock was ahead.
        if let Some(newest) = self
            .0
            .random
            .load()
            .first()
            .filter(|key| now >= key.made && now < key.made + SEALS_FOR)
        {
            return Some(newest.clone());
        }
        let made = TicketKey::new(now)?;
        // If two workers make one at the same time, both keys open tickets.
        self.0.random.rcu(|keys| {
            let kept = keys.iter().filter(|key| now < key.made + OPENS_FOR);
            let keys = std::iter::once(&made).chain(kept);
            keys.cloned().collect::<Vec<_>>()
        });
        Some(made)
    }

    /// Returns the keys that have this name and are not too old.
    fn named(&self, name: [u8; NAME_BYTES]) -> Vec<TicketKey> {
        let now = call::now();
        let mut keys: Vec<TicketKey> = match &self.0.secrets[..] {
            [] => self.0.random.load().iter().cloned().collect(),
            secrets => {
                let period = u64::from_be_bytes(name);
                // The clocks of the nodes may differ.
                let next = now.as_secs() / SEALS_FOR.as_secs() + 1;
                if period <= next {
                    secrets
                        .iter()
                        .map(|secret| TicketKey::derived(secret, period))
                        .collect()
                } else {
                    Vec::new()
                }
            }
        };
        keys.retain(|key| key.name == name && now < key.made + OPENS_FOR);
        keys
    }
}

impl TicketKey {
    fn new(made: Duration) -> Option<TicketKey> {
        let mut name = [0; NAME_BYTES];
        let mut key = [0; 32];
        provider().secure_random.fill(&mut name).ok()?;
        provider().secure_random.fill(&mut key).ok()?;
        Some(TicketKey { name, key, made })
    }

    /// Derives the key of a period, counted since 1970.
    fn derived(secret: &[u8; 32], period: u64) -> TicketKey {
        let name = period.to_be_bytes();
        // All inputs have the same length, so a plain digest is enough, instead of an HMAC.
        let key = Sha256::new().chain_update(secret).chain_update(name);
        TicketKey {
            name,
            key: key.finalize().into(),
            made: Duration::from_secs(period.saturating_mul(SEALS_FOR.as_secs())),
        }
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new(&self.key.into())
    }
}

/// Encrypts and decrypts the tickets of a listener.
#[derive(Debug)]
pub(crate) struct Ticketer {
    pub(crate) keys: TicketKeys,
    /// A digest of the settings that a ticket is bound to.
    pub(crate) settings: [u8; 32],
}

impl ProducesTickets for Ticketer {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        (OPENS_FOR - SEALS_FOR).as_secs() as u32
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        // A TLS 1.2 ticket also contains the keys of the current connection, so anyone who learns
        // the secret later could decrypt that connection.
        if !self.keys.0.secrets.is_empty() && !is_tls13(plain) {
            return None;
        }
        let key = self.keys.newest()?;
        let mut nonce = [0; NONCE_BYTES];
        provider().secure_random.fill(&mut nonce).ok()?;
        let payload = Payload {
            msg: plain,
            aad: &self.settings,
        };
        let sealed = key.cipher().encrypt(&nonce.into(), payload).ok()?;
        Some([&key.name[..], &nonce, &sealed].concat())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let (name, rest) = ticket.split_first_chunk()?;
        let (nonce, sealed) = rest.split_first_chunk::<NONCE_BYTES>()?;
        let keys = self.keys.named(*name);
        let mut opened = keys.iter().map(|key| {
            let payload = Payload {
                msg: sealed,
                aad: &self.settings,
            };
            key.cipher().decrypt(&(*nonce).into(), payload).ok()
        });
        opened.find_map(|plain| plain)
    }
}

/// Whether this is the state of a session of TLS 1.3. In the format of rustls, the version follows
/// the server name, which is optional.
fn is_tls13(plain: &[u8]) -> bool {
    let rest = match plain {
        [0, rest @ ..] => Some(rest),
        [1, length, rest @ ..] => rest.get(usize::from(*length)..),
        _ => None,
    };
    rest.is_some_and(|rest| rest.starts_with(&[3, 4]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The beginning of a session of TLS 1.3 without a server name.
    const STATE: &[u8] = &[0, 3, 4];

    #[test]
    fn nodes_with_the_same_secret_open_each_others_tickets_until_these_are_old() {
        let ticketer = |keys: TicketKeys| Ticketer {
            keys,
            settings: [0; 32],
        };
        let hour = |hour: u64| Duration::from_secs(hour * 3600);
        let shared = |secrets: &[u8]| {
            let secrets = secrets.iter().map(|secret| [*secret; 32]);
            ticketer(TicketKeys::derived_from(secrets.collect()))
        };
        let alone = ticketer(TicketKeys::default());
        // While a secret is replaced, some nodes encrypt with the new one already.
        let (a, b, c) = (shared(&[1, 2]), shared(&[2, 1]), shared(&[3]));
        let ticket = call::at(hour(1200), || a.encrypt(STATE).unwrap());
        let own = call::at(hour(1200), || alone.encrypt(STATE).unwrap());
        for (now, opens) in [(1189, true), (1200, true), (1235, true), (1236, false)] {
            call::at(hour(now), || {
                assert_eq!(b.decrypt(&ticket).is_some(), opens, "hour {now}");
                assert_eq!(alone.decrypt(&own).is_some(), now < 1236);
                assert_eq!(c.decrypt(&ticket), None);
                assert_eq!(alone.decrypt(&ticket), None);
            });
        }
        let early = call::at(hour(1180), || b.decrypt(&ticket));
        assert_eq!(early, None, "far in the future");
        let corrected = call::at(hour(1180), || alone.encrypt(STATE).unwrap());
        assert_ne!(corrected[..NAME_BYTES], own[..NAME_BYTES]);
    }
}
