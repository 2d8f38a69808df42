//! Makes the rounds of `rebalance = "auto"`, if this node is the one that decides.
//!
//! Among the nodes that serve and reach the store, the one that has run longest decides. Nothing
//! depends on their agreeing about that: a round is stored only if the configuration has not
//! changed meanwhile, it begins a handover, and no node makes a round until that is over and an
//! interval old. So a rule is written at most once in each interval.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use weir_balance::route::shard::ShardRule;
use weir_balance::route::shard::function::RebalanceMode;
use weir_balance::table::Table;
use weir_base::limits::KEYS_MOVE_WITHIN;
use weir_cluster::{NodeIdentity, NodePhase};
use weir_config::{OnMove, duration_text};
use weir_planner::rebalance::{KeyMove, LoadModel, Rebalancer};
use weir_runtime::clock::unix_time;
use weir_telemetry::top::shard_keys::ShardRuleId;

use super::{ShardKeyService, TICK, operations};
use crate::changes::request::{ChangeConditions, ChangeError};
use crate::cluster::ClusterHandle;
use crate::handle::Handle;

pub(super) struct AutoRounds<'s> {
    service: &'s ShardKeyService,
    handle: &'s Handle,
    cluster: Option<&'s ClusterHandle>,
    rules: HashMap<Arc<str>, Rebalancer>,
}

impl<'s> AutoRounds<'s> {
    pub(super) fn new(
        service: &'s ShardKeyService,
        handle: &'s Handle,
        cluster: Option<&'s ClusterHandle>,
    ) -> AutoRounds<'s> {
        AutoRounds {
            service,
            handle,
            cluster,
            rules: HashMap::new(),
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            sleep(TICK).await;
            // Read in this order, the table is never older than the epoch.
            let epoch = self.handle.snapshot().epoch;
            let Some(table) = self.handle.table() else {
                continue;
            };
            let Some((rule, window, moves)) = self.next_moves(&table) else {
                continue;
            };
            let now = unix_time();
            let ops = operations(&rule, &moves, Some(&duration_text(&window)), now);
            let conditions = ChangeConditions {
                epochs: Some(vec![epoch]),
                ..ChangeConditions::by("rebalancing")
            };
            match self.handle.change(ops, conditions).await {
                Ok(applied) => {
                    let epoch = applied.after.epoch;
                    for made in &moves {
                        tracing::info!(%epoch, "shard rule {rule}: moved {made}");
                    }
                    self.rules.entry(rule).or_default().record(&moves, now);
                }
                // Another change came first. The next round begins from that one.
                Err(ChangeError::NotAt(_)) => {}
                Err(error) => tracing::warn!("shard rule {rule}: no keys were moved: {error}"),
            }
        }
    }

    /// Makes the rounds that are due, until one has moves. Returns them with the name of their
    /// rule and the length of their handover.
    fn next_moves(&mut self, table: &Table) -> Option<(Arc<str>, Duration, Vec<KeyMove>)> {
        let rules = table.shards.iter();
        let automatic: BTreeMap<&Arc<str>, (&ShardRule, Duration)> = rules
            .filter_map(|rule| Some((&rule.name, (&**rule, round_interval(rule)?))))
            .collect();
        self.rules.retain(|name, _| automatic.contains_key(name));
        if automatic.is_empty() || table.trial.is_some() || !self.decides() {
            return None;
        }
        let now = unix_time();
        for (name, (rule, every)) in automatic {
            let rebalancer = self.rules.entry(Arc::clone(name)).or_default();
            let handover = rule.handover.as_ref();
            if !rebalancer.is_due(every, now)
                || handover.is_some_and(|last| now < last.until.max(last.began + every))
            {
                continue;
            }
            let (load, scope) = self
                .service
                .keys
                .load(ShardRuleId::from_name(name), self.cluster);
            if !scope.missing.is_empty() {
                continue;
            }
            let model = LoadModel::new(table, rule, &load, now);
            let moves = model.map_or_else(|_| Vec::new(), |model| rebalancer.round(model, every));
            if !moves.is_empty() {
                // During a handover, the old connections of a key are not where its new ones go.
                let window = match rule.on_move {
                    OnMove::Close => KEYS_MOVE_WITHIN,
                    OnMove::Keep => every,
                };
                return Some((Arc::clone(name), window, moves));
            }
        }
        None
    }

    fn decides(&self) -> bool {
        let Some(cluster) = self.cluster else {
            return true;
        };
        if lacks_shared_store(self.service, self.cluster) {
            return false;
        }
        let view = cluster.roll.borrow();
        let rivals = view.serving().filter(|peer| {
            let state = peer.state.as_ref();
            state.is_some_and(|state| !state.is_cut_off && state.store == view.state.store)
        });
        let oldest = NodeIdentity::oldest(&view.me, rivals.map(|peer| &peer.member));
        view.state.phase == NodePhase::Serving && !view.state.is_cut_off && *oldest == view.me
    }
}

/// Returns the interval of the rounds of a rule; `None` unless it is rebalanced automatically.
pub(super) fn round_interval(rule: &ShardRule) -> Option<Duration> {
    match rule.function.hashed()?.rebalance {
        RebalanceMode::Auto(every) => Some(every),
        RebalanceMode::Manual | RebalanceMode::Impossible(_) => None,
    }
}

/// Reports whether there are other nodes that would not get the moves of this one, and so would
/// send a key to another group.
pub(super) fn lacks_shared_store(
    service: &ShardKeyService,
    cluster: Option<&ClusterHandle>,
) -> bool {
    !service.has_shared_store
        && cluster.is_some_and(|cluster| !cluster.roll.borrow().others().is_empty())
}
