//! The log of failed requests and rejected clients.
//!
//! Every kind of failure of a group or listener is a warning: the first one at once, and then one a
//! minute with the number of failures since. Failures that a warning about a backend's health or a
//! circuit breaker has explained are not logged again. The counts come from the workers, once a
//! second.

use std::time::Duration;

use crate::Moment;
use crate::status::HealthStatus;
use weir_balance::failure::{FailedRequests, FailurePlace};
use weir_base::fault::Fault;
use weir_base::time::throttle::Throttle;

use crate::tracker::table::TrackedTable;

/// Maximum number of kinds of failures that are logged within a minute.
const KINDS_MAX: usize = 100;

/// Rejected clients have a log of their own, so that they cannot fill that of the groups.
#[derive(Default)]
pub(crate) struct FailureLogs {
    failures: FailureLog,
    rejected: FailureLog,
}

/// The kinds of failures that were logged lately.
#[derive(Default)]
struct FailureLog {
    kinds: Vec<FailureTopic>,
    /// True if there were more than [`KINDS_MAX`] kinds, and that was not logged.
    exceeded: bool,
    exceeded_throttle: Throttle<Moment>,
}

struct FailureTopic {
    /// The most recent failures; `count` is the number since the last warning.
    last: FailedRequests,
    /// The time of the most recent failures.
    at: Moment,
    throttle: Throttle<Moment>,
}

impl FailureLog {
    fn add(&mut self, failed: FailedRequests, now: Moment) {
        let mut kinds = self.kinds.iter_mut();
        if let Some(kind) = kinds.find(|kind| kind.last.is_like(&failed)) {
            let count = kind.last.count + failed.count;
            kind.last = FailedRequests { count, ..failed };
            kind.at = now;
        } else if self.kinds.len() < KINDS_MAX {
            self.kinds.push(FailureTopic {
                last: failed,
                at: now,
                throttle: Throttle::default(),
            });
        } else {
            self.exceeded = true;
        }
    }

    /// Returns the failures to log now, each with its age, and forgets the kinds that have ended.
    fn due(&mut self, now: Moment) -> Vec<(FailedRequests, Duration)> {
        self.kinds
            .retain(|kind| kind.last.count > 0 || !kind.throttle.is_open(now));
        let mut due = Vec::new();
        for kind in &mut self.kinds {
            if kind.last.count > 0 && kind.throttle.admit(now) {
                due.push((kind.last.clone(), now.saturating_sub(kind.at)));
                kind.last.count = 0;
            }
        }
        due
    }

    /// Reports whether to log that there are more kinds of failures.
    fn has_more(&mut self, now: Moment) -> bool {
        let is_due = self.exceeded && self.exceeded_throttle.admit(now);
        if is_due {
            self.exceeded = false;
        }
        is_due
    }
}

impl FailureLogs {
    /// Handles failed requests. Those at a backend that is down are not logged, unless their reason
    /// says more than that.
    pub(crate) fn add(&mut self, failed: FailedRequests, table: &TrackedTable, now: Moment) {
        let FailurePlace::Group(_, slot) = failed.place else {
            return self.rejected.add(failed, now);
        };
        let backend = slot.and_then(|slot| table.backends.get(&slot));
        let is_down = backend.is_some_and(|backend| backend.status() == HealthStatus::Down);
        if failed.reason.is_specific || !is_down {
            self.failures.add(failed, now);
        }
    }

    /// Logs the failed requests that are due.
    pub(crate) fn log_due(&mut self, table: &TrackedTable, now: Moment) {
        let due = self.failures.due(now).into_iter();
        for (failed, age) in due.chain(self.rejected.due(now)) {
            match warning(&failed, age, table) {
                Some(text) if failed.reason.is_harmless => tracing::info!("{text}"),
                Some(text) => tracing::warn!("{text}"),
                None => {}
            }
        }
        if self.failures.has_more(now) {
            tracing::warn!("requests fail in more ways than are logged; see weir ctl status");
        }
        if self.rejected.has_more(now) {
            tracing::warn!("listeners reject clients for more reasons than are logged");
        }
    }
}

/// Returns the warning; `None` if the group or the backend was removed since. `age` is the time
/// since the last failure, which may be over when it is logged.
fn warning(failed: &FailedRequests, age: Duration, table: &TrackedTable) -> Option<String> {
    let subject = match failed.place {
        FailurePlace::Group(group, backend) => {
            // The group may be a subset of a configured one, with the same name.
            let mut groups = table.routing.as_ref()?.groups.iter();
            let name = groups.find(|known| known.slot() == group)?.name();
            match backend {
                Some(slot) => format!("backend {name}/{}", table.backends.get(&slot)?.entry.id),
                None => format!("group {name}"),
            }
        }
        FailurePlace::Listener(slot) => {
            let listener = table.routing.as_ref()?.listener(slot)?;
            format!("listener {}", listener.config.name)
        }
    };
    let what = match failed.fault {
        Fault::ClientBadRequest => "client rejected: ",
        Fault::TlsFailed => "TLS failed: ",
        Fault::UpstreamBadResponse => "response rejected: ",
        _ => "",
    };
    let fault = failed.fault.name();
    let reason = failed.reason;
    let fix = match reason.fix {
        "" => String::new(),
        fix => format!("; {fix}"),
    };
    let example = match &*failed.example {
        "" => String::new(),
        client => format!(", for example {client}"),
    };
    let more = match failed.count {
        0 | 1 => String::new(),
        count => format!("; {} more like this", count - 1),
    };
    let ago = match (age.as_secs(), failed.count) {
        (0 | 1, _) => String::new(),
        (seconds, 0 | 1) => format!(", {seconds} s ago"),
        (seconds, _) => format!(", the last one {seconds} s ago"),
    };
    let text = reason.text;
    Some(format!(
        "{subject}: {what}{text}{fix} ({fault}){example}{more}{ago}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use weir_balance::failure::FailureReason;
    use weir_base::id::GroupSlot;

    fn failed(group: u32, count: u64) -> FailedRequests {
        FailedRequests {
            place: FailurePlace::Group(GroupSlot(group), None),
            fault: Fault::ConnectFailed,
            reason: FailureReason::unresponsive("connection refused"),
            count,
            example: Box::default(),
        }
    }

    #[test]
    fn failures_are_logged_at_once_and_then_counted_for_a_minute() {
        let mut log = FailureLog::default();
        let at = Duration::from_secs;
        let counts = |log: &mut FailureLog, now| {
            let due = log.due(at(now)).into_iter();
            due.map(|(failed, _)| failed.count).collect::<Vec<_>>()
        };
        log.add(failed(1, 5), at(100));
        assert_eq!(counts(&mut log, 100), [5]);
        for second in 101..160 {
            log.add(failed(1, 100_000), at(second));
            assert!(counts(&mut log, second).is_empty());
        }
        assert_eq!(counts(&mut log, 160), [5_900_000]);
        assert!(counts(&mut log, 220).is_empty() && log.kinds.is_empty());
    }

    #[test]
    fn ten_thousand_failing_groups_are_a_hundred_warnings_a_minute() {
        let mut log = FailureLog::default();
        let (mut lines, mut notes) = (0, 0);
        for second in 0..60 {
            let now = Duration::from_secs(second);
            (0..10_000).for_each(|group| log.add(failed(group, 10), now));
            lines += log.due(now).len();
            notes += u32::from(log.has_more(now));
        }
        assert_eq!((lines, notes), (KINDS_MAX, 1));
    }
}
