//! Files of backends and networks: read when they are first needed, and again whenever they change.
//!
//! A task watches every directory on the path to a file, symlinks included. So it notices a file
//! that is written in place or replaced by a rename, and a changed symlink on the path (which is
//! how Kubernetes updates a ConfigMap). It waits until the writing is over, and also polls the
//! files, because some file systems report no changes.
//!
//! The first half of a list of networks is a valid list. So such a file is read a second time, once
//! its writer seems to have finished.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use weir_base::limits::ADMIN_BODY_BYTES_MAX;
use weir_config::BackendConfig;
use weir_config::{MembersForm, load_members};
use weir_runtime::fs::files::{READ_WITHIN, read_now, within};
use weir_runtime::fs::watch::ChangedNames;
use weir_runtime::task::{spawn, spawn_blocking};

use self::path_watch::LOOK_EVERY;

mod path_watch;

pub use path_watch::{PathWatch, WRITING};
pub use weir_document::FileVersion;
pub(crate) use weir_host::config_file::file_version;

/// Maximum size of a file; the same as for a group written through the API.
const BYTES_MAX: usize = ADMIN_BODY_BYTES_MAX;

/// Time for which a file that was closed or replaced must stay the same. A script may open it again
/// for each line.
const QUIET_CLOSED: Duration = Duration::from_secs(1);

/// The same for a file that may still be open, as during a download that stalls.
const QUIET_OPEN: Duration = Duration::from_secs(30);

/// The result of reading one file.
#[derive(Debug)]
pub struct FileReading<P, T> {
    pub path: P,
    /// Version of the file when reading began.
    pub stamp: FileVersion,
    /// False if the file has just changed, and will be read again.
    pub is_settled: bool,
    pub result: T,
}

/// The backends of a file, or the first errors in it.
pub type BackendsFile = FileReading<PathBuf, BackendsResult>;

pub type BackendsResult = Result<Vec<BackendConfig>, Vec<String>>;

/// The control loop's handle to the watched files of one kind.
pub struct WatchedFiles<P, T> {
    wanted: watch::Sender<BTreeMap<P, FileVersion>>,
    readings: mpsc::Receiver<FileReading<P, T>>,
}

/// Reads a file now. Blocks for a bounded time.
#[must_use]
pub fn read(path: &Path) -> BackendsFile {
    let name = path.display().to_string();
    let file = path.to_owned();
    let found = within(READ_WITHIN, move || {
        (file_version(&file), read_now(&file, BYTES_MAX))
    });
    let (stamp, text) = found.unwrap_or_else(|error| (None, Err(error)));
    let result = text
        .map_err(|error| vec![format!("{name}: {error}")])
        .and_then(|text| {
            let members = load_members(&text, &name, MembersForm::from_path(path));
            members.map_err(|found| summarize_errors(&found.errors, found.more))
        });
    BackendsFile {
        path: path.to_owned(),
        stamp,
        is_settled: true,
        result,
    }
}

/// Returns the first ten errors, followed by the number of remaining errors plus `more`. A file may
/// have thousands of errors, and each log line takes time.
pub(crate) fn summarize_errors(errors: &[impl ToString], more: usize) -> Vec<String> {
    let mut first: Vec<String> = errors.iter().take(10).map(ToString::to_string).collect();
    let more = more + errors.len() - first.len();
    first.extend((more > 0).then(|| format!("further errors: {more}")));
    first
}

/// Reads files on a blocking thread.
pub(crate) async fn read_all(paths: Vec<PathBuf>) -> Vec<BackendsFile> {
    let lost = paths.clone();
    let reading = spawn_blocking(move || paths.iter().map(|path| read(path)).collect());
    reading.await.unwrap_or_else(|error| {
        lost.into_iter()
            .map(|path| BackendsFile {
                path,
                stamp: None,
                is_settled: true,
                result: Err(vec![error.to_string()]),
            })
            .collect()
    })
}

impl<P, T> WatchedFiles<P, T>
where
    P: AsRef<Path> + Clone + Ord + Send + Sync + 'static,
    T: Send + 'static,
{
    /// Creates a handle that watches no files yet. Files that `must_settle` are read again after
    /// their last change. Panics outside a tokio runtime.
    #[must_use]
    pub(crate) fn new(read: fn(&P) -> FileReading<P, T>, must_settle: fn(&P) -> bool) -> Self {
        let (wanted, changes) = watch::channel(BTreeMap::new());
        let (sender, readings) = mpsc::channel(1);
        spawn(async move {
            let mut watcher = Watcher {
                read,
                must_settle,
                wanted: changes,
                sender,
                watch: PathWatch::new(WRITING),
                seen: BTreeMap::new(),
                settles_at: BTreeMap::new(),
            };
            watcher.run().await;
        });
        WatchedFiles { wanted, readings }
    }

    /// Watches exactly these files, each last read at the given version.
    pub(crate) fn follow(&self, wanted: BTreeMap<P, FileVersion>) {
        self.wanted.send_if_modified(|current| {
            let differs = !current.keys().eq(wanted.keys());
            *current = wanted;
            differs
        });
    }

    /// Returns the next file that has changed. Cancel safe.
    pub async fn next(&mut self) -> FileReading<P, T> {
        match self.readings.recv().await {
            Some(reading) => reading,
            None => pending().await,
        }
    }
}

