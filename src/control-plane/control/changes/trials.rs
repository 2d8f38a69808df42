//! Conducts changes on trial: gives the change to its clients, looks at the counts, and ends the
//! trial by a change like any other.
//!
//! Every node does this with its own requests, and the first result in the store holds. A node that
//! finds harm reports it at once. The other results wait a little, the least certain one longest.
//!
//! When in doubt, a trial is reverted: if a node restarts or leaves, or the store is lost. From
//! that moment on, a node's clients get the previous configuration, whether or not the end of the
//! trial can be stored.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{Instant, sleep, sleep_until};
use weir_config::duration_text;
use weir_document::{Operation, Trial, TrialEnd, TrialResult};
use weir_runtime::clock::unix_time;
use weir_runtime::task::spawn;
use weir_store::{Reachability, StoreFeed};
use weir_telemetry::stats::ControlStats;
use weir_trial::{CLIENTS_MIN, LiveTrial, REQUESTS_MIN, TrialFinding, TrialLook};

use crate::changes::request::{ChangeConditions, ChangeError};
use crate::cluster::ClusterHandle;
use crate::handle::Handle;

/// Interval at which a running trial is checked for reasons to end it early.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// Time that other nodes get to store a result that takes precedence.
const OTHER_NODES_WITHIN: Duration = Duration::from_secs(2);

/// Delay before an end that could not be stored is tried again.
const STORE_AGAIN: Duration = Duration::from_secs(1);

/// The judge of all trials on this node.
pub(crate) struct TrialJudge {
    pub(crate) node: Arc<str>,
    pub(crate) handle: Handle,
    /// The state of a shared store.
    pub(crate) store: Option<watch::Receiver<StoreFeed>>,
    /// The nodes that share it.
    pub(crate) cluster: Option<ClusterHandle>,
    pub(crate) stats: Arc<ControlStats>,
    /// The trial whose change clients get.
    pub(crate) opened: Option<Arc<LiveTrial>>,
}

/// A trial that this node is judging.
struct JudgedTrial<'t> {
    trial: &'t Trial,
    /// The other nodes that were present when it began.
    peers: Vec<Arc<str>>,
}

/// Why a trial ends before this node has a result from its last look.
enum EarlyEnd {
    /// An operator or another node has ended it.
    Elsewhere,
    Here(TrialEnd),
}

impl TrialJudge {
    /// Judges trials until the task is aborted. One that is running already is reverted, because
    /// its counts are lost, and it may be the reason why the last process has ended.
    pub(crate) fn start(self) -> JoinHandle<()> {
        let found = self.handle.snapshot().document.last_trial().cloned();
        spawn(self.run(found))
    }

    async fn run(mut self, found: Option<Arc<Trial>>) {
        let mut progress = self.handle.progress.clone();
        if let Some(trial) = found.as_ref().filter(|trial| trial.end.is_none()) {
            let reason = format!("node {} has started, restarted or was upgraded", self.node);
            let end = self.end(TrialResult::Reverted, reason);
            self.store_end(trial.id, end).await;
        }
        // The last trial as it was when it was handled.
        let mut handled = found;
        loop {
            let last = self.handle.snapshot().document.last_trial().cloned();
            if last == handled {
                if progress.changed().await.is_err() {
                    return;
                }
                continue;
            }
            handled.clone_from(&last);
            match last.as_deref() {
                Some(Trial { end: Some(end), .. }) => self.report(end),
                Some(trial) => self.conduct(trial).await,
                None => {}
            }
        }
    }

    /// Takes a trial from its start to its end.
    async fn conduct(&mut self, trial: &Trial) {
        tracing::info!(
            "trial has begun, for {} % of the clients and {}: {}",
            trial.terms.percent,
            duration_text(&trial.terms.duration),
            trial.changes.join(", ")
        );
        let judged = JudgedTrial {
            trial,
            peers: self.peers(),
        };
        self.opened = self.handle.live_trial(trial.id);
        self.opened.iter().for_each(|live| live.open());
        self.stats.trial_running.set(1);
        if let Ok(end) | Err(EarlyEnd::Here(end)) = self.judge(&judged).await {
            self.store_end(trial.id, end).await;
        }
        // The next table replaces it. Until the workers have that, clients keep their version.
        self.opened = None;
        self.stats.trial_running.set(0);
    }

