//! Encoding of datagrams: numbers in network byte order, strings preceded by their length.
//!
//! Reading ends at the first invalid value, and never allocates more than the datagram can hold.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use super::NAME_BYTES_MAX;
use super::member::NodeIdentity;

/// The error for a value that is missing or invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed")]
pub struct MalformedValue;

/// Reads bytes from the front.
pub struct WireReader<'a>(pub(super) &'a [u8]);

impl<'a> WireReader<'a> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], MalformedValue> {
        let (first, rest) = self.0.split_first_chunk().ok_or(MalformedValue)?;
        self.0 = rest;
        Ok(*first)
    }

    pub(super) fn u8(&mut self) -> Result<u8, MalformedValue> {
        self.array().map(u8::from_be_bytes)
    }

    pub(super) fn u16(&mut self) -> Result<u16, MalformedValue> {
        self.array().map(u16::from_be_bytes)
    }

    pub(super) fn u32(&mut self) -> Result<u32, MalformedValue> {
        self.array().map(u32::from_be_bytes)
    }

    pub(super) fn u64(&mut self) -> Result<u64, MalformedValue> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads a number written by [`put_varint`].
    pub(super) fn varint(&mut self) -> Result<u32, MalformedValue> {
        let mut number = 0_u64;
        for shift in (0..u32::BITS).step_by(7) {
            let byte = self.u8()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return u32::try_from(number).map_err(|_| MalformedValue);
            }
        }
        Err(MalformedValue)
    }

    pub(super) fn bytes(&mut self, length: usize) -> Result<&'a [u8], MalformedValue> {
        self.0.split_off(..length).ok_or(MalformedValue)
    }

    /// Reads a string of at most `max` bytes.
    pub(super) fn text(&mut self, max: usize) -> Result<&'a str, MalformedValue> {
        let length = usize::from(self.u8()?);
        let text = std::str::from_utf8(self.bytes(length)?).map_err(|_| MalformedValue)?;
        if text.len() <= max {
            Ok(text)
        } else {
            Err(MalformedValue)
        }
    }

    pub(super) fn member(&mut self) -> Result<NodeIdentity, MalformedValue> {
        let name = self.text(NAME_BYTES_MAX)?;
        let generation = self.u64()?;
        let ip = match self.u8()? {
            4 => IpAddr::V4(Ipv4Addr::from(self.array::<4>()?)),
            6 => IpAddr::V6(Ipv6Addr::from(self.array::<16>()?)),
            _ => return Err(MalformedValue),
        };
        let port = self.u16()?;
        if name.is_empty() || generation == 0 || port == 0 {
            return Err(MalformedValue);
        }
        Ok(NodeIdentity {
            name: Arc::from(name),
            generation,
            address: SocketAddr::new(ip, port),
        })
    }

    /// Reads values until no bytes are left, and fails if there are more than `max`.
    pub(super) fn list<T>(
        &mut self,
        max: usize,
        read: impl Fn(&mut WireReader<'_>) -> Result<T, MalformedValue>,
    ) -> Result<Vec<T>, MalformedValue> {
        let mut all = Vec::new();
        while self.end().is_err() {
            if all.len() == max {
                return Err(MalformedValue);
            }
            all.push(read(self)?);
        }
        Ok(all)
    }

    /// Fails if any bytes are left.
    pub(super) fn end(&self) -> Result<(), MalformedValue> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(MalformedValue)
        }
    }
}

/// Writes a number in as few bytes as possible: seven bits in each, the lowest first. The highest
/// bit is set in all bytes but the last.
pub(super) fn put_varint(mut number: u32, to: &mut Vec<u8>) {
    while number >= 0x80 {
        to.push(number as u8 | 0x80);
        number >>= 7;
    }
    to.push(number as u8);
}

/// Writes a string, cut at 255 bytes so that its length fits into one byte. The names that nodes
/// use are shorter.
pub(super) fn put_text(text: &str, to: &mut Vec<u8>) {
    let text = &text.as_bytes()[..text.len().min(usize::from(u8::MAX))];
    to.push(u8::try_from(text.len()).unwrap_or(u8::MAX));
    to.extend_from_slice(text);
}

pub(super) fn put_member(member: &NodeIdentity, to: &mut Vec<u8>) {
    put_text(&member.name, to);
    to.extend_from_slice(&member.generation.to_be_bytes());
    match member.address.ip() {
        IpAddr::V4(ip) => {
            to.push(4);
            to.extend_from_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            to.push(6);
            to.extend_from_slice(&ip.octets());
        }
    }
    to.extend_from_slice(&member.address.port().to_be_bytes());
}
