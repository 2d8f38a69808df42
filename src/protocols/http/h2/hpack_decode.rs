//! Decodes header blocks (RFC 7541). Every error ends the connection, because the tables of both
//! sides would differ afterwards.

use super::dynamic_table::DynamicTable;
use super::huffman;
use super::static_table::FIELDS;

/// Maximum number of bytes of an integer after its prefix. Four are enough for 2^28, more than any
/// string or index that we accept.
pub(super) const INTEGER_BYTES_MAX: u32 = 4;

/// A header block that is not valid HPACK.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CompressionError;

pub(super) type Decoded<T> = Result<T, CompressionError>;

#[derive(Clone, Debug)]
pub(super) struct Decoder {
    pub(super) table: DynamicTable,
}

impl Decoder {
    pub(super) fn new() -> Self {
        Self {
            table: DynamicTable::new(),
        }
    }

    /// Decodes a whole header block and passes name and value of each field to `field`. `room` is
    /// memory for decoded strings; its content has no meaning.
    pub(super) fn decode(
        &mut self,
        mut block: &[u8],
        room: &mut Vec<u8>,
        mut field: impl FnMut(&[u8], &[u8]),
    ) -> Decoded<()> {
        let mut is_start = true;
        while let Some(&first) = block.first() {
            if first & 0x80 != 0 {
                let index = integer(&mut block, 7)?;
                let (name, value) = self.entry(index)?;
                field(name, value);
            } else if first & 0xe0 == 0x20 {
                // A change of the table size is allowed only before the first field.
                let size = integer(&mut block, 5)?;
                if !is_start || !self.table.resize(size) {
                    return Err(CompressionError);
                }
                continue;
            } else {
                let is_added = first & 0x40 != 0;
                let index = integer(&mut block, if is_added { 6 } else { 4 })?;
                room.clear();
                match index {
                    0 => string(&mut block, room)?,
                    _ => room.extend_from_slice(self.entry(index)?.0),
                }
                let name = room.len();
                string(&mut block, room)?;
                let (name, value) = room.split_at(name);
                field(name, value);
                if is_added {
                    self.table.insert(name, value);
                }
            }
            is_start = false;
        }
        Ok(())
    }

    #[inline]
    fn entry(&self, index: usize) -> Decoded<(&[u8], &[u8])> {
        let at = index.checked_sub(1).ok_or(CompressionError)?;
        match FIELDS.get(at) {
            Some((name, value)) => Ok((name.as_bytes(), value.as_bytes())),
            None => self.table.get(at - FIELDS.len()).ok_or(CompressionError),
        }
    }
}

/// Reads an integer that begins in the low `prefix` bits of the first byte (RFC 7541 section 5.1).
#[inline]
pub(crate) fn integer(block: &mut &[u8], prefix: u32) -> Decoded<usize> {
    let (first, mut rest) = block.split_first().ok_or(CompressionError)?;
    let all = (1 << prefix) - 1;
    let mut number = usize::from(*first) & all;
    if number == all {
        for at in 0.. {
            let (byte, tail) = rest.split_first().ok_or(CompressionError)?;
            if at == INTEGER_BYTES_MAX {
                return Err(CompressionError);
            }
            number += usize::from(byte & 0x7f) << (7 * at);
            rest = tail;
            if byte & 0x80 == 0 {
                break;
            }
        }
    }
    *block = rest;
    Ok(number)
}

/// Reads a string and appends it to `room` (RFC 7541 section 5.2).
#[inline]
fn string(block: &mut &[u8], room: &mut Vec<u8>) -> Decoded<()> {
    let is_huffman = block.first().is_some_and(|byte| byte & 0x80 != 0);
    let length = integer(block, 7)?;
    let (text, rest) = block.split_at_checked(length).ok_or(CompressionError)?;
    *block = rest;
    if is_huffman {
        return huffman::decode(text, room).map_err(|_| CompressionError);
    }
    room.extend_from_slice(text);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(decoder: &mut Decoder, block: &[u8]) -> Decoded<String> {
        let mut fields = String::new();
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        decoder.decode(block, &mut Vec::new(), |name, value| {
            fields += &format!("{}={};", text(name), text(value));
        })?;
        Ok(fields)
    }

    fn hex(text: &str) -> Vec<u8> {
        let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(16)).collect();
        digits
            .chunks(2)
            .map(|it| (it[0] * 16 + it[1]) as u8)
            .collect()
    }

    /// The requests of RFC 7541 appendix C.3 (plain) and C.4 (Huffman).
    #[test]
    fn requests_of_the_rfc_decode() {
        let blocks = [
            [
                "8286 8441 0f77 7777 2e65 7861 6d70 6c65 2e63 6f6d",
                "8286 84be 5808 6e6f 2d63 6163 6865",
                "8287 85bf 400a 6375 7374 6f6d 2d6b 6579 0c63 7573 746f 6d2d 7661 6c75 65",
            ],
            [
                "8286 8441 8cf1 e3c2 e5f2 3a6b a0ab 90f4 ff",
                "8286 84be 5886 a8eb 1064 9cbf",
                "8287 85bf 4088 25a8 49e9 5ba9 7d7f 8925 a849 e95b b8e8 b4bf",
            ],
        ];
        for [first, second, third] in blocks {
            let decoder = &mut Decoder::new();
            let common = ":method=GET;:scheme=http;:path=/;:authority=www.example.com;";
            assert_eq!(decode(decoder, &hex(first)).unwrap(), common);
            let fields = format!("{common}cache-control=no-cache;");
            assert_eq!(decode(decoder, &hex(second)).unwrap(), fields);
            let fields = ":method=GET;:scheme=https;:path=/index.html;\
                          :authority=www.example.com;custom-key=custom-value;";
            assert_eq!(decode(decoder, &hex(third)).unwrap(), fields);
        }
    }

    #[test]
    fn invalid_blocks_are_rejected() {
        let cases = [
            ("80", "index 0"),
            ("be", "an empty dynamic table"),
            ("ff ff ff ff ff 01", "an integer of more than 28 bits"),
            ("ff", "an integer cut short"),
            ("00 05 61", "a string cut short"),
            ("00 01 61", "a missing value"),
            ("82 20", "a table size after a field"),
            ("3f e2 1f", "a table size of 4097"),
            ("00 81 00 00", "wrong padding"),
        ];
        for (block, reason) in cases {
            let result = decode(&mut Decoder::new(), &hex(block));
            assert_eq!(result, Err(CompressionError), "{reason}");
        }
        assert_eq!(
            decode(&mut Decoder::new(), &hex("20 3f e1 1f 82")).unwrap(),
            ":method=GET;"
        );
    }
}
