//! The busiest clients, paths, hosts and backends, counted in bounded memory.
//!
//! Each worker counts its finished requests in [`TopCounts`] of its own. Every few seconds the
//! control thread takes them, and adds them to the [`TopHistory`] of the node.

pub mod path;
pub mod shard_keys;
mod sketch;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use weir_base::address::ShownClient;
use weir_base::client::ClientPrefix;
use weir_base::id::BackendSlot;
use weir_state::RequestSums;

use self::path::without_ids;
pub use self::sketch::{ENTRIES_MAX, KEY_BYTES_MAX, Sketch, SketchSummary};

/// Number of complete minutes that a node remembers.
pub const MINUTES_MAX: usize = 5;

/// The kinds of keys that are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopKind {
    Client,
    Path,
    Host,
    Backend,
    /// Requests that a rate limit has rejected, by [`LimitedClient`].
    Limited,
}

const KINDS: usize = TopKind::Limited as usize + 1;

/// The counts of one worker since they were last taken.
pub struct TopCounts([Sketch; KINDS]);

/// Counts that were taken from a worker, or those of one minute.
#[derive(Default)]
pub struct TakenCounts([SketchSummary; KINDS]);

impl TopCounts {
    /// Allocates all memory that counting will need. Clients must not know `seed`.
    #[must_use]
    pub fn new(seed: u64) -> TopCounts {
        TopCounts(std::array::from_fn(|_| Sketch::new(seed)))
    }

    #[inline]
    pub fn count_client(&mut self, client: IpAddr, sums: RequestSums) {
        self.0[TopKind::Client as usize].count(&client_key(client), sums);
    }

    /// Counts a request for its host and its path. `target` may have a query.
    #[inline]
    pub fn count_url(&mut self, host: &[u8], target: &[u8], sums: RequestSums) {
        let mut room = [0; KEY_BYTES_MAX];
        self.0[TopKind::Path as usize].count(without_ids(target, &mut room), sums);
        let lower = &mut room[..host.len().min(KEY_BYTES_MAX)];
        for (to, from) in lower.iter_mut().zip(host) {
            *to = from.to_ascii_lowercase();
        }
        self.0[TopKind::Host as usize].count(lower, sums);
    }

    /// Counts a request for its backend. `identity` is a hash of the backend's name, so that the
    /// next backend in the slot does not inherit its requests.
    #[inline]
    pub fn count_backend(&mut self, slot: BackendSlot, identity: u64, sums: RequestSums) {
        self.0[TopKind::Backend as usize].count(&backend_key(slot, identity), sums);
    }

    /// Counts a request that a rate limit has rejected.
    pub fn count_limited(&mut self, limited: LimitedClient) {
        let mut key = [0; 32];
        key[..16].copy_from_slice(&client_key(limited.client));
        key[16..24].copy_from_slice(&limited.limit.to_le_bytes());
        key[24..].copy_from_slice(&limited.counter.to_le_bytes());
        let one = RequestSums {
            requests: 1,
            ..RequestSums::default()
        };
        self.0[TopKind::Limited as usize].count(&key, one);
    }

    /// Returns the counts and starts over with a new seed.
    pub fn take(&mut self, seed: u64) -> TakenCounts {
        TakenCounts(self.0.each_mut().map(|sketch| sketch.take(seed)))
    }
}

/// A client that a rate limit has rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitedClient {
    pub client: IpAddr,
    /// Identifies the limit.
    pub limit: u64,
    /// The hash by which the limit counts the client: of its address, or of its key.
    pub counter: u64,
}

impl LimitedClient {
    /// Reads a key of [`TopKind::Limited`].
    #[must_use]
    pub fn from_key(key: &[u8]) -> Option<LimitedClient> {
        let (client, rest) = key.split_at_checked(16)?;
        let (limit, counter) = rest.split_first_chunk()?;
        Some(LimitedClient {
            client: client_of_key(client)?,
            limit: u64::from_le_bytes(*limit),
            counter: u64::from_le_bytes(counter.try_into().ok()?),
        })
    }
}

/// Returns the key of a client. The last 64 bits of an IPv6 address do not count, because the
/// client can choose them.
#[inline]
#[must_use]
pub fn client_key(client: IpAddr) -> [u8; 16] {
    match ClientPrefix::subnet(client).first_address() {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

/// Reads a key of [`TopKind::Client`].
#[must_use]
pub fn client_of_key(key: &[u8]) -> Option<IpAddr> {
    let octets: [u8; 16] = key.try_into().ok()?;
    Some(Ipv6Addr::from(octets).to_canonical())
}

/// Formats a client as it is counted: an IPv4 address, or an IPv6 network.
#[must_use]
pub fn client_name(client: IpAddr) -> String {
    match client.to_canonical() {
        IpAddr::V4(_) => ShownClient(client.to_canonical()).to_string(),
        IpAddr::V6(_) => format!("{}/64", Ipv6Addr::from(client_key(client))),
    }
}

/// Returns the key of a backend.
#[inline]
#[must_use]
pub fn backend_key(slot: BackendSlot, identity: u64) -> [u8; 16] {
    (u128::from(identity) << 64 | u128::from(slot.0)).to_le_bytes()
}

/// The counts of all workers in the last minutes.
pub struct TopHistory {
    /// The minute in progress, and when it began.
    current: TopCounts,
    began: Duration,
    /// Earlier minutes with their beginnings, the newest first.
    minutes: VecDeque<(Duration, TakenCounts)>,
    seed: u64,
}

impl TopHistory {
    /// Creates an empty history. All its times are measured from the same moment.
    #[must_use]
    pub fn new(seed: u64, now: Duration) -> TopHistory {
        TopHistory {
            current: TopCounts::new(seed),
            began: now,
            minutes: VecDeque::new(),
            seed,
        }
    }

    /// Adds what workers have counted until now.
    pub fn add<'t>(&mut self, taken: impl Iterator<Item = &'t TakenCounts>, now: Duration) {
        for counts in taken {
            for (sketch, summary) in self.current.0.iter_mut().zip(&counts.0) {
                sketch.merge(summary);
            }
        }
        if now.saturating_sub(self.began) >= Duration::from_secs(60) {
            self.current.0.iter_mut().for_each(Sketch::shrink);
            self.minutes.truncate(MINUTES_MAX - 1);
            let minute = (self.began, self.current.take(self.seed));
            self.minutes.push_front(minute);
            self.began = now;
        }
    }

    /// Returns the counts of the minute in progress and of this number of minutes before it.
    #[must_use]
    pub fn summary(&self, kind: TopKind, minutes: usize) -> SketchSummary {
        let mut all = Sketch::new(self.seed);
        all.merge(self.current.0[kind as usize].summary());
        for (_, counts) in self.minutes.iter().take(minutes) {
            all.merge(&counts.0[kind as usize]);
        }
        all.take(self.seed)
    }

    /// Returns the beginning of the time that [`TopHistory::summary`] covers.
    #[must_use]
    pub fn since(&self, minutes: usize) -> Duration {
        let oldest = self.minutes.iter().take(minutes).next_back();
        oldest.map_or(self.began, |(began, _)| *began)
    }
}
