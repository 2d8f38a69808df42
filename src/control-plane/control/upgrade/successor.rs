//! The new process' side of an upgrade.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::mpsc;
use weir_base::epoch::Epoch;
use weir_cluster::UPGRADE_FORMATS;

use super::InheritedState;
use super::channel::UpgradeChannel;
use super::launcher::{STDIN, VARIABLE};
use super::outbox::UpgradeOutbox;
use super::predecessor::UpgradeStep;
use super::protocol::{HandedState, SocketId, UpgradeMessage};
use super::upgrade_socket::check_peer;
use crate::cluster::{HandedLimits, LimitSharing};

/// A channel to the old process, and what that process has handed over.
#[derive(Debug)]
pub struct TakeoverClaim {
    channel: UpgradeChannel,
    /// The sockets and state that were handed over.
    pub handed: InheritedState,
}

/// The reason why nothing was taken over.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// The old process continues.
    #[error("the running weir continues: {0}")]
    Kept(String),
    /// Nothing responds at the upgrade socket, but a process listens on an address of the
    /// configuration.
    #[error(
        "no weir responds at {0} (upgrade.socket), but a process listens on {1}; was the running \
         weir started with another upgrade.socket, or by another user? `ss -ltnp sport = :{port}` \
         shows the process",
        port = .1.port()
    )]
    Unreachable(PathBuf, SocketAddr),
    /// No process listens on the upgrade socket.
    #[error("no weir is running at {0}: {1}")]
    Nobody(PathBuf, io::Error),
    /// A process of another user listens on the upgrade socket.
    #[error(
        "{0} (upgrade.socket) cannot be trusted: {1}; move it to a directory that only weir can \
         write to, such as /run/weir"
    )]
    Foreign(PathBuf, io::Error),
    /// `--takeover` was given, but no upgrade socket is configured.
    #[error(
        "--takeover needs [upgrade] socket = \"/run/weir/upgrade.sock\" in the configuration, \
         and the running weir must have been started with the same; sending it SIGUSR2 needs \
         neither"
    )]
    NoSocket,
    /// The environment declares standard input to be the channel, but it is not.
    #[error(
        "{VARIABLE} is set, but standard input is not a connection to a running weir: {0}; unset \
         {VARIABLE}"
    )]
    NotALine(io::Error),
}

