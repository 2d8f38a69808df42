//! This node's own facts, in the order they changed, so that other nodes can be sent exactly what
//! they lack.
//!
//! Each change has a version, and only the latest change of each key is kept. A withdrawn fact is
//! remembered for [`GONE_FOR`]. A node that lacks a forgotten change is sent all facts.

use std::collections::BTreeMap;
use std::time::Duration;

use super::message::{HEAD_BYTES, PAGE_BYTES_MAX, put_entry};
use super::{Fact, FactMessage, Moment};

/// Time for which a withdrawn fact is remembered.
const GONE_FOR: Duration = Duration::from_secs(60);

/// Maximum number of pages sent at one time; a node that lacks more requests the rest. Facts that
/// do not last are all sent, so their sources limit them.
const PAGES_MAX: usize = 8;

pub(super) struct OwnFacts<F> {
    pub(super) version: u64,
    /// Some changes up to this version have been removed, so a node with an older version needs all
    /// facts.
    floor: u64,
    pub(super) entries: BTreeMap<u64, NotedFact<F>>,
    /// Keys, by the version of their latest change.
    order: BTreeMap<u64, u64>,
    /// The newest version that was sent to all nodes.
    sent_version: u64,
}

pub(super) struct NotedFact<F> {
    version: u64,
    fact: Option<F>,
    at: Moment,
}

impl<F> OwnFacts<F> {
    pub(super) fn new() -> OwnFacts<F> {
        OwnFacts {
            version: 0,
            floor: 0,
            entries: BTreeMap::new(),
            order: BTreeMap::new(),
            sent_version: 0,
        }
    }
}

impl<F: Fact> OwnFacts<F> {
    pub(super) fn fact(&self, key: u64) -> Option<&F> {
        self.entries.get(&key)?.fact.as_ref()
    }

    /// Records a fact, or that it is withdrawn.
    pub(super) fn note(&mut self, key: u64, fact: Option<F>, at: Moment) {
        if self.fact(key) == fact.as_ref() {
            return;
        }
        self.version += 1;
        let version = self.version;
        if let Some(before) = self.entries.insert(key, NotedFact { version, fact, at }) {
            self.order.remove(&before.version);
        }
        self.order.insert(version, key);
    }

    /// Returns the changes that were not sent to all nodes yet.
    pub(super) fn news(&mut self) -> Vec<FactMessage<F>> {
        if self.sent_version == self.version {
            return Vec::new();
        }
        let pages = self.pages_after(self.sent_version);
        if let Some(FactMessage::Page { to, .. }) = pages.last() {
            self.sent_version = *to;
        }
        if !F::LASTS {
            self.entries.clear();
            self.order.clear();
        }
        pages
    }

    /// Returns the changes since a version, or the first pages of them if there are too many to
    /// send at one time.
    pub(super) fn pages_after(&self, version: u64) -> Vec<FactMessage<F>> {
        let mut from = if version < self.floor { 0 } else { version };
        let mut pages = Vec::new();
        let mut entries = Vec::new();
        let mut encoded = Vec::new();
        let mut bytes = HEAD_BYTES;
        let mut to = from;
        let mut has_new_kinds = None;
        for (version, key) in self.order.range(from.saturating_add(1)..) {
            encoded.clear();
            put_entry(*key, self.fact(*key), &mut encoded);
            let is_new_kind = self.fact(*key).is_some_and(F::is_new_kind);
            let fits = has_new_kinds.replace(is_new_kind) != Some(!is_new_kind)
                && bytes + encoded.len() <= PAGE_BYTES_MAX;
            if !fits {
                let entries = std::mem::take(&mut entries);
                pages.push(FactMessage::Page { from, to, entries });
                if F::LASTS && pages.len() == PAGES_MAX {
                    return pages;
                }
                from = to;
                bytes = HEAD_BYTES;
            }
            entries.push((*key, self.fact(*key).cloned()));
            bytes += encoded.len();
            to = *version;
        }
        let to = self.version.max(from);
        pages.push(FactMessage::Page { from, to, entries });
        pages
    }

    /// Removes the entries of facts that were withdrawn long ago.
    pub(super) fn forget(&mut self, now: Moment) {
        self.entries.retain(|_, noted| {
            let keep = noted.fact.is_some() || now < noted.at + GONE_FOR;
            if !keep {
                self.order.remove(&noted.version);
                self.floor = self.floor.max(noted.version);
            }
            keep
        });
    }

    pub(super) fn check(&self) {
        assert_eq!(self.entries.len(), self.order.len());
        assert!(self.order.keys().next_back() <= Some(&self.version));
    }
}