    /// Looks at the counts from time to time, and returns the result after the last look.
    async fn judge(&self, judged: &JudgedTrial<'_>) -> Result<TrialEnd, EarlyEnd> {
        let begun = Instant::now();
        let terms = judged.trial.terms;
        let mut lacking = Vec::new();
        for (at, look) in TrialLook::schedule(terms.duration) {
            self.wait_until(begun + at, judged).await?;
            lacking = self.look(look, judged).await?;
        }
        let (result, reason, turn) = if lacking.is_empty() {
            let reason = "errors, rejections, unanswered requests and latency were no worse than \
                          for the other clients";
            (TrialResult::Accepted, reason.to_owned(), 1)
        } else if terms.keeps_if_unsure {
            (TrialResult::UnsureKept, too_little_traffic(&lacking), 2)
        } else {
            (TrialResult::UnsureReverted, too_little_traffic(&lacking), 2)
        };
        if !judged.peers.is_empty() {
            let until = Instant::now() + OTHER_NODES_WITHIN * turn;
            self.wait_until(until, judged).await?;
        }
        Ok(self.end(result, reason))
    }

    /// Compares each site and group. Returns a message for each one with too little traffic.
    async fn look(
        &self,
        look: TrialLook,
        judged: &JudgedTrial<'_>,
    ) -> Result<Vec<String>, EarlyEnd> {
        let Some(live) = self.handle.live_trial(judged.trial.id) else {
            return Err(self.revert("it is not in the routing table".to_owned()));
        };
        let comparisons = live.comparisons().count() * (1 + judged.peers.len());
        let mut lacking = Vec::new();
        for (subject, tally) in live.comparisons().collect::<Vec<_>>() {
            let sample = tally.sample();
            match sample.judge(look.significance(comparisons)) {
                TrialFinding::Harmless => {}
                TrialFinding::TooLittleTraffic => {
                    let [on_trial, others] = sample.figures();
                    lacking.push(format!(
                        "{subject} had {on_trial} on trial (others: {others})"
                    ));
                }
                TrialFinding::Worse(measure) => {
                    let reason = format!("{subject}: {}", sample.describe(measure));
                    return Err(EarlyEnd::Here(TrialEnd {
                        example: tally.example(measure),
                        ..self.end(TrialResult::Reverted, reason)
                    }));
                }
            }
            // A thousand sites must not delay changes and signals.
            yield_now().await;
        }
        Ok(lacking)
    }

    /// Waits, unless the trial ends or must be ended meanwhile.
    async fn wait_until(&self, until: Instant, judged: &JudgedTrial<'_>) -> Result<(), EarlyEnd> {
        let mut progress = self.handle.progress.clone();
        loop {
            progress.mark_unchanged();
            if !self.is_running(judged.trial.id) {
                return Err(EarlyEnd::Elsewhere);
            }
            if let Some(reason) = self.obstacle(judged) {
                return Err(self.revert(reason));
            }
            let now = Instant::now();
            if now >= until {
                return Ok(());
            }
            tokio::select! {
                Ok(()) = progress.changed() => {}
                () = sleep_until(until.min(now + CHECK_EVERY)) => {}
            }
        }
    }

    /// Returns why the trial cannot be judged or ended reliably any more.
    fn obstacle(&self, judged: &JudgedTrial<'_>) -> Option<String> {
        if let Some(reason) = self.opened.as_ref().and_then(|live| live.stopped_because()) {
            return Some(reason.to_owned());
        }
        let live = self.handle.live_trial(judged.trial.id);
        if live.is_some_and(|live| live.sites.is_empty()) {
            let reason = "after other changes it affects no site, so there is nothing to compare";
            return Some(reason.to_owned());
        }
        if self.store.as_ref()?.borrow().sight != Reachability::Current {
            return Some(format!("node {} has lost the store", self.node));
        }
        let view = Arc::clone(&self.cluster.as_ref()?.roll.borrow());
        judged.peers.iter().find_map(|name| {
            let Some(peer) = view.there().find(|peer| peer.member.name == *name) else {
                return Some(format!("node {name} has stopped or is unreachable"));
            };
            let is_cut_off = peer.state.as_ref().is_some_and(|state| state.is_cut_off);
            is_cut_off.then(|| format!("node {name} has lost the store"))
        })
    }

