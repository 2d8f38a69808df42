//! Opens files named by the configuration or the API.
//!
//! An API client may choose the names, and weir may run as root. Therefore opening a FIFO or a
//! device never blocks, a slow file system blocks only for a bounded time, and a user with write
//! access to a directory on the way to a log cannot use a symbolic link to redirect the log to
//! another file.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use rustix::fs::{Mode, OFlags, fcntl_getfl, fcntl_setfl, openat};
use rustix::io::Errno;
use tokio::sync::Semaphore;
use weir_base::text::without_byte_order_marks;

use crate::fs::links;
use crate::process::user::Permission;

/// Time limit for reading a file.
pub const READ_WITHIN: Duration = Duration::from_secs(5);

/// Maximum number of concurrent reads. A read from a file system that does not respond keeps its
/// thread.
const READS_MAX: usize = 16;

/// Maximum size of a key, a certificate or a token, in bytes.
pub const SECRET_BYTES_MAX: usize = 1024 * 1024;

/// Reads a regular file. Blocks for a bounded time.
///
/// # Errors
/// When it cannot be read, is larger than `bytes_max`, or takes too long.
pub fn read_text(path: &Path, bytes_max: usize) -> io::Result<String> {
    let path = path.to_owned();
    within(READ_WITHIN, move || read_now(&path, bytes_max))?
}

/// Reads a regular file without blocking the control loop.
///
/// # Errors
/// As for [`read_text`].
pub async fn read_secret(path: &Path) -> io::Result<String> {
    let path = path.to_owned();
    let reading = tokio::task::spawn_blocking(move || read_text(&path, SECRET_BYTES_MAX));
    reading.await.map_err(io::Error::other)?
}

/// Writes `text` to a small file, or removes the file if there is no text. Blocks for a bounded
/// time.
///
/// # Errors
/// When it cannot be written or removed, or that takes too long.
pub fn write_note(path: &Path, text: Option<String>) -> io::Result<()> {
    let path = path.to_owned();
    within(READ_WITHIN, move || {
        let Some(text) = text else {
            return fs::remove_file(path);
        };
        let mut file = open_own(&path, OFlags::WRONLY | OFlags::CREATE)?;
        file.set_len(0)?;
        file.write_all(text.as_bytes())
    })?
}

/// Replaces the contents of a file that holds secrets and that only its owner can read. Creates the
/// directory if it is missing. After a crash, the file has either the previous or the new contents.
/// Blocks for a bounded time.
///
/// # Errors
///
/// When the file cannot be written, or that takes too long.
pub fn replace_secret(path: &Path, text: String) -> io::Result<()> {
    let path = path.to_owned();
    within(READ_WITHIN, move || {
        if let Some(directory) = path.parent() {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(directory)
                .map_err(|error| Permission::Write.explain(error))?;
        }
        let new = path.with_added_extension("new");
        let _ = fs::remove_file(&new);
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let mut file = open_regular(&new, flags)?.0;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(new, &path)?;
        File::open(path.with_file_name("."))?.sync_all()
    })?
}

/// Opens a log for appending: a regular file, which is created if missing, a character device, or a
/// FIFO that a process is reading.
///
/// # Errors
/// Fails if the log cannot be opened, has a different file type, or may have been placed there by
/// another user, who could then read it.
pub fn open_log(path: &Path) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE;
    let (file, folder) = open(path, flags, Mode::from_raw_mode(0o640))?;
    reject_foreign(&file, &folder)?;
    let kind = file.metadata()?.file_type();
    if !kind.is_file() && !kind.is_fifo() && !kind.is_char_device() {
        return Err(rejected("not a regular file, FIFO or terminal"));
    }
    // Let writes block from now on: the log thread may wait for a slow reader.
    fcntl_setfl(&file, fcntl_getfl(&file)? - OFlags::NONBLOCK)?;
    Ok(file)
}

/// Opens a regular file that holds secrets. One that is created is accessible to its owner only.
///
/// # Errors
/// When it cannot be opened, is not a regular file, or may have been placed there by another user.
pub fn open_own(path: &Path, flags: OFlags) -> io::Result<File> {
    let (file, folder) = open_regular(path, flags)?;
    reject_foreign(&file, &folder)?;
    Ok(file)
}

