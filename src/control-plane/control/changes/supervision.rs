//! What the `Supervisor` asks of `Changes`, and what `Changes` reports back.
//!
//! Both are states, not messages, and each side writes only its own. So neither waits for the
//! other, a hundred signals are one reload, and an upgrade that fails before its pause has begun
//! leaves nothing to undo.

use std::future::pending;
use std::sync::Arc;

use tokio::sync::watch;
use weir_base::epoch::Epoch;
use weir_config::Config;

use crate::changes::request::ChangeError;
use crate::upgrade::FollowedConfig;

/// Which changes a process makes, in the order of its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangeMode {
    /// None yet: the old process of an upgrade may still continue.
    TakingOver,
    /// All of them.
    Open,
    /// Those in progress; then the store is closed for the new process of an upgrade.
    HandingOver,
    /// Those of the process that has taken over.
    Following,
    /// Those of other nodes: the process finishes its connections, and holds still apply to them.
    Draining,
    /// None: the process ends.
    Closed {
        /// True if another process has taken over.
        is_replaced: bool,
    },
}

impl ChangeMode {
    pub(crate) fn is_closed(self) -> bool {
        matches!(self, ChangeMode::Closed { .. })
    }

    /// Reports whether another process has taken over.
    pub(super) fn is_replaced(self) -> bool {
        self == ChangeMode::Following || self == ChangeMode::Closed { is_replaced: true }
    }

    /// Reports whether revisions of other nodes are served.
    pub(super) fn follows_store(self) -> bool {
        matches!(self, ChangeMode::Open | ChangeMode::Draining)
    }

    /// Reports whether discovered addresses make new tables. During an upgrade they do not,
    /// because the other process would not know of their epoch.
    pub(super) fn discovers(self) -> bool {
        self.follows_store() || self == ChangeMode::Following
    }

    /// Returns the response to requests of the API, unless they are made.
    pub(crate) fn rejection(self) -> Option<ChangeError> {
        match self {
            ChangeMode::Open => None,
            ChangeMode::Draining | ChangeMode::Closed { is_replaced: false } => {
                Some(ChangeError::Ending)
            }
            _ => Some(ChangeError::HandingOver),
        }
    }
}

/// The state that the supervisor asks for.
#[derive(Clone)]
pub(crate) struct Directives {
    pub(crate) mode: ChangeMode,
    /// Number of handovers that have begun.
    pub(crate) handovers: u64,
    /// Number of reloads that were requested.
    pub(crate) reloads: u64,
    /// Number of times that the machine got a new address. Each needs a new table, because a
    /// backend at that address would be weir itself.
    pub(crate) new_addresses: u64,
    /// The last configuration of the process that has taken over.
    pub(crate) successor: Option<Arc<FollowedConfig>>,
}

/// The state that `Changes` has reached.
#[derive(Default)]
pub(crate) struct ChangeStatus {
    pub(crate) config: Config,
    /// The last handover for which changes have paused and the store was closed.
    pub(crate) handovers: u64,
    /// Number of requested reloads that are done.
    pub(crate) reloads: u64,
    /// The epoch of the successor's configuration that was published last, and its epoch here.
    pub(crate) followed: Option<(Epoch, Epoch)>,
    /// Why this process cannot follow its successor.
    pub(crate) failure: Option<String>,
}

/// The supervisor's end.
pub(crate) struct ChangesLink {
    pub(crate) directives: watch::Sender<Directives>,
    pub(crate) status: watch::Receiver<ChangeStatus>,
}

/// The end of `Changes`.
pub(crate) struct SupervisorLink {
    directives: watch::Receiver<Directives>,
    /// The directives that were taken.
    taken: Directives,
    status: watch::Sender<ChangeStatus>,
}

/// Work that the supervisor has asked for.
pub(super) enum Directive {
    Follow(Arc<FollowedConfig>),
    Reload,
    Replan,
}

