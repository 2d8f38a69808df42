//! Verifies passwords against the hashes that htpasswd writes: bcrypt, SHA-crypt or MD5-crypt.
//!
//! A hash takes up to a second, so passwords wait for their turn. Requests with the same password
//! wait for one hash. Each client may have only a few passwords waiting, so that a client that
//! tries many does not keep out the others.
//!
//! Wrong passwords lock out one user name at their source address, not every client behind that
//! address. An address that tries many names is slowed down instead: after many wrong passwords,
//! each further one is delayed before it is hashed. Correct passwords are cached, so users at that
//! address see only one slow response. A limit for the whole address was rejected, because one
//! client behind a NAT could lock out all the others.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use sha_crypt::{PasswordVerifier as _, ShaCrypt};
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use weir_balance::admission::access::Denial;
use weir_balance::admission::authentication::{
    AuthResult, AuthRules, Credentials, PasswordAttempt, PasswordCache, PasswordId,
};
use weir_balance::admission::client_limits::hash_of_customer;

use super::md5_crypt;

/// Maximum number of passwords that a queue hashes at one time, so that the workers keep most of
/// the CPUs.
pub(super) const HASHES_MAX: usize = 2;

/// Maximum number of passwords that are being hashed or are waiting to be hashed, and of requests
/// that wait for one of them.
const WAITING_MAX: usize = 128;

/// Maximum number of waiting passwords that one client was the first to send, once half of the
/// places are taken. Before that there is no limit, because many users may share an address.
const WAITING_OF_CLIENT_MAX: usize = 2;

/// The most work for a hash in each queue but the last: about 0.1 and 0.4 seconds. SHA-crypt hashes
/// the password in each round, so a long one takes ten times as long.
const BCRYPT_COSTS_MAX: [u32; PasswordQueues::COUNT - 1] = [10, 12];
const SHA_ROUNDS_MAX: [u32; PasswordQueues::COUNT - 1] = [10_000, 50_000];

/// Delay before a password is checked if its client has tried many wrong ones.
const SUSPICION: Duration = Duration::from_secs(1);

/// Maximum number of passwords that wait for that reason.
const SUSPECTED_MAX: usize = 1024;

/// The passwords that are being hashed or are waiting to be hashed. Each has the hash of the client
/// that sent it first, and the result: whether the password is right.
type WaitingPasswords = BTreeMap<PasswordId, (u64, Arc<OnceCell<bool>>)>;

/// Queues for hashes of similar cost, so that a site with slow hashes cannot keep the users of
/// other sites waiting for minutes.
pub(super) struct PasswordQueues([Passwords; PasswordQueues::COUNT]);

impl PasswordQueues {
    pub(super) const COUNT: usize = 3;

    pub(super) fn new() -> PasswordQueues {
        PasswordQueues(std::array::from_fn(|_| Passwords::new()))
    }

    pub(super) fn for_hash(&self, hash: &str) -> &Passwords {
        let parameter = hash.split('$').nth(2).unwrap_or_default();
        let (work, limits) = match parameter.strip_prefix("rounds=") {
            Some(rounds) => (rounds, SHA_ROUNDS_MAX),
            None if hash.starts_with("$2") => (parameter, BCRYPT_COSTS_MAX),
            None => return &self.0[0],
        };
        let work = work.parse().unwrap_or(u32::MAX);
        &self.0[limits.partition_point(|max| *max < work)]
    }
}

/// Verifies the passwords that clients of the node try.
pub(super) struct Passwords {
    /// Seed of the hashes of clients.
    seed: u64,
    /// The passwords that were right, so that each is hashed only once, not for every request.
    known: Mutex<PasswordCache>,
    waiting: Mutex<WaitingPasswords>,
    hashing: Semaphore,
    suspected: Semaphore,
}

impl Passwords {
    pub(super) fn new() -> Passwords {
        let seed = RandomState::new().hash_one(0);
        Passwords {
            seed,
            known: Mutex::new(PasswordCache::new(seed)),
            waiting: Mutex::default(),
            hashing: Semaphore::new(HASHES_MAX),
            suspected: Semaphore::new(SUSPECTED_MAX),
        }
    }

