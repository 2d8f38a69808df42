//! What the policy `prefix` knows of the caches of a group's backends.
//!
//! The [`text`] of a request is reduced to marks, and a table remembers which backends got each
//! mark. Every backend has a clock that counts the new text that it has processed. A mark expires
//! when the clock of its backend has advanced by `memory`. So the table forgets as a cache does
//! that drops what was used least recently, and there is nothing to clean up. Other nodes learn of
//! requests by [`sharing`]. The choice itself is in `policy/prefix.rs`.

pub mod sharing;
mod table;
#[cfg(test)]
mod tests;
pub mod text;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use weir_base::id::{BackendIndex, WorkerId};
use weir_config::GroupConfig;
use weir_hashing::hash_key;
use weir_telemetry::outcome::Outcome;
use weir_telemetry::prefix::PrefixStats;
use weir_telemetry::stats::PerWorker;

use self::table::{HOLDERS_MAX, ID_MAX, MarkEntry, MarkTable, STAMP_MAX};
use self::text::{BLOCK_BYTES, MarkedText, TextSource};
use super::availability::BackendAvailability;
use super::load::BackendLoad;
use crate::table::Backend;

/// Maximum number of backends for which the longest mark of a string is looked up.
const MATCHES_MAX: usize = 16;

/// Maximum number of requests of a group that wait to be reported to the other nodes.
const UNREPORTED_MAX: usize = 256;

/// One request advances the clock of its backend by `memory` divided by this at most. A megabyte of
/// an image takes far less of a cache than a megabyte of words.
const REQUEST_SHARE: u64 = 4;

/// The part of a group's knowledge that outlives its tables.
pub struct PrefixState {
    /// Allocated with the first text.
    table: OnceLock<MarkTable>,
    /// The number of the latest request with prompt text, on any node.
    requests: AtomicU64,
    /// The caches of the backends that some table has, by the hash of id and address. Workers do
    /// not use it.
    caches: Mutex<BTreeMap<u64, Weak<BackendCache>>>,
    last_id: AtomicU32,
    /// True while there are other nodes.
    is_shared: AtomicBool,
    /// The strings that the other nodes have yet to hear of, each with the id of its backend.
    unreported: Mutex<Vec<(u32, Arc<MarkedText>)>>,
    stats: PerWorker<PrefixStats>,
}

impl PrefixState {
    #[must_use]
    pub fn new(workers: usize) -> PrefixState {
        PrefixState {
            table: OnceLock::new(),
            // So a backend that has never had a request has waited for very many.
            requests: AtomicU64::new(u64::from(u32::MAX)),
            caches: Mutex::default(),
            last_id: AtomicU32::new(0),
            is_shared: AtomicBool::new(false),
            unreported: Mutex::default(),
            stats: PerWorker::new(workers),
        }
    }

    /// Returns the cache of the backend with this identity. One that no table has any more begins
    /// again with a new id, so that it inherits no marks.
    fn backend_cache(&self, identity: u64) -> Arc<BackendCache> {
        let mut caches = self.caches.lock();
        if let Some(cache) = caches.get(&identity).and_then(Weak::upgrade) {
            return cache;
        }
        let cache = Arc::new(BackendCache {
            id: self.last_id.fetch_add(1, Relaxed) % ID_MAX + 1,
            ..BackendCache::default()
        });
        caches.insert(identity, Arc::downgrade(&cache));
        cache
    }
}

/// The cache of one backend. Sizes are in bytes of text.
#[derive(Default)]
struct BackendCache {
    /// Stands for the backend in the table of marks.
    id: u32,
    /// The new text that it has processed, for any node.
    clock: AtomicU64,
    /// The part of `clock` from this node that the other nodes have yet to hear of.
    unreported: AtomicU64,
    /// The number of its outages for which `clock` was advanced.
    outages: AtomicU32,
    /// The sum of its [`UnreadPermit`]s.
    unread: AtomicU64,
    remote_unread: AtomicU64,
    remote_in_flight: AtomicU32,
    /// The number of its latest request.
    last_request: AtomicU64,
}

/// A backend of the configured group.
struct PrefixMember {
    cache: Arc<BackendCache>,
    /// Stands for the backend and its group in messages between nodes.
    key: u64,
    load: BackendLoad,
    standing: BackendAvailability,
}

/// The caches of the backends of one group, or of a subset of it, in one table.
pub struct GroupPrefixes {
    source: TextSource,
    /// The amount of text that a backend remembers, in bytes.
    memory: u64,
    state: Arc<PrefixState>,
    /// The backends of the configured group, sorted by the ids of their caches.
    members: Arc<[PrefixMember]>,
    /// The position in `members` of each backend of this group.
    positions: Box<[usize]>,
    /// The index in this group of each of the `members`.
    indices: Box<[Option<BackendIndex>]>,
}

