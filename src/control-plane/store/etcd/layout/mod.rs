//! The layout of a store in etcd: keys, values, and the parts of a state. No I/O.
//!
//! | key below the prefix | value |
//! |---|---|
//! | `head` | revision, hash of its content (`digest`), base of the changes, their `backlog` |
//! | `change/REVISION` | the writes of that revision |
//! | `hash/REVISION` | the hash of the content at one of the last revisions |
//! | `part/ID/NUMBER` | a piece of a base, or of a large change |
//! | `node/NAME` | address and generation of a node, under a lease (`registration`) |
//! | `version/NAME`, `vocabulary/NAME` | what a node can read, under a lease (`versions`) |
//! | `waiting/ID` | none; a process has lost a commit (`turns`) |
//! | `known/STORE/REVISION` | a node knows this revision, which the store has lost (`restoring`) |
//!
//! Heads, changes and the keys of nodes have a signature in a second line. No format may change
//! how a head is signed, or where it has its format.
//!
//! A state is its base and the changes since. Records have no keys of their own because etcd
//! accepts at most 128 operations and 1.5 MiB in a transaction, and a configuration of a thousand
//! backends is one change. Parts are written before the transaction that refers to them, so a
//! transaction is small, whatever the size of the change, and so is the response with all changes
//! since a base. A transaction with a new base also removes older changes and unused parts. The
//! hash reveals missed changes, whatever a watch or a stale member reports.
//!
//! If etcd is restored from a backup, other changes may get the numbers of those that it has lost.
//! A node that knows the lost ones notices this by the hash of its revision.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use weir_cluster::STORE_FORMATS;

use super::super::{Content, Revision, StoreError, Write};
use super::backlog::ChangeBacklog;
use super::signature::{self, SigningKeys};

/// Maximum size of one value; etcd rejects requests over 1.5 MiB.
pub(super) const PART_BYTES: usize = 512 * 1024;

/// Maximum size of the writes in the value of a change. All changes since a base are read at once.
pub(super) const CHANGE_BYTES: usize = 4 * 1024;

/// Maximum size of a head. Those that nodes write have a few hundred bytes.
const HEAD_BYTES_MAX: usize = 4 * 1024;

/// Number of revisions whose hashes are kept: those of the last quarter of an hour, while external
/// health checks make eight revisions a second.
pub(super) const HASHES_KEPT: u64 = 8192;

/// Maximum size of one change or base.
pub(super) const PARTS_BYTES_MAX: usize = 256 * PART_BYTES;

/// Maximum size of the keys and records of a state. As JSON the state may be twice as large, and
/// must fit into a base.
const CONTENT_BYTES_MAX: usize = PARTS_BYTES_MAX / 2;

/// Maximum number of records of a state or change. A limit of bytes is not enough, because a tiny
/// record takes far more memory than its bytes.
pub(super) const RECORDS_MAX: usize = 1 << 18;

/// The kinds of signed values.
const HEAD: &str = "head";
const CHANGE: &str = "change";

/// The value of `head`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    /// The format of this revision.
    pub(super) layout: u8,
    /// The id of the store, chosen when it was filled.
    pub(super) store: u64,
    /// The newest revision.
    pub(super) revision: u64,
    /// The hash of the content at that revision.
    pub(super) hash: String,
    /// The base that changes are counted from; none until the first base is written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) base: Option<Base>,
    /// The size of the changes since the base. An old store may lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) backlog: Option<ChangeBacklog>,
    /// Whether a signature follows.
    #[serde(skip)]
    pub(super) is_signed: bool,
}

/// The part of a head that all formats have.
#[derive(Deserialize)]
struct HeadFormat {
    layout: u64,
}

/// A whole state, in parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Base {
    /// The revision of this state.
    pub(super) revision: u64,
    pub(super) parts: ContentParts,
}

/// References to the pieces under `part/ID/`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ContentParts {
    pub(super) id: String,
    /// The size of all pieces together. All but the last have [`PART_BYTES`].
    pub(super) bytes: usize,
}

/// The writes of one revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChangeRecord {
    /// The revision that the writes made.
    pub(super) revision: u64,
    /// A random number that identifies the commit.
    pub(super) token: u64,
    /// The writes, or the location of their parts.
    #[serde(flatten)]
    pub(super) writes: Writes,
}

/// Writes in place, or in parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Writes {
    /// In parts, because they do not fit into one value.
    Parts(ContentParts),
    /// Records by key; `None` removes the record.
    Writes(TextRecords),
}

/// Records as text by key; `None` removes the record. Decoding fails if there are too many.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct TextRecords(BTreeMap<String, Option<String>>);

impl Head {
    /// Creates the head of a new state, in the oldest format.
    pub(super) fn new(store: u64, revision: Revision, hash: String, base: Option<Base>) -> Head {
        Head {
            layout: STORE_FORMATS.oldest,
            store,
            revision: revision.0,
            hash,
            base,
            backlog: None,
            is_signed: false,
        }
    }

