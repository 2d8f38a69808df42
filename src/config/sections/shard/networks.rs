//! The function `networks`, which compares addresses as addresses.

use std::collections::HashMap;
use std::sync::Arc;

use ipnet::IpNet;

use super::key_type::KeyType;
use super::{ShardConfig, ShardFunction};
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::value::Value;
use crate::sections::access::check_spelling;
use crate::sections::listener::DestinationRef;
use crate::sections::network::NetworkEntry;

/// Maximum number of named networks in a rule. Each of them takes a lookup for every request.
const NAMED_MAX: usize = 64;

section! {
    /// Networks of one group.
    pub struct NetworksEntry (inline) {
        /// An address, a network or "@NAME", or a list.
        networks["network"]: Vec<NetworkEntry>, like "10.0.0.0/8";
        destination: DestinationRef;
    }
}

/// Returns the names of the networks that a function refers to.
pub(super) fn names(function: &ShardFunction) -> impl Iterator<Item = &Arc<str>> {
    let entries = match function {
        ShardFunction::Networks(entries) => &entries[..],
        _ => &[],
    };
    let networks = entries.iter().flat_map(|entry| &entry.networks);
    networks.filter_map(NetworkEntry::name)
}

/// Checks that the key of a rule with this function can be an address.
pub(super) fn check_key(shard: &ShardConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    let can_be_address = matches!(&shard.key[..], [only] if KeyType::from(only).can_be_address());
    if let Some(written) = keys.get("networks")
        && !shard.key.is_empty()
        && !can_be_address
    {
        let fix = "write key = { client_address = true }";
        reader.error(written.place, "needs a key that is an IP address", fix);
    }
}

/// Checks that each entry has networks, and that no network occurs twice.
pub(super) fn check(entries: &[NetworksEntry], list: &Value<'_>, reader: &mut Reader<'_>) {
    let mut first = HashMap::new();
    let mut named = 0;
    for (entry, keys) in entries.iter().zip(list.as_list()) {
        let Some(written) = keys.get("network") else {
            reader.missing(keys.place, "network", "add network = \"10.0.0.0/8\"");
            continue;
        };
        if written.is_empty_list() {
            reader.error(written.place, "the list is empty", "remove the entry");
        }
        check_spelling(written.as_list(), reader);
        for (network, value) in entry.networks.iter().zip(written.as_list()) {
            let plain = network
                .plain()
                .and_then(|plain| IpNet::new(plain.address, plain.bits).ok());
            let identity = (network.name(), plain.map(|plain| plain.trunc()));
            if let Some(place) = first.insert(identity, value.place)
                && !reader.noted(value.place)
            {
                let what = format!("{network} is already {}", reader.place(place));
                reader.error(value.place, what, "remove one of the two");
            }
            named += usize::from(network.name().is_some());
        }
    }
    if named > NAMED_MAX {
        let fix = format!("write at most {NAMED_MAX}, or a map with key = {{ country = true }}");
        reader.error(list.place, format!("too many named networks: {named}"), fix);
    }
}
