//! The Huffman code of HPACK (RFC 7541 section 5.2 and appendix B).
//!
//! The code is canonical: sorted by length and then by symbol, the codes are consecutive numbers.
//! So their lengths define the code, and all tables here are computed from the lengths at build
//! time. Nearly all characters of a head have codes of at most 8 bits, which one lookup finds.

#[cfg(test)]
pub(crate) mod testing;

/// The length of each byte's code in bits. The last entry is the end-of-string symbol, which must
/// not occur.
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5,
    5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6,
    6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22,
    23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22,
    21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20,
    22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19,
    21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22,
    22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26, 30,
];

const LONGEST: usize = 30;

/// Codes up to this length are found by their first byte.
const SHORT: usize = 8;

struct DecodingTables {
    /// For each first byte: the symbol and the length of its code, or 0 if the code is longer than
    /// a byte.
    short: [(u8, u8); 256],
    /// All symbols in the order of their codes.
    symbols: [u16; 257],
    /// For each length: the first code, aligned to the left of 32 bits.
    first: [u64; LONGEST + 2],
    /// For each length: the position of the first symbol in `symbols`.
    position: [usize; LONGEST + 2],
}

static TABLES: DecodingTables = tables();

const fn tables() -> DecodingTables {
    let mut tables = DecodingTables {
        short: [(0, 0); 256],
        symbols: [0; 257],
        first: [0; LONGEST + 2],
        position: [0; LONGEST + 2],
    };
    let mut code = 0_u64;
    let mut position = 0;
    let mut length = 1;
    while length <= LONGEST {
        tables.first[length] = code;
        tables.position[length] = position;
        let step = 1 << (32 - length);
        let mut symbol = 0;
        while symbol < LENGTHS.len() {
            if LENGTHS[symbol] as usize == length {
                tables.symbols[position] = symbol as u16;
                position += 1;
                let mut byte = code >> 24;
                while length <= SHORT && byte < (code + step) >> 24 {
                    tables.short[byte as usize] = (symbol as u8, length as u8);
                    byte += 1;
                }
                code += step;
            }
            symbol += 1;
        }
        length += 1;
    }
    assert!(code == 1 << 32, "the code is complete");
    tables.first[LONGEST + 1] = code;
    tables
}

/// A string that is not valid Huffman code.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Invalid;

/// Decodes `text` and appends the result to `out`.
pub(crate) fn decode(text: &[u8], out: &mut Vec<u8>) -> Result<(), Invalid> {
    // The shortest code has 5 bits.
    out.reserve(text.len() * 8 / 5);
    // The next bits of the text, aligned to the left, and their number.
    let mut bits = 0_u64;
    let mut count = 0_u32;
    let mut rest = text;
    loop {
        if count < 32 {
            (bits, count, rest) = refill(bits, count, rest);
        }
        let (mut symbol, mut length) = TABLES.short[(bits >> 56) as usize];
        if length == 0 {
            (symbol, length) = long_code(bits >> 32).unwrap_or((0, 64));
        }
        if u32::from(length) > count {
            break;
        }
        out.push(symbol);
        bits <<= length;
        count -= u32::from(length);
    }
    // The remaining bits must be a prefix of the end-of-string symbol, which is all ones.
    let is_padding = count < 8 && bits.leading_ones() >= count;
    if is_padding { Ok(()) } else { Err(Invalid) }
}

#[inline]
fn refill(mut bits: u64, mut count: u32, mut rest: &[u8]) -> (u64, u32, &[u8]) {
    if let Some(word) = rest.first_chunk::<4>() {
        bits |= u64::from(u32::from_be_bytes(*word)) << (32 - count);
        return (bits, count + 32, &rest[4..]);
    }
    while let [byte, tail @ ..] = rest {
        bits |= u64::from(*byte) << (56 - count);
        count += 8;
        rest = tail;
    }
    (bits, count, rest)
}

/// Returns the symbol whose code begins these 32 bits, with the length of the code; `None` for the
/// end-of-string symbol.
#[cold]
fn long_code(bits: u64) -> Option<(u8, u8)> {
    let length = (SHORT + 1..=LONGEST).find(|length| bits < TABLES.first[length + 1])?;
    let offset = (bits - TABLES.first[length]) >> (32 - length);
    let symbol = TABLES.symbols[TABLES.position[length] + offset as usize];
    Some((u8::try_from(symbol).ok()?, length as u8))
}

#[cfg(test)]
mod tests {
    use super::testing::encode;
    use super::*;

    fn decoded(text: &[u8]) -> Result<Vec<u8>, Invalid> {
        let mut out = Vec::new();
        decode(text, &mut out).map(|()| out)
    }

    /// The examples of RFC 7541 appendix C.4 and C.6.
    #[test]
    fn examples_of_the_rfc_decode() {
        let cases: [(&[u8], &str); 4] = [
            (
                &[
                    0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff,
                ],
                "www.example.com",
            ),
            (&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf], "no-cache"),
            (&[0x64, 0x02], "302"),
            (
                &[0x25, 0xa8, 0x49, 0xe9, 0x5b, 0xb8, 0xe8, 0xb4, 0xbf],
                "custom-value",
            ),
        ];
        for (code, text) in cases {
            assert_eq!(decoded(code).unwrap(), text.as_bytes());
            let mut again = Vec::new();
            encode(text.as_bytes(), &mut again);
            assert_eq!(again, code);
        }
    }

    #[test]
    fn every_byte_survives_encoding_and_decoding() {
        let text: Vec<u8> = (0..=255).chain((0..=255).rev()).collect();
        for start in 0..8 {
            let mut code = Vec::new();
            encode(&text[start..], &mut code);
            assert_eq!(decoded(&code).unwrap(), &text[start..]);
        }
    }

    #[test]
    fn wrong_padding_and_the_end_symbol_are_rejected() {
        assert_eq!(decoded(b""), Ok(Vec::new()));
        // '0' is 00000, then padding.
        assert_eq!(decoded(&[0b0000_0111]).unwrap(), b"0");
        assert_eq!(decoded(&[0b0000_0110]), Err(Invalid));
        assert_eq!(
            decoded(&[0b0000_0111, 0xff]),
            Err(Invalid),
            "8 bits and more"
        );
        assert_eq!(decoded(&[0xff, 0xff, 0xff, 0xff]), Err(Invalid));
        assert_eq!(decoded(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff]), Err(Invalid));
    }
}