    /// Returns the revision that changes are counted from.
    pub(super) fn base_revision(&self) -> u64 {
        self.base.as_ref().map_or(0, |base| base.revision)
    }

    /// Decodes a head that one of the keys has signed; without keys, any head.
    pub(super) fn read(value: &[u8], keys: &SigningKeys) -> Result<Head, StoreError> {
        if value.len() > HEAD_BYTES_MAX {
            return Err(ignored("the head of the store is too large"));
        }
        let (text, signature) = signature::split(value);
        let HeadFormat { layout } = read(text)?;
        let is_forged = keys.open(HEAD, value).is_none();
        if !STORE_FORMATS.contains(layout) {
            return Err(StoreError::Format {
                found: layout,
                reads: STORE_FORMATS,
                is_forged,
            });
        }
        let mut head: Head = read(text)?;
        let revision = head.revision;
        if is_forged {
            return Err(unsigned(revision, value));
        }
        if head.base_revision() > revision {
            let base = head.base_revision();
            return Err(ignored(&format!(
                "revision {revision} is based on the newer revision {base}"
            )));
        }
        Revision::read(revision)?;
        head.is_signed = signature.is_some();
        Ok(head)
    }

    /// Returns the revision of a head, without verifying its signature.
    pub(super) fn peek_revision(value: &[u8]) -> Option<u64> {
        let (text, _) = signature::split(value);
        Some(read::<Head>(text).ok()?.revision)
    }

    /// Encodes the head, and signs it if there are keys.
    pub(super) fn write(&self, keys: &SigningKeys) -> Result<Vec<u8>, StoreError> {
        Ok(keys.seal(HEAD, write(self)?))
    }
}

impl ChangeRecord {
    /// Decodes a change that one of the keys has signed; without keys, any change.
    pub(super) fn read(value: &[u8], keys: &SigningKeys) -> Result<ChangeRecord, StoreError> {
        // Larger writes are split into parts. Decoding takes several times the memory of the text.
        if value.len() > 2 * CHANGE_BYTES {
            return Err(too_large());
        }
        let (text, _) = signature::split(value);
        let change: ChangeRecord = read(text)?;
        if keys.open(CHANGE, value).is_none() {
            return Err(unsigned(change.revision, value));
        }
        Revision::read(change.revision).map(|_| change)
    }

    /// Encodes the change, and signs it if there are keys.
    pub(super) fn write(&self, keys: &SigningKeys) -> Result<Vec<u8>, StoreError> {
        Ok(keys.seal(CHANGE, write(self)?))
    }
}

/// Returns the error for a head or change that none of the node's keys has signed.
fn unsigned(revision: u64, value: &[u8]) -> StoreError {
    let (_, signature) = signature::split(value);
    StoreError::Unsigned {
        revision: Revision(revision),
        has_signature: signature.is_some(),
    }
}

fn read<T: for<'d> Deserialize<'d>>(value: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(value).map_err(|error| ignored(&format!("unexpected content: {error}")))
}

fn write<T: Serialize>(value: &T) -> Result<Vec<u8>, StoreError> {
    serde_json::to_vec(value).map_err(|error| StoreError::Failed(error.to_string()))
}

impl<'d> Deserialize<'d> for TextRecords {
    fn deserialize<D: Deserializer<'d>>(deserializer: D) -> Result<TextRecords, D::Error> {
        deserializer.deserialize_map(StringsVisitor)
    }
}

struct StringsVisitor;

impl<'d> Visitor<'d> for StringsVisitor {
    type Value = TextRecords;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("records by key")
    }

    fn visit_map<A: MapAccess<'d>>(self, mut map: A) -> Result<TextRecords, A::Error> {
        let mut strings = BTreeMap::new();
        while let Some((key, record)) = map.next_entry()? {
            if strings.len() == RECORDS_MAX {
                return Err(A::Error::custom(too_large()));
            }
            strings.insert(key, record);
        }
        Ok(TextRecords(strings))
    }
}

/// Converts records to text.
///
/// # Errors
/// If a record is not UTF-8.
pub(super) fn strings(writes: &[Write]) -> Result<TextRecords, StoreError> {
    let mut strings = BTreeMap::new();
    for (key, record) in writes {
        let text = record
            .as_deref()
            .map(std::str::from_utf8)
            .transpose()
            .map_err(|_| StoreError::Failed(format!("record {key:?} is not text")))?;
        strings.insert(key.clone(), text.map(str::to_owned));
    }
    Ok(TextRecords(strings))
}

/// Returns the whole content of a state as writes.
pub(super) fn everything(content: &Content) -> Vec<Write> {
    let records = content
        .records
        .iter()
        .map(|(key, record)| (key.clone(), Some(record.clone())));
    records.collect()
}

