//! Writes the node's local copy of the store.

use std::sync::Arc;
use std::time::{Duration, Instant};

use weir_base::time::throttle::Throttle;
use weir_runtime::task::spawn_blocking;

use super::super::file::CopyOrigin;
use super::super::{Content, Revision, copy};
use super::Shared;

/// Maximum time by which writing the local copy may delay the announcement of a new state.
const KEEP_WITHIN: Duration = Duration::from_secs(1);

/// Interval at which the local copy is written even if nothing has changed, to record when the
/// store was last verified. If the node starts without the store, the age that it reports may be
/// too high by up to this time.
const KEEP_VERIFIED_EVERY: Duration = Duration::from_secs(60);

/// Minimum time before the copy is written again only because another state is served. Otherwise
/// each revision would be written twice, and the next one would wait for that.
const KEEP_SERVED_AFTER: Duration = Duration::from_millis(500);

/// The state of the local copy.
#[derive(Default)]
pub(super) struct Kept {
    /// The state in the copy.
    pub(super) content: Arc<Content>,
    /// The revision of the last served state.
    pub(super) served: Option<Revision>,
    pub(super) verified_unix_millis: u64,
    /// Time of the last write by this process.
    pub(super) written: Option<Instant>,
    /// Time of the last message that the copy cannot be written.
    pub(super) logged: Throttle<Instant>,
    /// True while the file is still a local store, which no state of etcd may overwrite.
    pub(super) is_local_store: bool,
}

/// Writes the newest state to the local copy, unless it is there already. Returns the state,
/// and whether the copy has it.
///
/// A state is announced only after this attempt. Otherwise a node could serve a revision, be
/// killed, start again while etcd is unavailable, and then serve an older state than its
/// clients have seen. A failure to write delays the announcement only briefly, is logged, and
/// is retried.
pub(super) async fn keep(shared: &Shared) -> (Arc<Content>, bool) {
    let mut kept = shared.kept.lock().await;
    let (store, content) = {
        let seen = shared.lock();
        (seen.store, Arc::clone(&seen.content))
    };
    let verified = shared.stats.verified_unix_millis.read();
    let age = Duration::from_millis(verified.saturating_sub(kept.verified_unix_millis));
    let served = shared.served.load_full();
    let revision_served = served.as_ref().map(|served| served.revision);
    let is_recent = kept
        .written
        .is_some_and(|at| at.elapsed() < KEEP_SERVED_AFTER);
    let is_kept = content.revision == kept.content.revision
        && (revision_served == kept.served || is_recent)
        && age < KEEP_VERIFIED_EVERY;
    if is_kept || store == 0 || kept.is_local_store {
        return (content, true);
    }
    let path = shared.members.settings().path.clone();
    let copied = Arc::clone(&content);
    let written = Arc::clone(&kept.content);
    let writing = spawn_blocking(move || {
        let origin = CopyOrigin {
            store,
            verified_unix_millis: verified,
        };
        copy::write(&path, origin, &copied, served.as_deref(), Some(&written))
    });
    let error = match tokio::time::timeout(KEEP_WITHIN, writing).await {
        Ok(Ok(Ok(()))) => {
            *kept = Kept {
                content: Arc::clone(&content),
                served: revision_served,
                verified_unix_millis: verified,
                written: Some(Instant::now()),
                logged: kept.logged,
                is_local_store: false,
            };
            shared.faults.copy.store(None);
            return (content, true);
        }
        Ok(Ok(Err(error))) => error.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("timed out after {KEEP_WITHIN:?}"),
    };
    shared.stats.copy_failures.inc();
    let path = shared.members.settings().path.display();
    if kept.logged.admit(Instant::now()) {
        tracing::error!(%path, error, "cannot write this node's copy of the store");
    }
    let fault = format!("{path}: {error}");
    shared.faults.copy.store(Some(Arc::new(fault)));
    (content, false)
}
