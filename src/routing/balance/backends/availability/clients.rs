//! Which clients saw the failures of a backend.
//!
//! Any client can ask for a URL that fails, and send it to one backend as often as it wants. So the
//! failures of a few clients show nothing about the backend. Clients are remembered only when they
//! see a failure, which costs successful requests nothing.

use std::net::SocketAddr;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use weir_hashing::hash_key;

use crate::admission::client_limits::hash_of_customer;

/// Number of clients whose failures are counted separately.
const KNOWN: usize = 7;

/// The lower half of a word, which holds the number of failures. The upper half marks the client.
const COUNT: u32 = 0xffff;

/// A part of the hash of a client's address; 0 if that is unknown. An IPv6 network that one
/// customer can have is one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientMark(u16);

impl From<Option<SocketAddr>> for ClientMark {
    fn from(address: Option<SocketAddr>) -> ClientMark {
        let hash = address.map(|address| hash_of_customer(0, address.ip()));
        ClientMark(hash.map_or(0, |hash| hash as u16 | 1))
    }
}

impl ClientMark {
    /// Returns its position among `count` counters over which clients are spread.
    #[must_use]
    pub fn bucket(self, count: usize) -> usize {
        usize::from(self.0 >> 1) % count
    }

    pub(crate) fn bits(self) -> u16 {
        self.0
    }

    fn is_unknown(self) -> bool {
        self.0 == 0
    }
}

impl From<u64> for ClientMark {
    /// Returns the mark of a client with this number, in simulations.
    fn from(number: u64) -> ClientMark {
        ClientMark(hash_key(0, &number.to_le_bytes()) as u16 | 1)
    }
}

/// The number of failures that each client saw.
#[derive(Default)]
pub(super) struct FailingClients {
    known: [AtomicU32; KNOWN],
    /// The failures of all further clients.
    others: AtomicU32,
}

impl FailingClients {
    /// Counts a failure. An unknown client does not count: the kernel forgets the address of one
    /// that has left, which must not make it another client.
    pub(super) fn add(&self, client: ClientMark) {
        if client.is_unknown() {
            return;
        }
        let mark = u32::from(client.0) << 16;
        let is_known = self.known.iter().any(|word| {
            let counted = word.fetch_update(Relaxed, Relaxed, |word| match word {
                0 => Some(mark | 1),
                word if word & !COUNT != mark => None,
                word if word & COUNT == COUNT => Some(word),
                word => Some(word + 1),
            });
            counted.is_ok()
        });
        if !is_known {
            self.others.fetch_add(1, Relaxed);
        }
    }

    /// Returns the number of failures, without those of the `few` clients that saw most.
    pub(super) fn without(&self, few: usize) -> u32 {
        let rest = self.counts().into_iter().skip(few);
        self.others.load(Relaxed).saturating_add(rest.sum())
    }

    pub(super) fn clear(&self) {
        let words = self.known.iter().chain([&self.others]);
        words.for_each(|word| word.store(0, Relaxed));
    }

    /// Returns the failures of each known client, the highest number first.
    fn counts(&self) -> [u32; KNOWN] {
        let mut counts = self.known.each_ref().map(|word| word.load(Relaxed) & COUNT);
        counts.sort_unstable_by(|a, b| b.cmp(a));
        counts
    }
}
