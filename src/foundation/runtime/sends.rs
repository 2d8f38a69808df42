//! The segments of pending sends, by the index of their connection.
//!
//! They are stored in pages that are allocated when the first connection of a page sends: of a
//! million connections most are idle, and an entry for each would be 16 unused bytes.

use std::array;

use weir_base::cold::unlikely;

use crate::buffers::Segment;

const PAGE: usize = 64;

type Page = Box<[Option<Segment>; PAGE]>;

/// Segments by index, at most one for each.
#[derive(Default)]
pub(super) struct Sends(Vec<Option<Page>>);

impl Sends {
    /// Stores the segment of a send; no other send may be pending for `index`.
    #[inline(always)]
    pub(super) fn put(&mut self, index: u32, segment: Segment) {
        let (page, at) = place(index);
        if unlikely(self.0.len() <= page) {
            self.0.resize_with(page + 1, || None);
        }
        let page = self.0[page].get_or_insert_with(|| Box::new(array::from_fn(|_| None)));
        let before = page[at].replace(segment);
        debug_assert!(before.is_none(), "one send per connection at a time");
        // If another send was pending after all, the kernel may still read its bytes, so they are
        // never freed.
        std::mem::forget(before);
    }

    /// Returns the segment of a send that has ended.
    #[inline]
    pub(super) fn take(&mut self, index: u32) -> Option<Segment> {
        let (page, at) = place(index);
        self.0.get_mut(page)?.as_mut()?[at].take()
    }
}

fn place(index: u32) -> (usize, usize) {
    let index = index as usize;
    (index / PAGE, index % PAGE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buffers::BufPool;

    #[test]
    fn each_segment_is_taken_once() {
        let mut pool = BufPool::default();
        let mut sends = Sends::default();
        for index in [0, 1, 63, 64, 1_000_000] {
            let mut segment = pool.empty();
            segment.append(&index.to_string().into_bytes());
            sends.put(index, segment);
        }
        assert_eq!(sends.0.iter().flatten().count(), 3, "pages in use only");
        for index in [1_000_000, 64, 0, 63, 1] {
            let segment = sends.take(index).expect("it was put");
            assert_eq!(segment.bytes(), index.to_string().as_bytes());
            pool.give(segment);
            assert!(sends.take(index).is_none());
        }
        assert!(sends.take(u32::MAX).is_none());
    }
}
