//! Warnings about wrong settings of this node or others: different keys, two nodes with the same
//! name, a registered node that was never heard from, seeds that do not respond, different
//! certificates or clocks. Each kind is logged at most once a minute, although each datagram may
//! cause a warning.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use weir_base::time::throttle::Throttle;
use weir_cluster::{DatagramRejection, Moment};
use weir_runtime::clock::unix_time;

use super::ClusterView;

/// Time for which certificates may differ without a warning, because new files reach the nodes one
/// after the other.
const EQUAL_WITHIN: Duration = Duration::from_secs(60);

/// Time after which a registered node that was never heard from causes a warning, and clocks that
/// differ.
const HEARD_WITHIN: Duration = Duration::from_secs(10);

/// The time of the last warning of each kind.
#[derive(Default)]
pub(super) struct Warnings {
    throttles: HashMap<&'static str, Throttle<Moment>>,
    /// The time since which the condition for a warning has held.
    true_since: HashMap<&'static str, Moment>,
}

impl Warnings {
    /// Warns about a rejected datagram if its sender or this node has a wrong setting.
    pub(super) fn rejected(&mut self, rejection: DatagramRejection, from: SocketAddr, now: Moment) {
        match rejection {
            DatagramRejection::Foreign if self.is_due("foreign", now) => tracing::warn!(
                %from,
                "datagrams of another node are rejected: it has another cluster.key_file or \
                 cluster.name, or a version that is more than one release apart"
            ),
            DatagramRejection::Namesake => self.namesake(from, now),
            _ => {}
        }
    }

    /// Warns about nodes with other certificates or clocks, and about those that are registered in
    /// the store and were not heard from.
    pub(super) fn look_at(&mut self, roll: &ClusterView, now: Moment) {
        if self.lasts("isolated", roll.is_isolated(), Duration::ZERO, now) {
            tracing::error!("this node has lost the store and most other nodes: it misses changes");
        }
        let others = roll.with_other_certificates();
        if self.lasts("certificates", !others.is_empty(), EQUAL_WITHIN, now) {
            tracing::warn!(
                nodes = others.join(", "),
                "nodes have other certificates or files of networks than this one: make cert_file, \
                 certificate_directory, network.file and geoip equal, or store the certificates \
                 with weir ctl certificate add"
            );
        }
        let others = roll.other_clocks(now, unix_time());
        if self.lasts("clocks", !others.is_empty(), HEARD_WITHIN, now) {
            let others = others.iter();
            let others: Vec<String> = others
                .map(|(node, seconds)| format!("{node} {seconds:+} s"))
                .collect();
            tracing::warn!(
                nodes = others.join(", "),
                "clocks differ from that of this node: handovers and drains end at other times \
                 there; synchronise the clocks, for example with chrony"
            );
        }
        let (namesakes, unheard): (Vec<_>, Vec<_>) =
            roll.unheard().partition(|other| other.node == roll.me.name);
        for other in namesakes {
            self.namesake(other.address, now);
        }
        if self.lasts("unheard", !unheard.is_empty(), HEARD_WITHIN, now) {
            let nodes = unheard.iter();
            let nodes: Vec<String> = nodes
                .map(|other| format!("{} at {}", other.node, other.address))
                .collect();
            tracing::warn!(
                nodes = nodes.join(", "),
                "registered in the store, but no datagram received: check cluster.key_file and UDP \
                 between the nodes"
            );
        }
    }

    /// Warns if no node has responded at any of these addresses. Nodes that reject the datagrams of
    /// this node only log the fact, and never respond.
    pub(super) fn look_at_seeds(&mut self, roll: &ClusterView, seeds: &[SocketAddr], now: Moment) {
        let others: Vec<String> = seeds
            .iter()
            .filter(|seed| **seed != roll.me.address)
            .map(ToString::to_string)
            .collect();
        let is_alone = !others.is_empty() && roll.peers.is_empty();
        if self.lasts("alone", is_alone, HEARD_WITHIN, now) {
            tracing::warn!(
                seeds = others.join(", "),
                "no other node responds: they are down, or have another cluster.key_file or \
                 cluster.name, or UDP between the nodes is blocked"
            );
        }
    }

    fn namesake(&mut self, address: SocketAddr, now: Moment) {
        if self.is_due("namesake", now) {
            tracing::warn!(
                %address,
                "another node has the name of this one: set a different cluster.node on each"
            );
        }
    }

    /// Reports whether a condition has held for this time, and its warning is due.
    fn lasts(&mut self, kind: &'static str, holds: bool, within: Duration, now: Moment) -> bool {
        if !holds {
            self.true_since.remove(kind);
            return false;
        }
        let since = *self.true_since.entry(kind).or_insert(now);
        now >= since + within && self.is_due(kind, now)
    }

    fn is_due(&mut self, kind: &'static str, now: Moment) -> bool {
        self.throttles.entry(kind).or_default().admit(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_of_one_kind_is_due_once_a_minute() {
        let mut warnings = Warnings::default();
        let at = |seconds| Duration::from_secs(seconds);
        assert!(warnings.is_due("foreign", at(1)));
        assert!(!warnings.is_due("foreign", at(60)));
        assert!(warnings.is_due("namesake", at(60)));
        assert!(warnings.is_due("foreign", at(61)));
    }

    #[test]
    fn warning_about_a_condition_waits_until_it_has_held_for_a_while() {
        let mut warnings = Warnings::default();
        let mut lasts = |holds, second| {
            let now = Duration::from_secs(second);
            warnings.lasts("clocks", holds, Duration::from_secs(10), now)
        };
        assert!(!lasts(true, 0) && !lasts(true, 9) && !lasts(false, 10));
        assert!(!lasts(true, 11) && !lasts(true, 20) && lasts(true, 21));
    }
}
