//! Finds the site of a host name: an exact name wins over a wildcard, a longer wildcard over a
//! shorter one, as in nginx and the Gateway API.
//!
//! Names are in a radix tree by their reversed bytes, where `*.example.org` is a prefix. One walk
//! visits all patterns that match, the most specific last, so its cost follows the length of the
//! name, not the number of sites. A clone shares all nodes, and a change copies only those from the
//! root to the changed name: the tables before and after it have the rest in common.

use std::net::Ipv6Addr;
use std::str::FromStr;
use std::sync::Arc;

use weir_config::HostPattern;

use super::matcher::{Host, bare_host, reversed};

/// The host names of a listener, each with the number of its site.
#[derive(Clone, Debug, Default)]
pub struct HostMap {
    names: NameNode,
    /// IPv6 addresses with their sites, sorted.
    addresses: Vec<(Ipv6Addr, u32)>,
    /// The site that has every other host.
    rest: Option<u32>,
}

/// A node of the tree. It is as deep as the longest name at most. The maps of shard rules keep
/// their keys in such a tree, too.
#[derive(Clone, Debug, Default)]
pub(super) struct NameNode {
    /// The bytes from the parent to this node, including the one that selects the child.
    label: Box<[u8]>,
    /// The site with the name that ends here.
    exact: Option<u32>,
    /// The site with the wildcard that ends here.
    wildcard: Option<u32>,
    /// The first byte of the label of each child, sorted.
    children: Vec<(u8, Arc<NameNode>)>,
}

/// A host as it is stored.
enum HostKey {
    Address(Ipv6Addr),
    Exact(Vec<u8>),
    Wildcard(Vec<u8>),
}

impl HostKey {
    fn from_pattern(host: &HostPattern) -> HostKey {
        match host {
            HostPattern::Wildcard(name) => {
                let below = [b".", name.as_bytes()].concat();
                HostKey::Wildcard(reversed(&below).collect())
            }
            HostPattern::Exact(name) => match Ipv6Addr::from_str(name) {
                Ok(address) => HostKey::Address(address),
                Err(_) => HostKey::Exact(reversed(name.as_bytes()).collect()),
            },
        }
    }
}

impl HostMap {
    /// Gives these hosts to a site, or every other host if there are none.
    pub fn insert(&mut self, hosts: &[HostPattern], site: u32) {
        if hosts.is_empty() {
            self.rest = Some(site);
        }
        for host in hosts {
            match HostKey::from_pattern(host) {
                HostKey::Address(address) => {
                    match self
                        .addresses
                        .binary_search_by_key(&address, |(known, _)| *known)
                    {
                        Ok(place) => self.addresses[place].1 = site,
                        Err(place) => self.addresses.insert(place, (address, site)),
                    }
                }
                HostKey::Exact(name) => self.names.descend(&name).exact = Some(site),
                HostKey::Wildcard(name) => self.names.descend(&name).wildcard = Some(site),
            }
        }
    }

    /// Removes the hosts of a site.
    pub fn remove(&mut self, hosts: &[HostPattern]) {
        if hosts.is_empty() {
            self.rest = None;
        }
        for host in hosts {
            match HostKey::from_pattern(host) {
                HostKey::Address(address) => self.addresses.retain(|(known, _)| *known != address),
                HostKey::Exact(name) => self.names.remove(&name, |node| node.exact = None),
                HostKey::Wildcard(name) => self.names.remove(&name, |node| node.wildcard = None),
            }
        }
    }

    /// Returns the site that was inserted with these hosts.
    #[must_use]
    pub fn find_owner(&self, hosts: &[HostPattern]) -> Option<u32> {
        let Some(host) = hosts.first() else {
            return self.rest;
        };
        match HostKey::from_pattern(host) {
            HostKey::Address(address) => {
                let place = self
                    .addresses
                    .binary_search_by_key(&address, |(known, _)| *known);
                place.ok().map(|place| self.addresses[place].1)
            }
            HostKey::Exact(name) => self.names.find(&name)?.exact,
            HostKey::Wildcard(name) => self.names.find(&name)?.wildcard,
        }
    }

    /// Returns the site of a host, which may have a port and a final dot.
    #[inline]
    #[must_use]
    pub fn find_site(&self, host: &[u8]) -> Option<u32> {
        match bare_host(host) {
            Host::Address(address) => {
                let place = self
                    .addresses
                    .binary_search_by_key(&address, |entry| entry.0);
                place.map_or(self.rest, |place| Some(self.addresses[place].1))
            }
            Host::Name(name) => self.names.most_specific(reversed(name)).or(self.rest),
        }
    }
}

impl NameNode {
    fn new(label: &[u8]) -> NameNode {
        NameNode {
            label: label.into(),
            ..NameNode::default()
        }
    }

    /// Gives a name this number, or removes the name.
    pub(super) fn set(&mut self, name: &[u8], number: Option<u32>) {
        match number {
            Some(_) => self.descend(name).exact = number,
            None => self.remove(name, |node| node.exact = None),
        }
    }

    /// Returns every name with its number, without wildcards.
    pub(super) fn names(&self) -> Vec<(Vec<u8>, u32)> {
        let mut found = Vec::new();
        let mut open = vec![(self, Vec::new())];
        while let Some((node, mut name)) = open.pop() {
            name.extend_from_slice(&node.label);
            let children = node.children.iter();
            open.extend(children.map(|(_, child)| (&**child, name.clone())));
            found.extend(node.exact.map(|number| (name, number)));
        }
        found
    }

