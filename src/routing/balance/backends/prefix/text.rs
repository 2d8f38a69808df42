//! The text of a request, reduced to marks: hashes of ever longer beginnings of it.
//!
//! A value has a mark after each of its first 16 blocks, and then eight for each doubling of its
//! length. An incomplete block has none, so the `]` that closes a list does not change the marks of
//! the elements before it. Each value is hashed by itself as it arrives, because the order in a
//! body need not be that of the text; its marks are chained to the values before it at the end.

use std::fmt;
use std::sync::Arc;

use weir_config::PrefixConfig;
use weir_hashing::hash_key;

use crate::route::shard::json::Scan;
use crate::route::shard::json::values::{InvalidJson, ValueScanner};
use crate::route::shard::pointer::Pointer;

/// The distance between the first marks, in bytes.
pub(super) const BLOCK_BYTES: u64 = 512;

/// Where the text is in a body, and how it is hashed.
#[derive(Clone, PartialEq, Eq)]
pub struct TextSource {
    pointers: Arc<[Pointer]>,
    body_bytes_max: usize,
    /// Unknown to clients, and the same on all nodes of a cluster.
    seed: u64,
}

impl TextSource {
    #[must_use]
    pub fn new(config: &PrefixConfig, seed: u64) -> TextSource {
        TextSource {
            pointers: config.json.iter().map(|text| Pointer::new(text)).collect(),
            body_bytes_max: config.body_bytes.size(),
            seed,
        }
    }

    /// Returns the maximum number of body bytes that are searched.
    #[must_use]
    pub fn body_bytes_max(&self) -> usize {
        self.body_bytes_max
    }

    /// Returns the text of a whole body.
    #[must_use]
    pub fn extract_text(&self, body: &[u8]) -> Option<MarkedText> {
        let mut scanner = TextScanner::new(self);
        scanner.feed(&body[..body.len().min(self.body_bytes_max)]);
        if body.len() <= self.body_bytes_max {
            scanner.finish();
        }
        scanner.text()
    }
}

/// The search for the text in a body that arrives in pieces.
pub struct TextScanner {
    source: TextSource,
    scanner: ValueScanner,
    /// One for each pointer.
    values: Box<[ValueHasher]>,
    progress: Result<Scan, InvalidJson>,
}

impl TextScanner {
    #[must_use]
    pub fn new(source: &TextSource) -> TextScanner {
        TextScanner {
            source: source.clone(),
            scanner: ValueScanner::new(),
            values: vec![ValueHasher::new(source.seed); source.pointers.len()].into(),
            progress: Ok(Scan::More),
        }
    }

    #[must_use]
    pub fn source(&self) -> &TextSource {
        &self.source
    }

    /// Reads the next piece of the body.
    pub fn feed(&mut self, bytes: &[u8]) {
        if !self.is_done() {
            self.progress = self.scanner.feed(&self.source.pointers, bytes, |at, part| {
                self.values[at].update(part);
            });
        }
    }

    /// Ends the body.
    pub fn finish(&mut self) {
        if !self.is_done() {
            self.progress = Err(InvalidJson);
        }
    }

    /// Returns whether further bytes cannot change the text.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.progress != Ok(Scan::More)
    }

    /// Returns the text so far; `None` if there is none, or if the body is not JSON.
    #[must_use]
    pub fn text(&self) -> Option<MarkedText> {
        self.progress.ok()?;
        Some(MarkedText::from_values(&self.values)).filter(|text| text.length > 0)
    }
}

/// Computes the marks of one value.
#[derive(Clone)]
pub struct ValueHasher {
    /// The hash of the complete blocks.
    hash: u64,
    blocks: u64,
    /// The bytes after them.
    tail: Vec<u8>,
    marks: Vec<TextMark>,
}

impl ValueHasher {
    #[must_use]
    pub fn new(seed: u64) -> ValueHasher {
        ValueHasher {
            hash: seed,
            blocks: 0,
            tail: Vec::new(),
            marks: Vec::new(),
        }
    }

    /// Appends bytes to the value.
    pub fn update(&mut self, bytes: &[u8]) {
        const BLOCK: usize = BLOCK_BYTES as usize;
        let missing = (BLOCK - self.tail.len()) % BLOCK;
        let (first, rest) = bytes.split_at(missing.min(bytes.len()));
        self.tail.extend_from_slice(first);
        if self.tail.len() == BLOCK {
            self.add_block(hash_key(self.hash, &self.tail));
            self.tail.clear();
        }
        let (blocks, tail) = rest.as_chunks::<BLOCK>();
        for block in blocks {
            self.add_block(hash_key(self.hash, block));
        }
        self.tail.extend_from_slice(tail);
    }

