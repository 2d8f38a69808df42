//! Output for the pieces of a line: a growing buffer, or a [`LineBuffer`], which has room for the
//! whole line from the start. A line has forty pieces. With a `LineBuffer`, none of them needs a
//! check whether the buffer must grow.

use std::io::Write;
use std::net::IpAddr;

use weir_base::address::{UNIX, UNIX_CLIENT};

/// Maximum length of an address as text: IPv6 with an IPv4 address in it.
pub const IP_BYTES_MAX: usize = 45;

/// An output to which the pieces of a line are appended.
pub trait Put {
    fn put(&mut self, piece: &[u8]);

    /// Appends a number in decimal.
    #[inline]
    fn put_number(&mut self, number: u64) {
        self.put(itoa::Buffer::new().format(number).as_bytes());
    }
}

impl Put for Vec<u8> {
    #[inline]
    fn put(&mut self, piece: &[u8]) {
        self.extend_from_slice(piece);
    }
}

/// A fixed buffer that is large enough for the line. A piece that does not fit is left out; that
/// happens only if the size of the line was estimated wrongly.
pub struct LineBuffer<'a> {
    bytes: &'a mut [u8],
    length: usize,
}

impl<'a> LineBuffer<'a> {
    /// Creates an empty line in `bytes`.
    pub fn new(bytes: &'a mut [u8]) -> LineBuffer<'a> {
        LineBuffer { bytes, length: 0 }
    }

    /// Returns the number of bytes written.
    #[must_use]
    pub fn length(&self) -> usize {
        self.length
    }

    /// Returns the bytes written.
    #[cfg(test)]
    fn filled(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

impl Put for LineBuffer<'_> {
    #[inline]
    fn put(&mut self, piece: &[u8]) {
        let end = self.length + piece.len();
        let place = self.bytes.get_mut(self.length..end);
        debug_assert!(place.is_some(), "no room for {end} bytes");
        if let Some(place) = place {
            place.copy_from_slice(piece);
            self.length = end;
        }
    }

    /// Always writes eight bytes, because a copy of variable length would be a function call, which
    /// costs more than the conversion. Leading zeros are shifted out, and the next piece overwrites
    /// the excess bytes.
    #[inline]
    fn put_number(&mut self, number: u64) {
        let from = self.length;
        match self.bytes.get_mut(from..from + 8) {
            Some(place) if number < EIGHT_DIGITS => {
                let digits = eight_digits(number);
                let zeros = (digits.trailing_zeros() / 8).min(7);
                let text = (digits | ASCII_ZEROS) >> (8 * zeros);
                place.copy_from_slice(&text.to_le_bytes());
                self.length += 8 - zeros as usize;
            }
            _ => self.put_long_number(number),
        }
    }
}

impl LineBuffer<'_> {
    /// Writes a number of any length, the last digit first.
    fn put_long_number(&mut self, mut number: u64) {
        let digits = number.checked_ilog10().unwrap_or(0) as usize + 1;
        let end = self.length + digits;
        let place = self.bytes.get_mut(self.length..end);
        debug_assert!(place.is_some(), "no room for {end} bytes");
        if let Some(place) = place {
            for digit in place.iter_mut().rev() {
                *digit = b'0' + (number % 10) as u8;
                number /= 10;
            }
            self.length = end;
        }
    }
}

/// The smallest number with more than eight digits.
const EIGHT_DIGITS: u64 = 100_000_000;

const ASCII_ZEROS: u64 = 0x3030_3030_3030_3030;

/// Returns the eight digits of a number below [`EIGHT_DIGITS`], the first in the lowest byte.
/// Splits the number into halves, halves into pairs of digits, and pairs into digits, with one
/// multiplication per step.
#[inline]
fn eight_digits(number: u64) -> u64 {
    let fours = (number / 10_000) | ((number % 10_000) << 32);
    // `n * 5243 >> 19` is `n / 100` for numbers of four digits, `n * 103 >> 10` is `n / 10` for
    // those of two digits.
    let upper = (fours * 5243) >> 19 & 0x0000_007f_0000_007f;
    let twos = upper | (fours - 100 * upper) << 16;
    let upper = (twos * 103) >> 10 & 0x000f_000f_000f_000f;
    upper | (twos - 10 * upper) << 8
}

/// Appends an address. IPv4 is formatted without `fmt`, which would take a visible part of the time
/// of a request.
pub fn put_ip<O: Put>(out: &mut O, ip: IpAddr) {
    match ip {
        IpAddr::V4(v4) => {
            let [a, b, c, d] = v4.octets();
            out.put_number(u64::from(a));
            for octet in [b, c, d] {
                out.put(b".");
                out.put_number(u64::from(octet));
            }
        }
        IpAddr::V6(v6) => {
            let mut text = [0; IP_BYTES_MAX];
            let mut left = &mut text[..];
            // Writing cannot fail, because every address fits.
            drop(write!(left, "{v6}"));
            let length = IP_BYTES_MAX - left.len();
            out.put(&text[..length]);
        }
    }
}

/// Appends the address of a client; [`UNIX`] for clients of unix sockets.
pub fn put_client<O: Put>(out: &mut O, client: IpAddr) {
    if client == UNIX_CLIENT.ip() {
        out.put(UNIX.as_bytes())
    } else {
        put_ip(out, client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_appended_without_gaps() {
        let mut bytes = [0; 8];
        let mut room = LineBuffer::new(&mut bytes);
        room.put(b"abc");
        room.put(b"");
        room.put(b"defgh");
        assert_eq!((room.length(), room.filled()), (8, &b"abcdefgh"[..]));
    }

    #[test]
    fn addresses_are_written_in_their_standard_form() {
        let addresses = [
            "0.0.0.0",
            "10.0.200.99",
            "255.255.255.255",
            "::",
            "2001:db8::7",
            "1111:2222:3333:4444:5555:6666:7777:8888",
            "::ffff:203.0.113.195",
        ];
        for address in addresses {
            let ip: IpAddr = address.parse().unwrap();
            let (mut text, mut bytes) = (Vec::new(), [0; IP_BYTES_MAX]);
            put_ip(&mut text, ip);
            let mut room = LineBuffer::new(&mut bytes);
            put_ip(&mut room, ip);
            assert_eq!(
                (room.filled(), &text[..]),
                (address.as_bytes(), address.as_bytes())
            );
        }
    }

    #[test]
    fn numbers_are_written_alike_to_both_kinds_of_buffer() {
        let edges = (0..20).map(|power| 10_u64.pow(power));
        let edges = edges.flat_map(|edge| [edge - 1, edge, edge + 1]);
        let all_short = 0..10_000;
        let spread = (0..EIGHT_DIGITS).step_by(997);
        let others = [u64::MAX, 4_294_967_296];
        for number in edges.chain(all_short).chain(spread).chain(others) {
            let wanted = number.to_string();
            let mut text = Vec::new();
            text.put_number(number);
            assert_eq!(text, wanted.as_bytes());
            // A buffer that is exactly large enough, and a larger one.
            for bytes in [&mut vec![b'x'; wanted.len()][..], &mut [b'x'; 28]] {
                let mut room = LineBuffer::new(bytes);
                room.put_number(number);
                assert_eq!(room.filled(), wanted.as_bytes());
            }
        }
    }

    #[test]
    #[should_panic(expected = "no room for 3 bytes")]
    fn piece_that_does_not_fit_panics_in_debug_builds() {
        LineBuffer::new(&mut [0; 2]).put(b"abc");
    }
}
