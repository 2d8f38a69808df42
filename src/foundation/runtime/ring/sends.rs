//! The segments of pending sends, by the index of their connection.
//!
//! They are stored in pages that exist only while one of their connections sends: of a million
//! connections most are idle, and an entry for each would be 16 unused bytes.

use std::array;

use weir_base::cold::unlikely;

use crate::buffers::Segment;

const PAGE: usize = 64;

/// Number of pages at the beginning that stay in place when they are empty.
const PAGES_KEPT: usize = 16;

/// Maximum number of other empty pages that are kept for the next sends.
const SPARE_MAX: usize = 256;

struct SendPage {
    segments: [Option<Segment>; PAGE],
    count: usize,
}

/// Segments by index, at most one for each.
#[derive(Default)]
pub(super) struct Sends {
    pages: Vec<Option<Box<SendPage>>>,
    #[expect(clippy::vec_box, reason = "it is the boxes that are kept")]
    spare: Vec<Box<SendPage>>,
}

impl Sends {
    /// Stores the segment of a send; no other send may be pending for `index`.
    #[inline(always)]
    pub(super) fn put(&mut self, index: u32, segment: Segment) {
        let (page, at) = place(index);
        if unlikely(self.pages.len() <= page) {
            self.pages.resize_with(page + 1, || None);
        }
        let page =
            self.pages[page].get_or_insert_with(|| self.spare.pop().unwrap_or_else(new_page));
        page.count += 1;
        let before = page.segments[at].replace(segment);
        debug_assert!(before.is_none(), "one send per connection at a time");
        // If another send was pending after all, the kernel may still read its bytes, so they are
        // never freed.
        std::mem::forget(before);
    }

    /// Returns the segment of a send that has ended.
    #[inline]
    pub(super) fn take(&mut self, index: u32) -> Option<Segment> {
        let (number, at) = place(index);
        let page = self.pages.get_mut(number)?.as_mut()?;
        let segment = page.segments[at].take()?;
        page.count -= 1;
        if unlikely(number >= PAGES_KEPT) && page.count == 0 {
            let empty = self.pages[number].take();
            if self.spare.len() < SPARE_MAX {
                self.spare.extend(empty);
            }
        }
        Some(segment)
    }
}

#[cold]
fn new_page() -> Box<SendPage> {
    Box::new(SendPage {
        segments: array::from_fn(|_| None),
        count: 0,
    })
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
        assert_eq!(sends.pages.iter().flatten().count(), 3, "pages in use only");
        for index in [1_000_000, 64, 0, 63, 1] {
            let segment = sends.take(index).expect("it was put");
            assert_eq!(segment.bytes(), index.to_string().as_bytes());
            pool.give(segment);
            assert!(sends.take(index).is_none());
        }
        assert!(sends.take(u32::MAX).is_none());
        assert_eq!(
            sends.pages.iter().flatten().count(),
            2,
            "the first ones stay"
        );
    }
}
