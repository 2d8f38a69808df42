//! Signals that control the node, from the operating system or a channel.

use std::future::pending;
use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use crate::reload::ReloadRequests;

/// A signal to the control thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlSignal {
    /// Drain, then exit; exit at once if received twice. SIGTERM.
    Drain,
    /// Read the configuration again and reopen the logs. SIGHUP.
    Reload,
    /// Reopen the logs. SIGUSR1.
    ReopenLogs,
    /// Exit at once. SIGINT.
    Stop,
    /// Start the program again and hand everything over to the new process. SIGUSR2.
    Upgrade,
}

impl ControlSignal {
    /// Returns the message that is logged when the signal is received.
    pub(crate) fn describe(self) -> &'static str {
        match self {
            ControlSignal::Drain => "draining: no new connections, open requests finish",
            ControlSignal::Reload => "reloading the configuration",
            ControlSignal::ReopenLogs => "reopening the logs",
            ControlSignal::Stop => "stopping at once",
            ControlSignal::Upgrade => "starting the new binary",
        }
    }
}

/// The sources of signals.
pub(crate) struct SignalSource {
    signals: Option<Signals>,
    channel: Option<mpsc::Receiver<ControlSignal>>,
    reloads: Arc<ReloadRequests>,
}

struct Signals {
    hangup: Signal,
    interrupt: Signal,
    terminate: Signal,
    user1: Signal,
    user2: Signal,
}

impl SignalSource {
    pub(crate) fn new(
        signals: bool,
        channel: Option<mpsc::Receiver<ControlSignal>>,
    ) -> io::Result<Self> {
        let signals = if signals { Some(Signals::new()?) } else { None };
        Ok(SignalSource {
            signals,
            channel,
            reloads: Arc::default(),
        })
    }

    /// Returns the queue of reload requests from the admin interface.
    pub(crate) fn reloads(&self) -> &Arc<ReloadRequests> {
        &self.reloads
    }

    /// Returns the next signal; waits for ever if no source is left.
    pub(crate) async fn next(&mut self) -> ControlSignal {
        let SignalSource {
            signals,
            channel,
            reloads,
        } = self;
        tokio::select! {
            () = reloads.requested() => ControlSignal::Reload,
            order = by_signal(signals) => order,
            order = by_channel(channel) => order,
        }
    }
}

impl Signals {
    fn new() -> io::Result<Self> {
        Ok(Signals {
            hangup: signal(SignalKind::hangup())?,
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            user1: signal(SignalKind::user_defined1())?,
            user2: signal(SignalKind::user_defined2())?,
        })
    }
}

async fn by_signal(signals: &mut Option<Signals>) -> ControlSignal {
    let Some(signals) = signals else {
        return pending().await;
    };
    tokio::select! {
        Some(()) = signals.hangup.recv() => ControlSignal::Reload,
        Some(()) = signals.interrupt.recv() => ControlSignal::Stop,
        Some(()) = signals.terminate.recv() => ControlSignal::Drain,
        Some(()) = signals.user1.recv() => ControlSignal::ReopenLogs,
        Some(()) = signals.user2.recv() => ControlSignal::Upgrade,
        else => pending().await,
    }
}

async fn by_channel(channel: &mut Option<mpsc::Receiver<ControlSignal>>) -> ControlSignal {
    if let Some(open) = channel {
        if let Some(order) = open.recv().await {
            return order;
        }
        *channel = None;
    }
    pending().await
}
