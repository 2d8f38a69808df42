//! The old process' side of an upgrade: a thread that waits for messages, while the control loop
//! continues and takes part only in the two steps that change something.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot};
use weir_base::address::Address;
use weir_base::epoch::Epoch;
use weir_cluster::{Formats, UPGRADE_FORMATS};

use super::DnsSockets;
use super::channel::{DESCRIPTORS_MAX, UpgradeChannel};
use super::outbox::{LimitReports, UpgradeOutbox};
use super::protocol::{FollowedConfig, HandedState, SocketId, UpgradeMessage};
use crate::cluster::{HandedLimits, LimitSharing};
use crate::monitor::OldRequests;
use crate::process::signals::ControlSignal;
use weir_cluster::writers::WriterLease;

/// Time that a new process has to exit after a failure before it is killed.
const END_WITHIN: Duration = Duration::from_secs(5);

/// A request or event of an upgrade, for the control loop.
pub enum UpgradeStep {
    /// Another process has connected to the upgrade socket.
    Knocked(UpgradeChannel),
    /// Stop making changes, close the store, and send the handoff.
    Freeze(oneshot::Sender<Handoff>),
    /// The new process serves: confirm the handover, or drop the sender to cancel it.
    Yield {
        /// The id of the new process.
        pid: u32,
        /// Receives whether the new process must read its configuration again, and the limits.
        reply: oneshot::Sender<(bool, HandedLimits)>,
    },
    /// The handover has ended, with the id of the new process and the channel to it, or the reason
    /// why it failed.
    Given(Result<(u32, UpgradeOutbox), String>),
    /// The new process has sent a configuration to serve.
    Config(Box<FollowedConfig>),
    /// The new process has sent its lease of the writers.
    Lease(Option<Box<WriterLease>>),
    /// The new process has passed on this signal.
    Signal(ControlSignal),
    /// The newest process, which has this many workers, asks for the connections.
    Carry(usize),
    /// An old process has sent channels for the workers, beginning with this one.
    CarryChannels(usize, Vec<OwnedFd>),
    /// The new process has ended before this one.
    SuccessorEnded,
    /// The takeover has ended. `Ok` holds whether to reload; `Err` holds why this process must
    /// exit.
    Concluded(Result<bool, String>),
    /// The old process serves the configuration of this epoch.
    PredecessorServes(Epoch),
    /// The old process still has these requests.
    PredecessorRequests(OldRequests),
    /// The sessions of the old process are at the writers of this term.
    PredecessorClosed(u64),
    /// The old process has ended, some time after the takeover.
    PredecessorEnded,
}

/// The sockets and state that are handed over.
#[derive(Default)]
pub struct Handoff {
    /// Listening sockets in the order of workers.
    pub listeners: Vec<(Address, OwnedFd)>,
    /// The UDP sockets of listeners, those of one address in the kernel's order.
    pub quic: Vec<(SocketAddr, OwnedFd)>,
    /// Sockets of the admin interface.
    pub admin: Vec<(SocketAddr, OwnedFd)>,
    /// The unix socket of the admin interface.
    pub admin_unix: Option<(PathBuf, OwnedFd)>,
    /// The cluster socket.
    pub gossip: Option<(SocketAddr, OwnedFd)>,
    /// The heartbeat socket.
    pub heartbeat: Option<(SocketAddr, OwnedFd)>,
    pub dns: DnsSockets,
    /// The upgrade socket, for the next takeover.
    pub socket: Option<(PathBuf, OwnedFd)>,
    /// Everything except sockets.
    pub state: HandedState,
}

