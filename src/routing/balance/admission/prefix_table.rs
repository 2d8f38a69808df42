//! Finds the longest prefix that contains an address.
//!
//! Networks nest, but never overlap in part. So they cut the addresses into pieces, each of which
//! has one longest prefix, and a lookup is a binary search. A network takes about 12 bytes with
//! IPv4. Rejected: a prefix tree, whose nodes take several times as much, and which can be changed
//! in place, although tables never are.
//!
//! 0.0.0.0 stands for the clients of unix sockets. It does not count as part of a larger network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weir_config::Network;

/// Number of pieces in a block. The starts of the blocks fit into the cache, so that a search of a
/// long list waits for memory only in its last steps.
const BLOCK: usize = 32;

/// Networks, each with a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixTable<V = ()> {
    v4: AddressPieces<u32, V>,
    v6: AddressPieces<u128, V>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct AddressPieces<A, V> {
    /// The first address of each piece, in rising order.
    starts: Vec<A>,
    /// The length and the value of the longest prefix of each piece.
    values: Vec<Option<(u8, V)>>,
    /// The first start of each block, except the first block.
    blocks: Vec<A>,
}

struct AddressSpan<A, V> {
    first: A,
    /// The address after the last; `None` if there is none.
    end: Option<A>,
    bits: u8,
    value: V,
}

impl<V: Copy> PrefixTable<V> {
    /// Returns the length and the value of the longest prefix that contains an address. An IPv4
    /// address that is mapped into IPv6 counts as IPv4.
    #[must_use]
    pub fn get(&self, address: IpAddr) -> Option<(u8, V)> {
        match address.to_canonical() {
            IpAddr::V4(address) => self.v4.get(address.to_bits()),
            IpAddr::V6(address) => self.v6.get(address.to_bits()),
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.v4.starts.is_empty() && self.v6.starts.is_empty()
    }

    /// Returns the addresses at which the result of a lookup may change, or a sample of about
    /// `count` if there are more.
    pub fn boundaries(&self, count: usize) -> impl Iterator<Item = IpAddr> {
        let all = self.v4.starts.len() + self.v6.starts.len();
        let step = all.div_ceil(count.max(1)).max(1);
        let v4 = self.v4.starts.iter().step_by(step);
        let v6 = self.v6.starts.iter().step_by(step);
        v4.map(|bits| Ipv4Addr::from_bits(*bits).into())
            .chain(v6.map(|bits| Ipv6Addr::from_bits(*bits).into()))
    }

    /// Returns the values that a lookup can yield, perhaps repeatedly.
    pub fn values(&self) -> impl Iterator<Item = V> {
        let pieces = self.v4.values.iter().chain(&self.v6.values);
        pieces.flatten().map(|(_, value)| *value)
    }
}

impl<V: Copy> FromIterator<(Network, V)> for PrefixTable<V> {
    fn from_iter<I: IntoIterator<Item = (Network, V)>>(networks: I) -> Self {
        let mut v4 = Vec::new();
        let mut v6 = Vec::new();
        for (Network { address, bits }, value) in networks {
            match address {
                IpAddr::V4(address) => {
                    let rest = u32::MAX.checked_shr(bits.into()).unwrap_or(0);
                    let first = address.to_bits() & !rest;
                    let has_unix = first == 0 && rest > 0;
                    v4.push(AddressSpan {
                        first: first + u32::from(has_unix),
                        end: (first | rest).checked_add(1),
                        bits,
                        value,
                    });
                }
                IpAddr::V6(address) => {
                    let rest = u128::MAX.checked_shr(bits.into()).unwrap_or(0);
                    let first = address.to_bits() & !rest;
                    v6.push(AddressSpan {
                        first,
                        end: (first | rest).checked_add(1),
                        bits,
                        value,
                    });
                }
            }
        }
        PrefixTable {
            v4: AddressPieces::new(v4),
            v6: AddressPieces::new(v6),
        }
    }
}

impl FromIterator<Network> for PrefixTable {
    fn from_iter<I: IntoIterator<Item = Network>>(networks: I) -> Self {
        networks.into_iter().map(|network| (network, ())).collect()
    }
}

impl<A: Copy + Ord, V: Copy> AddressPieces<A, V> {
    fn new(mut spans: Vec<AddressSpan<A, V>>) -> Self {
        spans.sort_unstable_by_key(|span| (span.first, span.bits));
        let mut pieces = AddressPieces {
            starts: Vec::new(),
            values: Vec::new(),
            blocks: Vec::new(),
        };
        // The spans that contain the current address, the widest first.
        let mut open = Vec::new();
        for span in spans {
            pieces.close(&mut open, Some(span.first));
            pieces.begin(span.first, Some(&span));
            open.push(span);
        }
        pieces.close(&mut open, None);
        pieces.blocks = pieces
            .starts
            .iter()
            .copied()
            .step_by(BLOCK)
            .skip(1)
            .collect();
        pieces.starts.shrink_to_fit();
        pieces.values.shrink_to_fit();
        pieces
    }