struct Watcher<P, T> {
    read: fn(&P) -> FileReading<P, T>,
    must_settle: fn(&P) -> bool,
    wanted: watch::Receiver<BTreeMap<P, FileVersion>>,
    sender: mpsc::Sender<FileReading<P, T>>,
    watch: PathWatch,
    /// Every file, and the version that was last read.
    seen: BTreeMap<P, FileVersion>,
    /// When each file that has changed is read again, unless it changes before.
    settles_at: BTreeMap<P, Instant>,
}

impl<P, T> Watcher<P, T>
where
    P: AsRef<Path> + Clone + Ord + Send + Sync + 'static,
    T: Send + 'static,
{
    /// Runs until the handle is dropped.
    async fn run(&mut self) {
        loop {
            let interval = if self.settles_at.is_empty() {
                LOOK_EVERY
            } else {
                QUIET_CLOSED
            };
            let names = tokio::select! {
                changed = self.wanted.changed() => match changed {
                    Ok(()) => Some(self.follow()),
                    Err(_) => return,
                },
                names = self.watch.changed_within(interval) => names,
            };
            let paths = self.seen.keys().map(|path| path.as_ref().to_owned());
            self.watch.follow(paths.collect()).await;
            for reading in self.read_changed().await {
                if self.sender.send(reading).await.is_err() {
                    return;
                }
            }
            self.note_closed(names).await;
        }
    }

    /// Reads the files that have changed, and those that have settled.
    async fn read_changed(&mut self) -> Vec<FileReading<P, T>> {
        let now = Instant::now();
        let (read, must_settle) = (self.read, self.must_settle);
        let (seen, settles_at) = (self.seen.clone(), self.settles_at.clone());
        let readings: Vec<_> = blocking(move || {
            let read_if_due = |(path, stamp): (&P, &FileVersion)| {
                let has_changed = || file_version(path.as_ref()) != *stamp;
                let is_due = settles_at.get(path).is_some_and(|at| *at <= now);
                let mut reading = (is_due || has_changed()).then(|| read(path))?;
                // A file that is replaced every second would never settle otherwise.
                let is_replaced_again =
                    settles_at.contains_key(path) && inode(reading.stamp) != inode(*stamp);
                reading.is_settled =
                    !must_settle(path) || is_replaced_again || is_due && !has_changed();
                Some(reading)
            };
            seen.iter().filter_map(read_if_due).collect()
        })
        .await;
        for reading in &readings {
            let before = self.seen.insert(reading.path.clone(), reading.stamp);
            let quiet = if inode(before.flatten()) == inode(reading.stamp) {
                QUIET_OPEN
            } else {
                QUIET_CLOSED
            };
            if reading.is_settled || reading.stamp.is_none() {
                self.settles_at.remove(&reading.path);
            } else {
                let at = Instant::now() + quiet;
                self.settles_at.insert(reading.path.clone(), at);
            }
        }
        readings
    }

    /// Shortens the wait of the files with these names. The watch reports a write only when the
    /// file is closed.
    async fn note_closed(&mut self, names: ChangedNames) {
        let Some(names) = names.filter(|_| !self.settles_at.is_empty()) else {
            return;
        };
        let mut closed = Vec::from_iter(self.settles_at.keys().cloned());
        let closed = blocking(move || {
            closed.retain(|path| real_name(path.as_ref()).is_some_and(|it| names.contains(&it)));
            closed
        });
        for path in closed.await {
            if let Some(at) = self.settles_at.get_mut(&path) {
                *at = (Instant::now() + QUIET_CLOSED).min(*at);
            }
        }
    }

    /// Adopts the wanted files, and returns their names, because the watch may have missed events.
    fn follow(&mut self) -> BTreeSet<OsString> {
        let wanted = self.wanted.borrow_and_update().clone();
        let mut before = std::mem::take(&mut self.seen);
        for (path, stamp) in wanted {
            let stamp = before.remove(&path).unwrap_or(stamp);
            self.seen.insert(path, stamp);
        }
        self.settles_at.retain(|path, _| !before.contains_key(path));
        let names = self
            .seen
            .keys()
            .filter_map(|path| path.as_ref().file_name());
        names.map(OsString::from).collect()
    }
}

/// Returns the device and the inode of a version.
pub(crate) fn inode(version: FileVersion) -> Option<(u64, u64)> {
    version.map(|(device, inode, ..)| (device, inode))
}

/// Returns the name of the file to which a path leads. May block.
fn real_name(path: &Path) -> Option<OsString> {
    Some(path.canonicalize().ok()?.file_name()?.to_owned())
}