/// Hands over within `timeout`, in a separate thread, which then sends [`UpgradeStep::Given`].
/// After a success the thread continues, and receives the messages of the new process.
///
/// # Errors
/// If the thread cannot be started.
pub fn give(
    channel: UpgradeChannel,
    mut child: Option<Child>,
    timeout: Duration,
    limits: LimitSharing,
    steps: mpsc::Sender<UpgradeStep>,
) -> io::Result<()> {
    let thread = std::thread::Builder::new().name("weir-upgrade".into());
    let deadline = Instant::now() + timeout;
    let reports = LimitReports {
        limits,
        // The first report is sent after the takeover.
        has_replied: Arc::new(AtomicBool::new(false)),
    };
    let mut outbox = UpgradeOutbox::open(&channel, Some(reports.clone()))?;
    thread.spawn(move || {
        match converse(&channel, deadline, &steps) {
            Ok((pid, lends_lease)) => {
                outbox.shares_lease = lends_lease;
                reports.has_replied.store(true, Ordering::Release);
                let given = UpgradeStep::Given(Ok((pid, outbox)));
                follow(&channel, &reports, given, &steps);
            }
            Err(why) => {
                let _ = channel.wait_at_most(Some(END_WITHIN));
                let _ = channel.send(&UpgradeMessage::Keep { why: why.clone() }, &[]);
                channel.close();
                let why = match child.take() {
                    Some(child) => format!("{why}; {}", reap(child)),
                    None => why,
                };
                // This fails only if the control loop has ended.
                let _ = steps.blocking_send(UpgradeStep::Given(Err(why)));
            }
        }
        if let Some(mut child) = child {
            // If the new process ends first, it must not remain as a zombie.
            let _ = child.wait();
        }
    })?;
    Ok(())
}

/// Passes on a first step and the messages of the process that has taken over, until that or the
/// control loop ends.
fn follow(
    channel: &UpgradeChannel,
    reports: &LimitReports,
    mut step: UpgradeStep,
    steps: &mpsc::Sender<UpgradeStep>,
) {
    if channel.wait_at_most(None).is_err() {
        channel.close();
    }
    while steps.blocking_send(step).is_ok() {
        step = loop {
            match channel.receive() {
                Ok(Some((UpgradeMessage::Config(config), _))) => break UpgradeStep::Config(config),
                Ok(Some((UpgradeMessage::Lease(lease), _))) => break UpgradeStep::Lease(lease),
                Ok(Some((UpgradeMessage::Signal(signal), _))) => break UpgradeStep::Signal(signal),
                Ok(Some((UpgradeMessage::Carry { workers }, _))) => {
                    break UpgradeStep::Carry(workers);
                }
                Ok(Some((UpgradeMessage::Granted(granted), _))) => {
                    reports.limits.granted(&granted);
                    reports.has_replied.store(true, Ordering::Release);
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => {
                    let _ = steps.blocking_send(UpgradeStep::SuccessorEnded);
                    return;
                }
            }
        };
    }
}

/// Returns the id of the process that has taken over, and whether it lends its lease.
fn converse(
    channel: &UpgradeChannel,
    deadline: Instant,
    steps: &mpsc::Sender<UpgradeStep>,
) -> Result<(u32, bool), String> {
    let (pid, lends_lease, takes_dns) = match hear(channel, deadline)? {
        UpgradeMessage::Ask {
            protocol,
            newest_protocol,
            pid,
            version,
            lends_lease,
            takes_dns,
            ..
        } => {
            let formats = Formats::new(protocol, newest_protocol.unwrap_or(protocol));
            if UPGRADE_FORMATS.newest_for(&[Some(formats)]).is_none() {
                return Err(format!(
                    "weir {version} reads upgrade messages of {formats}, and the running version \
                     {UPGRADE_FORMATS}; upgrade one release at a time, or restart weir"
                ));
            }
            tracing::info!(pid, version, "a new process is taking over");
            (pid, lends_lease, takes_dns)
        }
        other => return Err(format!("the new process sent {other:?} first")),
    };
    let mut give = ask(steps, UpgradeStep::Freeze)?;
    if !takes_dns {
        give.dns = DnsSockets::default();
    }
    say_all(channel, give).map_err(|error| format!("cannot send to the new process: {error}"))?;
    match hear(channel, deadline)? {
        UpgradeMessage::Serving => {}
        UpgradeMessage::Keep { why } => {
            return Err(format!("the new process cannot take over: {why}"));
        }
        other => return Err(format!("the new process sent {other:?} instead of serving")),
    }
    let (reload, limits) = ask(steps, |reply| UpgradeStep::Yield { pid, reply })?;
    channel
        .send(&UpgradeMessage::Yours { limits, reload }, &[])
        .map_err(|error| format!("the new process exited at the last moment: {error}"))?;
    Ok((pid, lends_lease))
}

fn hear(channel: &UpgradeChannel, deadline: Instant) -> Result<UpgradeMessage, String> {
    let left = deadline.saturating_duration_since(Instant::now());
    let heard = channel
        .wait_at_most(Some(left))
        .and_then(|()| channel.receive());
    match heard {
        Ok(Some((word, _))) => Ok(word),
        Ok(None) => Err("the new process exited before it served".into()),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err("the new process did not serve in time (upgrade.timeout)".into())
        }
        Err(error) => Err(format!("cannot read from the new process: {error}")),
    }
}

