//! Finds the heaviest keys of shard rules over all nodes, and moves them.
//!
//! A rule is counted while it has `rebalance = "auto"`, or for a while after an operator has asked
//! any node about it. Each node then takes the counts of its workers every few seconds
//! ([`counting`]) and sends one report for each group to all others, as a measurement. So every
//! node can show the load of the whole cluster ([`reports`]), and any node can take over the
//! automatic rounds ([`rounds`]).

mod counting;
mod reports;
mod rounds;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use weir_base::time::date::time_text;
use weir_cluster::{GroupKeyReport, Measurement, Moment, ShardKeyMessage};
use weir_document::{HANDOVER_KEY, ObjectPath, Operation, Section};
use weir_planner::rebalance::{KeyMove, RuleLoad};
use weir_runtime::task::spawn;
use weir_state::LoadScope;
use weir_telemetry::top::shard_keys::ShardRuleId;

use self::counting::KeyCounting;
use self::reports::KeyReports;
use self::rounds::AutoRounds;
use crate::cluster::{ClusterHandle, ClusterView};
use crate::handle::Handle;
use crate::inquiries::WorkerInquiries;

/// Interval at which the task looks for work.
const TICK: Duration = Duration::from_millis(250);

/// Time for which a rule is counted after an operator has asked about it.
const WATCH_FOR: Duration = Duration::from_secs(600);

/// Maximum number of rules that are counted only on request.
const WATCHED_MAX: usize = 16;

/// Maximum time for which an operator waits for the first reports.
const REPORTS_WITHIN: Duration = Duration::from_secs(8);

/// Maximum number of reports that are sent to each node in a tenth of a second.
const SENT_MAX: usize = 4;

/// A handle to the counts of shard keys; clones share them.
#[derive(Clone)]
pub struct ShardKeys {
    shared: Arc<Mutex<SharedKeys>>,
    origin: Instant,
}

#[derive(Default)]
struct SharedKeys {
    /// The rules that operators have asked about, each with the end of its counting.
    watched: BTreeMap<ShardRuleId, Moment>,
    /// The rules that this node has yet to ask the other nodes to count.
    unsent_watches: Vec<ShardRuleId>,
    unsent_reports: VecDeque<GroupKeyReport>,
    reports: KeyReports,
    attention: Vec<(Arc<str>, String)>,
}

/// The part of a node that counts and moves keys, until it is started.
pub(crate) struct ShardKeyService {
    pub(crate) keys: ShardKeys,
    pub(crate) workers: WorkerInquiries,
    pub(crate) has_shared_store: bool,
}

impl ShardKeyService {
    /// Counts and moves keys until the task is aborted.
    pub(crate) fn start(self, handle: Handle, cluster: Option<ClusterHandle>) -> JoinHandle<()> {
        spawn(async move {
            let counting = KeyCounting::new(&self, &handle, cluster.as_ref());
            let rounds = AutoRounds::new(&self, &handle, cluster.as_ref());
            tokio::join!(counting.run(), rounds.run());
        })
    }
}

impl Default for ShardKeys {
    fn default() -> ShardKeys {
        ShardKeys {
            shared: Arc::default(),
            origin: Instant::now(),
        }
    }
}

impl ShardKeys {
    /// Has all nodes count the keys of a rule, and returns its load. If they have not counted so
    /// far, this takes a few seconds.
    pub async fn watch(
        &self,
        name: &str,
        cluster: Option<&ClusterHandle>,
    ) -> (RuleLoad, LoadScope) {
        let rule = ShardRuleId::from_name(name);
        let deadline = Instant::now() + REPORTS_WITHIN;
        loop {
            self.state().watch_everywhere(rule, self.now());
            let (load, scope) = self.load(rule, cluster);
            if scope.missing.is_empty() || Instant::now() >= deadline {
                return (load, scope);
            }
            // Any number of requests may wait at the same time.
            drop(load);
            sleep(TICK).await;
        }
    }

