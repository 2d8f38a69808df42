//! The dynamic table of HPACK (RFC 7541 section 2.3.2): fields that the peer refers to again.

use std::collections::VecDeque;

/// Bytes that count for each entry in addition to its name and value (RFC 7541 section 4.1).
pub(super) const ENTRY_BYTES: usize = 32;

/// Largest size in bytes, which is the initial SETTINGS_HEADER_TABLE_SIZE.
pub(super) const SIZE_MAX: usize = 4096;

/// The dynamic table of a connection. Its text takes at most `2 * SIZE_MAX` bytes, and much less if
/// the peer has sent few fields.
#[derive(Clone, Debug)]
pub(super) struct DynamicTable {
    /// Oldest first.
    entries: VecDeque<Entry>,
    /// Names and values of the entries. Text of removed entries may precede them.
    text: Vec<u8>,
    /// Size of the entries as RFC 7541 counts it.
    size: usize,
    size_max: usize,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    start: u16,
    name: u16,
    value: u16,
}

impl Entry {
    fn size(self) -> usize {
        usize::from(self.name) + usize::from(self.value) + ENTRY_BYTES
    }
}

impl DynamicTable {
    pub(super) fn new() -> Self {
        Self {
            entries: VecDeque::new(),
            text: Vec::new(),
            size: 0,
            size_max: SIZE_MAX,
        }
    }

    /// Returns name and value of an entry; the newest has index 0.
    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<(&[u8], &[u8])> {
        let at = self.entries.len().checked_sub(index + 1)?;
        let Entry { start, name, value } = self.entries[at];
        let text = &self.text[usize::from(start)..][..usize::from(name) + usize::from(value)];
        Some(text.split_at(usize::from(name)))
    }

    /// Adds an entry, and removes the oldest ones if there is no room for it. A field larger than
    /// the whole table leaves the table empty, which is no error.
    pub(super) fn insert(&mut self, name: &[u8], value: &[u8]) {
        let size = name.len() + value.len() + ENTRY_BYTES;
        self.shrink_to(self.size_max.saturating_sub(size));
        if size > self.size_max {
            return;
        }
        if self.text.len() + size > 2 * SIZE_MAX {
            self.remove_gap();
        }
        // These numbers fit in a u16, because the text never exceeds `2 * SIZE_MAX` bytes.
        self.entries.push_back(Entry {
            start: self.text.len() as u16,
            name: name.len() as u16,
            value: value.len() as u16,
        });
        self.text.extend_from_slice(name);
        self.text.extend_from_slice(value);
        self.size += size;
    }

    /// Changes the size that the peer wants to use; returns false if it is too large.
    pub(super) fn resize(&mut self, size_max: usize) -> bool {
        if size_max > SIZE_MAX {
            return false;
        }
        self.size_max = size_max;
        self.shrink_to(size_max);
        true
    }

    /// Removes all entries, as adding a field that is larger than the table does.
    pub(super) fn clear(&mut self) {
        self.shrink_to(0);
    }

    fn shrink_to(&mut self, size: usize) {
        while self.size > size
            && let Some(entry) = self.entries.pop_front()
        {
            self.size -= entry.size();
        }
        if self.entries.is_empty() {
            self.text.clear();
        }
    }

    /// Moves the text of the entries to the start.
    fn remove_gap(&mut self) {
        let gap = self.entries.front().map_or(0, |entry| entry.start);
        self.text.drain(..usize::from(gap));
        for entry in &mut self.entries {
            entry.start -= gap;
        }
    }
}

const _: () = assert!(2 * SIZE_MAX <= u16::MAX as usize, "positions fit an Entry");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_entry_is_first_and_oldest_makes_room() {
        let mut table = DynamicTable::new();
        for number in 0..10_000_u32 {
            table.insert(b"name", number.to_string().as_bytes());
            let newest = (&b"name"[..], number.to_string().into_bytes());
            assert_eq!(table.get(0).map(|it| (it.0, it.1.to_vec())), Some(newest));
            assert!(table.size <= SIZE_MAX && table.text.len() <= 2 * SIZE_MAX);
        }
        let count = SIZE_MAX / (4 + 4 + ENTRY_BYTES);
        assert_eq!(table.entries.len(), count);
        assert_eq!(
            table.get(count - 1).unwrap().1,
            (10_000 - count).to_string().as_bytes()
        );
        assert_eq!(table.get(count), None);
    }

    #[test]
    fn too_large_a_field_empties_the_table() {
        let mut table = DynamicTable::new();
        table.insert(b"a", b"b");
        table.insert(b"a", &[b'x'; SIZE_MAX]);
        assert_eq!(table.get(0), None);
    }

    #[test]
    fn smaller_size_removes_entries() {
        let mut table = DynamicTable::new();
        table.insert(b"a", b"1");
        table.insert(b"a", b"2");
        assert!(table.resize(34));
        assert_eq!(
            (table.get(0), table.get(1)),
            (Some((&b"a"[..], &b"2"[..])), None)
        );
        assert!(!table.resize(SIZE_MAX + 1));
    }
}