/// Sends a request to the control loop, which replies, or rejects by dropping the sender.
fn ask<T>(
    steps: &mpsc::Sender<UpgradeStep>,
    step: impl FnOnce(oneshot::Sender<T>) -> UpgradeStep,
) -> Result<T, String> {
    let (reply, replied) = oneshot::channel();
    let sent = steps.blocking_send(step(reply)).is_ok();
    sent.then(|| replied.blocking_recv().ok())
        .flatten()
        .ok_or_else(|| "the old process is shutting down or cannot release its store".to_owned())
}

fn say_all(channel: &UpgradeChannel, give: Handoff) -> io::Result<()> {
    let admin = give
        .admin
        .into_iter()
        .map(|(at, fd)| (SocketId::Admin(at), fd));
    let unix = give
        .admin_unix
        .map(|(at, fd)| (SocketId::AdminUnix(at), fd));
    let gossip = give.gossip.map(|(at, fd)| (SocketId::Gossip(at), fd));
    let heartbeat = give.heartbeat.map(|(at, fd)| (SocketId::Heartbeat(at), fd));
    let dns_tcp = give.dns.tcp.map(|(at, fd)| (SocketId::DnsTcp(at), fd));
    let dns_udp = give.dns.udp.map(|(at, fd)| (SocketId::DnsUdp(at), fd));
    let socket = give.socket.map(|(at, fd)| (SocketId::Upgrade(at), fd));
    let listeners = give
        .listeners
        .into_iter()
        .map(|(at, fd)| (SocketId::Listener(at), fd));
    let rest = [unix, gossip, heartbeat, dns_tcp, dns_udp, socket]
        .into_iter()
        .flatten();
    let quic = give
        .quic
        .into_iter()
        .map(|(at, fd)| (SocketId::Quic(at), fd));
    let sockets: Vec<_> = listeners.chain(quic).chain(admin).chain(rest).collect();
    for some in sockets.chunks(DESCRIPTORS_MAX) {
        let places = some.iter().map(|(place, _)| place.clone()).collect();
        let fds: Vec<BorrowedFd<'_>> = some.iter().map(|(_, fd)| fd.as_fd()).collect();
        channel.send(&UpgradeMessage::Sockets(places), &fds)?;
    }
    channel.send(&UpgradeMessage::State(Box::new(give.state)), &[])
}

/// Waits for a process that failed to take over, and returns how it ended.
fn reap(mut child: Child) -> String {
    let patience = Instant::now() + END_WITHIN;
    while Instant::now() < patience {
        match child.try_wait() {
            Ok(Some(status)) => return format!("process {}: {status}", child.id()),
            Ok(None) => sleep(Duration::from_millis(10)),
            Err(error) => return format!("process {}: {error}", child.id()),
        }
    }
    let _ = child.kill();
    let _ = child.wait();
    format!("process {}: killed", child.id())
}
