//! Logs wrong tokens, and limits how many a client can try.
//!
//! Only different tokens count: a script that repeats an outdated one learns nothing, and must not
//! lock out the others at its address.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::ClientAddress;

/// Maximum number of wrong tokens of one client in each period.
const GUESSES_MAX: usize = 10;
pub(super) const PERIOD: Duration = Duration::from_secs(60);

/// Maximum number of clients that are counted separately. All further ones count as one.
const CLIENTS_MAX: usize = 256;

/// The failures of the current period.
#[derive(Debug, Default)]
pub(super) struct FailedLogins {
    until: Option<Instant>,
    /// The hashes of the wrong tokens of each network.
    guesses: BTreeMap<Option<IpAddr>, BTreeSet<u64>>,
    hasher: RandomState,
}

impl FailedLogins {
    pub(super) fn is_blocked(&self, client: ClientAddress, now: Instant) -> bool {
        let guesses = self.guesses.get(&self.key(client));
        self.until.is_some_and(|until| now < until)
            && guesses.is_some_and(|guesses| guesses.len() >= GUESSES_MAX)
    }

    /// Records the wrong token of a client that is not blocked.
    pub(super) fn record(&mut self, client: ClientAddress, secret: &str, now: Instant) {
        if self.until.is_none_or(|until| now >= until) {
            self.until = Some(now + PERIOD);
            self.guesses.clear();
        }
        let guesses = self.guesses.entry(self.key(client)).or_default();
        if !guesses.insert(self.hasher.hash_one(secret)) {
            return;
        }
        let client = client.0.map(tracing::field::display);
        match guesses.len() {
            1 => tracing::warn!(client, "failed login at the admin address: wrong token"),
            GUESSES_MAX => tracing::warn!(
                client,
                "{GUESSES_MAX} failed logins at the admin address: further ones get 429 for up to \
                 a minute"
            ),
            _ => {}
        }
    }

    fn key(&self, client: ClientAddress) -> Option<IpAddr> {
        let network = client.network();
        if self.guesses.len() < CLIENTS_MAX || self.guesses.contains_key(&network) {
            network
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn client(number: u32) -> ClientAddress {
        ClientAddress(Some(Ipv4Addr::from_bits(number).into()))
    }

    #[test]
    fn different_wrong_tokens_block_their_client_for_one_period() {
        let now = Instant::now();
        let mut failed = FailedLogins::default();
        for guess in 0..GUESSES_MAX {
            failed.record(client(1), &guess.to_string(), now);
            failed.record(client(2), "outdated", now);
        }
        assert!(failed.is_blocked(client(1), now));
        assert!(!failed.is_blocked(client(2), now));
        assert!(!failed.is_blocked(client(1), now + PERIOD));
    }

    #[test]
    fn clients_beyond_the_table_share_one_limit() {
        let now = Instant::now();
        let mut failed = FailedLogins::default();
        for number in 0..(CLIENTS_MAX + GUESSES_MAX) as u32 {
            failed.record(client(number), &number.to_string(), now);
        }
        assert_eq!(failed.guesses.len(), CLIENTS_MAX + 1);
        assert!(failed.is_blocked(client(9999), now));
    }
}
