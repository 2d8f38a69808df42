//! Finds what keeps this node from serving, apart from its backends. The health tracker compares
//! the result with the other nodes.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use weir_balance::admission::access::AccessRules;
use weir_balance::table::Table;
use weir_cluster::{Moment, NodePhase, NodeState, RevisionLag};
use weir_health::tracker::Shortfall;
use weir_health::tracker::shared_checks::CheckExchange as _;
use weir_store::Following;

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

    /// Updates the shortfalls of this node.
    pub(super) fn judge(
        &mut self,
        view: &ClusterView,
        own: &OwnState,
        checks: &CheckSharing,
        now: Moment,
    ) {
        let handle = &own.handle;
        let mut shortfalls = Vec::new();
        if let Some(store) = &own.store {
            shortfalls = self.configuration_shortfalls(view, own, store, now);
            self.follow_store(&view.state, checks);
            // A node that has started without the store does not know which nodes it misses.
            let is_alone = view.state.is_cut_off
                && now >= MEETS_WITHIN
                && view.there().next().is_none()
                && !checks.has_majority();
            let is_isolated = !self.ready_when_isolated && (view.is_isolated() || is_alone);
            checks.stand_back(is_isolated);
            handle.is_isolated.store(is_isolated, Ordering::Relaxed);
        }
        if let Some(metadata) = own.view.load().as_ref() {
            if handle.holds().is_fenced() {
                shortfalls.extend(stateful_shortfall(&metadata.table));
            }
            if metadata.token_keys().iter().any(|keys| keys.count == 0) {
                shortfalls.push(token_shortfall(&metadata.table));
            }
            let snapshot = handle.snapshot();
            if snapshot
                .facts
                .resolved
                .networks
                .values()
                .any(|file| file.content.is_none())
            {
                shortfalls.push(network_shortfall(&metadata.table));
            }
        }
        // A node that gets no clients anyway must not make another one unready.
        let age = own
            .store
            .as_ref()
            .map(|store| store.stats.age(SystemTime::now()));
        if handle.withdrawal().is_some()
            || handle.awaits_kubernetes()
            || handle.health().stats().names_awaited.read() > 0
            || age
                .zip(own.ready_age_max)
                .is_some_and(|(age, max)| age > max)
        {
            shortfalls.push(Shortfall::new("has withdrawn from service", 1, 1));
        }
        handle.health().set_shortfalls(shortfalls);
    }

    /// Returns the ways in which this node's configuration is worse than that of its peers.
    fn configuration_shortfalls(
        &mut self,
        view: &ClusterView,
        own: &OwnState,
        store: &Following,
        now: Moment,
    ) -> Vec<Shortfall> {
        let is_stuck = view.state.is_cut_off || store.unserved.load().is_some();
        let peers = || view.there().filter_map(|peer| peer.state.as_ref());
        let behind = self.lag.judge(&view.state, is_stuck, peers(), now);
        let mut shortfalls =
            Vec::from_iter(behind.map(|behind| Shortfall::half(behind.to_string())));
        let damage = &own.handle.snapshot().document.damage;
        // Peers that differ from a node with a previous version may lack even that.
        let may_serve_less = damage.closes_objects() && !damage.keeps_previous();
        if may_serve_less && is_outnumbered(&view.state, peers()) {
            shortfalls.push(Shortfall::half("has closed objects that other nodes serve"));
        }
        shortfalls
    }
}

/// Returns the shortfall of a node that may not serve stateful rules, if it has any.
fn stateful_shortfall(table: &Table) -> Option<Shortfall> {
    let rules = table.shards.iter().flat_map(|rule| &rule.stateful);
    let groups = rules.flat_map(|rule| &rule.groups);
    let names = BTreeSet::from_iter(groups.map(|group| table.group(*group).name()));
    let why = "serves no stateful shard rule";
    let all = table.whole_groups().count();
    (!names.is_empty()).then(|| Shortfall::new(why, names.len(), all).fenced())
}

/// Returns the shortfall of a node that lacks the keys of an issuer. Each site counts alike.
fn token_shortfall(table: &Table) -> Shortfall {
    let mut lost = 0;
    let mut all = 0;
    let listeners = table.listeners.iter().flatten();
    for site in listeners.flat_map(|listener| listener.sites.iter()) {
        let routes = site
            .routes
            .iter()
            .filter(|route| route.destination.is_some());
        let rules = routes
            .clone()
            .filter_map(|route| route.authentication.as_ref());
        let without_keys = rules.filter(|rules| rules.lacks_token_keys()).count();
        if let Some(percent) = (100 * without_keys).checked_div(routes.count()) {
            lost += percent;
            all += 100;
        }
    }
    Shortfall::new("has no keys of an issuer of tokens", lost, all)
}

/// Returns the shortfall of a node whose access rules lack a file. Each site counts alike, and so
/// does a listener without sites.
fn network_shortfall(table: &Table) -> Shortfall {
    let mut lost = 0;
    let mut all = 0;
    for listener in table.listeners.iter().flatten() {
        let count = listener.sites.len().max(1);
        all += count;
        if listener
            .clients
            .access
            .as_ref()
            .is_some_and(AccessRules::lacks_file)
        {
            lost += count;
        } else {
            let rules = listener
                .sites
                .iter()
                .filter_map(|site| site.access.as_deref());
            lost += rules.filter(|rules| rules.lacks_file()).count();
        }
    }
    Shortfall::new("cannot read a file of networks", lost, all)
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
    use weir_base::epoch::Epoch;
    use weir_planner::compile::plan;
    use weir_planner::discovered::Resolved;
    use weir_planner::registry::Registry;

    use super::*;

    #[test]
    fn node_without_a_file_of_networks_lacks_the_sites_that_depend_on_it() {
        for (keys, lost) in [("", 1), ("trusted_proxies = '@list'", 2)] {
            let text = format!(
                "[[network]]\nname = 'list'\nfile = '/list'\n\
                 [[listener]]\nname = 'web'\naddress = '127.0.0.1:80'\n{keys}\n\
                 [[site]]\nname = 'a'\nhosts = 'a.test'\ngroup = 'app'\ndeny = '@list'\n\
                 [[site]]\nname = 'b'\nhosts = 'b.test'\ngroup = 'app'\n\
                 [[group]]\nname = 'app'\nbackends = '10.0.0.1:80'"
            );
            let config = weir_config::load(&text, "weir.toml").unwrap();
            let unread = Resolved::default();
            let table = plan(&config, &unread, Epoch(1), &mut Registry::new(1)).table;
            let expected = Shortfall::new("cannot read a file of networks", lost, 2);
            assert_eq!(network_shortfall(&table), expected);
        }
    }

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
