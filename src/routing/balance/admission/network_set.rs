//! Sets of networks, to find out whether an address is in one of them.
//!
//! 0.0.0.0 stands for the clients of unix sockets. A set contains this address only if it is listed
//! itself: it does not count as part of a larger network.

use std::net::IpAddr;

use weir_config::Network;

/// A set of addresses, made of networks. A lookup takes logarithmic time, because a CDN has
/// hundreds of networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkSet {
    /// The first and last address of each range of IPv4 addresses, sorted and disjoint.
    v4: Box<[(u32, u32)]>,
    v6: Box<[(u128, u128)]>,
}

impl NetworkSet {
    #[must_use]
    pub fn new(networks: &[Network]) -> NetworkSet {
        let mut v4 = Vec::new();
        let mut v6 = Vec::new();
        for Network { address, bits } in networks {
            match address {
                IpAddr::V4(address) => {
                    let rest = u32::MAX.checked_shr((*bits).into()).unwrap_or(0);
                    let first = address.to_bits() & !rest;
                    let is_unix = first == 0 && rest > 0;
                    v4.push((first + u32::from(is_unix), first | rest));
                }
                IpAddr::V6(address) => {
                    let rest = u128::MAX.checked_shr((*bits).into()).unwrap_or(0);
                    let first = address.to_bits() & !rest;
                    v6.push((first, first | rest));
                }
            }
        }
        NetworkSet {
            v4: disjoint(v4),
            v6: disjoint(v6),
        }
    }

    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.v4.is_empty() && self.v6.is_empty()
    }

    /// Reports whether an address is in the set; an IPv4 address that is mapped into IPv6 counts as
    /// IPv4.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        match address.to_canonical() {
            IpAddr::V4(address) => is_in(&self.v4, address.to_bits()),
            IpAddr::V6(address) => is_in(&self.v6, address.to_bits()),
        }
    }
}

/// Sorts ranges and removes those inside others. Two networks never overlap only in part.
fn disjoint<T: Copy + Ord>(mut ranges: Vec<(T, T)>) -> Box<[(T, T)]> {
    ranges.sort_unstable_by_key(|(first, last)| (*first, std::cmp::Reverse(*last)));
    ranges.dedup_by(|inner, outer| inner.1 <= outer.1);
    ranges.into()
}

fn is_in<T: Copy + Ord>(ranges: &[(T, T)], address: T) -> bool {
    let after = ranges.partition_point(|(first, _)| *first <= address);
    after > 0 && address <= ranges[after - 1].1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(networks: &[(&str, u8)]) -> NetworkSet {
        let network = |(address, bits): &(&str, u8)| Network {
            address: address.parse().unwrap(),
            bits: *bits,
        };
        NetworkSet::new(&networks.iter().map(network).collect::<Vec<_>>())
    }

    #[test]
    fn set_contains_exactly_the_addresses_of_its_networks() {
        let set = set(&[
            ("10.1.2.3", 32),
            ("10.0.0.0", 8),
            ("192.0.2.77", 31),
            ("11.0.0.0", 32),
            ("fd00::1", 64),
        ]);
        let has = |address: &str| set.contains(address.parse().unwrap());
        for inside in [
            "10.0.0.0",
            "10.1.2.4",
            "10.255.255.255",
            "::ffff:10.9.9.9",
            "11.0.0.0",
            "192.0.2.76",
            "fd00::ffff:ffff:ffff:ffff",
        ] {
            assert!(has(inside), "{inside}");
        }
        for outside in [
            "9.255.255.255",
            "11.0.0.1",
            "192.0.2.78",
            "fd00:0:0:1::",
            "::",
        ] {
            assert!(!has(outside), "{outside}");
        }
    }

    #[test]
    fn network_without_bits_contains_every_address_of_its_family() {
        let all = set(&[("0.0.0.0", 0)]);
        assert!(all.contains([255; 4].into()) && all.contains([0, 0, 0, 1].into()));
        assert!(!all.contains([0; 4].into()));
        let unix = set(&[("0.0.0.0", 0), ("0.0.0.0", 32)]);
        assert!(unix.contains([0; 4].into()) && unix.contains([9; 4].into()));
        assert!(!all.contains([0, 0, 0, 0, 0, 0, 0, 1_u16].into()));
        assert!(set(&[]).is_empty() && !all.is_empty());
    }
}
