//! The tokens that a worker has verified.
//!
//! An entry counts until its token expires, its section changes or the keys of its issuer change.
//! Only valid tokens are kept, so forged ones displace nothing.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use weir_hashing::hash_key;

use super::{TokenVerifier, VerifiedToken};
use crate::admission::authentication::AuthGrant;

/// Maximum memory of a cache: about 15,000 tokens of 700 bytes.
const CACHE_BYTES_MAX: usize = 16 << 20;

/// The estimated memory of an entry without its token and its claims.
const ENTRY_BYTES: usize = 400;

/// A cache that drops its oldest entry first. Tokens are short-lived, so that one has usually
/// expired.
#[derive(Default)]
pub struct TokenCache {
    seed: u64,
    entries: HashMap<u64, CachedToken>,
    order: VecDeque<u64>,
    bytes: usize,
}

struct CachedToken {
    token: Box<[u8]>,
    verified: VerifiedToken,
}

impl TokenCache {
    /// Creates an empty cache; `seed` is random.
    #[must_use]
    pub fn new(seed: u64) -> TokenCache {
        TokenCache {
            seed,
            ..TokenCache::default()
        }
    }

    /// Returns the grant of a token that `verifier` has accepted, and would accept again.
    #[must_use]
    pub fn get(
        &self,
        verifier: &TokenVerifier,
        token: &[u8],
        unix_micros: u64,
    ) -> Option<Arc<AuthGrant>> {
        let entry = self
            .entries
            .get(&hash_key(self.seed ^ verifier.id, token))?;
        let is_valid = *entry.token == *token
            && unix_micros < entry.verified.expires_micros
            && verifier.has_accepted(&entry.verified);
        is_valid.then(|| Arc::clone(&entry.verified.grant))
    }

    /// Keeps a token, and returns its grant.
    pub fn insert(&mut self, token: &[u8], verified: VerifiedToken) -> Arc<AuthGrant> {
        let grant = Arc::clone(&verified.grant);
        let hash = hash_key(self.seed ^ verified.verifier, token);
        let entry = CachedToken {
            token: token.into(),
            verified,
        };
        self.bytes += entry.memory_bytes();
        match self.entries.insert(hash, entry) {
            Some(replaced) => self.bytes -= replaced.memory_bytes(),
            None => self.order.push_back(hash),
        }
        while self.bytes > CACHE_BYTES_MAX
            && let Some(oldest) = self.order.pop_front()
            && let Some(entry) = self.entries.remove(&oldest)
        {
            self.bytes -= entry.memory_bytes();
        }
        grant
    }
}

impl CachedToken {
    fn memory_bytes(&self) -> usize {
        let claims: usize = self.verified.headers().map(|(_, value)| value.len()).sum();
        ENTRY_BYTES + self.token.len() + claims + self.verified.grant.user.len()
    }
}
