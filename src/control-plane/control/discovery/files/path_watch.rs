//! Waits for changes of files.

use std::collections::BTreeSet;
use std::fs;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{sleep, timeout};
use weir_runtime::fs::watch::{ChangedNames, DirectoryWatch};

use super::blocking;

/// Time to wait after a change, in case more writes follow.
pub const WRITING: Duration = Duration::from_millis(50);

/// Interval of polling.
pub(super) const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Maximum number of symlinks followed on the way to one file; the same as in the kernel.
const LINKS_MAX: usize = 40;

/// A watch of files. It watches each directory in which a change can make a path lead to another
/// file.
pub struct PathWatch {
    /// Time to wait after a change.
    pause: Duration,
    watch: Option<DirectoryWatch>,
    has_paths: bool,
}

impl PathWatch {
    /// Creates a watch that waits for this time after a change, in case more writes follow.
    #[must_use]
    pub fn new(pause: Duration) -> PathWatch {
        PathWatch {
            pause,
            watch: None,
            has_paths: false,
        }
    }

    /// Watches these files and no others. Call it again after a change, because symlinks on the
    /// paths may have changed.
    pub async fn follow(&mut self, paths: Vec<PathBuf>) {
        self.has_paths = !paths.is_empty();
        if !self.has_paths {
            self.watch = None;
            return;
        }
        if self.watch.is_none() {
            self.watch = DirectoryWatch::new()
                .inspect_err(|error| tracing::warn!(%error, "cannot watch files, polling them"))
                .ok();
        }
        if let Some(watch) = &mut self.watch {
            watch.directories(
                &blocking(move || {
                    let mut plain = BTreeSet::new();
                    let each = paths.iter();
                    each.flat_map(|path| directories_to_watch(path, &mut plain))
                        .collect()
                })
                .await,
            );
        }
    }

    /// Waits until files may have changed, and returns their names, or `None` if it may be any
    /// file. This also returns every few seconds, because some file systems send no notifications.
    pub async fn changed(&mut self) -> ChangedNames {
        self.changed_within(LOOK_EVERY).await
    }

    /// Same as [`changed`](Self::changed), with another interval of polling.
    pub(super) async fn changed_within(&mut self, interval: Duration) -> ChangedNames {
        tokio::select! {
            mut first = notified(&mut self.watch) => {
                sleep(self.pause).await;
                let more = timeout(Duration::ZERO, notified(&mut self.watch)).await;
                if let Ok(more) = more {
                    first = first.zip(more).map(|(mut names, more)| {
                        names.extend(more);
                        names
                    });
                }
                first
            }
            () = sleep(interval), if self.has_paths => None,
        }
    }
}

async fn notified(watch: &mut Option<DirectoryWatch>) -> ChangedNames {
    if let Some(current) = watch {
        match current.changed().await {
            Ok(names) => return names,
            Err(error) => {
                tracing::warn!(%error, "cannot watch files, polling them");
                *watch = None;
            }
        }
    }
    pending().await
}

/// Returns every directory in which a change can make the path lead to another file: its own, and
/// those of all symlinks on the way to it. `plain` remembers directories that are not symlinks,
/// for further paths.
fn directories_to_watch(path: &Path, plain: &mut BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    let mut links = 0;
    let mut open = vec![std::path::absolute(path).unwrap_or_else(|_| path.to_owned())];
    while let Some(path) = open.pop() {
        found.extend(path.parent().map(Path::to_owned));
        for place in path.ancestors() {
            if plain.contains(place) {
                continue;
            }
            let Some(parent) = place.parent() else {
                continue;
            };
            if links < LINKS_MAX
                && let Ok(target) = fs::read_link(place)
                && let Ok(rest) = path.strip_prefix(place)
            {
                links += 1;
                found.insert(parent.to_owned());
                let target = parent.join(target);
                open.push(if rest.as_os_str().is_empty() {
                    target
                } else {
                    target.join(rest)
                });
            } else if place != path && links < LINKS_MAX {
                plain.insert(place.to_owned());
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn directories_of_all_symlinks_on_the_path_are_found() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        for name in ["real", "etc"] {
            fs::create_dir(root.join(name)).unwrap();
        }
        symlink("../real", root.join("etc/current")).unwrap();
        symlink("current/app.json", root.join("etc/app.json")).unwrap();
        let found = directories_to_watch(&root.join("etc/app.json"), &mut BTreeSet::new());
        let has = |name: &str| found.contains(&root.join(name));
        assert!(
            has("etc") && has("etc/current") && has("etc/../real"),
            "{found:?}"
        );
        symlink("loop", root.join("loop")).unwrap();
        let looping = directories_to_watch(&root.join("loop"), &mut BTreeSet::new());
        assert!(looping.len() < 2 * LINKS_MAX);
    }
}
