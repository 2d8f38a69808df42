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
use weir_balance::admission::token::{AwaitedFetch, IssuerKeys, TokenCache, TokenVerifier};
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
    queues: HashMap<u64, VecDeque<(AuthId, TokenTurn)>>,
    /// The clients in `queues`; the first one is next.
    turns: VecDeque<u64>,
    awaiting_keys: Vec<KeyWaiters>,
}

/// The requests that wait for the same fetches: one for each source of their issuer's keys.
struct KeyWaiters {
    fetches: Vec<KeyFetch>,
    requests: Vec<TokenRequest>,
}

struct KeyFetch {
    keys: Arc<IssuerKeys>,
    awaited: AwaitedFetch,
}

/// The turn of a request that has waited.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TokenTurn {
    /// It waits again if its key is unknown.
    Early,
    /// The keys have been fetched since it has arrived.
    Last,
}

/// A request whose token is checked.
#[derive(Clone, Copy)]
pub(super) struct TokenRequest {
    pub(super) id: AuthId,
    pub(super) client: Option<IpAddr>,
    /// `None` unless it has waited.
    pub(super) turn: Option<TokenTurn>,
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
        if request.turn.is_none() && (self.verified >= VERIFICATIONS_MAX || !self.turns.is_empty())
        {
            self.enqueue(request, TokenTurn::Early);
            return None;
        }
        self.verified += 1;
        let rejection = match verifier.verify(token, unix_micros) {
            Ok(verified) => return Some(AuthResult::Admitted(self.cache.insert(token, verified))),
            Err(rejection) => rejection,
        };
        if request.turn != Some(TokenTurn::Last) {
            let outdated = rejection.outdated_keys.into_iter();
            let fetches: Vec<_> = outdated.filter_map(KeyFetch::demand).collect();
            if !fetches.is_empty() {
                self.wait_for(fetches, request);
                return None;
            }
        }
        Some(rejection.error.into())
    }

    fn wait_for(&mut self, fetches: Vec<KeyFetch>, request: TokenRequest) {
        let mut awaiting = self.awaiting_keys.iter_mut();
        match awaiting.find(|others| others.fetches == fetches) {
            Some(others) => others.requests.push(request),
            None => self.awaiting_keys.push(KeyWaiters {
                fetches,
                requests: vec![request],
            }),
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
        let fetched: Vec<_> = self
            .awaiting_keys
            .extract_if(.., |waiters| {
                waiters.fetches.iter().all(KeyFetch::has_ended)
            })
            .collect();
        for waiters in fetched {
            let turn = if waiters.fetches.iter().all(|fetch| fetch.awaited.is_fresh) {
                TokenTurn::Last
            } else {
                TokenTurn::Early
            };
            for request in waiters.requests {
                self.enqueue(request, turn);
            }
        }
    }

    /// Returns the request whose turn it is, while the budget lasts.
    pub(super) fn next(&mut self) -> Option<(AuthId, TokenTurn)> {
        if self.verified >= VERIFICATIONS_MAX {
            return None;
        }
        let client = self.turns.pop_front()?;
        let queue = self.queues.get_mut(&client)?;
        let next = queue.pop_front();
        if queue.is_empty() {
            self.queues.remove(&client);
        } else {
            self.turns.push_back(client);
        }
        next
    }

    fn enqueue(&mut self, request: TokenRequest, turn: TokenTurn) {
        let client = request
            .client
            .map_or(0, |address| hash_of_customer(0, address));
        let queue = self.queues.entry(client).or_default();
        if queue.is_empty() {
            self.turns.push_back(client);
        }
        queue.push_back((request.id, turn));
    }
}

impl KeyFetch {
    fn demand(keys: &Arc<IssuerKeys>) -> Option<KeyFetch> {
        Some(KeyFetch {
            awaited: keys.demand_fetch()?,
            keys: Arc::clone(keys),
        })
    }

    fn has_ended(&self) -> bool {
        self.keys.has_ended(self.awaited)
    }
}

impl PartialEq for KeyFetch {
    fn eq(&self, other: &KeyFetch) -> bool {
        Arc::ptr_eq(&self.keys, &other.keys) && self.awaited == other.awaited
    }
}

#[cfg(test)]
mod tests {
    use weir_balance::admission::token::{Issuers, KeySet};
    use weir_base::slab::Key;
    use weir_config::{Authentication, JwtIssuers};
    use weir_fixtures::tokens::{ISSUER, TokenKey};

    use super::*;