/// Opens a regular file; also returns its directory.
fn open_regular(path: &Path, flags: OFlags) -> io::Result<(File, OwnedFd)> {
    let (file, folder) = open(path, flags, Mode::from_raw_mode(0o600))?;
    if file.metadata()?.is_file() {
        Ok((file, folder))
    } else {
        Err(rejected("not a regular file"))
    }
}

/// Rejects a file that another user may have placed there: a file of that user, or a hard link to a
/// file of the user who runs weir.
fn reject_foreign(file: &File, folder: &OwnedFd) -> io::Result<()> {
    let found = file.metadata()?;
    let what = "a file of another user in a directory that other users can write to";
    if (!links::is_own(found.uid()) || found.nlink() > 1) && links::can_others_write(folder)? {
        Err(rejected(what))
    } else {
        Ok(())
    }
}

/// Reports whether every user of this machine can read a file.
pub fn is_exposed(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.mode() & 0o004 != 0)
}

/// Reads a regular file, without its byte order marks. May block.
pub fn read_now(path: &Path, bytes_max: usize) -> io::Result<String> {
    read_verbatim(path, bytes_max).map(without_byte_order_marks)
}

/// Reads a regular file as it is. May block.
pub fn read_verbatim(path: &Path, bytes_max: usize) -> io::Result<String> {
    String::from_utf8(read_bytes(path, bytes_max)?).map_err(|_| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "stream did not contain valid UTF-8",
        )
    })
}

/// Reads a regular file that need not be text. May block.
pub fn read_bytes(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let (file, _) = open_regular(path, OFlags::RDONLY)?;
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    // With this capacity, one call reads the whole file and a second one detects its end.
    let mut bytes = Vec::with_capacity(length.min(bytes_max) + 1);
    file.take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > bytes_max {
        let what = format!("larger than {bytes_max} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, what));
    }
    Ok(bytes)
}

/// Runs `work` in its own thread, because it may block on a file system. Waits for it at most
/// `limit`.
pub fn within<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    while_progressing(limit, |_| work())
}

/// A function that long work calls to report progress.
pub type ReportProgress = dyn Fn() + Sync;

/// Same as [`within`], but `limit` applies to the time between two reports of progress.
pub fn while_progressing<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce(&ReportProgress) -> T + Send + 'static,
) -> io::Result<T> {
    static READS: Semaphore = Semaphore::const_new(READS_MAX);
    let place = READS
        .try_acquire()
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the file system does not respond"))?;
    let (sender, results) = channel();
    thread::Builder::new()
        .name("weir-file".into())
        .spawn(move || {
            let alive = sender.clone();
            let done = work(&move || {
                let _ = alive.send(None);
            });
            // The caller may read many more files before this thread runs again.
            drop(place);
            let _ = sender.send(Some(done));
        })?;
    loop {
        match results.recv_timeout(limit) {
            Ok(Some(done)) => return Ok(done),
            Ok(None) => {}
            Err(_) => {
                let what = format!("the file system did not respond within {limit:?}");
                return Err(io::Error::new(io::ErrorKind::TimedOut, what));
            }
        }
    }
}

const UNSAFE_LINK: &str = "a symbolic link in a directory that other users can write to";

/// Opens a file; also returns its directory.
fn open(path: &Path, flags: OFlags, mode: Mode) -> io::Result<(File, OwnedFd)> {
    let name = path.file_name().ok_or(Errno::ISDIR)?;
    let permission = if flags.intersects(OFlags::WRONLY | OFlags::RDWR) {
        Permission::Write
    } else {
        Permission::Read
    };
    let folder =
        links::locate_directory(path.parent().unwrap_or(path)).map_err(|error| match error {
            Errno::LOOP => rejected(UNSAFE_LINK),
            other => permission.explain(other.into()),
        })?;
    let flags = flags | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let opened = match openat(&folder, name, flags | OFlags::NOFOLLOW, mode) {
        Err(Errno::LOOP) if links::can_others_write(&folder)? => return Err(rejected(UNSAFE_LINK)),
        Err(Errno::LOOP) => openat(&folder, name, flags, mode),
        opened => opened,
    };
    let file = opened.map_err(|error| permission.explain(error.into()))?;
    Ok((file.into(), folder))
}

