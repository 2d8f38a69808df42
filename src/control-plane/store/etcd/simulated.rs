//! A simulated etcd that several nodes share, for tests with simulated time and randomness.
//!
//! It behaves like etcd towards a node: comparisons for a commit, reads that may come from a member
//! that is behind, and backups that bring back an old state. The node handles a read with the real
//! code: it checks the head and the hash of the content, and rejects a state that would undo known
//! changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::digest::hash_content;
use super::layout::{Head, Mark, apply, strings};
use super::reading::{KnownRevisions, ReadError, SeenState, trusted};
use super::restoring::{MARK_SECONDS, REVISIONS_SKIPPED};
use crate::{Content, Revision, StoreError, Write};

/// The id of the store.
const STORE: u64 = 77;

/// A store with all of its previous states.
pub struct Quorum {
    states: Vec<(String, Arc<Content>)>,
    /// States that a backup has undone.
    lost: Vec<Arc<Content>>,
    /// The hashes of the last revisions.
    hashes: Arc<BTreeMap<u64, String>>,
    /// Revisions that nodes have marked because the store lacks them, each with its end.
    marks: BTreeMap<Mark, Duration>,
}

/// The result of a read.
#[derive(Clone)]
pub struct Read {
    head: Head,
    content: Arc<Content>,
    hashes: Arc<BTreeMap<u64, String>>,
    marks: Vec<Mark>,
}

/// The state of the store that a node knows, and may keep on its disk.
#[derive(Clone, Default)]
pub struct Known(SeenState);

impl Quorum {
    /// Creates a store with this content.
    pub fn new(content: Content) -> Quorum {
        let mut quorum = Quorum {
            states: Vec::new(),
            lost: Vec::new(),
            hashes: Arc::default(),
            marks: BTreeMap::new(),
        };
        quorum.push(Arc::new(content));
        quorum
    }

    fn push(&mut self, content: Arc<Content>) {
        let hash = hash_content(&content);
        Arc::make_mut(&mut self.hashes).insert(content.revision.0, hash.clone());
        self.states.push((hash, content));
    }

    /// Commits these writes if the store still has the known state, and no node has marked a newer
    /// revision.
    pub fn commit(
        &mut self,
        Known(known): &Known,
        writes: &[Write],
        now: Duration,
    ) -> Result<Revision, StoreError> {
        let newest = self.newest().revision;
        let is_same = self
            .states
            .last()
            .is_some_and(|(hash, _)| *hash == known.hash);
        let mut marks = self.marks_at(now).into_iter();
        if !is_same || marks.any(|mark| mark.revision > newest.0) {
            return Err(StoreError::Conflict { now: newest });
        }
        let mut content = Arc::clone(self.newest());
        let next = Revision(newest.0 + 1);
        apply(&mut content, next, strings(writes)?);
        self.push(content);
        Ok(next)
    }

    /// Marks the revision that a node knows.
    pub fn mark(&mut self, known: &Known, now: Duration) {
        let revision = known.content().revision.0;
        let store = STORE;
        let end = now + Duration::from_secs(MARK_SECONDS.unsigned_abs());
        self.marks.insert(Mark { store, revision }, end);
    }

    fn marks_at(&self, now: Duration) -> Vec<Mark> {
        let marks = self.marks.iter().filter(|(_, end)| **end > now);
        marks.map(|(mark, _)| *mark).collect()
    }

    /// Restores the state before the last `count` revisions from a backup.
    pub fn go_back(&mut self, count: usize) {
        let left = self.states.len().saturating_sub(count).max(1);
        let lost = self.states.split_off(left).into_iter();
        self.lost.extend(lost.map(|(_, content)| content));
        let newest = self.newest().revision.0;
        Arc::make_mut(&mut self.hashes).retain(|revision, _| *revision <= newest);
    }

    /// Replaces the content by that of a node, as `weir ctl store restore` does.
    pub fn restore(&mut self, known: &Known) {
        let revision = known.content().revision.max(self.newest().revision);
        self.hashes = Arc::default();
        self.push(Arc::new(Content {
            revision: Revision(revision.0 + REVISIONS_SKIPPED + 1),
            records: known.content().records.clone(),
        }));
    }

    /// Returns the newest state.
    pub fn newest(&self) -> &Arc<Content> {
        &self.states[self.states.len() - 1].1
    }

    /// Returns all states, also those that were undone.
    pub fn states(&self) -> impl Iterator<Item = &Content> {
        let states = self.states.iter().map(|(_, content)| content);
        states.chain(&self.lost).map(|content| &**content)
    }

    /// Reads from a member that is `behind` by this many revisions. If it is `broken`, the content
    /// does not match the head.
    pub fn read(&self, behind: usize, broken: bool, now: Duration) -> Read {
        let last = self.states.len() - 1;
        let (hash, content) = &self.states[last.saturating_sub(behind)];
        let shown = if broken {
            &self.states[last.saturating_sub(behind + 1)].1
        } else {
            content
        };
        Read {
            head: Head::new(STORE, content.revision, hash.clone(), None),
            content: Arc::clone(shown),
            hashes: Arc::clone(&self.hashes),
            marks: self.marks_at(now),
        }
    }
}

impl Known {
    /// Adopts a state that was read. Returns false if this state is already known.
    ///
    /// # Errors
    /// The reason why the state is rejected.
    pub fn take(&mut self, read: &Read) -> Result<bool, String> {
        let evidence = KnownRevisions {
            hash: read.hashes.get(&self.0.content.revision.0).cloned(),
            marks: read.marks.clone(),
        };
        if let Err(ReadError::Untrusted(why)) =
            trusted(&read.head, &evidence, &self.0, Duration::ZERO)
        {
            return Err(why.to_string());
        }
        if self.0.store != 0 && read.head.revision == self.0.content.revision.0 {
            return Ok(false);
        }
        let sound = read.content.revision.0 == read.head.revision
            && hash_content(&read.content) == read.head.hash;
        if !sound {
            return Err("the content does not match its hash".to_owned());
        }
        self.0 = SeenState {
            store: read.head.store,
            content: Arc::clone(&read.content),
            hash: read.head.hash.clone(),
            ..SeenState::default()
        };
        Ok(true)
    }

    /// Returns the known state.
    pub fn content(&self) -> &Arc<Content> {
        &self.0.content
    }
}