    /// Verifies a name and a password, which takes from a millisecond to a second.
    pub(super) async fn verify(
        &self,
        rules: Arc<AuthRules>,
        attempt: PasswordAttempt,
    ) -> AuthResult {
        let at_address = self.known().id_at_address(&rules, &attempt);
        if self.known().recall(&rules, at_address, attempt.unix_micros) {
            return rules.judge(&attempt, true);
        }
        if let Err(denial) = rules.check_attempt(&attempt) {
            return AuthResult::Denied(denial);
        }
        // In a flood, the places for waiting passwords are the limit.
        if rules.is_suspicious(&attempt)
            && let Ok(_place) = self.suspected.try_acquire()
        {
            sleep(SUSPICION).await;
        }
        let id = self.known().password_id(&rules, &attempt.credentials);
        let result = match self.result_cell(id, hash_of_customer(self.seed, attempt.client)) {
            Ok(result) => result,
            Err(rejection) => return rejection,
        };
        let hash = async || {
            let is_right = self.hash(&rules, &attempt, id).await;
            self.waiting().remove(&id);
            is_right
        };
        let is_right = match result.get_or_try_init(hash).await {
            Ok(is_right) => is_right,
            Err(rejection) => return rejection,
        };
        // The client may have been locked out while it waited for the hash of another request.
        if let Err(denial) = rules.check_attempt(&attempt) {
            return AuthResult::Denied(denial);
        }
        if *is_right {
            self.known().insert(&rules, id, attempt.unix_micros);
            self.known().insert(&rules, at_address, attempt.unix_micros);
        }
        rules.judge(&attempt, *is_right)
    }

    /// Returns where the result for a password will be, or the response to the client if the
    /// password or the request may not wait.
    fn result_cell(&self, id: PasswordId, client: u64) -> Result<Arc<OnceCell<bool>>, AuthResult> {
        let mut waiting = self.waiting();
        let for_client = waiting.values().filter(|(first, _)| *first == client);
        let is_full = match waiting.get(&id) {
            Some((_, result)) => Arc::strong_count(result) > WAITING_MAX,
            None if waiting.len() >= WAITING_MAX / 2
                && for_client.count() >= WAITING_OF_CLIENT_MAX =>
            {
                return Err(AuthResult::Denied(Denial::Rate(1)));
            }
            None => waiting.len() >= WAITING_MAX,
        };
        if is_full {
            return Err(AuthResult::Failed);
        }
        let (_, result) = waiting
            .entry(id)
            .or_insert_with(|| (client, Arc::default()));
        Ok(Arc::clone(result))
    }

    /// Hashes a password when it is its turn. Returns whether it is right, or the response if the
    /// client has sent too many wrong ones meanwhile.
    async fn hash(
        &self,
        rules: &Arc<AuthRules>,
        attempt: &PasswordAttempt,
        id: PasswordId,
    ) -> Result<bool, AuthResult> {
        let turn = self.hashing.acquire().await;
        let _turn = turn.map_err(|_| AuthResult::Failed)?;
        rules.check_attempt(attempt).map_err(AuthResult::Denied)?;
        // A password that was right at another address saves the hash, but not the wait for it.
        // Otherwise a client could try many at once and see which one returns first.
        if self.known().recall(rules, id, attempt.unix_micros) {
            return Ok(true);
        }
        let rules = Arc::clone(rules);
        let credentials = attempt.credentials.clone();
        let hashed = spawn_blocking(move || is_user(&rules, &credentials)).await;
        hashed.map_err(|_| AuthResult::Failed)
    }

    fn known(&self) -> MutexGuard<'_, PasswordCache> {
        self.known.lock()
    }

    fn waiting(&self) -> MutexGuard<'_, WaitingPasswords> {
        self.waiting.lock()
    }
}

/// Reports whether this is the name and the password of a user. An unknown name takes as long as a
/// wrong password.
fn is_user(rules: &AuthRules, credentials: &Credentials) -> bool {
    let (hash, is_known) = rules.password_hash(&credentials.name);
    is_right(&credentials.password, hash) && is_known
}