/// Requests the sockets and state of the old process: the one that started this process, or the one
/// at `socket` if `wanted`. Returns `None` if there is nothing to take over.
///
/// # Errors
/// The reason why nothing was taken over.
pub fn claim(
    socket: Option<&Path>,
    wanted: bool,
    timeout: Duration,
) -> Result<Option<TakeoverClaim>, TakeoverError> {
    let stream = if std::env::var_os(VARIABLE).is_some_and(|value| value == STDIN) {
        inherited().map_err(TakeoverError::NotALine)?
    } else if wanted {
        let path = socket.ok_or(TakeoverError::NoSocket)?;
        let stream = UnixStream::connect(path)
            .map_err(|error| TakeoverError::Nobody(path.to_owned(), error))?;
        check_peer(&stream).map_err(|error| TakeoverError::Foreign(path.to_owned(), error))?;
        stream
    } else {
        return Ok(None);
    };
    let channel = UpgradeChannel::new(stream);
    channel.wait_at_most(Some(timeout)).map_err(broken)?;
    let ask = UpgradeMessage::Ask {
        protocol: UPGRADE_FORMATS.oldest,
        newest_protocol: Some(UPGRADE_FORMATS.newest),
        pid: std::process::id(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        reads_requests: true,
        lends_lease: true,
        takes_dns: true,
    };
    channel.send(&ask, &[]).map_err(broken)?;
    let mut handed = InheritedState::default();
    loop {
        match channel.receive().map_err(broken)? {
            Some((UpgradeMessage::Sockets(places), fds)) => {
                let mut fds = VecDeque::from(fds);
                for place in places {
                    let Some(fd) = fds.pop_front() else {
                        let why = format!("missing descriptor for {place:?}");
                        return Err(TakeoverError::Kept(why));
                    };
                    handed.put(place, fd);
                }
            }
            Some((UpgradeMessage::State(state), _)) => {
                handed.state = *state;
                return Ok(Some(TakeoverClaim { channel, handed }));
            }
            Some((UpgradeMessage::Keep { why }, _)) => return Err(TakeoverError::Kept(why)),
            Some((other, _)) => return Err(TakeoverError::Kept(format!("it sent {other:?}"))),
            None => return Err(TakeoverError::Kept("it closed the connection".into())),
        }
    }
}

fn broken(error: io::Error) -> TakeoverError {
    TakeoverError::Kept(format!("it did not hand over: {error}"))
}

/// Returns the channel that the parent has passed as standard input, which then becomes an empty
/// pipe: the root directory may have no `/dev/null`.
fn inherited() -> io::Result<UnixStream> {
    let channel = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    channel.peer_addr()?;
    let (empty, _) = io::pipe()?;
    rustix::stdio::dup2_stdin(empty)?;
    Ok(channel)
}

impl InheritedState {
    fn put(&mut self, place: SocketId, fd: OwnedFd) {
        match place {
            SocketId::Admin(at) => self.admin.push((at, fd)),
            SocketId::AdminUnix(at) => self.admin_unix = Some((at, fd)),
            SocketId::DnsTcp(at) => self.dns.tcp = Some((at, fd)),
            SocketId::DnsUdp(at) => self.dns.udp = Some((at, fd)),
            SocketId::Upgrade(at) => self.socket = Some((at, fd)),
            SocketId::Gossip(at) => self.gossip = Some((at, fd)),
            SocketId::Heartbeat(at) => self.heartbeat = Some((at, fd)),
            SocketId::Listener(at) => self.listeners.entry(at).or_default().push(fd),
            SocketId::Quic(at) => self.quic.entry(at).or_default().push(fd),
        }
    }
}

impl TakeoverClaim {
    /// Returns the state of the old process.
    #[must_use]
    pub fn state(&self) -> &HandedState {
        &self.handed.state
    }

    /// Tells the old process why this one does not take over.
    pub fn give_up(self, why: &str) {
        self.channel.reject(why);
    }

    /// Takes the sockets and state out of the claim.
    pub fn take(&mut self) -> InheritedState {
        std::mem::take(&mut self.handed)
    }
}

/// Reports that every worker serves, and waits for the old process' decision in a separate thread.
/// The thread sends [`UpgradeStep::Concluded`]. After a takeover it continues, and receives the
/// messages of the old process until [`UpgradeStep::PredecessorEnded`].
///
/// # Errors
/// If a thread cannot be started.
pub fn conclude(
    claim: TakeoverClaim,
    limits: LimitSharing,
    steps: mpsc::Sender<UpgradeStep>,
) -> io::Result<UpgradeOutbox> {
    let thread = std::thread::Builder::new().name("weir-upgrade".into());
    let outbox = UpgradeOutbox::open(&claim.channel, None)?;
    let replies = outbox.clone();
    thread.spawn(move || {
        let concluded = last_word(&claim.channel);
        let is_taken = concluded.is_ok();
        let concluded = concluded.map(|(reload, handed)| {
            limits.take_over(&handed);
            reload
        });
        let mut step = UpgradeStep::Concluded(concluded);
        while steps.blocking_send(step).is_ok() && is_taken {
            step = loop {
                match claim.channel.receive() {
                    Ok(Some((UpgradeMessage::Serves(epoch), _))) => {
                        break UpgradeStep::PredecessorServes(Epoch(epoch));
                    }
                    Ok(Some((UpgradeMessage::Requests(requests), _))) => {
                        break UpgradeStep::PredecessorRequests(requests);
                    }
                    Ok(Some((UpgradeMessage::ClosedTerm(term), _))) => {
                        break UpgradeStep::PredecessorClosed(term);
                    }
                    Ok(Some((UpgradeMessage::CarryChannels { first }, sockets))) => {
                        break UpgradeStep::CarryChannels(first, sockets);
                    }
                    Ok(Some((UpgradeMessage::Uses(uses), _))) => {
                        replies.send(UpgradeMessage::Granted(limits.lend(&uses)));
                    }
                    Ok(Some(_)) => {}
                    Ok(None) | Err(_) => {
                        limits.lend(&BTreeMap::new());
                        let _ = steps.blocking_send(UpgradeStep::PredecessorEnded);
                        return;
                    }
                }
            };
        }
    })?;
    Ok(outbox)
}

/// Waits for the decision of the old process, without a time limit: as long as the channel is open
/// it has not decided, and both processes serve.
fn last_word(channel: &UpgradeChannel) -> Result<(bool, HandedLimits), String> {
    let heard = channel
        .wait_at_most(None)
        .and_then(|()| channel.send(&UpgradeMessage::Serving, &[]))
        .and_then(|()| channel.receive());
    match heard {
        Ok(Some((UpgradeMessage::Yours { limits, reload }, _))) => Ok((reload, limits)),
        Ok(Some((UpgradeMessage::Keep { why }, _))) => Err(why),
        Ok(Some((other, _))) => Err(format!("the running weir sent {other:?}")),
        Ok(None) | Err(_) => {
            tracing::warn!("the old process died during the takeover");
            Ok((false, HandedLimits::default()))
        }
    }
}
