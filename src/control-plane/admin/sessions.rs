//! The token in effect, the sessions of the dashboard, and links that log in once.
//!
//! Sessions and links are kept in memory, limited in number and time, and end with the token. The
//! oldest is dropped when there are too many, so that a login always succeeds.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_config::TokenSource;
use weir_control::reload::TokenHolder;

use super::token::{self, Token, random_token, same};

const SESSIONS_MAX: usize = 64;

const SESSION_LIFE: Duration = Duration::from_secs(12 * 60 * 60);

const LINKS_MAX: usize = 16;
const LINK_LIFE: Duration = Duration::from_secs(60 * 60);

/// Sessions and login links of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sessions(Arc<Mutex<LoginSecrets>>);

#[derive(Debug, Default)]
struct LoginSecrets {
    token: Option<Token>,
    links: Secrets<LINKS_MAX>,
    sessions: Secrets<SESSIONS_MAX>,
}

impl TokenHolder for Sessions {
    fn reload(&self, source: &TokenSource) -> io::Result<()> {
        let token = token::read(source)?;
        if self.with(|known, _| known.token.as_ref() != Some(&token)) {
            self.set_token(token);
            tracing::info!("the admin token has changed, all sessions have ended");
        }
        Ok(())
    }
}

impl Sessions {
    /// Replaces the token, and ends all sessions and links.
    pub(super) fn set_token(&self, token: Token) {
        self.with(|known, _| {
            *known = LoginSecrets {
                token: Some(token),
                ..LoginSecrets::default()
            };
        });
    }

    pub(super) fn is_token(&self, secret: &str) -> bool {
        self.with(|known, _| {
            known
                .token
                .as_ref()
                .is_some_and(|token| token.is(secret.as_bytes()))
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
        self.with(|known, now| known.links.add(code, now + LINK_LIFE));
        Ok(path)
    }

    /// Starts a session and returns its secret.
    pub(super) fn begin(&self) -> io::Result<String> {
        let secret = random_token()?;
        let kept = secret.clone();
        self.with(|known, now| known.sessions.add(kept, now + SESSION_LIFE));
        Ok(secret)
    }

    /// Reports whether a session has this secret.
    pub(super) fn has(&self, secret: &str) -> bool {
        self.with(|known, now| known.sessions.find(secret, now).is_some())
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

/// At most `MOST` secrets, each with its expiry time, in the order they were added.
#[derive(Debug, Default)]
struct Secrets<const MOST: usize>(VecDeque<(String, Instant)>);

impl<const MOST: usize> Secrets<MOST> {
    fn add(&mut self, secret: String, end: Instant) {
        if self.0.len() == MOST {
            self.0.pop_front();
        }
        self.0.push_back((secret, end));
    }

    fn find(&self, secret: &str, now: Instant) -> Option<usize> {
        self.0
            .iter()
            .position(|(known, end)| now < *end && same(secret.as_bytes(), known.as_bytes()))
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
            secrets.add(secret.to_owned(), end);
        }
        assert_eq!(secrets.find("a", now), None);
        assert_eq!(secrets.find("c", now), Some(1));
        assert_eq!(secrets.find("c", end), None);
    }
}