fn rejected(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what)
}

#[cfg(test)]
mod tests {
    use std::fs::OpenOptions;
    use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown, lchown, symlink};

    use rustix::fs::{CWD, FileType, mknodat};

    use super::*;

    fn fifo(folder: &Path) -> std::path::PathBuf {
        let path = folder.join("fifo");
        mknodat(CWD, &path, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
        path
    }

    #[test]
    fn byte_order_marks_of_concatenated_files_are_skipped() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("chain.pem");
        fs::write(&path, "\u{feff}one\n\u{feff}two\n").unwrap();
        assert_eq!(read_text(&path, 100).unwrap(), "one\ntwo\n");
    }

    #[test]
    fn fifo_is_rejected_except_for_a_log_with_a_reader() {
        let folder = tempfile::tempdir().unwrap();
        let path = fifo(folder.path());
        let error = read_text(&path, 100).unwrap_err();
        assert_eq!(error.to_string(), "not a regular file");
        assert!(open_log(&path).is_err(), "no process reads it");
        let mut nonblocking = OpenOptions::new();
        let nonblocking = nonblocking
            .read(true)
            .custom_flags(OFlags::NONBLOCK.bits().cast_signed());
        let _reader = nonblocking.open(&path).unwrap();
        let log = open_log(&path).unwrap();
        assert!(!fcntl_getfl(&log).unwrap().contains(OFlags::NONBLOCK));
        assert!(open_log(Path::new("/dev/null")).is_ok());
        assert!(open_log(folder.path()).is_err());
    }

    #[test]
    fn symlink_in_a_directory_that_others_can_write_to_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let (target, link) = (folder.path().join("target"), folder.path().join("link"));
        fs::write(&target, "text").unwrap();
        symlink(&target, &link).unwrap();
        assert_eq!(read_text(&link, 100).unwrap(), "text");
        assert!(open_log(&link).is_ok());
        for mode in [0o777, 0o1777, 0o770] {
            fs::set_permissions(folder.path(), fs::Permissions::from_mode(mode)).unwrap();
            let error = read_text(&link, 100).unwrap_err().to_string();
            assert!(error.contains("symbolic link"), "{mode:o}: {error}");
            assert!(open_log(&link).is_err(), "{mode:o}");
            assert!(open_log(&target).is_ok(), "{mode:o}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn log_does_not_follow_a_directory_that_others_have_replaced_by_a_link() {
        let folder = tempfile::tempdir().unwrap();
        let at = |path: &str| folder.path().join(path);
        fs::create_dir_all(at("app/logs/weir")).unwrap();
        fs::create_dir_all(at("private/weir")).unwrap();
        fs::set_permissions(at("app"), fs::Permissions::from_mode(0o777)).unwrap();
        let log = at("app/logs/weir/access.log");
        assert!(open_log(&log).is_ok());
        fs::remove_dir_all(at("app/logs")).unwrap();
        symlink(at("private"), at("app/logs")).unwrap();
        assert!(open_log(&log).is_ok(), "a link of root");
        fs::remove_file(at("private/weir/access.log")).unwrap();
        lchown(at("app/logs"), Some(65534), None).unwrap();
        let error = open_log(&log).unwrap_err().to_string();
        assert!(error.contains("symbolic link"), "{error}");
        assert!(!at("private/weir/access.log").exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn log_of_another_user_is_rejected_where_that_user_could_have_made_it() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("access.log");
        fs::write(&log, "").unwrap();
        chown(&log, Some(65534), None).unwrap();
        assert!(open_log(&log).is_ok());
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o1777)).unwrap();
        let error = open_log(&log).unwrap_err().to_string();
        assert!(error.contains("another user"), "{error}");
    }

    #[test]
    fn wait_for_an_unresponsive_file_system_is_bounded() {
        let limit = Duration::from_millis(10);
        let (release, held) = std::sync::mpsc::sync_channel::<()>(0);
        let error = within(limit, move || held.recv()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(release);
    }
}
