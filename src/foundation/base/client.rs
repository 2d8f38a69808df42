//! Which addresses count as one client.
//!
//! An IPv4 address is a client. With IPv6, a host chooses the last 64 bits of its address, and a
//! provider gives a customer up to a /48 (RFC 6177). Wherever clients compete or give evidence, the
//! /48 is the client, so that further addresses gain nothing. Limits that reject requests even
//! while there is room count the /64, because a mobile network has many subscribers in one /48.

use std::fmt::{self, Display};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const IPV4_BYTES: u8 = 4;

/// The leading bytes of an address, which identify its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientPrefix {
    /// Padded with zeros.
    bytes: [u8; 8],
    length: u8,
}

impl ClientPrefix {
    /// Returns the IPv4 address or the IPv6 /48.
    #[inline]
    #[must_use]
    pub fn customer(address: IpAddr) -> ClientPrefix {
        ClientPrefix::new(address, 6)
    }

    /// Returns the IPv4 address or the IPv6 /64.
    #[inline]
    #[must_use]
    pub fn subnet(address: IpAddr) -> ClientPrefix {
        ClientPrefix::new(address, 8)
    }

    #[inline]
    fn new(address: IpAddr, ipv6_bytes: u8) -> ClientPrefix {
        let (bits, length) = match address.to_canonical() {
            IpAddr::V4(address) => (u64::from(address.to_bits()) << 32, IPV4_BYTES),
            IpAddr::V6(address) => ((address.to_bits() >> 64) as u64, ipv6_bytes),
        };
        let bytes = (bits & u64::MAX << (64 - 8 * length)).to_be_bytes();
        ClientPrefix { bytes, length }
    }

    #[inline]
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }

    /// Returns the prefix as a number, in which neighbours differ by one.
    #[inline]
    #[must_use]
    pub fn to_bits(self) -> u64 {
        u64::from_be_bytes(self.bytes) >> (64 - 8 * self.length)
    }

    #[inline]
    #[must_use]
    pub fn first_address(self) -> IpAddr {
        if self.length == IPV4_BYTES {
            Ipv4Addr::from_bits(self.to_bits() as u32).into()
        } else {
            Ipv6Addr::from_bits(u128::from(u64::from_be_bytes(self.bytes)) << 64).into()
        }
    }
}

impl Display for ClientPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first_address() {
            IpAddr::V4(address) => address.fmt(f),
            IpAddr::V6(address) => write!(f, "{address}/{}", 8 * self.length),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ipv6_addresses_are_shortened() {
        let address = "2001:db8:1:2::3".parse().unwrap();
        assert_eq!(
            ClientPrefix::customer(address).to_string(),
            "2001:db8:1::/48"
        );
        assert_eq!(
            ClientPrefix::subnet(address).to_string(),
            "2001:db8:1:2::/64"
        );
        let mapped = ClientPrefix::customer("::ffff:192.0.2.7".parse().unwrap());
        assert_eq!(mapped.as_bytes(), [192, 0, 2, 7]);
        assert_eq!(mapped.to_string(), "192.0.2.7");
    }
}
