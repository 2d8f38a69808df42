//! Skips a revision of a shared store if this node has died twice while it applied that revision.
//!
//! A file beside the node's copy of the store exists while a revision is being applied. If the file
//! is still there at the next start, the process died while applying the revision. One death is no
//! evidence against the revision: it may have been a signal, the OOM killer or a loss of power. So
//! the node applies it again, and notes that in the file. After a second death the revision might
//! crash the node over and over, so the node starts with an earlier state, and tries the revision
//! again after [`SKIPPED_FOR`].

use std::path::{Path, PathBuf};
use std::time::Duration;

use weir_runtime::fs::files::{SECRET_BYTES_MAX, read_text, write_note};
use weir_store::{Content, Revision};

/// Time for which a skipped revision is not tried again.
pub(crate) const SKIPPED_FOR: Duration = Duration::from_secs(600);

/// Follows the revision in the file if a process has already died while it applied that revision.
const AGAIN: &str = " again";

/// The marker file, and the revisions being applied and skipped.
#[derive(Default)]
pub struct ApplyMarker {
    /// `None` if the store is not shared, or once a worker has died.
    path: Option<PathBuf>,
    applying: Option<Revision>,
    /// The revision that the last process was applying when it died.
    suspected: Option<Revision>,
    skipped: Option<Revision>,
}

impl ApplyMarker {
    /// Opens the marker beside the copy of a shared store. If two processes have died while
    /// they applied the newest of `states`, removes that state, unless it is the only one.
    pub(crate) fn open(copy: &Path, states: &mut Vec<Content>) -> ApplyMarker {
        let mut path = copy.as_os_str().to_owned();
        path.push(".applying");
        let mut marker = ApplyMarker {
            path: Some(path.into()),
            ..ApplyMarker::default()
        };
        let text = marker.read().unwrap_or_default();
        let repeated = text.strip_suffix(AGAIN);
        marker.suspected = repeated.unwrap_or(&text).parse().ok().map(Revision);
        if let [newest, last, ..] = &states[..]
            && repeated.is_some()
            && marker.suspected == Some(newest.revision)
        {
            tracing::warn!(
                revision = %newest.revision,
                serves = %last.revision,
                "weir died twice while it applied this revision of the store: starting with an \
                 earlier one; the skipped one is tried again in 10 minutes or after a restart"
            );
            marker.skipped = Some(newest.revision);
            states.remove(0);
        }
        if let Some(newest) = states.first() {
            marker.begin(newest.revision);
        }
        marker
    }

    /// Records that a revision is being applied.
    pub(crate) fn begin(&mut self, revision: Revision) {
        self.applying = Some(revision);
        let is_suspected = self.suspected == Some(revision);
        let suffix = if is_suspected { AGAIN } else { "" };
        self.write(Some(format!("{revision}{suffix}")));
    }

    /// Records that all workers serve a table of this revision. The marker of a newer revision
    /// stays: newly discovered backends can lead to another table of the old revision while the
    /// newer one is being applied.
    pub(crate) fn served(&mut self, revision: Revision) {
        if self.applying.is_some_and(|applying| applying <= revision) {
            self.end();
        }
    }

    /// Records that the revision was applied or rejected.
    pub(crate) fn end(&mut self) {
        if self.applying.take().is_some() {
            self.write(None);
        }
    }

    /// Leaves the marker for the next process, because a worker has died.
    pub(crate) fn leave(&mut self) {
        self.path = None;
    }

    /// Whether a revision was skipped at the start of this process.
    pub(crate) fn has_skipped(&self, revision: Revision) -> bool {
        self.skipped == Some(revision)
    }

    fn read(&self) -> Option<String> {
        read_text(self.path.as_deref()?, SECRET_BYTES_MAX).ok()
    }

    fn write(&self, text: Option<String>) {
        if let Some(path) = &self.path
            && let Err(error) = write_note(path, text)
        {
            tracing::debug!(path = %path.display(), %error, "marker not written");
        }
    }
}

/// Removes the marker, unless the thread is panicking: only a crash leaves the marker.
impl Drop for ApplyMarker {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.end();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_stays_while_only_an_earlier_revision_is_served() {
        let folder = tempfile::tempdir().unwrap();
        let mut marker = ApplyMarker::open(&folder.path().join("copy.redb"), &mut Vec::new());
        marker.begin(Revision(8));
        let is_marked = || folder.path().read_dir().unwrap().count() == 1;
        marker.served(Revision(7));
        assert!(is_marked());
        marker.served(Revision(8));
        assert!(!is_marked());
    }

    fn states() -> Vec<Content> {
        let states = [9, 7].map(|revision| Content {
            revision: Revision(revision),
            ..Content::default()
        });
        states.to_vec()
    }

    /// Starts with the revisions 9 and 7, and returns the marker and the revision to serve.
    fn start(folder: &Path) -> (ApplyMarker, Revision) {
        let mut found = states();
        let marker = ApplyMarker::open(&folder.join("copy.redb"), &mut found);
        (marker, found[0].revision)
    }

    /// Starts and dies before the revision is served, which it returns.
    fn start_and_die(folder: &Path) -> Revision {
        let (mut marker, revision) = start(folder);
        marker.leave();
        revision
    }

    #[test]
    fn revision_is_skipped_only_after_the_second_death() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(start_and_die(folder.path()), Revision(9));
        assert_eq!(start_and_die(folder.path()), Revision(9));
        let (marker, revision) = start(folder.path());
        assert_eq!(revision, Revision(7));
        assert!(marker.has_skipped(Revision(9)) && !marker.has_skipped(Revision(7)));
        drop(marker);
        assert_eq!(start(folder.path()).1, Revision(9), "a restart tries it");
        assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    }

    #[test]
    fn skipped_revision_that_kills_the_node_again_is_skipped_at_once() {
        let folder = tempfile::tempdir().unwrap();
        start_and_die(folder.path());
        start_and_die(folder.path());
        let (mut marker, _) = start(folder.path());
        marker.begin(Revision(9));
        marker.leave();
        assert_eq!(start(folder.path()).1, Revision(7));
    }

    #[test]
    fn deaths_at_different_revisions_do_not_add_up() {
        let folder = tempfile::tempdir().unwrap();
        let (mut marker, _) = start(folder.path());
        marker.begin(Revision(8));
        marker.leave();
        assert_eq!(start_and_die(folder.path()), Revision(9));
        assert_eq!(start(folder.path()).1, Revision(9));
    }
}
