//! Escapes untrusted text for a quoted log field.
//!
//! Whatever a client sends, a line stays one line and a field one field: control characters,
//! quotes, backslashes and every byte outside printable ASCII are escaped. Each byte is escaped by
//! itself, valid UTF-8 or not, so the original bytes can always be recovered from the log.

use weir_base::hex;

use crate::access_log::line_buffer::Put;

/// Maximum number of bytes that [`json`] writes for one byte of text; [`combined`] writes fewer.
pub(super) const JSON_BYTES_PER_BYTE_MAX: usize = b"\\u00ff".len();

/// Escapes as Apache and nginx do in the combined format: `\xHH`, and a backslash before quotes
/// and backslashes.
#[inline]
pub fn combined<O: Put>(out: &mut O, text: &[u8]) {
    if is_plain(text) {
        out.put(text);
    } else {
        slow(out, text, b"\\x");
    }
}

/// Escapes as JSON requires; a byte above 127 becomes the code point of the same number, so that
/// the line is valid JSON even when the text is not valid UTF-8.
#[inline]
pub fn json<O: Put>(out: &mut O, text: &[u8]) {
    if is_plain(text) {
        out.put(text);
    } else {
        slow(out, text, b"\\u00");
    }
}

/// Reports whether no byte needs an escape. Checks eight bytes at a time. The last eight overlap
/// with those before them, which is cheaper than a loop over the remaining bytes.
#[inline]
fn is_plain(text: &[u8]) -> bool {
    let Some(last) = text.last_chunk() else {
        return text.iter().all(|byte| !needs_escape(*byte));
    };
    let (words, _) = text.as_chunks();
    let found = words
        .iter()
        .fold(specials(last), |found, word| found | specials(word));
    found == 0
}

/// Returns a value other than zero if one of the bytes needs an escape.
#[inline]
fn specials(bytes: &[u8; 8]) -> u64 {
    const HIGHS: u64 = 0x8080_8080_8080_8080;
    let word = u64::from_le_bytes(*bytes);
    let quotes = below(word ^ (ONES * u64::from(b'"')), 1);
    let backslashes = below(word ^ (ONES * u64::from(b'\\')), 1);
    let beyond = word | word.wrapping_add(ONES * u64::from(0x80 - 0x7f_u8));
    (below(word, 0x20) | quotes | backslashes | beyond) & HIGHS
}

const ONES: u64 = 0x0101_0101_0101_0101;

/// Returns a word in which the high bit of a byte is set if that byte of `word` is below `bound`.
/// That holds up to the first such byte; the bits after it can be wrong.
#[inline]
fn below(word: u64, bound: u8) -> u64 {
    word.wrapping_sub(ONES * u64::from(bound)) & !word
}

#[inline]
fn needs_escape(byte: u8) -> bool {
    !(0x20..0x7f).contains(&byte) | (byte == b'"') | (byte == b'\\')
}

#[cold]
fn slow<O: Put>(out: &mut O, text: &[u8], hex_prefix: &[u8]) {
    for &byte in text {
        if !needs_escape(byte) {
            out.put(&[byte]);
        } else if byte == b'"' || byte == b'\\' {
            out.put(&[b'\\', byte]);
        } else {
            out.put(hex_prefix);
            out.put(&[hex::digit(byte >> 4), hex::digit(byte & 0xf)]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_that_needs_an_escape_is_found_at_any_position() {
        for byte in 0..=u8::MAX {
            for (length, at) in (1..20).flat_map(|length| (0..length).map(move |at| (length, at))) {
                for others in [b' ', b'~', b'!', b'#', b'[', b']'] {
                    let mut text = vec![others; length];
                    text[at] = byte;
                    let plain = !needs_escape(byte);
                    assert_eq!(is_plain(&text), plain, "{text:?}");
                }
            }
        }
    }
}