/// Creates both ends, for a process that starts in this mode and with this configuration.
pub(crate) fn link(mode: ChangeMode, config: Config) -> (ChangesLink, SupervisorLink) {
    let taken = Directives {
        mode,
        handovers: 0,
        reloads: 0,
        new_addresses: 0,
        successor: None,
    };
    let directives = watch::Sender::new(taken.clone());
    let (reports, status) = watch::channel(ChangeStatus {
        config,
        ..ChangeStatus::default()
    });
    let of_changes = SupervisorLink {
        directives: directives.subscribe(),
        taken,
        status: reports,
    };
    (ChangesLink { directives, status }, of_changes)
}

impl ChangesLink {
    pub(crate) fn set_mode(&self, mode: ChangeMode) {
        self.directives
            .send_if_modified(|directives| std::mem::replace(&mut directives.mode, mode) != mode);
    }

    /// Begins a handover: changes pause as soon as those in progress are done.
    pub(crate) fn pause(&self) {
        self.directives.send_modify(|directives| {
            directives.mode = ChangeMode::HandingOver;
            directives.handovers += 1;
        });
    }

    /// Reports whether changes have paused for the last handover.
    pub(crate) fn is_paused(&self) -> bool {
        self.status.borrow().handovers == self.directives.borrow().handovers
    }

    pub(crate) fn request_reload(&self) {
        self.directives
            .send_modify(|directives| directives.reloads += 1);
    }

    /// Reports whether a requested reload is not done yet.
    pub(crate) fn is_reloading(&self) -> bool {
        self.status.borrow().reloads < self.directives.borrow().reloads
    }
}

impl SupervisorLink {
    pub(super) fn mode(&self) -> ChangeMode {
        self.directives.borrow().mode
    }

    /// Waits until the directives change. Cancel safe.
    pub(super) async fn changed(&mut self) {
        if self.directives.changed().await.is_err() {
            pending().await
        }
    }

    /// Returns work that was requested and that the mode permits.
    pub(super) fn take_directive(&mut self) -> Option<Directive> {
        let wanted = self.directives.borrow();
        let taken = &mut self.taken;
        if wanted.mode == ChangeMode::Open && taken.reloads != wanted.reloads {
            taken.reloads = wanted.reloads;
            return Some(Directive::Reload);
        }
        if taken.new_addresses != wanted.new_addresses {
            taken.new_addresses = wanted.new_addresses;
            return Some(Directive::Replan);
        }
        let next = wanted.successor.as_ref()?;
        let is_taken = taken
            .successor
            .as_ref()
            .is_some_and(|successor| Arc::ptr_eq(successor, next));
        if wanted.mode != ChangeMode::Following || is_taken {
            return None;
        }
        taken.successor = Some(Arc::clone(next));
        Some(Directive::Follow(Arc::clone(next)))
    }

    /// Reports the configuration of a new epoch.
    pub(super) fn report_config(&self, config: &Config) {
        self.status
            .send_modify(|status| status.config.clone_from(config));
    }

    /// Runs `closing`, and reports the pause for the handover that was in progress before.
    pub(super) async fn pause(&self, closing: impl Future<Output = ()>) {
        let handover = self.directives.borrow().handovers;
        closing.await;
        self.status.send_if_modified(|status| {
            std::mem::replace(&mut status.handovers, handover) != handover
        });
    }

    /// Reports that all reloads that were taken are done.
    pub(super) fn report_reloaded(&self) {
        let done = self.taken.reloads;
        self.status
            .send_if_modified(|status| std::mem::replace(&mut status.reloads, done) != done);
    }

    /// Reports that the successor's configuration of `epoch` is published here as `own`.
    pub(super) fn report_followed(&self, epoch: Epoch, own: Epoch) {
        self.status
            .send_modify(|status| status.followed = Some((epoch, own)));
    }

    /// Reports that this process cannot follow its successor.
    pub(super) fn report_failure(&self, why: String) {
        self.status.send_modify(|status| status.failure = Some(why));
    }
}
