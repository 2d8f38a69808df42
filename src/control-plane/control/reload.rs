//! Reads the configuration file again, and finds changes that a reload cannot apply.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use weir_config::{Admin, Config};
use weir_document::{ChangeAuthor, CheckedDocument, Split};
use weir_host::config_file;

/// The warnings of a reload, or the reason why the configuration stays as it is.
pub(crate) type ReloadResult = Result<Vec<String>, String>;

/// The part of the admin interface that knows its tokens and its certificate.
pub trait CredentialHolder: std::fmt::Debug + Send + Sync {
    /// Reads them again, and returns a warning for each that cannot be used. A token that has
    /// changed becomes invalid, with its sessions.
    fn reload(&self, admin: &Admin) -> Vec<String>;
}

/// Requests from the admin interface to reload the file, and their results.
#[derive(Debug)]
pub struct ReloadRequests {
    requested: Notify,
    /// The user who has requested the reload in progress.
    requester: Mutex<Option<Arc<str>>>,
    /// The result of the last reload.
    done: watch::Sender<ReloadResult>,
    credential_holder: OnceLock<Arc<dyn CredentialHolder>>,
}

impl Default for ReloadRequests {
    fn default() -> ReloadRequests {
        ReloadRequests {
            requested: Notify::new(),
            requester: Mutex::default(),
            done: watch::Sender::new(Ok(Vec::new())),
            credential_holder: OnceLock::new(),
        }
    }
}

impl ReloadRequests {
    /// Requests a reload of the file, and waits for the result.
    ///
    /// # Errors
    /// The reason why the configuration stays as it is.
    pub async fn request(&self, user: Arc<str>) -> ReloadResult {
        *self.requester.lock() = Some(user);
        let mut done = self.done.subscribe();
        self.requested.notify_one();
        // This cannot fail: the sender is a part of `self`.
        let _ = done.changed().await;
        done.borrow().clone()
    }

    /// Returns the author of the reload in progress.
    pub(crate) fn author(&self) -> ChangeAuthor {
        let requester = self.requester.lock();
        ChangeAuthor::user(format!(
            "reload by {}",
            requester.as_deref().unwrap_or("signal")
        ))
    }

    /// Returns why the last reload was rejected, if it was.
    #[must_use]
    pub fn last_rejection(&self) -> Option<String> {
        self.done.borrow().as_ref().err().cloned()
    }

    /// Sets the receiver of the `[admin]` section of each reload. A process has only one.
    pub fn set_credential_holder(&self, holder: Arc<dyn CredentialHolder>) {
        self.credential_holder.get_or_init(|| holder);
    }

    pub(crate) fn credential_holder(&self) -> Option<&dyn CredentialHolder> {
        self.credential_holder.get().map(Arc::as_ref)
    }

    /// Waits for the next request.
    pub async fn requested(&self) {
        self.requested.notified().await;
    }

    /// Reports the result of a reload.
    pub fn report(&self, result: ReloadResult) {
        *self.requester.lock() = None;
        self.done.send_modify(|done| *done = result);
    }
}

/// Reads and validates the file; logs every error with its position.
#[must_use]
pub(crate) fn read(path: &Path, known: CheckedDocument<'_>) -> Option<(Split, Config)> {
    match config_file::read_after(path, Some(known)) {
        Ok((split, config)) => {
            for warning in &*config.warnings {
                tracing::warn!(%warning, "configuration");
            }
            Some((split, config))
        }
        Err(errors) => {
            for problem in &errors.errors {
                tracing::error!(%problem, "configuration");
            }
            if errors.more > 0 {
                tracing::error!(count = errors.more, "further errors in the configuration");
            }
            None
        }
    }
}

/// Returns the sections that need a restart, because they differ from those the process started
/// with. `listen` is among them only with a persistent store (`lasting`); without one, the
/// reload applies it.
#[must_use]
pub(crate) fn needs_restart(started: &Config, now: &Config, lasting: bool) -> Vec<&'static str> {
    let mut sections = started.changes_that_need_restart(now);
    if lasting && started.node_addresses != now.node_addresses {
        sections.insert(0, "listen");
    }
    sections
}
