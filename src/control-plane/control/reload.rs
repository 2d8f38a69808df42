//! Reads the configuration file again, and finds changes that a reload cannot apply.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use weir_config::{Admin, Config, ConfigErrors};
use weir_document::footprint::{MemoryAllowance, MemoryShortfall};
use weir_document::{ChangeAuthor, CheckedDocument, Split};
use weir_host::config_file;
use weir_planner::dry_run::rebuilt_bytes;

use crate::changes::request::Snapshot;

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
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReloadError {
    /// The file has errors.
    #[error("{0}")]
    Invalid(ConfigErrors),
    /// The file takes more memory than the request allows.
    #[error(
        "the file {0}; raise the memory limit first, or make smaller changes; SIGHUP reloads the \
         file in any case, and may cost clients their requests"
    )]
    Memory(#[from] MemoryShortfall),
    /// The file is valid, but this node cannot apply it.
    #[error("not reloaded: {0}")]
    Rejected(String),
}

/// A request for which the file has not been read yet.
#[derive(Debug)]
struct WaitingReload {
    spare_bytes: Option<u64>,
    reply: oneshot::Sender<Result<ReloadInProgress, ReloadError>>,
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
    waiting: Mutex<Vec<WaitingReload>>,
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
    /// before this call does not count. It may take `spare_bytes` of memory, or any amount.
    ///
    /// # Errors
    /// The reason why the configuration stays as it is.
    pub async fn request(
        &self,
        user: Arc<str>,
        spare_bytes: Option<u64>,
    ) -> Result<Reloaded, ReloadError> {
        *self.requester.lock() = Some(user);
        let (reply, read) = oneshot::channel();
        self.waiting
            .lock()
            .push(WaitingReload { spare_bytes, reply });
        self.requested.notify_one();
        let ReloadInProgress { config, mut done } = read
            .await
            .map_err(|_| ReloadError::Rejected("the file was not read".to_owned()))??;
        // This cannot fail: the sender is a part of `self`.
        let _ = done.changed().await;
        let warnings = done.borrow().clone().map_err(ReloadError::Rejected)?;
        Ok(Reloaded { config, warnings })
    }

    /// Reads and validates the file for all requests that wait. It is going to replace the
    /// configuration `replaced`, unless a store has that.
    pub(crate) fn read(
        &self,
        path: &Path,
        known: CheckedDocument<'_>,
        replaced: Option<&Snapshot>,
    ) -> Result<(Split, Config), ReloadError> {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let limits = waiting.iter().filter_map(|request| request.spare_bytes);
        let read = read_within(path, known, replaced, &MemoryAllowance::new(limits.min()));
        for request in waiting {
            let _ = request.reply.send(match &read {
                Ok((_, config)) => Ok(ReloadInProgress {
                    config: config.clone(),
                    done: self.done.subscribe(),
                }),
                Err(error) => Err(error.clone()),
            });
        }
        read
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

/// Reads the file, and charges the memory for applying it too. Logs every error with its position.
fn read_within(
    path: &Path,
    known: CheckedDocument<'_>,
    replaced: Option<&Snapshot>,
    allowance: &MemoryAllowance,
) -> Result<(Split, Config), ReloadError> {
    let read = config_file::read_after(path, Some(known), allowance);
    allowance.check()?;
    let (split, config) = read.map_err(|errors| {
        for problem in &errors.errors {
            tracing::error!(%problem, "configuration");
        }
        if errors.more > 0 {
            tracing::error!(count = errors.more, "further errors in the configuration");
        }
        ReloadError::Invalid(errors)
    })?;
    for warning in &*config.warnings {
        tracing::warn!(%warning, "configuration");
    }
    if let Some(served) = replaced
        && let Some(before) = &served.config
    {
        let table_bytes = allowance
            .charge_change(&served.document, before, &split.document)
            .map_err(|over| over.reason)?;
        allowance.charge(|| table_bytes + rebuilt_bytes(before, &config, &served.facts))?;
    }
    Ok((split, config))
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
                if requests.read(&path, known, None).is_ok() {
                    requests.report(Ok(vec!["undone".to_owned()]));
                }
            };
            tokio::join!(requests.request("ann".into(), None), node).0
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