    /// Returns a sentence for each key that is too large for any group, and for each rule that
    /// cannot be rebalanced as configured. Each comes with the name of its rule.
    #[must_use]
    pub fn attention(&self) -> Vec<(Arc<str>, String)> {
        self.state().attention.clone()
    }

    /// Returns the messages to send to the other nodes now.
    pub(crate) fn take_messages(&self) -> Vec<Measurement> {
        let mut state = self.state();
        let watches = state.unsent_watches.drain(..);
        let mut messages: Vec<_> = watches.map(|rule| ShardKeyMessage::Watch(rule.0)).collect();
        let count = state.unsent_reports.len().min(SENT_MAX);
        let reports = state.unsent_reports.drain(..count);
        messages.extend(reports.map(|report| ShardKeyMessage::Report(Box::new(report))));
        messages.into_iter().map(Measurement::ShardKeys).collect()
    }

    /// Handles a message of another node.
    pub(crate) fn receive(&self, node: &Arc<str>, message: ShardKeyMessage) {
        let now = self.now();
        match message {
            ShardKeyMessage::Watch(rule) => self.state().watch(ShardRuleId(rule), now),
            ShardKeyMessage::Report(report) => self.state().reports.record(node, *report, now),
        }
    }

    /// Returns the load of a rule over all nodes that serve.
    fn load(&self, rule: ShardRuleId, cluster: Option<&ClusterHandle>) -> (RuleLoad, LoadScope) {
        let mut nodes = vec![own_name(cluster)];
        if let Some(cluster) = cluster {
            nodes.extend(reporting_nodes(&cluster.roll.borrow()));
        }
        self.state().reports.load(rule, &nodes, self.now())
    }

    fn now(&self) -> Moment {
        self.origin.elapsed()
    }

    fn state(&self) -> MutexGuard<'_, SharedKeys> {
        self.shared.lock()
    }
}

impl SharedKeys {
    fn watch(&mut self, rule: ShardRuleId, now: Moment) {
        self.watched.insert(rule, now + WATCH_FOR);
        if self.watched.len() > WATCHED_MAX
            && let Some((&oldest, _)) = self.watched.iter().min_by_key(|(_, until)| **until)
        {
            self.watched.remove(&oldest);
        }
    }

    fn watch_everywhere(&mut self, rule: ShardRuleId, now: Moment) {
        self.watch(rule, now);
        if !self.unsent_watches.contains(&rule) && self.unsent_watches.len() < WATCHED_MAX {
            self.unsent_watches.push(rule);
        }
    }
}

/// Returns the operations that make moves at `now`, with a handover of this length.
#[must_use]
pub fn operations(
    rule: &str,
    moves: &[KeyMove],
    handover: Option<&str>,
    now: Duration,
) -> Vec<Operation> {
    let path = ObjectPath::Shard(rule.into());
    let entries = moves.iter().map(|next| Operation::SetMapEntry {
        path: path.clone(),
        key: next.key.clone(),
        destination: (!next.is_home).then(|| {
            Section::from_iter([
                ("group".to_owned(), json!(&*next.to)),
                ("at".to_owned(), json!(time_text(now))),
            ])
        }),
    });
    let window = handover.map(|window| Operation::Patch {
        path: path.clone(),
        value: Section::from_iter([(HANDOVER_KEY.to_owned(), json!(window))]),
    });
    entries.chain(window).collect()
}

fn own_name(cluster: Option<&ClusterHandle>) -> Arc<str> {
    match cluster {
        Some(cluster) => Arc::clone(&cluster.roll.borrow().me.name),
        None => crate::cluster::local_node_name(None),
    }
}

/// Returns the other nodes that have traffic, as far as this node can tell.
fn reporting_nodes(view: &ClusterView) -> Vec<Arc<str>> {
    let serving = view.serving().map(|peer| &peer.member.name);
    let unheard = view.unheard().map(|other| &other.node);
    let others = serving.chain(unheard).filter(|name| **name != view.me.name);
    others.cloned().collect()
}
