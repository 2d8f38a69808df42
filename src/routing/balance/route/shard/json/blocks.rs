//! Finds where the tokens outside strings begin. Blocks of 64 bytes are converted to words with one
//! bit for each byte, by vector instructions that process 16 bytes at a time. Long strings
//! therefore cost no more than any other text.
//!
//! After simdjson (Langdale and Lemire, "Parsing Gigabytes of JSON per Second", 2019), without
//! its handling of escapes: the caller continues byte by byte at an escape.

use wide::u8x16;

/// Number of bytes in a block.
const BLOCK: usize = 64;

/// One bit for each byte of a block, the first byte in the lowest bit.
struct Marks {
    quotes: u64,
    /// Backslashes and control characters (below 0x20).
    strange: u64,
    /// Control characters and spaces.
    low: u64,
    /// Brackets, braces, colons and commas; and `Y`, `y`, `_` and DEL, which the single comparison
    /// for all brackets also matches. Outside strings those are an error anyway.
    structure: u64,
}

impl Marks {
    #[inline(always)]
    fn scan(block: &[u8; BLOCK]) -> Marks {
        let (parts, _) = block.as_chunks::<16>();
        let mut marks = Marks {
            quotes: 0,
            strange: 0,
            low: 0,
            structure: 0,
        };
        let mut any_strange = u8x16::splat(0);
        for (place, part) in parts.iter().enumerate() {
            let bytes = u8x16::new(*part);
            let is = |byte: u8| bytes.cmp_eq(u8x16::splat(byte));
            let is_bracket = (bytes | u8x16::splat(0x26)).cmp_eq(u8x16::splat(0x7f));
            any_strange |= is(b'\\') | up_to(bytes, 0x1f);
            let put = |bits: u8x16| mask(bits) << (16 * place);
            marks.quotes |= put(is(b'"'));
            marks.low |= put(is(b' '));
            marks.structure |= put(is_bracket | is(b':') | is(b','));
        }
        if mask(any_strange) != 0 {
            (marks.strange, marks.low) = strange_and_low(block);
        }
        marks
    }
}

/// Returns `strange` and `low` of [`Marks`]. Backslashes and control characters are rare, so this
/// is called only for blocks that contain some.
#[inline(never)]
fn strange_and_low(block: &[u8; BLOCK]) -> (u64, u64) {
    let (parts, _) = block.as_chunks::<16>();
    let mut strange = 0;
    let mut low = 0;
    for (place, part) in parts.iter().enumerate() {
        let bytes = u8x16::new(*part);
        let is_escape = bytes.cmp_eq(u8x16::splat(b'\\'));
        strange |= mask(is_escape | up_to(bytes, 0x1f)) << (16 * place);
        low |= mask(up_to(bytes, b' ')) << (16 * place);
    }
    (strange, low)
}

/// Returns the highest bit of each byte, that of the first byte in the lowest place.
#[inline(always)]
fn mask(bytes: u8x16) -> u64 {
    u64::from(bytes.move_mask() as u16)
}

/// Returns all ones in each byte that is at most `byte`.
#[inline(always)]
fn up_to(bytes: u8x16, byte: u8) -> u8x16 {
    bytes.min(u8x16::splat(byte)).cmp_eq(bytes)
}

/// An iterator over the tokens of JSON text, up to the first byte that needs the slow path.
pub(super) struct Tokens<'t> {
    text: &'t [u8],
    /// The start of the current block, and of the next one.
    base: usize,
    next_base: usize,
    /// Tokens that begin in the current block and were not returned yet.
    begins: u64,
    /// All ones if the current block ends inside a string.
    in_string: u64,
    /// 1 if the current block ends inside a number or a word.
    in_word: u64,
    /// The end of the part that needs no slow path, once it is known.
    end: Option<usize>,
    /// True if that part ends inside a string.
    is_torn: bool,
}

