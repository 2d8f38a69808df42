//! Discards a header block of any length, and keeps only its effect on the dynamic table, on which
//! later blocks depend (RFC 9113 section 10.5.1).

use std::mem;

use super::dynamic_table::{ENTRY_BYTES, SIZE_MAX};
use super::hpack_decode::{CompressionError, Decoded, Decoder, INTEGER_BYTES_MAX, integer};

/// Encoded length above which a field cannot fit into the table, because no Huffman code has more
/// than 30 bits. Such a field is neither held nor decoded.
const FIELD_BYTES_MAX: usize = 4 * SIZE_MAX;

/// Reads a header block in pieces.
#[derive(Debug)]
pub(super) struct Skipper {
    decoder: Decoder,
    /// The beginning of a field whose rest has not arrived.
    pending: Vec<u8>,
    /// Bytes of a long string that are still to come.
    unread: usize,
    /// True if that string is a name, so that its value follows.
    awaits_value: bool,
    /// The size of the decoded fields, as RFC 7541 counts it.
    decoded_bytes: usize,
}

/// The encoded length of a field, as far as its first bytes show it.
enum Extent {
    Unknown,
    /// The length up to the end of a name that is too long by itself.
    Name(usize),
    Field(usize),
}

impl Skipper {
    /// Begins a block, with the decoder as the previous block has left it.
    pub(super) fn new(decoder: Decoder) -> Self {
        Self {
            decoder,
            pending: Vec::new(),
            unread: 0,
            awaits_value: false,
            decoded_bytes: 0,
        }
    }

    /// Reads the next piece. `room` is memory for decoded strings.
    pub(super) fn skip(&mut self, piece: &[u8], room: &mut Vec<u8>) -> Decoded<()> {
        let mut pending = mem::take(&mut self.pending);
        pending.extend_from_slice(piece);
        let mut rest = &pending[..];
        loop {
            let count = self.unread.min(rest.len());
            self.unread -= count;
            rest = &rest[count..];
            let Some(&first) = rest.first() else { break };
            if self.awaits_value {
                let Some(end) = string_end(rest, 0)? else {
                    break;
                };
                self.unread = end;
                self.awaits_value = false;
                continue;
            }
            self.unread = match measure(first, rest)? {
                Extent::Unknown => break,
                Extent::Field(length @ ..=FIELD_BYTES_MAX) => {
                    let Some(field) = rest.split_off(..length) else {
                        break;
                    };
                    self.decoder.decode(field, room, |name, value| {
                        self.decoded_bytes += name.len() + value.len() + ENTRY_BYTES;
                    })?;
                    continue;
                }
                Extent::Field(length) => length,
                Extent::Name(length) => {
                    self.awaits_value = true;
                    length
                }
            };
            let is_added = first & 0x40 != 0;
            if is_added {
                self.decoder.table.clear();
            }
        }
        let used = pending.len() - rest.len();
        pending.drain(..used);
        self.pending = pending;
        Ok(())
    }

    /// Ends the block, and returns the decoder for the next one.
    pub(super) fn finish(self) -> Decoded<Decoder> {
        if self.pending.is_empty() && self.unread == 0 && !self.awaits_value {
            Ok(self.decoder)
        } else {
            Err(CompressionError)
        }
    }

    pub(super) fn decoded_bytes(&self) -> usize {
        self.decoded_bytes
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.pending.capacity() + 2 * SIZE_MAX
    }
}

/// Measures the field at the start of `block`, whose first byte is `first` (RFC 7541 section 6).
fn measure(first: u8, block: &[u8]) -> Decoded<Extent> {
    let (prefix, is_literal) = match first {
        0x80.. => (7, false),
        0x40.. => (6, true),
        0x20.. => (5, false),
        _ => (4, true),
    };
    let Some((index, mut end)) = integer_at(block, 0, prefix)? else {
        return Ok(Extent::Unknown);
    };
    if !is_literal {
        return Ok(Extent::Field(end));
    }
    if index == 0 {
        end = match string_end(block, end)? {
            None => return Ok(Extent::Unknown),
            Some(end @ ..=FIELD_BYTES_MAX) => end,
            Some(end) => return Ok(Extent::Name(end)),
        };
    }
    Ok(string_end(block, end)?.map_or(Extent::Unknown, Extent::Field))
}

/// Returns where the string that begins at `start` ends, if its length has arrived.
fn string_end(block: &[u8], start: usize) -> Decoded<Option<usize>> {
    Ok(integer_at(block, start, 7)?.map(|(length, end)| end + length))
}

/// Returns the integer that begins at `start` and where it ends, if it has arrived.
fn integer_at(block: &[u8], start: usize, prefix: u32) -> Decoded<Option<(usize, usize)>> {
    let mut rest = block.get(start..).unwrap_or_default();
    match integer(&mut rest, prefix) {
        Ok(number) => Ok(Some((number, block.len() - rest.len()))),
        Err(_) if rest.len() <= 1 + INTEGER_BYTES_MAX as usize => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::h2::from_http1::write_string;

    /// Returns a literal field, whose name is from the static table unless `first` has no index.
    fn literal() -> impl Strategy<Value = Vec<u8>> {
        let first = prop::sample::select(&[0x00_u8, 0x04, 0x10, 0x40, 0x44][..]);
        let length = || prop_oneof![8 => 0..300_usize, 1 => 0..40_000_usize];
        (first, length(), length(), any::<u8>()).prop_map(|(first, name, value, byte)| {
            let mut field = vec![first];
            if first % 16 == 0 {
                write_string(&mut field, &vec![byte; name]);
            }
            write_string(&mut field, &vec![byte; value]);
            field
        })
    }

    proptest! {
        #[test]
        fn skipped_block_leaves_the_table_of_a_decoded_one(
            fields in vec(prop_oneof![4 => literal(), 1 => Just(vec![0x82])], 1..20),
            piece in prop_oneof![1..9_usize, 1..20_000_usize],
        ) {
            let block = fields.concat();
            let mut room = Vec::new();
            let mut decoder = Decoder::new();
            decoder.decode(&block, &mut room, |_, _| {}).unwrap();
            let mut skipper = Skipper::new(Decoder::new());
            for piece in block.chunks(piece) {
                skipper.skip(piece, &mut room).unwrap();
                prop_assert!(skipper.pending.len() <= FIELD_BYTES_MAX + 5);
            }
            let skipped = skipper.finish().unwrap();
            for index in 0..fields.len() {
                prop_assert_eq!(skipped.table.get(index), decoder.table.get(index));
            }
        }
    }

    #[test]
    fn invalid_or_incomplete_block_is_an_error() {
        for block in [
            &b"\xbe"[..],
            b"\xff\xff\xff\xff\xff\xff",
            b"\0\x01a",
            b"\x04\x7f\xff\xff\x01a",
        ] {
            let mut skipper = Skipper::new(Decoder::new());
            let skipped = skipper.skip(block, &mut Vec::new());
            assert!(
                skipped.and_then(|()| skipper.finish()).is_err(),
                "{block:?}"
            );
        }
    }
}