/// The load of a backend, as far as it is not on the load board.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CacheLoad {
    /// New bytes of its requests that have no byte of a response body yet, on all nodes.
    pub(crate) unread_bytes: u64,
    /// Its requests in flight from other nodes.
    pub(crate) remote_in_flight: u32,
    /// The number of requests that other backends got since its latest.
    pub(crate) passed_over: u64,
}

impl GroupPrefixes {
    /// Creates the view of a configured group. `seed` must be the same on all nodes.
    #[must_use]
    pub fn new(
        config: &GroupConfig,
        backends: &[Backend],
        state: Arc<PrefixState>,
        seed: u64,
    ) -> GroupPrefixes {
        state
            .caches
            .lock()
            .retain(|_, cache| cache.strong_count() > 0);
        let members = backends.iter().map(|backend| {
            let identity = hash_key(0, format!("{} {}", backend.id, backend.address).as_bytes());
            PrefixMember {
                cache: state.backend_cache(identity),
                key: hash_key(identity, config.name.as_bytes()),
                load: backend.load.clone(),
                standing: backend.standing.clone(),
            }
        });
        let mut members: Vec<_> = (0..).map(BackendIndex).zip(members).collect();
        members.sort_by_key(|(_, member)| member.cache.id);
        let mut positions = vec![0; members.len()];
        for (position, (index, _)) in members.iter().enumerate() {
            positions[index.index()] = position;
        }
        GroupPrefixes {
            source: TextSource::new(&config.prefix, seed),
            memory: config.prefix.memory.0,
            state,
            positions: positions.into(),
            indices: members.iter().map(|(index, _)| Some(*index)).collect(),
            members: members.into_iter().map(|(_, member)| member).collect(),
        }
    }

    /// Returns the view of the subset that has the backends at these indices.
    #[must_use]
    pub fn subset(&self, backends: &[usize]) -> GroupPrefixes {
        let positions: Box<[usize]> = backends.iter().map(|at| self.positions[*at]).collect();
        let mut indices = vec![None; self.members.len()];
        for (index, position) in (0..).zip(&positions) {
            indices[*position] = Some(BackendIndex(index));
        }
        GroupPrefixes {
            source: self.source.clone(),
            memory: self.memory,
            state: Arc::clone(&self.state),
            members: Arc::clone(&self.members),
            positions,
            indices: indices.into(),
        }
    }

    #[must_use]
    pub fn source(&self) -> &TextSource {
        &self.source
    }

    #[must_use]
    pub fn stats(&self) -> &PerWorker<PrefixStats> {
        &self.state.stats
    }

    /// Records that `worker` sends a request with this text to a backend.
    #[cold]
    #[must_use]
    pub fn sent(
        &self,
        index: BackendIndex,
        text: &Arc<MarkedText>,
        worker: WorkerId,
    ) -> UnreadPermit {
        let member = self.member(index);
        let matches = self.matches(text);
        let cached = matches.cached_bytes(index);
        let stats = self.state.stats.for_worker(worker);
        stats.cached_bytes.add(cached);
        stats.new_bytes.add(text.length() - cached);
        self.remember(member, text.marks().iter().map(|mark| mark.hash));
        if self.state.is_shared.load(Relaxed) {
            let mut unreported = self.state.unreported.lock();
            if unreported.len() < UNREPORTED_MAX {
                unreported.push((member.cache.id, Arc::clone(text)));
            }
        }
        let bytes = matches.new_bytes(index);
        member.cache.unread.fetch_add(bytes, Relaxed);
        UnreadPermit {
            cache: Arc::clone(&member.cache),
            bytes,
            text: Arc::clone(text),
            cached,
        }
    }

    /// Records that the body of a response has begun, `micros` after its request was sent. A
    /// rejected request does not advance the clock, or any client could make the group forget. Its
    /// new marks are removed, or they would lead its retries to the same backend.
    #[cold]
    pub fn responded(&self, permit: UnreadPermit, worker: WorkerId, outcome: Outcome, micros: u64) {
        if outcome == Outcome::Served {
            let bytes = permit.bytes.min(self.memory / REQUEST_SHARE);
            permit.cache.clock.fetch_add(bytes, Relaxed);
            if self.state.is_shared.load(Relaxed) {
                permit.cache.unreported.fetch_add(bytes, Relaxed);
            }
            self.state
                .stats
                .for_worker(worker)
                .first_byte
                .record_micros(micros);
        } else if let Some(table) = self.state.table.get() {
            let marks = permit.text.marks().iter();
            for mark in marks.filter(|mark| mark.length > permit.cached) {
                table.remove(mark.hash, permit.cache.id);
            }
        }
    }