    /// Stores the end of a trial; tries again until it has ended in one way or another.
    async fn store_end(&self, id: u64, mut end: TrialEnd) {
        let mut is_logged = false;
        while self.is_running(id) {
            if !end.result.is_kept() {
                self.opened.iter().for_each(|live| live.stop(&end.reason));
                self.stats.trial_running.set(0);
            }
            let op = Operation::EndTrial {
                id,
                end: end.clone(),
            };
            match self
                .handle
                .change(vec![op], ChangeConditions::by("the trial"))
                .await
            {
                Ok(_) | Err(ChangeError::Trial(_)) => return,
                Err(ChangeError::Busy | ChangeError::Conflict(_) | ChangeError::HandingOver) => {}
                Err(error) if end.result.is_kept() => {
                    let reason = format!("the change cannot be made for all clients: {error}");
                    end = self.end(TrialResult::Reverted, reason);
                    continue;
                }
                Err(error) if !std::mem::replace(&mut is_logged, true) => tracing::warn!(
                    "trial stopped, all clients of this node get the previous configuration: {}; \
                     its end is not stored yet: {error}",
                    end.reason
                ),
                Err(_) => {}
            }
            sleep(STORE_AGAIN).await;
        }
    }

    /// Logs and counts the end of a trial, whichever node has stored it.
    fn report(&self, end: &TrialEnd) {
        self.stats.trials[end.result as usize].inc();
        let TrialEnd { reason, node, .. } = end;
        match end.result {
            TrialResult::Accepted | TrialResult::UnsureKept => {
                tracing::info!(
                    node,
                    "trial ended, the change applies to all clients: {reason}"
                );
            }
            TrialResult::Reverted | TrialResult::UnsureReverted => {
                tracing::warn!(node, "trial reverted: {reason}; see `weir ctl trial show`");
            }
        }
    }

    fn is_running(&self, id: u64) -> bool {
        let snapshot = self.handle.snapshot();
        (snapshot.document.running_trial()).is_some_and(|trial| trial.id == id)
    }

    /// Returns the names of the other nodes that take part in a trial now.
    fn peers(&self) -> Vec<Arc<str>> {
        let view = self
            .cluster
            .as_ref()
            .map(|cluster| Arc::clone(&cluster.roll.borrow()));
        let active = view.iter().flat_map(|view| view.there());
        active.map(|peer| Arc::clone(&peer.member.name)).collect()
    }

    fn revert(&self, reason: String) -> EarlyEnd {
        EarlyEnd::Here(self.end(TrialResult::Reverted, reason))
    }

    fn end(&self, result: TrialResult, reason: String) -> TrialEnd {
        TrialEnd {
            result,
            reason,
            example: None,
            node: self.node.to_string(),
            at: unix_time(),
        }
    }
}

/// The old process of an upgrade serves its connections on, but judges nothing.
impl Drop for TrialJudge {
    fn drop(&mut self) {
        if let Some(live) = &self.opened {
            live.stop("the process has ended");
            tracing::warn!("trial stopped, because this process ends; the change is not kept");
        }
    }
}

/// Returns the reason for a trial without a result; `lacking` must not be empty.
fn too_little_traffic(lacking: &[String]) -> String {
    let more = match lacking.len() - 1 {
        0 => String::new(),
        more => format!(", and {more} more like this"),
    };
    format!(
        "not enough traffic to judge: {}{more}; each side needs {REQUESTS_MIN} requests, spread \
         over {CLIENTS_MIN} clients or more",
        lacking[0]
    )
}
