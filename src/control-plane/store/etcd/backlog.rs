//! Decides when a commit writes a new base. No I/O.
//!
//! A base has the whole state, so it pays only when changes have replaced as many bytes. But nodes
//! read all changes since the base in one response, which limits their number and size.

use serde::{Deserialize, Serialize};

use super::super::{Content, Write};
use super::layout::{CHANGE_BYTES, KeyLayout, PART_BYTES};

/// Number of changes that fit into one response whatever their size. A small state gets a new base
/// no more often.
pub(super) const CHANGES_MIN: u64 = 128;

/// Maximum number of changes that follow a base; a response has up to 1,024 keys.
const CHANGES_MAX: u64 = 1000;

/// An upper bound for the size of a change in a response, without its key and its writes.
const ENVELOPE_BYTES: usize = 256;

/// The size of some changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChangeBacklog {
    /// The bytes that they take in a response, which does not have their parts.
    listed: usize,
    /// The bytes of the records that they have replaced or removed.
    obsolete: usize,
}

impl ChangeBacklog {
    /// Measures one change of `content`, whose `writes` are encoded in this number of `bytes`.
    pub(super) fn new(keys: &KeyLayout, content: &Content, writes: &[Write], bytes: usize) -> Self {
        let in_place = if bytes <= CHANGE_BYTES { bytes } else { 0 };
        let replaced = writes
            .iter()
            .filter_map(|(key, _)| Some(key.len() + content.records.get(key)?.len()));
        ChangeBacklog {
            listed: keys.change(0).len() + ENVELOPE_BYTES + in_place,
            obsolete: replaced.sum(),
        }
    }

    pub(super) fn plus(self, other: ChangeBacklog) -> ChangeBacklog {
        ChangeBacklog {
            listed: self.listed.saturating_add(other.listed),
            obsolete: self.obsolete.saturating_add(other.obsolete),
        }
    }
}

/// Reports whether a state of this size needs a new base after this number of changes.
pub(super) fn is_base_due(
    backlog: Option<ChangeBacklog>,
    changes: u64,
    state_bytes: usize,
) -> bool {
    let Some(ChangeBacklog { listed, obsolete }) = backlog else {
        return changes >= CHANGES_MIN;
    };
    let saved = obsolete.saturating_add(listed);
    changes >= CHANGES_MAX
        || listed >= PART_BYTES
        || saved >= state_bytes && (changes >= CHANGES_MIN || saved >= PART_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_is_due_when_it_saves_its_size_or_a_response_is_full() {
        for (state_bytes, record_bytes, expected) in [
            (2000, 100, CHANGES_MIN),
            (27_000_000, 15_000, CHANGES_MAX),
            (27_000_000, CHANGE_BYTES, 120),
            (3_000_000, 15_000, 197),
            (3_000_000, 1_000_000, 3),
        ] {
            let record = vec![0; record_bytes];
            let mut content = Content::default();
            content.records.insert("a".to_owned(), record.clone());
            let writes = [("a".to_owned(), Some(record))];
            let one =
                ChangeBacklog::new(&KeyLayout("/weir/".into()), &content, &writes, record_bytes);
            let mut backlog = ChangeBacklog::default();
            let due = (1..=CHANGES_MAX).find(|changes| {
                backlog = backlog.plus(one);
                is_base_due(Some(backlog), *changes, state_bytes)
            });
            assert_eq!(due, Some(expected), "{record_bytes} of {state_bytes}");
        }
        assert!(is_base_due(None, CHANGES_MIN, usize::MAX));
    }
}