/// Encodes writes.
///
/// # Errors
/// If they are larger than what a node reads.
pub(super) fn encoded(strings: &TextRecords) -> Result<Vec<u8>, StoreError> {
    let whole = write(strings)?;
    if whole.len() <= PARTS_BYTES_MAX {
        Ok(whole)
    } else {
        Err(too_large())
    }
}

/// Returns the error for content that no node has written, or that would undo changes.
pub(super) fn ignored(what: &str) -> StoreError {
    StoreError::Failed(format!(
        "{what}; ignoring it. To keep what the nodes serve, run \"weir ctl store restore\" at the \
         node with the newest epoch"
    ))
}

fn too_large() -> StoreError {
    let most = CONTENT_BYTES_MAX >> 20;
    StoreError::Failed(format!(
        "the change or state is larger than {most} MiB or {RECORDS_MAX} records"
    ))
}

/// Rejects a state that is larger than any node reads or writes.
pub(super) fn check_size(bytes: usize, records: usize) -> Result<(), StoreError> {
    if bytes <= CONTENT_BYTES_MAX && records <= RECORDS_MAX {
        Ok(())
    } else {
        Err(too_large())
    }
}

/// Decodes writes.
pub(super) fn decoded(pieces: &[u8]) -> Result<TextRecords, StoreError> {
    read(pieces)
}

/// Applies writes to a state.
pub(super) fn apply(
    content: &mut Arc<Content>,
    revision: Revision,
    TextRecords(writes): TextRecords,
) {
    let content = Arc::make_mut(content);
    for (key, record) in writes {
        match record {
            Some(record) => content.records.insert(key, record.into_bytes()),
            None => content.records.remove(&key),
        };
    }
    content.revision = revision;
}

/// A revision of a store that a running node knows, although etcd has lost it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mark {
    pub(super) store: u64,
    pub(super) revision: u64,
}

/// The names of keys below a prefix.
#[derive(Clone, Debug)]
pub(super) struct KeyLayout(pub(super) String);

impl KeyLayout {
    pub(super) fn head(&self) -> String {
        format!("{}head", self.0)
    }

    pub(super) fn change(&self, revision: u64) -> String {
        format!("{}change/{revision:020}", self.0)
    }

    /// Returns the first key after all changes.
    pub(super) fn changes_end(&self) -> String {
        format!("{}change0", self.0)
    }

    /// Returns the prefix of the parts of a commit.
    pub(super) fn parts(&self, id: &str) -> String {
        format!("{}part/{id}/", self.0)
    }

    pub(super) fn part(&self, id: &str, number: usize) -> String {
        format!("{}{number:06}", self.parts(id))
    }

    /// Returns the key under which a node registers its address.
    pub(super) fn node(&self, name: &str) -> String {
        format!("{}node/{name}", self.0)
    }

    /// Returns the start and the end (exclusive) of all `node` keys.
    pub(super) fn nodes(&self) -> (String, String) {
        (format!("{}node/", self.0), format!("{}node0", self.0))
    }

    pub(super) fn waiting(&self, process: u64) -> String {
        format!("{}waiting/{process:016x}", self.0)
    }

    /// Returns the start and the end (exclusive) of all `waiting` keys.
    pub(super) fn all_waiting(&self) -> (String, String) {
        (format!("{}waiting/", self.0), format!("{}waiting0", self.0))
    }

    /// Returns the key that holds the hash of the content at this revision.
    pub(super) fn hash(&self, revision: u64) -> String {
        format!("{}hash/{revision:020}", self.0)
    }

    /// Returns the first key after all hashes.
    pub(super) fn hashes_end(&self) -> String {
        format!("{}hash0", self.0)
    }

    /// Returns the key that marks that a node knows a revision which the store has lost. It is
    /// lower than those of newer revisions of the same store.
    pub(super) fn known(&self, Mark { store, revision }: Mark) -> String {
        format!("{}known/{store:016x}/{revision:020}", self.0)
    }

    /// Returns the start and the end (exclusive) of all `known` keys.
    pub(super) fn all_known(&self) -> (String, String) {
        (format!("{}known/", self.0), format!("{}known0", self.0))
    }

    /// Reads the name of a `known` key.
    pub(super) fn mark(&self, key: &[u8]) -> Option<Mark> {
        let (prefix, _) = self.all_known();
        let name = str::from_utf8(key).ok()?.strip_prefix(&prefix)?;
        let (store, revision) = name.split_once('/')?;
        Some(Mark {
            store: u64::from_str_radix(store, 16).ok()?,
            revision: revision.parse().ok()?,
        })
    }

    /// Returns the start and the end (exclusive) of all `part` keys.
    pub(super) fn all_parts(&self) -> (String, String) {
        (format!("{}part/", self.0), format!("{}part0", self.0))
    }
}

#[cfg(test)]
mod tests;