    /// Closes the open spans that end before an address, or else all that have an end.
    fn close(&mut self, open: &mut Vec<AddressSpan<A, V>>, before: Option<A>) {
        while let Some(end) = open.last().and_then(|span| span.end)
            && before.is_none_or(|address| end <= address)
        {
            open.pop();
            self.begin(end, open.last());
        }
    }

    fn begin(&mut self, start: A, span: Option<&AddressSpan<A, V>>) {
        if self.starts.pop_if(|last| *last == start).is_some() {
            self.values.pop();
        }
        self.starts.push(start);
        self.values.push(span.map(|span| (span.bits, span.value)));
    }

    fn get(&self, address: A) -> Option<(u8, V)> {
        let first = BLOCK * self.blocks.partition_point(|start| *start <= address);
        let block = &self.starts[first..self.starts.len().min(first + BLOCK)];
        let after = block.partition_point(|start| *start <= address);
        self.values[first + after.checked_sub(1)?]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns addresses that are near each other, and near both ends of the address space.
    fn any_address() -> impl Strategy<Value = IpAddr> {
        prop_oneof![
            (1..40_u32).prop_map(|bits| Ipv4Addr::from_bits(bits).into()),
            (0..40_u32).prop_map(|bits| Ipv4Addr::from_bits(!bits).into()),
            (0..40_u128).prop_map(|bits| Ipv6Addr::from_bits(!bits).into()),
        ]
    }

    fn any_network() -> impl Strategy<Value = Network> {
        (any_address(), 0..8_u8).prop_map(|(address, free)| {
            let width = if address.is_ipv4() { 32 } else { 128 };
            let bits = if free == 7 { 0 } else { width - free };
            Network { address, bits }
        })
    }

    #[test]
    fn lookup_crosses_blocks() {
        let network = |number: u32| Network {
            address: Ipv4Addr::from_bits(3 * number).into(),
            bits: 32,
        };
        let table: PrefixTable = (1..200).map(network).collect();
        for bits in 1..600 {
            let found = table.get(Ipv4Addr::from_bits(bits).into());
            assert_eq!(found.is_some(), bits % 3 == 0, "{bits}");
        }
    }

    proptest! {
        #[test]
        fn lookup_finds_the_longest_prefix(
            networks in prop::collection::vec(any_network(), 0..12),
            address in any_address(),
        ) {
            let table: PrefixTable = networks.iter().copied().collect();
            let bits = if address.is_ipv4() { 32 } else { 128 };
            let client = Network { address, bits };
            let covering = networks.iter().filter(|network| network.covers(&client));
            let longest = covering.map(|network| (network.bits, ())).max();
            prop_assert_eq!(table.get(address), longest);
            prop_assert_eq!(table.get([0; 4].into()), None);
        }
    }
}
