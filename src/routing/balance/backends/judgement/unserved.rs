//! The clients that a partly ejected backend has not served.
//!
//! A few addresses can make a backend look broken in a quiet URL class. That is harmless to
//! requests that may go anywhere, but not to sessions. So a session stays until its own client is
//! among these, or until they are many and the backend serves nothing. The ejection is then total.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::backends::availability::ClientMark;

const WORDS: usize = 32;

/// Number of clients from which a backend that serves nothing loses all its sessions.
const MANY: u32 = 12;

/// A set of clients with a fixed size. Each member also stands for one in 2,048 of the others.
#[derive(Default)]
pub(super) struct UnservedClients([AtomicU64; WORDS]);

impl UnservedClients {
    pub(super) fn insert(&self, client: ClientMark) {
        let (word, bit) = self.position(client);
        word.fetch_or(bit, Relaxed);
    }

    pub(super) fn contains(&self, client: ClientMark) -> bool {
        let (word, bit) = self.position(client);
        word.load(Relaxed) & bit != 0
    }

    pub(super) fn are_many(&self) -> bool {
        let counts = self.0.iter().map(|word| word.load(Relaxed).count_ones());
        counts.sum::<u32>() >= MANY
    }

    pub(super) fn clear(&self) {
        self.0.iter().for_each(|word| word.store(0, Relaxed));
    }

    fn position(&self, client: ClientMark) -> (&AtomicU64, u64) {
        let bucket = client.bucket(WORDS * 64);
        (&self.0[bucket / 64], 1 << (bucket % 64))
    }
}
