//! Notifies systemd (`Type=notify`) when the node is ready, reloads, stops or is replaced by
//! another process, and sends keep-alives. Without `NOTIFY_SOCKET` it does nothing.
//!
//! Keep-alives are sent only while every worker's event loop runs. A worker wakes at least ten
//! times a second, so one that made no iteration between two keep-alives is stuck, and the
//! supervisor's watchdog then ends the process.

use std::time::Duration;

use sd_notify::NotifyState;
use tokio::time::Instant;
use weir_base::epoch::Epoch;

/// Number of keep-alives within one watchdog timeout of the supervisor.
const KEEP_ALIVES: u32 = 3;

/// The connection to the supervisor, if there is one.
pub(crate) struct Notifier {
    listens: bool,
    /// True if systemd was notified of a reload that has not finished.
    pub(crate) is_reloading: bool,
    watchdog: Option<Watchdog>,
}

/// Time of the next keep-alive, and the loop iterations of each worker at the last one.
#[derive(Debug)]
struct Watchdog {
    every: Duration,
    due: Instant,
    turns: Vec<u64>,
}

impl Notifier {
    /// Creates a notifier; it stays silent unless `wanted`.
    pub(crate) fn new(wanted: bool) -> Notifier {
        let every = if wanted {
            sd_notify::watchdog_enabled()
        } else {
            None
        };
        Notifier {
            listens: wanted,
            is_reloading: false,
            watchdog: every.map(|limit| Watchdog::new(limit, Instant::now())),
        }
    }

    /// Reports that every worker serves.
    pub(crate) fn ready(&self, epoch: Epoch) {
        let status = format!("serving, epoch {epoch}");
        self.send(&[NotifyState::Ready, NotifyState::Status(&status)]);
    }

    /// Reports that the configuration is being read again; [`Notifier::ready`] follows.
    pub(crate) fn reloading(&self) {
        match NotifyState::monotonic_usec_now() {
            Ok(now) => self.send(&[NotifyState::Reloading, now]),
            Err(error) => tracing::warn!(%error, "cannot read the clock for systemd"),
        }
    }

    /// Reports that the process drains and then exits.
    pub(crate) fn stopping(&self) {
        self.send(&[NotifyState::Stopping, NotifyState::Status("draining")]);
    }

    /// Reports that another process is the main process of the service now.
    pub(crate) fn main_pid(&self, pid: u32) {
        self.send(&[NotifyState::MainPid(pid)]);
    }

    /// Stops sending keep-alives. A different process is now the main one and must send its own.
    pub(crate) fn end_watchdog(&mut self) {
        self.watchdog = None;
    }

    /// Sends a keep-alive if one is due and every worker's loop has run since the last.
    pub(crate) fn alive(&mut self, now: Instant, turns: impl Iterator<Item = u64>) {
        let Some(watchdog) = &mut self.watchdog else {
            return;
        };
        if watchdog.is_alive(now, turns) {
            self.send(&[NotifyState::Watchdog]);
        }
    }

    fn send(&self, what: &[NotifyState<'_>]) {
        if !self.listens {
            return;
        }
        if let Err(error) = sd_notify::notify(what) {
            tracing::warn!(%error, "cannot notify systemd");
        }
    }
}

impl Watchdog {
    fn new(limit: Duration, now: Instant) -> Watchdog {
        Watchdog {
            every: limit / KEEP_ALIVES,
            due: now,
            turns: Vec::new(),
        }
    }

    /// Reports whether a keep-alive must be sent now.
    fn is_alive(&mut self, now: Instant, turns: impl Iterator<Item = u64>) -> bool {
        if now < self.due {
            return false;
        }
        let turns: Vec<u64> = turns.collect();
        let mut pairs = turns.iter().zip(&self.turns);
        let stuck = pairs.any(|(now, before)| now == before);
        if stuck {
            // `due` and `turns` stay the same, so the next call compares the workers with the same
            // numbers.
            return false;
        }
        self.due = now + self.every;
        self.turns = turns;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_alive_is_sent_when_due_and_only_while_every_worker_runs() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut watchdog = Watchdog::new(Duration::from_secs(3), start);
        let mut sign = |millis, turns: [u64; 2]| watchdog.is_alive(at(millis), turns.into_iter());
        assert!(sign(0, [0, 0]), "nothing to compare with yet");
        assert!(!sign(999, [5, 5]), "not due");
        assert!(sign(1000, [5, 5]));
        assert!(!sign(2000, [9, 5]), "worker 1 is stuck");
        assert!(!sign(2200, [10, 5]), "worker 1 is still stuck");
        assert!(sign(2400, [11, 6]), "worker 1 runs again");
        assert!(!sign(2600, [12, 7]), "not due");
        assert!(sign(3400, [13, 8]));
    }
}