    /// Returns the site of the longest wildcard that matches a reversed name, or of the name.
    #[inline]
    pub(super) fn most_specific(&self, mut name: impl Iterator<Item = u8>) -> Option<u32> {
        let mut node = self;
        let mut found = None;
        loop {
            found = node.wildcard.or(found);
            let Some(byte) = name.next() else {
                return node.exact.or(found);
            };
            let Ok(place) = node.search_child(byte) else {
                return found;
            };
            node = &node.children[place].1;
            for wanted in &node.label[1..] {
                if name.next() != Some(*wanted) {
                    return found;
                }
            }
        }
    }

    /// Returns the place of the child whose label begins with this byte, or the place for one.
    #[inline]
    fn search_child(&self, first: u8) -> Result<usize, usize> {
        self.children.binary_search_by_key(&first, |child| child.0)
    }

    /// Returns the node where a string ends.
    fn find(&self, name: &[u8]) -> Option<&NameNode> {
        let Some(first) = name.first() else {
            return Some(self);
        };
        let child = &self.children[self.search_child(*first).ok()?].1;
        child.find(name.strip_prefix(&*child.label)?)
    }

    /// Returns the node where a string ends; adds the node if it is missing.
    fn descend(&mut self, name: &[u8]) -> &mut NameNode {
        let Some(first) = name.first() else {
            return self;
        };
        let place = self.search_child(*first).unwrap_or_else(|place| {
            let leaf = Arc::new(NameNode::new(name));
            self.children.insert(place, (*first, leaf));
            place
        });
        let child = Arc::make_mut(&mut self.children[place].1);
        let label = child.label.iter().zip(name);
        let same = label.take_while(|(left, right)| left == right).count();
        if same < child.label.len() {
            child.split(same);
        }
        child.descend(&name[same..])
    }

    /// Splits the label after `at` bytes; the content of the node moves to a new child.
    fn split(&mut self, at: usize) {
        let upper = NameNode::new(&self.label[..at]);
        let mut lower = std::mem::replace(self, upper);
        lower.label = lower.label[at..].into();
        self.children.push((lower.label[0], Arc::new(lower)));
    }

    /// Changes the node where a string ends, and removes the nodes that are no longer needed.
    fn remove(&mut self, name: &[u8], change: impl FnOnce(&mut NameNode)) {
        let Some(first) = name.first() else {
            return change(self);
        };
        let Ok(place) = self.search_child(*first) else {
            return;
        };
        let child = Arc::make_mut(&mut self.children[place].1);
        let Some(rest) = name.strip_prefix(&*child.label) else {
            return;
        };
        child.remove(rest, change);
        if child.exact.is_some() || child.wildcard.is_some() {
            return;
        }
        match &child.children[..] {
            [] => {
                self.children.remove(place);
            }
            [(_, only)] => {
                let mut joined = NameNode::clone(only);
                joined.label = [&*child.label, &*joined.label].concat().into();
                *child = joined;
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn exact(name: &str) -> HostPattern {
        HostPattern::Exact(name.to_owned())
    }

    fn below(name: &str) -> HostPattern {
        HostPattern::Wildcard(name.to_owned())
    }

    fn map<'h>(sites: impl Iterator<Item = &'h Vec<HostPattern>>) -> HostMap {
        let mut map = HostMap::default();
        for (site, hosts) in (0..).zip(sites) {
            map.insert(hosts, site);
        }
        map
    }

    #[test]
    fn most_specific_host_wins_in_any_order() {
        let sites = [
            vec![],
            vec![below("example.org")],
            vec![exact("www.example.org"), exact("2001:db8::1")],
            vec![below("a.example.org"), exact("example.org")],
        ];
        for (host, site) in [
            ("www.example.org", 2),
            ("WWW.Example.ORG.:8080", 2),
            ("[2001:db8:0::1]:443", 2),
            ("x.example.org", 1),
            ("a.example.org", 1),
            ("b.a.example.org", 3),
            ("c.b.a.example.org", 3),
            ("example.org", 3),
            ("example.com", 0),
            ("", 0),
            ("[2001:db8::2]", 0),
        ] {
            assert_eq!(
                map(sites.iter()).find_site(host.as_bytes()),
                Some(site),
                "{host}"
            );
            let others = map(sites[1..].iter().rev());
            let expected = (site > 0).then(|| 3 - site);
            assert_eq!(others.find_site(host.as_bytes()), expected, "{host}");
        }
    }

    proptest! {
        /// A map after any changes is that of the hosts that remain, and its clones do not change.
        #[test]
        fn changed_map_equals_a_new_one(
            changes in prop::collection::vec("(\\*\\.)?[ab]{1,3}(\\.[ab]{1,2})?", 1..40)
        ) {
            let pattern = |text: &String| match text.strip_prefix("*.") {
                Some(name) => below(name),
                None => exact(text),
            };
            let mut hosts = std::collections::BTreeMap::new();
            let mut changed = HostMap::default();
            for (site, text) in (0..).zip(&changes) {
                let (before, known) = (changed.clone(), format!("{changed:?}"));
                if hosts.remove(text).is_some() {
                    changed.remove(&[pattern(text)]);
                } else {
                    hosts.insert(text, site);
                    changed.insert(&[pattern(text)], site);
                }
                prop_assert_eq!(format!("{before:?}"), known);
                let mut new = HostMap::default();
                for (text, site) in &hosts {
                    new.insert(&[pattern(text)], *site);
                    prop_assert_eq!(changed.find_owner(&[pattern(text)]), Some(*site));
                }
                prop_assert_eq!(format!("{changed:?}"), format!("{new:?}"));
            }
        }
    }
}