    fn add_block(&mut self, hash: u64) {
        self.hash = hash;
        self.blocks += 1;
        let step = 1 << self.blocks.ilog2().saturating_sub(3);
        if self.blocks.is_multiple_of(step) {
            let length = self.blocks * BLOCK_BYTES;
            self.marks.push(TextMark { hash, length });
        }
    }
}

/// The first `length` bytes of a string.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct TextMark {
    pub(super) hash: u64,
    pub(super) length: u64,
}

/// The length and the marks of a string.
#[derive(Clone, PartialEq, Eq)]
pub struct MarkedText {
    length: u64,
    marks: Vec<TextMark>,
}

impl MarkedText {
    /// Joins values to a string.
    #[must_use]
    pub fn from_values(values: &[ValueHasher]) -> MarkedText {
        let mut marks: Vec<TextMark> = Vec::new();
        let mut length = 0;
        let mut before = 0;
        for value in values {
            for mark in &value.marks {
                let end = length + mark.length;
                // Every value begins with close marks, which a long text does not need.
                let last = marks.last().map_or(0, |last| last.length);
                if end - last >= last / 15 {
                    let hash = hash_key(before, &mark.hash.to_le_bytes());
                    marks.push(TextMark { hash, length: end });
                }
            }
            length += value.blocks * BLOCK_BYTES + value.tail.len() as u64;
            before = hash_key(before, &hash_key(value.hash, &value.tail).to_le_bytes());
        }
        MarkedText { length, marks }
    }

    /// Returns the length in bytes.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the marks, the shortest first.
    pub(super) fn marks(&self) -> &[TextMark] {
        &self.marks
    }
}

/// Leaves out the marks, which would let a reader of logs test guesses about the text.
impl fmt::Debug for MarkedText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MarkedText")
            .field("length", &self.length)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source() -> TextSource {
        TextSource::new(&PrefixConfig::default(), 7)
    }

    fn text(body: &str) -> MarkedText {
        source().extract_text(body.as_bytes()).unwrap()
    }

    #[test]
    fn text_depends_neither_on_the_order_of_members_nor_on_pieces() {
        let messages = format!("\"messages\":[\"{}\"]", "word\\n".repeat(2000));
        let expected = text(&format!("{{\"model\":\"m\",{messages}}}"));
        let body = format!("{{\"stream\":true,{messages}, \"model\": \"m\"}}");
        for piece_bytes in [1, 511, 512, 1500] {
            let mut scanner = TextScanner::new(&source());
            for piece in body.as_bytes().chunks(piece_bytes) {
                scanner.feed(piece);
            }
            assert_eq!(scanner.text().as_ref(), Some(&expected));
        }
        assert_eq!(format!("{expected:?}"), "MarkedText { length: 12007, .. }");
    }

    #[test]
    fn next_turn_has_the_marks_of_the_last_unless_an_earlier_value_differs() {
        let first = "a".repeat(3000);
        let turn = |model, more| {
            text(&format!(
                r#"{{"messages":["{first}"{more}],"model":"{model}"}}"#
            ))
        };
        let more = format!(",\"{}\"", "b".repeat(3000));
        let before = turn("m", "");
        assert_eq!(before.marks.len(), 5);
        assert!(turn("m", &more).marks.starts_with(&before.marks));
        let other = turn("n", &more);
        assert!(before.marks.iter().all(|mark| !other.marks.contains(mark)));
    }

    #[test]
    fn long_strings_have_few_marks() {
        let mut value = ValueHasher::new(1);
        value.update(&vec![0; 512 << 10]);
        assert_eq!(
            MarkedText::from_values(&vec![value.clone(); 32]).length,
            16 << 20
        );
        assert!(
            MarkedText::from_values(&vec![value.clone(); 32])
                .marks
                .len()
                <= 134
        );
        value.update(&vec![0; 3584 << 10]);
        assert_eq!(MarkedText::from_values(&[value]).marks.len(), 88);
    }

    #[test]
    fn only_a_body_that_is_cut_may_be_incomplete() {
        for body in ["", "{}", "[1]", r#"{"other":1}"#, r#"{"prompt":"abc"#] {
            assert_eq!(source().extract_text(body.as_bytes()), None, "{body}");
        }
        let short = TextSource {
            body_bytes_max: 13,
            ..source()
        };
        assert_eq!(
            short.extract_text(br#"{"prompt":"abc"}"#).unwrap().length,
            3
        );
    }
}