impl<'t> Tokens<'t> {
    /// Creates an iterator for JSON text that begins outside strings, numbers and words.
    pub(super) fn new(text: &'t [u8]) -> Tokens<'t> {
        Tokens {
            text,
            base: 0,
            next_base: 0,
            begins: 0,
            in_string: 0,
            in_word: 0,
            end: None,
            is_torn: false,
        }
    }

    /// Returns the position of the next token. If it is a string, it has no escape and no control
    /// character, unless it is the last token and `is_torn` returns true.
    #[inline(always)]
    pub(super) fn next(&mut self) -> Option<usize> {
        while self.begins == 0 {
            if self.end.is_some() {
                return None;
            }
            self.read_block();
        }
        let at = self.base + self.begins.trailing_zeros() as usize;
        self.begins &= self.begins - 1;
        Some(at)
    }

    /// Returns where this iterator ends: at the first byte that needs the slow path, or at the end
    /// of the text.
    pub(super) fn end(&self) -> usize {
        self.end.unwrap_or(self.text.len())
    }

    /// Returns whether this iterator ends inside a string.
    pub(super) fn is_torn(&self) -> bool {
        self.is_torn
    }

    #[inline(always)]
    fn read_block(&mut self) {
        self.base = self.next_base;
        self.next_base += BLOCK;
        let rest = &self.text[self.base..];
        let marks = match rest.first_chunk::<BLOCK>() {
            Some(block) => Marks::scan(block),
            None => {
                self.end = Some(self.text.len());
                Marks::scan(&padded(rest))
            }
        };
        // The bytes in strings: from each opening quote up to the byte before its closing one.
        let strings = parities(marks.quotes) ^ self.in_string;
        self.in_string = 0_u64.wrapping_sub(strings >> 63);
        let structure = marks.structure;
        let words = !(strings | marks.quotes | structure | marks.low);
        let begin_word = words & !(words << 1 | self.in_word);
        self.in_word = words >> 63;
        self.begins = structure & !strings | marks.quotes & strings | begin_word;
        self.is_torn = self.in_string != 0;
        if marks.strange != 0
            && let Some((at, is_in_string)) = first_strange(marks.strange, strings, rest)
        {
            self.begins &= (1 << at) - 1;
            self.end = Some(self.base + at as usize);
            self.is_torn = is_in_string;
        }
    }
}

/// Returns the first byte of `strange` that is not a blank between tokens, and whether it is in a
/// string.
#[inline(never)]
fn first_strange(mut strange: u64, strings: u64, rest: &[u8]) -> Option<(u32, bool)> {
    while strange != 0 {
        let at = strange.trailing_zeros();
        let is_in_string = strings >> at & 1 == 1;
        if is_in_string || !matches!(rest[at as usize], b'\t' | b'\n' | b'\r') {
            return Some((at, is_in_string));
        }
        strange &= strange - 1;
    }
    None
}

/// Returns for each bit whether the number of set bits up to it is odd.
#[inline(always)]
fn parities(bits: u64) -> u64 {
    let mut sums = bits;
    for shift in [1, 2, 4, 8, 16, 32] {
        sums ^= sums << shift;
    }
    sums
}

/// Returns the rest of the input, padded with blanks.
fn padded(rest: &[u8]) -> [u8; BLOCK] {
    let mut block = [b' '; BLOCK];
    block[..rest.len()].copy_from_slice(rest);
    block
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Finds the same as [`Tokens`], byte by byte: the positions of tokens, the end, and whether
    /// the end is inside a string.
    fn slowly(text: &[u8]) -> (Vec<usize>, usize, bool) {
        let (mut begins, mut in_string, mut in_word) = (Vec::new(), false, false);
        for (at, byte) in text.iter().enumerate() {
            let is_blank = matches!(byte, b' ' | b'\t' | b'\n' | b'\r');
            if *byte == b'\\' || *byte < 0x20 && (in_string || !is_blank) {
                return (begins, at, in_string);
            }
            if *byte == b'"' {
                in_string = !in_string;
                if in_string {
                    begins.push(at);
                }
                in_word = false;
            } else if !in_string {
                let is_structure = b"{}[]:,Yy_\x7f".contains(byte);
                let is_word = !is_structure && !is_blank;
                if is_structure || is_word && !in_word {
                    begins.push(at);
                }
                in_word = is_word;
            }
        }
        (begins, text.len(), in_string)
    }

    proptest! {
        #[test]
        fn tokens_agree_with_a_search_byte_by_byte(
            text in "[{}\\[\\]\",: a1y\n\u{e4}]{0,300}",
            strange in prop::option::of((any::<prop::sample::Index>(), any::<u8>())),
        ) {
            let mut text = text.into_bytes();
            if let (Some((place, byte)), false) = (strange, text.is_empty()) {
                let at = place.index(text.len());
                text[at] = byte;
            }
            let mut tokens = Tokens::new(&text);
            let found: Vec<usize> = std::iter::from_fn(|| tokens.next()).collect();
            prop_assert_eq!((found, tokens.end(), tokens.is_torn()), slowly(&text));
        }
    }
}
