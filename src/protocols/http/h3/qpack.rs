//! QPACK without a dynamic table (RFC 9204). Our settings give the table a capacity of 0, so a
//! field section can be decoded by itself, and a few bytes cannot stand for a long field.

use super::static_table::{FIELDS, find_name_index};
use crate::h2::from_http1::{write_integer, write_string};
use crate::h2::hpack_decode::{CompressionError, integer};
use crate::h2::huffman;

/// Begins a field section that refers to no dynamic table.
pub(super) const PREFIX: [u8; 2] = [0, 0];

/// Decodes a field section and passes name and value of each field to `field`. `room` is memory for
/// decoded strings.
pub(super) fn decode(
    mut section: &[u8],
    room: &mut Vec<u8>,
    mut field: impl FnMut(&[u8], &[u8]),
) -> Result<(), CompressionError> {
    let required_inserts = integer(&mut section, 8)?;
    let is_base_negative = section.first().is_some_and(|byte| byte & 0x80 != 0);
    integer(&mut section, 7)?;
    if required_inserts != 0 || is_base_negative {
        return Err(CompressionError);
    }
    while let Some(first) = section.first() {
        room.clear();
        match first >> 4 {
            // An entry of the static table.
            0b1100..=0b1111 => {
                let (name, value) = entry(&mut section, 6)?;
                field(name.as_bytes(), value.as_bytes());
            }
            // A name from the static table.
            0b0101 | 0b0111 => {
                let (name, _) = entry(&mut section, 4)?;
                string(&mut section, 7, room)?;
                field(name.as_bytes(), room);
            }
            // A literal name.
            0b0010 | 0b0011 => {
                string(&mut section, 3, room)?;
                let name_length = room.len();
                string(&mut section, 7, room)?;
                let (name, value) = room.split_at(name_length);
                field(name, value);
            }
            // All others refer to the dynamic table.
            _ => return Err(CompressionError),
        }
    }
    Ok(())
}

/// Appends a field as a literal that is never indexed.
#[inline]
pub(super) fn write_field(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    match find_name_index(name) {
        Some(index) => write_integer(out, 0x70, 4, index),
        None => {
            write_integer(out, 0x30, 3, name.len());
            out.extend(name.iter().map(u8::to_ascii_lowercase));
        }
    }
    write_string(out, value);
}

fn entry(
    section: &mut &[u8],
    prefix: u32,
) -> Result<(&'static str, &'static str), CompressionError> {
    let index = integer(section, prefix)?;
    FIELDS.get(index).copied().ok_or(CompressionError)
}

/// Reads a string whose length begins in the low `prefix` bits of the first byte, and appends it to
/// `room`. The bit above them says whether it is in Huffman code.
fn string(section: &mut &[u8], prefix: u32, room: &mut Vec<u8>) -> Result<(), CompressionError> {
    let is_huffman = section.first().is_some_and(|byte| byte >> prefix & 1 != 0);
    let length = integer(section, prefix)?;
    let text = section.split_off(..length).ok_or(CompressionError)?;
    if is_huffman {
        return huffman::decode(text, room).map_err(|_| CompressionError);
    }
    room.extend_from_slice(text);
    Ok(())
}
