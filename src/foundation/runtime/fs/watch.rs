//! Notification of changes in directories, by inotify.
//!
//! It watches directories and not files, because replacing a file atomically (a rename, a symlink
//! that is swapped) changes its directory. It reports what may have changed: the caller has to
//! check. rustix supports inotify already, so no further crate or thread is needed.
#![allow(unsafe_code)] // tokio's registration of a descriptor is unsafe; see the one block.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use rustix::fs::inotify::{self, CreateFlags, Reader, WatchFlags};
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Size of the buffer for events in bytes. An event takes at most 16 bytes and a name of 255.
const EVENTS_BYTES: usize = 16 * 1024;

/// Names of files that may have changed, in any watched directory; `None` if it may be any file.
pub type ChangedNames = Option<BTreeSet<OsString>>;

/// A watch of directories for changes.
pub struct DirectoryWatch {
    inotify: AsyncFd<OwnedFd>,
    /// The kernel's ids of the watched directories.
    watched: BTreeSet<i32>,
}

impl DirectoryWatch {
    /// Creates a watch without directories. Panics outside a tokio runtime.
    ///
    /// # Errors
    /// When the kernel gives no inotify instance.
    pub fn new() -> io::Result<Self> {
        let inotify = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        // SAFETY: the watch owns the descriptor, which nothing replaces or closes while it lives.
        let registered = unsafe { AsyncFd::register_with_interest(inotify, Interest::READABLE) };
        Ok(DirectoryWatch {
            inotify: registered?,
            watched: BTreeSet::new(),
        })
    }

    /// Watches these directories and no others; those that cannot be watched are left out. A
    /// repeated call notices directories that were replaced.
    pub fn directories(&mut self, wanted: &BTreeSet<PathBuf>) {
        let flags = WatchFlags::ATTRIB
            | WatchFlags::CLOSE_WRITE
            | WatchFlags::CREATE
            | WatchFlags::DELETE
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE
            | WatchFlags::MOVE_SELF
            | WatchFlags::ONLYDIR;
        let inotify = self.inotify.get_ref();
        let added: BTreeSet<i32> = wanted
            .iter()
            .filter_map(|path| inotify::add_watch(inotify, path, flags).ok())
            .collect();
        for gone in self.watched.difference(&added) {
            // A directory that was deleted is no longer watched.
            let _ = inotify::remove_watch(inotify, *gone);
        }
        self.watched = added;
    }

    /// Waits until something has changed, and returns all changes since the last call.
    ///
    /// # Errors
    /// When the runtime is shutting down, or the kernel takes the instance away.
    pub async fn changed(&mut self) -> io::Result<ChangedNames> {
        loop {
            let mut ready = self.inotify.readable().await?;
            let mut events = 0_usize;
            let mut names = Some(BTreeSet::new());
            let mut buffer = [MaybeUninit::uninit(); EVENTS_BYTES];
            let mut reader = Reader::new(self.inotify.get_ref(), &mut buffer);
            loop {
                match reader.next() {
                    Ok(event) => {
                        events += 1;
                        names = names.zip(event.file_name()).map(|(mut names, name)| {
                            names.insert(OsStr::from_bytes(name.to_bytes()).to_owned());
                            names
                        });
                    }
                    Err(Errno::INTR) => {}
                    Err(Errno::WOULDBLOCK) => break,
                    Err(error) => return Err(error.into()),
                }
            }
            ready.clear_ready();
            if events > 0 {
                return Ok(names);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    async fn changes(watch: &mut DirectoryWatch, within: u64) -> bool {
        let within = Duration::from_millis(within);
        timeout(within, watch.changed()).await.is_ok()
    }

    #[tokio::test]
    async fn changes_are_reported_for_watched_directories_only() {
        let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut watch = DirectoryWatch::new().unwrap();
        let missing = PathBuf::from("/nonexistent/directory");
        watch.directories(&[one.path().to_owned(), missing].into());
        assert!(!changes(&mut watch, 50).await);
        fs::write(one.path().join("a"), "1").unwrap();
        assert!(changes(&mut watch, 10_000).await);
        fs::rename(one.path().join("a"), one.path().join("b")).unwrap();
        assert!(changes(&mut watch, 10_000).await);
        fs::write(two.path().join("a"), "1").unwrap();
        assert!(!changes(&mut watch, 50).await);
        watch.directories(&[two.path().to_owned()].into());
        // Removing a watch is itself reported as a change, which is skipped here.
        while changes(&mut watch, 50).await {}
        fs::write(one.path().join("a"), "1").unwrap();
        assert!(!changes(&mut watch, 50).await);
        fs::remove_file(two.path().join("a")).unwrap();
        assert!(changes(&mut watch, 10_000).await);
    }
}