/// Runs work on a blocking thread, because it may wait for a disk.
async fn blocking<T: Default + Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    spawn_blocking(work).await.unwrap_or_else(|error| {
        tracing::error!(%error, "cannot check files for changes");
        T::default()
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use tokio::time::{sleep, timeout};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(20);

    fn list(port: u16) -> String {
        format!("[{{\"address\": \"127.0.0.1:{port}\"}}]")
    }

    fn ids(reading: BackendsFile) -> Vec<String> {
        let members = reading.result.unwrap().into_iter();
        members.map(|member| member.id.to_string()).collect()
    }

    async fn watched(path: &Path) -> WatchedFiles<PathBuf, BackendsResult> {
        let files = WatchedFiles::new(|path: &PathBuf| read(path), |_| false);
        let stamp = file_version(path);
        files.follow(BTreeMap::from([(path.to_owned(), stamp)]));
        // Wait until the task has begun to watch.
        sleep(WRITING).await;
        files
    }

    async fn next(files: &mut WatchedFiles<PathBuf, BackendsResult>) -> BackendsFile {
        timeout(PATIENCE, files.next()).await.expect("a reading")
    }

    #[tokio::test]
    async fn file_is_read_again_after_a_write_a_rename_or_a_removal() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("app.json");
        fs::write(&path, list(1)).unwrap();
        let mut files = watched(&path).await;
        fs::write(&path, list(2)).unwrap();
        assert_eq!(ids(next(&mut files).await), ["127.0.0.1:2"]);
        let new = folder.path().join("new");
        fs::write(&new, list(3)).unwrap();
        fs::rename(&new, &path).unwrap();
        assert_eq!(ids(next(&mut files).await), ["127.0.0.1:3"]);
        fs::remove_file(&path).unwrap();
        assert!(next(&mut files).await.result.is_err());
        fs::write(&path, list(4)).unwrap();
        assert_eq!(ids(next(&mut files).await), ["127.0.0.1:4"]);
    }

    #[tokio::test]
    async fn file_settles_sooner_once_its_writer_has_closed_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("app.json");
        fs::write(&path, "").unwrap();
        let mut watcher = Watcher {
            read: |path: &PathBuf| read(path),
            must_settle: |_| true,
            wanted: watch::channel(BTreeMap::new()).1,
            sender: mpsc::channel(1).0,
            watch: PathWatch::new(WRITING),
            seen: BTreeMap::from([(path.clone(), file_version(&path))]),
            settles_at: BTreeMap::new(),
        };
        let start = Instant::now();
        fs::write(&path, "[").unwrap();
        assert!(!watcher.read_changed().await[0].is_settled);
        watcher.note_closed(Some(["other".into()].into())).await;
        assert!(watcher.settles_at[&path] >= start + QUIET_OPEN);
        watcher.note_closed(Some(["app.json".into()].into())).await;
        assert!(watcher.settles_at[&path] <= Instant::now() + QUIET_CLOSED);

        fs::write(&path, list(1)).unwrap();
        for is_settled in [false, true] {
            watcher.settles_at.insert(path.clone(), start);
            assert_eq!(watcher.read_changed().await[0].is_settled, is_settled);
        }
        assert!(watcher.read_changed().await.is_empty());

        for is_settled in [false, true] {
            fs::write(path.with_extension("new"), list(2)).unwrap();
            fs::rename(path.with_extension("new"), &path).unwrap();
            assert_eq!(watcher.read_changed().await[0].is_settled, is_settled);
        }
    }

    #[tokio::test]
    async fn replaced_symlink_above_the_file_is_noticed() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        for (port, version) in [(1, "..v1"), (2, "..v2")] {
            fs::create_dir(at(version)).unwrap();
            fs::write(at(version).join("app.json"), list(port)).unwrap();
        }
        symlink("..v1", at("..data")).unwrap();
        symlink("..data/app.json", at("app.json")).unwrap();
        let mut files = watched(&at("app.json")).await;
        symlink("..v2", at("..new")).unwrap();
        fs::rename(at("..new"), at("..data")).unwrap();
        assert_eq!(ids(next(&mut files).await), ["127.0.0.1:2"]);
    }

    #[test]
    #[ignore = "takes a while"]
    fn a_million_errors_are_a_few_lines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("app.json");
        fs::write(&path, format!("[{}0]", "0,".repeat(1_000_000))).unwrap();
        let told = read(&path).result.unwrap_err();
        assert_eq!((told.len(), &*told[10]), (11, "further errors: 999991"));
    }

    #[test]
    fn missing_or_oversized_file_has_one_error() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("app.json");
        assert_eq!(read(&path).result.unwrap_err().len(), 1);
        fs::write(&path, " ".repeat(BYTES_MAX + 1)).unwrap();
        let told = read(&path).result.unwrap_err();
        assert!(told[0].contains("larger than"), "{told:?}");
    }
}
