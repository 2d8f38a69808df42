//! Takes a node out of service if it may be routing by an old configuration.

use std::sync::atomic::Ordering;
use std::time::Duration;

use weir_cluster::{Moment, NodeState, RevisionLag};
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
        let peers = view.there().filter_map(|peer| peer.state.as_ref());
        let impaired = || {
            let [_, impaired] = checks.others(readiness_key());
            impaired
        };
        own.handle
            .set_behind(self.lag.judge(&view.state, is_stuck, peers, impaired, now));
        // A node that has started without the store does not know which nodes it misses.
        let is_alone = view.state.is_cut_off
            && now >= MEETS_WITHIN
            && view.there().next().is_none()
            && !checks.has_majority();
        let is_fenced = !self.ready_when_isolated && (view.is_isolated() || is_alone);
        checks.stand_back(is_fenced);
        own.handle.is_fenced.store(is_fenced, Ordering::Relaxed);
    }
}
