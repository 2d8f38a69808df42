//! Drives the timers of the tracker, and performs the checks that it asks for.

use std::collections::HashMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep_until;
use weir_base::id::GroupSlot;
use weir_health::Moment;
use weir_health::status::{CheckFailure, HealthReason};
use weir_health::tracker::TICK;
use weir_health::tracker::check_queue::{CheckRequest, DueCheck};
use weir_runtime::task::spawn;

use super::agents;
use super::checks::HealthCheck;
use super::shared_tracker::SharedTracker;
use crate::cluster::CheckSharing;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The task that runs health checks and polls agents.
pub(super) struct CheckRunner {
    tracker: Arc<SharedTracker>,
    /// The check of each group that has one.
    checks: Mutex<HashMap<GroupSlot, Arc<HealthCheck>>>,
    /// `None` if this node has no cluster.
    sharing: Option<CheckSharing>,
    /// Notified when something may be due earlier than before.
    rescheduled: Notify,
    /// Notified when addresses have failed, at most once a tick.
    failed: Notify,
    next_warning: Mutex<Moment>,
}

impl CheckRunner {
    pub(super) fn new(tracker: Arc<SharedTracker>, sharing: Option<CheckSharing>) -> CheckRunner {
        CheckRunner {
            tracker,
            checks: Mutex::default(),
            sharing,
            rescheduled: Notify::new(),
            failed: Notify::new(),
            next_warning: Mutex::default(),
        }
    }

    /// Forgets the checks of the `removed` groups, and adds those of `added`.
    pub(super) fn replace_checks(
        &self,
        removed: impl Iterator<Item = GroupSlot>,
        added: Vec<(GroupSlot, Arc<HealthCheck>)>,
    ) {
        let mut checks = self.checks.lock();
        for group in removed {
            checks.remove(&group);
        }
        checks.extend(added);
    }

    #[cfg(test)]
    pub(super) fn check_count(&self) -> usize {
        self.checks.lock().len()
    }

    /// Stops sharing checks with other nodes.
    pub(super) fn check_alone(&self) {
        if let Some(sharing) = &self.sharing {
            sharing.check_alone();
        }
    }

    /// Makes the task ask the tracker again what is due.
    pub(super) fn reschedule(&self) {
        self.rescheduled.notify_one();
    }

    /// Waits until the tracker has addresses at which a check or a connection has failed.
    pub(super) async fn addresses_failed(&self) {
        self.failed.notified().await;
    }

    pub(super) async fn run(self: Arc<Self>) {
        let mut next_notice = Moment::ZERO;
        loop {
            let now = self.tracker.now();
            let (due, next) = {
                let mut tracker = self.tracker.lock();
                if now >= next_notice && tracker.has_failing_addresses() {
                    next_notice = now + TICK;
                    self.failed.notify_one();
                }
                (tracker.turn(now), tracker.next())
            };
            for check in due {
                spawn(Arc::clone(&self).perform(check));
            }
            tokio::select! {
                () = sleep_until(self.tracker.instant(next)) => {}
                () = self.rescheduled.notified() => {}
                () = self.findings_changed() => {}
            }
        }
    }

    async fn perform(self: Arc<Self>, due: DueCheck) {
        let DueCheck {
            slot,
            address,
            asked,
            timeout,
            ..
        } = due;
        match due.what {
            CheckRequest::Agent(send) => {
                let response = agents::ask(&asked, send.as_deref(), timeout).await;
                let now = self.tracker.now();
                self.tracker
                    .lock()
                    .responded(slot, address, asked.port(), response, now);
            }
            CheckRequest::Check(group) => {
                let check = self.checks.lock().get(&group).map(Arc::clone);
                let result = match check {
                    Some(check) => check.perform(slot, &address, &asked, timeout).await,
                    None => Err("no longer configured".into()),
                };
                let now = self.tracker.now();
                if let Err(reason) = &result
                    && reason.kind == CheckFailure::LocalShortage
                {
                    self.warn_of_shortage(reason, now);
                }
                self.tracker.lock().checked(slot, address, &result, now);
            }
        }
        // Frees the place before waking the task, which may give it to the next check.
        drop(due.place);
        self.reschedule();
    }

    fn warn_of_shortage(&self, reason: &HealthReason, now: Moment) {
        let mut next = self.next_warning.lock();
        if now >= *next {
            *next = now + WARNING_INTERVAL;
            tracing::warn!("health checks are delayed: {reason}");
        }
    }

    /// Waits until other nodes have new findings.
    async fn findings_changed(&self) {
        match &self.sharing {
            Some(sharing) => sharing.findings_changed().await,
            None => pending().await,
        }
    }
}
