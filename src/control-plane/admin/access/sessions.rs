//! The tokens in effect, the sessions of the dashboard, and links that log in once.
//!
//! Sessions and links are kept in memory, limited in number and time, and end with their token. A
//! user who has too many loses the oldest, so that a login always succeeds and ends no session of
//! another user.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::failed_logins::FailedLogins;
use super::token::{Token, random_token, same};
use super::{AccessRejection, ApiUser, TOO_MANY_FAILURES, WRONG_TOKEN};
use crate::ClientAddress;

const SESSIONS_MAX: usize = 64;

const SESSION_LIFE: Duration = Duration::from_secs(12 * 60 * 60);

const LINKS_MAX: usize = 16;
const LINK_LIFE: Duration = Duration::from_secs(60 * 60);

/// Sessions and login links of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sessions(Arc<Mutex<LoginSecrets>>);

#[derive(Debug, Default)]
struct LoginSecrets {
    tokens: Vec<UserToken>,
    failed: FailedLogins,
    links: Secrets<LINKS_MAX>,
    sessions: Secrets<SESSIONS_MAX>,
}

#[derive(Debug, PartialEq)]
pub(super) struct UserToken {
    pub(super) user: ApiUser,
    pub(super) token: Token,
}

impl Sessions {
    /// Replaces the tokens. Ends the sessions and links of each user whose token or role changes.
    pub(super) fn set_tokens(&self, tokens: Vec<UserToken>) {
        self.with(|known, _| {
            for ended in known.tokens.iter().filter(|old| !tokens.contains(old)) {
                let user = &*ended.user.name;
                tracing::info!(
                    user,
                    "a token or its role has changed, its sessions have ended"
                );
                known
                    .sessions
                    .0
                    .retain(|session| session.user != ended.user);
                known.links.0.retain(|link| link.user != ended.user);
            }
            known.tokens = tokens;
        });
    }

    pub(super) fn main_token(&self) -> Option<Token> {
        self.with(|known, _| {
            let main = known
                .tokens
                .iter()
                .find(|known| known.user == ApiUser::main())?;
            Some(main.token.clone())
        })
    }

    /// Returns the user of a token or a session.
    ///
    /// While a client is blocked, a short token is rejected even if it is right, or guessing could
    /// go on. Long tokens and sessions cannot be guessed, so their users are never locked out.
    pub(super) fn identify(
        &self,
        secret: &str,
        client: ClientAddress,
    ) -> Result<ApiUser, AccessRejection> {
        self.with(|known, now| {
            if let Some(at) = known.sessions.find(secret, now) {
                return Ok(ApiUser {
                    is_session: true,
                    ..known.sessions.0[at].user.clone()
                });
            }
            let is_remote = client.0.is_some();
            let is_blocked = is_remote && known.failed.is_blocked(client, now);
            let found = known
                .tokens
                .iter()
                .find(|known| known.token.is(secret.as_bytes()));
            if let Some(found) = found
                && !(is_blocked && found.token.is_short())
            {
                return Ok(found.user.clone());
            }
            if is_blocked {
                return Err(TOO_MANY_FAILURES);
            }
            if is_remote && known.links.find(secret, now).is_none() {
                known.failed.record(client, secret, now);
            }
            Err(WRONG_TOKEN)
        })
    }

    /// Returns the path of a link that logs in once, within an hour. The code is in the fragment,
    /// which browsers do not send: the page reads it.
    ///
    /// # Errors
    /// When the kernel has no random bytes.
    pub(crate) fn link(&self) -> io::Result<String> {
        let code = random_token()?;
        let path = format!("/ui/#code={code}");
        self.with(|known, now| known.links.add(code, ApiUser::main(), now + LINK_LIFE));
        Ok(path)
    }

    /// Starts a session and returns its secret.
    pub(super) fn begin(&self, user: ApiUser) -> io::Result<String> {
        let secret = random_token()?;
        let kept = secret.clone();
        self.with(|known, now| known.sessions.add(kept, user, now + SESSION_LIFE));
        Ok(secret)
    }

    /// Consumes the code of a login link and reports whether it was valid.
    pub(super) fn redeem(&self, code: &str) -> bool {
        self.with(|known, now| {
            let found = known.links.find(code, now);
            found.map(|at| known.links.0.remove(at)).is_some()
        })
    }

    fn with<T>(&self, act: impl FnOnce(&mut LoginSecrets, Instant) -> T) -> T {
        let mut known = self.0.lock();
        act(&mut known, Instant::now())
    }
}

/// At most `MOST` secrets of each user, in the order they were added.
#[derive(Debug, Default)]
struct Secrets<const MOST: usize>(VecDeque<TemporarySecret>);

#[derive(Debug)]
struct TemporarySecret {
    secret: String,
    user: ApiUser,
    end: Instant,
}

impl<const MOST: usize> Secrets<MOST> {
    fn add(&mut self, secret: String, user: ApiUser, end: Instant) {
        let mut own = (0..self.0.len()).filter(|at| self.0[*at].user == user);
        if let Some(oldest) = own.nth_back(MOST - 1) {
            self.0.remove(oldest);
        }
        self.0.push_back(TemporarySecret { secret, user, end });
    }

    fn find(&self, secret: &str, now: Instant) -> Option<usize> {
        self.0
            .iter()
            .position(|known| now < known.end && same(secret.as_bytes(), known.secret.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_logs_in_once() {
        let sessions = Sessions::default();
        let link = sessions.link().unwrap();
        let code = link.strip_prefix("/ui/#code=").unwrap();
        assert!(!sessions.redeem("0"));
        assert!(sessions.redeem(code));
        assert!(!sessions.redeem(code));
    }

    #[test]
    fn secrets_end_with_their_time_and_the_oldest_when_there_are_too_many() {
        let now = Instant::now();
        let mut secrets = Secrets::<2>::default();
        let end = now + Duration::from_secs(1);
        for secret in ["a", "b", "c"] {
            secrets.add(secret.to_owned(), ApiUser::main(), end);
        }
        assert_eq!(secrets.find("a", now), None);
        assert_eq!(secrets.find("c", now), Some(1));
        assert_eq!(secrets.find("c", end), None);
    }
}
