//! Helpers that only tests need.

use super::*;

/// Encodes `text`, for tests: weir sends strings as they are.
pub(crate) fn encode(text: &[u8], out: &mut Vec<u8>) {
    let mut bits = 0_u64;
    let mut count = 0;
    for byte in text {
        let length = usize::from(LENGTHS[usize::from(*byte)]);
        let symbols = TABLES.symbols[TABLES.position[length]..].iter();
        let offset = symbols
            .take_while(|symbol| **symbol != u16::from(*byte))
            .count();
        let code = (TABLES.first[length] >> (32 - length)) + offset as u64;
        bits = bits << length | code;
        count += length;
        while count >= 8 {
            count -= 8;
            out.push((bits >> count) as u8);
        }
    }
    if count > 0 {
        out.push((bits << (8 - count)) as u8 | 0xff >> count);
    }
}
