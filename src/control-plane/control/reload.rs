//! Reads the configuration file again, and finds changes that a reload cannot apply.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use weir_config::{Admin, Config, ConfigErrors};
use weir_document::{ChangeAuthor, CheckedDocument, Split};
use weir_host::config_file;

/// The warnings of a reload, or the reason why the configuration stays as it is.
pub(crate) type ReloadResult = Result<Vec<String>, String>;

/// A reload that has succeeded.
#[derive(Debug)]
pub struct Reloaded {
    /// The configuration in the file, with its own warnings.
    pub config: Config,
    /// What the reload has not applied, or has undone.
    pub warnings: Vec<String>,
}

/// The reason why a reload leaves the configuration as it is.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    /// The file has errors.
    #[error("{0}")]
    Invalid(ConfigErrors),
    /// The file is valid, but this node cannot apply it.
    #[error("not reloaded: {0}")]
    Rejected(String),
}

/// A valid file that is being applied.
#[derive(Debug)]
struct ReloadInProgress {
    config: Config,
    done: watch::Receiver<ReloadResult>,
}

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
    /// The requests for which the file has not been read yet.
    waiting: Mutex<Vec<oneshot::Sender<Result<ReloadInProgress, ConfigErrors>>>>,
    /// The result of the last reload.
    done: watch::Sender<ReloadResult>,
    credential_holder: OnceLock<Arc<dyn CredentialHolder>>,
}

impl Default for ReloadRequests {
    fn default() -> ReloadRequests {
        ReloadRequests {
            requested: Notify::new(),
            requester: Mutex::default(),
            waiting: Mutex::default(),
            done: watch::Sender::new(Ok(Vec::new())),
            credential_holder: OnceLock::new(),
        }
    }
}

impl ReloadRequests {
    /// Requests a reload of the file, and waits for the result. A reload that has read the file
    /// before this call does not count.
    ///
    /// # Errors
    /// The reason why the configuration stays as it is.
    pub async fn request(&self, user: Arc<str>) -> Result<Reloaded, ReloadError> {
        *self.requester.lock() = Some(user);
        let (sender, read) = oneshot::channel();
        self.waiting.lock().push(sender);
        self.requested.notify_one();
        let ReloadInProgress { config, mut done } = read
            .await
            .map_err(|_| ReloadError::Rejected("the file was not read".to_owned()))?
            .map_err(ReloadError::Invalid)?;
        // This cannot fail: the sender is a part of `self`.
        let _ = done.changed().await;
        let warnings = done.borrow().clone().map_err(ReloadError::Rejected)?;
        Ok(Reloaded { config, warnings })
    }

    /// Reads and validates the file for all requests that wait. Logs every error with its position.
    pub(crate) fn read(&self, path: &Path, known: CheckedDocument<'_>) -> Option<(Split, Config)> {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        match config_file::read_after(path, Some(known)) {
            Ok((split, config)) => {
                for warning in &*config.warnings {
                    tracing::warn!(%warning, "configuration");
                }
                for request in waiting {
                    let _ = request.send(Ok(ReloadInProgress {
                        config: config.clone(),
                        done: self.done.subscribe(),
                    }));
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
                for request in waiting {
                    let _ = request.send(Err(errors.clone()));
                }
                None
            }
        }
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

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio::task::yield_now;

    use super::*;

    #[tokio::test]
    async fn request_gets_the_result_of_a_reload_that_validates_only_the_changes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("weir.toml");
        let site = |host: &str| format!("[[site]]\nhosts = '{host}'\nreturn.status = 200\n");
        fs::write(&path, site("a")).unwrap();
        let Split { process, document } = &config_file::read(&path).unwrap().0;
        let config = &weir_document::validate(process, document).unwrap();
        let known = CheckedDocument {
            process,
            document,
            config,
        };
        let requests = ReloadRequests::default();
        let reload = async |text: String| {
            fs::write(&path, text).unwrap();
            let node = async {
                requests.requested().await;
                requests.report(Err("an earlier reload".to_owned()));
                yield_now().await;
                if requests.read(&path, known).is_some() {
                    requests.report(Ok(vec!["undone".to_owned()]));
                }
            };
            tokio::join!(requests.request("ann".into()), node).0
        };
        let reloaded = reload(site("a") + &site("b")).await.unwrap();
        assert_eq!(reloaded.warnings, ["undone"]);
        assert_eq!(reloaded.config.sites.differences(&config.sites).count(), 1);
        let Err(ReloadError::Invalid(errors)) = reload(site("a") + "polcy = 1").await else {
            panic!("the file has an unknown key");
        };
        assert_eq!(errors.errors[0].line, 4);
    }
}
