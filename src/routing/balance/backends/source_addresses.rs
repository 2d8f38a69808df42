//! The source addresses of connections to a group's backends.
//!
//! A connection to one backend takes one of about 64,000 ports of its source address, so several
//! addresses allow several times as many connections. They are used in turn; one whose ports are
//! all in use is skipped. If there is none of a backend's address family, the kernel chooses the
//! source address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Addresses of both families, as ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceAddresses {
    v4: Box<[AddressRange]>,
    v6: Box<[AddressRange]>,
}

/// A number of consecutive addresses, beginning with `first`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AddressRange {
    first: u128,
    count: u32,
}

impl SourceAddresses {
    /// Creates the set from prefixes, each an address and a number of bits. An IPv4 prefix of more
    /// than two addresses counts without its first and last address, which no host can have.
    #[must_use]
    pub fn from_prefixes(prefixes: impl Iterator<Item = (IpAddr, u8)>) -> SourceAddresses {
        let mut v4 = Vec::new();
        let mut v6 = Vec::new();
        for (address, bits) in prefixes {
            match address {
                IpAddr::V4(address) => v4.push(range(u128::from(address.to_bits()), 32, bits)),
                IpAddr::V6(address) => v6.push(range(address.to_bits(), 128, bits)),
            }
        }
        SourceAddresses {
            v4: v4.into(),
            v6: v6.into(),
        }
    }

    /// Returns the number of addresses for a backend of this family.
    #[must_use]
    pub fn count(&self, is_v4: bool) -> u32 {
        let ranges = if is_v4 { &self.v4 } else { &self.v6 };
        let counts = ranges.iter().map(|range| range.count);
        counts.fold(0, u32::saturating_add)
    }

    /// Returns the address at `turn`, wrapping around; `None` if there is none.
    #[must_use]
    pub fn at(&self, is_v4: bool, turn: u32) -> Option<IpAddr> {
        let ranges = if is_v4 { &self.v4 } else { &self.v6 };
        let mut left = turn.checked_rem(self.count(is_v4))?;
        for range in ranges {
            if left < range.count {
                let address = range.first + u128::from(left);
                return Some(match u32::try_from(address) {
                    Ok(bits) if is_v4 => IpAddr::V4(Ipv4Addr::from_bits(bits)),
                    _ => IpAddr::V6(Ipv6Addr::from_bits(address)),
                });
            }
            left -= range.count;
        }
        None
    }
}

fn range(address: u128, width: u8, bits: u8) -> AddressRange {
    let host_bits = u32::from(width.saturating_sub(bits)).min(31);
    let all = 1_u32 << host_bits;
    let first = address >> host_bits << host_bits;
    match host_bits {
        0 => AddressRange { first, count: 1 },
        2.. if width == 32 => AddressRange {
            first: first + 1,
            count: all - 2,
        },
        _ => AddressRange { first, count: all },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(prefixes: &[&str], is_v4: bool) -> Vec<String> {
        let parsed = prefixes.iter().map(|text| {
            let (address, bits) = text.split_once('/').unwrap();
            (address.parse().unwrap(), bits.parse().unwrap())
        });
        let sources = SourceAddresses::from_prefixes(parsed);
        let turns = 0..sources.count(is_v4);
        turns
            .map(|turn| sources.at(is_v4, turn).unwrap().to_string())
            .collect()
    }

    #[test]
    fn a_prefix_is_the_addresses_a_host_can_have() {
        assert_eq!(all(&["10.0.0.7/32"], true), ["10.0.0.7"]);
        assert_eq!(all(&["10.0.0.7/31"], true), ["10.0.0.6", "10.0.0.7"]);
        assert_eq!(all(&["10.0.0.7/30"], true), ["10.0.0.5", "10.0.0.6"]);
        assert_eq!(all(&["10.0.0.0/24"], true).len(), 254);
        assert_eq!(all(&["fd00::5/127"], false), ["fd00::4", "fd00::5"]);
        assert_eq!(all(&["fd00::5/126"], false).len(), 4);
    }

    #[test]
    fn families_are_apart_and_turns_go_round() {
        let mixed = ["127.0.0.2/32", "::1/128", "127.0.0.9/32"];
        assert_eq!(all(&mixed, true), ["127.0.0.2", "127.0.0.9"]);
        assert_eq!(all(&mixed, false), ["::1"]);
        let one: IpAddr = "127.0.0.2".parse().unwrap();
        let sources = SourceAddresses::from_prefixes([(one, 32)].into_iter());
        assert_eq!(sources.at(true, u32::MAX), Some(one));
        assert_eq!(sources.at(false, 0), None);
        assert_eq!(SourceAddresses::default().at(true, 3), None);
    }
}