    #[test]
    fn flood_gets_few_verifications_in_a_turn_and_another_client_passes_it() {
        let verifier = TokenVerifier::new(&JwtIssuers(Arc::new([])), &Issuers::default());
        let mut checks = TokenChecks::new(1);
        let request = |number: u64, turn| TokenRequest {
            id: (Key::new(0, 0), number),
            client: Some([192, 0, 2, u8::from(number == 1000)].into()),
            turn,
        };
        let results =
            (0..=1000).filter_map(|number| checks.check(&verifier, b"x", request(number, None), 0));
        assert_eq!(results.count(), VERIFICATIONS_MAX as usize);
        checks.begin_turn();
        let mut served = Vec::new();
        while let Some(((_, number), turn)) = checks.next() {
            assert!(
                checks
                    .check(&verifier, b"x", request(number, Some(turn)), 0)
                    .is_some()
            );
            served.push(number);
        }
        assert_eq!(
            (served.len(), served[1]),
            (VERIFICATIONS_MAX as usize, 1000)
        );
    }

    #[test]
    fn token_is_rejected_only_after_a_fetch_that_began_after_its_arrival() {
        let text = format!(
            "[[site]]\nbackends = '10.0.0.1:80'\njwt = {{ issuer = '{ISSUER}', audience = 'shop' }}"
        );
        let config = weir_config::load(&text, "weir.toml").unwrap();
        let Some(Authentication::Jwt(jwt)) = &config.sites[0].authentication else {
            panic!("no jwt");
        };
        let issuers = Issuers::new(Default::default(), || ());
        let verifier = TokenVerifier::new(jwt, &issuers);
        let (_, keys) = issuers.fetched().remove(0);
        let mut checks = TokenChecks::new(1);
        let check = |checks: &mut TokenChecks, number: u64, turn| {
            let token = TokenKey(number as u8).token(serde_json::json!({}));
            let request = TokenRequest {
                id: (Key::new(0, 0), number),
                client: None,
                turn,
            };
            let result = checks.check(&verifier, token.as_bytes(), request, 0)?;
            Some((number, matches!(result, AuthResult::Admitted(_))))
        };

        // The issuer publishes one key in each fetch. The tokens arrive during the first.
        let mut results = Vec::new();
        for fetch in 1..=2 {
            let now = 2_000_000 * u64::from(fetch);
            assert!(keys.begin_fetch(now));
            if fetch == 1 {
                assert!((1..=3).all(|number| check(&mut checks, number, None).is_none()));
            }
            keys.end_fetch(Ok(KeySet::parse(&TokenKey(fetch).key_set()).unwrap()), now);
            checks.begin_turn();
            while let Some(((_, number), turn)) = checks.next() {
                results.extend(check(&mut checks, number, Some(turn)));
            }
        }
        assert_eq!(results, [(1, true), (2, true), (3, false)]);
    }

    #[test]
    fn token_waits_for_every_source_of_its_issuer_even_if_its_key_has_an_old_id() {
        let table =
            |source| format!("[[site.jwt]]\nissuer = '{ISSUER}'\naudience = 'shop'\n{source}\n");
        let old = TokenKey(1).key_set();
        let sources = [
            &*format!("keys = '{old}'"),
            "keys_url = 'https://a/1'",
            "keys_url = 'https://a/2'",
        ]
        .map(str::to_owned);
        let text = format!(
            "[[site]]\nbackends = '10.0.0.1:80'\n{}",
            sources.map(table).concat()
        );
        let config = weir_config::load(&text, "weir.toml").unwrap();
        let Some(Authentication::Jwt(jwt)) = &config.sites[0].authentication else {
            panic!("no jwt");
        };
        let issuers = Issuers::new(Default::default(), || ());
        let verifier = TokenVerifier::new(jwt, &issuers);
        let fetched = issuers.fetched();
        for (_, keys) in &fetched {
            keys.end_fetch(Ok(KeySet::parse(&old).unwrap()), 0);
        }

        let mut checks = TokenChecks::new(1);
        let token = TokenKey(2).token_with(serde_json::json!({"kid": "1"}), serde_json::json!({}));
        let request = TokenRequest {
            id: (Key::new(0, 0), 0),
            client: None,
            turn: None,
        };
        assert!(
            checks
                .check(&verifier, token.as_bytes(), request, 0)
                .is_none()
        );
        for (_, keys) in &fetched {
            checks.begin_turn();
            assert!(checks.next().is_none() && keys.begin_fetch(2_000_000));
            keys.end_fetch(Ok(KeySet::parse(&old).unwrap()), 2_000_000);
        }
        checks.begin_turn();
        assert!(checks.next().is_some());
    }
}