    /// Looks up how much of a string the backends have.
    pub(crate) fn matches(&self, text: &MarkedText) -> PrefixMatches {
        let mut matches = PrefixMatches {
            length: text.length(),
            longest: [(BackendIndex(0), 0); MATCHES_MAX],
            count: 0,
            everywhere: 0,
        };
        let Some(table) = self.state.table.get() else {
            return matches;
        };
        for mark in text.marks().iter().rev() {
            let mut holders = 0;
            for (position, _) in table
                .entries(mark.hash)
                .filter_map(|entry| self.find(entry))
            {
                holders += 1;
                if let Some(index) = self.indices[position] {
                    matches.add(index, mark.length);
                }
            }
            // The table cannot list more holders, and a prefix that this many backends need should
            // be on all of them.
            if holders >= HOLDERS_MAX {
                matches.everywhere = mark.length;
                break;
            }
        }
        matches
    }

    pub(crate) fn load(&self, index: BackendIndex) -> CacheLoad {
        let cache = &self.member(index).cache;
        let requests = self.state.requests.load(Relaxed);
        CacheLoad {
            unread_bytes: cache.unread.load(Relaxed) + cache.remote_unread.load(Relaxed),
            remote_in_flight: cache.remote_in_flight.load(Relaxed),
            passed_over: requests.saturating_sub(cache.last_request.load(Relaxed)),
        }
    }

    /// Records that a backend got a request with these marks.
    fn remember(&self, member: &PrefixMember, marks: impl Iterator<Item = u64>) {
        let number = self.state.requests.fetch_add(1, Relaxed) + 1;
        member.cache.last_request.store(number, Relaxed);
        let entry = MarkEntry {
            id: member.cache.id,
            stamp: self.current_stamp(member),
        };
        let table = self.state.table.get_or_init(MarkTable::new);
        for mark in marks {
            table.insert(mark, entry, |other| Some(self.find(other)?.1));
        }
    }

    /// Returns the position of an entry's backend and the entry's age in blocks, unless the entry
    /// has expired.
    fn find(&self, entry: MarkEntry) -> Option<(usize, u32)> {
        let position = self.find_member(entry.id)?;
        let age = self
            .current_stamp(&self.members[position])
            .wrapping_sub(entry.stamp)
            & STAMP_MAX;
        (u64::from(age) < self.memory / BLOCK_BYTES).then_some((position, age))
    }

    /// Returns the clock of a backend in blocks. After an outage it may have restarted, so the
    /// clock is first advanced until all of its marks have expired.
    fn current_stamp(&self, member: &PrefixMember) -> u32 {
        let cache = &member.cache;
        let outages = member.standing.outages();
        if cache.outages.load(Relaxed) != outages && cache.outages.swap(outages, Relaxed) != outages
        {
            cache.clock.fetch_add(self.memory, Relaxed);
        }
        (cache.clock.load(Relaxed) / BLOCK_BYTES) as u32 & STAMP_MAX
    }

    fn find_member(&self, id: u32) -> Option<usize> {
        self.members
            .binary_search_by_key(&id, |member| member.cache.id)
            .ok()
    }

    fn member(&self, index: BackendIndex) -> &PrefixMember {
        &self.members[self.positions[index.index()]]
    }
}

/// The amount of one text that the backends of a group have cached.
pub(crate) struct PrefixMatches {
    /// The length of the text.
    length: u64,
    /// The backends with the longest marks, and the lengths of these; `count` are in use.
    longest: [(BackendIndex, u64); MATCHES_MAX],
    count: usize,
    /// The length that every backend is assumed to have.
    everywhere: u64,
}

impl PrefixMatches {
    /// Returns the backends with the longest marks.
    pub(crate) fn holders(&self) -> impl Iterator<Item = BackendIndex> {
        self.longest[..self.count].iter().map(|(index, _)| *index)
    }

    /// Returns whether several backends have the longest mark, which is unusual for a conversation.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.longest[..self.count], [(_, first), (_, second), ..] if first == second)
    }

    /// Returns the work that the text means for a backend, in bytes: what the backend lacks of it,
    /// and at least half a block.
    pub(crate) fn new_bytes(&self, index: BackendIndex) -> u64 {
        (self.length - self.cached_bytes(index)).max(BLOCK_BYTES / 2)
    }

    fn cached_bytes(&self, index: BackendIndex) -> u64 {
        let mut longest = self.longest[..self.count].iter();
        let own = longest.find(|(holder, _)| *holder == index);
        own.map_or(self.everywhere, |(_, length)| *length)
    }

    /// Adds the mark of a backend, unless a longer one was added before.
    fn add(&mut self, index: BackendIndex, length: u64) {
        if self.count < MATCHES_MAX && !self.holders().any(|holder| holder == index) {
            self.longest[self.count] = (index, length);
            self.count += 1;
        }
    }
}

/// Counts the new text of an attempt as work that its backend has yet to do, until it is dropped.
pub struct UnreadPermit {
    cache: Arc<BackendCache>,
    bytes: u64,
    text: Arc<MarkedText>,
    /// The length of the text that the backend had before.
    cached: u64,
}

impl Drop for UnreadPermit {
    fn drop(&mut self) {
        self.cache.unread.fetch_sub(self.bytes, Relaxed);
    }
}
