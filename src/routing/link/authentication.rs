//! The verification of passwords for the workers. A worker asks whether a request may pass, and
//! later gets the result from another thread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

use parking_lot::Mutex;
use weir_balance::admission::authentication::{AuthResult, AuthRules, PasswordAttempt};
use weir_base::slab::Key;

/// Responds to the questions of all workers.
pub trait Authenticator: Send + Sync {
    /// Takes a question; returns false if there are too many.
    fn ask(&self, question: AuthQuestion) -> bool;
}

/// A question about one request.
pub struct AuthQuestion {
    pub rules: Arc<AuthRules>,
    pub attempt: PasswordAttempt,
    pub replies: AuthReplies,
    pub id: AuthId,
}

/// The client that a question is about, and the number of the question.
pub type AuthId = (Key, u64);

/// The results for one worker. A clone is the same list.
#[derive(Clone)]
pub struct AuthReplies(Arc<ReplyList>);

struct ReplyList {
    results: Mutex<VecDeque<(AuthId, AuthResult)>>,
    waker: Waker,
}

impl AuthReplies {
    /// Creates an empty list; `waker` wakes the worker.
    #[must_use]
    pub fn new(waker: Waker) -> AuthReplies {
        let results = Mutex::default();
        AuthReplies(Arc::new(ReplyList { results, waker }))
    }

    /// Adds the result of a question, and wakes the worker.
    pub fn push(&self, id: AuthId, result: AuthResult) {
        self.0.results.lock().push_back((id, result));
        self.0.waker.wake_by_ref();
    }

    /// Removes and returns the first result.
    #[must_use]
    pub fn pop(&self) -> Option<(AuthId, AuthResult)> {
        self.0.results.lock().pop_front()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.results.lock().is_empty()
    }
}
