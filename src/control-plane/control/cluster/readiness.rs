//! Takes a node out of service if it may be routing by an old or incomplete configuration.

use std::sync::Arc;
use std::time::Duration;

use weir_cluster::{Moment, NodePhase, NodeState, RevisionLag};
use weir_health::tracker::readiness_key;
use weir_health::tracker::shared_checks::CheckExchange as _;

use super::{CheckSharing, ClusterView, OwnState};

/// Time after its start in which a node meets the others, if it can reach them.
const MEETS_WITHIN: Duration = Duration::from_secs(3);

pub(super) struct ClusterReadiness {
    lag: RevisionLag,
    ready_when_isolated: bool,
}

impl ClusterReadiness {
    pub(super) fn new(settings: &weir_config::Cluster) -> ClusterReadiness {
        ClusterReadiness {
            lag: RevisionLag::default(),
            ready_when_isolated: settings.ready_when_isolated,
        }
    }

    /// Notes whether this node has the store, without which it may be isolated before it knows.
    pub(super) fn follow_store(&self, state: &NodeState, checks: &CheckSharing) {
        checks.require_majority(!self.ready_when_isolated && state.is_cut_off);
    }

    /// Makes this node unready while it serves an older revision than its peers or, if that is
    /// configured, while it is isolated.
    pub(super) fn judge(
        &mut self,
        view: &ClusterView,
        own: &OwnState,
        checks: &CheckSharing,
        now: Moment,
    ) {
        let Some(store) = &own.store else {
            return;
        };
        self.follow_store(&view.state, checks);
        let is_stuck = view.state.is_cut_off || store.unserved.load().is_some();
        let peers = || view.there().filter_map(|peer| peer.state.as_ref());
        let impaired = || {
            let [_, impaired] = checks.others(readiness_key());
            impaired
        };
        own.handle.set_behind(
            self.lag
                .judge(&view.state, is_stuck, peers(), impaired, now),
        );
        // A node that has started without the store does not know which nodes it misses.
        let is_alone = view.state.is_cut_off
            && now >= MEETS_WITHIN
            && view.there().next().is_none()
            && !checks.has_majority();
        let is_fenced = !self.ready_when_isolated && (view.is_isolated() || is_alone);
        checks.stand_back(is_fenced);
        let damage = &own.handle.snapshot().document.damage;
        // Peers that differ from a node with a previous version may lack even that.
        let may_serve_less = damage.closes_objects() && !damage.keeps_previous();
        let handicap = if is_fenced {
            Some("has lost the store and most other nodes")
        } else if may_serve_less && is_outnumbered(&view.state, peers()) {
            Some("has closed objects that other nodes serve")
        } else {
            None
        };
        own.handle.handicap.store(handicap.map(Arc::new));
    }
}

/// Reports whether half of the nodes that serve have made another configuration of this revision.
fn is_outnumbered<'a>(own: &NodeState, peers: impl Iterator<Item = &'a NodeState>) -> bool {
    let (others, alike): (Vec<_>, Vec<_>) = peers
        .filter(|peer| peer.phase == NodePhase::Serving && peer.store == own.store)
        .partition(|peer| own.contradicts(peer));
    others.len() > alike.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_outnumbered_if_half_of_the_nodes_have_another_configuration() {
        let serving = |hash: &u64| NodeState {
            phase: NodePhase::Serving,
            hash: *hash,
            ..NodeState::default()
        };
        for (hashes, expected) in [
            (&[][..], false),
            (&[1], false),
            (&[2], true),
            (&[1, 2], false),
            (&[1, 2, 2], true),
        ] {
            let peers: Vec<NodeState> = hashes.iter().map(serving).collect();
            assert_eq!(
                is_outnumbered(&serving(&1), peers.iter()),
                expected,
                "{hashes:?}"
            );
        }
    }
}
