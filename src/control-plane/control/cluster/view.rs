//! What this node knows about the others, for pages, warnings and metrics.

use std::sync::Arc;
use std::time::Duration;

use strum::VariantArray;
use weir_cluster::{Moment, Peer, PeerStatus};
use weir_config::ClusterAddresses;
use weir_runtime::clock::unix_time;
use weir_store::Registered;
use weir_telemetry::exposition::ClusterFacts;

use super::task::serves;
use super::{ClusterHandle, ClusterView};

/// The status of a node that is registered and was never heard from.
pub const UNHEARD: &str = "unheard";

/// Difference from which on the clocks of two nodes differ. A report of a node may be late by a
/// second.
const CLOCKS_DIFFER_BY: i64 = 5;

impl ClusterView {
    /// Returns the other nodes that are registered in the shared store.
    pub(crate) fn registered(&self) -> &[Registered] {
        let registered = self.registered.as_ref();
        registered.map_or(&[], |registered| &registered.nodes)
    }

    /// Returns the other nodes that are present.
    pub(crate) fn there(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| peer.standing.is_there())
    }

    /// Returns the other nodes that are present and serve clients.
    pub(crate) fn serving(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| serves(peer))
    }

    /// Reports whether this node has lost both the store and most of the other nodes, so that it
    /// would not notice a change.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.state.is_cut_off && 2 * self.there().count() < self.awaited_names().len()
    }

    /// Reports whether a peer uses another store, or has different content at this node's revision.
    pub fn differs(&self, peer: &Peer) -> bool {
        let theirs = peer.state.as_ref();
        theirs.is_some_and(|state| state.contradicts(&self.state))
    }

    /// Returns the names of the nodes at the same revision whose certificates differ from those of
    /// this node.
    pub(crate) fn with_other_certificates(&self) -> Vec<&str> {
        let others = self
            .there()
            .filter(|peer| self.has_other_certificates(peer));
        others.map(|peer| &*peer.member.name).collect()
    }

    pub fn has_other_certificates(&self, peer: &Peer) -> bool {
        let theirs = peer.state.as_ref();
        theirs.is_some_and(|state| state.has_other_certificates(&self.state))
    }

    /// Returns the nodes whose clocks differ from this node's clock, each with the number of
    /// seconds that it is ahead.
    pub(crate) fn other_clocks(&self, now: Moment, unix: Duration) -> Vec<(Arc<str>, i64)> {
        let unix = i64::try_from(unix.as_millis()).unwrap_or(i64::MAX);
        let differing = self.there().filter_map(|peer| {
            let theirs = i64::try_from(peer.state.as_ref()?.unix_millis).ok()?;
            let age = i64::try_from(now.saturating_sub(peer.state_at).as_millis()).ok()?;
            let ahead = theirs.saturating_add(age).saturating_sub(unix) / 1000;
            (ahead.abs() >= CLOCKS_DIFFER_BY).then(|| (Arc::clone(&peer.member.name), ahead))
        });
        differing.collect()
    }

    /// Returns the names of the other nodes in the cluster, whether they respond or not.
    pub fn others(&self) -> Vec<Arc<str>> {
        let peers = self
            .peers
            .iter()
            .filter(|peer| peer.standing != PeerStatus::Left);
        let heard = peers.map(|peer| &peer.member.name);
        let unheard = self.unheard().map(|other| &other.node);
        heard.chain(unheard).cloned().collect()
    }

    /// Returns the nodes that are registered and were never heard from. They include any other node
    /// with the same name as this node.
    pub fn unheard(&self) -> impl Iterator<Item = &Registered> {
        let registered = self.registered().iter();
        registered.filter(move |other| self.peers.iter().all(|peer| peer.member.name != other.node))
    }
}

impl ClusterHandle {
    /// Returns the addresses by which the nodes know each other.
    pub(crate) fn addresses(&self) -> ClusterAddresses {
        let roll = self.roll.borrow();
        let others = roll.peers.iter().map(|peer| peer.member.address);
        ClusterAddresses {
            own: Some(roll.me.address.ip().to_canonical()),
            others: others.map(|address| address.ip().to_canonical()).collect(),
        }
    }

    /// Returns the age of a moment in milliseconds.
    #[must_use]
    pub fn age_millis(&self, moment: Moment) -> u64 {
        let age = self.origin.elapsed().saturating_sub(moment);
        u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the nodes whose clocks differ from this node's clock, each with the number of
    /// seconds that it is ahead.
    pub fn other_clocks(&self) -> Vec<(Arc<str>, i64)> {
        let now = self.origin.elapsed();
        self.roll.borrow().other_clocks(now, unix_time())
    }

    /// Returns the state of the cluster for the metrics page.
    #[must_use]
    pub fn facts(&self) -> ClusterFacts<'_> {
        let roll = self.roll.borrow().clone();
        let own = roll.state.adopted().revision();
        let checks = self.observing.sums();
        let contradicting = checks.contradicting.iter();
        ClusterFacts {
            agents_polled: checks.agents,
            checked: checks.held,
            contradicting: contradicting
                .map(|(node, count)| (node.to_string(), *count))
                .collect(),
            nodes: PeerStatus::VARIANTS
                .iter()
                .map(|&standing| {
                    let peers = roll.peers.iter().filter(|peer| peer.standing == standing);
                    (standing.name(), peers.count() as u64)
                })
                .chain([(UNHEARD, roll.unheard().count() as u64)])
                .collect(),
            behind: roll
                .there()
                .filter(|peer| {
                    let state = peer.state.as_ref();
                    state.is_none_or(|state| state.adopted().revision() < own)
                })
                .count() as u64,
            differing: roll.there().filter(|peer| roll.differs(peer)).count() as u64,
            slots: self.sharing.as_ref().map(|sharing| {
                let totals = sharing.totals();
                [("held", totals.held), ("all", totals.all)]
            }),
            stats: &self.stats,
        }
    }
}