fn is_right(password: &[u8], hash: &str) -> bool {
    if hash.starts_with("$2") {
        bcrypt::verify(password, hash).unwrap_or(false)
    } else if hash.starts_with("$apr1$") || hash.starts_with("$1$") {
        md5_crypt::verify(password, hash)
    } else {
        ShaCrypt::default().verify_password(password, hash).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use weir_balance::admission::client_limits::ClientLimits;
    use weir_config::{Authentication, BasicAuth, Secret};

    const HASH: &str = "$2b$04$abcdefghijklmnopqrstuu/LVz6MZlItEy42I2juLihZ66HnQx/cy";

    fn attempt(host: u8, password: &str) -> PasswordAttempt {
        PasswordAttempt {
            credentials: Credentials {
                name: "alice".to_owned(),
                password: password.as_bytes().to_vec(),
            },
            client: [192, 0, 2, host].into(),
            unix_micros: 1_000_000_000_000,
        }
    }

    fn rules() -> Arc<AuthRules> {
        let basic = BasicAuth {
            users: Secret(format!("alice:{HASH}").into()),
            attempts_max: 2,
            ..BasicAuth::default()
        };
        let limits = Arc::new(ClientLimits::new(1));
        Arc::new(AuthRules::new(
            &Authentication::Basic(basic),
            &limits,
            &Default::default(),
        ))
    }

    #[tokio::test]
    async fn only_wrong_passwords_use_up_the_attempts() {
        let (passwords, rules) = (Passwords::new(), rules());
        for (password, expected) in [
            ("open sesame", "Admitted"),
            ("a", "Rejected"),
            ("open sesame", "Admitted"),
            ("b", "Rejected"),
            ("c", "Denied"),
            ("open sesame", "Admitted"),
        ] {
            let result = passwords.verify(Arc::clone(&rules), attempt(1, password));
            let result = format!("{:?}", result.await);
            assert!(result.starts_with(expected), "{password}: {result}");
        }
    }

    #[tokio::test]
    async fn locked_out_client_is_denied_the_password_that_another_address_has_used() {
        let passwords = Passwords::new();
        let rules = rules();
        for (host, password, expected) in [
            (1, "open sesame", "Admitted"),
            (2, "a", "Rejected"),
            (2, "b", "Rejected"),
            (2, "c", "Denied"),
            (2, "open sesame", "Denied"),
            (3, "open sesame", "Admitted"),
        ] {
            let result = passwords.verify(Arc::clone(&rules), attempt(host, password));
            let result = format!("{:?}", result.await);
            assert!(result.starts_with(expected), "{host} {password}: {result}");
        }
    }

    #[tokio::test]
    async fn password_that_another_address_has_used_waits_like_a_wrong_one() {
        let node = (Arc::new(Passwords::new()), rules());
        let first = attempt(1, "open sesame");
        node.0.verify(Arc::clone(&node.1), first).await;
        let _busy = node.0.hashing.acquire_many(HASHES_MAX as u32).await;
        assert!(try_at_once(&node, 1, "open sesame").await.is_some());
        assert!(try_at_once(&node, 2, "open sesame").await.is_none());
    }

    #[tokio::test]
    async fn wrong_passwords_lock_out_a_name_and_delay_others_at_its_address() {
        let (passwords, rules) = (Passwords::new(), rules());
        let verify = async |name: &str, password: &str| {
            let mut attempt = attempt(1, password);
            attempt.credentials.name = name.to_owned();
            let began = Instant::now();
            let result = passwords.verify(Arc::clone(&rules), attempt).await;
            (format!("{result:?}"), began.elapsed() >= SUSPICION)
        };
        for (name, password, expected, is_delayed) in [
            ("bob", "a", "Rejected", false),
            ("bob", "b", "Rejected", false),
            ("bob", "c", "Denied", false),
            ("alice", "open sesame", "Admitted", true),
            ("alice", "open sesame", "Admitted", false),
        ] {
            let (result, was_delayed) = verify(name, password).await;
            assert!(result.starts_with(expected), "{name} {password}: {result}");
            assert_eq!(was_delayed, is_delayed, "{name} {password}");
        }
    }

    /// Starts to verify a password of client `host`. Returns the result if there is one at once.
    async fn try_at_once(
        (passwords, rules): &(Arc<Passwords>, Arc<AuthRules>),
        host: u8,
        password: &str,
    ) -> Option<AuthResult> {
        let (passwords, rules) = (Arc::clone(passwords), Arc::clone(rules));
        let attempt = attempt(host, password);
        let task = tokio::spawn(async move { passwords.verify(rules, attempt).await });
        tokio::task::yield_now().await;
        if task.is_finished() {
            task.await.ok()
        } else {
            None
        }
    }

    #[tokio::test]
    async fn client_leaves_half_of_the_places_to_others() {
        let node = (Arc::new(Passwords::new()), rules());
        let busy = node.0.hashing.acquire_many(HASHES_MAX as u32).await;
        for number in (0..WAITING_MAX / 2).chain(0..9) {
            assert!(try_at_once(&node, 0, &number.to_string()).await.is_none());
        }
        let result = try_at_once(&node, 0, "c").await;
        assert!(matches!(result, Some(AuthResult::Denied(Denial::Rate(1)))));
        for number in WAITING_MAX / 2..WAITING_MAX {
            let result = try_at_once(&node, number as u8 / 2, &number.to_string()).await;
            assert!(result.is_none(), "{number}: {result:?}");
        }
        let result = try_at_once(&node, 100, "c").await;
        assert!(matches!(result, Some(AuthResult::Failed)));
        drop(busy);
        while !node.0.waiting().is_empty() {
            sleep(Duration::from_millis(1)).await;
        }
        let result = try_at_once(&node, 100, "c").await;
        assert!(!matches!(result, Some(AuthResult::Failed)), "{result:?}");
    }

    #[tokio::test]
    async fn requests_with_the_same_password_wait_for_one_hash() {
        let node = (Arc::new(Passwords::new()), rules());
        let busy = node.0.hashing.acquire_many(HASHES_MAX as u32).await;
        let verify = |host| {
            let (passwords, rules) = (Arc::clone(&node.0), Arc::clone(&node.1));
            tokio::spawn(async move { passwords.verify(rules, attempt(host, "open sesame")).await })
        };
        let waiting: Vec<_> = (0..WAITING_MAX)
            .map(|number| verify(number as u8 % 9))
            .collect();
        let result = verify(0).await.unwrap();
        assert!(matches!(result, AuthResult::Failed));
        assert_eq!(node.0.waiting().len(), 1);
        drop(busy);
        for result in waiting {
            assert!(matches!(result.await, Ok(AuthResult::Admitted(_))));
        }
    }

    #[test]
    fn slow_hashes_wait_apart_from_quick_ones() {
        let queues = PasswordQueues::new();
        for (hash, queue) in [
            ("$2y$10$x", 0),
            ("$2y$12$x", 1),
            ("$2y$13$x", 2),
            ("$6$12345678$x", 0),
            ("$6$rounds=656000$x", 2),
        ] {
            let is_expected = std::ptr::eq(queues.for_hash(hash), &raw const queues.0[queue]);
            assert!(is_expected, "{hash}");
        }
    }

    #[test]
    fn hashes_of_htpasswd_are_verified() {
        for hash in [
            "$2b$04$abcdefghijklmnopqrstuu/LVz6MZlItEy42I2juLihZ66HnQx/cy",
            "$2y$04$abcdefghijklmnopqrstuu/LVz6MZlItEy42I2juLihZ66HnQx/cy",
            "$apr1$saltsalt$HIDXe7D36X22w1CH4M1cQ.",
            "$1$salt$F/1p4euZe7FzHhgkm6r8e0",
            "$5$saltsalt$yrhPKxCqiWcCE9h0g86j6Ugz7SDFdFm.BjU.d8RaQnC",
            "$5$rounds=1000$saltsalt$nKsyTQBmKz4GdCft0Sv/FbzLiu0y3wFdEXOzudLQLJ5",
            "$6$saltsalt$e/5XKibXPLqVcfjpD.ouauaJrAOL5V0uo80Lt7n7EbRdRiCx3HbQ90yjOHr.G0T.\
             mx79PEMRy8nmtr0qSYhQp1",
        ] {
            assert!(is_right(b"open sesame", hash), "{hash}");
            assert!(!is_right(b"open sesam", hash), "{hash}");
        }
        assert!(!is_right(b"", ""));
    }
}
