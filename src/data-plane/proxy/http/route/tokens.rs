//! The verification of JSON web tokens in a worker.
//!
//! A signature costs as much as several requests, and anyone can send a forged one. So a worker
//! verifies only a few in each iteration of its loop. Further tokens wait, and their clients take
//! turns. A cached token never waits.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weir_balance::admission::authentication::AuthResult;
use weir_balance::admission::client_limits::hash_of_customer;
use weir_balance::admission::token::{IssuerKeys, TokenCache, TokenError, TokenVerifier};
use weir_link::authentication::AuthId;

/// Maximum number of tokens that are verified in one iteration.
const VERIFICATIONS_MAX: u32 = 16;

/// The time between two checks whether a fetch of keys has ended.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct TokenChecks {
    cache: TokenCache,
    /// The verifications since the waiting tokens last had their turn.
    verified: u32,
    /// The requests of each client that wait for a verification.
    queues: HashMap<u64, VecDeque<AuthId>>,
    /// The clients in `queues`; the first one is next.
    turns: VecDeque<u64>,
    awaiting_keys: Vec<(Arc<IssuerKeys>, Vec<TokenRequest>)>,
}

/// A request whose token is checked.
#[derive(Clone, Copy)]
pub(super) struct TokenRequest {
    pub(super) id: AuthId,
    pub(super) client: Option<IpAddr>,
    /// True if it has waited, and it is now its turn.
    pub(super) has_turn: bool,
}

impl TokenChecks {
    pub(super) fn new(seed: u64) -> TokenChecks {
        TokenChecks {
            cache: TokenCache::new(seed),
            verified: 0,
            queues: HashMap::new(),
            turns: VecDeque::new(),
            awaiting_keys: Vec::new(),
        }
    }

    /// Returns the result for a token, or `None` if the request waits for [`TokenChecks::next`].
    pub(super) fn check(
        &mut self,
        verifier: &TokenVerifier,
        token: &[u8],
        request: TokenRequest,
        unix_micros: u64,
    ) -> Option<AuthResult> {
        if let Some(grant) = self.cache.get(verifier, token, unix_micros) {
            return Some(AuthResult::Admitted(grant));
        }
        if !request.has_turn && (self.verified >= VERIFICATIONS_MAX || !self.turns.is_empty()) {
            self.enqueue(request);
            return None;
        }
        self.verified += 1;
        let keys = verifier.keys();
        let version = keys.version();
        match verifier.verify(token, unix_micros) {
            Ok(verified) => Some(AuthResult::Admitted(self.cache.insert(token, verified))),
            Err(TokenError::UnknownKey | TokenError::NoKeys)
                if keys.demand_fetch(version, unix_micros) =>
            {
                let mut awaiting = self.awaiting_keys.iter_mut();
                match awaiting.find(|(awaited, _)| Arc::ptr_eq(awaited, keys)) {
                    Some((_, requests)) => requests.push(request),
                    None => self.awaiting_keys.push((Arc::clone(keys), vec![request])),
                }
                None
            }
            Err(error) => Some(error.into()),
        }
    }

    /// Whether [`TokenChecks::begin_turn`] is needed.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.verified > 0 || !self.turns.is_empty() || !self.awaiting_keys.is_empty()
    }

    pub(super) fn time_to_next_task(&self) -> Duration {
        if !self.turns.is_empty() {
            Duration::ZERO
        } else if self.awaiting_keys.is_empty() {
            Duration::MAX
        } else {
            KEY_POLL_INTERVAL
        }
    }

    /// Renews the budget, and queues the requests whose keys have been fetched.
    pub(super) fn begin_turn(&mut self) {
        self.verified = 0;
        let fetched = self
            .awaiting_keys
            .extract_if(.., |(keys, _)| !keys.is_fetching());
        let requests: Vec<_> = fetched.flat_map(|(_, requests)| requests).collect();
        for request in requests {
            self.enqueue(request);
        }
    }

    /// Returns the request whose turn it is, while the budget lasts.
    pub(super) fn next(&mut self) -> Option<AuthId> {
        if self.verified >= VERIFICATIONS_MAX {
            return None;
        }
        let client = self.turns.pop_front()?;
        let queue = self.queues.get_mut(&client)?;
        let id = queue.pop_front();
        if queue.is_empty() {
            self.queues.remove(&client);
        } else {
            self.turns.push_back(client);
        }
        id
    }

    fn enqueue(&mut self, request: TokenRequest) {
        let client = request
            .client
            .map_or(0, |address| hash_of_customer(0, address));
        let queue = self.queues.entry(client).or_default();
        if queue.is_empty() {
            self.turns.push_back(client);
        }
        queue.push_back(request.id);
    }
}

#[cfg(test)]
mod tests {
    use weir_balance::admission::token::Issuers;
    use weir_base::slab::Key;
    use weir_config::JwtAuth;

    use super::*;

    #[test]
    fn flood_gets_few_verifications_in_a_turn_and_another_client_passes_it() {
        let verifier = TokenVerifier::new(&JwtAuth::default(), &Issuers::default());
        let mut checks = TokenChecks::new(1);
        let request = |number: u64, has_turn| TokenRequest {
            id: (Key::new(0, 0), number),
            client: Some([192, 0, 2, u8::from(number == 1000)].into()),
            has_turn,
        };
        let results = (0..=1000)
            .filter_map(|number| checks.check(&verifier, b"x", request(number, false), 0));
        assert_eq!(results.count(), VERIFICATIONS_MAX as usize);
        checks.begin_turn();
        let mut served = Vec::new();
        while let Some((_, number)) = checks.next() {
            assert!(
                checks
                    .check(&verifier, b"x", request(number, true), 0)
                    .is_some()
            );
            served.push(number);
        }
        assert_eq!(
            (served.len(), served[1]),
            (VERIFICATIONS_MAX as usize, 1000)
        );
    }
}
