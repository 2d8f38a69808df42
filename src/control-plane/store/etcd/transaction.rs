//! The transaction of a commit: it compares etcd's revision of the head, and writes the new head,
//! the change and the hash of the content. It fails if a node has marked a newer revision, which
//! etcd has lost.

use weir_runtime::clock::unix_time;

use super::digest::ContentDigest;
use super::layout::{ChangeRecord, HASHES_KEPT, Head, KeyLayout, Mark};
use super::messages::{Compare, Txn, TxnOp, TxnResponse};
use super::reading::reachable;
use super::turns::WaitingKey;
use super::{Shared, StoreError};

/// A commit that is ready to be sent.
pub(super) struct PreparedCommit {
    pub(super) head: Head,
    pub(super) change: ChangeRecord,
    /// The state after the commit.
    pub(super) digest: ContentDigest,
    /// The prefix of the commit's parts, if it writes a new base. The commit then deletes all other
    /// parts and all earlier changes.
    pub(super) cleans: Option<String>,
    /// Whether this revision does not continue the previous ones, whose hashes are then deleted.
    pub(super) is_rewrite: bool,
}

impl PreparedCommit {
    /// Returns the transaction, which succeeds if etcd's revision of the head still is `head_at`.
    pub(super) fn txn(&self, etcd: &Shared, head_at: i64) -> Result<Txn, StoreError> {
        let keys = &etcd.keys;
        let revision = self.change.revision;
        let change = keys.change(revision);
        let hash = keys.hash(revision);
        let (first_waiting, waiting_end) = keys.all_waiting();
        let mut puts = vec![
            TxnOp::put(keys.head(), self.head.write(&etcd.signing)?),
            TxnOp::put(change.clone(), self.change.write(&etcd.signing)?),
            TxnOp::put(hash.clone(), self.head.hash.clone().into_bytes()),
            TxnOp::delete(etcd.waiting_key.clone(), None),
            TxnOp::get(first_waiting.clone(), Some(waiting_end.clone())),
        ];
        if let Some(own) = &self.cleans {
            let (start, end) = keys.all_parts();
            let own = format!("{start}{own}");
            let last_hash = if self.is_rewrite {
                hash
            } else {
                keys.hash(revision.saturating_sub(HASHES_KEPT).max(1))
            };
            for (from, to) in [
                (keys.change(0), change.clone()),
                (keys.change(revision + 1), keys.changes_end()),
                (keys.hash(0), last_hash),
                (keys.hash(revision + 1), keys.hashes_end()),
                (first_waiting, waiting_end),
                (start, own.clone()),
                (format!("{own}~"), end),
            ] {
                puts.push(TxnOp::delete(from, Some(to)));
            }
        }
        Ok(Txn {
            when: vec![
                Compare::revision_is(keys.head(), head_at),
                self.nothing_newer(keys),
            ],
            and_then: puts,
            or_else: vec![
                TxnOp::get(change, None),
                TxnOp::put(etcd.waiting_key.clone(), Vec::new()),
            ],
        })
    }

    /// Returns the condition that no running node has marked a newer revision of this store. If the
    /// store is empty, the node must not know the content of any other either.
    fn nothing_newer(&self, keys: &KeyLayout) -> Compare {
        let (first, last) = match self.change.revision {
            1 => keys.all_known(),
            newer => {
                let marks = [newer, reachable(unix_time())].map(|revision| Mark {
                    store: self.head.store,
                    revision,
                });
                marks.map(|mark| keys.known(mark)).into()
            }
        };
        Compare::none_leased(first, last)
    }
}

/// Returns the `waiting` keys in the response to a successful commit.
pub(super) fn waiting_nodes(reply: &TxnResponse) -> Vec<WaitingKey> {
    let ranges = reply.responses.iter().flat_map(|response| &response.get);
    let keys = ranges.flat_map(|range| &range.kvs);
    keys.map(|key| WaitingKey {
        first_loss: key.create_revision,
        renewed: key.mod_revision,
    })
    .collect()
}
