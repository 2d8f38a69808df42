//! The clients that a suspended backend has failed.
//!
//! A few addresses can make a backend look broken in a quiet URL class. That is harmless to
//! requests that may go anywhere, but not to sessions. So a session stays until its own client is
//! among the victims, or until the backend has failed many and serves nobody.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use crate::backends::availability::ClientMark;

const WORDS: usize = 32;

/// Number of victims from which a backend that serves nothing loses all its sessions.
const MANY: u32 = 12;

/// A set of clients with a fixed size. Each member also stands for one in 2,048 of the others.
#[derive(Default)]
pub(super) struct Victims {
    words: [AtomicU64; WORDS],
    has_all: AtomicBool,
}

impl Victims {
    pub(super) fn insert(&self, client: ClientMark) {
        let (word, bit) = self.position(client);
        word.fetch_or(bit, Relaxed);
    }

    pub(super) fn contains(&self, client: ClientMark) -> bool {
        let (word, bit) = self.position(client);
        self.has_all.load(Relaxed) || word.load(Relaxed) & bit != 0
    }

    pub(super) fn are_many(&self) -> bool {
        let counts = self
            .words
            .iter()
            .map(|word| word.load(Relaxed).count_ones());
        counts.sum::<u32>() >= MANY
    }

    /// Sets whether every client counts as a victim.
    pub(super) fn set_all(&self, has_all: bool) {
        self.has_all.store(has_all, Relaxed);
    }

    pub(super) fn clear(&self) {
        self.set_all(false);
        self.words.iter().for_each(|word| word.store(0, Relaxed));
    }

    fn position(&self, client: ClientMark) -> (&AtomicU64, u64) {
        let bucket = client.bucket(WORDS * 64);
        (&self.words[bucket / 64], 1 << (bucket % 64))
    }
}
