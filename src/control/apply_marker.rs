//! Skips a revision of a shared store if this node crashed while it applied that revision.
//!
//! A file beside the node's copy of the store exists while a revision is being applied. If the file
//! is still there at the next start, the process died while applying the revision, and applying it
//! again at once might crash the node over and over. So the node starts with an earlier state, and
//! tries the revision again after [`SKIPPED_FOR`]: the crash may have had another cause.

use std::path::{Path, PathBuf};
use std::time::Duration;

use weir_runtime::files::{SECRET_BYTES_MAX, read_text, write_note};
use weir_store::{Content, Revision};

/// Time for which a skipped revision is not tried again.
pub(super) const SKIPPED_FOR: Duration = Duration::from_secs(600);

/// The marker file, and the revisions being applied and skipped.
#[derive(Default)]
pub struct ApplyMarker {
    /// `None` if the store is not shared, or once a worker has died.
    path: Option<PathBuf>,
    applying: Option<Revision>,
    skipped: Option<Revision>,
}

impl ApplyMarker {
    /// Opens the marker beside the copy of a shared store. If the last process died while it
    /// applied the newest of `states`, removes that state, unless it is the only one.
    pub(super) fn open(copy: &Path, states: &mut Vec<Content>) -> ApplyMarker {
        let mut path = copy.as_os_str().to_owned();
        path.push(".applying");
        let mut marker = ApplyMarker {
            path: Some(path.into()),
            ..ApplyMarker::default()
        };
        let crashed = marker.path.as_deref().and_then(read);
        if let [newest, last, ..] = &states[..]
            && crashed == Some(newest.revision)
        {
            tracing::warn!(
                revision = %newest.revision,
                serves = %last.revision,
                "weir died while it applied this revision of the store: starting with an earlier \
                 one; the skipped one is tried again in 10 minutes or after a restart"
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
    pub(super) fn begin(&mut self, revision: Revision) {
        self.applying = Some(revision);
        self.write(Some(revision.to_string()));
    }

    /// Records that all workers serve a table of this revision. The marker of a newer revision
    /// stays: newly discovered backends can lead to another table of the old revision while the
    /// newer one is being applied.
    pub(super) fn served(&mut self, revision: Revision) {
        if self.applying.is_some_and(|applying| applying <= revision) {
            self.end();
        }
    }

    /// Records that the revision was applied or refused.
    pub(super) fn end(&mut self) {
        if self.applying.take().is_some() {
            self.write(None);
        }
    }

    /// Leaves the marker for the next process, because a worker has died.
    pub(super) fn leave(&mut self) {
        self.path = None;
    }

    /// Whether a revision was skipped at the start of this process.
    pub(super) fn has_skipped(&self, revision: Revision) -> bool {
        self.skipped == Some(revision)
    }

    fn write(&self, text: Option<String>) {
        if let Some(path) = &self.path
            && let Err(error) = write_note(path, text)
        {
            tracing::debug!(path = %path.display(), %error, "marker not written");
        }
    }
}

fn read(path: &Path) -> Option<Revision> {
    let text = read_text(path, SECRET_BYTES_MAX).ok()?;
    text.parse().ok().map(Revision)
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

    #[test]
    fn revision_that_was_applied_when_the_process_died_is_skipped_once() {
        let folder = tempfile::tempdir().unwrap();
        let copy = folder.path().join("copy.redb");
        let start = || {
            let mut found = states();
            let marker = ApplyMarker::open(&copy, &mut found);
            (marker, found[0].revision)
        };
        let (crashed, first) = start();
        assert_eq!(first, Revision(9));
        std::mem::forget(crashed);
        let (mut after, first) = start();
        assert_eq!(first, Revision(7));
        assert!(after.has_skipped(Revision(9)) && !after.has_skipped(Revision(7)));
        after.end();
        std::mem::forget(after);
        let (ended, first) = start();
        assert_eq!(first, Revision(9), "another start tries it again");
        drop(ended);
        assert_eq!(start().1, Revision(9));
        assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    }
}
